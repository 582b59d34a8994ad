"""Starts nodes, and waits until they are ready.

Keeps true: a node keeps running when the program that started it ends. An error names the node that
did not start, and shows the end of its log.
"""

from __future__ import annotations

import atexit
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from kvp2p.server.supervisor.process_group import read_process
from scripts.programs.cluster.data_directories import add_member, join, join_edge, make_cluster
from scripts.programs.cluster.node_status import find_leader, is_ready
from scripts.programs.cluster.proxy_process import end_proxy, ensure_proxy, require_faults
from scripts.programs.cluster.signals import signal_node, stop_node
from scripts.programs.cluster.state_file import (
    STATE_FILE,
    CannotError,
    Node,
    State,
    UsageError,
    changing,
    read_state,
    write_state,
)
from scripts.programs.other_commits import python_of

POLL_SECONDS = 0.025
READY_SECONDS = 30.0
LOG_LINES = 20
LOG_TAIL_BYTES = 16_384

# Keeps the `Popen` objects of nodes, which run on when this program ends. Python warns when such an
# object is deleted while its process runs.
_started: list[subprocess.Popen[bytes]] = []
atexit.register(lambda: [process.poll() for process in _started])  # no warning for ended ones


class Launch(NamedTuple):
    """A node that this program has just started. `log_from` is the length that the node's log had
    before: the output of this start begins there.
    """

    node: Node
    process: subprocess.Popen[bytes]
    log_from: int


