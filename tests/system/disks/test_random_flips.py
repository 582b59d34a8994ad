"""Random bits flip in the files of three running nodes, one of them encrypted.

A flip takes about five seconds. KVP2P_TEST_FLIPS=100 makes a longer run.
"""

import os
from collections import Counter
from functools import partial
from random import Random
from typing import Any

import pytest

from kvp2p.server.offline.encrypt_node import encrypt_node
from kvp2p.store.tables.layout import META, ROWS, TABLE_NAMES
from scripts.programs.cluster.bit_flips import flip_random_bit
from scripts.programs.cluster.cluster import master_key
from scripts.programs.cluster.node import Node
from tests.system.disks.nodes import cluster_with_things, damage_of, get
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

FLIPS = int(os.environ.get("KVP2P_TEST_FLIPS", "3"))
KEYS = [f"{prefix}{number}" for prefix in ("a", "b", "c", "long" * 125) for number in range(5)]
# Damage in the table meta may stop a node: see `test_flipped_bits.py`.
TABLES = [table for table in TABLE_NAMES if table != META] + 4 * [ROWS]


class CheckingClient:
    """Knows the right answer for each key."""

    def __init__(self, nodes: list[Node], random: Random) -> None:
        self.nodes = nodes
        self.random = random
        self.values: dict[str, bytes] = {}  # empty for a deleted key
        self.statuses = Counter[int]()

    def change(self, key: str) -> None:
        """Put or delete a key, and wait until all nodes show that."""
        random = self.random
        value = self.values[key] = random.randbytes(random.choice((0, 10, 300, 5_000, 70_000)))
        lifetime: dict[str, Any] = (
            {"KV_Expires_In": "9000"} if value and random.random() < 0.3 else {}
        )
        method = "PUT" if value else "DELETE"
        path = f"/v1/things/{key}"
        node = random.choice(self.nodes)
        wait_until(lambda: node.ask(method, path, value, **lifetime).status < 300)
        wait_until(lambda: all(self.read(key, node) == value for node in self.nodes))

    def read(self, key: str, node: Node) -> bytes | None:
        """Return a value, b"" for 404, or None for 503."""
        answer = get(node, key)
        self.statuses[answer.status] += 1
        return {200: answer.body, 404: b"", 503: None}[answer.status]

    def finds_repaired(self, damaged: Node) -> bool:
        """Check all keys at all nodes. Only the damaged node may refuse a read."""
        refused = self.statuses[503]
        for node in self.nodes:
            for key, value in self.values.items():
                found = self.read(key, node)
                assert found == value or (found is None and node == damaged), (key, node)
        return (
            self.statuses[503] == refused
            and not damage_of(damaged)
            and damaged.status().get("repair") == "none"
        )


@pytest.mark.exhaustive
def test_random_flips_give_no_wrong_value_and_harm_no_other_node() -> None:
    random = Random(FLIPS)
    with cluster_with_things(3) as cluster:
        nodes = cluster.members
        encrypt_node(nodes[1].directory, master_key(cluster.directory.parent))
        client = CheckingClient(nodes, random)
        for key in 2 * KEYS:
            client.change(key)
        for number in range(FLIPS):
            node = nodes[number % len(nodes)]
            print(f"{node.name}:", flip_random_bit(node.data_file.parent, random, TABLES))  # noqa: T201  shown at a failure
            wait_until(partial(client.finds_repaired, node))
            assert not any(map(damage_of, nodes))
            client.change(random.choice(KEYS))
        print(f"{FLIPS} flips; reads by status: {dict(client.statuses)}")  # noqa: T201  shown at a failure
        assert not any("diverged" in node.log.read_text() for node in nodes)
