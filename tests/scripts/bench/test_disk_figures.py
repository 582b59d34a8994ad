"""The figures of `scripts/bench` that count what reaches the disk."""

import pytest

from scripts.programs import ROOT
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import cold, import_order


@pytest.mark.slow
@pytest.mark.exhaustive
def test_cold_reads_are_compared_with_another_checkout() -> None:
    rows = {row.what: row for row in cold.measure(Effort(repetitions=1), ROOT, keys=2_000).rows}
    assert {cold.LIST, cold.WARM_UP, cold.BACKUP, "GET of 5 MB, encrypted"} <= rows.keys()
    assert all(row.cells["slowdown"].median > 0 for row in rows.values())
    assert rows["GET of 40 kB"].cells["read_kb"].median < 80, "readahead would read 128 kB or more"


@pytest.mark.slow
@pytest.mark.exhaustive
def test_import_in_random_order_is_compared_with_a_sorted_one() -> None:
    at_random, in_order = import_order.measure(Effort(repetitions=1), keys=2_000).rows
    assert "written_to_sorted" in at_random.cells
    assert in_order.cells["write_calls"].median > 0
    assert in_order.cells["command_mb"].median > 0
