"""Watches after rare faults: wrong clocks, new epochs, and breaks at a bad moment."""

import pytest
from msgspec import structs

from kvp2p.core.data.log_entry import Tail
from kvp2p.core.ids import FIRST_DISK, EpochId
from kvp2p.core.state.batches import ForkBatch, SnapshotBatch
from kvp2p.store.reads.watch import WATCH_WAIT_SECONDS, StopReason, Watch, encode_position
from tests.simulator.world.memory_store import MemoryStore
from tests.store.batches import apply, at
from tests.store.reads.watching import NOW_S, SPACE, Client, Log, atomic, ready_client


def forked(store: MemoryStore, epoch: bytes = b"next") -> Log:
    """Start a new epoch, as `leader force` does."""
    apply(store, ForkBatch(EpochId(epoch), FIRST_DISK, 0))
    return Log(store)


def test_position_from_a_node_with_a_fast_clock_does_not_expire_values_early() -> None:
    log = Log()
    client = ready_client(log.store)
    client.read(NOW_S + 86_400)
    client = client.move_to(log.store)
    assert client.read() == ["ready"], "no value is affected so far"
    log.put(b"k", expires_at=NOW_S + 60)
    assert client.read() == ["put k v"]
    assert client.read(NOW_S + 60) == ["expired k"]


def test_node_whose_clock_is_a_little_behind_waits_for_an_expiry_that_the_watcher_has() -> None:
    log = Log()
    log.put(b"k", expires_at=NOW_S + 60)
    client = ready_client(log.store)
    assert client.read(NOW_S + 60) == ["expired k"]
    client = client.move_to(log.store)
    assert (client.read(NOW_S + 59.9), client.watch.progress) == ([], StopReason.WAITING)
    assert client.read(NOW_S + 60) == ["ready"]


def test_watcher_continues_in_a_new_epoch_unless_it_has_seen_a_write_beyond_the_fork() -> None:
    old = Log()
    old.put(b"k", b"kept")
    before, backup = ready_client(old.store), old.replicate()
    old.put(b"k", b"lost")
    beyond = ready_client(old.store)
    forked(backup).put(b"new")
    assert before.move_to(backup).read() == ["put new v", "ready"]
    assert beyond.move_to(backup).read() == ["reset", "put k kept", "put new v", "ready"]


@pytest.mark.parametrize("is_forked", [False, True])
def test_watcher_that_skipped_a_row_starts_over_if_the_newer_one_is_lost(is_forked: bool) -> None:
    old = Log()
    old.store.history_bytes_max = 0
    client = ready_client(old.store)
    old.put(b"k", b"kept")
    backup = old.replicate()
    old.put(b"k", b"newer")
    with old.store.read() as txn:
        skipped = client.watch.read(txn, NOW_S)[0]
    assert skipped.events[0].kind == "skipped"
    watch = Watch(SPACE, b"", encode_position(skipped.position, SPACE, b""))
    with (forked(backup) if is_forked else old).store.read() as txn:
        watch.read(txn, NOW_S)
    assert watch.progress is (StopReason.LOST if is_forked else StopReason.CAUGHT_UP)


def test_watcher_starts_over_at_once_after_the_cluster_was_restored_from_an_older_term() -> None:
    old = Log()
    backup = old.replicate()
    with old.store.write() as txn:
        txn.set_tail(Tail(at(1, term=9)))
    client = ready_client(old.store).move_to(forked(backup).store)
    assert client.read() == ["reset", "ready"]


def test_watcher_from_an_unknown_epoch_waits_and_then_starts_over() -> None:
    old = Log()
    new = forked(old.replicate())
    new.put(b"k")
    client = ready_client(new.store).move_to(old.store)
    assert (client.read(), client.watch.progress) == ([], StopReason.WAITING)
    assert client.read(NOW_S + WATCH_WAIT_SECONDS) == ["reset", "ready"]


def test_watcher_does_not_pass_an_expiry_whose_row_a_snapshot_has_removed() -> None:
    log = Log()
    log.put(b"k", expires_at=NOW_S + 60)
    follower = log.replicate()
    client = ready_client(follower)
    log.purge(before_s=NOW_S + 60)
    apply(follower, SnapshotBatch(structs.replace(log.snapshot(), upto=(SPACE, b"z")), None))
    assert client.read(NOW_S + 99) == []
    assert client.move_to(log.store).read(NOW_S + 99) == ["reset", "ready"]


