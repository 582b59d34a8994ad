"""Upgrades of a store. `successor.py` is the release that upgrades; the tests are the old one."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import lmdb
import msgspec
import pytest

from kvp2p import Replica
from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, encode_cluster_version
from kvp2p.core.data.edges import Enrolment
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.row import encode_plain_row
from kvp2p.core.errors import StoreVersionError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.state.apply import write_alone
from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.server.offline.encrypt_node import encrypt_node
from kvp2p.server.offline.restore_backup import restore_backup
from kvp2p.store import upgrade
from kvp2p.store.checks.scrub import scrub
from kvp2p.store.compaction import compact_store
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import META
from kvp2p.store.tables.records import with_checksums
from kvp2p.store.tables.store_format import FORMAT_KEY, StoreFormat
from kvp2p.store.tables.upgrade_steps import UPGRADE_STEPS
from kvp2p.version import CLUSTER_VERSIONS, __version__
from tests.store.disk_shim import shim_environment
from tests.store.other_processes import stored_format
from tests.store.record_examples import EXAMPLES
from tests.store.successor import ADDS_TABLE, RELEASE, REWRITES_ROWS, ROWS_PER_SLICE
from tests.waiting import WAIT_S

ROOT = Path(__file__).parents[2]
SPACE = NamespaceId(b"s" * 16)
VALUES = {f"key {number:02}": f"value {number:02}" for number in range(35)}
LENGTHS = ["length 8"] * len(VALUES)


def make_node(folder: Path, *, is_encrypted: bool = False) -> Path:
    key = folder / "master.key"
    key.touch(0o600)
    key.write_text("ab" * 32)
    settings = {"master_key": f"file:{key}"} if is_encrypted else {}
    created = create_cluster(folder / "n1", "n1", settings)
    now_ms = time.time_ns() // 1_000_000
    with LmdbStore.open(created.directory / "store") as store, store.write() as txn:
        write_alone(txn, [CreateNamespace(SPACE, created.account_id, "space")], now_ms)
        puts = [Put(SPACE, key.encode(), value.encode()) for key, value in VALUES.items()]
        write_alone(txn, puts, now_ms)
    return created.directory


@pytest.fixture
def node(tmp_path: Path) -> Path:
    return make_node(tmp_path)


def successor(
    *arguments: object, environment: Mapping[str, str] | None = None, status: int = 0
) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "tests.store.successor", *map(str, arguments)],
        cwd=ROOT,
        env={**os.environ, **(environment or {})},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.returncode == status, done.stderr
    return done.stderr if status else done.stdout


def test_each_cluster_version_after_the_first_has_a_step() -> None:
    """Even a version that changes no table must say which readers can go on."""
    assert sorted(UPGRADE_STEPS) == list(range(2, CLUSTER_VERSIONS.newest + 1))


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_upgrade_continues_after_a_kill_and_a_full_disk(
    tmp_path: Path, disk_shim: Path, *, is_encrypted: bool
) -> None:
    node = make_node(tmp_path, is_encrypted=is_encrypted)
    assert successor("finalize", node, REWRITES_ROWS) == "same transaction"
    begun = StoreFormat(REWRITES_ROWS, REWRITES_ROWS, RELEASE, ADDS_TABLE - 1)
    assert stored_format(node) == begun

    def is_at(rewritten: int, slices: int) -> bool:
        after = SPACE + list(VALUES)[slices * ROWS_PER_SLICE - 1].encode() if slices else b""
        return stored_format(node) == msgspec.structs.replace(
            begun, rewritten=rewritten, after=after
        )

    kill = {"SUCCESSOR_FAULT": "kill"}
    successor("upgrade", node, environment=kill, status=-signal.SIGKILL)
    assert is_at(ADDS_TABLE - 1, 2)
    successor("upgrade", node, environment=kill, status=-signal.SIGKILL)
    faults = tmp_path / "faults"
    full = shim_environment(disk_shim, "/data.mdb", faults=faults)
    error = successor(
        "upgrade", node, environment=full | {"SUCCESSOR_FAULT": str(faults)}, status=1
    )
    assert "StoreFull" in error
    assert is_at(ADDS_TABLE, 1)

    values = [f"{value}+" for value in VALUES.values()]
    assert json.loads(successor("upgrade", node)) == {"lengths": LENGTHS, "values": values}
    assert is_at(REWRITES_ROWS, 0)
    content = (node / "store" / "data.mdb").read_bytes()
    assert (b"length 8" in content, b"value 00" in content) == (not is_encrypted,) * 2


READS: list[Callable[[Replica], object]] = [
    lambda replica: replica.get("space", "key 00"),
    lambda replica: replica.get("space", "missing"),
    lambda replica: replica.find("space", "key 00"),
    lambda replica: replica.list_page("space"),
    lambda replica: replica.namespaces(),
]


@pytest.mark.long
def test_open_replica_reads_on_until_the_format_would_mislead_it(node: Path) -> None:
    with Replica(node) as replica:
        watch = replica.watch("space", skip_existing=True)
        assert next(watch).event == "ready"
        before = [read(replica) for read in READS]
        successor("finalize", node, ADDS_TABLE)
        successor("upgrade", node)
        assert [read(replica) for read in READS] == before
        with Replica(node) as second:
            assert second.get("space", "key 00") == b"value 00"
        # The file is open already, and that must not weaken the check for other readers.
        with pytest.raises(StoreVersionError):
            scrub(node / "store", on_found=print)

        successor("finalize", node, REWRITES_ROWS)
        reads: list[Callable[[Replica], object]] = [*READS, *READS, lambda _: next(watch)]
        for read in reads:
            with pytest.raises(StoreVersionError) as caught:
                read(replica)
            assert str(caught.value) == (
                f"the store in {node / 'store'} has cluster version {REWRITES_ROWS}, but kvp2p"
                f" {__version__} supports only {CLUSTER_VERSIONS}. Upgrade to kvp2p {RELEASE} or"
                " newer; nothing was changed"
            )
    with pytest.raises(StoreVersionError):
        Replica(node)


@pytest.mark.long
def test_old_release_restores_a_backup_only_from_before_finalize(
    node: Path, tmp_path: Path
) -> None:
    successor("kvp2p", "encrypt", "--dir", node, "--master-key", f"file:{tmp_path}/master.key")
    successor("kvp2p", "backup", node, tmp_path / "before")
    restored = restore_backup(tmp_path / "before", tmp_path / "restored")
    assert (restored.manifest.made_by, stored_format(restored.directory)) == (
        RELEASE,
        stored_format(node),
    )
    with Replica(restored.directory) as replica:
        assert replica.get("space", "key 00") == b"value 00"

    successor("finalize", node, ADDS_TABLE)
    successor("kvp2p", "backup", node, tmp_path / "after")
    files = set(tmp_path.iterdir())
    with pytest.raises(StoreVersionError, match=f"Upgrade to kvp2p {RELEASE} or newer"):
        restore_backup(tmp_path / "after", tmp_path / "refused")
    assert set(tmp_path.iterdir()) == files
    # The backup has an unfinished upgrade. Its restore finishes that, and goes no further.
    successor("kvp2p", "restore", tmp_path / "after", tmp_path / "new")
    assert stored_format(tmp_path / "new") == StoreFormat(
        ADDS_TABLE, CLUSTER_VERSIONS.newest, RELEASE, ADDS_TABLE
    )


def write_raw(node: Path, table: str, key: bytes, value: bytes) -> None:
    with lmdb.open(str(node / "store"), max_dbs=1, lib_version=0) as environment:
        handle = environment.open_db(table.encode())
        with environment.begin(write=True) as transaction:
            transaction.put(key, value, db=handle)


COMMANDS: dict[str, Callable[[Path], object]] = {
    "scrub": lambda node: scrub(node / "store", on_found=print),
    "backup": lambda node: make_backup(node, node.with_name("backup")),
    "compact": lambda node: compact_store(node / "store"),
    "encrypt": lambda node: encrypt_node(node, f"file:{node.parent}/master.key"),
}


@pytest.mark.parametrize("name", COMMANDS)
def test_command_refuses_a_newer_format_that_replicas_can_read(node: Path, name: str) -> None:
    record = b'{"version":99,"oldest_reader":1,"made_by":"7.1.0","rewritten":99,"more":[]}'
    write_raw(node, META, FORMAT_KEY, with_checksums(META, FORMAT_KEY, record))
    (node / "store" / "compacted.mdb").touch()
    files = [path for path in node.parent.rglob("*.*") if path.name != "lock.mdb"]
    before = [path.read_bytes() for path in files]
    with pytest.raises(StoreVersionError, match="has cluster version 99, but kvp2p"):
        COMMANDS[name](node)
    assert [path.read_bytes() for path in files] == before
    with Replica(node) as replica:
        assert replica.get("space", "key 00") == b"value 00"


def test_unknown_table_is_kept_or_the_command_refuses(node: Path, tmp_path: Path) -> None:
    write_raw(node, "later", b"key", b"value")
    settings = (node / "kvp2p.toml").read_text()
    for name in ("compact", "encrypt"):
        with pytest.raises(StoreVersionError, match=f"the table 'later', .* `kvp2p {name}` with"):
            COMMANDS[name](node)
    assert (node / "kvp2p.toml").read_text() == settings
    assert scrub(node / "store", on_found=print).damaged == 0
    copy = restore_backup(make_backup(node, tmp_path / "backup").file, tmp_path / "copy").directory
    with Replica(copy) as replica:
        assert replica.get("space", "key 00") == b"value 00"
    with lmdb.open(str(copy / "store"), max_dbs=1, lib_version=0) as environment:
        table = environment.open_db(b"later", create=False)
        with environment.begin() as transaction:
            assert transaction.get(b"key", db=table) == b"value"


def test_backup_with_a_setting_of_a_newer_release_is_restored(
    node: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node / "kvp2p.toml").write_text("later_setting = 1\n")
    monkeypatch.setattr("kvp2p.server.offline.backup.load_config", lambda _: None)
    copy = restore_backup(make_backup(node, tmp_path / "backup").file, tmp_path / "copy").directory
    assert (copy / "kvp2p.toml").read_text() == "later_setting = 1\n"


def test_edge_runs_on_a_newer_cluster_version_and_a_member_does_not(node: Path) -> None:
    before = stored_format(node)
    with LmdbStore.open(node / "store") as store:
        with store.write() as txn:
            row = encode_plain_row(encode_cluster_version(99), txn.position)
            txn.put_row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY, row)
        with pytest.raises(StoreVersionError, match=r"version 99, .* Upgrade to a newer kvp2p"):
            upgrade.require_runnable(store)
        enrolment = EXAMPLES["enrolment"].record
        assert isinstance(enrolment, Enrolment)
        with store.write() as txn:
            txn.set_enrolment(enrolment)
        upgrade.require_runnable(store)
        upgrade.upgrade_store(store)
    assert stored_format(node) == before
