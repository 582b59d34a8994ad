"""The leader's clock, which decides when values expire. Each node estimates it.

Decides: the time that counts for expiry.
Keeps true: I7. A replica never hides a value before its leader would.
* A reading is the estimate of the leader's clock that a digest contains. The digest takes time to
  arrive, so each reading is behind the leader's clock. The greatest of the latest readings is used,
  because it is the least behind.
* Between readings the estimate runs a little slower than this node's monotonic clock. It loses at
  least as much time as two clocks drift apart, so it does not overtake the leader's clock.
* The estimate never steps back, so an expired value stays hidden. At the leader itself, the
  estimate is the wall clock. It ignores backward steps of that clock.
* A forward jump of the leader's wall clock would hide values too early, and for good. So the
  estimate follows a jump of more than `leader_skew_ms_max` only if the clocks of a majority of the
  nodes show the new time too. A leader follows it after CLOCK_JUMP_WAIT_MS without peers.
In and out: readings from digests, and this node's wall clock and monotonic clock, in; milliseconds
since 1970 out.
Source: Cristian, *Probabilistic clock synchronization* (1989). kvp2p uses only the lower bound of
that method.

Why slower: each node sends its estimate to all peers, so readings also come from followers. If the
estimates ran at full speed, two followers with fast clocks could push each other further and
further ahead of the leader. The price is that a follower without contact to the leader hides
expired values too late: after an hour without contact, by less than two seconds.

Until the first reading, the estimate is provisional: the wall clock plus the offset that was stored
last. The wall clock may be far off after a start. So the first reading replaces the estimate, even
with an earlier time. A node that leads without any reading uses its wall clock without the stored
offset. If that offset was stored while the clock was wrong, it could make the leader hide and purge
values that have not expired.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from kvp2p.core.ids import Now
from kvp2p.core.limits import CLOCK_JUMP_WAIT_MS, LEADER_CLOCK_MS_MAX, LEADER_SKEW_MS_MAX

_NS_PER_MS: Final = 1_000_000
# How many readings are kept. Four peers send this many in a few seconds. Older readings must be
# dropped, because the leader's clock may be slowed down on purpose, and the estimate must follow
# it.
_READINGS: Final = 16
# Readings that arrive within this time count as one. Otherwise the old digests that a stalled link
# delivers all at once would push out every good reading. Guess.
_READING_NS: Final = 250 * _NS_PER_MS
# While another node leads, the estimate runs slower than the monotonic clock by 1 / DRIFT_PARTS,
# which is 500 ppm. The leader's clock may be slower by about as much: to correct a clock, Linux
# slows it down by at most 500 ppm. Uncorrected clocks drift apart by 200 ppm at most.
DRIFT_PARTS: Final = 2_000
OFFSET_CHANGE_MS_MIN: Final = 500  # a smaller change of the offset is not stored; guess


class LeaderClock:
    """An estimate of the leader's clock. At the leader itself it is exact."""

    __slots__ = (
        "_ahead_ns",
        "_jump_ms_max",
        "_jumped_ns",
        "_latest_ms",
        "_leads",
        "_reading_ends_ns",
        "_readings",
        "is_known",
    )

    def __init__(self, offset_ms: int, now: Now, jump_ms_max: int = LEADER_SKEW_MS_MAX) -> None:
        """Start with the wall clock plus the offset that was stored last."""
        self._jump_ms_max = jump_ms_max
        self._leads = False
        # the estimate minus `_elapsed_ns`
        self._ahead_ns = (now.wall_ms + offset_ms) * _NS_PER_MS - self._elapsed_ns(now)
        self._latest_ms = 0
        # While the estimate ignores a forward jump of this leader's wall clock: the monotonic time
        # of the jump or, if later, the time when its peers last disagreed with it. Otherwise None.
        self._jumped_ns: int | None = None
        self._readings: deque[int] = deque(maxlen=_READINGS)
        self._reading_ends_ns = 0
        self.is_known = False

    def add_reading(self, clock_ms: int, now: Now) -> None:
        """Add a reading of the leader's clock. Ignore a reading above LEADER_CLOCK_MS_MAX."""
        if clock_ms > LEADER_CLOCK_MS_MAX:
            return
        self.follow(now)
        ahead_ns = clock_ms * _NS_PER_MS - self._elapsed_ns(now)
        if self._readings and now.uptime_ns < self._reading_ends_ns:
            self._readings[-1] = max(self._readings[-1], ahead_ns)
        else:
            self._readings.append(ahead_ns)
            self._reading_ends_ns = now.uptime_ns + _READING_NS
        self._ahead_ns = max(self._readings)
        self.is_known = True

    def lead(self, now: Now, is_confirmed: Callable[[], bool | None] = lambda: None) -> None:
        """Use this node's own wall clock, because this node leads.

        If the wall clock is behind the latest estimate, the estimate does not step back.
        `is_confirmed` returns whether the clocks of a majority of the nodes agree with this one, or
        None without peers. It is called only after a jump.
        """
        self._set_role(now, leads=True)
        wall_ns = now.wall_ms * _NS_PER_MS - self._elapsed_ns(now)
        if not self.is_known or wall_ns <= self._ahead_ns + self._jump_ms_max * _NS_PER_MS:
            self._jumped_ns = None
        elif self._jumped_ns is None:
            self._jumped_ns = now.mono_ns
        if self._jumped_ns is None or self._may_follow_jump(now, is_confirmed()):
            self._ahead_ns = max(self._ahead_ns, wall_ns) if self.is_known else wall_ns
        self._readings.clear()
        self.is_known = True

    def _may_follow_jump(self, now: Now, is_confirmed: bool | None) -> bool:
        assert self._jumped_ns is not None, "call this only after a jump"
        if is_confirmed is False:
            self._jumped_ns = now.mono_ns
        if is_confirmed is not None:
            return is_confirmed
        return now.mono_ns >= self._jumped_ns + CLOCK_JUMP_WAIT_MS * _NS_PER_MS

    def follow(self, now: Now) -> None:
        """Estimate the clock of another node, because that node leads.

        The estimate continues from its current value.
        """
        self._set_role(now, leads=False)

    def _set_role(self, now: Now, *, leads: bool) -> None:
        if leads != self._leads:
            estimate_ns = self._ahead_ns + self._elapsed_ns(now)
            self._leads = leads
            self._ahead_ns = estimate_ns - self._elapsed_ns(now)

    def _elapsed_ns(self, now: Now) -> int:
        """Return the time since the start of this machine, slowed down while another node leads."""
        return now.uptime_ns if self._leads else now.uptime_ns - now.uptime_ns // DRIFT_PARTS

    def read(self, now: Now) -> int:
        """Return the estimate in milliseconds since 1970."""
        estimate_ms = (self._ahead_ns + self._elapsed_ns(now)) // _NS_PER_MS
        if self.is_known:  # a provisional estimate may step back
            estimate_ms = self._latest_ms = max(self._latest_ms, estimate_ms)
        return estimate_ms

    def offset_ms(self, now: Now) -> int:
        """Return the estimate minus the wall clock."""
        return self.read(now) - now.wall_ms

    def ahead_ms(self, now: Now) -> int:
        """Return the estimate minus the monotonic clock, or 0 while the estimate is provisional.

        Other processes of this node add the result to their own reading of the monotonic clock. The
        clocks are subtracted in nanoseconds: the difference of two times in whole milliseconds
        would jump between two values. The result is at least 1, because 0 means that the leader's
        clock is unknown. The true difference can be less than 1: a leader without a hardware clock
        starts in 1970, and its clock may then show less than the uptime of this machine.
        """
        if not self.is_known:
            return 0
        held_ms = self.read(now) - now.mono_ns // _NS_PER_MS - 1
        return max(1, held_ms, (self._ahead_ns + self._elapsed_ns(now) - now.mono_ns) // _NS_PER_MS)
