"""Handing over: the leadership moves to another node, and no write is lost or refused."""

from collections.abc import Callable

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Append, Roster, SnapshotPart, TimeoutNow
from kvp2p.core.data.operations import Ending
from kvp2p.core.limits import LEADERLESS_MS_MAX
from kvp2p.core.member.events import Stop
from kvp2p.core.member.raft.handover import HANDOVER_MS_MAX
from tests.core.harness import SETTINGS, Cluster, Node, digest_of, member, put, value_at
from tests.core.plays import deliver_one, started


def write_while(cluster: Cluster, is_over: Callable[[], bool]) -> int:
    """Let all nodes write until `is_over`, and check all outcomes. Return how long writes waited.

    Each node writes every 20 ms.
    """
    written: list[tuple[Node, int]] = []
    stands_ms = longest_ms = 0
    for number in range(500):
        written += [
            (node, node.write(put(b"%b %d" % (node.name.encode(), number))))
            for node in cluster.nodes.values()
        ]
        cluster.settle()
        cluster.pass_ms(20)
        stands_ms = 0 if written[-1][1] in written[-1][0].replies else stands_ms + 20
        longest_ms = max(longest_ms, stands_ms)
        if is_over():
            break
    cluster.pass_ms(500)
    assert {node.replies[request].ending for node, request in written} == {Ending.ACKED}
    return longest_ms


def test_leadership_moves_under_load_without_a_refused_write() -> None:
    cluster, (a, b, _) = started()
    request = a.move_leader("b")
    assert write_while(cluster, lambda: request in a.replies) < 500
    assert a.replies[request].ending is Ending.ACKED
    assert cluster.leader() is b
    cluster.assert_equal()


def test_only_voter_moves_the_leadership_and_its_voter_id() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b", knows="a")
    cluster.link("a", "b")
    request = a.move_leader("b")
    write_while(cluster, lambda: request in a.replies)
    assert a.replies[request].ending is Ending.ACKED
    assert (cluster.leader(), b.voters) == (b, ["b"])


def test_stopping_leader_hands_over() -> None:
    cluster, (a, b, c) = started()
    a.handle(Stop())
    for _ in range(20):
        if not a.machine.election.handover.is_in_progress:
            break
        cluster.pass_ms(50)
    assert not a.machine.election.handover.is_in_progress, "the process can end"
    assert cluster.leader() in (b, c)


def test_only_node_stops_without_a_handover() -> None:
    a = Cluster().add("a", leads=True)
    a.handle(Stop())
    assert not a.machine.election.handover.is_in_progress


def test_rolling_restart_refuses_no_write() -> None:
    cluster, nodes = started()
    for node in nodes:
        node.handle(Stop())
        while node.machine.election.handover.is_in_progress:
            cluster.pass_ms(10)
        cluster.crash(node)
        write_while(cluster, lambda: True)
        cluster.restart(node)
        write_while(cluster, lambda: cluster.leader() is not None)
    cluster.assert_equal()


def test_successor_gets_all_entries_before_it_leads() -> None:
    cluster, (a, b, c) = started()
    cluster.lost = (Append,)
    a.write(put(b"k"))
    request = a.move_leader("b")
    cluster.pass_ms(500)
    assert (a.role, request in a.replies) == ("leader", False)
    cluster.lost = ()
    cluster.pass_ms(SETTINGS.pull_timeout_ms)
    assert cluster.leader() is b
    assert value_at(b.store, b"k") == b"value"
    assert c.machine.shared.leader == b.id


@pytest.mark.parametrize("is_behind", [True, False])
def test_writes_go_on_when_the_successor_does_not_take_over(is_behind: bool) -> None:
    cluster, (a, b, _) = started()
    b.pause()
    if is_behind:
        a.commit(put(b"l"))
    request = a.move_leader("b")
    waiting = a.write(put(b"k"), deadline_ms=60_000)
    cluster.pass_ms(HANDOVER_MS_MAX + 5_000)
    assert a.replies[request].code == ("unavailable" if is_behind else "outcome_unknown")
    assert cluster.leader() is not None
    assert a.replies[waiting].ending is Ending.ACKED


def test_write_at_a_leader_that_hands_over_after_a_long_time_waits_for_the_successor() -> None:
    cluster, (a, b, _) = started()
    cluster.pass_ms(LEADERLESS_MS_MAX + 1_000)
    a.move_leader("b")
    request = a.write(put(b"k"))
    assert request not in a.replies
    cluster.settle()
    cluster.pass_ms(1_000)
    assert cluster.leader() is b
    assert a.replies[request].ending is Ending.ACKED


def test_order_to_move_is_answered_if_the_disk_becomes_full_meanwhile() -> None:
    cluster, (a, b, _) = started()
    b.pause()
    a.commit(put(b"k"))
    request = a.move_leader("b")
    a.hold_disk()
    a.stage(1, b"chunk")
    a.fail()
    a.release_disk()
    cluster.pass_ms(HANDOVER_MS_MAX + 1_000)
    assert request in a.replies


def test_leadership_moves_to_the_chosen_node_and_not_to_one_with_a_lower_id() -> None:
    cluster, (a, b, c) = started()
    for leader, successor, name in ((a, c, "c"), (c, b, "b"), (b, c, "c")):
        request = leader.move_leader(name)
        cluster.settle()
        cluster.pass_ms(700)
        assert successor.machine.election.serves
        assert leader.replies[request].ending is Ending.ACKED


