"""Answers the Pull, SnapshotRequest or ChunkPull of a peer, from one read transaction.

The tail is never read here, so everything that is sent is committed [I5]. Each message has at most
ENTRY_BYTES_MAX, plus one row and its chunk.
"""

from collections.abc import Iterator

from kvp2p.core.data.messages import (
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    Message,
    Pull,
    SnapshotRequest,
)
from kvp2p.core.state.serving.pulls import serve_pull
from kvp2p.core.state.serving.snapshots import serve_snapshot
from kvp2p.core.state.store_port import ReadTransaction


def serve(txn: ReadTransaction, request: Pull | SnapshotRequest | ChunkPull) -> Iterator[Message]:
    """Yield the answer to a request: entries and one PullEnd, one SnapshotPart, or the parts of a
    chunk.

    A SnapshotRequest that cannot be served gets no answer. After a timeout, the peer asks another
    node.
    """
    if isinstance(request, Pull):
        yield from serve_pull(txn, request)
    elif isinstance(request, SnapshotRequest):
        yield from serve_snapshot(txn, request)
    else:
        yield from _serve_chunk(txn, request)


def _serve_chunk(txn: ReadTransaction, pull: ChunkPull) -> Iterator[Message]:
    content = txn.chunk(pull.chunk)
    if content is None or pull.offset >= len(content):
        yield ChunkMissing(pull.chunk)
        return
    for offset in range(pull.offset, len(content), pull.part_bytes):
        yield ChunkPart(
            pull.chunk, offset, len(content), content[offset : offset + pull.part_bytes]
        )
