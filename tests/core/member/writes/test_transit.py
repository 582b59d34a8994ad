"""A transit member passes on writes and linearizable reads, and their outcomes are honest [I10]."""

import pytest

from kvp2p.core.data.messages import ChunkPart, ChunkPull, Forward, ForwardOutcome
from kvp2p.core.data.operations import Acknowledge, Ending, Operation, not_applied
from kvp2p.core.member.events import SendFailed, Stop
from kvp2p.core.member.writes import transit
from tests.core.harness import (
    MS,
    SETTINGS,
    Cluster,
    Node,
    acked,
    chunks_in,
    digest_of,
    follower,
    large_put,
    log_entry,
    node_id,
    put,
    shown_value,
    staged_in,
    value_at,
)
from tests.core.routes import offer, routed_cluster

LARGE = bytes(range(250))
NO_LEADER = not_applied("no_leader", "not now")


def transit_member_for_y() -> Node:
    """Start the transit member a. The test plays its leader z, and the member y behind it."""
    a = follower()
    a.connect_peer("y", offer("a"))
    return a


def forward(a: Node, request: int, *operations: Operation, hops: int = 1, term: int = 1) -> None:
    deadline_ns = a.cluster.mono_ns + 1_000 * MS
    a.receive("y", Forward(request, term, deadline_ns, operations, hops=hops))


def codes(a: Node) -> dict[int, str]:
    return {answer.request: answer.outcome.code for answer in a.sent_to("y", ForwardOutcome)}


def test_write_at_the_end_of_a_chain_is_acknowledged_and_visible_there() -> None:
    _, nodes = routed_cluster("bd", "de")
    request = nodes["e"].write(put(b"k"), acknowledge=Acknowledge.ALL)
    nodes["e"].cluster.settle()
    outcome = nodes["e"].replies[request]
    assert (outcome.ending, outcome.visible) == (Ending.ACKED, True)
    assert value_at(nodes["e"].store, b"k") == b"value"


def test_linearizable_read_is_passed_on() -> None:
    _, nodes = routed_cluster("bd", "de")
    written = nodes["a"].commit(put(b"k"))
    assert nodes["e"].commit() == written


def test_large_values_travel_through_transit_members_in_both_directions() -> None:
    cluster, nodes = routed_cluster("bd", "de")
    a, e = nodes["a"], nodes["e"]
    a.make_space()
    request = e.write_large(b"up", LARGE)
    cluster.settle()
    assert e.replies[request].ending is Ending.ACKED
    a.write_large(b"down", LARGE[::-1])
    cluster.settle()
    cluster.pass_ms(5 * SETTINGS.pull_grace_ms)
    for node in nodes.values():
        assert (shown_value(node.store, b"up"), shown_value(node.store, b"down")) == (
            LARGE,
            LARGE[::-1],
        )
    assert staged_in(nodes["b"].store) == staged_in(nodes["d"].store) == []


def test_forward_keeps_its_term_and_deadline_and_gets_its_own_number() -> None:
    a = transit_member_for_y()
    own = a.write(put(b"own"))
    forward(a, own, put(b"k"))
    first, second = a.sent_to("z", Forward)
    assert second.request != first.request
    assert (second.term, second.deadline_ns, second.hops) == (1, a.now().mono_ns + 1_000 * MS, 0)
    a.receive("y", ForwardOutcome(second.request, NO_LEADER))  # not from the node that got it
    a.receive("z", ForwardOutcome(second.request, acked(5)))
    assert a.sent_to("y", ForwardOutcome) == [ForwardOutcome(own, acked(5))]
    assert own not in a.replies
    assert len(a.machine.transit) == 0


def test_transit_member_passes_a_refusal_back_and_never_sends_a_write_again() -> None:
    a = transit_member_for_y()
    forward(a, 1, put(b"k"))
    a.receive("z", ForwardOutcome(a.sent_to("z", Forward)[0].request, NO_LEADER))
    a.receive("z", digest_of(leader="z"))
    assert codes(a) == {1: "no_leader"}
    assert len(a.sent_to("z", Forward)) == 1


def test_transit_member_refuses_what_could_circle_is_late_or_is_for_another_term() -> None:
    a = transit_member_for_y()
    forward(a, 1, put(b"k"), hops=0)
    forward(a, 2, put(b"k"), term=0)
    a.receive("y", Forward(3, 1, a.now().mono_ns, (put(b"k"),), hops=1))
    a.handle(Stop())
    forward(a, 4, put(b"k"))
    assert codes(a) == {1: "no_leader", 2: "no_leader", 3: "deadline_passed", 4: "no_leader"}
    assert a.sent_to("z", Forward) == []


def test_write_is_unknown_only_at_its_deadline_after_the_link_to_the_leader_closes() -> None:
    a = transit_member_for_y()
    forward(a, 1, put(b"k"))
    forward(a, 2)
    a.disconnect_peer("z")
    a.cluster.pass_ms(999)
    assert codes(a) == {2: "no_leader"}, "a read can be sent again"
    a.cluster.pass_ms(1)
    assert codes(a)[1] == "outcome_unknown"


