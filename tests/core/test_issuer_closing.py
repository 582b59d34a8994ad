"""The leader opens an issuer before its first write, closes it when its log can no longer grow, and
never opens it again.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvp2p.core.data.entry import Kind, encode_row
from kvp2p.core.data.messages import Digest, Frame
from kvp2p.core.data.operations import Delete, Ending
from kvp2p.core.data.system_rows import IssuerRow, encode_issuer, encode_leader, issuer_key
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.machine.events import Stop
from kvp2p.core.transaction.batches import FrameBatch, NodeStateBatch, WriteGroup
from kvp2p.ids import SYSTEM_NAMESPACE, Issuer, Stamp
from tests.core.harness import (
    EPOCH_MS,
    SETTINGS,
    Cluster,
    Node,
    apply,
    designated,
    digest_of,
    frame_of,
    issuer_of,
    issuer_rows,
    member,
    new_store,
    node_id,
    put,
    value_at,
    vector,
    version,
)

X, Y = issuer_of("x"), issuer_of("y")


def frame_of_issuer(
    row: IssuerRow, stamp: int, *, after: int = 0, term: int | None = None
) -> Frame:
    """Make a frame of an issuer's log. Its only entry is the system row of this issuer."""
    key, value = encode_issuer(row)
    at = version(stamp, chr(row.issuer[0]), row.term if term is None else term)
    keyed = (SYSTEM_NAMESPACE, key, encode_row(Kind.VALUE, value, None, 0, at))
    return Frame(1, row.issuer, Stamp(after), Stamp(stamp), ((Stamp(stamp), 0),), (keyed,))


def leader(*frames: Frame, name: str = "a") -> Node:
    """Start a leader at term 3 whose store has applied these frames."""
    store = new_store(name, designation=designated(name, 2))
    for frame in frames:
        apply(store, FrameBatch(frame))
    return Cluster().add(name, store=store)


def issuer_row_of(
    name: str, issuer: Issuer = X, term: int = 1, closed: int | None = None
) -> IssuerRow:
    return IssuerRow(issuer, node_id(name), term, None if closed is None else Stamp(closed))


def closed_at(node: Node, issuer: Issuer = X) -> int | None:
    return issuer_rows(node.store)[issuer].closed


def own_issuer(node: Node) -> Issuer:
    issuer = node.machine.leadership.issuer
    assert issuer is not None
    return issuer


def digest_of_follower(node: Node, *, x: int, **others: int) -> Digest:
    """Make the digest of a peer that follows this leader and leads nothing.

    `x` and `others` are the last positions that the peer has in the logs of other issuers.
    """
    shared = node.machine.shared
    return digest_of(
        VersionVector([*shared.vector.tops(), *vector(x=x, **others).tops()]),
        designation=shared.designation,
    )


# --- opening


def test_leader_stores_its_issuer_before_it_leads() -> None:
    a = Cluster().add("a", leads=True, knows="b")
    a.hold_disk()
    a.connect_peer("b", digest_of())
    (persist,) = a.disk
    assert isinstance(persist.batch, WriteGroup)
    assert (a.role, a.sent_to("b", Digest)[-1].leads) == ("taking_over", None)
    request = a.write(put(b"k"))
    assert request not in a.replies
    a.finish()
    assert (a.role, a.sent_to("b", Digest)[-1].leads) == ("leading", persist.batch.issuer)
    assert [frame.issuer for frame in a.sent_to("b", Frame)] == [persist.batch.issuer]
    row = issuer_rows(a.store)[persist.batch.issuer]
    assert (row.node, row.term, row.closed) == (a.id, 2, None)
    a.release_disk()
    assert a.replies[request].ending is Ending.ACKED


def test_restarted_leader_closes_its_earlier_issuer() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b", Y), 7))
    earlier, opened = own_issuer(a), issuer_rows(a.store)[own_issuer(a)]
    a.write(put(b"k"))
    ended = dict(a.machine.shared.vector.items())[earlier]
    last = a.machine.shared.vector.top_of(earlier)
    a.start()
    assert own_issuer(a) != earlier
    assert issuer_rows(a.store) == {
        Y: issuer_row_of("b", Y),
        earlier: replace(opened, closed=ended),
        own_issuer(a): IssuerRow(own_issuer(a), a.id, 4, None, after=last),
    }
    a.start()
    assert closed_at(a, earlier) == ended, "the earlier row does not change"


