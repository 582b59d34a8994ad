"""Starts and restarts the child processes of a node, and drains them when a signal stops the node.

A crash or a hang of one process should not stop the others. So a supervisor forks them all, and
does no other work. It restarts a child that has ended, with an exponential back-off. It detects
a hang by the child's heartbeat. To *drain* is to stop gracefully: a child gets SIGTERM, and some
time to finish its requests. `runtime/child_process.py` is the child's side of this.

Keeps true:
* A child that ends is restarted after 0.1 s. The delay doubles with each restart, up to 5 s. When a
  child has lived for 10 s, its next delay is 0.1 s again. The log names the signal or exit status.
* A child that has had no heartbeat for RESTART_SECONDS is killed, and then restarted.
* A child with `starts_on` costs nothing until it is needed. The node is ready without it.
* When a child ends with EXIT_FATAL, the node ends with exit status 3. All commands of `kvp2p` use
  this status for *refused*.
* The node also ends in this way when a child fails STARTS_MAX times before the node was ever ready.
  Failures of the disk and hangs do not count. A fork that fails is a failure of the child.
* It also ends in this way when its directory is deleted or moved.
* Draining first ends the other children, so that no new requests reach the node
  process. Then it ends the node process. Children that still run after STOP_SECONDS are killed.
* A second SIGTERM kills all children immediately. Exception: within 0.5 s of the first one it is
  ignored, because service managers signal first the supervisor, and then its whole process group.
* IGNORED_SIGNALS are only logged. Exception: SIGHUP drains the node if its terminal was closed,
  unless `nohup` started it.
* The supervisor has no event loop and opens no store, so it can fork at any time. Only its log has
  a second thread, which a fork cannot harm.
In and out: child specs in; processes, `pids.json` and log events out.
"""

import errno
import json
import os
import resource
import select
import signal
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from kvp2p.core.backoff import nth_wait
from kvp2p.core.errors import (
    ConfigError,
    MasterKeyError,
    StoreAccessError,
    StoreBeyondRepair,
    StoreError,
    StoreFormatError,
)
from kvp2p.runtime import log_output
from kvp2p.runtime.child_process import (
    EXIT_FAILED,
    EXIT_FATAL,
    EXIT_MOVED,
    EXIT_STORE_FAILED,
    EXIT_UNNEEDED,
    IGNORED_SIGNALS,
    REQUESTS_DRAIN_SECONDS,
    STOP_SECONDS,
    STOP_SIGNALS,
    ChildProcess,
    log_ignored_signal,
)
from kvp2p.runtime.heartbeat import BEAT_SECONDS, RESTART_SECONDS, SUPERVISOR, ProcessHeartbeat
from kvp2p.runtime.log_stream import STDERR
from kvp2p.runtime.running_release import LibraryReplaced
from kvp2p.server.supervisor.silence import Silence

BACKOFF_SECONDS_MIN = 0.1
BACKOFF_SECONDS_MAX = 5.0
STEADY_SECONDS = 10.0  # a child that has lived this long is restarted after the shortest delay
STARTS_MAX = 5  # guess; the delays between them add up to 1.5 s
SECOND_SIGNAL_SECONDS = 0.5
# How long to wait for children after SIGKILL. A child takes longer only if the kernel blocks it.
REAP_SECONDS = 2.0
EXIT_REFUSED = 3
# A restart cannot solve these errors, so they lead to EXIT_FATAL.
FATAL = (ConfigError, StoreFormatError, StoreBeyondRepair, MasterKeyError)


@dataclass(slots=True)
class _Child:
    spec: ChildSpec
    process_id: int | None = None
    ready_fd: int | None = None
    is_ready: bool = False
    silence: Silence | None = None  # of its process
    is_killed: bool = False  # because it was silent
    started: float = 0.0
    restart_at: float | None = 0.0
    failures: int = 0
    failed_starts: int = 0


