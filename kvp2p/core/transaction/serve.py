"""Answer the Pull, SnapshotRequest or ChunkPull of a peer, from one read transaction.

Decides: how a log, the rows of the store and a chunk are split into messages.
Keeps true
* I3: a frame has all positions in (after, upto]. It ends before the first position that cannot be
  served.
* An atomic write is not split between two frames, so readers never see a part of it.
* I6: a part of a snapshot is sent with the vector of the transaction that read its rows.
* I7: if a position belongs to a deleted namespace, the peer gets the tombstone of the namespace
  instead of the row.
* A damaged row is not sent: the frame or snapshot part ends before it. If a snapshot part skipped
  the row, the receiver would remove its own copy. Chunks are not checked here: the receiver checks
  their hash, and hashing them here would delay other answers.
In and out: a request in; messages out, each at most FRAME_BYTES_MAX plus one row and its chunk.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from kvp2p.core.data.entry import (
    ChunkId,
    decode_chunk_list,
    is_chunked,
    row_checksum_holds,
    row_value_at,
    row_version,
)
from kvp2p.core.data.messages import (
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    Frame,
    KeyedRow,
    Message,
    Pull,
    PullEnd,
    Purge,
    RowKey,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.transaction.purge_entry import PURGE_BYTES, purge_at
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.core.transaction.system_state import is_namespace_deleted
from kvp2p.core.transaction.write_group import key_to_send
from kvp2p.core.transaction.written_rows import row_to_send
from kvp2p.ids import VERSION_ZERO, Issuer, NamespaceId, Stamp, make_version
from kvp2p.limits import (
    ATOMIC_OPERATIONS_MAX,
    FRAME_BYTES_MAX,
    FRAME_POSITIONS_MAX,
    KEY_BYTES_MAX,
    UNCOVERED_ISSUERS_MAX,
)

_POSITION_BYTES = 12  # a position in CBOR: a stamp and the index of its row
# The bytes that a message needs for each row besides its key and content: the namespace id, and the
# CBOR heads of three byte strings. A snapshot also counts these bytes for each deleted namespace
# that it skips, so that one part skips only a limited number of namespaces.
_ROW_OVERHEAD_BYTES = 32
# Larger values would not fit into a part of a snapshot beside the longest row and the longest
# vectors.
_SENT_VALUE_BYTES_MAX = 160 * 1024
_CHUNK_OVERHEAD_BYTES = 40  # the id of a chunk, and the CBOR heads of two byte strings
_LAST_KEY = b"\xff" * KEY_BYTES_MAX


def serve(txn: ReadTransaction, request: Pull | SnapshotRequest | ChunkPull) -> Iterator[Message]:
    """Yield the answer to a request: frames and one PullEnd, one SnapshotPart, or the parts of a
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


def split_frame(frame: Frame) -> Iterator[Frame]:
    """Split a frame into frames that each fit into a message. A frame with a Purge always fits."""
    if frame.purge is not None or (
        len(frame.positions) <= FRAME_POSITIONS_MAX
        and _POSITION_BYTES * len(frame.positions) + sum(map(_row_bytes, frame.rows))
        <= FRAME_BYTES_MAX
    ):
        yield frame
        return
    builder = _FrameBuilder(frame.term, frame.issuer, frame.after)
    for stamp, index in frame.positions:
        if builder.is_full_for(frame.rows[index]):
            yield builder.take_before(frame.rows[index])
        builder.add(stamp, frame.rows[index])
    yield builder.take()


