"""Runs nodes whose disks can be full or fail, and sends them requests."""

import json
import os
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

from kvp2p.store.checks.consistency import Damage
from scripts.programs.cluster.disk_fault import limit_disk, unlimit_disk
from scripts.programs.cluster.signals import stop_cluster, stop_node
from scripts.programs.cluster.start_nodes import restart_node, start_cluster
from scripts.programs.cluster.state_file import read_state
from tests.store.whole_check import check_store

ROOT = Path(__file__).resolve().parents[3]
RESERVE_BYTES = 32 * 1024 * 1024  # disk space that puts cannot use


class Answer(NamedTuple):
    """The response of a node."""

    status: int
    body: bytes

    @property
    def document(self) -> Any:
        return json.loads(self.body)

    @property
    def code(self) -> str:
        """The error code, or "" without an error."""
        return str(self.document["error"]["code"]) if self.status >= 400 else ""


def request(method: str, url: str, token: str, body: bytes | None = None, **headers: str) -> Answer:
    """Send one request to a node. Underscores in the names of `headers` are sent as hyphens."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    asked = urllib.request.Request(  # noqa: S310  loopback
        url, body, {"Authorization": f"Bearer {token}", **named}, method=method
    )
    try:
        with urllib.request.urlopen(asked, timeout=20) as answer:  # noqa: S310  loopback
            return Answer(answer.status, answer.read())
    except urllib.error.HTTPError as error:
        with error:
            return Answer(error.code, error.read())


class Nodes:
    """A cluster. Its nodes are numbered from 1, and node 1 leads."""

    def __init__(self, directory: Path) -> None:
        state = read_state(directory)
        self.directory = directory
        self.token = state.admin_token
        self.urls = [node.data_url for node in state.nodes]

    def stop(self, node: int) -> None:
        stop_node(read_state(self.directory).node(f"n{node}"))

    def restart(self, node: int) -> None:
        restart_node(self.directory, f"n{node}")

    def data_file(self, node: int = 1) -> Path:
        return self.directory / f"n{node}" / "store" / "data.mdb"

    def damage(self, node: int = 1) -> list[Damage]:
        """Return the damage in the store of a node, which may be running."""
        return check_store(self.data_file(node).parent)

    def log(self, node: int = 1) -> str:
        return (self.directory / f"n{node}" / "log").read_text()

    def pids(self, node: int = 1) -> dict[str, Any]:
        pids: dict[str, Any] = json.loads((self.directory / f"n{node}" / "pids.json").read_text())
        return pids

    def ask(
        self, method: str, path: str, body: bytes | None = None, node: int = 1, **headers: str
    ) -> Answer:
        return request(method, self.urls[node - 1] + path, self.token, body, **headers)

    def put(self, key: str, value: bytes, node: int = 1, **headers: str) -> Answer:
        return self.ask("PUT", f"/v1/things/{key}", value, node, **headers)

    def get(self, key: str, node: int = 1) -> Answer:
        return self.ask("GET", f"/v1/things/{key}", None, node)

    def status(self, node: int = 1) -> dict[str, Any]:
        document: dict[str, Any] = request(
            "GET", self.urls[node - 1] + "/admin/v1/status", self.token
        ).document
        return document

    def leave_room(self, node: int, more_bytes: int) -> None:
        """Let the data file of a node grow by at most `more_bytes`."""
        limit_disk(read_state(self.directory).node(f"n{node}"), more_bytes)

    def lift_limit(self, node: int) -> None:
        unlimit_disk(read_state(self.directory).node(f"n{node}"))


@contextmanager
def running_nodes(
    directory: Path, count: int, environment: Mapping[str, str] | None = None
) -> Iterator[Nodes]:
    """Run a cluster with a namespace `things`. `environment` has more variables for its
    processes.
    """
    place = directory / "c"
    with mock.patch.dict(os.environ, environment or {}):
        try:
            start_cluster(place, count, gateways=1)
            nodes = Nodes(place)
            assert nodes.ask("PUT", "/v1/things").status == 201
            yield nodes
        finally:
            if place.exists():
                stop_cluster(place)
