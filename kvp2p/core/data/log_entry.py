"""Entries of the log, and the *tail*: the entries that are not known to be committed.

An entry names the position before it, and has the rows of one or more writes. A follower must find
out whether a new entry continues its log, repeats a part of it, or conflicts with its tail. For
that it compares only positions, never content. This is Raft's Log Matching property: one leader
issues all positions of a term, so two logs with the same position are equal up to there [I5].

The machine and the store use the same `Tail`, so they always agree on what remains of it.

Source: the Log Matching property of Ongaro and Ousterhout, *Raft* (2014), section 5.3. Here the
position is a version, and not an index.
"""

from operator import lt
from typing import Annotated, Final, NamedTuple

from kvp2p.core.data.row import check_row, is_valid_plain_row, row_version
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.formats import (
    ArrayStruct,
    NamespaceField,
    Packing,
    Unsigned,
    VersionField,
    check_position,
    exact_length,
)
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    NamespaceId,
    Stamp,
    Version,
    has_issuable_stamp,
    is_same_term,
    version_stamp,
    with_stamp,
    with_stamps,
)
from kvp2p.core.limits import ENTRY_POSITIONS_MAX, STAMP_MAX

RowKey = tuple[NamespaceId, bytes]
KeyedRow = tuple[NamespaceId, bytes, bytes]  # namespace, key, row (layout: `row.py`)
# `check_rows` has the limits of keys and rows.
RowsField = Annotated[tuple[tuple[NamespaceField, bytes, bytes], ...], Packing.TRIPLES]

# A key of the expiry index: the unix second of the expiry (8 bytes), then a hash of the row's key.
EXPIRY_KEY_BYTES: Final = 24
# What a row takes in a message besides its key and itself: the id of its namespace, its position
# and the heads of CBOR.
ROW_OVERHEAD_BYTES: Final = 32
PURGE_MARK: Final = b"\x00"  # no other key of the system namespace starts with this byte


def is_purge_key(namespace: NamespaceId, key: bytes) -> bool:
    """Return whether a key is reserved for Purges. No row may have it."""
    return namespace == SYSTEM_NAMESPACE and key.startswith(PURGE_MARK)


def check_rows(rows: tuple[KeyedRow, ...]) -> list[Version]:
    """Check the rows that a peer has sent, and return their versions."""
    if len(rows) > ENTRY_POSITIONS_MAX:
        raise RemoteProtocolError(f"there are {len(rows)} rows; the limit is {ENTRY_POSITIONS_MAX}")
    versions = []
    for namespace, key, row in rows:
        if not is_valid_plain_row(key, row):
            check_row(key, row)
        version = row_version(row)
        if not has_issuable_stamp(version):
            raise RemoteProtocolError(f"the stamp of a row must be a number from 1 to {STAMP_MAX}")
        if namespace == SYSTEM_NAMESPACE and is_purge_key(namespace, key):
            raise RemoteProtocolError("a row has a key that is reserved for Purges")
        versions.append(version)
    return versions


class Purge(ArrayStruct, frozen=True):
    """Remove old data on every replica, at the same position of the log [I7, I8].

    A Purge removes the tombstones with versions up to `horizon`. It also removes the rows up to
    `horizon` whose key in the expiry index is at most `expired_upto`. `horizon` is a position.
    """

    horizon: VersionField
    expired_upto: Annotated[bytes, exact_length(EXPIRY_KEY_BYTES)]

    def check(self) -> None:
        """Check the horizon."""
        check_position(self.horizon, "horizon")

    @property
    def expired_upto_s(self) -> int:
        """The unix second with which the key `expired_upto` begins."""
        return int.from_bytes(self.expired_upto[:8], "big")


