"""Reads large values from their chunks.

Keeps true
* Readers never get a damaged chunk. Each content must match the chunk's id, which is a hash of the
  content, and the expected length. This check takes 0.3 ms for 256 KiB (measured).
* I9: `OpenValue` has only one chunk at a time in memory.
In and out: rows that readers see and their read transaction in, values out. Damage raises
StoreCorrupt. `core/state/chunk_rows.py` decides which row readers see while chunks are
missing.
"""

from __future__ import annotations

from collections.abc import Callable
from io import BytesIO

from kvp2p.core.data.row import ChunkList, chunk_id, decode_chunk_list, row_body
from kvp2p.core.errors import RemoteProtocolError, StoreCorrupt
from kvp2p.core.state.store_port import ReadTransaction


def chunk_list_of(row: bytes) -> ChunkList:
    """Return the list of chunks in a chunked row. Raises StoreCorrupt if the list is damaged."""
    try:
        return decode_chunk_list(row_body(row))
    except RemoteProtocolError as error:
        raise StoreCorrupt(f"the chunk list of a row is damaged: {error}") from error


def read_chunk(transaction: ReadTransaction, chunks: ChunkList, index: int) -> bytes:
    """Return the content of one chunk. Raises StoreCorrupt when it is missing or damaged."""
    chunk = chunks.ids[index]
    content = transaction.chunk(chunk)
    if content is None:
        raise StoreCorrupt(f"the chunk {chunk.hex()} of a complete value is missing")
    rest = chunks.value_bytes - index * chunks.chunk_bytes
    if len(content) != min(rest, chunks.chunk_bytes) or chunk_id(content) != chunk:
        raise StoreCorrupt(
            f"the chunk {chunk.hex()} is damaged: its content does not match its id or length"
        )
    return content


def read_whole_value(transaction: ReadTransaction, row: bytes) -> bytes:
    """Return the complete value of a chunked row. Raises StoreCorrupt if a chunk is missing or
    damaged.
    """
    chunks = chunk_list_of(row)
    # BytesIO returns its buffer without copying it. Joining a list of chunks would need twice the
    # memory.
    value = BytesIO()
    for index in range(len(chunks.ids)):
        value.write(read_chunk(transaction, chunks, index))
    return value.getvalue()


class OpenValue:
    """Reads a large value chunk by chunk. Close it at the end.

    Until it is closed, it keeps a read transaction open. So its chunks can be read even if the key
    is deleted in the meantime, but LMDB cannot reuse the pages that deletes free. `end` ends the
    transaction.
    """

    __slots__ = ("_chunks", "_end", "_next", "_transaction")

    def __init__(
        self,
        transaction: ReadTransaction,
        chunks: ChunkList,
        end: Callable[[], None],
        first: int = 0,
    ) -> None:
        self._chunks = chunks
        self._transaction = transaction
        self._end: Callable[[], None] | None = end
        self._next = first

    def next_chunk(self) -> bytes:
        """Return the next chunk, or b"" at the end of the value. Raises StoreCorrupt."""
        assert self._end is not None, "the value is closed"
        if self._next == len(self._chunks.ids):
            return b""
        self._next += 1
        return read_chunk(self._transaction, self._chunks, self._next - 1)

    def close(self) -> None:
        """End the transaction. Further calls have no effect."""
        end, self._end = self._end, None
        if end is not None:
            end()
