"""Planted bugs of purging, snapshots and logs.

In and out: `BROKEN_RULES` contains these bugs by name. The simulator and the model of
`tests/core/purge_model.py` both use them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import ClassVar

from kvp2p.core.data.entry import row_version
from kvp2p.core.data.messages import (
    ChunkPull,
    Frame,
    KeyedRow,
    Message,
    Pull,
    PullEnd,
    SnapshotRequest,
)
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.machine.events import Event, Received
from kvp2p.core.transaction.apply import apply_batch, state_hash_seed
from kvp2p.core.transaction.batches import Batch, BatchResult, FrameBatch, PurgeBatch, SnapshotBatch
from kvp2p.core.transaction.garbage_collection import GarbageCollector
from kvp2p.core.transaction.purge_entry import Obstacle, next_version
from kvp2p.core.transaction.row_join import RowJoiner
from kvp2p.core.transaction.serve import serve
from kvp2p.core.transaction.store_port import ReadTransaction, WriteTransaction
from kvp2p.ids import make_version, version_issuer, version_stamp
from kvp2p.sim.planted_bugs.store_rules import HostWithRules, StoreRules, refreshed_result


class MissingRowSkipped(StoreRules):
    """A node that answers a pull leaves out log positions whose rows are gone [I3]."""

    def serve(
        self, txn: ReadTransaction, request: Pull | SnapshotRequest | ChunkPull
    ) -> Iterator[Message]:
        if not isinstance(request, Pull):
            yield from serve(txn, request)
            return
        reached = after = request.after
        is_below_log_start = txn.log_start.covered_upto(request.term, request.issuer) > after
        while True:
            *frames, end = serve(txn, replace(request, after=after))
            for frame in frames:
                assert isinstance(frame, Frame), "a pull is answered by frames and one end"
                yield replace(frame, after=reached)
                reached = frame.upto
            assert isinstance(end, PullEnd), "the last message is the end"
            missing = next(txn.positions(request.issuer, end.upto), None)
            if not end.trimmed or missing is None or is_below_log_start:
                yield end
                return
            after = missing[0]


class CoveredEntryApplied(StoreRules):
    """An entry that the vector covers is applied, so a deleted key can return [I1]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        vector = txn.vector
        result = apply_batch(txn, batch, is_full=is_full)
        rows: tuple[KeyedRow, ...] = ()
        if (
            isinstance(batch, FrameBatch)
            and vector.covered_upto(batch.frame.term, batch.frame.issuer) >= batch.frame.after
        ):
            rows = batch.frame.rows
        elif isinstance(batch, SnapshotBatch) and result.next_slice is None:
            rows = batch.part.rows
        _join(txn, (row for row in rows if vector.covers(row_version(row[2]))))
        return refreshed_result(txn, result)


class CoveredFrameApplied(HostWithRules):
    """An entry that the vector covers is applied, so a deleted key can return [I1]."""

    rules = CoveredEntryApplied()

    def deliver(self, event: Event) -> None:
        """Handle an event. Also apply covered frames, which the machine itself ignores."""
        super().deliver(event)
        if isinstance(event, Received) and isinstance(event.message, Frame):
            frame = event.message
            with self.disk.store.write() as txn:
                if txn.vector.covered_upto(frame.term, frame.issuer) >= frame.upto:
                    _join(txn, frame.rows)


def _join(txn: WriteTransaction, rows: Iterable[KeyedRow]) -> None:
    joining = RowJoiner(txn, state_hash_seed(txn))
    for namespace, key, row in rows:
        joining.join(namespace, key, row)
    joining.finish()


class GcHorizonAboveOpenIssuer(StoreRules):
    """A Purge raises the GC horizon above entries that an open issuer may still add [I8]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        if isinstance(batch, PurgeBatch):
            batch = replace(
                batch, gc_horizon_max=next_version(batch.floor, batch.term, batch.issuer)
            )
        return apply_batch(txn, batch, is_full=is_full)


class IssuerBelowGcHorizonUnknown(StoreRules):
    """A snapshot ignores the peer's GC horizon, so rows that the peer has purged can stay [I6]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        if isinstance(batch, SnapshotBatch):
            batch = replace(
                batch, part=replace(batch.part, vector=VersionVector(batch.part.vector.tops()))
            )
        return apply_batch(txn, batch, is_full=is_full)


