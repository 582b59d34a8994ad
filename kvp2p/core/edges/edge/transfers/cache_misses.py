"""Fetches the values that the cache of an edge misses, while readers wait for them.

The caches of a site form a hierarchy along its broadcast tree. An edge tries these sources:

1. Its upstream, which fetches the value itself if necessary. So a value crosses the uplink of a
   site only once.
2. Its other neighbours, which answer only from what they have. So requests form no cycle.
3. A member.

A *miss* is one wanted value. An *attempt* asks one link for its remaining chunks, in smaller
*slices*. The attempts on a link share a *window*, which limits the slices in flight to what the
link carries in about a second. So another miss soon gets its turn [I9].

                    .------ a refusal, a timeout, or the end of the link ------.
                    v                                                          |
    FetchValue --> no attempt ------------ a source is left ------------> an attempt
                    |                                                          |
                    | none is left                                             | the last chunk
                    v                                                          v
                  failed                                                     done

Keeps true
* A source may lie, so a chunk is passed on only if its hash is in the signed row. All its slices
  come from one link, so a wrong hash identifies the liar [B6].
* A fetch fails only if no source is left [B7]. If a member no longer has the row, the failure waits
  until the readers of this edge see the newer one.

In and out: `FetchValue` in; `Fetched` out. The host limits the number of fetches and their time.
"""

from collections import Counter, deque
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final, NamedTuple

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import ChunkList, chunk_id, listed_chunks, row_version
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.edge.links import MEMBER_SILENCE_NS, Links
from kvp2p.core.edges.edge.shared_state import EdgeLink, EdgeState
from kvp2p.core.edges.events import Fetched, FetchValue, LinkId, StillFetching
from kvp2p.core.edges.messages import Slice, SliceRequest
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import VERSION_ZERO, Version
from kvp2p.core.limits import CHUNK_PART_BYTES, EDGE_SLICE_BYTES_MAX, EDGE_SLICES_MAX

# All of these are guesses. The first three count only while no bytes arrive, as a reader's 10 s do.
_FETCHING_NS: Final = 4_000 * MS  # the patience with a source that may have to fetch the chunk
_ANSWER_NS: Final = 1_000 * MS  # the patience with any other neighbour
_NEIGHBOURS_NS: Final = 5_000 * MS  # after this time without a chunk, a member comes first
_NEIGHBOUR_TIMEOUTS_MAX: Final = 2  # then a miss no longer asks that neighbour
_RETRY_NS: Final = 25 * MS  # after the answer that the source will have the slice soon
_WINDOW_NS: Final = 1_000 * MS  # a window has the bytes that its link carries in this time
_CHUNKS_AHEAD: Final = 4  # whose slices an attempt keeps in memory


class _SlicePlace(NamedTuple):
    """Where a slice begins in its value."""

    chunk_index: int
    offset: int


class _OpenRequest(NamedTuple):
    """A request for a slice that has no answer yet."""

    miss: int
    place: _SlicePlace
    size: int
    queued_bytes: int  # its size, plus that of the requests that were open when it was sent
    sent_ns: int


@dataclass(slots=True)
class _Window:
    """The open requests on a link by their numbers, and how many bytes they may ask for."""

    requests: dict[int, _OpenRequest] = field(default_factory=dict)
    bytes_max: int = 2 * CHUNK_PART_BYTES

    @property
    def queued_bytes(self) -> int:
        return sum([request.size for request in self.requests.values()])

    @property
    def is_full(self) -> bool:
        return self.queued_bytes > self.bytes_max or len(self.requests) == EDGE_SLICES_MAX

    def resize(self, answered: _OpenRequest, now_ns: int) -> None:
        """Fit the window to the rate at which the link has brought a slice and those before it."""
        carried_bytes = answered.queued_bytes * _WINDOW_NS // max(1, now_ns - answered.sent_ns)
        self.bytes_max = min(carried_bytes, EDGE_SLICE_BYTES_MAX)


