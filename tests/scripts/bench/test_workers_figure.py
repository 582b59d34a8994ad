"""The figure `workers` of `scripts/bench`."""

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import workers


@pytest.mark.slow
@pytest.mark.exhaustive
def test_reads_and_deployments_are_measured_with_real_workerd() -> None:
    *reads, deployment = workers.measure(Effort(seconds=0.2, repetitions=1, is_quick=True)).rows
    assert all(row.cells["serve_per_s"].median > 0 for row in reads)
    assert deployment.cells["total_ms"].median > 0
