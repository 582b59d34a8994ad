"""Fetches the parts of snapshots, for this edge and for its neighbours.

The edges of a site often need a snapshot at the same time, and each part should cross their uplink
only once. So a relay works as a caching proxy. Its own snapshot and its neighbours both take their
parts from the kept ones. Only what is missing there becomes a request.

    own_snapshot.py --.                                                  .--> own_snapshot.py
                      +--> one request --> a source --> kept_parts.py ---+
    neighbours -------'                    (asker.py)                    '--> neighbours

One request is open at a time, and those that wait take turns. A request asks for as many parts as
the line carries in a second. So a fast line stays busy, and a thin one has one part on its way.

Keeps true: a neighbour gets a part only when this edge has all deltas up to the position of that
part, because one of them may revoke the neighbour [E3].

In and out: `wanted_part` of each link, and `Part` in; `PartRequest` and `Part` out.
"""

from typing import Final

from msgspec import structs

from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.edge.broadcast_tree import Tree
from kvp2p.core.edges.edge.shared_state import EdgeLink, EdgeState
from kvp2p.core.edges.edge.transfers.asker import Asker
from kvp2p.core.edges.edge.transfers.kept_parts import KeptPart, KeptParts
from kvp2p.core.edges.edge.transfers.own_snapshot import OwnSnapshot
from kvp2p.core.edges.messages import Part, PartRequest, counted_part_bytes
from kvp2p.core.limits import EDGE_ANSWER_BYTES_MAX

# All of these are guesses.
_RETRY_NS: Final = 1_200 * MS  # after a refusal, or a useless part
_REFUSALS_MAX: Final = 4  # in a row. Then the edge leaves the member
_ANSWER_NS: Final = 1_000 * MS  # how long the parts of one request should take
_FAST_BYTES: Final = 1_000_000  # a line that carries so many in that time is fast


