"""What an edge fetches on request: the parts of a snapshot, and the chunks of large values.

Decides: whom the edge asks, and which parts it can use for itself and for its neighbours.
* A snapshot begins at the position of its first part. From there deltas apply, as always. Each
  further part waits until the head has reached its position. So no row is ahead of a revocation.
* One request is open at a time. It asks for the parts that the line carries in a second. They go
  to the disk while the next ones arrive, unless the edge must first hash rows of its own.
* The store checks each patch. If it lacks rows that a patch leaves out, the edge asks for that
  range again, and takes no patch for it.
* A relay keeps the parts for a minute. So edges that start together fetch each part over the uplink
  once.
* If the upstream brings no full part or chunk for PATIENCE_NS, and is not receiving either, the
  edge asks a member itself.
* The slices of a chunk are kept when a link ends.
Keeps true: E1. A part counts only with a valid signature, and only if each run that it leaves out
is one of this edge's own. A patch must be the answer to this very request. A chunk counts only if
its hash is the id in a signed row.
"""

from collections import deque
from itertools import accumulate, chain
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.messages import Run
from kvp2p.core.data.row import ChunkId, check_row, chunk_id, is_valid_plain_row
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.edge.broadcast_tree import Tree
from kvp2p.core.edges.edge.first_values import FirstValues
from kvp2p.core.edges.edge.links import Links
from kvp2p.core.edges.edge.shared_state import SLOW_RELAY_NS, EdgeLink, EdgeState
from kvp2p.core.edges.edge.store import EdgeResult, PartBatch, SnapshotEnd
from kvp2p.core.edges.messages import (
    KnownRows,
    Part,
    PartRequest,
    RangeDelta,
    Slice,
    SliceRequest,
    counted_part_bytes,
    decode_signed,
)
from kvp2p.core.edges.publisher.streams import sent_bytes
from kvp2p.core.edges.signatures import Purpose, context, require_signed
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    Version,
    version_ms,
)
from kvp2p.core.limits import (
    CHUNK_PART_BYTES,
    DELTA_BYTES,
    EDGE_ANSWER_BYTES_MAX,
    EDGE_ANSWER_PARTS_MAX,
    EDGE_PARTS_BYTES_MAX,
    EDGE_UNSTORED_PARTS_MAX,
)
from kvp2p.core.state.batches import ChunkBatch, HashBatch

# All of these are guesses.
PATIENCE_NS: Final = 10_000 * MS
_PART_RETRY_NS: Final = 1_200 * MS
_REFUSALS_MAX: Final = 4
_PART_KEPT_NS: Final = 60_000 * MS
_FIRST_PART_AGE_MS_MAX: Final = 120_000
_SLICE_RETRY_NS: Final = 100 * MS  # the upstream may be fetching the chunk itself
_PART_OVERHEAD_BYTES: Final = 1_000
_ANSWER_NS: Final = 1_000 * MS  # how long the parts of one request should take
_FAST_BYTES: Final = 1_000_000  # a line that carries so many in that time is fast
_LOG_NS: Final = 10_000 * MS  # between two lines about the progress

# Where a snapshot is after its last part. It is not None, so that a new holding still restarts it.
_END: Final = (SYSTEM_NAMESPACE, b"")


