"""The texts about writes that have not reached a node: for `wait`, `edge list` and the console."""

from typing import Final

from kvp2p.schema.admin_documents import Transfer
from kvp2p.schema.documents import Arrival, MissingNode
from kvp2p.schema.status.wording import counted, format_duration, format_size

# By the codes of `core/edges/arrival.py`.
REASONS: Final = {
    "no_answer": "it does not answer",
    "no_leader": "it has not caught up with a leader, so it may not know all nodes",
    "no_report": "it has not reported: it never ran, or has been silent since a member started",
    "silent": "it is silent: it is switched off, or its line is down",
    "unconfirmed": "it has not confirmed the write yet",
    "behind": "it is behind",
    "loading": "it copies or repairs its data",
    "large_values": "it still fetches large values",
    "disk_full": "its disk is full",
    "other_epoch": "it is not in the present epoch",
    "signing_key": "it does not use the present signing key",
    "not_adopted": "it waits for `kvp2p edge adopt`",
    "copied": "two processes report under its name",
}


def describe_reason(reason: str, percent: int | None = None) -> str:
    """Return why a node is missing, with the progress of its transfer."""
    return REASONS[reason] + ("" if percent is None else f" ({percent} %)")


def describe_transfer(transfer: Transfer) -> str:
    """Return what an edge fetches, and how far it is."""
    if not transfer.values:
        return f"it copies its data: {transfer.done} of {counted(transfer.total, 'row')}"
    values = counted(transfer.values, "large value")
    return f"it fetches {values}: {format_size(transfer.done)} of {format_size(transfer.total)}"


def describe_arrival(arrival: Arrival) -> str:
    """Return how many nodes have the version, such as "3 of 3 members and 5 of 6 edges"."""
    parts = (
        (arrival.members, arrival.missing_members, "member"),
        (arrival.edges, arrival.missing_edges, "edge"),
    )
    return " and ".join(
        f"{count - missing} of {counted(count, noun)}" for count, missing, noun in parts if count
    )


def describe_missing(node: MissingNode) -> str:
    """Return a line about a node: where it is, why it is missing, and its last contact."""
    contact = "none" if node.silent_ms is None else f"{format_duration(node.silent_ms)} ago"
    place = f"site {node.site}" if node.site else node.role
    why = "it was shut down" if node.is_shut_down else node.message
    return f"{node.name} ({place}): {why}. Last contact: {contact}."
