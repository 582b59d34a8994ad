"""Damages the chunks of large values."""

from kvp2p.core.data.row import ChunkId
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import CHUNKS, CONTENT_MARK


def flip_bit_of_chunk(store: LmdbStore, chunk: ChunkId) -> None:
    """Change a bit of a chunk's content, as a failing disk would."""
    key = chunk + CONTENT_MARK
    with store.environment.handle.begin(store.environment.tables[CHUNKS], write=True) as raw:
        stored = raw.get(key, b"")
        raw.put(key, bytes([stored[0] ^ 1]) + stored[1:])
