"""Answers a SnapshotRequest: sends the rows of this store in the order of their keys.

A peer that is new, or too far behind for the log, copies the rows instead. It gets them in *parts*.
Each part is read in a transaction of its own, so the parts may be from different positions. Each
names its position, and the peer knows how far the log must take it afterwards [I6].

The peer may have most rows already. It then sends the hashes of its *runs* of rows
(`key_range_hashes.py`), and a part leaves out the runs that are equal. One part compares at most
RUNS_MAX runs, and hashes no more rows for each than a run can have [I9].

Keeps true: outside the equal runs, the peer removes each row that a part lacks. So a part never
skips rows that this store has lost to damage, but ends before them [I12].

In and out: a SnapshotRequest in; a part of at most ENTRY_BYTES_MAX plus one row and its chunk out.
"""

from collections.abc import Iterator, Sequence

from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.messages import ChunkPull, Message, Pull, Run, SnapshotPart, SnapshotRequest
from kvp2p.core.data.row import ChunkId, decode_chunk_list, is_chunked, is_value, row_body
from kvp2p.core.data.system_rows import NAMESPACE_PREFIX, namespace_key, namespace_of_key
from kvp2p.core.errors import RowsLost
from kvp2p.core.ids import IDEMPOTENCY_NAMESPACE, SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import ENTRY_BYTES_MAX, RUN_BYTES_MAX, RUN_ROWS_MAX
from kvp2p.core.state.key_range_hashes import hash_runs, run_digest
from kvp2p.core.state.serving.pulls import sent_bytes
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import last_key_of

# A value up to this size comes with its row in a snapshot. Larger ones would fill a part alone.
_SENT_VALUE_BYTES_MAX = 160 * 1024
_CHUNK_OVERHEAD_BYTES = 40  # the id of a chunk, and the CBOR heads of two byte strings
_LOST_ROW = b""


def serve_snapshot(txn: ReadTransaction, request: SnapshotRequest) -> Iterator[Message]:
    """Yield the next part of a snapshot, or nothing if this store lacks its first row."""
    if not txn.bootstrapped:
        return
    rows: list[KeyedRow] = []
    deleted: list[KeyedRow] = []
    chunks: dict[ChunkId, bytes] = {}
    equal: list[tuple[RowKey | None, RowKey]] = []
    bytes_used = 0
    reached = request.after
    upto = None
    for row_key, keyed_row, is_equal in _differing_rows(txn, request):
        if keyed_row is None:  # the end of a run
            if is_equal:
                start = equal.pop()[0] if equal and equal[-1][1] == reached else reached
                equal.append((start, row_key))
            reached = upto = row_key
            continue
        row = keyed_row[2]
        is_intact = row != _LOST_ROW
        # A peer that has sent runs has the chunks of most rows in a run that differs.
        has_chunk = is_intact and is_chunked(row) and not request.runs
        chunk = _small_chunk(txn, row) if has_chunk else None
        more = sent_bytes(keyed_row) + (len(chunk[1]) + _CHUNK_OVERHEAD_BYTES if chunk else 0)
        if reached != request.after and (not is_intact or bytes_used + more > ENTRY_BYTES_MAX):
            upto = reached
            break
        if not is_intact:
            # The first row of this part is lost, so send no answer. If the part left the row
            # out, the peer would remove its own copy [I6].
            return
        (rows if row_key == keyed_row[:2] else deleted).append(keyed_row)
        if chunk is not None:
            chunks[chunk[0]] = chunk[1]
        bytes_used += more
        reached = row_key
    yield SnapshotPart(
        snapshot=request.snapshot,
        after=request.after,
        upto=upto,
        rows=tuple(rows),
        position=txn.position,
        uncovered=txn.uncovered,
        gc_horizon=txn.gc_horizon,
        chunks=tuple(chunks.items()),
        deleted=tuple(deleted),
        equal=tuple(equal),
    )


