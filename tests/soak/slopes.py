"""Does a series of samples grow? Estimates its slope, with a confidence interval, and compares it
with a bound.

Keeps true: values that rise and fall again, for example because of garbage collection and purges,
do not count as growth. A slow leak beneath them does.
Source: Theil (1950) and Sen (1968). The slope is the median of the slopes between all pairs of
points, and the interval follows from the ranks of Kendall's tau. The method needs independent
points, but successive samples depend on each other. So a series is divided into stretches, and the
median of each stretch is one point.
"""

import math
from collections.abc import Sequence
from enum import StrEnum
from itertools import combinations, pairwise
from statistics import median
from typing import NamedTuple

# A series is divided into this many stretches. Their medians make 276 pairs, which is enough for an
# interval. Even in a run of ten minutes each stretch is longer than the time between two purges.
STRETCHES = 24
# A shorter series is not judged. Because values expire and are purged, the amount of data rises and
# falls about once a minute. The slope over one or two minutes says little about a leak.
SECONDS_MIN = 240
# The share of a run, at its beginning, that is not judged. The allocators of Python and LMDB need
# this time to reach their final size. In measurements, the memory and the file of a node grew more
# and more slowly for some ten minutes, and then stayed the same.
WARM_UP_SHARE = 0.5
# The length of the shortest run that can be judged, plus one minute, because a busy machine takes
# samples late.
MINUTES_MIN = math.ceil(SECONDS_MIN / (1 - WARM_UP_SHARE) / 60) + 1
Z = 1.96  # the interval holds the true slope in 95 of 100 cases
HOUR_S = 3_600


class Point(NamedTuple):
    """A sample and its time."""

    at_s: float
    value: float


class Slope(NamedTuple):
    """The growth per hour, with the lower and the upper end of its confidence interval."""

    per_hour: float
    low: float
    high: float


class Verdict(StrEnum):
    """The result for a series."""

    SHORT = "too short"  # the series cannot be judged
    FLAT = "flat"  # the whole interval is below the bound
    UNCLEAR = "unclear"  # the bound is inside the interval
    GROWS = "grows"  # the whole interval is above the bound


def slope_of(points: Sequence[Point]) -> Slope | None:
    """Return the slope of a series, or None when it is too short."""
    if len(points) < STRETCHES or points[-1].at_s - points[0].at_s < SECONDS_MIN:
        return None
    marks = [index * len(points) // STRETCHES for index in range(STRETCHES + 1)]
    stretches = [points[first:last] for first, last in pairwise(marks)]
    middles = [
        Point(median(p.at_s for p in stretch), median(p.value for p in stretch))
        for stretch in stretches
    ]
    slopes = sorted(
        (later.value - earlier.value) / (later.at_s - earlier.at_s) * HOUR_S
        for earlier, later in combinations(middles, 2)
    )
    # How many ranks the ends of the interval are away from the median. The formula follows from the
    # variance of Kendall's S.
    off = Z * math.sqrt(STRETCHES * (STRETCHES - 1) * (2 * STRETCHES + 5) / 18) / 2
    low = max(0, math.floor(len(slopes) / 2 - off))
    high = min(len(slopes) - 1, math.ceil(len(slopes) / 2 + off))
    return Slope(median(slopes), slopes[low], slopes[high])


def judge(slope: Slope | None, bound_per_hour: float) -> Verdict:
    """Compare a slope with its bound."""
    if slope is None:
        return Verdict.SHORT
    if slope.low > bound_per_hour:
        return Verdict.GROWS
    return Verdict.FLAT if slope.high <= bound_per_hour else Verdict.UNCLEAR
