"""Runs with values in a bucket keep their promises, and find each planted bug of the bucket."""

from __future__ import annotations

import pytest

from scripts.programs.simulate.run_seeds import run_seed
from scripts.simulator.bucket.hosts import KeeperHost
from scripts.simulator.bucket.simulation import BucketSimulation, KeeperBug
from scripts.simulator.cluster import ClusterPlan
from scripts.simulator.faults.all_faults import FAULTS
from scripts.simulator.faults.nemesis import FaultPlan
from scripts.simulator.planted_bugs import PLANTED_BUCKET_BUGS
from scripts.simulator.run_plan import RunPlan
from scripts.simulator.simulation import Report
from scripts.simulator.workload import WorkloadPlan

pytestmark = pytest.mark.slow

FAULT_OF_BUG = {
    "hold by the wall clock": "clock",
    "copy removes its source": "force_leader",
    "failed move counts as done": "outage",
    "move without a condition": "slow",
}


def short_run(seed: int, bug: KeeperBug = KeeperHost, fault: str = "calm") -> Report:
    """Run one member, or three if it takes that for the fault."""
    nodes = 3 if fault == "force_leader" else 1
    faults = (FaultPlan(fault, 6.0),) if fault in FAULTS else ()
    plan = RunPlan(ClusterPlan(nodes=nodes, voters=nodes), WorkloadPlan(), faults, 30.0)
    return BucketSimulation(
        seed, plan=plan, bucket_faults=["calm" if faults else fault], bug=bug
    ).run()


def test_forced_leader_copies_moves_and_removes_objects_and_breaks_no_promise() -> None:
    report = short_run(1, fault="force_leader")
    assert report.violations == ()
    assert min(report.bucket[what] for what in ("copies", "moved values", "removals")) > 0


@pytest.mark.long
def test_seed_with_a_bucket_gives_the_same_good_run_twice() -> None:
    first, second = run_seed(8, None), run_seed(8, None)
    assert first.violations == ()
    assert first.bucket["removals"]
    assert first.trace_digest == second.trace_digest


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED_BUCKET_BUGS)
def test_planted_bug_of_the_bucket_breaks_its_promise(name: str) -> None:
    bug, fault = PLANTED_BUCKET_BUGS[name], FAULT_OF_BUG.get(name, "calm")
    claims = (one.claim for seed in range(30) for one in short_run(seed, bug, fault).violations)
    assert any((bug.__doc__ or "").endswith(f"[{claim}].") for claim in claims)
