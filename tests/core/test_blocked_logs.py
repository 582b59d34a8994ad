"""Blocked logs: how a replica gets what it needs to apply a Purge or a frame [I8]."""

from __future__ import annotations

import pytest

from kvp2p.core.data.messages import (
    Digest,
    Frame,
    KeyedRow,
    Pull,
    PullEnd,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.operations import CreateNamespace, Delete, Ending, Put
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.machine import log_pulls
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.core.transaction.batches import FrameBatch, StampedWrite, WriteGroup
from kvp2p.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Stamp
from kvp2p.limits import SNAPSHOT_PARTS_MAX
from tests.core.harness import (
    ACCOUNT,
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    all_rows,
    apply,
    digest_of,
    frame_of,
    issuer_of,
    put,
    put_removal,
    tombstone_row,
    value_at,
    value_row,
    vector,
    version,
)
from tests.core.purges import below, filled, purge_frame, purge_of, with_gc_horizon

X, Y = issuer_of("x"), issuer_of("y")
ALL = below(11)
PURGED = with_gc_horizon(ALL, x=20)  # the vector after the Purge at position 20 of x


def replica(*frames: Frame) -> Node:
    """Make a replica with the rows of `filled` and of these frames."""
    a = Cluster().add("a")
    filled(a.store)
    for frame in frames:
        apply(a.store, FrameBatch(frame))
    a.start()
    return a


def digest_with(
    *tops: tuple[int, str], gc_horizon: int = 0, floor: VersionVector | None = None
) -> Digest:
    has = VersionVector(
        [version(stamp, name) for stamp, name in tops],
        below(gc_horizon) if gc_horizon else VERSION_ZERO,
    )
    return digest_of(
        has, log_start=floor if floor is not None else VersionVector((), has.gc_horizon)
    )


def pass_grace(a: Node) -> None:
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)


def purge_x(floor: VersionVector) -> Frame:
    return purge_frame(10, 20, purge_of(below(11), floor))


def of_y(after: int, *stamps: int) -> Frame:
    return frame_of(after, *stamps, issuer="y", key=b"of y %d")


def live_rows(a: Node) -> tuple[KeyedRow, ...]:
    """Return the rows of `filled` that are not tombstones."""
    return tuple(
        row for row in all_rows(a.store) if row[1] in (b"key1", b"key3", b"key5", b"key7", b"key9")
    )


def test_missing_entries_under_the_purge_floor_are_pulled_and_then_the_purge_again() -> None:
    a = replica()
    a.connect_peer("z", digest_with((10, "x"), (3, "y")))
    a.connect_peer("l", digest_with((20, "x"), gc_horizon=11))
    a.receive("l", purge_x(vector(x=10, y=3)))
    assert a.machine.shared.vector == vector(x=19)
    assert [pull for pull in a.sent_to("z", Pull) if pull.issuer == Y] != []
    assert a.sent_to("l", SnapshotRequest) == []
    a.receive("z", of_y(0, 3))
    a.receive("z", PullEnd(Y, Stamp(3), trimmed=False))
    a.receive("l", PullEnd(X, Stamp(20), trimmed=False))
    pass_grace(a)
    assert [(pull.issuer, pull.after) for pull in a.sent_to("l", Pull)] == [(X, 10), (X, 19)]
    a.receive("l", purge_x(vector(x=10, y=3)))
    assert a.machine.shared.vector == PURGED
    assert value_at(a.store, b"of y 3") == b"value"
    assert a.sent_to("l", SnapshotRequest) == []


def test_replica_fetches_a_snapshot_for_entries_that_no_log_has_any_more() -> None:
    """The log of y ended below the GC horizon. So the vectors of peers no longer list y, and no
    peer serves its log.
    """
    a = replica()
    a.connect_peer("l", digest_with((20, "x"), gc_horizon=11))
    a.receive("l", purge_x(vector(x=10, y=3)))
    assert a.sent_to("l", SnapshotRequest) == [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)]
    assert "log_needs_snapshot" in a.notices
    of_y_3 = (SYSTEM_NAMESPACE, b"of y 3", value_row(3, issuer="y"))
    a.receive("l", SnapshotPart(1, None, None, (*live_rows(a), of_y_3), PURGED))
    assert a.machine.shared.vector == PURGED
    assert [key for _, key, _ in all_rows(a.store)] == [
        b"key1",
        b"key3",
        b"key5",
        b"key7",
        b"key9",
        b"of y 3",
    ]


