"""Salvage: removes the damaged records of a store, and makes the rest consistent again.

One bad page should not cost a node its whole store. But if a damaged row were simply removed, its
key would look deleted. So a salvage records a *lost range*: keys whose reads fail until the node
has their rows again. A node salvages at its start, in one transaction, after any process has
reported damage. It needs no peer for that. Afterwards the repair (`core/member/gossip/repair.py`)
fetches the lost rows.

What the loss of each kind of record means:

    a row of a client    its key becomes a lost range. If the key is damaged too, so do all keys
                         between the intact rows beside it
    a system row         it is taken from its second copy
    a chunk              it counts as missing
    the log              it starts anew at the position, so peers that are behind need a snapshot
    the tail             it ends before the damage, and the node takes a new disk id. The node may
                         have acked the rest, so it counts as a voter that has lost its disk [I2]
    history, backlog     they get a gap
    kept deltas          an edge ignores those before the gap
    the journal          the row is gone
    a queued write       an *unknown* entry without operations takes its place
    indexes and counts   they are derived again
    the node's own state the store is beyond repair, except for the values in `_REPLACEABLE`

Keeps true: damage does not spread [I12]. Nothing is taken from a damaged record, except a key that
matches its checksum.
In and out: a store in; the number of removed records for each table out.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from kvp2p.core.data.outbox import OutboxTable, WriteId, write_id
from kvp2p.core.data.row import (
    STATE_HASH_MASK,
    ChunkId,
    row_checksum_holds,
    row_chunks,
    row_version,
)
from kvp2p.core.edges.outbox.store import rebuild_outbox
from kvp2p.core.errors import StoreBeyondRepair
from kvp2p.core.ids import (
    ID_BYTES,
    IDEMPOTENCY_NAMESPACE,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    DiskId,
    NamespaceId,
)
from kvp2p.core.limits import KEY_BYTES_MAX, LOST_RANGES_MAX
from kvp2p.core.state.batches import RecountBatch
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.core.state.repair_rows import recount
from kvp2p.core.state.store_port import NO_TOTALS, RECOUNT_DUE, ChunkState, LostRange
from kvp2p.core.state.system_state import deleted_namespaces_with_rows, live_namespaces
from kvp2p.store.checks.consistency import tail_before_gap
from kvp2p.store.checks.damage_flag import damaged_transaction
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.lmdb_tables import DamagedRecord, LmdbTables
from kvp2p.store.tables import backlog, history, layout, meta
from kvp2p.store.tables.layout import LONG_KEYS, MARKER_BYTES, META, ROWS, SYSTEM_COPIES
from kvp2p.store.tables.records import is_key_intact
from kvp2p.store.write_transaction import StoreWriteTransaction

# A node can go on without these values: they are counted again, or come from its peers.
_REPLACEABLE: Final = (
    meta.BACKLOG_BYTES,
    meta.CATCH_UP_TARGET,  # the next old write sets another one
    meta.CLOCK_OFFSET,
    meta.CURRENT_AT,
    meta.HISTORY_TOTALS,
    meta.JOURNAL_FORK,  # without it, more rows of the journal count as conflicts
    meta.LEFT_AT,  # it only adds conflicts to an export of journals
    meta.LOG_START,
    meta.MEMBERS,
    meta.OUTBOX_TOTALS,
    meta.RECOUNT,
    meta.STEADY_GENERATION,
)
_HISTORY_TABLES: Final = {layout.HISTORY, layout.HISTORY_INDEX, layout.HISTORY_KEYS}
_AFTER_ALL: Final = b"\xff" * (ID_BYTES + KEY_BYTES_MAX + 1)

_Gap = tuple[bytes, bytes]  # the full keys from the first one on, and below the second one


def salvage(
    store: LmdbStore, new_disk: DiskId, on_table: Callable[[str], object] = lambda _: None
) -> Counter[str]:
    """Salvage a store that no node uses. `new_disk` is a random id. `on_table` gets the progress.

    Raises StoreBeyondRepair and StoreFull. Nothing has changed then.
    """
    removed: list[DamagedRecord] = []

    def remove_damaged(tables: LmdbTables) -> None:
        for table in tables.names:
            on_table(table)
            removed.extend(tables.damaged_records(table, removes=True))
            tables.reorder(table)

    require_own_state(store)
    with store.write(may_use_reserve=True, prepare=remove_damaged) as writer:
        rebuild(writer, removed, new_disk)
    return Counter(record.table for record in removed)


def needs_salvage(store: LmdbStore) -> bool:
    """Return whether damage was reported, or is in the records that a starting node relies on."""
    if damaged_transaction(store.directory) or any(store.damaged_records([META, layout.TAIL])):
        return True
    with store.read() as reader:
        return len(tail_before_gap(reader)) < reader.tables.count(layout.TAIL)


def require_own_state(store: LmdbStore) -> None:
    """Raise StoreBeyondRepair if a value is damaged that no peer has, such as the vote."""
    for record in store.damaged_records([META]):
        name = _name_of(record)
        prefixes = (layout.USAGE_PREFIX, layout.SHARE_PREFIX)
        is_counted = any(_is_record_of(prefix, record) for prefix in prefixes)
        if not is_counted and name not in [field.name for field in _REPLACEABLE]:
            shown = (name or record.key).decode("ascii", "replace")
            raise StoreBeyondRepair(f"this node's own state ({shown!r})")


def _is_record_of(prefix: bytes, record: DamagedRecord) -> bool:
    """Return whether a record had the key `prefix` ‖ id in `meta`. The key may be damaged."""
    has_length = len(record.key) == len(prefix) + ID_BYTES
    return record.table == META and has_length and _name_of(record) is None


def _name_of(record: DamagedRecord) -> bytes | None:
    """Return which value of `meta` a record had, even if its key is damaged."""
    names = (field.name for field in (*meta.FIELDS.values(), *_REPLACEABLE))
    return next((name for name in names if is_key_intact(META, name, record.stored)), None)


def rebuild(writer: StoreWriteTransaction, removed: Sequence[DamagedRecord], disk: DiskId) -> None:
    """Make a store consistent again after the removal of records. Raises StoreBeyondRepair."""
    tables = {record.table for record in removed}
    names = {_name_of(record) for record in removed if record.table == META}
    gaps = [*_gaps_of(writer, removed), *_remove_invalid_rows(writer)]
    _restore_system_rows(writer, has_lost_copies=SYSTEM_COPIES in tables)
    _cut_tail(writer, disk, is_damaged=layout.TAIL in tables)
    _drop_stale_pending_rows(writer)
    _count_chunks(writer)
    if layout.LOG in tables or meta.LOG_START.name in names:
        writer.set_log_start(writer.position)
    writer.set_sizes(history.sizes_of(writer.tables), backlog.size_of(writer.tables))
    has_lost_share = any(_is_record_of(layout.SHARE_PREFIX, record) for record in removed)
    if tables & _HISTORY_TABLES or meta.HISTORY_TOTALS.name in names or has_lost_share:
        writer.note_history_gap(max(writer.position, writer.uncovered))
    _recount(writer, gaps, has_lost_totals=layout.HASHES in tables)
    if tables.intersection(OutboxTable) or meta.OUTBOX_TOTALS.name in names:
        rebuild_outbox(writer, _destroyed_writes(removed, disk))


def _destroyed_writes(removed: Sequence[DamagedRecord], random: bytes) -> Iterator[WriteId]:
    """Yield the ids of the damaged writes of an outbox. A damaged id is replaced by a new one."""
    for number, record in enumerate(removed, 1):
        if record.table in (OutboxTable.WAITING, OutboxTable.FAILED):
            made_up = write_id(random.rjust(ID_BYTES, b"\0"), number)
            yield WriteId(record.key) if record.has_intact_key else made_up


# --- rows


def _gaps_of(writer: StoreWriteTransaction, removed: Sequence[DamagedRecord]) -> Iterator[_Gap]:
    """Yield the ranges in which rows are missing.

    Also drop markers without long keys, and long keys without a marker.
    """
    tables = writer.tables
    markers = {
        layout.short_hash(key): key for key, _ in tables.scan(ROWS) if len(key) == MARKER_BYTES
    }
    for record in removed:
        key = record.key
        after = record.after or b""
        before = record.before or _AFTER_ALL
        if record.table != ROWS:
            continue
        if not record.has_intact_key:
            yield after + b"\0", before
        elif len(key) < MARKER_BYTES:
            yield key, key + b"\0"
        else:  # a marker has no value, so nothing is lost
            tables.put(ROWS, key, b"")
            markers[layout.short_hash(key)] = key
    for record in removed:
        if record.table == LONG_KEYS:
            yield from _gaps_of_long_key(record, markers)
    long_keys = [key for key, _ in tables.scan(LONG_KEYS)]
    used = {key[: layout.HASH_BYTES] for key in long_keys}
    tables.delete_many(ROWS, [marker for hashed, marker in markers.items() if hashed not in used])
    tables.delete_many(
        LONG_KEYS, [key for key in long_keys if key[: layout.HASH_BYTES] not in markers]
    )


def _gaps_of_long_key(record: DamagedRecord, markers: dict[bytes, bytes]) -> Iterator[_Gap]:
    if record.has_intact_key:
        if marker := markers.get(record.key[: layout.HASH_BYTES]):
            full_key = marker + record.key[layout.HASH_BYTES :]
            yield full_key, full_key + b"\0"
        return
    for hashed, marker in markers.items():
        if (record.after or b"")[: layout.HASH_BYTES] <= hashed <= (record.before or _AFTER_ALL):
            yield marker, marker + _AFTER_ALL[MARKER_BYTES:]


def _remove_invalid_rows(writer: StoreWriteTransaction) -> Iterator[_Gap]:
    """Remove the rows that were damaged before they were stored, as by a fault of the memory."""
    rows = layout.scan_rows(writer.tables, b"", after=False)
    for full_key in [full_key for full_key, row in rows if not row_checksum_holds(row)]:
        writer.drop_record_of_row(full_key)
        yield full_key, full_key + b"\0"


def _restore_system_rows(writer: StoreWriteTransaction, *, has_lost_copies: bool) -> None:
    """Restore each lost system row from its copy, and each lost copy from its row."""
    rows = dict(writer.rows(SYSTEM_NAMESPACE))
    totals = writer.totals(SYSTEM_NAMESPACE)
    keyed_rows = (layout.decode_keyed_row(raw) for _, raw in writer.tables.scan(SYSTEM_COPIES))
    copies = {key: row for _, key, row in keyed_rows}
    either = copies | rows
    is_one_missing = has_lost_copies and (totals is None or totals.rows != len(either))
    if is_one_missing or not all(map(row_checksum_holds, either.values())):
        raise StoreBeyondRepair("a system row and its copy")
    for key in sorted(rows.keys() ^ copies.keys()):
        writer.put_row(SYSTEM_NAMESPACE, key, either[key])


def _recount(writer: StoreWriteTransaction, gaps: Sequence[_Gap], *, has_lost_totals: bool) -> None:
    """Derive totals and indexes again, and make lost ranges of the gaps."""
    before = dict(writer.all_totals())
    was_repairing = writer.recount is not None
    gaps = [*gaps, *_gaps_of_records(writer, gaps)]
    batch: RecountBatch | None = RecountBatch()
    while batch is not None:
        _, batch = recount(writer, RowJoiner(writer), batch)
    for namespace in deleted_namespaces_with_rows(writer):  # a recount skips them
        for key, row in writer.rows(namespace):
            writer.index_row(namespace, key, row)
    ranges = set(writer.lost_ranges)
    has_records = IDEMPOTENCY_NAMESPACE in before or (has_lost_totals and writer.enrolment is None)
    for namespace in [*live_namespaces(writer), *[IDEMPOTENCY_NAMESPACE] * has_records]:
        totals = writer.totals(namespace) or NO_TOTALS
        earlier = before.get(namespace, None if has_lost_totals else NO_TOTALS)
        lost_hash = ((earlier or totals).state_hash - totals.state_hash) & STATE_HASH_MASK
        found = set(_ranges_in(namespace, gaps, lost_hash))
        known_keys = {lost for lost in found if lost.is_one_key}
        # A gap can span namespaces. Ignore it for a namespace whose lost keys are all known.
        is_explained = earlier is not None and earlier.rows - totals.rows == len(known_keys)
        ranges |= known_keys if is_explained else found
    if len(ranges) > LOST_RANGES_MAX:
        raise StoreBeyondRepair(f"rows in {len(ranges)} places; the limit is {LOST_RANGES_MAX}")
    writer.set_lost_ranges(tuple(sorted(ranges)))
    if ranges or was_repairing:
        writer.set_recount(RECOUNT_DUE)


def _gaps_of_records(writer: StoreWriteTransaction, gaps: Sequence[_Gap]) -> Iterator[_Gap]:
    """Yield a gap for each lost record of an idempotency key. The index of expiries has its key."""
    for _, (namespace, key) in writer.expiring() if gaps else ():
        full_key = namespace + key
        is_in_gap = any(start <= full_key < end for start, end in gaps)
        if namespace == IDEMPOTENCY_NAMESPACE and is_in_gap and writer.row(namespace, key) is None:
            yield full_key, full_key + b"\0"


def _ranges_in(namespace: NamespaceId, gaps: Sequence[_Gap], lost_hash: int) -> Iterator[LostRange]:
    for start, end in gaps:
        first = max(start, namespace)
        last = min(end, namespace + _AFTER_ALL[ID_BYTES:])
        if first < last:
            yield LostRange(namespace, first[ID_BYTES:], last[ID_BYTES:], lost_hash)


# --- the tail and large values


def _cut_tail(writer: StoreWriteTransaction, disk: DiskId, *, is_damaged: bool) -> None:
    """Keep the entries of the tail that follow each other and have their chunks."""
    kept = 0
    for entry in tail_before_gap(writer):
        chunks = [chunk for _, _, row in entry.rows for chunk in row_chunks(row)]
        if any(writer.chunk(chunk) is None for chunk in chunks):
            break
        for chunk in chunks:
            writer.set_staged(chunk, staged=True)
        kept += 1
    if is_damaged or kept < writer.tables.count(layout.TAIL):
        writer.cut_tail(kept)
        writer.set_disk(disk)


def _drop_stale_pending_rows(writer: StoreWriteTransaction) -> None:
    for pending in list(writer.pending_rows()):
        row = writer.row(pending.namespace, pending.key)
        if row is None or row_version(row) != pending.version:
            writer.delete_pending(pending.version)


def _count_chunks(writer: StoreWriteTransaction) -> None:
    """Derive the state of each chunk, and remove those that nothing needs."""
    references = Counter(
        chunk for row in _rows_that_keep_chunks(writer) for chunk in row_chunks(row)
    )
    keys = {key for key, _ in writer.tables.scan(layout.CHUNKS)}
    for chunk in sorted({ChunkId(key[:-1]) for key in keys}.union(references)):
        state = ChunkState(references[chunk], is_stored=chunk + layout.CONTENT_MARK in keys)
        if not state.references and not (state.is_stored and writer.is_staged(chunk)):
            writer.set_chunk_state(chunk, None)
        elif state != writer.chunk_state(chunk):
            writer.set_chunk_state(chunk, state)


def _rows_that_keep_chunks(writer: StoreWriteTransaction) -> Iterator[bytes]:
    yield from (row for _, _, row in writer.all_rows())
    yield from (row for _, _, row in writer.journal_rows())
    yield from (pending.shown for pending in writer.pending_rows() if pending.shown)
    yield from (row for entry in writer.backlog(VERSION_ZERO) for _, _, row in entry.rows)
    entries = writer.tables.scan(layout.HISTORY)
    yield from filter(None, (history.chunked_row_in(entry) for _, entry in entries))