class _Asker:
    """Sends one request at a time: to the upstream, or to a member once the edge has waited."""

    def __init__(self, state: EdgeState, links: Links) -> None:
        self.state = state
        self.links = links
        self.asked: EdgeLink | None = None
        self.ask_at_ns = 0
        self.waiting_since_ns = state.now_ns
        self._asked_ns = 0

    def source(self) -> EdgeLink | None:
        """Return the link for a request of this edge itself."""
        state = self.state
        upstream, since_ns = state.upstream, self.waiting_since_ns
        if upstream is not None and not upstream.has_stalled:
            # Only a slow line explains why it takes long. A relay may just claim to have one.
            ends_ns = state.patience_ends(upstream, since_ns, 0)
            since_ns = min(ends_ns, max(since_ns, upstream.slow_ns))
        if not state.due_or_wake(since_ns + PATIENCE_NS):
            return upstream
        if upstream is not None and since_ns >= self.waiting_since_ns + SLOW_RELAY_NS:
            upstream.has_stalled = not upstream.is_member
        member, asked = state.request_member_link(), self.asked
        # Otherwise each answer on one of two links would replace the request on the other.
        if asked is not None and asked.is_member and self._awaits(asked):
            return asked
        return member or upstream

    def _awaits(self, link: EdgeLink) -> bool:
        """Return whether the answer to a request may still come on this link."""
        state = self.state
        is_open = link is self.asked and link.number in state.links
        return is_open and not state.due_or_wake(
            state.patience_ends(link, self._asked_ns, PATIENCE_NS)
        )

    def may_ask(self, source: EdgeLink | None) -> bool:
        """Return whether a request may go to this link now."""
        return (
            source is not None
            and not self._awaits(source)
            and self.state.due_or_wake(self.ask_at_ns)
        )

    def ask(self, source: EdgeLink, request: PartRequest | SliceRequest) -> None:
        self.state.send(source, request)
        self.expect(source)

    def expect(self, source: EdgeLink) -> None:
        """Wait for an answer, or for a further one."""
        self.asked, self._asked_ns = source, self.state.now_ns
        if source.is_member:  # a link without heartbeats can die unnoticed
            self.links.expect_answer(source)
        self.state.wake_at(self._asked_ns + PATIENCE_NS)

    def on_progress(self, link: EdgeLink | None) -> None:
        """Go on with the upstream if it has helped, or if the member is slow, too."""
        state, upstream = self.state, self.state.upstream
        if upstream is not None and link is not upstream and state.is_slow(link):
            link, upstream.has_stalled = upstream, False
        if link is upstream:
            self.waiting_since_ns = state.now_ns


class _Pace:
    """Fits each request to the line, by the answer to the one before.

    It asks for what has arrived in a second, so a thin line carries one part at a time. It at most
    doubles that, because such a line may let a short burst pass quickly.
    """

    def __init__(self) -> None:
        self._asked_ns = self._arrived_ns = 0
        self._line_bytes = self._counted_bytes = 0  # of the answer

    def fit(self, request: PartRequest, now_ns: int) -> PartRequest:
        """Return a request as it is sent now."""
        took_ns = max(1, self._arrived_ns - self._asked_ns)
        wanted_bytes = self._counted_bytes * _ANSWER_NS // max(took_ns, _ANSWER_NS // 2)
        if now_ns > self._arrived_ns + _ANSWER_NS:  # the line may have changed
            wanted_bytes = 0
        carried_bytes = self._line_bytes * _ANSWER_NS // took_ns
        is_fast = wanted_bytes >= EDGE_ANSWER_BYTES_MAX and carried_bytes >= _FAST_BYTES
        self._asked_ns, self._line_bytes, self._counted_bytes = now_ns, 0, 0
        return structs.replace(request, wanted_bytes=wanted_bytes, is_fast=is_fast)

    def on_part(self, signed: bytes, now_ns: int) -> None:
        self._arrived_ns = now_ns
        self._line_bytes += len(signed)
        self._counted_bytes += counted_part_bytes(signed)


class _KeptPart(NamedTuple):
    """A part without its rows, which are decoded again when they are needed."""

    signed: bytes
    after: RowKey | None
    upto: RowKey | None
    position: Version
    holding: bytes
    equal: frozenset[bytes]
    asked: bytes | None  # of a patch
    arrived_ns: int

    def answers(self, request: PartRequest) -> bool:
        if self.after != request.after or self.position < request.least:
            return False
        if self.asked is not None:
            return request.known is not None and self.asked == request.digest()
        return self.equal <= {digest for _, digest in request.runs}

    def rest_of(self, request: PartRequest) -> PartRequest | None:
        return request.rest(self.signed, self.upto, is_patch=self.asked is not None)


