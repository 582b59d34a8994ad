"""Stores large values: counts the references to chunks, and hides rows whose chunks are missing.

The row of a large value only lists the hashes of its *chunks*, which are stored by content. Rows
may share chunks, so these are freed by reference counting. A chunk is kept while a stored row, a
row that readers still see, the journal or the history lists it, or a write has staged it. The
counts change in the transaction that changes the rows, so a crash cannot make them wrong [I4].

A row may arrive before its chunks, and is then *pending*. The position and the state hash count it
at once, so a large value does not stop the log. But readers see the row that it has replaced, until
the last chunk is stored [I3]. In a namespace that an edge only caches, no row is pending.

The result of a batch lists a limited number of pending rows and missing chunks, which the machine
then pulls. The rest is listed when these have arrived [I9].
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final, NamedTuple

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Delete, Operation, Put
from kvp2p.core.data.row import ChunkId, chunk_id, is_chunked, row_chunks, row_version
from kvp2p.core.ids import VERSION_ZERO, NamespaceId, Version
from kvp2p.core.limits import MISSING_CHUNKS_FIRST_MAX, MISSING_CHUNKS_MAX, PENDING_VERSIONS_MAX
from kvp2p.core.state.store_port import ChunkState, PendingRow, ReadTransaction, WriteTransaction

# Pending rows that are checked each time chunks arrive: 4.5 µs each, measured.
MISSING_CHUNK_ROWS_MAX: Final = 128

_UNKNOWN = ChunkState(0, is_stored=False)


class PendingSummary(NamedTuple):
    """The first pending rows, and some of the chunks that they lack.

    `since` has the key of each row, and the position after which readers may miss its writes.
    `wanted` has the chunks to pull. It is never empty while there are pending rows. With
    `has_more`, the store has more pending rows, which may hide any write.
    """

    since: tuple[tuple[RowKey, Version], ...] = ()
    wanted: tuple[ChunkId, ...] = ()
    has_more: bool = False

    def visible(self, position: Version) -> Version:
        """Return the position up to which readers of a store at `position` see all writes."""
        if not self.since:
            return position
        return VERSION_ZERO if self.has_more else min(position, *(at for _, at in self.since))

    def hides(self, version: Version, operations: Sequence[Operation]) -> bool:
        """Return whether readers may miss a write, because one of its keys is pending."""
        hidden = {key for key, since in self.since if since < version}
        return self.has_more or any(
            isinstance(operation, Put | Delete) and operation.row_key in hidden
            for operation in operations
        )


def pending_of(txn: ReadTransaction) -> PendingSummary:
    """Return the first pending rows, and which chunks to pull.

    The list has all missing chunks of the first rows, up to MISSING_CHUNKS_FIRST_MAX, so that these
    rows are finished first. Each of the other rows adds only one chunk. So they make progress even
    if no node has the chunks of the first rows any more.
    """
    since: list[tuple[RowKey, Version]] = []
    wanted: dict[ChunkId, None] = {}
    has_more = False
    for pending in txn.pending_rows():
        if len(since) == PENDING_VERSIONS_MAX:
            has_more = True
            break
        since.append(((pending.namespace, pending.key), pending.since))
        if len(wanted) < MISSING_CHUNKS_MAX and len(since) <= MISSING_CHUNK_ROWS_MAX:
            missing = _missing_chunks(txn, pending)
            wanted.update(
                dict.fromkeys(islice(missing, max(1, MISSING_CHUNKS_FIRST_MAX - len(wanted))))
            )
    return PendingSummary(tuple(since), tuple(wanted), has_more)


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


def may_lack_chunks(txn: ReadTransaction, namespace: NamespaceId, row: bytes) -> bool:
    """Return whether a stored row is pending, or an edge reads its value through the cache."""
    return txn.pending(row_version(row)) is not None or txn.edge_progress.caching.covers(namespace)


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
        has_all_chunks = self.add_references(row)
        shown, since = self._detach(old_row)
        if has_all_chunks or namespace in self._txn.edge_progress.caching.namespaces:
            self.drop_references(shown)
        else:
            self._txn.put_pending(PendingRow(row_version(row), namespace, key, shown, since))

    def show_if_newer(self, stored: bytes, row: bytes) -> None:
        """Show readers a row that is older than `stored`, while `stored` is pending.

        So the order in which rows are joined does not hide a part of an atomic write.
        """
        pending = self._txn.pending(row_version(stored))
        if pending is None or is_chunked(row) or row_version(row) >= pending.version:
            return
        if not pending.shown or row_version(pending.shown) < row_version(row):
            self.is_changed = True
            self.drop_references(pending.shown)
            self._txn.put_pending(replace(pending, shown=row))

    def remove(self, row: bytes) -> None:
        """Update reference counts and pending rows after a row was removed."""
        if is_chunked(row):
            self.is_changed = True
            self.drop_references(self._detach(row)[0])

    def drop_contents(self, row: bytes) -> None:
        """Show a stored row, and drop the contents of the chunks that nothing else lists."""
        txn = self._txn
        if (pending := txn.pending(row_version(row)) if is_chunked(row) else None) is not None:
            self.is_changed = True
            txn.delete_pending(pending.version)
            self.drop_references(pending.shown)
        for chunk in row_chunks(row):
            if _state(txn, chunk) == ChunkState(1, is_stored=True):
                txn.set_chunk_state(chunk, None)
                txn.set_chunk_state(chunk, ChunkState(1, is_stored=False))

    def _detach(self, row: bytes | None) -> tuple[bytes, Version]:
        """End the pending state of `row`. Return `shown` and `since` for the row that follows it.

        `shown` is the row that readers saw at this key, or empty if they saw none. Its references
        to chunks are kept.
        """
        pending = self._txn.pending(row_version(row)) if row and is_chunked(row) else None
        if row is None or pending is None:
            return row or b"", self._txn.position
        self._txn.delete_pending(pending.version)
        self.drop_references(row)
        return pending.shown, pending.since

    def add_references(self, row: bytes) -> bool:
        """Keep the chunks that a row lists. Return whether all of them are stored."""
        has_all_chunks = True
        for chunk in row_chunks(row):
            state = _state(self._txn, chunk)
            self._txn.set_chunk_state(chunk, ChunkState(state.references + 1, state.is_stored))
            has_all_chunks = has_all_chunks and state.is_stored
        return has_all_chunks

    def drop_references(self, row: bytes) -> None:
        """Undo `add_references`. An empty `row` lists no chunks."""
        for chunk in row_chunks(row) if row else ():
            state = _state(self._txn, chunk)
            # A damaged row may list chunks that nothing has counted.
            self._set_state(chunk, ChunkState(max(0, state.references - 1), state.is_stored))

    def replace_damaged(self, old: bytes | None, row: bytes | None) -> None:
        """Update the references after a repair has replaced `old`. None is no row.

        The chunks of `row` are usually counted already. `row` is not pending, because readers must
        not take its key for absent. They get an error until its chunks are here.
        """
        kept = row_chunks(row) if row else ()
        if old and is_chunked(old) and self._txn.pending(row_version(old)):
            self.add_references(row or b"\0")  # in place of those that `remove` drops
            self.remove(old)
        elif old:
            for chunk in [chunk for chunk in row_chunks(old) if chunk not in kept]:
                state = _state(self._txn, chunk)
                self._set_state(chunk, ChunkState(max(0, state.references - 1), state.is_stored))
        self._keep(kept)

    def _keep(self, chunks: Iterable[ChunkId]) -> None:
        for chunk in chunks:
            if not (state := _state(self._txn, chunk)).references:
                self._txn.set_chunk_state(chunk, ChunkState(1, state.is_stored))

    def verify(self, namespace: NamespaceId, row: bytes) -> tuple[list[ChunkId], int]:
        """Return the chunks of a stored row that are damaged or lost, and the bytes read."""
        chunks = row_chunks(row)
        damaged = []
        bytes_read = 0
        self._keep(chunks)
        for chunk in chunks:
            content = self._txn.chunk(chunk)
            is_stored = _state(self._txn, chunk).is_stored
            bytes_read += len(content or b"")
            is_left_out = not is_stored and may_lack_chunks(self._txn, namespace, row)
            if not is_left_out and not (is_stored and content and chunk_id(content) == chunk):
                damaged.append(chunk)
        return damaged, bytes_read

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
            # ignore a chunk that is no longer needed, or is stored and not damaged
            elif (state.references or self._txn.is_staged(chunk)) and (
                not state.is_stored or self._txn.chunk(chunk) != content
            ):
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
        only the first pending rows, because only their chunks are pulled. When some of these
        rows have become visible, others move up, and are checked too. Some of them may already have
        all their chunks, and nothing would check them later.
        """
        txn = self._txn
        is_done = not self.is_changed
        while not is_done:
            is_done = True
            for pending in list(islice(txn.pending_rows(), MISSING_CHUNK_ROWS_MAX)):
                if next(_missing_chunks(txn, pending), None) is None:
                    txn.delete_pending(pending.version)
                    self.drop_references(pending.shown)
                    is_done = False


def _missing_chunks(txn: ReadTransaction, pending: PendingRow) -> Iterator[ChunkId]:
    row = txn.row(pending.namespace, pending.key)  # it is missing only in a damaged store
    return (chunk for chunk in row_chunks(row or b"\0") if not _state(txn, chunk).is_stored)


def _state(txn: ReadTransaction, chunk: ChunkId) -> ChunkState:
    return txn.chunk_state(chunk) or _UNKNOWN
