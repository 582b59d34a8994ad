"""How a node treats peers that send invented positions of its own log, or stamps far ahead."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvp2p.core.data.messages import (
    Designation,
    Frame,
    KeyedRow,
    Pull,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.operations import Delete, Ending
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.ids import SYSTEM_NAMESPACE, Issuer, Stamp, make_version, version_stamp
from kvp2p.limits import STAMP_AHEAD_WARNING_MS
from tests.core.harness import (
    EPOCH_MS,
    SETTINGS,
    Cluster,
    Node,
    all_rows,
    digest_of,
    frame_of,
    issuer_of,
    node_id,
    put,
    value_at,
    value_row,
    vector,
)

NOW = EPOCH_MS << 16
DAY_MS = 86_400_000
FAR = NOW + (DAY_MS << 16)


def leader(*peers: str) -> Node:
    """Start a leader that has written one key, and connect peers that have that key."""
    a = Cluster().add("a", leads=True)
    a.write(put(b"k"))
    for name in peers:
        a.connect_peer(name, digest_of(a.machine.shared.vector))
    return a


def issued_by(node: Node) -> tuple[Issuer, Stamp]:
    issued = node.machine.leadership.issued
    assert issued is not None
    return issued


def own_frame(node: Node, *steps: int) -> Frame:
    """Invent a frame of the node's own log. `steps` are the distances of its positions from the
    last real position.
    """
    issuer, last = issued_by(node)
    stamps = [Stamp(last + step) for step in steps]
    rows = tuple(
        (SYSTEM_NAMESPACE, b"made up %d" % step, value_row_of(issuer, stamp))
        for step, stamp in zip(steps, stamps, strict=True)
    )
    return Frame(
        1, issuer, last, stamps[-1], tuple((stamp, n) for n, stamp in enumerate(stamps)), rows
    )


def value_row_of(issuer: Issuer, stamp: int) -> bytes:
    row = value_row(stamp)
    version = make_version(1, Stamp(stamp), issuer)
    return row[:12] + version + row[32:]  # the row checksum does not depend on the version


def state_of(node: Node) -> object:
    shared = node.machine.shared
    return shared.vector, shared.accepted, shared.state_hash, all_rows(node.store)


def next_of(node: Node) -> VersionVector:
    issuer, last = issued_by(node)
    return VersionVector([make_version(1, Stamp(last + 1), issuer)])


def next_row(node: Node) -> KeyedRow:
    issuer, last = issued_by(node)
    return SYSTEM_NAMESPACE, b"k", value_row_of(issuer, last + 1)


MADE_UP: dict[str, Callable[[Node], Frame | SnapshotPart]] = {
    "a frame of its log": lambda node: own_frame(node, 1, 2),
    "a row of it in another log": lambda node: Frame(
        1, issuer_of("x"), Stamp(0), Stamp(1), ((Stamp(1), 0),), (next_row(node),)
    ),
    "a snapshot to its position": lambda node: SnapshotPart(1, None, None, (), next_of(node)),
    "a snapshot to above its position": lambda node: SnapshotPart(
        1, None, None, (), EMPTY_VECTOR, next_of(node)
    ),
    "a row of it in a snapshot": lambda node: SnapshotPart(
        1, None, None, (next_row(node),), EMPTY_VECTOR
    ),
}


@pytest.mark.parametrize("what", MADE_UP)
def test_message_with_invented_positions_closes_the_link_and_changes_nothing(
    what: str,
) -> None:
    a = leader("y", "z")
    before = state_of(a)
    a.receive("z", MADE_UP[what](a))
    assert state_of(a) == before
    last = issued_by(a)[1]
    sent = last + (2 if "frame" in what else 1)
    reason = f"it sends positions up to {sent:016x}, but this node has issued only {last:016x}"
    assert a.disconnects == [(node_id("z"), reason)]
    assert a.notices[-1] == "peer_refused"
    a.write(put(b"k", b"later"))
    assert a.sent_to("y", Frame)[-1].after == last, "its log continues at the next position"


def test_messages_of_a_refused_link_are_ignored_until_the_peer_reconnects() -> None:
    a = leader("z")
    before = state_of(a)
    a.receive("z", own_frame(a, 1))
    a.receive("z", frame_of(0, 1))
    a.receive("z", own_frame(a, 1))
    assert state_of(a) == before
    assert (len(a.disconnects), a.notices.count("peer_refused")) == (1, 1)
    a.disconnect_peer("z")
    a.connect_peer("z", digest_of(vector(x=1)))
    a.receive("z", frame_of(0, 1))
    assert value_at(a.store, b"key1") == b"value"


def test_leader_ignores_frames_of_its_own_log_while_they_are_being_stored() -> None:
    a = leader("z")
    a.hold_disk()
    frame = own_frame(a, 1)
    a.write(put(b"mine"))
    issuer, last = issued_by(a)
    assert last > frame.after
    before = state_of(a)
    a.receive(
        "z",
        Frame(
            1,
            issuer,
            frame.after,
            last,
            ((last, 0),),
            ((SYSTEM_NAMESPACE, b"x", value_row_of(issuer, last)),),
        ),
    )
    assert (state_of(a), a.disconnects) == (before, [])
    a.release_disk()
    assert (value_at(a.store, b"mine"), value_at(a.store, b"x")) == (b"value", None)


def test_digest_with_invented_positions_is_logged_once_and_keeps_its_link() -> None:
    a = leader("z")
    issuer, last = issued_by(a)
    shown = Stamp(last + (1 << 20))
    for _ in range(3):
        a.receive("z", digest_of(VersionVector([make_version(1, shown, issuer)])))
        a.cluster.pass_ms(SETTINGS.pull_grace_ms + SETTINGS.digest_idle_ms)
    assert (a.disconnects, a.notices.count("unissued_positions_shown")) == ([], 1)
    assert a.sent_to("z", Pull) == []
    request = a.write(put(b"k", b"next"))
    version = a.replies[request].version
    assert version is not None
    assert version_stamp(version) > shown, (
        "otherwise the peer would ignore the next write as covered [I2]"
    )


def test_position_of_a_purge_in_a_digest_is_not_invented() -> None:
    settings = ReplicaSettings(purge_after_ms=500, purge_interval_ms=200)
    a = Cluster().add("a", leads=True, settings=settings)
    a.write(Delete(SYSTEM_NAMESPACE, b"k"))
    a.cluster.pass_ms(2_000)
    assert a.machine.purge_schedule.purges == 1
    a.connect_peer("z", digest_of(a.machine.shared.vector))
    assert "unissued_positions_shown" not in a.notices
    issuer, last = issued_by(a)
    assert a.machine.shared.vector.covered_upto(1, issuer) == last


def test_leader_gets_lost_entries_of_its_earlier_issuer_back_from_peers() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b")
    cluster.link("a", "b")
    rolled_back = a.store.copy()
    a.write(put(b"forgotten"))
    cluster.settle()
    cluster.cut("a", "b")
    a = cluster.add("a", leads=True, store=rolled_back)
    cluster.link("a", "b")
    assert value_at(a.store, b"forgotten") == b"value"
    assert (a.disconnects, b.disconnects) == ([], [])
    cluster.assert_equal()


def test_leader_with_a_rolled_back_disk_and_clock_accepts_the_purge_that_it_lost() -> None:
    settings = ReplicaSettings(purge_after_ms=500, purge_interval_ms=200)
    cluster = Cluster()
    a = cluster.add("a", leads=True, settings=settings)
    lonely = a.store.copy()
    cluster.add("b", knows="a", settings=settings)
    cluster.link("a", "b")
    a.write(put(b"kept"), Delete(SYSTEM_NAMESPACE, b"k"))
    cluster.pass_ms(2_000)
    assert a.machine.purge_schedule.purges == 1
    cluster.cut("a", "b")
    a.store, a.wall_offset_ms = lonely, -3_600_000
    a.start()
    assert a.role == "leading", "it knows no peer to wait for"
    cluster.link("a", "b")
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    cluster.assert_equal()
    assert value_at(a.store, b"kept") == b"value"
    assert len(a.sent_to("b", SnapshotRequest)) == 1


def test_deposed_leader_rejects_invented_positions_until_its_last_group_has_ended() -> None:
    a = leader("z")
    a.hold_disk()
    a.write(put(b"last"))
    a.receive(
        "z",
        digest_of(
            a.machine.shared.vector, designation=Designation(9, issuer_of("z"), node_id("z"))
        ),
    )
    a.receive("z", own_frame(a, 1))
    assert [peer for peer, _ in a.disconnects] == [node_id("z")]
    a.release_disk()
    assert a.machine.leadership.issued is None


def test_follower_accepts_frames_of_any_issuer() -> None:
    a = Cluster().add("a")
    a.connect_peer("z", digest_of())
    a.receive("z", frame_of(0, 1))
    assert (value_at(a.store, b"key1"), a.disconnects) == (b"value", [])


def far_frame() -> Frame:
    row = (SYSTEM_NAMESPACE, b"far", value_row(FAR, issuer="y"))
    return Frame(1, issuer_of("x"), Stamp(0), Stamp(1), ((Stamp(1), 0),), (row,))


AHEAD = {
    "frame": frame_of(0, FAR),
    "row in a frame": far_frame(),
    "snapshot": SnapshotPart(1, None, None, (), vector(x=FAR)),
    "snapshot above": SnapshotPart(1, None, None, (), EMPTY_VECTOR, vector(x=FAR)),
    "digest": digest_of(vector(x=FAR)),
}


@pytest.mark.parametrize("message", AHEAD.values(), ids=AHEAD.keys())
@pytest.mark.parametrize("leads", [True, False])
def test_stamps_a_day_ahead_are_logged_once_for_each_link(message: object, leads: bool) -> None:
    a = Cluster().add("a", leads=leads)
    for links in (1, 2):
        a.connect_peer("z")
        for _ in range(3):
            a.receive("z", message)  # type: ignore[arg-type]  # one of the two messages above
        assert a.notices.count("stamps_ahead") == links
        a.disconnect_peer("z")
    assert a.disconnects == []


def test_entries_with_stamps_a_day_ahead_are_applied_and_later_writes_win_over_them() -> None:
    a = leader("z")
    a.receive("z", frame_of(0, FAR))
    a.receive("z", digest_of(vector(x=FAR)))
    assert value_at(a.store, b"key%d" % FAR) == b"value"
    request = a.write(put(b"k", b"next"))
    outcome = a.replies[request]
    assert outcome.ending is Ending.ACKED
    assert outcome.version is not None
    assert version_stamp(outcome.version) > FAR


def test_stamps_within_the_limit_are_not_logged() -> None:
    a = leader("z")
    a.receive("z", frame_of(0, NOW + (STAMP_AHEAD_WARNING_MS << 16)))
    assert "stamps_ahead" not in a.notices


def test_unbootstrapped_node_accepts_a_snapshot_with_any_positions() -> None:
    a = Cluster().add("a", bootstrapped=False)
    a.connect_peer("z", digest_of(vector(x=1)))
    (asked,) = a.sent_to("z", SnapshotRequest)
    row = (SYSTEM_NAMESPACE, b"key", value_row(1))
    a.receive("z", SnapshotPart(asked.snapshot, None, None, (row,), vector(x=1)))
    assert (value_at(a.store, b"key"), a.disconnects) == (b"value", [])
