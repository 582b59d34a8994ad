"""Whole runs: fixed seeds that keep all promises, and how a run fails."""

from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from zlib import crc32

import pytest

from kvp2p.core.ids import Now
from kvp2p.core.member.events import Effect, Event
from kvp2p.core.member.raft.election import Election
from kvp2p.core.member.shared_state import SharedState
from kvp2p.store.checks.consistency import Damage, StoreCheck
from tests.simulator import simulation as simulation_module
from tests.simulator.checkers import check
from tests.simulator.clients.client_habits import HABITS
from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.faults.all_faults import FAULTS, SCENARIOS
from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.features.all_features import FEATURES
from tests.simulator.history import from_line, to_line
from tests.simulator.observers.atomic_views import WHOLE
from tests.simulator.run_plan import (
    HISTORY_BYTES,
    MANY_NODES,
    NAMES,
    NODES,
    VOTERS,
    RunPlan,
    draw_plan,
    plan_with,
)
from tests.simulator.seeds import Seeds
from tests.simulator.simulation import ACKED_MIN, Report, Simulation
from tests.simulator.verdicts import Verdict
from tests.simulator.world.cluster import Cluster, ClusterPlan, NotReached
from tests.simulator.world.host import Host, Machine
from tests.simulator.world.virtual_time import SECOND
from tests.tiers import sample

PLAN = RunPlan(ClusterPlan(nodes=1), WorkloadPlan(think_ms=100.0), (), 8.0)
# These runs together have every fault, scenario and feature, and the extreme sizes of a cluster.
# CI runs new seeds in their place.
LONG_RUNS = (
    *(([name], 3) for name in SCENARIOS),
    *((list(FAULTS)[first::7], nodes) for first, nodes in enumerate((3, 3, 3, 4, 5, 5, 7))),
    ([*FEATURES, *HABITS, "crash_leader"], 4),
    (["cut"], MANY_NODES),
)


def explain(report: Report) -> str:
    """Return the violations of a run, and its last events."""
    violations = "\n".join(map(str, report.violations))
    events = "\n".join(report.lines[-80:])
    return f"seed {report.seed}\n{violations}\n{events}"


@pytest.mark.long
@pytest.mark.parametrize(
    ("names", "nodes"),
    [
        (["crash_leader"], 1),
        pytest.param(["crash_leader", "cut"], 3, marks=pytest.mark.long),
        *(
            pytest.param(*run, marks=pytest.mark.exhaustive, id="+".join(run[0]))
            for run in LONG_RUNS
        ),
    ],
)
def test_cluster_keeps_all_promises_with_these_features_and_faults(
    names: list[str], nodes: int, record_property: Callable[[str, object], None]
) -> None:
    seed = crc32(names[0].encode())
    simulation = Simulation(seed, plan=plan_with(Seeds(seed), names, nodes))
    report = simulation.run()
    record_property("simulated", (report.virtual_s, report.real_s))
    assert not report.violations, explain(report)
    assert report.acked >= ACKED_MIN
    assert all(simulation.nemesis.fired.values())
    assert not any(damage_of(host) for host in simulation.cluster.hosts)


@pytest.mark.long
@pytest.mark.parametrize("seed", sample(range(3), in_ci=[0]))
def test_majority_recovers_while_a_minority_stays_broken(seed: int) -> None:
    plan = replace(PLAN, cluster=ClusterPlan(nodes=3, voters=3), features=("broken_minority",))
    simulation = Simulation(seed, plan=plan)
    everyone = list(simulation.cluster.hosts)
    report = simulation.run()
    assert not report.violations, explain(report)
    assert len(simulation.cluster.hosts) == 2
    assert not simulation.cluster.are_equal(everyone)


def damage_of(host: Host) -> list[Damage]:
    """Return what the scrub of a real node would find on this disk [I4]."""
    with host.disk.store.read() as reader:
        return StoreCheck().go_on(reader).damage


@pytest.mark.long
def test_seeds_draw_every_feature_fault_and_cluster_size() -> None:
    plans = [draw_plan(Seeds(seed)) for seed in range(2_000)]
    assert {name for plan in plans for name in plan.names} == {*NAMES} - {*HABITS}
    assert any(plan.names.issuperset(FEATURES) for plan in plans)
    assert 0.47 < sum("edges" in plan.names for plan in plans) / len(plans) < 0.53
    assert any(plan.names.isdisjoint(FEATURES) for plan in plans)
    assert {plan.cluster.nodes for plan in plans} == {*NODES, MANY_NODES}
    assert {plan.cluster.network.is_encoded for plan in plans} == {True, False}
    assert {plan.cluster.history_bytes_max for plan in plans} == {*HISTORY_BYTES}
    assert {plan.cluster.voters for plan in plans} == {*VOTERS}


