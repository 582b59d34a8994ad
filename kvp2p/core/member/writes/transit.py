"""Transit: this node passes on the writes and linearizable reads of peers without a leader link.

In a partial partition, a member may reach some peers but not the leader. Its writes then travel hop
by hop along a route (`membership/route_to_leader.py`). Each member in between is a proxy: it passes
the forward on under a request number of its own, and sends the outcome back. A node pulls the
chunks of a write from the peer that has forwarded it. So a transit member stages them before it
passes the write on.

Keeps true
* A forward is passed on at most once, for its own term and with its own deadline. Only the node
  that has the client sends a write again. A transit member refuses only what it has not sent, and
  reports *unknown* only when the write can no longer enter a tail. So an outcome means the same as
  over a direct link [I10].
* A forward cannot circle: each transit member needs a shorter route than the node before it.
* The number of open forwards has a limit [I9]. Only large writes stay in memory, until their chunks
  are here.

In and out: Forward from a peer and ForwardOutcome from the next node in; the same messages out.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from typing import Final

from msgspec import structs

from kvp2p.core.data.messages import Forward, ForwardOutcome
from kvp2p.core.data.operations import Outcome, chunks_of, not_applied, unknown
from kvp2p.core.ids import NodeId, version_term
from kvp2p.core.limits import CHUNKS_PER_WRITE_MAX, FORWARDS_IN_FLIGHT_MAX, LARGE_WRITES_MAX
from kvp2p.core.member.large_values.staging import Staging, Stagings
from kvp2p.core.member.shared_state import Deadlines, SharedState, Timer
from kvp2p.core.member.writes.write_queue import SubmittedWrite

# The host counts the requests of local clients from 1, and both kinds share a link.
FIRST_TRANSIT_REQUEST: Final = 1 << 62
_NO_ROUTE: Final = not_applied("no_leader", "the node that received the write takes no writes now")
_LATE: Final = not_applied("deadline_passed", "the write's deadline passed at a transit member")
_OVERLOADED: Final = not_applied("overloaded", "too many writes wait at a transit member")
_DISK_FULL: Final = not_applied(
    "disk_full", "the disk of a transit member has no room for the value"
)


@dataclass(slots=True)
class _InTransit:
    origin: SubmittedWrite  # without its operations
    term: int
    is_read: bool
    is_sent: bool = False
    peer: NodeId | None = None  # the node whose answer can still come


class Transit:
    """The forwards of peers that this node passes on. `next_hop` returns the peer for writes."""

    def __init__(
        self, shared: SharedState, stagings: Stagings, next_hop: Callable[[], NodeId | None]
    ) -> None:
        self.shared = shared
        self.stagings = stagings
        self._next_hop = next_hop
        self._open: dict[int, _InTransit] = {}
        self._staged: dict[int, Staging] = {}  # the chunks of the large writes among them
        self._unanswerable: set[int] = set()  # sent over a link that has closed
        self._last_hop: NodeId | None = None
        self._requests = count(FIRST_TRANSIT_REQUEST)
        self._deadlines = Deadlines(shared, Timer.TRANSIT, self._open.__contains__)

    def __len__(self) -> int:
        return len(self._open)

    def submit(self, write: SubmittedWrite, forward: Forward) -> None:
        """Pass on the forward of a peer, or refuse it. `write` is made of `forward`."""
        chunks = chunks_of(forward.operations)
        refusal = self._refusal(forward)
        if len(chunks) > CHUNKS_PER_WRITE_MAX:
            limit = f"the write has {len(chunks)} chunks; the limit is {CHUNKS_PER_WRITE_MAX}"
            refusal = not_applied("bad_request", limit)
        elif len(self._open) >= FORWARDS_IN_FLIGHT_MAX or (
            chunks and len(self._staged) >= LARGE_WRITES_MAX
        ):
            refusal = _OVERLOADED
        if refusal is not None:
            write.end(self.shared, refusal)
            return
        request = next(self._requests)
        origin = replace(write, operations=())
        self._open[request] = _InTransit(origin, forward.term, is_read=not forward.operations)
        self._deadlines.add(forward.deadline_ns, request)
        if chunks:
            staged = partial(self._on_staged, request, forward)
            self._staged[request] = self.stagings.start(chunks, write.peer, staged)
        else:
            self._send(request, forward)

    def _refusal(self, forward: Forward) -> Outcome | None:
        shared = self.shared
        hop = self._next_hop()
        if (
            hop is None
            # In a later term, the sender may already have reported the outcome as unknown [I10].
            or forward.term != shared.term
            or len(shared.route or ()) >= forward.hops
            or shared.is_stopping
            or shared.exclusion
            or self._would_overtake(hop)
        ):
            return _NO_ROUTE
        return _LATE if forward.deadline_ns <= shared.now.mono_ns else None

    def _would_overtake(self, hop: NodeId) -> bool:
        """Return whether earlier forwards of this term are still on another route."""
        return hop != self._last_hop and any(
            in_transit.peer is not None and in_transit.term == self.shared.term
            for in_transit in self._open.values()
        )

    def _on_staged(self, request: int, forward: Forward, refusal: Outcome | None) -> None:
        refusal = refusal or self._refusal(forward)
        if refusal is None:
            self._send(request, forward)
        else:
            self._end(request, _DISK_FULL if refusal.code == "disk_full" else refusal)

    def _send(self, request: int, forward: Forward) -> None:
        in_transit = self._open[request]
        hop = self._next_hop()
        assert hop is not None, "a forward without a route is refused"
        in_transit.is_sent = True
        in_transit.peer = hop
        self._last_hop = hop
        hops = len(self.shared.route or ())
        self.shared.send(hop, structs.replace(forward, request=request, hops=hops))

    def on_send_failed(self, forward: Forward) -> None:
        """Refuse a forward that was not passed on because the link is full."""
        if forward.request in self._open:
            self._end(forward.request, _OVERLOADED)

    def on_outcome(self, peer: NodeId, answer: ForwardOutcome) -> None:
        """Send an answer to the peer that asked. Ignore it if that request is not in transit."""
        in_transit = self._open.get(answer.request)
        if in_transit is not None and in_transit.peer == peer:
            self._end(answer.request, answer.outcome)

    def on_peer_down(self, peer: NodeId) -> None:
        """Stop expecting answers over a closed link. The client's member retries a read."""
        on_link = {request: sent for request, sent in self._open.items() if sent.peer == peer}
        for request, in_transit in on_link.items():
            if in_transit.is_read:
                self._end(request, _NO_ROUTE)
            else:
                in_transit.peer = None
                self._unanswerable.add(request)
        self.on_store_changed()

    def on_store_changed(self) -> None:
        """End each write whose link has closed, once its term is over."""
        term = version_term(self.shared.position)
        for request in sorted(
            request for request in self._unanswerable if self._open[request].term < term
        ):
            self._give_up(request)

    def on_timer(self) -> None:
        """End the forwards whose deadline has passed."""
        for request in self._deadlines.pop_due():
            self._give_up(request)

    def _give_up(self, request: int) -> None:
        in_transit = self._open[request]
        reason = "a transit member got no answer from the leader"
        if not in_transit.is_sent:
            self._end(request, _LATE)
        elif in_transit.is_read:
            self._end(request, not_applied("no_leader", reason))
        else:
            self._end(request, unknown(f"{reason}; the write may be applied"))

    def _end(self, request: int, outcome: Outcome) -> None:
        self._unanswerable.discard(request)
        if (staging := self._staged.pop(request, None)) is not None:
            self.stagings.end(staging)
        self._open.pop(request).origin.end(self.shared, outcome)
