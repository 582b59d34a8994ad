"""The figures `sign-in` and `sign-in-crowd` of `scripts/bench`."""

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import sign_in, sign_in_crowd


@pytest.mark.exhaustive
def test_gets_are_measured_with_and_without_renewals() -> None:
    (row,) = sign_in.measure(Effort(seconds=0.4, repetitions=1, is_quick=True)).rows
    assert row.cells["ratio"].median > 0
    assert row.cells["renewing_µs"].median > 0


@pytest.mark.exhaustive
def test_crowd_gets_in_and_is_signed_out() -> None:
    rows = sign_in_crowd.measure(Effort(repetitions=1, is_quick=True)).rows
    assert [all(cell.median > 0 for cell in row.cells.values()) for row in rows] == [True] * 5
