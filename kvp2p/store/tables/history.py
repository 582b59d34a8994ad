"""The table `history`: rows that newer writes of their keys have replaced.

Decides: the layout of the table, and that the rows that were replaced first are dropped first.
Keeps true: I9. A transaction that adds rows also drops old ones, so the table keeps its size limit.
In and out: replaced rows in; the earlier rows of a key out, the newest first.

    'r' ‖ blake2b-16(namespace ‖ key) ‖ version 20, with all bits inverted → row
    'q' ‖ bytes added so far 8 → stamp 8 ‖ the keys of up to 256 'r' entries

The 'q' entries are a queue. Each lists rows that one transaction has added, and has the newest
stamp that the store had then. Of a large value, only the row is kept, and not its chunks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

from kvp2p.core.data.entry import ROW_HEAD_BYTES
from kvp2p.core.ids import VERSION_BYTES, Stamp, Version
from kvp2p.store.tables.layout import (
    HASH_BYTES,
    HISTORY,
    ReadableTables,
    WritableTables,
    short_hash,
)

_ROW_MARK: Final = b"r"
_QUEUE_MARK: Final = b"q"
_INVERTED: Final = bytes(range(255, -1, -1))
_ROW_KEY_BYTES: Final = len(_ROW_MARK) + HASH_BYTES + VERSION_BYTES
_ROWS_PER_QUEUE_ENTRY: Final = 256  # they are dropped together; guess
# A row counts as this many bytes more: its key is stored twice, and LMDB adds ten bytes.
ROW_OVERHEAD_BYTES: Final = 2 * _ROW_KEY_BYTES + 10


class HistoryTotals(NamedTuple):
    """How many bytes were ever added to the history, and how many were dropped again."""

    added: int = 0
    dropped: int = 0

    @property
    def kept(self) -> int:
        """The size of the history in bytes."""
        return self.added - self.dropped


def replaced_rows(tables: ReadableTables, full_key: bytes, newest: Version) -> Iterator[bytes]:
    """Iterate over the replaced rows of a key, from the version `newest` to the oldest one."""
    prefix = _ROW_MARK + short_hash(full_key)
    entries = tables.scan(HISTORY, prefix + newest.translate(_INVERTED))
    for _, row in takewhile(lambda entry: entry[0][: len(prefix)] == prefix, entries):
        if len(row) >= ROW_HEAD_BYTES:  # an encrypted row that is damaged reads as empty
            yield row


def put_rows(
    tables: WritableTables, rows: Sequence[tuple[bytes, bytes]]
) -> list[tuple[bytes, int]]:
    """Store pairs of namespace ‖ key and row. Return their keys and sizes, for `enqueue`."""
    entries = [
        (_ROW_MARK + short_hash(full_key) + row[12:32].translate(_INVERTED), row)
        for full_key, row in rows
    ]
    tables.put_many(HISTORY, entries)
    return [(key, len(row) + ROW_OVERHEAD_BYTES) for key, row in entries]


def enqueue(
    tables: WritableTables, totals: HistoryTotals, stamp: Stamp, rows: Sequence[tuple[bytes, int]]
) -> HistoryTotals:
    """Add rows that `put_rows` has stored to the end of the queue. Return the new totals."""
    added = totals.added
    for start in range(0, len(rows), _ROWS_PER_QUEUE_ENTRY):
        keys, sizes = zip(*rows[start : start + _ROWS_PER_QUEUE_ENTRY], strict=True)
        added += sum(sizes)
        listed = stamp.to_bytes(8, "big") + b"".join(keys)
        tables.put(HISTORY, _QUEUE_MARK + added.to_bytes(8, "big"), listed)
    return totals._replace(added=added)


def drop_oldest(
    tables: WritableTables, totals: HistoryTotals, bytes_max: int, older_than: Stamp, rows_max: int
) -> tuple[HistoryTotals, bool]:
    """Drop rows while the history has more than `bytes_max`, or they were replaced before a stamp.

    Stop after about `rows_max` rows. Return the new totals, and whether more rows must be dropped.
    """
    while totals.kept:
        key, listed = next(tables.scan(HISTORY, _QUEUE_MARK), (b"", b""))
        if not key.startswith(_QUEUE_MARK):  # only in a damaged store
            return totals._replace(dropped=totals.added), False
        if totals.kept <= bytes_max and int.from_bytes(listed[:8], "big") >= older_than:
            break
        if rows_max <= 0:
            return totals, True
        for start in range(8, len(listed), _ROW_KEY_BYTES):
            tables.delete(HISTORY, listed[start : start + _ROW_KEY_BYTES])
        tables.delete(HISTORY, key)
        rows_max -= len(listed) // _ROW_KEY_BYTES
        totals = totals._replace(dropped=int.from_bytes(key[1:], "big"))
    return totals, False
