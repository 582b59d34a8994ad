"""`Replica` reads the store of a node, from a gateway or any other process on the node's machine.

A read should not cost a request to the node process, or fail while that process restarts. So each
reader maps the node's LMDB file itself, and reads a snapshot of it. The file also has rows that
readers must not get, so this module decides which row is visible for a key or a `Watch`. It also
finds the namespace that a name means. Users get only its public calls, through `kvp2p/replica.py`.

Keeps true
* Tombstones, expired rows and rows of deleted or hidden namespaces are never visible [I7].
* While chunks of a new row are missing, readers see the previous row of the key, with the previous
  version and metadata [I3]. `arriving_values.py` decides on a key without one.
* A damaged or lost row raises StoreCorrupt [I12]. It never looks absent.
* After an upgrade to a format that this release would misread, each read raises StoreVersionError.
* A read waits for the node only if its value is in a bucket, is only cached, or is arriving.
In and out: namespaces and keys in, copies of the stored values out.

Rows expire by the leader's clock. A gateway gets the time of this clock from its node. Other
programs estimate it from their wall clock and the offset that the node has stored
(`Replica.leader_time_from_file`).

Each read is one LMDB transaction. `Replica` caches the namespaces between reads. It reads them
again after a commit that has changed the totals of the system namespace. The number of the LMDB
transaction tells whether there was a commit.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn, Self
from weakref import WeakSet

import lmdb
from msgspec import structs

from kvp2p.core.bucket.threshold import belongs_in_bucket
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import (
    PLAIN_HEAD,
    PLAIN_VALUE,
    ROW_START,
    Kind,
    decode_headers,
    is_chunked,
    is_object,
    row_body,
    row_expires_at,
    row_header_lines,
    row_value_bytes,
    row_version,
)
from kvp2p.core.data.system_rows import StoredNamespace
from kvp2p.core.errors import RequestError, StoreCorrupt, StoreError, ValueUnavailable
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, AccountId, NamespaceId, Version
from kvp2p.core.limits import (
    BUCKET_THRESHOLD_BYTES_MIN,
    CACHE_READ_ATTEMPTS_MAX,
    KEY_BYTES_MAX,
    LIST_KEYS_MAX,
    WATCH_POLL_SECONDS,
)
from kvp2p.core.member.garbage_collection.leader_clock import OFFSET_CHANGE_MS_MIN
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.path_checks import exists
from kvp2p.store.encryption.data_keys import ENCRYPTED_START, RING_NAME
from kvp2p.store.lmdb_environment import file_key
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.lmdb_tables import LmdbTables
from kvp2p.store.prefetch import LARGE_RECORD_BYTES
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.reads.arriving_values import readable_row, wait_until_arrived
from kvp2p.store.reads.cached_values import CacheLayout, needs_cache, read_cached_value
from kvp2p.store.reads.known_namespaces import KnownNamespaces
from kvp2p.store.reads.large_values import ChunkReader, read_whole_value
from kvp2p.store.reads.listing import Page, is_hidden, is_missing_namespace, metadata_of, page_of
from kvp2p.store.reads.removal import require_not_removed
from kvp2p.store.reads.watch import Event, EventKind, StopReason, Watch, encode_position
from kvp2p.store.tables import meta
from kvp2p.store.tables.layout import HASHES, MARKER_BYTES, META, ROWS, split_key
from kvp2p.store.tables.meta import cached_field
from kvp2p.store.tables.records import intact_value

STORE_DIRECTORY: Final = "store"  # inside a node's data directory

# A row that has only a value, without metadata and expiry, begins with these 12 bytes. `get`
# recognises such a row by comparing it with a lower and an upper bound. This is faster than
# comparing a slice.
_PLAIN_HEAD_END = PLAIN_HEAD[:-1] + b"\x01"
# `View.has_all_chunks` reads at most this many pending rows (the number is a guess). If there are
# more, the caller must ask the node.
_PENDING_ROWS_READ_MAX = 16
_VALUE = int(Kind.VALUE)


class StoredValue(NamedTuple):
    """The value of a key. `metadata` is compact JSON or None. `expires_at` is unix seconds, 0 for
    never.
    """

    value: bytes
    metadata: bytes | None
    expires_at: int
    version: Version
    header_lines: bytes = b""

    @property
    def headers(self) -> dict[str, str]:
        """The stored HTTP headers, such as `content-type`."""
        return decode_headers(self.header_lines)


def stored_value(row: bytes, value: bytes) -> StoredValue:
    """Return a value with the metadata, expiry and version of its row."""
    return StoredValue(
        value, metadata_of(row), row_expires_at(row), row_version(row), row_header_lines(row)
    )


@dataclass(frozen=True, slots=True)
class _Known:
    """The namespaces and the clock offset, as one transaction has read them. A `_Known` never
    changes, so threads can share it.
    """

    transaction: int
    clock_offset_ms: int
    generation: bytes
    names: KnownNamespaces


def _key_bytes(key: str | bytes) -> bytes:
    return key.encode("utf-8", "surrogateescape") if isinstance(key, str) else key


class View:
    """A read transaction with little overhead, for gateways. It returns copies."""

    __slots__ = ("_now_s", "_reader", "_replica", "_transaction")

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._now_s = 0.0  # the clock is read once, when a row with an expiry needs it
        self._transaction: lmdb.Transaction[bytes]
        self._reader: StoreReadTransaction | None = None

    def __enter__(self) -> Self:
        try:
            replica = self._replica
            self._transaction = replica.begin()
            if self._transaction.id() != replica.checked_transaction:
                self._follow_commit()
        except lmdb.Error as error:
            raise self._replica.store.translated(error) from error
        return self

    def _follow_commit(self) -> None:
        try:
            while not self._replica.follow_commit(self._transaction):
                self._transaction.abort()
                self._transaction = self._replica.store.begin()
        except StoreError:
            self.__exit__(None, None, None)
            raise

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._transaction.abort()
        del self._transaction  # see `Replica._open_all_again`
        self._reader = None
        if isinstance(error, lmdb.Error):
            raise self._replica.store.translated(error) from error

    @property
    def commit(self) -> int:
        """The number of the last commit that this view sees."""
        return self._transaction.id()

    @property
    def system_generation(self) -> bytes:
        """Bytes that change whenever the system rows or their meaning change."""
        return self._replica.system_generation(self._transaction)

    @property
    def is_edge(self) -> bool:
        """Whether the store is that of an edge."""
        return self._replica.is_edge

    @property
    def position(self) -> Version:
        """The last position of the log that the store has applied."""
        return self._replica.fact(self._transaction, meta.POSITION)

    @property
    def transaction(self) -> StoreReadTransaction:  # remembers it
        """This view as a full `ReadTransaction`. It ends with the view."""
        if self._reader is None:
            store = self._replica.store
            self._reader = StoreReadTransaction(store.tables(self._transaction), store.decoded)
        return self._reader

    def resolve(self, namespace: str | bytes) -> NamespaceId:
        """Return the id of a namespace in this view, as `Replica.resolve` does."""
        return self._replica._refresh(self._transaction).names.find(namespace)  # noqa: SLF001

    def stored_row(self, namespace: NamespaceId, key: bytes) -> bytes | None:
        """Return the stored row of a key, even if some of its chunks are missing.

        It may be a tombstone or an expired row.
        """
        return self._replica.stored_row(self._transaction, namespace + key)

    def visible_row(self, namespace: NamespaceId, key: bytes) -> bytes | None:
        """Return the row whose value readers see at a key, or None if they see no value.

        It is the latest row whose chunks are all stored [I3]. Raises ValueArriving.
        """
        replica = self._replica
        row = replica.stored_row(self._transaction, namespace + key)
        if row is None or row.startswith(PLAIN_HEAD):
            return row
        kind, _, _, expires_at = ROW_START.unpack_from(row)
        if kind == _VALUE:
            if expires_at and not self._now_s:
                self._now_s = replica.now()
            return None if 0 < expires_at <= self._now_s else row
        if is_chunked(row):
            return readable_row(self.transaction, (namespace, key), row, replica.now)
        return None if is_hidden(row, replica.now) else row

    def has_all_chunks(self, version: Version) -> bool:
        """Return whether readers see the write with this version and all earlier writes.

        The result is also False if there are too many pending rows to check. The node can give the
        exact answer.
        """
        if self.position < version or self.transaction.epoch.excludes(version):
            return False
        for rows_read, pending in enumerate(self.transaction.pending_rows()):
            if rows_read == _PENDING_ROWS_READ_MAX or pending.since < version:
                return False
        return True

    def as_chunk_reader(self) -> ChunkReader:
        """Return this view as a reader of chunks. Closing that ends the view."""
        return ChunkReader(self.transaction, self.commit, partial(self.__exit__, None, None, None))


class Replica:
    """Reads the store of a node, whether the node runs or not. It must be closed at the end.

    Threads may share it, and a child of `fork` may use it if no thread was reading at the fork.
    `path` is the data directory of the node, or the directory of the store in it. `now` returns the
    current time in unix seconds, by which rows expire (default: `leader_time_from_file`). `wall_s`
    returns the time of the wall clock. `account` is the account whose namespaces can be named by
    their titles (default: the first account of the cluster). Raises StoreError when there is no
    readable store. Its subclass StoreAccessError means that the process cannot read safely, for
    example from a read-only mount. MasterKeyError means that it cannot read the master key.
    StoreVersionError means that this program needs another release of kvp2p. Each read may raise
    that too, when the node has upgraded its store.

    A process that scans the store asks for `readahead` (see `open_environment`). With
    `refuses_if_removed`, reads raise RequestError `unavailable` once the node knows of its removal.

    On an edge, each method raises RequestError `namespace_not_held` in place of
    `namespace_not_found`. A namespace that has not arrived completely raises `not_ready`, and one
    that needs a later release of this library raises `upgrade_required`.
    """

    def __init__(
        self,
        path: Path | str,
        *,
        now: Callable[[], float] | None = None,
        wall_s: Callable[[], float] = time.time,
        account: AccountId | None = None,
        readahead: bool = False,
        refuses_if_removed: bool = False,
    ) -> None:
        self._refuses_if_removed = refuses_if_removed
        directory = Path(path)
        if file_key(directory) is None and exists(directory / STORE_DIRECTORY):
            directory /= STORE_DIRECTORY
        self._given_now = now
        self._wall_s = wall_s
        self._account = account
        self._readahead = readahead
        self._directory = directory.absolute()
        self._open(directory)
        _replicas.add(self)

    def _open(self, directory: Path) -> None:
        self.store = LmdbStore.open(
            directory, readonly=True, is_replica=True, readahead=self._readahead
        )
        self._prefetcher = self.store.environment.prefetcher
        self.tables: dict[str, Any] = self.store.environment.tables
        self._rows = self.tables[ROWS]
        self.begin: Callable[..., lmdb.Transaction[bytes]] = self.store.environment.handle.begin
        # Rows below this bound are plain. It is b"" as soon as the whole store is encrypted: then a
        # row that looks like a plain one is damaged.
        self.plain_rows_end = ENCRYPTED_START
        self._nothing_lost = b""  # a stored record that lists no lost ranges
        self._whole_transaction = -1  # the last one that is known to have no lost ranges
        self.checked_transaction = -1  # the last one that `follow_commit` has read
        self._known = _Known(-1, 0, b"", KnownNamespaces())
        self._hot = (self._known.transaction, self._known.names.ids)
        self._generation = (-1, b"")  # with the number of its transaction
        self.cache_layout = CacheLayout(str(self._directory.parent))
        self._ring: bytes | None = None  # the stored key ring to which `cache_layout` belongs
        try:
            with self.store.read() as reader:
                self.is_edge = reader.enrolment is not None
        except StoreError:
            self.store.close()
            raise

    @staticmethod
    def _open_all_again() -> None:
        """In a child of `fork`, open each `Replica` again (see `lmdb_environment.py`).

        This fails while any transaction object of the parent exists, even an ended one. So no frame
        that a kept exception or a waiting watch refers to may keep its transaction.
        """
        for replica in _replicas:
            replica._fail_with(StoreError("the file belongs to the parent"))  # noqa: SLF001
        for replica in _replicas:
            try:
                replica._open(replica._directory)  # noqa: SLF001
            except StoreError as error:
                replica._fail_with(error)  # noqa: SLF001

    def _fail_with(self, error: StoreError) -> None:
        """Let all reads raise an error, and keep no reference to the file."""
        self.begin = partial(_raise, error)
        self._rows = None

    def close(self) -> None:
        """Close the file. All views must have ended."""
        _replicas.discard(self)
        self._fail_with(StoreError(f"the Replica of {self._directory} is closed"))
        self.store.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def check(self) -> None:
        """Raise StoreError if the file was removed or replaced. A node's processes then end."""
        self.store.check_in_place()

    @property
    def is_in_place(self) -> bool:
        """Whether this reads the file that its directory has now. Raises StoreError."""
        return self._rows is not None and file_key(self._directory) == self.store.environment.file

    def view(self) -> View:
        """Open a read transaction: `with replica.view() as view`."""
        return View(self)

    @property
    def node_name(self) -> str:
        """The name of the node that the store belongs to."""
        with self.view() as view:
            return view.transaction.identity.name

    def use_clock(self, now: Callable[[], float]) -> None:
        """Use another clock for the expiry of rows."""
        self._given_now = now

    def leader_time_from_file(self) -> float:
        """Return the time of the leader's clock in unix seconds, estimated from the stored offset.

        The estimate is up to one second low and never high. Exception: after this machine's wall
        clock was set, the estimate is wrong until the node has stored the new offset. A running
        node does that within 2 s.
        """
        return self._leader_time_from_file(self._current())

    def _leader_time_from_file(self, known: _Known) -> float:
        # The node stores a new offset only if it differs from the stored offset by more than
        # OFFSET_CHANGE_MS_MIN. Without the subtraction, the estimate could be too high by this
        # amount [I7].
        return self._wall_s() + (known.clock_offset_ms - OFFSET_CHANGE_MS_MIN) / 1_000

    def now(self) -> float:
        """Return the current time in unix seconds, by which rows expire. It is needed only for rows
        that have an expiry.
        """
        if self._given_now is None:
            return self._leader_time_from_file(self._known)
        return self._given_now()

    # --- single keys

    def get(self, namespace: str | bytes, key: str | bytes) -> bytes | None:
        """Return the value of a key, or None.

        `namespace` is an id (32 hex digits or 16 bytes) or a title. Raises RequestError
        `namespace_not_found` or `bad_key`. If the node must still fetch the value, the call waits
        for a while, and may raise ValueUnavailable. Damage raises StoreCorrupt.
        """
        # This is a fast version of `find` for the usual case. `find` handles all other cases: the
        # first read after a commit, an unknown name, an invalid key, a subclass of str, and a row
        # with more than a value.
        try:
            raw_key: bytes = key.encode() if type(key) is str else key  # type: ignore[assignment]
            transaction = self.begin(self._rows)
            try:
                number, ids = self._hot
                if transaction.id() == number and 0 < len(raw_key) <= KEY_BYTES_MAX:
                    row = self.stored_row(transaction, ids[namespace] + raw_key)
                    if row is None:
                        return None
                    if PLAIN_HEAD <= row < _PLAIN_HEAD_END:
                        return row[PLAIN_VALUE]
            finally:
                transaction.abort()
                del transaction
        except KeyError, TypeError, UnicodeEncodeError, lmdb.Error:
            pass  # `find` raises the error, if there is one
        found = self.find(namespace, key)
        return None if found is None else found.value

    def find(self, namespace: str | bytes, key: str | bytes) -> StoredValue | None:
        """Return the value of a key with metadata, expiry and version, or None if readers see no
        value.
        """
        raw_key = _key_bytes(key)
        if not 1 <= len(raw_key) <= KEY_BYTES_MAX:
            message = f"the key has {len(raw_key)} bytes; it must have 1 to {KEY_BYTES_MAX}"
            raise RequestError("bad_key", message, KEY_BYTES_MAX)
        failure: tuple[bytes, ValueUnavailable] | None = None
        for _ in range(CACHE_READ_ATTEMPTS_MAX):
            at, row, value = wait_until_arrived(self._read, namespace, raw_key)
            if row is None:
                return None
            if failure is not None and failure[0] == row:
                break
            try:
                value = read_cached_value(self.cache_layout, at, row) if value is None else value
            except ValueUnavailable as error:
                failure = row, error  # the key may have a newer value by now
            else:
                return stored_value(row, value)
        assert failure is not None, "each attempt has failed"
        raise failure[1]

    def _read(
        self, namespace: str | bytes, key: bytes
    ) -> tuple[RowKey, bytes | None, bytes | None]:
        """Return a key, the row that readers see, and its value unless that needs the cache."""
        try:
            transaction = self.begin(self._rows)
            try:
                at = self._refresh(transaction).names.find(namespace), key
                row = self.stored_row(transaction, at[0] + key)
                if row is not None and is_chunked(row):
                    return at, *self._shown_in(transaction, at, row)
            finally:
                transaction.abort()
                del transaction
        except lmdb.Error as error:
            raise self.store.translated(error) from error
        return at, *self._shown(row)

    def stored_row(self, transaction: lmdb.Transaction[bytes], full_key: bytes) -> bytes | None:
        """Return the stored row of a key, or None. `full_key` is the namespace id and the key."""
        if len(full_key) < MARKER_BYTES and transaction.id() == self._whole_transaction:
            prefetcher = self._prefetcher  # as in `LmdbTables.get`
            if prefetcher is not None and prefetcher.lookups_left > 0:
                prefetcher.prefetch(self.store.environment.handle, self._rows, full_key)
            stored = transaction.get(full_key, None, self._rows)
            if stored is None:
                LmdbTables(transaction, self.store.environment).confirm_absent(ROWS, full_key)
                return None
            if len(stored) > LARGE_RECORD_BYTES and prefetcher is not None:
                prefetcher.note_large_record()
            if (row := intact_value(ROWS, full_key, stored)) is not None:
                is_plain = row < self.plain_rows_end
                return row if is_plain else self.store.decrypt_row(transaction, ROWS, full_key, row)
        # Long keys, lost ranges and damage take the general way.
        reader = StoreReadTransaction(self.store.tables(transaction), self.store.decoded)
        return reader.row(*split_key(full_key))

    def fact[T](self, transaction: lmdb.Transaction[bytes], field: meta.Field[T]) -> T:
        """Return a value of the table `meta` that is never encrypted."""
        raw = LmdbTables(transaction, self.store.environment).get(META, field.name)
        return cached_field(field, raw, self.store.decoded)

    def _shown_in(
        self, transaction: lmdb.Transaction[bytes], at: RowKey, row: bytes
    ) -> tuple[bytes | None, bytes | None]:
        """Return what readers see at the key of a chunked row, which `transaction` has read."""
        reader = StoreReadTransaction(self.store.tables(transaction), self.store.decoded)
        return self._shown(readable_row(reader, at, row, self.now), reader)

    def _shown(
        self, row: bytes | None, reader: ReadTransaction | None = None
    ) -> tuple[bytes | None, bytes | None]:
        if row is None or is_hidden(row, self.now):
            return None, None
        if is_chunked(row):
            assert reader is not None, "chunks need the transaction of their row"
            return row, None if needs_cache(reader, row) else read_whole_value(reader, row)
        return row, None if is_object(row) else row_body(row)

    # --- lists

    def list(
        self,
        namespace: str | bytes,
        prefix: str | bytes = b"",
        limit: int = LIST_KEYS_MAX,
        cursor: str | None = None,
        delimiter: str | bytes = b"",
    ) -> Page:
        """Return the next page: up to `limit` keys that start with `prefix`, after `cursor`.

        With a `delimiter` such as `/`, the page has `prefixes` in place of the keys below them.
        Raises RequestError `namespace_not_found`, `bad_cursor`, `bad_limit` or `prefix_too_long`.
        """
        prefix = _key_bytes(prefix)
        if not 1 <= limit <= LIST_KEYS_MAX:
            raise RequestError(
                "bad_limit", f"limit must be from 1 to {LIST_KEYS_MAX}, not {limit}", LIST_KEYS_MAX
            )
        if len(prefix) > KEY_BYTES_MAX:
            message = f"the prefix has {len(prefix)} bytes; the limit is {KEY_BYTES_MAX}"
            raise RequestError("prefix_too_long", message, KEY_BYTES_MAX)
        namespace_id = self.resolve(namespace)
        with self.store.read(views=True) as transaction:
            return page_of(
                transaction, namespace_id, prefix, limit, cursor, self.now, _key_bytes(delimiter)
            )

    def watch(
        self,
        namespace: str | bytes,
        prefix: str | bytes = b"",
        after: str | None = None,
        *,
        skip_existing: bool = False,
    ) -> Iterator[ReplicaChange]:
        """Yield a `put` for each key with the prefix, then `ready`, and then every change.

        The iteration blocks until the next change, and has no end. `after` continues from the
        position of an earlier change, also one of another node. Raises RequestError `bad_position`,
        `namespace_not_found`, also when the namespace is deleted later, and ValueUnavailable.
        If another namespace gets the title, `reset` and its keys follow.
        """
        watch = Watch(
            self.resolve(namespace),
            _key_bytes(prefix),
            after,
            skips_existing=skip_existing,
            bytes_of=_whole_bytes,
        )
        return follow(self, namespace, watch, self._given_now or self.leader_time_from_file)

    # --- namespaces

    def namespaces(self) -> tuple[StoredNamespace, ...]:
        """Return the namespaces of all accounts, ordered by id."""
        return self._current().names.table.ordered

    def resolve(self, namespace: str | bytes) -> NamespaceId:
        """Return the id of a namespace. Raises RequestError `namespace_not_found`."""
        return self._current().names.find(namespace)

    def placed(self, put: Put, value_bytes: int) -> Put:
        """Return the put, with `to_bucket` set if the value exceeds its namespace's threshold."""
        if value_bytes <= BUCKET_THRESHOLD_BYTES_MIN:
            return put
        threshold = self._current().names.thresholds.get(put.namespace, 0)
        to_bucket = belongs_in_bucket(value_bytes, threshold)
        return structs.replace(put, to_bucket=True) if to_bucket else put

    def _current(self) -> _Known:
        try:
            transaction = self.begin(self._rows)
            try:
                return self._refresh(transaction)
            finally:
                transaction.abort()
                del transaction
        except lmdb.Error as error:
            raise self.store.translated(error) from error

    def follow_commit(self, transaction: lmdb.Transaction[bytes]) -> bool:
        """Check the format, and whether the store is encrypted or has lost rows.

        Call this after each commit. Return False if the transaction lacks the tables of an upgrade.
        """
        has_all_tables = not self.store.check_format(transaction)
        if self.plain_rows_end and not self.store.plain_rows_end(transaction):
            self.plain_rows_end = b""
        if self.is_edge:
            self._follow_ring(transaction)
        stored = transaction.get(meta.LOST_RANGES.name, None, self.tables[META])
        if stored and stored != self._nothing_lost:
            with suppress(StoreCorrupt):  # each read of a row will raise it
                reader = StoreReadTransaction(self.store.tables(transaction), self.store.decoded)
                self._nothing_lost = b"" if reader.lost_ranges else stored
        if stored == self._nothing_lost:
            self._whole_transaction = transaction.id()
        if has_all_tables:
            self.checked_transaction = transaction.id()
        return has_all_tables

    def _follow_ring(self, transaction: lmdb.Transaction[bytes]) -> None:
        ring = transaction.get(RING_NAME, None, self.tables[META])
        if ring != self._ring:
            reader = StoreReadTransaction(self.store.tables(transaction), self.store.decoded)
            self.cache_layout = CacheLayout.of(self.cache_layout.directory, reader)
            self._ring = ring

    def system_generation(self, transaction: lmdb.Transaction[bytes]) -> bytes:
        """Return bytes that change with the system rows, a removal, or an edge's key or loading."""
        number, generation = self._generation
        if number != transaction.id():
            steady = transaction.get(meta.STEADY_GENERATION.name, b"", self.tables[META])
            generation = steady or transaction.get(SYSTEM_NAMESPACE, b"", self.tables[HASHES])
            generation += transaction.get(meta.REMOVED_IN.name, b"", self.tables[META])
            if self.is_edge:
                reader = StoreReadTransaction(self.store.tables(transaction), self.store.decoded)
                enrolment, progress = reader.enrolment, reader.edge_progress
                assert enrolment is not None, "an edge stays an edge"
                flags = bytes((reader.bootstrapped, progress.is_complete))
                generation += b"".join((enrolment.key.public_key, flags, *progress.loading))
                generation += enrolment.refusal.encode()
            self._generation = (transaction.id(), generation)
        return generation

    def _refresh(self, transaction: lmdb.Transaction[bytes]) -> _Known:
        known = self._known
        number = transaction.id()
        if known.transaction == number:
            return known
        self.follow_commit(transaction)
        generation = self.system_generation(transaction)
        offset_ms = self.fact(transaction, meta.CLOCK_OFFSET)
        names = known.names
        if known.transaction < 0 or known.generation != generation or names.loading is None:
            reader = StoreReadTransaction(self.store.tables(transaction), self.store.decoded)
            if self._refuses_if_removed:
                require_not_removed(reader)
            names = names.following(reader, self._account or reader.identity.account)
        known = self._known = _Known(number, offset_ms, generation, names)
        self._hot = (number, names.ids)
        return known


