"""The clocks of a simulated cluster: how fast they run, and what the leaders' clocks have shown.

Decides: how far each host's clocks drift from virtual time.
Keeps true: all times are integers. A timer never fires before the host's own clock has
reached the time of the timer.
"""

from dataclasses import dataclass
from typing import Final

from tests.simulator.world.virtual_time import MS

_MILLION: Final = 1_000_000
DRIFT_PPM_MAX = 200  # the drift of a poor quartz clock


@dataclass(slots=True)
class Oscillator:
    """The time source of one host's clocks, like the quartz of a real machine. It runs too fast by
    `drift_ppm` millionths, or too slow if `drift_ppm` is negative.
    """

    drift_ppm: int = 0

    def own_ns(self, true_ns: int) -> int:
        """Return how much time has passed on this host's clocks at the virtual time `true_ns`."""
        return true_ns + true_ns * self.drift_ppm // _MILLION

    def true_ns(self, own_ns: int) -> int:
        """Return the first virtual time at which `own_ns` have passed on this host's clocks."""
        true_ns = own_ns * _MILLION // (_MILLION + self.drift_ppm)
        while self.own_ns(true_ns) < own_ns:
            true_ns += 1
        return true_ns


def _slow_ns(true_ns: int) -> int:
    """Return the time of an imaginary clock that runs too slowly by 0.1 %.

    It runs more slowly than every simulated clock, and than every node's estimate of the leader's
    clock (`kvp2p/core/member/garbage_collection/leader_clock.py`). So `LeaderClocks` can compute a
    lower bound for these estimates with it.
    """
    return true_ns - true_ns // 1_000


class LeaderClocks:
    """What is known about the clocks of all nodes that lead or have led."""

    def __init__(self) -> None:
        self._read: dict[tuple[str, int], tuple[int, int, Oscillator]] = {}
        # How far a leader's clock was ahead of `_slow_ns`: the smallest value of all readings.
        self._least_ahead_ns: int | None = None

    def note(
        self, name: str, life: int, oscillator: Oscillator, clock_ms: int, true_ns: int
    ) -> None:
        """Record a reading of a leader's clock.

        `life` is the number of the node's process. Each process has its own reading, because the
        clock may be different after a restart.
        """
        self._read[name, life] = (clock_ms, true_ns, oscillator)
        ahead_ns = clock_ms * MS - _slow_ns(true_ns)
        self._least_ahead_ns = (
            ahead_ns if self._least_ahead_ns is None else min(ahead_ns, self._least_ahead_ns)
        )

    def least_ms(self, true_ns: int) -> int:
        """Return a lower bound for every node's estimate of the leader's clock.

        It does not matter which leader a node has heard from last, or when. Before the first
        leader, the bound is 0.
        """
        return (
            0 if self._least_ahead_ns is None else (self._least_ahead_ns + _slow_ns(true_ns)) // MS
        )

    def latest_ms(self, true_ns: int) -> int:
        """Return the greatest time that any leader's clock shows at the virtual time `true_ns`, or
        0 before the first leader.
        """
        return max(
            (
                # `clock_ms` was rounded down. Add 1 ms to get an upper bound.
                clock_ms + 1 + (oscillator.own_ns(true_ns) - oscillator.own_ns(read_ns)) // MS
                for clock_ms, read_ns, oscillator in self._read.values()
            ),
            default=0,
        )
