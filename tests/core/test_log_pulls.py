"""Log pulls: when a node pulls a gap, and from which peer."""

from __future__ import annotations

import pytest

from kvp2p.core.data.messages import Frame, Pull, PullEnd, SnapshotRequest
from kvp2p.core.machine import anti_entropy
from kvp2p.ids import Stamp
from kvp2p.limits import BATCH_BYTES_MIN, PERSIST_BYTES_IN_FLIGHT_MAX, PULLS_MAX, SNAPSHOT_PARTS_MAX
from tests.core.harness import (
    SETTINGS,
    Cluster,
    Node,
    all_rows,
    digest_of,
    frame_of,
    issuer_of,
    put,
    snapshot_part,
    value_at,
    vector,
)

X = issuer_of("x")


def alone(*, bootstrapped: bool = True) -> Node:
    return Cluster().add("a", bootstrapped=bootstrapped)


def end(upto: int, *, trimmed: bool = False, issuer: str = "x") -> PullEnd:
    return PullEnd(issuer_of(issuer), Stamp(upto), trimmed)


def pulls(node: Node, *peers: str) -> list[tuple[str, int]]:
    """Return the pulls of the log X that the node has sent to these peers.

    Each is a pair: the peer, and the position after which the node asked for the log.
    """
    return [
        (peer, pull.after)
        for peer in peers
        for pull in node.sent_to(peer, Pull)
        if pull.issuer == X
    ]


# --- gaps


def test_next_frame_reveals_a_gap_and_the_lost_frame_is_pulled() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b")
    cluster.link("a", "b")
    cluster.lost = (Frame,)
    a.write(put(b"lost"))
    cluster.settle()
    cluster.lost = ()
    a.write(put(b"k"))
    cluster.settle()
    assert value_at(b.store, b"lost") == b"value"
    cluster.assert_equal()


def test_digest_reveals_a_lost_last_frame_and_it_is_pulled() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b")
    cluster.link("a", "b")
    cluster.lost = (Frame,)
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
    a.connect_peer("z", digest_of(vector(x=1)))
    assert pulls(a, "z") == [("z", 0)]
    a.receive("z", frame_of(0, 1))
    a.receive("z", end(1))
    a.receive("z", digest_of(vector(x=2)))
    a.receive("z", digest_of(vector(x=3)))
    assert pulls(a, "z") == [("z", 0)]
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert pulls(a, "z") == [("z", 0), ("z", 1)]
    a.receive("z", frame_of(1, 2))
    a.receive("z", end(2))
    assert pulls(a, "z") == [("z", 0), ("z", 1), ("z", 2)], (
        "the pull brought a frame, so the next one follows at once"
    )


def test_position_that_arrives_during_its_grace_is_not_pulled() -> None:
    a = alone()
    a.connect_peer("z", digest_of())
    a.receive("z", digest_of(vector(x=1)))
    a.receive("z", frame_of(0, 1))
    a.receive("z", frame_of(0, 1))
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert pulls(a, "z") == []


def test_pull_that_brings_nothing_is_repeated_only_after_a_grace() -> None:
    a = alone()
    a.connect_peer("z", digest_of(vector(x=1)))
    a.receive("z", frame_of(0, 1, issuer="w"))
    a.receive("z", digest_of(vector(w=1, x=1)))
    a.receive("y", end(0))
    a.receive("z", end(0, issuer="y"))
    a.receive("z", end(0))
    assert pulls(a, "z") == [("z", 0)]
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert pulls(a, "z") == [("z", 0), ("z", 0)]


def test_pull_moves_from_a_silent_peer_to_another() -> None:
    a = alone()
    a.connect_peer("y")
    a.connect_peer("z", digest_of(vector(x=5)))
    a.receive("y", digest_of(vector(x=5)))
    assert pulls(a, "y", "z") == [("z", 0)]
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms - 1)
    a.receive("z", frame_of(0, 1))
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms - 1)
    assert pulls(a, "y", "z") == [("z", 0)], "each frame extends the timeout"
    a.cluster.pass_ms(1)
    assert pulls(a, "y", "z") == [("y", 1), ("z", 0)]
    a.disconnect_peer("z")
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms)
    assert pulls(a, "y") == [("y", 1), ("y", 1)], "there is no other peer"


