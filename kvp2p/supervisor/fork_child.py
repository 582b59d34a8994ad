"""Forks a child process, and turns its errors into an exit status.

Keeps true:
* A child has none of the supervisor's pipe ends and signal handlers. It ends when the supervisor
  ends.
* An error that a restart cannot solve leads to EXIT_FATAL, every other error to EXIT_FAILED.
In and out: a `ChildSpec` in. Out: a process id, and the *ready pipe*, through which the child
reports that it is ready to serve. The calling process must have only one thread and no event loop,
because other threads and event loops do not survive a fork.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from kvp2p.errors import ConfigError, MasterKeyError, StoreError, StoreFormatError
from kvp2p.runtime import log_output
from kvp2p.runtime.child_process import (
    EXIT_FAILED,
    EXIT_FATAL,
    IGNORED_SIGNALS,
    STOP_SIGNALS,
    ChildProcess,
)

FATAL = (ConfigError, StoreFormatError, MasterKeyError)


def _nothing_to_prepare() -> None:
    """Do nothing: the default for `ChildSpec.prepare`."""


@dataclass(frozen=True, slots=True)
class ChildSpec:
    """A child process to keep running. `role` is node, api or gateway.

    `run` is the child's whole work, and returns after a drain. The supervisor calls `prepare`
    before each fork, to import modules whose memory the children then share.
    """

    name: str
    role: str
    run: Callable[[ChildProcess], None]
    prepare: Callable[[], None] = _nothing_to_prepare


def fork_child(spec: ChildSpec, parent_fd: int, close_fds: tuple[int, ...]) -> tuple[int, int]:
    """Fork a child. Return its process id and the reading end of its ready pipe.

    `parent_fd` is the reading end of a pipe that closes when the supervisor ends. It tells the
    child to end too. `close_fds` are descriptors that only the supervisor needs, so the child
    closes them.
    """
    ready_reader, ready_writer = os.pipe()
    sys.stdout.flush()
    sys.stderr.flush()
    # Python reports signals to the supervisor through a pipe, and after the fork the child has this
    # pipe too. So block signals until the child has stopped using it. Otherwise the supervisor
    # would handle a signal that was sent to the child.
    mask = signal.pthread_sigmask(
        signal.SIG_BLOCK, (signal.SIGCHLD, *STOP_SIGNALS, *IGNORED_SIGNALS)
    )
    process_id = os.fork()
    if process_id:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(ready_writer)
        return process_id, ready_reader
    status = EXIT_FAILED
    try:
        status = _run(
            spec, ChildProcess(spec.name, parent_fd, ready_writer), (*close_fds, ready_reader)
        )
    finally:
        # End with os._exit: sys.exit would run the supervisor's clean-up code, which the fork has
        # copied.
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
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
        # A StoreError is an expected error, so its message is logged without a traceback.
        if all(isinstance(leaf, StoreError) for leaf in leaves):
            logger.error("child_failed", child=spec.name, reason=reason)
            return EXIT_FAILED
        logger.exception("child_failed", child=spec.name)
        return EXIT_FAILED
    return 0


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