def test_log_that_ended_below_the_gc_horizon_of_a_peer_needs_no_snapshot() -> None:
    """The vector of peer l no longer lists y, so it does not show what this replica lacks of y.

    The replica can learn that only from the Purge, which has not arrived yet.
    """
    a = replica()
    a.connect_peer("z", digest_with((10, "x"), (3, "y")))
    a.connect_peer("l", digest_with((10, "x"), gc_horizon=9))
    a.receive("z", of_y(0, 3))
    a.receive("z", PullEnd(Y, Stamp(3), trimmed=False))
    pass_grace(a)
    assert a.sent_to("l", SnapshotRequest) == []
    assert a.machine.shared.vector == vector(x=10, y=3)


def test_peer_that_lacks_the_same_entries_does_not_keep_a_replica_from_fetching_a_snapshot() -> (
    None
):
    """The replica lacks the end of a closed log. Its peer q lacks it too, so a pull cannot help."""
    a = replica(of_y(0, 2))
    a.connect_peer("q", digest_with((10, "x"), (2, "y")))
    a.connect_peer("l", digest_with((20, "x"), gc_horizon=11))
    a.receive("l", purge_x(vector(x=10, y=3)))
    assert a.sent_to("l", SnapshotRequest) == [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)]


def test_entries_below_the_gc_horizon_that_the_leader_did_not_know_need_a_snapshot() -> None:
    a = replica(of_y(0, 3, 5))
    a.connect_peer("q", digest_with((10, "x"), (5, "y")))
    a.connect_peer("l", digest_with((20, "x"), gc_horizon=11))
    a.receive("l", purge_x(vector(x=10)))
    assert a.machine.shared.vector == vector(x=19, y=5)
    assert (a.sent_to("q", SnapshotRequest), a.sent_to("l", SnapshotRequest)) == (
        [],
        [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)],
    )
    kept = (SYSTEM_NAMESPACE, b"of y 3", value_row(3, issuer="y"))
    a.receive("l", SnapshotPart(1, None, None, (*live_rows(a), kept), PURGED))
    assert a.machine.shared.vector == PURGED
    assert (value_at(a.store, b"of y 3"), value_at(a.store, b"of y 5")) == (b"value", None)


def test_replica_fetches_a_snapshot_only_from_a_peer_that_has_applied_the_purge() -> None:
    a = replica(of_y(0, 5))
    a.connect_peer("q", digest_with((20, "x"), floor=vector()))
    a.receive("q", purge_x(vector(x=10)))
    assert a.sent_to("q", SnapshotRequest) == []
    pass_grace(a)
    a.receive("q", digest_with((20, "x"), gc_horizon=11))
    a.receive("q", purge_x(vector(x=10)))
    assert a.sent_to("q", SnapshotRequest) == [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)]


def test_entry_below_the_snapshot_gc_horizon_needs_a_peer_that_has_purged_as_much() -> None:
    """An interrupted snapshot has removed keys that were purged. A snapshot from a peer that has
    purged less would bring them back.
    """
    a = replica()
    with a.store.write() as txn:
        txn.set_snapshot_gc_horizon(ALL)
    a.cluster.add("a", store=a.store, knows="lq")
    a = a.cluster.nodes[a.id]
    a.connect_peer("q", digest_with((10, "x"), (3, "y")))
    a.receive("q", of_y(0, 3))
    assert value_at(a.store, b"of y 3") is None
    assert a.sent_to("q", SnapshotRequest) == []
    pass_grace(a)
    a.receive("q", PullEnd(Y, Stamp(0), trimmed=True))
    assert a.sent_to("q", SnapshotRequest) == [], (
        "it does not fetch a snapshot from q even when q has trimmed its log"
    )
    a.connect_peer("l", digest_with((20, "x"), gc_horizon=11))
    pass_grace(a)
    a.receive("q", of_y(0, 3))
    assert (a.sent_to("q", SnapshotRequest), a.sent_to("l", SnapshotRequest)) == (
        [],
        [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)],
    )


def test_replica_fetches_a_snapshot_when_no_member_has_reached_the_snapshot_gc_horizon() -> None:
    a = replica()
    with a.store.write() as txn:
        txn.set_snapshot_gc_horizon(ALL)
    a.start()
    a.connect_peer("q", digest_with((10, "x"), (3, "y")))
    a.receive("q", of_y(0, 3))
    assert a.sent_to("q", SnapshotRequest) == [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)], (
        "no other member exists"
    )