class Supervisor:
    """Runs child processes until a signal stops the node, or a child ends with EXIT_FATAL.

    `run` may be called once. When a child ends with EXIT_MOVED, it ends the others too. Then
    `must_start_again` is True, unless a signal has asked the node to stop meanwhile. When all
    `own_files` are missing, the directory counts as deleted.
    """

    def __init__(
        self, specs: Sequence[ChildSpec], pids_file: Path, own_files: Sequence[Path] = ()
    ) -> None:
        self.must_start_again = False
        self._children = [_Child(spec) for spec in specs]
        own = ProcessHeartbeat()
        self._heartbeats = {SUPERVISOR: own} | {spec.name: ProcessHeartbeat(own) for spec in specs}
        self._pids_file = pids_file
        self._own_files = own_files
        self._log = log_output.get_logger("kvp2p.supervisor")
        self._parent_reader, self._parent_writer = os.pipe()
        self._wake_reader, self._wake_writer = os.pipe()
        for descriptor in (self._wake_reader, self._wake_writer):
            os.set_blocking(descriptor, False)
        self._poll = select.poll()
        self._poll.register(self._wake_reader, select.POLLIN)
        # the children that are not needed now, by their `starts_on`
        self._unneeded: dict[int, _Child] = {}
        for child in self._children:
            if child.spec.starts_on is not None:
                self._start_when_needed(child, child.spec.starts_on)
        self._was_ready = False
        self._stop_at: float | None = None  # when the drain began
        self._is_node_signalled = False
        self._is_killed = False
        self._exit_status = 0
        is_hangup_ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN  # as nohup does
        self._ends_with_terminal = _has_terminal() and not is_hangup_ignored

    def run(self) -> int:
        """Start the children and keep them running. Return the exit status when all have ended."""
        handled = {
            number: signal.signal(number, _do_nothing)
            for number in (signal.SIGCHLD, *STOP_SIGNALS, *IGNORED_SIGNALS)
        }
        signal.set_wakeup_fd(self._wake_writer, warn_on_full_buffer=False)
        try:
            while not self._is_over():
                self._start_due_children()
                self._advance_drain()
                if not self._is_over():  # after a failed fork, there may be no child to wait for
                    self._wait()
                self._stop_if_deleted()
                self._reap()
                self._check_heartbeats()
        finally:
            self._signal(self._children, signal.SIGKILL)
            signal.set_wakeup_fd(-1)
            for number, handler in handled.items():
                signal.signal(number, handler)
            for descriptor in (
                self._parent_reader,
                self._parent_writer,
                self._wake_reader,
                self._wake_writer,
            ):
                os.close(descriptor)
            self._pids_file.unlink(missing_ok=True)
        return self._exit_status

    def _is_over(self) -> bool:
        if self._stop_at is None:
            return False
        if not any(child.process_id for child in self._children):
            return True
        stuck = self._is_killed and time.monotonic() > self._stop_at + STOP_SECONDS + REAP_SECONDS
        if stuck:
            self._log.error(
                "children_stuck",
                pids=[child.process_id for child in self._children if child.process_id],
            )
        return stuck

    # --- starting

    def _start_when_needed(self, child: _Child, descriptor: int) -> None:
        child.restart_at = None
        self._unneeded[descriptor] = child
        self._poll.register(descriptor, select.POLLIN)

    def _start_due_children(self) -> None:
        if self._stop_at is not None:
            return
        now = time.monotonic()
        due = [
            child
            for child in self._children
            if child.restart_at is not None and child.restart_at <= now
        ]
        for child in due:
            if self._stop_at is None:  # the failed fork of an earlier child may have begun a stop
                self._start(child)
        if due:
            self._write_pids()

    def _start(self, child: _Child) -> None:
        child.spec.prepare()
        ready_fds = [started.ready_fd for started in self._children if started.ready_fd is not None]
        child.started = time.monotonic()
        child.restart_at = None
        try:
            child.process_id, child.ready_fd = fork_child(
                child.spec,
                self._parent_reader,
                self._heartbeats,
                (self._parent_writer, self._wake_reader, self._wake_writer, *ready_fds),
            )
        except OSError as error:
            self._log.error("child_failed", child=child.spec.name, reason=f"fork: {error.strerror}")
            self._handle_exit(child, EXIT_FAILED)
            return
        child.silence = Silence(child.process_id, self._heartbeats[child.spec.name])
        self._poll.register(child.ready_fd, select.POLLIN)
        self._log.info("child_started", child=child.spec.name, pid=child.process_id)

    # --- waiting

    def _wait(self) -> None:
        wake_at = [child.restart_at for child in self._children if child.restart_at is not None]
        if self._stop_at is not None:
            wake_at = [
                self._stop_at + REQUESTS_DRAIN_SECONDS,
                self._stop_at + STOP_SECONDS,
                self._stop_at + STOP_SECONDS + REAP_SECONDS,
            ]
        now = time.monotonic()
        waits = [max(0, at - now) for at in wake_at if self._stop_at is None or at > now]
        for descriptor, _ in self._poll.poll(min([BEAT_SECONDS, *waits]) * 1_000 + 1):
            if descriptor == self._wake_reader:
                self._read_signals()
            elif descriptor in self._unneeded:
                self._poll.unregister(descriptor)
                self._unneeded.pop(descriptor).restart_at = 0.0
            else:
                self._read_ready(descriptor)

    def _read_signals(self) -> None:
        with suppress(BlockingIOError):
            for number in os.read(self._wake_reader, 4_096):
                if number in STOP_SIGNALS:
                    self._handle_stop_signal(signal.Signals(number).name)
                elif number == signal.SIGHUP and self._ends_with_terminal and not _has_terminal():
                    self._handle_stop_signal("the terminal was closed")
                elif number in IGNORED_SIGNALS:
                    log_ignored_signal(number)

    def _handle_stop_signal(self, why: str) -> None:
        now = time.monotonic()
        if self.must_start_again:
            self.must_start_again = False  # the children are ending already
        elif self._stop_at is None:
            self._log.info("draining", why=why)
            self._begin_stop(now)
        elif now - self._stop_at >= SECOND_SIGNAL_SECONDS and not self._is_killed:
            self._log.warning("ending_at_once", why=why)
            self._kill_all()

    def _begin_stop(self, now: float) -> None:
        self._stop_at = now
        if not self.must_start_again:
            notify_systemd("STOPPING=1")
        for child in self._children:
            child.restart_at = None
        self._signal(self._others(), signal.SIGTERM)

    def _read_ready(self, descriptor: int) -> None:
        child = next(child for child in self._children if child.ready_fd == descriptor)
        is_ready = os.read(descriptor, 1) == b"\x01"
        self._close_ready(child)
        if not is_ready:
            return  # the child is ending, and will be reaped in a moment
        child.is_ready = True
        self._log.debug("child_ready", child=child.spec.name, pid=child.process_id)
        needed = (child for child in self._children if child.spec.starts_on is None)
        if not self._was_ready and all(child.is_ready for child in needed):
            self._was_ready = True
            self._log.info("all_children_ready")
            notify_systemd("READY=1")

    def _close_ready(self, child: _Child) -> None:
        if child.ready_fd is not None:
            self._poll.unregister(child.ready_fd)
            os.close(child.ready_fd)
            child.ready_fd = None

    # --- deaths

    def _check_heartbeats(self) -> None:
        self._heartbeats[SUPERVISOR].beat()
        for child in self._children:
            if child.silence is None:
                continue
            is_starting_node = child.spec.role == "node" and not child.is_ready
            # Go on measuring after a kill, because a hung disk may delay the end of the process.
            silent_s = child.silence.measure(is_starting_node=is_starting_node)
            if silent_s >= RESTART_SECONDS and not child.is_killed:
                child.is_killed = True
                self._heartbeats[child.spec.name].count_restart()
                self._signal([child], signal.SIGKILL)
                self._log.error(
                    "child_silent",
                    child=child.spec.name,
                    pid=child.process_id,
                    silent_ms=round(1_000 * silent_s),
                    check="it is killed and restarted. If this happens again, check the disk and"
                    " the memory of this machine",
                )

    def _reap(self) -> None:
        has_changed = False
        for child in self._children:
            if child.process_id is None:
                continue
            process_id, wait_status = os.waitpid(child.process_id, os.WNOHANG)
            if process_id:
                has_changed = True
                self._handle_exit(child, os.waitstatus_to_exitcode(wait_status))
        if has_changed:
            self._write_pids()

    def _handle_exit(self, child: _Child, code: int) -> None:
        now = time.monotonic()
        how = {"signal": _signal_name(-code)} if code < 0 else {"exit_status": code}
        lived_ms = round(1_000 * (now - child.started))
        process_id, child.process_id, child.is_ready = child.process_id, None, False
        self._close_ready(child)
        about = {"child": child.spec.name, "pid": process_id, "lived_ms": lived_ms, **how}
        if not (self._was_ready or code == EXIT_STORE_FAILED or child.is_killed):
            child.failed_starts += 1
        child.silence, child.is_killed = None, False
        self._heartbeats[child.spec.name].end()
        if self._stop_at is not None:
            self._log.info("child_ended", **about)
        elif code == EXIT_UNNEEDED and child.spec.starts_on is not None:
            self._log.info("child_ended", **about)
            self._start_when_needed(child, child.spec.starts_on)
        elif code == EXIT_MOVED:
            self._log.info("draining", why="this machine has a new address")
            self.must_start_again = True
            self._begin_stop(now)
        elif code == EXIT_FATAL or child.failed_starts >= STARTS_MAX:
            advice = {} if code == EXIT_FATAL else {"check": _failed_starts_advice()}
            self._log.error("child_cannot_run", **about, **advice)
            self._exit_status = EXIT_REFUSED
            self._begin_stop(now)
        else:
            if lived_ms >= 1_000 * STEADY_SECONDS:
                child.failures = 0
            delay = nth_wait(child.failures, first=BACKOFF_SECONDS_MIN, longest=BACKOFF_SECONDS_MAX)
            child.failures += 1
            child.restart_at = now + delay
            self._log.warning("child_died", **about, restart_in_ms=round(1_000 * delay))

    # --- ending

    def _stop_if_deleted(self) -> None:
        if self._stop_at is None and self._own_files and all(map(_is_missing, self._own_files)):
            self._log.error(
                "directory_deleted",
                check=f"{' and '.join(map(str, self._own_files))} are gone, so this node ends; "
                "start it where they are now, restore a backup, or run `kvp2p init`",
            )
            self._exit_status = EXIT_REFUSED
            self._begin_stop(time.monotonic())

    def _advance_drain(self) -> None:
        if self._stop_at is None or self._is_killed:
            return
        elapsed = time.monotonic() - self._stop_at
        if elapsed >= STOP_SECONDS:
            self._log.warning(
                "drain_took_too_long",
                left=[child.spec.name for child in self._children if child.process_id],
            )
            self._kill_all()
            return
        others = [child for child in self._others() if child.process_id]
        if not self._is_node_signalled and (not others or elapsed >= REQUESTS_DRAIN_SECONDS):
            self._is_node_signalled = True
            self._signal(
                (child for child in self._children if child.spec.role == "node"), signal.SIGTERM
            )

    def _others(self) -> list[_Child]:
        return [child for child in self._children if child.spec.role != "node"]

    def _kill_all(self) -> None:
        self._is_killed = True
        self._signal(self._children, signal.SIGKILL)

    @staticmethod
    def _signal(children: Iterable[_Child], number: signal.Signals) -> None:
        for child in children:
            if child.process_id is not None:
                # the child is not reaped yet, so its id cannot belong to another process
                os.kill(child.process_id, number)

    def _write_pids(self) -> None:
        def of(role: str) -> list[int | None]:
            return [child.process_id for child in self._children if child.spec.role == role]

        roles = ("node", "api", "publisher", "archiver", "bucket")
        single = {role: (of(role) or [None])[0] for role in roles}
        document = {"supervisor": os.getpid(), **single, "gateways": of("gateway")}
        new = self._pids_file.with_suffix(".new")
        try:
            new.write_text(json.dumps(document) + "\n", encoding="ascii")
            new.replace(self._pids_file)
        except OSError as error:
            # The file is for information only. A full disk must not end a node that serves reads.
            self._log.warning("pids_not_written", reason=str(error))


