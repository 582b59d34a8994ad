"""Watches after rare faults: wrong clocks, restored clusters, and breaks at a bad moment."""

from __future__ import annotations

from kvp2p.core.data.hybrid_clock import first_stamp_at
from kvp2p.limits import WATCH_WAIT_SECONDS
from kvp2p.store.change_reader import Progress
from kvp2p.store.watch_position import encode_position
from tests.core.harness import EPOCH_MS, SPACE, new_store
from tests.core.logs import Log, receive
from tests.store.test_watch import NOW_S, Client, next_leader, ready_client


def test_position_from_a_node_with_a_fast_clock_does_not_expire_values_early() -> None:
    log = Log()
    client = ready_client(log.store)
    client.read(NOW_S + 86_400)
    client = client.move_to(log.store)
    assert client.read() == ["ready"], "no value is affected so far"
    log.put(b"k", expires_at=NOW_S + 60)
    assert client.read() == ["reset", "put k v", "ready"]
    assert client.read(NOW_S + 60) == ["expired k"]


def test_node_whose_clock_is_a_little_behind_waits_for_an_expiry_that_the_watcher_has() -> None:
    log = Log()
    log.put(b"k", expires_at=NOW_S + 60)
    client = ready_client(log.store)
    assert client.read(NOW_S + 60) == ["expired k"]
    client = client.move_to(log.store)
    assert (client.read(NOW_S + 59.9), client.watch.progress) == ([], Progress.WAITING)
    assert client.read(NOW_S + 60) == ["ready"]


def test_watcher_starts_over_after_the_cluster_was_restored_from_an_older_term() -> None:
    first = Log()
    backup = receive(new_store("c"), *first.frames)
    second = next_leader(first, first.put(b"k"))
    client = ready_client(second.store).move_to(backup)
    restored = Log(backup, "z", term=2)
    restored.next_stamp = first_stamp_at(EPOCH_MS + 60_000)
    restored.put(b"new")
    assert client.read() == []
    assert client.read(NOW_S + WATCH_WAIT_SECONDS) == ["reset", "put new v", "ready"]


def test_deposed_leader_that_goes_on_writing_does_not_reset_a_watcher_of_its_successor() -> None:
    old = Log()
    client = ready_client(next_leader(old, old.put(b"k")).store).move_to(old.store)
    old.next_stamp = first_stamp_at(EPOCH_MS + 60_000)
    old.put(b"late")
    assert client.read() == client.read(NOW_S + WATCH_WAIT_SECONDS) == []
    assert client.watch.progress is Progress.BEHIND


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


def test_log_of_the_latest_leader_waits_for_the_previous_log_without_a_limit() -> None:
    old = Log()
    follower = receive(new_store("c"), *old.frames)
    client = ready_client(follower)
    new = next_leader(old, old.put(b"a"))
    new.put(b"b")
    receive(follower, *new.frames)
    assert client.read() == client.read(NOW_S + 10 * WATCH_WAIT_SECONDS) == []
    receive(follower, *old.frames)
    assert client.read(NOW_S + 10 * WATCH_WAIT_SECONDS) == ["put a v", "put b v"]


def test_watch_starts_at_a_node_whose_clock_is_behind_the_last_purge() -> None:
    log = Log()
    log.put(b"gone", expires_at=NOW_S + 60)
    log.put(b"k")
    log.purge(before_s=NOW_S + 7_200)
    client = Client(log.store)
    assert client.step() == ["put k v", "ready"]
    assert client.step(NOW_S + 1) == []
