"""The processes of a local node: starts, signals and stops them, and limits their files.

Keeps true: a node has a session of its own, and keeps no file of the program that started it. A
signal reaches the supervisor first, because it would restart the other processes. A function
returns when its signal has had its effect, and calling it again does no harm.
"""

import atexit
import os
import resource
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvp2p.path_checks import exists, is_dir
from kvp2p.server.supervisor.process_group import (
    POLL_SECONDS,
    Process,
    group_members,
    signal_group,
    thread_states,
    wait_for_group,
)
from kvp2p.testing.state_file import KnownProcess, LocalClusterError, NodeRecord, changing

SUPERVISOR: Final = ("kvp2p.server.supervisor",)
STOP_SECONDS: Final = 8.0  # longer than a supervisor needs: after 5 s it kills its children
_NODE_MAIN: Final = str(Path(__file__).with_name("node_main.py"))
_LOG_TAIL_BYTES: Final = 32_768

# Python warns when a `Popen` is deleted while its process runs, and nodes may outlive this program.
_started: dict[KnownProcess, subprocess.Popen[bytes]] = {}


def spawn(command: Sequence[str], log: Path, variables: Mapping[str, str]) -> KnownProcess:
    """Start a program in the folder of its log."""
    inherited = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    with log.open("ab") as output:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=log.parent,
            start_new_session=True,
            env={**inherited, **variables},
        )
    _started[known := KnownProcess.of(process.pid)] = process
    return known


@atexit.register
def reap() -> None:
    """Remove the zombies among the processes that this program has started."""
    for process in list(_started.values()):
        process.poll()


def exit_status(known: KnownProcess) -> int | None:
    """Return how a process has ended. Return None if it runs, or another program started it."""
    return _started[known].wait() if known in _started and not known.is_alive() else None


def require_data(node: NodeRecord) -> None:
    """Raise LocalClusterError if the data directory of a node is missing."""
    if not is_dir(node.directory):
        raise LocalClusterError(
            f"{node.name} has no data directory ({node.directory}). Put it back, remove the node, "
            "or start a new cluster"
        )


def launch(
    node: NodeRecord,
    python: str,
    program: Sequence[str] = SUPERVISOR,
    variables: Mapping[str, str] | None = None,
) -> None:
    """Start a node unless it runs, with the faults of its clock and its disk. Do not wait for it.

    `program` is a module with its arguments, which the data directory follows.
    """
    require_data(node)
    with changing(node.directory.parent) as state:
        node = state.node(node.name)
        if node.supervisor.is_alive():
            return
        signal_node(node, signal.SIGKILL)  # the children of a dead supervisor may still run
        # -P: do not import modules from the folder of the script.
        command = [python, "-P", _NODE_MAIN, node.data_dir, *program, node.data_dir]
        if node.clock_offset_ms is not None:
            command += ["--clock-offset-ms", str(node.clock_offset_ms)]
        node.log_from = node.log.stat().st_size if exists(node.log) else 0
        node.supervisor = spawn(command, node.log, variables or {})
        if node.file_bytes_max is not None:
            limit_files(node)


def stop_nodes(nodes: Sequence[NodeRecord]) -> None:
    """End nodes with SIGTERM. Kill the processes that still run after STOP_SECONDS."""
    running = [node for node in nodes if node.supervisor.is_alive()]
    for node in running:
        with suppress(ProcessLookupError):
            os.kill(node.supervisor.pid, signal.SIGTERM)
        signal_group(node.supervisor.pid, node.directory, signal.SIGCONT)
    deadline = time.monotonic() + STOP_SECONDS
    while any(node.supervisor.is_alive() for node in running) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
    for node in nodes:
        signal_node(node, signal.SIGKILL)


def signal_node(node: NodeRecord, number: signal.Signals) -> None:
    """Send a signal to all processes of a node, and wait for its effect."""
    group, deadline = node.supervisor.pid, time.monotonic() + STOP_SECONDS
    if not group:
        return

    def unaffected(processes: list[Process]) -> list[Process]:
        if number not in (signal.SIGSTOP, signal.SIGCONT):
            return processes
        must_stop = number is signal.SIGSTOP
        return [process for process in processes if process.is_stopped != must_stop]

    left = signalled = signal_group(group, node.directory, number)
    while left:
        left = wait_for_group(group, node.directory, lambda now: not unaffected(now), 0.5)
        left = unaffected(left)
        if left and time.monotonic() > deadline:
            processes = ", ".join(f"{process.process_id} ({process.state})" for process in left)
            raise LocalClusterError(
                f"{number.name} had no effect on process {processes} of {node.name} "
                f"within {STOP_SECONDS:.0f} s"
            )
        # Signal again, because the supervisor may have started a child after the first signal.
        # SIGTERM is not repeated: a second one would end a process before it has cleaned up.
        if left and number is not signal.SIGTERM:
            signal_group(group, node.directory, number)
    if number is signal.SIGKILL:
        while time.monotonic() < deadline and any(map(_may_have_sockets, signalled)):
            time.sleep(POLL_SECONDS)


def _may_have_sockets(process: Process) -> bool:
    """Return whether a killed process has a thread that has not ended.

    Linux closes its sockets last: after it has left its directory, and after its first thread has
    become a zombie. Until then, a client can still send a write, whose outcome is unknown.
    """
    return bool(thread_states(process.process_id))


def limit_files(node: NodeRecord) -> None:
    """Apply `file_bytes_max` to a node, if it runs. To its store, that looks like a full disk.

    A child inherits the limit of the supervisor, so all its processes get it and lose it.
    """
    if node.supervisor.is_alive():
        children = group_members(node.supervisor.pid, node.directory)
        for pid in (node.supervisor.pid, *(child.process_id for child in children)):
            with suppress(ProcessLookupError):
                _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
                soft = hard if node.file_bytes_max is None else node.file_bytes_max
                resource.prlimit(pid, resource.RLIMIT_FSIZE, (soft, hard))


def log_tail(log: Path, since: int = 0, lines_max: int = 20) -> str:
    """Return the last lines of a log after the position `since`."""
    lines = []
    with suppress(OSError), log.open("rb") as file:
        file.seek(max(since, file.seek(0, os.SEEK_END) - _LOG_TAIL_BYTES))
        lines = file.read().decode("utf-8", "replace").splitlines()
    return "\n".join(lines[-lines_max:])
