"""The figure `sign-in` of `scripts/bench`."""

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import sign_in


@pytest.mark.exhaustive
def test_gets_are_measured_with_and_without_renewals() -> None:
    (row,) = sign_in.measure(Effort(seconds=0.4, repetitions=1, is_quick=True)).rows
    assert row.cells["ratio"].median > 0
    assert row.cells["renewing_µs"].median > 0