class Snapshots:
    """Takes snapshots for this edge, and relays their parts."""

    def __init__(self, state: EdgeState, tree: Tree) -> None:
        self.state = state
        self.tree = tree
        self._asker = Asker(state, tree.links)
        self._kept = KeptParts(state)
        self._own = OwnSnapshot(state, tree, self._kept, self._asker)
        self._pace = _Pace()
        self._request: PartRequest | None = None  # what remains of the last one that was sent
        self._is_request_own = False  # whether this edge needs its answer itself
        self._turn = 0
        self._refusals = 0  # in a row
        self._relay_at_ns = 0  # the requests of neighbours pause until then

    def reset(self) -> None:
        """Give up the snapshot and the kept parts. If one is still needed, it starts over."""
        self._own.give_up()
        self._kept.clear()

    def on_delta(self) -> None:
        """Note that the head has moved."""
        self._own.on_delta()

    def advance(self) -> None:
        state = self.state
        if self._own.must_begin and state.due_or_wake(state.paused_until_ns):
            self.reset()
            self._own.begin()
        self._kept.drop_expired()
        for link in state.links.values():
            self._send_kept_parts(link)
        relayed = self._requests_to_relay()
        if relayed and not state.due_or_wake(self._relay_at_ns):
            relayed = []
        # Also while the store works. Otherwise the link to a member would be closed as unused.
        own_source = self._asker.choose_source() if self._own.is_running else None
        self._own.apply_kept_parts()
        if (own := self._own.request_to_send()) is not None:
            self._ask_in_turn(own_source, [*relayed, own], own)
        elif relayed:
            self._ask_in_turn(state.upstream, relayed, None)

    # --- neighbours

    def _send_kept_parts(self, link: EdgeLink) -> None:
        """Send the parts that a neighbour waits for, as far as this edge has them."""
        state = self.state
        while (request := link.wanted_part) is not None and self.tree.has_all_revocations:
            parts = self._parts_to_relay(request)
            # A part waits for the head: a delta before it may revoke this neighbour [E3].
            part = next((kept for kept in parts if kept.position <= state.head), None)
            if part is None:
                return
            link.wanted_part = rest = part.rest_of(request)
            state.send(link, request.answer(part.signed, has_next=rest is not None))

    def _parts_to_relay(self, request: PartRequest) -> list[KeptPart]:
        """Return the kept parts that a neighbour can use, now or when the head reaches them."""
        state, deltas = self.state, self.tree.kept
        return [
            kept
            for kept in self._kept.answering(request)
            # A part that is ahead of the head may have a holding that this edge does not know yet.
            if kept.holding == state.holding or kept.position > state.head
            # After a first part, the neighbour needs the deltas from its position on.
            if kept.after is not None or deltas.can_continue(kept.position)
        ]

    def _requests_to_relay(self) -> list[PartRequest]:
        """Return the requests of neighbours for which this edge must fetch a part."""
        state = self.state
        if not self.tree.has_all_revocations:
            return []
        return [
            request
            for link in state.links.values()
            if (request := link.wanted_part) is not None and link is not state.upstream
            if request.least <= state.head and not self._parts_to_relay(request)
        ]

    # --- the open request

    def _ask_in_turn(
        self, source: EdgeLink | None, waiting: list[PartRequest], own: PartRequest | None
    ) -> None:
        """Send one of the waiting requests, unless another one is still open."""
        if source is None or not self._asker.due_or_wake(source):
            return
        self._turn += 1
        request = waiting[self._turn % len(waiting)]
        self._is_request_own = request.is_same_as(own)
        self._request = self._pace.fitted(request, self.state.now_ns)
        self._pace.on_asked(self.state.now_ns)
        self._asker.ask(source, self._request)

    def on_part(self, link: EdgeLink, part: Part) -> None:
        """Handle an answer. A part without bytes is a refusal."""
        state, request = self.state, self._request
        if link is not self._asker.asked or request is None:
            link.allowance.spend(10, state.now_ns)
            return
        self._asker.on_answered()
        if part.signed and (kept := self._kept.keep(link, request, part.signed)):
            self._pace.on_part(part.signed, state.now_ns)
            if part.has_next and (rest := kept.rest_of(request)):
                self._request = rest
                self._asker.expect_answer(link)
        elif self._is_request_own:
            self._asker.pause(_RETRY_NS)
        else:  # a neighbour's useless request must not delay those of this edge
            self._relay_at_ns = state.now_ns + _RETRY_NS
        self._refusals = 0 if part.signed else self._refusals + 1
        if link.is_member and self._refusals >= _REFUSALS_MAX:  # its store may be damaged
            self._refusals = 0
            self.tree.links.leave_member(link, "it does not serve a part of the snapshot")


class _Pace:
    """Fits each request to the line, by the answer to the one before.

    It asks for what has arrived in a second, so a thin line carries one part at a time. It at most
    doubles that, because such a line may let a short burst pass quickly.
    """

    def __init__(self) -> None:
        self._asked_ns = self._arrived_ns = 0
        # The size of the answer: on the line, and as its source counts it against `wanted_bytes`.
        self._line_bytes = self._counted_bytes = 0

    def fitted(self, request: PartRequest, now_ns: int) -> PartRequest:
        """Return a request as it should be sent now."""
        took_ns = max(1, self._arrived_ns - self._asked_ns)
        wanted_bytes = self._counted_bytes * _ANSWER_NS // max(took_ns, _ANSWER_NS // 2)
        if now_ns > self._arrived_ns + _ANSWER_NS:  # the line may have changed
            wanted_bytes = 0
        carried_bytes = self._line_bytes * _ANSWER_NS // took_ns
        is_fast = wanted_bytes >= EDGE_ANSWER_BYTES_MAX and carried_bytes >= _FAST_BYTES
        return structs.replace(request, wanted_bytes=wanted_bytes, is_fast=is_fast)

    def on_asked(self, now_ns: int) -> None:
        self._asked_ns, self._line_bytes, self._counted_bytes = now_ns, 0, 0

    def on_part(self, signed: bytes, now_ns: int) -> None:
        self._arrived_ns = now_ns
        self._line_bytes += len(signed)
        self._counted_bytes += counted_part_bytes(signed)
