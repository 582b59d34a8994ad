"""The settled time: the cluster's clock without a recent jump. Only this time removes data.

The only voter has no majority that could confirm its clock. At its start, it cannot tell a clock
that is ahead from a long stop. Values must expire after a long stop, so it hides them by that
clock. But a removal can wait, and cannot be undone.

Decides: the time by which rows are purged, and by which the log and the history are trimmed.
Keeps true: until a jump of the only voter's clock has lasted for CLOCK_JUMP_WAIT_MS, this time runs
on from where it was. A member stores it, so a restart with the same wrong clock settles nothing.
In and out: the cluster's clock in; milliseconds since 1970 out.
"""

from typing import Final

from kvp2p.core.ids import Now
from kvp2p.core.limits import CLOCK_JUMP_WAIT_MS, STORE_CURRENT_MS

# The stored time may be STORE_CURRENT_MS old, and a restart may take as long again.
SMALL_JUMP_MS: Final = 2 * STORE_CURRENT_MS
_NS_PER_MS: Final = 1_000_000


class SettledTime:
    """Follows the cluster's clock, but takes a jump ahead only after a wait."""

    def __init__(self, stored_ms: int, now: Now, skew_ms_max: int = 0) -> None:
        """`stored_ms` is the settled time before this start, or 0 if there is none.

        A jump of up to `skew_ms_max` is one that the operator trusts, so it needs no wait either.
        """
        self._small_ms = max(SMALL_JUMP_MS, skew_ms_max)
        self._ahead_ms = stored_ms - _uptime_ms(now) if stored_ms else None  # of the uptime
        self._jump_ms = 0  # that waits
        self._settles_at_ns = 0  # monotonic

    @property
    def is_waiting(self) -> bool:
        """Whether the last `follow` has left out a jump."""
        return self._jump_ms > 0

    def follow(self, clock_ms: int, now: Now, *, has_one_voter: bool) -> int:
        """Return the settled time. Call this regularly while the cluster's clock is known."""
        settled_ms = clock_ms if self._ahead_ms is None else self._ahead_ms + _uptime_ms(now)
        jump_ms = clock_ms - settled_ms
        if has_one_voter and jump_ms > self._jump_ms + self._small_ms:
            self._jump_ms = jump_ms
            self._settles_at_ns = now.mono_ns + CLOCK_JUMP_WAIT_MS * _NS_PER_MS
        if self.is_waiting and jump_ms > self._small_ms and now.mono_ns < self._settles_at_ns:
            return settled_ms
        self._ahead_ms, self._jump_ms = clock_ms - _uptime_ms(now), 0
        return clock_ms


def _uptime_ms(now: Now) -> int:
    return now.uptime_ns // _NS_PER_MS
