"""The report of `kvp2p status`: the state of a cluster, and what needs attention.

Decides: the table of members, the sentences below it, their order, which of them describe a
problem, and the state of the whole cluster. Commands in a sentence stand between backticks.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from kvp2p.client.admin_documents import EdgeTotals, EncryptionStatus, MemberReport, NodeStatus
from kvp2p.client.status import leadership
from kvp2p.client.status.archive import archive_problem
from kvp2p.client.status.bucket import bucket_remarks
from kvp2p.client.status.edges import describe_edges, shown_outbox
from kvp2p.client.status.leadership import are_writes_possible, epochs_of, has_moved
from kvp2p.client.status.members import (
    ANOTHER,
    Answer,
    answers_in,
    cuts,
    link_problems,
    needed_links,
    show_links,
    unlinked_pairs,
)
from kvp2p.client.status.quotas import describe_quotas
from kvp2p.client.status.releases import describe_releases
from kvp2p.client.status.wording import counted, listed, shown_duration
from kvp2p.core.ids import Version, version_stamp, version_term
from kvp2p.core.limits import LAG_SHOWN_MS_MIN
from kvp2p.net.addresses import is_loopback

# A node renews its certificate when 7 days are left. With fewer days, something is wrong.
EXPIRY_WARNING_SECONDS: Final = 5 * 86_400
COLUMNS: Final = ("NODE", "ID", "ROLE", "READY", "LINKS", "LAG", "SKEW", "KEYS", "POSITION", "HASH")
EDGE_COLUMNS: Final = ("NODE", "ROLE", "SITE", "READY", "UPSTREAM", "LAG", "KEYS", "POSITION")
_REMOVAL: Final = " To remove a member that is lost for good, run `kvp2p member remove NODE`."
_DAMAGE: Final = frozenset(("value_damaged", "store_salvaged", "store_failed", "store_unreadable"))


class State(StrEnum):
    """The state of a whole cluster."""

    WELL = "well"  # all members are ready and accept writes
    NOT_WELL = "not_well"  # writes are possible, but a member has a problem, or lacks a link
    READ_ONLY = "read_only"  # no node accepts writes
    UNKNOWN = "unknown"  # no member answers


class Remark(NamedTuple):
    """A few sentences about the cluster. If `is_problem`, they need the operator's attention."""

    text: str
    is_problem: bool = True


def _fact(text: str) -> Remark:
    return Remark(text, is_problem=False)


def state_of(results: Sequence[MemberReport]) -> State:
    """Return the state of the cluster."""
    answered = answers_in(results)
    if not answered:
        return State.UNKNOWN
    if not are_writes_possible(answered):
        return State.READ_ONLY
    are_well = len(answered) == len(results) and all(
        answer.status.takes_writes
        and answer.status.ready
        and not answer.status.disk_full
        and not answer.status.diverged
        and answer.status.repair == "none"
        and not answer.status.copied_nodes
        and not any(_encryption_problems(answer.name, answer.status.encryption))
        for answer in answered
    )
    are_one = len(epochs_of(answered)) == 1 and not _are_different(_hashes(answered))
    return State.WELL if are_well and are_one and not needed_links(answered) else State.NOT_WELL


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
    yield from map(
        Remark, (*copied.values(), *map(_unseen, unseen), *_namesakes(results), *missing)
    )
    yield from map(Remark, link_problems(answered, harmless))
    if harmless:
        yield _fact(f"{' '.join(cuts(answered, harmless))} The cluster does not need these links.")
    if answered:
        yield Remark(*describe_releases(results))
    yield from map(Remark, leadership.describe_epochs(answered, names))
    are_writes_at_risk = any(_are_writes_at_risk(answer.status) for answer in answered)
    for line in leadership.describe_leadership(answered, names):
        yield Remark(line, is_problem=are_writes_at_risk)
    for answer in originals:
        yield from map(Remark, _remarks_of(answer.name, answer.status))
    yield from map(Remark, leadership.describe_journals(answered))
    for answer in sorted(answered, key=lambda answer: answer.status.position)[-1:]:
        yield from (Remark(*line) for line in describe_quotas(answer.status.accounts))
        if (archive := answer.status.archive) is not None:
            problem = archive_problem(archive)
            age = f"is {shown_duration(archive.age_ms)} behind" if archive.age_ms else "is current"
            yield Remark(problem or f"The archive in {archive.url} {age}.", bool(problem))
        if (bucket := answer.status.bucket) is not None:
            yield from (Remark(*line) for line in bucket_remarks(bucket))
    yield from _disk_encryption(answered)
    yield from map(_fact, _next_expiry(answered))
    if answered and not are_writes_possible(answered):
        yield Remark("No node accepts writes. Reads still work.")
    yield from _comparison(originals, are_all=len(originals) == len(results))
    yield from (Remark(*line) for line in describe_edges(edges or EdgeTotals()))


