"""The tables of an encrypted store in one LMDB transaction. All other code sees decrypted values.

Decides: which values are encrypted, and how an encrypted value differs from a plain one. A store
has both while it is being encrypted for the first time. Afterwards, a plain value is damage.

    table             the encrypted value
    rows, long_keys   begins with a byte from 0x80; a row begins with its kind, 0 to 2
    history           begins with a byte from 0x80; a plain entry begins with a lower one
    tail, backlog     begins with a byte from 0x80; a plain entry begins with 0x00
    deltas            the same
    of later formats  begins with a byte from 0x80; a plain entry begins with a lower one
    pending, journal  begins with a byte from 0x80; a plain entry begins with a length below 1 024
    system_copies     the same
    log               begins with LOG_MARK, 8 bytes; a plain entry begins with a random namespace id
    hashes            has more than 32 bytes
    chunks            the content has the key chunk id ‖ 'e' instead of chunk id ‖ 'c'
    meta              only values whose names begin with `secret_`; begins with a byte from 0x80

Keeps true: keys stay readable, because they are an index. So do all values of the tables `expiry`,
`graves`, `staging`, `history_index` and `history_keys`, and the reference counts of chunks: they
consist of keys and numbers.
In and out: like `LmdbTables`. A value that cannot be decrypted counts as a damaged record.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import lmdb

from kvp2p.core.errors import StoreCorrupt
from kvp2p.store.encryption.data_keys import ENCRYPTED, NOT_DECRYPTED, DataKeys, KeyRing
from kvp2p.store.lmdb_environment import Environment
from kvp2p.store.lmdb_tables import LmdbTables
from kvp2p.store.tables.layout import (
    BACKLOG,
    CHUNKS,
    CONTENT_MARK,
    DELTAS,
    HASHES,
    HISTORY,
    JOURNAL,
    LOG,
    LONG_KEYS,
    META,
    PENDING,
    ROWS,
    SYSTEM_COPIES,
    TAIL,
    TOTALS_BYTES,
)
from kvp2p.store.tables.meta import SECRET_PREFIX
from kvp2p.store.tables.records import intact_value
from kvp2p.store.tables.upgrade_steps import added_tables

LOG_MARK: Final = b"\xffcrypted"
ENCRYPTED_CONTENT_MARK: Final = b"e"

# The tables with encrypted values, in the order in which `whole_store.py` goes through them. The
# byte is the first one of the context with which the values of the table are encrypted.
CONTEXTS: Final = {
    ROWS: b"r",
    LONG_KEYS: b"t",
    SYSTEM_COPIES: b"s",
    PENDING: b"p",
    CHUNKS: b"c",
    LOG: b"l",
    TAIL: b"a",
    JOURNAL: b"j",
    HASHES: b"h",
    HISTORY: b"y",
    BACKLOG: b"b",
    DELTAS: b"d",
    **{name: b"+%b/" % name.encode() for name in added_tables()},
    META: b"m",
}
_CHECKED_TABLES: Final = {META, *added_tables()}  # their values have no fixed first byte


class EncryptedSlice(NamedTuple):
    """A part of a table that was encrypted or rewritten: its last key, or None at the end of the
    table, and the number of bytes that were read.
    """

    last: bytes | None
    bytes_seen: int


class EncryptedTables(LmdbTables):
    """The tables in one LMDB transaction. `keys` has loaded `ring`."""

    __slots__ = ("_keys", "_ring")

    def __init__(
        self,
        transaction: lmdb.Transaction[bytes],
        environment: Environment,
        keys: DataKeys,
        ring: KeyRing,
    ) -> None:
        super().__init__(transaction, environment)
        self._keys = keys
        self._ring = ring

    def begin_writing(self) -> None:
        """Prepare for writes. Call this at the start of a write transaction."""
        self._keys.begin_writing(self._ring.current)

    def derive_secret(self, purpose: bytes) -> bytes:
        """Return a secret for files beside the store. It changes with the current data key."""
        return self._keys.derive_secret(self._ring.current, purpose)

    def get(self, table: str, key: bytes) -> bytes | None:
        if table == CHUNKS and key[-1:] == CONTENT_MARK:
            encrypted_key = key[:-1] + ENCRYPTED_CONTENT_MARK
            if (value := super().get(table, encrypted_key)) is not None:
                return self._decrypted(table, encrypted_key, value)
        value = super().get(table, key)
        return None if value is None else self._decrypted(table, key, value)

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        assert table in (ROWS, HISTORY), "the other tables are read one by one"
        found = super().get_many(table, keys)
        return {key: self._decrypted(table, key, row) for key, row in found.items()}

    def scan(
        self, table: str, start: bytes = b"", *, after: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        if table not in CONTEXTS:
            return super().scan(table, start, after=after)
        if table == CHUNKS and after and start[-1:] == CONTENT_MARK:
            start = start[:-1] + ENCRYPTED_CONTENT_MARK  # the entry may have either mark
        return (
            (_plain_key(table, key), self._decrypted(table, key, value))
            for key, value in super().scan(table, start, after=after)
        )

    def put(self, table: str, key: bytes, value: bytes) -> None:
        if table in CONTEXTS:
            key, value = self._encrypted(table, key, value)
        super().put(table, key, value)

    def put_many(self, table: str, items: Sequence[tuple[bytes, bytes]]) -> None:
        if table in CONTEXTS:
            items = [self._encrypted(table, key, value) for key, value in items]
        super().put_many(table, items)

    def delete(self, table: str, key: bytes) -> None:
        super().delete(table, key)
        if table == CHUNKS and key[-1:] == CONTENT_MARK:
            super().delete(table, key[:-1] + ENCRYPTED_CONTENT_MARK)

    def _encrypted(self, table: str, key: bytes, value: bytes) -> tuple[bytes, bytes]:
        """Return the key and the value for LMDB."""
        if not _must_be_encrypted(table, key, value):
            return key, value
        if table == CHUNKS:
            super().delete(table, key)  # a plain copy from before the encryption
            key = key[:-1] + ENCRYPTED_CONTENT_MARK
        elif table in _CHECKED_TABLES:
            assert value[0] < ENCRYPTED, "an encrypted value must differ from a plain one"
        encrypted = self._keys.encrypt(value, CONTEXTS[table] + key)
        return key, LOG_MARK + encrypted if table == LOG else encrypted

    def _decrypt(self, table: str, key: bytes, value: bytes) -> bytes:
        """Return the plain value. Raises StoreCorrupt."""
        if _is_encrypted(table, key, value):
            encrypted = value[len(LOG_MARK) :] if table == LOG else value
            return self._keys.decrypt(encrypted, CONTEXTS[table] + key)
        if self._ring.has_plain or not _must_be_encrypted(table, key, value):
            return value
        # Anybody who can write to the file can store a plain value with valid checksums.
        raise StoreCorrupt(f"a value {NOT_DECRYPTED}")

    def _decrypted(self, table: str, key: bytes, value: bytes) -> bytes:
        try:
            return self._decrypt(table, key, value)
        except StoreCorrupt as error:
            raise self._damage(table, NOT_DECRYPTED) from error

    def readable_value(self, table: str, key: bytes, stored: bytes) -> bytes | None:
        value = intact_value(table, key, stored)
        try:
            return None if value is None else self._decrypt(table, key, value)
        except StoreCorrupt:
            return None

    def encrypt_slice(self, table: str, after: bytes, bytes_max: int) -> EncryptedSlice:
        """Encrypt values with the current data key, unless they are already.

        Read about `bytes_max` bytes after the key `after`.
        """
        entries, last, seen = self._entries(table, after, bytes_max)
        for key, value in entries:
            if _is_encrypted(table, key, value):
                first_byte = value[len(LOG_MARK) if table == LOG else 0]
                if first_byte == ENCRYPTED + self._ring.current:
                    continue
            elif not _must_be_encrypted(table, key, value):
                continue
            self.put(table, _plain_key(table, key), self._decrypted(table, key, value))
        return EncryptedSlice(last, seen)

    def rewrite_slice(self, table: str, after: bytes, bytes_max: int) -> EncryptedSlice:
        """Put values again as they are, so that LMDB copies their pages."""
        entries, last, seen = self._entries(table, after, bytes_max)
        super().put_many(table, entries)
        return EncryptedSlice(last, seen)

    def _entries(
        self, table: str, after: bytes, bytes_max: int
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None, int]:
        entries = []
        seen = 0
        for key, value in super().scan(table, after, after=bool(after)):
            entries.append((key, value))
            seen += len(key) + len(value) + _ENTRY_BYTES
            if seen >= bytes_max:
                return entries, key, seen
        return entries, None, seen


# Added to the length of each entry, because even a short entry takes some time; guess.
_ENTRY_BYTES: Final = 64


def _is_encrypted(table: str, key: bytes, value: bytes) -> bool:
    if table == LOG:
        return value[: len(LOG_MARK)] == LOG_MARK
    if table == HASHES:
        return len(value) != TOTALS_BYTES
    if table == CHUNKS:
        return key[-1:] == ENCRYPTED_CONTENT_MARK
    if table == META and not bytes(key).startswith(SECRET_PREFIX):
        return False
    return table in CONTEXTS and len(value) > 0 and value[0] >= ENCRYPTED


def _must_be_encrypted(table: str, key: bytes, value: bytes) -> bool:
    """Return whether a plain value must be encrypted."""
    if table == CHUNKS:
        return key[-1:] == CONTENT_MARK
    if table == META:
        return bytes(key).startswith(SECRET_PREFIX)
    return table in CONTEXTS and len(value) > 0  # a marker of long keys has no value


def _plain_key(table: str, key: bytes) -> bytes:
    """Return the key that a value has in a plain store."""
    is_content = table == CHUNKS and key[-1:] == ENCRYPTED_CONTENT_MARK
    return bytes(key[:-1]) + CONTENT_MARK if is_content else key
