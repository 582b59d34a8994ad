"""`kvp2p compact` gives space back, keeps all entries, and survives crashes and full disks."""

import os
import signal
import subprocess
import sys
from itertools import islice
from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, Delete, Put
from kvp2p.core.errors import StoreError, StoreLocked
from kvp2p.core.state.apply import apply_batch
from kvp2p.server.node.status import store_gauges
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.server.offline.encrypt_node import encrypt_node
from kvp2p.store.compaction import compact_store
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from tests.store.batches import IDENTITY, NAMESPACES, draw_batches, write
from tests.store.disk_shim import SYNC, WRITE, read_trace, shim_environment
from tests.store.other_processes import OPENER, READER, ROOT, line_of, start_process
from tests.store.whole_check import check_store
from tests.waiting import WAIT_S

FILES = ["data.mdb", "lock.mdb"]
# The second argument is a statement that runs before the compaction.
COMPACTOR = """
import os, resource, signal, sys
from pathlib import Path
from kvp2p.core.errors import StoreError
from kvp2p.store import compaction
def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)
progress = lambda *_: None
exec(sys.argv[2])
try:
    compaction.compact_store(Path(sys.argv[1]), on_progress=progress)
except StoreError as error:
    print(error)
"""


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """The closed store of a node, with entries of all kinds."""
    directory = create_cluster(tmp_path / "n1", "n1").directory / "store"
    with LmdbStore.open(directory) as store, store.write() as writer:
        for batch in islice(draw_batches(13, writer.position), 150):
            apply_batch(writer, batch)
    return directory


def entries(directory: Path) -> dict[str, list[tuple[bytes, bytes]]]:
    """Return the entries of all tables, as they are stored."""
    with LmdbStore.open(directory, readonly=True) as store, store.environment.handle.begin() as txn:
        return {name: list(txn.cursor(table)) for name, table in store.environment.tables.items()}


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def compact_in_a_process(
    directory: Path, before: str, environment: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", COMPACTOR, str(directory), before]
    return subprocess.run(
        command,
        cwd=ROOT,
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
        timeout=WAIT_S,
        check=False,
    )


@pytest.mark.long
def test_space_of_deleted_keys_is_given_back(tmp_path: Path) -> None:
    space, keys = NAMESPACES[0], [b"%05d" % number for number in range(6_000)]
    with LmdbStore.create(tmp_path, IDENTITY, bootstrapped=True) as store:
        write(store, CreateNamespace(space, IDENTITY.account, "things"))
        for start in range(0, len(keys), 1_000):
            write(store, *(Put(space, key, key * 200) for key in keys[start : start + 1_000]))
        full = store.used_bytes()
        for start in range(1, 20):
            write(store, *(Delete(space, key) for key in keys[start::20]))
        grown = store_gauges(store)
    assert grown["kvp2p_node_store_bytes"] > grown["kvp2p_node_store_used_bytes"] > full
    kept = compact_store(tmp_path)
    assert kept.history_bytes > 5_700 * 1_000
    assert kept.bytes_after < 0.55 * kept.bytes_before
    dropped = compact_store(tmp_path, drops_history=True)
    assert (dropped.history_bytes, dropped.bytes_after < full / 3) == (0, True)
    assert (tmp_path / "data.mdb").stat().st_size == dropped.bytes_after
    assert check_store(tmp_path) == []
    with LmdbStore.open(tmp_path) as store, Replica(tmp_path) as replica:
        assert store.bytes_in_use() > 0.9 * store.used_bytes()
        write(store, Put(space, keys[1], b"again"))
        assert [replica.get("things", key) for key in keys[:3]] == [keys[0] * 200, b"again", None]


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_compacted_store_has_the_same_entries_owner_and_lock_file(
    directory: Path, monkeypatch: pytest.MonkeyPatch, is_encrypted: bool
) -> None:
    monkeypatch.setattr("kvp2p.store.compaction.COMPACTION_SLICE_BYTES", 20_000)
    if is_encrypted:
        monkeypatch.setenv("KEY", os.urandom(32).hex())
        encrypt_node(directory.parent, "environment:KEY")
    data, owner = directory / "data.mdb", os.geteuid() or 65534
    os.chown(data, owner, -1)
    data.chmod(0o640)
    before, lock = entries(directory), (directory / "lock.mdb").stat().st_ino
    compact_store(directory)
    assert (entries(directory), names(directory)) == (before, FILES)
    assert (data.stat().st_uid, data.stat().st_mode & 0o777) == (owner, 0o640)
    assert (directory / "lock.mdb").stat().st_ino == lock
    assert check_store(directory) == []


@pytest.mark.long
def test_compaction_and_readers_exclude_each_other(directory: Path) -> None:
    refusal = "another program has the store in .* open"
    with LmdbStore.open(directory), pytest.raises(StoreLocked, match=refusal):
        compact_store(directory)
    with start_process(READER, directory) as process:
        assert line_of(process) == "ready"
        with pytest.raises(StoreLocked, match=refusal):
            compact_store(directory, drops_history=True)
    with start_process(OPENER, directory) as process:
        answers = set()
        done = compact_store(directory, on_progress=lambda *_: answers.add(line_of(process, "")))
        assert answers == {f"`kvp2p compact` is working on {directory}; wait until it has ended"}
        assert line_of(process, "") == "opened"
    assert done.history_bytes, "the refused call has dropped nothing"


@pytest.mark.long
@pytest.mark.parametrize(
    "moment", ["progress = die", "Path.replace = die", "compaction.sync_directory = die"]
)
def test_killed_compaction_loses_nothing_and_leaves_nothing(directory: Path, moment: str) -> None:
    before = entries(directory)
    assert compact_in_a_process(directory, moment).returncode == -signal.SIGKILL
    LmdbStore.open(directory).close()
    assert (entries(directory), names(directory)) == (before, FILES)


@pytest.mark.long
def test_new_file_is_synced_before_it_is_renamed(directory: Path, disk_shim: Path) -> None:
    trace = directory.with_name("trace")
    environment = shim_environment(disk_shim, "/compacted.mdb", trace=trace)
    compact_in_a_process(directory, "Path.replace = die", environment)
    calls = list(read_trace(trace))
    last_sync = max(at for at, call in enumerate(calls) if call.number == SYNC)
    assert [(call.number, call.is_synced) for call in calls[last_sync + 1 :]] == [(WRITE, True)]


@pytest.mark.long
def test_compaction_without_room_changes_nothing(directory: Path) -> None:
    before = entries(directory)
    limit = "resource.setrlimit(resource.RLIMIT_FSIZE, (50_000, 50_000))"
    assert "has no room for the compacted file" in compact_in_a_process(directory, limit).stdout
    assert (names(directory), entries(directory)) == (FILES, before)


def test_data_file_that_is_a_link_is_refused(directory: Path, tmp_path: Path) -> None:
    file = directory / "data.mdb"
    file.symlink_to(file.rename(tmp_path / "elsewhere"))
    with pytest.raises(StoreError, match="is a symbolic link"):
        compact_store(directory)
    assert file.is_symlink()
