"""Log pulls: when a node pulls a gap, and from which peer."""

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Pull, PullEnd, PullResult, SnapshotRequest
from kvp2p.core.ids import VERSION_ZERO, version_stamp
from kvp2p.core.limits import PERSIST_BYTES_IN_FLIGHT_MAX
from kvp2p.core.member.raft import log
from kvp2p.core.member.raft.log import BATCH_BYTES_MIN
from tests.core.harness import (
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    all_rows,
    digest_of,
    log_entry,
    new_store,
    put,
    value_at,
    version,
)
from tests.core.logs import keys_in, receive


def alone(*, bootstrapped: bool = True) -> Node:
    return Cluster().add("a", bootstrapped=bootstrapped)


def end(upto: int, *, trimmed: bool = False) -> PullEnd:
    return PullEnd(version(upto), PullResult.TRIMMED if trimmed else PullResult.SERVED)


def pulls(node: Node, *peers: str) -> list[tuple[str, int]]:
    """Return the pulls that the node has sent to these peers: the peer and the stamp of each."""
    return [
        (peer, version_stamp(pull.after)) for peer in peers for pull in node.sent_to(peer, Pull)
    ]


# --- gaps


def test_next_entry_reveals_a_gap_and_the_lost_entry_is_pulled() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b")
    cluster.link("a", "b")
    cluster.lost = (LogEntry,)
    a.write(put(b"lost"))
    cluster.settle()
    cluster.lost = ()
    a.write(put(b"k"))
    cluster.settle()
    assert value_at(b.store, b"lost") == b"value"
    cluster.assert_equal()


def test_digest_reveals_a_lost_last_entry_and_it_is_pulled() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b")
    cluster.link("a", "b")
    cluster.lost = (LogEntry,)
    a.write(put(b"lost"))
    cluster.settle()
    cluster.lost = ()
    cluster.pass_ms(SETTINGS.digest_busy_ms + SETTINGS.pull_grace_ms + 1)
    assert value_at(b.store, b"lost") == b"value"
    cluster.assert_equal()


def test_survivors_of_a_lost_leader_become_equal() -> None:
    cluster = Cluster()
    a, b, c = cluster.add("a", leads=True), cluster.add("b"), cluster.add("c")
    cluster.link("a", "b")
    for n in range(3):
        a.write(put(b"%d" % n))
    cluster.settle()
    cluster.cut("a", "b")
    cluster.link("b", "c")
    assert all_rows(c.store) == all_rows(b.store)
    assert value_at(c.store, b"2") == b"value"


def test_first_digest_of_a_link_causes_a_pull_at_once_and_later_ones_after_a_grace() -> None:
    a = alone()
    a.connect_peer("z", digest_of(1))
    assert pulls(a, "z") == [("z", 0)]
    a.receive("z", log_entry(0, 1))
    a.receive("z", end(1))
    a.receive("z", digest_of(2))
    a.receive("z", digest_of(3))
    assert pulls(a, "z") == [("z", 0)]
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert pulls(a, "z") == [("z", 0), ("z", 1)]
    a.receive("z", log_entry(1, 2))
    a.receive("z", end(2))
    assert pulls(a, "z") == [("z", 0), ("z", 1), ("z", 2)], (
        "the pull brought an entry, so the next one follows at once"
    )


def test_position_that_arrives_during_its_grace_is_not_pulled() -> None:
    a = alone()
    a.connect_peer("z", digest_of())
    a.receive("z", digest_of(1))
    a.receive("z", log_entry(0, 1))
    a.receive("z", log_entry(0, 1))
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert pulls(a, "z") == []


def test_pull_that_brings_nothing_is_repeated_only_after_a_grace() -> None:
    a = alone()
    a.connect_peer("z", digest_of(1))
    a.connect_peer("y", digest_of())
    a.receive("y", end(0))
    a.receive("z", end(0))
    assert pulls(a, "z") == [("z", 0)]
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert pulls(a, "z") == [("z", 0), ("z", 0)]


def test_pull_moves_from_a_silent_peer_to_another() -> None:
    a = alone()
    a.connect_peer("y")
    a.connect_peer("z", digest_of(5))
    a.receive("y", digest_of(5))
    assert pulls(a, "y", "z") == [("z", 0)]
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms - 1)
    a.receive("z", log_entry(0, 1))
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms - 1)
    assert pulls(a, "y", "z") == [("z", 0)], "each entry extends the timeout"
    a.cluster.pass_ms(1)
    assert pulls(a, "y", "z") == [("y", 1), ("z", 0)]
    a.disconnect_peer("z")
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms)
    assert pulls(a, "y") == [("y", 1), ("y", 1)], "there is no other peer"


