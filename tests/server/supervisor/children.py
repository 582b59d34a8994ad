"""Child processes for the supervisor tests, run as `python children.py DIRECTORY SCENARIO`.

Each scenario is a supervisor with real forked processes. The children record events in
DIRECTORY/events.
"""

import errno
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import trio

from kvp2p.core.errors import StoreError, StoreFormatError
from kvp2p.runtime import log_output
from kvp2p.runtime.child_process import EXIT_UNNEEDED, NODE_DRAIN_SECONDS, ChildProcess
from kvp2p.server.supervisor.supervisor import ChildSpec, Supervisor

EVENTS = Path("events")


def record(line: str) -> None:
    """Append a line to the events file in one write, so that lines do not mix."""
    with EVENTS.open("a", encoding="ascii") as file:
        file.write(f"{line}\n")


def obedient(name: str, drain_seconds: float = 0.0) -> Callable[[ChildProcess], None]:
    """Return the main function of a child that drains on request."""

    async def main(process: ChildProcess) -> None:
        async with process.supervised() as drain:
            record(f"{name} up {os.getpid()}")
            process.announce_ready()
            await drain.requested.wait()
            record(f"{name} draining")
            await trio.sleep(drain_seconds)
        record(f"{name} done")

    return lambda process: trio.run(main, process)


def busy(process: ChildProcess) -> None:
    """Ignore SIGTERM, and keep event loop and interpreter busy."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    record(f"busy up {os.getpid()}")
    process.announce_ready()
    while True:
        time.sleep(0.001)


def failing(_process: ChildProcess) -> None:
    """Fail at once."""
    record(f"failing up {time.monotonic()}")
    raise RuntimeError("a planted failure")


def on_a_failing_disk(_process: ChildProcess) -> None:
    """Fail like a node process that cannot write."""
    full = OSError(errno.ENOSPC, "no room for a socket")
    raise ExceptionGroup("trio raises groups", [StoreError("the disk failed"), full])


def fork_unless_forbidden(fork: Callable[[], int] = os.fork) -> int:
    """Fail as at the limit of processes, which does not hold for root, while a file exists."""
    if Path("no-forks").exists():
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
    return fork()


def unreadable(_process: ChildProcess) -> None:
    """Fail like a node whose store has an unreadable format."""
    record("fatal up")
    try:
        raise StoreFormatError("the store has format 9; this program reads 1")
    except StoreFormatError as error:
        raise ExceptionGroup("trio raises groups", [error]) from error


def on_demand() -> ChildSpec:
    """Return a child that starts for a line in the pipe `requests`, and ends after it."""
    os.mkfifo("requests")
    requests = os.open("requests", os.O_RDWR)

    def run(process: ChildProcess) -> None:
        record(f"api got {os.read(requests, 100).decode()}")
        process.exit_status = EXIT_UNNEEDED

    return ChildSpec("api", "api", run, starts_on=requests)


SCENARIOS: dict[str, list[ChildSpec]] = {
    "obedient": [
        ChildSpec("node", "node", obedient("node")),
        ChildSpec("api", "api", obedient("api", 0.2)),
        ChildSpec("gateway-1", "gateway", obedient("gateway-1", 0.3)),
        ChildSpec("gateway-2", "gateway", obedient("gateway-2")),
    ],
    "busy": [
        ChildSpec("node", "node", obedient("node", NODE_DRAIN_SECONDS)),
        ChildSpec("gateway-1", "gateway", busy),
    ],
    "failing": [
        ChildSpec("node", "node", failing, prepare=lambda: record(f"prepared {os.getpid()}")),
        ChildSpec("gateway-1", "gateway", obedient("gateway-1")),
    ],
    "failing disk": [
        ChildSpec("node", "node", on_a_failing_disk),
        ChildSpec("gateway-1", "gateway", obedient("gateway-1")),
    ],
    "fatal": [
        ChildSpec("node", "node", unreadable),
        ChildSpec("gateway-1", "gateway", obedient("gateway-1")),
    ],
}


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    os.fork = fork_unless_forbidden
    log_output.configure("info", "json", "supervisor")
    SCENARIOS["on demand"] = [ChildSpec("node", "node", obedient("node"))]
    if sys.argv[2] == "on demand":
        SCENARIOS["on demand"].append(on_demand())
    sys.exit(Supervisor(SCENARIOS[sys.argv[2]], Path("pids.json")).run())