@dataclass(slots=True)
class _Attempt:
    """The fetch of a value from one link."""

    link: EdgeLink
    may_fetch: bool  # whether the source should fetch the value if it lacks it
    patience_ns: int
    progress_ns: int  # the patience counts from here
    first_request: int  # answers with a lower number belong to an earlier attempt
    unasked: list[_SlicePlace]  # a heap
    slices: dict[_SlicePlace, bytes] = field(default_factory=dict)  # of incomplete chunks
    paused_until_ns: int = 0
    has_asked: bool = False


@dataclass(slots=True)
class _Miss:
    """A value that readers wait for, and what its sources have answered so far."""

    number: int  # the host's number of the fetch
    row_key: RowKey
    version: Version
    chunks: ChunkList
    progress_ns: int  # when it began, or a chunk was last passed on
    holding: bytes  # of the edge, when it got the refusals
    next_chunk: int = 0  # the index of the first chunk that was not passed on
    attempt: _Attempt | None = None
    needs_member: bool = False
    timeouts: Counter[LinkId] = field(default_factory=Counter)
    refusals: set[LinkId] = field(default_factory=set)
    member_refusal: Slice | None = None  # the last one
    early_refusal: Slice | None = None  # the first one of a member that was ahead of this edge

    def may_ask(self, link: EdgeLink) -> bool:
        has_attempts = link.is_member or self.timeouts[link.number] < _NEIGHBOUR_TIMEOUTS_MAX
        return link.is_open and link.number not in self.refusals and has_attempts

    def chunk_bytes(self, index: int) -> int:
        value_bytes, chunk_bytes, _ = self.chunks
        return min(chunk_bytes, value_bytes - index * chunk_bytes)

    def places_of(self, index: int) -> list[_SlicePlace]:
        offsets = range(0, self.chunk_bytes(index), CHUNK_PART_BYTES)
        return [_SlicePlace(index, offset) for offset in offsets]


