"""Each sale counts once after a recovery that follows the guides."""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.data.outbox import OutboxTable
from kvp2p.core.limits import ATOMIC_BYTES_MAX, OUTBOX_BATCH_WRITES_MAX
from kvp2p.schema.status.lost_edges import KEEP_EXPORT_NOTE, RESEND_NOTE
from kvp2p.server.offline.data_directory import create_edge
from kvp2p.store.tables import meta
from kvp2p.store.tables.layout import META
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import free_ports, kvp2p_at
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]
SALE = b'[{"op": "increment", "key": "sold"}]'


@pytest.fixture
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster({"audit.keys": "writes", "replication.first_contact_ms": 500}) as cluster:
        cluster.admin.set_site("shop", queue=["menu"])
        yield cluster


def sell(till: Node, count: int, **headers: Any) -> None:
    for _ in range(count):
        assert till.ask("POST", "/v1/menu", SALE, Prefer="respond-async", **headers).status == 202


def sold(node: Node) -> int:
    answer = node.ask("GET", "/v1/menu/sold")
    return int(answer.body) if answer.status == 200 else 0


def drain(till: Node, total: int) -> None:
    """Wait until nothing is left to send, and the till shows this total."""
    wait_until(lambda: sold(till) == total and not till.status()["outbox"]["waiting"])


def start_leader(member: Node) -> None:
    member.start()
    wait_until(lambda: member.ask("GET", "/readyz?for=writes").status == 200)


def send_without_answer(till: Node, member: Node, total: int, spare: Path) -> None:
    """Let a stopped till drain. Then stop it, with its disk as it was before the answer."""
    shutil.copytree(till.directory / "store", spare)
    till.start()
    wait_until(lambda: sold(member) == total)
    assert till.stop() == 0
    shutil.copytree(spare, till.directory / "store", dirs_exist_ok=True)


def restore(member: Node, backup: Path) -> str:
    """Replace the only member by a backup, and return what `restore` says."""
    assert member.stop() == 0
    shutil.rmtree(member.directory)
    said = kvp2p_at(member, "restore", backup, member.directory, "--lead-alone").stderr
    start_leader(member)
    return said


def export(till: Node, file: Path) -> Path:
    file.write_text(kvp2p_at(till, "outbox", "export", "--dir", till.directory).stdout)
    return file


def imported(member: Node, *arguments: object, status: int = 0) -> str:
    return kvp2p_at(member, "outbox", "import", *arguments, status=status).stderr


def replace_till(cluster: EdgeCluster, old: Node, folder: str) -> Node:
    """Start a new edge with the name `till`."""
    join_token = cluster.member.administer("POST", "join-tokens", site="shop")["join_token"]
    create_edge(cluster.directory / folder, "till", join_token, free_ports(), replaces=True)
    new = cluster.adopt(folder, is_edge=True).with_token(old.token)
    new.start()
    return new


