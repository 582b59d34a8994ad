"""Elections: another voter leads soon after the leader is lost, and one at most in a term."""

from __future__ import annotations

import pytest

from kvp2p.core.data.entry import Kind, encode_row
from kvp2p.core.data.messages import Ack, Digest, ElectionState, Frame
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.system_rows import VOTERS_KEY, encode_voters
from kvp2p.core.data.voters import VoterId
from kvp2p.core.transaction.apply import mark_restored
from kvp2p.ids import FIRST_DISK, SYSTEM_NAMESPACE, DiskId
from tests.core.harness import (
    SETTINGS,
    Cluster,
    Node,
    designated,
    digest_of,
    frame_of,
    frame_with,
    node_id,
    put,
    value_at,
    vector,
    version,
)

FAILOVER_MS = 3_500  # the leader is missed after 2.5 s at most


def ms_until_leader(cluster: Cluster, *, limit_ms: int = 10_000) -> int:
    """Let time pass until a node takes writes. Return how long that took."""
    for passed_ms in range(0, limit_ms, 50):
        if cluster.leader() is not None:
            return passed_ms
        cluster.pass_ms(50)
    raise AssertionError("no node leads")


def term_of(node: Node) -> int:
    designation = node.machine.shared.designation
    assert designation is not None
    return designation.term


def wants_vote(name: str, term: int, node: Node) -> Digest:
    """Make the digest of a candidate that asks for votes. It has everything that `node` has."""
    promise = designated(name, term, first_issuer=name)
    return digest_of(
        node.machine.shared.vector,
        designation=node.machine.shared.designation,
        election=ElectionState(promise=promise, asks=True, misses=True),
    )


def has_vote(voter: Node, name: str) -> bool:
    """Return whether a voter has told a candidate that it votes for it."""
    promise = voter.sent_to(name, Digest)[-1].election.promise
    return promise is not None and promise.node == node_id(name)


def voter_without_leader() -> Node:
    """Return the voter b. The test plays the other voters, a and c."""
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    cluster.crash(a)
    cluster.crash(c)
    cluster.pass_ms(5_000)
    return b


# --- the leader is lost


@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_another_voter_leads_soon_after_the_leader_is_lost(names: str) -> None:
    cluster = Cluster()
    a, b, *_ = cluster.add_voters(names)
    request = b.write(put(b"k"))
    cluster.settle()
    assert b.replies[request].ending is Ending.ACKED
    cluster.crash(a)
    assert cluster.leader() is None
    assert ms_until_leader(cluster) < FAILOVER_MS
    request = b.write(put(b"l"))
    cluster.settle()
    assert b.replies[request].ending is Ending.ACKED
    cluster.restart(a)
    cluster.pass_ms(1_000)
    assert (value_at(a.store, b"k"), value_at(a.store, b"l")) == (b"value", b"value")
    cluster.assert_equal()


def test_minority_elects_no_leader() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    cluster.crash(a)
    cluster.crash(c)
    cluster.pass_ms(20_000)
    assert (cluster.leader(), b.role) == (None, "follower")
    cluster.restart(c)
    assert ms_until_leader(cluster) < FAILOVER_MS


def test_restarted_leader_is_replaced_at_once() -> None:
    """Its log has ended with its process, and its digests say so."""
    cluster = Cluster()
    a, *_ = cluster.add_voters()
    before = term_of(a)
    cluster.crash(a)
    cluster.restart(a)
    assert ms_until_leader(cluster) < 500
    assert term_of(a) > before


def test_leader_that_most_voters_hear_is_not_replaced() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    before = term_of(a)
    cluster.cut("a", "b")
    for _ in range(20):
        cluster.pass_ms(500)
        assert cluster.leader() is a
    assert (term_of(a), term_of(b), term_of(c)) == (before,) * 3


def test_leader_that_most_voters_have_lost_takes_no_writes() -> None:
    cluster = Cluster()
    a, *_ = cluster.add_voters()
    cluster.cut("a", "b")
    cluster.cut("a", "c")
    cluster.pass_ms(int(SETTINGS.check_quorum_ms) + 1)
    assert cluster.leader() is None
    assert ms_until_leader(cluster) < FAILOVER_MS
    assert a.role == "leading", "it does not know the new leader yet"
    cluster.link("a", "b")
    assert a.role == "follower"


def test_leader_that_takes_no_writes_votes_at_once() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    cluster.crash(c)
    b.pause()
    cluster.pass_ms(1_000)
    a.connect_peer("c", wants_vote("c", 9, a))
    assert not has_vote(a, "c")
    cluster.pass_ms(300)
    assert a.sent_to("c", Digest)[-1].election.misses
    a.receive("c", wants_vote("c", 9, a))
    assert has_vote(a, "c")


