"""Checks the chunks of large values, as a part of `consistency_check.py`.

What each entry must satisfy:

* A chunked row, whose value is in chunks, refers only to chunks that are in the table `chunks`. The
  row is pending if the content of one of them is not stored.
* An entry of the table `pending` belongs to a stored row, which has the same version and refers to
  chunks. The row that readers see until all chunks have arrived has a valid checksum.
* The chunks of a row of the tail are staged and stored. The tail does not count as a reference.
* A row of the journal counts as a reference to its chunks. Their contents may be missing.
* The content of a chunk matches the chunk's id. The chunk's state says correctly whether the
  content is stored. A row refers to the chunk, or the chunk is staged.

The check also counts the references that all rows have to each chunk. It compares this count with
the stored count only if the whole check is one transaction. Otherwise a write could have changed
the counts in between.
"""

from __future__ import annotations

from typing import Protocol

from kvp2p.core.data.entry import (
    ROW_HEAD_BYTES,
    ChunkId,
    check_row,
    chunk_id,
    is_chunked,
    row_chunks,
    row_version,
)
from kvp2p.errors import RemoteProtocolError
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.table_layout import CONTENT_MARK, decode_chunk_state, decode_pending


class ReportDamage(Protocol):
    """Report damage. `full_key` is namespace ‖ key of the damaged row, or None if the row is
    unknown.
    """

    def __call__(self, what: str, full_key: bytes | None, message: str) -> None: ...


class ChunkCheck:
    """The check of chunks and pending rows."""

    def __init__(self, report: ReportDamage) -> None:
        self._report = report
        # For each chunk: the first row that refers to it, and the number of all references.
        self._references: dict[ChunkId, tuple[bytes, int]] = {}

    def check_row_chunks(self, reader: StoreReadTransaction, full_key: bytes, row: bytes) -> None:
        """Check the chunks that a row refers to. The caller has already checked the row's
        checksum.
        """
        has_all_chunks = self.check_references(reader, full_key, row)
        if not has_all_chunks and reader.pending(row_version(row)) is None:
            self._report(
                "chunk_missing",
                full_key,
                "a chunk of the value is missing, and the row is not pending",
            )

    def check_references(self, reader: StoreReadTransaction, full_key: bytes, row: bytes) -> bool:
        """Count and check the references of a row. Return whether all its chunks are stored."""
        has_all_chunks = True
        for chunk in row_chunks(row):
            self._count_reference(chunk, full_key)
            state = reader.chunk_state(chunk)
            if state is None or not state.references:
                self._report(
                    "chunk_unknown",
                    full_key,
                    f"the row refers to the unknown chunk {chunk.hex()}",
                )
            has_all_chunks = has_all_chunks and state is not None and state.is_stored
        return has_all_chunks

    def check_tail_row(self, reader: StoreReadTransaction, full_key: bytes, row: bytes) -> None:
        """Check that the store keeps the chunks of a row of the tail."""
        for chunk in row_chunks(row):
            state = reader.chunk_state(chunk)
            if state is None or not state.is_stored or not reader.is_staged(chunk):
                message = f"the chunk {chunk.hex()} of a row of the tail is missing or not staged"
                self._report("tail_chunk", full_key, message)

    def check_pending(self, reader: StoreReadTransaction, entry_key: bytes, raw: bytes) -> None:
        """Check an entry of the table `pending`."""
        pending = decode_pending(entry_key, raw)
        full_key = pending.namespace + pending.key
        row = reader.row(pending.namespace, pending.key)
        if (
            row is None
            or len(row) < ROW_HEAD_BYTES
            or not is_chunked(row)
            or row_version(row) != entry_key
        ):
            self._report(
                "pending_stale",
                full_key,
                f"the pending row of version {entry_key.hex()} is not stored",
            )
        if pending.shown:
            self._check_shown(full_key, pending.key, pending.shown)

    def _check_shown(self, full_key: bytes, key: bytes, shown: bytes) -> None:
        try:
            check_row(key, shown)
        except RemoteProtocolError as error:
            self._report(
                "row", full_key, f"the row that readers see until all chunks arrive: {error}"
            )
            return
        for chunk in row_chunks(shown):
            self._count_reference(chunk, full_key)

    def _count_reference(self, chunk: ChunkId, full_key: bytes) -> None:
        first, count = self._references.get(chunk, (full_key, 0))
        self._references[chunk] = (first, count + 1)

    def check_chunk(
        self,
        reader: StoreReadTransaction,
        entry_key: bytes,
        raw: bytes,
        *,
        is_one_transaction: bool,
    ) -> None:
        """Check an entry of the table `chunks`: the content or the state of a chunk."""
        chunk = ChunkId(entry_key[:-1])
        if entry_key[-1:] == CONTENT_MARK:
            self._check_content(reader, chunk, raw)
        else:
            self._check_state(reader, chunk, raw, is_one_transaction=is_one_transaction)

    def _check_content(self, reader: StoreReadTransaction, chunk: ChunkId, content: bytes) -> None:
        if chunk_id(content) != chunk:
            self._report(
                "chunk", self._first_row_of(chunk), f"the chunk {chunk.hex()} does not match its id"
            )
        state = reader.chunk_state(chunk)
        if state is None or not state.is_stored:
            self._report(
                "chunk_state",
                self._first_row_of(chunk),
                f"the chunk {chunk.hex()} is stored, but its state says that it is missing",
            )

    def _check_state(
        self, reader: StoreReadTransaction, chunk: ChunkId, raw: bytes, *, is_one_transaction: bool
    ) -> None:
        state = decode_chunk_state(raw)
        if state.is_stored and reader.chunk(chunk) is None:
            self._report(
                "chunk_state",
                self._first_row_of(chunk),
                f"the chunk {chunk.hex()} is missing, but its state says that it is stored",
            )
        if not state.references and not reader.is_staged(chunk):
            self._report("chunk_unused", None, f"nothing refers to the chunk {chunk.hex()}")
        _, counted = self._references.get(chunk, (b"", 0))
        if is_one_transaction and counted != state.references:
            message = (
                f"the chunk {chunk.hex()} has a reference count of {state.references}, but "
                f"{counted} rows refer to it"
            )
            self._report("chunk_references", self._first_row_of(chunk), message)

    def _first_row_of(self, chunk: ChunkId) -> bytes | None:
        first, _ = self._references.get(chunk, (None, 0))
        return first
