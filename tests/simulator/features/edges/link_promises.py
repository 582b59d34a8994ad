"""Checks that no edge makes the outcome of a write unknown by the way it uses its links.

Keeps true: it raises an alarm unless all of this holds [I10].
* An edge sends no write on a dead link that has brought nothing for a second.
* An edge closes no living link on which a caller's write still waits for its answer.
In and out: each message that is sent in; alarms out.
"""

from __future__ import annotations

from typing import Final
from weakref import WeakKeyDictionary

from kvp2p.core.edges.messages import EdgeMessage, Goodbye, WriteRequest, WriteResponse
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.hosts import EdgeHost
from tests.simulator.features.edges.inspector import Inspector
from tests.simulator.features.edges.network import End
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.world.virtual_time import MS

_IDLE_NS: Final = 1_200 * MS  # a second on a slow clock
_LONG_TRIP_MS: Final = 2_000  # as the guide of edges says


class LinkPromises:
    """Watches the messages of a mesh."""

    def __init__(self, inspector: Inspector) -> None:
        self._inspector = inspector
        self._unanswered = WeakKeyDictionary[End, set[int]]()
        network = inspector.mesh.network
        self._inspect, network.on_sent = network.on_sent, self._on_sent

    def _on_sent(self, end: End, message: EdgeMessage) -> None:
        self._inspect(end, message)
        edge = end.node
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
                link = state.links.get(end.number)
                is_long = link is not None and link.trip_ms > _LONG_TRIP_MS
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
