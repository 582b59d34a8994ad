"""The tables of a store, and the operations that LMDB and the memory store both offer on them.

Keeps true: a scan returns keys in ascending byte order, from one consistent state.
In and out: keys of 1 to 511 bytes (the limit of LMDB), values below 4 GiB. `table_layout.py`
defines their contents.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, Protocol

ROWS: Final = "rows"
LONG_KEYS: Final = "long_keys"
TAIL: Final = "tail"
JOURNAL: Final = "journal"
LOG: Final = "log"
EXPIRY: Final = "expiry"
CHUNKS: Final = "chunks"
PENDING: Final = "pending"
STAGING: Final = "staging"
TOMBSTONES: Final = "graves"
HASHES: Final = "hashes"
HISTORY: Final = "history"
META: Final = "meta"
TABLE_NAMES: Final = (
    *(ROWS, LONG_KEYS, LOG, EXPIRY, CHUNKS, PENDING, STAGING, TOMBSTONES),
    *(TAIL, JOURNAL, HASHES, HISTORY, META),
)

TABLE_KEY_BYTES_MAX: Final = 511


class ReadableTables(Protocol):
    """The tables of a store in one transaction."""

    def get(self, table: str, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        ...

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the values of all keys that exist. This is faster than several calls of `get`."""
        ...

    def scan(
        self, table: str, start: bytes = b"", *, after: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over (key, value) from the key `start` on. With `after`, leave out `start`
        itself.

        The table must not change during the iteration.
        """
        ...

    def count(self, table: str) -> int:
        """Return the number of keys in a table."""
        ...


class WritableTables(ReadableTables, Protocol):
    """The tables of a store in a write transaction. Reads see the changes of the transaction."""

    def put(self, table: str, key: bytes, value: bytes) -> None:
        """Set the value of a key."""
        ...

    def put_many(self, table: str, items: Sequence[tuple[bytes, bytes]]) -> None:
        """Set the values of several keys. This is faster than several calls of `put`."""
        ...

    def delete(self, table: str, key: bytes) -> None:
        """Remove a key if it exists."""
        ...
