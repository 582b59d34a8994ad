"""`kvp2p scrub` finds damage in the file of a running node, which repairs it from its peers."""

import pytest

from scripts.programs.cluster.node import Node
from tests.system.disks.nodes import cluster_with_things, damage_of, get, overwrite, put
from tests.system.disks.scrubs import scrub
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

VALUES = {
    "small": b"a value whose bytes occur nowhere else in the file",
    "large": bytes(300_000) + b"the end of the second chunk",
    "renamed-by-the-disk": b"its row goes missing, and another one appears",
}


def values_at(node: Node) -> dict[str, bytes]:
    return {key: get(node, key).body for key in VALUES}


def test_leader_repairs_rows_and_a_chunk_that_scrub_has_found() -> None:
    with cluster_with_things(3) as cluster:
        n1, n2, n3 = cluster.members
        for key, value in VALUES.items():
            assert put(n1, key, value).status == 200
        wait_until(lambda: values_at(n2) == values_at(n3) == VALUES)
        overwrite(n1, VALUES["small"], b"A")
        overwrite(n1, b"the end of the second chunk", b"T")
        # Only in the table of rows, the key is followed by the head of a value.
        overwrite(n1, b"the-disk\x01\0\0\0", b"the-desk")

        status, document = scrub(n1)

        assert status == 1
        assert sorted(found["what"] for found in document["damage"]) == ["record", "record", "row"]
        assert document["repair"]["is_repaired"]
        assert values_at(n1) == VALUES
        assert get(n1, "renamed-by-the-desk").status == 404
        assert [damage_of(node) for node in (n1, n2, n3)] == [[], [], []]
        assert [node.status()["repaired_rows"] for node in (n1, n2, n3)] == [2, 0, 0]
        assert "repair_started" in n1.log.read_text()
        assert b"\nkvp2p_node_repairs_total 1.0\n" in n1.ask("GET", "/metrics").body
        wait_until(lambda: not any(node.status()["diverged"] for node in (n1, n2, n3)))
