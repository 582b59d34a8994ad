"""Purges at the leader: when it issues one, what the Purge removes, and that all replicas then have
the same rows [I8].
"""

from __future__ import annotations

from kvp2p.core.data.vector import VersionVector
from kvp2p.core.transaction.batches import FrameBatch
from tests.core.harness import (
    all_rows,
    apply,
    frame_of,
    new_store,
    tombstone_row,
    value_row,
    vector,
    version,
)
from tests.core.purges import below, expiring_row, filled, frame, order, with_gc_horizon

FLOOR = vector(x=10)
ALL = below(11)  # a GC horizon above all entries of `filled`


def test_purge_removes_the_same_rows_on_the_leader_and_on_replicas() -> None:
    leader, replica = filled(new_store()), filled(new_store("b"))
    ordered = order(leader, 20, below(8), FLOOR, before_s=150)
    assert ordered.frame is not None
    assert (ordered.frame.after, ordered.frame.upto, ordered.frame.rows) == (10, 20, ())
    assert ordered.vector == with_gc_horizon(below(8), x=20)
    taken = apply(replica, FrameBatch(ordered.frame))
    assert all_rows(replica) == all_rows(leader)
    assert (taken.vector, taken.log_start, taken.state_hash) == (
        ordered.vector,
        ordered.log_start,
        ordered.state_hash,
    )


def test_purge_without_garbage_is_not_issued() -> None:
    store = new_store()
    apply(store, FrameBatch(frame(value_row(1), expiring_row(2, 100), tombstone_row(3))))
    result = order(store, 20, below(3), vector(x=3), before_s=99)
    assert (result.frame, result.vector) == (None, vector(x=3))
    assert order(store, 20, below(3), vector(x=3), before_s=100).frame is not None


def test_purge_is_not_issued_unless_it_raises_the_gc_horizon() -> None:
    store = filled(new_store())
    assert order(store, 20, below(7), FLOOR).frame is not None
    assert order(store, 21, below(7), FLOOR, before_s=300).frame is None


def test_next_purge_removes_the_tombstones_above_the_limit() -> None:
    store = filled(new_store())
    purges = [order(store, 20 + number, ALL, FLOOR, rows_max=2) for number in range(4)]
    gc_horizons = [
        one.frame.purge.gc_horizon
        for one in purges
        if one.frame is not None and one.frame.purge is not None
    ]
    assert gc_horizons == [version(6), version(10), ALL]
    assert [one.rows_changed for one in purges] == [2, 2, 1, 0]
    assert purges[-1].frame is None


def test_next_purge_removes_the_expired_rows_above_the_limit() -> None:
    store = new_store()
    apply(store, FrameBatch(frame(*(expiring_row(stamp, 100) for stamp in range(1, 6)))))
    purges = [
        order(
            store,
            20 + number,
            below(6 + number),
            vector(x=5 if number == 0 else 19 + number),
            before_s=300,
            rows_max=2,
        )
        for number in range(3)
    ]
    assert [one.rows_changed for one in purges] == [2, 2, 1]
    assert all_rows(store) == []


def test_purge_is_not_issued_if_an_unknown_entry_has_arrived() -> None:
    store = filled(new_store())
    apply(store, FrameBatch(frame_of(0, 5, issuer="y", key=b"of y %d")))
    result = order(store, 20, ALL, FLOOR)
    assert (result.frame, result.vector) == (None, vector(x=10, y=5))


def test_purge_can_be_the_first_position_of_a_log() -> None:
    store = new_store()
    apply(store, FrameBatch(frame(tombstone_row(3, "y"), first=3, issuer="y")))
    ordered = order(store, 20, below(4), VersionVector([version(3, "y")]))
    assert ordered.frame is not None
    assert (ordered.frame.after, ordered.vector) == (0, with_gc_horizon(below(4), x=20))
