"""What batches do to a store: entries, gaps, the tail, deleted namespaces and snapshots."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvp2p.core.data import system_rows
from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES, LogEntry, Purge, Tail
from kvp2p.core.data.messages import SnapshotPart
from kvp2p.core.data.operations import CreateNamespace, Delete, DeleteNamespace, Operation, Put
from kvp2p.core.data.voters import VoterId, Voters
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, DiskId, NamespaceId
from kvp2p.core.state.apply import apply_batch, mark_restored, summarize
from kvp2p.core.state.batches import (
    AppendBatch,
    ApplyBatch,
    BatchResult,
    NamespaceSweep,
    NodeStateBatch,
    SnapshotBatch,
)
from kvp2p.core.state.store_port import TermVote
from tests.core.harness import (
    ACCOUNT,
    SPACE,
    all_rows,
    apply,
    entry_with,
    log_entry,
    member,
    new_store,
    node_id,
    put,
    put_voters,
    recounted_hash,
    tombstone_row,
    value_at,
    value_row,
    version,
    write,
)
from tests.core.logs import Log, entry_at, keys_in, receive, snapshot, state, store_with_space
from tests.simulator.world.memory_store import MemoryStore

OTHER = NamespaceId(b"T" * 16)


def take(store: MemoryStore, *entries: LogEntry) -> BatchResult:
    return apply(store, ApplyBatch(entries, may_use_reserve=False))


def append(store: MemoryStore, *entries: LogEntry) -> Tail:
    return apply(store, AppendBatch(entries, may_use_reserve=False)).state.tail


def part(
    position: int, *stamps: int, after: bytes = b"", upto: bytes = b"", horizon: int = 0
) -> SnapshotPart:
    """Return a part of a snapshot with the rows that `log_entry` has at these stamps."""
    rows = tuple((SYSTEM_NAMESPACE, b"key%d" % stamp, value_row(stamp)) for stamp in stamps)
    start, end = ((SYSTEM_NAMESPACE, key) if key else None for key in (after, upto))
    return SnapshotPart(1, start, end, rows, version(position), gc_horizon=version(horizon))


# --- entries

keys = st.sampled_from([b"a", b"b", b"c"])
operations = st.one_of(
    st.builds(put, keys, st.binary(max_size=2), st.sampled_from([SPACE, OTHER])),
    keys.map(lambda key: Delete(SPACE, key)),
    st.just(DeleteNamespace(OTHER)),
)


@pytest.mark.long
@settings(max_examples=25)
@given(
    st.lists(st.lists(operations, min_size=1, max_size=3), max_size=8),
    st.randoms(use_true_random=False),
)
def test_entries_in_any_order_and_number_give_the_same_state(
    writes: list[list[Operation]], random: Random
) -> None:
    log = Log()
    log.store.history_bytes_max = random.choice((0, 10_000))
    log.write(CreateNamespace(OTHER, ACCOUNT, "other"))
    entries = []
    for operations in writes:
        log.term += random.random() < 0.2
        log.outcome(*operations)
        entries += log.pulled()
    entries += log.entries
    random.shuffle(entries)
    store = new_store()
    for _ in log.entries:  # entries behind a gap are dropped, so all are applied again
        receive(store, *entries)
    assert (state(store).tail, state(store).uncovered) == (Tail(log.position), VERSION_ZERO)
    assert all_rows(store) == all_rows(log.store)
    assert state(store).state_hash == state(log.store).state_hash == recounted_hash(store)


def test_entry_behind_a_gap_changes_nothing() -> None:
    store = new_store()
    assert take(store, log_entry(5, 6)).state.tail == Tail()
    assert all_rows(store) == []


def test_positions_that_are_applied_already_are_skipped() -> None:
    """Otherwise a late entry could bring back a row that was removed."""
    store = new_store()
    apply(store, SnapshotBatch(part(2), version(2)))
    receive(store, log_entry(0, 1, 2), log_entry(0, 1, 2, 3))
    assert keys_in(store) == [b"key3"]
    with store.read() as txn:
        assert list(txn.positions(VERSION_ZERO)) == [(version(3), (SYSTEM_NAMESPACE, b"key3"))]


def test_entry_without_rows_only_moves_the_position() -> None:
    assert take(new_store(), LogEntry(VERSION_ZERO, version(1))).state.tail == Tail(version(1))


def test_row_beyond_the_position_is_uncovered_until_the_log_reaches_it() -> None:
    store, row = store_with_space(), value_row(7, term=2)
    assert take(store, entry_with(0, 1, key=b"k", row=row)).state.uncovered == version(7, 2)
    assert (
        take(store, entry_with(version(1), 7, key=b"k", row=row, term=2)).state.uncovered
        == VERSION_ZERO
    )


def test_matching_entry_removes_only_its_part_of_the_tail_and_a_conflict_removes_the_rest() -> None:
    store, entries = new_store(), (log_entry(0, 1), log_entry(1, 2, 3), log_entry(3, 4))
    assert append(store, *entries).entries == entries
    assert all_rows(store) == []
    assert take(store, log_entry(0, 1, 2)).state.tail.entries == entries[1:]
    assert take(store, log_entry(version(2), 5, term=2)).state.tail == Tail(version(5, 2))
    assert keys_in(store) == [b"key1", b"key2", b"key5"]


def test_batch_that_raises_changes_nothing() -> None:
    store = new_store()
    with pytest.raises(ZeroDivisionError), store.write() as txn:
        apply_batch(txn, ApplyBatch((log_entry(0, 1),), may_use_reserve=False))
        _ = 1 // 0
    assert (all_rows(store), state(store).tail) == ([], Tail())


# --- namespaces and system rows


def test_rows_of_a_missing_or_deleted_namespace_are_dropped() -> None:
    store = receive(new_store(), log_entry(0, 1, namespace=SPACE))
    receive(store, entry_with(1, 2, key=b"k", row=tombstone_row(2)))
    with store.read() as txn:
        assert (txn.position, list(txn.all_rows())) == (version(2), [])


def test_sweep_removes_a_limited_number_of_rows() -> None:
    log = Log()
    log.write(*[Put(SPACE, b"%d" % n, b"v") for n in range(5)])
    apply(log.store, NamespaceSweep(SPACE, 9))
    assert len(keys_in(log.store, SPACE)) == 5, "it is not deleted"
    log.write(DeleteNamespace(SPACE))
    assert log.result.namespaces_to_sweep == (SPACE,)
    first = apply(log.store, NamespaceSweep(SPACE, 3))
    assert (len(keys_in(log.store, SPACE)), first.namespaces_to_sweep) == (2, (SPACE,))
    second = apply(log.store, NamespaceSweep(SPACE, 3))
    assert (keys_in(log.store, SPACE), second.namespaces_to_sweep) == ([], ())
    assert second.state.state_hash == log.result.state.state_hash == recounted_hash(log.store)


def test_deleted_namespace_is_swept_even_if_its_tombstone_was_purged_first() -> None:
    log = Log()
    log.write(CreateNamespace(OTHER, ACCOUNT, "other"))
    log.write(put(b"k", namespace=SPACE), put(b"k", namespace=OTHER))
    log.write(DeleteNamespace(SPACE))
    log.purge()
    with log.store.read() as txn:
        assert summarize(txn).namespaces_to_sweep == (SPACE,)
    apply(log.store, NamespaceSweep(SPACE, 3))
    with log.store.read() as txn:
        assert summarize(txn).namespaces_to_sweep == ()


def test_system_namespace_cannot_be_deleted() -> None:
    store = new_store()
    write(store, Delete(SYSTEM_NAMESPACE, system_rows.namespace_key(SYSTEM_NAMESPACE)), put(b"k"))
    assert value_at(store, b"k") == b"value"


def test_result_has_the_voters_when_their_row_changes() -> None:
    log = Log()
    written = log.write(put_voters("a"))
    assert log.result.voters == Voters((frozenset({VoterId(node_id("a"))}),), written)
    log.put(b"k")
    assert log.result.voters is None
    deleted = log.write(Delete(SYSTEM_NAMESPACE, system_rows.VOTERS_KEY))
    assert log.result.voters == Voters((frozenset(),), deleted), "no node can be elected"
    assert apply(log.store, SnapshotBatch(part(9), None)).voters == Voters()


def test_totals_count_rows_and_live_rows() -> None:
    log = Log()
    log.write(Put(SPACE, b"a", b"v"), Put(SPACE, b"b", b"v"))
    log.write(Delete(SPACE, b"a"), Delete(SPACE, b"c"))
    with log.store.read() as txn:
        totals = txn.totals(SPACE)
    assert totals is not None
    assert (totals.rows, totals.live) == (3, 1)


# --- snapshots


def test_part_of_a_snapshot_removes_the_rows_of_its_range_that_the_sender_lacks() -> None:
    store = receive(new_store(), log_entry(0, 1, 2, 3, 4, 5))
    result = apply(store, SnapshotBatch(part(9, 3, after=b"key1", upto=b"key4"), None))
    assert keys_in(store) == [b"key1", b"key3", b"key5"]
    assert result.state.state_hash == recounted_hash(store)
    apply(store, SnapshotBatch(part(9, after=b"key2"), None))
    assert keys_in(store) == [b"key1"]


def test_position_rises_at_the_end_of_a_snapshot_to_that_of_the_first_part() -> None:
    store = new_store(bootstrapped=False)
    now = apply(store, SnapshotBatch(part(5, 1, upto=b"key1"), None)).state
    assert (now.tail, now.uncovered, now.bootstrapped) == (Tail(), version(5), False)
    now = apply(store, SnapshotBatch(part(8, 7, after=b"key1"), version(5))).state
    assert (now.tail, now.log_start, now.bootstrapped) == (Tail(version(5)), version(5), True)
    assert now.uncovered == version(8)
    assert take(store, log_entry(5, 7, 8)).state.uncovered == VERSION_ZERO


def test_rows_that_are_uncovered_at_the_sender_are_uncovered_at_the_receiver() -> None:
    sender = receive(store_with_space(), entry_with(0, 5, key=b"k", row=value_row(9)))
    (only,) = snapshot(sender)
    assert apply(new_store(), SnapshotBatch(only, only.position)).state.uncovered == version(9)


@pytest.mark.parametrize(("end", "kept"), [(2, 2), (3, 2), (4, 1), (5, 0), (6, 0)])
def test_snapshot_keeps_the_tail_that_follows_its_position(end: int, kept: int) -> None:
    store, entries = new_store(), (log_entry(0, 1, 2), log_entry(2, 3, 4), log_entry(4, 6))
    append(store, *entries)
    tail = apply(store, SnapshotBatch(part(end), version(end))).state.tail
    assert (tail.position, tail.entries) == (version(end), entries[3 - kept :])


def test_key_that_a_snapshot_has_removed_does_not_return_with_the_log() -> None:
    """The key is written at 2 and deleted at 3. The sender has purged its tombstone at 4."""
    store, key = receive(new_store(), log_entry(0, 1)), (SYSTEM_NAMESPACE, b"key1")
    apply(store, SnapshotBatch(part(4, upto=b"key1", horizon=3), None))
    rest = (
        entry_at(1, (*key, value_row(2))),
        entry_at(2, (*key, tombstone_row(3))),
        LogEntry(version(3), version(4), purge=Purge(version(3), bytes(EXPIRY_KEY_BYTES))),
    )
    assert take(store, rest[0]).state.tail.position == version(1)
    assert keys_in(store) == []
    assert take(store, *rest).state.tail.position == version(4), "all at once, they do no harm"
    assert (keys_in(store), state(store).uncovered) == ([], VERSION_ZERO)


# --- the state of the node


def test_node_state_is_stored() -> None:
    store, vote, disk = new_store(), TermVote(2, node_id("b")), DiskId(b"new disk")
    apply(store, NodeStateBatch(vote, disk, (member("a"),), 5))
    apply(store, NodeStateBatch())
    with store.read() as txn:
        summary = summarize(txn)
    assert (summary.term_vote, summary.disk) == (vote, disk)
    assert (summary.members, summary.clock_offset_ms) == ((member("a"),), 5)


def test_restored_store_has_a_new_disk_and_neither_tail_nor_clock_offset() -> None:
    store = receive(new_store(), log_entry(0, 1))
    append(store, log_entry(1, 2))
    apply(store, NodeStateBatch(clock_offset_ms=5))
    with store.write() as txn:
        mark_restored(txn, DiskId(b"new disk"))
        assert (txn.disk, txn.tail, txn.clock_offset_ms) == (b"new disk", Tail(version(1)), 0)