class _FrameBuilder:
    """Collects positions until a frame is full."""

    def __init__(self, term: int, issuer: Issuer, after: Stamp) -> None:
        self.term = term
        self.issuer = issuer
        self.after = after
        self.bytes_sent = 0
        self._clear()

    def _clear(self) -> None:
        self.positions: list[tuple[Stamp, int]] = []
        self.rows: list[KeyedRow] = []
        self.index_of: dict[KeyedRow, int] = {}
        self.bytes_used = 0

    def is_full_for(self, row: KeyedRow) -> bool:
        """Return whether the frame has no room for this row."""
        if not self.positions:
            return False
        more = _POSITION_BYTES
        if row not in self.index_of:
            more += _row_bytes(row)
        return (
            self.bytes_used + more > FRAME_BYTES_MAX or len(self.positions) >= FRAME_POSITIONS_MAX
        )

    def add(self, stamp: Stamp, row: KeyedRow) -> None:
        """Add a position, and its row unless the frame has it already."""
        index = self.index_of.get(row)
        if index is None:
            index = self.index_of[row] = len(self.rows)
            self.rows.append(row)
            self.bytes_used += _row_bytes(row)
        self.positions.append((stamp, index))
        self.bytes_used += _POSITION_BYTES

    def take(self) -> Frame:
        """Return a frame with the collected positions, and start the next frame."""
        return self._take(self.positions[-1][0], None)

    def take_before(self, row: KeyedRow) -> Frame:
        """Return a full frame, and start the next one, which will get `row`.

        If the last rows belong to the same atomic write as `row`, move them to the next frame.
        """
        placed = [(stamp, self.rows[index]) for stamp, index in self.positions]
        version, start = row_version(row[2]), len(placed)
        while start and row_version(placed[start - 1][1][2]) == version:
            start -= 1
        moved = placed[start:]
        moved_bytes = sum(_POSITION_BYTES + _row_bytes(one) for _, one in [*moved, (0, row)])
        # Only a faulty member can make more rows with one version than fit into a frame.
        if not moved or moved_bytes > FRAME_BYTES_MAX or len(moved) >= ATOMIC_OPERATIONS_MAX:
            return self.take()
        self._clear()
        self._add_all(placed[:start])
        frame = self.take()
        self._add_all(moved)
        return frame

    def _add_all(self, placed: Iterable[tuple[Stamp, KeyedRow]]) -> None:
        for stamp, row in placed:
            self.add(stamp, row)

    def take_purge(self, stamp: Stamp, purge: Purge) -> Frame:
        """Return a frame that ends with a Purge, and start the next frame."""
        self.bytes_used += PURGE_BYTES + len(purge.floor.encode())
        return self._take(stamp, purge)

    def _take(self, upto: Stamp, purge: Purge | None) -> Frame:
        frame = Frame(
            self.term, self.issuer, self.after, upto, tuple(self.positions), tuple(self.rows), purge
        )
        self.bytes_sent += self.bytes_used
        self.after = upto
        self._clear()
        return frame


def _row_bytes(row: KeyedRow) -> int:
    return len(row[1]) + len(row[2]) + _ROW_OVERHEAD_BYTES


def _serve_pull(txn: ReadTransaction, pull: Pull) -> Iterator[Message]:
    if txn.log_start.covered_upto(pull.term, pull.issuer) > pull.after or not txn.bootstrapped:
        yield PullEnd(pull.issuer, pull.after, trimmed=True)
        return
    builder = _FrameBuilder(pull.term, pull.issuer, pull.after)
    deleted = _DeletedNamespaces(txn)
    trimmed = False
    for stamp, row_key in txn.positions(pull.issuer, pull.after):
        purge = purge_at(row_key)
        if purge is not None:
            if builder.positions:
                yield builder.take()
            yield builder.take_purge(stamp, purge)
            if builder.bytes_sent >= pull.bytes_max:
                break
            continue
        key = key_to_send(row_key, deleted.has)
        row = txn.row(*key)
        if row is None or not row_checksum_holds(row):
            trimmed = True  # the row was removed or is damaged
            break
        keyed_row = (*key, row_to_send(txn, make_version(pull.term, stamp, pull.issuer), key, row))
        if builder.is_full_for(keyed_row):
            yield builder.take_before(keyed_row)
            if builder.bytes_sent >= pull.bytes_max:
                yield PullEnd(pull.issuer, builder.after, trimmed=False)
                return
        builder.add(stamp, keyed_row)
    if builder.positions:
        yield builder.take()
    yield PullEnd(pull.issuer, builder.after, trimmed)


