"""The data behind simulated links: what the network knows of hosts, links and their two ends."""

from collections import deque
from dataclasses import dataclass, field
from typing import Final, Protocol

from kvp2p.core.data.messages import Lane, Message
from kvp2p.core.ids import NodeId
from kvp2p.core.member.events import Event
from tests.simulator.world.clocks import Oscillator

Direction = tuple[NodeId, NodeId]  # sender, receiver
Pair = tuple[NodeId, NodeId]  # the nodes at both ends of a link, the smaller id first


def pair_of(one: NodeId, other: NodeId) -> Pair:
    """Return the `Pair` of two nodes that are given in any order."""
    return (one, other) if one < other else (other, one)


QUEUE_RESERVE: Final = 24  # further messages in a full queue, if they may not be dropped


class Endpoint(Protocol):
    """A host, as the network sees it.

    `life` counts the starts of its process. Events for a process that has ended are lost.
    """

    node: NodeId
    url: str
    is_alive: bool
    life: int

    # The size of the queue of each lane. `Network._drop` says what happens when a queue is full.
    queue_messages_max: int

    @property
    def is_paused(self) -> bool: ...

    @property
    def oscillator(self) -> Oscillator: ...

    @property
    def booted_ns(self) -> int:
        """Return the oscillator's time when this process's monotonic clock was zero.

        The monotonic clock is the oscillator's time minus this value.
        """
        ...

    def deliver(self, event: Event) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkProfile:
    """How links behave in one run."""

    delay_ms: float = 1.0  # the shortest delay, in one direction
    jitter_ms: float = 1.0  # mean of an exponential delay that is added to `delay_ms`
    timeout_ms: float = 5_000.0  # a link ends when a cut holds back its bytes for this long
    drop_chance: float = 0.0  # chance that a message is treated as if its queue were full
    redial_ms_max: float = 1_000.0  # longest time between two attempts to reach a peer
    is_encoded: bool = False  # messages are encoded and decoded as on real links
    queue_messages_max: int = 4_096  # size of the queue of each lane; of the inbox in real nodes


@dataclass(frozen=True, slots=True)
class Datagrams:
    """The chances that a message is lost, arrives twice, or arrives out of order.

    A message that arrives out of order is up to a second late.
    """

    lost: float
    doubled: float
    strayed: float


@dataclass(slots=True)
class LinkEnd:
    """One end of a link, with the messages that are on their way to it."""

    host: Endpoint
    life: int
    booted_ns: int
    is_up: bool = False  # the host got PeerUp, and no PeerDown since
    up_ns: int = 0
    # when the link has ended: messages that arrive after this time are lost
    lost_after_ns: int | None = None
    last_arrival_ns: dict[Lane, int] = field(default_factory=dict)
    queues: dict[Lane, deque[Message | bytes]] = field(
        default_factory=lambda: {lane: deque() for lane in Lane}
    )
    # How many messages of each lane a cut holds back.
    held_back: dict[Lane, int] = field(default_factory=lambda: dict.fromkeys(Lane, 0))
    # Rises when a slow lane becomes fast again, which cancels the arrivals scheduled on it.
    speed_ups: dict[Lane, int] = field(default_factory=lambda: dict.fromkeys(Lane, 0))

    @property
    def is_alive(self) -> bool:
        """Return whether the process that had this link still runs."""
        return self.host.is_alive and self.host.life == self.life


@dataclass(slots=True)
class Link:
    """A connection between two hosts."""

    number: int
    ends: dict[NodeId, LinkEnd]
    is_broken: bool = False

    def other(self, node: NodeId) -> LinkEnd:
        """Return the end that is not at this node."""
        first, second = self.ends.values()
        return second if first.host.node == node else first