def _differing_rows(
    txn: ReadTransaction, request: SnapshotRequest
) -> Iterator[tuple[RowKey, KeyedRow | None, bool]]:
    """Iterate over the rows that a request needs, as `rows_of_snapshot` does.

    After the rows of each run, yield its last key, None, and whether the run is equal. An equal run
    has no rows.
    """
    rows = _rows_upto_loss(txn, request.after)
    if not request.runs:
        yield from ((row_key, keyed_row, False) for row_key, keyed_row in rows)
    ahead = next(rows, None)
    for upto, digest in request.runs:
        read: list[tuple[RowKey, KeyedRow]] = []
        size = 0
        while ahead and ahead[0] <= upto and len(read) < RUN_ROWS_MAX and size < RUN_BYTES_MAX:
            read.append(ahead)
            size += len(ahead[0][1]) + len(ahead[1][2])
            ahead = next(rows, None)
        if (ahead is None or ahead[0] > upto) and run_digest(map(_hashed, read)) == digest:
            yield upto, None, True
            continue
        yield from ((row_key, keyed_row, False) for row_key, keyed_row in read)
        while ahead and ahead[0] <= upto:
            yield *ahead, False
            ahead = next(rows, None)
        if ahead and ahead[0][0] == upto[0] and ahead[0] != ahead[1][:2]:
            # The run ends in a namespace that is deleted here. Without its tombstone, the peer
            # would show the namespace with a part of its keys.
            yield *ahead, False
            yield ahead[0], None, False
            return
        yield upto, None, False


def _rows_upto_loss(
    txn: ReadTransaction, after: RowKey | None
) -> Iterator[tuple[RowKey, KeyedRow]]:
    """Iterate as `rows_of_snapshot` does. At a lost range, end with `_LOST_ROW` at the last key."""
    row_key = after or (SYSTEM_NAMESPACE, b"")
    try:
        for row_key, keyed_row in rows_of_snapshot(txn, after):
            yield row_key, keyed_row
    except RowsLost:
        yield row_key, (*row_key, _LOST_ROW)


def _hashed(item: tuple[RowKey, KeyedRow]) -> KeyedRow:
    return *item[0], item[1][2]


def runs_after(txn: ReadTransaction, after: RowKey | None) -> tuple[Run, ...]:
    """Return the runs for a SnapshotRequest: the hashes of this store's rows after a key."""
    return hash_runs(map(_hashed, rows_of_snapshot(txn, after)))


def _small_chunk(txn: ReadTransaction, row: bytes) -> tuple[ChunkId, bytes] | None:
    """Return the chunk of a value that has only one, if it fits into a message beside its row."""
    listed = decode_chunk_list(row_body(row))
    if len(listed.ids) > 1 or listed.value_bytes > _SENT_VALUE_BYTES_MAX:
        return None
    content = txn.chunk(listed.ids[0])
    return None if content is None else (listed.ids[0], content)


def next_snapshot_request(
    request: Pull | SnapshotRequest | ChunkPull, answer: Sequence[Message]
) -> SnapshotRequest | None:
    """Return a request for the next part of a snapshot, after the peer got `answer`.

    Return None when the request is answered. Each part is read in a transaction of its own.
    """
    last = answer[-1] if answer else None
    if not isinstance(request, SnapshotRequest) or not isinstance(last, SnapshotPart):
        return None
    if last.upto is None or request.ends_at(last.upto) or request.parts == 1:
        return None
    # If the part has ended within a run, the rest of the run does not match its hash.
    runs = tuple(run for run in request.runs if run.upto > last.upto)
    return SnapshotRequest(request.snapshot, last.upto, request.parts - 1, runs)


def rows_of_snapshot(
    txn: ReadTransaction, after: RowKey | None
) -> Iterator[tuple[RowKey, KeyedRow]]:
    """Iterate over the rows after a key, each with the last key that the snapshot then covers.

    For a deleted namespace, it yields the last possible key and the tombstone of the namespace. It
    does not read the rows: millions may not be swept yet, which would block the node [I9].
    """
    first, first_key = after or (SYSTEM_NAMESPACE, b"")

    def rows_of(namespace: NamespaceId) -> Iterator[tuple[RowKey, KeyedRow]]:
        for key, row in txn.rows(namespace, after=first_key if namespace == first else None):
            yield (namespace, key), (namespace, key, row)

    if first == SYSTEM_NAMESPACE:
        yield from rows_of(first)
    owes_records = first <= IDEMPOTENCY_NAMESPACE  # no system row names their namespace
    for key, row in txn.rows(SYSTEM_NAMESPACE, start=namespace_key(first)):
        if not key.startswith(NAMESPACE_PREFIX):
            break
        namespace = namespace_of_key(key)
        if owes_records and namespace is not None and namespace > IDEMPOTENCY_NAMESPACE:
            owes_records = False
            yield from rows_of(IDEMPOTENCY_NAMESPACE)
        if namespace is not None and is_value(row):
            yield from rows_of(namespace)
        elif namespace is not None and last_key_of(namespace) != after:
            yield last_key_of(namespace), (SYSTEM_NAMESPACE, key, row)
    if owes_records:
        yield from rows_of(IDEMPOTENCY_NAMESPACE)
