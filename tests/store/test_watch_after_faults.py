"""Watches after rare faults: wrong clocks, restored clusters, and breaks at a bad moment."""

from __future__ import annotations

from kvp2p.store.change_reader import Progress
from tests.core.logs import Log
from tests.store.test_watch import NOW_S, ready_client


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
