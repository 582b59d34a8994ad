"""Acks: a write is acknowledged when enough voters have it on their disks."""

from __future__ import annotations

import pytest

from kvp2p.core.data.messages import Ack, ChunkPart, Digest, ElectionState
from kvp2p.core.data.operations import Acknowledge, Condition, CreateNamespace, Ending
from kvp2p.core.data.system_rows import SETTINGS_KEY, ClusterSettings, encode_settings
from kvp2p.core.machine import leader_writer
from kvp2p.ids import FIRST_DISK, DiskId, Issuer, Stamp
from kvp2p.node.status_document import write_refusal
from tests.core.harness import (
    ACCOUNT,
    MS,
    SPACE,
    Cluster,
    Node,
    designated,
    digest_of,
    fix_voters,
    frame_of,
    issuer_of,
    node_id,
    put,
    value_at,
)


def leader() -> Node:
    """Start the leader a. The test plays the other voters, b and c."""
    a = Cluster().add("a", leads=True, knows="bc")
    for name in "bc":
        a.connect_peer(name, digest_of())
    a.make_space()
    a.write(*fix_voters("abc"))
    for name in "bc":
        follow(a, name)
        a.ack(name)
    return a


def follow(a: Node, name: str, *, disk: DiskId = FIRST_DISK) -> None:
    """Play the digest of a voter that follows a and has all its data."""
    designation = a.machine.shared.designation
    election = ElectionState(disk=disk, promise=designation)
    a.receive(name, digest_of(a.machine.shared.vector, designation=designation, election=election))


def test_write_is_acknowledged_when_most_voters_have_it() -> None:
    a = leader()
    request = a.write(put(b"k"))
    assert (value_at(a.store, b"k"), request in a.replies) == (b"value", False)
    a.ack("b")
    assert a.replies[request].ending is Ending.ACKED


def test_writes_are_acknowledged_in_the_order_of_the_log() -> None:
    a = leader()
    first = a.write(put(b"k"))
    issuer, upto = a.machine.leadership.issued or (Issuer(b""), Stamp(0))
    second = a.write(put(b"l"))
    a.receive("b", Ack(issuer, upto, upto, a.now().uptime_ns))
    assert (first in a.replies, second in a.replies) == (True, False)
    a.ack("c")
    assert a.replies[second].ending is Ending.ACKED


@pytest.mark.parametrize(
    ("acknowledge", "acks"),
    [(Acknowledge.LEADER, 0), (Acknowledge.MAJORITY, 1), (Acknowledge.ALL, 2)],
)
@pytest.mark.parametrize("from_settings", [True, False])
def test_write_or_settings_choose_how_many_voters_must_ack(
    acknowledge: Acknowledge, acks: int, from_settings: bool
) -> None:
    a = leader()
    if from_settings:
        settings = ClusterSettings(tuple(map(node_id, "abc")), acknowledge)
        a.write(put(SETTINGS_KEY, encode_settings(settings)))
        request = a.write(put(b"k"))
    else:
        request = a.write(put(b"k"), acknowledge=acknowledge)
    for name in "bc"[:acks]:
        assert request not in a.replies
        a.ack(name)
    assert a.replies[request].ending is Ending.ACKED


def test_write_that_needs_all_voters_is_refused_while_one_is_missing() -> None:
    cluster = Cluster()
    _, b, c = cluster.add_voters()
    cluster.crash(c)
    majority, everyone = b.write(put(b"k")), b.write(put(b"l"), acknowledge=Acknowledge.ALL)
    cluster.settle()
    assert b.replies[majority].ending is Ending.ACKED
    assert "needs all voters" in b.replies[everyone].message
    assert value_at(b.store, b"l") is None


def test_settings_can_be_changed_while_all_voters_are_needed_and_one_is_lost() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    named = tuple(map(node_id, "abc"))
    a.write(put(SETTINGS_KEY, encode_settings(ClusterSettings(named, Acknowledge.ALL))))
    cluster.settle()
    cluster.crash(c)
    assert all("need all voters" in write_refusal(node.machine) for node in (a, b))
    change = put(SETTINGS_KEY, encode_settings(ClusterSettings(named)))
    refused, changed = b.write(change), b.write(change, acknowledge=Acknowledge.MAJORITY)
    cluster.settle()
    assert [b.replies[one].ending for one in (refused, changed)] == [Ending.REFUSED, Ending.ACKED]
    assert not any(write_refusal(node.machine) for node in (a, b))


def test_leader_asks_once_for_all_refusals_of_a_group() -> None:
    a = leader()
    a.write(put(b"k"))
    a.ack("b")
    a.hold_disk()
    a.write(put(b"first"))
    requests = [a.write(put(b"k")._replace(condition=Condition.ABSENT)) for _ in range(3)]
    before = len(a.sent_to("c", Digest))
    a.release_disk()
    assert len(a.sent_to("c", Digest)) == before + 1
    a.ack("b")
    assert [a.replies[one].code for one in requests] == ["precondition_failed"] * 3


def test_forwarded_write_names_its_own_acknowledgement() -> None:
    cluster = Cluster()
    _, b, c = cluster.add_voters()
    c.hold_disk()
    majority, everyone = b.write(put(b"k")), b.write(put(b"l"), acknowledge=Acknowledge.ALL)
    cluster.settle()
    assert (majority in b.replies, everyone in b.replies) == (True, False)
    c.release_disk()
    cluster.settle()
    assert b.replies[everyone].ending is Ending.ACKED


