"""What a seed decides about a run: the cluster, its settings, its clients and its faults.

Decides: how extreme a run may be. The product accepts every setting that is drawn here. No fault is
part of all runs, so no fault can hide what the others would show (*swarm testing*).
Keeps true: each part of the plan has its own random generator. So a new kind of fault or a new
setting does not change the other parts.
In and out: the seeds of a run in; a `RunPlan` out.
Source: Groce et al., *Swarm Testing* (2012).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random
from typing import Final

from kvp2p.core.limits import HISTORY_BYTES_DEFAULT, LEADER_SKEW_MS_MAX, MEMBERS_MAX
from kvp2p.core.machine.settings import ReplicaSettings
from scripts.simulator.cluster import ClusterPlan
from scripts.simulator.faults.all_faults import FAULTS, SCENARIOS
from scripts.simulator.faults.disk_faults import UNMARKED_PURGE_AFTER_MS
from scripts.simulator.faults.nemesis import FaultPlan
from scripts.simulator.faults.scenarios.scenario_plan import adapt_plan
from scripts.simulator.network_links import NetworkProfile
from scripts.simulator.seeds import Seeds
from scripts.simulator.workload import WorkloadPlan

# Most clusters are small. They need little processor time, and they show more mistakes: in a large
# cluster, other nodes often repair the effect of a mistake before a checker can see it.
NODES: Final = (
    1,
    1,
    2,
    2,
    3,
    3,
    3,
    3,
    4,
    4,
    5,
    5,
    6,
    7,
    9,
)
# Most clusters elect their leader. The others have one voter, as small clusters do.
VOTERS: Final = (1, 3, 3, 3, 3, 5, 5, 7)
MANY_NODES: Final = MEMBERS_MAX
MANY_NODES_CHANCE: Final = 0.01
# In a large cluster each write takes a transaction on every node, and each round of digests takes a
# thousand messages. With these settings, a run still needs only a few seconds of processor time.
SETTINGS_OF_MANY_NODES: Final = ReplicaSettings(digest_busy_ms=1_000, digest_idle_ms=5_000)
CLIENTS_OF_MANY_NODES: Final = WorkloadPlan(sessions=12, think_ms=50.0)
# The chance that a run has a given scenario. With 50 runs, the chance to miss it is 13 %.
SCENARIO_CHANCE: Final = 0.04
DRIFT_PPM_MAX: Final = 200  # the drift of a poor quartz clock
# The sizes of the history: enough for a whole run, enough for about ten rows, and none.
HISTORY_BYTES: Final = (HISTORY_BYTES_DEFAULT, HISTORY_BYTES_DEFAULT, 2_000, 0)


@dataclass(frozen=True, slots=True)
class RunPlan:
    """What a run consists of."""

    cluster: ClusterPlan
    workload: WorkloadPlan
    faults: tuple[FaultPlan, ...]
    safety_s: float

    @property
    def keeps_history(self) -> bool:
        """Return whether no node has a reason to drop replaced rows during the run."""
        return (
            self.cluster.history_bytes_max == HISTORY_BYTES_DEFAULT
            and self.cluster.settings.log_age_ms == ReplicaSettings().log_age_ms
            and all(fault.kind != "disk_full" for fault in self.faults)
        )


def draw_plan(seeds: Seeds) -> RunPlan:
    """Draw the plan of a run. It has several kinds of faults, or one scenario."""
    if seeds.random("many nodes").random() < MANY_NODES_CHANCE:
        return _draw_swarm(seeds, MANY_NODES, 3)
    random = seeds.random("plan")
    plan = _draw_swarm(seeds, random.choice(NODES), random.choice((2, 3, 4, 5, 8)))
    random = seeds.random("plot")
    # Damage has a generator of its own, so all other runs are the same without it.
    *others, name = SCENARIOS
    if seeds.random("damaged disk").random() >= SCENARIO_CHANCE:
        if random.random() >= SCENARIO_CHANCE * len(others):
            return plan
        name = random.choice(others)
    cluster, workload = adapt_plan(name, plan.cluster, plan.workload)
    return replace(
        plan, cluster=cluster, workload=workload, faults=(FaultPlan(name, SCENARIOS[name].every_s),)
    )


def _draw_swarm(seeds: Seeds, nodes: int, kinds_max: int) -> RunPlan:
    random = seeds.random("swarm")
    faults = _draw_faults(seeds, nodes, kinds_max)
    kinds = [fault.kind for fault in faults]
    offsets_ms_max = random.choice((0, 20, 2_000, 60_000))
    return RunPlan(
        cluster=ClusterPlan(
            nodes=nodes,
            voters=random.choice([size for size in VOTERS if size <= nodes]),
            replace_after_s=random.choice((2, 3_600)),
            hidden_s=seeds.random("hidden namespaces").choice((0, 1)),
            joining=int("join" in kinds),
            sync_ms=random.choice((0.3, 2.0, 10.0, 60.0)),
            history_bytes_max=seeds.random("history").choice(HISTORY_BYTES),
            clock_offsets_ms=tuple(
                random.randint(-offsets_ms_max, offsets_ms_max) for _ in range(nodes)
            ),
            drifts_ppm=_draw_drifts(seeds.random("drift"), nodes),
            network=_draw_network(seeds.random("links")),
            settings=replace(
                _draw_settings(seeds.random("settings"))
                if nodes in NODES
                else SETTINGS_OF_MANY_NODES,
                # With an hour, the cluster's clock follows every jump of the leader's clock.
                leader_skew_ms_max=seeds.random("jumps").choice((LEADER_SKEW_MS_MAX, 3_600_000)),
            ),
        ),
        workload=replace(
            _draw_workload(seeds.random("clients")),
            hide_share=seeds.random("undoable deletes").choice((0.0, 0.0, 0.04)),
        )
        if nodes in NODES
        else CLIENTS_OF_MANY_NODES,
        faults=faults,
        safety_s=random.choice((8.0, 16.0)),
    )


def _draw_faults(seeds: Seeds, nodes: int, count: int) -> tuple[FaultPlan, ...]:
    """Draw up to `count` kinds of faults. The greater `count` is, the less often each of them
    strikes.

    Each kind draws a number from its own random generator. This function takes the kinds with the
    smallest numbers.
    """
    lots = []
    for name, kind in FAULTS.items():
        random = seeds.random(f"lot of {name}")
        if nodes >= kind.nodes_min:
            lots.append(
                (
                    random.random() / kind.chance,
                    name,
                    kind.every_s * random.choice((0.7, 1.0, 1.5)) * max(1.0, count / 4),
                )
            )
    return tuple(FaultPlan(name, every_s) for _, name, every_s in sorted(lots)[:count])


def _draw_drifts(random: Random, nodes: int) -> tuple[int, ...]:
    """Draw the drift of each node's clocks. In half of the runs, no clock drifts."""
    drift_ppm_max = random.choice((0, 0, 20, DRIFT_PPM_MAX))
    return tuple(random.randint(-drift_ppm_max, drift_ppm_max) for _ in range(nodes))


