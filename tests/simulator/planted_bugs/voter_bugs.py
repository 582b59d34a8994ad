"""Planted bugs of availability: voters that answer, but cannot ack."""

from dataclasses import replace

from msgspec import structs

from kvp2p.core.data.messages import Digest
from kvp2p.core.ids import VERSION_ZERO
from kvp2p.core.member.events import Event, Received
from tests.simulator.world.host import Host


class NothingIsOverdue(Host):
    """A leader counts on each voter that answers, however far it is behind [C21]."""

    def deliver(self, event: Event) -> None:
        super().deliver(event)
        if self.machine is not None and (leader := self.machine.election.leader) is not None:
            leader.quorum.recent_lasts.clear()
            leader.quorum.recent_lasts.append(VERSION_ZERO)


class VoterAddedTooEarly(NothingIsOverdue):
    """A leader makes voters of nodes that lack chunks, and waits for their acks [C20]."""

    def deliver(self, event: Event) -> None:
        if isinstance(event, Received) and isinstance(digest := event.message, Digest):
            event = replace(event, message=structs.replace(digest, ackable=digest.position))
        super().deliver(event)
