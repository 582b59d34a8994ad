"""Epochs in the store: forks, changes to another epoch, and the journal [I11]."""

import pytest
from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import Tail
from kvp2p.core.data.messages import SnapshotPart
from kvp2p.core.data.operations import DeleteNamespace
from kvp2p.core.data.row import is_tombstone, row_version
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    DiskId,
    EpochId,
    version_epoch,
    version_term,
)
from kvp2p.core.limits import EPOCH_FORKS_MAX
from kvp2p.core.state import apply as applying
from kvp2p.core.state.apply import summarize
from kvp2p.core.state.batches import (
    AppendBatch,
    EpochBatch,
    ForkBatch,
    JournalBatch,
    JournalTrim,
    NodeStateBatch,
    SnapshotBatch,
    StoreState,
)
from kvp2p.core.state.chunk_rows import PendingSummary
from kvp2p.core.state.store_port import TermVote
from kvp2p.store.checks.consistency import StoreCheck
from tests.core.harness import (
    EPOCH_MS,
    SPACE,
    all_rows,
    apply,
    chunks_in,
    entry_with,
    log_entry,
    new_store,
    node_id,
    put,
    shown_value,
    value_at,
    value_row,
    version,
)
from tests.core.logs import Log, apply_all, pull, receive, snapshot, state, store_with_space
from tests.simulator.world.memory_store import MemoryStore

NEW, OTHER = EpochId(b"next"), EpochId(b"else")
DISK = DiskId(b"new disk")
LARGE = bytes(range(250))


def fork(store: MemoryStore) -> StoreState:
    return apply(store, ForkBatch(NEW, DISK, EPOCH_MS)).state


def journal(store: MemoryStore) -> list[bytes]:
    with store.read() as txn:
        return [key for _, key, _ in txn.journal_rows()]


def rejoin(store: MemoryStore, other: MemoryStore) -> None:
    """Let a store change to the epoch of another one, and take a snapshot of it."""
    epoch = state(other).epoch
    shared = state(store).epoch.shared_upto(epoch)
    apply_all(store, JournalBatch(shared))
    assert not apply(store, EpochBatch(epoch, DISK, shared)).state.bootstrapped
    (part,) = snapshot(other)
    apply_all(store, SnapshotBatch(part, part.position))
    assert all_rows(store) == all_rows(other)
    assert state(store).state_hash == state(other).state_hash
    with store.read() as txn:
        assert StoreCheck().go_on(txn).damage == []


def test_epochs_share_their_logs_up_to_the_first_fork_between_them() -> None:
    first = Epoch()
    child, sibling = first.forked(NEW, version(5)), first.forked(OTHER, version(3))
    grandchild = child.forked(OTHER, version(9, 2, NEW))
    for epoch, other, shared in (
        (first, child, version(5)),
        (child, sibling, version(3)),
        (first, grandchild, version(5)),
        (child, grandchild, version(9, 2, NEW)),
    ):
        assert epoch.shared_upto(other) == other.shared_upto(epoch) == shared
    assert child.shared_upto(child) > version(9, 99, NEW)
    assert child.forked(OTHER, version(3)) == sibling, "a fork before an earlier one replaces it"


def test_epoch_shares_nothing_with_one_that_it_has_forgotten() -> None:
    epoch = Epoch()
    for term in range(1, EPOCH_FORKS_MAX + 1):
        assert epoch.shared_upto(Epoch()) >= version(1)
        epoch = epoch.forked(EpochId(b"%4d" % term), version(1, term, epoch.id))
    assert (len(epoch.forks), epoch.shared_upto(Epoch())) == (EPOCH_FORKS_MAX, VERSION_ZERO)
    epoch = epoch.forked(OTHER, version(1, 99, epoch.id))
    assert not epoch.excludes(version(1)), "it may be a version of this log"
    assert epoch.excludes(version(1, 9, NEW))


def test_epoch_excludes_the_versions_of_other_branches() -> None:
    epoch = Epoch().forked(NEW, version(5))
    versions = (VERSION_ZERO, version(5), version(9, 2, NEW), version(6), version(1, 1, OTHER))
    assert list(map(epoch.excludes, versions)) == [False, False, False, True, True]


