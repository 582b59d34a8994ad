"""Planted bugs of forwarding and transit: writes that are late, repeated or wrongly reported."""

from dataclasses import replace
from functools import cached_property

from msgspec import structs

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Forward, ForwardOutcome
from kvp2p.core.data.operations import Ending, not_applied
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.member.events import Effect, Event, PeerDown, Received, Reply, Send, Write
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS


class UnboundedQueue(Host):
    """The queue of messages for a slow peer has no limit [C10]."""

    def start(self) -> None:
        self.queue_messages_max = 1_000_000_000
        super().start()


class DeadlineFromArrival(Host):
    """The deadline of a forwarded write is counted from its arrival at the leader [I10]."""

    def deliver(self, event: Event) -> None:
        if isinstance(event, Received) and isinstance(event.message, Forward):
            deadline_ns = self.now().mono_ns + WRITE_DEADLINE_MS * MS
            event = replace(event, message=structs.replace(event.message, deadline_ns=deadline_ns))
        super().deliver(event)


class RetriedAsNew(Host):
    """A node repeats a write whose outcome is unknown [I10]."""

    @cached_property
    def _asked(self) -> dict[int, Write]:
        return {}

    def deliver(self, event: Event) -> None:
        if isinstance(event, Write):
            self._asked[event.request] = event
        super().deliver(event)

    def perform(self, effect: Effect) -> None:
        write = self._asked.pop(effect.request, None) if isinstance(effect, Reply) else None
        if (
            not isinstance(effect, Reply)
            or write is None
            or effect.outcome.ending is not Ending.UNKNOWN
        ):
            super().perform(effect)
            return
        life = self.life
        tell = self._waiting[effect.request]

        def retry() -> None:
            if self.is_alive and self.life == life:
                del self._waiting[effect.request]
                deadline_ns = self.now().mono_ns + WRITE_DEADLINE_MS * MS
                self.request(lambda request: Write(request, write.operations, deadline_ns), tell)

        self.world.schedule.after(100 * MS, retry)


class TransitRefusesSentWrite(Host):
    """A transit member that loses the leader refuses the writes that it has passed on [I10]."""

    @cached_property
    def _unanswered(self) -> dict[tuple[NodeId, int], None]:
        return {}

    def deliver(self, event: Event) -> None:
        shared = None if self.machine is None else getattr(self.machine, "shared", None)
        if isinstance(event, Received) and isinstance(event.message, Forward):
            self._unanswered[event.peer, event.message.request] = None
        elif isinstance(event, PeerDown) and shared is not None and event.peer == shared.leader:
            refusal = not_applied("no_leader", "the link to the leader has closed")
            for peer, request in list(self._unanswered):
                self.perform(Send(peer, ForwardOutcome(request, refusal)))
        super().deliver(event)

    def perform(self, effect: Effect) -> None:
        if isinstance(effect, Send) and isinstance(effect.message, ForwardOutcome):
            self._unanswered.pop((effect.peer, effect.message.request), None)
        super().perform(effect)


class TransitPushesNothing(Host):
    """Only the leader pushes entries, so a member behind a transit member must pull them [C18]."""

    def perform(self, effect: Effect) -> None:
        is_push = isinstance(effect, Send) and isinstance(effect.message, LogEntry)
        if not is_push or self.machine is None or self.machine.shared.leads:
            super().perform(effect)


class VisibleTooEarly(Host):
    """A node tells a client that a write is visible before the node has received it [I3]."""

    def deliver(self, event: Event) -> None:
        if isinstance(event, Received) and isinstance(event.message, ForwardOutcome):
            answer = event.message
            if answer.outcome.ending is Ending.ACKED and answer.request in self._waiting:
                tell, self._waiting[answer.request] = self._waiting[answer.request], lambda _: None
                tell(answer.outcome)
        super().deliver(event)
