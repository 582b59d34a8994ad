"""Look up positions in the committed log, and the rows that were written at them.

The log stores only the key of each position. The row is in the table of rows, or in the history if
a later write has replaced it.
"""

from itertools import takewhile

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import (
    ROW_VERSION,
    row_version,
)
from kvp2p.core.ids import (
    VERSION_BYTES,
    Version,
    moved_version,
)
from kvp2p.core.limits import (
    ATOMIC_ROWS_MAX,
)
from kvp2p.core.state.store_port import ReadTransaction


def position_upto(txn: ReadTransaction, version: Version) -> Version:
    """Return the last position of the log that is not beyond `version`, or the log start."""
    # The log can be read only forwards. So use a binary search over versions as numbers.
    found = txn.log_start
    low, high = int.from_bytes(found, "big"), int.from_bytes(version, "big")
    while low < high:
        middle = (low + high) // 2
        following = next(txn.positions(Version(middle.to_bytes(VERSION_BYTES, "big"))), None)
        if following is None or following[0] > version:
            high = middle
        else:
            found = following[0]
            low = int.from_bytes(found, "big")
    return found


def is_in_log(txn: ReadTransaction, position: Version) -> bool:
    """Return whether the log has a position, or begins right after it."""
    if position <= txn.log_start:
        return position == txn.log_start
    before = (int.from_bytes(position, "big") - 1).to_bytes(VERSION_BYTES, "big")
    return next(txn.positions(Version(before)), (None,))[0] == position


def written_row(
    txn: ReadTransaction, position: Version, row_key: RowKey, stored: bytes
) -> bytes | None:
    """Return the row that was written at a position, or None if this replica lacks it.

    The log has only the key of each position. The row is `stored`, the stored row of this key, or
    one that the history has kept.

    The positions of an atomic write have consecutive stamps, and all its rows have the version of
    the last position. So the version of a row may be a little greater than its position. If the row
    of the position is missing, the result may be the row of a write that followed within
    ATOMIC_ROWS_MAX stamps.
    """
    if stored[ROW_VERSION] == position:
        return stored
    replaced = next(txn.replaced_rows(row_key, position), None)
    if replaced is not None and replaced[ROW_VERSION] == position:
        return replaced
    last = moved_version(position, ATOMIC_ROWS_MAX - 1)
    later = takewhile(lambda row: row[ROW_VERSION] > position, txn.replaced_rows(row_key, last))
    rows = [row for row in (stored, *later) if position < row[ROW_VERSION] <= last]
    return min(rows, key=row_version, default=None)
