"""Shrinking leaves out what a failure does not need, and changes nothing else."""

import pytest

from kvp2p.core.data.operations import Delete
from kvp2p.core.member.events import Event, Write
from tests.simulator import simulation
from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.run_plan import RunPlan
from tests.simulator.shrinking import Shrinking, failed_claim, needed
from tests.simulator.simulation import Part, Report, Simulation
from tests.simulator.world.cluster import ClusterPlan
from tests.simulator.world.host import Host, MachineFailed


def test_shrinking_keeps_only_what_the_failure_needs() -> None:
    items = list(range(100))
    culprits = {3, 17, 18}
    tried = []

    def fails_with(kept: frozenset[int]) -> bool:
        tried.append(kept)
        return culprits <= kept

    assert needed(items, fails_with) == culprits
    assert len(tried) < 60


def test_shrinking_keeps_everything_if_the_failure_needs_it() -> None:
    assert needed(range(5), lambda kept: len(kept) == 5) == set(range(5))


@pytest.mark.long
def test_omitted_strike_does_not_change_what_happens_before(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(simulation, "ACKED_MIN", 1)
    faults = (FaultPlan("crash_replica", 2.0), FaultPlan("reset", 3.0))
    plan = RunPlan(ClusterPlan(), WorkloadPlan(sessions=2, think_ms=200.0), faults, safety_s=9.0)
    whole = Simulation(2, plan=plan).run()
    strikes, acts = frozenset(whole.strikes) - {("reset", 2)}, frozenset(whole.acts) - {(1, 3)}
    less = Simulation(2, plan=plan, part=Part(whole.safety_s, strikes, acts)).run()
    assert set(whole.strikes) - set(less.strikes) == {("reset", 2)}
    assert whole.strikes[:3] == less.strikes[:3]
    assert (1, 3) not in less.acts
    assert (1, 4) in less.acts


class FailsAtDeletesAfterRestart(Host):
    def deliver(self, event: Event) -> None:
        operations = event.operations if isinstance(event, Write) else ()
        if self.life > 1 and any(isinstance(operation, Delete) for operation in operations):
            raise MachineFailed("a delete after a restart")
        super().deliver(event)


@pytest.mark.long
def test_shrinking_finds_a_small_part_of_a_run_that_still_fails() -> None:
    faults = (FaultPlan("crash_replica", 1.0), FaultPlan("reset", 1.0))
    clients = WorkloadPlan(sessions=2, think_ms=200, delete_share=0.5, namespace_share=0.0)
    plan = RunPlan(ClusterPlan(), clients, faults, safety_s=20.0)
    log: list[str] = []

    def run(part: Part | None = None) -> Report:
        return Simulation(2, plan=plan, part=part, host_type=FailsAtDeletesAfterRestart).run()

    report = run()
    assert failed_claim(report) == "machine"
    shrinking = Shrinking(report, run, log.append)
    shrinking.go()
    assert failed_claim(shrinking.report) == "machine"
    assert "crash_replica" in [kind for kind, _ in shrinking.report.strikes]
    assert len(shrinking.report.strikes) <= 3, "resets have nothing to do with the failure"
    assert len(shrinking.report.acts) < len(report.acts)
    assert ": still machine with " in log[-1]
