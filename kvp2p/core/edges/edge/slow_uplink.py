"""What an edge does while a large message takes long to reach its site.

On a thin line, one delta can take a minute. The other edges would take this silence for a failure,
and fetch the same bytes over the same line. So a relay sends them `Busy` as a keep-alive, and they
go on waiting. The relay may lie, so `EdgeState.patience_ends` limits that time.

An edge that may write also opens its link to a member in advance. On a full line, a handshake takes
longer than the deadline of a write.
"""

from typing import Final

from kvp2p.core.edges.connection import MS, NEVER
from kvp2p.core.edges.edge.links import TURN_NS, Links
from kvp2p.core.edges.edge.shared_state import EdgeLink, EdgeState
from kvp2p.core.edges.events import Transmit
from kvp2p.core.edges.messages import Busy

# All of these are guesses.
_SLOW_MS: Final = 250  # a slice takes longer below 2 Mbit/s
_BUSY_NS: Final = 500 * MS  # between two `Busy`


class SlowUplink:
    """Follows the progress of incomplete messages."""

    def __init__(self, state: EdgeState, links: Links) -> None:
        self.state = state
        self.links = links
        self._told_ns = -NEVER
        self._dial_at_ns = NEVER

    def on_progress(self, link: EdgeLink, arriving_ms: int) -> None:
        """Note that a message has been arriving for a time: on a link, or at its other end."""
        state = self.state
        link.heard_ns = link.progress_ns = state.now_ns
        link.answer_due_ns = NEVER
        if arriving_ms >= _SLOW_MS:
            link.slow_ns = state.now_ns
        if link is state.upstream and state.now_ns >= self._told_ns + _BUSY_NS:
            neighbours = state.open_links(to_members=False)
            subscribers = [
                other.number
                for other in neighbours
                if other.subscribed_at is not None and other is not link
            ]
            if subscribers:
                self._told_ns = state.now_ns
                # They need not wait for parts and chunks longer than this edge does.
                busy = Busy(0 if link.has_stalled else arriving_ms)
                state.effects.append(Transmit(tuple(subscribers), busy))

    def advance(self, *, may_write: bool) -> None:
        state = self.state
        if not state.is_slow(state.upstream):
            self._dial_at_ns = NEVER
            return
        if self._dial_at_ns == NEVER:
            self._dial_at_ns = state.now_ns + TURN_NS + self.links.turn_wait_ns
        if may_write and state.due_or_wake(self._dial_at_ns):
            self.links.keep_member_alive()
