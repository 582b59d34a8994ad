"""Pacing: how many bytes a link sends at a time, so that no long queue builds up on its line.

Decides: whether the next payload may be sent, how long it may be, and when the peer must confirm.
Keeps true
* The bytes in flight follow the rate of the line (`core/wire/send_window.py`). So messages wait in
  the lanes of the link, where they have priorities, and not in the buffers of the line.
* A link that has carried a burst quickly may do so again after a pause, without a round trip.
* A full window has an open ReceiptRequest, so it opens again.
In and out: sizes of payloads and confirmations in; the room for the next payload out. No I/O.
"""

from collections import deque
from typing import Final, NamedTuple

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import MESH_MESSAGE_BYTES_MAX
from kvp2p.core.wire.send_window import FLIGHT_NS, SendWindow

_PAYLOADS_PER_WINDOW: Final = 4  # so a control message waits for a quarter of FLIGHT_NS at most
# A confirmation on a full line takes longer than this. One between continents takes less.
_SLOW_NS: Final = FLIGHT_NS // 3
# The greatest burst after a pause: one write. If the line has become thin meanwhile, other messages
# wait for these bytes.
_BURST_BYTES_MAX: Final = MESH_MESSAGE_BYTES_MAX
# A fast link has at least this much room for a payload, and asks for a confirmation this often.
FAST_PAYLOAD_BYTES: Final = _BURST_BYTES_MAX // _PAYLOADS_PER_WINDOW


class _Request(NamedTuple):
    """A ReceiptRequest without an answer. `in_flight` includes its own `size`."""

    size: int
    in_flight: int
    sent_ns: int


class Pace:
    """The pace of one direction of a link."""

    __slots__ = ("_burst_bytes", "_is_late", "_requests", "_unasked_bytes", "_window")

    def __init__(self) -> None:
        self._window = SendWindow()
        self._requests: deque[_Request] = deque()
        self._unasked_bytes = 0  # sent since the last ReceiptRequest
        self._burst_bytes = 0  # the line is known to carry so many bytes without a long delay
        self._is_late = False  # the latest confirmation took longer than _SLOW_NS

    def is_slow(self, now_ns: int) -> bool:
        """Return whether the line is full, or its round trip is long."""
        requests = self._requests
        return self._is_late or (bool(requests) and now_ns - requests[0].sent_ns > _SLOW_NS)

    def room(self, now_ns: int) -> int:
        """Return how many bytes the next payload may have, or 0 if it must wait."""
        size = max(self._window.size(now_ns), self._burst_bytes)
        share = size // _PAYLOADS_PER_WINDOW
        return share if self._window.in_flight + share <= size else 0

    def on_sending(self, size: int, room: int, now_ns: int) -> bool:
        """Count a payload for which `room` was the limit. Return whether it must ask the peer for a
        confirmation.
        """
        self._unasked_bytes += size
        if self._unasked_bytes < min(room // 2, FAST_PAYLOAD_BYTES):
            return False
        self._window.on_sent(self._unasked_bytes)
        self._requests.append(_Request(self._unasked_bytes, self._window.in_flight, now_ns))
        self._unasked_bytes = 0
        return True

    def on_confirmed(self, now_ns: int) -> None:
        """Handle the answer to the oldest open request. Raises RemoteProtocolError without one."""
        if not self._requests:
            raise RemoteProtocolError("the peer sent a Receipt that was not requested")
        request = self._requests.popleft()
        self._window.on_confirmed(request.size, now_ns)
        self._is_late = now_ns - request.sent_ns > _SLOW_NS
        proven_bytes = max(self._burst_bytes, 2 * request.in_flight)
        self._burst_bytes = 0 if self._is_late else min(proven_bytes, _BURST_BYTES_MAX)
