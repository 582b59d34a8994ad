"""The texts that `status` and `edge list` print about the edges.

Decides: the cells of `kvp2p edge list`, and the sentences of `kvp2p status` about edges.
Keeps true: a silent edge is no problem of the cluster, because shops close at night. One that
answers, but stays behind, is a problem.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvp2p.core.data.sites import Rights
from kvp2p.schema.admin_documents import EdgeInfo, EdgeTotals
from kvp2p.schema.outbox_documents import OutboxSummary
from kvp2p.schema.status.wording import counted, format_duration, listed

LIST_COLUMNS: Final = (
    *("EDGE", "SITE", "STATE", "UPSTREAM", "LAG", "LAST CONTACT", "RELEASE"),
    *("OUTBOX", "ARRIVED UNTIL", "PROBLEM"),
)
# For each code that holds up a queue until an administrator acts.
_REMEDIES: Final = {
    "quota_exceeded": "A quota is full: raise it, or delete keys.",
    "namespace_not_found": (
        "A namespace is deleted: undelete it, or reject its writes with "
        "`kvp2p namespace delete --forever`."
    ),
    "too_many_idempotency_keys": (
        "A site has used its share of idempotency keys: wait while it refills, or raise it with "
        "`kvp2p cluster idempotency --queued-max`."
    ),
}
SAVE_OUTBOX: Final = (
    "A removed edge cannot send its queued writes. If its disk can be read, save them with "
    "`kvp2p outbox export --dir DIR` on its machine, and send them with `kvp2p outbox import`."
)
_NAMED_MAX: Final = 5


def edge_row(edge: EdgeInfo) -> tuple[str, ...]:
    """Return the cells of an edge, in the order of LIST_COLUMNS."""
    return (
        edge.name,
        edge.site,
        edge.state,
        edge.upstream or "-",
        "?" if edge.lag_ms is None else format_duration(edge.lag_ms),
        "-" if edge.silent_ms is None else f"{format_duration(edge.silent_ms)} ago",
        edge.release or "-",
        _outbox_cell(edge),
        _arrival(edge) or ("?" if edge.may_queue else "-"),
        "; ".join(filter(None, dict.fromkeys([edge.why_behind, *edge.problems]))) or "-",
    )


def _outbox_cell(edge: EdgeInfo) -> str:
    writes = format_outbox(edge.outbox)
    if edge.is_outbox_unknown:
        return f"unknown; was {writes}" if writes else "unknown"
    return "?" if edge.outbox is None else writes or "-"


def _arrival(edge: EdgeInfo) -> str:
    if edge.arrived_until_ms is None:
        return ""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(edge.arrived_until_ms // 1_000))


def format_outbox(outbox: OutboxSummary | None) -> str:
    """Return a text such as "3 waiting for 5 min, 1 failed", or "" for an empty outbox."""
    if outbox is None:
        return ""
    waiting = f"{outbox.waiting} waiting for {format_duration(outbox.age_ms)}"
    parts = ((outbox.waiting, waiting), (outbox.failed, f"{outbox.failed} failed"))
    return ", ".join(text for count, text in parts if count)


def removal_warnings(edges: Iterable[EdgeInfo]) -> list[str]:
    """Return the lines that name the queued writes which a removal of edges would leave behind."""
    warnings = [f"Warning: {warning}" for edge in edges if (warning := outbox_warning(edge))]
    return [*warnings, SAVE_OUTBOX] if warnings else []


def outbox_warning(edge: EdgeInfo) -> str:
    """Return what the removal of an edge may leave behind, or "" if it cannot have queued writes.

    Even a recent report proves nothing about the seconds after it.
    """
    if writes := format_outbox(edge.outbox):
        more = " It may have more by now." if edge.is_outbox_unknown else ""
        return f"{edge.name} has reported queued writes: {writes}.{more}"
    if not edge.may_queue:
        return ""
    if edge.silent_ms is None:
        return f"the outbox of {edge.name} is unknown: no member has a report of it."
    since = (
        f"it may have queued writes since its last report, {format_duration(edge.silent_ms)} ago"
    )
    state = "is unknown:" if edge.is_outbox_unknown else "was empty, but"
    return f"the outbox of {edge.name} {state} {since}."


def patterns_by_right(rights: Rights) -> dict[str, tuple[str, ...]]:
    """Return the patterns and the write prefixes of a site, by the name of their option."""
    return {
        "read": rights.read,
        "write": rights.write,
        "write-only": rights.write_only,
        "queue": rights.queue,
        "write-prefix": tuple(map("=".join, rights.write_prefixes)),
    }


def format_rights(rights: Rights) -> str:
    """Return the rights of a site, such as "read: common, prices; write: shop-berlin"."""
    lists = patterns_by_right(rights)
    return "; ".join(f"{right}: {', '.join(named)}" for right, named in lists.items() if named)


def some_of(names: Sequence[str], count: int) -> str:
    """Return the first of `count` names, such as "a, b, c, d, e and 2 more"."""
    shown = sorted(names)[:_NAMED_MAX]
    more = count - len(shown)
    return f"{', '.join(shown)} and {more} more" if more else listed(shown)


def describe_edges(summary: EdgeTotals) -> Iterator[tuple[str, bool]]:
    """Yield sentences about all edges, each with whether it needs attention."""
    if not summary.edges:
        return
    sites = f" in {counted(summary.sites, 'site')}" if summary.sites else ""
    states = ", ".join(f"{count} {state}" for state, count in summary.states.items() if count)
    yield f"{counted(summary.edges, 'edge')}{sites}: {states}, by their own reports.", False
    if releases := sorted(summary.releases.items()):
        parts = (f"{release} on {counted(count, 'edge')}" for release, count in releases)
        yield f"Their {'releases are' if releases[1:] else 'release is'} {', '.join(parts)}.", False
    yield from _describe_outboxes(summary)
    if summary.unanswered:
        lacking = f"The reports that reach {listed(summary.unanswered)} are missing."
        yield f"{lacking} No edge is forgotten until all members answer.", False
    if summary.staying_behind:
        names = some_of(summary.staying_behind_names, summary.staying_behind)
        yield f"Edges that answer, but stay behind: {names}. `kvp2p edge list` says why.", True
    if summary.unknown_key:
        names = some_of(summary.unknown_key_names, summary.unknown_key)
        advice = (
            "A removed member may feed them false data. Stop each, run `kvp2p edge remove NAME`, "
            "revoke the tokens of its callers, and let it join again with an empty directory."
        )
        yield f"Edges that report an unknown signing key: {names}. {advice}", True
    if summary.old_key:
        names = some_of(summary.old_key_names, summary.old_key)
        advice = (
            "If that lasts for two minutes, a removed member may feed them false data: block that "
            "machine, restart these edges, and revoke the tokens of their callers."
        )
        yield f"Edges that report an old signing key: {names}. {advice}", True
    if summary.copied:
        names = some_of(summary.copied_names, summary.copied)
        advice = (
            "Run `kvp2p edge remove NAME`, and let each machine join again. First check "
            "`kvp2p outbox list` on each."
        )
        yield f"Two processes report as the edge {names}: its directory was copied. {advice}", True
    if summary.beyond_fork:
        names = some_of(summary.beyond_fork_names, summary.beyond_fork)
        advice = (
            "After `leader force`, a restore or the loss of a disk, run `kvp2p edge rewind`: they "
            "get no new writes until then. Otherwise the claim is false: remove them."
        )
        yield f"Edges that claim to have writes which the cluster lacks: {names}. {advice}", True
    if summary.awaiting_adoption:
        waiting = f"Waiting for adoption: {counted(summary.awaiting_adoption, 'edge')}."
        advice = "This restored cluster feeds no edge of the original until `kvp2p edge adopt`."
        yield f"{waiting} {advice}", True


def _describe_outboxes(summary: EdgeTotals) -> Iterator[tuple[str, bool]]:
    if writes := format_outbox(summary.outbox):
        yield f"Their queued writes: {writes}. `kvp2p outbox list` at an edge shows them.", False
    if names := summary.failed_names:
        first = some_of(names[:_NAMED_MAX], len(names[:_NAMED_MAX]))
        among = "among others at" if names[_NAMED_MAX:] else "at"
        yield f"Writes have failed {among} {first}. `kvp2p edge list` says why.", False
    if summary.unknown_outboxes:
        unknown = some_of(summary.unknown_outbox_names, summary.unknown_outboxes)
        yield f"Unknown outboxes: {unknown}. These edges may queue, but do not report.", False
    if blocked := sum(summary.blocked.values()):
        advice = " ".join(text for code, text in _REMEDIES.items() if summary.blocked.get(code))
        yield f"Edges whose queues wait: {some_of(summary.blocked_names, blocked)}. {advice}", True
