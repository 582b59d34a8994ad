"""Clusters in which some members have no link to the leader."""

from typing import Any

from kvp2p.core.data.messages import Digest
from tests.core.harness import SETTINGS, Cluster, Node, digest_of, node_id


def routed_cluster(*links: str) -> tuple[Cluster, dict[str, Node]]:
    """Start the voters a, b and c, of which a leads. Other members have only the given links."""
    cluster = Cluster()
    nodes = {node.name: node for node in cluster.add_voters()}
    for first, other in map(tuple, links):
        if other not in nodes:
            nodes[other] = cluster.add(other, bootstrapped=False)
        cluster.link(first, other)
        cluster.pass_ms(SETTINGS.first_contact_ms + 2_000)
    return cluster, nodes


def offer(through: str = "", position: int = 0, **fields: Any) -> Digest:
    """Return the digest of a peer that reaches the leader z through these transit members."""
    route = tuple(map(node_id, through))
    return digest_of(position, leader="z", serves=False, route=route, **fields)
