"""Planted bugs of elections: forgotten votes, and leaders that lack entries or do not step down."""

from dataclasses import replace

from msgspec import structs

from kvp2p.core.data.messages import RequestVote, Vote
from kvp2p.core.ids import FIRST_DISK, VERSION_BYTES, Version
from kvp2p.core.member.events import Event, Received, Send
from tests.simulator.world.host import Host


class VoteForOlderLog(Host):
    """A node votes for a candidate whose last position is below its own [I2]."""

    def deliver(self, event: Event) -> None:
        if isinstance(event, Received) and isinstance(event.message, RequestVote):
            newest = Version(b"\xff" * VERSION_BYTES)
            event = replace(event, message=structs.replace(event.message, last=newest))
        super().deliver(event)


class VotesTwice(Host):
    """A node votes for every candidate of a term whose log is new enough [I2]."""

    def deliver(self, event: Event) -> None:
        super().deliver(event)
        if self.is_paused or self.machine is None or not isinstance(event, Received):
            return
        request, shared = event.message, self.machine.shared
        if (
            isinstance(request, RequestVote)
            and request.term >= shared.term
            and request.last >= shared.store.tail.last
        ):
            self.perform(Send(event.peer, Vote(request.term, shared.disk, request.is_pre_vote)))


class RestoredDiskVotes(Host):
    """A node with a lost or restored disk counts as the voter that it was before [I2]."""

    def start(self) -> None:
        with self.disk.store.write() as txn:
            txn.set_disk(FIRST_DISK)
        super().start()


class DeposedLeaderGoesOn(Host):
    """A leader ignores all messages of later terms [I2]."""

    def deliver(self, event: Event) -> None:
        if isinstance(event, Received) and self.machine is not None:
            shared = self.machine.shared
            if shared.leads and getattr(event.message, "term", 0) > shared.term:
                return
        super().deliver(event)
