"""The write transaction of a store (`core/state/store_port.py`), for LMDB and for memory.

Some questions must not need a scan of all rows: which rows have expired, which tombstones are old,
and how large a namespace is. So the store has secondary indexes and running totals. This class
writes them together with the rows.

Keeps true
* Rows, indexes, position and totals change in one transaction, so they agree after a crash [I4].
* The expiry index has one entry for each row that expires, and the table of tombstones one for each
  tombstone. Each system row has a second copy.
In and out: rows and indexes are written at once. The tail, changed values of the table `meta`
and changed totals of namespaces stay in memory until `flush` writes them.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Any, Final

from msgspec import structs

from kvp2p.core.data.admission import Credentials
from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, decode_cluster_version
from kvp2p.core.data.edges import SESSIONS_PREFIX, EdgeProgress, Enrolment
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, RowKey, Tail
from kvp2p.core.data.messages import Member
from kvp2p.core.data.outbox import OutboxTable, OutboxTotals, WriteId
from kvp2p.core.data.row import (
    ROW_EXPIRY,
    ROW_VERSION,
    STATE_HASH_MASK,
    ChunkId,
    is_tombstone,
    is_value,
    row_version,
)
from kvp2p.core.data.system_rows import TOKEN_PREFIX, USED_PREFIX
from kvp2p.core.ids import (
    ID_BYTES,
    SYSTEM_NAMESPACE,
    AccountId,
    DiskId,
    NamespaceId,
    Stamp,
    Version,
    version_stamp,
)
from kvp2p.core.limits import GROUP_OPS_MAX, KEY_BYTES_MAX
from kvp2p.core.state.chunk_rows import ChunkRows
from kvp2p.core.state.store_port import (
    ChunkState,
    Identity,
    KeptDelta,
    LostRange,
    NamespaceTotals,
    PendingRow,
    Purged,
    Recount,
    Replacement,
    TermVote,
    Usage,
)
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables import backlog, history, layout, meta
from kvp2p.store.tables.history_shares import HistoryShares, Share, size_after_drop
from kvp2p.store.tables.layout import (
    LOG,
    MARKER_BYTES,
    META,
    NEVER,
    ROWS,
    WritableTables,
    short_hash,
)
from kvp2p.store.tables.meta import Field, decode_field
from kvp2p.store.tables.store_format import begin_upgrade, write_first_format

HISTORY_TRIM_ROWS_MAX: Final = 256  # rows that one trim drops; each may change a page of the file
# Rows that one write transaction caches: those that a group writes, and as many that it only reads.
CACHED_ROWS_MAX: Final = 2 * GROUP_OPS_MAX
# On a full disk, the history shrinks to this part of its limit. That is too little to be of use for
# other data, and enough for the mistakes in small namespaces. Guess.
_FULL_DISK_DIVISOR: Final = 64


@dataclass(slots=True)
class WriteCache:
    """The decoded values of the table `meta`, the tail, and the totals and shares of namespaces.

    Each write transaction passes them to the next one. When a transaction fails, the store drops
    the cache, because it may hold uncommitted changes.
    """

    facts: dict[bytes, Any] = field(default_factory=dict)
    totals: dict[NamespaceId, NamespaceTotals] | None = None
    tail: Tail | None = None
    state_hash: int = 0  # the sum of the hashes in `totals`
    shares: HistoryShares | None = None
    divides_history: bool = False  # the format never falls, so only True is remembered


_NEVER_CACHED: Final = (SESSIONS_PREFIX, USED_PREFIX)  # system rows; see STEADY_GENERATION


class StoreWriteTransaction(StoreReadTransaction):
    """A WriteTransaction on the tables of a store. The store calls `flush` before it commits.

    The history may take `history_bytes_max` bytes. `backlog_limit` gets the size of the backlog,
    and returns how many bytes it may take.
    """

    __slots__ = (
        "_are_changes_steady",
        "_backlog_limit",
        "_cache",
        "_changed_facts",
        "_changed_totals",
        "_history_bytes_before",
        "_history_bytes_max",
        "_rows",
        "_stored_tail",
    )

    def __init__(
        self,
        tables: WritableTables,
        cache: WriteCache,
        history_bytes_max: int,
        backlog_limit: Callable[[int], int],
    ) -> None:
        super().__init__(tables, {}, ignores_losses=True)
        self.tables: WritableTables
        self._cache = cache
        self._backlog_limit = backlog_limit
        self._history_bytes_max = history_bytes_max
        self._history_bytes_before = self.history_bytes
        self._changed_facts: dict[bytes, Field[Any]] = {}
        self._stored_tail: Tail | None = None  # what the table has, if the tail has changed since
        self._are_changes_steady: set[bool] = set()  # of system rows; see STEADY_GENERATION
        self._changed_totals: dict[NamespaceId, None] = {}
        # A cache of the rows that this transaction has read or written: applying an entry reads its
        # row, and the row of its namespace, several times.
        self._rows: dict[bytes, bytes | None] = {}

    def _fact[T](self, field: Field[T]) -> T:
        facts = self._cache.facts
        if field.name not in facts:
            facts[field.name] = decode_field(field, self.tables.get(META, field.name))
        value: T = facts[field.name]
        return value

    def _set_fact[T](self, field: Field[T], value: T) -> None:
        self._cache.facts[field.name] = value
        self._changed_facts[field.name] = field

    def _all_totals(self) -> dict[NamespaceId, NamespaceTotals]:  # remembers them
        totals = self._cache.totals
        if totals is None:
            totals = self._cache.totals = dict(super().all_totals())
            self._cache.state_hash = layout.sum_hashes(totals.values())
        return totals

    def _row_at(self, full_key: bytes) -> bytes | None:
        rows = self._rows
        if full_key in rows:
            return rows[full_key]
        if len(rows) >= CACHED_ROWS_MAX:
            rows.clear()
        row = rows[full_key] = super()._row_at(full_key)
        return row

    def row(self, namespace: NamespaceId, key: bytes) -> bytes | None:
        full_key = namespace + key
        rows = self._rows
        return rows[full_key] if full_key in rows else self._row_at(full_key)

    def put_row(self, namespace: NamespaceId, key: bytes, row: bytes) -> None:
        assert len(namespace) == ID_BYTES and 1 <= len(key) <= KEY_BYTES_MAX and row  # noqa: PT018
        full_key = namespace + key
        rows = self._rows
        before = rows[full_key] if full_key in rows else self._row_at(full_key)
        if len(full_key) < MARKER_BYTES:
            self.tables.put(ROWS, full_key, row)
        else:
            if before is None:
                self.tables.put(ROWS, full_key[:MARKER_BYTES], b"")
            self.tables.put(layout.LONG_KEYS, layout.long_key(full_key), row)
        rows[full_key] = row
        if namespace == SYSTEM_NAMESPACE:
            # Readers cache no unknown token, so a new one leaves their caches valid.
            is_new_token = before is None and is_value(row) and key.startswith(TOKEN_PREFIX)
            self._are_changes_steady.add(is_new_token or key.startswith(_NEVER_CACHED))
            copy = layout.encode_keyed_row(namespace, key, row)
            self.tables.put(layout.SYSTEM_COPIES, short_hash(full_key), copy)
            if key == CLUSTER_VERSION_KEY:  # the next row may already need the new format [I13]
                begin_upgrade(self.tables, decode_cluster_version(row))
        # Most rows have the same expiry as before, and are no tombstones.
        if (
            is_tombstone(row)
            or row[ROW_EXPIRY] != (NEVER if before is None else before[ROW_EXPIRY])
            or (before is not None and is_tombstone(before))
        ):
            self._index(full_key, before, row)

    def stored_rows(self, full_keys: Sequence[bytes]) -> dict[bytes, bytes]:
        if max(map(len, full_keys), default=MARKER_BYTES) < MARKER_BYTES:
            return self.tables.get_many(ROWS, full_keys)
        return {key: row for key in full_keys if (row := self._row_at(key)) is not None}

    def put_plain_rows(self, rows: Mapping[bytes, bytes]) -> None:
        if max(map(len, rows), default=MARKER_BYTES) < MARKER_BYTES:
            self.tables.put_many(ROWS, list(rows.items()))
            for full_key in self._rows.keys() & rows.keys():
                del self._rows[full_key]
        else:
            for full_key, row in rows.items():
                self.put_row(*layout.split_key(full_key), row)

    def add_expiring_rows(self, rows: Mapping[bytes, bytes]) -> None:
        self.put_plain_rows(rows)
        places = [(row[ROW_EXPIRY] + short_hash(key), key) for key, row in rows.items()]
        self.tables.put_many(layout.EXPIRY, sorted(places))

    def delete_row(self, namespace: NamespaceId, key: bytes) -> None:
        full_key = namespace + key
        before = self._row_at(full_key)
        if before is None:
            return
        self.drop_record_of_row(full_key)
        if namespace == SYSTEM_NAMESPACE:
            self._are_changes_steady.add(key.startswith(_NEVER_CACHED))
            self.tables.delete(layout.SYSTEM_COPIES, short_hash(full_key))
        self._index(full_key, before, None)

    def drop_record_of_row(self, full_key: bytes) -> None:
        """Remove a row without reading it. Its copy and its entries in the indexes stay."""
        if len(full_key) < MARKER_BYTES:
            self.tables.delete(ROWS, full_key)
        else:
            self._delete_long_key(full_key)
        self._rows[full_key] = None

    def _delete_long_key(self, full_key: bytes) -> None:
        key = layout.long_key(full_key)
        self.tables.delete(layout.LONG_KEYS, key)
        remaining = next(self.tables.scan(layout.LONG_KEYS, key[: layout.HASH_BYTES]), None)
        if remaining is None or remaining[0][: layout.HASH_BYTES] != key[: layout.HASH_BYTES]:
            self.tables.delete(ROWS, full_key[:MARKER_BYTES])

    def _index(self, full_key: bytes, before: bytes | None, row: bytes | None) -> None:
        """Update the expiry index and the table of tombstones when `row` replaces `before`."""
        if before is not None and is_tombstone(before):
            self.tables.delete(
                layout.TOMBSTONES, layout.tombstone_key(self.tables, before[ROW_VERSION], full_key)
            )
        if row is not None and is_tombstone(row):
            version = row[ROW_VERSION]  # all tombstones of an atomic write have the same one
            is_taken = self.tables.get(layout.TOMBSTONES, version) not in (None, full_key)
            place = version + short_hash(full_key) if is_taken else version
            self.tables.put(layout.TOMBSTONES, place, full_key)
        old = NEVER if before is None else before[ROW_EXPIRY]
        new = NEVER if row is None else row[ROW_EXPIRY]
        if old == new:
            return
        if old != NEVER:
            self.tables.delete(layout.EXPIRY, old + short_hash(full_key))
        if new != NEVER:
            self.tables.put(layout.EXPIRY, new + short_hash(full_key), full_key)

    def index_row(self, namespace: NamespaceId, key: bytes, row: bytes) -> int:
        full_key = namespace + key
        tables = self.tables
        if is_tombstone(row):
            table, place = (
                layout.TOMBSTONES,
                layout.tombstone_key(tables, row[ROW_VERSION], full_key),
            )
        elif row[ROW_EXPIRY] != NEVER:
            table, place = layout.EXPIRY, row[ROW_EXPIRY] + short_hash(full_key)
        else:
            return 0
        if tables.get(table, place) == full_key:
            return 0
        tables.put(table, place, full_key)
        return 1

    def drop_stale_expiries(self, after: bytes, count_max: int) -> tuple[int, bytes | None]:
        def place_of(full_key: bytes, row: bytes) -> bytes:
            return row[ROW_EXPIRY] + short_hash(full_key)

        return self._drop_stale(layout.EXPIRY, place_of, after, count_max)

    def drop_stale_tombstones(self, after: bytes, count_max: int) -> tuple[int, bytes | None]:
        def place_of(full_key: bytes, row: bytes) -> bytes:
            place = layout.tombstone_key(self.tables, row[ROW_VERSION], full_key)
            return place if is_tombstone(row) else b""

        return self._drop_stale(layout.TOMBSTONES, place_of, after, count_max)

    def _drop_stale(
        self, table: str, place_of: Callable[[bytes, bytes], bytes], after: bytes, count_max: int
    ) -> tuple[int, bytes | None]:
        entries = list(islice(self.tables.scan(table, after, after=bool(after)), count_max))
        stale = [
            place
            for place, full_key in entries
            if not (row := full_key and self._row_at(full_key)) or place_of(full_key, row) != place
        ]
        self.tables.delete_many(table, stale)
        return len(stale), entries[-1][0] if len(entries) == count_max else None

    def _shares(self) -> HistoryShares:  # remembers them
        if self._cache.shares is None:
            self._cache.shares = HistoryShares(self.tables, self.history_bytes)
        return self._cache.shares

    @property
    def divides_history(self) -> bool:  # remembers it
        self._cache.divides_history = self._cache.divides_history or super().divides_history
        return self._cache.divides_history

    def history_share(self, namespace: NamespaceId) -> Share:
        return self._shares().of(namespace)

    def _owner_of(self, full_key: bytes) -> bytes:
        return full_key[:ID_BYTES] if self.divides_history else history.UNDIVIDED

    def keep_replaced(self, replacements: Sequence[Replacement]) -> None:
        if not self._history_bytes_max:
            self.note_history_gap(max(row_version(new) for _, _, new in replacements))
            return
        owner_bytes = len(self._owner_of(replacements[0][0]))
        by_owner: dict[bytes, list[Replacement]] = {}
        for replacement in replacements:
            by_owner.setdefault(replacement[0][:owner_bytes], []).append(replacement)
        for owner, owned in by_owner.items():
            totals = history.add_replaced(
                tables=self.tables,
                chunks=ChunkRows(self),
                totals=self.history_totals,
                owner=owner,
                replacements=owned,
                has_undivided=self._shares().has_undivided,
            )
            self._grow_history(owner, totals)

    def keep_late(self, full_key: bytes, row: bytes) -> None:
        if self._history_bytes_max:
            owner = self._owner_of(full_key)
            totals = history.add_loose(
                tables=self.tables,
                chunks=ChunkRows(self),
                totals=self.history_totals,
                owner=owner,
                full_key=full_key,
                stored=self._row_at(full_key),
                row=row,
                stamp=self._stamp_now(row),
            )
            self._grow_history(owner, totals)

    def keep_purged(self, full_key: bytes, row: bytes) -> None:
        if self._history_bytes_max:
            owner = self._owner_of(full_key)
            totals = history.add_purged(
                tables=self.tables,
                chunks=ChunkRows(self),
                totals=self.history_totals,
                owner=owner,
                full_key=full_key,
                row=row,
                stamp=self._stamp_now(row),
            )
            self._grow_history(owner, totals)
        else:
            self.note_history_gap(row_version(row))

    def _grow_history(self, owner: bytes, totals: history.HistoryTotals) -> None:
        if added_bytes := totals.kept - self.history_bytes:
            self._shares().grow(owner, added_bytes)
        self._set_history(totals)

    def _stamp_now(self, row: bytes) -> Stamp:
        return version_stamp(max(self.position, self.uncovered, row_version(row)))

    def note_history_gap(self, upto: Version, namespace: NamespaceId | None = None) -> None:
        if namespace is not None and self.divides_history:
            self._shares().note_gap(namespace, version_stamp(upto))
            return
        totals = self.history_totals
        self._set_history(structs.replace(totals, start=max(totals.start, version_stamp(upto))))

    def detach_history(self, full_key: bytes, row: bytes) -> None:
        totals = self.history_totals
        self._set_history(history.detach(self.tables, totals, full_key, row_version(row)))

    def trim_history(self, older_than: Stamp, *, is_full: bool = False) -> bool:
        bytes_max = self._history_bytes_max
        if is_full:
            bytes_max = bytes_max // _FULL_DISK_DIVISOR if self.divides_history else 0
        shares, chunks = self._shares(), ChunkRows(self)
        totals, has_more = shares.drop_old(
            tables=self.tables,
            chunks=chunks,
            totals=self.history_totals,
            older_than=older_than,
            rows_max=HISTORY_TRIM_ROWS_MAX,
            exists=self._all_totals().__contains__,
        )
        if not has_more:
            totals, has_more = shares.shrink(
                self.tables, chunks, totals, bytes_max, HISTORY_TRIM_ROWS_MAX
            )
        self._set_history(totals)
        return has_more

    def _set_history(self, totals: history.HistoryTotals) -> None:
        if totals != self.history_totals:
            self._set_fact(meta.HISTORY_TOTALS, totals)

    def _limit_history(self) -> None:
        """Drop about as much as was added. If the limit was lowered, trims drop the rest."""
        bytes_max = max(self._history_bytes_max, self._history_bytes_before)
        kept = self.history_bytes
        if kept > bytes_max:
            totals, _ = self._shares().shrink(
                tables=self.tables,
                chunks=ChunkRows(self),
                totals=self.history_totals,
                bytes_max=size_after_drop(bytes_max),
                rows_max=kept,
            )
            self._set_history(totals)

    def put_positions(self, positions: Iterable[tuple[Version, RowKey]]) -> None:
        self.tables.put_many(LOG, [(at, namespace + key) for at, (namespace, key) in positions])

    def remove_positions(self, positions: Iterable[Version]) -> None:
        self.tables.delete_many(LOG, positions)

    def put_journal_row(self, keyed_row: KeyedRow) -> bool:
        key = layout.journal_key(keyed_row)
        is_new = self.tables.get(layout.JOURNAL, key) is None
        if is_new:
            self.tables.put(layout.JOURNAL, key, layout.encode_keyed_row(*keyed_row))
        return is_new

    def delete_journal_row(self, keyed_row: KeyedRow) -> None:
        self.tables.delete(layout.JOURNAL, layout.journal_key(keyed_row))

    def add_to_backlog(self, entry: LogEntry, chunk_bytes: int) -> None:
        added = backlog.add_entry(self.tables, entry, chunk_bytes)
        self._set_fact(meta.BACKLOG_BYTES, self.backlog_bytes + added)

    def drop_from_backlog(self, upto: Version) -> list[LogEntry]:
        before = self.backlog_bytes
        kept, large = backlog.drop_oldest(self.tables, before, upto, self._backlog_limit(before))
        if kept != before:
            self._set_fact(meta.BACKLOG_BYTES, kept)
        return large

    def put_delta(self, kept: KeptDelta) -> None:
        self.tables.put_many(layout.DELTAS, [(kept.after, layout.encode_kept_delta(kept))])

    def drop_deltas(self, start: Version, end: Version) -> None:
        scan = self.tables.scan
        older = takewhile(lambda key: key < start, (key for key, _ in scan(layout.DELTAS)))
        dropped = {*older, *(key for key, _ in scan(layout.DELTAS, end))}
        self.tables.delete_many(layout.DELTAS, sorted(dropped))

    def put_in_outbox(self, table: OutboxTable, items: Sequence[tuple[WriteId, bytes]]) -> None:
        if items:
            self.tables.put_many(table.value, items)

    def remove_from_outbox(self, table: OutboxTable, writes: Sequence[WriteId]) -> None:
        self.tables.delete_many(table.value, writes)

    def set_outbox_totals(self, totals: OutboxTotals) -> None:
        self._set_fact(meta.OUTBOX_TOTALS, totals)

    def put_chunk(self, chunk: ChunkId, content: bytes) -> None:
        self.tables.put(layout.CHUNKS, chunk + layout.CONTENT_MARK, content)

    def set_chunk_state(self, chunk: ChunkId, state: ChunkState | None) -> None:
        if state is not None:
            self.tables.put(
                layout.CHUNKS, chunk + layout.STATE_MARK, layout.encode_chunk_state(state)
            )
        else:
            self.tables.delete(layout.CHUNKS, chunk + layout.STATE_MARK)
            self.tables.delete(layout.CHUNKS, chunk + layout.CONTENT_MARK)

    def set_staged(self, chunk: ChunkId, staged: bool) -> None:
        if staged:
            self.tables.put(layout.STAGING, chunk, b"")
        else:
            self.tables.delete(layout.STAGING, chunk)

    def put_pending(self, row: PendingRow) -> None:
        raw = layout.encode_keyed_row(row.namespace, row.key, row.since + row.shown)
        self.tables.put(layout.PENDING, row.version, raw)

    def delete_pending(self, version: Version) -> None:
        self.tables.delete(layout.PENDING, version)

    def set_identity(self, identity: Identity) -> None:
        """Set the identity of a new store."""
        self._set_fact(meta.IDENTITY, identity)

    @property
    def tail(self) -> Tail:  # remembers it
        if self._cache.tail is None:
            self._cache.tail = super().tail
        return self._cache.tail

    def set_tail(self, tail: Tail) -> None:
        before = self.tail
        if self._stored_tail is None:
            self._stored_tail = before
        if tail.position != before.position:
            self._set_fact(meta.POSITION, tail.position)
        self._cache.tail = tail

    def cut_tail(self, kept: int) -> None:
        """Keep only the first entries of the stored tail. The others are not decoded."""
        assert self._stored_tail is None, "this transaction has not changed the tail"
        for position, _ in list(self.tables.scan(layout.TAIL))[kept:]:
            self.tables.delete(layout.TAIL, position)
        self._cache.tail = None

    def _flush_tail(self, stored: Tail) -> None:
        entries = {entry.position: entry for entry in self.tail.entries}
        for entry in stored.entries:
            if entries.pop(entry.position, None) is None:
                self.tables.delete(layout.TAIL, entry.position)
        for position, entry in entries.items():
            self.tables.put(layout.TAIL, position, layout.encode_tail_entry(entry))

    def set_epoch(self, epoch: Epoch) -> None:
        self._set_fact(meta.EPOCH, epoch)

    def set_log_start(self, position: Version) -> None:
        self._set_fact(meta.LOG_START, position)

    def set_uncovered(self, position: Version) -> None:
        self._set_fact(meta.UNCOVERED, position)

    def set_gc_horizon(self, version: Version) -> None:
        self._set_fact(meta.GC_HORIZON, version)

    def set_purged(self, purged: Purged) -> None:
        self._set_fact(meta.PURGED, purged)

    def set_journal_fork(self, version: Version) -> None:
        self._set_fact(meta.JOURNAL_FORK, version)

    def set_left_at(self, position: Version) -> None:
        self._set_fact(meta.LEFT_AT, position)

    def set_rejoin_fork(self, position: Version) -> None:
        self._set_fact(meta.REJOIN_FORK, position)

    def set_recount(self, recount: Recount | None) -> None:
        if recount != self.recount:
            self._set_fact(meta.RECOUNT, recount)

    def set_lost_ranges(self, ranges: tuple[LostRange, ...]) -> None:
        self._set_fact(meta.LOST_RANGES, ranges)

    def set_sizes(self, history_sizes: Mapping[bytes, int], backlog_bytes: int) -> None:
        """Store the sizes that a salvage has counted."""
        newest = max(self.history_totals.unordered_upto, self.position, self.uncovered)
        kept = sum(history_sizes.values())
        self._shares().set_sizes(history_sizes)
        self._set_history(structs.replace(self.history_totals, kept=kept, unordered_upto=newest))
        self._set_fact(meta.BACKLOG_BYTES, backlog_bytes)

    def set_bootstrapped(self, bootstrapped: bool) -> None:
        self._set_fact(meta.BOOTSTRAPPED, bootstrapped)

    def set_current_at_ms(self, at_ms: int) -> None:
        self._set_fact(meta.CURRENT_AT, at_ms)

    def set_catch_up_target(self, target: Version) -> None:
        self._set_fact(meta.CATCH_UP_TARGET, target)

    def set_clock_offset_ms(self, offset_ms: int) -> None:
        self._set_fact(meta.CLOCK_OFFSET, offset_ms)

    def set_removed_in(self, epoch: bytes) -> None:
        self._set_fact(meta.REMOVED_IN, epoch)

    def set_term_vote(self, term_vote: TermVote) -> None:
        self._set_fact(meta.TERM_VOTE, term_vote)

    def set_disk(self, disk: DiskId) -> None:
        self._set_fact(meta.DISK, disk)

    def set_members(self, members: tuple[Member, ...]) -> None:
        self._set_fact(meta.MEMBERS, members)

    def set_credentials(self, credentials: Credentials) -> None:
        self._set_fact(meta.CREDENTIALS, credentials)

    def set_enrolment(self, enrolment: Enrolment) -> None:
        self._set_fact(meta.ENROLMENT, enrolment)

    def set_edge_progress(self, progress: EdgeProgress) -> None:
        self._set_fact(meta.EDGE_PROGRESS, progress)

    def totals(self, namespace: NamespaceId) -> NamespaceTotals | None:
        return self._all_totals().get(namespace)

    def all_totals(self) -> Iterator[tuple[NamespaceId, NamespaceTotals]]:
        return iter(sorted(self._all_totals().items()))

    @property
    def state_hash(self) -> int:
        self._all_totals()
        return self._cache.state_hash

    def set_totals(self, namespace: NamespaceId, totals: NamespaceTotals | None) -> None:
        cache = self._cache
        everything = self._all_totals()
        before = everything.get(namespace)
        difference = (totals.state_hash if totals else 0) - (before.state_hash if before else 0)
        cache.state_hash = (cache.state_hash + difference) & STATE_HASH_MASK
        if totals is None:
            everything.pop(namespace, None)
        else:
            everything[namespace] = totals
        self._changed_totals[namespace] = None

    def set_usage(self, account: AccountId, usage: Usage) -> None:
        if any(usage):
            self.tables.put(META, layout.USAGE_PREFIX + account, layout.encode_usage(usage))
        else:
            self.tables.delete(META, layout.USAGE_PREFIX + account)

    def flush(self) -> WriteCache:
        """Limit the history, and write the tail and the changed values of `meta` and totals.

        Return the cache for the next transaction.
        """
        if self._stored_tail is not None:
            self._flush_tail(self._stored_tail)
            self._stored_tail = None
        self._limit_history()
        if self._cache.shares is not None:
            self._cache.shares.flush(self.tables)
        for name, fact in self._changed_facts.items():
            self.tables.put(META, name, fact.encode(self._cache.facts[name]))
        for namespace in self._changed_totals:
            totals = self._all_totals().get(namespace)
            if totals is None:
                self.tables.delete(layout.HASHES, namespace)
            else:
                self.tables.put(layout.HASHES, namespace, layout.encode_totals(totals))
        if self._are_changes_steady or SYSTEM_NAMESPACE in self._changed_totals:
            self._flush_generation()
        self._changed_facts.clear()
        self._changed_totals.clear()
        return self._cache

    def _flush_generation(self) -> None:
        name = meta.STEADY_GENERATION.name
        is_steady = self._are_changes_steady == {True}
        self._are_changes_steady.clear()
        was_steady = self.tables.get(META, name) is not None
        if is_steady and not was_steady:
            totals = self.tables.get(layout.HASHES, SYSTEM_NAMESPACE) or b""
            self.tables.put(META, name, short_hash(totals))
        elif was_steady and not is_steady:
            self.tables.delete(META, name)


def initialize_store(tables: WritableTables, identity: Identity, *, bootstrapped: bool) -> None:
    """Write the first values of the table `meta` into the empty tables of a new store."""
    write_first_format(tables)
    writer = StoreWriteTransaction(
        tables, WriteCache(), history_bytes_max=0, backlog_limit=lambda _: 0
    )
    writer.set_identity(identity)
    writer.set_bootstrapped(bootstrapped)
    writer.set_lost_ranges(())  # reads look for them, and a missing key would take longer
    writer.flush()
