"""Stops, kills, pauses and continues nodes.

Keeps true: each function signals the supervisor before the other processes of the node, because it
would restart them. The function returns when the signal has had its effect. Calling it again does
no harm.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from kvp2p.server.supervisor.process_group import (
    POLL_SECONDS,
    Process,
    read_process,
    signal_group,
    wait_for_group,
)
from scripts.programs.cluster.state_file import CannotError, Node, read_state

STOP_SECONDS = 8.0  # longer than a supervisor needs: after 5 s it kills its children
EFFECTS = {
    "KILL": "killed",
    "TERM": "stopped",
    "STOP": "is paused until it gets CONT",
    "CONT": "runs",
}
SIGNALS = {name: signal.Signals[f"SIG{name}"] for name in EFFECTS}


def stop_cluster(directory: Path) -> list[str]:
    """Stop all nodes and the fault proxy, and return the names of the nodes that ran."""
    from concurrent.futures import ThreadPoolExecutor

    from scripts.programs.cluster.proxy_process import end_proxy

    state = read_state(directory)
    running = [node.name for node in state.all_nodes if node.is_alive()]
    with ThreadPoolExecutor(max_workers=max(1, len(state.all_nodes))) as pool:
        list(pool.map(stop_node, state.all_nodes))
    end_proxy(state)
    return running


def stop_node(node: Node) -> None:
    """Ask a node to end with SIGTERM. Kill the processes that still run after `STOP_SECONDS`."""
    if node.pid is None:
        return
    if node.is_alive():
        os.kill(node.pid, signal.SIGTERM)
        signal_group(node.pid, node.directory, signal.SIGCONT)
        wait_for_group(node.pid, node.directory, lambda members: not members, STOP_SECONDS)
    signal_node(node, signal.SIGKILL)


def signal_node(node: Node, number: signal.Signals) -> None:
    """Send a signal to all processes of a node, and wait until it has had its effect."""
    if node.pid is None:
        return
    deadline = time.monotonic() + STOP_SECONDS
    members = signalled = signal_group(node.pid, node.directory, number)
    while members:
        if number is signal.SIGSTOP:
            left = wait_for_group(
                node.pid,
                node.directory,
                lambda now: all(process.is_stopped for process in now),
                0.5,
            )
            members = [process for process in left if not process.is_stopped]
        elif number is signal.SIGCONT:
            left = wait_for_group(
                node.pid,
                node.directory,
                lambda now: not any(process.is_stopped for process in now),
                0.5,
            )
            members = [process for process in left if process.is_stopped]
        else:
            members = wait_for_group(node.pid, node.directory, lambda now: not now, 0.5)
        if members and time.monotonic() > deadline:
            processes = ", ".join(f"{process.process_id} ({process.state})" for process in members)
            raise CannotError(
                f"{number.name} had no effect on process {processes} of {node.name} "
                f"within {STOP_SECONDS:.0f} s"
            )
        # Signal again, because the supervisor may have started a child after the first signal.
        # SIGTERM is not repeated: a second one would end a process before it has cleaned up.
        if members and number is not signal.SIGTERM:
            signal_group(node.pid, node.directory, number)
    if number is signal.SIGKILL:
        while time.monotonic() < deadline and any(map(_may_have_sockets, signalled)):
            time.sleep(POLL_SECONDS)


def _may_have_sockets(process: Process) -> bool:
    """Return whether a killed process has a thread that has not ended.

    Linux closes its sockets last: after it has left its directory, and after its first thread has
    become a zombie. Until then, a client can still send a write, whose outcome is unknown.
    """
    try:
        threads = list(Path(f"/proc/{process.process_id}/task").iterdir())
    except OSError:
        return False
    return any(read_process(int(thread.name)) for thread in threads)
