"""A plan for a short run of real nodes."""

from kvp2p.core.member.settings import ReplicaSettings
from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.run_plan import RunPlan
from tests.simulator.world.cluster import ClusterPlan
from tests.simulator.world.network_links import NetworkProfile


def short_plan(faults: dict[str, float], nodes: int = 3, voters: int = 1) -> RunPlan:
    """Return a plan with 3 s of busy clients.

    `faults` maps each kind of fault to the seconds between two faults of this kind.
    """
    network = NetworkProfile(delay_ms=5.0, jitter_ms=1.0, timeout_ms=2_000.0, queue_messages_max=2)
    settings = ReplicaSettings(purge_after_ms=14_400_000)
    return RunPlan(
        cluster=ClusterPlan(
            nodes=nodes, voters=voters, sync_ms=20.0, network=network, settings=settings
        ),
        workload=WorkloadPlan(sessions=6, think_ms=20.0),
        faults=tuple(FaultPlan(kind, every_s) for kind, every_s in faults.items()),
        safety_s=3.0,
    )
