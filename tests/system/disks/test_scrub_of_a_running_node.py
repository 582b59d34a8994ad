"""`kvp2p scrub` checks the store of a running node without false alarms, and finds damage."""

import json
import threading
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from tests.shared_cluster import SharedCluster
from tests.system.disks.nodes import cluster_with_things, get, overwrite, put
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

KEYS = 60


def scrub(node: Node, *options: str) -> tuple[int, dict[str, Any]]:
    done = node.command("scrub", "--dir", node.directory, "--json", *options)
    return done.returncode, json.loads(done.stdout)


class Writer(threading.Thread):
    """Writes and deletes keys until it is stopped; `shown` maps each key to its value or None."""

    def __init__(self, node: Node) -> None:
        super().__init__()
        self._node = node
        self._stop_it = threading.Event()
        self.shown: dict[str, bytes | None] = {}
        self.wrong: list[object] = []

    def run(self) -> None:
        number = 0
        while not self._stop_it.is_set() and not self.wrong:
            key = f"key-{number % KEYS}" + "/long" * (90 if number % 3 else 0)
            value = None if number % 7 == 0 else b"%d " % number * 1_000
            answer = (
                self._node.ask("DELETE", f"/v1/things/{key}")
                if value is None
                else put(self._node, key, value)
            )
            if answer.status != (204 if value is None else 200):
                self.wrong.append((key, answer))
            self.shown[key] = value
            number += 1

    def stop(self) -> None:
        self._stop_it.set()
        self.join()


@pytest.fixture(scope="module")
def shared() -> Iterator[SharedCluster[Cluster]]:
    """Run one node."""
    with closing(SharedCluster(lambda: cluster_with_things(1))) as shared:
        yield shared


@pytest.mark.long
def test_scrub_reports_no_damage_while_the_node_is_written_to(
    shared: SharedCluster[Cluster],
) -> None:
    node = shared.get().node("n1")
    writer = Writer(node)
    writer.start()
    try:
        wait_until(lambda: len(writer.shown) == KEYS)
        slow, fast = (scrub(node, "--mib-per-second", str(rate)) for rate in (1, 0))
        at_once = scrub(node, "--consistent")
    finally:
        writer.stop()
    assert writer.wrong == []
    for status, document in (slow, fast, at_once):
        assert (status, document["damage"]) == (0, [])
        assert document["rows"] > KEYS / 2
    assert slow[1]["not_compared"], "no row was written during the scrub"
    assert at_once[1]["not_compared"] == []
    for key, value in writer.shown.items():
        answer = get(node, key)
        assert (answer.status, answer.body if value is not None else b"") == (
            404 if value is None else 200,
            value or b"",
        )


@pytest.mark.long
def test_scrub_finds_damage_in_the_file_of_a_running_node(shared: SharedCluster[Cluster]) -> None:
    node = shared.use_up().node("n1")
    value = b"a value whose bytes occur nowhere else in the file"
    assert put(node, "sound", b"good").status == 200
    assert put(node, "spoilt", value).status == 200
    overwrite(node, value, b"A")
    for options in ((), ("--consistent",)):
        status, document = scrub(node, *options)
        assert (status, [damage["key"] for damage in document["damage"]]) == (1, ["spoilt"])
        assert "no other member to repair from" in document["repair"]["message"]
    assert get(node, "sound").body == b"good"
