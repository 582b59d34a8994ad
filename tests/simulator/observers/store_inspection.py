"""Store inspection: reads a store for the checkers and for simulated readers.

Decides: what a `StoreState` says about a store.
Keeps true: the state hash and the references to chunks are computed again from the rows,
independently of the code in `core/state`.
In and out: a read transaction of a simulated store or of a real node's file in; records out.
"""

from collections import Counter
from collections.abc import Iterator

from kvp2p.core.data import system_rows
from kvp2p.core.data.row import (
    ROW_HEAD_BYTES,
    ROW_KIND,
    STATE_HASH_MASK,
    ChunkId,
    Kind,
    chunk_id,
    decode_chunk_list,
    decode_row,
    is_chunked,
    is_value,
    row_chunks,
    row_expires_at,
    row_state_hash,
    row_version,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version
from kvp2p.core.state.apply_purge import purge_at
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.core.state.last_writer_wins import state_hash_seed
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.store_port import ChunkState, ReadTransaction, system_rows_under
from kvp2p.core.state.system_state import is_namespace_deleted
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.reads.large_values import read_whole_value
from kvp2p.store.tables.history import HISTORY_LINKS_MAX
from kvp2p.store.tables.layout import CHUNKS, HISTORY, STATE_MARK, decode_chunk_state
from tests.simulator.history import (
    ABSENT_CONTENT,
    StoredPosition,
    StoredRow,
    StoreState,
    content_of,
)

MISSING_CHUNK = b"<a chunk that is missing>"


def state_of(txn: StoreReadTransaction, node: str, clock_ms: int) -> StoreState:
    """Return the state of a node's store.

    `clock_ms` is the node's estimate of the leader's clock. The caller fills in `leads` and
    `is_purged`.
    """
    seed = state_hash_seed(txn)
    recount = 0
    rows = []
    is_deleted: dict[NamespaceId, bool] = {}
    for namespace, key, row in txn.all_rows():
        if namespace not in is_deleted:
            is_deleted[namespace] = is_namespace_deleted(txn, namespace)
        if is_deleted[namespace]:
            continue
        recount += row_state_hash(namespace, key, row, seed)
        content = content_of_row(txn, namespace, key, row)
        is_tombstone = row[ROW_KIND] == Kind.TOMBSTONE
        rows.append(
            StoredRow(
                namespace=namespace.hex(),
                key=key.hex(),
                version=row_version(row).hex(),
                content=content,
                is_tombstone=is_tombstone,
                expires_at_s=row_expires_at(row),
            )
        )
    counted, named = chunk_counts(txn)
    return StoreState(
        node=node,
        bootstrapped=txn.bootstrapped,
        epoch=txn.epoch.id.hex(),
        position=txn.position.hex(),
        gc_horizon=txn.gc_horizon.hex(),
        log_start=txn.log_start.hex(),
        state_hash=_hex(sum(totals.state_hash for _, totals in txn.all_totals())),
        recount=_hex(recount),
        namespaces=_live_namespaces(txn),
        rows=tuple(rows),
        log=tuple(_log(txn)),
        journal=tuple(
            StoredPosition(row_version(row).hex(), namespace.hex(), key.hex())
            for namespace, key, row in txn.journal_rows()
        ),
        clock_ms=clock_ms,
        tombstones=txn.tombstones,
        expiring=sum(1 for _ in txn.expiring()),
        chunks=counted,
        chunks_named=named,
        staged=sum(1 for _ in txn.staged()),
        pending=sum(1 for _ in txn.pending_rows()),
    )


def _hex(state_hash: int) -> str:
    return f"{state_hash & STATE_HASH_MASK:032x}"


def _live_namespaces(txn: ReadTransaction) -> tuple[str, ...]:
    live = []
    for key, row in system_rows_under(txn, system_rows.NAMESPACE_PREFIX):
        namespace = system_rows.namespace_of_key(key)
        if namespace is not None and is_value(row):
            live.append(namespace.hex())
    return tuple(live)


def namespaces_in(txn: ReadTransaction) -> list[system_rows.StoredNamespace]:
    """Return the namespaces of a store, also the hidden ones."""
    rows = system_rows_under(txn, system_rows.NAMESPACE_PREFIX)
    return [
        system_rows.decode_namespace(key, row[ROW_HEAD_BYTES:])
        for key, row in rows
        if is_value(row)
    ]


def _log(txn: ReadTransaction) -> Iterator[StoredPosition]:
    for position, (namespace, key) in txn.positions(txn.log_start):
        if purge_at((namespace, key)) is not None:
            continue
        if is_namespace_deleted(txn, namespace):
            # In a deleted namespace, all positions name the namespace's tombstone [I7].
            tombstone = system_rows.namespace_key(namespace)
            yield StoredPosition(position.hex(), SYSTEM_NAMESPACE.hex(), tombstone.hex())
        else:
            yield StoredPosition(position.hex(), namespace.hex(), key.hex())


def content_of_row(txn: ReadTransaction, namespace: NamespaceId, key: bytes, row: bytes) -> str:
    """Return the hash of a row's value and metadata, as `content_of` computes it. A missing chunk
    changes the hash.
    """
    entry = decode_row(namespace, key, row)
    if entry.kind is Kind.TOMBSTONE:
        return ABSENT_CONTENT
    if entry.kind is not Kind.CHUNKED:  # the content of an object is what its row says
        return content_of(entry.value, entry.metadata)
    chunks = decode_chunk_list(entry.value)
    contents = [txn.chunk(chunk) for chunk in chunks.ids]
    value = b"".join(MISSING_CHUNK if content is None else content for content in contents)
    return content_of(value, entry.metadata)


def served_content(txn: ReadTransaction, namespace: NamespaceId, key: bytes, row: bytes) -> str:
    """Return `content_of_row`. Raises StoreCorrupt if a repair awaits a chunk."""
    if txn.recount is not None and is_chunked(row):
        read_whole_value(txn, row)
    return content_of_row(txn, namespace, key, row)


def is_namespace_shown(txn: ReadTransaction, namespace: NamespaceId) -> bool:
    """Return whether readers find a namespace: it is neither deleted nor hidden."""
    row = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
    return namespace == SYSTEM_NAMESPACE or system_rows.shows_namespace(row)


def shows(txn: ReadTransaction, namespace: NamespaceId, key: bytes, version: Version) -> bool:
    """Return whether readers see this version of a key, or a newer version.

    If the key has no row, the result is True: a Purge has removed a newer write, or a snapshot has
    removed the row because its namespace is deleted. If the key has only a pending row, readers see
    nothing. Then the result is True if the version is below the GC horizon, because a Purge may
    have removed its row.
    """
    if is_lost(txn, namespace, key) or txn.row(namespace, key) is None:  # lost: readers get 503
        return True
    shown = shown_row(txn, namespace, key)
    return version <= txn.gc_horizon if shown is None else row_version(shown) >= version


def chunk_counts(
    txn: StoreReadTransaction,
) -> tuple[tuple[tuple[str, int, bool], ...], tuple[tuple[str, int], ...]]:
    """Return the references to chunks twice: as the store has counted them, and counted again from
    the rows.

    The first result has the entries (id, references, whether the content is there and correct), the
    second result (id, references).
    """
    rows = [row for _, _, row in txn.all_rows()]
    rows += [pending.shown for pending in txn.pending_rows() if pending.shown]
    needed = Counter(chunk for row in rows for chunk in row_chunks(row))
    kept = [row for _, _, row in txn.journal_rows()]
    kept += [entry[1:] for _, entry in txn.tables.scan(HISTORY) if entry[0] < HISTORY_LINKS_MAX]
    kept += [row for entry in txn.backlog(VERSION_ZERO) for _, _, row in entry.rows]
    named = needed + Counter(chunk for row in kept for chunk in row_chunks(row))
    counted = []
    for chunk, state, content in chunk_states(txn):
        # A row that was still pending has entered one of these without its chunks.
        is_sound = chunk in named and chunk not in needed
        if state.is_stored:
            is_sound = content is not None and chunk_id(content) == chunk
        counted.append((chunk.hex(), state.references, is_sound))
    return tuple(counted), tuple((chunk.hex(), named[chunk]) for chunk in sorted(named))


def has_all_chunks(txn: StoreReadTransaction) -> bool:
    """Return whether no chunk is staged and no row lacks chunks."""
    return next(txn.staged(), None) is None and next(txn.pending_rows(), None) is None


def chunk_states(txn: StoreReadTransaction) -> Iterator[tuple[ChunkId, ChunkState, bytes | None]]:
    """Iterate over the id, state and content of each chunk that has a state.

    A chunk that has not arrived yet has no content.
    """
    for entry_key, raw in txn.tables.scan(CHUNKS):
        if entry_key[32:] == STATE_MARK:
            chunk = ChunkId(bytes(entry_key[:32]))
            yield chunk, decode_chunk_state(raw), txn.chunk(chunk)
