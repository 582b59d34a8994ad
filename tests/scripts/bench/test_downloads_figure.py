"""The figure `downloads` of `scripts/bench`. It needs nginx and wrk."""

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import downloads


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.deadline_s(300)
def test_each_size_is_compared_with_nginx_and_no_stalled_download_is_refused() -> None:
    *rates, stalled = downloads.measure(Effort(seconds=1, repetitions=1, is_quick=True)).rows
    assert [budget.limit for row in rates for budget in row.budgets] == [0.5, 0.9, 0.9]
    assert all(row.cells["to_nginx"].median > 0 for row in rates)
    assert stalled.cells["refused"].greatest == 0
