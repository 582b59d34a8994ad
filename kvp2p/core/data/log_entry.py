"""Entries of the log, and the tail: the entries that are not known to be committed.

Decides: whether an entry continues a log, and what remains of a tail when the log goes on.
Keeps true: I5. Entries are compared by position, never by content. One leader issues all positions
of a term, so two logs with the same position are equal up to there.
The machine and the store use the same `Tail`, so they always agree.
Source: the Log Matching property of Ongaro and Ousterhout, *Raft* (2014), section 5.3. Here the
position is a version, and not an index.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvp2p.core.fast_dataclass import fast_dataclass
from kvp2p.core.ids import (
    VERSION_ZERO,
    NamespaceId,
    Stamp,
    Version,
    is_same_term,
    version_stamp,
    with_stamp,
)

RowKey = tuple[NamespaceId, bytes]
KeyedRow = tuple[NamespaceId, bytes, bytes]  # namespace, key, row (layout: `row.py`)

# A key of the expiry index: the unix second of the expiry (8 bytes), then a hash of the row's key.
EXPIRY_KEY_BYTES: Final = 24
# What a row takes in a message besides its key and itself: the id of its namespace, its position
# and the heads of CBOR.
ROW_OVERHEAD_BYTES: Final = 32


class Purge(NamedTuple):
    """Remove old data on every replica [I8].

    A Purge removes the tombstones with versions up to `horizon`. It also removes the rows up to
    `horizon` whose key in the expiry index is at most `expired_upto`. `horizon` is a position.
    """

    horizon: Version
    expired_upto: bytes


@fast_dataclass
class LogEntry:
    """A piece of the log: all positions in (after, position], each with its row.

    These positions have the term and the epoch of `position`. `positions` has their stamps in
    ascending order, each with an index into `rows`. An entry with a `purge` has no rows.

    The leader never splits a write between entries. A peer that answers a Pull cuts the log into
    other entries. If it lacks the row that was written at a position, it sends the newest row of
    the same key, which is *uncovered* at the receiver until the log reaches its version.
    """

    after: Version
    position: Version
    positions: tuple[tuple[Stamp, int], ...] = ()
    rows: tuple[KeyedRow, ...] = ()
    purge: Purge | None = None

    def continues(self, position: Version) -> bool:
        """Return whether this entry has the next position of a log that ends at `position`."""
        if position == self.after:
            return True
        if not self.after < position < self.position:
            return False
        stamp = version_stamp(position)
        return with_stamp(self.position, stamp) == position and stamp in dict(self.positions)

    def part(self, after: Version, upto: Version) -> LogEntry:
        """Return the entry with the positions in (after, upto]. It must have at least one."""
        first = version_stamp(after) if after > self.after else -1
        kept = [one for one in self.positions if first < one[0] <= version_stamp(upto)]
        indexes = {old: new for new, old in enumerate(dict.fromkeys(old for _, old in kept))}
        positions = tuple((stamp, indexes[old]) for stamp, old in kept)
        last = with_stamp(self.position, kept[-1][0])
        return LogEntry(after, last, positions, tuple(self.rows[old] for old in indexes))

    def size(self) -> int:
        """Return the approximate size in bytes."""
        return sum([len(key) + len(row) + ROW_OVERHEAD_BYTES for _, key, row in self.rows])


def entry_of(after: Version, position: Version, rows: dict[Stamp, KeyedRow]) -> LogEntry:
    """Return an entry with one row at each stamp."""
    return LogEntry(
        after, position, tuple(zip(rows, range(len(rows)), strict=True)), (*rows.values(),)
    )


class Tail(NamedTuple):
    """The position of a store, and the entries that follow it. `size` is theirs, in bytes."""

    position: Version = VERSION_ZERO
    entries: tuple[LogEntry, ...] = ()
    size: int = 0

    @property
    def last(self) -> Version:
        """The last position of the log."""
        return self.entries[-1].position if self.entries else self.position

    def has(self, position: Version) -> bool:
        """Return whether the store or one of the entries ends at a position."""
        if position >= self.last or position <= self.position:
            return position in (self.last, self.position)
        return any(entry.position == position for entry in self.entries)

    def appended(self, entry: LogEntry) -> Tail:
        """Return the tail with an entry behind the position that it names.

        Entries that went another way from there are dropped. Return this tail if it has the entry
        already, or lacks the position before it.
        """
        if entry.after == self.last:
            return Tail(self.position, (*self.entries, entry), self.size + entry.size())
        if self.has(entry.position):
            return self
        if entry.continues(self.position):
            return Tail(self.position, (entry,), entry.size())
        if entry.after < self.position or not self.has(entry.after):
            return self
        entries = (*(one for one in self.entries if one.position <= entry.after), entry)
        return Tail(self.position, entries, sum(one.size() for one in entries))

    def advanced(self, position: Version) -> Tail:
        """Return what remains when the store reaches a committed position.

        If the rest does not continue that position, it went another way, and is dropped.
        """
        done = [entry for entry in self.entries if entry.position <= position]
        rest = self.entries[len(done) :]
        if not rest or not rest[0].continues(position):
            return Tail(position)
        return Tail(position, rest, self.size - sum(entry.size() for entry in done))

    def committed_upto(self, committed: Version) -> Version:
        """Return the last position of this tail that a committed position shows to be committed."""
        for entry in reversed(self.entries):
            if entry.position <= committed and is_same_term(entry.position, committed):
                return entry.position
            if entry.continues(committed):
                # The leader commits whole entries, so a position inside an entry commits all of it.
                return entry.after if entry.after == committed else entry.position
        return self.position
