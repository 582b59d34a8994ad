"""Planted bugs of purging and snapshots."""

from dataclasses import replace

from msgspec import structs

from kvp2p.core.state.apply import apply_batch, state_of
from kvp2p.core.state.batches import Batch, BatchResult, SnapshotBatch
from kvp2p.core.state.judge import Judgement, WriteGroup
from kvp2p.core.state.store_port import ReadTransaction, WriteTransaction
from tests.simulator.planted_bugs.store_rules import StoreRules
from tests.simulator.world.host import Host


class SnapshotRemovesNothing(StoreRules):
    """A snapshot keeps the rows that its sender has purged [I6]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        if isinstance(batch, SnapshotBatch):
            part = batch.part
            rows = {
                row[:2]: row
                for row in (*txn.all_rows(after=part.after), *part.rows)
                if part.upto is None or row[:2] <= part.upto
            }
            batch = replace(batch, part=structs.replace(part, rows=tuple(sorted(rows.values()))))
        return apply_batch(txn, batch, is_full=is_full)


class LogStartLeftBySnapshot(StoreRules):
    """A snapshot raises the position but not the log start, so its log has a gap [I6]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        log_start = txn.log_start
        result = apply_batch(txn, batch, is_full=is_full)
        if isinstance(batch, SnapshotBatch):
            txn.set_log_start(log_start)
        return result._replace(state=state_of(txn))


class SnapshotEndsAtLastPosition(StoreRules):
    """After a snapshot, a node has the position of the last part, not of the first [I6]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        if isinstance(batch, SnapshotBatch) and batch.end is not None:
            batch = replace(batch, end=batch.part.position)
        return apply_batch(txn, batch, is_full=is_full)


class PurgedTooSoon(Host):
    """A Purge removes values that expire within the next minute [C2]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        limits = group.purge and group.purge._replace(expired_by_s=group.purge.expired_by_s + 60)
        return super().judge(txn, group._replace(purge=limits))


class NeverPurged(Host):
    """A leader never purges, so tombstones and expired values stay for ever [I8]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        return super().judge(txn, group._replace(purge=None))
