"""The message queues of a link: priorities, limits and credit, without I/O.

Decides: the sending order (control, then data, then chunks), which messages share a payload, and
how many more bytes may be sent to the peer now (the credit).
Keeps true:
* I9. The queued bytes of each lane are limited. In the lanes for data and for chunks, at most
  CREDIT_BYTES_MAX bytes are sent before the peer's host has processed them. A sender waits at this
  limit, and a receiver ends the link when the peer exceeds it.
* I10. A forwarded write whose deadline passes in the queue is never sent.
In and out: encoded messages and payloads. `link.py` has the tasks that use these queues.

A payload is one websocket message that holds several messages of kvp2p, because each websocket
message costs much processor time. It has control messages first, then messages of at most one other
lane. Both nodes count the whole payload against the credit of that other lane. Payloads with chunks
are shorter than others, because all later messages wait until the payload is sent.

Each time the receiver's host has processed an eighth of CREDIT_BYTES_MAX, the receiver returns
credit: it allows the sender to send as many bytes again. So the receiver never keeps back more than
about an eighth of the credit, and the rest is enough for any payload. The sender has to wait for
credit if the receiver processes messages more slowly than they arrive, or if more than the whole
credit fits into one round trip.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from kvp2p.core.data.messages import LANE_OF, Lane, Message
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import (
    CHUNK_CREDIT_BYTES_MAX,
    CHUNK_PAYLOAD_BYTES_MAX,
    CONTROL_QUEUE_BYTES_MAX,
    CREDITS_PER_WINDOW,
    DATA_CREDIT_BYTES_MAX,
    DATA_QUEUE_BYTES_MAX,
    MESH_MESSAGE_BYTES_MAX,
    QUEUE_RESERVE_BYTES,
    SHARED_PAYLOAD_BYTES_MAX,
)
from kvp2p.core.wire.mesh_codec import pack
from kvp2p.core.wire.mesh_format import PACK_HEAD_BYTES, Credit, LinkMessage
from kvp2p.net.clocks import MONOTONIC_CLOCK, MonotonicClock

QUEUE_BYTES_MAX: Final = {
    Lane.CONTROL: CONTROL_QUEUE_BYTES_MAX,
    Lane.DATA: DATA_QUEUE_BYTES_MAX,
    Lane.CHUNKS: DATA_QUEUE_BYTES_MAX,
}
# The limit for chunks is small, because messages that are sent later wait behind the chunks that
# are still on their way.
CREDIT_BYTES_MAX: Final = {Lane.DATA: DATA_CREDIT_BYTES_MAX, Lane.CHUNKS: CHUNK_CREDIT_BYTES_MAX}
PAYLOAD_BYTES_MAX: Final = {Lane.DATA: MESH_MESSAGE_BYTES_MAX, Lane.CHUNKS: CHUNK_PAYLOAD_BYTES_MAX}
# The memory that a queued message needs besides its own bytes. The queue limits count it too.
# Otherwise a queue could hold millions of tiny messages.
MESSAGE_OVERHEAD_BYTES: Final = 100


def lane_of(message: Message | LinkMessage) -> Lane:
    """Return the lane of a message. Pings, pongs and credit belong to the control lane."""
    return LANE_OF.get(type(message), Lane.CONTROL)


class SendLanes:
    """Encoded messages that wait to be sent."""

    __slots__ = ("_clock", "_in_flight", "_queues", "_waiting")

    def __init__(self, clock: MonotonicClock = MONOTONIC_CLOCK) -> None:
        self._clock = clock
        self._queues: dict[Lane, deque[tuple[bytes, int | None]]] = {lane: deque() for lane in Lane}
        self._waiting = dict.fromkeys(Lane, 0)
        self._in_flight = {Lane.DATA: 0, Lane.CHUNKS: 0}  # sent, but not yet processed by the peer

    @property
    def is_empty(self) -> bool:
        return not any(self._waiting.values())

    def waiting_bytes(self, lane: Lane) -> int:
        """Return the bytes that wait in a lane, including the overhead of each message."""
        return self._waiting[lane]

    def push(
        self,
        lane: Lane,
        element: bytes,
        expires_ns: int | None = None,
        *,
        may_use_reserve: bool = True,
    ) -> bool:
        """Queue an encoded message. Return False when the lane is full.

        A message that is still queued when CLOCK_MONOTONIC reaches `expires_ns` is never sent.
        Without `may_use_reserve`, the lane is full QUEUE_RESERVE_BYTES earlier.
        """
        more = len(element) + MESSAGE_OVERHEAD_BYTES
        reserve = 0 if may_use_reserve else QUEUE_RESERVE_BYTES
        if self._waiting[lane] + more > QUEUE_BYTES_MAX[lane] - reserve:
            return False
        self._queues[lane].append((element, expires_ns))
        self._waiting[lane] += more
        return True

    def next_payload(self) -> tuple[Lane, int, bytes] | None:
        """Take messages from the queues and pack them into one payload. Return its lane, the number
        of its messages, and its bytes.

        Returns None when the queues are empty, or when the credit does not allow another message.
        """
        elements = self._take(Lane.CONTROL, MESH_MESSAGE_BYTES_MAX - PACK_HEAD_BYTES)
        spent = PACK_HEAD_BYTES + sum(map(len, elements))
        for lane, in_flight in self._in_flight.items():
            if not self._waiting[lane]:
                continue
            payload_bytes_max = SHARED_PAYLOAD_BYTES_MAX if elements else PAYLOAD_BYTES_MAX[lane]
            more = self._take(
                lane, min(payload_bytes_max, CREDIT_BYTES_MAX[lane] - in_flight) - spent
            )
            if more:
                payload = pack(elements + more)
                self._in_flight[lane] = in_flight + len(payload)
                return lane, len(elements) + len(more), payload
        return (Lane.CONTROL, len(elements), pack(elements)) if elements else None

    def _take(self, lane: Lane, room: int) -> list[bytes]:
        queue = self._queues[lane]
        elements: list[bytes] = []
        while queue:
            element, expires_ns = queue[0]
            if len(element) > room:
                break
            queue.popleft()
            self._waiting[lane] -= len(element) + MESSAGE_OVERHEAD_BYTES
            if expires_ns is None or self._clock.mono_ns() < expires_ns:
                room -= len(element)
                elements.append(element)
        return elements

    def restore_credit(self, credit: Credit) -> None:
        """Record that the peer has processed some bytes. This node may then send as many more.

        Raises RemoteProtocolError when the peer claims to have processed more than was sent.
        """
        in_flight = self._in_flight[credit.lane]
        if credit.taken_bytes > in_flight:
            raise RemoteProtocolError(
                f"the peer returned credit for {credit.taken_bytes} bytes,"
                f" but {in_flight} are in flight"
            )
        self._in_flight[credit.lane] = in_flight - credit.taken_bytes


@dataclass(slots=True, eq=False)
class _IncomingLane:
    """Received messages of one lane that the host has not taken yet, and three counts of bytes.

    `queued` counts the bytes of these messages, and `delivered` the bytes that the host is
    processing now. `processed` counts the bytes that the host has processed, but for which the peer
    has not got credit yet.
    """

    messages: list[Message] = field(default_factory=list)
    queued: int = 0
    delivered: int = 0
    processed: int = 0

    def total(self) -> int:
        return self.queued + self.delivered + self.processed


class ReceiveLanes:
    """Received messages that wait for the host, by lane."""

    __slots__ = ("_lanes",)

    def __init__(self) -> None:
        self._lanes = {lane: _IncomingLane() for lane in Lane}

    def push(self, lane: Lane, messages: Sequence[Message], payload_bytes: int) -> None:
        """Queue the messages of one payload.

        Raises RemoteProtocolError when the peer exceeds its credit, or sends control messages
        faster than the host processes them.
        """
        if not messages:
            return
        if lane is Lane.CONTROL:
            payload_bytes += len(messages) * MESSAGE_OVERHEAD_BYTES
        limit = CREDIT_BYTES_MAX.get(lane, CONTROL_QUEUE_BYTES_MAX)
        incoming = self._lanes[lane]
        incoming.queued += payload_bytes
        if incoming.total() > limit:
            raise RemoteProtocolError(
                f"more than {limit} bytes of {lane.name.lower()} messages are waiting"
            )
        incoming.messages += messages

    def take(self) -> list[Message]:
        """Remove and return all waiting messages, control first.

        Call this only after the host has processed the messages that the previous call returned.
        They count as processed from now on, and the peer gets credit for them.
        """
        messages: list[Message] = []
        for lane, incoming in self._lanes.items():
            if incoming.delivered and lane is not Lane.CONTROL:
                incoming.processed += incoming.delivered
            incoming.delivered, incoming.queued = incoming.queued, 0
            if incoming.messages:
                messages += incoming.messages
                incoming.messages = []
        return messages

    def add_processed(self, lane: Lane, payload_bytes: int) -> bool:
        """Count a payload that was processed without being queued. Return whether credit is due."""
        incoming = self._lanes[lane]
        incoming.processed += payload_bytes
        return incoming.processed >= CREDIT_BYTES_MAX[lane] // CREDITS_PER_WINDOW

    def credit_due(self) -> list[Credit]:
        """Return the credit messages for the peer. Send them all: they are not repeated."""
        due: list[Credit] = []
        for lane in (Lane.DATA, Lane.CHUNKS):
            incoming = self._lanes[lane]
            if incoming.processed >= CREDIT_BYTES_MAX[lane] // CREDITS_PER_WINDOW:
                due.append(Credit(lane, incoming.processed))
                incoming.processed = 0
        return due
