"""Limits the bytes that a link has in flight, so that its line is full and its queue short.

TCP alone fills every buffer on the way (bufferbloat). Those of a thin line can hold minutes, and an
urgent message would wait behind them. So a link has its own window: it may have as many bytes in
flight as its peer has confirmed in the last 1.5 s.

While the line has room, the window grows with each round trip. On a full line, a byte is confirmed
about 1.5 s after it was sent, whatever the rate and the buffers of the line. So an urgent message
waits at most that long. Links that share a line share this time.

In and out: sent and confirmed bytes, with the monotonic clock, in; the size of the window out.
Source: the aim of LEDBAT (RFC 6817), by Little's law instead of measured delays.
"""

from collections import deque
from typing import Final

# With a longer round trip, the window stays at its minimum. A geostationary satellite has 0.6 s.
FLIGHT_NS: Final = 1_500_000_000
WINDOW_BYTES_MIN: Final = 8 * 1024  # 2 s at 32 kbit/s; TCP begins with 14 kB
_STEP_NS: Final = FLIGHT_NS // 15  # confirmations within this time share one entry, to save memory


class SendWindow:
    """The window of one direction of a link. `in_flight` is sent, and not confirmed yet."""

    __slots__ = ("_confirmed", "_confirmed_bytes", "in_flight")

    def __init__(self) -> None:
        self.in_flight = 0
        self._confirmed: deque[tuple[int, int]] = deque()  # when, and how many bytes
        self._confirmed_bytes = 0

    def size(self, now_ns: int) -> int:
        """Return how many bytes may be in flight now."""
        while self._confirmed and self._confirmed[0][0] + FLIGHT_NS <= now_ns:
            self._confirmed_bytes -= self._confirmed.popleft()[1]
        return max(WINDOW_BYTES_MIN, self._confirmed_bytes)

    def on_sent(self, size: int) -> None:
        """Count bytes that the peer will confirm."""
        self.in_flight += size

    def on_confirmed(self, size: int, now_ns: int) -> None:
        """Count bytes that have reached the peer."""
        self.in_flight -= size
        self._confirmed_bytes += size
        if self._confirmed and now_ns < self._confirmed[-1][0] + _STEP_NS:
            now_ns, earlier_size = self._confirmed.pop()
            size += earlier_size
        self._confirmed.append((now_ns, size))