def test_forced_node_closes_its_earlier_issuers_in_its_first_group() -> None:
    a = leader()
    earlier = own_issuer(a)
    a.connect_peer("b", digest_of(designation=designated("b", 4)))
    a.disconnect_peer("b")
    a.hold_disk()
    a.force_leader()
    a.finish()
    (persist,) = a.disk
    a.release_disk()
    assert isinstance(persist.batch, WriteGroup)
    assert len(persist.batch.writes) == 1
    assert closed_at(a, earlier) is not None
    assert value_at(a.store, b"leader") == encode_leader(a.id, 5)


def test_designated_node_with_a_full_disk_retries_to_lead() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True, knows="b")
    a.hold_disk()
    a.connect_peer("b", digest_of())
    a.fail()
    a.receive("b", digest_of())
    assert (a.role, len(a.disk)) == ("hearing", 0)
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert (a.role, len(a.disk)) == ("taking_over", 1)
    a.fail()
    a.release_disk()
    a.receive("b", digest_of(vector(x=1)))
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert a.role == "catching_up", "stamps observed while waiting count"
    a.receive("b", frame_of(0, 1))
    assert a.role == "leading"
    assert len(issuer_rows(a.store)) == 1


def test_higher_designation_ends_the_retries_of_a_node_with_a_full_disk() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True, knows="b")
    a.hold_disk()
    a.connect_peer("b", digest_of())
    a.fail()
    a.release_disk()
    a.receive("b", digest_of(designation=designated("b", 2)))
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert (a.role, issuer_rows(a.store)) == ("follower", {})


@pytest.mark.parametrize("ends", ["durable", "full"])
def test_higher_designation_wins_while_the_first_group_is_being_stored(ends: str) -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    a.start(seeds=("ws://b",))
    a.hold_disk()
    a.connect_peer("b", digest_of(a.machine.shared.vector))
    a.receive("b", digest_of(designation=designated("b", 9)))
    assert a.role == "follower"
    if ends == "full":
        a.fail()
    a.release_disk()
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert (a.role, a.sent_to("b", Digest)[-1].leads) == ("follower", None)
    assert len(issuer_rows(a.store)) == (2 if ends == "durable" else 1)
    with a.store.read() as txn:
        assert txn.designation == designated("b", 9)


def test_node_that_stops_while_it_takes_over_refuses_writes() -> None:
    a = Cluster().add("a", leads=True, knows="b")
    a.hold_disk()
    a.connect_peer("b", digest_of())
    a.handle(Stop())
    a.release_disk()
    assert a.replies[a.write(put(b"k"))].code == "no_leader"
    assert len(issuer_rows(a.store)) == 1, "the batch in flight still ends"


def test_stopping_node_does_not_retry_to_lead() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True, knows="b")
    a.hold_disk()
    a.connect_peer("b", digest_of())
    a.fail()
    a.handle(Stop())
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert (a.role, len(a.disk)) == ("follower", 0)


# --- closing the issuers of other nodes


def test_leader_closes_the_issuer_of_a_node_that_has_stepped_down() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b"), 5))
    assert closed_at(a) is None
    a.connect_peer("b", digest_of_follower(a, x=5))
    assert closed_at(a) == 5
    assert "issuers_closed" in a.notices
    assert len(a.sent_to("b", Frame)) == 1
    positions = a.machine.shared.vector
    a.receive("b", digest_of_follower(a, x=5))
    assert a.machine.shared.vector == positions, "a closed issuer is not written again"


@pytest.mark.parametrize(
    "why", ["leads", "another designation", "not bootstrapped", "another node"]
)
def test_leader_keeps_an_issuer_open_that_may_still_grow(why: str) -> None:
    a = leader(frame_of_issuer(issuer_row_of("b"), 5))
    designation = designated("a", 2, "c") if why == "another designation" else designated("a", 2)
    leads = X if why == "leads" else None
    digest = digest_of(
        vector(x=5), designation=designation, leads=leads, bootstrapped=why != "not bootstrapped"
    )
    a.connect_peer("c" if why == "another node" else "b", digest)
    assert closed_at(a) is None


def test_leader_closes_an_issuer_only_when_it_has_everything_that_peers_show() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b"), 5))
    a.connect_peer("c", digest_of_follower(a, x=6))
    a.connect_peer("b", digest_of_follower(a, x=5))
    assert closed_at(a) is None, "c has more"
    a.receive("c", frame_of(5, 6))
    a.receive("b", digest_of_follower(a, x=5))
    assert closed_at(a) == 6


