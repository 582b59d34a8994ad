"""Runs with values in a bucket keep their promises, and find each planted bug of the bucket."""

from __future__ import annotations

import pytest

from scripts.simulator.bucket.hosts import KeeperHost
from scripts.simulator.cluster import ClusterPlan
from scripts.simulator.faults.all_faults import FAULTS
from scripts.simulator.faults.nemesis import FaultPlan
from scripts.simulator.planted_bugs import PLANTED_BUCKET_BUGS
from scripts.simulator.run_plan import RunPlan
from scripts.simulator.simulation import Report, Simulation
from scripts.simulator.workload import WorkloadPlan

pytestmark = pytest.mark.slow

FAULT_OF_BUG = {
    "hold by the wall clock": "clock",
    "copy removes its source": "force_leader",
    "failed move counts as done": "bucket_outage",
    "move without a condition": "bucket_slow",
}


def short_run(seed: int, bug: type = KeeperHost, fault: str = "calm") -> Report:
    """Run one member, or three if it takes that for the fault."""
    nodes = 3 if fault == "force_leader" else 1
    faults = (FaultPlan(fault, 6.0),) if fault in FAULTS else ()
    cluster, clients = (
        ClusterPlan(nodes=nodes, voters=nodes),
        WorkloadPlan(sessions=1, think_ms=1_000.0),
    )
    plan = RunPlan(cluster, clients, faults, 30.0, ("bucket", fault))
    return Simulation(seed, plan=plan, host_type=bug).run()


def test_forced_leader_copies_moves_and_removes_objects_and_breaks_no_promise() -> None:
    report = short_run(1, fault="force_leader")
    assert report.violations == ()
    assert (
        min(report.features["bucket"][what] for what in ("copies", "moved values", "removals")) > 0
    )


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED_BUCKET_BUGS)
def test_planted_bug_of_the_bucket_breaks_its_promise(name: str) -> None:
    bug, fault = PLANTED_BUCKET_BUGS[name], FAULT_OF_BUG.get(name, "calm")
    claims = (one.claim for seed in range(30) for one in short_run(seed, bug, fault).violations)
    assert any((bug.__doc__ or "").endswith(f"[{claim}].") for claim in claims)
