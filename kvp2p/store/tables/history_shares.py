"""Divides the space of the history among the namespaces, by max-min fairness.

All namespaces have one size limit together. When it is reached, the namespace with the largest
*share* drops its oldest rows. So a namespace that is alone may use all space, and one that needs
little keeps its rows until they are too old, whatever the others write.

Before format 4, an entry does not name its namespace. Such entries form one more share, which has
the owner UNDIVIDED. It gets no new entries after the upgrade, and shrinks by the same rules.

    meta   'history/' ‖ namespace → size of its share 8 ‖ its stamp `start` 8

Keeps true
* The sizes of all shares add up to `HistoryTotals.kept`. UNDIVIDED has the rest, and no record.
* The history has each state of a namespace from the later of two stamps on: its own `start`, and
  that of `HistoryTotals`. Dropping a row raises the first, or the second if it was UNDIVIDED.
* The record of a deleted namespace is removed with its last row, so records do not pile up [I9].
Source: Bertsekas and Gallager, *Data Networks* (1992), section 6.5.2.
"""

import heapq
import math
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping
from itertools import accumulate, islice
from typing import Final, NamedTuple

from kvp2p.core.ids import ID_BYTES, NamespaceId, Stamp
from kvp2p.core.limits import STAMP_MAX
from kvp2p.core.state.chunk_rows import ChunkRows
from kvp2p.store.tables import history
from kvp2p.store.tables.history import UNDIVIDED, HistoryTotals
from kvp2p.store.tables.layout import META, SHARE_PREFIX, ReadableTables, WritableTables

_RECORD: Final = struct.Struct(">2Q")
# A full history drops this much more than it must. Then most small transactions drop nothing, and
# do not change the pages of its oldest rows. Guess.
_SPARE_BYTES: Final = 16 * 1024
# The largest share may drop this part of its size at once. Otherwise equal shares would take turns
# with single rows, and each turn costs a search. Guess.
_TURN_DIVISOR: Final = 256
_SHARES_READ_MAX: Final = 1_000  # for one request, which then takes about a millisecond; guess


class Share(NamedTuple):
    """The bytes that a namespace has in the history, and the stamp of its latest gap."""

    kept: int = 0
    start: Stamp = Stamp(0)


def stored_share(tables: ReadableTables, namespace: NamespaceId) -> Share:
    """Return the record of a namespace."""
    raw = tables.get(META, SHARE_PREFIX + namespace)
    return Share() if raw is None else Share(*_RECORD.unpack(raw))


def stored_shares(tables: ReadableTables) -> Iterator[tuple[NamespaceId, Share]]:
    """Iterate over all records."""
    for name, raw in tables.scan(META, SHARE_PREFIX):
        if name[:-ID_BYTES] != SHARE_PREFIX:
            return
        yield NamespaceId(bytes(name[-ID_BYTES:])), Share(*_RECORD.unpack(raw))


