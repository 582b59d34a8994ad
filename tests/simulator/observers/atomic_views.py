"""Looks at a store after each entry and snapshot part: do its readers see all of an atomic write?

Decides: when a part of an atomic write is a violation of C17, and when it is only counted.
Keeps true: a part is allowed in two cases. A snapshot copies rows in the order of their keys. And a
sender that lacks the row of a position sends the newest row of that key instead, which may belong
to a later atomic write.
In and out: the batches that disks have stored in; texts of violations and counts out.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from kvp2p.core.data.log_entry import KeyedRow, LogEntry, RowKey
from kvp2p.core.data.row import row_version
from kvp2p.core.ids import Version, with_stamp
from kvp2p.core.state.batches import (
    AppendBatch,
    ApplyBatch,
    Batch,
    BatchResult,
    SnapshotBatch,
)
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import is_namespace_deleted
from tests.simulator.exemptions import Exemption
from tests.simulator.world.host import Host

# The names of the counts.
WHOLE: Final = "atomic writes shown whole"
PART_IN_SNAPSHOT: Final = "atomic writes shown in part during a snapshot"
PART_WITHOUT_HISTORY: Final = "atomic writes shown in part for lack of history"
_EXEMPTIONS: Final = {
    PART_IN_SNAPSHOT: Exemption.ATOMIC_WRITE_IN_A_SNAPSHOT,
    PART_WITHOUT_HISTORY: Exemption.ATOMIC_WRITE_WITHOUT_HISTORY,
}


class AtomicViews:
    """The atomic writes of a run, and how nodes have shown them."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._keys: dict[Version, list[RowKey]] = {}  # of each atomic write
        self._written: dict[Version, Version] = {}  # the row version of each position

    def on_applied(self, host: Host, batch: Batch, result: BatchResult) -> Iterator[str]:
        """Look at the store of a host that has applied a batch. Yield the violations."""
        if isinstance(batch, AppendBatch | ApplyBatch):
            for entry in batch.entries:
                self._remember(entry)
        if isinstance(batch, ApplyBatch):
            for entry in batch.entries:
                if entry.position <= result.state.tail.position:  # otherwise it was not applied
                    excuse = "" if self._has_written_rows(entry) else PART_WITHOUT_HISTORY
                    yield from self._look(host, entry.rows, excuse)
        elif isinstance(batch, SnapshotBatch) and result.state.bootstrapped:
            yield from self._look(host, batch.part.rows, PART_IN_SNAPSHOT)

    def _look(self, host: Host, rows: Sequence[KeyedRow], excuse: str) -> Iterator[str]:
        for version in sorted(self._keys.keys() & {row_version(row) for _, _, row in rows}):
            with host.disk.store.read() as txn:
                older = [key for key in self._keys[version] if _is_older(txn, key, version)]
            if not older:
                self.counts[WHOLE] += 1
            elif excuse:
                _EXEMPTIONS[excuse].applies()
                self.counts[excuse] += 1
            else:
                yield f"shows the atomic write {version.hex()}, but not its key {older[0][1]!r}"

    def _remember(self, entry: LogEntry) -> None:
        """The first disk that has a position has got it from the leader, with its own row."""
        for stamp, index in entry.positions:
            position, (namespace, key, row) = with_stamp(entry.position, stamp), entry.rows[index]
            if position not in self._written:
                version = self._written[position] = row_version(row)
                if version != position or version in self._keys:
                    self._keys.setdefault(version, []).append((namespace, key))

    def _has_written_rows(self, entry: LogEntry) -> bool:
        """Return whether each position of an entry has the row that was written there."""
        return all(
            row_version(entry.rows[index][2]) == self._written[with_stamp(entry.position, stamp)]
            for stamp, index in entry.positions
        )


def _is_older(txn: ReadTransaction, row_key: RowKey, version: Version) -> bool:
    """Return whether readers see a key as it was before a version."""
    shown = shown_row(txn, *row_key)
    if is_namespace_deleted(txn, row_key[0]) or is_lost(txn, *row_key):
        return False
    if shown is None:
        # A missing row proves nothing if the version is older than a GC horizon. A Purge may have
        # removed the row since then.
        return version > txn.gc_horizon
    return row_version(shown) < version
