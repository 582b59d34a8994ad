"""A restore to the time before a theft does not give the thief its access back."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from kvp2p.core.data.admission import JOIN_PREFIX
from kvp2p.core.data.row import is_value
from kvp2p.core.data.system_rows import hash_token, token_key
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.store_port import system_rows_under
from kvp2p.schema.status.wording import format_time
from kvp2p.server.offline.data_directory import create_edge, create_member
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.jwt_signer import JwtSigner
from tests.cli.conftest import Result
from tests.system.cluster.rig import free_ports, kvp2p_at, running_cluster
from tests.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.slow

Run = Callable[..., Result]


class Theft(NamedTuple):
    """A stopped cluster. After `at`, a thief has ruined a key and revoked `owner` and `shop`.

    Then `stolen` was revoked with its children, and machines were removed. `till` is still valid.
    """

    cluster: Cluster
    at: str
    tokens: dict[str, str]
    join_token_id: str

    @property
    def key(self) -> tuple[str, str]:
        return "--key", f"file:{self.cluster.directory}/archive.key"

    def id_of(self, name: str) -> str:
        return hash_token(self.tokens[name]).hex()[:16]

    def copy(self, folder: Path) -> str:
        """Return the URL of a copy of the archive."""
        return shutil.copytree(self.cluster.directory / "archive", folder / "copy").as_uri()

    def valid_in(self, directory: Path) -> set[str]:
        with Replica(directory) as replica, replica.store.read() as txn:
            rows = {
                name: txn.row(SYSTEM_NAMESPACE, token_key(hash_token(text)))
                for name, text in self.tokens.items()
            }
            return {name for name, row in rows.items() if row and is_value(row)}


def wait_for_archive(node: Node) -> int:
    wait_until(lambda: (found := node.status()["archive"])["latest_ms"] and not found["age_ms"])
    return int(node.status()["archive"]["latest_ms"])


@pytest.fixture(scope="module")
def theft() -> Iterator[Theft]:
    with running_cluster(1) as cluster:
        owner, folder, signer = cluster.node("n1"), cluster.directory, JwtSigner()
        thief = owner.with_token(owner.new_token("admin", name="stolen"))
        tokens = {"owner": owner.token, "stolen": thief.token}
        tokens["child"] = thief.new_token("admin", name="child")
        tokens |= {name: owner.new_token("read", name=name) for name in ("shop", "till")}
        trusted = {"issuer": signer.issuer, "keys": signer.key_set, "claims": {"sub": "job"}}
        thief.administer("POST", "trust", name="back-door", permissions=["admin"], **trusted)
        owner.administer("PUT", "sites/berlin", read=["prices"])
        for_edges = owner.administer("POST", "join-tokens", site="berlin", uses=9)
        create_edge(folder / "shop-1", "shop-1", for_edges["join_token"], free_ports())
        for_member = owner.administer("POST", "join-tokens", no_vote=True)["join_token"]
        create_member(folder / "n2", "n2", for_member, free_ports())
        url, key = (folder / "archive").as_uri(), f"file:{folder}/archive.key"
        with owner.client() as client:
            client.create_namespace("prices")
            client.put("prices", "tea", b"3")
        kvp2p_at(owner, "archive", "start", url, "--key", key)
        made = Theft(cluster, format_time(wait_for_archive(owner)), tokens, for_edges["id"])
        kvp2p_at(owner, "backup", owner.directory, folder / "backup")

        thief.ask("PUT", "/v1/prices/tea", b"ruined")
        rescuer = owner.with_token(owner.new_token("admin"))
        for name in ("owner", "shop"):
            thief.administer("DELETE", f"tokens/{made.id_of(name)}")
        rescuer.administer("DELETE", f"tokens/{made.id_of('stolen')}?with_children=true")
        rescuer.administer("DELETE", "edges/shop-1")
        rescuer.administer("PUT", "sites/berlin", read=["menus"])
        own_id = rescuer.status()["node_id"]
        for grant in rescuer.administer("GET", "access")["grants"]:
            if grant["kind"] == "member" and grant["id"] != own_id:
                rescuer.administer("DELETE", f"members/{grant['id']}")
        kvp2p_at(rescuer, "archive", "start", url, "--key", key, "--append-only")
        wait_for_archive(rescuer)
        assert owner.stop() == 0
        yield made


def started(theft: Theft, run: Run, url: str, name: str, *options: str) -> tuple[Node, str]:
    """Restore the time before the theft, and start the node. Also return what `restore` says."""
    data, mesh = map(str, choose_ports(2))
    ports = ("--data-port", data, "--mesh-port", mesh)
    directory = str(theft.cluster.directory / name)
    done = run("restore", url, directory, *theft.key, "--at", theft.at, *ports, *options)
    assert done.status == 0, done.err
    (node := theft.cluster.adopt(name)).start()
    return node, done.err


def test_restore_keeps_the_thief_out_and_leaves_a_way_to_an_admin_token(
    theft: Theft, run_command: Run, tmp_path: Path
) -> None:
    node, said = started(theft, run_command, theft.copy(tmp_path), "restored")
    for name in ("stolen", "child"):
        assert node.with_token(theft.tokens[name]).ask("PUT", "/v1/prices/tea", b"0").status == 401
        assert f"  token {theft.id_of(name)} {name}\n" in said
    assert node.with_token(theft.tokens["till"]).ask("GET", "/v1/prices/tea").body == b"3"
    for line in (
        " back-door\n",
        f"join-token {theft.join_token_id}\n",
        "the edge shop-1 was removed",
        "the site berlin got other rights",
        "the member ",
        "No admin token is left",
        f"kvp2p token recover --dir {node.directory}",
    ):
        assert line in said
    admin = node.with_token(kvp2p_at(node, "token", "recover", "--dir", node.directory).stdout[:-1])
    kinds = [grant["kind"] for grant in admin.administer("GET", "access")["grants"]]
    assert kinds == ["member", "archive", "token", "token", "edge", "site"]
    assert node.stop() == 0
    with Replica(node.directory) as replica, replica.store.read() as txn:
        assert (archive := archive_of(txn))
        assert archive.is_append_only


@pytest.mark.long
def test_revocations_of_a_later_epoch_count_and_a_revived_token_stays(
    theft: Theft, run_command: Run, tmp_path: Path
) -> None:
    url = theft.copy(tmp_path)
    node, said = started(theft, run_command, url, "second", "--revive", theft.id_of("owner"))
    assert f"These admin tokens work:\n  token {theft.id_of('owner')} first admin token\n" in said
    node.administer("DELETE", f"tokens/{theft.id_of('till')}")
    wait_for_archive(node)
    epoch = node.status()["epoch"]
    assert node.stop() == 0
    for name, options, valid in (
        ("earlier", ("--at", theft.at), set()),
        ("last", ("--epoch", epoch), {"owner"}),
    ):
        assert run_command("restore", url, f"{tmp_path}/{name}", *theft.key, *options).status == 0
        assert theft.valid_in(tmp_path / name) == valid


def test_restore_asks_if_it_cannot_read_all_revocations(
    theft: Theft, run_command: Run, tmp_path: Path
) -> None:
    command = ("restore", theft.copy(tmp_path), f"{tmp_path}/n1", *theft.key, "--at", theft.at)
    assert "correct --revive" in run_command(*command, "--revive", "0" * 16).err
    last = max(tmp_path.glob("copy/*/log/*/*"))
    position = last.name.partition("-")[0]
    last.with_name(f"{int(position, 16) + 1:040x}-{position}-{'0' * 16}").write_bytes(b"damaged")
    asked = run_command(*command)
    assert (asked.status, (tmp_path / "n1").exists()) == (2, False)
    assert "revoked tokens could work again" in asked.err
    done = run_command(*command, "--yes", "--json")
    assert "was changed" in done.document["unread"][0]
    assert {"kind": "token", "id": theft.id_of("child"), "name": "child"} in done.document[
        "revoked"
    ]
    assert theft.valid_in(tmp_path / "n1") == {"till"}


def test_backup_that_leads_alone_gets_the_revocations_from_its_archive(
    theft: Theft, run_command: Run, tmp_path: Path
) -> None:
    backup, archive = theft.cluster.directory / "backup", theft.cluster.directory / "archive"
    done = run_command("restore", str(backup), f"{tmp_path}/n1", "--lead-alone")
    assert (done.status, theft.valid_in(tmp_path / "n1")) == (0, {"till"})
    assert "Remove such a member again" in done.err
    away = archive.rename(tmp_path / "away")
    try:
        done = run_command("restore", str(backup), f"{tmp_path}/n2", "--lead-alone")
    finally:
        away.rename(archive)
    assert (done.status, "Some revocations may be missing" in done.err) == (0, True)
    with Replica(tmp_path / "n2") as replica, replica.store.read() as txn:
        assert not any(is_value(row) for _, row in system_rows_under(txn, JOIN_PREFIX))


@pytest.mark.long
def test_archive_of_an_encrypted_store_is_not_restored_unencrypted_by_accident(
    run_command: Run, tmp_path: Path
) -> None:
    (tmp_path / "master.key").write_text("ab" * 32)
    (tmp_path / "master.key").chmod(0o600)
    url, key = (tmp_path / "archive").as_uri(), f"file:{tmp_path}/archive.key"
    master_key = ("--master-key", f"file:{tmp_path}/master.key")
    with running_cluster(1) as cluster:
        node = cluster.node("n1")
        kvp2p_at(node, "archive", "start", url, "--key", key)
        assert node.stop() == 0
        kvp2p_at(node, "encrypt", "--dir", node.directory, *master_key)
        node.start()
        with cluster.client(node, retry_s=WAIT_S) as client:
            for title in ("secrets", "later"):  # the second upload has the row of the first
                client.create_namespace(title)
                wait_for_archive(node)
    (tmp_path / "new").mkdir()
    restore = ("restore", url, str(tmp_path / "new/n1"), "--key", key, "--no-archive")
    refused = run_command(*restore)
    assert (refused.status, "Add --master-key" in refused.err) == (3, True), refused.err
    assert list((tmp_path / "new").iterdir()) == []
    assert run_command(*restore, *master_key).status == 0
