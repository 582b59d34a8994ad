"""The figure `repair-bytes`: a repair sends only the runs that differ, and hashes of the rest."""

import pytest

from kvp2p.core.limits import RUN_ROWS_MAX
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import repair_bytes

KEYS = 20_000


@pytest.mark.long
def test_ten_differing_rows_would_cost_under_a_megabyte_among_a_million() -> None:
    rows = repair_bytes.measure(Effort(is_quick=True), KEYS).rows
    assert len(rows) == 2
    for row in rows:
        sent, received = (row.cells[name].median for name in ("sent_kb", "received_kb"))
        assert received > RUN_ROWS_MAX * repair_bytes.VALUE_BYTES / 1_000
        # The rows are the same in a larger store. The hashes grow with it.
        assert received + sent * 1_000_000 / KEYS < repair_bytes.KB_MAX
