"""What watches and the history of a key say about a value, as JSON."""

from __future__ import annotations

from kvp2p.core.data.entry import is_chunked, row_expires_at, row_value_at
from kvp2p.http.metadata import ascii_metadata
from kvp2p.store.large_value_reader import chunk_list_of
from kvp2p.store.list_pages import metadata_of


def row_members(row: bytes) -> bytes:
    """Return `size`, `metadata` and `expiration` as members of an object, each after a comma."""
    size = chunk_list_of(row).value_bytes if is_chunked(row) else len(row) - row_value_at(row)
    members = b',"size":%d' % size
    if (metadata := metadata_of(row)) is not None:
        members += b',"metadata":' + ascii_metadata(metadata)
    if expires_at := row_expires_at(row):
        members += b',"expiration":%d' % expires_at
    return members