class LogEntry(ArrayStruct, frozen=True, tag=1):
    """A piece of the log: all positions in (after, position], each with its row.

    These positions have the term and the epoch of `position`. `positions` has their stamps in
    ascending order, each with an index into `rows`. An entry with a `purge` has no rows.

    The leader never splits a write between entries. A peer that answers a Pull cuts the log into
    other entries. If it lacks the row that was written at a position, it sends the newest row of
    the same key, which is *uncovered* at the receiver until the log reaches its version.
    """

    after: VersionField
    position: VersionField
    positions: Annotated[tuple[tuple[Stamp, Unsigned], ...], Packing.STEPS] = ()
    rows: RowsField = ()
    purge: Purge | None = None

    def check(self) -> None:
        """Check that the entry has rows or a Purge, and that they fit its range."""
        check_position(self.after, "after")
        check_position(self.position, "position")
        if self.after >= self.position:
            raise RemoteProtocolError("an entry ends at or before its start")
        if self.purge is None:
            self._check_positions(check_rows(self.rows))
            return
        self.purge.check()
        if self.positions or self.rows:
            raise RemoteProtocolError("an entry has both rows and a Purge")
        if self.purge.horizon > self.after:
            raise RemoteProtocolError("the GC horizon of a Purge is beyond the position before it")

    def _check_positions(self, row_versions: list[Version]) -> None:
        """Check the positions against the rows. `Packing.STEPS` has checked that they ascend."""
        positions = self.positions
        if not 1 <= len(positions) <= ENTRY_POSITIONS_MAX:
            raise RemoteProtocolError(
                f"an entry has {len(positions)} positions; "
                f"the limits are 1 and {ENTRY_POSITIONS_MAX}"
            )
        last_stamps = [0] * len(row_versions)  # for each row: the stamp of its last position
        try:
            for stamp, index in positions:
                last_stamps[index] = stamp
        except IndexError:
            raise RemoteProtocolError("a position of an entry refers to a missing row") from None
        if positions[-1][0] != version_stamp(self.position):
            raise RemoteProtocolError("the positions of an entry do not end at its last position")
        if with_stamp(self.position, positions[0][0]) <= self.after:
            raise RemoteProtocolError("a position of an entry is at or before its start")
        if 0 in last_stamps:
            raise RemoteProtocolError("an entry has a row without a position")
        if any(map(lt, row_versions, with_stamps(self.position, last_stamps), strict=False)):
            raise RemoteProtocolError("the version of a row is below its position")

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
        kept = [place for place in self.positions if first < place[0] <= version_stamp(upto)]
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

    @property
    def purged_upto_s(self) -> int:
        """A Purge among the entries may remove the rows that expire by this unix second, or 0."""
        return max((entry.purge.expired_upto_s for entry in self.entries if entry.purge), default=0)

    def has(self, position: Version) -> bool:
        """Return whether the store or one of the entries ends at a position."""
        if position >= self.last or position <= self.position:
            return position in (self.last, self.position)
        return any(entry.position == position for entry in self.entries)

    def appended(self, entry: LogEntry) -> Tail:
        """Return the tail with an entry appended at its position `after`.

        Conflicting entries are dropped. Return this tail if it has the entry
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
        entries = (*(earlier for earlier in self.entries if earlier.position <= entry.after), entry)
        return Tail(self.position, entries, sum(kept.size() for kept in entries))

    def advanced(self, position: Version) -> Tail:
        """Return what remains when the store reaches a committed position.

        If the rest does not continue that position, it conflicts with the log, and is dropped.
        """
        done = [entry for entry in self.entries if entry.position <= position]
        rest = self.entries[len(done) :]
        if not rest or not rest[0].continues(position):
            return Tail(position)
        return Tail(position, rest, self.size - sum(entry.size() for entry in done))

    def committed_upto(self, committed: Version) -> Version:
        """Given a committed position, return up to where this tail is certainly committed."""
        for entry in reversed(self.entries):
            if entry.position <= committed and is_same_term(entry.position, committed):
                return entry.position
            if entry.continues(committed):
                # The leader commits whole entries, so a position inside an entry commits all of it.
                return entry.after if entry.after == committed else entry.position
        return self.position
