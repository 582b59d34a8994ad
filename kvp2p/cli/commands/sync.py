"""`kvp2p sync`: keep a directory equal to the keys. `delivery/syncer.py` has the steps.

Decides: only `--once`, a signal, a refusal of the first watch, or the loss of the directory ends
the command.
"""

import os
import re
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Annotated

import click
from click.core import ParameterSource

from kvp2p.cli.options.files import path_only
from kvp2p.cli.options.sync import (
    DAY_S,
    Namespaces,
    QuietMs,
    ReportLifetime,
    ReportName,
    Reports,
    StrippedPrefix,
)
from kvp2p.cli.parameters import Option
from kvp2p.cli.session import Token, Url, session_of
from kvp2p.runtime.log_stream import stderr_without_waiting
from kvp2p.schema.status.wording import counted
from kvp2p.tools.failures import INTERRUPTED, NOT_WELL, REFUSED, Failure, usage
from kvp2p.tools.output import say
from kvp2p.tools.standard_streams import exiting_on_signals
from kvp2p.tools.sync.directory.files_in_place import FilesInPlace, default_state_folder
from kvp2p.tools.sync.directory.linked_files import LinkedFiles
from kvp2p.tools.sync.directory.synced_directory import FileModes, SyncedDirectory
from kvp2p.tools.sync.followed_keys import QUIET_MS_DEFAULT, READ_RETRY_S, FollowedKeys
from kvp2p.tools.sync.hooks import require_unix, run_on_folder
from kvp2p.tools.sync.reports import Reporter
from kvp2p.tools.sync.sync_loop import locked, reporter_for, sync_while
from kvp2p.tools.sync.syncer import Syncer, SyncOptions, files_of_keys


