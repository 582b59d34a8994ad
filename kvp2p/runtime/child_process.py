"""The child's side of supervision: what each process of a node does for its supervisor.

The supervisor must know whether a child has started, and whether it hangs. So a child reports
through a pipe that it is ready, and keeps up a heartbeat. On SIGTERM it *drains*: it finishes the
work that it has begun, and ends. Its exit status says whether a restart can help.

Keeps true: when the supervisor ends, even by SIGKILL, its children end within a second. Each child
reads from a pipe whose writing end only the supervisor holds. So the child reads end of file when
the supervisor has ended. A separate thread reads from the pipe, so this also works while the event
loop is blocked. (`PR_SET_PDEATHSIG` is unsuitable: it signals the end of the *thread* that forked.)
In and out: after the fork, `server/supervisor/supervisor.py` creates a `ChildProcess` in the child
and calls `watch_parent`. The child then does its work inside `supervised()`, and calls
`announce_ready` when it is ready to serve.
"""

import gc
import os
import signal
import threading
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import trio

from kvp2p.net.tcp import NameLookups
from kvp2p.runtime import log_output
from kvp2p.runtime.heartbeat import BEAT_SECONDS, ProcessHeartbeat

# These signals stop a node. Ctrl-C and Ctrl-\ send SIGINT and SIGQUIT to all its processes, but
# only the supervisor reacts to these two.
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
# Operators send these by habit, for example to reopen log files. By default they end a process.
IGNORED_SIGNALS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM)

# The time limits when a node stops. First, gateways and the api process finish their requests. Then
# the node process finishes its writes, and closes the store. After STOP_SECONDS, SIGKILL follows.
STOP_SECONDS = 5.0
NODE_STOP_SECONDS = 2.5
NODE_DRAIN_SECONDS = 2.0
REQUESTS_DRAIN_SECONDS = STOP_SECONDS - NODE_STOP_SECONDS

EXIT_ORPHANED = 75  # EX_TEMPFAIL of sysexits.h: the supervisor has ended
EXIT_FATAL = 78  # EX_CONFIG: a restart cannot help, so the supervisor stops the node
EXIT_FAILED = 70  # EX_SOFTWARE: the supervisor restarts the child
EXIT_STORE_FAILED = 74  # EX_IOERR: the same, and without a limit, because the store may work again
EXIT_MOVED = 68  # EX_NOHOST: the machine has a new address, so all children must start again
EXIT_UNNEEDED = 69  # EX_UNAVAILABLE: the supervisor starts the child when it is needed again

_COLLECT_SECONDS_MIN = 60.0  # guess
_COLLECT_SHARE_MAX = 0.001  # of the time; a publisher may have a million objects

_SELF = Path("/proc/self")


@dataclass(frozen=True, slots=True)
class Drain:
    """Tells a process when to stop: when `requested` is set, it must finish its work.

    The node process has NODE_DRAIN_SECONDS for this, and the others REQUESTS_DRAIN_SECONDS.
    """

    requested: trio.Event = field(default_factory=trio.Event)


