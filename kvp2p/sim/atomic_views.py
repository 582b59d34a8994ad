"""Looks at a store after each frame and snapshot part: do its readers see all of an atomic write?

Decides: when a part of an atomic write is a violation of C17, and when it is only counted.
Keeps true: a part is allowed in two cases. A snapshot copies rows in the order of their keys. And a
sender that lacks the row of a position sends the newest row of that key instead, which may belong
to a later atomic write.
In and out: the batches that disks have stored in; texts of violations and counts out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from kvp2p.core.data.entry import row_version
from kvp2p.core.data.messages import Frame, RowKey
from kvp2p.core.data.operations import Delete, Ending, Put, is_atomic
from kvp2p.core.transaction.batches import Batch, BatchResult, FrameBatch, SnapshotBatch, WriteGroup
from kvp2p.core.transaction.chunk_rows import shown_row
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.core.transaction.system_state import is_namespace_deleted
from kvp2p.ids import Stamp, Version, make_version
from kvp2p.sim.host import Host

# The names of the counts.
WHOLE: Final = "atomic writes shown whole"
PART_IN_SNAPSHOT: Final = "atomic writes shown in part during a snapshot"
PART_WITHOUT_HISTORY: Final = "atomic writes shown in part for lack of history"


class AtomicViews:
    """The atomic writes of a run, and how nodes have shown them."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._keys: dict[Version, list[RowKey]] = {}  # of each atomic write
        self._written: dict[Version, Version] = {}  # the row version of each of their positions

    def on_applied(self, host: Host, batch: Batch, result: BatchResult) -> Iterator[str]:
        """Look at the store of a host that has applied a batch. Yield the violations."""
        if isinstance(batch, WriteGroup):
            self._remember(batch, result)
            return
        if isinstance(batch, FrameBatch):
            rows = batch.frame.rows
            excuse = "" if self._has_written_rows(batch.frame) else PART_WITHOUT_HISTORY
            if not result.vector.covers(_end_of(batch.frame)):
                return  # the frame was not applied
        elif isinstance(batch, SnapshotBatch) and result.bootstrapped:
            rows, excuse = batch.part.rows, PART_IN_SNAPSHOT
        else:
            return
        for version in sorted(self._keys.keys() & {row_version(row) for _, _, row in rows}):
            with host.disk.store.read() as txn:
                older = [key for key in self._keys[version] if _is_older(txn, key, version)]
            if not older:
                self.counts[WHOLE] += 1
            elif excuse:
                self.counts[excuse] += 1
            else:
                yield f"shows the atomic write {version.hex()}, but not its key {older[0][1]!r}"

    def _remember(self, group: WriteGroup, result: BatchResult) -> None:
        for write, outcome in zip(group.writes, result.outcomes, strict=True):
            version, changes = outcome.version, write.operations
            if outcome.ending is Ending.ACKED and version is not None and is_atomic(changes[0]):
                self._keys[version] = [
                    (one.namespace, one.key) for one in changes if isinstance(one, Put | Delete)
                ]
                for stamp in range(write.first_stamp, write.first_stamp + len(changes)):
                    self._written[make_version(group.term, Stamp(stamp), group.issuer)] = version

    def _has_written_rows(self, frame: Frame) -> bool:
        """Return whether each position of a frame has the row that was written there."""
        for stamp, index in frame.positions:
            position = make_version(frame.term, stamp, frame.issuer)
            if row_version(frame.rows[index][2]) != self._written.get(position, position):
                return False
        return True


def _end_of(frame: Frame) -> Version:
    return make_version(frame.term, frame.upto, frame.issuer)


def _is_older(txn: ReadTransaction, row_key: RowKey, version: Version) -> bool:
    """Return whether readers see a key as it was before a version."""
    shown = shown_row(txn, *row_key)
    if is_namespace_deleted(txn, row_key[0]):
        return False
    if shown is None:
        # A missing row proves nothing if the version is older than a GC horizon. A Purge may have
        # removed the row since then.
        return version >= max(txn.vector.gc_horizon, txn.snapshot_gc_horizon)
    return row_version(shown) < version
