"""The loop of `sync` and `worker serve`: lock a directory, repeat a step, and report each result.

Keeps true: only a signal ends the report. After any other end, the report expires.
"""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple

from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.session import Session
from kvp2p.tools.sync.directory.synced_directory import SyncedDirectory
from kvp2p.tools.sync.followed_keys import StateRefused
from kvp2p.tools.sync.hooks import reap_orphans
from kvp2p.tools.sync.reports import Reporter, SyncReport

LIFETIME_S_DEFAULT: Final = 60


class ReportOptions(NamedTuple):
    """Where a machine reports. Its `name` is HOSTNAME:DIRECTORY by default."""

    namespace: str
    name: str | None = None
    lifetime_s: int = LIFETIME_S_DEFAULT


@contextmanager
def locked(directory: SyncedDirectory) -> Iterator[Callable[[], bool]]:
    """Lock a directory as `SyncedDirectory.locked` does. Raises Failure if that is not possible."""
    with ExitStack() as stack:
        try:
            has_lock = stack.enter_context(directory.locked())
        except (OSError, StateRefused) as error:
            message = f"cannot use {directory.path}: {error}"
            raise Failure(REFUSED, "bad_directory", message) from error
        yield has_lock


def reporter_for(
    stack: ExitStack, session: Session, directory: SyncedDirectory, options: ReportOptions | None
) -> Reporter | None:
    """Return the reporter for the options, if there are any. Its client closes with `stack`."""
    if options is None:
        return None
    # A client of its own, which tries each node only once: the reporter retries by itself.
    writer = stack.enter_context(session.client())
    name = options.name or f"{socket.gethostname()}:{directory.path}"
    return Reporter(writer, options.namespace, name, options.lifetime_s)


def sync_while(
    has_lock: Callable[[], bool], step: Callable[[], SyncReport], reporter: Reporter | None
) -> None:
    """Repeat a step and send its report, until the directory is lost or a signal comes."""
    try:
        while has_lock():
            report = step()
            reap_orphans()
            if reporter is not None:
                reporter.update(report)
    except KeyboardInterrupt, SystemExit:  # only a signal is a clean end
        if reporter is not None:
            reporter.end()
        raise
