"""Rows of large values: reference counts of chunks, pending rows, and what readers see instead.

Decides: how long a chunk is kept, when a pending row becomes visible, and which row readers see
instead.
Keeps true
* I3: while chunks of a row are missing, the row is pending. The vector and the state hash count it
  at once, but readers see the row that it replaced. The pending row records which versions it
  hides: its own, and earlier ones of the same key that readers have never seen.
* I4: reference counts change in the transaction that changes the rows. A chunk is kept while a
  stored row or a shown row lists it, or a write in progress has staged it.
* I9: a result lists a limited number of pending rows and missing chunks. The rest is listed when
  the listed chunks have arrived.
In and out: changed rows, covered positions and contents of chunks in; missing chunks out.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

from kvp2p.core.data.entry import (
    ChunkId,
    Kind,
    chunk_id,
    decode_row,
    is_chunked,
    is_tombstone,
    row_chunks,
    row_version,
)
from kvp2p.core.data.messages import RowKey
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.transaction.store_port import (
    ChunkState,
    HiddenRange,
    PendingRow,
    ReadTransaction,
    WriteTransaction,
)
from kvp2p.ids import Issuer, NamespaceId, Stamp, Version, make_version, version_issuer
from kvp2p.limits import (
    MISSING_CHUNK_ROWS_MAX,
    MISSING_CHUNKS_FIRST_MAX,
    MISSING_CHUNKS_MAX,
    PENDING_VERSIONS_MAX,
)

_UNKNOWN = ChunkState(0, is_stored=False)


class PendingSummary(NamedTuple):
    """The first pending rows, by version, and some of the chunks that they lack.

    `wanted` has the chunks to pull. It is never empty while there are pending rows. `hidden` has
    the versions that these rows hide from readers. With `is_from_snapshot`, the rows may also hide
    any version up to the log start. With `has_more`, the store has more pending rows, which may
    hide any version.
    """

    versions: tuple[Version, ...] = ()
    has_more: bool = False
    wanted: tuple[ChunkId, ...] = ()
    hidden: tuple[HiddenRange, ...] = ()
    is_from_snapshot: bool = False


NOTHING_PENDING = PendingSummary()


def pending_of(txn: ReadTransaction) -> PendingSummary:
    """Return the first pending rows, and which chunks to pull.

    The list has all missing chunks of the first rows, up to MISSING_CHUNKS_FIRST_MAX, so that these
    rows are finished first. Each of the other rows adds only one chunk. So they make progress even
    if no node has the chunks of the first rows any more.
    """
    versions: list[Version] = []
    wanted: dict[ChunkId, None] = {}
    hidden: list[HiddenRange] = []
    is_from_snapshot = has_more = False
    for pending in txn.pending_rows():
        if len(versions) == PENDING_VERSIONS_MAX:
            has_more = True
            break
        versions.append(pending.version)
        hidden += pending.hidden
        is_from_snapshot = is_from_snapshot or pending.is_from_snapshot
        if len(wanted) < MISSING_CHUNKS_MAX and len(versions) <= MISSING_CHUNK_ROWS_MAX:
            row = txn.row(pending.namespace, pending.key)
            assert row is not None, "a pending row is stored"
            missing = (chunk for chunk in row_chunks(row) if not _state(txn, chunk).is_stored)
            wanted.update(
                dict.fromkeys(islice(missing, max(1, MISSING_CHUNKS_FIRST_MAX - len(wanted))))
            )
    return PendingSummary(tuple(versions), has_more, tuple(wanted), tuple(hidden), is_from_snapshot)


def pending_with(txn: ReadTransaction, chunk: ChunkId) -> PendingRow | None:
    """Return the first pending row that lists a chunk, or None."""
    for pending in islice(txn.pending_rows(), MISSING_CHUNK_ROWS_MAX):
        row = txn.row(pending.namespace, pending.key)
        if row is not None and chunk in row_chunks(row):
            return pending
    return None


def previous_value(pending: PendingRow) -> Put | Delete:
    """Return the write that stores what readers see at the key of a pending row."""
    namespace, key = pending.namespace, pending.key
    if not pending.shown or is_tombstone(pending.shown):
        return Delete(namespace, key)
    entry = decode_row(namespace, key, pending.shown)
    return Put(
        namespace,
        key,
        entry.value,
        entry.metadata,
        entry.expires_at,
        is_chunked=entry.kind == Kind.CHUNKED,
    )


def shown_row(txn: ReadTransaction, namespace: NamespaceId, key: bytes) -> bytes | None:
    """Return the row that readers see at a key: the previous one while the stored row is pending.

    The returned row may be a tombstone, or may have expired. None means that readers see no row.
    """
    row = txn.row(namespace, key)
    return None if row is None else shown_of(txn, row)


def shown_of(txn: ReadTransaction, row: bytes) -> bytes | None:
    """Return the row that readers see when `row` is stored: `row` itself, unless it is pending.

    While it is pending, they see the row that it has replaced, or None if the key did not exist
    before. `row` may be only the head of the stored row.
    """
    pending = txn.pending(row_version(row)) if is_chunked(row) else None
    return row if pending is None else pending.shown or None


class ChunkRows:
    """Updates reference counts and pending rows during one batch."""

    __slots__ = ("_txn", "is_changed")

    def __init__(self, txn: WriteTransaction) -> None:
        self._txn = txn
        self.is_changed = False

    # --- rows

    def replace(
        self, namespace: NamespaceId, key: bytes, old_row: bytes | None, row: bytes
    ) -> None:
        """Update reference counts and pending rows after `row` has replaced `old_row`.

        Call this if one of the rows is in chunks.
        """
        self.is_changed = True
        # Add the new references before removing the old ones: both rows may list the same chunk.
        has_all_chunks = self._add_references(row)
        shown, hidden, is_from_snapshot = self._detach(old_row)
        if has_all_chunks:
            self._drop_references(shown)
            return
        version = row_version(row)
        hidden = _including(hidden, version)
        self._txn.put_pending(PendingRow(version, namespace, key, shown, hidden, is_from_snapshot))

    def show_if_newer(self, stored: bytes, row: bytes) -> None:
        """Let readers see a row that has lost against `stored`, as long as `stored` is pending.

        So the order in which rows are joined does not hide a part of an atomic write.
        """
        pending = self._txn.pending(row_version(stored))
        if pending is None or is_chunked(row) or row_version(row) >= pending.version:
            return
        if not pending.shown or row_version(pending.shown) < row_version(row):
            self.is_changed = True
            self._drop_references(pending.shown)
            self._txn.put_pending(replace(pending, shown=row))

    def cover(self, term: int, issuer: Issuer, positions: Iterable[tuple[Stamp, RowKey]]) -> None:
        """Record that the vector covers these positions now.

        While the row of a key is pending, it hides the positions of this key from readers.
        """
        if next(self._txn.pending_rows(), None) is None:
            return  # the usual case: no row is pending
        for stamp, (namespace, key) in positions:
            pending = self._pending_at(namespace, key)
            if pending is not None:
                hidden = _including(pending.hidden, make_version(term, stamp, issuer))
                if hidden is not pending.hidden:
                    self._txn.put_pending(replace(pending, hidden=hidden))
                    self.is_changed = True

    def mark_from_snapshot(self, namespace: NamespaceId, key: bytes, row: bytes) -> None:
        """Record that a snapshot has brought or confirmed a row.

        A row of a snapshot comes without its positions in the log. So if the row is pending, it may
        hide any position up to the log start.
        """
        pending = self._pending_at(namespace, key) if is_chunked(row) else None
        if pending is not None and not pending.is_from_snapshot:
            self._txn.put_pending(replace(pending, is_from_snapshot=True))
            self.is_changed = True

    def _pending_at(self, namespace: NamespaceId, key: bytes) -> PendingRow | None:
        row = self._txn.row(namespace, key)
        return self._txn.pending(row_version(row)) if row is not None and is_chunked(row) else None

    def remove(self, row: bytes) -> None:
        """Update reference counts and pending rows after a row was removed."""
        if is_chunked(row):
            self.is_changed = True
            self._drop_references(self._detach(row)[0])

    def _detach(self, row: bytes | None) -> tuple[bytes, tuple[HiddenRange, ...], bool]:
        """End the pending state of `row`. Return (shown, hidden, is_from_snapshot).

        `shown` is the row that readers saw at this key, or empty if they saw none. Its references
        to chunks are kept. `hidden` and `is_from_snapshot` are the fields of the pending row.
        """
        if row is None:
            return b"", (), False
        pending = self._txn.pending(row_version(row)) if is_chunked(row) else None
        if pending is None:
            return row, (), False
        self._txn.delete_pending(pending.version)
        self._drop_references(row)
        return pending.shown, pending.hidden, pending.is_from_snapshot

    def _add_references(self, row: bytes) -> bool:
        has_all_chunks = True
        for chunk in row_chunks(row):
            state = _state(self._txn, chunk)
            self._txn.set_chunk_state(chunk, ChunkState(state.references + 1, state.is_stored))
            has_all_chunks = has_all_chunks and state.is_stored
        return has_all_chunks

    def _drop_references(self, row: bytes) -> None:
        for chunk in row_chunks(row) if row else ():
            state = _state(self._txn, chunk)
            assert state.references > 0, "a stored row refers to the chunk"
            self._set_state(chunk, ChunkState(state.references - 1, state.is_stored))

    def _set_state(self, chunk: ChunkId, state: ChunkState) -> None:
        is_kept = state.references > 0 or self._txn.is_staged(chunk)
        self._txn.set_chunk_state(chunk, state if is_kept else None)

    # --- chunks

    def stage(self, chunks: Iterable[ChunkId]) -> None:
        """Stage chunks for a write in progress. Their contents may still be missing."""
        for chunk in chunks:
            self._txn.set_staged(chunk, staged=True)

    def release(self, chunks: Iterable[ChunkId]) -> None:
        """Release staged chunks. Remove the contents of those that no row lists."""
        for chunk in chunks:
            self._txn.set_staged(chunk, staged=False)
            self._set_state(chunk, _state(self._txn, chunk))

    def store(self, contents: Iterable[tuple[ChunkId, bytes]]) -> tuple[ChunkId, ...]:
        """Store the contents of needed chunks. Return the ids that do not match their contents."""
        refused: list[ChunkId] = []
        for chunk, content in contents:
            state = _state(self._txn, chunk)
            if chunk_id(content) != chunk:
                refused.append(chunk)
            # ignore a chunk that is already stored or no longer needed
            elif not state.is_stored and (state.references or self._txn.is_staged(chunk)):
                self._txn.put_chunk(chunk, content)
                self._txn.set_chunk_state(chunk, ChunkState(state.references, is_stored=True))
                self.is_changed = True
        return tuple(refused)

    def missing(self, chunks: Iterable[ChunkId]) -> tuple[ChunkId, ...]:
        """Return the chunks whose contents are not stored."""
        return tuple(chunk for chunk in chunks if not _state(self._txn, chunk).is_stored)

    def show_rows_with_all_chunks(self) -> None:
        """Make the pending rows visible that have all their chunks now.

        This runs at the end of each batch that changed rows or chunks of large values. It checks
        only the first pending rows, because only their chunks are pulled [I9]. When some of these
        rows have become visible, others move up, and are checked too. Some of them may already have
        all their chunks, and nothing would check them later.
        """
        txn = self._txn
        is_done = not self.is_changed
        while not is_done:
            is_done = True
            for pending in list(islice(txn.pending_rows(), MISSING_CHUNK_ROWS_MAX)):
                row = txn.row(pending.namespace, pending.key)
                assert row is not None, "a pending row is stored"
                if all(_state(txn, chunk).is_stored for chunk in row_chunks(row)):
                    txn.delete_pending(pending.version)
                    self._drop_references(pending.shown)
                    is_done = False


def _including(hidden: tuple[HiddenRange, ...], version: Version) -> tuple[HiddenRange, ...]:
    """Return the ranges, extended to include a version. Each issuer has at most one range."""
    for index, one in enumerate(hidden):
        if version_issuer(one.first) == version_issuer(version):
            if one.first <= version <= one.last:
                return hidden
            wider = HiddenRange(min(one.first, version), max(one.last, version))
            return (*hidden[:index], wider, *hidden[index + 1 :])
    return (*hidden, HiddenRange(version, version))


def _state(txn: ReadTransaction, chunk: ChunkId) -> ChunkState:
    return txn.chunk_state(chunk) or _UNKNOWN
