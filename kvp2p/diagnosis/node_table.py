"""The table of nodes.

Decides: the columns, and the text of each cell.
In and out: a member with its status in, a row of texts out.
"""

from __future__ import annotations

from typing import Any, Final

from kvp2p.diagnosis.member_statuses import ANOTHER
from kvp2p.diagnosis.missing_links import show_links

COLUMNS: Final = ("NODE", "ID", "ROLE", "READY", "LINKS", "LAG", "SKEW", "KEYS", "POSITION", "H")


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
        _position(node_status["position"]),
        (node_status.get("state_hash") or "-")[:8],
    )


def _role(node_status: dict[str, Any]) -> str:
    if node_status["leader"]:
        return "leader"
    if node_status["role"] == "candidate":
        return "candidate"
    return "voter" if node_status["node_id"] in node_status["voters"] else "non-voter"


def _milliseconds(value: object) -> str:
    return f"{value} ms" if isinstance(value, int | float) else "-"


def _position(position: str) -> str:
    term, stamp = int(position[:8], 16), position[8:24]
    # Show only the last digits of the stamp, because the first digits hardly change.
    return f"{term}:{stamp[-8:]}" if term else "-"
