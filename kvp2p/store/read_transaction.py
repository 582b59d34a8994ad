"""The read transaction of a store (`core/state/store_port.py`), for LMDB and for memory.

Decides: from which tables each method reads. `tables/layout.py` describes the tables.
"""

from collections.abc import Iterator
from itertools import starmap, takewhile

from kvp2p.core.data.admission import Credentials
from kvp2p.core.data.cluster_version import SHARES_CLUSTER_VERSION
from kvp2p.core.data.edges import EdgeProgress, Enrolment
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, RowKey, Tail
from kvp2p.core.data.messages import Member
from kvp2p.core.data.outbox import WRITE_ID_BYTES, OutboxTable, OutboxTotals, WriteId
from kvp2p.core.data.row import ChunkId
from kvp2p.core.errors import StoreFormatError
from kvp2p.core.ids import (
    ID_BYTES,
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    VERSION_ZERO,
    AccountId,
    DiskId,
    NamespaceId,
    Stamp,
    Version,
)
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.store_port import (
    ChunkState,
    Identity,
    KeptDelta,
    LostRange,
    NamespaceTotals,
    PendingRow,
    Purged,
    Recount,
    TermVote,
    Usage,
)
from kvp2p.store.tables import backlog, history, layout, meta
from kvp2p.store.tables.history_shares import Share, stored_share
from kvp2p.store.tables.layout import MARKER_BYTES, META, ROWS, ReadableTables, scan_rows, split_key
from kvp2p.store.tables.meta import Decoded, Field, cached_field
from kvp2p.store.tables.store_format import format_in
from kvp2p.store.tables.upgrade_steps import added_tables


