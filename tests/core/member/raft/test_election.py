"""Elections: who votes for whom, and when a voter starts an election [I2]."""

import pytest

from kvp2p.core.data.messages import Ack, Heartbeat, Pull, RequestVote, TimeoutNow, Vote
from kvp2p.core.data.operations import Delete, Ending, Put
from kvp2p.core.ids import FIRST_DISK, SYSTEM_NAMESPACE, DiskId
from kvp2p.core.limits import TERM_MAX
from kvp2p.core.member.shared_state import Timer
from kvp2p.core.state.apply import mark_restored
from kvp2p.core.state.batches import AppendBatch
from tests.core.harness import (
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    apply,
    chunked_row,
    digest_of,
    entry_with,
    log_entry,
    put,
    value_row,
    version,
)
from tests.core.plays import append, fill_disk, mend, outcome_of, played_voter, started, stored


def votes(node: Node, name: str) -> list[tuple[int, bool]]:
    return [(vote.term, vote.is_pre_vote) for vote in node.sent_to(name, Vote)]


def asked(node: Node) -> list[int]:
    """Return the terms in which a node has asked a for a real vote."""
    return [request.term for request in node.sent_to("a", RequestVote) if not request.is_pre_vote]


@pytest.mark.parametrize("seed", range(5))
def test_another_voter_leads_soon_after_the_leader_is_lost(seed: int) -> None:
    cluster = Cluster(seed)
    a, b, c, d = cluster.add_voters("abc", "d")
    cluster.crash(a)
    request = d.write(put(b"k"))
    cluster.pass_ms(2_600)
    assert cluster.leader() in (b, c)
    assert d.replies[request].ending is Ending.ACKED


def test_minority_elects_no_leader_and_raises_no_term() -> None:
    cluster, (a, b, c, _) = started("abc", "d")
    term = b.term
    cluster.crash(a)
    cluster.crash(c)
    cluster.pass_ms(10_000)
    assert (b.role, b.term) == ("pre_candidate", term)


def test_restarted_leader_is_replaced_at_once() -> None:
    cluster, (a, *_) = started()
    cluster.crash(a)
    cluster.restart(a)
    cluster.pass_ms(700)
    assert cluster.leader() is not None


def test_leader_that_most_voters_hear_is_not_replaced() -> None:
    cluster, (a, _, c) = started()
    term = a.term
    cluster.cut("a", "c")
    cluster.pass_ms(10_000)
    assert (cluster.leader(), c.role) == (a, "pre_candidate")
    mend(cluster, 1_000)
    assert (cluster.leader(), c.role, c.term) == (a, "follower", term)


def test_leader_without_a_majority_takes_no_writes_until_it_is_back() -> None:
    cluster, (a, b, c) = started()
    term = a.term
    cluster.crash(b)
    cluster.crash(c)
    cluster.pass_ms(1_300)
    assert outcome_of(a, put(b"k")).code == "no_leader"
    cluster.restart(b)
    assert (cluster.elect(), a.term) == (a, term)


@pytest.mark.parametrize("what", ["process", "disk"])
def test_leader_that_stands_still_is_replaced_and_steps_down(what: str) -> None:
    cluster, (a, b, c) = started()
    if what == "disk":
        a.hold_disk()
        a.write(put(b"k"))
    else:
        a.pause()
    cluster.pass_ms(5_000)
    assert cluster.leader() in (b, c)
    a.go_on()
    a.release_disk()
    cluster.pass_ms(1_000)
    assert a.role == "follower"
    cluster.assert_equal()


def test_voter_grants_no_pre_vote_while_it_hears_a_healthy_leader() -> None:
    b = played_voter()
    b.receive("a", Heartbeat(2, 1, b.position, is_healthy=True))
    for wait_ms in (0, 1_100, 200):
        assert votes(b, "c") == []
        b.cluster.pass_ms(wait_ms)
        b.receive("a", Heartbeat(2, 2, b.position, is_healthy=False))
        b.receive("c", RequestVote(3, b.position, is_pre_vote=True))
    assert (votes(b, "c"), b.term) == ([(3, True)], 2)


def test_voter_votes_once_in_a_term_also_after_a_restart() -> None:
    b = played_voter()
    b.receive("a", RequestVote(2, b.position, is_pre_vote=False))
    b.receive("c", RequestVote(2, b.position, is_pre_vote=False))
    assert (votes(b, "a"), votes(b, "c")) == ([(2, False)], [])
    b.start()
    for name in "ca":
        b.connect_peer(name, digest_of(b.position))
        b.receive(name, RequestVote(2, b.position, is_pre_vote=False))
    assert (votes(b, "a"), votes(b, "c")) == ([(2, False)], [])


@pytest.mark.parametrize("is_pre_vote", [True, False])
def test_voter_votes_only_for_a_log_with_all_that_is_on_its_way_to_its_disk(
    is_pre_vote: bool,
) -> None:
    b = played_voter()
    entry = log_entry(b.position, 1, term=2)
    b.hold_disk()
    b.receive("a", append(entry))
    b.receive("c", RequestVote(3, b.position, is_pre_vote))
    b.cluster.pass_ms(1_300)
    b.receive("c", RequestVote(4, b.position, is_pre_vote))
    b.receive("c", RequestVote(5, entry.position, is_pre_vote))
    b.release_disk()
    assert votes(b, "c") == [(5, is_pre_vote)]


