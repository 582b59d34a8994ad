"""Lets an edge get large values from its neighbours after its start, and for a new namespace.

A new edge may become the root of its site, or may not have found the root yet. It would then ask a
member for values that its neighbours have already, and they would cross the uplink again. So it
asks the neighbours for each chunk first, one after the other. Each neighbour has a budget of time
that it may waste during one load, so one that is slow or lies delays the edge only a little.
"""

from typing import Final

from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.edge.shared_state import EdgeLink, EdgeState
from kvp2p.core.limits import EDGE_NEIGHBOURS_MAX

_FIRST_LINK_NS: Final = 3_000 * MS  # as long as the dial of a neighbour may take
_WASTED_NS_MAX: Final = 5_000 * MS  # by one neighbour; guess
_CHUNK_NS: Final = 2_000 * MS  # a chunk is worth this time: 256 KiB at 1 Mbit/s; guess


class FirstValues:
    """Chooses the source of each chunk until the edge has loaded what the site already has."""

    def __init__(self, state: EdgeState) -> None:
        self.state = state
        self._began_ns: int | None = None
        self._asked: EdgeLink | None = None
        self._asked_ns = 0
        self._lacking: set[str] = set()  # the neighbours that were asked for the present chunk
        self._wasted_ns: dict[str, int] = {}  # by neighbour

    def choose_source(self, usual: EdgeLink | None) -> EdgeLink | None:
        """Return the link to ask for the present chunk in place of a member, or None to wait."""
        state = self.state
        was_current = state.clock.age_ms(state.current_ms) * MS <= state.now_ns - state.started_ns
        if was_current and not state.store.progress.loading:
            self._began_ns = self._asked = None
            self._wasted_ns.clear()
            self._lacking.clear()
            return usual
        if self._began_ns is None:
            self._began_ns = state.now_ns
        if (asked := self._asked) is not None:
            if asked.number in state.links and not state.due_or_wake(self._gives_up_at_ns(asked)):
                return asked
            self.on_lacking(asked)
        if usual is not None and not usual.is_member:
            return usual
        neighbours = state.open_links(to_members=False)
        if state.enrolment.neighbours and not neighbours:
            return usual if state.due_or_wake(self._began_ns + _FIRST_LINK_NS) else None
        for link in neighbours if len(self._wasted_ns) < EDGE_NEIGHBOURS_MAX else ():
            if (
                link.name not in self._lacking
                and self._wasted_ns.get(link.name, 0) < _WASTED_NS_MAX
            ):
                self._asked, self._asked_ns = link, state.now_ns
                state.wake_at(self._gives_up_at_ns(link))
                return link
        return usual

    def _gives_up_at_ns(self, link: EdgeLink) -> int:
        return self._asked_ns + _WASTED_NS_MAX - self._wasted_ns.get(link.name, 0)

    def _end_wait(self, link: EdgeLink, worth_ns: int) -> None:
        waited_ns = self.state.now_ns - self._asked_ns
        self._wasted_ns[link.name] = max(
            0, self._wasted_ns.get(link.name, 0) + waited_ns - worth_ns
        )
        self._asked = None

    def on_lacking(self, link: EdgeLink) -> bool:
        """Note that a link lacks the chunk. Return whether the edge should ask another for it."""
        if link is not self._asked:
            self._lacking.clear()  # the edge goes on with another chunk
            return False
        self._end_wait(link, 0)
        self._lacking.add(link.name)
        return True

    def on_chunk(self, link: EdgeLink) -> None:
        """Note that the present chunk has arrived, and has the right hash."""
        self._lacking.clear()
        if link is self._asked:
            self._end_wait(link, _CHUNK_NS)
