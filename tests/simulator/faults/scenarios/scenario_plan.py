"""Adapts the plans of a run to its scenario: short intervals between Purges, and much to purge."""

from dataclasses import replace
from typing import Final

from kvp2p.core.member.settings import ReplicaSettings
from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.faults.disk_faults import UNMARKED_PURGE_AFTER_MS
from tests.simulator.world.cluster import ClusterPlan

NODES: Final = 6
VOTERS: Final = 3
# In these scenarios the leader is the only voter.
WITH_ONE_VOTER: Final = ("leader_rolled_back", "crash_during_bulk_write", "successor_dies")
# In these scenarios, two of three nodes elect a leader while the third one lacks something.
WITH_THREE_NODES: Final = (
    "lagging_node_stands",
    "leaders_take_turns",
    "last_writes_arrive_after_vote",
    "old_leader_returns_during_election",
    "votes_are_split",
    "voter_forgets_its_acks",
)
PURGE_AFTER_MS: Final = 500
# These scenarios need more time before the first Purge, so their clusters keep deletes longer.
PURGE_AFTER_MS_OF: Final = {
    "position_without_row": 2_000,
    "leader_rolled_back": UNMARKED_PURGE_AFTER_MS,
}


def adapt_plan(
    name: str, cluster: ClusterPlan, workload: WorkloadPlan
) -> tuple[ClusterPlan, WorkloadPlan]:
    """Return the plans of a run, changed as a scenario needs it."""
    settings = ReplicaSettings(
        purge_interval_ms=100,
        purge_after_ms=PURGE_AFTER_MS_OF.get(name, PURGE_AFTER_MS),
        pull_timeout_ms=20_000,
    )
    timeout_ms = 5_000.0
    if name == "return_after_purge":  # short logs, so a node that was away must fetch a snapshot
        settings = replace(settings, log_positions_max=20)
        timeout_ms = 1_000.0
    if name == "members_without_leader_link":
        timeout_ms = 1_000.0
    if name == "rows_are_damaged":  # a Purge makes the parts that are on their way useless
        settings = replace(settings, purge_interval_ms=500, snapshot_timeout_ms=2_000)
    if name == "late_entries":  # short timeout, after which a node pulls from another peer
        settings = replace(settings, pull_timeout_ms=300)
    network = replace(
        cluster.network,
        delay_ms=min(5.0, cluster.network.delay_ms),
        jitter_ms=1.0,
        timeout_ms=timeout_ms,
    )
    cluster = replace(
        cluster,
        nodes=3 if name in WITH_ONE_VOTER else NODES,
        voters=1 if name in WITH_ONE_VOTER else VOTERS,
        are_named=name != "successor_dies",
        joining=0,
        sync_ms=2.0,
        clock_offsets_ms=(),
        network=network,
        settings=settings,
    )
    # Use many keys, so that each key is seldom written again. Another write of a key would hide
    # that the previous write was lost.
    workload = replace(
        workload,
        sessions=5,
        think_ms=100.0,
        keys=60,
        delete_share=0.3,
        namespace_share=0.0,
        hide_share=0.0,
        chunked_share=0.0,
        contend_ms=workload.contend_ms if name in WITH_THREE_NODES else 0.0,
    )
    if name in ("position_without_row", "return_after_purge"):
        # rows of 40 kB, so that a snapshot has many parts
        workload = replace(workload, large_share=0.5)
    if name == "position_without_row":  # only the scenario deletes a key
        workload = replace(workload, delete_share=0.0, expiry_share=0.0)
    if name == "members_without_leader_link":  # transit members stage the chunks of large values
        workload = replace(workload, chunked_share=0.2, think_ms=300.0)
    if name == "crash_during_bulk_write":
        workload = replace(workload, bulk_share=0.4)
    if name in WITH_THREE_NODES:
        # Many conditional writes to few keys notice a leader that does not know the newest value.
        cluster = replace(cluster, nodes=VOTERS, sync_ms=20.0)
        workload = replace(workload, sessions=30, keys=2, conditional_share=0.7, delete_share=0.1)
    return cluster, workload
