"""Fetches the values that the cache of an edge misses.

Decides: which source the edge asks, for how long, and how many slices may be on their way.
1. It asks its upstream, which fetches the value itself if necessary. So a value crosses the uplink
   of a site once.
2. Then it asks its other neighbours, which answer only from what they have. So requests form no
   cycle.
3. Then it asks a member.
Keeps true
* B6: a chunk is passed on only if its hash is in the signed row. All its slices come from one link,
  so a wrong hash shows who has lied.
* B7: a fetch fails only if no source is left. If a member no longer has the row, the failure waits
  until the readers of this edge see the newer one.
* I9: the requested slices fill a link for about a second, so another fetch soon gets its turn.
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
from kvp2p.core.edges.events import Fetched, FetchValue, StillFetching
from kvp2p.core.edges.messages import Slice, SliceRequest
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import VERSION_ZERO, Version
from kvp2p.core.limits import CHUNK_PART_BYTES, EDGE_SLICE_BYTES_MAX, EDGE_SLICES_MAX

# All of these are guesses. They count only while no bytes arrive, as the 10 s of a reader do.
_FETCHING_NS: Final = 4_000 * MS  # for a source that may have to fetch the chunk itself
_ANSWER_NS: Final = 1_000 * MS  # for any other neighbour
_NEIGHBOURS_NS: Final = 5_000 * MS  # after this time without a chunk, a member comes first
_NEIGHBOUR_ATTEMPTS_MAX: Final = 2
_RETRY_NS: Final = 25 * MS
_QUEUE_NS: Final = 1_000 * MS
_CHUNKS_AHEAD: Final = 4  # whose slices a fetch keeps in memory

_Place = tuple[int, int]  # the index of a chunk, and an offset in it


class _Asked(NamedTuple):
    """An open request. `queued_bytes` is its size plus that of the earlier open ones."""

    fetch: int
    place: _Place
    size: int
    queued_bytes: int
    sent_ns: int


@dataclass(slots=True)
class _Window:
    """The requests on a link by their numbers, and how many bytes they may ask for."""

    asked: dict[int, _Asked] = field(default_factory=dict)
    bytes_max: int = 2 * CHUNK_PART_BYTES


@dataclass(slots=True)
class _Attempt:
    """A fetch from one link. Its requests have the numbers from `first_request` on."""

    link: EdgeLink
    may_fetch: bool
    patience_ns: int
    heard_ns: int
    first_request: int
    unasked: list[_Place]  # a heap
    slices: dict[_Place, bytes] = field(default_factory=dict)
    ask_at_ns: int = 0
    has_asked: bool = False


@dataclass(slots=True)
class _Miss:
    number: int
    row_key: RowKey
    version: Version
    chunks: ChunkList
    progress_ns: int
    holding: bytes  # of the edge, when it got the refusals
    index: int = 0  # of the next chunk
    attempt: _Attempt | None = None
    timeouts: Counter[int] = field(default_factory=Counter)  # by link
    refusals: set[int] = field(default_factory=set)
    member_refusal: Slice | None = None
    early_refusal: Slice | None = None  # the first one from a position that this edge lacked
    needs_member: bool = False

    def size_of(self, index: int) -> int:
        value_bytes, chunk_bytes, _ = self.chunks
        return min(chunk_bytes, value_bytes - index * chunk_bytes)

    def places_of(self, index: int) -> list[_Place]:
        return [(index, offset) for offset in range(0, self.size_of(index), CHUNK_PART_BYTES)]


class MissFetcher:
    """Fetches several values at a time. They take turns on each link."""

    def __init__(self, state: EdgeState, links: Links) -> None:
        self.state = state
        self.links = links
        self._fetches: dict[int, _Miss] = {}
        self._windows: dict[int, _Window] = {}  # by link
        self._next_request = 1

    def begin(self, event: FetchValue) -> None:
        self._fetches[event.fetch] = _Miss(
            number=event.fetch,
            row_key=event.row_key,
            version=row_version(event.row),
            chunks=listed_chunks(event.row),
            progress_ns=self.state.now_ns,
            holding=self.state.holding,
        )

    def end(self, number: int) -> None:
        """Forget a fetch. Its requests count until they are answered."""
        self._fetches.pop(number, None)

    def on_progress(self, link: EdgeLink) -> None:
        """Let the readers wait whose values come from a link on which bytes are arriving."""
        for fetch in self._fetches.values():
            if fetch.attempt is not None and fetch.attempt.link is link:
                self.state.effects.append(StillFetching(fetch.number))

    def advance(self) -> None:
        if not self._fetches:
            return
        state = self.state
        for fetch in list(self._fetches.values()):
            self._review(fetch)
            if fetch.needs_member:
                state.needs_member = state.is_member_urgent = True
        waiting = deque(self._fetches.values())
        while waiting:
            fetch = waiting.popleft()
            if fetch.attempt is not None and self._ask(fetch, fetch.attempt):
                waiting.append(fetch)
                self._fetches[fetch.number] = self._fetches.pop(fetch.number)

    # --- sources

    def _review(self, fetch: _Miss) -> None:
        """Change the source if it is gone or has taken too long. Fail if none is left."""
        state, attempt = self.state, fetch.attempt
        # The namespace may have left the stream, and returned. An edge that was behind may have
        # skipped both changes. So it asks once more when it has caught up.
        early = fetch.early_refusal
        has_caught_up = early is not None and early is fetch.member_refusal and self._shows(early)
        if fetch.holding != state.holding or has_caught_up:
            fetch.holding, fetch.member_refusal = state.holding, None
            fetch.refusals.clear()
        if attempt is not None and attempt.link.number in state.links:
            ends_ns = state.patience_ends(attempt.link, attempt.heard_ns, attempt.patience_ns)
            if not state.due_or_wake(ends_ns):
                return
            fetch.timeouts[attempt.link.number] += 1
        fetch.attempt = None
        if (link := self._next_source(fetch)) is not None:
            self._begin_attempt(fetch, link)
        elif reason := self._failure(fetch):
            self.end(fetch.number)
            state.effects.append(Fetched(fetch.number, b"", reason))

    def _next_source(self, fetch: _Miss) -> EdgeLink | None:
        state = self.state
        receiving = state.upstream if state.is_slow(state.upstream) else None
        is_late = state.now_ns >= state.patience_ends(receiving, fetch.progress_ns, _NEIGHBOURS_NS)
        delays = {
            link: fetch.timeouts[link.number] or int(self._is_silent(link))
            for link in state.links.values()
            if link.is_open and link.number not in fetch.refusals
            if link.is_member or fetch.timeouts[link.number] < _NEIGHBOUR_ATTEMPTS_MAX
        }
        fetch.needs_member = is_late or bool(fetch.timeouts) or all(delays.values())

        def rank(link: EdgeLink) -> tuple[int, ...]:
            is_preferred = link.is_member if is_late else link is state.upstream
            return delays[link], not is_preferred, link.is_member

        return min(delays, key=rank, default=None)

    def _is_silent(self, link: EdgeLink) -> bool:
        oldest = next(iter(self._window(link).asked.values()), None)
        return oldest is not None and self._is_overdue(link, oldest, _ANSWER_NS)

    def _is_overdue(self, link: EdgeLink, asked: _Asked, patience_ns: int) -> bool:
        return self.state.now_ns >= self.state.patience_ends(link, asked.sent_ns, patience_ns)

    def _begin_attempt(self, fetch: _Miss, link: EdgeLink) -> None:
        state = self.state
        may_fetch = link.is_member or link is self.state.upstream
        is_doubted = fetch.timeouts[link.number] or self._is_silent(link)
        is_patient = link.is_member or (may_fetch and not is_doubted)
        patience_ns = _FETCHING_NS if is_patient else _ANSWER_NS
        indexes = range(fetch.index, len(fetch.chunks.ids))
        places = [place for index in indexes for place in fetch.places_of(index)]
        fetch.attempt = _Attempt(
            link=link,
            may_fetch=may_fetch,
            patience_ns=patience_ns,
            heard_ns=state.now_ns,
            first_request=self._next_request,
            unasked=places,
        )
        state.wake_at(state.now_ns + patience_ns)

    def _failure(self, fetch: _Miss) -> str:
        """Return why a fetch without a source fails, or "" if it should wait."""
        refusal = fetch.member_refusal
        if refusal is None:
            return "no neighbour has it, and no member is reached" if self.links.is_cut_off else ""
        return f"a member cannot serve it: {refusal.refusal}" if self._shows(refusal) else ""

    def _shows(self, refusal: Slice) -> bool:
        """Return whether readers see the position at which a member has refused a row."""
        store = self.state.store
        return store.pending.visible(store.position) >= (refusal.replaced_at or VERSION_ZERO)

    # --- slices

    def _window(self, link: EdgeLink) -> _Window:
        if link.number not in self._windows:
            kept = {
                number: window
                for number, window in self._windows.items()
                if number in self.state.links
            }
            self._windows = kept | {link.number: _Window()}
        window = self._windows[link.number]
        asked = window.asked
        while asked and self._is_overdue(
            link, asked[oldest := next(iter(asked))], MEMBER_SILENCE_NS
        ):
            del asked[oldest]
        return window

    def _ask(self, fetch: _Miss, attempt: _Attempt) -> bool:
        """Ask for the next slice if there is room for it. Return whether there is."""
        state = self.state
        window = self._window(attempt.link)
        if not attempt.unasked or attempt.unasked[0][0] >= fetch.index + _CHUNKS_AHEAD:
            return False
        queued_bytes = sum([asked.size for asked in window.asked.values()])
        is_full = queued_bytes > window.bytes_max or len(window.asked) == EDGE_SLICES_MAX
        if is_full or not state.due_or_wake(attempt.ask_at_ns):
            return False
        index, offset = place = heappop(attempt.unasked)
        size = min(CHUNK_PART_BYTES, fetch.size_of(index) - offset)
        number = self._next_request
        window.asked[number] = _Asked(fetch.number, place, size, queued_bytes + size, state.now_ns)
        state.send(
            attempt.link,
            SliceRequest(
                row_key=fetch.row_key,
                chunk=fetch.chunks.ids[index],
                offset=offset,
                request=number,
                version=fetch.version,
                may_fetch=attempt.may_fetch,
                is_first=not attempt.has_asked,
            ),
        )
        self._next_request = number + 1
        attempt.has_asked = True
        if attempt.link.is_member:
            self.links.keep_member()
            self.links.expect_answer(attempt.link)
        return True

    def on_slice(self, link: EdgeLink, piece: Slice) -> None:
        state = self.state
        window = self._window(link)
        asked = window.asked.pop(piece.request, None)
        if asked is None:
            link.allowance.spend(10, state.now_ns)
            return
        if piece.data:
            if len(piece.data) != asked.size:
                raise RemoteProtocolError("a slice of a chunk has the wrong size")
            carried_bytes = asked.queued_bytes * _QUEUE_NS // max(1, state.now_ns - asked.sent_ns)
            window.bytes_max = min(carried_bytes, EDGE_SLICE_BYTES_MAX)
        fetch = self._fetches.get(asked.fetch)
        attempt = fetch.attempt if fetch else None
        if fetch is None or attempt is None or piece.request < attempt.first_request:
            return
        if piece.data:
            attempt.slices[asked.place] = piece.data
            if link.is_member:  # a neighbour must bring whole chunks, or it could trickle them
                attempt.heard_ns = state.now_ns
            self._pass_on_chunks(fetch, attempt)
        elif piece.refusal:
            fetch.attempt = None
            fetch.refusals.add(link.number)
            if link.is_member:
                fetch.member_refusal = piece
                if fetch.early_refusal is None and not self._shows(piece):
                    fetch.early_refusal = piece
        else:
            heappush(attempt.unasked, asked.place)
            attempt.ask_at_ns = state.now_ns + _RETRY_NS

    def _pass_on_chunks(self, fetch: _Miss, attempt: _Attempt) -> None:
        state, ids = self.state, fetch.chunks.ids
        while fetch.index < len(ids):
            places = fetch.places_of(fetch.index)
            if not all(place in attempt.slices for place in places):
                return
            content = b"".join(map(attempt.slices.pop, places))
            if chunk_id(content) != ids[fetch.index]:
                raise RemoteProtocolError("a chunk does not match its hash")
            state.effects.append(Fetched(fetch.number, content))
            fetch.index += 1
            fetch.progress_ns = attempt.heard_ns = state.now_ns
        self.end(fetch.number)
