"""Starts and ends the watchdog of a local cluster (`watchdog.py`), and sends it requests."""

import json
import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvp2p.testing.node_processes import STOP_SECONDS, spawn
from kvp2p.testing.node_requests import connect_unix
from kvp2p.testing.state_file import KnownProcess, LocalClusterError, changing

SOCKET_FILE: Final = "watchdog.sock"
LOG_FILE: Final = "watchdog.log"
_START_SECONDS: Final = 30.0  # for its imports, on a busy machine
_POLL_SECONDS: Final = 0.01


def ensure_watchdog(directory: Path) -> KnownProcess:
    """Start the watchdog unless it runs. Do not wait for it."""
    with changing(directory) as state:
        if not state.watchdog.is_alive():
            command = [sys.executable, "-P", "-m", "kvp2p.testing.watchdog"]
            state.watchdog = spawn(command, directory / LOG_FILE, {})
    return state.watchdog


def end_watchdog(watchdog: KnownProcess) -> None:
    """Kill the watchdog, unless it is this process. It stores nothing."""
    deadline = time.monotonic() + STOP_SECONDS
    while watchdog.pid != os.getpid() and watchdog.is_alive() and time.monotonic() < deadline:
        with suppress(ProcessLookupError):
            os.kill(watchdog.pid, signal.SIGKILL)
        time.sleep(_POLL_SECONDS)


def update_proxy(directory: Path, reset: Sequence[tuple[str, str]] = ()) -> list[dict[str, Any]]:
    """Let the fault proxy apply the state file, and reset the connections of some links.

    Return the links that have faults. Raises LocalClusterError.
    """
    watchdog, deadline = ensure_watchdog(directory), time.monotonic() + _START_SECONDS
    while True:
        try:
            with connect_unix(directory / SOCKET_FILE) as connection:
                connection.sendall(json.dumps(reset).encode())
                connection.shutdown(socket.SHUT_WR)
                answer = json.loads(b"".join(iter(lambda: connection.recv(65_536), b"")))
            if "error" in answer:
                raise LocalClusterError(f"the fault proxy has failed: {answer['error']}")
            return list(answer["faults"])
        except (OSError, ValueError) as error:
            if not watchdog.is_alive() or time.monotonic() > deadline:
                raise LocalClusterError(
                    f"the fault proxy does not answer ({error}); see {directory / LOG_FILE}"
                ) from error
        time.sleep(_POLL_SECONDS)
