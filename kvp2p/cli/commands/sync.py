"""`kvp2p sync`: keep a directory equal to the keys. `tools/sync/sync_run.py` does the work."""

import re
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
    report_options,
)
from kvp2p.cli.parameters import Option
from kvp2p.cli.session import Token, Url, session_of
from kvp2p.runtime.log_stream import stderr_without_waiting
from kvp2p.tools.failures import usage
from kvp2p.tools.standard_streams import exiting_on_signals
from kvp2p.tools.sync.directory.synced_directory import FileModes
from kvp2p.tools.sync.followed_keys import QUIET_MS_DEFAULT, TIMEOUT_S_DEFAULT
from kvp2p.tools.sync.hooks import require_unix
from kvp2p.tools.sync.sync_loop import LIFETIME_S_DEFAULT
from kvp2p.tools.sync.sync_run import SyncJob, keep_in_sync, sync_once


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
    ] = TIMEOUT_S_DEFAULT,
    reports: Reports = None,
    name: ReportName = None,
    report_lifetime: ReportLifetime = LIFETIME_S_DEFAULT,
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
    reporting = report_options(reports, name, report_lifetime)
    if state_dir is not None and not is_in_place:
        usage("--state-dir is only for --in-place")
    if (has_only_templates or has_keys_too) and not template:
        usage(f"{'--with-keys' if has_keys_too else '--templates-only'} needs a --template")
    if has_only_templates and has_keys_too:
        usage("use either --with-keys or --templates-only")
    has_mode = click.get_current_context().get_parameter_source("mode") != ParameterSource.DEFAULT
    job = SyncJob(
        namespaces=namespaces,
        to=to,
        prefix=prefix,
        check=check,
        reload=reload,
        templates=template or (),
        has_keys_too=has_keys_too,
        has_only_templates=has_only_templates,
        modes=FileModes(
            mode=int(mode, 8),
            executable=executable or (),
            keeps_present=is_in_place and not has_mode,
        ),
        is_in_place=is_in_place,
        state_dir=state_dir,
        allows_empty=allows_empty,
        quiet_ms=quiet_ms,
        timeout_s=timeout,
        reports=reporting,
    )
    with exiting_on_signals():
        if is_once:
            sync_once(session, job)
        else:
            with stderr_without_waiting():  # a log that is not read must not keep the files old
                keep_in_sync(session, job)
