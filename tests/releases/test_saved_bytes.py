"""This release reads what each release has saved. `README.md` says what that is."""

import json
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvp2p import Client, Replica
from kvp2p.core.data import system_rows
from kvp2p.core.data.row import row_body, row_version
from kvp2p.core.errors import KvError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.state.namespace_table import NamespaceTable
from kvp2p.runtime.tokens.url_tokens import UrlTokenClaims, parse_url_token
from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.encrypt_node import encrypt_node
from kvp2p.server.offline.restore_backup import restore_backup
from kvp2p.store.checks.scrub import scrub
from kvp2p.store.compaction import compact_store
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads import replica as reads
from kvp2p.store.reads.key_history import versions_of
from kvp2p.store.upgrade import upgrade_store
from kvp2p.version import CLUSTER_VERSIONS, __version__
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from tests.cli.conftest import Result, run_command
from tests.releases import save, saved_files
from tests.releases.saved_files import EDGES, HOST, MEMBERS, RELEASES, described, saved_folder
from tests.store.record_examples import EXAMPLES
from tests.system.cluster.rig import free_ports
from tests.system.edges.rig import empty_cluster
from tests.waiting import wait_until

__all__ = ["run_command"]  # a fixture
Run = Callable[..., Result]
WITH_READABLE_CACHE = ("0.1.0", "0.2.0")  # an encrypted edge ignores their files; see SECURITY.md


class Saved(NamedTuple):
    """The unpacked files of a release. `cluster` runs its nodes."""

    folder: Path
    expected: dict[str, Any]
    cluster: Cluster

    def launch(self, name: str) -> Node:
        node = self.cluster.adopt(name, is_edge=name in EDGES)
        node.launch()
        return node

    def assert_keys(self, reader: Client | Replica, namespaces: Iterable[str]) -> None:
        for namespace in namespaces:
            keys = self.expected["keys"][namespace]
            assert {key: described(reader.find(namespace, key)) for key in keys} == keys
            listed = [key.name for key in reader.list(namespace)]
            assert listed == sorted((key for key in keys if keys[key]), key=str.encode)

    def assert_member(self, node: Node) -> None:
        node.wait_until_ready()
        with node.client() as client:
            self.assert_keys(client, self.expected["keys"])
            sites = {site.name: [site.read, site.write, site.write_only] for site in client.sites()}
            assert sites == self.expected["sites"]
            version = max(self.expected["cluster_version"], CLUSTER_VERSIONS.oldest)
            assert client.status().cluster_version == version
        for asked in self.expected["requests"]:
            body = asked["body"].encode() if "body" in asked else None
            answer = node.with_token(asked["token"]).ask(asked["method"], asked["path"], body)
            assert answer.status == asked["status"], (asked, answer)
            assert asked.get("has", "").encode() in answer.body, (asked, answer)

    def assert_outbox_drains(self, edge: Node) -> None:
        states = self.expected["outboxes"][edge.directory.name]
        wait_until(lambda: not edge.status()["outbox"]["waiting"])
        with edge.client() as client:
            assert {write: client.queued_write(write).state for write in states} == states


