"""Asks edges to report at once, while a client waits for them to get a write.

An edge normally reports only every 30 s, which is too slow for `kvp2p wait`. So the publisher adds
a *call* with the awaited version to the deltas of the streams that have the namespace. An edge
reports as soon as its readers see that version. A call is a lease: it ends unless the waiting
client renews it, and at most CALLS_MAX namespaces have one [I9].

Keeps true
* A call begins only when this member has its version. So the next delta takes an edge there.
* A namespace gets a new call only for a later version, and only after a pause that grows with the
  number of links that the last call has reached. So no client can flood a member with reports.

In and out: `Awaited` events in; the call of a stream, and the namespaces with a new call, out.
"""

from collections.abc import Container
from dataclasses import dataclass
from typing import Final

from kvp2p.core.edges.connection import MS, NEVER
from kvp2p.core.edges.events import Awaited
from kvp2p.core.edges.messages import ReportCall
from kvp2p.core.edges.shown import ALL_NAMESPACES
from kvp2p.core.ids import VERSION_ZERO, NamespaceId, Version
from kvp2p.core.limits import WAITS_MAX

CALLS_MAX: Final = 4 * WAITS_MAX  # namespaces for which one member calls for reports; guess
LEASE_NS: Final = 4_000 * MS  # a member that hangs delays the next renewal by 2 s
_PAUSE_NS_PER_LINK: Final = MS // 2  # a link may bring several reports, of 0.15 ms each; guess
_ALL_PAUSE_FACTOR: Final = 40  # the lists call all edges, and a console asks again and again


@dataclass(slots=True)
class _Lease:
    awaited: Version = VERSION_ZERO
    ends_ns: int = 0
    call: ReportCall | None = None
    send_ns: int = NEVER
    next_call_ns: int = 0

    def has_news(self, position: Version) -> bool:
        return (self.call.version if self.call else VERSION_ZERO) < self.awaited <= position


class ReportCalls:
    """The calls of one publisher. `advance` is due at `wake_at_ns`, and for each new position."""

    def __init__(self) -> None:
        self.wake_at_ns = NEVER
        self._leases: dict[NamespaceId, _Lease] = {}

    def renew(self, event: Awaited, now_ns: int) -> None:
        """Record a wait. Beyond the limit, the client gets only the regular reports."""
        if event.namespace in self._leases or len(self._leases) < CALLS_MAX:
            lease = self._leases.setdefault(event.namespace, _Lease())
            lease.awaited = max(lease.awaited, event.version)
            lease.ends_ns = now_ns + LEASE_NS

    def advance(self, position: Version, now_ns: int) -> list[NamespaceId]:
        """Begin and end calls. Return the namespaces whose streams must send a delta now.

        The caller passes each of them to `on_called`.
        """
        self.wake_at_ns = NEVER
        called = []
        for namespace, lease in list(self._leases.items()):
            if now_ns >= max(lease.ends_ns, lease.next_call_ns):
                del self._leases[namespace]
                continue
            if now_ns >= lease.ends_ns:
                lease.call, lease.send_ns = None, NEVER
            elif now_ns >= lease.send_ns:
                lease.send_ns = NEVER
                called.append(namespace)
            elif lease.send_ns == NEVER and lease.has_news(position):
                if now_ns < lease.next_call_ns:
                    self.wake_at_ns = min(self.wake_at_ns, lease.next_call_ns)
                    continue
                lease.call = ReportCall(lease.awaited, now_ns // MS)
                # An edge ignores a delta with the position and the clock of the one before it.
                lease.send_ns = now_ns + 1 * MS
            self.wake_at_ns = min(self.wake_at_ns, lease.send_ns)
        return called

    def on_called(self, namespace: NamespaceId, links: int, now_ns: int) -> None:
        """Note how many links get the new call of a namespace."""
        factor = _ALL_PAUSE_FACTOR if namespace == ALL_NAMESPACES else 1
        self._leases[namespace].next_call_ns = now_ns + factor * links * _PAUSE_NS_PER_LINK

    def call_for(self, held: Container[NamespaceId]) -> ReportCall | None:
        """Return the call of a stream with these namespaces. It stands for all of their calls."""
        calls = [
            lease.call
            for namespace, lease in self._leases.items()
            if lease.call and (namespace in held or namespace == ALL_NAMESPACES)
        ]
        if not calls:
            return None
        return ReportCall(max(call.version for call in calls), max(call.number for call in calls))