class Snapshots:
    """Takes snapshots for this edge, and relays their parts."""

    def __init__(self, state: EdgeState, tree: Tree) -> None:
        self.state = state
        self.tree = tree
        self._is_running = False
        self._attempt = 0  # results of the store for an earlier snapshot are ignored
        self._after: RowKey | None = None
        self._least = VERSION_ZERO
        self._runs: tuple[Run, ...] | None = None  # None until the store has hashed the next rows
        self._known: KnownRows | None = None  # it belongs to `_runs`
        self._failed_upto: RowKey | None = None  # the end of the last patch that has failed
        self._asker = _Asker(state, tree.links)
        self._request: PartRequest | None = None  # the last one that was sent
        self._last_source: EdgeLink | None = None
        self._turn = self._refusals = 0
        self._is_own = False  # whether `_request` is for this edge
        self._relay_at_ns = 0  # a neighbour's useless request must not delay those of this edge
        self._kept: deque[_KeptPart] = deque()
        self._kept_bytes = 0
        self._decoded: RangeDelta | None = None  # the newest kept part, until it is applied
        self._pace = _Pace()
        self._unstored = 0  # parts of this attempt that wait for the disk
        self._written_ms = 0  # the time of the last write before the newest applied part
        self._parts = self._began_ns = self._logged_ns = 0  # for the log

    def reset(self) -> None:
        """Give up the snapshot and the kept parts. If one is still needed, it starts over."""
        if self._is_running:
            self.tree.stop_following("the snapshot starts over")
        self._is_running = False
        self._runs = self._failed_upto = None
        self._attempt += 1
        self._kept.clear()
        self._decoded = None
        self._kept_bytes = self._unstored = 0

    def advance(self) -> None:
        state = self.state
        is_waiting = self._is_running and self._after is None
        if not (state.is_following or is_waiting) and state.due_or_wake(state.paused_until_ns):
            self.reset()
            self._is_running = True
            # A relay that claims a slow line has used a part of its time for the deltas.
            is_slow = state.is_slow(state.upstream)
            self._asker.waiting_since_ns = self.tree.heard_ns if is_slow else state.now_ns
            self._hash_after(None)
        while self._kept and state.due_or_wake(self._kept[0].arrived_ns + _PART_KEPT_NS):
            self._drop_oldest()
        unanswered = self._serve_neighbours()
        source = state.upstream
        if unanswered and not state.due_or_wake(self._relay_at_ns):
            unanswered = []
        # Also while the store works. Otherwise the link to a member would be closed as unused.
        own_source = self._asker.source() if self._is_running else None
        own = self._use_own_parts()
        if own is not None:
            unanswered.append(own)
            source = own_source
        if unanswered and source is not None and self._asker.may_ask(source):
            self._turn += 1
            request = unanswered[self._turn % len(unanswered)]
            self._is_own = request.is_same_as(own)
            self._request = self._pace.fit(request, state.now_ns)
            self._asker.ask(source, self._request)

    def on_delta(self) -> None:
        """Note that the head has moved."""
        if self._is_running and not self.tree.has_all_revocations:
            # An older part could bring back a revoked token. Or it could lack a row that the store
            # has dropped, because the row of its namespace had not arrived.
            self._least = self.state.head

    # --- the snapshot of this edge

    def _hash_after(self, after: RowKey | None) -> None:
        attempt = self._attempt
        self._after = after
        self._runs = None

        def on_hashed(result: EdgeResult) -> None:
            if attempt == self._attempt:
                upto = self._failed_upto
                is_repeated = upto and after and (upto == _END or after < upto)
                self._runs, self._known = result.runs, None if is_repeated else result.known

        self.state.persist(HashBatch(after), on_hashed)

    def _use_own_parts(self) -> PartRequest | None:
        """Apply the next parts that have arrived. Return the request for further ones, if due."""
        state = self.state
        while self._runs is not None and self._unstored < EDGE_UNSTORED_PARTS_MAX:
            is_first = self._after is None
            # A relay could restart the snapshot for ever with a first part of the old holding.
            least = max(state.head, self.tree.changed_at) if is_first else self._least
            request = PartRequest(self._after, least, self._runs, known=self._known)
            usable = self._kept_for(request)
            reached = [
                kept
                for kept in usable
                if kept.holding == state.holding and kept.position <= state.head
            ]
            if is_first and usable:
                self._apply(usable[-1], request, self._runs)
            elif reached:
                self._apply(reached[0], request, self._runs)
            else:
                is_ahead = any(kept.position > state.head for kept in usable)
                has_room = self._unstored + EDGE_ANSWER_PARTS_MAX <= EDGE_UNSTORED_PARTS_MAX
                return request if has_room and not is_ahead else None
        return None

    def _kept_for(self, request: PartRequest) -> list[_KeptPart]:
        after = request.after
        return [kept for kept in self._kept if kept.after == after and kept.answers(request)]

    def _apply(self, kept: _KeptPart, request: PartRequest, runs: tuple[Run, ...]) -> None:
        state = self.state
        tree = self.tree
        attempt = self._attempt
        if kept is self._kept[-1] and self._decoded is not None:
            part, self._decoded = self._decoded, None
        else:
            part = decode_signed(kept.signed, RangeDelta)
        if part.after is None:
            state.holding, state.is_following, self._least = part.holding, True, part.position
            tree.kept.forget()
            tree.restart_at(part.position)
            self._parts, self._began_ns, self._logged_ns = 0, state.now_ns, state.now_ns
            state.notice("snapshot_started", peer=self._last_source and self._last_source.name)
        tree.links.on_signed_rows(part.clock_ms, () if tree.has_all_revocations else part.rows)
        tree.has_all_revocations = part.upto is None or part.upto[0] != SYSTEM_NAMESPACE
        self._after = part.upto or _END
        self._runs = runs if request.holds_after(part.upto) and part.patch is None else None
        # The member may be behind, so only the time of the last write is certain [E5].
        self._written_ms = min(part.clock_ms, version_ms(part.position))
        self._unstored += 1
        self._parts += 1
        state.counters.parts += 1
        if part.patch is None and _is_full(part, runs):
            self._asker.on_progress(self._last_source)

        def on_stored(result: EdgeResult) -> None:
            if attempt != self._attempt or not state.is_following:
                return
            if result.has_failed_patch:
                # An older part could bring back a key whose tombstone the patch has removed.
                self._after, self._least = part.after, part.position
                self._failed_upto = part.upto or _END
            elif part.patch is not None and _is_full(part, runs):
                self._asker.on_progress(self._last_source)
            self._on_part_stored()

        state.persist(PartBatch(part, runs), on_stored)

    def _on_part_stored(self) -> None:
        state = self.state
        self._unstored -= 1
        if state.now_ns >= self._logged_ns + _LOG_NS:
            self._logged_ns = state.now_ns
            self._log("snapshot_progress")
        if self._unstored or self._runs is not None:
            return
        if self._after != _END:
            self._hash_after(self._after)
            return
        self._is_running = False
        state.counters.snapshots += 1
        self._log("snapshot_finished", position=state.head.hex())
        # The clock may have jumped, so only an edge that knows no other time uses the part's [E5].
        current_ms = self.tree.head_current_ms or state.current_ms or self._written_ms
        state.persist(SnapshotEnd(state.head, min(current_ms, state.clock_ms())))

    def _log(self, kind: str, **fields: str) -> None:
        state = self.state
        seconds = (state.now_ns - self._began_ns) // (1_000 * MS)
        rows = state.store.fetching.rows
        state.notice(kind, parts=self._parts, stored_rows=rows, seconds=seconds, **fields)

    # --- relaying

    def _serve_neighbours(self) -> list[PartRequest]:
        """Send the parts that neighbours wait for. Return the requests that are still open."""
        state, tree = self.state, self.tree
        unanswered: list[PartRequest] = []
        for link in state.links.values():
            while (request := link.wanted_part) is not None and tree.has_all_revocations:
                usable = [
                    kept
                    for kept in self._kept_for(request)
                    if (kept.holding == state.holding or kept.position > state.head)
                    and (kept.after is not None or tree.kept.can_continue(kept.position))
                ]
                # A part waits for the head: a delta before it may revoke this neighbour [E3].
                part = next((kept for kept in usable if kept.position <= state.head), None)
                if part is None:
                    if not usable and link is not state.upstream and request.least <= state.head:
                        unanswered.append(request)
                    break
                link.wanted_part = rest = part.rest_of(request)
                state.send(link, request.answer(part.signed, has_next=rest is not None))
        return unanswered

    def on_part(self, link: EdgeLink, part: Part) -> None:
        state, asker, signed = self.state, self._asker, part.signed
        if link is not asker.asked or self._request is None:
            link.allowance.spend(10, state.now_ns)
            return
        asker.asked = None
        if signed and self._keep(link, self._request, signed):
            self._last_source = link
            self._pace.on_part(signed, state.now_ns)
            if part.has_next and (rest := self._kept[-1].rest_of(self._request)):
                self._request = rest
                asker.expect(link)
        elif self._is_own:
            asker.ask_at_ns = state.now_ns + _PART_RETRY_NS
        else:
            self._relay_at_ns = state.now_ns + _PART_RETRY_NS
        self._refusals = 0 if signed else self._refusals + 1
        if link.is_member and self._refusals >= _REFUSALS_MAX:  # its store may be damaged
            self._refusals = 0
            self.tree.links.leave_member(link, "it does not serve a part of the snapshot")

    def _keep(self, link: EdgeLink, request: PartRequest, signed: bytes) -> bool:
        """Keep a part if it answers the request. Return whether it does."""
        state = self.state
        covered = context(Purpose.PART, state.cluster, state.stream)
        require_signed(state.enrolment.key.public_key, covered, signed, "a part of a snapshot")
        part = decode_signed(signed, RangeDelta)
        for _, key, row in part.rows:
            if not is_valid_plain_row(key, row):
                check_row(key, row)
        kept = _KeptPart(
            signed=signed,
            after=part.after,
            upto=part.upto,
            position=part.position,
            holding=part.holding,
            equal=frozenset(part.equal),
            asked=part.patch.asked if part.patch else None,
            arrived_ns=state.now_ns,
        )
        # A part with an empty range would answer the next request too, and so on.
        has_range = part.after is None or part.upto is None or part.after < part.upto
        is_new = has_range and signed not in map(attrgetter("signed"), self._kept)
        # A new edge has no position yet, so a relay could send it an old part with revoked tokens.
        issued_ms = state.certificate.issued_ms if state.certificate else 0
        is_old = state.head == VERSION_ZERO and part.clock_ms < issued_ms - _FIRST_PART_AGE_MS_MAX
        is_useful = part.epoch == state.epoch.id and kept.answers(request) and is_new
        if not is_useful or (is_old and not link.is_member):
            return False
        self._kept.append(kept)
        self._decoded = part
        self._kept_bytes += len(signed) + _PART_OVERHEAD_BYTES
        while self._kept_bytes > EDGE_PARTS_BYTES_MAX:
            self._drop_oldest()
        return True

    def _drop_oldest(self) -> None:
        self._kept_bytes -= len(self._kept.popleft().signed) + _PART_OVERHEAD_BYTES
        if not self._kept:
            self._decoded = None


