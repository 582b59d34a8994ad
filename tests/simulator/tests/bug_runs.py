"""Short runs that have just what a planted bug needs. So most of their seeds find it."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from kvp2p.core.member.settings import ReplicaSettings
from tests.simulator.checkers.violations import worst_verdict
from tests.simulator.clients.client_habits import HABITS
from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.faults.all_faults import SCENARIOS
from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.faults.scenarios.scenario_plan import adapt_plan
from tests.simulator.planted_bugs import verdict_of
from tests.simulator.run_plan import RunPlan, draw_plan, plan_with
from tests.simulator.seeds import Seeds
from tests.simulator.simulation import Report
from tests.simulator.world.cluster import ClusterPlan
from tests.simulator.world.network_links import NetworkProfile

CLUSTER = ClusterPlan(
    nodes=2,
    network=NetworkProfile(delay_ms=20.0, timeout_ms=2_000.0),
    settings=ReplicaSettings(purge_after_ms=5_000, purge_interval_ms=2_000),
)
CLIENTS = WorkloadPlan(
    sessions=8,
    think_ms=100.0,
    keys=6,
    delete_share=0.3,
    namespace_share=0.0,
    wait_share=0.4,
    list_share=0.3,
    tired_after=200,
)


def needs(*names: str, **cluster: Any) -> RunPlan:
    """Return a plan with these of the simulator's `NAMES`, and these settings of the cluster."""
    drawn = plan_with(Seeds(0), names)
    changes = {
        key: value
        for name in names
        if name in HABITS
        for key, value in HABITS[name].settings.items()
    }
    members, clients = replace(CLUSTER, **cluster), replace(CLIENTS, **changes)
    for scenario in SCENARIOS.keys() & names:
        members, clients = adapt_plan(scenario, members, clients)
    faults = tuple(FaultPlan(fault.kind, 2.0) for fault in drawn.faults)
    return RunPlan(members, clients, faults, 6.0, drawn.features)


def with_clients(plan: RunPlan, **workload: Any) -> RunPlan:
    """Return a plan with other settings of its clients."""
    return replace(plan, workload=replace(plan.workload, **workload))


def shows_bug(report: Report, name: str, claim: str) -> bool:
    """Return whether a run has the verdict of a planted bug, for the claim that the bug breaks."""
    verdict = verdict_of(name)
    claims = {violation.claim for violation in report.violations if violation.verdict is verdict}
    return worst_verdict(report.violations) is verdict and claim in claims


def claim_of(bug: type) -> str:
    """Return the claim at the end of a planted bug's docstring."""
    return (bug.__doc__ or "").rpartition("[")[2].removesuffix("].")


def short_seeds(nodes: int) -> Iterator[int]:
    """Yield the seeds that draw this many nodes, no feature, and few faults."""
    for seed in range(100_000):
        plan = draw_plan(Seeds(seed))
        is_short = not plan.features and len(plan.faults) <= 3
        if is_short and plan.cluster.nodes == nodes:
            yield seed