def _answers(
    results: Sequence[MemberReport], answered: Sequence[Answer], *, lacks_links: bool
) -> Iterator[Remark]:
    """Yield remarks that say which members answer."""
    for report in results:
        if report.error is not None:
            where = f", {report.data_url}" if report.error == ANOTHER else ""
            yield Remark(f"{report.name} ({report.node_id[:8]}): {report.error}{where}.")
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
        yield Remark(
            f"{silent} of {nodes} {'does' if silent == 1 else 'do'} not answer."
            + (_REMOVAL if is_lost else "")
        )
        if runs:
            yield Remark(
                f"Other members have links to {listed(runs)}. So that member runs. It may still be "
                "starting, one of its processes may hang, or its line may be overloaded. If this "
                "lasts, see its log."
            )
    elif len(results) == 1:
        yield _fact("The only member answers.")
    elif lacks_links:
        yield Remark(f"All {nodes} answer, but some links are missing.")
    else:
        yield _fact(f"All {nodes} answer.")


def _are_writes_at_risk(node_status: NodeStatus) -> bool:
    """Return whether a node takes no writes, or is a voter that has lost all its spare voters."""
    is_voter = node_status.node_id in node_status.voters  # others need no links to the voters
    has_no_spare = is_voter and len(node_status.voters) > 1 and node_status.spare_voters <= 0
    return has_no_spare or not node_status.takes_writes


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
            f"The certificate of {name} expires first, on {_day(expires_at)}. Certificates of the "
            "cluster renew themselves; `status` warns if one is late."
        )


def _day(seconds: int) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(seconds))


def _disk_encryption(answered: Sequence[Answer]) -> Iterator[Remark]:
    """Yield remarks about encrypted stores, if there are any."""
    states = {answer.name: answer.status.encryption for answer in answered}
    encrypted = [name for name, state in states.items() if _is_encrypted(state)]
    plain = states.keys() - encrypted
    if encrypted:
        yield _fact(
            f"The store is encrypted on {listed(encrypted)}"
            + (f", but not on {listed(plain)}." if plain else ".")
        )
    for name, state in states.items():
        yield from map(Remark, _encryption_problems(name, state))


def _is_encrypted(state: EncryptionStatus) -> bool:
    return state.is_encrypted and not state.bytes_left


