"""What the report of an edge shows to an administrator.

Decides: the state of an edge that has reported, and which of its claims count.
Keeps true: an edge is not trusted [E9]. So a claim is compared with what the members know, and a
text of the edge is quoted. Only an edge that trusts the present signing key has a lag and an
upstream. An edge is current only if its report proves that its readers see all writes
(`core/edges/arrival.py`) [E11].
In and out: a report and the facts of the cluster in; the fields of an `EdgeInfo` out.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from kvp2p.core.data.edges import KeyId, SigningRow
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.edges.arrival import ArrivalJudge
from kvp2p.core.edges.connection import SILENT_MS
from kvp2p.core.edges.contacts import ContactPage, LastReport
from kvp2p.core.edges.messages import BEYOND_FORK, DISK_FULL
from kvp2p.core.edges.publisher.directory import KnownEdge
from kvp2p.core.edges.publisher.streams import Holding
from kvp2p.core.ids import VERSION_ZERO, Version, version_epoch
from kvp2p.core.state.store_port import NO_TOTALS, ReadTransaction
from kvp2p.schema.admin_documents import EdgeInfo, Transfer
from kvp2p.schema.status.arrival import describe_transfer

_STAYS_BEHIND_MS: Final = 55_000  # three regular reports in a row
_KEY_PROBLEMS: Final = {
    "old": (
        "it reports an old signing key. If that lasts while it runs, a removed member may feed it: "
        "block that machine, and restart the edge"
    ),
    "unknown": (
        "it reports an unknown signing key, so its data may be false: stop it, run "
        "`kvp2p edge remove`, and let it join again with an empty directory"
    ),
}


class ClusterFacts(NamedTuple):
    """The facts with which reports are compared. `keys` maps signing keys to `old` or `present`.

    A current edge shows all up to `position`. It is None if this node may lack writes.
    """

    clock_ms: int
    epoch: Epoch
    members: frozenset[str]
    edges: Mapping[str, KnownEdge]
    keys: Mapping[KeyId | None, str]
    txn: ReadTransaction
    judge: ArrivalJudge
    position: Version | None


def known_keys(signing: SigningRow | None, pages: Iterable[ContactPage]) -> dict[KeyId | None, str]:
    """Return the signing keys that any member knows, each marked as `old` or `present`."""
    keys = [key.id for key in signing.keys] if signing else []
    keys += [page.key for page in pages if page.key is not None]
    present = max(keys, default=None)
    return {key: "present" if key == present else "old" for key in keys}


def add_claims(edge: EdgeInfo, report: LastReport, facts: ClusterFacts) -> None:
    """Fill in what the last report of an edge says."""
    edge.silent_ms = report.silent_ms(facts.clock_ms)
    is_recent = edge.silent_ms <= SILENT_MS
    edge.release = report.version
    edge.newest_cluster_version = report.newest_cluster_version
    edge.edge_protocol = report.edge_protocol
    edge.signing_key = facts.keys.get(report.key, "unknown")
    if edge.signing_key in _KEY_PROBLEMS:
        edge.problems.append(_KEY_PROBLEMS[edge.signing_key])
    if edge.signing_key != "unknown":  # a rewind cannot reach an edge with an unknown key
        _add_fork(edge, report, facts.epoch)
    if report.problem:
        verb = "it reports" if is_recent else "at its last contact, it reported"
        edge.problems.append(f"{verb} {report.problem!r}")
    if is_recent and (report.lag_ms or edge.problems):
        _add_why_behind(edge, report, facts)
    elif is_recent:
        is_current = facts.position is not None and facts.judge.is_current(
            facts.txn, report, facts.position, facts.clock_ms
        )
        edge.state = "current" if is_current else "unconfirmed"
    if is_recent and edge.signing_key == "present":
        edge.lag_ms = report.lag_ms or (0 if edge.state == "current" else None)
        edge.upstream = _possible_upstream(report, facts)
    edge.copied = report.is_copied(facts.clock_ms)
    if edge.copied:
        edge.problems.append("two processes report under this name: its directory was copied")


def transfer_of(txn: ReadTransaction, report: LastReport, holding: Holding) -> Transfer | None:
    """Return what an edge fetched at the time of its report."""
    fetching = report.fetching
    if report.shown.upto == VERSION_ZERO:
        rows = sum((txn.totals(namespace) or NO_TOTALS).rows for namespace in holding.namespaces)
        if fetching.rows < rows:
            return Transfer(values=0, done=fetching.rows, total=rows)
    if not fetching.values:
        return None
    done = min(fetching.arrived_bytes, fetching.value_bytes)
    return Transfer(values=fetching.values, done=done, total=fetching.value_bytes)


def _add_why_behind(edge: EdgeInfo, report: LastReport, facts: ClusterFacts) -> None:
    edge.state = "behind"
    edge.stays_behind = report.behind_ms >= _STAYS_BEHIND_MS
    is_stuck = (
        edge.signing_key != "present" or edge.beyond_fork or report.problem.startswith(DISK_FULL)
    )
    if not is_stuck:
        edge.transfer = transfer_of(facts.txn, report, facts.judge.holding(facts.txn, edge.name))
    if edge.transfer is not None:
        edge.why_behind = describe_transfer(edge.transfer)
    elif edge.problems:
        edge.why_behind = edge.problems[0]
    elif not report.upstream:
        edge.why_behind = "it reaches a member, but gets no new writes"
    else:
        edge.why_behind = "new writes reach it late: its line is slow, or its member is behind"


def _add_fork(edge: EdgeInfo, report: LastReport, epoch: Epoch) -> None:
    """Mark the edge as beyond the fork, if its position allows that.

    The members lack the lost writes, so they cannot prove the claim of the edge.
    """
    is_on_other_branch = epoch.excludes(report.position)
    if report.problem.startswith(BEYOND_FORK):
        # During a snapshot, an edge has writes beyond the position that it reports.
        is_in_earlier_epoch = version_epoch(report.position) != epoch.id
        edge.beyond_fork = is_on_other_branch or is_in_earlier_epoch
    elif is_on_other_branch:
        edge.beyond_fork = True
        edge.problems.append(
            "it claims to follow another epoch; stop or rejoin the members of that epoch"
        )


def _possible_upstream(report: LastReport, facts: ClusterFacts) -> str | None:
    """Return the upstream of a report if it is a member or a neighbour."""
    own, other = facts.edges[report.name], facts.edges.get(report.upstream)
    is_neighbour = other is not None and other.row.site == own.row.site
    return report.upstream if is_neighbour or report.upstream in facts.members else None