@pytest.mark.long
def test_watchers_of_a_calm_cluster_get_every_write_without_a_reset() -> None:
    cluster = ClusterPlan(voters=3)
    workload = WorkloadPlan(keys=4, bulk_share=0.3)
    report = Simulation(1, plan=RunPlan(cluster, workload, (), 12.0)).run()
    assert not report.violations, explain(report)
    watching = Counter(report.figures.watching)
    assert watching["resumes at another node"] > 0
    assert watching["groups"] > 0
    assert (watching["resets"], watching["skipped"]) == (0, 0)
    assert report.figures.total(WHOLE) > 0


def test_different_seeds_give_different_runs() -> None:
    clusters = [Simulation(seed, plan=PLAN).cluster for seed in (2, 8)]
    for cluster in clusters:
        cluster.start()
        cluster.run_for(1)
    assert clusters[0].trace.digest() != clusters[1].trace.digest()


@pytest.mark.long
def test_additional_fault_does_not_change_the_others() -> None:
    plan = replace(PLAN, faults=(FaultPlan("crash_leader", 3.0), FaultPlan("disk_full", 2.0)))
    more = replace(plan, faults=(*plan.faults, FaultPlan("clock", 1_000.0)))
    without, with_clock = Simulation(2, plan=plan), Simulation(2, plan=more)
    for simulation in (without, with_clock):
        simulation.cluster.start()
        simulation.workload.start()
        simulation.nemesis.start()
        simulation.cluster.run_for(20)
    assert without.cluster.trace.digest() == with_clock.cluster.trace.digest()


def test_run_with_too_few_acknowledged_writes_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulation_module, "SAFETY_S_MAX", 10.0)
    lazy = replace(
        PLAN, workload=replace(PLAN.workload, think_ms=60_000.0), faults=(), safety_s=5.0
    )
    report = Simulation(2, plan=lazy).run()
    assert report.failures == ()
    assert "enough acked writes" in {violation.subject for violation in report.violations}


@pytest.mark.long
def test_fault_without_an_effect_is_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulation_module, "SAFETY_S_MAX", 10.0)
    monkeypatch.setattr(simulation_module, "ACKED_MIN", 1)
    plan = replace(PLAN, faults=(FaultPlan("cut", 1_000.0),), safety_s=5.0)
    report = Simulation(2, plan=plan).run()
    assert [str(violation) for violation in report.violations] == ["idle harness: no effect: cut"]
    assert report.failures == ()


@pytest.mark.parametrize(
    ("takes_s", "is_slow", "is_stuck"),
    [(19, False, False), (21, True, False), (79, True, False), (81, True, True)],
)
def test_step_is_slow_after_its_usual_time_and_stuck_long_afterwards(
    takes_s: int, is_slow: bool, is_stuck: bool
) -> None:
    cluster = Cluster(Seeds(0), PLAN.cluster)
    with pytest.raises(NotReached) if is_stuck else nullcontext():
        cluster.reach("it is late", 20.0, lambda: cluster.schedule.now_ns >= takes_s * SECOND)
    assert [violation.verdict for violation in check(cluster.history)] == [Verdict.SLOW] * is_slow


class _Failing:
    """A machine that fails when it handles an event, or when it checks itself."""

    def __init__(self, machine: Machine, *, in_check: bool) -> None:
        self._machine = machine
        self._in_check = in_check

    def handle(self, event: Event, now: Now) -> list[Effect]:
        if not self._in_check:
            raise KeyError("a bug of ours")
        return self._machine.handle(event, now)

    @property
    def shared(self) -> SharedState:
        return self._machine.shared

    @property
    def election(self) -> Election:
        return self._machine.election

    def check(self) -> None:
        if self._in_check:
            raise AssertionError("an invariant does not hold")


class RaisingHost(Host):
    def make_machine(self) -> Machine:
        return _Failing(super().make_machine(), in_check=False)


class UnsoundHost(Host):
    def make_machine(self) -> Machine:
        return _Failing(super().make_machine(), in_check=True)


@pytest.mark.parametrize(
    ("host_type", "text"),
    [(RaisingHost, "a bug of ours"), (UnsoundHost, "an invariant does not hold")],
)
def test_failure_of_a_machine_is_a_violation_with_a_trace(host_type: type[Host], text: str) -> None:
    report = Simulation(2, plan=PLAN, host_type=host_type).run()
    assert [violation.claim for violation in report.violations] == ["machine"]
    assert text in str(report.violations[0])
    assert report.lines, "the report has the last events"


@pytest.mark.long
def test_history_of_a_run_is_equal_after_it_was_written_and_read() -> None:
    report = Simulation(2, plan=PLAN).run()
    assert len(report.history) > 2 * ACKED_MIN
    assert tuple(from_line(to_line(record)) for record in report.history) == report.history
