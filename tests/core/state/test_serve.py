"""Answers to peers: how a node splits a log and the rows of its store into messages."""

import pytest

from kvp2p.core.data import system_rows
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import (
    ChunkPull,
    Message,
    Pull,
    PullEnd,
    PullResult,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Stamp, version_stamp
from kvp2p.core.limits import ATOMIC_ROWS_MAX, ENTRY_POSITIONS_MAX
from kvp2p.core.state.batches import AppendBatch, SnapshotBatch
from kvp2p.core.state.log_positions import is_in_log, position_upto
from kvp2p.core.state.serving.snapshots import next_snapshot_request
from tests.core.harness import (
    SPACE,
    all_rows,
    answer,
    apply,
    entry_with,
    log_entry,
    new_store,
    tombstone_row,
    value_row,
    version,
)
from tests.core.logs import entry_at, pull, receive, snapshot, store_with_space
from tests.core.lost_rows import lose_row
from tests.simulator.world.memory_store import MemoryStore

BIG = 100 * 1024


def big_store(count: int) -> MemoryStore:
    rows = ((SYSTEM_NAMESPACE, b"%d" % n, value_row(n, bytes(BIG))) for n in range(1, count + 1))
    return receive(new_store(), entry_at(0, *rows))


def spans(entries: list[LogEntry]) -> list[tuple[int, int]]:
    return [(version_stamp(entry.after), version_stamp(entry.position)) for entry in entries]


def test_pull_returns_consecutive_entries() -> None:
    entries, end = pull(big_store(5))
    assert spans(entries) == [(0, 2), (2, 4), (4, 5)]
    assert end == PullEnd(version(5), PullResult.SERVED)
    follower = new_store()
    for entry in entries:
        receive(follower, entry)
    assert len(all_rows(follower)) == 5


def test_pull_ends_at_the_requested_size() -> None:
    entries, end = pull(big_store(5), after=version(1), bytes_max=1)
    assert spans(entries) == [(1, 3)]
    assert end == PullEnd(version(3), PullResult.SERVED)


def test_pull_behind_the_end_of_a_log_returns_no_entry() -> None:
    assert pull(big_store(1), after=version(1)) == ([], PullEnd(version(1), PullResult.SERVED))


@pytest.mark.long
def test_entry_has_each_row_once_and_a_limited_number_of_positions() -> None:
    count = ENTRY_POSITIONS_MAX + ATOMIC_ROWS_MAX
    entry = entry_with(0, *range(1, count + 1), key=b"k", row=value_row(count))
    first, second = pull(receive(store_with_space(), entry))[0]
    assert (len(first.positions), len(first.rows)) == (ENTRY_POSITIONS_MAX, 1)
    assert (spans([second]), len(second.rows)) == ([(ENTRY_POSITIONS_MAX, count)], 1)


def test_entry_has_the_positions_of_one_term() -> None:
    entries = [log_entry(0, 1, 2), log_entry(version(2), 3, term=2)]
    assert pull(receive(new_store(), *entries))[0] == entries


def test_atomic_write_stays_whole_if_the_next_term_has_replaced_its_last_row() -> None:
    rows = tuple((SYSTEM_NAMESPACE, key, value_row(2)) for key in (b"key1", b"key4"))
    atomic = LogEntry(VERSION_ZERO, version(2), ((Stamp(1), 0), (Stamp(2), 1)), rows)
    store = receive(new_store(), atomic, log_entry(version(2), 3, 4, term=2))
    assert [len(entry.positions) for entry in pull(store)[0]] == [2, 2]


def test_tail_is_neither_pulled_nor_in_a_snapshot() -> None:
    store = receive(new_store(), log_entry(0, 1))
    apply(store, AppendBatch((log_entry(1, 2),), may_use_reserve=False))
    assert pull(store) == ([log_entry(0, 1)], PullEnd(version(1), PullResult.SERVED))
    assert [(part.position, len(part.rows)) for part in snapshot(store)] == [(version(1), 1)]


def test_pull_after_a_position_that_the_log_has_passed_returns_forked() -> None:
    store = receive(new_store(), log_entry(0, 2, 4, 8))
    for after, shared in ((1, 0), (3, 2), (7, 4)):
        assert pull(store, version(after)) == ([], PullEnd(version(shared), PullResult.FORKED))
    with store.read() as txn:
        assert [stamp for stamp in range(10) if is_in_log(txn, version(stamp))] == [0, 2, 4, 8]
        assert position_upto(txn, version(1, term=2)) == version(8)


def test_pull_below_the_log_start_returns_trimmed() -> None:
    store = new_store(bootstrapped=False)
    assert pull(store)[1].result is PullResult.TRIMMED, (
        "a replica that is not bootstrapped does not serve its log"
    )
    assert answer(store, SnapshotRequest(1, None)) == []
    row = (SYSTEM_NAMESPACE, b"k", value_row(5))
    apply(store, SnapshotBatch(SnapshotPart(1, None, None, (row,), version(5)), version(5)))
    assert pull(store, after=version(4)) == ([], PullEnd(version(4), PullResult.TRIMMED))
    assert pull(store, after=version(5)) == ([], PullEnd(version(5), PullResult.SERVED))


def test_entry_ends_before_a_missing_or_lost_row() -> None:
    store = store_with_space()
    receive(store, log_entry(0, 1, 2, 3, namespace=SPACE))
    lose_row(store, SPACE, b"key2")
    entries, end = pull(store)
    assert spans(entries) == [(0, 1)]
    assert end == PullEnd(version(1), PullResult.TRIMMED)
    with store.write() as txn:
        txn.set_lost_ranges(())
    assert pull(store)[1] == PullEnd(version(1), PullResult.TRIMMED)


def test_entry_ends_before_an_atomic_write_whose_last_row_is_lost() -> None:
    rows = tuple((SPACE, key, value_row(3)) for key in (b"key2", b"key3"))
    atomic = LogEntry(version(1), version(3), ((Stamp(2), 0), (Stamp(3), 1)), rows)
    store = receive(store_with_space(), log_entry(0, 1, namespace=SPACE), atomic)
    lose_row(store, SPACE, b"key3")
    end = PullEnd(version(1), PullResult.TRIMMED)
    assert pull(store) == ([log_entry(0, 1, namespace=SPACE)], end)
    assert pull(store, version(1)) == ([], end)
    lose_row(store, SPACE, b"key1")
    assert pull(store) == ([], PullEnd(VERSION_ZERO, PullResult.TRIMMED))


def test_peers_get_the_tombstone_instead_of_a_deleted_namespace() -> None:
    deletion = (SYSTEM_NAMESPACE, system_rows.namespace_key(SPACE), tombstone_row(3))
    store = receive(store_with_space(), log_entry(0, 1, 2, namespace=SPACE), entry_at(2, deletion))
    ((entry,), _) = pull(store)
    assert (entry.rows, entry.positions) == ((deletion,), ((1, 0), (2, 0), (3, 0)))
    assert [part.rows for part in snapshot(store)] == [(deletion,)]


def test_snapshot_returns_every_row_once_in_order() -> None:
    store = big_store(5)
    parts = snapshot(store)
    assert [len(part.rows) for part in parts] == [2, 2, 1]
    assert [row for part in parts for row in part.rows] == all_rows(store)
    assert all(part.position == version(5) for part in parts)


def test_snapshot_of_an_empty_store_is_one_empty_part() -> None:
    assert [part.rows for part in snapshot(new_store())] == [()]


def test_snapshot_ends_before_a_lost_row() -> None:
    store = store_with_space()
    receive(store, log_entry(0, 1, 2, 3, namespace=SPACE))
    lose_row(store, SPACE, b"key2")
    (part,) = answer(store, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    assert part.upto == (SPACE, b"key1")
    assert answer(store, SnapshotRequest(1, part.upto)) == []


def test_request_for_several_parts_goes_on_after_each_part() -> None:
    store = big_store(5)
    whole = snapshot(store)
    request: Pull | SnapshotRequest | ChunkPull | None = SnapshotRequest(1, None, 2)
    parts: list[Message] = []
    while request is not None:
        messages = answer(store, request)
        parts += messages
        request = next_snapshot_request(request, messages)
    assert parts == whole[:2]
    assert next_snapshot_request(SnapshotRequest(1, None, 8), whole[-1:]) is None, (
        "it was the last part"
    )
    assert next_snapshot_request(SnapshotRequest(1, None, 8), []) is None, (
        "the request was not answered"
    )
    assert next_snapshot_request(Pull(VERSION_ZERO, 1), whole) is None


def test_entry_keeps_its_limit_if_its_last_positions_look_like_an_atomic_write() -> None:
    count = ENTRY_POSITIONS_MAX + 1
    entry = entry_with(0, *range(1, count + 1), key=b"k", row=value_row(count))
    sizes = [len(entry.positions) for entry in pull(receive(store_with_space(), entry))[0]]
    assert max(sizes) <= ENTRY_POSITIONS_MAX
    assert sum(sizes) == count
