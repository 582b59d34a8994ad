"""No change of the voters and no handover stops writes because a node cannot ack."""

import pytest

from kvp2p.core.data.messages import Append, ChunkPart, Roster
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.system_rows import ClusterSettings
from kvp2p.core.member.raft.check_quorum import CheckQuorum
from tests.core.harness import (
    SETTINGS,
    Node,
    digest_of,
    fix_voters,
    member,
    node_id,
    put,
    put_removal,
)
from tests.core.plays import (
    configure,
    ending_of,
    fill_disk,
    mend,
    played_leader,
    started,
    stored,
    write_without_chunks_at,
)


def quorum_of(node: Node) -> CheckQuorum:
    leader = node.machine.election.leader
    assert leader is not None
    return leader.quorum


def write_for(leader: Node, duration_ms: int) -> None:
    """Assert that each of many writes is acknowledged at once."""
    for _ in range(duration_ms // 250):
        leader.commit(stored(b"small"))
        leader.cluster.pass_ms(250)


def test_nodes_become_voters_only_when_they_have_all_chunks() -> None:
    cluster, (a, b, c) = started("a", "bc")
    write_without_chunks_at(a, b, c)
    configure(a, ClusterSettings(3))
    write_for(a, 5_000)
    assert "voters_changed" not in a.notices
    cluster.lost = ()
    cluster.isolate(a)  # only a new link ends the pulls whose parts were lost
    mend(cluster)
    assert a.voters == ["abc"]


def test_node_with_a_full_disk_replaces_no_voter() -> None:
    cluster, (a, _, c, d, _) = started("abc", "de")
    configure(a, ClusterSettings(replace_after_s=5))
    fill_disk(d)
    cluster.crash(c)
    cluster.pass_ms(8_000)
    assert a.voters == ["abe"]


@pytest.mark.long
@pytest.mark.parametrize(("old", "new"), [("a", "ade"), ("abc", "ade"), ("abc", "abd")])
def test_change_is_taken_back_if_an_added_voter_does_not_ack(old: str, new: str) -> None:
    cluster, (a, *_, d, e) = started(old, "de")
    configure(a, ClusterSettings(tuple(map(node_id, new))))
    d.hold_disk()
    e.hold_disk()
    while a.voters == [old]:
        cluster.pass_ms(50)
    request = a.write(stored(b"k"))
    cluster.pass_ms(SETTINGS.election_timeout_ms)
    assert (a.voters, ending_of(a, request)) == ([old], Ending.ACKED)
    d.release_disk()
    e.release_disk()
    write_for(a, 5_000)
    assert a.voters == [old], "the leader pauses before it tries again"
    write_for(a, 2_000)
    assert a.voters == [new]


def test_change_is_not_taken_back_if_the_old_voters_are_late() -> None:
    b = played_leader()
    b.write(fix_voters("abd")[0])
    b.ack("a")
    b.receive("a", digest_of(b.position))
    b.connect_peer("d", digest_of(b.position))
    b.receive("d", Roster((member("d"),)))
    b.cluster.pass_ms(3_000)
    assert b.voters == ["abc", "abd"]


def test_next_leader_completes_a_change() -> None:
    """It cannot know whether a node has the second step."""
    cluster, (a, _, _, d) = started("abc", "d")
    configure(a, ClusterSettings(tuple(map(node_id, "bcd"))))
    d.hold_disk()
    while a.voters == ["abc"]:
        cluster.pass_ms(50)
    cluster.crash(a)
    assert cluster.elect().voters == ["bcd"]


def test_change_waits_for_a_large_write_whose_chunks_only_the_old_voters_have() -> None:
    cluster, (a, *_) = started("a", "bc")
    configure(a, ClusterSettings(3))
    cluster.lost, a.is_judge_held = (ChunkPart,), True
    request = a.write_large(b"large", bytes(range(250)))
    cluster.pass_ms(1_000)
    a.is_judge_held = False
    a.judge()
    cluster.pass_ms(2_000)
    assert (a.voters, ending_of(a, request)) == (["a"], Ending.ACKED)


@pytest.mark.parametrize("voters", ["a", "abc"])
def test_writes_go_on_during_a_handover_to_a_node_that_lacks_chunks(voters: str) -> None:
    _, (a, _, c) = started(voters, "abc".removeprefix(voters))
    write_without_chunks_at(a, c)
    request = a.move_leader("c")
    write_for(a, 6_000)
    assert ending_of(a, request) is Ending.REFUSED


def test_removed_leader_goes_on_while_its_successor_lacks_chunks() -> None:
    _, (a, b) = started("a", "b")
    write_without_chunks_at(a, b)
    configure(a, ClusterSettings())
    a.commit(put_removal("a"))
    write_for(a, 3_000)


def test_leader_with_a_full_disk_hands_over_as_soon_as_a_voter_has_room() -> None:
    cluster, nodes = started()
    for node in nodes:
        fill_disk(node)
    cluster.pass_ms(3_000)
    full = cluster.elect()
    for node in nodes:
        node.is_disk_full = node is full
    cluster.pass_ms(2_000)
    cluster.elect().commit(stored(b"k"))


def test_leader_knows_which_voters_can_ack() -> None:
    _, (a, b, c, d, e) = started("abcde")
    write_without_chunks_at(a, e)
    fill_disk(d)
    assert {voter.node for voter in quorum_of(a).able_voters()} == {a.id, b.id, c.id}


def test_leader_notices_that_voters_answer_but_store_nothing() -> None:
    cluster, (a, *_) = started()
    cluster.lost = (Append,)
    a.write(put(b"k"))
    cluster.pass_ms(1_000)
    assert not quorum_of(a).is_stalled
    cluster.pass_ms(1_000)
    assert (quorum_of(a).is_healthy, quorum_of(a).is_stalled) == (True, True)