@pytest.mark.parametrize("how", ["paused", "suspended", "disk"])
def test_leader_that_stands_still_is_replaced_and_steps_down(how: str) -> None:
    cluster = Cluster()
    a, b, _ = cluster.add_voters()
    if how == "disk":
        a.hold_disk()
        a.write(put(b"late"))
    else:
        a.pause()
    cluster.pass_ms(5_000)
    if how == "suspended":
        a.slept_ms = 60_000
    assert cluster.leader() is not a
    a.go_on()
    a.release_disk()
    cluster.settle()
    assert a.role == "follower"
    request = a.write(put(b"k"))
    cluster.settle()
    assert a.replies[request].ending is Ending.ACKED
    assert value_at(b.store, b"k") == b"value"


# --- votes


def test_voter_does_not_vote_while_it_hears_the_leader() -> None:
    cluster = Cluster()
    a, b, _ = cluster.add_voters()
    cluster.pass_ms(1_000)
    b.receive("c", wants_vote("c", term_of(a) + 5, b))
    assert not has_vote(b, "c")
    assert b.machine.shared.promise == a.machine.shared.designation


def test_voter_votes_once_in_a_term_also_after_a_restart() -> None:
    b = voter_without_leader()
    b.connect_peer("c", wants_vote("c", 9, b))
    assert has_vote(b, "c")
    b.connect_peer("a", wants_vote("a", 9, b))
    assert not has_vote(b, "a")
    b.start()
    b.cluster.pass_ms(5_000)
    b.connect_peer("a", wants_vote("a", 9, b))
    assert not has_vote(b, "a")
    b.receive("a", wants_vote("a", 10, b))
    assert has_vote(b, "a")


def test_restarted_voter_waits_for_the_leader_before_it_votes() -> None:
    b = voter_without_leader()
    b.start()
    b.connect_peer("c", wants_vote("c", 9, b))
    assert not has_vote(b, "c")
    b.cluster.pass_ms(5_000)
    b.receive("c", wants_vote("c", 9, b))
    assert has_vote(b, "c")


def test_vote_is_durable_before_it_is_sent() -> None:
    b = voter_without_leader()
    b.hold_disk()
    b.connect_peer("c", wants_vote("c", 9, b))
    b.cluster.pass_ms(1_000)
    assert not has_vote(b, "c")
    b.release_disk()
    assert has_vote(b, "c")


def test_vote_that_cannot_be_stored_is_not_given() -> None:
    b = voter_without_leader()
    b.hold_disk()
    b.connect_peer("c", wants_vote("c", 9, b))
    while b.disk:
        b.fail()
    b.release_disk()
    b.cluster.pass_ms(1_000)
    assert not has_vote(b, "c")
    b.receive("c", wants_vote("c", 10, b))
    assert has_vote(b, "c"), "the disk has room again"


def test_vote_that_is_stored_only_with_a_later_batch_counts() -> None:
    """Otherwise the node could vote twice in one term."""
    b = voter_without_leader()
    b.hold_disk()
    b.connect_peer("c", wants_vote("c", 9, b))
    b.connect_peer("a", digest_of(designation=designated("a", 7)))
    b.fail()  # the batch with the vote; the next batch has the designation and the same vote
    b.release_disk()
    b.cluster.pass_ms(5_000)
    assert has_vote(b, "c")
    b.receive("a", wants_vote("a", 9, b))
    assert not has_vote(b, "a")


def test_elected_candidate_catches_up_with_its_voters_before_it_leads() -> None:
    b = voter_without_leader()
    own = b.machine.shared
    misses = ElectionState(misses=True, hears=(b.id,))
    b.connect_peer("c", digest_of(own.vector, designation=own.designation, election=misses))
    b.cluster.pass_ms(500)
    asked = b.sent_to("c", Digest)[-1].election
    assert (asked.asks, b.role) == (True, "hearing")
    more = own.vector.join(vector(x=1))
    vote = ElectionState(promise=asked.promise, misses=True, hears=(b.id,))
    b.receive("c", digest_of(more, designation=own.designation, election=vote))
    assert b.role == "catching_up"
    b.receive("c", frame_of(0, 1))
    assert b.role == "leading"


def test_voter_that_the_others_do_not_hear_asks_for_no_votes() -> None:
    """They could not follow it. So it must not end the term of a leader that they still hear."""
    b = voter_without_leader()
    own = b.machine.shared
    for hears, role in (((), "follower"), ((b.id,), "hearing")):
        misses = ElectionState(misses=True, hears=hears)
        b.connect_peer("c", digest_of(own.vector, designation=own.designation, election=misses))
        b.cluster.pass_ms(500)
        assert b.role == role


