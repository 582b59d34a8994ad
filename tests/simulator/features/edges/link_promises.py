"""Checks that no edge makes the outcome of a write unknown by the way it uses its links.

Keeps true: it raises an alarm unless all of this holds [I10].
* An edge sends no write on a dead link that has brought nothing for a second.
* An edge closes no living link on which a caller's write still waits for its answer.
In and out: each message that is sent, and each that arrives, in; alarms out.
"""

from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

from kvp2p.core.edges.events import Arrived, LinkOpened
from kvp2p.core.edges.messages import EdgeMessage, Goodbye, WriteRequest, WriteResponse
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.hosts import EdgeHost
from tests.simulator.features.edges.inspector import Inspector
from tests.simulator.features.edges.network import OPENING_TRIPS, End, LinkEvent
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.world.virtual_time import MS

_IDLE_NS: Final = 1_200 * MS  # a second on a slow clock
_LONG_TRIP_NS: Final = 2_000 * MS  # as the guide of edges says


@dataclass(slots=True)
class _RoundTrips:
    """What the network shows of a link. The edge's own measurement must not excuse it."""

    last_ns: int
    asked_ns: dict[int, int] = field(default_factory=dict)  # by the number of a write or a probe

    def is_long(self, heard_ns: int) -> bool:
        """Return whether the last one was long, or one that other bytes have ended since."""
        open_ns = (heard_ns - asked_ns for asked_ns in self.asked_ns.values())
        return max([self.last_ns, *open_ns]) > _LONG_TRIP_NS


class LinkPromises:
    """Watches the messages of a mesh."""

    def __init__(self, inspector: Inspector) -> None:
        self._inspector = inspector
        self._unanswered = WeakKeyDictionary[End, set[int]]()
        self._trips = WeakKeyDictionary[End, _RoundTrips]()
        network = inspector.mesh.network
        network.on_arrived = self._on_arrived
        self._inspect, network.on_sent = network.on_sent, self._on_sent

    def _on_arrived(self, end: End, event: LinkEvent) -> None:
        match event:
            case LinkOpened():
                self._trips[end] = _RoundTrips((end.heard_ns - end.dialled_ns) // OPENING_TRIPS)
            case Arrived(message=WriteResponse(request=request)) if trips := self._trips.get(end):
                if (asked_ns := trips.asked_ns.pop(request, None)) is not None:
                    trips.last_ns = end.heard_ns - asked_ns

    def _on_sent(self, end: End, message: EdgeMessage) -> None:
        self._inspect(end, message)
        edge = end.node
        if isinstance(message, WriteRequest) and isinstance(edge, EdgeHost) and end in self._trips:
            self._trips[end].asked_ns[message.request] = edge.schedule.now_ns
        if isinstance(message, WriteResponse) and end.peer is not None:
            self._unanswered.get(end.peer, set()).discard(message.request)
        elif not isinstance(edge, EdgeHost) or edge.lie is not None:
            return
        elif isinstance(message, WriteRequest) and message.token:
            self._unanswered.setdefault(end, set()).add(message.request)
            state = edge.machine.state
            is_idle = edge.schedule.now_ns > end.heard_ns + _IDLE_NS
            if is_idle and _is_dead(end):
                is_full = state.is_slow(state.upstream)
                is_long = self._trips[end].is_long(end.heard_ns)
                if not Exemption.NO_PROBE_ON_A_SLOW_LINE.applies(is_full or is_long):
                    self._alarm(edge, "sends a write on an idle link that has died")
        elif isinstance(message, Goodbye) and not _is_dead(end):
            is_open = any(map(edge.is_waiting, self._unanswered.get(end, ())))
            is_distrusted = message.reason.endswith(("a new signing key", "a new epoch"))
            if is_open and not Exemption.NO_DRAIN_WITHOUT_TRUST.applies(is_distrusted):
                self._alarm(edge, f"closes a link with an open write: {message.reason}")

    def _alarm(self, edge: EdgeHost, text: str) -> None:
        self._inspector.alarm(edge.name, [Problem("I10", text)])


def _is_dead(end: End) -> bool:
    return end.link is not None and end.link.is_dead
