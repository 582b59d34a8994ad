"""Keeps a directory equal to the keys, as confd and consul-template do: `kvp2p sync`.

Most programs read their settings from files, and must never see half a change. This is a
reconciliation loop. `followed_keys.py` watches the namespaces, and yields only whole states. For
each, `syncer.py` builds the files, switches to them, runs the check and the reload, and goes back
if one of them fails. The directory records its state, so the files outlive a crash or a lost node.

This module sets these parts up. Only a signal, a refusal of the first watch, or the loss of the
directory ends the loop.
In and out: the functions raise Failure. After Ctrl-C they raise SystemExit, without a message.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

from kvp2p.schema.status.wording import counted
from kvp2p.tools.failures import INTERRUPTED, NOT_WELL, REFUSED, Failure, usage
from kvp2p.tools.output import say
from kvp2p.tools.session import Session
from kvp2p.tools.sync.directory.files_in_place import FilesInPlace, default_state_folder
from kvp2p.tools.sync.directory.linked_files import LinkedFiles
from kvp2p.tools.sync.directory.synced_directory import FileModes, SyncedDirectory
from kvp2p.tools.sync.followed_keys import (
    QUIET_MS_DEFAULT,
    READ_RETRY_S,
    TIMEOUT_S_DEFAULT,
    FollowedKeys,
)
from kvp2p.tools.sync.hooks import run_on_folder
from kvp2p.tools.sync.reports import Reporter
from kvp2p.tools.sync.sync_loop import ReportOptions, locked, reporter_for, sync_while
from kvp2p.tools.sync.syncer import Syncer, SyncOptions, files_of_keys


@dataclass(frozen=True, kw_only=True, slots=True)
class SyncJob:
    """The options of `kvp2p sync`.

    `check` and `reload` are shell commands. Each of the `templates` is FILE or FILE:NAME.
    `has_keys_too` is --with-keys, and `has_only_templates` is --templates-only.
    """

    namespaces: Sequence[str]
    to: Path
    prefix: str = ""
    check: str | None = None
    reload: str | None = None
    templates: Sequence[str] = ()
    has_keys_too: bool = False
    has_only_templates: bool = False
    modes: FileModes = field(default_factory=partial(FileModes, mode=0o600))
    is_in_place: bool = False
    state_dir: Path | None = None
    allows_empty: bool = False
    quiet_ms: int = QUIET_MS_DEFAULT
    timeout_s: int = TIMEOUT_S_DEFAULT
    reports: ReportOptions | None = None


class _SyncParts(NamedTuple):
    directory: SyncedDirectory
    has_lock: Callable[[], bool]
    keys: FollowedKeys
    syncer: Syncer
    reporter: Reporter | None


def sync_once(session: Session, job: SyncJob) -> None:
    """Make the files equal to the keys. If no node has a whole state, keep the last, and warn."""
    with _started(session, job, is_once=True) as (directory, _, keys, syncer, reporter):

        def attempt() -> str | None:
            syncer.step()
            return None if syncer.tried is not None else syncer.report.waiting or ""

        has_keys = job.allows_empty or bool(directory.manifest and directory.manifest.has_keys)
        has_last_state = has_keys and directory.has_whole_state_of(job.namespaces)
        why = keys.wait_for_first(attempt, has_last_state=has_last_state)
        report = syncer.report
        if reporter is not None:
            reporter.send(report)
    if why is not None:
        if not has_last_state:
            raise Failure(REFUSED, "keys_unavailable", f"gave up after {job.timeout_s} s: {why}")
        say(f"Warning: the files are the last whole state, and may be out of date: {why}")
    if report.refused:
        advice = "Remove the cause that is named above, and run it again."
        raise Failure(NOT_WELL, "keys_refused", "the state of the keys was refused", advice)


def keep_in_sync(session: Session, job: SyncJob) -> NoReturn:
    """Make the files equal to the keys, now and after each change."""
    with _started(session, job, is_once=False) as parts:
        sync_while(parts.has_lock, parts.syncer.step, parts.reporter)
    message = f"{job.to} was removed or replaced"
    raise Failure(REFUSED, "bad_directory", message, "Start `kvp2p sync` again.")


@contextmanager
def _started(session: Session, job: SyncJob, *, is_once: bool) -> Iterator[_SyncParts]:
    """Lock the directory, and finish or take back a switch that a crash has interrupted."""
    if job.reports is not None and job.reports.namespace in job.namespaces:
        usage("each report would change the files; use another namespace for --reports")
    options = _options_of(job, is_once=is_once)
    layout = (
        FilesInPlace(job.state_dir or default_state_folder("sync"))
        if job.is_in_place
        else LinkedFiles()
    )
    directory = SyncedDirectory(job.to, layout, job.modes, job.prefix)
    with ExitStack() as stack:
        has_lock = stack.enter_context(locked(directory))
        if not (options.writes_keys or job.has_only_templates):
            _require_no_files_of_keys(directory, options)
        if job.check is not None and not is_once and os.geteuid() == 0:
            say(
                "Warning: the check runs as root, on files that each writer of the keys can set. "
                "`kvp2p deploy kvp2p-sync.service` prints a unit with a user of its own."
            )
        reporter = reporter_for(stack, session, directory, job.reports)
        client = stack.enter_context(session.client(min(job.timeout_s, READ_RETRY_S)))
        keys = FollowedKeys(client, job.namespaces, job.prefix, job.quiet_ms / 1_000, job.timeout_s)
        syncer = Syncer(keys, directory, options)
        try:
            syncer.recover()
            yield _SyncParts(directory, has_lock, keys, syncer, reporter)
        except KeyboardInterrupt:
            raise SystemExit(INTERRUPTED) from None  # the usual end needs no message


def _options_of(job: SyncJob, *, is_once: bool) -> SyncOptions:
    templates = []
    if job.templates:
        from kvp2p.tools.sync.templates import FileTemplate

        templates = list(map(FileTemplate, job.templates))
        if len({made.name for made in templates}) < len(templates):
            usage("two templates make the same file; name each output, as in FILE:NAME")
    return SyncOptions(
        namespaces=job.namespaces,
        templates=templates,
        writes_keys=job.has_keys_too or not templates,
        allows_empty=job.allows_empty,
        awaits_first_key=not is_once,
        check=job.check,
        reload=partial(run_on_folder, job.reload, job.to.absolute(), job.timeout_s),
        timeout_s=job.timeout_s,
    )


def _require_no_files_of_keys(directory: SyncedDirectory, options: SyncOptions) -> None:
    """The program may need these files, or they may show secrets. Only the user knows."""
    names = files_of_keys(directory.manifest) - {made.name for made in options.templates}
    if names:
        usage(
            f"{directory.path} has {counted(len(names), 'file')} of keys, such as "
            f"{min(names)!r}, but --template writes only templates. Pass --with-keys to keep "
            "these files current, or --templates-only to delete them"
        )
