"""Find the nodes that have no link to each other.

Decides: how to describe all missing links in as few lines as possible.
Keeps true: each missing link is reported once, even if only one of the two nodes has noticed it.
Nodes that do not answer are not reported here. A node notices a lost link after at most
`link_timeout_ms`.
In and out: the status of each node in, lines of text out.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kvp2p.diagnosis.wording import listed


def missing_links(node_status: Mapping[str, Any]) -> list[dict[str, str]]:
    """Return id and name of the members to which a node has no link."""
    return [
        {"node_id": member["node_id"], "name": member["name"]}
        for member in node_status.get("members", ())
        if not member["linked"] and member["node_id"] != node_status["node_id"]
    ]


def show_links(node_status: Mapping[str, Any]) -> str:
    """Return how many of the other members a node is linked to, such as "1/2" for one of two."""
    others = max(0, len(node_status.get("members", ())) - 1)
    return f"{others - len(missing_links(node_status))}/{others}"


def cuts(answered: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield lines such as "a and b have no link to c." for members that answer."""
    names = {one["node_id"]: one["name"] for one in answered}
    lacks: defaultdict[str, set[str]] = defaultdict(set)
    for one in answered:
        for other in one["no_link_to"]:
            if other["node_id"] in names:
                lacks[one["node_id"]].add(other["node_id"])
                lacks[other["node_id"]].add(one["node_id"])
    while lacks:
        sides: defaultdict[frozenset[str], list[str]] = defaultdict(list)
        for node, others in lacks.items():
            sides[frozenset(others)].append(node)
        # In each round, describe the two groups of nodes with the most missing links between them.
        # The sentence begins with the smaller group.
        there, here = max(
            sides.items(), key=lambda side: (len(side[0]) * len(side[1]), -len(side[1]))
        )
        have = "has" if len(here) == 1 else "have"
        subject, object_ = (listed(names[node] for node in side) for side in (here, there))
        yield f"{subject} {have} no link to {object_}."
        for node in here:
            del lacks[node]
        for node in there:
            lacks[node].difference_update(here)
            if not lacks[node]:
                del lacks[node]
