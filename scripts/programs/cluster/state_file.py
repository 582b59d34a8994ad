"""The state file of a cluster, `cluster.json`: ports, ids, the admin token and process ids.

Keeps true: only the owner of the file can read it. Only one program at a time changes it. Each
change replaces the whole file at once, so no program reads a half-written file.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from kvp2p.server.supervisor.process_group import read_process

HOST = "127.0.0.1"
STATE_FILE, STATE_LOCK_FILE = "cluster.json", "cluster.lock"


class CannotError(Exception):
    """The command failed; the text says why."""


class UsageError(Exception):
    """The command line names something that does not exist or is not allowed."""


def is_alive(pid: int | None, started: int | None) -> bool:
    """Return whether the process with this id and this start time still runs."""
    process = read_process(pid) if pid else None
    return process is not None and process.started == started


class Node(NamedTuple):
    """A node in the state file.

    `pid` and `started` (the start time) identify the supervisor of the node: another process may
    later get the same process id, but not the same start time.

    If `is_https`, the node answers no plain HTTP (`start --set http.plain_http=never`).

    Only nodes of a cluster that was created with `start --faults` have `proxy_port`, `address` and
    `clock_offset_ms`. Other nodes dial `proxy_port`, a port of the fault proxy, instead of
    `mesh_port`. `address` is the IP address that this node dials from. Its clock is wrong by
    `clock_offset_ms`.

    `checkout` is the folder of the code that the node runs, or None for this checkout.
    """

    name: str
    data_dir: str
    data_port: int
    mesh_port: int
    pid: int | None = None
    started: int | None = None
    proxy_port: int | None = None
    address: str | None = None
    clock_offset_ms: int | None = None
    is_https: bool = False
    checkout: str | None = None

    @property
    def number(self) -> int:
        return int(self.name[1:])

    @property
    def is_edge(self) -> bool:
        return self.name.startswith("e")

    @property
    def directory(self) -> Path:
        return Path(self.data_dir)

    @property
    def log(self) -> Path:
        return self.directory / "log"

    @property
    def data_url(self) -> str:
        return f"{'https' if self.is_https else 'http'}://{HOST}:{self.data_port}"

    @property
    def ca_file(self) -> str:
        """The certificates to trust for HTTPS."""
        return str(self.directory / "ca.pem")

    @property
    def mesh_url(self) -> str:
        return f"wss://{HOST}:{self.proxy_port or self.mesh_port}"

    @property
    def ports(self) -> list[int]:
        return [
            port for port in (self.data_port, self.mesh_port, self.proxy_port) if port is not None
        ]

    def is_alive(self) -> bool:
        """Return whether the supervisor exists. It may be paused by SIGSTOP."""
        return is_alive(self.pid, self.started)

    def is_stopped(self) -> bool:
        """Return whether the supervisor is paused by SIGSTOP."""
        process = read_process(self.pid) if self.pid else None
        return process is not None and process.is_stopped


class State(NamedTuple):
    """The content of the state file.

    `proxy_pid` and `proxy_started` (the start time) identify the process of the fault proxy, if the
    cluster has one. `settings` holds the settings of `start --set`, which nodes that are added
    later get too. `removed_max` is the greatest number of a removed node: a new node gets a greater
    one, because the fault proxy still knows the removed node.

    `nodes` are the members n1, n2, …, and `edges` the edges e1, e2, …. `edges_max` is the greatest
    number that an edge has had.
    """

    cluster_id: str
    account_id: str
    admin_token: str
    gateways: int
    nodes: list[Node]
    has_faults: bool = False
    proxy_pid: int | None = None
    proxy_started: int | None = None
    settings: dict[str, object] | None = None
    removed_max: int = 0
    edges: tuple[Node, ...] = ()
    edges_max: int = 0

    @property
    def all_nodes(self) -> list[Node]:
        """The members and the edges."""
        return [*self.nodes, *self.edges]

    def node(self, name: str) -> Node:
        """Return the member or edge with this name. Raises UsageError."""
        for node in self.all_nodes:
            if node.name == name:
                return node
        raise UsageError(
            f"no node {name!r}; there are {', '.join(node.name for node in self.all_nodes)}"
        )

    def has_proxy(self) -> bool:
        """Return whether the fault proxy runs."""
        return is_alive(self.proxy_pid, self.proxy_started)

    def without(self, node: Node) -> State:
        """Return the state after the removal of a node."""
        if node.is_edge:
            return self._replace(edges=tuple(edge for edge in self.edges if edge != node))
        nodes = [member for member in self.nodes if member != node]
        return self._replace(nodes=nodes, removed_max=max(self.removed_max, node.number))

    def updated(self, node: Node) -> State:
        """Return the state with a node in the place of the node that has the same name."""
        return self._replace(
            nodes=[node if member.name == node.name else member for member in self.nodes],
            edges=tuple(node if edge.name == node.name else edge for edge in self.edges),
        )


def read_state(directory: Path) -> State:
    """Read the state file of a cluster. Raises CannotError if the file does not exist."""
    try:
        document = json.loads((directory / STATE_FILE).read_text(encoding="utf-8"))
    except FileNotFoundError as error:
        raise CannotError(
            f"{directory} has no cluster; `start --dir {directory}` makes one"
        ) from error
    document["nodes"] = [Node(**node) for node in document["nodes"]]
    document["edges"] = tuple(Node(**edge) for edge in document["edges"])
    return State(**document)


def write_state(directory: Path, state: State) -> None:
    """Replace the state file."""
    new = directory / f"{STATE_FILE}.new"
    descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        nodes, edges = ([node._asdict() for node in kind] for kind in (state.nodes, state.edges))
        json.dump({**state._asdict(), "nodes": nodes, "edges": edges}, file, indent=1)
    new.replace(directory / STATE_FILE)


@contextlib.contextmanager
def changing(directory: Path) -> Iterator[None]:
    """Hold the lock of the state file during the `with` block. Without the lock, two programs that
    run at the same time could undo each other's changes.
    """
    with (directory / STATE_LOCK_FILE).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
