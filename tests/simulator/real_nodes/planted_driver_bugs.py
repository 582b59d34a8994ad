"""Planted bugs of the real driver. Only tests and `scripts/simulate --real --planted` use them.

Each bug is a subclass of the driver that misuses its links, its inbox or its store writer. The
product has no switch for them.
"""

import trio
from msgspec import structs

from kvp2p.core.data.messages import Forward, Message
from kvp2p.core.ids import NodeId, Now
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.member.events import Event, PeerUp
from kvp2p.server.node.member_driver import BatchOutcome
from tests.simulator.planted_bugs.disk_bugs import AcknowledgeBeforePersist
from tests.simulator.real_nodes.real_host import RealHost, SimulatedDriver
from tests.simulator.world.virtual_time import MS


class _UnboundedInbox(SimulatedDriver):
    """The inbox accepts events although it is full [I9]."""

    async def _wait_for_room(self) -> None:
        await trio.lowlevel.checkpoint()


class _ForwardSentTwice(SimulatedDriver):
    """When a link ends, the writes that were forwarded on it are sent again on the next link
    [I10].
    """

    def _send(self, peer: NodeId, message: Message) -> None:
        super()._send(peer, message)
        if isinstance(message, Forward):
            self.__dict__.setdefault("forwards", []).append((peer, message))

    def _handle(self, event: Event, now: Now) -> None:
        super()._handle(event, now)
        if isinstance(event, PeerUp):
            forwards = self.__dict__.pop("forwards", [])
            for peer, forward in forwards:
                if forward.deadline_ns > now.mono_ns:
                    self._send(peer, forward)


class _ReportedInReverse(SimulatedDriver):
    """The driver reports the batches of one sync in reverse order."""

    def on_batch_done(self, ticket: int, ending: BatchOutcome) -> None:
        super().on_batch_done(ticket, ending)
        self._inbox.appendleft(self._inbox.pop())


class _DeadlineFromArrival(SimulatedDriver):
    """The deadline of a forwarded write is counted from its arrival at the leader [I10]."""

    def _add_message(self, peer: NodeId, message: Message) -> None:
        if isinstance(message, Forward):
            message = structs.replace(
                message, deadline_ns=self.now().mono_ns + WRITE_DEADLINE_MS * MS
            )
        super()._add_message(peer, message)


class ReportedBeforeSync(AcknowledgeBeforePersist, RealHost):
    """A batch is reported as durable before its sync, so a crash can lose acknowledged writes
    [I5].
    """


def _driven_by(driver: type[SimulatedDriver]) -> type[RealHost]:
    return type(driver.__name__, (RealHost,), {"driver_type": driver, "__doc__": driver.__doc__})


PLANTED_DRIVER_BUGS: dict[str, type[RealHost]] = {
    "unbounded inbox": _driven_by(_UnboundedInbox),
    "forwarded write sent twice": _driven_by(_ForwardSentTwice),
    "batch reported before its sync": ReportedBeforeSync,
    "batches reported in reverse order": _driven_by(_ReportedInReverse),
    "deadline counted from arrival": _driven_by(_DeadlineFromArrival),
}
