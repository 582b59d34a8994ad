"""What a seed decides about a run: the cluster, its settings, clients, features and faults.

Decides: how extreme a run may be. The product accepts every setting that is drawn here. No fault is
part of all runs, so no fault can hide what the others would show (*swarm testing*).
Keeps true: each part of the plan has its own random generator. So a new kind of fault or a new
setting does not change the other parts.
In and out: the seeds of a run in; a `RunPlan` out.
Source: Groce et al., *Swarm Testing* (2012).
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from random import Random
from typing import Final

from kvp2p.core.limits import (
    CHUNK_PART_BYTES,
    HISTORY_BYTES_DEFAULT,
    LEADER_SKEW_MS_MAX,
    MEMBERS_MAX,
)
from kvp2p.core.member.settings import ReplicaSettings
from tests.simulator.clients.client_habits import HABITS
from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.exemptions import Exemption
from tests.simulator.faults.all_faults import FAULTS, SCENARIOS
from tests.simulator.faults.disk_faults import BEGIN_AN_EPOCH, UNMARKED_PURGE_AFTER_MS
from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.faults.scenarios.scenario_plan import adapt_plan
from tests.simulator.features.all_features import FEATURES
from tests.simulator.seeds import Seeds
from tests.simulator.world.clocks import DRIFT_PPM_MAX
from tests.simulator.world.cluster import ClusterPlan
from tests.simulator.world.network_links import NetworkProfile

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
CLIENTS_OF_MANY_NODES: Final = WorkloadPlan(sessions=12, think_ms=50.0, tired_after=200)
SCENARIO_CHANCE: Final = 0.35  # that a run has one of the scenarios
# Housekeeping, archivers and edges act every few seconds, so their runs are longer. To make up for
# that, it has fewer nodes and slower clients.
LONG_SAFETY_S: Final = 30.0
LONG_NODES_MAX: Final = 5
THIN_UPLINK_LOG_MS_MIN: Final = 30_000  # one delta takes up to 9 s at 32 kbit/s
# The timed snapshot of a member takes 80 s at 32 kbit/s, and longer while archive and bucket write.
THIN_LINE_LOG_MS_MIN: Final = 150_000
_NODES_MIN: Final = {"thin_line": 2, "broken_minority": 3}
KIND_CHANCES: Final = (0.1, 0.25, 0.5)  # that a feature has a certain one of its own faults
_OF_FEATURES: Final = (
    *FEATURES,
    *(kind for feature in FEATURES.values() for kind in feature.KINDS),
)
NAMES: Final = (*HABITS, *_OF_FEATURES, *FAULTS, *SCENARIOS)  # all that a seed may draw
_NEVER_WITH: Final = {
    "leader_rolled_back": {*BEGIN_AN_EPOCH, "restore", "change_voters"},
    "rows_are_damaged": {"archive", *FEATURES["archive"].KINDS},
    "join": set(SCENARIOS),  # a scenario needs all nodes
    "thin_line": set(SCENARIOS),  # the steps of a scenario have the times of fast links
}
# Why a run with one of these lacks some others, or some settings.
_EXEMPTIONS: Final = {
    "leader_rolled_back": Exemption.PUT_BACK_DISK_MEETS_NO_RECOVERY,
    "rows_are_damaged": Exemption.WRONG_ROWS_MEET_NO_ARCHIVE,
    "thin_line": Exemption.LOG_OUTLASTS_A_TRANSFER,
    "thin_uplink": Exemption.LOG_OUTLASTS_A_TRANSFER,
}
# The sizes of the history: enough for a whole run, enough for about ten rows, and none.
HISTORY_BYTES: Final = (HISTORY_BYTES_DEFAULT, HISTORY_BYTES_DEFAULT, 2_000, 0)


@dataclass(frozen=True, slots=True)
class RunPlan:
    """What a run consists of."""

    cluster: ClusterPlan
    workload: WorkloadPlan
    faults: tuple[FaultPlan, ...]
    safety_s: float
    features: tuple[str, ...] = ()  # their names, and those of their own faults

    @property
    def names(self) -> frozenset[str]:
        """Return the names of all features and faults."""
        return frozenset((*self.features, *(fault.kind for fault in self.faults)))

    @property
    def exemptions(self) -> frozenset[Exemption]:
        """Return the exemptions that have restricted this plan."""
        return frozenset(_EXEMPTIONS[name] for name in self.names & _EXEMPTIONS.keys())

    @property
    def keeps_history(self) -> bool:
        """Return whether no node has a reason to drop replaced rows during the run."""
        return (
            self.cluster.history_bytes_max == HISTORY_BYTES_DEFAULT
            and self.cluster.settings.log_age_ms == ReplicaSettings().log_age_ms
            and all(fault.kind not in ("disk_full", "flip_bits") for fault in self.faults)
        )


def can_meet(first: str, second: str) -> bool:
    """Return whether a run may have both of two different `NAMES`."""
    if first in SCENARIOS and second in SCENARIOS:
        return False
    return second not in _NEVER_WITH.get(first, ()) and first not in _NEVER_WITH.get(second, ())


def draw_plan(seeds: Seeds, needs: Collection[str] = ()) -> RunPlan:
    """Draw the plan of a run. It has at least those of the `NAMES` that are in `needs`."""
    random = seeds.random("plan")
    nodes, count = random.choice(NODES), random.choice((2, 3, 4, 5, 8))
    scenario = _draw_scenario(seeds.random("plot"), needs)
    features = list(_draw_features(seeds, needs))
    if scenario:
        nodes, count = 3, random.choice((0, 1, 3))  # `adapt_plan` may add nodes
    elif _is_long(features) or "thin_line" in features:
        nodes = min(nodes, LONG_NODES_MAX)
        count = count - 1
    elif seeds.random("many nodes").random() < MANY_NODES_CHANCE:
        nodes = MANY_NODES
        count = 3
    drawn = [*features, *_draw_faults(seeds, nodes)[:count]]
    names = {scenario, *needs, *(name for name in drawn if can_meet(name, scenario))}
    return plan_with(seeds, names - {""}, nodes)


def plan_with(seeds: Seeds, names: Collection[str], nodes: int = 3) -> RunPlan:
    """Draw a plan with just these features and faults, and at least these habits of clients.

    A scenario or a fault may need more than `nodes`.
    """
    assert set(names) <= set(NAMES), f"unknown names: {set(names) - set(NAMES)}"
    kinds = [name for name in FAULTS if name in names]
    least = (_NODES_MIN.get(name, 1) for name in names)
    nodes = max([nodes, *least, *(FAULTS[name].nodes_min for name in kinds)])
    plan = _draw_swarm(seeds, nodes, tuple(_draw_rhythm(seeds, name, len(kinds)) for name in kinds))
    plan = replace(plan, features=tuple(name for name in _OF_FEATURES if name in names))
    if _is_long(names):
        plan = _lengthen(plan)
    if "thin_line" in names:
        plan = fit_to_thin_line(plan)
    if "thin_uplink" in names:
        plan = _fit_to_timed_transfers(plan)
    for name in NAMES:
        if name in names and name in SCENARIOS:
            plan = _add_scenario(plan, name)
        elif name in names and name in HABITS:
            plan = replace(plan, workload=replace(plan.workload, **HABITS[name].settings))
    return plan


def _is_long(names: Collection[str]) -> bool:
    return any(feature.HOST_TYPES for name, feature in FEATURES.items() if name in names)


def _draw_scenario(random: Random, needs: Collection[str]) -> str:
    """Return the name of a scenario, or ""."""
    drawn = random.choice(list(SCENARIOS))
    if random.random() >= SCENARIO_CHANCE or not all(can_meet(drawn, name) for name in needs):
        drawn = ""
    return next((name for name in SCENARIOS if name in needs), drawn)


def _draw_features(seeds: Seeds, needs: Collection[str]) -> Iterator[str]:
    """Yield the names of some features, and of some faults of each."""
    # Features come together more often than by chance. So more pairs meet at the same cost.
    richness = seeds.random("richness").choice((0.2, 0.8, 2.0))
    for name, feature in FEATURES.items():
        random = seeds.random(f"lot of {name}")
        is_needed = not {name, *feature.KINDS}.isdisjoint(needs)
        if random.random() < richness * feature.CHANCE or is_needed:
            yield name
            chance = random.choice(KIND_CHANCES)
            yield from (kind for kind in feature.KINDS if random.random() < chance)


def _lengthen(plan: RunPlan) -> RunPlan:
    clients = replace(
        plan.workload,
        sessions=3,
        think_ms=400.0,
        keys=min(plan.workload.keys, 16),
        namespace_share=0.04,
        rename_share=0.03,
        contend_ms=10 * plan.workload.contend_ms,
    )
    settings = replace(plan.cluster.settings, digest_busy_ms=500, digest_idle_ms=2_000)
    faults = tuple(replace(fault, every_s=2 * fault.every_s) for fault in plan.faults)
    cluster = replace(plan.cluster, settings=settings)
    return replace(plan, cluster=cluster, workload=clients, faults=faults, safety_s=LONG_SAFETY_S)


def _fit_to_timed_transfers(plan: RunPlan) -> RunPlan:
    """Keep the log for longer than a transfer takes on the line, as the documents require.

    Chunks travel in parts of the real size. With tiny ones, members are slower than the line.
    """
    drawn = plan.cluster.settings
    least_ms = THIN_LINE_LOG_MS_MIN if "thin_line" in plan.features else THIN_UPLINK_LOG_MS_MIN
    settings = replace(
        drawn,
        purge_after_ms=max(drawn.purge_after_ms, least_ms),
        log_age_ms=max(drawn.log_age_ms, least_ms),
        log_positions_max=ReplicaSettings().log_positions_max,
    )
    cluster = replace(plan.cluster, settings=settings, chunk_part_bytes=CHUNK_PART_BYTES)
    return replace(plan, cluster=cluster)


def fit_to_thin_line(plan: RunPlan) -> RunPlan:
    """Use the settings for which the documents promise that a thin line works: the default
    timeouts, a log that outlasts a snapshot, and no vote for the last node.
    """
    plan = _fit_to_timed_transfers(plan)
    drawn = plan.cluster.settings
    settings = ReplicaSettings(
        purge_interval_ms=drawn.purge_interval_ms,
        purge_after_ms=drawn.purge_after_ms,
        log_age_ms=drawn.log_age_ms,
        leader_skew_ms_max=drawn.leader_skew_ms_max,
    )
    network = replace(plan.cluster.network, timeout_ms=NetworkProfile().timeout_ms)
    voters = max(
        size for size in VOTERS if size <= min(plan.cluster.voters, plan.cluster.nodes - 1)
    )
    cluster = replace(plan.cluster, settings=settings, network=network, voters=voters)
    # With longer values, a run would need an hour of the line.
    return replace(plan, cluster=cluster, workload=replace(plan.workload, large_bytes=6_000))


def _add_scenario(plan: RunPlan, name: str) -> RunPlan:
    cluster, workload = adapt_plan(name, plan.cluster, plan.workload)
    if plan.safety_s == LONG_SAFETY_S:
        workload = replace(
            workload, sessions=plan.workload.sessions, think_ms=plan.workload.think_ms
        )
    faults = (FaultPlan(name, SCENARIOS[name].every_s), *plan.faults)
    return replace(plan, cluster=cluster, workload=workload, faults=faults)


def _draw_swarm(seeds: Seeds, nodes: int, faults: tuple[FaultPlan, ...]) -> RunPlan:
    random = seeds.random("swarm")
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


def _draw_faults(seeds: Seeds, nodes: int) -> list[str]:
    """Return the faults that fit a cluster, in random order. Each draws its own lot."""
    fitting = [name for name, kind in FAULTS.items() if nodes >= kind.nodes_min]
    return sorted(
        fitting, key=lambda name: seeds.random(f"lot of {name}").random() / FAULTS[name].chance
    )


def _draw_rhythm(seeds: Seeds, name: str, count: int) -> FaultPlan:
    """The more kinds of faults a run has, the less often each of them strikes."""
    factor = seeds.random(f"pace of {name}").choice((0.7, 1.0, 1.5)) * max(1.0, count / 4)
    return FaultPlan(name, FAULTS[name].every_s * factor)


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
        # With 245 s, only some values have expired at the end of a run.
        expires_in_s_max=random.choice((15, 15, 245)),
        contend_ms=random.choice((0.0, 40.0, 100.0)),
        tired_after=random.choice((250, 250, 600)),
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
