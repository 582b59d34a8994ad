"""Answer the Pull, SnapshotRequest or ChunkPull of a peer, from one read transaction.

Decides: how a log, the rows of the store and a chunk are split into messages, and which row belongs
to a position of the log.
Keeps true
* I3: an entry has all positions in (after, position]. It ends before the first position that cannot
  be served, or before its atomic write. Only the store is read, so all is committed [I5].
* An atomic write is not split between two entries, so readers never see a part of it.
* I6: a part of a snapshot is sent with the position of the transaction that read its rows.
* I9: a part compares at most RUNS_MAX runs, and reads no more of each than a run can have.
* I7: if a position belongs to a deleted namespace, the peer gets the tombstone of the namespace
  instead of the row.
* I12: an entry or a part of a snapshot ends before a lost range. If a part skipped the range, the
  receiver would remove its own rows.
In and out: a request in; messages out, each at most ENTRY_BYTES_MAX plus one row and its chunk.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache, partial
from itertools import takewhile

from kvp2p.core.data.log_entry import ROW_OVERHEAD_BYTES, KeyedRow, LogEntry, RowKey
from kvp2p.core.data.messages import (
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    Message,
    Pull,
    PullEnd,
    PullResult,
    Run,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.row import (
    ChunkId,
    decode_chunk_list,
    is_chunked,
    is_value,
    row_value_at,
    row_version,
)
from kvp2p.core.data.system_rows import NAMESPACE_PREFIX, namespace_key, namespace_of_key
from kvp2p.core.errors import RowsLost
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    NamespaceId,
    Version,
    is_same_term,
    moved_version,
    version_stamp,
)
from kvp2p.core.limits import (
    ATOMIC_OPERATIONS_MAX,
    ENTRY_BYTES_MAX,
    ENTRY_POSITIONS_MAX,
    RUN_BYTES_MAX,
    RUN_ROWS_MAX,
)
from kvp2p.core.state.garbage_collection import purge_at
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.row_runs import hash_runs, run_digest
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import is_namespace_deleted, last_key_of

_POSITION_BYTES = 12  # the most that a position takes in CBOR: a stamp and the index of its row
# A value up to this size comes with its row in a snapshot. Larger ones would fill a part alone.
_SENT_VALUE_BYTES_MAX = 160 * 1024
_CHUNK_OVERHEAD_BYTES = 40  # the id of a chunk, and the CBOR heads of two byte strings
_LOST_ROW = b""


def serve(txn: ReadTransaction, request: Pull | SnapshotRequest | ChunkPull) -> Iterator[Message]:
    """Yield the answer to a request: entries and one PullEnd, one SnapshotPart, or the parts of a
    chunk.

    A SnapshotRequest that cannot be served gets no answer. After a timeout, the peer asks another
    node.
    """
    if isinstance(request, Pull):
        yield from _serve_pull(txn, request)
    elif isinstance(request, SnapshotRequest):
        yield from _serve_snapshot(txn, request)
    else:
        yield from _serve_chunk(txn, request)


def position_upto(txn: ReadTransaction, version: Version) -> Version:
    """Return the last position of the log that is not beyond `version`, or the log start."""
    # The log can be read only forwards. So find the last number that such a position follows.
    found = txn.log_start
    low, high = int.from_bytes(found, "big"), int.from_bytes(version, "big")
    while low < high:
        middle = (low + high) // 2
        following = next(txn.positions(Version(middle.to_bytes(VERSION_BYTES, "big"))), None)
        if following is None or following[0] > version:
            high = middle
        else:
            found = following[0]
            low = int.from_bytes(found, "big")
    return found


def is_in_log(txn: ReadTransaction, position: Version) -> bool:
    """Return whether the log has a position, or begins right behind it."""
    if position <= txn.log_start:
        return position == txn.log_start
    before = (int.from_bytes(position, "big") - 1).to_bytes(VERSION_BYTES, "big")
    return next(txn.positions(Version(before)), (None,))[0] == position


class _EntryBuilder:
    """Collects positions until an entry is full."""

    def __init__(self, after: Version) -> None:
        self.after = after
        self.bytes_sent = 0
        self.placed: list[tuple[Version, KeyedRow]] = []
        self._index_of: dict[KeyedRow, int] = {}
        self._bytes = 0

    def has_room_for(self, position: Version, row: KeyedRow) -> bool:
        """Return whether this entry can take the next position."""
        more = _POSITION_BYTES + (0 if row in self._index_of else _row_bytes(row))
        return not self.placed or (
            self._bytes + more <= ENTRY_BYTES_MAX
            and len(self.placed) < ENTRY_POSITIONS_MAX
            and is_same_term(position, self.placed[0][0])
        )

    def add(self, position: Version, row: KeyedRow) -> None:
        """Add a position, and its row unless the entry has it already."""
        self._bytes += _POSITION_BYTES + (0 if row in self._index_of else _row_bytes(row))
        self._index_of.setdefault(row, len(self._index_of))
        self.placed.append((position, row))

    def take(self, following: tuple[Version, KeyedRow] | None = None) -> LogEntry:
        """Return an entry with the collected positions, and start the next one.

        If the last rows belong to an atomic write that includes the following position, move them
        to the next entry.
        """
        placed, next_row = self.placed, following and following[1]
        end = _whole_writes(placed) if following else len(placed)
        moved = [row for _, row in placed[end:]]
        moved_bytes = sum(_POSITION_BYTES + _row_bytes(row) for row in (*moved, next_row) if row)
        # Many positions can point to one newest row. If they exceed the limits of an atomic write,
        # they are not one, so the entry may end among them.
        if not end or moved_bytes > ENTRY_BYTES_MAX or len(moved) >= ATOMIC_OPERATIONS_MAX:
            end = len(placed)
        index_of = {
            row: at for at, row in enumerate(dict.fromkeys([row for _, row in placed[:end]]))
        }
        positions = tuple([(version_stamp(at), index_of[row]) for at, row in placed[:end]])
        entry = LogEntry(self.after, placed[end - 1][0], positions, tuple(index_of))
        self.bytes_sent += self._bytes
        self.after, self.placed, self._index_of, self._bytes = entry.position, [], {}, 0
        for position, row in placed[end:]:
            self.add(position, row)
        return entry


def _whole_writes(placed: Sequence[tuple[Version, KeyedRow]]) -> int:
    """Return how many positions can go into an entry without splitting an atomic write."""
    whole, write_end = 0, placed[0][0]
    for count, (position, (_, _, row)) in enumerate(placed, 1):
        version = row_version(row)
        # The rows of an atomic write have the version of its last position. If the version is too
        # far ahead for that, a later write has replaced the row.
        if position < version <= moved_version(position, ATOMIC_OPERATIONS_MAX - 1):
            write_end = max(write_end, version)
        if write_end <= position:
            whole = count
    return whole


def _row_bytes(row: KeyedRow) -> int:
    return len(row[1]) + len(row[2]) + ROW_OVERHEAD_BYTES


def _serve_pull(txn: ReadTransaction, pull: Pull) -> Iterator[Message]:
    if pull.after < txn.log_start or not txn.bootstrapped:
        yield PullEnd(pull.after, PullResult.TRIMMED)
        return
    if pull.after < txn.position and not is_in_log(txn, pull.after):
        yield PullEnd(position_upto(txn, pull.after), PullResult.FORKED)
        return
    builder, result = _EntryBuilder(pull.after), PullResult.SERVED
    is_deleted = cache(partial(is_namespace_deleted, txn))
    for position, written_key in txn.positions(pull.after):
        purge = purge_at(written_key)
        if purge is not None:
            if builder.placed:
                yield builder.take()
            yield LogEntry(builder.after, position, purge=purge)
            builder.after = position
            builder.bytes_sent += ROW_OVERHEAD_BYTES + len(written_key[1])
        else:
            namespace = written_key[0]
            key = written_key
            if is_deleted(namespace):
                key = (SYSTEM_NAMESPACE, namespace_key(namespace))
            row = None if is_lost(txn, *key) else txn.row(*key)
            if row is None or row_version(row) < position:
                result = PullResult.TRIMMED  # the row was removed or is lost
                if builder.placed:
                    del builder.placed[_whole_writes(builder.placed) :]
                break
            keyed_row = (*key, row_to_send(txn, position, key, row))
            while not builder.has_room_for(position, keyed_row):
                yield builder.take((position, keyed_row))
            builder.add(position, keyed_row)
        if builder.bytes_sent >= pull.bytes_max:
            yield PullEnd(builder.after, result)
            return
    if builder.placed:
        yield builder.take()
    yield PullEnd(builder.after, result)


def _serve_snapshot(txn: ReadTransaction, request: SnapshotRequest) -> Iterator[Message]:
    if not txn.bootstrapped:
        return
    rows: list[KeyedRow] = []
    deleted: list[KeyedRow] = []
    chunks: dict[ChunkId, bytes] = {}
    equal: list[tuple[RowKey | None, RowKey]] = []
    bytes_used = 0
    reached, upto = request.after, None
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
        more = _row_bytes(keyed_row) + (len(chunk[1]) + _CHUNK_OVERHEAD_BYTES if chunk else 0)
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
    state = (txn.position, txn.uncovered, txn.gc_horizon)
    others = ((*chunks.items(),), (*deleted,), (*equal,))
    yield SnapshotPart(request.snapshot, request.after, upto, (*rows,), *state, *others)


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
    listed = decode_chunk_list(row[row_value_at(row) :])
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


def _serve_chunk(txn: ReadTransaction, pull: ChunkPull) -> Iterator[Message]:
    content = txn.chunk(pull.chunk)
    if content is None or pull.offset >= len(content):
        yield ChunkMissing(pull.chunk)
        return
    for offset in range(pull.offset, len(content), pull.part_bytes):
        yield ChunkPart(
            pull.chunk, offset, len(content), content[offset : offset + pull.part_bytes]
        )


def rows_of_snapshot(
    txn: ReadTransaction, after: RowKey | None
) -> Iterator[tuple[RowKey, KeyedRow]]:
    """Iterate over the rows after a key, each with the key up to which the snapshot has then got.

    For a deleted namespace, it yields the last possible key and the tombstone of the namespace. It
    does not read the rows: millions may not be swept yet, which would block the node [I9].
    """
    first, first_key = after or (SYSTEM_NAMESPACE, b"")

    def rows_of(namespace: NamespaceId) -> Iterator[tuple[RowKey, KeyedRow]]:
        for key, row in txn.rows(namespace, after=first_key if namespace == first else None):
            yield (namespace, key), (namespace, key, row)

    if first == SYSTEM_NAMESPACE:
        yield from rows_of(first)
    for key, row in txn.rows(SYSTEM_NAMESPACE, start=namespace_key(first)):
        if not key.startswith(NAMESPACE_PREFIX):
            return
        namespace = namespace_of_key(key)
        if namespace is not None and is_value(row):
            yield from rows_of(namespace)
        elif namespace is not None and last_key_of(namespace) != after:
            yield last_key_of(namespace), (SYSTEM_NAMESPACE, key, row)


def written_row(
    txn: ReadTransaction, position: Version, row_key: RowKey, stored: bytes
) -> bytes | None:
    """Return the row that was written at a position, or None if this replica lacks it.

    The log has only the key of each position. The row is `stored`, the stored row of this key, or
    one that the history has kept.

    The positions of an atomic write have consecutive stamps, and all its rows have the version of
    the last position. So the version of a row may be a little greater than its position. If the row
    of the position is missing, the result may be the row of a write that followed within
    ATOMIC_OPERATIONS_MAX stamps.
    """
    if stored[12:32] == position:
        return stored
    replaced = next(txn.replaced_rows(row_key, position), None)
    if replaced is not None and replaced[12:32] == position:
        return replaced
    last = moved_version(position, ATOMIC_OPERATIONS_MAX - 1)
    later = takewhile(lambda row: row[12:32] > position, txn.replaced_rows(row_key, last))
    rows = [row for row in (stored, *later) if position < row[12:32] <= last]
    return min(rows, key=row_version, default=None)


def row_to_send(txn: ReadTransaction, position: Version, row_key: RowKey, stored: bytes) -> bytes:
    """Return the row that peers get for a position: the written row, or else the stored one.

    The chunks of a replaced row may be gone. The peer needs them only until it gets the next row.
    """
    return written_row(txn, position, row_key, stored) or stored
