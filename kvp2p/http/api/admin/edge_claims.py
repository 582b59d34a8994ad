"""What the report of an edge shows to an administrator.

Decides: the state of an edge that has reported, and which of its claims count.
Keeps true: E9. A claim is compared with what the members know, and a text of the edge is quoted.
Only an edge that trusts the present signing key is current, or has a lag and an upstream.
In and out: a report and the facts of the cluster in; the fields of an `EdgeInfo` out.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from kvp2p.client.admin_documents import EdgeInfo
from kvp2p.core.data.edges import KeyId, SigningRow
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.edges.contacts import SILENT_MS, ContactPage, LastReport
from kvp2p.core.edges.messages import BEYOND_FORK
from kvp2p.core.edges.publisher.directory import KnownEdge
from kvp2p.core.ids import version_epoch

_COPIED_MS: Final = 4 * SILENT_MS  # how long a copied edge is reported as a problem; guess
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
    """The facts with which reports are compared. `keys` maps signing keys to `old` or `present`."""

    clock_ms: int
    epoch: Epoch
    members: frozenset[str]
    edges: Mapping[str, KnownEdge]
    keys: Mapping[KeyId | None, str]


def known_keys(signing: SigningRow | None, pages: Iterable[ContactPage]) -> dict[KeyId | None, str]:
    """Return the signing keys that any member knows, each marked as `old` or `present`."""
    keys = [key.id for key in signing.keys] if signing else []
    keys += [page.key for page in pages if page.key is not None]
    present = max(keys, default=None)
    return {key: "present" if key == present else "old" for key in keys}


def add_claims(edge: EdgeInfo, report: LastReport, facts: ClusterFacts) -> None:
    """Fill in what the last report of an edge says."""
    # A relay can delay a report, and the edge can sign a time in the future.
    edge.silent_ms = max(report.age_ms, facts.clock_ms - report.clock_ms)
    is_recent = edge.silent_ms <= SILENT_MS
    edge.version = report.version
    edge.signing_key = facts.keys.get(report.key, "unknown")
    if edge.signing_key in _KEY_PROBLEMS:
        edge.problems.append(_KEY_PROBLEMS[edge.signing_key])
    if edge.signing_key != "unknown":  # a rewind cannot reach an edge with an unknown key
        _add_fork(edge, report, facts.epoch)
    if report.problem:
        verb = "it reports" if is_recent else "at its last contact, it reported"
        edge.problems.append(f"{verb} {report.problem!r}")
    if is_recent:
        edge.state = "behind" if report.lag_ms or edge.problems else "current"
    if is_recent and edge.signing_key == "present":
        edge.lag_ms = report.lag_ms
        edge.upstream = _possible_upstream(report, facts)
    edge.copied = report.copied_ms > 0 and facts.clock_ms - report.copied_ms < _COPIED_MS
    if edge.copied:
        edge.problems.append("two processes report under this name: its directory was copied")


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