def _is_full(part: RangeDelta, runs: tuple[Run, ...]) -> bool:
    """Return whether a part is as large as a member makes it. A relay can ask for tiny ones."""
    is_past_runs = part.upto is None or (bool(runs) and part.upto >= runs[-1].upto)
    listed = ((*row_key, b"") for row_key in (part.patch.keys if part.patch else ()))
    sizes = accumulate(sent_bytes(key, row) for _, key, row in chain(part.rows, listed))
    return is_past_runs or any(size >= DELTA_BYTES for size in sizes)


class _Begun(NamedTuple):
    """The first slices of a chunk, and the names of the nodes that have sent them."""

    chunk: ChunkId | None = None
    content: bytes = b""
    sources: frozenset[str] = frozenset()


class ChunkFetcher:
    """Fetches the missing and the damaged chunks of large values, one chunk at a time."""

    def __init__(self, state: EdgeState, links: Links) -> None:
        self.state = state
        self._asker = _Asker(state, links)
        self._first_values = FirstValues(state)
        self._is_idle = True
        self._wanted: tuple[RowKey, ChunkId] | None = None
        self._begun = _Begun()
        self._has_asked_all = False  # for all slices of the wanted chunk
        self._skips = 0  # the first chunks may be gone, because their value was replaced
        self._is_storing = False
        self._logged_ns = self._received_bytes = 0  # for the log, since it was last idle

    @property
    def unstored_bytes(self) -> int:
        """What has arrived of the next chunk."""
        return len(self._begun.content)

    def reset(self) -> None:
        """Forget the batch that was being stored."""
        self._is_storing = False

    def advance(self) -> None:
        state = self.state
        wanted = self.state.store.wanted
        asker = self._asker
        wanted += tuple((row_key, chunk) for chunk, row_key in state.damaged_chunks.items())
        if self._is_idle:
            asker.waiting_since_ns = self._logged_ns = state.now_ns
            self._received_bytes = 0
        self._is_idle = not wanted
        if self._is_idle or self._is_storing or not state.due_or_wake(state.paused_until_ns):
            return
        source = self._first_values.source(asker.source()) or self._any_neighbour()
        if source is not None and asker.may_ask(source):
            order = sorted(wanted, key=lambda listed: listed[1] != self._begun.chunk)
            self._wanted = order[self._skips % len(order)]
            self._has_asked_all = False
            offset = len(self._begun_of(self._wanted[1]).content)
            asker.ask(source, SliceRequest(*self._wanted, offset))

    def _begun_of(self, chunk: ChunkId) -> _Begun:
        return self._begun if chunk == self._begun.chunk else _Begun(chunk)

    def _any_neighbour(self) -> EdgeLink | None:
        """A site that is cut off has no upstream. But a neighbour may have the chunk."""
        asked, neighbours = self._asker.asked, self.state.open_links(to_members=False)
        if asked in neighbours and not self._asker.may_ask(asked):
            return asked
        return min(neighbours, key=lambda _: self.state.random.random(), default=None)

    def on_slice(self, link: EdgeLink, piece: Slice) -> None:
        state = self.state
        wanted = self._wanted
        asker = self._asker
        begun = self._begun_of(piece.chunk)
        is_expected = wanted and (piece.chunk, piece.offset) == (wanted[1], len(begun.content))
        if not (wanted and is_expected and link is asker.asked):
            link.allowance.spend(10, state.now_ns)
            return
        if not piece.data:
            asker.asked = None
            if self._first_values.on_lacking(link):
                return
            self._skips += 1
            if link.is_member:
                state.damaged_chunks.pop(piece.chunk, None)  # its value was replaced
            asker.ask_at_ns = state.now_ns + _SLICE_RETRY_NS
            return
        self._skips = 0
        content, sources = begun.content + piece.data, begun.sources | {link.name}
        if len(content) < piece.total_bytes and len(piece.data) == CHUNK_PART_BYTES:
            self._begun = _Begun(piece.chunk, content, sources)
            if not self._has_asked_all:  # otherwise the line would be idle after each slice
                self._has_asked_all = True
                for offset in range(len(content), piece.total_bytes, CHUNK_PART_BYTES):
                    asker.ask(link, SliceRequest(*wanted, offset))
            return
        asker.asked = None
        self._begun = _Begun()
        if chunk_id(content) == piece.chunk:
            asker.on_progress(link)
            self._first_values.on_chunk(link)
            self._store(piece.chunk, content)
        elif len(sources) == 1:  # otherwise the next attempt shows who has lied
            raise RemoteProtocolError("a chunk does not match its hash")

    def _store(self, chunk: ChunkId, content: bytes) -> None:
        state = self.state
        self._is_storing = True

        def on_stored(_: EdgeResult) -> None:
            state.damaged_chunks.pop(chunk, None)
            self.reset()
            self._received_bytes += len(content)
            if state.now_ns >= self._logged_ns + _LOG_NS:
                self._logged_ns = state.now_ns
                missing = state.store.fetching.values
                state.notice("large_values_progress", bytes=self._received_bytes, missing=missing)

        state.persist(ChunkBatch(contents=((chunk, content),)), on_stored, len(content))