@pytest.mark.parametrize("others", [{}, {"a": b"1"}], ids=["alone", "after a put"])
def test_watcher_does_not_skip_a_delete_whose_tombstone_a_snapshot_has_removed(
    others: dict[str, bytes],
) -> None:
    log = Log()
    log.put(b"k")
    follower = log.replicate()
    client = ready_client(follower)
    log.write(*atomic(**others, k=None))
    log.replicate(follower)
    log.purge(before_s=NOW_S + 60)
    apply(follower, SnapshotBatch(structs.replace(log.snapshot(), upto=(SPACE, b"z")), None))
    assert client.read(NOW_S + 99) == []
    part = log.snapshot()
    apply(follower, SnapshotBatch(part, part.position))
    assert client.read(NOW_S + 99) == ["reset", *(f"put {key} 1" for key in others), "ready"]


def test_watcher_starts_over_if_it_has_missed_one_of_the_purged_expiries_of_a_second() -> None:
    log = Log()
    log.put(b"a", expires_at=NOW_S + 60)
    log.put(b"b", expires_at=NOW_S + 60)
    watch = ready_client(log.store).watch
    with log.store.read() as txn:
        first, _ = watch.read(txn, NOW_S + 60)
    log.purge(before_s=NOW_S + 60)
    client = Client(log.store, after=encode_position(first.position, SPACE, b""))
    assert client.read(NOW_S + 99) == ["reset", "ready"]


def test_watch_starts_at_a_node_whose_clock_is_behind_the_last_purge() -> None:
    log = Log()
    log.put(b"gone", expires_at=NOW_S + 60)
    log.put(b"k")
    log.purge(before_s=NOW_S + 7_200)
    client = Client(log.store)
    assert client.step() == ["put k v", "ready"]
    assert client.step(NOW_S + 1) == []


def test_purge_by_a_clock_that_was_ahead_does_not_let_later_purges_reset_a_watcher() -> None:
    log = Log()
    log.put(b"lost", expires_at=NOW_S + 86_400)
    log.purge(before_s=NOW_S + 2 * 86_400)
    client = ready_client(log.store)
    log.put(b"k", expires_at=NOW_S + 60)
    assert client.read() + client.read(NOW_S + 60) == ["put k v", "expired k"]
    log.purge(before_s=NOW_S + 60)
    assert client.read(NOW_S + 99) == []


def test_watcher_starts_over_if_a_fast_clock_has_expired_one_of_its_values() -> None:
    log = Log()
    log.put(b"k", expires_at=NOW_S + 60)
    client = ready_client(log.store)
    assert client.read(NOW_S + 86_400) == ["expired k"]
    assert client.read() == ["reset", "put k v", "ready"]


@pytest.mark.parametrize(("early_s", "events"), [(60, ["reset", "put k v"]), (1, [])])
def test_value_that_a_fast_clock_has_skipped_is_not_missed(early_s: int, events: list[str]) -> None:
    log = Log()
    client = ready_client(log.store)
    log.put(b"k", expires_at=NOW_S + 60)
    with log.store.read() as txn:
        skipped, _expired = client.watch.read(txn, NOW_S + 86_400)
    position = encode_position(skipped.position, client.watch.namespace, client.watch.prefix)
    client.watch = Watch(client.watch.namespace, client.watch.prefix, position)
    assert client.read(NOW_S + 60 - early_s)[:2] == events


def test_existing_value_that_a_fast_clock_has_left_out_is_not_missed() -> None:
    log = Log()
    log.put(b"a")
    log.put(b"k", expires_at=NOW_S + 60)
    log.put(b"z")
    client = Client(log.store)
    client.watch = Watch(SPACE, b"", step_rows=1)
    with log.store.read() as txn:
        client.watch.read(txn, NOW_S)
        assert client.watch.read(txn, NOW_S + 86_400) == []
    assert client.read()[-5:] == ["reset", "put a v", "put k v", "put z v", "ready"]