def sync(
    namespaces: Namespaces,
    to: Annotated[
        Path, Option(parser=path_only, metavar="DIRECTORY", help="Where the files appear.")
    ],
    prefix: StrippedPrefix = "",
    check: Annotated[
        str | None,
        Option(metavar="COMMAND", help="Shell command that tests a new state; {} is its folder."),
    ] = None,
    reload: Annotated[
        str | None, Option(metavar="COMMAND", help="Shell command to run after each switch.")
    ] = None,
    template: Annotated[
        list[str] | None,
        Option(
            metavar="FILE[:NAME]",
            help="Render this Jinja template, in place of a file for each key. Can be repeated.",
        ),
    ] = None,
    has_keys_too: Annotated[
        bool, Option("--with-keys", help="Write a file for each key beside those of --template.")
    ] = False,
    has_only_templates: Annotated[
        bool,
        Option(
            "--templates-only", help="Delete the files of keys that an earlier run has written."
        ),
    ] = False,
    mode: Annotated[
        str,
        Option(
            metavar="OCTAL",
            help="Permissions of the files. Without it, --in-place keeps those of a present file.",
        ),
    ] = "600",
    executable: Annotated[
        list[str] | None,
        Option(
            metavar="PATTERN",
            help="Make these files executable; * matches any text. Can be repeated.",
        ),
    ] = None,
    is_in_place: Annotated[
        bool,
        Option(
            "--in-place", help="Write ordinary files, one by one. The directory may have files."
        ),
    ] = False,
    state_dir: Annotated[
        Path | None,
        Option(
            parser=path_only,
            metavar="DIRECTORY",
            help="Where --in-place keeps its own state. Default: ~/.local/state/kvp2p/sync, or "
            "the StateDirectory of a systemd service.",
        ),
    ] = None,
    allows_empty: Annotated[
        bool,
        Option("--allow-empty", help="Accept a start without keys, and delete all files then."),
    ] = False,
    is_once: Annotated[bool, Option("--once", help="End after one pass.")] = False,
    quiet_ms: QuietMs = QUIET_MS_DEFAULT,
    timeout: Annotated[
        int,
        Option(
            metavar="SECONDS",
            help="Limit for the check, for the reload, and for the wait of --once.",
            min=1,
            max=DAY_S,
        ),
    ] = 30,
    reports: Reports = None,
    name: ReportName = None,
    report_lifetime: ReportLifetime = 60,
    url: Url = None,
    token: Token = None,
) -> None:
    """Keep a directory equal to the keys: each key is a file.

    All files switch in one step, as in the volume of a ConfigMap. Use --in-place for a program
    that needs ordinary files, or for a directory that has files already.

    The check runs after each switch, before the reload. With {}, it first runs on a copy, so a
    program that watches its files never loads refused ones. If the check or the reload fails, the
    last good state stays or returns. Without a node, or at one that is behind them, the files stay.
    A file that never had a key is never deleted. A key such as ../x refuses the whole state.

    A template reads values as {{ keys["db/host"] }}. An undefined name is an error. Its output
    is NAME within the directory; app.conf.j2 makes app.conf by default.

    Exit codes with --once: 0 the files are current, or with a warning the last whole state; 1 the
    state was refused, or has no keys; 3 the directory has no whole state, and no node has one: none
    answers, it is catching up, or a large change is incomplete.

    Examples:
      kvp2p sync settings --to ./config --once
      kvp2p sync common shop-berlin --to /etc/till --reports health
      kvp2p sync till --to /etc/till --check 'till --test {}' --reload 'systemctl reload till'
      kvp2p sync assets --to /srv/assets --mode 644
      kvp2p sync settings --to /etc/app --template app.conf.j2
      kvp2p sync web --to /etc/nginx --in-place --check 'nginx -t' --reload 'nginx -s reload'
    """
    require_unix("kvp2p sync")
    session = session_of(url, token, as_json=False)
    if not re.fullmatch("0?[4-7][0-7][0-7]", mode):
        usage(f"invalid --mode {mode!r}; use three octal digits that let the owner read, like 644")
    if name is not None and reports is None:
        usage("--name is only for --reports")
    if reports in namespaces:
        usage("each report would change the files; use another namespace for --reports")
    if state_dir is not None and not is_in_place:
        usage("--state-dir is only for --in-place")
    if (has_only_templates or has_keys_too) and not template:
        usage(f"{'--with-keys' if has_keys_too else '--templates-only'} needs a --template")
    if has_only_templates and has_keys_too:
        usage("use either --with-keys or --templates-only")
    templates = []
    if template:
        from kvp2p.tools.sync.templates import FileTemplate

        templates = list(map(FileTemplate, template))
        if len({made.name for made in templates}) < len(templates):
            usage("two templates make the same file; name each output, as in FILE:NAME")
    options = SyncOptions(
        namespaces=namespaces,
        templates=templates,
        writes_keys=has_keys_too or not templates,
        allows_empty=allows_empty,
        awaits_first_key=not is_once,
        check=check,
        reload=partial(run_on_folder, reload, to.absolute(), timeout),
        timeout_s=timeout,
    )
    has_mode = click.get_current_context().get_parameter_source("mode") != ParameterSource.DEFAULT
    modes = FileModes(
        mode=int(mode, 8), executable=executable or (), keeps_present=is_in_place and not has_mode
    )
    layout = (
        FilesInPlace(state_dir or default_state_folder("sync")) if is_in_place else LinkedFiles()
    )
    directory = SyncedDirectory(to, layout, modes, prefix)
    with ExitStack() as stack:
        stack.enter_context(exiting_on_signals())
        if not is_once:  # a log that is not read must not keep the files old
            stack.enter_context(stderr_without_waiting())
        has_lock = stack.enter_context(locked(directory))
        if not (options.writes_keys or has_only_templates):
            _require_no_files_of_keys(directory, options)
        if check is not None and not is_once and os.geteuid() == 0:
            say(
                "Warning: the check runs as root, on files that each writer of the keys can set. "
                "`kvp2p deploy kvp2p-sync.service` prints a unit with a user of its own."
            )
        reporter = reporter_for(stack, session, directory, reports, name, report_lifetime)
        client = stack.enter_context(session.client(min(timeout, READ_RETRY_S)))
        keys = FollowedKeys(client, namespaces, prefix, quiet_ms / 1_000, timeout)
        syncer = Syncer(keys, directory, options)
        try:
            syncer.recover()
            if is_once:
                has_keys = allows_empty or bool(directory.manifest and directory.manifest.has_keys)
                has_last_state = has_keys and directory.has_whole_state_of(namespaces)
                _sync_once(keys, syncer, reporter, timeout, has_last_state=has_last_state)
            else:
                sync_while(has_lock, syncer.step, reporter)
                message = f"{to} was removed or replaced"
                raise Failure(REFUSED, "bad_directory", message, "Start `kvp2p sync` again.")
        except KeyboardInterrupt:
            raise SystemExit(INTERRUPTED) from None  # the usual end needs no message


def _require_no_files_of_keys(directory: SyncedDirectory, options: SyncOptions) -> None:
    """The program may need these files, or they may show secrets. Only the user knows."""
    names = files_of_keys(directory.manifest) - {made.name for made in options.templates}
    if names:
        usage(
            f"{directory.path} has {counted(len(names), 'file')} of keys, such as "
            f"{min(names)!r}, but --template writes only templates. Pass --with-keys to keep "
            "these files current, or --templates-only to delete them"
        )


def _sync_once(
    keys: FollowedKeys,
    syncer: Syncer,
    reporter: Reporter | None,
    timeout_s: int,
    *,
    has_last_state: bool,
) -> None:
    def attempt() -> str | None:
        syncer.step()
        return None if syncer.tried is not None else syncer.report.waiting or ""

    why = keys.wait_for_first(attempt, has_last_state=has_last_state)
    report = syncer.report
    if reporter is not None:
        reporter.send(report)
    if why is not None:
        if not has_last_state:
            raise Failure(REFUSED, "keys_unavailable", f"gave up after {timeout_s} s: {why}")
        say(f"Warning: the files are the last whole state, and may be out of date: {why}")
    if report.refused:
        advice = "Remove the cause that is named above, and run it again."
        raise Failure(NOT_WELL, "keys_refused", "the state of the keys was refused", advice)
