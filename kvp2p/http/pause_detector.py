"""Detects pauses of this process, and requests that arrived before a pause ended.

Decides: which writes are too old. Their clients have waited so long that they may have given up,
and written the same keys through another node.
Keeps true: a write is not started if this process was paused for more than PAUSE_SECONDS_MIN after
the write had arrived [I10].

A process pauses when it is stopped (SIGSTOP, a debugger, a frozen container), when its machine
sleeps, or when it gets no processor time. Meanwhile the kernel keeps what clients send, on new
connections too. Only the kernel knows how old these bytes are. So for a minute after each pause,
the kernel is asked for their age.
"""

import socket
import struct
from time import monotonic
from typing import Final

import structlog

from kvp2p.net.clocks import MONOTONIC_CLOCK, MonotonicClock
from kvp2p.net.tls.tls_socket import TlsSocket

_LOG = structlog.get_logger("kvp2p.gateway")

# The process was paused if `check` was not called for longer than this. Normally it is called at
# least once a second. Guess.
PAUSE_SECONDS_MIN: Final = 2.0
# For this long after a pause, bytes are checked when they are read: they may have arrived before
# the pause ended. A minute is enough. Bytes stay unread for longer only if the client does not read
# its responses. Guess.
OLD_BYTES_SECONDS: Final = 60.0
# The same for unix sockets, where the kernel does not know how old bytes are. All waiting bytes are
# read within this time. Guess.
OLD_BYTES_UNIX_SECONDS: Final = 1.0
# tcp_info.tcpi_last_data_recv: milliseconds since the last data arrived (linux/tcp.h)
_LAST_DATA = struct.Struct("=52xI")


class PauseDetector:
    """Remembers when the last pause was noticed: `ended_at`, in monotonic seconds."""

    __slots__ = ("_checked_ns", "_clock", "ended_at")

    def __init__(self, clock: MonotonicClock = MONOTONIC_CLOCK) -> None:
        self._clock = clock
        self._checked_ns = clock.with_sleep_ns()
        self.ended_at = float("-inf")

    def check(self) -> None:
        """Find out whether the process was paused since the last check.

        Call this before you decide whether a request is too old.
        """
        now_ns = self._clock.with_sleep_ns()
        passed_ns, self._checked_ns = now_ns - self._checked_ns, now_ns
        if passed_ns > PAUSE_SECONDS_MIN * 1e9:
            self.ended_at = monotonic()
            _LOG.warning("process_was_paused", ms=passed_ns // 1_000_000)

    def has_paused_since(self, moment: float) -> bool:  # remembers a new pause
        """Call `check`, and return whether a pause ended after `moment` (monotonic seconds)."""
        self.check()
        return moment < self.ended_at

    def may_have_old_bytes(self, now: float) -> bool:  # remembers a new pause
        """Call `check`, and return whether received bytes may have waited during a pause.

        `now` is the current time in monotonic seconds.
        """
        self.check()
        return now <= self.ended_at + OLD_BYTES_SECONDS

    def arrival_time(self, sock: socket.socket | TlsSocket) -> float:
        """Call `check`, and return when the last bytes of a connection arrived (monotonic seconds).

        The result is the current time if no pause was recent. The kernel counts in ticks of some
        milliseconds, so bytes that arrive right after a pause may seem to be from before its end.
        For a unix socket the kernel does not know the time. In the first second after a pause, the
        result is then a time before its end, so that the bytes count as old.
        """
        self.check()
        now = monotonic()
        if now > self.ended_at + OLD_BYTES_SECONDS:
            return now
        if sock.family == socket.AF_UNIX:
            is_new = now > self.ended_at + OLD_BYTES_UNIX_SECONDS
            return now if is_new else self.ended_at - PAUSE_SECONDS_MIN
        (age_ms,) = _LAST_DATA.unpack(
            sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA.size)
        )
        return now - float(age_ms) / 1_000
