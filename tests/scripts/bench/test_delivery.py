"""The figure `delivery` of `scripts/bench`."""

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import delivery


@pytest.mark.slow
@pytest.mark.exhaustive
def test_switch_and_undo_are_measured_with_real_commands() -> None:
    switch, *_, undo = delivery.measure(Effort(repetitions=1, is_quick=True)).rows
    assert switch.cells["p50_ms"].median > 0, "no switch comes before the quiet time"
    assert undo.cells["keys_back_ms"].median < undo.cells["confirmed_ms"].median
