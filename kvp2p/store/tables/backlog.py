"""The table `backlog`: applied entries that wait for the archive.

    position 20 → 0x00 ‖ size of its large values 8 ‖ the entry, encoded as in the tail

Decides: this layout, and that an entry counts with the chunks that it keeps.
Keeps true: I9. One call drops a limited number of entries.
In and out: entries in and out. `core/transaction/backlog.py` decides which ones are kept.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.ids import Version
from kvp2p.core.limits import BACKLOG_DROP_BYTES_MAX
from kvp2p.store.tables.layout import (
    BACKLOG,
    ReadableTables,
    WritableTables,
    decode_tail_entry,
    encode_tail_entry,
)

_HEAD_BYTES: Final = 9


def entries_after(tables: ReadableTables, after: Version) -> Iterator[LogEntry]:
    """Iterate over the entries that end after a position. A damaged one is left out."""
    for position, raw in tables.scan(BACKLOG, after, after=True):
        if (entry := decode_entry(position, raw)) is not None:
            yield entry


def decode_entry(position: bytes, raw: bytes) -> LogEntry | None:
    """Decode an entry of the table. Return None if it is damaged."""
    with suppress(StoreCorrupt):
        return decode_tail_entry(position, raw[_HEAD_BYTES:])
    return None


def add_entry(tables: WritableTables, entry: LogEntry, chunk_bytes: int) -> int:
    """Add an entry whose large values have `chunk_bytes`. Return how many bytes it counts."""
    raw = chunk_bytes.to_bytes(_HEAD_BYTES, "big") + encode_tail_entry(entry)
    tables.append_many(BACKLOG, [(entry.position, raw)])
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
            kept = max(1, kept)  # the size of a damaged entry is unknown
            break
        positions.append(position)
        chunk_bytes = int.from_bytes(raw[:_HEAD_BYTES], "big")
        kept -= len(raw) + chunk_bytes
        bytes_read += len(raw)
        if chunk_bytes and (entry := decode_entry(position, raw)) is not None:
            large.append(entry)
    else:
        kept = 0
    tables.delete_many(BACKLOG, positions)
    return kept, large
