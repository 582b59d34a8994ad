"""Reads the journal in slices, and finds the newest row of each key.

The journal is ordered by version, and may have several rows of a key. Only the newest may be
merged: a merged row gets a new stamp, and would then win against the newer ones.

Decides: where a slice ends, and whether a row is superseded by a later one in the journal.
Keeps true
* A slice ends with the last row of a version, because rows leave the journal by version.
* I9. The index needs 4 bytes for each row, and an entry for each repeated key and each namespace.
In and out: read transactions in, one slice at a time; rows out.
"""

from __future__ import annotations

from typing import Final

from kvp2p.core.data.entry import decode_chunk_list, is_chunked, row_value_at, row_version
from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.system_rows import namespace_of_key
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.ids import (
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    VERSION_ZERO,
    NamespaceId,
    Stamp,
    Version,
    version_stamp,
)
from kvp2p.limits import JOURNAL_STEP_BYTES_MAX, JOURNAL_STEP_ROWS_MAX

_BYTES_PER_ROW: Final = 4  # with 32 bits for each row, at most 3 % of the keys share a bit


def stamp_of(row: bytes) -> Stamp:
    """Return the stamp of a row. Stamps of different epochs can be compared, but terms cannot."""
    return version_stamp(row_version(row))


def value_bytes_of(row: bytes) -> int:
    """Return the length of the value of a row."""
    body = row[row_value_at(row) :]
    return decode_chunk_list(body).value_bytes if is_chunked(row) else len(body)


def slice_after(txn: ReadTransaction, after: Version) -> list[KeyedRow]:
    """Return the next rows of the journal. The list is empty only at the end."""
    rows: list[KeyedRow] = []
    size, last = 0, after
    for keyed_row in txn.journal_rows(after):
        version = row_version(keyed_row[2])
        is_full = len(rows) >= JOURNAL_STEP_ROWS_MAX or size >= JOURNAL_STEP_BYTES_MAX
        if is_full and version != last:
            break
        rows.append(keyed_row)
        size, last = size + value_bytes_of(keyed_row[2]), version
    return rows


def last_version(txn: ReadTransaction) -> Version:
    """Return the greatest version in the journal, by binary search. VERSION_ZERO if it is empty."""
    low, high = 0, (1 << 8 * VERSION_BYTES) - 1
    while low < high:
        middle = (low + high) // 2
        found = next(txn.journal_rows(Version(middle.to_bytes(VERSION_BYTES, "big"))), None)
        if found is None:
            high = middle
        else:
            low = int.from_bytes(row_version(found[2]), "big")
    return Version(low.to_bytes(VERSION_BYTES, "big"))


class JournalIndex:
    """What one pass over the journal has found. It stays valid while rows only leave."""

    def __init__(self, txn: ReadTransaction) -> None:
        self.is_complete = False
        self.namespaces: dict[NamespaceId, bytes] = {}  # the newest system row of each
        self._disk, self._size = txn.disk, txn.journal_size
        self._after = VERSION_ZERO
        self._seen = bytearray(_BYTES_PER_ROW * (txn.journal_size + 1))  # a bit for each key
        self._newest: dict[RowKey, Stamp] = {}  # for the keys whose bit was set already

    def is_valid(self, txn: ReadTransaction) -> bool:
        """Return whether no rows were added. Rows come with a new epoch, and so a new disk id."""
        size, self._size = self._size, txn.journal_size
        return txn.disk == self._disk and txn.journal_size <= size

    def advance(self, txn: ReadTransaction) -> None:
        """Read the next slice."""
        rows = slice_after(txn, self._after)
        self.is_complete = not rows
        for namespace, key, row in rows:
            self._after, row_key = row_version(row), (namespace, key)
            at, bit = divmod(hash(row_key) % (8 * len(self._seen)), 8)
            if self._seen[at] >> bit & 1:
                self._newest[row_key] = max(stamp_of(row), self._newest.get(row_key, Stamp(0)))
            self._seen[at] |= 1 << bit
            described = namespace_of_key(key) if namespace == SYSTEM_NAMESPACE else None
            if described is not None:
                self.namespaces[described] = max(
                    row, self.namespaces.get(described, row), key=stamp_of
                )

    def is_superseded(self, keyed_row: KeyedRow) -> bool:
        """Return whether a later row of the journal has the same key and a greater stamp."""
        return stamp_of(keyed_row[2]) < self._newest.get(keyed_row[:2], 0)