def test_voter_that_hears_the_leader_again_does_not_ask_for_votes() -> None:
    b = voter_without_leader()
    own = b.machine.shared
    misses = ElectionState(misses=True, hears=(b.id,))
    more = own.vector.join(vector(x=1))  # b lacks an entry, so it waits before it asks
    b.connect_peer("c", digest_of(more, designation=own.designation, election=misses))
    assert own.has_timer("ask")
    b.connect_peer("a", digest_of(own.vector, designation=own.designation))
    b.cluster.pass_ms(500)
    assert (b.role, own.has_timer("ask")) == ("follower", False)


def test_force_is_refused_when_the_node_votes_for_another_candidate() -> None:
    b = voter_without_leader()
    request = b.force_leader()
    assert request not in b.replies
    b.connect_peer("c", wants_vote("c", 99, b))
    assert has_vote(b, "c")
    assert b.replies[request].code == "unavailable"


def test_voter_asks_on_when_it_learns_of_an_earlier_leader() -> None:
    b = voter_without_leader()
    own = b.machine.shared
    misses = ElectionState(misses=True, hears=(b.id,), promise=designated("a", 90))
    b.connect_peer("c", digest_of(own.vector, designation=own.designation, election=misses))
    b.cluster.pass_ms(500)
    promise = own.promise
    assert promise is not None
    assert (promise.node, promise.term) == (b.id, 91)
    b.receive("c", digest_of(own.vector, designation=designated("a", 90), election=misses))
    assert (b.role, own.promise) == ("hearing", promise)
    assert own.designation == designated("a", 90)


def elected_while_the_voters_change() -> tuple[Node, ElectionState]:
    """Return a node that stores its first entries as the leader, and the vote of c.

    The node does not know yet that d and e have replaced c as voters.
    """
    b = voter_without_leader()
    own = b.machine.shared
    misses = ElectionState(misses=True, hears=(b.id,))
    b.connect_peer("c", digest_of(own.vector, designation=own.designation, election=misses))
    b.cluster.pass_ms(100)
    b.hold_disk()
    row = encode_row(
        Kind.VALUE, encode_voters(map(VoterId, map(node_id, "bde"))), None, 0, version(1, term=90)
    )
    b.receive("c", frame_with(0, 1, key=VOTERS_KEY, row=row, term=90, namespace=SYSTEM_NAMESPACE))
    vote = ElectionState(promise=own.promise, misses=True, hears=(b.id,))
    b.receive("c", digest_of(own.vector, designation=own.designation, election=vote))
    assert b.role == "taking_over"
    return b, vote


def test_elected_candidate_counts_its_votes_again_when_the_voters_have_changed() -> None:
    b, _ = elected_while_the_voters_change()
    b.release_disk()
    assert (b.role, b.voters) == ("hearing", ["bde"])
    b.cluster.pass_ms(5_000)
    assert b.role == "follower", "c is no voter any more"


def test_vote_that_arrives_during_a_takeover_also_shows_what_the_node_must_have() -> None:
    """The takeover fails, because the voters have changed. Then this vote decides."""
    b, vote = elected_while_the_voters_change()
    own = b.machine.shared
    more = own.vector.join(vector(y=1))
    b.connect_peer("d", digest_of(more, designation=own.designation, election=vote))
    b.release_disk()
    b.cluster.pass_ms(int(SETTINGS.heartbeat_ms) + 1)
    assert b.role == "catching_up"
    b.receive("d", frame_of(0, 1, issuer="y"))
    assert b.role == "leading"


def test_vote_that_fails_after_a_later_one_changes_nothing() -> None:
    b = voter_without_leader()
    b.hold_disk()
    b.connect_peer("c", wants_vote("c", 9, b))
    b.receive("c", wants_vote("c", 10, b))
    b.fail()
    b.release_disk()
    assert b.machine.shared.durable_promise == designated("c", 10, first_issuer="c")
    assert has_vote(b, "c")


def test_voter_gives_up_when_it_gets_too_few_votes() -> None:
    b = voter_without_leader()
    own = b.machine.shared
    misses = ElectionState(misses=True, hears=(b.id,))
    b.connect_peer("c", digest_of(own.vector, designation=own.designation, election=misses))
    b.cluster.pass_ms(500)
    assert b.role == "hearing"
    b.cluster.pass_ms(int(SETTINGS.election_timeout_ms))
    assert b.role == "follower"
    b.connect_peer("a", wants_vote("a", 99, b))
    assert has_vote(b, "a"), "it votes for a later term"


