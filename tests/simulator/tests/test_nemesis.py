"""Faults count only if they had an effect. They end when the nemesis, which causes them, stops."""

from random import Random

import pytest

from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.faults.link_faults import drop
from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.run_plan import RunPlan
from tests.simulator.simulation import Simulation
from tests.simulator.world.cluster import ClusterPlan


@pytest.mark.parametrize("kind", ["flap", "swizzle", "disk_stall"])
def test_no_fault_strikes_after_the_nemesis_has_stopped(kind: str) -> None:
    simulation = Simulation(
        2, plan=RunPlan(ClusterPlan(), WorkloadPlan(), (FaultPlan(kind, 0.3),), safety_s=9.0)
    )
    cluster, nemesis = simulation.cluster, simulation.nemesis
    cluster.start()
    cluster.run_for(5)
    nemesis.start()
    cluster.run_for(2)
    assert len(nemesis.struck) > 3
    nemesis.stop()
    for _ in range(100):
        assert not cluster.network.is_cut()
        assert not any(host.disk.stall_ns for host in cluster.hosts)
        cluster.run_for(0.1)


@pytest.mark.parametrize("is_full_anyway", [True, False])
def test_queue_that_is_really_full_does_not_count_as_an_effect(is_full_anyway: bool) -> None:
    simulation = Simulation(2)
    drop(simulation.nemesis, Random(1))
    simulation.cluster.network.counts["dropped"] += 1
    simulation.cluster.network.counts["overflowed"] += is_full_anyway
    simulation.nemesis.stop()
    assert ("drop" in simulation.nemesis.fired) is not is_full_anyway
