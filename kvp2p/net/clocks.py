"""The clocks of this machine: the monotonic ones, which no program can set, and the wall clock.

In and out: CLOCK_MONOTONIC and CLOCK_BOOTTIME in, nanoseconds out. A simulation passes a clock of
its own.
"""

import time
from typing import Final, NamedTuple

from kvp2p.core.limits import CLOCK_OFFSET_MS_MAX

_CLOCK_WITH_SLEEP: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class Reading(NamedTuple):
    """The time of CLOCK_MONOTONIC, and the total time that the machine has been suspended."""

    mono_ns: int
    slept_ns: int


class MonotonicClock:
    """Reads two clocks. While the machine is suspended, CLOCK_MONOTONIC stops, and CLOCK_BOOTTIME
    continues.
    """

    __slots__ = ()

    def mono_ns(self) -> int:
        return time.monotonic_ns()

    def with_sleep_ns(self) -> int:
        """Read the clock that continues while the machine is suspended."""
        return time.clock_gettime_ns(_CLOCK_WITH_SLEEP)

    def read(self) -> Reading:
        """Read both clocks when a Ping is sent.

        `slept_ns` may be slightly too small, never too great.
        """
        # Read the clocks in this order. If another thread runs between the two calls, `slept_ns` is
        # then too small, never too great. That makes translated deadlines too early, which is safe.
        with_sleep_ns = self.with_sleep_ns()
        mono_ns = self.mono_ns()
        return Reading(mono_ns, with_sleep_ns - mono_ns)

    def read_for_use(self) -> tuple[int, int]:
        """Read both clocks when a deadline is translated. Return `mono_ns` and `slept_ns`.

        Here `slept_ns` may be slightly too great, never too small. So the deadline is again too
        early rather than too late.
        """
        mono_ns = self.mono_ns()
        return mono_ns, self.with_sleep_ns() - mono_ns


MONOTONIC_CLOCK: Final = MonotonicClock()


class WallClock:
    """The system clock plus an offset, for stamps, clock skew, expiry and incarnations.

    The times in log output come from the system clock. Tests can shift this clock only if the node
    was started with `--clock-offset-ms`. Otherwise `offset_ms` is None.
    """

    def __init__(self, offset_ms: int | None = None) -> None:
        self.is_adjustable = offset_ms is not None
        self.offset_ms = offset_ms or 0

    def now_ms(self) -> int:
        """Return the time in milliseconds since 1970. It is never negative."""
        return max(0, time.time_ns() // 1_000_000 + self.offset_ms)

    def shift(self, offset_ms: int) -> None:
        assert self.is_adjustable, "only a node under test may shift its clock"
        assert abs(offset_ms) <= CLOCK_OFFSET_MS_MAX, "the caller must check the offset"
        self.offset_ms = offset_ms
