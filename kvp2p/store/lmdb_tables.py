"""The tables of a store in one LMDB transaction. Each record is checked here before it is used.

Keeps true: a damaged record raises StoreCorrupt [I12]. It never counts as data, or as absent.
1. A record that is returned matches its checksums (`tables/records.py`).
2. A damaged key hides its own record. It is also out of order, so it can mislead the binary search
   for any other key of its page. In both cases the search ends right beside it. So when a search
   does not find its key, the keys on both sides are checked.
3. Writes make the same check. So no record is stored twice or out of order, or survives its delete.
In and out: keys and values. Damage is also reported to the node (`checks/damage_flag.py`). The
owner of the transaction translates LMDB's errors.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import lmdb

from kvp2p.core.errors import StoreBeyondRepair, StoreCorrupt
from kvp2p.store.checks.damage_flag import report_damage
from kvp2p.store.lmdb_environment import Environment
from kvp2p.store.prefetch import LARGE_RECORD_BYTES
from kvp2p.store.tables.layout import CHUNKS, STATE_MARK
from kvp2p.store.tables.records import intact_value, is_key_intact, with_checksums

_REORDER_PASSES_MAX: Final = 4  # one corrects a wrong key in a branch page; the rest is a guess


class DamagedRecord(NamedTuple):
    """A record as it is stored. `after` and `before` are the intact keys beside it, or None."""

    table: str
    key: bytes
    stored: bytes
    after: bytes | None = None
    before: bytes | None = None

    @property
    def has_intact_key(self) -> bool:
        return is_key_intact(self.table, self.key, self.stored)


class LmdbTables:
    """`WritableTables` on LMDB. Each method may raise StoreCorrupt.

    `has_changes` is True after a put or a delete has changed a table.
    """

    __slots__ = ("_environment", "_handles", "_transaction", "has_changes")

    def __init__(self, transaction: lmdb.Transaction[bytes], environment: Environment) -> None:
        self._transaction = transaction
        self._environment = environment
        self._handles = environment.tables
        self.has_changes = False

    def _damage(self, table: str, what: str = "does not match its checksum") -> StoreCorrupt:
        directory = self._environment.directory
        report_damage(directory, self._transaction.id())
        return StoreCorrupt(
            f"the store in {directory} is damaged: a record of the table {table} {what}. Its node "
            "repairs this when it runs; `kvp2p scrub` shows the result"
        )

    def _checked(self, table: str, key: bytes, stored: bytes) -> bytes:
        value = intact_value(table, key, stored)
        if value is None:
            raise self._damage(table)
        return value

    def _cursor(self, table: str) -> lmdb.Cursor[bytes]:
        return self._transaction.cursor(self._handles[table])

    def _seek(self, table: str, cursor: lmdb.Cursor[bytes], key: bytes) -> bool:
        """Move to the record of a key. If it is missing, move to the previous one; return False.

        The order is checked too: when LMDB splits a page, it may copy a damaged key to the parent.
        """
        if cursor.set_range(key):
            found, stored = cursor.item()
            if not is_key_intact(table, found, stored) or bytes(found) < key:
                raise self._damage(table)
            if found == key:
                return True
            has_previous = cursor.prev()
        else:
            has_previous = cursor.last()
        if has_previous:
            found, stored = cursor.item()
            if not is_key_intact(table, found, stored) or bytes(found) >= key:
                raise self._damage(table)
        return False

    @property
    def names(self) -> list[str]:
        """The tables of this store that this release knows."""
        return list(self._handles)

    # --- reads

    def get(self, table: str, key: bytes) -> bytes | None:
        handle = self._handles[table]
        if prefetcher := self._environment.prefetcher:
            if table == CHUNKS:
                if key[-1:] != STATE_MARK:
                    prefetcher.prefetch_chunk(self._environment.handle, handle, key)
            elif prefetcher.lookups_left > 0:
                prefetcher.prefetch(self._environment.handle, handle, key)
        stored = self._transaction.get(key, None, handle)
        if stored is None:
            # `confirm_absent` reads the neighbours of the key, which may be whole chunks.
            if prefetcher and table == CHUNKS and key[-1:] == STATE_MARK:
                prefetcher.prefetch_chunk(self._environment.handle, handle, key)
            self.confirm_absent(table, key)
            return None
        if prefetcher and table != CHUNKS and len(stored) > LARGE_RECORD_BYTES:
            prefetcher.note_large_record()
        return self._checked(table, key, stored)

    def confirm_absent(self, table: str, key: bytes) -> None:
        """Raise StoreCorrupt if damage may be the reason why LMDB has not found a key."""
        if self._seek(table, self._transaction.cursor(self._handles[table]), key):
            raise self._damage(table)

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        cursor = self._cursor(table)
        return {
            key: self._checked(table, key, cursor.value())
            for key in keys
            if self._seek(table, cursor, key)
        }

    def scan(
        self, table: str, start: bytes = b"", *, after: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        cursor = self._cursor(table)
        if start and self._seek(table, cursor, bytes(start)):
            has_more = not after or cursor.next()
        else:
            has_more = cursor.next() if cursor.key() else cursor.first()
        prefetcher = self._environment.prefetcher
        for key, stored in cursor.iternext() if has_more else ():
            if len(stored) > LARGE_RECORD_BYTES and prefetcher:
                prefetcher.note_large_record()
                if prefetcher.lookups_left > 0:  # py-lmdb reads each value, even for a list
                    following = bytes(key) + b"\0"
                    prefetcher.prefetch(self._environment.handle, self._handles[table], following)
            value = intact_value(table, key, stored)
            if value is None:
                raise self._damage(table)
            yield key, value

    def last_before(self, table: str, key: bytes) -> tuple[bytes, bytes] | None:
        cursor = self._cursor(table)
        if self._seek(table, cursor, key):
            cursor.prev()
        found, stored = map(bytes, cursor.item())
        return (found, self._checked(table, found, stored)) if found else None

    def count(self, table: str) -> int:
        return self._transaction.stat(self._handles[table])["entries"]

    # --- writes

    def put(self, table: str, key: bytes, value: bytes) -> None:
        # Only a new cursor takes the same way as the put. Others look at their own page first.
        self._seek(table, self._cursor(table), key)
        # The arguments are dupdata, overwrite, append and db. They are passed by position: if `db`
        # were passed by name, this alone would take a third of the time of the call.
        stored = with_checksums(table, key, value)
        self._transaction.put(key, stored, True, True, False, self._handles[table])
        self.has_changes = True

    def put_many(self, table: str, items: Sequence[tuple[bytes, bytes]]) -> None:
        cursor = self._cursor(table)
        if cursor.last() and not is_key_intact(table, *cursor.item()):
            raise self._damage(table)
        last = cursor.key()
        for key, value in items:
            if key <= last:
                LmdbTables.put(self, table, key, value)
            else:  # with `append`, LMDB needs no search and fills each page
                cursor.put(key, with_checksums(table, key, value), True, True, True)
                last = key
                self.has_changes = True

    def delete(self, table: str, key: bytes) -> None:
        cursor = self._cursor(table)
        if self._seek(table, cursor, key):
            cursor.delete()
            self.has_changes = True

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.delete(table, key)

    def add_table(self, table: str) -> None:
        # The handle is invalid if this transaction fails, so no other transaction gets it.
        handle = self._environment.handle.open_db(table.encode(), txn=self._transaction)
        self._handles = {**self._handles, table: handle}

    # --- whole tables, in spite of damage

    def readable_value(self, table: str, key: bytes, stored: bytes) -> bytes | None:
        """Return the value of a stored record, or None if it is damaged."""
        return intact_value(table, key, stored)

    def intact_records(self, table: str) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the keys and values of a table, without the damaged records."""
        for key, stored in self._cursor(table):
            if (value := self.readable_value(table, key, stored)) is not None:
                yield key, value

    def damaged_records(self, table: str, *, removes: bool = False) -> Iterator[DamagedRecord]:
        """Iterate over the damaged records of a table. This makes no search, so it finds all."""
        cursor = self._cursor(table)
        after = None
        waiting: list[DamagedRecord] = []  # for the next intact key
        cursor.first()
        while key := cursor.key():
            if self.readable_value(table, key, stored := cursor.value()) is not None:
                yield from (record._replace(before=key) for record in waiting)
                after = key
                waiting = []
                cursor.next()
            else:
                waiting.append(DamagedRecord(table, key, stored, after))
                (cursor.delete if removes else cursor.next)()
        yield from waiting

    def reorder(self, table: str) -> None:
        """Store each record again that a search does not find, because of a damaged branch page.

        The table must have no damaged records. Raises StoreBeyondRepair.
        """
        transaction = self._transaction
        handle = self._handles[table]
        for _ in range(_REORDER_PASSES_MAX):
            cursor = self._cursor(table)
            hidden = []
            cursor.first()
            while key := cursor.key():
                if transaction.get(key, None, handle) is None:
                    hidden.append(cursor.item())
                    cursor.delete()
                else:
                    cursor.next()
            if not hidden:
                return
            for key, stored in hidden:
                transaction.put(key, stored, db=handle)
        raise StoreBeyondRepair(f"the structure of the table {table}")
