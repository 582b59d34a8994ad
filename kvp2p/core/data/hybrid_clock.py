"""Hybrid logical clock: 64-bit stamps that follow the leader's clock and never go back.

Decides: the next stamp that a leader issues.
Keeps true: I2: each stamp is greater than the last one in the log, even when the clock steps back.
In and out: milliseconds of the leader's clock (`leader_clock.py`) in, stamps out.
Source: Kulkarni, Demirbas et al., *Logical Physical Clocks* (2014). In kvp2p, milliseconds and
counter are one integer. So when the counter is full, the next stamp belongs to the next
millisecond.
"""

from __future__ import annotations

from kvp2p.core.ids import Stamp, Version, version_stamp, version_term
from kvp2p.core.limits import STAMP_OBSERVED_MAX

_COUNTER_BITS = 16


def stamp_wall_ms(stamp: Stamp) -> int:
    """Return the time of a stamp, in milliseconds since 1970."""
    return stamp >> _COUNTER_BITS


def first_stamp_at(wall_ms: int) -> Stamp:
    """Return the lowest stamp for a time in milliseconds since 1970."""
    return Stamp(wall_ms << _COUNTER_BITS)


def next_stamp(last: Version, term: int, clock_ms: int) -> Stamp:
    """Return the stamp that the leader of `term` issues after the position `last`.

    A new leader ignores a stamp above STAMP_OBSERVED_MAX, because too few stamps would remain for
    its own writes. Its versions are greater anyway, by their term.
    """
    stamp = version_stamp(last)
    if version_term(last) != term and stamp > STAMP_OBSERVED_MAX:
        stamp = Stamp(0)
    return Stamp(max(stamp + 1, first_stamp_at(clock_ms)))
