"""Orders and paces the messages of one link of an edge, so that a thin line stays usable.

At 32 kbit/s, a large message blocks a connection for a minute, and a write behind it would miss its
deadline. To avoid this head-of-line blocking, a link multiplexes *lanes* with strict priorities,
and has its own flow control. The messages of one lane arrive in order.

1. A lane is sent only while the more urgent lanes are empty. Large messages are cut into fragments,
   so an urgent message need not wait for their end.
2. The receiver confirms each fragment, and a `SendWindow` limits the unconfirmed bytes. So the
   queue stays here, where urgent messages can pass, and not in the buffers of the line.
3. A small message is sent whole, at once, and is not confirmed. So an idle link costs nothing more.

The receiver limits the size of an incomplete message, so a peer cannot fill its memory [I9].

In and out: messages in, payloads out, and the reverse. A payload is one websocket message.
Source: the frames and priorities of HTTP/2 (RFC 7540, sections 5.2 and 5.3).
"""

from collections import deque
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from kvp2p.core.edges import messages
from kvp2p.core.edges.connection import MS, NEVER
from kvp2p.core.edges.events import Arrived, LinkId, Progress
from kvp2p.core.edges.messages import Confirm, EdgeMessage, Fragment, decode_message, encode
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.wire.send_window import FLIGHT_NS, WINDOW_BYTES_MIN, SendWindow

# Three packets. With smaller fragments, their heads would take over a tenth of the line.
FRAGMENT_BYTES_MIN: Final = WINDOW_BYTES_MIN // 2
_FRAGMENT_BYTES_MAX: Final = 64 * 1024
MESSAGE_COST_BYTES: Final = 100  # or else a million tiny messages would fit into a queue
_PROGRESS_NS: Final = 250 * MS  # between two reports of progress; guess
# Then deltas are dropped. The edge asks for them again, and gets fewer, which compress better.
_CONGESTED_NS: Final = 5_000 * MS
_CONFIRM: Final = encode(Confirm())


class EdgeLane(IntEnum):
    """The lanes of a link, the most urgent one first."""

    URGENT = 0  # handshakes, requests, writes and reports
    DELTAS = 1
    MISSES = 2  # slices for which a reader waits
    BULK = 3  # other slices, parts of snapshots, uploads, and queued writes


def lane_of(message: EdgeMessage) -> EdgeLane:
    """Return the lane of a message."""
    match message:
        case messages.Push() | messages.More() | messages.Lacks() | messages.Announce():
            return EdgeLane.DELTAS
        case messages.Echo():
            return EdgeLane.DELTAS
        case messages.Part():
            # System rows are useless if a newer delta has passed them [E2].
            return EdgeLane.DELTAS if message.has_system_rows else EdgeLane.BULK
        case messages.Slice():
            return EdgeLane.MISSES if message.request else EdgeLane.BULK
        case (
            messages.PartRequest()
            | messages.UploadChunk()
            | messages.UploadEnd()
            | messages.OutboxRequest()
        ):
            return EdgeLane.BULK
        case _:
            return EdgeLane.URGENT


@dataclass(slots=True)
class _Queued:
    payload: bytes
    queued_ns: int
    is_delta: bool
    sent_bytes: int = 0


