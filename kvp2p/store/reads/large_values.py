"""Reads large values from their chunks.

Keeps true
* Readers never get a damaged chunk [I12]. The checksum of its record covers its id and its content.
  The id is a hash of the content, but takes 20 to 100 times as long to compute. So it is checked
  only where a chunk enters the store, and by a scrub.
In and out: rows that readers see and their read transaction in, values out. Damage raises
StoreCorrupt. `core/state/chunk_rows.py` decides which row readers see while chunks are
missing.
"""

from collections.abc import Callable
from io import BytesIO
from typing import NamedTuple

import lmdb

from kvp2p.core.data.row import ChunkList, decode_chunk_list, row_body
from kvp2p.core.errors import RemoteProtocolError, StoreCorrupt
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.read_transaction import StoreReadTransaction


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
    if len(content) != min(rest, chunks.chunk_bytes):
        raise StoreCorrupt(f"the chunk {chunk.hex()} is damaged: it has the wrong length")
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


class ChunkReader(NamedTuple):
    """A read transaction that stays open until `close`, and the number of the commit that it sees.

    Meanwhile it takes a reader slot, and LMDB cannot reuse the pages that later commits free.
    """

    transaction: ReadTransaction
    commit: int
    close: Callable[[], None]

    @classmethod
    def open(cls, store: LmdbStore) -> ChunkReader:
        """Begin a transaction whose plain chunks are memoryviews of the file. Raises StoreError.

        After `close` these show garbage, and no exception is raised.
        """
        try:
            raw = store.begin(views=True)
            try:
                reader = StoreReadTransaction(store.tables(raw), store.decoded)
            except Exception:
                raw.abort()
                raise
        except lmdb.Error as error:
            raise store.translated(error) from error
        return cls(reader, raw.id(), raw.abort)