def test_fork_applies_the_tail_and_makes_this_node_the_only_voter() -> None:
    store = receive(new_store(), log_entry(0, 1))
    apply(store, AppendBatch((log_entry(1, 2),), may_use_reserve=False))
    apply(store, NodeStateBatch(TermVote(7)))
    now = fork(store)
    position = now.tail.position
    assert (now.epoch, now.tail.entries, now.journal_size) == (
        Epoch(NEW, (version(1), version(2))),
        (),
        0,
    )
    assert (version_term(position), version_epoch(position)) == (8, NEW)
    with store.read() as txn:
        assert summarize(txn).voters.sets == (frozenset({VoterId(node_id("a"), DISK)}),)
        assert (txn.disk, txn.term_vote) == (DISK, TermVote(8, node_id("a")))
    assert all_rows(receive(new_store("b"), *pull(store)[0])) == all_rows(store)


def test_fork_with_uncovered_rows_keeps_them_and_serves_no_earlier_log() -> None:
    store = receive(store_with_space(), entry_with(0, 1, key=b"k", row=value_row(9, term=3)))
    now = fork(store)
    assert (now.uncovered, now.log_start) == (VERSION_ZERO, now.tail.position)
    assert (version_term(now.tail.position), value_at(store, b"k", SPACE)) == (4, b"value")


def test_fork_journals_a_tail_that_an_unfinished_snapshot_keeps_from_being_applied() -> None:
    store = receive(new_store(), log_entry(0, 1))
    apply(store, AppendBatch((log_entry(1, 2),), may_use_reserve=False))
    part = SnapshotPart(1, None, (SYSTEM_NAMESPACE, b"key3"), (), version(9), gc_horizon=version(5))
    apply(store, SnapshotBatch(part, None))
    fork(store)
    assert (journal(store), value_at(store, b"key2")) == ([b"key2"], None)


def test_fork_comes_before_missing_chunks_so_that_their_holder_journals_them() -> None:
    log = Log()
    shown = log.put(b"old", b"shown")
    log.put_large(b"old", LARGE)
    log.put_large(b"new", LARGE)
    log.put(b"small")
    store = receive(new_store(), *log.entries)
    assert apply(store, ForkBatch(NEW, DISK, EPOCH_MS)).pending == PendingSummary()
    keys = [b"old", b"new", b"small"]
    assert [value_at(store, key, SPACE) for key in keys] == [b"shown", None, b"v"]
    assert (journal(store), chunks_in(store), state(store).epoch.forks) == (keys[:2], [], (shown,))
    with store.read() as txn:
        assert StoreCheck().go_on(txn).damage == []
    rejoin(log.store, store)
    assert (journal(log.store), len(chunks_in(log.store))) == (keys, 3)


def test_tail_that_a_fork_has_applied_includes_only_positions_of_its_term() -> None:
    epoch = Epoch().forked(NEW, version(1), version(5, term=3))
    positions = (version(1), version(4, term=3), version(2, term=2), version(6, term=3))
    assert [epoch.includes(Epoch(), position) for position in positions] == [
        True,
        True,
        False,
        False,
    ]
    assert not Epoch().includes(epoch, version(4, term=3)), "the old log may have dropped it"
    assert epoch.may_share_upto(Epoch()) == version(5, term=3)
    assert (epoch.shared_upto(Epoch()), epoch.excludes(version(5, term=3))) == (version(1), False)


def test_change_of_the_epoch_journals_only_the_tail_beyond_the_fork() -> None:
    store = receive(new_store(), log_entry(0, 1))
    apply(store, AppendBatch((log_entry(1, 2), log_entry(2, 3)), may_use_reserve=False))
    apply(store, NodeStateBatch(TermVote(7)))
    now = apply(store, EpochBatch(Epoch(NEW, (version(2),)), DISK)).state
    assert (now.tail, now.bootstrapped, journal(store)) == (Tail(version(1)), True, [b"key3"])
    with store.read() as txn:
        assert (txn.disk, txn.term_vote) == (DISK, TermVote())


def test_journal_keeps_lost_rows_with_their_chunks_until_it_is_trimmed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(applying, "JOURNAL_SLICE_ROWS_MAX", 2)
    kept = Log()
    kept.write(*(put(key, b"shared", SPACE) for key in (b"a", b"b", b"c")))
    store = kept.store.copy()
    fork(store)
    lost = Log(store, term=2)
    lost.put(b"a", b"lost")
    lost.delete(b"b")
    second_last = lost.put(b"d")
    last = lost.put_large(b"large", LARGE)
    kept.put(b"c", b"newer")
    apply_all(store, JournalBatch(version(1, term=2)))  # a change that was interrupted
    rejoin(store, kept.store)
    assert journal(store) == [b"a", b"b", b"d", b"large"]
    assert apply_all(store, JournalTrim(second_last)).state.journal_size == 1
    assert len(chunks_in(store)) == 3
    apply_all(store, JournalTrim(last))
    assert (journal(store), chunks_in(store)) == ([], [])


