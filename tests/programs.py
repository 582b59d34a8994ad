"""Tests run other programs: to their end, or for the time of a `with` block.

`options` are those of `subprocess.Popen`.
"""

import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tests.waiting import WAIT_S, wait_until

Command = Sequence[str | Path]
KVP2P: Final = (sys.executable, "-m", "kvp2p")
SUPERVISOR: Final = (sys.executable, "-m", "kvp2p.server.supervisor")
_SECONDS_MAX: Final = 180  # the slowest program is a recipe that starts wrangler several times


def run_program(command: Command, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a program without input, and capture what it prints."""
    options = {"stdin": subprocess.DEVNULL, "timeout": _SECONDS_MAX, **options}
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


def output_of(command: Command, **options: Any) -> str:
    """Run a program that must succeed, and return its stdout."""
    done = run_program(command, **options)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@contextmanager
def running_program(
    command: Command,
    *,
    is_ready: Callable[[], object] | None = None,
    ending: signal.Signals = signal.SIGKILL,
    **options: Any,
) -> Iterator[subprocess.Popen[Any]]:
    """Start a program, and wait until it `is_ready`. After the block, send it `ending`."""
    with subprocess.Popen(command, **options) as process:
        try:
            if is_ready is not None:
                wait_until(lambda: process.poll() is not None or is_ready())
                assert process.poll() is None, f"{command} has ended with {process.returncode}"
            yield process
        finally:
            process.send_signal(ending)
            try:
                process.wait(WAIT_S)
            finally:
                process.kill()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