def test_entries_beyond_a_gap_do_not_extend_the_timeout_of_a_pull() -> None:
    a = alone()
    a.connect_peer("z", digest_of(5))
    a.receive("z", log_entry(0, 5))
    assert pulls(a, "z") == [("z", 0)], "the end of the pull was lost"
    for stamp in range(7, 18):
        a.receive("z", log_entry(stamp - 1, stamp))  # entry 6 was lost, too
        a.cluster.pass_ms(SETTINGS.pull_timeout_ms // 10)
    assert pulls(a, "z") == [("z", 0), ("z", 5)]


def test_pull_moves_to_another_peer_when_its_link_closes() -> None:
    a = alone()
    a.connect_peer("z", digest_of(5))
    a.connect_peer("y", digest_of(5))
    a.disconnect_peer("z")
    assert pulls(a, "y") == [("y", 0)]
    a.disconnect_peer("y")
    a.connect_peer("w", digest_of(5, bootstrapped=False))
    assert pulls(a, "w") == [], "a peer that is not bootstrapped is not asked"


def test_entries_that_a_slow_disk_has_no_time_for_are_pulled_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log, "PERSIST_BYTES_IN_FLIGHT_MAX", BATCH_BYTES_MIN)
    a = alone()
    a.connect_peer("z", digest_of(term=1))
    a.hold_disk()
    a.receive("z", log_entry(0, 1))
    a.receive("z", log_entry(1, 2))
    a.receive("z", digest_of(2))
    assert len(a.disk) == 1
    a.release_disk()
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert pulls(a, "z") == [("z", 1)]


def test_empty_entries_count_against_the_bytes_in_flight() -> None:
    a = alone()
    a.connect_peer("z", digest_of(term=1))
    a.hold_disk()
    for stamp in range(2_000):
        a.receive("z", LogEntry(version(stamp), version(stamp + 1)))
    assert len(a.disk) == PERSIST_BYTES_IN_FLIGHT_MAX // BATCH_BYTES_MIN


def test_replica_with_a_full_disk_pulls_one_entry_after_each_pause() -> None:
    a = alone()
    a.connect_peer("z", digest_of(term=1))
    a.hold_disk()
    a.is_disk_full = True
    for stamp in range(3):
        a.receive("z", log_entry(stamp, stamp + 1, namespace=SPACE))
    a.release_disk()
    a.receive("z", log_entry(0, 1))
    a.cluster.pass_ms(SETTINGS.digest_idle_ms - 1)
    assert (a.position, pulls(a, "z")) == (VERSION_ZERO, [])
    a.cluster.pass_ms(SETTINGS.pull_grace_ms + 1)
    assert a.sent_to("z", Pull) == [Pull(VERSION_ZERO, 1)]
    a.is_disk_full = False
    a.receive("z", log_entry(0, 1, 2, 3, namespace=SPACE))
    assert a.position == version(3)


# --- trimmed logs


def test_pull_moves_to_another_peer_when_a_log_is_trimmed() -> None:
    a = alone()
    a.connect_peer("z", digest_of(5))
    a.connect_peer("y", digest_of(5))
    a.receive("z", end(0, trimmed=True))
    assert pulls(a, "z", "y") == [("z", 0), ("y", 0)]
    a.receive("y", log_entry(0, 1))
    a.receive("y", end(1, trimmed=True))
    assert pulls(a, "z", "y") == [("z", 0), ("z", 1), ("y", 0)], (
        "a peer may still serve later positions"
    )


def test_gap_is_not_pulled_again_from_a_peer_that_could_not_serve_it() -> None:
    a = alone()
    a.connect_peer("z", digest_of(5))
    a.receive("z", end(0, trimmed=True))
    assert len(a.sent_to("z", SnapshotRequest)) == 1
    a.disconnect_peer("z")
    a.connect_peer("z", digest_of(5, log_start=version(5)))
    assert pulls(a, "z") == [("z", 0)]
    assert len(a.sent_to("z", SnapshotRequest)) == 2


def test_replica_fetches_a_snapshot_when_every_peer_has_trimmed_its_log() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b", bootstrapped=False)
    a.write(put(b"k"))
    cluster.link("a", "b")
    assert b.machine.shared.store.bootstrapped
    cluster.cut("a", "b")
    c = cluster.add("c")
    cluster.link("b", "c")
    cluster.pass_ms(2 * SETTINGS.first_contact_ms)  # c waits for a link to the leader
    assert c.sent_to("b", SnapshotRequest)
    assert not c.sent_to("b", Pull)
    assert all_rows(c.store) == all_rows(a.store)
    cluster.link("a", "c")
    a.write(put(b"l"))
    cluster.settle()
    assert value_at(c.store, b"l") == b"value"


def test_node_leaves_its_epoch_when_its_position_is_not_in_a_peers_log() -> None:
    a = Cluster().add("a", store=receive(new_store(), log_entry(0, 1, 2)))
    a.connect_peer("z", digest_of(5))
    a.receive("z", PullEnd(version(2), PullResult.FORKED))
    assert "log_forked" not in a.notices, "this answer contradicts itself"
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    a.receive("z", PullEnd(version(1), PullResult.FORKED))
    assert a.machine.shared.store.epoch.forks == (version(1),)
    assert keys_in(a.store) == [b"key1", b"key2"]
