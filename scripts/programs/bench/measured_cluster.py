"""Clusters that are measured, and requests to their nodes.

Keeps true: a cluster and its data are removed when the block of `cluster` ends, also after Ctrl-C.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from kvp2p.runtime.config import SOCKET_FILE
from kvp2p.runtime.ipc.node_client import NodeClient
from scripts.programs.cluster.node_status import FIRST_STATUS_SECONDS, ask_status, read_pids
from scripts.programs.cluster.signals import stop_cluster
from scripts.programs.cluster.start_nodes import start_cluster
from scripts.programs.cluster.state_file import STATE_FILE, CannotError, read_state

CONNECT_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Node:
    """A running node with its process ids."""

    name: str
    node_id: str
    data_url: str
    directory: Path
    is_leader: bool
    node_process: int
    api_process: int
    gateway_processes: tuple[int, ...]

    @property
    def processes(self) -> tuple[int, ...]:
        """All processes but the supervisor, which does no work for clients."""
        return (self.node_process, self.api_process, *self.gateway_processes)


@dataclass(frozen=True, slots=True)
class Cluster:
    """A running cluster. The fields are read once, when all its nodes are ready."""

    directory: Path
    token: str
    nodes: tuple[Node, ...]

    @property
    def leader(self) -> Node:
        return next(node for node in self.nodes if node.is_leader)

    @property
    def followers(self) -> list[Node]:
        return [node for node in self.nodes if not node.is_leader]


@contextmanager
def cluster(
    nodes: int,
    *,
    gateways: int = 1,
    has_faults: bool = False,
    settings: Mapping[str, object] | None = None,
) -> Iterator[Cluster]:
    """Start a new cluster, and run it until the block ends."""
    # A short path, because the path of a unix socket may have only 107 bytes (unix(7)).
    parent = Path(tempfile.mkdtemp(prefix="kvp2p-bench-"))
    directory = parent / "c"
    try:
        start_cluster(directory, nodes, gateways=gateways, has_faults=has_faults, settings=settings)
        yield _describe(directory)
    finally:
        if (directory / STATE_FILE).exists():
            stop_cluster(directory)
        shutil.rmtree(parent, ignore_errors=True)


def _describe(directory: Path) -> Cluster:
    state = read_state(directory)
    nodes = []
    for node in state.nodes:
        status = ask_status(state, node, FIRST_STATUS_SECONDS)
        pids = read_pids(node)
        if status is None or pids is None:
            raise CannotError(f"{node.name} does not report its status")
        nodes.append(
            Node(
                name=node.name,
                node_id=status["node_id"],
                data_url=node.data_url,
                directory=node.directory,
                is_leader=status["leader"],
                node_process=pids["node"],
                api_process=pids["api"],
                gateway_processes=tuple(pids["gateways"]),
            )
        )
    return Cluster(directory, state.admin_token, tuple(nodes))


@asynccontextmanager
async def node_client(node: Node) -> AsyncIterator[NodeClient]:
    """Connect to the unix socket of a node process."""
    async with trio.open_nursery() as nursery:
        client = NodeClient(str(node.directory / SOCKET_FILE), "bench")
        await nursery.start(client.run)
        with trio.fail_after(CONNECT_SECONDS):
            await client.wait_connected()
        yield client
        nursery.cancel_scope.cancel()


async def query(client: NodeClient, what: str) -> dict[str, Any]:
    """Return one of the documents that a node process offers."""
    document: dict[str, Any] = json.loads(await client.query(what))
    return document
