"""Leadership: waiting for a digest, catching up, taking over and stepping down."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvp2p.core.data import system_rows
from kvp2p.core.data.messages import (
    NO_ELECTION,
    Designation,
    Digest,
    Forward,
    ForwardOutcome,
    Frame,
)
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.machine import first_entries
from kvp2p.core.machine.catch_up import MissingLog
from kvp2p.core.machine.events import Stop
from kvp2p.core.transaction.batches import NodeStateBatch, WriteGroup
from kvp2p.ids import Issuer, Stamp, make_version, version_stamp, version_term
from kvp2p.limits import TERM_MAX, VECTOR_ISSUERS_MAX
from tests.core.harness import (
    EPOCH_MS,
    SETTINGS,
    Cluster,
    Node,
    designated,
    digest_of,
    frame_of,
    issuer_of,
    issuer_rows,
    node_id,
    put,
    put_voters,
    value_at,
    vector,
)


def leader_with_follower() -> tuple[Cluster, Node, Node]:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b", knows="a")
    cluster.link("a", "b")
    return cluster, a, b


def make_voter(leader: Node, name: str) -> None:
    leader.write(put_voters(name))
    leader.cluster.settle()


def test_designated_node_without_other_members_leads_at_once() -> None:
    a = Cluster().add("a", leads=True)
    assert a.role == "leading"
    assert a.replies[a.write(put(b"k"))].ending == Ending.ACKED


def test_designated_node_waits_for_a_digest_before_it_leads() -> None:
    a = Cluster().add("a", leads=True, knows="b")
    assert a.role == "hearing"
    request = a.write(put(b"k"))
    assert request not in a.replies, "the write waits until a node leads"
    a.connect_peer("b", digest_of())
    assert (a.role, a.replies[request].ending) == ("leading", Ending.ACKED)


def test_designated_node_leads_without_a_digest_after_first_contact_ms() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True, knows="b")
    cluster.pass_ms(SETTINGS.first_contact_ms - 1)
    assert a.role == "hearing"
    cluster.pass_ms(1)
    assert a.role == "leading"


def test_unbootstrapped_peer_neither_lets_a_node_lead_nor_delays_it() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True, knows="b")
    a.connect_peer("c", digest_of(vector(x=9), bootstrapped=False))
    assert a.role == "hearing"
    cluster.pass_ms(SETTINGS.first_contact_ms - 1)
    assert a.role == "hearing"
    cluster.pass_ms(1)
    assert a.role == "leading", (
        "the node does not wait for entries of a peer that is not bootstrapped"
    )


def test_bootstrapped_peer_counts_after_an_incomplete_one() -> None:
    a = Cluster().add("a", leads=True, knows="b")
    a.connect_peer("c", digest_of(bootstrapped=False))
    a.connect_peer("b", digest_of(vector(x=1)))
    assert a.role == "catching_up"
    a.receive("c", digest_of(vector(x=9), bootstrapped=False))
    a.receive("b", frame_of(0, 1))
    assert a.role == "leading"


def test_force_does_not_count_a_peer_that_is_not_bootstrapped() -> None:
    cluster, a, b = leader_with_follower()
    make_voter(a, "b")
    cluster.cut("a", "b")
    b.connect_peer("c", digest_of(bootstrapped=False))
    request = b.force_leader()
    assert (b.role, request in b.replies) == ("hearing", False)
    cluster.pass_ms(SETTINGS.first_contact_ms)
    assert (b.role, b.replies[request].ending) == ("leading", Ending.ACKED)


def test_designated_node_catches_up_before_it_leads() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True, knows="b")
    a.connect_peer("b", digest_of(vector(x=2)))
    assert a.role == "catching_up"
    cluster.pass_ms(SETTINGS.first_contact_ms + 1)
    assert a.role == "catching_up"
    a.receive("b", frame_of(0, 1))
    assert a.role == "catching_up"
    a.receive("b", frame_of(1, 2))
    assert a.role == "leading"
    assert a.sent_to("b", Digest)[-1].leads == a.machine.leadership.issuer


def test_designated_node_reports_which_logs_it_lacks_and_which_peer_has_them() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True, knows="bc")
    assert a.machine.leadership.candidature.missing_logs() == ()
    a.connect_peer("b", digest_of(vector(x=2, y=1)))
    a.connect_peer("c", digest_of(vector(x=2, y=3)))
    a.receive("b", frame_of(0, 1))
    a.disconnect_peer("c")
    assert a.machine.leadership.candidature.missing_logs() == (
        MissingLog(issuer_of("x"), Stamp(1), Stamp(2), node_id("b")),
        MissingLog(issuer_of("y"), Stamp(0), Stamp(3), node_id("c")),
    )
    a.receive("b", frame_of(1, 2))
    assert [lack.issuer for lack in a.machine.leadership.candidature.missing_logs()] == [
        issuer_of("y")
    ]
    a.receive("b", frame_of(0, 3, issuer="y"))
    assert (a.role, a.machine.leadership.candidature.missing_logs()) == ("leading", ())


def test_designated_node_still_catches_up_when_the_peer_with_more_disconnects() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True, knows="b")
    a.connect_peer("b", digest_of(vector(x=2)))
    a.disconnect_peer("b")
    cluster.pass_ms(10 * SETTINGS.first_contact_ms)
    assert a.role == "catching_up"


def test_restarted_leader_has_a_new_issuer_and_greater_stamps() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    first = a.replies[a.write(put(b"k"))].version
    issuer = a.machine.leadership.issuer
    a.wall_offset_ms = -1_000_000
    a.start()
    second = a.replies[a.write(put(b"k"))].version
    assert a.machine.leadership.issuer not in (None, issuer)
    assert first is not None
    assert second is not None
    assert second > first
    assert version_stamp(second) == version_stamp(first) + 4, (
        "the first positions hold the row of the leader and those of its issuers"
    )


def test_stamps_of_a_leader_exceed_every_stamp_that_it_has_seen() -> None:
    a = Cluster().add("a", leads=True)
    ahead = (EPOCH_MS + 1_000_000) << 16
    a.connect_peer("b", digest_of(vector(x=ahead)))
    written = a.replies[a.write(put(b"k"))].version
    assert written is not None
    assert version_stamp(written) == ahead + 1


def test_new_write_wins_over_an_entry_of_another_leader_of_the_same_term() -> None:
    """The nodes a and b were forced to lead at the same time. Node b gave way, but its clock is
    ahead.

    A frame of node b arrives at node a before any digest has shown node a the stamps of node b.
    """
    a = Cluster().add("a", leads=True)
    a.connect_peer("b", digest_of())
    ahead = (EPOCH_MS + 1_000_000) << 16
    a.hold_disk()
    a.receive("b", frame_of(0, ahead, key=b"k%d"))
    request = a.write(put(b"k%d" % ahead, b"newer"))
    a.release_disk()
    assert a.replies[request].ending is Ending.ACKED
    assert value_at(a.store, b"k%d" % ahead) == b"newer"


def test_leader_rolled_back_to_before_it_had_peers_issues_greater_stamps_after_their_digests() -> (
    None
):
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    lonely = a.store.copy()
    forgotten = a.machine.leadership.issuer
    b = cluster.add("b", knows="a")
    cluster.link("a", "b")
    a.write(put(b"k", b"forgotten"))
    cluster.settle()
    shown = b.machine.shared.vector.latest_stamp()
    cluster.cut("a", "b")
    a.store, a.wall_offset_ms = lonely, -3_600_000
    a.start()
    assert a.role == "leading", "it knows no peer to wait for"
    a.write(put(b"l", b"of the time set back"))
    cluster.link("a", "b")
    assert a.role == "leading", "it pulls what a peer has more, and writes go on"
    written = a.replies[a.write(put(b"k", b"newer"))].version
    cluster.settle()
    assert written is not None
    assert version_stamp(written) > shown
    cluster.assert_equal()
    assert (value_at(b.store, b"k"), value_at(b.store, b"l")) == (b"newer", b"of the time set back")
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    assert forgotten is not None
    ended = issuer_rows(b.store)[forgotten].closed
    assert ended == dict(a.machine.shared.vector.items()).get(forgotten, 0), (
        "at the last position that its peers show"
    )


def test_leader_with_the_lower_designation_steps_down() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    a.hold_disk()
    a.connect_peer("b", digest_of(designation=designated("b", 1, "a")))
    assert a.role == "leading", "it is lower"
    persisting, waiting = a.write(put(b"k")), a.write(put(b"l"))
    a.receive("b", digest_of(designation=designated("b", 3)))
    assert a.role == "follower"
    assert a.notices[-1] == "stepped_down"
    assert a.replies[waiting].code == "no_leader"
    assert a.sent_to("b", Digest)[-1].leads is not None, (
        "a group that is being stored may still be added"
    )
    a.release_disk()
    assert a.replies[persisting].ending == Ending.UNKNOWN, (
        "the write is durable here, but a newer write of the next leader may replace it"
    )
    assert a.sent_to("b", Frame)
    cluster.pass_ms(SETTINGS.digest_busy_ms)
    assert a.sent_to("b", Digest)[-1].leads is None
    with a.store.read() as txn:
        assert txn.designation == designated("b", 3)
    forwarded = a.write(put(b"k"))
    assert a.sent_to("b", Forward)[-1].request == forwarded


def test_follower_learns_from_digests_which_node_leads() -> None:
    cluster, a, b = leader_with_follower()
    assert b.machine.shared.designation == a.machine.shared.designation
    cluster.cut("a", "b")
    refused = b.replies[b.write(put(b"k"))]
    assert refused.code == "no_leader"
    assert refused.message.startswith("the leader a is not reachable")
    lonely = cluster.add("c")
    assert "no leader is known" in lonely.replies[lonely.write(put(b"k"))].message


# --- too many issuers


def with_issuers(count: int, *, knows: str | None = None) -> Node:
    """Start the only voter of a cluster. Its vector has `count` issuers."""
    a = Cluster().add("a", leads=True)
    a.write(put_voters("a"))
    with a.store.write() as txn:
        txn.set_vector(
            VersionVector(
                make_version(0, Stamp(1), Issuer(n.to_bytes(8, "big"))) for n in range(1, count + 1)
            )
        )
    a.start(seeds=() if knows is None else (f"ws://{knows}",))
    return a


def test_node_leads_while_the_vector_has_room_for_its_issuer() -> None:
    a = with_issuers(VECTOR_ISSUERS_MAX - 65)
    assert a.role == "leading"
    assert a.replies[a.write(put(b"k"))].ending == Ending.ACKED
    assert VersionVector.decode(a.machine.shared.vector.encode()) == a.machine.shared.vector


def test_node_with_a_nearly_full_vector_does_not_lead_and_logs_it_once() -> None:
    a = with_issuers(VECTOR_ISSUERS_MAX - 64)
    assert a.role == "follower"
    request = a.write(put(b"k"))
    a.connect_peer("b", digest_of())
    a.receive("b", digest_of())
    a.cluster.pass_ms(5_000)
    assert a.replies[request].code == "no_leader"
    assert (a.role, a.notices.count("cannot_lead")) == ("follower", 1)


def test_node_with_a_nearly_full_vector_retries_to_lead_at_a_digest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    a = with_issuers(VECTOR_ISSUERS_MAX - 64, knows="b")
    a.connect_peer("b", digest_of())
    assert a.role == "follower"
    monkeypatch.setattr(first_entries, "ISSUERS_RESERVED", 63)
    a.receive("b", digest_of())
    assert a.role == "leading"


@pytest.mark.parametrize("leads", [True, False])
def test_force_is_refused_when_the_vector_has_no_room_for_an_issuer(leads: bool) -> None:
    a = with_issuers(VECTOR_ISSUERS_MAX - 64)
    if not leads:
        a.connect_peer("b", digest_of(designation=designated("b", 9)))
        a.disconnect_peer("b")
    request = a.force_leader()
    assert (a.replies[request].ending, a.replies[request].code) == (Ending.REFUSED, "bad_request")
    assert "no room" in a.replies[request].message
    assert a.role == "follower"


# --- forced leaders


@pytest.mark.parametrize("heard", [True, False])
def test_force_after_the_last_term_is_refused(heard: bool) -> None:
    a = Cluster().add("a", leads=not heard)
    if heard:
        a.connect_peer("b", digest_of(designation=designated("b", TERM_MAX)))
        a.disconnect_peer("b")
    else:
        with a.store.write() as txn:
            txn.set_designation(designated("a", TERM_MAX))
            txn.set_promise(designated("a", TERM_MAX))
        a.start()
    outcome = a.replies[a.force_leader()]
    assert (outcome.ending, outcome.code) == (Ending.REFUSED, "bad_request")
    assert str(TERM_MAX) in outcome.message
    assert a.role == "follower"


def test_force_is_durable_before_it_is_announced() -> None:
    cluster, a, b = leader_with_follower()
    old = a.machine.shared.designation
    cluster.cut("a", "b")
    b.connect_peer("c", digest_of(b.machine.shared.vector, designation=old, election=NO_ELECTION))
    b.hold_disk()
    told = len(b.sent)
    request = b.force_leader()
    (persist,) = b.disk
    assert persist.batch == NodeStateBatch(promise=b.machine.shared.promise)
    b.finish()
    (persist,) = b.disk
    assert isinstance(persist.batch, WriteGroup)
    assert b.role == "taking_over"
    assert (request in b.replies, b.sent[told:]) == (False, [])
    assert b.machine.shared.designation == old, "peers do not know the force command yet"
    b.finish()
    assert (b.role, b.replies[request].ending) == ("leading", Ending.ACKED)
    b.release_disk()
    cluster.link("a", "b")
    assert a.role == "follower"
    written = b.replies[b.write(put(b"k"))].version
    cluster.settle()
    assert written is not None
    assert old is not None
    assert version_term(written) == old.term + 1
    assert value_at(a.store, b"k") == b"value"
    assert value_at(a.store, system_rows.LEADER_KEY) == system_rows.encode_leader(
        b.id, old.term + 1
    )
    cluster.assert_equal()
    assert b.replies[b.force_leader()].ending == Ending.ACKED, "it already leads"


def test_force_is_refused_while_another_node_leads() -> None:
    _, _, b = leader_with_follower()
    outcome = b.replies[b.force_leader()]
    assert (outcome.code, "a leads and takes writes" in outcome.message) == ("bad_request", True)
    assert "kvp2p leader move" in outcome.message


def test_force_on_a_full_disk_is_refused_and_changes_nothing() -> None:
    cluster, a, b = leader_with_follower()
    make_voter(a, "a")
    cluster.cut("a", "b")
    b.hold_disk()
    request = b.force_leader()
    b.finish()
    cluster.pass_ms(SETTINGS.first_contact_ms)
    b.fail()
    assert b.replies[request].code == "disk_full"
    b.release_disk()
    cluster.pass_ms(SETTINGS.election_timeout_ms)
    assert b.role == "follower"
    cluster.link("a", "b")
    written = b.write(put(b"k"))
    cluster.settle()
    assert b.replies[written].ending == Ending.ACKED, "the old leader stays"
    assert a.role == "leading"


def test_only_voter_leads_after_its_force_command_has_failed() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True, knows="b")
    a.hold_disk()
    request = a.force_leader()
    a.release_disk()
    a.hold_disk()
    cluster.pass_ms(SETTINGS.first_contact_ms)
    assert a.role == "taking_over"
    a.fail()
    assert (a.role, a.replies[request].code) == ("hearing", "disk_full")
    a.release_disk()
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert a.role == "leading"


def test_force_waits_for_a_digest() -> None:
    cluster = Cluster()
    a = cluster.add("a", knows="b")
    row = put_voters("a")
    other = Cluster().add("b", leads=True)
    other.connect_peer("a", digest_of())
    other.write(row)
    (frame,) = other.sent_to("a", Frame)
    a.connect_peer("b")
    a.receive("b", replace(frame, after=Stamp(0)))
    request = a.force_leader()
    assert a.role == "hearing"
    second = a.force_leader()
    assert "in progress" in a.replies[second].message
    a.receive("b", digest_of(vector(x=1), designation=designated("z", 4)))
    assert a.role == "follower", "a higher designation than its own has arrived"
    assert a.replies[request].ending == Ending.REFUSED
    a.receive("b", frame_of(0, 1))
    again = a.force_leader()
    assert a.replies[again].ending == Ending.ACKED
    assert a.machine.shared.designation is not None
    assert a.machine.shared.designation.term == 5


def test_forced_node_waits_for_missing_entries_only_for_a_moment() -> None:
    a = Cluster().add("a", knows="b")
    request = a.force_leader()
    a.connect_peer("b", digest_of(vector(x=9)))
    assert (a.role, request in a.replies) == ("catching_up", False)
    a.cluster.pass_ms(SETTINGS.first_contact_ms)
    assert (a.role, a.replies[request].ending) == ("leading", Ending.ACKED)


def test_unbootstrapped_node_is_not_forced_to_lead() -> None:
    a = Cluster().add("a", bootstrapped=False)
    assert "has not received" in a.replies[a.force_leader()].message


def test_stopping_node_is_not_forced_to_lead() -> None:
    a = Cluster().add("a", leads=True, knows="b")
    a.handle(Stop())
    assert "stopping" in a.replies[a.force_leader()].message


def test_waiting_force_command_is_refused_when_the_node_stops() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    a.write(put_voters("a"))
    with a.store.write() as txn:
        txn.set_designation(designated("b"))
    a.start(seeds=("ws://b",))
    request = a.force_leader()
    a.handle(Stop())
    assert (a.role, "stopping" in a.replies[request].message) == ("follower", True)


def test_force_that_is_being_stored_ends_after_the_node_has_stopped() -> None:
    a = Cluster().add("a")
    a.hold_disk()
    request = a.force_leader()
    a.finish()
    assert a.role == "taking_over"
    a.handle(Stop())
    assert request not in a.replies
    a.release_disk()
    assert a.replies[request].ending == Ending.ACKED
    assert a.replies[a.write(put(b"k"))].code == "no_leader"


@pytest.mark.parametrize("ends", ["durable", "full"])
def test_higher_designation_ends_a_takeover(ends: str) -> None:
    a = Cluster().add("a")
    a.connect_peer("b", digest_of())
    a.hold_disk()
    request = a.force_leader()
    a.finish()
    a.receive("b", digest_of(designation=Designation(1, issuer_of("\0"), node_id("b"))))
    assert a.role == "taking_over", "the own designation is higher, though it is not announced yet"
    a.receive("b", digest_of(designation=designated("b", 7)))
    assert (a.role, a.replies[request].ending) == ("follower", Ending.REFUSED)
    if ends == "full":
        a.fail()
    a.release_disk()
    assert a.role == "follower"
    with a.store.read() as txn:
        assert txn.designation == designated("b", 7)


def test_node_accepts_its_own_designation_that_its_disk_has_lost() -> None:
    a = Cluster().add("a", leads=True)
    issuer = a.machine.leadership.issuer
    a.connect_peer("b", digest_of(vector(x=1), designation=designated("a", 3)))
    assert a.role == "catching_up"
    a.receive("b", digest_of(vector(x=1), designation=designated("a", 4)))
    assert a.role == "catching_up"
    a.receive("b", frame_of(0, 1))
    assert a.role == "leading"
    assert a.machine.leadership.issuer != issuer
    written = a.replies[a.write(put(b"k"))].version
    assert written is not None
    assert version_term(written) > 4


def test_received_designation_is_stored() -> None:
    a = Cluster().add("a")
    a.hold_disk()
    a.connect_peer("b", digest_of(designation=designated("b")))
    assert a.disk[-1].batch == NodeStateBatch(designation=designated("b"), promise=designated("b"))


def stored_designation(node: Node) -> Designation | None:
    with node.store.read() as txn:
        return txn.designation


def test_designation_is_stored_after_a_full_disk() -> None:
    cluster = Cluster()
    a = cluster.add("a")
    a.hold_disk()
    a.connect_peer("b", digest_of(designation=designated("b")))
    a.fail()
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert [persist.batch for persist in a.disk] == [
        NodeStateBatch(designation=designated("b"), promise=designated("b"))
    ]
    a.fail()
    a.receive("b", digest_of(designation=designated("c", 2)))
    a.release_disk()
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    assert stored_designation(a) == designated("c", 2)
    assert not a.disk


@pytest.mark.parametrize("ends", ["durable", "full"])
def test_older_designation_does_not_overwrite_one_that_is_being_stored(ends: str) -> None:
    cluster = Cluster()
    a = cluster.add("a")
    a.hold_disk()
    a.connect_peer("b", digest_of(designation=designated("b")))
    a.fail()
    a.disconnect_peer("b")
    a.force_leader()
    a.finish()
    assert a.role == "taking_over"
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert [type(persist.batch) for persist in a.disk] == [WriteGroup]
    if ends == "full":
        a.fail()
    a.release_disk()
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert a.role == "leading"
    assert stored_designation(a) == a.machine.shared.designation


def test_follower_refuses_a_forward() -> None:
    a = Cluster().add("a")
    a.connect_peer("b", digest_of())
    a.receive("b", Forward(1, a.cluster.mono_ns + 100_000_000, (put(b"k"),)))
    (answer,) = a.sent_to("b", ForwardOutcome)
    assert answer.outcome.code == "no_leader"
    assert Stamp(0) == a.machine.shared.vector.latest_stamp()