@pytest.mark.parametrize("meanwhile", ["nothing", "full disk", "later term", "new link"])
def test_vote_is_sent_only_when_it_is_durable_and_still_of_use(meanwhile: str) -> None:
    b = played_voter()
    b.hold_disk()
    b.receive("a", RequestVote(2, b.position, is_pre_vote=False))
    assert votes(b, "a") == []
    if meanwhile == "full disk":
        while b.disk:
            b.fail()
    elif meanwhile == "later term":
        b.receive("c", digest_of(b.position, term=3))
    elif meanwhile == "new link":
        b.disconnect_peer("a")
        b.connect_peer("a")
    b.release_disk()
    assert votes(b, "a") == ([(2, False)] if meanwhile == "nothing" else [])


@pytest.mark.parametrize("has_lost", [False, True])
def test_candidate_asks_for_votes_only_when_its_own_vote_is_durable(has_lost: bool) -> None:
    b = played_voter()
    b.hold_disk()
    b.receive("a", TimeoutNow(1))
    assert (b.role, asked(b)) == ("candidate", [])
    if has_lost:
        b.receive("c", Heartbeat(2, 1, b.position, is_healthy=True))
    b.release_disk()
    assert asked(b) == ([] if has_lost else [2])


def test_votes_of_another_disk_term_or_kind_do_not_count() -> None:
    b = played_voter()
    b.receive("a", TimeoutNow(0))
    assert b.role == "follower"
    b.receive("a", TimeoutNow(1))
    b.receive("a", Vote(2, DiskId(b"new disk"), is_pre_vote=False))
    b.receive("a", Vote(1, FIRST_DISK, is_pre_vote=False))
    b.receive("a", Vote(3, FIRST_DISK, is_pre_vote=True))
    assert b.role == "candidate"
    b.receive("a", Vote(2, FIRST_DISK, is_pre_vote=False))
    assert b.role == "leader"


def test_candidate_without_votes_asks_again_but_raises_no_term() -> None:
    b = played_voter()
    b.receive("a", TimeoutNow(1))
    b.cluster.pass_ms(10_000)
    assert (b.role, asked(b)) == ("pre_candidate", [2])


@pytest.mark.parametrize("seed", range(8))
def test_after_a_split_vote_the_candidate_with_the_greater_id_goes_first(seed: int) -> None:
    cluster = Cluster(seed)
    a, b, c = cluster.add_voters("abc")
    cluster.pass_ms(300)
    term = a.term
    for node in (b, c):
        node.receive("a", TimeoutNow(term))
    cluster.crash(a)
    assert [b.role, c.role] == ["candidate"] * 2
    assert (cluster.elect(), c.term) == (c, term + 2)


def test_candidate_does_not_wait_long_for_a_better_rival_that_is_lost() -> None:
    cluster, (a, b, c) = started()
    cluster.crash(b)
    cluster.lost = (Ack,)
    a.write(put(b"without this entry, b cannot win"))
    cluster.settle()
    a.machine.election.resign("a test")
    term, cluster.lost, a.machine.election._failures = a.term, (), 2
    a.receive("c", TimeoutNow(term))
    c.receive("a", TimeoutNow(term))
    cluster.settle()
    cluster.crash(c)
    cluster.restart(b)
    cluster.pass_ms(5_500)
    assert cluster.leader() is a


def test_new_leader_counts_no_voter_as_able_whose_disk_stands_still() -> None:
    cluster, (a, b, c) = started()
    c.hold_disk()
    b.receive("a", TimeoutNow(a.term))
    cluster.pass_ms(300)
    leader = b.machine.election.leader
    assert leader is not None
    assert leader.quorum.able_voters() == {node.machine.shared.voter_id for node in (a, b)}


def test_voter_that_lacks_a_committed_write_is_not_elected() -> None:
    cluster, (a, b, c) = started()
    cluster.crash(b)
    a.commit(stored(b"k"))
    cluster.lost = (Pull,)
    cluster.crash(a)
    cluster.restart(b)
    cluster.pass_ms(4_000)
    assert (b.role, c.role) == ("follower", "leader")


@pytest.mark.long
@pytest.mark.parametrize("fault", ["clock", "disk"])
@pytest.mark.parametrize("seed", range(3))
def test_voter_with_a_wrong_clock_or_a_full_disk_lets_others_go_first(
    fault: str, seed: int
) -> None:
    cluster = Cluster(seed)
    a, b, *_ = cluster.add_voters("abc", "d")
    if fault == "clock":
        b.wall_offset_ms = 3_600_000
    else:
        fill_disk(b)
    cluster.pass_ms(2_500)
    cluster.crash(a)
    assert cluster.elect().name == "c"