def test_one_of_two_voters_that_ask_at_once_leads_in_a_later_term() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    cluster.crash(a)
    b.hold_disk()
    c.hold_disk()
    cluster.pass_ms(3_500)
    promises = [node.machine.shared.promise for node in (b, c)]
    assert [one and one.node for one in promises] == [b.id, c.id]
    b.release_disk()
    c.release_disk()
    assert ms_until_leader(cluster) < FAILOVER_MS
    terms = [one.term for one in promises if one is not None]
    assert term_of(b) == term_of(c) > max(terms)


@pytest.mark.parametrize("fault", ["behind", "full disk", "wrong clock"])
def test_better_candidate_leads(fault: str) -> None:
    """Without a fault, b would lead, because its id is lower."""
    cluster = Cluster()
    a, b, c, _ = cluster.add_voters("abc", "d")
    if fault == "behind":
        for other in "acd":
            cluster.cut("b", other)
        a.write(put(b"k"))
        cluster.settle()
        cluster.lost = (Frame,)
        cluster.link("b", "c")
    elif fault == "full disk":
        b.hold_disk()
        a.write(put(b"k"))
        cluster.settle()
        b.fail()
        b.release_disk()
        cluster.lost = (Frame,)  # b cannot store anything to find out that there is room again
    else:
        b.wall_offset_ms = 86_400_000
    cluster.crash(a)
    ms_until_leader(cluster)
    assert cluster.leader() is c


@pytest.mark.parametrize("how", ["lost", "handover"])
def test_node_with_a_full_disk_leads_if_all_disks_are_full(how: str) -> None:
    """A leader with a full disk still takes deletes, and these make room."""
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    for node in (a, b, c):
        node.hold_disk()
        node.stage(1, b"chunk")
        node.fail()
        node.release_disk()
        assert node.machine.shared.disk_full_reason
    if how == "lost":
        cluster.crash(a)
    else:
        a.move_leader("b")
        cluster.pass_ms(1_000)
    assert ms_until_leader(cluster) < FAILOVER_MS
    leader = cluster.leader()
    assert leader in (b, c)
    cluster.pass_ms(10_000)
    assert cluster.leader() is leader, "it does not pass on the leadership at once"


# --- disks


def test_restored_disk_neither_votes_nor_acks_until_it_has_a_new_voter_id() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    cluster.crash(a)
    cluster.crash(c)
    with c.store.write() as txn:
        mark_restored(txn, DiskId(b"new disk"))
    cluster.restart(c)
    cluster.pass_ms(20_000)
    assert cluster.leader() is None, "b alone is no majority"
    cluster.restart(a)
    assert ms_until_leader(cluster) < FAILOVER_MS
    assert c.sent_to("a", Ack) == c.sent_to("b", Ack) == []
    cluster.pass_ms(3_000)
    assert VoterId(c.id, DiskId(b"new disk")) in b.machine.shared.voters.voter_ids()
    assert c.sent_to("a", Ack) + c.sent_to("b", Ack) != []
    cluster.crash(a)
    assert ms_until_leader(cluster) < FAILOVER_MS, "it votes again"


def test_write_is_refused_with_the_reason_when_most_voters_were_restored() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    for node in (a, c):
        cluster.crash(node)
        with node.store.write() as txn:
            mark_restored(txn, DiskId(b"new disk"))
    for node in (a, c):
        cluster.restart(node)
    cluster.pass_ms(5_000)
    outcome = b.replies[b.write(put(b"k"))]
    assert outcome.code == "no_leader"
    assert "because a and c cannot vote after a restore" in outcome.message


def test_disk_that_was_set_back_loses_its_voter_id() -> None:
    """Its peers remember a promise of this node that the old copy lacks."""
    cluster = Cluster()
    a, b, _ = cluster.add_voters()
    copy = b.store.copy()
    cluster.crash(a)
    ms_until_leader(cluster)
    assert cluster.leader() is b
    cluster.crash(b)
    b.store = copy
    cluster.restart(b)
    assert b.notices.count("old_disk") == 1
    assert b.machine.shared.disk != FIRST_DISK


def test_leader_takes_a_new_term_when_a_voter_has_promised_a_later_one() -> None:
    """The voter voted in an election that came to nothing. It cannot ack older terms."""
    cluster = Cluster()
    a, _, c = cluster.add_voters()
    cluster.crash(c)
    with c.store.write() as txn:
        txn.set_promise(designated("z", 50))
    cluster.restart(c)
    cluster.pass_ms(3_000)
    leader = cluster.leader()
    assert leader is not None
    assert term_of(leader) == term_of(c) > 50
    assert a.machine.shared.promise == c.machine.shared.promise