def _is_missing(path: Path) -> bool:
    """Return whether a file is certainly missing. The error of a failing disk does not count."""
    try:
        os.lstat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def _failed_starts_advice() -> str:
    """Return what to check when a child cannot start. Small machines have low limits."""
    limits = []
    for what, option, limit, unit in (
        ("address space", "-v", resource.RLIMIT_AS, 1_024),
        ("open files", "-n", resource.RLIMIT_NOFILE, 1),
        ("processes and threads", "-u", resource.RLIMIT_NPROC, 1),
    ):
        soft, _ = resource.getrlimit(limit)
        if soft != resource.RLIM_INFINITY:
            limits.append(f"{what} (ulimit {option} {soft // unit})")
    return (
        f"it has failed {STARTS_MAX} times, and child_failed above says why. If it lacks resources,"
        f" raise the limits of the container, or those of {', '.join(limits)}"
    )


def _do_nothing(_number: int, _frame: object) -> None:
    """Do nothing. Python reports a signal on the wake-up descriptor only if a handler exists."""


def _has_terminal() -> bool:
    """Return whether this process has a controlling terminal. It has none after the terminal was
    closed.
    """
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


def _signal_name(number: int) -> str:
    """Return the name of a signal. Most real-time signals have only a number."""
    return signal.Signals(number).name if number in list(signal.Signals) else str(number)