def test_frames_beyond_a_gap_do_not_extend_the_timeout_of_a_pull() -> None:
    a = alone()
    a.connect_peer("z", digest_of(vector(x=5)))
    a.receive("z", frame_of(0, 5))
    assert pulls(a, "z") == [("z", 0)], "the end of the pull was lost"
    for stamp in range(7, 18):
        a.receive("z", frame_of(stamp - 1, stamp))  # frame 6 was lost, too
        a.cluster.pass_ms(SETTINGS.pull_timeout_ms // 10)
    assert pulls(a, "z") == [("z", 0), ("z", 5)]


def test_pull_moves_to_another_peer_when_its_link_closes() -> None:
    a = alone()
    a.connect_peer("z", digest_of(vector(x=5)))
    a.connect_peer("y", digest_of(vector(x=5)))
    a.disconnect_peer("z")
    assert pulls(a, "y") == [("y", 0)]
    a.disconnect_peer("y")
    a.connect_peer("w", digest_of(vector(x=5), bootstrapped=False))
    assert pulls(a, "w") == [], "a peer that is not bootstrapped is not asked"


def test_next_pull_starts_when_one_of_the_greatest_number_ends() -> None:
    a = alone()
    a.connect_peer("z", digest_of(vector(p=1, q=1, r=1, s=1, t=1, u=1)))
    assert len(a.sent_to("z", Pull)) == PULLS_MAX
    a.receive("z", frame_of(0, 1, issuer="p"))
    a.receive("z", end(1, issuer="p"))
    assert a.sent_to("z", Pull)[-1].issuer == issuer_of("t")
    a.receive("z", digest_of(vector(p=1, q=1, r=1, s=1, t=1, u=1, v=1)))
    a.receive("z", frame_of(0, 1, issuer="q"))
    a.receive("z", end(1, issuer="q"))
    assert len(a.sent_to("z", Pull)) == PULLS_MAX + 1, "v is still in its grace"
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert len(a.sent_to("z", Pull)) == PULLS_MAX + 2


def test_frames_that_a_slow_disk_has_no_time_for_are_pulled_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(anti_entropy, "PERSIST_BYTES_IN_FLIGHT_MAX", BATCH_BYTES_MIN)
    a = alone()
    a.connect_peer("z", digest_of())
    a.hold_disk()
    a.receive("z", frame_of(0, 1))
    a.receive("z", frame_of(1, 2))
    a.receive("z", digest_of(vector(x=2)))
    assert len(a.disk) == 1
    a.release_disk()
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert pulls(a, "z") == [("z", 1)]


def test_empty_frames_count_against_the_bytes_in_flight() -> None:
    a = alone()
    a.connect_peer("z", digest_of())
    a.hold_disk()
    for stamp in range(2_000):
        a.receive("z", Frame(1, issuer_of("x"), Stamp(stamp), Stamp(stamp + 1), (), ()))
    assert len(a.disk) == PERSIST_BYTES_IN_FLIGHT_MAX // BATCH_BYTES_MIN


def test_frames_in_flight_behind_a_failed_batch_are_pulled_again() -> None:
    """The pull must not wait until the disk is idle, because under steady traffic it never is."""
    a = alone()
    a.connect_peer("z", digest_of())
    a.hold_disk()
    a.receive("z", frame_of(0, 1))
    a.receive("z", frame_of(1, 2))
    a.fail()
    a.receive("z", frame_of(2, 3))
    assert pulls(a, "z") == [("z", 0)]
    a.release_disk()
    assert all_rows(a.store) == []
    a.receive("z", frame_of(0, 1, 2, 3))
    assert a.machine.shared.vector == vector(x=3)


def test_replica_with_a_full_disk_pulls_only_after_pauses() -> None:
    a = alone()
    a.connect_peer("z", digest_of(vector(x=2)))
    a.hold_disk()
    for _ in range(2):
        a.receive("z", frame_of(0, 1, 2))
        a.fail()
    asked = len(a.sent_to("z", Pull))
    a.receive("z", frame_of(0, 1, 2))
    a.receive("z", end(0))
    assert not a.disk, "frames are dropped while the disk is full"
    a.cluster.pass_ms(SETTINGS.digest_idle_ms - 100)
    assert len(a.sent_to("z", Pull)) == asked
    a.cluster.pass_ms(200)
    assert len(a.sent_to("z", Pull)) == asked + 1
    a.release_disk()
    a.receive("z", frame_of(0, 1, 2))
    assert a.machine.shared.vector == vector(x=2)


def test_new_node_with_a_full_disk_snapshots_only_after_pauses() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(vector(x=2)))
    a.hold_disk()
    a.receive("z", snapshot_part(1, b"k"))
    a.fail()
    a.receive("z", snapshot_part(2, b"k"))
    a.receive("z", snapshot_part(2, b"l", after=b"k"))
    a.fail()
    a.fail()
    asked = len(a.sent_to("z", SnapshotRequest))
    a.receive("z", digest_of(vector(x=3)))
    assert len(a.sent_to("z", SnapshotRequest)) == asked
    a.cluster.pass_ms(SETTINGS.digest_idle_ms + 100)
    assert a.sent_to("z", SnapshotRequest)[asked:] == [SnapshotRequest(3, None, SNAPSHOT_PARTS_MAX)]


