"""The counters of the `metrics` document: those of the node process, and of its local clients.

Keeps true: a counter never decreases while the node process runs. So when a gateway or api process
ends, its counters stay in the sums. Its gauges, such as the number of open connections, do not.
In and out: reports of local processes in; sums by the names of `api/metric_help.py` out. Reports
have only integers. So a sum of durations arrives in microseconds, and leaves in seconds.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict

import trio

from kvp2p.core.data.messages import Lane
from kvp2p.net.link import Traffic
from kvp2p.node.status_document import other_epochs, spare_voters, write_refusal
from kvp2p.runtime.replica_driver import ReplicaDriver
from kvp2p.store.lmdb_store import LmdbStore


class Counters:
    """Sums the counters and gauges that the gateways and the api process report."""

    def __init__(self) -> None:
        self._live: dict[int, dict[str, int]] = {}
        self._ended: dict[str, int] = {}

    def report(self, connection: int, counters: tuple[tuple[str, int], ...]) -> None:
        """Store the newest counters of a process, in place of its previous ones."""
        self._live[connection] = dict(counters)

    def end(self, connection: int) -> None:
        """Record that a process has ended. Its counters stay in the sums, its gauges do not."""
        for name, value in self._live.pop(connection, {}).items():
            if not _is_gauge(name):
                self._ended[name] = self._ended.get(name, 0) + value

    def sums(self) -> dict[str, float]:
        """Return the sum over all processes for each counter and gauge."""
        sums: dict[str, float] = {}
        for counters in (self._ended, *self._live.values()):
            for reported, number in counters.items():
                name, value = _in_seconds(reported, number)
                sums[name] = sums.get(name, 0) + value
        return sums


def _in_seconds(name: str, value: int) -> tuple[str, float]:
    if name.endswith("_microseconds_sum"):
        return name.replace("_microseconds_sum", "_seconds_sum"), value / 1e6
    return name, value


def _is_gauge(name: str) -> bool:
    base = name.partition("{")[0]
    return not base.endswith(("_total", "_bucket", "_count", "_sum"))


def own_counters(driver: ReplicaDriver) -> dict[str, float]:
    """Return the counters and gauges of the node process."""
    shared, readiness, large_values, purge_schedule = (
        driver.machine.shared,
        driver.machine.readiness,
        driver.machine.large_values,
        driver.machine.purge_schedule,
    )
    members = {member.node for member in driver.machine.members.all()}
    return {
        "kvp2p_node_syncs_total": driver.writer.syncs,
        "kvp2p_node_messages_dropped_total": driver.messages_dropped,
        "kvp2p_node_members": len(members),
        "kvp2p_node_links": len(shared.peers),
        "kvp2p_node_missing_links": len(members - shared.peers.keys() - {shared.me.node}),
        "kvp2p_node_tasks": trio.lowlevel.current_statistics().tasks_living,
        "kvp2p_node_batches_in_flight": shared.batches_in_flight(),
        "kvp2p_node_ready": int(readiness.is_ready),
        "kvp2p_node_leads": int(shared.leads),
        "kvp2p_node_takes_writes": int(not write_refusal(driver.machine)),
        "kvp2p_node_term": shared.term,
        "kvp2p_node_voters": len(shared.voters.nodes()),
        "kvp2p_node_spare_voters": spare_voters(shared),
        "kvp2p_node_terms_led_total": driver.machine.election.terms_led,
        "kvp2p_node_lag_seconds": readiness.lag_ms() / 1_000,
        "kvp2p_node_clock_skew_seconds": (readiness.skew_ms or 0) / 1_000,
        "kvp2p_node_leader_clock_ahead_seconds": (shared.leader_clock_ahead_ms() or 0) / 1_000,
        "kvp2p_node_diverged": int(readiness.is_diverged),
        "kvp2p_node_copied_nodes": len(driver.machine.copied_nodes.texts()),
        "kvp2p_node_disk_full": int(bool(shared.disk_full_reason)),
        "kvp2p_node_tail_entries": len(shared.store.tail.entries),
        "kvp2p_node_other_epoch_peers": len(other_epochs(driver.machine)),
        "kvp2p_node_journal_rows": shared.store.journal_size,
        "kvp2p_node_tombstones": shared.store.garbage.tombstones,
        "kvp2p_node_log_positions": shared.store.garbage.log_positions,
        "kvp2p_node_purges_total": purge_schedule.purges,
        "kvp2p_node_uploads": len(large_values.uploads),
        "kvp2p_node_pending_values": len(shared.pending.since),
        "kvp2p_node_chunks_pulled_total": large_values.pulls.pulled,
        "kvp2p_node_chunk_received_bytes_total": large_values.pulls.received_bytes,
        "kvp2p_node_chunks_refused_total": large_values.pulls.refused,
    }


def store_gauges(store: LmdbStore) -> dict[str, int]:
    """Return the size of the store, and by how much it can grow."""
    return {
        "kvp2p_node_store_bytes": store.used_bytes(),
        "kvp2p_node_disk_free_bytes": store.free_bytes(),
    }


def mesh_counters(traffic: Mapping[Lane, Traffic]) -> dict[str, int]:
    """Return the traffic of the mesh by lane. Websocket and TCP headers are not counted."""
    return {
        f'kvp2p_node_mesh_{name}_total{{lane="{lane.name.lower()}"}}': count
        for lane, lane_traffic in traffic.items()
        for name, count in asdict(lane_traffic).items()
    }
