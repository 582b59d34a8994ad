"""The purge schedule: when the leader removes tombstones and expired rows [I8]."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvp2p.core.data.entry import Kind, encode_row
from kvp2p.core.data.messages import Digest, Frame, Purge
from kvp2p.core.data.operations import Delete, Ending, Put
from kvp2p.core.data.system_rows import IssuerRow, encode_issuer
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.machine import purge_schedule
from kvp2p.core.machine.events import Stop
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Stamp
from tests.core.harness import (
    EPOCH_MS,
    Cluster,
    Node,
    all_rows,
    chunked_row,
    designated,
    digest_of,
    fix_voters,
    frame_of,
    frame_with,
    issuer_of,
    node_id,
    put,
    put_voters,
    value_at,
    vector,
    version,
)

SETTINGS = ReplicaSettings(purge_interval_ms=1_000, purge_after_ms=2_000, purge_skew_ms=500)
INTERVAL_MS = SETTINGS.purge_interval_ms
OLD_MS = SETTINGS.purge_after_ms + 2 * INTERVAL_MS
X, Y = issuer_of("x"), issuer_of("y")


def delete(key: bytes) -> Delete:
    return Delete(SYSTEM_NAMESPACE, key)


def tombstones_by_version(node: Node) -> int:
    with node.store.read() as txn:
        return txn.tombstones


def gc_horizon(node: Node) -> bytes:
    return node.machine.shared.vector.gc_horizon


def three_nodes() -> tuple[Cluster, Node, Node, Node]:
    """Start the leader a, the voter b and the ordinary replica c."""
    cluster = Cluster()
    a, b, c = cluster.add_three(SETTINGS)
    a.write(*fix_voters("ab"))
    cluster.settle()
    return cluster, a, b, c


def alone(*names: str) -> Node:
    """Start a leader. `names` are the other voters, which the test plays."""
    a = Cluster().add("a", leads=True, settings=SETTINGS)
    a.write(*fix_voters("a", *names))
    return a


def digest_of_follower(a: Node) -> Digest:
    """Make the digest of a peer that follows `a` and has all its data."""
    shared = a.machine.shared
    return digest_of(shared.vector, designation=shared.designation, clock_ms=shared.clock_ms())


def purges(a: Node, peer: str = "b") -> list[Purge]:
    return [frame.purge for frame in a.sent_to(peer, Frame) if frame.purge is not None]


def batches(a: Node) -> list[str]:
    """Return the types of the batches that wait for the disk."""
    return [type(persist.batch).__name__ for persist in a.disk]


# --- when


def test_old_tombstone_is_removed_everywhere_when_all_voters_have_it() -> None:
    cluster, a, _, _ = three_nodes()
    a.write(put(b"key"))
    a.write(delete(b"key"))
    cluster.settle()
    assert tombstones_by_version(a) == 1
    cluster.pass_ms(SETTINGS.purge_after_ms - 1)
    assert tombstones_by_version(a) == 1, "the tombstone is too young"
    cluster.pass_ms(OLD_MS)
    for node in cluster.nodes.values():
        assert tombstones_by_version(node) == 0
        assert gc_horizon(node) != VERSION_ZERO
        with node.store.read() as txn:
            rows = list(txn.all_rows())
            assert len(rows) == sum(totals.live for _, totals in txn.all_totals()), (
                "only live rows are left"
            )
    cluster.assert_equal()


def test_expired_value_is_removed_some_time_after_its_expiry() -> None:
    cluster, a, _, _ = three_nodes()
    a.write(Put(SYSTEM_NAMESPACE, b"key", b"v", expires_in=60))
    cluster.settle()
    cluster.pass_ms(60_000 + SETTINGS.purge_after_ms)
    assert value_at(a.store, b"key") == b"v", "the value is hidden, but not removed"
    cluster.pass_ms(SETTINGS.digest_idle_ms + 2 * INTERVAL_MS)
    for node in cluster.nodes.values():
        with node.store.read() as txn:
            assert txn.row(SYSTEM_NAMESPACE, b"key") is None
            assert list(txn.expiring()) == []
    cluster.assert_equal()


def test_earliest_clock_of_the_voters_decides_which_values_have_expired() -> None:
    a = alone("b")
    a.write(Put(SYSTEM_NAMESPACE, b"key", b"v", expires_in=60))
    a.cluster.pass_ms(70_000)
    late = replace(digest_of_follower(a), clock_ms=EPOCH_MS + 60_000 + SETTINGS.purge_after_ms - 1)
    a.connect_peer("b", late)
    a.cluster.pass_ms(INTERVAL_MS)
    assert value_at(a.store, b"key") == b"v"
    a.receive("b", replace(late, clock_ms=late.clock_ms + 1_000))
    a.cluster.pass_ms(INTERVAL_MS)
    assert value_at(a.store, b"key") is None


def test_leader_writes_no_purge_when_there_is_nothing_to_remove() -> None:
    cluster, a, _, _ = three_nodes()
    a.write(put(b"key"), Put(SYSTEM_NAMESPACE, b"later", b"v", expires_in=600))
    cluster.pass_ms(OLD_MS)
    a.hold_disk()
    cluster.pass_ms(3 * INTERVAL_MS)
    assert "PurgeBatch" not in batches(a)


def test_leader_whose_clock_shows_1970_purges_nothing() -> None:
    cluster = Cluster()
    early = cluster.add("e", settings=replace(SETTINGS, purge_after_ms=3_600_000))
    with early.store.write() as txn:
        txn.set_designation(designated("e"))
    early.wall_offset_ms = -EPOCH_MS
    early.start()
    assert early.role == "leading"
    early.write(delete(b"key"))
    cluster.pass_ms(OLD_MS)
    assert tombstones_by_version(early) == 1


def test_next_purge_follows_at_once_when_rows_are_left(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With one Purge per interval, the leader could not keep up with very many deletes."""
    monkeypatch.setattr(purge_schedule, "PURGE_ROWS_MAX", 2)
    cluster, a, _, _ = three_nodes()
    for number in range(9):
        a.write(delete(b"key%d" % number))
    cluster.settle()
    cluster.pass_ms(SETTINGS.purge_after_ms)
    while tombstones_by_version(a) == 9:
        cluster.pass_ms(10)
    cluster.pass_ms(4 * 2 * SETTINGS.digest_busy_ms)
    assert tombstones_by_version(a) == 0
    assert [len(purges(a, name)) for name in "bc"] == [5, 5]
    cluster.assert_equal()
    notices = a.notices.count("purged")
    cluster.pass_ms(10 * INTERVAL_MS)
    assert a.notices.count("purged") == notices