def test_leader_does_not_wait_for_entries_that_a_peer_that_is_not_bootstrapped_shows() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b"), 5))
    a.connect_peer("c", digest_of(vector(x=9), bootstrapped=False))
    a.connect_peer("b", digest_of_follower(a, x=5))
    assert closed_at(a) == 5


def test_issuer_is_closed_again_when_later_positions_turn_up() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b", closed=5), 5))
    a.connect_peer("c", digest_of_follower(a, x=7))
    a.receive("c", frame_of(5, 6))
    a.receive("c", digest_of_follower(a, x=7))
    assert closed_at(a) == 5, "c still has more"
    a.receive("c", frame_of(6, 7))
    a.receive("c", digest_of_follower(a, x=7))
    assert closed_at(a) == 7


def test_leader_closes_its_own_issuer_that_its_disk_had_lost() -> None:
    a = leader()
    a.connect_peer("b", digest_of_follower(a, x=5))
    a.receive("b", frame_of_issuer(issuer_row_of("a"), 5))
    assert closed_at(a) is None
    a.receive("b", digest_of_follower(a, x=5))
    assert closed_at(a) == 5


def test_leader_writes_the_row_of_a_closed_issuer_only_once() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b"), 5, term=9))
    a.connect_peer("b", digest_of_follower(a, x=5))
    written = a.machine.shared.vector
    assert closed_at(a) is None, "the row of the higher term stays"
    a.receive("b", digest_of_follower(a, x=5))
    assert a.machine.shared.vector == written


def test_leader_does_not_close_an_issuer_of_a_later_term() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b", term=4), 5))
    a.connect_peer("b", digest_of_follower(a, x=5))
    assert closed_at(a) is None
    assert "later term" in a.replies[a.close_issuer(X)].message


def test_new_issuer_row_wins_over_the_stored_one_whatever_the_clocks_show() -> None:
    ahead = (1 << 58) + 5
    a = leader()
    a.connect_peer("b")
    a.receive("b", frame_of_issuer(issuer_row_of("b", term=2), ahead))
    a.receive("b", digest_of_follower(a, x=ahead))
    assert closed_at(a) == ahead


def test_leader_retries_to_close_an_issuer_after_a_full_disk() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b"), 5))
    a.hold_disk()
    a.connect_peer("b", digest_of_follower(a, x=5))
    a.receive("b", digest_of_follower(a, x=5))
    assert len(a.disk) == 1, "one at a time"
    a.fail()
    a.receive("b", digest_of_follower(a, x=5))
    assert len(a.disk) == 0
    a.is_disk_held = False
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert closed_at(a) == 5


def test_deposed_or_stopping_node_closes_no_issuer() -> None:
    for event in ("deposed", "stops"):
        a = leader(frame_of_issuer(issuer_row_of("b"), 5))
        a.hold_disk()
        a.connect_peer("b", digest_of_follower(a, x=5))
        a.fail()
        if event == "stops":
            a.handle(Stop())
        else:
            a.receive("b", digest_of(designation=designated("b", 9)))
        a.release_disk()
        a.cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
        assert closed_at(a) is None


def test_issuer_of_the_old_leader_is_closed_on_all_nodes_after_a_forced_leader() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b", knows="a")
    cluster.link("a", "b")
    old = own_issuer(a)
    a.hold_disk()
    last = a.write(put(b"k"))
    cluster.replace_leader(a, b)
    assert a.role == "follower"
    assert closed_at(b, old) is None, "the last write is still on its way to the disk"
    a.release_disk()
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    assert a.replies[last].ending == Ending.UNKNOWN
    assert (
        closed_at(a, old) == closed_at(b, old) == dict(a.machine.shared.vector.items()).get(old, 0)
    )
    assert closed_at(a, own_issuer(b)) is None
    cluster.assert_equal()


# --- closing by an operator


def test_operator_closes_the_issuer_of_a_node_that_is_gone() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b"), 5))
    a.hold_disk()
    request = a.close_issuer(X)
    assert request not in a.replies, "the reply waits until the row is durable"
    a.release_disk()
    assert a.replies[request].ending == Ending.ACKED
    assert closed_at(a) == 5
    positions = a.machine.shared.vector
    assert a.replies[a.close_issuer(X)].ending == Ending.ACKED
    assert a.machine.shared.vector == positions, "it is already closed"


def test_operator_closes_an_issuer_without_a_row() -> None:
    a = leader(frame_of(0, 5))
    assert a.replies[a.close_issuer(X)].ending == Ending.ACKED
    assert issuer_rows(a.store)[X] == IssuerRow(X, None, 1, Stamp(5))
    a.connect_peer("c", digest_of_follower(a, x=6))
    a.receive("c", frame_of(5, 6))
    a.receive("c", digest_of_follower(a, x=6))
    assert closed_at(a) == 6