def test_replica_does_not_fetch_a_snapshot_from_a_peer_that_has_purged_less_than_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A snapshot from q, the first peer, would bring back keys that l, the other peer, has
    purged.
    """
    monkeypatch.setattr(SharedState, "choose", lambda _, items: items[0])
    a = replica()
    with a.store.write() as txn:
        txn.set_snapshot_gc_horizon(ALL)
    a.start()
    a.connect_peer("q", digest_with((10, "x"), (3, "y")))
    a.connect_peer("l", digest_with(gc_horizon=11))
    a.receive("q", of_y(0, 3))
    assert (a.sent_to("q", SnapshotRequest), a.sent_to("l", SnapshotRequest)) == (
        [],
        [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)],
    )


def test_repeated_purge_causes_only_one_snapshot() -> None:
    a = replica(of_y(0, 5))
    a.connect_peer("l", digest_with((20, "x"), gc_horizon=11))
    for _ in range(3):
        a.receive("l", purge_x(vector(x=10)))
    assert len(a.sent_to("l", SnapshotRequest)) == 1
    assert a.notices.count("log_needs_snapshot") == 1


def test_replica_with_a_full_disk_does_not_fetch_a_snapshot_for_a_purge() -> None:
    a = replica(of_y(0, 5))
    a.connect_peer("l", digest_with((20, "x"), gc_horizon=11))
    a.hold_disk()
    for issuer in ("v", "w"):
        a.receive("l", frame_of(0, 1, issuer=issuer))
    a.receive("l", purge_x(vector(x=10)))
    a.fail()
    a.fail()
    a.release_disk()
    assert a.machine.shared.vector == vector(x=19, y=5), "the Purge was not applied"
    assert a.sent_to("l", SnapshotRequest) == []


def test_purge_waits_for_a_sweep_and_is_pulled_again() -> None:
    a = Cluster().add("a")
    for stamp, operation in (
        (1, CreateNamespace(SPACE, ACCOUNT, "t")),
        (2, Put(SPACE, b"k", b"v")),
    ):
        apply(a.store, WriteGroup(1, X, (StampedWrite(Stamp(stamp), (operation,)),), 0))
    a.start()
    a.connect_peer("l", digest_with((20, "x"), gc_horizon=4, floor=vector()))
    deleted = (SYSTEM_NAMESPACE, namespace_key(SPACE), tombstone_row(3))
    order = purge_frame(3, 20, purge_of(below(4), vector(x=3)))
    a.hold_disk()
    a.receive("l", Frame(1, X, Stamp(2), Stamp(3), ((Stamp(3), 0),), (deleted,)))
    a.receive("l", order)
    a.finish()
    a.finish()
    assert a.machine.shared.vector == vector(x=19)
    a.receive("l", PullEnd(X, Stamp(20), trimmed=False))
    a.release_disk()
    assert a.sent_to("l", SnapshotRequest) == [], "the replica lacks no entries"
    pass_grace(a)
    assert a.sent_to("l", Pull)[-1].after == 19
    a.receive("l", order)
    assert a.machine.shared.vector == with_gc_horizon(below(4), x=20)
    with a.store.read() as txn:
        assert list(txn.all_rows()) == []


def test_frames_in_flight_behind_a_blocked_purge_are_pulled_again() -> None:
    a = replica(of_y(0, 5))
    a.connect_peer("q", digest_with((22, "x"), floor=vector()))
    a.hold_disk()
    a.receive("q", purge_x(vector(x=10)))
    a.receive("q", frame_of(20, 21, 22))
    assert a.machine.shared.accepted == vector(x=22, y=5)
    a.release_disk()
    assert a.machine.shared.vector == a.machine.shared.accepted == vector(x=19, y=5)
    assert value_at(a.store, b"key22") is None
    a.receive("q", PullEnd(X, Stamp(22), trimmed=False))
    a.receive("q", digest_with((22, "x"), floor=vector()))
    pass_grace(a)
    assert a.sent_to("q", Pull)[-1].after == 19


def blocked_replica() -> Node:
    """Make a replica that must fetch a snapshot before it can apply the log of y, but has no peer
    to fetch a snapshot from.

    Its only peer q has the log, but has purged less than this replica.
    """
    a = replica()
    with a.store.write() as txn:
        txn.set_snapshot_gc_horizon(ALL)
    a = a.cluster.add("a", store=a.store, knows="lq")
    a.connect_peer("q", digest_with((10, "x"), (3, "y")))
    return a


def answer_pulls(a: Node, duration_ms: int) -> int:
    """Play the peer q for a while: answer all pulls of the replica. Return how many there were."""
    begun = len(a.sent_to("q", Pull))
    told = begun
    for _ in range(0, duration_ms, SETTINGS.digest_busy_ms):
        a.receive("q", digest_with((10, "x"), (3, "y")))
        a.cluster.pass_ms(SETTINGS.digest_busy_ms)
        for _ in a.sent_to("q", Pull)[told:]:
            a.receive("q", of_y(0, 3))
            a.receive("q", PullEnd(Y, Stamp(3), trimmed=False))
        told = len(a.sent_to("q", Pull))
    return told - begun


def test_blocked_log_is_pulled_seldom_and_one_frame_at_a_time() -> None:
    a = blocked_replica()
    assert answer_pulls(a, 20 * SETTINGS.digest_idle_ms) <= 25
    assert answer_pulls(a, 20 * SETTINGS.digest_idle_ms) <= 20
    assert a.sent_to("q", Pull)[-1].bytes_max == 1
    a.connect_peer("l", digest_with((20, "x"), gc_horizon=11))
    answer_pulls(a, 2 * SETTINGS.digest_busy_ms)
    assert a.sent_to("l", SnapshotRequest) == [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)], (
        "it fetches a snapshot as soon as l connects"
    )


def test_blocked_log_is_pulled_at_once_when_another_peer_connects() -> None:
    a = blocked_replica()
    answer_pulls(a, 20 * SETTINGS.digest_idle_ms)
    asked = len(a.sent_to("q", Pull)) + len(a.sent_to("r", Pull))
    a.connect_peer("r", digest_with((10, "x"), (3, "y")))
    assert len(a.sent_to("q", Pull)) + len(a.sent_to("r", Pull)) > asked


def test_replica_reports_that_it_waits_for_a_peer_to_fetch_a_snapshot_from() -> None:
    a = blocked_replica()
    assert a.machine.anti_entropy.snapshot.waits_for_peer
    a.connect_peer("l", digest_with((20, "x"), gc_horizon=11))
    assert not a.machine.anti_entropy.snapshot.waits_for_peer
    a.disconnect_peer("l")
    a.receive("q", digest_with((10, "x")))
    assert not a.machine.anti_entropy.snapshot.waits_for_peer, "no peer has more rows"


@pytest.mark.parametrize("is_all_known", [True, False])
def test_replica_with_an_interrupted_snapshot_continues_when_the_next_leader_has_purged_as_much(
    is_all_known: bool,
) -> None:
    settings = ReplicaSettings(purge_after_ms=500, purge_interval_ms=200)
    cluster = Cluster()
    a, b, c = (
        cluster.add(name, leads=name == "a", knows="abc".replace(name, ""), settings=settings)
        for name in "abc"
    )
    cluster.link("a", "b")
    cluster.link("a", "c")
    a.write(put(b"deleted"))
    cluster.settle()
    cluster.cut("a", "c")
    a.write(put(b"kept"), Delete(SYSTEM_NAMESPACE, b"deleted"))
    cluster.settle()
    cluster.cut("a", "b")
    if not is_all_known:
        a.write(Delete(SYSTEM_NAMESPACE, b"lost"))
    cluster.pass_ms(2_000)
    with c.store.write() as txn:
        # Node c keeps this GC horizon from the first part of a snapshot from node a. The snapshot
        # cannot end, because node a is lost.
        txn.set_snapshot_gc_horizon(a.machine.shared.vector.gc_horizon)
    c.start()
    del cluster.nodes[a.id]
    cluster.link("b", "c")
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert (value_at(c.store, b"kept"), c.machine.anti_entropy.snapshot.waits_for_peer) == (
        None,
        True,
    )
    assert b.replies[b.force_leader()].ending is Ending.ACKED
    cluster.pass_ms(10 * SETTINGS.digest_idle_ms)
    assert c.machine.anti_entropy.snapshot.waits_for_peer, (
        "the new leader purges nothing, because node a may still lead"
    )
    b.write(put_removal("a"))
    cluster.pass_ms(10 * SETTINGS.digest_idle_ms)
    assert (value_at(c.store, b"kept"), value_at(c.store, b"deleted")) == (b"value", None)
    cluster.assert_equal()


def test_unblocked_log_is_pulled_at_full_speed_again() -> None:
    a = blocked_replica()
    answer_pulls(a, 20 * SETTINGS.digest_idle_ms)
    with a.store.write() as txn:
        txn.set_vector(txn.vector.with_gc_horizon(ALL))  # as a Purge in another log would do
    for stamp, frames_asked_for in ((40, "one"), (50, "many")):
        a.cluster.pass_ms(SETTINGS.digest_idle_ms)
        a.receive("q", digest_with((stamp, "y")))
        pass_grace(a)
        assert (a.sent_to("q", Pull)[-1].bytes_max == 1) == (frames_asked_for == "one")
        a.receive("q", of_y(0, stamp))
        a.receive("q", PullEnd(Y, Stamp(stamp), trimmed=False))
        assert value_at(a.store, b"of y %d" % stamp) == b"value"


def test_number_of_remembered_blocked_logs_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_pulls, "VECTOR_ISSUERS_MAX", 4)
    a = blocked_replica()
    for issuer in "bcdefgh":
        a.receive("q", frame_of(0, 3, issuer=issuer, key=issuer.encode() + b"%d"))
    assert a.sent_to("q", SnapshotRequest) == []
    assert len(a.machine.anti_entropy.pulls.blocked) == 3