def _raise(error: StoreError, *_: object) -> NoReturn:
    raise error


_replicas: WeakSet[Replica] = WeakSet()
os.register_at_fork(after_in_child=Replica._open_all_again)  # noqa: SLF001


@dataclass(frozen=True, slots=True)
class ReplicaChange:
    """An event of a watch. `docs/reference/watch.md` describes the events.

    event       `put`, `delete`, `expired`, `skipped`, `ready`, `reset` or `caught_up`
    key         "" for the last three, which also have no version
    value       only for `put`
    metadata    compact JSON
    expires_at  unix seconds, 0 for never
    position    where a later watch can continue. It is None if more events of the same atomic
                write follow
    """

    event: EventKind
    key: str
    version: Version | None
    value: bytes | None
    metadata: bytes | None
    expires_at: int
    position: str | None
    header_lines: bytes = b""
    is_catching_up: bool = False


def follow(
    replica: Replica, name: str | bytes, watch: Watch, now_s: Callable[[], float]
) -> Iterator[ReplicaChange]:
    """Yield the events of a watch, and wait for more. The iteration has no end.

    The store is polled, so the node need not run. No transaction is open while the program handles
    a change. So a slow program delays nothing but itself. `name` is a title or an id.
    """
    while True:
        replica.check()
        now = now_s()
        with replica.view() as view:
            txn = view.transaction
            is_found = _follow_name(view, name, watch)
            changes: list[ReplicaChange | tuple[Event, str | None]] = []
            for (*first, last), position in watch.read(txn, now) if is_found else ():
                text = encode_position(position, watch.namespace, watch.prefix)
                changes += [
                    *(_change(txn, event, None) for event in first),
                    _change(txn, last, text),
                ]
        del txn
        for change in changes:  # no transaction is open while a value is fetched
            yield change if isinstance(change, ReplicaChange) else _fetched(replica.store, *change)
        if not is_found or watch.progress not in {StopReason.MORE, StopReason.LOST}:
            time.sleep(WATCH_POLL_SECONDS)