def test_open_issuer_of_an_unknown_node_is_closed_when_every_member_was_heard() -> None:
    store = new_store("a", designation=designated("a", 2))
    apply(store, FrameBatch(frame_of_issuer(IssuerRow(X, None, 0, None), 5)))
    apply(store, NodeStateBatch(members=(member("b"), member("c"))))
    a = Cluster().add("a", store=store)
    a.connect_peer("b", digest_of(vector(x=5)))
    assert a.role == "leading"
    a.receive("b", digest_of_follower(a, x=5))
    assert closed_at(a) is None, "c may have more"
    a.connect_peer("c", digest_of(bootstrapped=False))
    assert closed_at(a) is None, "c has not sent a digest yet"
    a.receive("c", digest_of_follower(a, x=5))
    assert closed_at(a) == 5


def test_operator_closes_an_open_issuer_of_an_unknown_node() -> None:
    store = new_store("a", designation=designated("a", 2))
    apply(store, FrameBatch(frame_of_issuer(IssuerRow(X, None, 0, None), 5)))
    apply(store, NodeStateBatch(members=(member("b"),)))
    a = Cluster().add("a", store=store)
    a.cluster.pass_ms(SETTINGS.first_contact_ms)
    assert closed_at(a) is None
    assert a.replies[a.close_issuer(X)].ending == Ending.ACKED
    assert closed_at(a) == 5


def test_issuer_in_use_and_unknown_issuer_are_not_closed() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b"), 5))
    a.connect_peer("b", digest_of(vector(x=5), leads=X))
    assert "is leading under issuer" in a.replies[a.close_issuer(X)].message
    assert "is leading under issuer" in a.replies[a.close_issuer(own_issuer(a))].message
    assert "is unknown" in a.replies[a.close_issuer(Y)].message


def test_issuer_is_not_closed_while_a_peer_shows_more_of_its_log() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b"), 5))
    a.connect_peer("c", digest_of(vector(x=6)))
    assert a.replies[a.close_issuer(X)].code == "unavailable"
    assert closed_at(a) is None
    a.receive("c", frame_of(5, 6))
    assert a.replies[a.close_issuer(X)].ending == Ending.ACKED
    assert closed_at(a) == 6


def test_follower_and_stopping_leader_refuse_to_close_an_issuer() -> None:
    b = Cluster().add("b")
    assert b.replies[b.close_issuer(X)].code == "no_leader"
    a = leader(frame_of_issuer(issuer_row_of("b"), 5))
    a.handle(Stop())
    assert "stopping" in a.replies[a.close_issuer(X)].message


def test_closing_an_issuer_on_a_full_disk_is_refused() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b"), 5))
    a.hold_disk()
    request = a.close_issuer(X)
    a.fail()
    assert a.replies[request].code == "disk_full"
    assert closed_at(a) is None


def test_issuer_whose_row_was_removed_stays_open() -> None:
    a = leader(frame_of_issuer(issuer_row_of("b", closed=5), 5))
    a.write(Delete(SYSTEM_NAMESPACE, issuer_key(X)))
    assert X not in a.machine.shared.issuers
    assert a.replies[a.close_issuer(X)].ending == Ending.ACKED


def test_leader_whose_issuer_was_closed_continues_under_a_new_one() -> None:
    """An operator closed the issuer because its leader seemed to be lost. In fact the leader was
    only cut off.
    """
    a = leader()
    before = own_issuer(a)
    closed = replace(issuer_rows(a.store)[before], closed=Stamp(1))
    key, value = encode_issuer(closed)
    late = encode_row(Kind.VALUE, value, None, 0, version(EPOCH_MS << 17, "y", 3))
    a.hold_disk()
    a.connect_peer("b", digest_of())
    a.receive(
        "b",
        Frame(
            3,
            issuer_of("y"),
            Stamp(0),
            Stamp(9),
            ((Stamp(9), 0),),
            ((SYSTEM_NAMESPACE, key, late),),
        ),
    )
    waiting = a.write(put(b"k"))
    a.release_disk()
    assert (a.role, own_issuer(a) != before) == ("leading", True)
    assert a.notices.count("issuer_closed_by_others") == 1
    assert a.replies[waiting].ending is Ending.UNKNOWN, "this write was already being stored"
    assert a.replies[a.write(put(b"l"))].ending is Ending.ACKED