def test_only_voter_leads_on_when_its_successor_does_not_catch_up() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b", knows="a")
    cluster.link("a", "b")
    cluster.lost = (Append, LogEntry, SnapshotPart)
    a.write(put(b"k"))
    request = a.move_leader("b")
    cluster.pass_ms(HANDOVER_MS_MAX)
    assert "b did not take over in time" in a.replies[request].message
    assert a.replies[a.write(put(b"l"))].ending is Ending.ACKED
    cluster.lost = ()
    cluster.pass_ms(SETTINGS.pull_timeout_ms)
    assert (cluster.leader(), b.voters) == (a, ["a"])


@pytest.mark.long
@pytest.mark.parametrize("fate", ["successor dies", "successor stands still", "leader restarts"])
@pytest.mark.parametrize("steps", range(16))
def test_only_voter_refuses_a_move_only_if_it_goes_on_leading(steps: int, fate: str) -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b", knows="a")
    cluster.link("a", "b")
    a.commit(put(b"k"))
    cluster.pass_ms(1_000)
    request = a.move_leader("b")
    for _ in range(steps):
        if cluster.messages:
            deliver_one(cluster)
    if fate == "successor stands still":
        b.pause()
        cluster.settle()
    else:
        cluster.crash(b if fate == "successor dies" else a)
    has_made_way = a.voters == ["b"]
    if fate == "leader restarts":
        cluster.restart(a)
    cluster.pass_ms(HANDOVER_MS_MAX)
    if fate != "leader restarts":
        assert (a.replies[request].ending is Ending.REFUSED) == (not has_made_way)
        assert cluster.leader() is (None if has_made_way else a)
    if fate == "successor dies":
        cluster.restart(b)
    b.go_on()
    cluster.pass_ms(6_000)
    assert cluster.leader() is (b if has_made_way else a) or fate == "leader restarts"
    b.commit(put(b"m"))
    cluster.assert_equal()


def test_only_voter_sends_the_second_step_only_when_it_can_no_longer_undo_the_first() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b", knows="a")
    cluster.link("a", "b")
    cluster.pass_ms(1_000)
    a.hold_disk()
    a.move_leader("b")
    while a.voters != ["b"]:
        cluster.settle()
        a.finish()
    cluster.settle()
    assert b.voters == ["a", "b"]


def test_move_is_unknown_if_another_node_becomes_the_leader() -> None:
    cluster, (a, b, c) = started()
    cluster.lost = (TimeoutNow,)
    request = a.move_leader("b")
    c.receive("a", TimeoutNow(a.term))
    cluster.settle()
    assert "c has become the leader instead" in a.replies[request].message
    assert b.machine.shared.leader == c.id


# --- rejected admin commands


def test_follower_cannot_hand_over() -> None:
    _, b, _ = Cluster().add_voters()
    outcome = b.replies[b.move_leader("a")]
    assert (outcome.code, "only the leader" in outcome.message) == ("no_leader", True)


def test_move_to_the_leader_itself_is_done_at_once() -> None:
    a, *_ = Cluster().add_voters()
    assert a.replies[a.move_leader("a")].ending is Ending.ACKED


def test_second_move_is_rejected_while_the_first_is_in_progress() -> None:
    cluster, (a, b, _) = started()
    a.write(put(b"k"))
    first, second = a.move_leader("b"), a.move_leader("c")
    assert "already moves to b" in a.replies[second].message
    cluster.pass_ms(1_000)
    assert a.replies[first].ending is Ending.ACKED
    assert cluster.leader() is b


@pytest.mark.parametrize(
    ("successor", "reason"),
    [
        ("x", "is not a member"),
        ("c", "the leader cannot reach c"),
        ("d", "d is not a voter; the voters are a, b, c"),
        ("e", "e has not received the cluster's data yet"),
    ],
)
def test_leadership_does_not_move_to_an_unsuitable_node(successor: str, reason: str) -> None:
    cluster = Cluster()
    a, _, c, _ = cluster.add_voters("abc", "d")
    cluster.crash(c)
    a.connect_peer("e", digest_of(bootstrapped=False))
    a.receive("e", Roster((member("e"),)))
    assert reason in a.replies[a.move_leader(successor)].message


def test_stopping_leader_accepts_no_order_to_move() -> None:
    a = Cluster().add("a", leads=True)
    a.handle(Stop())
    assert "stopping" in a.replies[a.move_leader("b")].message


def test_only_the_chosen_successor_asks_for_votes() -> None:
    cluster = Cluster()
    nodes = {node.name: node for node in cluster.add_voters()}
    leader = nodes["a"]
    for successor in 2 * "cba":
        cluster.pass_ms(230)  # so that heartbeats come at different times after the command
        request = leader.move_leader(successor)
        cluster.pass_ms(300)
        assert leader.replies[request].ending is Ending.ACKED, leader.replies[request]
        leader = nodes[successor]
        assert leader.machine.election.serves


def test_cluster_whose_leaders_often_crash_soon_has_a_leader_again() -> None:
    cluster = Cluster()
    cluster.add_voters()
    longest_ms = 0
    for _ in range(20):
        leader = cluster.leader()
        assert leader is not None
        cluster.crash(leader)
        cluster.restart(leader)
        passed_ms = 0
        while cluster.leader() is None:
            cluster.pass_ms(100)
            passed_ms += 100
        longest_ms = max(longest_ms, passed_ms)
    assert longest_ms < 3_000
