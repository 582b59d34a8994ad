"""The table `backlog`: applied entries that wait for the archive.

    position 20 → 0x00 ‖ size of its large values 8 ‖ the entry, encoded as in the tail

Decides: this layout, and that an entry counts with the chunks that it keeps.
Keeps true: one call drops a limited number of entries, so its transaction stays short [I9].
In and out: entries in and out. `core/state/archive_backlog.py` decides which ones are kept.
"""

from collections.abc import Iterator
from itertools import starmap
from typing import Final

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.ids import Version
from kvp2p.store.tables.layout import (
    BACKLOG,
    ReadableTables,
    WritableTables,
    decode_tail_entry,
    encode_tail_entry,
)

BACKLOG_DROP_BYTES_MAX: Final = 8 * 1024 * 1024  # entries that one batch drops: a few ms
_HEAD_BYTES: Final = 9


def entries_after(tables: ReadableTables, after: Version) -> Iterator[LogEntry]:
    """Iterate over the entries that end after a position."""
    return starmap(decode_entry, tables.scan(BACKLOG, after, after=True))


def decode_entry(position: bytes, raw: bytes) -> LogEntry:
    """Decode an entry of the table."""
    return decode_tail_entry(position, raw[_HEAD_BYTES:])


def size_of(tables: ReadableTables) -> int:
    """Count the size of the whole backlog."""
    return sum(len(raw) + _chunk_bytes(raw) for _, raw in tables.scan(BACKLOG))


def _chunk_bytes(raw: bytes) -> int:
    return int.from_bytes(raw[:_HEAD_BYTES], "big")


def add_entry(tables: WritableTables, entry: LogEntry, chunk_bytes: int) -> int:
    """Add an entry whose large values have `chunk_bytes`. Return how many bytes it counts."""
    raw = chunk_bytes.to_bytes(_HEAD_BYTES, "big") + encode_tail_entry(entry)
    tables.put_many(BACKLOG, [(entry.position, raw)])
    return len(raw) + chunk_bytes


def drop_oldest(
    tables: WritableTables, kept: int, upto: Version, bytes_max: int
) -> tuple[int, list[LogEntry]]:
    """Drop entries up to a position, and further ones while the table has more than `bytes_max`.

    `kept` is its size. Return the new size, and the dropped entries that have large values.
    """
    positions: list[bytes] = []
    large: list[LogEntry] = []
    bytes_read = 0
    for position, raw in tables.scan(BACKLOG):
        if (position > upto and kept <= bytes_max) or bytes_read >= BACKLOG_DROP_BYTES_MAX:
            break
        positions.append(position)
        chunk_bytes = _chunk_bytes(raw)
        kept -= len(raw) + chunk_bytes
        bytes_read += len(raw)
        if chunk_bytes:
            large.append(decode_entry(position, raw))
    tables.delete_many(BACKLOG, positions)
    return kept, large
