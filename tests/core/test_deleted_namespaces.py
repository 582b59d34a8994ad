"""The tombstone of a namespace also wins over newer entries of the namespace. So a Purge removes it
only when no entry of the namespace can arrive any more [I7, I8].
"""

from __future__ import annotations

from dataclasses import replace

from kvp2p.core.data.messages import Digest, Frame
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.core.transaction.batches import FrameBatch, SnapshotBatch
from kvp2p.core.transaction.purge_entry import Obstacle
from kvp2p.ids import SYSTEM_NAMESPACE, Stamp, make_version
from tests.core.harness import (
    SPACE,
    Cluster,
    Node,
    apply,
    digest_of,
    fix_voters,
    frame_with,
    issuer_of,
    new_store,
    put,
    tombstone_row,
    value_at,
    value_row,
    vector,
)
from tests.core.purges import below, filled, part_of, with_gc_horizon

SETTINGS = ReplicaSettings(purge_interval_ms=1_000, purge_after_ms=2_000, purge_skew_ms=500)
OLD_MS = SETTINGS.purge_after_ms + 2 * SETTINGS.purge_interval_ms
AT = Stamp(5)  # the position of the deletion in the log of x


def leader() -> tuple[Node, VersionVector]:
    """Return a leader that wrote to a namespace before it learned of the deletion by issuer x.

    Also return a vector that covers the deletion, but not that write.
    """
    a = Cluster().add("a", leads=True, settings=SETTINGS)
    a.make_space()
    before = a.machine.shared.vector
    a.cluster.pass_ms(1)
    assert a.replies[a.write(put(b"key", namespace=SPACE))].ending is Ending.ACKED
    row = (SYSTEM_NAMESPACE, namespace_key(SPACE), tombstone_row(AT))
    a.connect_peer("z", digest_of(vector(x=AT)))
    a.receive("z", Frame(1, issuer_of("x"), Stamp(0), AT, ((AT, 0),), (row,)))
    a.disconnect_peer("z")
    assert value_at(a.store, b"key", SPACE) is None
    a.write(*fix_voters("ab"))
    return a, before.join(vector(x=AT))


def seen_by(a: Node) -> Digest:
    shared = a.machine.shared
    return digest_of(shared.vector, designation=shared.designation, clock_ms=shared.clock_ms())


def has_tombstone(a: Node) -> bool:
    with a.store.read() as txn:
        return txn.row(SYSTEM_NAMESPACE, namespace_key(SPACE)) is not None


def test_tombstone_of_a_namespace_stays_while_another_issuer_is_open() -> None:
    a, _ = leader()
    a.connect_peer("b", seen_by(a))
    a.cluster.pass_ms(OLD_MS)
    assert has_tombstone(a)
    assert a.replies[a.close_issuer(issuer_of("x"))].ending is Ending.ACKED
    for _ in range(2):
        a.receive("b", seen_by(a))
        a.cluster.pass_ms(OLD_MS)
    assert not has_tombstone(a)


def test_tombstone_of_a_namespace_stays_while_a_voter_lacks_an_entry_of_it() -> None:
    """Without the tombstone, the voter would keep an entry that all others have dropped."""
    a, before = leader()
    assert a.replies[a.close_issuer(issuer_of("x"))].ending is Ending.ACKED
    a.connect_peer("b", replace(seen_by(a), vector=before))
    a.cluster.pass_ms(OLD_MS)
    assert has_tombstone(a)
    for _ in range(2):
        a.receive("b", seen_by(a))
        a.cluster.pass_ms(OLD_MS)
    assert not has_tombstone(a)


def test_frame_does_not_restore_a_namespace_that_a_snapshot_has_removed() -> None:
    store = filled(new_store())
    newer = frame_with(0, 30, key=b"key", row=value_row(30, issuer="y"), issuer="y")
    assert apply(store.copy(), FrameBatch(newer)).obstacle is Obstacle.NONE, (
        "the row of its namespace may arrive later"
    )
    peers = with_gc_horizon(below(11), x=20).raised(make_version(1, Stamp(30), issuer_of("y")))
    apply(store, SnapshotBatch(part_of(peers, to=b"key3"), None))
    assert apply(store, FrameBatch(newer)).obstacle is Obstacle.MAYBE_DELETED
    assert value_at(store, b"key", SPACE) is None
    made = (SYSTEM_NAMESPACE, namespace_key(SPACE), value_row(29, issuer="y"))
    positions = ((Stamp(29), 1), *newer.positions)
    with_namespace = replace(newer, positions=positions, rows=(*newer.rows, made))
    assert apply(store, FrameBatch(with_namespace)).obstacle is Obstacle.NONE
