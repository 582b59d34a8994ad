"""Forwarding: a follower sends the writes of its clients to the leader."""

import pytest

from kvp2p.core.data.messages import Digest, Forward, ForwardOutcome
from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.data.system_rows import VOTERS_KEY
from kvp2p.core.ids import DiskId
from kvp2p.core.limits import LEADERLESS_MS_MAX
from kvp2p.core.member.events import SendFailed, Stop, Write
from kvp2p.core.member.writes import forwarder
from kvp2p.core.state.apply import mark_restored
from tests.core.harness import (
    MS,
    Cluster,
    Node,
    acked,
    digest_of,
    follower,
    log_entry,
    new_store,
    node_id,
    put,
    put_voters,
    write,
)
from tests.core.plays import started


def test_refusal_of_the_leader_is_passed_on_at_once() -> None:
    a = follower()
    request = a.write(put(b"k"))
    a.receive("z", ForwardOutcome(request, Outcome(Ending.REFUSED, "precondition_failed")))
    assert a.replies[request].code == "precondition_failed"


@pytest.mark.parametrize("what_passes", ["deadline", "term"])
def test_forward_whose_link_closes_is_unknown_only_when_it_can_no_longer_enter_a_tail(
    what_passes: str,
) -> None:
    a = follower()
    a.connect_peer("y", digest_of())
    request = a.write(put(b"k"))
    a.receive("y", ForwardOutcome(request, acked(1)))
    a.disconnect_peer("z")
    a.receive("y", told_by("y", 2))
    a.receive("y", log_entry(0, 1))
    a.cluster.pass_ms(4_999)
    assert request not in a.replies
    if what_passes == "deadline":
        a.cluster.pass_ms(1)
    else:
        a.receive("y", log_entry(a.position, 2, term=2))
    assert a.replies[request].ending == Ending.UNKNOWN
    assert a.sent_to("y", Forward) == []


def test_read_is_sent_again_when_its_link_closes_and_is_never_unknown() -> None:
    a = follower()
    request = a.write()
    a.connect_peer("y", told_by("y", 2))
    a.disconnect_peer("z")
    assert [forward.request for forward in a.sent_to("y", Forward)] == [request]
    a.cluster.pass_ms(5_000)
    assert a.replies[request].ending is Ending.REFUSED


def test_outcome_of_a_forward_is_unknown_after_its_deadline() -> None:
    a = follower()
    request = a.write(put(b"k"), deadline_ms=100)
    answered = a.write(put(b"l"), deadline_ms=100)
    later = a.write(put(b"l"), deadline_ms=200)
    a.receive("z", ForwardOutcome(answered, Outcome(Ending.REFUSED, "overloaded")))
    a.cluster.pass_ms(100)
    assert a.replies[request].ending == Ending.UNKNOWN
    assert later not in a.replies
    a.receive("z", ForwardOutcome(request, acked(1)))
    a.cluster.pass_ms(100)
    assert a.replies[later].ending == Ending.UNKNOWN
    assert len(a.sent_to("z", Forward)) == 3, "the write is not sent again"


def test_answered_forwards_cause_no_timers_at_their_deadlines() -> None:
    a = follower()
    answered = [a.write(put(b"k"), deadline_ms=100 + n) for n in range(50)]
    last = a.write(put(b"k"), deadline_ms=300)
    for request in answered[1:]:
        a.receive("z", ForwardOutcome(request, Outcome(Ending.REFUSED, "overloaded")))
    a.cluster.pass_ms(100)
    assert a.replies[answered[0]].ending == Ending.UNKNOWN
    before = a.machine.shared._next_token
    a.cluster.pass_ms(150)
    assert a.machine.shared._next_token - before < 10, "one timer covers all 49 forwards"
    a.cluster.pass_ms(50)
    assert a.replies[last].ending == Ending.UNKNOWN


def test_forward_for_a_full_link_is_refused() -> None:
    a = follower()
    request = a.write(put(b"k"))
    (forward,) = a.sent_to("z", Forward)
    a.handle(SendFailed(node_id("z"), forward))
    assert a.replies[request].code == "overloaded"
    a.handle(SendFailed(node_id("z"), forward))


def test_number_of_forwards_in_flight_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "FORWARDS_IN_FLIGHT_MAX", 1)
    a = follower()
    a.write(put(b"k"))
    assert a.replies[a.write(put(b"l"))].code == "overloaded"


def test_stopping_node_forwards_no_writes() -> None:
    a = follower()
    a.handle(Stop())
    assert a.replies[a.write(put(b"k"))].code == "no_leader"


def test_write_past_its_deadline_is_refused_and_not_forwarded() -> None:
    a = follower()
    for request, left_ns in ((77, 0), (78, -5 * MS)):
        a.handle(Write(request, (put(b"k"),), a.cluster.mono_ns + left_ns))
        assert (a.replies[request].ending, a.replies[request].code) == (
            Ending.REFUSED,
            "deadline_passed",
        )
    assert a.sent_to("z", Forward) == []
    a.handle(Write(80, (put(b"k"),), a.cluster.mono_ns + 1))
    assert [forward.deadline_ns for forward in a.sent_to("z", Forward)] == [a.cluster.mono_ns + 1]


