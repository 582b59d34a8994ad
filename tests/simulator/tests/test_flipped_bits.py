"""Runs in which bits flip all the time. A random run has only about ten flips."""

from dataclasses import replace

import pytest

from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.run_plan import RunPlan, plan_with
from tests.simulator.seeds import Seeds
from tests.simulator.simulation import Simulation
from tests.simulator.tests.bug_runs import with_clients

OTHER_FAULTS = ("cut", "crash_leader", "crash_replica", "pause", "move_leader")
NODES = (3, 2, 3, 5, 3, 3, 4)


def plan_with_many_flips(seed: int) -> RunPlan:
    names = ("flip_bits", "large_values", "expiry", OTHER_FAULTS[seed % len(OTHER_FAULTS)])
    plan = plan_with(Seeds(seed), names, NODES[seed % len(NODES)])
    plan = with_clients(plan, sessions=2, think_ms=900.0, contend_ms=20 * plan.workload.contend_ms)
    faults = (FaultPlan("flip_bits", 0.7), FaultPlan(names[-1], 20.0))
    return replace(plan, faults=faults, safety_s=120.0)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(2))
def test_flipped_bits_break_no_promise(seed: int) -> None:
    report = Simulation(seed, plan=plan_with_many_flips(seed)).run()
    assert report.violations == ()
    assert report.fired["flip_bits"] > 50
