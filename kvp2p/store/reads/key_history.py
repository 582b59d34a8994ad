"""The versions of a key that a store still has.

Keeps true
* I3: a large value is listed only when readers see it.
* I7: the content of an expired value is never returned.
In and out: a read transaction and a key in, rows out.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import groupby
from typing import Final, NamedTuple

from kvp2p.core.data.entry import is_chunked, row_version
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.ids import VERSION_BYTES, Version
from kvp2p.core.transaction.chunk_rows import shown_row
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.store.reads.listing import is_hidden

NEWEST: Final = Version(b"\xff" * VERSION_BYTES)


class KeyVersion(NamedTuple):
    """A row of a key. `is_current` means that a read returns it now.

    `has_value` is False for a delete, an expired value, and a large value that was replaced.
    """

    row: bytes
    is_current: bool
    has_value: bool


def versions_of(
    txn: ReadTransaction, row_key: RowKey, now_s: float, newest: Version = NEWEST
) -> Iterator[KeyVersion]:
    """Iterate over the versions of a key, from the version `newest` to the oldest one."""
    shown = shown_row(txn, *row_key)
    first = [] if shown is None or row_version(shown) > newest else [shown]
    rows = heapq.merge(first, txn.replaced_rows(row_key, newest), key=row_version, reverse=True)
    # While a large value lacks chunks, readers see a row that is in the history, too.
    for _, (row, *_) in groupby(rows, row_version):
        is_live = not is_hidden(row, lambda: now_s)
        is_current = is_live and row == shown
        yield KeyVersion(row, is_current, is_current or (is_live and not is_chunked(row)))