def test_write_without_a_link_is_unknown_when_a_later_term_is_committed() -> None:
    a = transit_member_for_y()
    forward(a, 1, put(b"k"))
    a.disconnect_peer("z")
    a.connect_peer("x", digest_of(leader="x", term=2))
    assert codes(a) == {}
    a.receive("x", log_entry(0, 1, term=2))
    assert codes(a) == {1: "outcome_unknown"}


def test_read_without_an_answer_is_refused_at_its_deadline() -> None:
    a = transit_member_for_y()
    forward(a, 1)
    a.cluster.pass_ms(1_000)
    assert codes(a) == {1: "no_leader"}


def test_answer_is_not_sent_over_a_new_link() -> None:
    a = transit_member_for_y()
    forward(a, 1, put(b"k"))
    a.disconnect_peer("y")
    a.connect_peer("y", offer("a"))
    a.receive("z", ForwardOutcome(a.sent_to("z", Forward)[0].request, acked(5)))
    assert codes(a) == {}


def test_transit_member_refuses_above_its_limits_and_when_its_link_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transit, "FORWARDS_IN_FLIGHT_MAX", 2)
    monkeypatch.setattr(transit, "LARGE_WRITES_MAX", 1)
    monkeypatch.setattr(transit, "CHUNKS_PER_WRITE_MAX", 3)
    a = transit_member_for_y()
    forward(a, 1, large_put(b"k", LARGE), large_put(b"l", LARGE[::-1]))
    for request in (2, 3):
        forward(a, request, large_put(b"k", LARGE))
    for request in (4, 5):
        forward(a, request, put(b"k"))
    assert codes(a) == {1: "bad_request", 3: "overloaded", 5: "overloaded"}
    a.handle(SendFailed(node_id("z"), a.sent_to("z", Forward)[0]))
    assert codes(a)[4] == "overloaded"


def test_large_write_whose_chunks_come_late_is_refused_and_never_sent() -> None:
    a = transit_member_for_y()
    forward(a, 1, large_put(b"k", b"small"))
    a.cluster.pass_ms(1_000)
    a.receive("y", ChunkPart(a.sent_to("y", ChunkPull)[0].chunk, 0, 5, b"small"))
    assert codes(a) == {1: "deadline_passed"}
    assert a.sent_to("z", Forward) == []
    assert chunks_in(a.store) == []


def test_large_write_is_refused_if_the_route_is_lost_while_its_chunks_arrive() -> None:
    a = transit_member_for_y()
    forward(a, 1, large_put(b"k", b"small"))
    a.disconnect_peer("z")
    a.receive("y", ChunkPart(a.sent_to("y", ChunkPull)[0].chunk, 0, 5, b"small"))
    assert codes(a) == {1: "no_leader"}


def test_transit_member_with_a_full_disk_names_itself() -> None:
    a = transit_member_for_y()
    forward(a, 1, large_put(b"k", b"small"))
    a.is_disk_full = True
    a.receive("y", ChunkPart(a.sent_to("y", ChunkPull)[0].chunk, 0, 5, b"small"))
    assert "the disk of a transit member" in a.sent_to("y", ForwardOutcome)[0].outcome.message


# --- the order of writes


def test_write_does_not_overtake_an_earlier_one_on_a_longer_route() -> None:
    a = Cluster().add("a")
    a.connect_peer("x", offer())
    first = a.write(put(b"k", b"1"))
    a.connect_peer("z", digest_of(leader="z"))
    second = a.write(put(b"k", b"2"))
    assert a.sent_to("z", Forward) == []
    a.receive("x", ForwardOutcome(first, acked(1)))
    assert [sent.request for sent in a.sent_to("z", Forward)] == [second]


def test_transit_member_lets_no_write_overtake_an_earlier_one_on_a_longer_route() -> None:
    a = Cluster().add("a")
    a.connect_peer("x", offer())
    a.connect_peer("y", offer("ax"))
    forward(a, 1, put(b"k"), hops=2)
    a.connect_peer("z", digest_of(leader="z"))
    forward(a, 2, put(b"k"), hops=2)
    assert codes(a) == {2: "no_leader"}


def test_refused_write_is_not_sent_again_behind_a_later_one() -> None:
    a = Cluster().add("a")
    a.connect_peer("x", offer())
    read, first, second = a.write(), a.write(put(b"k", b"1")), a.write(put(b"k", b"2"))
    a.receive("x", ForwardOutcome(read, NO_LEADER))
    a.receive("x", ForwardOutcome(first, NO_LEADER))
    a.receive("x", offer())
    a.receive("x", ForwardOutcome(second, acked(1)))
    assert a.replies[first].code == "no_leader"
    assert [sent.request for sent in a.sent_to("x", Forward)] == [read, first, second, read]


def test_refused_writes_are_sent_again_before_newer_ones() -> None:
    a = Cluster().add("a")
    a.connect_peer("x", offer())
    first, second = a.write(put(b"1")), a.write(put(b"2"))
    a.receive("x", ForwardOutcome(first, NO_LEADER))
    third = a.write(put(b"3"))
    a.receive("x", ForwardOutcome(second, NO_LEADER))
    a.receive("x", offer())
    assert [sent.request for sent in a.sent_to("x", Forward)[2:]] == [first, second, third]