class StoreReadTransaction:
    """A ReadTransaction on the tables of a store.

    `decoded` caches the decoded values of the table `meta`. All readers of the store share it.
    """

    __slots__ = ("_decoded", "_unreadable", "tables")

    def __init__(
        self, tables: ReadableTables, decoded: Decoded, *, ignores_losses: bool = False
    ) -> None:
        self.tables = tables  # public for code that works on the layout of the store
        self._decoded = decoded
        self._unreadable: tuple[LostRange, ...] | None = () if ignores_losses else None

    def _fact[T](self, field: Field[T]) -> T:
        return cached_field(field, self.tables.get(META, field.name), self._decoded)

    @property
    def identity(self) -> Identity:
        identity = self._fact(meta.IDENTITY)
        if identity is None:
            raise StoreFormatError("the store has no identity")
        return identity

    @property
    def epoch(self) -> Epoch:
        return self._fact(meta.EPOCH)

    @property
    def position(self) -> Version:
        return self._fact(meta.POSITION)

    @property
    def tail(self) -> Tail:
        entries = tuple(
            layout.decode_tail_entry(*stored) for stored in self.tables.scan(layout.TAIL)
        )
        return Tail(self.position, entries, sum(entry.size() for entry in entries))

    @property
    def log_start(self) -> Version:
        return self._fact(meta.LOG_START)

    @property
    def uncovered(self) -> Version:
        return self._fact(meta.UNCOVERED)

    @property
    def gc_horizon(self) -> Version:
        return self._fact(meta.GC_HORIZON)

    @property
    def purged(self) -> Purged:
        return self._fact(meta.PURGED)

    @property
    def rejoin_fork(self) -> Version:
        return self._fact(meta.REJOIN_FORK)

    @property
    def recount(self) -> Recount | None:
        return self._fact(meta.RECOUNT)

    @property
    def history_totals(self) -> history.HistoryTotals:
        return self._fact(meta.HISTORY_TOTALS)

    @property
    def bootstrapped(self) -> bool:
        return self._fact(meta.BOOTSTRAPPED)

    @property
    def clock_offset_ms(self) -> int:
        return self._fact(meta.CLOCK_OFFSET)

    @property
    def current_at_ms(self) -> int:
        return self._fact(meta.CURRENT_AT)

    @property
    def catch_up_target(self) -> Version:
        return self._fact(meta.CATCH_UP_TARGET)

    @property
    def removed_in(self) -> bytes:
        return self._fact(meta.REMOVED_IN)

    @property
    def term_vote(self) -> TermVote:
        return self._fact(meta.TERM_VOTE)

    @property
    def disk(self) -> DiskId:
        return self._fact(meta.DISK)

    @property
    def members(self) -> tuple[Member, ...]:
        return self._fact(meta.MEMBERS)

    @property
    def credentials(self) -> Credentials | None:
        return self._fact(meta.CREDENTIALS)

    @property
    def enrolment(self) -> Enrolment | None:
        return self._fact(meta.ENROLMENT)

    @property
    def edge_progress(self) -> EdgeProgress:
        return self._fact(meta.EDGE_PROGRESS)

    @property
    def lost_ranges(self) -> tuple[LostRange, ...]:
        return self._fact(meta.LOST_RANGES)

    def ignoring_losses(self) -> StoreReadTransaction:
        if self._unreadable == ():
            return self
        return StoreReadTransaction(self.tables, self._decoded, ignores_losses=True)

    def _unreadable_ranges(self) -> tuple[LostRange, ...]:
        if self._unreadable is None:
            self._unreadable = self.lost_ranges
        return self._unreadable

    def row(self, namespace: NamespaceId, key: bytes) -> bytes | None:
        if namespace != SYSTEM_NAMESPACE:
            for lost in self._unreadable_ranges():
                if lost.has(namespace, key) and is_lost(self, namespace, key):
                    raise lost.error()
        return self._row_at(namespace + key)

    def _row_at(self, full_key: bytes) -> bytes | None:
        if len(full_key) < MARKER_BYTES:
            return self.tables.get(ROWS, full_key)
        return self.tables.get(layout.LONG_KEYS, layout.long_key(full_key))

    def rows(
        self,
        namespace: NamespaceId,
        start: bytes = b"",
        after: bytes | None = None,
        prefix: bytes = b"",
    ) -> Iterator[tuple[bytes, bytes]]:
        first = namespace + (start if after is None else after)
        full_prefix = namespace + prefix
        for full_key, row in self._scan(full_prefix, first, after=after is not None):
            if not full_key.startswith(full_prefix):
                return
            yield full_key[ID_BYTES:], row

    def all_rows(self, after: RowKey | None = None) -> Iterator[KeyedRow]:
        first = b"" if after is None else after[0] + after[1]
        for full_key, row in self._scan(b"", first, after=after is not None):
            yield NamespaceId(full_key[:ID_BYTES]), full_key[ID_BYTES:], row

    def _scan(self, prefix: bytes, first: bytes, *, after: bool) -> Iterator[tuple[bytes, bytes]]:
        """Scan the rows up to the next lost range that overlaps the prefix."""
        rows = scan_rows(self.tables, first, after=after)
        least = first + b"\0" * after
        for lost in self._unreadable_ranges():
            start = max(least, lost.namespace + lost.start)
            if start.startswith(prefix) and start < lost.namespace + lost.end:
                return _rows_before(lost, rows)
        return rows

    @property
    def history_bytes(self) -> int:
        return self.history_totals.kept

    @property
    def divides_history(self) -> bool:
        """Whether each namespace has its own share of the history."""
        return format_in(self.tables).version >= SHARES_CLUSTER_VERSION

    def history_share(self, namespace: NamespaceId) -> Share:
        """Return what a namespace has in the history. It is empty before format 4."""
        return stored_share(self.tables, namespace)

    def history_start(self, namespace: NamespaceId) -> Stamp:
        """Return the stamp from which on the history has each state of a namespace."""
        return max(self.history_totals.start, self.history_share(namespace).start)

    def replaced_rows(self, row_key: RowKey, newest: Version) -> Iterator[bytes]:
        full_key = row_key[0] + row_key[1]
        return history.replaced_rows(self.tables, full_key, self.row(*row_key), newest)

    def positions(self, after: Version) -> Iterator[tuple[Version, RowKey]]:
        for position, full_key in self.tables.scan(layout.LOG, after, after=True):
            yield Version(bytes(position)), split_key(full_key)

    def positions_backwards(self, newest: Version) -> Iterator[tuple[Version, RowKey]]:
        """Iterate over the log from the position `newest` to its start."""
        bound = newest + b"\0"
        while (found := self.tables.last_before(layout.LOG, bound)) is not None:
            bound = found[0]
            full_key = self.tables.get(layout.LOG, bound)  # `last_before` does not decrypt it
            assert full_key is not None
            yield Version(bound), split_key(full_key)

    def journal_rows(self, after: Version = VERSION_ZERO) -> Iterator[KeyedRow]:
        for _, raw in self.tables.scan(
            layout.JOURNAL, after + b"\xff" * layout.HASH_BYTES, after=True
        ):
            yield layout.decode_keyed_row(raw)

    @property
    def journal_fork(self) -> Version:
        return self._fact(meta.JOURNAL_FORK)

    @property
    def left_at(self) -> Version:
        return self._fact(meta.LEFT_AT)

    @property
    def journal_size(self) -> int:
        return self.tables.count(layout.JOURNAL)

    def backlog(self, after: Version) -> Iterator[LogEntry]:
        return backlog.entries_after(self.tables, after)

    @property
    def backlog_bytes(self) -> int:
        return self._fact(meta.BACKLOG_BYTES)

    @property
    def log_positions(self) -> int:
        return self.tables.count(layout.LOG)

    @property
    def tombstones(self) -> int:
        return self.tables.count(layout.TOMBSTONES)

    def kept_deltas(self) -> Iterator[KeptDelta]:
        return starmap(layout.decode_kept_delta, self.tables.scan(layout.DELTAS))

    @property
    def has_outbox(self) -> bool:
        """False only in a store of format 1, which no node of this release has run on."""
        return self._has_table(OutboxTable.WAITING)

    @property
    def keeps_applied(self) -> bool:
        """False only in a store below format 3, which no node of this release has run on."""
        return self._has_table(OutboxTable.KEPT)

    def _has_table(self, table: OutboxTable) -> bool:
        return table in added_tables(format_in(self.tables).version)

    @property
    def outbox_totals(self) -> OutboxTotals:
        return self._fact(meta.OUTBOX_TOTALS)

    def outbox(self, table: OutboxTable, start: bytes = b"") -> Iterator[tuple[WriteId, bytes]]:
        for write, stored in self.tables.scan(table.value, start):
            yield WriteId(bytes(write)), stored

    def last_in_outbox(self, table: OutboxTable) -> WriteId | None:
        found = self.tables.last_before(table.value, b"\xff" * (WRITE_ID_BYTES + 1))
        return None if found is None else WriteId(found[0])

    def outbox_count(self, table: OutboxTable) -> int:
        return self.tables.count(table.value)

    def expiring(self, after: bytes = b"") -> Iterator[tuple[bytes, RowKey]]:
        for place, full_key in self.tables.scan(layout.EXPIRY, after, after=bool(after)):
            yield bytes(place), split_key(full_key)

    def tombstones_by_version(self) -> Iterator[tuple[Version, RowKey]]:
        for place, full_key in self.tables.scan(layout.TOMBSTONES):
            yield Version(place[:VERSION_BYTES]), split_key(full_key)

    def chunk(self, chunk: ChunkId) -> bytes | None:
        return self.tables.get(layout.CHUNKS, chunk + layout.CONTENT_MARK)

    def chunk_state(self, chunk: ChunkId) -> ChunkState | None:
        raw = self.tables.get(layout.CHUNKS, chunk + layout.STATE_MARK)
        return None if raw is None else layout.decode_chunk_state(raw)

    def is_staged(self, chunk: ChunkId) -> bool:
        return self.tables.get(layout.STAGING, chunk) is not None

    def staged(self) -> Iterator[ChunkId]:
        for chunk, _ in self.tables.scan(layout.STAGING):
            yield ChunkId(chunk)

    def pending(self, version: Version) -> PendingRow | None:
        raw = self.tables.get(layout.PENDING, version)
        return None if raw is None else layout.decode_pending(version, raw)

    def pending_rows(self) -> Iterator[PendingRow]:
        for version, raw in self.tables.scan(layout.PENDING):
            yield layout.decode_pending(version, raw)

    def totals(self, namespace: NamespaceId) -> NamespaceTotals | None:
        raw = self.tables.get(layout.HASHES, namespace)
        return None if raw is None else layout.decode_totals(raw)

    def all_totals(self) -> Iterator[tuple[NamespaceId, NamespaceTotals]]:
        for namespace, raw in self.tables.scan(layout.HASHES):
            yield NamespaceId(namespace), layout.decode_totals(raw)

    def usage(self, account: AccountId) -> Usage:
        return layout.decode_usage(self.tables.get(META, layout.USAGE_PREFIX + account))

    def all_usage(self) -> Iterator[tuple[AccountId, Usage]]:
        for name, raw in self.tables.scan(META, layout.USAGE_PREFIX):
            if name[:-ID_BYTES] != layout.USAGE_PREFIX:
                return
            yield AccountId(bytes(name[-ID_BYTES:])), layout.decode_usage(raw)

    @property
    def state_hash(self) -> int:
        return layout.sum_hashes(totals for _, totals in self.all_totals())


def _rows_before(
    lost: LostRange, rows: Iterator[tuple[bytes, bytes]]
) -> Iterator[tuple[bytes, bytes]]:
    start = lost.namespace + lost.start
    yield from takewhile(lambda keyed: keyed[0] < start, rows)
    raise lost.error()
