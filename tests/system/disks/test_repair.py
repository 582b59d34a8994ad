"""`kvp2p scrub` finds damage in the file of a running node, which repairs it from its peers."""

import os

import pytest

from tests.node_logs import folder_for_nodes
from tests.system.disks.nodes import Nodes, running_nodes
from tests.system.disks.test_scrub_of_a_running_node import scrub
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

VALUES = {
    "small": b"a value whose bytes occur nowhere else in the file",
    "large": bytes(300_000) + b"the end of the second chunk",
    "renamed-by-the-disk": b"its row goes missing, and another one appears",
}


def overwrite(nodes: Nodes, old: bytes, new: bytes) -> None:
    """Change some bytes wherever the leader's file has them. Free pages may have copies."""
    stored = nodes.data_file().read_bytes()
    with nodes.data_file().open("r+b") as file:
        place = stored.index(old)
        while place >= 0:
            os.pwrite(file.fileno(), new, place)
            place = stored.find(old, place + 1)


def values_at(nodes: Nodes, node: int) -> dict[str, bytes]:
    return {key: nodes.get(key, node).body for key in VALUES}


def test_leader_repairs_rows_and_a_chunk_that_scrub_has_found() -> None:
    with (
        folder_for_nodes() as folder,
        running_nodes(folder, 3) as nodes,
    ):
        for key, value in VALUES.items():
            assert nodes.put(key, value).status == 200
        wait_until(lambda: values_at(nodes, 2) == values_at(nodes, 3) == VALUES)
        overwrite(nodes, VALUES["small"], b"A")
        overwrite(nodes, b"the end of the second chunk", b"T")
        # Only in the table of rows, the key is followed by the head of a value.
        overwrite(nodes, b"the-disk\x01\0\0\0", b"the-desk")

        status, document = scrub(nodes.directory / "n1")

        assert status == 1
        assert sorted(found["what"] for found in document["damage"]) == ["record", "record", "row"]
        assert document["repair"]["is_repaired"]
        assert values_at(nodes, 1) == VALUES
        assert nodes.get("renamed-by-the-desk").status == 404
        assert [nodes.damage(node) for node in (1, 2, 3)] == [[], [], []]
        assert [nodes.status(node)["repaired_rows"] for node in (1, 2, 3)] == [2, 0, 0]
        assert "repair_started" in nodes.log()
        assert b"\nkvp2p_node_repairs_total 1.0\n" in nodes.ask("GET", "/metrics").body
        wait_until(lambda: not any(nodes.status(node)["diverged"] for node in (1, 2, 3)))
