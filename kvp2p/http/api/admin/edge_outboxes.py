"""What head office knows of the outboxes of the edges.

Decides: when an outbox is unknown, why its writes wait or have failed, and until when they have
arrived.
Keeps true
* An unknown outbox is never reported as empty: not for its edge, not in a sum, and not in a metric.
* An edge is not trusted, so its reasons are only claims [E9]. They are quoted, and only known codes
  become labels.
In and out: reports in; fields of `EdgeInfo` and `EdgeTotals`, and samples out.
"""

import math
from collections import Counter
from collections.abc import Sequence

from kvp2p.core.edges.connection import SILENT_MS
from kvp2p.core.edges.contacts import LastReport
from kvp2p.core.edges.messages import LONG_WAITS, OutboxReason
from kvp2p.core.limits import COUNTER_MAX
from kvp2p.http.api.admin.edge_claims import ClusterFacts
from kvp2p.schema.admin_documents import EdgeInfo, EdgeTotals, QueueReason
from kvp2p.schema.outbox_documents import OutboxSummary


def add_outbox(edge: EdgeInfo, report: LastReport | None, facts: ClusterFacts) -> None:
    """Fill in the outbox of an edge. Its reasons are problems, but do not change its state."""
    edge.may_queue = bool(facts.edges[edge.name].rights.queue)
    edge.is_outbox_unknown = edge.may_queue and not _has_recent_report(edge)
    if edge.is_outbox_unknown and edge.forget_after_s:
        edge.problems.append("it is never forgotten, because its site may queue writes")
    if report is None:
        return
    waiting, failed = report.outbox.waiting, report.outbox.failed
    age_ms = report.outbox.age_ms
    if waiting or failed or not edge.is_outbox_unknown:
        edge.outbox = OutboxSummary(waiting=waiting, failed=failed, age_ms=age_ms)
    # A new epoch may have lost writes that had arrived.
    if edge.may_queue and report.shown.epoch == facts.epoch.id and not edge.beyond_fork:
        edge.arrived_until_ms = max(0, facts.clock_ms - report.silent_ms(facts.clock_ms) - age_ms)
    if waiting and (obstacle := report.obstacle):
        edge.wait_reason = QueueReason(code=obstacle.code, message=obstacle.message)
        verb = "waits" if _has_recent_report(edge) else "waited"
        edge.problems.append(f"its queue {verb}: {_quoted(obstacle)}")
    if failed and (failure := report.failure):
        edge.last_failure = QueueReason(code=failure.code, message=failure.message)
        edge.problems.append(f"its last failed write: {_quoted(failure)}")


def _has_recent_report(edge: EdgeInfo) -> bool:
    return edge.silent_ms is not None and edge.silent_ms <= SILENT_MS


def _quoted(reason: OutboxReason) -> str:
    return " ".join(filter(None, [reason.code, reason.message and repr(reason.message)]))


def add_outbox_totals(totals: EdgeTotals, edges: Sequence[EdgeInfo], names_max: int) -> None:
    """Fill in the sums of all outboxes, and the edges whose outboxes need attention."""
    outboxes = [edge.outbox for edge in edges if edge.outbox is not None]
    unknown = [edge.name for edge in edges if edge.is_outbox_unknown]
    # An edge may claim any number, and clients read the sums as 64 bits.
    sums = OutboxSummary(
        waiting=min(sum(outbox.waiting for outbox in outboxes), COUNTER_MAX),
        failed=min(sum(outbox.failed for outbox in outboxes), COUNTER_MAX),
        age_ms=max((outbox.age_ms for outbox in outboxes), default=0),
    )
    totals.outbox = sums if sums.waiting or sums.failed or not unknown else None
    totals.unknown_outboxes, totals.unknown_outbox_names = len(unknown), unknown[:names_max]
    # The obstacle of a silent edge may be gone.
    blocked = {
        edge.name: edge.wait_reason.code
        for edge in edges
        if edge.wait_reason and edge.wait_reason.code in LONG_WAITS and _has_recent_report(edge)
    }
    totals.blocked = dict(Counter(blocked.values()))
    totals.blocked_names = list(blocked)[:names_max]
    failed = [edge.name for edge in edges if edge.outbox and edge.outbox.failed]
    totals.failed_names = failed[:names_max]


def outbox_samples(totals: EdgeTotals) -> dict[str, float]:
    """Return the metrics of all outboxes. While some are unknown, a sum is NaN instead of 0."""
    sums = totals.outbox or OutboxSummary()
    none = math.nan if totals.unknown_outboxes else 0
    return {
        "kvp2p_cluster_outbox_waiting_writes": sums.waiting or none,
        "kvp2p_cluster_outbox_failed_writes": sums.failed or none,
        "kvp2p_cluster_outbox_age_seconds": sums.age_ms / 1_000 or none,
        "kvp2p_cluster_unknown_outboxes": totals.unknown_outboxes,
        **{
            f'kvp2p_cluster_blocked_outboxes{{reason="{code}"}}': totals.blocked.get(code, 0)
            for code in LONG_WAITS
        },
    }


def site_samples(site: str, edges: Sequence[EdgeInfo], clock_ms: int) -> dict[str, float]:
    """Return the last contact of a site, and until when all its writes have arrived, or NaN.

    One running edge gives its site a contact. One silent edge holds back the second time.
    """
    ages = [edge.silent_ms for edge in edges if edge.silent_ms is not None]
    contact_ms = clock_ms - min(ages, default=math.nan)
    samples = {f'kvp2p_site_contact_timestamp_seconds{{site="{site}"}}': contact_ms / 1_000}
    if edges[0].may_queue:
        times = [edge.arrived_until_ms for edge in edges if edge.arrived_until_ms is not None]
        arrived_ms = min(times) if len(times) == len(edges) else math.nan
        samples[f'kvp2p_site_arrived_timestamp_seconds{{site="{site}"}}'] = arrived_ms / 1_000
    return samples