@dataclass(slots=True)
class ChildProcess:
    """The name of the child, such as `gateway-2`, and its ends of two pipes to its supervisor.

    Reading from `parent_fd` returns end of file when the supervisor has ended. The child writes one
    byte to `ready_fd` when it is ready to serve. It ends with `exit_status` unless it raises.
    `heartbeats` has those of all processes of the node, by name.
    """

    name: str
    parent_fd: int
    ready_fd: int
    heartbeats: Mapping[str, ProcessHeartbeat] = field(
        default_factory=lambda: defaultdict(ProcessHeartbeat)
    )
    exit_status: int = 0

    @property
    def node_heartbeat(self) -> ProcessHeartbeat:
        """The heartbeat of the node process."""
        return self.heartbeats["node"]

    def show_in_ps(self, node: str) -> None:
        """Show the names of the node and of this process in `ps`, as in `kvp2p n1 gateway-2`.

        Without this, all processes of a node have the command line of the supervisor. The title
        replaces it in the memory of this process, where the kernel reads it (Linux, proc(5)). A
        longer title is cut off. Do nothing on a system that does not allow it.
        """
        title = f"kvp2p {node} {self.name}"
        short = f"kvp2p {self.name.partition('-')[0]}"  # 15 bytes at most
        with suppress(OSError):
            (_SELF / "comm").write_text(short, encoding="ascii")
            # The name of the process is in parentheses and may contain spaces, so split only the
            # text after it. Fields 48 and 49 are the addresses of the command line's start and end.
            fields = (_SELF / "stat").read_text(encoding="ascii").rpartition(")")[2].split()
            start, end = int(fields[45]), int(fields[46])
            with (_SELF / "mem").open("r+b", buffering=0) as memory:
                memory.seek(start)
                memory.write(title.encode("ascii")[: end - start - 1].ljust(end - start, b"\0"))

    def announce_ready(self) -> None:
        """Tell the supervisor that this process is ready to serve. Later calls do nothing."""
        descriptor, self.ready_fd = self.ready_fd, -1
        if descriptor < 0:
            return
        try:
            os.write(descriptor, b"\x01")
        except BrokenPipeError:
            return  # the supervisor has ended, and this process will end in a moment
        finally:
            os.close(descriptor)

    def watch_parent(self) -> None:
        """Start a thread that ends this process as soon as the supervisor has ended."""
        threading.Thread(
            target=_exit_at_end_of_file, args=(self.parent_fd,), name="parent-watch", daemon=True
        ).start()

    @asynccontextmanager
    async def supervised(self) -> AsyncIterator[Drain]:
        """Set `Drain.requested` when SIGTERM arrives while the body of the `async with` runs. Log
        signals that have no effect. Keep up the heartbeat. Look up names with `NameLookups`.
        Collect garbage.

        This works only in the main thread.
        """
        # Not before `log_output`, which imports structlog without the libraries that take 6 MB.
        from kvp2p.net.rate_limited_log import RateLimitedLog

        warnings = RateLimitedLog()

        def warn(problem: str) -> None:
            warnings.warn("dns_problem", "a lookup is slow or has failed", check=problem)

        trio.socket.set_custom_hostname_resolver(NameLookups(warn=warn))
        drain = Drain()
        with trio.open_signal_receiver(signal.SIGTERM, *IGNORED_SIGNALS) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_handle_signals, signals, drain)
                nursery.start_soon(_beat, self.heartbeats[self.name])
                nursery.start_soon(_collect_garbage)
                yield drain
                nursery.cancel_scope.cancel()


def log_ignored_signal(number: int) -> None:
    """Log that this process has ignored a signal, and what the operator can do instead."""
    log_output.get_logger("kvp2p.supervisor").warning(
        "signal_ignored",
        signal=signal.Signals(number).name,
        check="the log goes to stderr, so there is no file to reopen; to apply changed settings,"
        " restart the node",
    )


async def _handle_signals(signals: AsyncIterator[int], drain: Drain) -> None:
    async for number in signals:
        if number == signal.SIGTERM:
            drain.requested.set()
        else:
            log_ignored_signal(number)


async def _beat(heartbeat: ProcessHeartbeat) -> None:
    while True:
        heartbeat.beat()
        await trio.sleep(BEAT_SECONDS)


async def _collect_garbage() -> None:
    """Free cycles regularly. Python waits for a number of new objects, whatever their size.

    A closed link is a cycle of about 50 objects, but holds 100 kB of buffers. So without this, a
    process would grow for hours (`scripts/soak`).
    """
    took_s = 0.0
    while True:
        await trio.sleep(max(_COLLECT_SECONDS_MIN, took_s / _COLLECT_SHARE_MAX))
        began = time.thread_time()
        gc.collect()
        took_s = time.thread_time() - began


def _exit_at_end_of_file(descriptor: int) -> None:
    while os.read(descriptor, 1):
        pass
    # No clean-up is needed: the store is consistent even if the process ends during a write [I4].
    os._exit(EXIT_ORPHANED)
