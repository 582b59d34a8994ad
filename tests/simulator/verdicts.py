"""The four verdicts, which say what kind of thing is wrong with a run.

Decides: which violations fail a run, and when a usual time is missed by so much that it fails.
Keeps true: only `slow` and `idle` are merely counted. `command/tally.py` judges these counts.
"""

from enum import StrEnum
from typing import Final

LONG_FACTOR: Final = 4  # this many usual times are *long*; guess
_STUCK_S_MIN: Final = 60.0  # a retry or a timeout of any layer has passed by then


class Verdict(StrEnum):
    """The kind of a violation. The worst one is first."""

    UNSAFE = "unsafe"  # something is lost, doubled, wrong, disclosed or falsely confirmed
    STUCK = "stuck"  # there is no progress, long after the faults have ended
    SLOW = "slow"  # a usual time was missed
    IDLE = "idle"  # a fault had no effect

    @property
    def fails(self) -> bool:
        """Whether one such violation fails a run."""
        return self in (Verdict.UNSAFE, Verdict.STUCK)


def stuck_after_s(usual_s: float) -> float:
    """Return how long a cluster may take for a step before it counts as stuck."""
    return max(_STUCK_S_MIN, LONG_FACTOR * usual_s)
