"""Members and a joined edge, as the tests of commands need them."""

from typing import Any

from kvp2p.core.ids import AccountId, ClusterId
from kvp2p.net.joining import JoinedEdge, JoinToken
from tests.net.sample_joins import ENROLMENT

Node = Any  # the fake node of conftest.py
EDGE_TOKEN = JoinToken("127.0.0.1:1", bytes(32), bytes(32), is_for_edges=True).text
JOINED_EDGE = JoinedEdge(ClusterId(b"c" * 16), AccountId(b"a" * 16), ENROLMENT)


def add_members(node: Node) -> None:
    """Let the fake node answer for n1, which leads, and for n2."""
    node.members = [
        {"name": name, "data_url": node.url, "node_id": digit * 32}
        for name, digit in (("n1", "1"), ("n2", "2"))
    ]
    node.leader = node.members[0]