@pytest.mark.parametrize("is_purged", [False, True])
def test_namespace_that_was_deleted_only_in_the_lost_epoch_comes_back(is_purged: bool) -> None:
    kept = Log()
    kept.put(b"k", b"shared")
    store = kept.store.copy()
    fork(store)
    lost = Log(store, term=2)
    lost.write(put(b"k", b"lost", SPACE), put(b"l", b"lost", SPACE))
    lost.write(DeleteNamespace(SPACE))
    if is_purged:
        lost.purge()
    rejoin(store, kept.store)
    assert value_at(store, b"k", SPACE) == b"shared"
    assert journal(store) == [system_rows.namespace_key(SPACE)]
    assert state(store).gc_horizon == VERSION_ZERO


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_delete_that_the_lost_epoch_has_purged_is_in_the_journal(is_interrupted: bool) -> None:
    kept = Log()
    expires_at = EPOCH_MS // 1_000 + 100
    deleted = kept.put(b"deleted")
    kept.put(b"expired", expires_at=expires_at)
    kept.put(b"untouched")
    kept.delete(b"deleted on both sides")
    store = kept.store.copy()
    fork(store)
    lost = Log(store, term=2)
    lost.delete(b"deleted")
    lost.purge(before_s=expires_at)
    kept.put(b"new")
    left_at = state(store).tail.position
    if is_interrupted:
        (shared,) = state(store).epoch.forks
        apply_all(store, JournalBatch(shared))
        apply(store, EpochBatch(Epoch().forked(OTHER, kept.position), DISK, shared))
    rejoin(store, kept.store)
    with store.read() as txn:
        ((_, key, row),) = txn.journal_rows()
        assert (key, is_tombstone(row), row_version(row)) == (b"deleted", True, deleted)
        assert (txn.rejoin_fork, txn.left_at) == (VERSION_ZERO, left_at)


@pytest.mark.parametrize(("at", "shared"), [(2, 2), (3, 0)])
def test_own_epoch_shares_nothing_if_its_fork_is_not_in_the_own_log(at: int, shared: int) -> None:
    store = receive(new_store(), log_entry(0, 2, 4))
    now = apply(store, EpochBatch(Epoch(NEW, (version(at),)), DISK, is_own=True)).state
    assert now.epoch.shared_upto(Epoch()) == version(shared)


@pytest.mark.parametrize("lost_term", [2, 9])
def test_row_of_the_lost_epoch_is_hidden_while_its_successor_lacks_chunks(lost_term: int) -> None:
    kept = Log()
    kept.put(b"k", b"shared")
    store = kept.store.copy()
    fork(store)
    Log(store, term=lost_term).put(b"k", b"lost")
    Log(kept.store, term=5).put_large(b"k", LARGE)
    (shared,) = state(store).epoch.forks
    apply_all(store, JournalBatch(shared))
    apply(store, EpochBatch(Epoch(), DISK, shared))
    (part,) = snapshot(kept.store)
    apply_all(store, SnapshotBatch(structs.replace(part, chunks=()), part.position))
    assert shown_value(store, b"k") is None
    assert state(store).state_hash == state(kept.store).state_hash


def test_epoch_has_dropped_only_the_versions_beyond_its_forks() -> None:
    epoch = Epoch().forked(NEW, version(2))
    versions = (version(2), version(3), version(3, 9, NEW))
    assert list(map(epoch.has_dropped, versions)) == [False, True, False]
    assert not Epoch().has_dropped(version(3, 9, NEW)), "it may still join that epoch"


def test_journal_keeps_its_earliest_fork_until_it_is_empty() -> None:
    def journal_fork() -> bytes:
        with store.read() as txn:
            return txn.journal_fork

    store = receive(new_store(), log_entry(0, 1))
    apply(store, AppendBatch((log_entry(1, 3),), may_use_reserve=False))
    fork(store)  # the surviving first epoch knows nothing of this fork
    rejoin(store, receive(new_store("b"), log_entry(0, 1), log_entry(1, 2)))
    assert (journal(store), journal_fork()) == ([b"key3"], version(1))
    position = fork(store).tail.position
    assert journal_fork() == version(1)
    apply_all(store, JournalTrim(version(9, 3)))
    apply(store, ForkBatch(OTHER, DISK, EPOCH_MS))
    assert journal_fork() == position
