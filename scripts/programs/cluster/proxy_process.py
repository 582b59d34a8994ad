"""The process of the fault proxy: starts it, ends it, and sends it requests.

Keeps true: in a cluster that was created with `start --faults`, the proxy starts before the nodes.
A proxy that is started again has no faults.
"""

from __future__ import annotations

import atexit
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from kvp2p.server.supervisor.process_group import read_process
from scripts.programs.cluster import unix_socket
from scripts.programs.cluster.state_file import (
    CannotError,
    State,
    UsageError,
    changing,
    read_state,
    write_state,
)

SOCKET_FILE, LOG_FILE = "faults.sock", "faults.log"
START_SECONDS = 10.0
END_SECONDS = 5.0
POLL_SECONDS = 0.02


def require_faults(directory: Path) -> State:
    """Return the state of a cluster. Raises UsageError if the cluster was created without a fault
    proxy.
    """
    state = read_state(directory)
    if not state.has_faults:
        raise UsageError(
            f"the links of {directory} cannot have faults: they are direct. `start --faults` with "
            "a new directory makes a cluster whose links run through a proxy"
        )
    return state


def ensure_proxy(directory: Path) -> bool:
    """If the cluster has a fault proxy, start it unless it runs, and send it the addresses of all
    nodes. Return whether this call has started it.
    """
    with changing(directory):
        state = read_state(directory)
        if not state.has_faults:
            return False
        is_new = not state.has_proxy()
        if is_new:
            state = _launch_proxy(directory, state)
            write_state(directory, state)
    nodes = [
        {
            "name": node.name,
            "address": node.address,
            "port": node.proxy_port,
            "mesh_port": node.mesh_port,
        }
        for node in state.all_nodes
    ]
    deadline = time.monotonic() + START_SECONDS
    while True:
        try:
            ask_proxy(directory, {"do": "add", "nodes": nodes})
            return is_new
        except CannotError as error:
            if not state.has_proxy() or time.monotonic() > deadline:
                raise CannotError(f"{error}; see also {directory / LOG_FILE}") from error
            time.sleep(POLL_SECONDS)


def _launch_proxy(directory: Path, state: State) -> State:
    with (directory / LOG_FILE).open("ab") as log:
        process = subprocess.Popen(
            # -P: do not import modules from the working directory.
            [sys.executable, "-P", "-m", "scripts.programs.cluster.fault_proxy", SOCKET_FILE],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd=directory,
            start_new_session=True,
        )
    _started.append(process)
    seen = read_process(process.pid)
    return state._replace(proxy_pid=process.pid, proxy_started=seen.started if seen else None)


# Keeps the `Popen` objects, because Python warns when one is deleted while its process runs.
_started: list[subprocess.Popen[bytes]] = []
atexit.register(lambda: [process.poll() for process in _started])  # no warning for ended ones


def end_proxy(state: State) -> None:
    """Kill the proxy. SIGKILL is safe, because the proxy stores no data."""
    if state.proxy_pid is None:
        return
    deadline = time.monotonic() + END_SECONDS
    while state.has_proxy():
        with suppress(ProcessLookupError):
            os.kill(state.proxy_pid, signal.SIGKILL)
        if time.monotonic() > deadline:
            raise CannotError(
                f"SIGKILL had no effect on the fault proxy, process {state.proxy_pid}"
            )
        time.sleep(POLL_SECONDS)


def ask_proxy(directory: Path, document: dict[str, Any]) -> list[dict[str, Any]]:
    """Send a request to the proxy (see `fault_proxy.py`), and return the links that have faults
    afterwards. Raises CannotError.
    """
    try:
        with unix_socket.connect(directory, SOCKET_FILE) as connection:
            connection.sendall(json.dumps(document).encode() + b"\n")
            answer = json.loads(b"".join(iter(lambda: connection.recv(65_536), b"")))
    except (OSError, ValueError) as error:
        raise CannotError(
            f"the fault proxy of {directory} does not answer ({error}); "
            f"`start --dir {directory}` starts it again"
        ) from error
    if "error" in answer:
        raise CannotError(f"the fault proxy refuses: {answer['error']}")
    faults: list[dict[str, Any]] = answer["faults"]
    return faults
