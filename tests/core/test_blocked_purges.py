"""Blocked purging: which voter delays the leader's Purges, and why [I8]."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvp2p.core.data.messages import Digest, ElectionState
from kvp2p.core.data.operations import Delete, Ending
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.core.transaction.batches import FrameBatch
from kvp2p.ids import SYSTEM_NAMESPACE
from tests.core.harness import (
    EPOCH_MS,
    Cluster,
    Node,
    apply,
    chunked_row,
    designated,
    digest_of,
    fix_voters,
    frame_with,
    issuer_of,
    new_store,
    node_id,
    put,
    put_removal,
    version,
)

QUICK = ReplicaSettings(purge_after_ms=500, purge_interval_ms=200)
KEYS = [b"key%d" % number for number in range(3)]


def leader_after_deletes(*voters: str) -> Node:
    """Start a leader whose tombstones are old enough for a Purge. `voters` are the voters
    besides the leader.
    """
    a = Cluster().add("a", store=new_store(designation=designated("a")), settings=QUICK)
    a.write(*fix_voters("a", *voters))
    a.write(*map(put, KEYS))
    a.write(*(Delete(SYSTEM_NAMESPACE, key) for key in KEYS))
    a.cluster.pass_ms(2_000)
    return a


def tombstones(node: Node) -> int:
    with node.store.read() as txn:
        assert node.machine.shared.garbage.tombstones == txn.tombstones
        return txn.tombstones


def digest_of_follower(node: Node) -> Digest:
    """Make the digest of a voter that has all data of the leader and follows it."""
    shared = node.machine.shared
    return digest_of(shared.vector, designation=shared.designation, clock_ms=EPOCH_MS)


def test_leader_that_is_the_only_voter_purges_alone() -> None:
    a = leader_after_deletes()
    assert (tombstones(a), a.machine.purge_schedule.purges) == (0, 1)
    assert a.machine.purge_schedule.blocked_by is None


def test_voter_that_is_gone_blocks_purging_until_it_is_back() -> None:
    a = leader_after_deletes("b")
    purge_schedule = a.machine.purge_schedule
    assert (tombstones(a), purge_schedule.purges) == (len(KEYS), 0)
    assert (purge_schedule.blocked_by, purge_schedule.blocking_reason(node_id("b"))) == (
        node_id("b"),
        "it is not reachable",
    )
    a.connect_peer("b", digest_of_follower(a))
    assert purge_schedule.blocked_by is None
    a.cluster.pass_ms(2 * QUICK.purge_interval_ms)
    assert (tombstones(a), purge_schedule.purges) == (0, 1)
    assert purge_schedule.blocking_reason(node_id("b")) == "it has not applied the last purge"
    a.receive("b", digest_of_follower(a))
    assert purge_schedule.blocked_by is None
    a.disconnect_peer("b")
    assert purge_schedule.blocked_by == node_id("b")


@pytest.mark.parametrize(
    ("told", "why"),
    [
        ({"bootstrapped": False}, "it has not received all rows yet"),
        ({"designation": None}, "it does not follow this leader yet"),
        ({"leads": issuer_of("b")}, "it does not follow this leader yet"),
        ({"vector": VersionVector((), version(1))}, "it has not applied the last purge"),
        ({"clock_ms": 0}, "it does not know the leader's clock"),
        (
            {"election": ElectionState(promise=designated("c", 9))},
            "it has voted for another leader",
        ),
    ],
)
def test_voter_whose_digest_does_not_count_blocks_purging(
    told: dict[str, object], why: str
) -> None:
    a = leader_after_deletes("b")
    a.connect_peer("b", replace(digest_of_follower(a), **told))  # type: ignore[arg-type]
    a.cluster.pass_ms(2 * QUICK.purge_interval_ms)
    assert tombstones(a) == len(KEYS)
    assert (
        a.machine.purge_schedule.blocked_by,
        a.machine.purge_schedule.blocking_reason(node_id("b")),
    ) == (node_id("b"), why)


def test_follower_reports_no_blocking_voter() -> None:
    b = Cluster().add("b", store=new_store("b", designation=designated("a")), settings=QUICK)
    assert b.machine.purge_schedule.blocked_by is None


def test_leader_with_rows_of_an_unfinished_snapshot_blocks_purging() -> None:
    store = new_store(designation=designated("a"))
    with store.write() as txn:
        txn.set_uncovered(VersionVector((version(1, "z"),)))
    a = Cluster().add("a", store=store, settings=QUICK)
    a.write(*map(put, KEYS))
    a.write(*(Delete(SYSTEM_NAMESPACE, key) for key in KEYS))
    a.cluster.pass_ms(2_000)
    assert tombstones(a) == len(KEYS)
    me = a.machine.shared.me.node
    assert a.machine.purge_schedule.blocked_by == me
    assert "no connected peer shows their log" in a.machine.purge_schedule.blocking_reason(me)


def test_voter_without_chunks_blocks_purging_once_their_rows_are_old() -> None:
    a = leader_after_deletes()
    a.write(*fix_voters("ab"))
    before = a.machine.shared.vector
    a.write(put(b"large"), Delete(SYSTEM_NAMESPACE, b"small"))
    purge_schedule, b = a.machine.purge_schedule, node_id("b")

    def b_says(visible: VersionVector | None) -> None:
        a.ack("b")
        a.receive("b", replace(digest_of_follower(a), visible=visible))

    a.connect_peer("b")
    b_says(before)
    assert purge_schedule.blocking_reason(b) == "", (
        "the rows are young: it may still be pulling their chunks"
    )
    a.cluster.pass_ms(2_000)
    b_says(before)
    assert (purge_schedule.blocked_by, purge_schedule.blocking_reason(b)) == (
        b,
        "it lacks chunks of large values",
    )
    a.write(put(b"k"))
    b_says(EMPTY_VECTOR)
    assert purge_schedule.blocked_by == b, "an empty visible vector counts too"
    assert tombstones(a) == 1
    b_says(None)
    assert purge_schedule.blocked_by is None
    a.cluster.pass_ms(2 * QUICK.purge_interval_ms)
    assert tombstones(a) == 0


def test_voter_that_is_only_behind_is_not_reported_to_lack_chunks() -> None:
    a = leader_after_deletes()
    a.write(*fix_voters("ab"))
    before = digest_of_follower(a)
    a.write(put(b"new"), Delete(SYSTEM_NAMESPACE, b"new"))
    a.connect_peer("b")
    a.cluster.pass_ms(2_000)
    a.receive("b", replace(before, visible=before.vector))
    assert tombstones(a) == 1
    assert a.machine.purge_schedule.blocking_reason(node_id("b")) == ""


def test_leader_without_chunks_blocks_purging() -> None:
    store = new_store(designation=designated("a"))
    apply(store, FrameBatch(frame_with(0, 1, key=b"large", row=chunked_row(1, b"value"))))
    a = Cluster().add("a", store=store, settings=QUICK)
    a.write(put(b"k"), Delete(SYSTEM_NAMESPACE, b"k"))
    purge_schedule, me = a.machine.purge_schedule, a.id
    a.cluster.pass_ms(2_000)
    assert tombstones(a) == 1
    assert (purge_schedule.blocked_by, purge_schedule.blocking_reason(me)) == (
        me,
        "it lacks chunks of large values",
    )
    a.connect_peer("b", digest_of(designation=designated("b", term=9)))
    assert purge_schedule.blocking_reason(me) == ""


def test_forced_leader_purges_nothing_until_it_has_met_all_members() -> None:
    """Another node may still lead, and have writes that the forced node has never heard of."""
    cluster = Cluster()
    a, b, c = cluster.add_voters("abc", settings=QUICK)
    cluster.crash(a)
    cluster.crash(b)
    request = c.force_leader()
    cluster.pass_ms(QUICK.first_contact_ms)
    assert c.replies[request].ending is Ending.ACKED
    c.write(Delete(SYSTEM_NAMESPACE, b"k"))
    cluster.pass_ms(2_000)
    schedule = c.machine.purge_schedule
    assert (tombstones(c), schedule.blocked_by) == (1, c.id)
    assert "it was forced to lead without a majority" in schedule.blocking_reason(c.id)
    assert "Start a and b, or remove" in schedule.blocking_reason(c.id)
    cluster.restart(a)
    c.write(put_removal("b"))
    cluster.pass_ms(3_000)
    assert (tombstones(c), schedule.blocked_by) == (0, None)


def test_forced_leader_purges_when_the_only_other_member_was_removed() -> None:
    cluster = Cluster()
    a, b = cluster.add_voters("ab", settings=QUICK)
    cluster.crash(a)
    request = b.force_leader()
    cluster.pass_ms(QUICK.first_contact_ms)
    assert b.replies[request].ending is Ending.ACKED
    b.write(put_removal("a"))
    b.write(Delete(SYSTEM_NAMESPACE, b"k"))
    cluster.pass_ms(5_000)
    assert (tombstones(b), b.machine.purge_schedule.blocked_by) == (0, None)
