"""The table of nodes.

Decides: the columns, and the text of each cell.
In and out: a member with its status in, a row of texts out.
"""

from __future__ import annotations

from typing import Any, Final

from kvp2p.diagnosis.member_statuses import ANOTHER
from kvp2p.diagnosis.missing_links import show_links

COLUMNS: Final = ("NODE", "ID", "ROLE", "READY", "LINKS", "LAG", "SKEW", "KEYS", "VECTOR", "H")

# What the column ROLE shows for a node that is becoming the leader. The keys are values of `role`.
_DESIGNATED: Final = {
    "hearing": "preparing",
    "catching_up": "catching up",
    "taking_over": "taking over",
}


def row_of(one: dict[str, Any]) -> tuple[str, ...]:
    """Return the cells of a member, in the order of COLUMNS."""
    node_status = one["status"]
    short_id = one["node_id"][:8]
    if node_status is None:
        return (
            one["name"],
            short_id,
            "?",
            "other node" if one["error"] == ANOTHER else "no answer",
            *("-" * 6),
        )
    keys = sum(namespace["keys"] for namespace in node_status["namespaces"])
    return (
        one["name"],
        short_id,
        _role(node_status),
        {True: "yes", False: "no"}.get(node_status.get("ready"), "-"),
        show_links(node_status),
        _milliseconds(node_status.get("lag_ms")),
        _milliseconds(node_status.get("skew_ms")),
        str(keys),
        _vector(node_status.get("vector") or {}),
        (node_status.get("state_hash") or "-")[:8],
    )


def _role(node_status: dict[str, Any]) -> str:
    if node_status["leader"]:
        return "leader"
    is_voter = node_status["node_id"] in node_status["voters"]
    return _DESIGNATED.get(node_status["role"], "voter" if is_voter else "non-voter")


def _milliseconds(value: object) -> str:
    return f"{value} ms" if isinstance(value, int | float) else "-"


def _vector(vector: dict[str, str]) -> str:
    if not vector:
        return "-"
    # Show only the last digits, because the first digits hardly change.
    return f"{len(vector)}@{max(vector.values())[-8:]}"