def test_till_sends_again_what_a_restore_has_lost_unless_that_is_switched_off(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    sell(till, 20)
    drain(till, 20)
    kvp2p_at(member, "backup", member.directory, tmp_path / "night")
    sell(till, 10)
    drain(till, 30)
    assert RESEND_NOTE in restore(member, tmp_path / "night")
    assert sold(member) == 20
    assert RESEND_NOTE in kvp2p_at(member, "edge", "rewind", "--yes").stderr
    wait_until(lambda: sold(member) >= 30)
    drain(till, 30)
    wait_until(lambda: "not been seen" not in member.command("status").stderr)

    restore(member, tmp_path / "night")
    kvp2p_at(member, "edge", "rewind", "--no-resend", "--yes")
    drain(till, 20)
    sell(till, 1)
    drain(till, 21)


def test_printed_import_of_a_journal_adds_no_sale_a_second_time(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    first, second = cluster.member, cluster.add_member()
    till = cluster.join_edge("till", site="shop")
    sell(till, 5)
    drain(till, 5)
    wait_until(lambda: sold(second) == 5)
    assert (second.stop(), first.stop()) == (0, 0)
    sell(till, 20)
    assert till.stop() == 0
    start_leader(first)
    send_without_answer(till, first, 25, tmp_path / "spare")
    cluster.admin.put("secrets", "direct", "lost")
    assert (sold(first), first.stop()) == (25, 0)

    second.start()
    assert RESEND_NOTE in kvp2p_at(second, "leader", "force", "n2", "--yes").stderr
    first.start()
    kvp2p_at(first, "leader", "rejoin", "n1", "--with", "n2", "--yes")
    printed = kvp2p_at(second, "leader", "journal", "--export", tmp_path / "lost").stdout
    assert "# Edges may queue writes to 'menu'" in printed
    for line in printed.splitlines():
        if words := shlex.split(line, comments=True):
            kvp2p_at(second, *words[1:])
    assert (sold(second), second.ask("GET", "/v1/secrets/direct").body) == (5, b"lost")
    till.start()
    kvp2p_at(second, "edge", "rewind", "--yes")
    drain(till, 25)


def test_export_of_a_till_that_died_before_its_answer_counts_once(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    assert member.stop() == 0
    sell(till, 20)
    assert till.stop() == 0
    start_leader(member)
    send_without_answer(till, member, 20, tmp_path / "spare")
    assert member.stop() == 0
    till.start()
    sell(till, 10)
    assert (till.status()["outbox"]["waiting"], till.stop()) == (30, 0)
    start_leader(member)
    file = export(till, tmp_path / "outbox.json")
    assert "10 applied now, 20 already applied." in imported(member, "till", file)
    assert sold(member) == 30


def test_import_does_not_call_a_write_rejected_if_a_copy_was_applied(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    """The operator would repeat a rejected write by hand, and it would count twice."""
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    cluster.admin.put("menu", "sold", "no counter")
    sell(till, 1, KV_Idempotency_Key="receipt-1")
    wait_until(lambda: till.status()["outbox"]["failed"] == 1)
    (file := tmp_path / "outbox.json").write_text(kvp2p_at(till, "outbox", "export").stdout)
    assert "1 write of till: 1 rejected" in imported(member, "till", file, status=3)
    cluster.admin.put("menu", "sold", "0")
    kvp2p_at(till, "outbox", "retry", "--rejected")
    wait_until(lambda: sold(member) == 1)
    assert "1 write of till: 1 already applied." in imported(member, "till", file)

    document = json.loads(file.read_text())
    destroyed = {"id": document["writes"][0]["id"], "state": "unknown"}
    file.write_text(json.dumps(document | {"writes": [destroyed]}))
    assert "1 cannot be judged" in imported(member, "till", file, status=4)
    assert sold(member) == 1


def test_audit_log_shows_a_refused_import_although_another_copy_was_applied(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    cluster.admin.set_site("kiosk", queue=["menu"])
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    kiosk = cluster.join_edge("kiosk", site="kiosk")
    sell(till, 1, KV_Idempotency_Key="receipt-1")
    drain(till, 1)
    assert member.stop() == 0
    sell(kiosk, 1, KV_Idempotency_Key="receipt-1")
    assert kiosk.stop() == 0
    start_leader(member)
    cluster.admin.set_site("kiosk", read=["menu"], queue=[])
    file = export(kiosk, tmp_path / "outbox.json")
    assert "1 already applied." in imported(member, "kiosk", file, "--force")

    audit = member.directory / "audit.log"
    wait_until(lambda: '"edge kiosk, imported"' in audit.read_text())
    (line,) = [line for line in audit.read_text().splitlines() if '"edge kiosk, imported"' in line]
    assert (json.loads(line)["status"], sold(member)) == (403, 1)


def test_export_from_after_a_retry_counts_once_in_a_restored_cluster(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    """The write has no idempotency key, and the export lacks its first id."""
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    kvp2p_at(member, "backup", member.directory, tmp_path / "night")
    cluster.admin.put("menu", "sold", "no counter")
    sell(till, 1)
    wait_until(lambda: till.status()["outbox"]["failed"] == 1)
    cluster.admin.put("menu", "sold", "0")
    kvp2p_at(till, "outbox", "retry", "--rejected")
    wait_until(lambda: sold(member) == 1 and not till.status()["outbox"]["waiting"])
    file = export(till, tmp_path / "outbox.json")

    restore(member, tmp_path / "night")
    assert "retried or dropped" in imported(member, "till", file, status=3)
    said = imported(member, "till", file, "--force", status=4)
    assert "1 applied now; the file lacks 1 earlier write" in said
    kvp2p_at(member, "edge", "rewind", "--yes")
    sell(till, 1)
    drain(till, 2)
    assert sold(member) == 2


def test_retry_without_a_key_counts_once_beside_an_older_export_and_directory(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    cluster.admin.put("menu", "sold", "no counter")
    sell(till, 1)
    wait_until(lambda: till.status()["outbox"]["failed"] == 1)
    assert till.stop() == 0
    file = export(till, tmp_path / "outbox.json")
    shutil.copytree(till.directory / "store", tmp_path / "spare")
    cluster.admin.put("menu", "sold", "0")
    for _ in range(2):
        till.start()
        kvp2p_at(till, "outbox", "retry", "--rejected")
        wait_until(lambda: not till.status()["outbox"]["waiting"])
        assert (sold(member), till.stop()) == (1, 0)
        shutil.copytree(tmp_path / "spare", till.directory / "store", dirs_exist_ok=True)
    assert "1 write of till: 1 already applied." in imported(member, "till", file)


def test_writes_that_are_sent_again_keep_the_expiries_of_their_first_commits(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    cluster.admin.put("menu", "offer", "from the backup")
    kvp2p_at(member, "backup", member.directory, tmp_path / "night")
    sale = [
        {"op": "put", "key": "offer", "value": "short", "expires_in": 1},
        {"op": "put", "key": "voucher", "value": "long", "expires_in": 3_600},
        {"op": "increment", "key": "sold"},
    ]
    body = json.dumps(sale).encode()
    queued = till.ask("POST", "/v1/menu", body, Prefer="respond-async", KV_Idempotency_Key="sale")
    assert queued.status == 202
    drain(till, 1)

    def state() -> tuple[int, int | None]:
        with cluster.client(member) as client:
            voucher = client.find("menu", "voucher")
        return member.ask("GET", "/v1/menu/offer").status, voucher.expires_at if voucher else None

    wait_until(lambda: state()[0] == 404)
    first = state()
    file = export(till, tmp_path / "outbox.json")

    restore(member, tmp_path / "night")
    kvp2p_at(member, "edge", "rewind", "--yes")
    wait_until(lambda: sold(member) == 1 and not till.status()["outbox"]["waiting"])
    assert (state(), till.stop()) == (first, 0)

    for saved in (file, export(till, tmp_path / "after the rewind.json")):
        restore(member, tmp_path / "night")
        assert "1 applied now" in imported(member, "till", saved)
        assert (state(), sold(member)) == (first, 1)


def test_export_that_lacks_a_damaged_write_prints_the_others_and_fails(
    cluster: EdgeCluster,
) -> None:
    till = cluster.join_edge("till", site="shop")
    assert cluster.member.stop() == 0
    ids = [till.ask("POST", "/v1/menu", SALE, Prefer="respond-async").document["id"] for _ in "ab"]
    assert till.stop() == 0
    flip_bit(till.directory / "store", Flip(OutboxTable.WAITING, bytes.fromhex(ids[1]), 200))
    done = kvp2p_at(till, "outbox", "export", "--dir", till.directory, status=1)
    assert [write["id"] for write in json.loads(done.stdout)["writes"]] == ids[:1]
    assert "lacks 1 write" in done.stderr


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.exhaustive
def test_outbox_on_the_damaged_disk_of_a_removed_till_counts_once(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    assert member.stop() == 0
    sell(till, 19)
    sell(till, 1, KV_Idempotency_Key="receipt-20")
    (early := tmp_path / "early").write_text(kvp2p_at(till, "outbox", "export").stdout)
    sell(till, 5)
    cut_emoji: Any = {"KV-Metadata": r'"\ud83d"', "Prefer": "respond-async"}
    assert till.ask("PUT", "/v1/menu/receipt", b"", **cut_emoji).status == 202
    sell(till, 5)
    assert till.stop() == 0
    start_leader(member)
    assert "20 applied now" in imported(member, "till", early)  # the till never learns of that
    assert member.ask("POST", "/v1/menu", SALE, KV_Idempotency_Key="receipt-20").status == 200
    kvp2p_at(member, "edge", "remove", "till", "--yes")

    flip_bit(till.directory / "store", Flip(META, meta.IDENTITY.name, 200))
    (till.directory / "store/lock.mdb").unlink()  # a full or read-only disk could not make one
    before = files_in(till.directory)
    file = export(till, tmp_path / "outbox.json")
    assert files_in(till.directory) == before

    assert "not of kiosk" in imported(member, "kiosk", file, status=2)
    cluster.admin.set_site("shop", read=["menu"], queue=[])
    assert "lacks a right in 'menu'" in imported(member, "till", file, status=3)
    cluster.admin.set_site("shop", queue=["menu"])
    kvp2p_at(member, "namespace", "quota", "menu", "--keys", "1")
    assert "5 applied now, 20 already applied, 6 still" in imported(member, "till", file, status=3)
    kvp2p_at(member, "namespace", "quota", "menu", "--keys", "2")
    assert "6 applied now, 25 already applied." in imported(member, "till", file)
    assert "31 writes of till: 31 already applied." in imported(member, "till", file)
    assert sold(member) == 30

    audit = member.directory / "audit.log"
    wait_until(lambda: '"edge till, 31 already_applied"' in audit.read_text())
    assert audit.read_text().count('"subject":"edge till, imported"') == 31


@pytest.mark.exhaustive
def test_tills_that_cannot_follow_a_restore_are_named_and_imported(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    sell(till, 5)
    drain(till, 5)
    kvp2p_at(member, "backup", member.directory, tmp_path / "night")
    cluster.admin.admin("POST", "/authority/rotate", {})
    wait_until(lambda: "signing_key_changed" in till.log.read_text())
    late = cluster.join_edge("late", site="shop")
    sell(till, 3)
    sell(late, 2)
    for edge in (till, late):
        drain(edge, 10)

    said = restore(member, tmp_path / "night")
    sell(till, 4)
    wait_until(
        lambda: "outbox import till outbox.json --site shop" in till.command("status").stderr
    )
    for text in (said, member.command("status").stderr):
        assert re.search(r"(may queue writes|in this epoch): till\.", text)
        assert "`kvp2p outbox export --dir DIR -o outbox.json`" in text
        assert "`kvp2p outbox import NAME outbox.json`" in text

    assert (till.stop(), late.stop()) == (0, 0)
    file = export(till, tmp_path / "till.json")
    assert "7 applied now, 5 already applied." in imported(member, "till", file)
    file = export(late, tmp_path / "late.json")
    assert "name its site with --site" in imported(member, "late", file, status=3)
    assert "2 applied now." in imported(member, "late", file, "--site", "shop")
    assert "2 already applied." in imported(member, "late", file, "--site", "shop")

    new = replace_till(cluster, till, "new")
    assert "12 already applied." in imported(member, "till", tmp_path / "till.json")
    sell(new, 1)
    drain(new, 15)
    assert "not been seen" not in member.command("status").stderr


def test_restore_asks_for_the_export_of_a_till_that_was_replaced_since(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    """No edge has the sales of the broken till, so only a second import brings them back."""
    member, broken = cluster.member, cluster.join_edge("till", site="shop")
    kvp2p_at(member, "backup", member.directory, tmp_path / "night")
    sell(broken, 3)
    drain(broken, 3)
    assert member.stop() == 0
    sell(broken, 4)
    assert broken.stop() == 0
    start_leader(member)
    old_file = export(broken, tmp_path / "broken.json")
    assert KEEP_EXPORT_NOTE in imported(member, "till", old_file)
    new = replace_till(cluster, broken, "new")
    sell(new, 2)
    drain(new, 9)
    assert new.stop() == 0

    said = restore(member, tmp_path / "night")
    for text in (said, member.command("status").stderr):
        assert re.search(r"replaced or removed .*, import the export of its old outbox", text)
    new_file = export(new, tmp_path / "new.json")
    assert "2 applied now." in imported(member, "till", new_file, "--site", "shop")
    newest = replace_till(cluster, broken, "newest")
    assert "7 applied now." in imported(member, "till", old_file)
    drain(newest, 9)


def test_import_checks_the_whole_file_before_it_uses_any_id(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    sell(till, 1)
    drain(till, 1)
    assert till.stop() == 0
    file = export(till, tmp_path / "outbox.json")
    document = json.loads(file.read_text())
    sale = document.pop("applied")[0] | {"state": "waiting"}
    del sale["min_version"]
    count = OUTBOX_BATCH_WRITES_MAX + 5  # for two requests
    *first, last = [sale | {"id": f"{int(sale['id'], 16) + n:048x}"} for n in range(1, count)]

    def send(writes: list[Any], *options: str, status: int = 3, **fields: Any) -> str:
        file.write_text(json.dumps(document | {"writes": writes} | fields))
        return imported(member, "till", file, *options, status=status)

    elsewhere = document["origin"] | {"cluster_id": "ab" * 16}
    moved = last | {"namespace_id": "ab" * 16}
    assert "another cluster" in send(first, origin=elsewhere)
    assert "lacks 1 write " in send([*first[:-1], last])
    assert "add --by-title" in send([*first, moved])
    assert "is invalid: the operation" in send([*first, last | {"operations": [{"op": "put"}]}])
    assert sold(member) == 1

    largest = {"op": "put", "key": "k", "value": "\0" * (ATOMIC_BYTES_MAX - 1)}
    first[1] = first[1] | {"operations": [largest]}
    first[2] = first[2] | {"namespace": "secrets", "namespace_id": cluster.secrets}
    said = send([*first[1:], moved], "--by-title", "--force")
    assert f"{count - 3} applied now, 1 rejected" in said
    assert (sold(member), member.ask("GET", "/v1/secrets/sold").status) == (count - 3, 404)
    assert "1 cannot be judged" in send(first[:1], status=4)


def test_export_of_0_2_counts_once_and_says_what_cannot_be_judged(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    member, file = cluster.member, tmp_path / "outbox.json"
    sale = {"state": "waiting", "operations": json.loads(SALE), "queued_at_ms": 1}
    writes = [
        sale | {"id": f"{'01' * 16}{number:016x}", "namespace": namespace}
        for number, namespace in enumerate(("menu", cluster.menu), 1)
    ]
    file.write_text(json.dumps({"edge": "till", "writes": writes}))
    assert "--site" in imported(member, "till", file, status=3)
    assert sold(member) == 0
    said = imported(member, "till", file, "--site", "shop")
    assert re.search("(?s)cannot judge whether it has applied.*their titles.*2 applied now", said)
    assert "2 already applied" in imported(member, "till", file)
    assert sold(member) == 2


@pytest.mark.exhaustive
def test_till_with_a_later_key_is_imported_into_a_cluster_from_an_archive(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    member, till = cluster.member, cluster.join_edge("till", site="shop")
    url, key = (tmp_path / "bucket").as_uri(), ("--key", f"file:{tmp_path}/key")
    kvp2p_at(member, "archive", "start", url, *key)
    kvp2p_at(member, "archive", "stop", "--yes")
    cluster.admin.admin("POST", "/authority/rotate", {})
    wait_until(lambda: "signing_key_changed" in till.log.read_text())
    sell(till, 3)
    drain(till, 3)
    assert member.stop() == 0

    ports = ("--data-port", *choose_ports(1), "--mesh-port", member.mesh_port)
    said = kvp2p_at(member, "restore", url, cluster.directory / "r1", *key, *ports).stderr
    assert "These edges may queue writes: till." in said
    start_leader(restored := cluster.adopt("r1"))
    assert RESEND_NOTE in kvp2p_at(restored, "edge", "adopt", "--yes").stderr
    assert "not been seen in this epoch: till." in restored.command("status").stderr
    sell(till, 1)
    wait_until(lambda: "kvp2p outbox import till" in till.command("status").stderr)
    assert till.stop() == 0
    assert "4 applied now." in imported(restored, "till", export(till, tmp_path / "till.json"))
