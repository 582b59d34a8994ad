"""Chooses the node from which an edge fetches a part of a snapshot, or a missing chunk.

The upstream comes first, because the edges of a site then fetch the data over the uplink once.
But the upstream may be a relay that lacks the data, or withholds it. So the wait has a timeout:

                       no progress for _PATIENCE_NS
    ask the upstream ------------------------------> ask a member
                     <------------------------------
                 the upstream helps, or the member is slow too

*Progress* is a full part or a whole chunk. Less does not count, or a relay could stall the edge by
sending a few bytes at a time. A relay that claims to have a slow line gets more time, but delays
each part or chunk by at most SLOW_RELAY_NS. Only one link is asked at a time.

In and out: the caller reports answers and progress; requests go out.
"""

from typing import Final

from kvp2p.core.edges.connection import MS, NEVER
from kvp2p.core.edges.edge.links import Links
from kvp2p.core.edges.edge.shared_state import SLOW_RELAY_NS, EdgeLink, EdgeState
from kvp2p.core.edges.messages import PartRequest, SliceRequest

_PATIENCE_NS: Final = 10_000 * MS  # for progress, and for one answer; guess


class Asker:
    """Sends the requests of one kind. Snapshots and chunks have an `Asker` each."""

    def __init__(self, state: EdgeState, links: Links) -> None:
        self.state = state
        self.links = links
        self.asked: EdgeLink | None = None  # the link that owes an answer
        self._asked_ns = 0
        self._paused_until_ns = 0
        self._waiting_since_ns = state.now_ns  # for progress from the upstream

    # --- the source

    def begin_waiting(self, since_ns: int) -> None:
        """Count the patience with the upstream from this time."""
        self._waiting_since_ns = since_ns

    def choose_source(self) -> EdgeLink | None:
        """Return the link for a request of this edge itself.

        When the patience has ended, this makes the edge dial a member, or keep its link to one.
        """
        state, upstream = self.state, self.state.upstream
        excused_ns = self._excused_until_ns()
        if not state.due_or_wake(excused_ns + _PATIENCE_NS):
            return upstream
        if upstream is not None and excused_ns >= self._waiting_since_ns + SLOW_RELAY_NS:
            upstream.has_stalled = not upstream.is_member  # a relay has used up its excuse
        member, asked = state.request_member_link(), self.asked
        # Stay with the member that owes an answer. Otherwise each answer on one of two links would
        # replace the request on the other.
        if asked and asked.is_member and not state.due_or_wake(self._gives_up_at_ns(asked)):
            return asked
        return member or upstream

    def _excused_until_ns(self) -> int:
        """Return until when a slow line explains that the upstream has made no progress."""
        upstream, since_ns = self.state.upstream, self._waiting_since_ns
        if upstream is None or upstream.has_stalled:
            return since_ns
        # A relay may just claim to have a slow line, so its excuse has a limit.
        limit_ns = self.state.patience_ends(upstream, since_ns, 0)
        return min(limit_ns, max(since_ns, upstream.slow_ns))

    def on_progress(self, link: EdgeLink | None) -> None:
        """Go on with the upstream if it has helped, or if the member is slow, too."""
        state, upstream = self.state, self.state.upstream
        if link is upstream:
            self.begin_waiting(state.now_ns)
        elif upstream is not None and state.is_slow(link):
            upstream.has_stalled = False
            self.begin_waiting(state.now_ns)

    # --- the request

    def due_or_wake(self, source: EdgeLink) -> bool:
        """Return whether a request may go to this link now. If not, set the timer."""
        state = self.state
        is_free = state.due_or_wake(self._gives_up_at_ns(source))
        return is_free and state.due_or_wake(self._paused_until_ns)

    def _gives_up_at_ns(self, link: EdgeLink) -> int:
        """Return until when an answer may come on a link. If it owes none, that is in the past."""
        if link is not self.asked or link.number not in self.state.links:
            return -NEVER
        return self.state.patience_ends(link, self._asked_ns, _PATIENCE_NS)

    def ask(self, source: EdgeLink, request: PartRequest | SliceRequest) -> None:
        self.state.send(source, request)
        self.expect_answer(source)

    def expect_answer(self, source: EdgeLink) -> None:
        """Wait for an answer, or for a further one."""
        self.asked, self._asked_ns = source, self.state.now_ns
        if source.is_member:  # a link without heartbeats can die unnoticed
            self.links.expect_answer(source)
        self.state.wake_at(self._asked_ns + _PATIENCE_NS)

    def on_answered(self) -> None:
        self.asked = None

    def pause(self, length_ns: int) -> None:
        """Send no request for this long."""
        self._paused_until_ns = self.state.now_ns + length_ns
