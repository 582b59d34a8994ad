"""What `kvp2p status` says about a node whose address has changed."""

import pytest

from kvp2p.schema.status.report import remarks_about
from tests.schema.status.statuses import answered


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("wss://127.0.0.1:8789", "which other machines cannot reach. Check its network."),
        ("wss://10.0.0.2:8789", '`join = ["wss://10.0.0.2:8789"]` in their kvp2p.toml'),
    ],
)
def test_status_advises_to_join_only_an_address_that_others_can_reach(
    url: str, advice: str
) -> None:
    members = [{"node_id": "a", "linked": True, "mesh_url": url}, {"node_id": "b", "linked": False}]
    moved = {"node_id": "a", "moved_from": "wss://10.0.0.1:8789", "members": members}
    remarks = remarks_about(answered("a", voters="ab", spare=-1, a=moved))
    (text,) = [remark.text for remark in remarks if "has moved" in remark.text]
    assert text.startswith(f"a has moved from wss://10.0.0.1:8789 to {url}")
    assert advice in text
