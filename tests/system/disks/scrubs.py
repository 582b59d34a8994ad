"""Scrubs the store of a running node, while a client writes."""

import json
import threading
from typing import Any

from scripts.programs.cluster.node import Node
from tests.system.disks.nodes import put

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
