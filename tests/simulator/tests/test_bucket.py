"""Runs with values in a bucket keep their promises, and find each planted bug of the bucket."""

import pytest

from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.faults.all_faults import FAULTS
from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.features.bucket.hosts import HousekeepingHost
from tests.simulator.planted_bugs import PLANTED_BUCKET_BUGS, TRIGGERS
from tests.simulator.run_plan import RunPlan
from tests.simulator.simulation import Report, Simulation
from tests.simulator.tests.bug_runs import claim_of, shows_bug
from tests.simulator.world.cluster import ClusterPlan
from tests.tiers import sample

pytestmark = pytest.mark.long


def short_run(seed: int, bug: type = HousekeepingHost, fault: str = "calm") -> Report:
    """Run one member, or three if it takes that for the fault."""
    nodes = 3 if fault == "force_leader" else 1
    faults = (FaultPlan(fault, 6.0),) if fault in FAULTS else ()
    cluster = ClusterPlan(nodes=nodes, voters=nodes)
    clients = WorkloadPlan(sessions=1, think_ms=1_000.0)
    plan = RunPlan(cluster, clients, faults, 30.0, ("bucket", fault))
    return Simulation(seed, plan=plan, host_type=bug).run()


def test_forced_leader_copies_moves_and_removes_objects_and_breaks_no_promise() -> None:
    report = short_run(1, fault="force_leader")
    assert report.violations == ()
    assert (
        min(report.features["bucket"][what] for what in ("copies", "moved values", "removals")) > 0
    )


@pytest.mark.parametrize("name", sample(PLANTED_BUCKET_BUGS, in_ci=["move drops the expiry"]))
def test_planted_bug_of_the_bucket_breaks_its_promise(name: str) -> None:
    bug = PLANTED_BUCKET_BUGS[name]
    [fault] = TRIGGERS.get(name, ("calm",))
    assert any(shows_bug(short_run(seed, bug, fault), name, claim_of(bug)) for seed in range(30))
