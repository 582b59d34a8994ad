"""The report of `kvp2p status`: the state of a cluster, and what needs attention.

Each member knows only its own status, but an operator needs one verdict. This module compares the
answers of all members. It builds a table of the members, and *remarks* below it: sentences that are
each a fact, a warning or a fault. The other modules of this folder word the remarks of one topic.

Keeps true: a cluster is well exactly if no sentence is a fault. So exit code and text agree.
Commands in a sentence stand between backticks.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from enum import StrEnum
from itertools import starmap
from typing import Final

from kvp2p.core.ids import Version, version_stamp, version_term
from kvp2p.schema.admin_documents import EdgeTotals, MemberReport, NodeStatus
from kvp2p.schema.status import leadership
from kvp2p.schema.status.archive import archive_remark
from kvp2p.schema.status.bucket import bucket_remarks
from kvp2p.schema.status.edges import describe_edges, format_outbox
from kvp2p.schema.status.leadership import are_writes_possible, epochs_of, has_moved
from kvp2p.schema.status.lost_edges import describe_unseen
from kvp2p.schema.status.members import (
    ANOTHER,
    Answer,
    answers_in,
    cuts,
    link_problems,
    needed_links,
    show_links,
    unlinked_pairs,
)
from kvp2p.schema.status.node_health import remarks_about_node
from kvp2p.schema.status.quotas import describe_full_namespaces, describe_quotas
from kvp2p.schema.status.releases import describe_releases
from kvp2p.schema.status.tokens import describe_expiring
from kvp2p.schema.status.trust import remarks_about_rules
from kvp2p.schema.status.wording import Remark, counted, fact, fault, format_day, listed, warning

COLUMNS: Final = ("NODE", "ID", "ROLE", "READY", "LINKS", "LAG", "SKEW", "KEYS", "POSITION", "HASH")
EDGE_COLUMNS: Final = ("NODE", "ROLE", "SITE", "READY", "UPSTREAM", "LAG", "KEYS", "POSITION")
_REMOVAL: Final = " To remove a member that is lost for good, run `kvp2p member remove NODE`."


class State(StrEnum):
    """The state of a whole cluster."""

    WELL = "well"  # there is no fault
    NOT_WELL = "not_well"  # writes are possible, but there is a fault
    READ_ONLY = "read_only"  # no node accepts writes
    UNKNOWN = "unknown"  # no member answers


def state_of(results: Sequence[MemberReport]) -> State:
    """Return the state of the cluster."""
    answered = answers_in(results)
    if not answered:
        return State.UNKNOWN
    if not are_writes_possible(answered):
        return State.READ_ONLY
    has_fault = any(remark.is_fault for remark in remarks_about(results))
    return State.NOT_WELL if has_fault else State.WELL


def remarks_about(
    results: Sequence[MemberReport], edges: EdgeTotals | None = None
) -> Iterator[Remark]:
    """Yield all remarks about the cluster."""
    answered = answers_in(results)
    names = {report.node_id: report.name for report in results}
    originals = [answer for answer in answered if not _is_refused_copy(answer.status)]
    needed = needed_links(answered)
    missing = list(cuts(answered, needed))
    harmless = unlinked_pairs(answered) - needed
    copied = {
        node: f"{text[:1].upper()}{text[1:]}."
        for answer in answered
        for node, text in answer.status.copied_nodes.items()
    }
    unseen = sorted({node for answer in answered for node in answer.status.unseen_members})
    yield from _answers(results, answered, lacks_links=bool(missing))
    yield from map(fault, copied.values())
    yield from map(warning, (*map(_unseen, unseen), *_namesakes(results)))
    yield from map(fault, missing)
    yield from map(warning, link_problems(answered, harmless))
    if harmless:
        yield fact(f"{' '.join(cuts(answered, harmless))} The cluster does not need these links.")
    if answered:
        yield _warning_if(*describe_releases(results))
    yield from map(fault, leadership.describe_epochs(answered, names))
    yield from leadership.describe_leadership(answered, names)
    for answer in originals:
        yield from remarks_about_node(answer.name, answer.status)
    yield from map(warning, leadership.describe_journals(answered))
    for answer in sorted(answered, key=lambda answer: answer.status.position)[-1:]:
        yield from starmap(_warning_if, describe_quotas(answer.status.accounts))
        yield from map(warning, describe_full_namespaces(answer.status.namespace_quotas))
        yield from map(warning, describe_expiring(answer.status.expiring_tokens))
        yield from remarks_about_rules(answer.status.refusing_rules)
        if (archive := answer.status.archive) is not None:
            yield archive_remark(archive)
        if (bucket := answer.status.bucket) is not None:
            yield from bucket_remarks(bucket)
    yield from map(fact, (*_disk_encryption(answered), *_next_expiry(answered)))
    if answered and not are_writes_possible(answered):
        yield fault("No node accepts writes. Reads still work.")
    yield from _comparison(originals, are_all=len(originals) == len(results))
    # Edges are not trusted, so their reports must not stop the maintenance of the members.
    yield from starmap(_warning_if, describe_edges(edges or EdgeTotals()))
    yield from map(warning, describe_unseen(edges or EdgeTotals()))


def _warning_if(text: str, needs_attention: bool) -> Remark:
    return warning(text) if needs_attention else fact(text)


def _answers(
    results: Sequence[MemberReport], answered: Sequence[Answer], *, lacks_links: bool
) -> Iterator[Remark]:
    """Yield remarks that say which members answer."""
    for report in results:
        if report.error is not None:
            where = f", {report.data_url}" if report.error == ANOTHER else ""
            yield fault(f"{report.name} ({report.node_id[:8]}): {report.error}{where}.")
    silent = len(results) - len(answered)
    nodes = counted(len(results), "member")
    if silent:
        linked = {
            member.node_id
            for answer in answered
            for member in answer.status.members
            if member.linked
        }
        runs = [report.name for report in results if not report.status and report.node_id in linked]
        is_lost = len(runs) < silent and are_writes_possible(answered) and not has_moved(answered)
        yield fault(
            f"{silent} of {nodes} {'does' if silent == 1 else 'do'} not answer."
            + (_REMOVAL if is_lost else "")
        )
        if runs:
            yield fault(
                f"Other members have links to {listed(runs)}. So that member runs. It may still be "
                "starting, one of its processes may hang, or its line may be overloaded. If this "
                "lasts, see its log."
            )
    elif len(results) == 1:
        yield fact("The only member answers.")
    elif lacks_links:
        yield fault(f"All {nodes} answer, but some links are missing.")
    else:
        yield fact(f"All {nodes} answer.")


def _is_refused_copy(node_status: NodeStatus) -> bool:
    """Return whether a node takes no part because another process runs with its id."""
    is_copied = node_status.node_id in node_status.copied_nodes
    return is_copied and not node_status.ready


def _next_expiry(answered: Sequence[Answer]) -> Iterator[str]:
    """Yield a line that says when the first certificate expires."""
    ends = [(answer.status.certificate_expires_at or 0, answer.name) for answer in answered]
    expires_at, name = min((end for end in ends if end[0]), default=(0, ""))
    if expires_at:
        yield (
            f"The certificate of {name} expires first, on {format_day(expires_at)}. Certificates "
            "of the cluster renew themselves; `status` warns if one is late."
        )


def _disk_encryption(answered: Sequence[Answer]) -> Iterator[str]:
    """Yield a line about encrypted stores, if there are any."""
    states = {answer.name: answer.status.encryption for answer in answered}
    encrypted = [
        name for name, state in states.items() if state.is_encrypted and not state.bytes_left
    ]
    plain = states.keys() - encrypted
    if encrypted:
        yield (
            f"The store is encrypted on {listed(encrypted)}"
            + (f", but not on {listed(plain)}." if plain else ".")
        )


def _unseen(node: str) -> str:
    return (
        f"A machine has joined with a join token, but its node has not been started. If you do not "
        f"know of it: kvp2p member remove {node}"
    )


def _namesakes(results: Sequence[MemberReport]) -> Iterator[str]:
    """Yield a line for each name that several members have."""
    ids: defaultdict[str, set[str]] = defaultdict(set)
    for report in results:
        ids[report.name].add(report.node_id[:8])
    for name, same in ids.items():
        if len(same) > 1:
            yield f"{len(same)} members have the name {name}: {', '.join(sorted(same))}."


def _hashes(answered: Sequence[Answer]) -> dict[tuple[str, str], set[str]]:
    """Return the state hashes of the members, by their epochs and positions."""
    hashes: dict[tuple[str, str], set[str]] = {}
    for answer in answered:
        status = answer.status
        # The rows of a member that is catching up are not those of any position.
        is_covered = status.bootstrapped and not status.uncovered
        place = (status.epoch, status.position if is_covered else answer.node_id)
        hashes.setdefault(place, set()).add(status.state_hash)
    return hashes


def _comparison(answered: Sequence[Answer], *, are_all: bool) -> Iterator[Remark]:
    """Yield a remark that says whether the members have the same data."""
    hashes = _hashes(answered)
    if any(len(same_position) > 1 for same_position in hashes.values()):
        yield fault(
            "Members at the same POSITION have a different HASH: run `kvp2p scrub` at each member."
        )
    elif len(epochs_of(answered)) > 1:
        return
    elif len(hashes) > 1:
        yield fact("The members are not equal at this moment. LAG shows which ones are behind.")
    elif (
        are_all
        and len(answered) > 1
        and not any(answer.status.pending_values for answer in answered)
    ):
        yield fact("All members have the same data.")


def row_of(report: MemberReport) -> tuple[str, ...]:
    """Return the cells of a member, in the order of COLUMNS."""
    node_status = report.status
    short_id = report.node_id[:8]
    if node_status is None:
        why = "other node" if report.error == ANOTHER else "no answer"
        return (report.name, short_id, "?", why, *("-" * 6))
    keys = sum(namespace.keys for namespace in node_status.namespaces)
    return (
        report.name,
        short_id,
        _role(node_status),
        "yes" if node_status.ready else "no",
        show_links(node_status),
        _milliseconds(node_status.lag_ms),
        _milliseconds(node_status.skew_ms),
        str(keys),
        _position(node_status.position),
        (node_status.state_hash or "-")[:8],
    )


def row_of_edge(edge: NodeStatus) -> tuple[str, ...]:
    """Return the cells of an edge that has answered itself, in the order of EDGE_COLUMNS."""
    keys = sum(namespace.keys for namespace in edge.namespaces)
    return (
        edge.name,
        edge.role,
        edge.site or "-",
        "yes" if edge.ready else "no",
        edge.upstream or "-",
        _milliseconds(edge.lag_ms),
        str(keys),
        _position(edge.position),
    )


def remarks_about_edge(edge: NodeStatus) -> Iterator[Remark]:
    """Yield the remarks below the table of an edge."""
    yield from map(fact, _facts_about_edge(edge))
    yield from remarks_about_node(edge.name, edge)
    yield fact("To see the cluster, ask a member.")


def _facts_about_edge(edge: NodeStatus) -> Iterator[str]:
    name = edge.name
    yield f"It runs kvp2p {edge.release}, and knows of cluster version {edge.cluster_version}."
    if edge.newest_cluster_version < edge.cluster_version:
        yield (
            f"This release supports only cluster version {edge.newest_cluster_version}. For the "
            "newer features, install the release that the members run."
        )
    if edge.patterns:
        yield f"{name} holds the namespaces that match {listed(edge.patterns)}."
    if edge.write_patterns:
        yield f"Its site may write those that match {listed(edge.write_patterns)}."
    if edge.write_only_patterns:
        patterns = listed(edge.write_only_patterns)
        yield f"Its site may write, but does not hold, the namespaces that match {patterns}."
    if edge.queue_patterns:
        yield f"It may queue writes to those that match {listed(edge.queue_patterns)}."
    for pattern, prefixes in edge.write_prefixes.items():
        yield f"In {pattern}, it may write only the keys below {listed(prefixes)}."
    if writes := format_outbox(edge.outbox):
        yield f"Its queued writes: {writes}. See `kvp2p outbox list`."
    elif edge.queue_patterns:
        yield "Its outbox is empty."
    if edge.neighbours:
        yield f"It has links to its neighbours {listed(edge.neighbours)}."
    refusal = "It passes on no writes" if edge.queue_patterns else "No writes"
    yield "It passes on writes." if edge.takes_writes else f"{refusal}: {edge.write_refusal}."


def _role(node_status: NodeStatus) -> str:
    if node_status.leader:
        return "leader"
    if node_status.role == "candidate":
        return "candidate"
    if node_status.node_id in node_status.voters:
        return "voter"
    has_no_vote = any(
        member.no_vote and member.node_id == node_status.node_id for member in node_status.members
    )
    return "no-vote" if has_no_vote else "non-voter"


def _milliseconds(value: object) -> str:
    return f"{value} ms" if isinstance(value, int | float) else "-"


def _position(position: str) -> str:
    version = Version(bytes.fromhex(position))
    term, stamp = version_term(version), f"{version_stamp(version):016x}"
    # Show only the last digits of the stamp, because the first digits hardly change.
    return f"{term}:{stamp[-8:]}" if term else "-"