def _follow_name(view: View, name: str | bytes, watch: Watch) -> bool:
    """Point a watch at the namespace with this name. Return False if it must wait for that."""
    try:
        watch.follow_title(view.resolve(name))
    except RequestError as error:
        if error.code == "not_ready":
            return False  # an edge is still receiving it
        if not is_missing_namespace(error):
            raise
        is_title = isinstance(name, str) and name.lower() != watch.namespace.hex()
        if is_title and watch.wait_for_title(view.transaction, time.monotonic()):
            return False
        raise
    return True


def _whole_bytes(row: bytes) -> int:
    """Return the size of a row with its chunks. So a step ends after a large value [I9]."""
    return row_value_bytes(row) if row and is_chunked(row) else len(row)


def _change(
    txn: ReadTransaction, event: Event, position: str | None
) -> ReplicaChange | tuple[Event, str | None]:
    """Convert an event to a change. If its value needs the cache, return event and position."""
    value = event.small_value
    if value is None and event.row and shown_row(txn, event.namespace, event.key) == event.row:
        if needs_cache(txn, event.row):
            return event, position
        value = read_whole_value(txn, event.row)
    return _change_with(event, value, position)


def _fetched(store: LmdbStore, event: Event, position: str | None) -> ReplicaChange:
    at = (event.namespace, event.key)
    value = None
    with store.read() as txn:
        layout = CacheLayout.of(str(store.directory.parent), txn)
    del txn
    try:
        value = read_cached_value(layout, at, event.row)
    except ValueUnavailable:
        with store.read() as txn:
            is_replaced = shown_row(txn, *at) != event.row
        del txn
        if not is_replaced:
            raise
    return _change_with(event, value, position)


def _change_with(event: Event, value: bytes | None, position: str | None) -> ReplicaChange:
    """Return the change of an event. A put whose value was replaced becomes `skipped`."""
    key = event.key.decode("utf-8", "surrogateescape")
    row = event.row
    version = None if event.version == VERSION_ZERO else event.version
    if value is None:
        kind = EventKind.SKIPPED if row else event.kind
        return ReplicaChange(kind, key, version, None, None, 0, position, b"", event.is_catching_up)
    return ReplicaChange(
        event.kind,
        key,
        version,
        value,
        metadata_of(row),
        row_expires_at(row),
        position,
        row_header_lines(row),
        event.is_catching_up,
    )
