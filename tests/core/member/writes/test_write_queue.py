"""The leader's writes: groups, limits, deadlines and outcomes [I9, I10]."""

import pytest
from msgspec import structs

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Ack, Append, Forward, ForwardOutcome, Heartbeat
from kvp2p.core.data.operations import Acknowledge, Condition, Delete, Ending, Put
from kvp2p.core.data.system_rows import ClusterSettings
from kvp2p.core.ids import FIRST_DISK, SYSTEM_NAMESPACE, first_stamp_at
from kvp2p.core.limits import OPS_PER_WRITE_MAX, WRITE_BYTES_MAX
from kvp2p.core.member.events import Stop
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.member.writes import write_queue
from tests.core.harness import (
    MS,
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    digest_of,
    fix_voters,
    put,
    shown_value,
)
from tests.core.plays import (
    configure,
    ending_of,
    outcome_of,
    played_leader,
    played_voter,
    started,
    stored,
    tail_of,
    win,
)

ABSENT = structs.replace(put(b"k"), condition=Condition.ABSENT)


def alone() -> Node:
    a = Cluster().add("a", leads=True)
    a.make_space()
    return a


def forward(leader: Node, *operations: Put, term: int = 0) -> Forward:
    return Forward(1, term or leader.term, leader.cluster.mono_ns + 5_000 * MS, operations)


