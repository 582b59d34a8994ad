"""Changes of the voters: the leader adds new ones, and replaces those that are gone."""

import pytest

from kvp2p.core.data.admission import admission
from kvp2p.core.data.messages import Ack, Roster
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.system_rows import VOTERS_KEY, ClusterSettings
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from tests.core.harness import (
    SETTINGS,
    Cluster,
    Node,
    digest_of,
    entry_with,
    fix_voters,
    log_entry,
    member,
    node_id,
    put,
    put_removal,
    put_voters,
    value_row,
)
from tests.core.plays import append, configure, mend, played_leader, played_voter, started


def pass_a_while(cluster: Cluster) -> None:
    """Give the leader time for all steps of a change."""
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms + 1_000)


def from_one_voter(names: str) -> tuple[Cluster, list[Node]]:
    """Start a cluster as `kvp2p init` makes it: its first node is the only voter."""
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    others = [cluster.add(name, knows="a") for name in names]
    nodes = [a, *others]
    for index, node in enumerate(nodes):
        for other in nodes[:index]:
            cluster.link(other.name, node.name)
    return cluster, nodes


def test_leader_makes_three_voters_when_three_nodes_are_bootstrapped() -> None:
    cluster, nodes = from_one_voter("bc")
    assert [node.voters for node in nodes] == [["a"]] * 3
    pass_a_while(cluster)
    assert [node.voters for node in nodes] == [["abc"]] * 3
    assert nodes[0].notices.count("voters_changed") == 2, "both steps are logged"


def test_writes_go_on_while_voters_are_added() -> None:
    cluster, (a, b, _) = from_one_voter("bc")
    while a.voters != ["abc"]:
        requests = [(node, node.write(put(b"k"))) for node in (a, b)]
        cluster.settle()
        assert [node.replies[request].ending for node, request in requests] == [Ending.ACKED] * 2
        cluster.pass_ms(50)


def test_two_nodes_have_one_voter() -> None:
    """With two voters, the loss of either would stop all writes."""
    cluster, (a, _) = from_one_voter("b")
    pass_a_while(cluster)
    assert a.voters == ["a"]


def test_unbootstrapped_node_does_not_become_a_voter() -> None:
    cluster, (a, _) = from_one_voter("b")
    a.connect_peer("z", digest_of(bootstrapped=False))
    pass_a_while(cluster)
    assert a.voters == ["a"]


def test_old_and_new_voters_are_needed_until_the_first_step_is_committed() -> None:
    b = played_leader()
    b.write(fix_voters("bde")[0])
    b.ack("a")
    for name in "de":
        b.connect_peer(name, digest_of(b.position))
        b.receive(name, Roster((member(name),)))
    b.cluster.pass_ms(250)
    request = b.write(put(b"k"))
    b.ack("a")
    b.ack("c")
    assert (b.voters, request in b.replies) == (["abc", "bde"], False)
    b.ack("d")
    assert (b.voters, b.replies[request].ending) == (["abc", "bde"], Ending.ACKED)
    b.ack("e")
    assert b.voters == ["bde"], "each added voter has acked"


def test_voters_of_a_tail_count_at_once_and_after_a_restart_until_it_is_dropped() -> None:
    b = played_voter()
    row = value_row(1, put_voters("bde").value, term=2)
    entry = entry_with(b.position, 1, key=VOTERS_KEY, row=row, term=2, namespace=SYSTEM_NAMESPACE)
    b.receive("a", append(entry))
    assert b.voters == ["bde"]
    b.start()
    assert b.voters == ["bde"]
    b.connect_peer("c", digest_of())
    b.hold_disk()
    b.receive("c", append(log_entry(b.position, 2, term=3), 3))
    assert b.voters == ["abc"]


@pytest.mark.parametrize("restarts", [True, False])
def test_only_voter_goes_on_alone_if_the_new_voters_die_during_the_first_step(
    restarts: bool,
) -> None:
    cluster, (a, b, c) = from_one_voter("bc")
    cluster.lost = (Ack,)
    while a.voters == ["a"]:
        cluster.pass_ms(50)
    cluster.crash(b)
    cluster.crash(c)
    if restarts:
        a.start()
    cluster.pass_ms(SETTINGS.first_contact_ms)
    a.commit(put(b"k"))
    assert a.voters == ["a"]


def test_leader_that_is_no_voter_begins_no_change() -> None:
    """The only voter may undo a first step. That is safe only if no other node takes the second."""
    cluster, (a, b, _) = started()
    a.commit(fix_voters("b")[0])
    cluster.lost = (Ack,)
    cluster.pass_ms(250)
    request = a.write(fix_voters("a")[0])
    cluster.lost = ()
    while a.role == "leader":
        assert a.voters in (["abc", "b"], ["b"])
        cluster.pass_ms(10)
    assert a.replies[request].ending is Ending.ACKED
    pass_a_while(cluster)
    assert (cluster.leader(), b.voters) == (a, ["a"])


@pytest.mark.parametrize("spare", ["d", ""])
def test_voter_that_is_gone_for_long_is_replaced_if_there_is_another_node(spare: str) -> None:
    cluster = Cluster()
    a, _, c, *_ = cluster.add_voters("abc", spare)
    configure(a, ClusterSettings(replace_after_s=10))
    cluster.crash(c)
    cluster.pass_ms(9_000)
    assert a.voters == ["abc"]
    cluster.pass_ms(3_000)
    assert a.voters == (["abd"] if spare else ["abc"])


