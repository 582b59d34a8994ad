"""Members keep applied entries, with their chunks, until the archive has them."""

from kvp2p.core.data.archive_row import ARCHIVE_KEY, ArchiveProgress, ArchiveRow
from kvp2p.core.data.operations import Ending, Put, refused
from kvp2p.core.data.row import chunk_id
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Version
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.store.checks.consistency import StoreCheck
from tests.core.harness import SPACE
from tests.core.logs import Log, pull, receive
from tests.simulator.world.memory_store import MemoryStore

LARGE = b"x" * 100


def progress(uploaded: Version = VERSION_ZERO) -> Put:
    row = ArchiveRow("file:///a", "", 3_600, progress=ArchiveProgress(position=uploaded.hex()))
    return Put(SYSTEM_NAMESPACE, ARCHIVE_KEY, encode_value(row))


def kept_keys(store: MemoryStore) -> list[bytes]:
    with store.read() as txn:
        assert StoreCheck().go_on(txn).damage == []
        return [key for entry in txn.backlog(VERSION_ZERO) for _, key, _ in entry.rows]


def has_chunk(store: MemoryStore) -> bool:
    with store.read() as txn:
        return txn.chunk(chunk_id(LARGE)) is not None


def archived_log() -> Log:
    log = Log()
    log.store.history_bytes_max = 0
    log.put(b"before the archive")
    log.write(progress())
    return log


def test_replaced_large_value_is_kept_until_it_is_uploaded() -> None:
    log = archived_log()
    large = log.put_large(b"k", LARGE)
    log.put(b"k")
    assert (kept_keys(log.store), has_chunk(log.store)) == ([b"k", b"k"], True)
    log.write(progress(large))
    assert (kept_keys(log.store), has_chunk(log.store)) == ([b"k", ARCHIVE_KEY], False)


def test_oldest_entries_go_when_the_backlog_exceeds_its_limit() -> None:
    log = archived_log()
    log.store.backlog_bytes_max = 2_500
    for key in (b"1", b"2", b"3"):
        log.put(key, bytes(1_000))
    assert kept_keys(log.store) == [b"2", b"3"]


def test_entry_with_a_newer_row_in_place_of_the_written_one_is_not_kept() -> None:
    log = archived_log()
    follower, after = log.store.copy(), log.position
    log.put(b"k", b"replaced")
    log.put(b"k", b"newest")
    assert kept_keys(receive(follower, *pull(log.store, after)[0])) == []


def test_replaced_progress_leaves_no_hole_and_an_applied_part_is_not_kept_twice() -> None:
    log = archived_log()
    follower, after = log.store.copy(), log.position
    log.put(b"first")
    receive(follower, log.entries[-1])
    log.write(progress())
    log.put(b"second")
    log.write(progress())
    receive(follower, *pull(log.store, after)[0])
    assert kept_keys(follower) == [b"first", ARCHIVE_KEY, b"second"]


def test_progress_is_recorded_although_the_disks_are_full() -> None:
    log = archived_log()
    writes = ((progress(),), (Put(SPACE, b"k", b"v"),))
    with log.store.read() as txn:
        group = WriteGroup(1, txn.tail, writes, log.clock_ms, no_room=refused("disk_full", ""))
        endings = [outcome.ending for outcome in judge(txn, group).outcomes]
    assert endings == [Ending.ACKED, Ending.REFUSED]