# --- while the leadership moves


def without_leader(*, serves: bool = False) -> Node:
    """Return the follower a, whose leader z takes no writes at the moment."""
    store = new_store()
    write(store, put_voters("z"))
    a = Cluster().add("a", store=store)
    a.connect_peer("z", told_by("z", 2, serves=serves))
    return a


def told_by(leader: str, term: int = 1, *, serves: bool = True) -> Digest:
    return digest_of(leader=leader, term=term, serves=serves)


def no_leader(request: int) -> ForwardOutcome:
    return ForwardOutcome(request, Outcome(Ending.REFUSED, "no_leader", "it hands over"))


def test_writes_wait_until_a_leader_takes_writes_and_keep_their_order() -> None:
    a = without_leader()
    requests = [a.write(put(b"%d" % number)) for number in range(3)]
    assert a.sent_to("z", Forward) == []
    a.connect_peer("y", told_by("y", 3))
    assert [forward.request for forward in a.sent_to("y", Forward)] == requests


def test_write_is_sent_again_only_after_a_refusal_without_effect() -> None:
    a = without_leader(serves=True)
    refused, lost, full = (a.write(put(b"%d" % number)) for number in range(3))
    a.receive("z", no_leader(refused))
    a.receive("z", ForwardOutcome(full, Outcome(Ending.REFUSED, "disk_full")))
    assert a.replies[full].code == "disk_full"
    a.disconnect_peer("z")
    a.connect_peer("y", told_by("y", 3))
    assert lost not in a.replies
    assert [forward.request for forward in a.sent_to("y", Forward)] == [refused]
    a.receive("y", ForwardOutcome(refused, Outcome(Ending.REFUSED, "overloaded")))
    assert a.replies[refused].code == "overloaded"


def test_refused_write_waits_for_a_newer_digest_of_the_same_node() -> None:
    """Otherwise it would go back and forth while the leader hands over."""
    a = without_leader(serves=True)
    request = a.write(put(b"k"))
    a.receive("z", no_leader(request))
    assert len(a.sent_to("z", Forward)) == 1
    a.receive("z", told_by("z", 2))
    a.receive("z", told_by("z", 3))
    a.receive("z", no_leader(request))
    assert [forward.term for forward in a.sent_to("z", Forward)] == [2, 2, 3]


def test_write_that_waits_for_a_leader_is_refused_at_its_deadline() -> None:
    a = without_leader()
    request = a.write(put(b"k"), deadline_ms=500)
    a.cluster.pass_ms(499)
    assert request not in a.replies
    a.cluster.pass_ms(2)
    assert (a.replies[request].ending, a.replies[request].code) == (Ending.REFUSED, "no_leader")
    assert "in time" in a.replies[request].message


def test_stopping_node_refuses_the_writes_that_wait_for_a_leader() -> None:
    a = without_leader()
    request = a.write(put(b"k"))
    a.handle(Stop())
    assert "stopping" in a.replies[request].message


def test_writes_are_refused_at_once_when_most_voters_are_unreachable() -> None:
    cluster, (a, b, c) = started()
    cluster.crash(a)
    waiting = b.write(put(b"k"))
    assert waiting not in b.replies
    cluster.crash(c)
    outcome = b.replies[b.write(put(b"k"))]
    assert outcome.message.startswith("there is no leader, because this node cannot reach a and c")


def test_refused_write_names_voters_that_cannot_vote_after_a_restore() -> None:
    cluster, (a, b, c) = started()
    for node in (a, b, c):
        cluster.crash(node)
        with node.store.write() as txn:
            mark_restored(txn, DiskId(f"{node.name}'s disk".encode()))
    cluster.restart(a)
    cluster.restart(b)
    outcome = b.replies[b.write(put(b"k"))]
    assert outcome.message.startswith(
        "there is no leader, because this node cannot reach c, and a and b cannot vote after a "
        "restore"
    )


def test_refused_write_says_that_the_list_of_voters_is_invalid() -> None:
    a = Cluster().add("a", leads=True)
    a.write(put(VOTERS_KEY, b"no voters"))
    a.start()
    a.cluster.pass_ms(1_000)
    assert "because the list of voters is invalid" in a.replies[a.write(put(b"k"))].message


def test_writes_are_refused_at_once_when_no_node_leads_for_long() -> None:
    cluster, (a, b, c) = started()
    cluster.crash(a)
    cluster.crash(c)
    b.connect_peer("c", digest_of())
    cluster.pass_ms(LEADERLESS_MS_MAX + 3_000)
    assert "no node has led for" in b.replies[b.write(put(b"k"))].message


def test_write_is_refused_at_once_without_data_or_without_a_link_to_the_only_voter() -> None:
    a, b = without_leader(), Cluster().add("b", bootstrapped=False)
    a.disconnect_peer("z")
    assert "is not reachable" in a.replies[a.write(put(b"k"))].message
    assert "no leader is known" in b.replies[b.write(put(b"k"))].message
