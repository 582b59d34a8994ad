"""Short runs with edges: one member, and chosen faults."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

from kvp2p.core.member.settings import ReplicaSettings
from tests.simulator.clients.workload import WorkloadPlan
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
# For each planted bug: the faults that show it, and the claim that it breaks.
BUG_RUNS: dict[str, tuple[tuple[str, ...], str]] = {
    "edge ignores signatures": (("forge",), "E1"),
    "edge ignores a gap": (("drop_some",), "E1"),
    "edge keeps purged rows": (("crash_edge", "cut_site"), "E1"),
    "edge keeps a revoked token": ((), "E2"),
    "relay feeds a removed edge": (("remove_edge", "change_edge"), "E3"),
    "renamed namespace stays in its stream": ((), "E3"),
    "lag counts from the restart": (("cut_site", "crash_edge", "cut_power"), "E5"),
    "write judged by another token": ((), "E6"),
    "wait ignores large values": (("forge_slices", "fill_edge_disk"), "E11"),
    "wait counts unstored deltas": (("fill_edge_disk", "change_site"), "E11"),
    "edge trusts a slice": (("forge_slices",), "B6"),
    "edge ignores arriving bytes": (("thin_uplink",), "L"),
    "cached rows stay without chunks": (("change_caching",), "E1"),
    "restart loses a queued write": (("restart_offline",), "O1"),
    "repeated batch applied again": (("put_edge_back", "kill_links"), "O2"),
    "batch sent in reverse order": ((), "O2"),
    "rejected write called applied": ((), "O3"),
    "dropped session taken as new": (("put_edge_back",), "O2"),
    "session reused after a put-back": (("put_edge_back",), "O3"),
}


def short_run(seed: int, kinds: tuple[str, ...], bug: type = EdgeHost) -> Report:
    """Run edges with these faults and lies."""
    part = Part(SECONDS, frozenset(), frozenset(product((1,), range(1_000))))
    plan = replace(PLAN, features=("edges", *kinds))
    return Simulation(seed, plan=plan, part=part, host_type=bug).run()
