"""Makes a part of a real node silent during a `with` block. Tests and `scripts/chaos` use it.

The faults of the disk and of the log need nodes that were started within `disk_faults`.
"""

import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

from kvp2p.server.supervisor.process_group import read_process
from scripts.programs.cluster.node import Node
from tests.store.disk_shim import shim_environment

_FAULTS = Path("disk-faults")  # relative, so each node reads the file in its own directory
_FOR_EVER_MS = 600_000
_PAUSED_READER = """
import os, signal, sys
from kvp2p.store.reads.replica import Replica
with Replica(sys.argv[1]) as replica, replica.view():
    os.kill(os.getpid(), signal.SIGSTOP)
"""
_BUSY_LOOP = """
import sys, time
end = time.monotonic() + float(sys.argv[1])
while time.monotonic() < end:
    pass
"""


def disk_faults(shim: Path) -> AbstractContextManager[object]:
    """Load the compiled `disk_shim.c` into the nodes that start during the block."""
    return patch.dict(os.environ, shim_environment(shim, "/store/data.mdb", faults=_FAULTS))


def is_alive(process_id: int) -> bool:
    return read_process(process_id) is not None


@contextmanager
def _delayed(node: Node, call: str, delay_ms: int) -> Iterator[None]:
    (node.directory / _FAULTS).write_text(f"{call} {delay_ms}\n")
    try:
        yield
    finally:
        (node.directory / _FAULTS).unlink()


def hung_disk(node: Node) -> AbstractContextManager[None]:
    """Let no sync of the store end."""
    return _delayed(node, "sync_ms", _FOR_EVER_MS)


def slow_disk(node: Node) -> AbstractContextManager[None]:
    """Let each sync of the store take a second."""
    return _delayed(node, "sync_ms", 1_000)


@contextmanager
def blocked_log(node: Node) -> Iterator[None]:
    """Let no write to stderr end, and make all processes log a line."""
    with _delayed(node, "stderr_ms", _FOR_EVER_MS):
        os.killpg(node.record.supervisor.pid, signal.SIGUSR1)
        yield


@contextmanager
def blocked_audit_file(node: Node) -> Iterator[None]:
    """Hold the lock of the audit log, and cause a line."""
    with (node.directory / "audit.log").open("ab") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with suppress(OSError):
            node.with_token("invalid").ask("GET", "/admin/v1/status")
        yield


@contextmanager
def _program(*arguments: object) -> Iterator[int]:
    with subprocess.Popen([sys.executable, "-P", "-c", *map(str, arguments)]) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def paused_reader(node: Node) -> AbstractContextManager[int]:
    """Run a program that stops within a read of the store. Yield its process id."""
    return _program(_PAUSED_READER, node.directory)


@contextmanager
def busy_cores(seconds_max: float) -> Iterator[None]:
    """Run a busy loop on each core. The loops also end by themselves."""
    with ExitStack() as stack:
        for core in os.sched_getaffinity(0):
            os.sched_setaffinity(stack.enter_context(_program(_BUSY_LOOP, seconds_max)), {core})
        yield


@contextmanager
def logging_into_full_pipe(
    node: Node, *arguments: object
) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Run `kvp2p` with a stderr that is not read. Yield it, and the reading end of that pipe."""
    reader, writer = os.pipe()
    os.write(writer, b"\n" * fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4_096))
    command = [sys.executable, "-P", "-m", "kvp2p", *map(str, arguments)]
    with subprocess.Popen(command, stderr=writer, env=os.environ | node.environment) as process:
        os.close(writer)
        try:
            yield process, reader
        finally:
            process.kill()
            os.close(reader)