class LinkFlow:
    """Both directions of one link. After `push` and `receive`, send the result of `take`.

    `queued_bytes` is the memory of the messages that wait.
    """

    def __init__(self, link: LinkId) -> None:
        self.queued_bytes = 0
        self._link = link
        self._lanes: dict[EdgeLane, deque[_Queued]] = {}  # only those with messages
        self._window = SendWindow()
        self._unconfirmed: deque[tuple[int, int]] = deque()  # each fragment, and `_whole_bytes`
        self._whole_bytes = 0  # sent without a fragment after them
        self._sent_ns = 0
        self._confirms_due = 0
        self._incomplete: dict[int, bytearray] = {}  # by lane
        self._incomplete_since_ns = 0
        self._progress_ns = -NEVER

    # --- sending

    def is_congested(self, now_ns: int) -> bool:
        """Return whether deltas wait for so long that a further one should be dropped."""
        queue = self._lanes.get(EdgeLane.DELTAS)
        return queue is not None and now_ns > queue[0].queued_ns + _CONGESTED_NS

    def push(self, message: EdgeMessage, payload: bytes, now_ns: int) -> None:
        """Queue a message. `payload` is its encoding, which several links can share."""
        queued = _Queued(payload, now_ns, isinstance(message, messages.Push | messages.Echo))
        self._lanes.setdefault(lane_of(message), deque()).append(queued)
        self.queued_bytes += len(payload) + MESSAGE_COST_BYTES

    def take(self, now_ns: int, *, is_closing: bool = False) -> list[bytes]:
        """Return the payloads to send now. At the end of a link, these are all urgent messages."""
        payloads = [_CONFIRM] * self._confirms_due
        self._confirms_due = 0
        if now_ns > self._sent_ns + FLIGHT_NS:
            self._whole_bytes = 0  # they have arrived by now
        while self._lanes:
            lane = min(self._lanes)
            queued = self._lanes[lane][0]
            size = len(queued.payload)
            if not queued.sent_bytes and self._whole_bytes + size <= FRAGMENT_BYTES_MIN:
                self._whole_bytes += size
                payloads.append(queued.payload)
                self._remove_first(lane)
            elif self._window.in_flight < self._window.size(now_ns) or (
                is_closing and lane is EdgeLane.URGENT
            ):
                payloads.append(self._next_fragment(lane, queued, now_ns))
            else:
                break
            self._sent_ns = now_ns
        return payloads

    def _next_fragment(self, lane: EdgeLane, queued: _Queued, now_ns: int) -> bytes:
        # A quarter of the window keeps the line busy while the confirmations travel back.
        size = min(max(self._window.size(now_ns) // 4, FRAGMENT_BYTES_MIN), _FRAGMENT_BYTES_MAX)
        data = queued.payload[queued.sent_bytes : queued.sent_bytes + size]
        queued.sent_bytes += len(data)
        self._unconfirmed.append((len(data), self._whole_bytes))
        self._window.on_sent(len(data) + self._whole_bytes)
        self._whole_bytes = 0
        is_last = queued.sent_bytes >= len(queued.payload)
        if is_last:
            self._remove_first(lane)
        return encode(Fragment(lane, data, is_last))

    def _remove_first(self, lane: EdgeLane) -> None:
        queue = self._lanes[lane]
        self.queued_bytes -= len(queue.popleft().payload) + MESSAGE_COST_BYTES
        if not queue:
            del self._lanes[lane]

    def _drop_deltas(self, *, also_begun: bool) -> None:
        """Drop the deltas that wait, because the receiver has asked for others, or for none."""
        kept: deque[_Queued] = deque()
        for queued in self._lanes.pop(EdgeLane.DELTAS, ()):
            if queued.is_delta and not queued.sent_bytes:
                self.queued_bytes -= len(queued.payload) + MESSAGE_COST_BYTES
                continue
            if queued.is_delta and also_begun:
                queued.sent_bytes = len(queued.payload)  # so its last fragment is empty
            kept.append(queued)
        if kept:
            self._lanes[EdgeLane.DELTAS] = kept

    # --- receiving

    def receive(self, payload: bytes, bytes_max: int, now_ns: int) -> Arrived | Progress | None:
        """Return the event for a payload, if it causes one. Raises RemoteProtocolError."""
        frame = messages.decode_frame(payload)
        if isinstance(frame, Confirm):
            return self._on_confirm(now_ns)
        if not self._incomplete:
            self._incomplete_since_ns = now_ns
        message = self._add_fragment(frame, bytes_max) if isinstance(frame, Fragment) else frame
        if message is None:
            return self.progress(now_ns)
        is_graft = isinstance(message, messages.Graft) and not message.is_once
        if is_graft or isinstance(message, messages.Prune):
            self._drop_deltas(also_begun=not is_graft)
        return Arrived(self._link, message)

    def _on_confirm(self, now_ns: int) -> Progress | None:
        if not self._unconfirmed:
            raise RemoteProtocolError("it confirms a fragment that was not sent")
        size, whole_bytes = self._unconfirmed.popleft()
        self._window.on_confirmed(size + whole_bytes, now_ns)
        # Small requests are confirmed, too. Repeating one must not look like progress.
        return self.progress(now_ns) if size >= FRAGMENT_BYTES_MIN else None

    def _add_fragment(self, fragment: Fragment, bytes_max: int) -> EdgeMessage | None:
        self._confirms_due += 1
        content = self._incomplete.setdefault(fragment.lane, bytearray())
        content += fragment.data
        if len(content) > bytes_max:
            raise RemoteProtocolError(f"a message has over {bytes_max} bytes")
        if not content:
            raise RemoteProtocolError("it withdraws a message that has not begun")
        if fragment.is_last:
            del self._incomplete[fragment.lane]
        elif len(fragment.data) < FRAGMENT_BYTES_MIN:
            raise RemoteProtocolError(f"a fragment has under {FRAGMENT_BYTES_MIN} bytes")
        return decode_message(bytes(content)) if fragment.is_last and fragment.data else None

    def progress(self, now_ns: int) -> Progress | None:
        """Return the event for bytes that have completed no message, unless one was just sent."""
        if now_ns < self._progress_ns + _PROGRESS_NS:
            return None
        self._progress_ns = now_ns
        arriving_ns = now_ns - self._incomplete_since_ns if self._incomplete else 0
        return Progress(self._link, arriving_ns // MS)
