"""The store of a node in an LMDB file. One process writes the file, and many processes may read it.

A write must survive a crash, and reads must not wait for the node that writes. LMDB gives both. It
is a copy-on-write B+ tree in a memory-mapped file: a commit writes new pages, and each reader sees
a snapshot in the old ones (multiversion concurrency control). This module begins and ends LMDB's
transactions. `read_transaction.py` and `write_transaction.py` have the methods that work in them.

Keeps true
* A write transaction is applied completely or not at all [I4].
* `write` returns after LMDB has synced the file, because a voter may ack only what is on its
  disk [I5].
* Each transaction checks the format, because another release may upgrade the store meanwhile.
* The values of an encrypted store are decrypted for all callers (`encryption/encrypted_tables.py`).
In and out: the store port (`core/state/store_port.py`). LMDB errors become StoreFull,
StoreFormatError or StoreError. The failed transaction has changed nothing.

A write transaction belongs to the thread that opened it. A node uses one thread for all batches,
and another one for new certificates. Any thread may open read transactions. If a reading process is
killed during a transaction, LMDB cannot reuse the pages that the transaction could read.
`reader_check` makes them free again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from time import monotonic
from typing import Any, Self, cast

import lmdb

from kvp2p.atomic_file import sync_directory
from kvp2p.core.errors import StoreBeyondRepair, StoreCorrupt, StoreError, StoreFormatError
from kvp2p.core.limits import (
    BACKLOG_BYTES_DEFAULT,
    BACKLOG_BYTES_MIN,
    HISTORY_BYTES_DEFAULT,
    STORE_RESERVE_BYTES,
)
from kvp2p.core.state.store_port import Identity
from kvp2p.store.encryption.data_keys import ENCRYPTED_START, RING_NAME, DataKeys, decode_ring
from kvp2p.store.encryption.encrypted_tables import CONTEXTS, EncryptedTables
from kvp2p.store.file_locks import DATA_FILE, access_error
from kvp2p.store.full_disk import Reserve, free_bytes
from kvp2p.store.lmdb_environment import (
    MAP_BYTES_DEFAULT,
    Environment,
    file_key,
    make_environment,
    open_environment,
    peek_at_environment,
    translate,
)
from kvp2p.store.lmdb_tables import DamagedRecord, LmdbTables
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables.layout import META, TABLE_NAMES
from kvp2p.store.tables.meta import Decoded
from kvp2p.store.tables.records import intact_value, is_key_intact
from kvp2p.store.tables.store_format import FORMAT_KEY, check_format
from kvp2p.store.tables.upgrade_steps import known_tables
from kvp2p.store.write_times import WriteTimes
from kvp2p.store.write_transaction import StoreWriteTransaction, WriteCache, initialize_store


class LmdbStore:
    """An open store. Close it, or use it as a context manager.

    A node sets `history_bytes_max` and `backlog_bytes_max` from its settings.
    """

    history_bytes_max = HISTORY_BYTES_DEFAULT
    backlog_bytes_max = BACKLOG_BYTES_DEFAULT

    def __init__(
        self, environment: Environment, free: Callable[[], int], *, is_replica: bool = False
    ) -> None:
        """Use `create` or `open` instead. `free` returns by how many bytes the store can grow;
        tests replace it.
        """
        self.environment = environment  # `Replica` uses it directly, which is faster than `read`
        self.directory = environment.directory
        self._free = free
        self._is_replica = is_replica
        self._usable_format = b""  # the last stored record that has passed `check_format`
        self._reserve = Reserve()
        self.write_times = WriteTimes()
        self.decoded: Decoded = {}  # all read transactions share this cache
        # The number of the only transaction that may use a cache, and that cache. Both are in one
        # attribute, so that a thread that has just committed cannot mix them with those of another.
        self._cache: tuple[int, WriteCache] | None = None
        self._is_closed = False
        self._keys = DataKeys(environment.directory.parent)

    @classmethod
    def create(
        cls,
        path: Path | str,
        identity: Identity,
        *,
        bootstrapped: bool,
        map_bytes: int = MAP_BYTES_DEFAULT,
    ) -> LmdbStore:
        """Create a durable store, and open it for writing.

        `bootstrapped` is False for a node that joins a cluster and still needs the cluster's data.
        Raises StoreError when the directory already has a store.
        """
        directory = Path(path).absolute()
        environment = make_environment(directory, map_bytes)
        try:
            handle = environment.handle
            # Write everything in one transaction, so that no reader finds an incomplete store.
            with handle.begin(write=True) as transaction:
                environment.tables = {
                    name: handle.open_db(name.encode(), txn=transaction) for name in TABLE_NAMES
                }
                initialize_store(
                    LmdbTables(transaction, environment), identity, bootstrapped=bootstrapped
                )
            # LMDB has synced the file, but not the directories that lead to it. If these are not
            # synced, a crash can lose the file.
            for made in (directory, directory.parent):
                sync_directory(made)
        except lmdb.Error as error:
            raise translate(error, directory) from error
        except OSError as error:
            raise StoreError(f"no store can be created in {directory}: {error}") from error
        finally:
            environment.release()
        return cls.open(directory, map_bytes=map_bytes)

    @classmethod
    def open(
        cls,
        path: Path | str,
        *,
        map_bytes: int | None = None,
        readonly: bool = False,
        is_replica: bool = False,
        readahead: bool = True,
        free: Callable[[], int] | None = None,
    ) -> LmdbStore:
        """Open the store in a directory.

        `open_environment` describes `map_bytes`, `readahead` and the errors. Raises MasterKeyError
        if the store is encrypted and its master key cannot be read. With `is_replica`, the caller
        reads only what a `Replica` reads, and so may open some newer formats.
        """
        directory = Path(path).absolute()
        environment = open_environment(directory, map_bytes, readonly=readonly, readahead=readahead)
        free = free or (lambda: free_bytes(directory))
        store = cls(environment, free, is_replica=is_replica)
        try:
            with store.read():  # needs the master key
                return store
        except StoreError:
            store.close()
            raise

    @classmethod
    def peek(cls, directory: Path) -> LmdbStore:
        """Open a store that no process writes, without changing any file. Raises StoreError."""
        try:
            return cls(peek_at_environment(directory), lambda: 0, is_replica=True)
        except OSError as error:
            raise access_error(directory, error.errno or 0) from error
        except lmdb.Error as error:
            raise translate(error, directory) from error

    def translated(self, error: lmdb.Error) -> StoreError:
        """Return the kvp2p error for an LMDB error of this store."""
        return translate(error, self.directory, self._free)

    def check_format(self, transaction: lmdb.Transaction[Any]) -> list[str]:
        """Raise StoreFormatError unless this release can use the store, as a transaction sees it.

        Return the tables that an upgrade has added, and that this process has not opened yet.
        """
        environment = self.environment
        stored = transaction.get(FORMAT_KEY, None, environment.tables[META])
        if stored == self._usable_format:
            return []
        try:
            found = environment.stored_format(transaction)
        except StoreFormatError as error:
            if not self._usable_format:
                raise
            raise StoreBeyondRepair("the record of its format") from error  # it was intact before
        check_format(found, self.directory, is_replica=self._is_replica)
        missing = [name for name in known_tables(found.version) if name not in environment.tables]
        if stored and not missing:
            self._usable_format = bytes(stored)
        return missing

    def begin(self, *, write: bool = False, views: bool = False) -> lmdb.Transaction[bytes]:
        """Begin a transaction that has all tables. Raises StoreFormatError and lmdb.Error."""
        while True:
            # A transaction cannot use a table that another thread opens after its start.
            opened = len(self.environment.tables)
            transaction = cast(
                "lmdb.Transaction[bytes]",
                self.environment.handle.begin(write=write, buffers=cast("Any", views)),
            )
            try:
                missing = self.check_format(transaction)
            except StoreError, lmdb.Error:
                transaction.abort()
                raise
            if not missing and opened == len(self.environment.tables):
                return transaction
            transaction.abort()
            self.environment.open_tables(missing)

    def tables(self, transaction: lmdb.Transaction[Any]) -> LmdbTables:
        """Return the tables in a transaction, with decrypted values. Raises MasterKeyError."""
        ring = self._ring(transaction)
        if ring is None:
            return LmdbTables(transaction, self.environment)
        return EncryptedTables(transaction, self.environment, self._keys, self._keys.load(ring))

    def _ring(self, transaction: lmdb.Transaction[Any]) -> bytes | None:
        """Return the key ring, or None for a plain store. Raises StoreBeyondRepair."""
        try:
            ring = LmdbTables(transaction, self.environment).get(META, RING_NAME)
            return ring and bytes(ring)
        except StoreCorrupt as error:
            # The damage may be in another record. Scan for the ring, because a salvage needs it.
            for key, stored in transaction.cursor(self.environment.tables[META]):
                if key == RING_NAME or is_key_intact(META, RING_NAME, stored):
                    if (ring := intact_value(META, key, stored)) is None:
                        raise StoreBeyondRepair("its key ring") from error
                    return bytes(ring)
            return None

    def damaged_records(self, names: Iterable[str] | None = None) -> Iterator[DamagedRecord]:
        """Iterate over the damaged records of some tables, or of all, in one read transaction."""
        with self.read() as reader:
            assert isinstance(reader.tables, LmdbTables), "this is a store on disk"
            for name in names or reader.tables.names:
                yield from reader.tables.damaged_records(name)

    @property
    def last_commit(self) -> int:
        """The number of the last write transaction."""
        return self.environment.handle.info()["last_txnid"]

    def plain_rows_end(self, transaction: lmdb.Transaction[bytes]) -> bytes:
        """Return the bound below which a stored row is a plain one, and needs no `decrypt_row`.

        It is b"" when all rows are encrypted, so that no row is below it.
        """
        if transaction.get(RING_NAME, None, self.environment.tables[META]) is None:
            return ENCRYPTED_START  # if damage hides the ring, `decrypt_row` notices that
        ring = self._ring(transaction)
        return ENCRYPTED_START if ring is None or decode_ring(ring).has_plain else b""

    def decrypt_row(
        self, transaction: lmdb.Transaction[bytes], table: str, key: bytes, row: bytes
    ) -> bytes:
        """Decrypt a row that `transaction` has read from a table. This is faster than `tables`.

        Raises StoreCorrupt and MasterKeyError.
        """
        decrypted = self._keys.decrypt_fast(row, CONTEXTS[table] + key)
        # Without the value key, or if the row looks like a plain one, the key ring is needed.
        return self.tables(transaction).get(table, key) or b"" if decrypted is None else decrypted

    @contextmanager
    def read(self, *, views: bool = False) -> Iterator[StoreReadTransaction]:
        """Open a read transaction. Rows and values are copies, so they stay valid after the `with`
        block.

        With `views`, they are memoryviews of the file instead. After the block these show garbage,
        and no exception is raised. So the caller must copy what it needs.
        """
        try:
            transaction = self.begin(views=views)
            try:
                yield StoreReadTransaction(self.tables(transaction), self.decoded)
            finally:
                transaction.abort()
        except lmdb.Error as error:
            raise self.translated(error) from error

    @contextmanager
    def write(
        self, *, may_use_reserve: bool = False, prepare: Callable[[LmdbTables], None] | None = None
    ) -> Iterator[StoreWriteTransaction]:
        """Open the write transaction. It is durable when the `with` block has ended. If the block
        raises an exception, the transaction is undone.

        The last free space of the disk is a reserve for deletes and the like. Only transactions
        with `may_use_reserve` can use it. All others get StoreFull before the block when only the
        reserve is left. `prepare` may change the tables before anything is read from them.

        Raises StoreFull when the disk is full, and StoreError when it fails. The failed transaction
        has changed nothing.
        """
        if not may_use_reserve:
            self._reserve.require_more(self, self.environment.handle)
        self.write_times.begin()
        try:
            transaction = self.begin(write=True)
            is_open = True
            try:
                # LMDB numbers commits without gaps. Use the cache only if it is from the last
                # commit: otherwise another process may have written. A transaction without changes
                # leaves its number to the next one.
                number = transaction.id()
                last, self._cache = self._cache, None
                cache = last[1] if last is not None and last[0] == number else None
                tables = self.tables(transaction)
                if isinstance(tables, EncryptedTables):
                    tables.begin_writing()
                if prepare is not None:
                    prepare(tables)
                    cache = None
                writer = StoreWriteTransaction(
                    tables, cache or WriteCache(), self.history_bytes_max, self._backlog_limit
                )
                yield writer
                cache = writer.flush()
                is_open = False  # a failed commit also ends the transaction
                sync_began_at = monotonic()
                transaction.commit()
                if tables.has_changes:
                    self.write_times.add_sync(sync_began_at)
                self._cache = (number + 1 if tables.has_changes else number), cache
            finally:
                if is_open:
                    transaction.abort()
        except lmdb.Error as error:
            raise self.translated(error) from error
        finally:
            self.write_times.end()

    def _backlog_limit(self, kept: int) -> int:
        """Return how large a backlog of `kept` bytes may be. It must not fill the disk, so it may
        be only as large as the space that is left besides the reserve.
        """
        if kept <= BACKLOG_BYTES_MIN:
            return self.backlog_bytes_max
        room = self.free_bytes() - STORE_RESERVE_BYTES
        if room < kept:  # counting the unused pages takes longer
            room += self.used_bytes() - self.bytes_in_use()
        return min(self.backlog_bytes_max, max(BACKLOG_BYTES_MIN, room))

    def bytes_in_use(self) -> int:
        """Return the size of all pages that are in use now."""
        try:
            with self.environment.handle.begin() as transaction:
                return self.environment.bytes_in_use(transaction)
        except lmdb.Error as error:
            raise self.translated(error) from error

    def reader_check(self) -> int:
        """Free the reader slots of processes that have ended. Return the number of these slots."""
        try:
            return self.environment.handle.reader_check()
        except lmdb.Error as error:
            raise self.translated(error) from error

    def check_in_place(self) -> None:
        """Raise StoreError if the open file was removed or replaced."""
        if self._is_closed or file_key(self.directory) != self.environment.file:
            raise StoreError(
                f"{self.directory / DATA_FILE} was removed or replaced; open the store again"
            )

    def used_bytes(self) -> int:
        """Return the size of all pages that were ever in use: the size of the file."""
        return (self.environment.handle.info()["last_pgno"] + 1) * self.page_bytes

    @property
    def page_bytes(self) -> int:
        return self.environment.handle.stat()["psize"]

    def free_bytes(self) -> int:
        """Return by how many bytes the file can grow, on the disk and in the map."""
        return min(self._free(), self.bytes_below_map())

    def bytes_below_map(self) -> int:
        """Return by how many bytes the file can grow before it fills its map."""
        try:
            return self.environment.handle.info()["map_size"] - self.used_bytes()
        except lmdb.Error as error:
            raise self.translated(error) from error

    def close(self) -> None:
        """Close the file. All transactions must have ended."""
        if not self._is_closed:
            self._is_closed = True
            self.environment.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