class PurgePassedUnapplied(StoreRules):
    """The vector covers a Purge that was not applied [I8]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        result = apply_batch(txn, batch, is_full=is_full)
        if not isinstance(batch, FrameBatch) or not result.obstacle:
            return result
        frame = batch.frame
        txn.set_vector(txn.vector.raised(make_version(frame.term, frame.upto, frame.issuer)))
        return refreshed_result(txn, result._replace(obstacle=Obstacle.NONE))


class LogStartLeftBySnapshot(StoreRules):
    """A snapshot raises the vector but not the log start, so a node serves logs with gaps [I6]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        floor = txn.log_start
        result = apply_batch(txn, batch, is_full=is_full)
        if isinstance(batch, SnapshotBatch):
            txn.set_log_start(floor)
        return refreshed_result(txn, result)


class SnapshotEndsAtLastVector(StoreRules):
    """After a snapshot, a node has the vector of the last part, not of the first [I6]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        if isinstance(batch, SnapshotBatch) and batch.end is not None:
            batch = replace(batch, end=batch.part.vector)
        return apply_batch(txn, batch, is_full=is_full)


class LogByRowStamps(StoreRules):
    """A node's log has the stamps of the received rows instead of the frame's positions [I3]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        if not isinstance(batch, FrameBatch):
            return apply_batch(txn, batch, is_full=is_full)
        frame = batch.frame
        covered = txn.vector.covered_upto(frame.term, frame.issuer)
        result = apply_batch(txn, batch, is_full=is_full)
        if frame.after <= covered < frame.upto:
            txn.remove_positions(
                frame.issuer, [stamp for stamp, _ in frame.positions if stamp > covered]
            )
            rows = [(row_version(row), (namespace, key)) for namespace, key, row in frame.rows]
            own = [
                (version_stamp(version), where)
                for version, where in rows
                if version_issuer(version) == frame.issuer
            ]
            txn.put_positions(frame.issuer, sorted(own))
        return result


class AbandonedSnapshotGcHorizon(StoreRules):
    """After an unfinished snapshot, a Purge overlooks rows below the peer's GC horizon [I8]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        result = apply_batch(txn, batch, is_full=is_full)
        if isinstance(batch, SnapshotBatch) and not txn.uncovered.is_empty:
            txn.set_uncovered(txn.uncovered.with_gc_horizon(batch.part.vector.gc_horizon))
        return refreshed_result(txn, result)


class _ObstacleIgnored(StoreRules):
    """A Purge is applied although the obstacle `ignored` forbids it [I8]."""

    ignored: ClassVar[Obstacle]

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        result = apply_batch(txn, batch, is_full=is_full)
        if not isinstance(batch, FrameBatch) or result.obstacle is not self.ignored:
            return result
        frame = batch.frame
        assert frame.purge is not None, "only a Purge has obstacles"
        rows = RowJoiner(txn, state_hash_seed(txn))
        GarbageCollector(txn, rows).apply(
            frame.purge, make_version(frame.term, frame.upto, frame.issuer)
        )
        rows.finish()
        return refreshed_result(txn, result._replace(obstacle=Obstacle.NONE))


class PurgedBeforeFloor(_ObstacleIgnored):
    """A replica applies a Purge before its vector covers the purge floor [I8]."""

    ignored = Obstacle.BEHIND


class UnknownRowsIgnored(_ObstacleIgnored):
    """A replica applies a Purge although it has an older row that the leader does not know [I8]."""

    ignored = Obstacle.UNKNOWN_ENTRIES


class PurgedTooSoon(StoreRules):
    """A Purge removes values that expire within the next minute [C2]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        if isinstance(batch, PurgeBatch):
            batch = replace(batch, before_s=batch.before_s + 60)
        return apply_batch(txn, batch, is_full=is_full)


class NeverPurged(StoreRules):
    """A leader never purges, so tombstones and expired values stay for ever [I8]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        if isinstance(batch, PurgeBatch):
            batch = replace(batch, gc_horizon_max=txn.vector.gc_horizon)
        return apply_batch(txn, batch, is_full=is_full)


BROKEN_RULES: dict[str, StoreRules] = {
    "frame skips a missing row": MissingRowSkipped(),
    "covered entry applied again": CoveredEntryApplied(),
    "GC horizon above an open issuer": GcHorizonAboveOpenIssuer(),
    "issuer below the GC horizon read as unknown": IssuerBelowGcHorizonUnknown(),
    "vector passes an unapplied purge": PurgePassedUnapplied(),
    "snapshot leaves the log start behind": LogStartLeftBySnapshot(),
    "snapshot ends at the vector of its last part": SnapshotEndsAtLastVector(),
    "log indexed by row stamps": LogByRowStamps(),
    "purge applied before its floor is reached": PurgedBeforeFloor(),
    "purge ignores rows of unknown leaders": UnknownRowsIgnored(),
    "abandoned snapshot keeps the GC horizon of its peer": AbandonedSnapshotGcHorizon(),
}