def test_writes_that_arrive_during_a_sync_share_limited_groups(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(write_queue, "GROUP_OPS_MAX", 3)
    a = alone()
    a.connect_peer("z", digest_of(a.position))
    a.hold_disk()
    requests = [a.write(stored(b"%d" % number)) for number in range(6)]
    assert (a.sent_to("z", LogEntry), tail_of(a)) == ([], [])
    a.release_disk()
    assert [len(entry.rows) for entry in a.sent_to("z", LogEntry)] == [1, 3, 2]
    assert {a.replies[request].ending for request in requests} == {Ending.ACKED}


def test_refusal_waits_for_the_tail_that_it_rests_on_and_for_a_new_round() -> None:
    b = played_leader()
    b.write(put(b"k"))
    sent = b.sent_to("a", Append)[-1]
    request = b.write(ABSENT)
    b.receive("a", Ack(b.term, FIRST_DISK, sent.entry.after, b.sent_to("a", Heartbeat)[-1].round))
    assert request not in b.replies, "the row is not committed"
    later = b.write(ABSENT)
    b.receive("a", Ack(b.term, FIRST_DISK, sent.entry.position, sent.round))
    assert (b.replies[request].code, later in b.replies) == ("precondition_failed", False)
    b.ack("a")
    assert (b.replies[later].code, b.position) == ("precondition_failed", sent.entry.position)


@pytest.mark.parametrize("waits_for", ["disk", "judge"])
def test_write_enters_the_log_only_before_its_deadline(waits_for: str) -> None:
    a = alone()
    a.is_disk_held, a.is_judge_held = waits_for == "disk", waits_for == "judge"
    requests = [a.write(stored(b"%d" % ms), deadline_ms=ms) for ms in (20, 900, 10, 800)]
    a.cluster.mono_ns += 20 * MS
    a.is_judge_held = False
    if a.groups:
        a.judge()
    a.release_disk()
    first = "" if waits_for == "disk" else "deadline_passed"
    assert [a.replies[request].code for request in requests] == [first, "", "deadline_passed", ""]
    assert shown_value(a.store, b"10") is None


def test_write_without_a_majority_is_unknown_only_after_its_deadline() -> None:
    b = played_leader()
    request, refusal = b.write(put(b"k"), deadline_ms=3_000), b.write(ABSENT, deadline_ms=3_000)
    later = b.write(put(b"l"))
    b.cluster.pass_ms(2_999)
    assert not b.replies
    b.cluster.pass_ms(300)
    assert [ending_of(b, request) for request in (request, refusal, later)] == [
        Ending.UNKNOWN,
        Ending.REFUSED,
        None,
    ]


def test_deposed_leader_acknowledges_what_is_committed_and_refuses_what_is_not_judged() -> None:
    b = played_leader()
    b.hold_disk()
    committed = b.write(put(b"k"))
    b.finish()
    for_all = b.write(put(b"l"), acknowledge=Acknowledge.ALL)
    b.finish()
    b.ack("a")
    in_tail, queued = b.write(put(b"m")), b.write(put(b"n"))
    b.receive("c", digest_of(term=9))
    b.release_disk()
    endings = [ending_of(b, request) for request in (committed, for_all, in_tail, queued)]
    assert endings == [Ending.ACKED, Ending.UNKNOWN, Ending.UNKNOWN, Ending.REFUSED]
    assert not b.replies[committed].visible


@pytest.mark.parametrize("leads_again", [True, False])
def test_group_that_was_judged_for_an_earlier_term_is_dropped(leads_again: bool) -> None:
    b = played_leader()
    b.is_judge_held = True
    request = b.write(put(b"k"))
    b.receive("c", digest_of(term=9))
    if leads_again:
        win(b)
        b.ack("a")
    b.judge()
    assert (b.replies[request].code, tail_of(b)) == ("no_leader", [])


def test_group_is_judged_again_when_the_voters_have_changed_meanwhile() -> None:
    cluster, (a, *_) = started("abc", "d")
    a.commit(fix_voters("abd")[0])
    a.is_judge_held = True
    request = a.write(stored(b"k"))
    cluster.pass_ms(1_000)
    a.is_judge_held = False
    a.judge()
    cluster.settle()
    assert (a.voters, a.replies[request].version) == (["abd"], a.position)


@pytest.mark.parametrize("chosen_by", ["write", "forward", "settings"])
def test_write_that_needs_all_voters_waits_for_the_last_one(chosen_by: str) -> None:
    cluster, (a, b, c) = started()
    if chosen_by == "settings":
        configure(a, ClusterSettings(acknowledge=Acknowledge.ALL))
    c.hold_disk()
    writer = b if chosen_by == "forward" else a
    acknowledge = Acknowledge.DEFAULT if chosen_by == "settings" else Acknowledge.ALL
    request = writer.write(stored(b"k"), acknowledge=acknowledge)
    fast = a.write(stored(b"l"), acknowledge=Acknowledge.MAJORITY)
    assert outcome_of(a).ending is Ending.ACKED
    assert (request in writer.replies, fast in a.replies) == (False, True)
    c.release_disk()
    cluster.settle()
    assert writer.replies[request].ending is Ending.ACKED


def test_write_that_needs_all_voters_is_refused_while_one_is_missing() -> None:
    cluster, (a, _, c) = started()
    configure(a, ClusterSettings(acknowledge=Acknowledge.ALL))
    cluster.crash(c)
    assert outcome_of(a, stored(b"k")).code == "unavailable"
    request = a.write(fix_voters("abc")[0], acknowledge=Acknowledge.MAJORITY)
    cluster.settle()
    assert a.replies[request].ending is Ending.ACKED, "the setting can still be changed"


def test_tail_and_queue_of_a_leader_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_queue, "TAIL_ENTRIES_MAX", 2)
    monkeypatch.setattr(write_queue, "WRITE_QUEUE_MAX", 4)
    b = played_leader()
    requests = [
        b.write(put(b"%d" % number), deadline_ms=ms)
        for number, ms in enumerate((900, 900, 100, 900, 900))
    ]
    assert len(tail_of(b)) == 2
    b.cluster.pass_ms(400)
    b.ack("a")
    b.ack("a")
    assert [b.replies[request].code for request in requests] == [
        "",
        "",
        "deadline_passed",
        "",
        "overloaded",
    ]