def test_purge_is_repeated_after_a_full_disk() -> None:
    a = alone()
    a.write(delete(b"key"))
    a.cluster.pass_ms(SETTINGS.purge_after_ms - INTERVAL_MS)
    a.hold_disk()
    a.cluster.pass_ms(2 * INTERVAL_MS)
    while a.disk:
        a.fail()
    a.release_disk()
    assert tombstones_by_version(a) == 1
    a.cluster.pass_ms(2 * INTERVAL_MS)
    assert tombstones_by_version(a) == 0


def test_next_purge_waits_until_the_last_one_is_durable() -> None:
    a = alone()
    a.write(delete(b"key"))
    a.cluster.pass_ms(SETTINGS.purge_after_ms - INTERVAL_MS)
    a.hold_disk()
    a.cluster.pass_ms(5 * INTERVAL_MS)
    assert batches(a).count("PurgeBatch") == 1
    a.release_disk()
    assert tombstones_by_version(a) == 0


def test_stopping_leader_purges_nothing() -> None:
    a = alone()
    a.write(delete(b"key"))
    a.handle(Stop())
    a.cluster.pass_ms(OLD_MS)
    assert tombstones_by_version(a) == 1


def test_purge_of_a_leader_that_is_being_deposed_still_counts() -> None:
    """The Purge is already on its way to the disk. It becomes the last position in the log of a,
    and only then is the issuer closed.
    """
    cluster, a, b, _ = three_nodes()
    a.write(delete(b"key"))
    cluster.settle()
    cluster.pass_ms(SETTINGS.purge_after_ms + INTERVAL_MS // 2)
    a.hold_disk()
    cluster.pass_ms(INTERVAL_MS)
    cluster.replace_leader(a, b)
    assert a.role == "follower"
    assert a.machine.leadership.issuer is not None
    a.release_disk()
    cluster.pass_ms(OLD_MS)
    assert [tombstones_by_version(node) for node in cluster.nodes.values()] == [0, 0, 0]
    cluster.assert_equal()


# --- which nodes a Purge waits for


def test_voter_that_is_gone_blocks_purging_and_nothing_else() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters("abc", settings=SETTINGS)
    cluster.cut("a", "b")
    cluster.cut("b", "c")
    written = a.write(delete(b"key"))
    cluster.settle()
    cluster.pass_ms(10 * OLD_MS)
    assert a.replies[written].ending is Ending.ACKED
    assert [tombstones_by_version(node) for node in (a, c)] == [1, 1]
    assert a.machine.purge_schedule.blocked_by == b.id
    written = a.write(put(b"other"))
    cluster.settle()
    assert a.replies[written].ending is Ending.ACKED
    assert value_at(c.store, b"other") == b"value"
    cluster.link("a", "b")
    cluster.link("b", "c")
    cluster.pass_ms(OLD_MS)
    assert a.machine.purge_schedule.blocked_by is None
    assert [tombstones_by_version(node) for node in (a, b, c)] == [0, 0, 0]
    cluster.assert_equal()


def test_ordinary_replica_never_delays_a_purge() -> None:
    cluster, a, b, c = three_nodes()
    a.write(put(b"key"))
    cluster.settle()
    cluster.cut("a", "c")
    cluster.cut("b", "c")
    a.write(delete(b"key"))
    cluster.settle()
    cluster.pass_ms(OLD_MS)
    assert [tombstones_by_version(node) for node in (a, b)] == [0, 0]
    assert value_at(c.store, b"key") == b"value", "it was away"
    cluster.link("a", "c")
    cluster.link("b", "c")
    cluster.pass_ms(OLD_MS)
    assert value_at(c.store, b"key") is None
    assert "snapshot_received" in c.notices, "the positions that it lacks are below the GC horizon"
    cluster.assert_equal()


def test_ordinary_replica_that_shows_purged_issuers_does_not_delay_a_purge() -> None:
    """A replica whose disk is full cannot apply Purges, so its digests still show old issuers."""
    a = alone()
    a.write(delete(b"key"))
    a.cluster.pass_ms(OLD_MS)
    first = gc_horizon(a)
    assert first != VERSION_ZERO
    a.connect_peer("z", digest_of(vector(x=5), designation=a.machine.shared.designation))
    a.write(delete(b"key"))
    a.cluster.pass_ms(OLD_MS)
    assert tombstones_by_version(a) == 0
    assert gc_horizon(a) > first


@pytest.mark.parametrize(
    ("what", "changes"),
    [
        ("it does not follow this leader", {"designation": designated("b")}),
        ("it may still add to a log", {"leads": issuer_of("b")}),
        ("it is not bootstrapped", {"bootstrapped": False}),
        ("it has another GC horizon", {"vector": EMPTY_VECTOR}),
        ("it does not know the leader's clock", {"clock_ms": 0}),
    ],
)
def test_purge_waits_for_a_voter_whose_digest_does_not_count(
    what: str, changes: dict[str, object]
) -> None:
    a = alone("b")
    a.write(delete(b"first"))
    a.connect_peer("b", digest_of_follower(a))
    a.cluster.pass_ms(INTERVAL_MS)
    a.receive("b", digest_of_follower(a))
    a.cluster.pass_ms(OLD_MS)
    assert (tombstones_by_version(a), gc_horizon(a) != VERSION_ZERO) == (0, True)
    a.ack("b")
    a.write(delete(b"second"))
    a.receive("b", replace(digest_of_follower(a), **changes))  # type: ignore[arg-type]
    a.cluster.pass_ms(OLD_MS)
    assert (tombstones_by_version(a), a.machine.purge_schedule.blocked_by) == (1, node_id("b")), (
        what
    )
    a.receive("b", digest_of_follower(a))
    a.cluster.pass_ms(INTERVAL_MS)
    assert tombstones_by_version(a) == 0
    a.receive("b", digest_of_follower(a))  # the voter has applied the Purge, too
    assert a.machine.purge_schedule.blocked_by is None


def test_tombstone_that_a_voter_lacks_stays() -> None:
    a = alone("b")
    a.write(delete(b"first"))
    has_first = digest_of_follower(a)
    a.cluster.pass_ms(1)
    a.write(delete(b"second"))
    a.connect_peer("b", has_first)
    a.cluster.pass_ms(OLD_MS)
    assert [key for _, key, _ in all_rows(a.store) if key in (b"first", b"second")] == [b"second"]


def test_tombstone_above_a_voters_missing_chunks_stays() -> None:
    a = alone("b")
    a.write(delete(b"first"))
    visible = a.machine.shared.vector
    a.cluster.pass_ms(1)
    a.write(delete(b"second"))
    a.connect_peer("b", replace(digest_of_follower(a), visible=visible))
    a.cluster.pass_ms(OLD_MS)
    assert [key for _, key, _ in all_rows(a.store) if key in (b"first", b"second")] == [b"second"]


# --- limits of the GC horizon


def with_issuer(closed: int | None) -> Node:
    """Start a leader that has the log of x, an issuer of node b, up to position 5.

    `closed` is the position at which x was closed, or None if x is open.
    """
    a, at = alone(), 5
    key, text = encode_issuer(
        IssuerRow(X, node_id("b"), 1, None if closed is None else Stamp(closed))
    )
    row = (SYSTEM_NAMESPACE, key, encode_row(Kind.VALUE, text, None, 0, version(at)))
    a.connect_peer("z", digest_of(vector(x=at)))
    a.receive("z", Frame(1, X, Stamp(0), Stamp(at), ((Stamp(at), 0),), (row,)))
    a.disconnect_peer("z")
    return a


def test_gc_horizon_stays_below_everything_that_an_open_issuer_may_add() -> None:
    a = with_issuer(None)
    a.write(delete(b"key"))
    a.cluster.pass_ms(OLD_MS)
    assert (tombstones_by_version(a), gc_horizon(a)) == (1, VERSION_ZERO), (
        "the next entry of x could be below the GC horizon"
    )
    assert a.replies[a.close_issuer(X)].ending is Ending.ACKED
    a.cluster.pass_ms(OLD_MS)
    assert tombstones_by_version(a) == 0
    assert X not in a.machine.shared.issuers, (
        "the issuer ended below the GC horizon, so its row is removed"
    )


def test_gc_horizon_stays_below_the_end_of_a_closed_log_that_a_voter_lacks() -> None:
    a = with_issuer(5)
    a.write(put_voters("a", "b"))
    a.write(delete(b"key"))
    lacks = VersionVector(
        [*(top for top in a.machine.shared.vector.tops() if top != version(5)), version(4)]
    )
    a.connect_peer("b", replace(digest_of_follower(a), vector=lacks))
    a.cluster.pass_ms(OLD_MS)
    assert tombstones_by_version(a) == 1
    a.receive("b", digest_of_follower(a))
    a.cluster.pass_ms(INTERVAL_MS)
    assert tombstones_by_version(a) == 0


def test_gc_horizon_stays_below_late_entries_of_a_closed_issuer_until_voters_have_them() -> None:
    """An operator closed the issuer at position 3, but its node had written up to position 5."""
    a = with_issuer(3)
    a.write(put_voters("a", "b"))
    a.write(delete(b"key"))
    # Otherwise the leader would close the issuer again at once, at position 5.
    term = a.machine.leadership.term
    assert term is not None
    term.closer._is_waiting = True
    upto_3 = VersionVector(
        [*(top for top in a.machine.shared.vector.tops() if top != version(5)), version(3)]
    )
    a.connect_peer("b", replace(digest_of_follower(a), vector=upto_3))
    a.cluster.pass_ms(OLD_MS)
    assert tombstones_by_version(a) == 1
    a.receive("b", digest_of_follower(a))
    a.cluster.pass_ms(INTERVAL_MS)
    assert tombstones_by_version(a) == 0


def test_gc_horizon_stays_below_late_entries_of_a_closed_issuer_that_only_a_peer_shows() -> None:
    """These entries were acknowledged. Below a GC horizon they would count as covered and be
    lost.
    """
    a = with_issuer(None)
    a.write(delete(b"key"))
    assert a.replies[a.close_issuer(X)].ending is Ending.ACKED
    shown = digest_of_follower(a)
    a.connect_peer("z", replace(shown, vector=shown.vector.raised(version(7))))
    a.cluster.pass_ms(OLD_MS)
    assert tombstones_by_version(a) == 1
    a.receive("z", frame_of(5, 7))
    a.receive("z", digest_of_follower(a))  # now the leader closes the issuer at its true end
    a.cluster.pass_ms(OLD_MS)
    assert tombstones_by_version(a) == 0
    assert value_at(a.store, b"key7") == b"value"


def test_gc_horizon_stays_below_an_issuer_that_only_a_digest_shows() -> None:
    """The leader that uses this issuer is cut off. If the GC horizon were above its next entries,
    these would count as covered, and be lost.
    """
    a = alone()
    a.write(delete(b"key"))
    shown = digest_of_follower(a)
    a.connect_peer("z", replace(shown, vector=shown.vector.raised(version(7, "y", term=0))))
    a.machine.anti_entropy.pulls.pull_missing_after_grace()
    a.cluster.pass_ms(OLD_MS)
    assert tombstones_by_version(a) == 1


def test_gc_horizon_stays_below_young_entries_of_all_terms() -> None:
    """Young entries stay in the log, so a node that was away for a short time need not fetch a
    snapshot.
    """
    cluster, a, b, c = three_nodes()
    a.write(delete(b"old"))
    cluster.pass_ms(SETTINGS.purge_after_ms - 200)
    a.write(delete(b"young"))
    cluster.settle()
    a.move_leader("b")
    cluster.pass_ms(INTERVAL_MS + 300)
    assert b.role == "leading"
    assert [key for _, key, _ in all_rows(c.store) if key in (b"old", b"young")] == [b"young"]
    cluster.pass_ms(OLD_MS)
    assert tombstones_by_version(c) == 0


def test_leader_issues_no_purge_that_would_not_raise_the_gc_horizon() -> None:
    a = alone("b")
    a.write(delete(b"key"))
    a.cluster.pass_ms(OLD_MS)
    a.connect_peer("b", digest_of(designation=a.machine.shared.designation, clock_ms=EPOCH_MS))
    a.hold_disk()
    a.cluster.pass_ms(INTERVAL_MS)
    assert "PurgeBatch" not in batches(a)


# --- visible vectors (see also test_chunk_rows.py)


def test_digest_of_a_node_without_chunks_shows_its_visible_vector() -> None:
    a = Cluster().add("a")
    a.connect_peer("z", digest_of())
    a.receive("z", frame_of(0, 7))
    a.receive("z", frame_with(7, 8, key=b"large", row=chunked_row(8, b"value")))
    a.receive("z", frame_of(8, 10))
    a.connect_peer("b")
    digest = a.sent_to("b", Digest)[-1]
    assert (digest.vector, digest.visible) == (vector(x=10), vector(x=7))