def test_leader_that_is_no_voter_any_more_hands_over() -> None:
    cluster = Cluster()
    a, *_ = cluster.add_voters("abc", "d")
    configure(a, ClusterSettings(tuple(map(node_id, "bcd"))))
    pass_a_while(cluster)
    leader = cluster.leader()
    assert leader is not None
    assert (leader.voters, leader is a) == (["bcd"], False)


def test_removed_member_is_replaced_at_once() -> None:
    cluster = Cluster()
    a, *_ = cluster.add_voters("abc", "d")
    configure(a, ClusterSettings())
    a.write(put_removal("c"))
    cluster.settle()
    pass_a_while(cluster)
    assert a.voters == ["abd"]


def test_one_voter_is_left_when_one_of_three_members_is_removed() -> None:
    cluster = Cluster()
    a, *_ = cluster.add_voters("abc")
    configure(a, ClusterSettings())
    a.write(put_removal("c"))
    cluster.settle()
    pass_a_while(cluster)
    assert a.voters == ["a"]


def test_two_of_three_members_are_removed_one_right_after_the_other() -> None:
    """The vote of the second one is needed to replace the first one."""
    cluster = Cluster()
    a, _, c = cluster.add_voters("abc")
    configure(a, ClusterSettings())
    for name in "bc":
        a.write(put_removal(name))
        cluster.settle()
    assert not c.machine.shared.exclusion, "it is still a voter"
    pass_a_while(cluster)
    assert a.voters == ["a"]
    assert a.replies[a.write(put(b"k"))].ending is Ending.ACKED
    assert "an operator has removed this node" in c.machine.shared.exclusion


@pytest.mark.long
@pytest.mark.parametrize(("wanted", "chosen"), [(1, "a"), (2, "a"), (4, "abc"), (5, "abcde")])
def test_number_of_voters_is_odd_and_not_above_the_setting(wanted: int, chosen: str) -> None:
    cluster = Cluster()
    a, *_ = cluster.add_voters("abc", "de")
    configure(a, ClusterSettings(wanted))
    pass_a_while(cluster)
    assert a.voters == [chosen]


def test_operator_chooses_the_voters() -> None:
    cluster = Cluster()
    a, b, *_ = cluster.add_voters("abc", "de")
    configure(a, ClusterSettings(tuple(map(node_id, "ade"))))
    pass_a_while(cluster)
    assert (a.voters, b.voters) == (["ade"], ["ade"])


def test_chosen_node_is_awaited_until_it_has_the_data() -> None:
    cluster = Cluster()
    a, *_ = cluster.add_voters("abc")
    configure(a, ClusterSettings(tuple(map(node_id, "abd"))))
    pass_a_while(cluster)
    assert a.voters == ["abc"]
    cluster.add("d", knows="a")
    cluster.link("a", "d")
    pass_a_while(cluster)
    assert a.voters == ["abd"]


def test_change_is_repeated_after_a_full_disk() -> None:
    cluster, (a, *_) = from_one_voter("bc")
    a.hold_disk()
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    while a.disk:
        a.fail()
    assert a.voters == ["a"]
    a.release_disk()
    pass_a_while(cluster)
    assert a.voters == ["abc"]


def test_voters_do_not_change_to_nodes_that_are_down() -> None:
    cluster, (a, _, c) = started()
    cluster.crash(c)
    configure(a, ClusterSettings((c.id,)))
    cluster.pass_ms(10_000)
    a.commit(put(b"k"))
    assert a.voters == ["abc"]
    cluster.restart(c)
    mend(cluster)
    assert (c.role, c.voters) == ("leader", ["c"])


def admit_without_vote(leader: Node, name: str) -> None:
    leader.commit(admission(node_id(name), b"key", no_vote=True))


def test_member_without_a_vote_is_not_chosen_as_a_voter() -> None:
    cluster, (a, *_) = from_one_voter("bcd")
    admit_without_vote(a, "b")
    pass_a_while(cluster)
    assert a.voters == ["acd"]


@pytest.mark.parametrize("voters", [3, tuple(map(node_id, "abd"))])
def test_member_without_a_vote_replaces_no_voter(voters: int | tuple[NodeId, ...]) -> None:
    cluster = Cluster()
    a, *_ = cluster.add_voters("abc", "d")
    admit_without_vote(a, "d")
    configure(a, ClusterSettings(voters))
    a.write(put_removal("c"))
    pass_a_while(cluster)
    assert "d" not in "".join(a.voters)
    assert "c" not in "".join(a.voters)


def test_only_voter_does_not_hand_over_to_a_member_without_a_vote() -> None:
    cluster, (a, _) = from_one_voter("b")
    admit_without_vote(a, "b")
    pass_a_while(cluster)
    request = a.move_leader("b")
    assert "b has joined with --no-vote" in a.replies[request].message


def test_member_without_a_vote_that_is_forced_to_lead_makes_way_for_another() -> None:
    cluster, (a, b, c) = from_one_voter("bc")
    admit_without_vote(a, "b")
    pass_a_while(cluster)
    for other in "bc":
        cluster.cut("a", other)
    pass_a_while(cluster)
    request = b.force_leader()
    pass_a_while(cluster)
    assert b.replies[request].ending is Ending.ACKED
    for _ in range(3):
        if node_id("c") not in b.machine.shared.peers:  # a change of the epoch closes the link
            cluster.link("b", "c")
        pass_a_while(cluster)
    assert (c.voters, c.machine.shared.leads) == (["c"], True)
