"""Removed members: they have no part in the cluster any more, and nothing waits for them."""

from __future__ import annotations

import pytest

from kvp2p.core.data.entry import Kind, encode_row
from kvp2p.core.data.messages import Frame, Roster
from kvp2p.core.data.operations import Delete
from kvp2p.core.data.system_rows import (
    SETTINGS_KEY,
    ClusterSettings,
    encode_removed,
    encode_settings,
    removed_key,
)
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.core.transaction import system_state
from kvp2p.core.transaction.apply import apply_batch
from kvp2p.core.transaction.batches import FrameBatch
from kvp2p.ids import SYSTEM_NAMESPACE
from tests.core.harness import (
    Cluster,
    Node,
    digest_of,
    frame_of,
    frame_with,
    member,
    node_id,
    put,
    put_removal,
    value_at,
    version,
)


def remove(leader: Node, name: str) -> None:
    """Remove a member, as the command `kvp2p member remove` does."""
    leader.write(put_removal(name))
    leader.cluster.settle()


def names(node: Node) -> str:
    return "".join(member.name for member in node.machine.members.all())


def test_removed_member_leaves_all_rosters_and_is_told_so() -> None:
    cluster = Cluster()
    a, b, c, d = cluster.add_voters("abc", "d")
    remove(a, "d")
    assert [names(node) for node in (a, b, c)] == ["abc"] * 3
    assert "member_removed" in a.notices
    assert "removed" in d.notices
    assert "an operator has removed this node" in d.machine.shared.exclusion
    assert {node for node, _ in d.disconnects} == {a.id, b.id, c.id}
    assert d.connects == [], "it dials nobody any more"
    assert not d.machine.readiness.is_ready
    outcome = d.replies[d.write(put(b"k"))]
    assert (outcome.code, "was removed" in outcome.message) == ("no_leader", False)


def test_member_that_was_away_learns_of_its_removal_when_it_connects() -> None:
    cluster = Cluster()
    a, b, _, d = cluster.add_voters("abc", "d")
    cluster.crash(d)
    remove(a, "d")
    cluster.restart(d)
    assert "an operator has removed this node" in d.machine.shared.exclusion
    assert (names(a), names(b)) == ("abc", "abc"), "its own row does not bring it back"
    a.receive("b", Roster((member("d"),)))
    assert names(a) == "abc", "nor does another member that has not heard of the removal"


def test_removed_member_that_has_the_row_dials_nobody_after_a_restart() -> None:
    cluster = Cluster()
    a, _, _, d = cluster.add_voters("abc", "d")
    remove(a, "d")
    with d.store.write() as txn:
        apply_batch(txn, FrameBatch(removal_frame("d")))
    d.start()
    assert d.connects == []
    assert "an operator has removed this node" in d.machine.shared.exclusion


def removal_frame(name: str) -> Frame:
    key = removed_key(node_id(name))
    row = encode_row(Kind.VALUE, encode_removed(name, 1), None, 0, version(1))
    return frame_with(0, 1, key=key, row=row, namespace=SYSTEM_NAMESPACE)


def test_store_reports_a_limited_number_of_removed_members(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(system_state, "REMOVED_MEMBERS_MAX", 3)
    a = Cluster().add("a", leads=True)
    for name in "bcdef":
        remove(a, name)
    with a.store.read() as txn:
        assert len(system_state.removed_members_of(txn)) == 3


def test_link_of_a_removed_member_that_does_not_react_is_closed() -> None:
    a = Cluster().add("a", leads=True)
    a.connect_peer("z", digest_of())
    remove(a, "z")
    a.receive("z", Roster((member("z"),)))
    a.disconnect_peer("z")
    a.connect_peer("z")
    assert a.sent_to("z", Roster)[-1].removed
    frames = a.sent_to("z", Frame)
    a.receive("z", frame_of(0, 1))
    assert value_at(a.store, b"key1") is None, "what it sends is ignored"
    a.receive("z", digest_of())
    a.write(put(b"k"))
    a.cluster.settle()
    assert a.sent_to("z", Frame) == frames, "it gets no new data"
    a.cluster.pass_ms(3_000)
    assert [node for node, _ in a.disconnects] == [node_id("z")]


def test_removed_member_that_is_in_no_roster_is_refused_too() -> None:
    a = Cluster().add("a", leads=True)
    a.connect_peer("z", digest_of())
    assert names(a) == "a", "it has not sent its row"
    remove(a, "z")
    assert a.sent_to("z", Roster)[-1].removed
    a.cluster.pass_ms(3_000)
    assert [node for node, _ in a.disconnects] == [node_id("z")]


def test_removed_member_does_not_delay_purging_and_its_log_is_closed() -> None:
    settings = ReplicaSettings(purge_interval_ms=200, purge_after_ms=500, purge_skew_ms=100)
    cluster = Cluster()
    a, b, *_ = cluster.add_voters("abc", "d", settings=settings)
    a.write(put(SETTINGS_KEY, encode_settings(ClusterSettings())))
    cluster.settle()
    first = a.machine.leadership.issuer
    cluster.crash(a)
    cluster.pass_ms(3_500)
    leader = cluster.leader()
    assert leader is not None
    leader.write(Delete(SYSTEM_NAMESPACE, b"k"))
    cluster.pass_ms(1_000)
    assert leader.machine.purge_schedule.blocked_by == a.id
    remove(leader, "a")
    cluster.pass_ms(3_000)
    assert leader.machine.purge_schedule.blocked_by is None
    assert first is not None
    assert first not in leader.machine.shared.issuers, "its log was closed and purged"
    assert b.voters == ["bcd"]


def test_removed_leader_leads_no_more() -> None:
    cluster = Cluster()
    a, b, c, _ = cluster.add_voters("abc", "d")
    remove(a, "a")
    cluster.pass_ms(3_500)
    assert cluster.leader() in (b, c)
    assert a.role == "follower"


def test_removed_member_that_closes_its_link_is_not_disconnected_again() -> None:
    a = Cluster().add("a", leads=True)
    a.connect_peer("z", digest_of())
    a.receive("z", Roster((member("z"),)))
    remove(a, "z")
    assert a.sent_to("z", Roster)[-1].removed
    a.disconnect_peer("z")
    a.cluster.pass_ms(3_000)
    assert a.disconnects == []