@pytest.fixture(params=RELEASES)
def release(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def saved(release: str, short_tmp_path: Path) -> Iterator[Saved]:
    expected = saved_files.unpack(release, short_tmp_path)
    with empty_cluster(short_tmp_path, expected["admin_token"]) as cluster:
        yield Saved(short_tmp_path, expected, cluster)


def test_saved_bytes_are_unchanged() -> None:
    lines = [line for release in RELEASES for line in saved_files.checksum_lines(release)]
    assert sorted(lines) == sorted(saved_files.CHECKSUMS.read_text().splitlines())
    assert "0.1.0" in RELEASES


def test_release_runs_beside_the_minor_release_before_and_no_earlier_one() -> None:
    """After a release, the older gates may stay until a cluster version or a release is added."""

    def minor(release: str) -> list[int]:
        return [int(number) for number in release.split(".")[:2]]

    before = max((name for name in RELEASES if minor(name) < minor(__version__)), key=minor)
    expected = json.loads((saved_folder(before) / saved_files.EXPECTED).read_text())
    version = expected["cluster_version"]
    assert CLUSTER_VERSIONS.includes(version)
    if ".dev" not in __version__ or CLUSTER_VERSIONS.newest > version:
        assert CLUSTER_VERSIONS.oldest == version
        interfaces = [path.parent.name for path in saved_files.FOLDER.glob("*/interface")]
        kept = [*interfaces, *saved_files.releases_with("saved_messages.txt")]
        assert min(map(minor, kept)) == minor(before)


def test_program_replaces_no_bytes_of_a_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(save, "ROOT", tmp_path)
    (tmp_path / "scripts").mkdir()
    (tmp_path / "scripts" / "releases.txt").touch()
    assert "saved already" in save.refusal("0.1.0", replaces=False)
    assert not save.refusal("0.1.0", replaces=True)
    (tmp_path / "scripts" / "releases.txt").write_text(f"0.1.0 {'a' * 40}\n")
    assert "never saved again" in save.refusal("0.1.0", replaces=True)
    assert not save.refusal(f"{__version__}.1", replaces=False)


def test_each_record_is_decoded_and_encoded_to_the_same_bytes(release: str) -> None:
    for line in (saved_folder(release) / "saved_records.txt").read_bytes().splitlines():
        name, raw = line.split(b" ", 1)
        example = EXAMPLES[name.decode()]
        record = example.decode(raw)
        assert not getattr(record, "critical_fields", ()), name
        assert example.encode(record) == raw, name


@pytest.mark.parametrize("is_migrated", [False, True])
@pytest.mark.parametrize("name", [*MEMBERS, *EDGES])
def test_store_of_a_stopped_node_has_its_keys_history_and_log(
    saved: Saved, release: str, name: str, *, is_migrated: bool
) -> None:
    node = saved.folder / name
    expected = saved.expected
    if is_migrated:
        with LmdbStore.open(node / "store") as store:
            upgrade_store(store)
    assert scrub(node / "store", on_found=print, is_consistent=True).damaged == 0
    with Replica(node) as replica:
        saved.assert_keys(replica, ["menu", "features"])
        # Without a node, this value can only come from the cache.
        if name == "encrypted-edge" and release in WITH_READABLE_CACHE:
            with pytest.raises(KvError, match="cache"):
                replica.find("pictures", "icon")
        else:
            icon = expected["keys"]["pictures"]["icon"]
            assert described(replica.find("pictures", "icon")) == icon
        changes = replica.watch("menu", "price", after=expected["watch"]["position"])
        events = [(change.event, change.version) for change in iter_until_ready(changes)]
        assert events[-1] == ("put", expected["watch"]["last_version"])
        assert ("reset", "") not in events

    with reads.Replica(node) as reader, reader.view() as view:
        txn = view.transaction
        past = versions_of(txn, (view.resolve("menu"), b"price"), time.time())
        rows = {row_version(old.row).hex(): row_body(old.row).decode() for old in past}
        assert rows == expected["history"]
        claims = parse_url_token(expected["url_token"].encode())
        assert isinstance(claims, UrlTokenClaims)
        assert (claims.namespace, claims.prefix) == (view.resolve("menu"), b"p")
        key = system_rows.token_key(system_rows.hash_token(expected["admin_token"]))
        parent = system_rows.decode_token(key, row_body(txn.row(SYSTEM_NAMESPACE, key) or b""))
        assert claims.token_of(view, parent) is not None, "its signature is valid"
        if name in MEMBERS:
            hidden = NamespaceId(bytes.fromhex(expected["hidden_namespace"]))
            assert list(NamespaceTable().following(txn).hidden) == [hidden]
            assert txn.row(hidden, b"kept") is not None


@pytest.mark.slow
@pytest.mark.parametrize("name", [MEMBERS[0], EDGES[0]])
def test_stopped_node_is_compacted_encrypted_and_backed_up_in_its_own_format(
    saved: Saved, name: str
) -> None:
    node = saved.folder / name
    compact_store(node / "store")
    encrypt_node(node, f"file:{saved.folder}/master.key")
    made = make_backup(node, saved.folder / "later.backup")
    assert made.manifest.cluster_version == saved.expected["cluster_version"]
    with Replica(restore_backup(made.file, saved.folder / "new").directory) as replica:
        saved.assert_keys(replica, ["menu", "features"])


def iter_until_ready(changes: Iterator[Any]) -> Iterator[Any]:
    while (change := next(changes)).event != "ready":
        yield change


@pytest.mark.long
def test_members_and_edges_start_from_their_stores_and_go_on(saved: Saved) -> None:
    ports = saved_files.move_in(saved.folder / MEMBERS[0])
    for name in (MEMBERS[1], *EDGES):
        saved_files.move_in(saved.folder / name, join=[f"wss://{HOST}:{ports['mesh_port']}"])
    members = [saved.launch(name) for name in MEMBERS]
    edges = [saved.launch(name) for name in EDGES]
    for member in members:
        saved.assert_member(member)
    wait_until(lambda: members[1].ask("PUT", "/v1/office/new", b"write").status == 200)
    for edge in edges:
        edge.wait_until_ready()
        wait_until(lambda edge=edge: edge.ask("PUT", "/v1/menu/new", b"").status == 200)
        with edge.client() as client:
            client.delete("menu", "new")
            saved.assert_keys(client, saved.expected["held_by_edges"])
    if "outboxes" in saved.expected:  # since 0.2.0
        for edge in edges:
            saved.assert_outbox_drains(edge)
        total = members[0].ask("GET", "/v1/orders/cents", KV_Consistency="linearizable")
        assert int(total.body) == saved.expected["queued_cents"]


@pytest.mark.long
def test_backup_is_restored_and_takes_the_export(saved: Saved, run_command: Run) -> None:
    backup = saved.folder / f"{MEMBERS[1]}.backup"
    done = run_command("restore", str(backup), str(saved.folder / "new"), "--lead-alone")
    assert done.status == 0, done.err
    saved_files.move_in(saved.folder / "new")
    node = saved.launch("new")
    saved.assert_member(node)

    def without_versions(keys: dict[str, Any]) -> dict[str, Any]:
        return {key: found and found | {"version": ""} for key, found in keys.items()}

    with node.client() as client:
        client.create_namespace("copy")
        at_node = ("--url", node.url, "--token", node.token)
        done = run_command("import", "copy", str(saved.folder / "export.json"), *at_node)
        assert done.status == 0, done.err
        keys = saved.expected["keys"]["menu"]
        copied = {key: described(client.find("copy", key)) for key in keys}
    assert without_versions(copied) == without_versions(keys)


@pytest.mark.long
def test_archive_is_restored(saved: Saved, run_command: Run) -> None:
    source = (saved.folder / "archive").as_uri()
    key = f"file:{saved.folder}/archive.key"
    done = run_command("restore", source, str(saved.folder / "new"), "--key", key, "--no-archive")
    assert done.status == 0, done.err
    saved_files.move_in(saved.folder / "new")
    saved.assert_member(saved.launch("new"))


@pytest.mark.slow
def test_plain_backup_gives_the_saved_export(saved: Saved, run_command: Run) -> None:
    backup = saved.folder / f"{MEMBERS[0]}.backup"
    done = run_command("export", "menu", "--from-backup", str(backup))
    assert done.status == 0, done.err
    assert json.loads(done.out) == json.loads((saved.folder / "export.json").read_bytes())


@pytest.mark.slow
def test_mirror_starts_from_its_file(saved: Saved, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.client.mirror.FILE_AFTER_S", 0)
    url = f"http://{HOST}:{free_ports()['data_port']}"  # no node answers there
    with (
        Client(url, saved.expected["admin_token"]) as client,
        client.mirror("menu", "p", file=saved.folder / "mirror.json") as mirror,
    ):
        assert mirror.snapshot() == {"page": b"<p>", "plain": b"tea", "price": b"420"}