def start_cluster(
    directory: Path,
    nodes: int | None = None,
    *,
    gateways: int = 2,
    base_port: int | None = None,
    has_faults: bool = False,
    settings: Mapping[str, object] | None = None,
    checkout: str | None = None,
) -> State:
    """Start a new cluster, or the nodes of an existing one that do not run.

    Return when every node is ready and one leads. A new cluster of three nodes or more then also
    has enough voters to go on without its leader. After an error, kill the nodes that were
    started.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CannotError(f"{directory} cannot be made: {error.strerror}") from error
    with changing(directory):
        is_new = not (directory / STATE_FILE).exists()
        if not is_new:
            if settings:
                raise UsageError(
                    f"--set is only for a new cluster, and {directory} already has one. To change "
                    "a setting of a node, edit its kvp2p.toml, then `restart` the node"
                )
            if checkout is not None:
                raise UsageError(
                    f"--commit is only for a new cluster, and {directory} already has one. Use "
                    "`restart --commit` for each node"
                )
            state = require_faults(directory) if has_faults else read_state(directory)
            if nodes not in {None, len(state.nodes)}:
                print(
                    f"cluster: {directory} has a cluster of {len(state.nodes)} nodes; "
                    "--nodes is ignored",
                    file=sys.stderr,
                )
        else:
            state = make_cluster(
                directory,
                nodes or 3,
                gateways,
                base_port,
                has_faults=has_faults,
                settings=settings,
                checkout=checkout,
            )
            write_state(directory, state)
    for node in state.all_nodes[: 1 if is_new else None]:
        require_data(node)  # check all nodes before any of them starts
    is_new_proxy = ensure_proxy(directory)
    launches: dict[str, Launch] = {}
    try:
        if is_new:
            launches[state.nodes[0].name] = first = launch(directory, state.nodes[0].name)
            _join_others(first, state)
            state = read_state(directory)
        for node in state.all_nodes:
            if not node.is_alive():
                # Kill what is left of the node: if its supervisor has just died, the children may
                # still run.
                signal_node(node, signal.SIGKILL)
                launches[node.name] = launch(directory, node.name)
        state = read_state(directory)
        wait_until_ready(state.all_nodes, launches)
        wait_for_leader(state, spare_voters=int(is_new and len(state.nodes) >= 3))
    except (CannotError, KeyboardInterrupt):
        for launched in launches.values():
            signal_node(launched.node, signal.SIGKILL)
        if is_new_proxy:
            end_proxy(read_state(directory))
        if not all(node.directory.is_dir() for node in state.nodes):
            (directory / STATE_FILE).unlink()  # incomplete: the next start needs a new directory
        raise
    return state


def _join_others(first: Launch, state: State) -> None:
    """Let all other nodes join a new cluster, whose first node was just started."""
    if len(state.nodes) > 1:
        wait_until_ready([first.node], {first.node.name: first})
        wait_for_leader(state._replace(nodes=[first.node]))
        for node in state.nodes[1:]:
            join(node, first.node, state)


def restart_node(directory: Path, name: str, ready_seconds: float = READY_SECONDS) -> None:
    """Stop a node if it runs, start it, and return when it is ready."""
    stop_node(read_state(directory).node(name))
    ensure_proxy(directory)
    started = launch(directory, name)
    wait_until_ready([started.node], {name: started}, ready_seconds)


def set_checkout(directory: Path, name: str, checkout: str | None) -> None:
    """Set the checkout for the next starts of a node. With None, it uses the working tree."""
    with changing(directory):
        state = read_state(directory)
        write_state(directory, state.updated(state.node(name)._replace(checkout=checkout)))


def add_node(
    directory: Path, ready_seconds: float = READY_SECONDS, *, checkout: str | None = None
) -> Node:
    """Add an empty node to a running cluster, and return it when it is ready."""
    name = add_member(directory, checkout)
    restart_node(directory, name, ready_seconds)
    return read_state(directory).node(name)


def add_edges(
    directory: Path,
    count: int,
    namespaces: Sequence[str],
    *,
    site: str | None = None,
    is_writable: bool = False,
    checkout: str | None = None,
) -> list[Node]:
    """Add edges to a running cluster, and return them when they are ready."""
    names = [
        join_edge(directory, namespaces, site, is_writable=is_writable, checkout=checkout)
        for _ in range(count)
    ]
    ensure_proxy(directory)
    launches = {name: launch(directory, name) for name in names}
    edges = [launched.node for launched in launches.values()]
    wait_until_ready(edges, launches)
    return edges


def require_data(node: Node) -> None:
    """Raise CannotError for a node whose data directory is missing."""
    if not node.directory.is_dir():
        raise CannotError(
            f"{node.name} has no data directory ({node.directory}). Put it back. If it is lost, "
            f"`restart` each other node that does not run, `remove {node.name}`, and `add` an "
            "empty node"
        )


def launch(directory: Path, name: str) -> Launch:
    """Start the supervisor of a node, and store its process id in the state file."""
    node = read_state(directory).node(name)
    require_data(node)
    # A node whose clock was made wrong keeps the wrong clock when it starts again.
    clock = [] if node.clock_offset_ms is None else ["--clock-offset-ms", str(node.clock_offset_ms)]
    python = python_of(node.checkout)
    with node.log.open("ab") as log:
        log_from = log.tell()
        process = subprocess.Popen(
            # -P: do not import modules from the working directory, which holds the node's data.
            [python, "-P", "-m", "kvp2p.server.supervisor", node.data_dir, *clock],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd=node.data_dir,
            start_new_session=True,
            env={key: value for key, value in os.environ.items() if key != "NOTIFY_SOCKET"},
        )
    _started.append(process)
    seen = read_process(process.pid)
    node = node._replace(pid=process.pid, started=seen.started if seen else None)
    with changing(directory):
        write_state(directory, read_state(directory).updated(node))
    return Launch(node, process, log_from)


def wait_until_ready(
    nodes: Sequence[Node], launches: Mapping[str, Launch], seconds: float = READY_SECONDS
) -> None:
    """Wait until all nodes are ready. `launches` holds the nodes that this program has started, by
    name.

    Raises CannotError when a node ends or is not ready in time. The error shows the end of its log.
    """
    deadline = time.monotonic() + seconds
    waiting = list(nodes)
    while True:
        for node in list(waiting):
            started = launches.get(node.name)
            if started is not None and started.process.poll() is not None:
                status = started.process.returncode
                raise CannotError(
                    f"{node.name} ended with status {status}; its log says\n"
                    f"{_log_tail(node, started)}"
                )
            if started is None and not node.is_alive():
                raise CannotError(
                    f"{node.name} has ended; its log says\n{_log_tail(node, started)}"
                )
            if not node.is_stopped() and is_ready(node):
                waiting.remove(node)
        if not waiting:
            return
        if time.monotonic() > deadline:
            raise CannotError(
                "\n".join(
                    f"{node.name} was not ready within {seconds:.0f} s{_hint(node)}; its log says\n"
                    f"{_log_tail(node, launches.get(node.name))}"
                    for node in waiting
                )
            )
        time.sleep(POLL_SECONDS)


def wait_for_leader(state: State, seconds: float = READY_SECONDS, *, spare_voters: int = 0) -> None:
    """Wait until a node leads, and would still have a majority without `spare_voters`."""
    deadline = time.monotonic() + seconds
    while True:
        found = find_leader(state)
        if found is not None and found[1]["takes_writes"]:
            if found[1]["spare_voters"] >= spare_voters:
                return
            reason = f"{found[0].name} leads, but the cluster has too few voters"
        else:
            reason = "no node leads"
        if time.monotonic() > deadline:
            raise CannotError(
                f"{reason} after {seconds:.0f} s; see the logs, {state.nodes[0].log} first"
            )
        time.sleep(POLL_SECONDS)


def _hint(node: Node) -> str:
    return f" (SIGSTOP has paused it: kill {node.name} --signal CONT)" if node.is_stopped() else ""


def _log_tail(node: Node, started: Launch | None) -> str:
    """Return the last lines that a node has logged since this program started it."""
    with node.log.open("rb") as log:
        end_of_log = log.seek(0, os.SEEK_END)
        log.seek(max(started.log_from if started else 0, end_of_log - LOG_TAIL_BYTES))
        lines = log.read().decode("utf-8", "replace").splitlines()
    return "\n".join(f"    {line}" for line in lines[-LOG_LINES:]) or "    (it has written nothing)"