def test_only_voter_with_a_full_disk_refuses_the_puts_of_a_group_and_applies_its_deletes() -> None:
    a = alone()
    a.hold_disk()
    a.write(stored(b"k"))
    requests = [a.write(stored(b"l")), a.write(Delete(SPACE, b"k"))]
    a.finish()
    a.is_disk_full = True
    a.release_disk()
    assert [a.replies[request].code for request in requests] == ["disk_full", ""]
    a.is_disk_full = False
    a.commit(stored(b"l"))


def test_delete_is_refused_when_even_the_reserve_is_used_up() -> None:
    a = alone()
    a.commit(stored(b"k"))
    a.hold_disk()
    request = a.write(Delete(SPACE, b"k"))
    a.fail()
    a.fail()
    assert "could not store the write" in a.replies[request].message


def test_only_voter_with_a_full_disk_purges_at_once_and_takes_puts_when_it_has_room() -> None:
    a = Cluster().add("a", leads=True, settings=ReplicaSettings(purge_after_ms=500))
    a.commit(Delete(SYSTEM_NAMESPACE, b"k"))
    a.is_disk_full = True
    a.cluster.pass_ms(SETTINGS.purge_interval_ms)
    assert a.machine.shared.store.garbage.tombstones == 0
    a.is_disk_full = False
    a.commit(put(b"k"))


def test_closed_link_drops_its_queued_writes_and_a_new_link_gets_no_old_answers() -> None:
    a = alone()
    a.connect_peer("z", digest_of(a.position))
    a.hold_disk()
    for key in (b"k", b"l"):
        a.receive("z", forward(a, stored(key)))
    a.disconnect_peer("z")
    a.connect_peer("z", digest_of(a.position))
    a.release_disk()
    assert [shown_value(a.store, key) for key in (b"k", b"l")] == [b"value", None]
    assert a.sent_to("z", ForwardOutcome) == []


@pytest.mark.parametrize("leads", [True, False])
def test_forward_is_refused_by_a_follower_and_in_another_term(leads: bool) -> None:
    b = played_leader() if leads else played_voter()
    b.receive("a", forward(b, put(b"k"), term=1))
    assert (b.sent_to("a", ForwardOutcome)[0].outcome.code, tail_of(b)) == ("no_leader", [])


@pytest.mark.parametrize(
    "operations",
    [(put(b"k"),) * (OPS_PER_WRITE_MAX + 1), (put(b"k", bytes(WRITE_BYTES_MAX)),)],
    ids=["count", "size"],
)
def test_oversized_write_is_refused_from_clients_and_peers(operations: tuple[Put, ...]) -> None:
    b = played_leader()
    b.receive("a", forward(b, *operations))
    assert outcome_of(b, *operations) == b.sent_to("a", ForwardOutcome)[0].outcome
    assert outcome_of(b, *operations).code == "bad_request"


def test_stopping_leader_refuses_queued_writes_and_finishes_those_being_stored() -> None:
    a = alone()
    a.hold_disk()
    requests = [a.write(stored(b"k")), a.write(stored(b"l"))]
    a.handle(Stop())
    requests.append(a.write(stored(b"m")))
    a.release_disk()
    assert [a.replies[request].code for request in requests] == ["", "no_leader", "no_leader"]


@pytest.mark.parametrize("stamps_ahead_ms", [0, 86_400_000])
def test_writes_wait_in_the_queue_while_an_old_entry_holds_up_the_tail(
    stamps_ahead_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "kvp2p.core.ids.first_stamp_at", lambda at_ms: first_stamp_at(at_ms + stamps_ahead_ms)
    )
    b = played_leader()
    committed = b.position
    b.write(put(b"k"))
    b.write(put(b"k"))
    for _ in range(6):
        b.cluster.pass_ms(250)
        b.receive("a", Ack(b.term, FIRST_DISK, committed, b.sent_to("a", Heartbeat)[-1].round))
    request = b.write(put(b"l"))
    assert (len(tail_of(b)), request in b.replies) == (2, False)
    b.ack("a")
    b.ack("a")
    assert b.replies[request].ending is Ending.ACKED