def _encryption_problems(name: str, state: EncryptionStatus) -> Iterator[str]:
    if state.problem:
        yield f"{name}: {state.problem}."
    if state.bytes_left:
        yield (
            f"The encryption of {name} is unfinished: old values may still be readable on its "
            "disk. Unless `kvp2p encrypt` is still at work there, run it again, and follow its "
            "advice."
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


def _damage(name: str, node_status: NodeStatus) -> Iterator[str]:
    if node_status.diverged:
        yield f"{name} and a peer have the same writes, but other data."
    if node_status.repair == "running":
        yield f"{name} is repairing its store."
    elif node_status.repair == "waiting" and node_status.role == "edge":
        yield f"{name} will repair its store when it reaches its cluster."
    elif node_status.repair == "waiting":
        yield (
            f"{name} cannot repair its store: it finds no intact copy that it can trust. Nodes "
            "that need the damaged data from it stay behind. Start any member that is missing. If "
            "none is, run `kvp2p scrub` on all, and follow its advice for the damaged node."
        )
    if node_status.repaired_rows and "repaired" in node_status.logged_problems:
        rows = counted(node_status.repaired_rows, "damaged row")
        what = "its store" if node_status.role == "edge" else rows  # an edge counts whole runs
        yield f"{name} has repaired {what} since its start. Check its disk."


def _remarks_of(name: str, node_status: NodeStatus) -> Iterator[str]:
    """Yield a line for each problem of a node."""
    if node_status.waiting:
        yield f"{name} is to become the leader, but is {node_status.waiting}."
    yield from _traffic_encryption(name, node_status)
    if node_status.ready and node_status.ready_reason:
        yield f"{name}: {node_status.ready_reason}."
    for problem in filter(None, (node_status.audit_log, *node_status.problems)):
        yield f"{name}: {problem}."
    if events := node_status.logged_problems:
        scrub = (
            " Check its store with `kvp2p scrub --dir DIR`." if _DAMAGE.intersection(events) else ""
        )
        yield f"{name} has logged {listed(events)} within the last hour. See its log.{scrub}"
    yield from _damage(name, node_status)
    yield from _new_address(name, node_status)
    if node_status.disk_full:
        yield f"The disk of {name} is full: {node_status.disk_full}"
    if not (node_status.ready or node_status.disk_full):
        yield f"{name} is not ready: {node_status.ready_reason}."
    if node_status.pending_values:
        yield (
            f"{name} still lacks parts of {node_status.pending_values} large values, and shows "
            "the previous values until they arrive."
        )


def _new_address(name: str, node_status: NodeStatus) -> Iterator[str]:
    """Yield how the other members can find a member that has moved."""
    if not node_status.moved_from or len(node_status.members) < 2:
        return
    for member in node_status.members:
        if member.node_id != node_status.node_id:
            continue
        if is_loopback(urlsplit(member.mesh_url).hostname or ""):
            yield (
                f"{name} has moved from {node_status.moved_from} to {member.mesh_url}, which other "
                "machines cannot reach. Check its network."
            )
        else:
            yield (
                f"{name} has moved from {node_status.moved_from} to {member.mesh_url}, and has "
                "reached no member since. If the others have moved too, set "
                f'`join = ["{member.mesh_url}"]` in their kvp2p.toml, and restart them.'
            )


def _traffic_encryption(name: str, node_status: NodeStatus) -> Iterator[str]:
    """Yield a line for each part of the traffic that is not encrypted, or will soon not be."""
    if node_status.plain_http:
        yield (
            f"{name} answers plain HTTP from other machines, so tokens and values may travel "
            'without encryption. When all clients use https, remove plain_http = "always".'
        )
    if node_status.certificate_problem:
        yield f"{name} cannot use its new certificate: {node_status.certificate_problem}."
    expires_at = node_status.certificate_expires_at
    if expires_at and expires_at - time.time() < EXPIRY_WARNING_SECONDS:
        yield (
            f"A certificate of {name} expires on {_day(expires_at)}. If you have set "
            "certificate_file, replace that file. Otherwise see the log of the node."
        )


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


def _are_different(hashes: dict[tuple[str, str], set[str]]) -> bool:
    """Return whether members at the same position have different data."""
    return any(len(same_position) > 1 for same_position in hashes.values())


def _comparison(answered: Sequence[Answer], *, are_all: bool) -> Iterator[Remark]:
    """Yield a remark that says whether the members have the same data."""
    hashes = _hashes(answered)
    if _are_different(hashes):
        yield Remark(
            "Members at the same POSITION have a different HASH: run `kvp2p scrub` at each member."
        )
    elif len(epochs_of(answered)) > 1:
        return
    elif len(hashes) > 1:
        yield _fact("The members are not equal at this moment. LAG shows which ones are behind.")
    elif (
        are_all
        and len(answered) > 1
        and not any(answer.status.pending_values for answer in answered)
    ):
        yield _fact("All members have the same data.")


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


def is_edge_well(edge: NodeStatus) -> bool:
    """Return whether an edge is ready, intact, and gets the writes of its cluster."""
    is_intact = edge.repair == "none" and not any(_encryption_problems(edge.name, edge.encryption))
    return bool(edge.ready and edge.upstream and is_intact and not _is_behind(edge))


def _is_behind(edge: NodeStatus) -> bool:
    return (edge.lag_ms or 0) >= LAG_SHOWN_MS_MIN


def remarks_about_edge(edge: NodeStatus) -> Iterator[str]:
    """Yield the sentences below the table of an edge."""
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
    if writes := shown_outbox(edge.outbox):
        yield f"Its queued writes: {writes}. See `kvp2p outbox list`."
    elif edge.queue_patterns:
        yield "Its outbox is empty."
    if edge.neighbours:
        yield f"It has links to its neighbours {listed(edge.neighbours)}."
    refusal = "It passes on no writes" if edge.queue_patterns else "No writes"
    yield "It passes on writes." if edge.takes_writes else f"{refusal}: {edge.write_refusal}."
    if edge.upstream and _is_behind(edge):
        yield (
            f"{name} is behind, although it has a link to {edge.upstream}. It may lack new values "
            "and revocations of tokens. See its log."
        )
    yield from _remarks_of(name, edge)
    yield from _encryption_problems(name, edge.encryption)
    yield "To see the cluster, ask a member."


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
