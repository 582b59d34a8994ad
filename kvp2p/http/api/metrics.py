"""The metrics of a node: their help texts, and the text format of Prometheus.

Decides: the type of a metric, by its name. A name that ends in `_total` is a counter. A metric with
samples whose names end in `_bucket` is a histogram. All others are gauges.
Keeps true: no sample is left out. An invalid sample is an error.
In and out: a mapping from `name{label="value",…}` to a number in, text as bytes out. Each number is
already the sum over all processes of the node.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.runtime.log_output import LOGGED_PROBLEMS

if TYPE_CHECKING:
    from prometheus_client.core import Metric

_SAMPLE: Final = re.compile(r"([a-zA-Z_:][a-zA-Z0-9_:]*)(?:\{(.*)\})?", re.DOTALL)
_LABEL: Final = re.compile(r'([a-zA-Z_][a-zA-Z0-9_]*)="((?:[^"\\]|\\.)*)"(?:,|$)', re.DOTALL)
_ESCAPED: Final = {r"\\": "\\", r"\"": '"', r"\n": "\n"}
_HISTOGRAM_PARTS: Final = ("_bucket", "_count", "_sum")


def label_text(text: str) -> str:
    """Escape any text for the value of a label."""
    return text.translate({ord(plain): escape for escape, plain in _ESCAPED.items()})


def parse_sample(sample: str) -> tuple[str, dict[str, str]]:
    """Split a sample into its name and labels. Raises RemoteProtocolError if it is invalid."""
    found = _SAMPLE.fullmatch(sample)
    if found is None:
        raise RemoteProtocolError(f"invalid sample {sample[:200]!r}")
    labels: dict[str, str] = {}
    text = found[2] or ""
    at = 0
    while at < len(text):
        label = _LABEL.match(text, at)
        if label is None:
            raise RemoteProtocolError(f"invalid labels in the sample {sample[:200]!r}")
        labels[label[1]] = re.sub(
            r"\\.", lambda escape: _ESCAPED.get(escape[0], escape[0]), label[2]
        )
        at = label.end()
    return found[1], labels


def families(samples: Mapping[str, float]) -> list[Metric]:
    """Group samples into metrics, ordered by name."""
    from prometheus_client.core import Metric

    parsed = sorted(
        ((*parse_sample(sample), value) for sample, value in samples.items()), key=_sort_key
    )
    histograms = {name.removesuffix("_bucket") for name, _, _ in parsed if name.endswith("_bucket")}
    found: dict[str, Metric] = {}
    for name, labels, value in parsed:
        base, kind = _family(name, histograms)
        described = f"{base}_total" if kind == "counter" else base
        metric = found.setdefault(base, Metric(base, METRIC_HELP.get(described, ""), kind))
        metric.add_sample(name, labels, value)
    return [found[base] for base in sorted(found)]


def _sort_key(
    sample: tuple[str, dict[str, str], float],
) -> tuple[str, list[tuple[str, str]], float]:
    """Return the key that sorts samples by name, labels and upper bound of the bucket.

    Programs that read histograms expect this order.
    """
    name, labels, _ = sample
    others = sorted((label, text) for label, text in labels.items() if label != "le")
    try:
        return name, others, float(labels.get("le", "0"))
    except ValueError as error:
        raise RemoteProtocolError(f"invalid bound of a bucket: {labels['le'][:80]!r}") from error


def _family(name: str, histograms: set[str]) -> tuple[str, str]:
    for part in _HISTOGRAM_PARTS:
        if name.endswith(part) and name.removesuffix(part) in histograms:
            return name.removesuffix(part), "histogram"
    if name.endswith("_total"):
        return name.removesuffix("_total"), "counter"
    return name, "gauge"


def exposition(samples: Mapping[str, float]) -> bytes:
    """Return samples in the text format of Prometheus."""
    from prometheus_client import generate_latest

    collector: Any = SimpleNamespace(collect=lambda: families(samples))
    return generate_latest(collector)


TOKEN_EXPIRY: Final = "kvp2p_cluster_token_expiry_timestamp_seconds"
CERTIFICATE_EXPIRY: Final = "kvp2p_node_certificate_expiry_timestamp_seconds"
HISTORY_START: Final = "kvp2p_namespace_history_start_timestamp_seconds"
HISTORY_BYTES: Final = "kvp2p_namespace_history_bytes"

# All metrics of a node. The help says what an operator learns from the metric. Names follow the
# conventions of Prometheus, and `promtool check metrics` finds no fault. A test compares this table
# with the metrics of a real node. `scripts/docs_tables metrics` shows it in
# docs/reference/metrics.md.
METRIC_HELP: Final = {
    # --- the node
    "kvp2p_node_info": "Always 1. The label `release` is that of the running node.",
    "kvp2p_node_cluster_version": "The cluster version that this node has applied.",
    "kvp2p_node_newest_cluster_version": (
        "The newest cluster version that its release supports. On a member, it is above the applied"
        " one from an upgrade until `kvp2p cluster finalize`."
    ),
    "kvp2p_node_ready": "1 if `/readyz` answers 200: the node has the data that its peers have.",
    "kvp2p_node_faults": (
        "1 while `kvp2p status` shows a fault of this node. The label `part` says what does not"
        " work, such as `disk`, `process`, `log` or `reader`."
    ),
    "kvp2p_node_hung_process_restarts_total": "Processes that were restarted because they hung.",
    "kvp2p_node_dropped_log_lines_total": "Lines missing in the log, because stderr was blocked.",
    "kvp2p_node_sync_seconds_total": (
        "Time spent in syncs of the disk. Divide its rate by that of `kvp2p_node_syncs_total`."
    ),
    "kvp2p_node_oldest_write_seconds": "The age of the write transaction that waits for the disk.",
    "kvp2p_node_oldest_read_seconds": (
        "The age of the oldest read transaction of any program. The file grows while it lasts."
    ),
    "kvp2p_node_leads": "1 if this node is the leader. Without a leader, no node accepts writes.",
    "kvp2p_node_takes_writes": (
        "1 if this node leads or reaches the leader, and the voters have room."
    ),
    "kvp2p_node_term": "Number of the leader's term. It rises with each election.",
    "kvp2p_node_voters": "Nodes that elect the leader and acknowledge its writes.",
    "kvp2p_node_spare_voters": (
        "How many more voters may fail before the others are no majority, as this node sees it."
        " Below 0, it reaches no majority."
    ),
    "kvp2p_node_terms_led_total": "How often this node has begun to lead since its start.",
    "kvp2p_node_lag_seconds": (
        "For how long the node has been behind the leader, or without a link to it."
    ),
    "kvp2p_node_clock_skew_seconds": (
        "The leader's clock minus this node's, less the time that a message takes. 0 on the leader."
    ),
    "kvp2p_node_leader_clock_ahead_seconds": (
        "On the leader: the clock by which values expire, minus the machine's clock. Above 0,"
        " values expire too early. `kvp2p status` reports more than 1 s, and says what to do."
    ),
    "kvp2p_edge_takes_writes": "1 if the site of this edge may write, and it reaches a member.",
    "kvp2p_edge_has_upstream": "1 while a member or a neighbour sends deltas to this edge.",
    "kvp2p_edge_outbox_waiting_writes": "Queued writes that wait for the leader.",
    "kvp2p_edge_outbox_failed_writes": "Queued writes that are rejected or unknown.",
    "kvp2p_edge_outbox_age_seconds": "For how long the first waiting write has waited.",
    "kvp2p_edge_outbox_blocked": "1 while the queue waits for this `reason`, such as a full quota.",
    "kvp2p_edge_outbox_bytes": "The size of the waiting and failed writes.",
    "kvp2p_edge_outbox_limit_bytes": "The setting outbox_bytes_max.",
    "kvp2p_edge_neighbours": "Other edges to which this edge has links.",
    "kvp2p_edge_converting_namespaces": (
        "Namespaces whose large values move between the store and the cache of this edge."
    ),
    "kvp2p_edge_tunnels": "Connections of other edges that this edge passes on to a member.",
    "kvp2p_edge_deltas_total": "Deltas that this edge has accepted, heartbeats included.",
    "kvp2p_edge_duplicate_deltas_total": "Deltas that brought this edge nothing new.",
    "kvp2p_edge_dropped_deltas_total": "Deltas not passed on, because a link was congested.",
    "kvp2p_edge_parts_total": "Parts of snapshots that this edge has applied.",
    "kvp2p_edge_part_rows_total": "Rows that these parts have replaced, added or removed.",
    "kvp2p_edge_snapshots_total": "Snapshots that this edge has finished.",
    "kvp2p_edge_upstream_changes_total": "How often this edge has taken a new upstream.",
    "kvp2p_edge_rejected_links_total": "Links closed because the other end broke the protocol.",
    "kvp2p_edge_congested_links_total": "Links closed because the other end did not read.",
    "kvp2p_edge_refused_connections_total": "Connections closed because too many were opening.",
    "kvp2p_edge_sent_bytes_total": "Bytes that this edge has sent on its links, without tunnels.",
    "kvp2p_edge_received_bytes_total": "The same for received bytes.",
    "kvp2p_node_diverged": (
        "1 if a peer has applied the same writes, but has other data: one of the two is damaged."
    ),
    "kvp2p_node_repairing": (
        "1 while this node repairs its store, or waits for peers from which it can repair it."
    ),
    "kvp2p_node_repairs_total": "Repairs after which this node had the data of the majority.",
    "kvp2p_node_repaired_rows_total": "Rows that repairs have replaced, added or removed.",
    "kvp2p_node_copied_nodes": (
        "Nodes that run twice now, because someone has copied a node directory."
    ),
    "kvp2p_node_other_epoch_peers": (
        "Linked members that are in another epoch. This node exchanges no data with them."
    ),
    LOGGED_PROBLEMS: (
        "Above 0 for an hour after the node has logged this warning or error, by event. Problems"
        " with a metric of their own are left out."
    ),
    "kvp2p_node_members": "Nodes that belong to the cluster, whether they run or not.",
    "kvp2p_node_links": "Members to which this node has a link.",
    "kvp2p_node_missing_links": (
        "Links that this node needs and lacks: as a voter, to other voters; without a route to the"
        " leader, to any member."
    ),
    CERTIFICATE_EXPIRY: (
        "When the first certificate of this node expires, in unix seconds. A node renews its own"
        " certificate when 7 days are left. If you have set certificate_file, replace it in time."
    ),
    # --- its disk
    "kvp2p_node_disk_full": "1 after a write did not fit on the disk, until a later write fits.",
    "kvp2p_node_disk_free_bytes": (
        "By how much the store can grow until the disk, its map or the file size limit is full."
    ),
    "kvp2p_node_store_bytes": (
        "Size of the store's file. New data takes the space of removed data. Only `kvp2p compact`"
        " shrinks the file."
    ),
    "kvp2p_node_store_used_bytes": (
        "Size of the pages in the store's file that have data. `kvp2p compact` gives back the rest"
        " of the file, and also the unused parts of these pages."
    ),
    "kvp2p_node_store_encrypted": "1 if the store is encrypted (`kvp2p encrypt`).",
    "kvp2p_node_encryption_left_bytes": (
        "About how much `kvp2p encrypt` has still to encrypt or to overwrite. While it is above 0,"
        " old values may be readable on the disk. If it stays, run the command again."
    ),
    "kvp2p_node_master_key_lost": (
        "1 if the master key of an encrypted store is missing or has changed. The node works until"
        " it stops, but could not start again. `kvp2p status` gives the reason."
    ),
    "kvp2p_node_syncs_total": "Syncs to the disk. Writes that arrive together share one sync.",
    "kvp2p_node_batches_in_flight": (
        "Sets of changes that are queued for fsync. The number stays high if the disk is too slow."
    ),
    # --- what the store keeps
    "kvp2p_node_deleted_keys": "Deleted keys that still take up space in the store.",
    "kvp2p_node_idempotency_records": (
        "Idempotency keys that this member stores, and one row for each share that is in use."
    ),
    "kvp2p_node_refused_idempotent_writes_total": (
        "Writes and batches of edges that this node, as the leader, has refused for a full share "
        "of idempotency keys. See `kvp2p cluster idempotency`."
    ),
    "kvp2p_node_tombstones": (
        "Deleted keys, plus deleted rows of the cluster itself, such as revoked tokens."
    ),
    "kvp2p_node_log_positions": "Writes in the log. Nodes that were away use them to catch up.",
    "kvp2p_node_purges_total": (
        "How often this node, as the leader, has ordered the removal of deleted and expired keys."
    ),
    "kvp2p_node_tail_entries": (
        "Log entries on this node's disk that it does not know to be committed. The number stays"
        " above 0 while the leader reaches no majority."
    ),
    "kvp2p_node_journal_rows": (
        "Rows that this node lost when it changed its epoch. `kvp2p leader journal` lists them."
    ),
    # --- large values
    "kvp2p_node_uploads": "Large values that clients are sending to this node.",
    "kvp2p_node_pending_values": (
        "Large values that have not arrived completely. Readers see the previous values meanwhile."
    ),
    "kvp2p_node_pulled_chunks_total": "Chunks of large values that the node has got from peers.",
    "kvp2p_node_refused_chunks_total": (
        "Chunks that a peer has sent with wrong content. That peer or its disk is faulty."
    ),
    "kvp2p_node_chunk_received_bytes_total": (
        "Bytes of large values that have arrived from peers, including repeated ones."
    ),
    # --- messages between nodes
    "kvp2p_node_dropped_pushes_total": (
        "Messages with new writes that were not sent, because the link was full or had ended. The"
        " peer asks for these writes later."
    ),
    "kvp2p_node_mesh_sent_messages_total": (
        "Messages sent to peers, by lane: control, data, snapshots or chunks."
    ),
    "kvp2p_node_mesh_sent_bytes_total": "Bytes sent to peers, by lane.",
    "kvp2p_node_mesh_received_messages_total": "Messages received from peers, by lane.",
    "kvp2p_node_mesh_received_bytes_total": "Bytes received from peers, by lane.",
    "kvp2p_node_mesh_dropped_messages_total": (
        "Messages that were not sent because the link to the peer was full, by lane."
    ),
    # --- the cache of values, and the bucket
    "kvp2p_cache_hits_total": "Reads of values that were in the cache.",
    "kvp2p_cache_misses_total": "Reads of values that had to be fetched first.",
    "kvp2p_cache_hit_bytes_total": "The size of the values that were in the cache when read.",
    "kvp2p_cache_miss_bytes_total": "The size of the values that had to be fetched when read.",
    "kvp2p_cache_failed_reads_total": "Reads that failed because their value was not fetched.",
    "kvp2p_cache_bytes": "The size of the cache on the disk.",
    "kvp2p_cache_limit_bytes": "The setting `cache_bytes_max`, while this node has a cache.",
    "kvp2p_cache_values": "Values in the cache.",
    "kvp2p_cache_fetches_total": "Fetches of values, after a miss or a change of a cached key.",
    "kvp2p_cache_failed_fetches_total": "Fetches of values that have failed.",
    "kvp2p_cache_fetched_bytes_total": "Bytes of values from the bucket, or from other nodes.",
    "kvp2p_cache_evictions_total": "Values that were removed from the cache to make room.",
    "kvp2p_cache_disk_errors_total": "Failed attempts to write a file of the cache.",
    "kvp2p_bucket_uploads_total": "Values that this member has uploaded to the bucket.",
    "kvp2p_bucket_failed_uploads_total": "Writes that were refused because an upload has failed.",
    "kvp2p_bucket_uploaded_bytes_total": "The size of the values that this member has uploaded.",
    "kvp2p_bucket_enabled": "1 if the cluster has a bucket for values.",
    "kvp2p_bucket_failing": "1 while a sweep, a copy or a move is stuck. `kvp2p status` says why.",
    "kvp2p_bucket_copying": "1 until a new epoch has copied the objects that it has inherited.",
    "kvp2p_bucket_moving_namespaces": "Namespaces whose values move to the bucket, or back.",
    "kvp2p_bucket_last_sweep_timestamp_seconds": "When the last sweep of the bucket has ended.",
    "kvp2p_bucket_objects": "Objects that the last sweep has found in the folder of this epoch.",
    "kvp2p_bucket_stored_bytes": "The size of the objects that the last sweep has found.",
    "kvp2p_bucket_unused_objects": "Objects that no key names. They wait for their removal.",
    "kvp2p_bucket_unused_bytes": "The size of the objects that wait for their removal.",
    # --- the edges that a member serves
    "kvp2p_publisher_links": "Open links of edges to this member. Most edges of a site need none.",
    "kvp2p_publisher_streams": "Different sets of namespaces that these edges hold.",
    "kvp2p_publisher_signed_deltas_total": "Deltas and heartbeats that this member has signed.",
    "kvp2p_publisher_dropped_deltas_total": (
        "Deltas that were not sent, because the link to an edge was full. The edge asks for them"
        " later."
    ),
    "kvp2p_publisher_sent_bytes_total": "Bytes sent to edges.",
    "kvp2p_publisher_received_bytes_total": "Bytes received from edges.",
    "kvp2p_publisher_writes_total": "Writes with a valid token that edges have passed on.",
    "kvp2p_publisher_congested_links_total": (
        "Links that were closed, because the edge did not read the answers to its requests."
    ),
    "kvp2p_publisher_rejected_links_total": (
        "Links that were closed, because the other end broke the protocol or flooded it."
    ),
    "kvp2p_publisher_refused_connections_total": (
        "Connections that were closed, because too many edges were in their handshake. The edges"
        " try again."
    ),
    # --- the data port
    "kvp2p_gateway_requests_total": "Requests to the data port, by method and HTTP status.",
    "kvp2p_gateway_read_duration_seconds": "Time from the arrival of a read to its response.",
    "kvp2p_gateway_write_duration_seconds": "Time from the arrival of a write to its response.",
    "kvp2p_gateway_received_bytes_total": "Bytes received from clients of the data port.",
    "kvp2p_gateway_sent_bytes_total": "Bytes sent to clients of the data port.",
    "kvp2p_gateway_open_connections": "Open connections of clients to the data port.",
    "kvp2p_gateway_accepted_connections_total": "Connections that the data port has accepted.",
    "kvp2p_gateway_refused_connections_total": (
        "Connections that got 503, because a gateway already had `connections_max` of them."
    ),
    "kvp2p_gateway_tls_failures_total": (
        "HTTPS connections that failed before the first request: most often, the client does not"
        " trust the certificate."
    ),
    "kvp2p_gateway_timed_out_connections_total": (
        "Connections that the data port has closed because the client was idle or too slow."
    ),
    "kvp2p_gateway_watchers": "Clients that watch keys at this node now.",
    "kvp2p_gateway_watch_events_total": "Events that were sent to watchers, without heartbeats.",
    "kvp2p_gateway_watch_resets_total": (
        "Watchers that had to start over, because this node lacked changes after their position."
    ),
    "kvp2p_gateway_cut_watchers_total": "Watchers that were cut off because they did not read.",
    "kvp2p_gateway_cut_downloads_total": (
        "Downloads of large values that ended early. The client has only a part of the value."
    ),
    # --- the api process
    "kvp2p_api_requests_total": "Requests to the api process, by route and HTTP status.",
    # --- all edges of the cluster
    "kvp2p_cluster_edges": (
        "On the leader: the edges, by state: current, unconfirmed, behind, silent or unknown."
    ),
    "kvp2p_cluster_edges_staying_behind": (
        "On the leader: edges that answer, but have been behind for a minute or more."
    ),
    "kvp2p_cluster_sites": "On the leader: the sites that have edges.",
    "kvp2p_cluster_edge_lag_seconds": (
        "On the leader: the greatest lag that an edge reports. Silent edges do not count."
    ),
    "kvp2p_cluster_copied_edges": (
        "On the leader: edges that run twice, because someone has copied their directory."
    ),
    "kvp2p_cluster_edges_beyond_fork": (
        "On the leader: edges that claim to have writes which the cluster lacks."
    ),
    "kvp2p_cluster_edges_with_wrong_key": (
        "On the leader: edges that report an unknown signing key, or still run with an old one."
    ),
    "kvp2p_cluster_outbox_waiting_writes": (
        "On the leader: the waiting writes in the last reports of all edges. This and the next two"
        " are NaN instead of 0 while an outbox is unknown."
    ),
    "kvp2p_cluster_outbox_failed_writes": (
        "On the leader: the rejected and unknown writes in the last reports of all edges."
    ),
    "kvp2p_cluster_outbox_age_seconds": (
        "On the leader: the longest wait of a queued write in the last reports of all edges."
    ),
    "kvp2p_cluster_unknown_outboxes": "On the leader: edges that may queue, but do not report.",
    "kvp2p_cluster_blocked_outboxes": (
        "On the leader: edges whose queues wait, by `reason`: quota_exceeded, namespace_not_found"
        " or too_many_idempotency_keys."
    ),
    "kvp2p_site_contact_timestamp_seconds": (
        "On the leader: the newest report of any edge of a `site`. NaN if the members have none"
        " since their start."
    ),
    "kvp2p_site_arrived_timestamp_seconds": (
        "On the leader: all writes that the edges of a `site` have queued before this time have"
        " arrived. NaN if that is unknown for one of them."
    ),
    "kvp2p_cluster_forgotten_edges_total": "Silent edges that this node has removed as the leader.",
    # --- the history of each namespace
    HISTORY_START: (
        "The earliest time to which `kvp2p undo` can take a namespace at this member, or 0 for any"
        " time. The labels are its `id` and `title`. Of over 1 000 namespaces, those with the"
        " shortest history are reported."
    ),
    HISTORY_BYTES: (
        "What the replaced and deleted values of a namespace take of `history_bytes_max`. Those"
        " from before cluster version 4 do not count."
    ),
    # --- the archive
    "kvp2p_archive_enabled": "1 if the cluster has an archive.",
    "kvp2p_archive_age_seconds": (
        "The age of the oldest write that a restore would lack. 0 if the archive has all writes."
    ),
    "kvp2p_archive_failing": "1 while requests to the bucket fail. `kvp2p status` says why.",
    "kvp2p_archive_earliest_timestamp_seconds": "The earliest time that a restore can reach.",
    "kvp2p_archive_gaps": "Periods within the retention that a restore cannot reach.",
    "kvp2p_archive_stored_bytes": "About how much this epoch has in the bucket.",
    "kvp2p_archive_backlog_bytes": (
        "What this node keeps until it is uploaded. At `backlog_bytes_max`, a gap follows."
    ),
    # --- tokens and the audit log
    "kvp2p_token_refused_requests_total": (
        "Requests that were refused because their token was over its limit, or used from an address"
        " that it does not allow."
    ),
    TOKEN_EXPIRY: (
        "When the next token or trust rule expires that members have seen within 35 days, or 0."
        " In a cluster with edges, each token counts. Those that live for at most a day never do."
    ),
    "kvp2p_audit_lines_total": "Lines written to the audit log.",
    "kvp2p_audit_dropped_lines_total": "Lines missing in the audit log, because it was full.",
    "kvp2p_audit_failing_processes": (
        "Processes of this node that cannot write the audit log now. The node's own log gives the"
        " reason."
    ),
    # --- leaks
    "kvp2p_node_tasks": "Tasks in the node process. A number that grows for days means a leak.",
    "kvp2p_gateway_tasks": "Tasks in all gateways. A number that grows for days means a leak.",
}