# --- trimmed logs


def test_pull_moves_to_another_peer_when_a_log_is_trimmed() -> None:
    a = alone()
    a.connect_peer("z", digest_of(vector(x=5)))
    a.connect_peer("y", digest_of(vector(x=5)))
    a.receive("z", end(0, trimmed=True))
    assert pulls(a, "z", "y") == [("z", 0), ("y", 0)]
    a.receive("y", frame_of(0, 1))
    a.receive("y", end(1, trimmed=True))
    assert pulls(a, "z", "y") == [("z", 0), ("z", 1), ("y", 0)], (
        "a peer may still serve later positions"
    )


def test_gap_is_not_pulled_again_from_a_peer_that_could_not_serve_it() -> None:
    a = alone()
    a.connect_peer("z", digest_of(vector(x=5)))
    a.receive("z", end(0, trimmed=True))
    assert len(a.sent_to("z", SnapshotRequest)) == 1
    a.disconnect_peer("z")
    a.connect_peer("z", digest_of(vector(x=5), log_start=vector(x=5)))
    assert pulls(a, "z") == [("z", 0)]
    assert len(a.sent_to("z", SnapshotRequest)) == 2


def test_replica_fetches_a_snapshot_when_every_peer_has_trimmed_its_log() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b", bootstrapped=False)
    a.write(put(b"k"))
    cluster.link("a", "b")
    assert b.machine.shared.bootstrapped
    cluster.cut("a", "b")
    c = cluster.add("c")
    cluster.link("b", "c")
    assert c.sent_to("b", SnapshotRequest)
    assert not c.sent_to("b", Pull)
    assert all_rows(c.store) == all_rows(a.store)
    cluster.link("a", "c")
    a.write(put(b"l"))
    cluster.settle()
    assert value_at(c.store, b"l") == b"value"


def test_replica_applies_frames_during_a_snapshot_and_pulls_gaps_afterwards() -> None:
    a = alone()
    a.connect_peer("z", digest_of(vector(x=5, y=2), log_start=vector(x=5)))
    assert a.sent_to("z", SnapshotRequest) == [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)]
    asked = len(a.sent_to("z", Pull))
    a.receive("z", frame_of(1, 2, issuer="w"))
    assert len(a.sent_to("z", Pull)) == asked
    a.receive("z", digest_of(vector(x=5, y=2, w=2), log_start=vector(x=5)))
    a.receive("z", snapshot_part(1, b"k", last=True, has=vector(x=5)))
    assert a.machine.shared.vector.covers_vector(vector(x=5))
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert {pull.issuer for pull in a.sent_to("z", Pull)} == {issuer_of("y"), issuer_of("w")}
