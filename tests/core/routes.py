"""Clusters in which some members have no link to the leader."""

from __future__ import annotations

from typing import Any

from kvp2p.core.data.messages import Digest
from tests.core.harness import Cluster, Node, digest_of, node_id


def behind_relays(*links: str) -> tuple[Cluster, dict[str, Node]]:
    """Start the voters a, b and c, of which a leads. Other members have only the given links."""
    cluster = Cluster()
    nodes = {node.name: node for node in cluster.add_voters()}
    for one, other in map(tuple, links):
        if other not in nodes:
            nodes[other] = cluster.add(other, bootstrapped=False)
        cluster.link(one, other)
        cluster.pass_ms(2_000)
    return cluster, nodes


def offer(relays: str = "", position: int = 0, **fields: Any) -> Digest:
    """Return the digest of a peer that reaches the leader z through these relays."""
    route = tuple(map(node_id, relays))
    return digest_of(position, leader="z", serves=False, relays=route, **fields)
