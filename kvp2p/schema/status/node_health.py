"""What is wrong with one member or edge, by its own status.

Decides: what is a *fault*: a part does not work now. Anything else that needs attention is a
*warning*.
Keeps true: the text of `status`, its exit code and the metric `kvp2p_node_faults` all come from
`faults_of`. So they agree.
"""

import time
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from kvp2p.core.limits import LAG_SHOWN_MS_MIN
from kvp2p.schema.admin_documents import NodeStatus
from kvp2p.schema.status.wording import Remark, counted, fault, format_day, listed, warning

# A node renews its certificate when 7 days are left. With fewer days, something is wrong.
EXPIRY_WARNING_SECONDS: Final = 5 * 86_400
# The keys of `faults_of` for a node of this release. The first line has those of `stuck_parts`.
PARTS: Final = (
    *("process", "log", "disk", "reader", "values", "audit_log", "outbox"),
    *("ready", "disk_space", "lag", "data", "repair", "master_key", "encryption"),
)
_DAMAGE: Final = frozenset(("value_damaged", "store_salvaged", "store_failed", "store_unreadable"))


def remarks_about_node(name: str, status: NodeStatus) -> Iterator[Remark]:
    """Yield the faults of a node, and then the warnings."""
    yield from map(fault, faults_of(name, status).values())
    yield from map(warning, _warnings(name, status))


def faults_of(name: str, status: NodeStatus) -> dict[str, str]:
    """Return the sentences about each part of a node that does not work, by the part."""
    faults = {part: f"{name}: {text}." for part, text in status.stuck_parts.items()}
    if status.disk_full:
        faults["disk_space"] = f"The disk of {name} is full: {status.disk_full}"
    elif not status.ready:
        faults["ready"] = f"{name} is not ready: {status.ready_reason}."
    if lag := _lag(name, status):
        faults["lag"] = lag
    if status.diverged:
        faults["data"] = f"{name} and a peer have the same writes, but other data."
    if status.repair != "none":
        faults["repair"] = _repair(name, status)
    encryption = status.encryption
    if encryption.problem:
        part = "master_key" if encryption.is_encrypted else "encryption"
        faults[part] = f"{name}: {encryption.problem}."
    if encryption.bytes_left:
        faults["encryption"] = (
            f"The encryption of {name} is unfinished: old values may still be readable on its "
            "disk. Unless `kvp2p encrypt` is still at work there, run it again, and follow its "
            "advice."
        )
    return faults


def _lag(name: str, status: NodeStatus) -> str:
    is_behind = (status.lag_ms or 0) >= LAG_SHOWN_MS_MIN
    lacks = "It may lack new values and revocations of tokens."
    if status.role != "edge":  # a member without a leader takes no writes, and says why
        text = f"{name} is behind the leader. {lacks} Check its disk and its links."
        return text if is_behind and status.takes_writes else ""
    if not status.upstream:
        return f"{name} gets no writes from its cluster."
    link = f"although it has a link to {status.upstream}"
    return f"{name} is behind, {link}. {lacks} See its log." if is_behind else ""


def _repair(name: str, status: NodeStatus) -> str:
    if status.repair == "running":
        return f"{name} is repairing its store."
    if status.role == "edge":
        return f"{name} will repair its store when it reaches its cluster."
    return (
        f"{name} cannot repair its store: it finds no intact copy that it can trust. Nodes "
        "that need the damaged data from it stay behind. Start any member that is missing. If "
        "none is, run `kvp2p scrub` on all, and follow its advice for the damaged node."
    )


def _warnings(name: str, status: NodeStatus) -> Iterator[str]:
    if status.waiting:
        yield f"{name} is to become the leader, but is {status.waiting}."
    yield from _traffic_encryption(name, status)
    if status.ready and status.ready_reason:
        yield f"{name}: {status.ready_reason}."
    for problem in filter(None, (status.audit_log, *status.problems)):
        # A fault that is also among the stuck parts has its sentence there.
        if not any(problem in text for text in status.stuck_parts.values()):
            yield f"{name}: {problem}."
    if events := status.logged_problems:
        scrub = (
            " Check its store with `kvp2p scrub --dir DIR`." if _DAMAGE.intersection(events) else ""
        )
        yield f"{name} has logged {listed(events)} within the last hour. See its log.{scrub}"
    if status.repaired_rows and "repaired" in status.logged_problems:
        rows = counted(status.repaired_rows, "damaged row")
        what = "its store" if status.role == "edge" else rows  # an edge counts whole runs
        yield f"{name} has repaired {what} since its start. Check its disk."
    yield from _new_address(name, status)
    if status.pending_values:
        yield (
            f"{name} still lacks parts of {status.pending_values} large values, and shows "
            "the previous values until they arrive."
        )


def _is_local(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _new_address(name: str, status: NodeStatus) -> Iterator[str]:
    """Yield how the other members can find a member that has moved."""
    if not status.moved_from or len(status.members) < 2:
        return
    for member in status.members:
        if member.node_id != status.node_id:
            continue
        if _is_local(member.mesh_url):
            yield (
                f"{name} has moved from {status.moved_from} to {member.mesh_url}, which other "
                "machines cannot reach. Check its network."
            )
        else:
            yield (
                f"{name} has moved from {status.moved_from} to {member.mesh_url}, and has "
                "reached no member since. If the others have moved too, set "
                f'`join = ["{member.mesh_url}"]` in their kvp2p.toml, and restart them.'
            )


def _traffic_encryption(name: str, status: NodeStatus) -> Iterator[str]:
    """Yield a line for each part of the traffic that is not encrypted, or will soon not be."""
    if status.plain_http:
        yield (
            f"{name} answers plain HTTP from other machines, so tokens and values may travel "
            'without encryption. When all clients use https, remove plain_http = "always".'
        )
    if status.certificate_problem:
        yield f"{name} cannot use its new certificate: {status.certificate_problem}."
    expires_at = status.certificate_expires_at
    if expires_at and expires_at - time.time() < EXPIRY_WARNING_SECONDS:
        yield (
            f"A certificate of {name} expires on {format_day(expires_at)}. If you have set "
            "certificate_file, replace that file. Otherwise see the log of the node."
        )
