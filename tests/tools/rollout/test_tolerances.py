"""The tolerances of a rollout are counts or percentages."""

import pytest

from kvp2p.tools.rollout.records import is_tolerance, tolerated_of


@pytest.mark.parametrize(
    ("tolerance", "total", "tolerated"),
    [("0", 9, 0), ("3", 1, 3), ("5%", 19, 0), ("5%", 20, 1), ("29%", 100, 29), ("0.25%", 400, 1)],
)
def test_percentage_is_exact_and_rounded_down(tolerance: str, total: int, tolerated: int) -> None:
    assert is_tolerance(tolerance)
    assert tolerated_of(tolerance, total) == tolerated


@pytest.mark.parametrize("text", ["", "%", "-1", "1.5", "101%", "100.1%", "5%\n", "1e2%", "9" * 19])
def test_other_text_is_no_tolerance(text: str) -> None:
    assert not is_tolerance(text)