def test_voter_leads_if_all_disks_are_full_and_keeps_the_leadership() -> None:
    cluster, (a, b, c) = started()
    a.commit(Put(SPACE, b"k", b"v"))
    fill_disk(b)
    fill_disk(c)
    cluster.crash(a)
    leader = cluster.elect()
    cluster.pass_ms(10_000)
    assert cluster.leader() is leader
    leader.commit(Delete(SPACE, b"k"))


@pytest.mark.parametrize("lacks", ["log", "chunks"])
def test_voter_with_uncovered_or_pending_rows_votes_but_neither_acks_nor_stands(lacks: str) -> None:
    b = played_voter()
    row = value_row(9, term=2) if lacks == "log" else chunked_row(1, bytes(250), term=2)
    before = b.position
    b.receive("c", entry_with(before, 1, key=b"k", row=row, term=2, namespace=SYSTEM_NAMESPACE))
    entry = log_entry(1, 2, term=2)
    b.receive("a", append(entry))
    assert b.sent_to("a", Ack)[-1].position < version(1, 2)
    b.cluster.pass_ms(5_000)
    b.receive("c", RequestVote(3, entry.position, is_pre_vote=False))
    assert (b.role, votes(b, "c")) == ("follower", [(3, False)])


def test_restored_voter_counts_only_when_the_leader_has_added_its_new_disk() -> None:
    cluster, (a, b, c) = started()
    cluster.crash(b)
    cluster.crash(c)
    with b.store.write() as txn:
        mark_restored(txn, DiskId(b"new disk"))
    cluster.restart(b)
    request = a.write(put(b"k"))
    cluster.pass_ms(3_000)
    assert (cluster.leader(), request in a.replies) == (None, False)
    cluster.restart(c)
    cluster.pass_ms(5_000)
    cluster.crash(c)
    cluster.elect().commit(put(b"l"))


def test_node_whose_disk_has_forgotten_that_it_led_gives_up_its_voter_id() -> None:
    b = played_voter()
    b.receive("a", digest_of(b.position, leader="b", term=5, serves=False))
    assert ("old_disk" in b.notices, b.machine.shared.is_voter, b.term) == (True, False, 5)
    b.start()
    assert not b.machine.shared.is_voter


@pytest.mark.parametrize("is_forced", [False, True])
def test_new_disk_id_is_stored_when_the_disk_has_room_again(is_forced: bool) -> None:
    b = played_voter()
    b.hold_disk()
    b.receive("a", digest_of(b.position, leader="b", term=5, serves=False))
    b.fail()
    b.release_disk()
    if is_forced:
        b.hold_disk()
        b.force_leader()
    b.cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    b.release_disk()
    b.start()
    assert b.machine.shared.is_voter == is_forced


def test_node_adopts_the_term_of_its_log_at_a_start() -> None:
    b = played_voter()
    apply(b.store, AppendBatch((log_entry(b.position, 1, term=7),), may_use_reserve=False))
    b.start()
    assert (b.term, b.machine.shared.voted_for) == (7, None)


def test_no_node_stands_after_the_last_term() -> None:
    b = played_voter()
    b.receive("a", TimeoutNow(TERM_MAX))
    b.cluster.pass_ms(5_000)
    assert (b.role, b.term) == ("follower", TERM_MAX)


# --- the only voter


def test_only_node_leads_at_once_and_sends_no_heartbeats_until_a_peer_connects() -> None:
    a = Cluster().add("a", leads=True)
    assert a.machine.election.serves
    a.cluster.pass_ms(1_000)
    assert not a.machine.shared.has_timer(Timer.HEARTBEAT)
    a.connect_peer("b")
    assert a.machine.shared.has_timer(Timer.HEARTBEAT)


@pytest.mark.parametrize("is_answered", [True, False])
def test_only_voter_waits_for_a_peer_with_data_or_for_first_contact_ms(is_answered: bool) -> None:
    a = Cluster().add("a", leads=True, knows="bc")
    a.connect_peer("c", digest_of(bootstrapped=False))
    a.cluster.pass_ms(SETTINGS.first_contact_ms - 1)
    request = a.write(put(b"k"))
    assert a.role == "follower"
    if is_answered:
        a.connect_peer("b", digest_of())
    else:
        a.cluster.pass_ms(1)
    assert a.replies[request].ending is Ending.ACKED


def test_versions_rise_after_a_restart_with_a_clock_that_was_set_back() -> None:
    a = Cluster().add("a", leads=True)
    first = a.commit(put(b"k"))
    a.wall_offset_ms = -3_600_000
    a.start()
    second = a.commit(put(b"k"))
    assert (second[:4] > first[:4], second[4:] > first[4:]) == (True, True)


def test_only_voter_leads_when_its_disk_has_room_for_the_first_entry() -> None:
    a = Cluster().add("a", leads=True)
    a.hold_disk()
    a.start()
    while not isinstance(a.disk[0].batch, AppendBatch):
        a.finish()
    a.fail()
    assert a.role == "follower"
    a.release_disk()
    assert a.cluster.elect() is a
