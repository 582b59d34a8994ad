"""Estimates the cluster's clock at an edge, as an interval: an earliest and a latest time.

An edge needs the time to expire values and to measure its lag, but its own wall clock may be wrong.
So it uses Cristian's algorithm: it asks a member, and the cluster's time then lies between the
answer and the answer plus the round trip. From there it counts with its uptime, and allows for
drift. Values expire by the earliest time, so none expires too soon. The lag counts from the latest
time, so it is not too small. Both times are stored for the next start.

Keeps true
* Only a member's answer to a request sets the latest time. So neither a relay nor a tunnel can hide
  a delay of more than TOLERANCE_MS, plus any forward jump of the cluster's clock that this edge has
  not seen [E5].
* The time in a delta raises the earliest time, but not beyond the latest. So the replay of a delta
  from a clock that was wrong expires no value [I7].

In and out: signed readings in; milliseconds since 1970 out.
Source: Cristian, *Probabilistic clock synchronization* (1989).
"""

from collections.abc import Callable
from typing import Final

from kvp2p.core.edges.messages import Delta
from kvp2p.core.ids import VERSION_ZERO, Version
from kvp2p.core.member.garbage_collection.leader_clock import DRIFT_PARTS

TOLERANCE_MS: Final = 1_000  # for a round trip, and for an hour's drift of two clocks; guess


class EdgeClock:
    """Until a member has answered, `is_known` is False, and both times rest on the wall clock."""

    def __init__(
        self, uptime_ms: Callable[[], int], guess_ms: int, signed_ms: int, spread_ms: int = 0
    ) -> None:
        """`guess_ms` is the wall clock plus the stored offset. `signed_ms` is a past time.

        That offset is of the earliest time, and the latest was `spread_ms` after it.
        """
        self.is_known = False
        self._uptime_ms = uptime_ms
        self._read_at_ms = uptime_ms()
        # The bounds of the cluster's clock at the moment `_read_at_ms`.
        self._earliest_ms = max(guess_ms, signed_ms)
        self._latest_ms = max(guess_ms + spread_ms, signed_ms)
        # A machine whose clock has gone back cannot tell for how long it was off.
        self._lost_ms = self._earliest_ms - guess_ms
        self._has_jumped = False
        self._set_back_at = VERSION_ZERO  # a delta that ends earlier may be from the former clock

    def _elapsed_ms(self, drift: int) -> int:
        """Return the time since the last answer: at least (-1), as measured (0) or at most (1)."""
        elapsed_ms = self._uptime_ms() - self._read_at_ms
        return elapsed_ms + drift * (elapsed_ms // DRIFT_PARTS)

    def earliest_ms(self) -> int:
        """Return a time that the cluster's clock has reached."""
        return self._earliest_ms + self._elapsed_ms(-1)

    def spread_ms(self) -> int:
        """Return how far the latest time is after the earliest."""
        return max(0, self._latest_ms + self._elapsed_ms(0) - self.earliest_ms())

    def age_ms(self, signed_ms: int, tolerance_ms: int = TOLERANCE_MS) -> int:
        """Return how long ago the cluster's clock may have reached a time."""
        latest_ms = self._latest_ms + self._elapsed_ms(0) - tolerance_ms
        return max(latest_ms, self.earliest_ms()) + self._lost_ms - signed_ms

    def add_delta(self, delta: Delta) -> bool:
        """Use the time in a delta if it is credible. Return whether it is."""
        if self.is_known and delta.clock_ms > self._latest_ms + self._elapsed_ms(1) + TOLERANCE_MS:
            self._has_jumped = True  # from now on, a delta that is late could look new
        if self._has_jumped or delta.upto < self._set_back_at:
            return False
        self._earliest_ms += max(0, delta.clock_ms - self.earliest_ms())
        return True

    def add_answer(self, clock_ms: int, round_trip_ms: int, position: Version) -> int:
        """Use the answer of a member at a position. Return by how much the clock was set back."""
        earliest_ms = self.earliest_ms()
        latest_ms = self._latest_ms + self._elapsed_ms(1)
        is_set_back = earliest_ms > clock_ms + round_trip_ms + TOLERANCE_MS
        self._earliest_ms = clock_ms
        self._latest_ms = clock_ms + round_trip_ms
        if self.is_known and not is_set_back:  # what was known before may be more precise
            self._earliest_ms = max(clock_ms, earliest_ms)
            if clock_ms <= latest_ms:
                self._latest_ms = min(self._latest_ms, latest_ms)
        self._set_back_at = position if is_set_back else min(position, self._set_back_at)
        self._read_at_ms = self._uptime_ms()
        self._lost_ms = 0
        self.is_known = True
        self._has_jumped = False
        return earliest_ms - clock_ms if is_set_back else 0

    @property
    def is_precise(self) -> bool:
        """Whether the last answer was precise to within TOLERANCE_MS."""
        return self._latest_ms - self._earliest_ms <= TOLERANCE_MS
