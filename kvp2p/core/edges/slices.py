"""Answers the request of an edge for a slice of a chunk, at a member or a relay.

The bytes come from the store or from the cache. If the row or the chunk is still on its way here,
the answer is empty, and the edge asks again. After a refusal, it asks another source.

The id of a chunk alone gives no access, or an edge could read values of other namespaces. It gets
only chunks that a present or an earlier row of its stream lists [E3].

In and out: a read transaction and a request in; an effect out.
"""

from typing import Final

from kvp2p.core.data.row import is_chunked, is_object, listed_chunks, row_version
from kvp2p.core.edges.events import LinkId, ServeFromCache, Transmit
from kvp2p.core.edges.messages import Slice, SliceRequest
from kvp2p.core.edges.publisher.streams import Holding
from kvp2p.core.ids import Version
from kvp2p.core.limits import CHUNK_PART_BYTES, EXPLANATION_CHARS_MAX
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.store_port import ReadTransaction

NOT_CACHED: Final = "its cache does not have the value"


def serve_slice(
    txn: ReadTransaction,
    link: LinkId,
    request: SliceRequest,
    holding: Holding | None = None,
    *,
    is_behind: bool = False,
) -> Transmit | ServeFromCache:
    """Answer a request. An edge passes no `holding`: it may pass on what it holds.

    A member that `is_behind` may have missed that a namespace has returned to the stream.
    """
    namespace = request.row_key[0]
    version = request.version
    is_held = (
        txn.totals(namespace) is not None if holding is None else namespace in holding.namespaces
    )
    if is_held and is_lost(txn, *request.row_key):
        return Transmit((link,), refusal_of(request, "its row is damaged"))
    row = stored = txn.row(*request.row_key) if is_held else None
    if is_held and version is not None and (row is None or row_version(row) != version):
        row = next(txn.replaced_rows(request.row_key, version), None)
    is_large = row and (is_chunked(row) or is_object(row))
    ids = listed_chunks(row).ids if row and is_large else ()
    if row is None or request.chunk not in ids or version not in (None, row_version(row)):
        may_return = is_behind and not is_held
        is_on_its_way = version is not None and (version > txn.position or may_return)
    elif is_chunked(row) and (content := txn.chunk(request.chunk)):
        return Transmit((link,), slice_of(request, content))
    else:
        is_on_its_way = txn.pending(row_version(row)) is not None
        if is_object(row) or (holding is None and not is_on_its_way):
            return ServeFromCache(link, request, row, ids.index(request.chunk))
        if row is stored and not is_on_its_way:  # a salvage has removed the chunk
            return Transmit((link,), refusal_of(request, "its value is damaged"))
    if is_on_its_way:
        return Transmit((link,), slice_of(request, b""))
    replaced_at = row_version(stored) if stored else max(txn.position, txn.uncovered)
    return Transmit((link,), refusal_of(request, "it does not have this version", replaced_at))


def slice_of(request: SliceRequest, content: bytes) -> Slice:
    """Return the answer with a slice of a chunk. Without content, the edge should ask again."""
    data = content[request.offset : request.offset + CHUNK_PART_BYTES]
    return Slice(request.chunk, request.offset, len(content), data, request.request)


def refusal_of(request: SliceRequest, reason: str, replaced_at: Version | None = None) -> Slice:
    """Return the answer after which the edge asks another source."""
    text = "".join(filter(str.isprintable, reason[:EXPLANATION_CHARS_MAX]))
    return Slice(request.chunk, request.offset, 0, b"", request.request, text, replaced_at)
