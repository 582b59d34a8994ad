"""Runs with backups keep their promises, and find each planted bug of `kvp2p backup`."""

import pytest

from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.features.copies import backups
from tests.simulator.planted_bugs import PLANTED_BACKUP_BUGS
from tests.simulator.run_plan import RunPlan
from tests.simulator.simulation import Simulation
from tests.simulator.tests.bug_runs import shows_bug
from tests.simulator.world.cluster import ClusterPlan

pytestmark = pytest.mark.exhaustive

# A member joins late, and its snapshot has several parts.
CLUSTER = ClusterPlan(nodes=2, voters=1, joining=1)


@pytest.mark.parametrize("name", PLANTED_BACKUP_BUGS)
def test_backup_that_a_planted_bug_accepts_is_wrong_and_is_refused_without_it(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backups, "_SNAPSHOT_CHANCE", 1.0)
    clients = WorkloadPlan(keys=60, large_share=0.5, chunked_share=0.3, expiry_share=0.0)
    plan = RunPlan(CLUSTER, clients, (FaultPlan("join", 4.0),), 8.0, ("backups",))
    bug = PLANTED_BACKUP_BUGS[name]
    reports = (Simulation(seed, plan=plan, host_type=bug).run() for seed in range(20))
    failed = next(report for report in reports if shows_bug(report, name, "C9"))
    assert {violation.claim for violation in failed.failures} == {"C9"}
    sound = Simulation(failed.seed, plan=plan).run()
    assert sound.violations == ()
    assert min(sound.features["backups"][what] for what in ("made", "refused")) > 0
