"""Finds the row that was written at a position of the log.

The log has only the key of each position. The row is the stored row of this key, or one that the
history has kept.
Keeps true: the positions of an atomic write have consecutive stamps, and all its rows have the
version of the last position. So the version of a row may be a little greater than its position.
In and out: a read transaction and a position in, a row out. This module changes nothing.
"""

from __future__ import annotations

from itertools import takewhile

from kvp2p.core.data.entry import is_chunked, row_checksum_holds, row_version
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.ids import Version, moved_version
from kvp2p.limits import ATOMIC_OPERATIONS_MAX


def written_row(
    txn: ReadTransaction, position: Version, row_key: RowKey, stored: bytes
) -> bytes | None:
    """Return the row that was written at a position, or None if this replica lacks it.

    `stored` is the stored row of the key. If the row of the position is missing, the result may be
    the row of a write that followed within ATOMIC_OPERATIONS_MAX stamps.
    """
    if stored[12:32] == position:
        return stored
    replaced = next(txn.replaced_rows(row_key, position), None)
    if replaced is not None and replaced[12:32] == position:
        return replaced
    last = moved_version(position, ATOMIC_OPERATIONS_MAX - 1)
    later = takewhile(lambda row: row[12:32] > position, txn.replaced_rows(row_key, last))
    rows = [row for row in (stored, *later) if position < row[12:32] <= last]
    return min(rows, key=row_version, default=None)


def row_to_send(txn: ReadTransaction, position: Version, row_key: RowKey, stored: bytes) -> bytes:
    """Return the row that peers get for a position: the written row, or else the stored one.

    A large value that was replaced is not sent, because its chunks are gone.
    """
    row = written_row(txn, position, row_key, stored)
    if row is None or row is stored or is_chunked(row) or not row_checksum_holds(row):
        return stored
    return row