def size_after_drop(bytes_max: int) -> int:
    """Return the size to which a history shrinks when it exceeds its limit."""
    return bytes_max - min(bytes_max // 1_000, _SPARE_BYTES)


class Room:
    """Says how large the share of a namespace can grow, if the other namespaces write nothing.

    The answer may be too low if there are very many shares, because only some of them are read.
    """

    def __init__(self, tables: ReadableTables, total: int, bytes_max: int) -> None:
        shares = list(islice(stored_shares(tables), _SHARES_READ_MAX))
        sizes = [share.kept for _, share in shares]
        rest = max(0, total - sum(sizes))
        is_whole = len(shares) < _SHARES_READ_MAX
        self._read = {namespace for namespace, _ in shares}
        self._unread_bytes = 0 if is_whole else rest
        self._sizes = sorted([*sizes, rest] if is_whole else sizes)
        self._sums = list(accumulate(self._sizes, initial=0))
        self._bytes_max = size_after_drop(bytes_max)

    def for_share(self, namespace: NamespaceId, kept: int) -> int:
        """Return the room of a namespace, whose share has `kept` bytes now."""
        is_read = namespace in self._read

        def total_at(level: int) -> int:
            """Return the whole size if this share has `level` bytes, and no other one has more."""
            smaller = bisect_left(self._sizes, level)
            others = self._sums[smaller] + level * (len(self._sizes) - smaller) + self._unread_bytes
            return level + others - (min(kept, level) if is_read else kept)

        level = bisect_right(range(1, self._bytes_max + 1), self._bytes_max, key=total_at)
        if level == self._bytes_max:
            return level
        return max(1, level - level // _TURN_DIVISOR)  # 0 says that the node keeps no history


class HistoryShares:
    """The shares of a store, as its write transactions see them. `flush` stores the changes."""

    def __init__(self, tables: ReadableTables, total: int) -> None:
        stored = list(stored_shares(tables))
        self._sizes: dict[bytes, int] = {owner: share.kept for owner, share in stored}
        self._sizes[UNDIVIDED] = max(0, total - sum(self._sizes.values()))
        self._starts: dict[bytes, Stamp] = {owner: share.start for owner, share in stored}
        # The stamp of the oldest row of a share, if it is known. With it, a trim reads only the
        # shares that have changed or are due.
        self._oldest: dict[bytes, float] = {}
        self._changed: dict[bytes, None] = {}

    @property
    def has_undivided(self) -> bool:
        """Whether the history has entries that do not name their namespace."""
        return self._sizes[UNDIVIDED] > 0

    def of(self, owner: bytes) -> Share:
        """Return the present record of a namespace."""
        return Share(self._sizes.get(owner, 0), self._starts.get(owner, Stamp(0)))

    def grow(self, owner: bytes, added_bytes: int) -> None:
        """Count the entries that were added to a share."""
        self._sizes[owner] = self._sizes.get(owner, 0) + added_bytes
        self._oldest.pop(owner, None)
        self._changed[owner] = None

    def note_gap(self, namespace: bytes, stamp: Stamp) -> None:
        """Store that the history may lack states of a namespace from before a stamp."""
        if stamp > self._starts.get(namespace, 0):
            self._starts[namespace] = stamp
            self._sizes.setdefault(namespace, 0)
            self._changed[namespace] = None

    def set_sizes(self, sizes: Mapping[bytes, int]) -> None:
        """Replace all sizes by those that a salvage has counted."""
        self._sizes = dict.fromkeys(self._sizes, 0) | dict(sizes)
        self._oldest.clear()
        self._changed.update(dict.fromkeys(self._sizes))

    def shrink(
        self,
        tables: WritableTables,
        chunks: ChunkRows,
        totals: HistoryTotals,
        bytes_max: int,
        rows_max: int,
    ) -> tuple[HistoryTotals, bool]:
        """Drop rows of the largest shares until the history has at most `bytes_max`.

        Stop after `rows_max` rows. Return the new totals, and whether more rows must be dropped.
        """
        if totals.kept <= bytes_max:
            return totals, False
        largest = [(-size, owner) for owner, size in self._sizes.items() if size]
        heapq.heapify(largest)
        while largest and rows_max and totals.kept > bytes_max:
            _, owner = heapq.heappop(largest)
            size = self._sizes[owner]
            lead = size + (largest[0][0] if largest else 0)
            wanted_bytes = min(totals.kept - bytes_max, max(lead + 1, size // _TURN_DIVISOR))
            dropped = history.drop_oldest(tables, chunks, owner, wanted_bytes, Stamp(0), rows_max)
            totals = self._count(totals, owner, dropped)
            rows_max -= dropped.rows
            if size := self._sizes[owner]:
                heapq.heappush(largest, (-size, owner))
        return totals, bool(largest) and totals.kept > bytes_max

    def drop_old(
        self,
        tables: WritableTables,
        chunks: ChunkRows,
        totals: HistoryTotals,
        older_than: Stamp,
        rows_max: int,
        exists: Callable[[NamespaceId], bool],
    ) -> tuple[HistoryTotals, bool]:
        """Drop the rows that were replaced before a stamp, and those of namespaces that are gone.

        Stop after `rows_max` rows. Return the new totals, and whether more rows must be dropped.
        """
        for owner in list(self._sizes):
            is_gone = owner != UNDIVIDED and not exists(NamespaceId(owner))
            bound = Stamp(STAMP_MAX + 1) if is_gone else older_than
            if self._oldest.get(owner, 0) < bound:
                dropped = history.drop_oldest(tables, chunks, owner, 0, bound, rows_max)
                totals = self._count(totals, owner, dropped)
                rows_max -= dropped.rows
                if self._oldest[owner] < bound:
                    return totals, True
            if is_gone:
                # Only a change of the epoch can bring it back, and that is a gap for all.
                del self._sizes[owner], self._oldest[owner]
                self._starts.pop(owner, None)
                self._changed[owner] = None
        return totals, False

    def _count(
        self, totals: HistoryTotals, owner: bytes, dropped: history.Dropped
    ) -> HistoryTotals:
        size = self._sizes[owner]
        # The size of a damaged entry is unknown, so the sum may differ when the last one is gone.
        freed = size if dropped.oldest is None else min(size, dropped.freed_bytes)
        self._oldest[owner] = math.inf if dropped.oldest is None else dropped.oldest
        self._sizes[owner] = size - freed
        if freed:
            self._changed[owner] = None
        start = totals.start
        if owner == UNDIVIDED:
            start = max(start, dropped.newest)
        else:
            self.note_gap(owner, dropped.newest)
        return HistoryTotals(max(0, totals.kept - freed), totals.unordered_upto, start)

    def flush(self, tables: WritableTables) -> None:
        """Write the records that have changed."""
        self._changed.pop(UNDIVIDED, None)
        for owner in self._changed:
            if any(share := self.of(owner)):
                tables.put(META, SHARE_PREFIX + owner, _RECORD.pack(*share))
            else:
                tables.delete(META, SHARE_PREFIX + owner)
        self._changed.clear()