def test_ack_of_another_log_or_another_disk_does_not_count() -> None:
    a = leader()
    request = a.write(put(b"k"))
    upto = a.machine.shared.vector.latest_stamp()
    a.receive("b", Ack(issuer_of("x"), upto, upto, a.now().uptime_ns))
    follow(a, "b", disk=DiskId(b"new disk"))
    a.ack("b")
    assert request not in a.replies
    a.ack("c")
    assert a.replies[request].ending is Ending.ACKED


def test_large_value_is_acknowledged_when_most_voters_have_its_chunks() -> None:
    a = leader()
    issuer, before = a.machine.leadership.issued or (Issuer(b""), Stamp(0))
    large, small = a.write_large(b"large", bytes(250)), a.write(put(b"small"))
    _, top = a.machine.leadership.issued or (issuer, before)
    a.receive("b", Ack(issuer, top, before, a.now().uptime_ns))
    assert (large in a.replies, small in a.replies) == (False, True)
    a.ack("b")
    assert a.replies[large].ending is Ending.ACKED


def test_voter_acks_a_large_value_when_it_has_the_chunks() -> None:
    cluster = Cluster()
    a, *_ = cluster.add_voters()
    request = a.write(CreateNamespace(SPACE, ACCOUNT, "space"))
    cluster.settle()
    assert a.replies[request].created
    cluster.lost = (ChunkPart,)
    request = a.write_large(b"k", bytes(250))
    cluster.pass_ms(1_000)
    assert request not in a.replies
    cluster.lost = ()
    cluster.cut("a", "b")
    cluster.link("a", "b")
    assert a.replies[request].ending is Ending.ACKED


def test_ack_never_repeats_the_time_of_an_earlier_leader() -> None:
    """The new leader would believe for hours that most voters have just answered it."""
    cluster = Cluster()
    a, _, c = cluster.add_voters()
    a.slept_ms = 3_600_000
    cluster.pass_ms(3_000)
    cluster.cut("a", "c")
    later = designated("b", 9)
    c.connect_peer("z", digest_of(c.machine.shared.vector, designation=later))
    told = c.sent_to("b", Ack)[-1]
    assert (told.issuer, told.heard_ns) == (later.first_issuer, 0), "b itself has sent nothing yet"
    c.receive("b", digest_of(designation=later, election=ElectionState(sent_ns=5)))
    assert c.sent_to("b", Ack)[-1].heard_ns == 5


# --- refusals


def test_refusal_waits_until_most_voters_still_follow_this_leader() -> None:
    """Otherwise a new leader might have deleted the key already."""
    a = leader()
    a.write(put(b"k"))
    a.ack("b")
    a.cluster.pass_ms(10)
    asked = len(a.sent_to("c", Digest))
    request = a.write(put(b"k")._replace(condition=Condition.ABSENT))
    assert len(a.sent_to("c", Digest)) == asked + 1, "the leader asks at once"
    issuer, upto = a.machine.leadership.issued or (Issuer(b""), Stamp(0))
    a.receive("c", Ack(issuer, upto, upto, a.now().uptime_ns - 5 * MS))
    assert request not in a.replies, "this ack answers an earlier digest"
    a.ack("c")
    assert a.replies[request].code == "precondition_failed"


def test_refusal_waits_until_most_voters_have_entries_of_an_earlier_leader() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    for node in (b, c):
        node.hold_disk()
    a.connect_peer("z")
    a.receive("z", frame_of(0, 1))  # it was written by a leader that was cut off
    refusal = a.write(put(b"key1")._replace(condition=Condition.ABSENT))
    cluster.settle()
    assert refusal not in a.replies
    for node in (b, c):
        node.release_disk()
    cluster.pass_ms(1_000)
    assert a.replies[refusal].code == "precondition_failed"


def test_refusal_of_the_only_voter_is_passed_on_at_once() -> None:
    a = Cluster().add("a", leads=True)
    a.write(put(b"k"))
    request = a.write(put(b"k")._replace(condition=Condition.ABSENT))
    assert a.replies[request].code == "precondition_failed"


# --- writes that get no ack


def test_outcomes_of_waiting_writes_when_the_leader_is_deposed() -> None:
    a = leader()
    stored = a.write(put(b"k"))
    judged = a.write(put(b"k")._replace(condition=Condition.ABSENT))
    a.receive("b", digest_of(designation=designated("b", 9)))
    assert (a.replies[stored].ending, a.replies[stored].code) == (
        Ending.UNKNOWN,
        "outcome_unknown",
    )
    assert (a.replies[judged].ending, a.replies[judged].code) == (Ending.REFUSED, "no_leader")


def test_write_that_is_not_acked_in_time_has_an_unknown_outcome() -> None:
    a = leader()
    early, late = a.write(put(b"k"), deadline_ms=500), a.write(put(b"l"), deadline_ms=60_000)
    a.cluster.pass_ms(1_000)
    assert (a.replies[early].ending, late in a.replies) == (Ending.UNKNOWN, False)
    a.ack("b")
    assert a.replies[late].ending is Ending.ACKED


def test_writes_that_wait_for_acks_count_towards_the_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leader_writer, "WRITE_QUEUE_MAX", 2)
    a = leader()
    waiting = [a.write(put(b"k")), a.write(put(b"l"))]
    refused = a.write(put(b"m"))
    assert a.replies[refused].code == "overloaded"
    a.ack("b")
    assert [a.replies[request].ending for request in waiting] == [Ending.ACKED] * 2
