"""Fetches the chunks of large values that the store of an edge lacks, or has found damaged.

A delta brings only the row of a large value, which lists the hashes of its chunks. The edge then
pulls these chunks, one at a time. A chunk travels in *slices* of CHUNK_PART_BYTES:

    ask for a slice --> it arrives --> ask for all others --> check the hash --> store the chunk
           |
           '--> the source lacks the chunk --> pause, and go on with the next chunk

`asker.py` and `first_values.py` choose the source. If they have none, any neighbour is asked. The
source need not be trusted, because a chunk is stored only if its hash is in a signed row [E1]. The
slices that have arrived are kept when a link ends, so the next source continues from there.

In and out: the wanted chunks of the store, and `Slice` in; `SliceRequest` and `ChunkBatch` out.
"""

from typing import Final, NamedTuple

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import ChunkId, chunk_id
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.edge.links import Links
from kvp2p.core.edges.edge.shared_state import EdgeLink, EdgeState
from kvp2p.core.edges.edge.store import EdgeResult
from kvp2p.core.edges.edge.transfers.asker import Asker
from kvp2p.core.edges.edge.transfers.first_values import FirstValues
from kvp2p.core.edges.messages import Slice, SliceRequest
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import CHUNK_PART_BYTES
from kvp2p.core.state.batches import ChunkBatch

# Both are guesses.
_RETRY_NS: Final = 100 * MS  # the upstream may be fetching the chunk itself
_LOG_NS: Final = 10_000 * MS  # between two lines about the progress


class _PartialChunk(NamedTuple):
    """The first slices of a chunk, and the names of the nodes that have sent them."""

    chunk: ChunkId | None = None
    content: bytes = b""
    sources: frozenset[str] = frozenset()


class ChunkFetcher:
    """Fetches the missing and the damaged chunks of large values."""

    def __init__(self, state: EdgeState, links: Links) -> None:
        self.state = state
        self._asker = Asker(state, links)
        self._first_values = FirstValues(state)
        self._was_idle = True  # no chunk was wanted after the last event
        self._is_storing = False  # a chunk waits for the disk, so the next one is not asked for
        self._request: SliceRequest | None = None  # for the first missing slice of a chunk
        self._has_asked_all = False  # for the other slices of that chunk
        self._partial = _PartialChunk()
        self._skips = 0  # the first chunks may be gone, because their value was replaced
        self._logged_ns = self._received_bytes = 0  # for the log, since it was last idle

    @property
    def unstored_bytes(self) -> int:
        """What has arrived of the next chunk."""
        return len(self._partial.content)

    def on_disk_full(self) -> None:
        """Stop waiting for the chunk that was being stored."""
        self._is_storing = False

    # --- requests

    def advance(self) -> None:
        state, asker = self.state, self._asker
        if self._was_idle:  # so the patience and the log count from the first wanted chunk
            asker.begin_waiting(state.now_ns)
            self._logged_ns, self._received_bytes = state.now_ns, 0
        damaged = ((row_key, chunk) for chunk, row_key in state.damaged_chunks.items())
        wanted = [*state.store.wanted, *damaged]
        self._was_idle = not wanted
        if not wanted or self._is_storing or not state.due_or_wake(state.paused_until_ns):
            return
        usual = asker.choose_source()
        source = self._first_values.choose_source(usual) or self._choose_any_neighbour()
        if source is not None and asker.due_or_wake(source):
            self._request, self._has_asked_all = self._next_request(wanted), False
            asker.ask(source, self._request)

    def _next_request(self, wanted: list[tuple[RowKey, ChunkId]]) -> SliceRequest:
        """Return the request for the next chunk. A partly received chunk comes first."""
        order = sorted(wanted, key=lambda listed: listed[1] != self._partial.chunk)
        row_key, chunk = order[self._skips % len(order)]
        return SliceRequest(row_key, chunk, len(self._arrived_of(chunk).content))

    def _arrived_of(self, chunk: ChunkId) -> _PartialChunk:
        return self._partial if chunk == self._partial.chunk else _PartialChunk(chunk)

    def _choose_any_neighbour(self) -> EdgeLink | None:
        """A site that is cut off has no upstream. But a neighbour may have the chunk."""
        asked, neighbours = self._asker.asked, self.state.open_links(to_members=False)
        if asked is not None and asked in neighbours and not self._asker.due_or_wake(asked):
            return asked
        return min(neighbours, key=lambda _: self.state.random.random(), default=None)

    # --- answers

    def on_slice(self, link: EdgeLink, piece: Slice) -> None:
        request = self._request
        if request is None or link is not self._asker.asked or not self._is_next(piece, request):
            link.allowance.spend(10, self.state.now_ns)
            return
        if not piece.data:
            self._on_lacking(link, piece.chunk)
            return
        self._skips = 0
        _, content, sources = self._arrived_of(piece.chunk)
        content += piece.data
        self._partial = _PartialChunk(piece.chunk, content, sources | {link.name})
        if len(content) >= piece.total_bytes or len(piece.data) != CHUNK_PART_BYTES:
            self._on_last_slice(link, piece.chunk)
        elif not self._has_asked_all:  # otherwise the line would be idle after each slice
            self._has_asked_all = True
            for offset in range(len(content), piece.total_bytes, CHUNK_PART_BYTES):
                self._asker.ask(link, SliceRequest(request.row_key, request.chunk, offset))

    def _is_next(self, piece: Slice, request: SliceRequest) -> bool:
        """Return whether a slice continues the requested chunk."""
        arrived_bytes = len(self._arrived_of(request.chunk).content)
        return piece.chunk == request.chunk and piece.offset == arrived_bytes

    def _on_lacking(self, link: EdgeLink, chunk: ChunkId) -> None:
        self._asker.on_answered()
        tries_another_source = self._first_values.on_lacking(link)
        if tries_another_source:
            return
        self._skips += 1
        if link.is_member:
            self.state.damaged_chunks.pop(chunk, None)  # its value was replaced
        self._asker.pause(_RETRY_NS)

    def _on_last_slice(self, link: EdgeLink, chunk: ChunkId) -> None:
        self._asker.on_answered()
        arrived, self._partial = self._partial, _PartialChunk()
        if chunk_id(arrived.content) == chunk:
            self._asker.on_progress(link)
            self._first_values.on_chunk(link)
            self._store(chunk, arrived.content)
        elif len(arrived.sources) == 1:  # otherwise the next attempt reveals who has lied
            raise RemoteProtocolError("a chunk does not match its hash")

    def _store(self, chunk: ChunkId, content: bytes) -> None:
        state = self.state
        self._is_storing = True

        def on_stored(_: EdgeResult) -> None:
            self._is_storing = False
            state.damaged_chunks.pop(chunk, None)
            self._received_bytes += len(content)
            if state.now_ns >= self._logged_ns + _LOG_NS:
                self._logged_ns = state.now_ns
                missing = state.store.fetching.values
                state.notice("large_values_progress", bytes=self._received_bytes, missing=missing)

        state.persist(ChunkBatch(contents=((chunk, content),)), on_stored, len(content))
