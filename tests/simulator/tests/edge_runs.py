"""Short runs with edges: one member, and chosen faults."""

from dataclasses import replace
from itertools import product

from kvp2p.core.member.settings import ReplicaSettings
from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.features.edges.hosts import EdgeHost
from tests.simulator.run_plan import RunPlan
from tests.simulator.simulation import Part, Report, Simulation
from tests.simulator.world.cluster import ClusterPlan

SECONDS = 25.0
PLAN = RunPlan(
    ClusterPlan(nodes=1, settings=ReplicaSettings(purge_after_ms=500, purge_interval_ms=1_000)),
    WorkloadPlan(sessions=1, keys=8, delete_share=0.3, namespace_share=0.05, rename_share=0.05),
    (),
    SECONDS,
)


def short_run(seed: int, kinds: tuple[str, ...], bug: type = EdgeHost) -> Report:
    """Run edges with these faults and lies."""
    part = Part(SECONDS, frozenset(), frozenset(product((1,), range(1_000))))
    plan = replace(PLAN, features=("edges", *kinds))
    if "force_leader" in kinds:  # it needs a second member, and a whole run
        faults = (FaultPlan("force_leader", 8.0),)
        plan = replace(plan, cluster=replace(plan.cluster, nodes=2), faults=faults)
        return Simulation(seed, plan=plan, host_type=bug).run()
    return Simulation(seed, plan=plan, part=part, host_type=bug).run()
