"""A sender with a `SendWindow` on a line with a buffer without limit."""

from collections import deque

import pytest

from kvp2p.core.wire.send_window import FLIGHT_NS, WINDOW_BYTES_MIN, SendWindow

SECOND = 1_000_000_000
PIECE = 2_048


def send_for_a_minute(bytes_per_s: int, round_trip_ns: int) -> tuple[float, int]:
    """Return the share of the line that was used, and the longest time until a confirmation."""
    window = SendWindow()
    confirmations: deque[int] = deque()
    now_ns = free_at_ns = longest_ns = confirmed = 0
    while now_ns < 60 * SECOND:
        while window.in_flight < window.size(now_ns):
            window.on_sent(PIECE)
            free_at_ns = max(free_at_ns, now_ns) + PIECE * SECOND // bytes_per_s
            confirmations.append(free_at_ns + round_trip_ns)
            longest_ns = max(longest_ns, confirmations[-1] - now_ns)
        now_ns = confirmations.popleft()
        window.on_confirmed(PIECE, now_ns)
        confirmed += PIECE
    return confirmed / bytes_per_s / 60, longest_ns


@pytest.mark.parametrize("round_trip_ms", [1, 50, 600])
@pytest.mark.parametrize("bytes_per_s", [4_000, 16_000, 1_000_000])
def test_line_is_full_and_its_queue_short(bytes_per_s: int, round_trip_ms: int) -> None:
    share, longest_ns = send_for_a_minute(bytes_per_s, round_trip_ms * 1_000_000)
    assert share > 0.9
    assert longest_ns < 2.7 * SECOND


def test_window_shrinks_while_a_link_is_idle() -> None:
    window = SendWindow()
    window.on_sent(1_000_000)
    window.on_confirmed(1_000_000, 0)
    assert (window.size(FLIGHT_NS - 1), window.size(FLIGHT_NS)) == (1_000_000, WINDOW_BYTES_MIN)
