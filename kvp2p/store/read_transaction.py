"""The read transaction of a store (`core/transaction/store_port.py`), for LMDB and for memory.

Decides: from which tables each method reads. `table_layout.py` describes the tables.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeVar

from kvp2p.core.data.entry import ChunkId
from kvp2p.core.data.messages import Designation, KeyedRow, Member, RowKey
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.transaction.store_port import (
    ChunkState,
    Identity,
    NamespaceTotals,
    PendingRow,
    Purged,
)
from kvp2p.credentials import Credentials
from kvp2p.errors import StoreFormatError
from kvp2p.ids import (
    ID_BYTES,
    ISSUER_BYTES,
    VERSION_BYTES,
    DiskId,
    Issuer,
    NamespaceId,
    Stamp,
    Version,
)
from kvp2p.store import history_table, meta_table
from kvp2p.store.meta_table import Decoded, Field, cached_field
from kvp2p.store.table_layout import (
    CONTENT_MARK,
    MARKER_BYTES,
    STATE_MARK,
    decode_chunk_state,
    decode_pending,
    decode_totals,
    scan_rows,
    split_key,
    sum_hashes,
    tail_key,
)
from kvp2p.store.tables import (
    CHUNKS,
    EXPIRY,
    HASHES,
    LOG,
    META,
    PENDING,
    ROWS,
    STAGING,
    TAILS,
    TOMBSTONES,
    ReadableTables,
)

T = TypeVar("T")


class StoreReadTransaction:
    """A ReadTransaction on the tables of a store.

    `decoded` caches the decoded values of the table `meta`. All readers of the store share it.
    """

    __slots__ = ("_decoded", "_tables")

    def __init__(self, tables: ReadableTables, decoded: Decoded) -> None:
        self._tables = tables
        self._decoded = decoded

    @property
    def tables(self) -> ReadableTables:
        """The tables, for code that checks the layout of the store."""
        return self._tables

    def _fact(self, field: Field[T]) -> T:
        return cached_field(field, self._tables.get(META, field.name), self._decoded)

    @property
    def identity(self) -> Identity:
        identity = self._fact(meta_table.IDENTITY)
        if identity is None:
            raise StoreFormatError("the store has no identity")
        return identity

    @property
    def vector(self) -> VersionVector:
        return self._fact(meta_table.VECTOR)

    @property
    def log_start(self) -> VersionVector:
        return self._fact(meta_table.LOG_START)

    @property
    def uncovered(self) -> VersionVector:
        return self._fact(meta_table.UNCOVERED)

    @property
    def snapshot_gc_horizon(self) -> Version:
        return self._fact(meta_table.SNAPSHOT_GC_HORIZON)

    @property
    def purged(self) -> Purged:
        return self._fact(meta_table.PURGED)

    @property
    def history_totals(self) -> history_table.HistoryTotals:
        return self._fact(meta_table.HISTORY_TOTALS)

    @property
    def bootstrapped(self) -> bool:
        return self._fact(meta_table.BOOTSTRAPPED)

    @property
    def clock_offset_ms(self) -> int:
        return self._fact(meta_table.CLOCK_OFFSET)

    @property
    def restored(self) -> bool:
        return self._fact(meta_table.RESTORED)

    @property
    def leads_alone(self) -> bool:
        return self._fact(meta_table.LEADS_ALONE)

    @property
    def disk(self) -> DiskId:
        return self._fact(meta_table.DISK)

    @property
    def promise(self) -> Designation | None:
        return self._fact(meta_table.PROMISE)

    @property
    def designation(self) -> Designation | None:
        return self._fact(meta_table.DESIGNATION)

    @property
    def members(self) -> tuple[Member, ...]:
        return self._fact(meta_table.MEMBERS)

    @property
    def credentials(self) -> Credentials | None:
        return self._fact(meta_table.CREDENTIALS)

    def row(self, namespace: NamespaceId, key: bytes) -> bytes | None:
        return self._row_at(namespace + key)

    def _row_at(self, full_key: bytes) -> bytes | None:
        if len(full_key) < MARKER_BYTES:
            return self._tables.get(ROWS, full_key)
        return self._tables.get(TAILS, tail_key(full_key))

    def rows(
        self, namespace: NamespaceId, start: bytes = b"", after: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        first = namespace + (start if after is None else after)
        for full_key, row in scan_rows(self._tables, first, after=after is not None):
            if full_key[:ID_BYTES] != namespace:
                return
            yield full_key[ID_BYTES:], row

    def all_rows(self, after: RowKey | None = None) -> Iterator[KeyedRow]:
        first = b"" if after is None else after[0] + after[1]
        for full_key, row in scan_rows(self._tables, first, after=after is not None):
            yield NamespaceId(full_key[:ID_BYTES]), full_key[ID_BYTES:], row

    @property
    def history_bytes(self) -> int:
        return self.history_totals.kept

    def replaced_rows(self, row_key: RowKey, newest: Version) -> Iterator[bytes]:
        return history_table.replaced_rows(self._tables, row_key[0] + row_key[1], newest)

    def position(self, issuer: Issuer, stamp: Stamp) -> RowKey | None:
        full_key = self._tables.get(LOG, issuer + stamp.to_bytes(8, "big"))
        return None if full_key is None else split_key(full_key)

    def positions(self, issuer: Issuer, after: Stamp) -> Iterator[tuple[Stamp, RowKey]]:
        for place, full_key in self._tables.scan(
            LOG, issuer + after.to_bytes(8, "big"), after=True
        ):
            if place[:ISSUER_BYTES] != issuer:
                return
            yield Stamp(int.from_bytes(place[ISSUER_BYTES:], "big")), split_key(full_key)

    def log_issuers(self) -> Iterator[Issuer]:
        before = b""
        while (found := next(self._tables.scan(LOG, before), None)) is not None:
            issuer = Issuer(found[0][:ISSUER_BYTES])
            yield issuer
            before = issuer + b"\xff" * 9  # greater than all log keys of this issuer

    @property
    def log_positions(self) -> int:
        return self._tables.count(LOG)

    @property
    def tombstones(self) -> int:
        return self._tables.count(TOMBSTONES)

    def expiring(self, after: bytes = b"") -> Iterator[tuple[bytes, RowKey]]:
        for place, full_key in self._tables.scan(EXPIRY, after, after=bool(after)):
            yield bytes(place), split_key(full_key)

    def tombstones_by_version(self) -> Iterator[tuple[Version, RowKey]]:
        for place, full_key in self._tables.scan(TOMBSTONES):
            yield Version(place[:VERSION_BYTES]), split_key(full_key)

    def chunk(self, chunk: ChunkId) -> bytes | None:
        return self._tables.get(CHUNKS, chunk + CONTENT_MARK)

    def chunk_state(self, chunk: ChunkId) -> ChunkState | None:
        raw = self._tables.get(CHUNKS, chunk + STATE_MARK)
        return None if raw is None else decode_chunk_state(raw)

    def chunk_states(self) -> Iterator[tuple[ChunkId, ChunkState, bytes | None]]:
        """Iterate over the id, state and content of each chunk that has a state.

        A chunk that has not arrived yet has no content. Only checks of a whole store need this
        method.
        """
        for entry_key, raw in self._tables.scan(CHUNKS):
            if entry_key[32:] == STATE_MARK:
                chunk = ChunkId(bytes(entry_key[:32]))
                yield chunk, decode_chunk_state(raw), self.chunk(chunk)

    def is_staged(self, chunk: ChunkId) -> bool:
        return self._tables.get(STAGING, chunk) is not None

    def staged(self) -> Iterator[ChunkId]:
        for chunk, _ in self._tables.scan(STAGING):
            yield ChunkId(chunk)

    def pending(self, version: Version) -> PendingRow | None:
        raw = self._tables.get(PENDING, version)
        return None if raw is None else decode_pending(version, raw)

    def pending_rows(self) -> Iterator[PendingRow]:
        for version, raw in self._tables.scan(PENDING):
            yield decode_pending(version, raw)

    def totals(self, namespace: NamespaceId) -> NamespaceTotals | None:
        raw = self._tables.get(HASHES, namespace)
        return None if raw is None else decode_totals(raw)

    def all_totals(self) -> Iterator[tuple[NamespaceId, NamespaceTotals]]:
        for namespace, raw in self._tables.scan(HASHES):
            yield NamespaceId(namespace), decode_totals(raw)

    @property
    def state_hash(self) -> int:
        return sum_hashes(totals for _, totals in self.all_totals())