@dataclass(frozen=True, slots=True)
class ChildSpec:
    """A child process to keep running. `role` is `gateway`, or the name of the child.

    `run` is the child's whole work, and returns after a drain. The supervisor calls `prepare`
    before each fork, to import modules whose memory the children then share. With `starts_on`, the
    child starts when this descriptor is readable: at first, and after it has ended with
    EXIT_UNNEEDED.
    """

    name: str
    role: str
    run: Callable[[ChildProcess], None]
    prepare: Callable[[], None] = lambda: None
    starts_on: int | None = None


def fork_child(
    spec: ChildSpec,
    parent_fd: int,
    heartbeats: Mapping[str, ProcessHeartbeat],
    close_fds: tuple[int, ...],
) -> tuple[int, int]:
    """Fork a child. Return its process id, and the pipe through which it reports that it is ready.

    `parent_fd` is the reading end of a pipe that closes when the supervisor ends. It tells the
    child to end too. `close_fds` are descriptors that only the supervisor needs, so the child
    closes them. It also drops the supervisor's signal handlers. The caller must have no event
    loop, and no other thread than that of STDERR, because these do not survive a fork.
    """
    ready_reader, ready_writer = os.pipe()
    # Python reports signals to the supervisor through a pipe, and after the fork the child has this
    # pipe too. So block signals until the child has stopped using it. Otherwise the supervisor
    # would handle a signal that was sent to the child.
    mask = signal.pthread_sigmask(
        signal.SIG_BLOCK, (signal.SIGCHLD, *STOP_SIGNALS, *IGNORED_SIGNALS)
    )
    try:
        process_id = os.fork()
    except OSError:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(ready_reader)
        os.close(ready_writer)
        raise
    if process_id:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(ready_writer)
        return process_id, ready_reader
    status = EXIT_FAILED
    try:
        process = ChildProcess(spec.name, parent_fd, ready_writer, heartbeats)
        status = _run(spec, process, (*close_fds, ready_reader))
    finally:
        STDERR.finish()
        # End with os._exit: sys.exit would run the supervisor's clean-up code, which the fork has
        # copied.
        os._exit(status)


