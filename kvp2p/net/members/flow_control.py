"""The message queues of a link: priorities, limits, fragments and credit, without I/O.

Decides: the sending order (that of `Lane`), which messages share a payload, where a message is cut,
and how many more bytes the peer has room for (the credit). `pacing.py` decides how many the line
has room for.
Keeps true:
* The queued bytes of each lane are limited [I9]. In each lane except control, at most
  CREDIT_BYTES_MAX bytes are sent before the peer's host has processed them. A sender waits at this
  limit, and a receiver ends the link when the peer exceeds it.
* A forwarded write whose deadline passes in the queue is never sent completely, because its client
  may have given up [I10].
* On a slow line, a payload ends inside a message whenever more of its lane is waiting. So the peer
  knows that more is on its way, and does not ask for it again.
In and out: encoded messages and payloads. `link.py` has the tasks that use these queues.

A payload is one websocket message that holds several messages of kvp2p, because each websocket
message costs much processor time. It has control messages first, then messages of at most one other
lane. Both nodes count the whole payload against the credit of that other lane. All later messages
wait until the payload is sent. So payloads are short on a thin line, and those with chunks always.

Each time the receiver's host has processed an eighth of CREDIT_BYTES_MAX, the receiver returns
credit: it allows the sender to send as many bytes again. So the receiver never keeps back more than
about an eighth of the credit, and the rest is enough for any payload. The sender has to wait for
credit if the receiver processes messages more slowly than they arrive, or if more than the whole
credit fits into one round trip.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from kvp2p.core.data.messages import (
    DROPPABLE,
    Append,
    Digest,
    Forward,
    Heartbeat,
    Lane,
    LaneFragment,
    Message,
    lane_of,
)
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import CHUNK_PART_BYTES, MESH_MESSAGE_BYTES_MAX
from kvp2p.core.wire.mesh_codec import encode_message, pack, unpack_link
from kvp2p.core.wire.mesh_format import (
    ELEMENT_BYTES_MAX,
    LINK_MESSAGES,
    PACK_HEAD_BYTES,
    Credit,
    LinkMessage,
    ReceiptRequest,
)
from kvp2p.net.clocks import MONOTONIC_CLOCK, MonotonicClock
from kvp2p.net.members.pacing import FAST_PAYLOAD_BYTES, Pace

CONTROL_QUEUE_BYTES_MAX: Final = 1024 * 1024
DATA_QUEUE_BYTES_MAX: Final = 4 * 1024 * 1024
# The end of each queue is kept for messages that may not be dropped. So a burst of entries does not
# end the link at the next StageChunks. Guess: those of 40 of the largest values.
QUEUE_RESERVE_BYTES: Final = 128 * 1024
DATA_CREDIT_BYTES_MAX: Final = 2 * 1024 * 1024  # data that is sent and not yet consumed by the peer
# The receiver returns credit each time it has consumed an eighth of a lane's credit bytes.
CREDITS_PER_WINDOW: Final = 8
# Bytes of data that may share a payload with control messages. A control message waits for them no
# longer than for the unsent bytes in the kernel.
SHARED_PAYLOAD_BYTES_MAX: Final = 16 * 1024
CHUNK_PAYLOAD_BYTES_MAX: Final = CHUNK_PART_BYTES + 1024  # one part and its head
# Bytes of chunks that are sent and not yet consumed by the peer. They delay later messages. Guess.
CHUNK_CREDIT_BYTES_MAX: Final = 512 * 1024
QUEUE_BYTES_MAX: Final = dict.fromkeys(Lane, DATA_QUEUE_BYTES_MAX) | {
    Lane.CONTROL: CONTROL_QUEUE_BYTES_MAX
}
# The limit for chunks is small, because messages that are sent later wait behind the chunks that
# are still on their way.
CREDIT_BYTES_MAX: Final = {
    Lane.DATA: DATA_CREDIT_BYTES_MAX,
    Lane.SNAPSHOTS: DATA_CREDIT_BYTES_MAX,
    Lane.CHUNKS: CHUNK_CREDIT_BYTES_MAX,
}
PAYLOAD_BYTES_MAX: Final = {
    Lane.DATA: MESH_MESSAGE_BYTES_MAX,
    Lane.SNAPSHOTS: MESH_MESSAGE_BYTES_MAX,
    Lane.CHUNKS: CHUNK_PAYLOAD_BYTES_MAX,
}
# The memory that a queued message needs besides its own bytes. The queue limits count it too.
# Otherwise a queue could hold millions of tiny messages.
MESSAGE_OVERHEAD_BYTES: Final = 100
# Of these messages, the latest says all that earlier ones have said. So a slow link sends only the
# latest, and not sooner than this after the one before. At their usual rate, the digests of three
# peers would fill a line of 32 kbit/s.
_REPEATED_PAUSE_NS: Final[dict[type, int]] = {Heartbeat: 0, Digest: 900_000_000}
_RECEIPT_REQUEST: Final = encode_message(ReceiptRequest())
_HEAD_BYTES: Final = PACK_HEAD_BYTES + len(_RECEIPT_REQUEST)  # a payload keeps room for both
_FRAGMENT_HEAD_BYTES: Final = 10
_MAY_FAIL: Final = (Forward, *DROPPABLE)


def may_fail(message: Message | LinkMessage) -> bool:
    """Return whether a full lane may reject a message. The loss of any other must end the link."""
    return isinstance(message, _MAY_FAIL)


class SendLanes:
    """Encoded messages that wait to be sent."""

    __slots__ = (
        "_clock",
        "_cut_at",
        "_in_flight",
        "_latest",
        "_link_messages",
        "_pace",
        "_probe",
        "_queues",
        "_repeated_ns",
        "_waiting",
    )

    def __init__(self, clock: MonotonicClock = MONOTONIC_CLOCK) -> None:
        self._clock = clock
        self._pace = Pace()
        self._queues: dict[Lane, deque[tuple[bytes, int | None]]] = {lane: deque() for lane in Lane}
        self._link_messages: list[bytes] = []  # they do not wait for the window: they open it
        self._latest: dict[type, bytes] = {}  # repeated messages that a slow link holds back
        self._repeated_ns: dict[type, int] = {}  # when it has let the last of each kind go
        self._probe: bytes | None = None  # the latest empty Append
        self._waiting = dict.fromkeys(Lane, 0)
        self._cut_at = dict.fromkeys(Lane, 0)  # the bytes of the first message that are sent
        # sent, but not yet processed by the peer
        self._in_flight = dict.fromkeys(CREDIT_BYTES_MAX, 0)

    @property
    def is_empty(self) -> bool:
        return not any(self._waiting.values())

    def waiting_bytes(self, lane: Lane) -> int:
        """Return the bytes that wait in a lane, including the overhead of each message."""
        return self._waiting[lane]

    def push(self, message: Message | LinkMessage, element: bytes) -> bool:
        """Queue a message, which is encoded as `element`. Return False when its lane is full.

        For a message that `may_fail`, the lane is full QUEUE_RESERVE_BYTES earlier.
        """
        kind = type(message)
        if kind in _REPEATED_PAUSE_NS:
            if self._pace.is_slow(self._clock.mono_ns()):
                self._latest[kind] = element
                return True
            self._latest.pop(kind, None)
        lane = lane_of(message)
        if type(message) is Append and message.entry.after == message.entry.position:
            self._replace_probe(lane, element)
        more = len(element) + MESSAGE_OVERHEAD_BYTES
        reserve = QUEUE_RESERVE_BYTES if may_fail(message) else 0
        if self._waiting[lane] + more > QUEUE_BYTES_MAX[lane] - reserve:
            return False
        self._waiting[lane] += more
        if kind in LINK_MESSAGES:
            self._link_messages.append(element)
        else:
            expires_ns = message.deadline_ns if type(message) is Forward else None
            self._queues[lane].append((element, expires_ns))
        return True

    def _replace_probe(self, lane: Lane, probe: bytes) -> None:
        """Drop an empty Append that is last in the queue, because another one follows.

        Behind a long entry, a thin line would otherwise collect four of them a second.
        """
        queue = self._queues[lane]
        if len(queue) > 1 and queue[-1][0] is self._probe:  # the first message may have begun
            self._waiting[lane] -= len(queue.pop()[0]) + MESSAGE_OVERHEAD_BYTES
        self._probe = probe

    def next_payload(self) -> tuple[Lane, int, bytes] | None:
        """Take messages from the queues and pack them into one payload. Return its lane, the number
        of its messages and fragments, and its bytes.

        Returns None when the queues are empty, or when the window or the credit has no room.
        """
        now_ns = self._clock.mono_ns()
        elements = self._take_link_messages() if self._link_messages else []
        own_count = len(elements)
        room = self._pace.room(now_ns)
        lane = self._add_messages(elements, room, now_ns) if room else Lane.CONTROL
        if not elements:
            return None
        size = sum(map(len, elements))
        if len(elements) > own_count and self._pace.on_sending(size, room, now_ns):
            elements.insert(0, _RECEIPT_REQUEST)
        payload = pack(elements)
        if lane is not Lane.CONTROL:
            self._in_flight[lane] += len(payload)
        return lane, len(elements), payload

    def _take_link_messages(self) -> list[bytes]:
        """Take all of them. They are so short that a full lane of them fits into a payload."""
        elements, self._link_messages = self._link_messages, []
        overhead_bytes = len(elements) * MESSAGE_OVERHEAD_BYTES
        self._waiting[Lane.CONTROL] -= sum(map(len, elements)) + overhead_bytes
        return elements

    def _add_messages(self, elements: list[bytes], room: int, now_ns: int) -> Lane:
        """Add the control messages to a payload, and fill it up to `room`. Return its lane."""
        if self._latest:
            self._queue_repeated(now_ns)
        spent = _HEAD_BYTES + sum(map(len, elements))
        if self._waiting[Lane.CONTROL]:
            elements += self._take(Lane.CONTROL, MESH_MESSAGE_BYTES_MAX - spent, now_ns)
            spent = _HEAD_BYTES + sum(map(len, elements))
        for lane, in_flight in self._in_flight.items():
            if not self._waiting[lane]:
                continue
            payload_bytes_max = min(room, PAYLOAD_BYTES_MAX[lane])
            shared_bytes_max = SHARED_PAYLOAD_BYTES_MAX if elements else payload_bytes_max
            left = min(payload_bytes_max, shared_bytes_max, CREDIT_BYTES_MAX[lane] - in_flight)
            left -= spent + 2 * _FRAGMENT_HEAD_BYTES  # a message may end, and another one begin
            more = self._take(lane, left, now_ns)
            if self._must_cut(lane, payload_bytes_max, now_ns):
                # One byte always fits, because the head of so short a fragment is short, too.
                more += self._cut(lane, max(left - sum(map(len, more)), int(bool(more))))
            if more:
                elements += more
                return lane
        return Lane.CONTROL

    def _queue_repeated(self, now_ns: int) -> None:
        for kind in list(self._latest):
            last_ns = self._repeated_ns.get(kind)
            if last_ns is None or now_ns >= last_ns + _REPEATED_PAUSE_NS[kind]:
                self._repeated_ns[kind] = now_ns
                element = self._latest.pop(kind)
                self._queues[Lane.CONTROL].append((element, None))
                self._waiting[Lane.CONTROL] += len(element) + MESSAGE_OVERHEAD_BYTES

    def _take(self, lane: Lane, room: int, now_ns: int) -> list[bytes]:
        """Take the first messages of a lane that fit, or the rest of one that was cut."""
        queue = self._queues[lane]
        elements: list[bytes] = []
        while queue and room >= 0:
            element, expires_ns = queue[0]
            cut_at = self._cut_at[lane]
            is_expired = expires_ns is not None and now_ns >= expires_ns
            size = 0 if is_expired else len(element) - cut_at
            if size > room:
                break
            queue.popleft()
            self._waiting[lane] -= len(element) + MESSAGE_OVERHEAD_BYTES
            room -= size
            if cut_at:
                self._cut_at[lane] = 0
                rest = element[cut_at : cut_at + size]
                elements.append(encode_message(LaneFragment(lane, True, rest)))
            elif not is_expired:
                elements.append(element)
        return elements

    def _must_cut(self, lane: Lane, payload_bytes_max: int, now_ns: int) -> bool:
        """Return whether to cut the next message. A fast link cuts only what fits no payload."""
        queue = self._queues[lane]
        return bool(queue) and (
            len(queue[0][0]) + _HEAD_BYTES + 2 * _FRAGMENT_HEAD_BYTES > payload_bytes_max
            or payload_bytes_max < FAST_PAYLOAD_BYTES
            or self._pace.is_slow(now_ns)
        )

    def _cut(self, lane: Lane, room: int) -> list[bytes]:
        """Take the next bytes of the first message, which is longer than `room`."""
        if room <= 0:
            return []
        start = self._cut_at[lane]
        self._cut_at[lane] = start + room
        data = self._queues[lane][0][0][start : start + room]
        return [encode_message(LaneFragment(lane, False, data))]

    def on_confirmed(self) -> None:
        """Handle a Receipt. Raises RemoteProtocolError if none was requested."""
        self._pace.on_confirmed(self._clock.mono_ns())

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


class FragmentJoiner:
    """Joins the fragments that a link receives. Each lane has one incomplete message at most."""

    __slots__ = ("_begun",)

    def __init__(self) -> None:
        self._begun: dict[Lane, bytearray] = {}

    def add(self, fragment: LaneFragment) -> list[Message]:
        """Return what the host gets: the fragment, and the message that it completes.

        Raises RemoteProtocolError if that message is too long, invalid, or of another lane.
        """
        begun = self._begun.setdefault(fragment.lane, bytearray())
        begun += fragment.data
        if len(begun) > ELEMENT_BYTES_MAX:
            raise RemoteProtocolError(f"a message in fragments is over {ELEMENT_BYTES_MAX} bytes")
        if not fragment.is_last:
            return [fragment]
        del self._begun[fragment.lane]
        if not fragment.data:
            return [fragment]
        (message,) = unpack_link(pack([bytes(begun)]))
        if (
            isinstance(message, (LaneFragment, *LINK_MESSAGES))
            or lane_of(message) is not fragment.lane
        ):
            raise RemoteProtocolError("fragments contain a message of another lane")
        return [fragment, message]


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
        for lane in CREDIT_BYTES_MAX:
            incoming = self._lanes[lane]
            if incoming.processed >= CREDIT_BYTES_MAX[lane] // CREDITS_PER_WINDOW:
                due.append(Credit(lane, incoming.processed))
                incoming.processed = 0
        return due