def _serve_snapshot(txn: ReadTransaction, request: SnapshotRequest) -> Iterator[Message]:
    vector = txn.vector
    snapshot_gc_horizon = (
        txn.snapshot_gc_horizon if txn.snapshot_gc_horizon > vector.gc_horizon else VERSION_ZERO
    )
    uncovered = VersionVector(
        (top for top in txn.uncovered.tops() if not vector.covers(top)), snapshot_gc_horizon
    )
    if len(uncovered) > UNCOVERED_ISSUERS_MAX:
        return  # `uncovered` has too many issuers for a message: the peer will ask another node
    rows: list[KeyedRow] = []
    chunks: dict[ChunkId, bytes] = {}
    bytes_used = len(vector.encode()) + len(uncovered.encode())  # both are sent with the rows
    reached, upto = request.after, None
    for row_key, row in _rows_of_snapshot(txn, request.after):
        is_intact = row is None or row_checksum_holds(row)
        more = _ROW_OVERHEAD_BYTES if row is None else _row_bytes((*row_key, row))
        chunk = None
        if row is not None and is_intact and is_chunked(row):
            chunk = _small_chunk(txn, row)
        if chunk is not None:
            more += len(chunk[1]) + _CHUNK_OVERHEAD_BYTES
        if reached != request.after and (not is_intact or bytes_used + more > FRAME_BYTES_MAX):
            upto = reached
            break
        if not is_intact:
            # The first row of this part is damaged, so send no answer. If the part left the row
            # out, the peer would remove its own copy [I6].
            return
        if row is not None:
            rows.append((*row_key, row))
            if chunk is not None:
                chunks[chunk[0]] = chunk[1]
        bytes_used += more
        reached = row_key
    yield SnapshotPart(
        request.snapshot, request.after, upto, tuple(rows), vector, uncovered, tuple(chunks.items())
    )


def _small_chunk(txn: ReadTransaction, row: bytes) -> tuple[ChunkId, bytes] | None:
    """Return the chunk of a value that has only one, if it fits into a message beside its row.

    A damaged chunk is sent too: the receiver checks its hash, and pulls it from another peer.
    """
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
    if last.upto is None or request.parts == 1:
        return None
    return SnapshotRequest(request.snapshot, last.upto, request.parts - 1)


def _serve_chunk(txn: ReadTransaction, pull: ChunkPull) -> Iterator[Message]:
    content = txn.chunk(pull.chunk)
    if content is None or pull.offset >= len(content):
        yield ChunkMissing(pull.chunk)
        return
    for offset in range(pull.offset, len(content), pull.part_bytes):
        yield ChunkPart(
            pull.chunk, offset, len(content), content[offset : offset + pull.part_bytes]
        )


def _rows_of_snapshot(
    txn: ReadTransaction, after: RowKey | None
) -> Iterator[tuple[RowKey, bytes | None]]:
    """Iterate over the rows after a key, without those of deleted namespaces.

    For a deleted namespace it yields one pair: the last possible key, and None as the row. It does
    not read the rows of the namespace: millions of them may not be swept yet, and reading them
    would block the node [I9].
    """
    deleted = _DeletedNamespaces(txn)
    start = after
    has_more = True
    while has_more:
        has_more = False
        for namespace, key, row in txn.all_rows(after=start):
            if deleted.has(namespace):
                start = (namespace, _LAST_KEY)
                has_more = True
                yield start, None
                break
            yield (namespace, key), row


class _DeletedNamespaces:
    """Remembers which namespaces are deleted, during one transaction."""

    def __init__(self, txn: ReadTransaction) -> None:
        self._txn = txn
        self._is_deleted: dict[NamespaceId, bool] = {}

    def has(self, namespace: NamespaceId) -> bool:
        """Return whether the namespace is deleted."""
        deleted = self._is_deleted.get(namespace)
        if deleted is None:
            deleted = self._is_deleted[namespace] = is_namespace_deleted(self._txn, namespace)
        return deleted
