"""Random bits flip in the files of three running nodes, one of them encrypted.

A flip takes about five seconds. KVP2P_TEST_FLIPS=100 makes a longer run.
"""

import os
from collections import Counter
from functools import partial
from pathlib import Path
from random import Random

import pytest

from kvp2p.server.offline.encrypt_node import encrypt_node
from kvp2p.store.tables.layout import META, ROWS, TABLE_NAMES
from scripts.programs.cluster.bit_flips import flip_random_bit
from tests.chaos.faults.store_commands import master_key
from tests.system.disks.nodes import Nodes, running_nodes
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

FLIPS = int(os.environ.get("KVP2P_TEST_FLIPS", "3"))
NODES = (1, 2, 3)
KEYS = [f"{prefix}{number}" for prefix in ("a", "b", "c", "long" * 125) for number in range(5)]
# Damage in the table meta may stop a node: see `test_flipped_bits.py`.
TABLES = [table for table in TABLE_NAMES if table != META] + 4 * [ROWS]


class CheckingClient:
    """Knows the right answer for each key."""

    def __init__(self, nodes: Nodes, random: Random) -> None:
        self.nodes = nodes
        self.random = random
        self.values: dict[str, bytes] = {}  # empty for a deleted key
        self.statuses = Counter[int]()

    def change(self, key: str) -> None:
        """Put or delete a key, and wait until all nodes show that."""
        random = self.random
        value = self.values[key] = random.randbytes(random.choice((0, 10, 300, 5_000, 70_000)))
        lifetime = {"KV_Expires_In": "9000"} if value and random.random() < 0.3 else {}
        method = "PUT" if value else "DELETE"
        path = f"/v1/things/{key}"
        node = random.choice(NODES)
        wait_until(lambda: self.nodes.ask(method, path, value, node, **lifetime).status < 300)
        wait_until(lambda: all(self.read(key, node) == value for node in NODES))

    def read(self, key: str, node: int) -> bytes | None:
        """Return a value, b"" for 404, or None for 503."""
        answer = self.nodes.get(key, node)
        self.statuses[answer.status] += 1
        return {200: answer.body, 404: b"", 503: None}[answer.status]

    def finds_repaired(self, damaged: int) -> bool:
        """Check all keys at all nodes. Only the damaged node may refuse a read."""
        refused = self.statuses[503]
        for node in NODES:
            for key, value in self.values.items():
                found = self.read(key, node)
                assert found == value or (found is None and node == damaged), (key, node)
        return (
            self.statuses[503] == refused
            and not self.nodes.damage(damaged)
            and self.nodes.status(damaged).get("repair") == "none"
        )


@pytest.mark.exhaustive
def test_random_flips_give_no_wrong_value_and_harm_no_other_node(short_tmp_path: Path) -> None:
    random = Random(FLIPS)
    with running_nodes(short_tmp_path, len(NODES)) as nodes:
        encrypt_node(nodes.directory / "n2", master_key(nodes.directory))
        client = CheckingClient(nodes, random)
        for key in 2 * KEYS:
            client.change(key)
        for number in range(FLIPS):
            node = NODES[number % len(NODES)]
            print(f"n{node}:", flip_random_bit(nodes.data_file(node).parent, random, TABLES))  # noqa: T201  shown at a failure
            wait_until(partial(client.finds_repaired, node))
            assert not any(map(nodes.damage, NODES))
            client.change(random.choice(KEYS))
        print(f"{FLIPS} flips; reads by status: {dict(client.statuses)}")  # noqa: T201  shown at a failure
        assert not any("diverged" in nodes.log(node) for node in NODES)