def _draw_workload(random: Random) -> WorkloadPlan:
    return WorkloadPlan(
        sessions=random.choice((5, 8, 12)),
        think_ms=random.choice((50.0, 100.0, 200.0)),
        keys=random.choice((4, 16, 60)),
        delete_share=random.choice((0.1, 0.3)),
        conditional_share=random.choice((0.0, 0.1, 0.3)),
        expiry_share=random.choice((0.0, 0.2, 0.6)),
        large_share=random.choice((0.0, 0.0, 0.3)),
        chunked_share=random.choice((0.0, 0.2, 0.6)),
        hurried_share=random.choice((0.0, 0.3)),
        bulk_share=random.choice((0.05, 0.3)),
        # With 75 s, all values have expired at the end of a run. With 245 s, only some have.
        expires_in_s_max=random.choice((75, 245)),
        contend_ms=random.choice((0.0, 40.0, 100.0)),
    )


def _draw_settings(random: Random) -> ReplicaSettings:
    """Draw the settings of the replicas.

    Half of the runs use the default timeouts. The others use random timeouts, some so short that
    they pass while an answer is on its way.
    """
    purging = {
        "purge_interval_ms": random.choice((300, 2_000)),
        "purge_after_ms": random.choice((500, 5_000, UNMARKED_PURGE_AFTER_MS)),
        "log_age_ms": random.choice((1_000, 10_000, 86_400_000)),
        "log_positions_max": random.choice((20, 1_000_000)),
    }
    if random.random() < 0.5:
        return ReplicaSettings(**purging)
    digest_busy_ms = random.choice((50, 100, 250, 1_000))
    return ReplicaSettings(
        **purging,
        digest_busy_ms=digest_busy_ms,
        digest_idle_ms=max(digest_busy_ms, random.choice((500, 2_000, 5_000))),
        pull_grace_ms=random.choice((1, 50, 500, 3_000)),
        pull_timeout_ms=random.choice((100, 500, 10_000)),
        snapshot_timeout_ms=random.choice((200, 1_000, 10_000)),
        first_contact_ms=random.choice((200, 1_000, 5_000)),
        hold_ms=random.choice((1, 20, 1_000)),
        election_timeout_ms=random.choice((1_500, 1_500, 4_000)),
    )


def _draw_network(random: Random) -> NetworkProfile:
    delay_ms = random.choice((0.1, 1.0, 5.0, 40.0))
    return NetworkProfile(
        delay_ms=delay_ms,
        jitter_ms=delay_ms * random.choice((0.1, 1.0, 3.0)),
        timeout_ms=random.choice((2_000.0, 5_000.0)),
        is_encoded=random.random() < 0.4,
        queue_messages_max=random.choice((12, 64, 4_096)),
    )
