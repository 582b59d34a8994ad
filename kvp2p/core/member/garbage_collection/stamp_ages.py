"""The age of writes, for Purges and for trims of the log and the history.

Each write has a *stamp* of a hybrid logical clock, so its age is usually the cluster's clock minus
its stamp. But stamps never fall [I2]. After a clock that was far ahead is corrected, they stay in
the future, and no write would grow old. So this module also samples the newest stamp, and counts
its age by the monotonic clock from the moment at which this process has seen it. A restart begins
that count again.

Keeps true: no write counts as older than it is.
In and out: the store's position and the clocks in; a stamp out, below which all writes are old.
"""

from collections import deque
from typing import Final, NamedTuple

from kvp2p.core.ids import (
    VERSION_ZERO,
    Now,
    Stamp,
    Version,
    first_stamp_at,
    version_epoch,
    version_stamp,
)

_SAMPLES_MAX: Final = 32  # so a write becomes old at most 3 % too late


class _Sample(NamedTuple):
    """At `mono_ns`, all writes had stamps below `stamp`."""

    mono_ns: int
    stamp: Stamp


class StampAges:
    """Finds the writes that are at least `age_ms` old."""

    def __init__(self, age_ms: int) -> None:
        self._age_ms = age_ms
        self._samples: deque[_Sample] = deque()
        self._position = VERSION_ZERO
        self._old_below = Stamp(0)

    def old_below(self, position: Version, now: Now, clock_ms: int) -> Stamp:
        """Return a stamp below which all writes are old. Call this regularly.

        `clock_ms` is the cluster's clock, or 0 if it is unknown.
        """
        samples = self._samples
        age_ns = self._age_ms * 1_000_000
        before, self._position = self._position, position
        stamp = version_stamp(position)
        if version_epoch(position) != version_epoch(before) or stamp < version_stamp(before):
            samples.clear()  # new writes may have lower stamps than these
            self._old_below = Stamp(0)
        if not samples or now.mono_ns > samples[-1].mono_ns + age_ns // _SAMPLES_MAX:
            samples.append(_Sample(now.mono_ns, Stamp(stamp + 1)))
        while samples and samples[0].mono_ns + age_ns <= now.mono_ns:
            self._old_below = samples.popleft().stamp
        return max(self._old_below, first_stamp_at(max(0, clock_ms - self._age_ms)))
