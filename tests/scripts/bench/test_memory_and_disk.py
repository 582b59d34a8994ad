"""Real nodes stay within their bounds of memory and disk, measured by figures with little data."""

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import (
    bucket,
    cold,
    downloads,
    history,
    large_value_memory,
    watch,
)

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive]

EFFORT = Effort(seconds=0.3, repetitions=1, is_quick=True)


def test_cold_get_reads_little_more_than_its_value() -> None:
    rows = {row.what: row for row in cold.measure(Effort(repetitions=1), keys=2_000).rows}
    assert rows["GET of 40 kB"].cells["read_kb"].median < 80, "readahead would read 128 kB or more"


def test_large_values_are_served_at_once_in_bounded_memory() -> None:
    before, put, get = large_value_memory.measure(EFFORT, 1_000_000, at_once=4).rows
    for process in ("leader_node_mb", "peer_node_mb", "gateway_mb", "api_mb"):
        assert 5 < before.cells[process].least <= put.cells[process].greatest < 200
    assert put.cells["refused"].greatest == get.cells["refused"].greatest == 0


def test_no_stalled_download_is_refused() -> None:
    *_, stalled = downloads.measure(Effort(seconds=1, repetitions=1, is_quick=True)).rows
    assert stalled.cells["refused"].greatest == 0


def test_watcher_takes_under_100_kb() -> None:
    *_, shared_prefix, own_prefix, _ = watch.measure(EFFORT, watchers=100).rows
    assert 0 < shared_prefix.cells["memory_kb"].median < 100
    assert 0 < own_prefix.cells["memory_kb"].median < 100


def test_full_history_keeps_nearly_the_bytes_of_its_limit() -> None:
    *_, hot, many = history.measure(Effort(seconds=0.1, repetitions=1, is_quick=True)).rows
    for row in (hot, many):
        assert 0.9 < row.cells["kept_versions"].median * history.VERSION_BYTES / (1 << 20) <= 1


def test_values_in_a_bucket_take_only_the_cache_and_a_small_row() -> None:
    figure = bucket.measure(Effort(seconds=0.1, repetitions=1, is_quick=True))
    cells = {row.what: row.cells for row in figure.rows}
    assert 1 < cells["30 MB, read back equal"]["cache_mb"].median <= 3
    assert 200 < cells["for each of 5000 keys"]["rows_bytes"].median < 600