def _run(spec: ChildSpec, process: ChildProcess, close_fds: tuple[int, ...]) -> int:
    logger = log_output.get_logger("kvp2p.supervisor")
    try:
        _leave_supervisor(close_fds)
        process.watch_parent()
        spec.run(process)
    except Exception as error:  # the child's outermost code: each error becomes an exit status
        leaves = list(_leaves(error))
        reason = "; ".join(map(str, leaves))
        if all(isinstance(leaf, FATAL) and not leaf.retryable for leaf in leaves):
            logger.error("child_cannot_start", child=spec.name, reason=reason)
            return EXIT_FATAL
        status = EXIT_STORE_FAILED if all(map(_may_pass, leaves)) else EXIT_FAILED
        # These errors are expected, so their messages are logged without a traceback.
        if all(isinstance(leaf, StoreError | LibraryReplaced) for leaf in leaves):
            logger.error("child_failed", child=spec.name, reason=reason)
        else:
            logger.exception("child_failed", child=spec.name)
        return status
    return process.exit_status


def _may_pass(error: BaseException) -> bool:
    """Return whether an error comes from a disk or a store that may work again by itself.

    A replaced library counts too. If it ended the node, systemd would start the new release.
    """
    if isinstance(error, LibraryReplaced):
        return True
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS)
    return isinstance(error, StoreError) and not isinstance(error, StoreAccessError)


def _leave_supervisor(close_fds: tuple[int, ...]) -> None:
    signal.set_wakeup_fd(-1)
    for descriptor in close_fds:
        os.close(descriptor)
    for number in (*STOP_SIGNALS, *IGNORED_SIGNALS):
        signal.signal(number, signal.SIG_IGN)
    for number in (signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error


def notify_systemd(state: str) -> None:
    """Send a state, such as `READY=1`, to the service manager if there is one (sd_notify(3)).

    This never blocks. If the socket is full, the state is dropped.
    """
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address.startswith(("/", "@")):
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as notifier:
        try:
            notifier.sendto(
                state.encode(), address.replace("@", "\0", 1) if address[0] == "@" else address
            )
        except OSError:
            return  # the socket is full, or the service manager has closed it
