"""Answers the Pull of a peer that is behind: sends the committed entries after its position.

The log stores only the key of each position, so the entries are built again from the rows and the
history. If a row was replaced and the history lacks it, the peer gets the newest row of the key. If
the log no longer reaches back far enough, the PullEnd says so, and the peer needs a snapshot.

Keeps true
* The peer must skip no write, so an entry has all positions in (after, position] [I3]. It ends
  before the first position that cannot be served, such as one whose row is lost to damage [I12].
* An atomic write is not split between two entries, and is served whole or not at all. So readers
  never see a part of it.
* The rows of a deleted namespace may be swept already. So for their positions, the peer gets the
  tombstone of the namespace [I7].

In and out: a Pull in; entries of at most ENTRY_BYTES_MAX plus one row, and a PullEnd out.
"""

from collections.abc import Iterator, Sequence
from functools import cache, partial

from kvp2p.core.data.log_entry import ROW_OVERHEAD_BYTES, KeyedRow, LogEntry, RowKey
from kvp2p.core.data.messages import Message, Pull, PullEnd, PullResult
from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version, is_same_term, moved_version, version_stamp
from kvp2p.core.limits import ATOMIC_ROWS_MAX, ENTRY_BYTES_MAX, ENTRY_POSITIONS_MAX
from kvp2p.core.state.apply_purge import purge_at
from kvp2p.core.state.log_positions import is_in_log, position_upto, written_row
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import is_namespace_deleted

_POSITION_BYTES = 12  # the most that a position takes in CBOR: a stamp and the index of its row


class _EntryBuilder:
    """Collects positions until an entry is full."""

    def __init__(self, after: Version) -> None:
        self.after = after
        self.bytes_sent = 0
        self.placed: list[tuple[Version, KeyedRow]] = []
        self._index_of: dict[KeyedRow, int] = {}
        self._bytes = 0

    def has_room_for(self, position: Version, row: KeyedRow) -> bool:
        """Return whether this entry can take the next position."""
        more = _POSITION_BYTES + (0 if row in self._index_of else sent_bytes(row))
        return not self.placed or (
            self._bytes + more <= ENTRY_BYTES_MAX
            and len(self.placed) < ENTRY_POSITIONS_MAX
            and is_same_term(position, self.placed[0][0])
        )

    def add(self, position: Version, row: KeyedRow) -> None:
        """Add a position, and its row unless the entry has it already."""
        self._bytes += _POSITION_BYTES + (0 if row in self._index_of else sent_bytes(row))
        self._index_of.setdefault(row, len(self._index_of))
        self.placed.append((position, row))

    def take(self, following: tuple[Version, KeyedRow] | None = None) -> LogEntry:
        """Return an entry with the collected positions, and start the next one.

        If the last rows belong to an atomic write that includes the following position, move them
        to the next entry.
        """
        placed = self.placed
        next_row = following and following[1]
        end = _whole_writes(placed) if following else len(placed)
        moved = [row for _, row in placed[end:]]
        moved_bytes = sum(_POSITION_BYTES + sent_bytes(row) for row in (*moved, next_row) if row)
        # Many positions can point to one newest row. If they exceed the limits of an atomic write,
        # they are not one, so the entry may end among them.
        if not end or moved_bytes > ENTRY_BYTES_MAX or len(moved) >= ATOMIC_ROWS_MAX:
            end = len(placed)
        index_of = {
            row: at for at, row in enumerate(dict.fromkeys([row for _, row in placed[:end]]))
        }
        positions = tuple([(version_stamp(at), index_of[row]) for at, row in placed[:end]])
        entry = LogEntry(self.after, placed[end - 1][0], positions, tuple(index_of))
        self.bytes_sent += self._bytes
        self.after = entry.position
        self.placed = []
        self._index_of = {}
        self._bytes = 0
        for position, row in placed[end:]:
            self.add(position, row)
        return entry


def _whole_writes(placed: Sequence[tuple[Version, KeyedRow]]) -> int:
    """Return how many positions can go into an entry without splitting an atomic write."""
    whole = 0
    write_end = placed[0][0]
    for count, (position, (_, _, row)) in enumerate(placed, 1):
        version = row_version(row)
        # The rows of an atomic write have the version of its last position. If the version is too
        # far ahead for that, a later write has replaced the row.
        if position < version <= moved_version(position, ATOMIC_ROWS_MAX - 1):
            write_end = max(write_end, version)
        if write_end <= position:
            whole = count
    return whole


def sent_bytes(row: KeyedRow) -> int:
    """Return the most that a row takes in a message."""
    return len(row[1]) + len(row[2]) + ROW_OVERHEAD_BYTES


def serve_pull(txn: ReadTransaction, pull: Pull) -> Iterator[Message]:
    """Yield the entries after a position, and then one PullEnd."""
    if pull.after < txn.log_start or not txn.bootstrapped:
        yield PullEnd(pull.after, PullResult.TRIMMED)
        return
    if pull.after < txn.position and not is_in_log(txn, pull.after):
        yield PullEnd(position_upto(txn, pull.after), PullResult.FORKED)
        return
    builder = _EntryBuilder(pull.after)
    result = PullResult.SERVED
    is_deleted = cache(partial(is_namespace_deleted, txn))
    for position, written_key in txn.positions(pull.after):
        purge = purge_at(written_key)
        if purge is not None:
            if builder.placed:
                yield builder.take()
            yield LogEntry(builder.after, position, purge=purge)
            builder.after = position
            builder.bytes_sent += ROW_OVERHEAD_BYTES + len(written_key[1])
        else:
            namespace = written_key[0]
            key = written_key
            if is_deleted(namespace):
                key = (SYSTEM_NAMESPACE, namespace_key(namespace))
            row = None if is_lost(txn, *key) else txn.row(*key)
            if row is None or row_version(row) < position:
                result = PullResult.TRIMMED  # the row was removed or is lost
                if builder.placed:
                    del builder.placed[_whole_writes(builder.placed) :]
                break
            keyed_row = (*key, row_to_send(txn, position, key, row))
            while not builder.has_room_for(position, keyed_row):
                yield builder.take((position, keyed_row))
            builder.add(position, keyed_row)
        if builder.bytes_sent >= pull.bytes_max:
            yield PullEnd(builder.after, result)
            return
    if builder.placed:
        yield builder.take()
    yield PullEnd(builder.after, result)


def row_to_send(txn: ReadTransaction, position: Version, row_key: RowKey, stored: bytes) -> bytes:
    """Return the row that peers get for a position: the written row, or else the stored one.

    The chunks of a replaced row may be gone. The peer needs them only until it gets the next row.
    """
    return written_row(txn, position, row_key, stored) or stored