class MissFetcher:
    """Fetches several values at a time. They take turns on each link."""

    def __init__(self, state: EdgeState, links: Links) -> None:
        self.state = state
        self.links = links
        self._misses: dict[int, _Miss] = {}  # by their numbers, in the order of their turns
        self._windows: dict[LinkId, _Window] = {}
        self._next_request = 1

    def begin(self, event: FetchValue) -> None:
        self._misses[event.fetch] = _Miss(
            number=event.fetch,
            row_key=event.row_key,
            version=row_version(event.row),
            chunks=listed_chunks(event.row),
            progress_ns=self.state.now_ns,
            holding=self.state.holding,
        )

    def end(self, number: int) -> None:
        """Forget a miss. Its requests stay in their window until they are answered."""
        self._misses.pop(number, None)

    def on_progress(self, link: EdgeLink) -> None:
        """Bytes are arriving on a link. Tell the host, so that the readers go on waiting."""
        for miss in self._misses.values():
            if miss.attempt is not None and miss.attempt.link is link:
                self.state.effects.append(StillFetching(miss.number))

    def advance(self) -> None:
        if not self._misses:
            return
        for miss in list(self._misses.values()):
            self._forget_outdated_refusals(miss)
            self._end_stalled_attempt(miss)
            if miss.attempt is None:
                self._try_next_source(miss)
            if miss.needs_member:
                self.state.needs_member = self.state.is_member_urgent = True
        self._fill_windows()

    # --- sources

    def _forget_outdated_refusals(self, miss: _Miss) -> None:
        # The namespace may have left the stream, and returned. An edge that was behind may have
        # skipped both changes. So it asks once more when it has caught up.
        early = miss.early_refusal
        has_caught_up = early is not None and early is miss.member_refusal and self._shows(early)
        if miss.holding != self.state.holding or has_caught_up:
            miss.holding, miss.member_refusal = self.state.holding, None
            miss.refusals.clear()

    def _end_stalled_attempt(self, miss: _Miss) -> None:
        """End the attempt if its link is gone or has taken too long. Otherwise set the timer."""
        state, attempt = self.state, miss.attempt
        if attempt is None:
            return
        link = attempt.link
        if link.number not in state.links:
            miss.attempt = None
        elif state.due_or_wake(state.patience_ends(link, attempt.progress_ns, attempt.patience_ns)):
            miss.attempt = None
            miss.timeouts[link.number] += 1

    def _try_next_source(self, miss: _Miss) -> None:
        """Begin an attempt with the best source. Without one, wait for a link, or fail."""
        state = self.state
        sources = [link for link in state.links.values() if miss.may_ask(link)]
        for link in sources:
            if not miss.timeouts[link.number]:  # only then does `_doubts` look at the window
                self._update_window(link)
        doubts = {link: self._doubts(miss, link) for link in sources}
        is_late = self._is_late(miss)
        has_good_source = 0 in doubts.values()
        miss.needs_member = is_late or bool(miss.timeouts) or not has_good_source

        def rank(link: EdgeLink) -> tuple[int, ...]:
            is_preferred = link.is_member if is_late else link is state.upstream
            return doubts[link], not is_preferred, link.is_member

        if sources:
            best = min(sources, key=rank)
            self._begin_attempt(miss, best, is_doubted=doubts[best] > 0)
        elif reason := self._failure(miss):
            self.end(miss.number)
            state.effects.append(Fetched(miss.number, b"", reason))

    def _doubts(self, miss: _Miss, link: EdgeLink) -> int:
        """Return how often a link has timed out. It counts once if it is late with any answer."""
        return miss.timeouts[link.number] or int(self._has_overdue_request(link, _ANSWER_NS))

    def _is_late(self, miss: _Miss) -> bool:
        """Return whether the neighbours have had their time. A slow upstream extends it."""
        state = self.state
        receiving = state.upstream if state.is_slow(state.upstream) else None
        return state.now_ns >= state.patience_ends(receiving, miss.progress_ns, _NEIGHBOURS_NS)

    def _begin_attempt(self, miss: _Miss, link: EdgeLink, *, is_doubted: bool) -> None:
        state = self.state
        may_fetch = link.is_member or link is state.upstream
        is_patient = link.is_member or (may_fetch and not is_doubted)
        patience_ns = _FETCHING_NS if is_patient else _ANSWER_NS
        indexes = range(miss.next_chunk, len(miss.chunks.ids))
        miss.attempt = _Attempt(
            link=link,
            may_fetch=may_fetch,
            patience_ns=patience_ns,
            progress_ns=state.now_ns,
            first_request=self._next_request,
            unasked=[place for index in indexes for place in miss.places_of(index)],
        )
        state.wake_at(state.now_ns + patience_ns)

    def _failure(self, miss: _Miss) -> str:
        """Return why a miss without a source fails, or "" if it should wait."""
        refusal = miss.member_refusal
        if refusal is None:
            return "no neighbour has it, and no member is reached" if self.links.is_cut_off else ""
        return f"a member cannot serve it: {refusal.refusal}" if self._shows(refusal) else ""

    def _shows(self, refusal: Slice) -> bool:
        """Return whether readers see the position at which a member has refused a row."""
        store = self.state.store
        return store.pending.visible(store.position) >= (refusal.replaced_at or VERSION_ZERO)

    # --- requests

    def _update_window(self, link: EdgeLink) -> _Window:
        """Drop the requests on a link that will get no answer any more. Return its window."""
        if link.number not in self._windows:
            for ended in self._windows.keys() - self.state.links.keys():
                del self._windows[ended]
            self._windows[link.number] = _Window()
        window = self._windows[link.number]
        while self._has_overdue_request(link, MEMBER_SILENCE_NS):
            del window.requests[next(iter(window.requests))]
        return window

    def _has_overdue_request(self, link: EdgeLink, patience_ns: int) -> bool:
        """Return whether the oldest open request on a link has waited for this long."""
        state = self.state
        oldest = next(iter(self._windows[link.number].requests.values()), None)
        if oldest is None:
            return False
        return state.now_ns >= state.patience_ends(link, oldest.sent_ns, patience_ns)

    def _fill_windows(self) -> None:
        """Let the misses ask for one slice each, in turns, until none can ask for more."""
        turns = deque(self._misses.values())
        while turns:
            miss = turns.popleft()
            if (attempt := miss.attempt) is None:
                continue
            window = self._update_window(attempt.link)
            can_ask = _wants_slice(miss, attempt) and not window.is_full
            if can_ask and self.state.due_or_wake(attempt.paused_until_ns):
                self._ask_for_slice(miss, attempt, window)
                turns.append(miss)
                # It is also the last one after the next event.
                self._misses[miss.number] = self._misses.pop(miss.number)

    def _ask_for_slice(self, miss: _Miss, attempt: _Attempt, window: _Window) -> None:
        index, offset = place = heappop(attempt.unasked)
        size = min(CHUNK_PART_BYTES, miss.chunk_bytes(index) - offset)
        number = self._next_request
        self._next_request += 1
        window.requests[number] = _OpenRequest(
            miss=miss.number,
            place=place,
            size=size,
            queued_bytes=window.queued_bytes + size,
            sent_ns=self.state.now_ns,
        )
        request = SliceRequest(
            row_key=miss.row_key,
            chunk=miss.chunks.ids[index],
            offset=offset,
            request=number,
            version=miss.version,
            may_fetch=attempt.may_fetch,
            is_first=not attempt.has_asked,
        )
        self.state.send(attempt.link, request)
        attempt.has_asked = True
        if attempt.link.is_member:
            self.links.keep_member()
            self.links.expect_answer(attempt.link)

    # --- answers

    def on_slice(self, link: EdgeLink, piece: Slice) -> None:
        """Handle an answer: bytes, a refusal, or neither if the source will have the bytes soon."""
        now_ns = self.state.now_ns
        window = self._update_window(link)
        request = window.requests.pop(piece.request, None)
        if request is None:
            link.allowance.spend(10, now_ns)
            return
        if piece.data:
            if len(piece.data) != request.size:
                raise RemoteProtocolError("a slice of a chunk has the wrong size")
            window.resize(request, now_ns)
        miss = self._misses.get(request.miss)
        if miss is None or miss.attempt is None or piece.request < miss.attempt.first_request:
            return  # the attempt that has asked is over
        attempt = miss.attempt
        if piece.data:
            attempt.slices[request.place] = piece.data
            if link.is_member:  # a neighbour must bring whole chunks, or it could trickle them
                attempt.progress_ns = now_ns
            self._pass_on_chunks(miss, attempt)
        elif piece.refusal:
            self._on_refusal(miss, link, piece)
        else:
            heappush(attempt.unasked, request.place)
            attempt.paused_until_ns = now_ns + _RETRY_NS

    def _on_refusal(self, miss: _Miss, link: EdgeLink, refusal: Slice) -> None:
        miss.attempt = None
        miss.refusals.add(link.number)
        if link.is_member:
            miss.member_refusal = refusal
            if miss.early_refusal is None and not self._shows(refusal):
                miss.early_refusal = refusal

    def _pass_on_chunks(self, miss: _Miss, attempt: _Attempt) -> None:
        """Give the host the next chunks that are complete. After the last one, end the miss."""
        state, ids = self.state, miss.chunks.ids
        while miss.next_chunk < len(ids):
            places = miss.places_of(miss.next_chunk)
            if not all(place in attempt.slices for place in places):
                return
            content = b"".join([attempt.slices.pop(place) for place in places])
            if chunk_id(content) != ids[miss.next_chunk]:
                raise RemoteProtocolError("a chunk does not match its hash")
            state.effects.append(Fetched(miss.number, content))
            miss.next_chunk += 1
            miss.progress_ns = attempt.progress_ns = state.now_ns
        self.end(miss.number)


def _wants_slice(miss: _Miss, attempt: _Attempt) -> bool:
    """Return whether a slice is left to ask for, and is not too far ahead of the readers."""
    unasked = attempt.unasked
    return bool(unasked) and unasked[0].chunk_index < miss.next_chunk + _CHUNKS_AHEAD
