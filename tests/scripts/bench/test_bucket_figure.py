"""The figure `bucket` with little data, against a real S3 server."""

from types import SimpleNamespace

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import bucket
from scripts.programs.bench.results import CannotMeasure


def test_lru_evicts_by_bytes_and_keeps_what_was_read_last() -> None:
    hits = bucket.lru_hits([0, 1, 0, 2, 0, 1, 3, 1], sizes=[2, 1, 1, 3], bytes_max=3)
    assert hits == [False, False, True, False, True, False, False, False]


def test_figure_is_not_measured_on_a_small_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=20_000 * bucket.MB))
    with pytest.raises(CannotMeasure, match="has 20000 MB free; it needs 24000"):
        bucket.measure(Effort(), ["capacity"])


@pytest.mark.slow
@pytest.mark.exhaustive
def test_all_parts_are_measured() -> None:
    figure = bucket.measure(Effort(seconds=0.1, repetitions=1, is_quick=True))
    rows = {
        row.what: {name: spread.median for name, spread in row.cells.items()} for row in figure.rows
    }
    assert 1 < rows["30 MB, read back equal"]["cache_mb"] <= 3
    assert rows["a new member, 30 keys"]["ready_s"] > 0
    assert rows["hit, 20 KiB"]["hit_per_s"] > 0
    assert rows["miss, 25600 KiB"]["obstore_ms"] > 0
    assert 0 < rows["Zipf 0.99 with a scan"]["hit_percent"] < 100
    assert 200 < rows["for each of 5000 keys"]["rows_bytes"] < 600
    assert rows["a sweep of 5000 rows"]["bucket_mb"] > 1
