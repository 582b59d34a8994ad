"""Removed members: they have no part in the cluster any more, and nothing waits for them."""

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Roster
from kvp2p.core.data.system_rows import encode_removed, removed_key
from kvp2p.core.ids import SYSTEM_NAMESPACE, EpochId
from kvp2p.core.state import system_state
from tests.core.harness import (
    Cluster,
    Node,
    digest_of,
    entry_with,
    follower,
    log_entry,
    member,
    node_id,
    put,
    put_removal,
    value_row,
    write,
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
    write(d.store, put_removal("d"))
    d.start()
    assert d.connects == []
    assert "an operator has removed this node" in d.machine.shared.exclusion


def test_member_that_was_only_told_of_its_removal_remembers_it_after_a_restart() -> None:
    cluster = Cluster()
    a, _, _, d = cluster.add_voters("abc", "d")
    cluster.crash(d)
    remove(a, "d")
    cluster.restart(d)
    d.start()
    assert d.id not in d.machine.shared.removals, "it has not got the row"
    assert d.connects == []
    assert "an operator has removed this node" in d.machine.shared.exclusion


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
    entries = a.sent_to("z", LogEntry)
    a.receive("z", log_entry(a.position, 1, term=9))
    assert a.role == "leader", "what it sends is ignored"
    a.receive("z", digest_of())
    a.write(put(b"k"))
    a.cluster.settle()
    assert a.sent_to("z", LogEntry) == entries, "it gets no new data"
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


def test_removed_leader_leads_no_more() -> None:
    cluster = Cluster()
    a, b, c, _ = cluster.add_voters("abc", "d")
    remove(a, "a")
    cluster.pass_ms(3_500)
    assert cluster.leader() in (b, c)
    assert (a.role, b.voters, "removed" in a.notices) == ("follower", ["bc"], True)


def test_removed_member_that_closes_its_link_is_not_disconnected_again() -> None:
    a = Cluster().add("a", leads=True)
    a.connect_peer("z", digest_of())
    a.receive("z", Roster((member("z"),)))
    remove(a, "z")
    assert a.sent_to("z", Roster)[-1].removed
    a.disconnect_peer("z")
    a.cluster.pass_ms(3_000)
    assert a.disconnects == []


def test_peer_of_another_epoch_can_neither_remove_nor_add_members() -> None:
    a = Cluster().add("a", leads=True)
    a.connect_peer("z")
    a.receive("z", Roster((member("z"),), epoch=EpochId(b"next")))
    a.receive("z", Roster((), removed=True, epoch=EpochId(b"next")))
    assert (names(a), a.role, a.notices[-1]) == ("a", "leader", "removed_in_other_epoch")


def test_member_that_applies_its_own_removal_leaves() -> None:
    a = follower()
    key, row = removed_key(a.id), value_row(1, encode_removed("a", 1))
    a.receive("z", entry_with(0, 1, key=key, row=row, namespace=SYSTEM_NAMESPACE))
    assert ("removed" in a.notices, len(a.disconnects)) == (True, 1)
