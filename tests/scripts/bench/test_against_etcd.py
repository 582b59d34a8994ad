"""The figures `next-node` and `disk` with little data, on real members of kvp2p and of etcd."""

import tempfile
from pathlib import Path

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import disk, next_node
from scripts.programs.bench.results import CannotMeasure

EFFORT = Effort(seconds=0.2, repetitions=1, is_quick=True)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_both_clusters_get_the_delay_and_each_kind_of_node_shows_the_write() -> None:
    *shown, ours, theirs = next_node.measure(EFFORT, round_trips_ms=[20]).rows
    assert min(row.cells["put_p50_ms"].least for row in (ours, theirs)) >= 20
    assert [(row.what.partition(":")[0], len(row.budgets)) for row in shown] == [
        ("leader → follower", 1),
        ("leader → follower", 0),
        ("follower → other follower", 1),
        ("follower → other follower", 0),
        ("leader → non-voter", 0),
        ("leader → edge", 0),
    ]


@pytest.mark.slow
@pytest.mark.long
def test_single_write_costs_the_disk_at_least_one_request() -> None:
    if disk.device_of(Path(tempfile.gettempdir())) is None:
        with pytest.raises(CannotMeasure, match="on no block device; set TMPDIR"):
            disk.measure(EFFORT)
        return
    ours, theirs, *_, idle = disk.measure(EFFORT).rows
    assert (ours.what, idle.what) == ("PUT × 1: kvp2p, 2000 keys", "idle, for each second")
    assert min(row.cells["requests"].least for row in (ours, theirs)) >= 1


def test_counts_are_those_of_writes() -> None:
    reads, writes, rest = "1 2 3 4", "21 6 2000 8", "9 10 11 12 13 14 15 2 17"
    counts = disk.counts_in(f"  {reads} {writes} {rest}\n")
    assert counts == {"kb": 1_024, "requests": 21, "flushes": 2}
