"""Runs the shell commands of `--check` and `--reload`.

Keeps true: a command that takes too long, or whose caller fails, is killed with all its children.
A command that ends may leave a daemon running. As PID 1, this process reaps such orphans.
In and out: a command in; how it has failed out, with the end of its output.
"""

import os
import shlex
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvp2p.tools.failures import usage

OUTPUT_BYTES_MAX: Final = 1_000  # a report carries them; guess
_KILLED_S_MAX: Final = 5.0  # guess
_POLL_S: Final = 0.05


def require_unix(command: str) -> None:
    """Raise Failure on Windows."""
    if os.name != "posix":
        usage(f"`{command}` needs the links and signals of Unix, so it does not run on Windows")


def run_on_folder(command: str | None, folder: Path, timeout_s: float) -> str:
    """Run a command, if there is one, with the folder in place of {}. Return as `run_hook` does."""
    if command is None:
        return ""
    return run_hook(command.replace("{}", shlex.quote(str(folder))), timeout_s)


def run_hook(
    command: str,
    timeout_s: float,
    variables: Mapping[str, str] | None = None,
    meanwhile: Callable[[], object] = lambda: None,
) -> str:
    """Run a command. Return how it has failed, such as "exited with 1: no such file", or "".

    `meanwhile` is called again and again while it runs.
    """
    try:
        # A file, because a daemon would keep a pipe open.
        with tempfile.TemporaryFile() as output:
            process = subprocess.Popen(  # noqa: S602  the user's own command
                command,
                shell=True,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env={**os.environ, **(variables or {})},
                start_new_session=True,
            )
            problem = _wait_for(process, timeout_s, meanwhile)
            output.seek(max(0, output.seek(0, os.SEEK_END) - OUTPUT_BYTES_MAX))
            text = " ".join(output.read(OUTPUT_BYTES_MAX).decode(errors="replace").split())
    except OSError as error:
        return f"could not start ({error.strerror})"
    return f"{problem}: {text}" if problem and text else problem


def _wait_for(
    process: subprocess.Popen[bytes], timeout_s: float, meanwhile: Callable[[], object]
) -> str:
    deadline = time.monotonic() + timeout_s
    try:
        while time.monotonic() < deadline:
            with suppress(subprocess.TimeoutExpired):
                return describe_exit(process.wait(_POLL_S))
            reap_orphans(process)  # the command may wait for the end of a daemon
            meanwhile()
        return f"did not end within {timeout_s:g} s"
    finally:
        if process.returncode is None:
            signal_group(process, signal.SIGKILL)
            # Ctrl-C within `wait` can leave its lock held. Without a limit, this would then hang.
            with suppress(subprocess.TimeoutExpired):
                process.wait(_KILLED_S_MAX)


def reap_orphans(own: subprocess.Popen[bytes] | None = None) -> None:
    """As PID 1, remove the processes that have ended. Until then, they seem to be running.

    `own` is the only child whose status is still needed. If it has ended, it gets its `returncode`.
    """
    if os.getpid() != 1:
        return
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if own is not None and own.pid == ended[0]:
                own.returncode = os.waitstatus_to_exitcode(ended[1])


def signal_group(process: subprocess.Popen[bytes], number: int) -> None:
    """Send a signal to a process that has its own session, and to its children."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, number)


def describe_exit(status: int) -> str:
    """Return how a process has failed, or "" for the status 0."""
    if status < 0:
        return f"was ended by signal {-status}"
    return f"exited with {status}" if status else ""
