"""How `scripts/soak` judges a series of measurements.

It finds leaks in spite of noise, and does not take noise for a leak.
"""

import math
import random
from collections.abc import Callable

import pytest

from tests.soak.slopes import HOUR_S, Point, Verdict, judge, slope_of

MINUTES = 10
BOUND = 9.0  # a series that grows by more than this per hour has a leak


def series(
    value_at: Callable[[float], float], *, minutes: float = MINUTES, every_s: float = 3.0
) -> list[Point]:
    """Return a sample of `value_at` every `every_s` seconds.

    `value_at` takes the time since the beginning, in hours.
    """
    count = int(minutes * 60 / every_s)
    return [Point(index * every_s, value_at(index * every_s / HOUR_S)) for index in range(count)]


def verdict_of(points: list[Point]) -> Verdict:
    return judge(slope_of(points), BOUND)


def test_slope_of_a_steady_leak_is_exact() -> None:
    slope = slope_of(series(lambda hours: 40 + 30 * hours))
    assert slope is not None
    assert slope.per_hour == pytest.approx(30)
    assert [slope.low, slope.high] == pytest.approx([30, 30])


@pytest.mark.parametrize("seed", range(20))
def test_slow_leak_is_found_beneath_noise_and_noise_alone_is_flat(seed: int) -> None:
    noise = random.Random(seed)
    assert verdict_of(series(lambda hours: 40 + 20 * hours + noise.gauss(0, 0.5))) is Verdict.GROWS
    assert verdict_of(series(lambda hours: 40 + noise.gauss(0, 0.5))) is Verdict.FLAT


def test_log_that_is_trimmed_again_and_again_is_flat() -> None:
    assert verdict_of(series(lambda hours: 1_000 + 40 * (hours * HOUR_S % 17))) is not Verdict.GROWS
    assert verdict_of(series(lambda hours: 40 + (hours * HOUR_S % 17) / 100)) is Verdict.FLAT


def test_leak_beneath_a_saw_tooth_is_found() -> None:
    assert (
        verdict_of(series(lambda hours: 40 + 25 * hours + (hours * HOUR_S % 17) / 20))
        is Verdict.GROWS
    )


def test_single_peaks_do_not_count() -> None:
    noise = random.Random(1)
    assert (
        verdict_of(series(lambda hours: 40 + 500 * (noise.random() < 0.05) * hours)) is Verdict.FLAT
    )


def test_leak_in_steps_is_found() -> None:
    """A leak can grow in steps, for example when a table doubles its size each time it is full."""
    assert verdict_of(series(lambda hours: 20 + math.floor(hours * 60))) is Verdict.GROWS


def test_growth_that_ends_is_no_leak() -> None:
    assert verdict_of(series(lambda hours: 40 + min(hours, 0.04) * 30)) is not Verdict.GROWS


def test_slope_near_the_bound_is_unclear() -> None:
    noise = random.Random(2)
    assert (
        verdict_of(series(lambda hours: 40 + BOUND * hours + noise.gauss(0, 0.5)))
        is Verdict.UNCLEAR
    )


def test_short_series_is_not_judged() -> None:
    assert verdict_of(series(lambda hours: 1_000 * hours, minutes=3)) is Verdict.SHORT
    assert verdict_of(series(lambda hours: 1_000 * hours, every_s=60)) is Verdict.SHORT
    assert verdict_of([]) is Verdict.SHORT
