"""`kvp2p rollout`: publish a directory in stages. `tools/rollout/rollout_run.py` does the work."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final

from kvp2p.cli.options.directories import Exclude, Include
from kvp2p.cli.options.files import path_only
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import with_session
from kvp2p.tools.failures import usage
from kvp2p.tools.output import escaped, print_json
from kvp2p.tools.rollout.records import TIMEOUT_S_DEFAULT, is_tolerance
from kvp2p.tools.rollout.rollout_run import read_status, roll_out, undo_rollout
from kvp2p.tools.rollout.status import describe_status
from kvp2p.tools.rollout.steps import RolloutOptions
from kvp2p.tools.session import Session, report
from kvp2p.tools.sync.hooks import require_unix
from kvp2p.tools.times import parse_bounded_duration_s, parse_duration_s

_WARM_UP_S_MAX: Final = 86_400


@with_session
def rollout(
    session: Session,
    titles: Annotated[
        list[str] | None,
        Option("--stage", metavar="NAMESPACE", help="A stage. Repeat it, in order."),
    ] = None,
    directory: Annotated[
        Path | None, Argument(parser=path_only, help="The files; not with --undo or --status.")
    ] = None,
    exclude: Exclude = None,
    include: Include = None,
    reports: Annotated[
        str | None, Option(metavar="NAMESPACE", help="Where `kvp2p sync --reports` writes.")
    ] = None,
    requires_sites: Annotated[
        bool,
        Option("--require-sites", help="Ignore the machines whose reports have no site."),
    ] = False,
    bake: Annotated[
        str, Option(metavar="DURATION", help="How long to watch each stage, such as 30s or 5m.")
    ] = "1m",
    check: Annotated[
        str | None,
        Option(metavar="COMMAND", help="Shell command that fails if $KVP2P_STAGE is not well."),
    ] = None,
    warm_up: Annotated[
        str | None,
        Option(metavar="DURATION", help="A time without checks before each bake. Default: 0."),
    ] = None,
    failed_checks_max: Annotated[
        str | None,
        Option(metavar="COUNT", help="How many checks of a bake may fail: 2, or 10%. Default: 0."),
    ] = None,
    closed_max: Annotated[
        str | None,
        Option(
            metavar="COUNT",
            help="How much of a stage may be closed: 3 sites, or 5% of the machines. Default: 0.",
        ),
    ] = None,
    is_repair: Annotated[
        bool,
        Option("--repair", help="The present files are faulty, so never go back to them unasked."),
    ] = False,
    timeout: Annotated[
        int,
        Option(
            metavar="SECONDS",
            help="Limit for each wait for machines and edges, and for the check.",
            min=1,
            max=86_400,
        ),
    ] = TIMEOUT_S_DEFAULT,
    continues: Annotated[
        bool, Option("--continue", help="Take over an unfinished rollout of the same files.")
    ] = False,
    undoes: Annotated[
        bool, Option("--undo", help="Take over an unfinished rollout, and undo all its stages.")
    ] = False,
    shows_status: Annotated[
        bool, Option("--status", help="Only show unfinished rollouts, and which machine runs what.")
    ] = False,
) -> None:
    """Publish a directory in stages, and undo it if one fails. Each stage is a namespace.

    Each stage becomes equal to the directory, so keys that it lacks are deleted. The command
    waits until the change has arrived, and then watches the stage for the time of --bake.
    --check runs before the change, every 10 seconds of the bake, and at its end for each stage so
    far. If it fails before the change, the stage stays as it is. $KVP2P_PHASE is then `waiting`.

    If git ignores some of the files, such as .env, the command refuses until --exclude or
    --include decides about each. Keys that --exclude matches stay as they are. In a directory that
    git ignores as a whole, such as dist, all files are published.

    All stages so far are undone if a machine refuses the change or falls silent, if the check
    fails, or if another writer changes a key. That key is left alone. A machine that runs the
    change and is then shut down counts for --closed-max. One machine must finish the bake.

    A report under the key SITE/NAME counts only for the stages that this site holds. Other reports
    count for all stages. The command refuses to start while a site may write reports outside
    SITE/, and prints the commands that mend this.

    With --repair, a check that fails before the change cannot fail that stage. Any other failure
    stops the rollout, and undoes nothing.

    The state and the old values are in the stages, below .kvp2p/. So a second rollout is refused,
    and any machine can take over with --continue or --undo. --continue keeps --require-sites,
    --repair, --warm-up and the tolerances, unless you give new ones.

    Ask a member, with a token that may read and write the stages, and read the reports.

    Exit codes: 0 done; 3 refused, and no stage has changed; 8 failed, and undone; 9 unfinished.

    Examples:
      kvp2p rollout ./config --stage canary --stage rest --reports health --bake 5m
      kvp2p rollout ./config --stage eu --stage us --check ./error-rate-is-low --closed-max 5%
      kvp2p rollout ./earlier --stage eu --stage us --check ./error-rate-is-low --repair
      kvp2p rollout --status
      kvp2p rollout --undo --stage config-canary --stage config-rest
    """
    if undoes + continues + shows_status > 1:
        usage("give only one of --continue, --undo and --status")
    if requires_sites and reports is None:
        usage("--require-sites is only for --reports")
    if shows_status:
        _show_status(session, titles or [], reports, requires_sites=requires_sites)
        return
    require_unix("kvp2p rollout")
    if not titles:
        usage("name each stage with --stage")
    options = RolloutOptions(
        bake_s=parse_duration_s(bake),
        check=check,
        timeout_s=timeout,
        warm_up_s=parse_bounded_duration_s("--warm-up", warm_up, 0, _WARM_UP_S_MAX),
        closed_max=_valid_tolerance("--closed-max", closed_max),
        failed_checks_max=_valid_tolerance("--failed-checks-max", failed_checks_max),
        is_repair=is_repair,
        requires_sites=requires_sites,
    )
    if undoes:
        outcome = undo_rollout(session, titles, options)
    elif directory is None:
        usage("name the directory with the files")
    else:
        outcome = roll_out(
            session,
            directory,
            titles,
            options,
            reports=reports,
            exclude=exclude,
            include=include,
            continues=continues,
        )
    report(session, outcome.document, outcome.text)


def _valid_tolerance(option: str, text: str | None) -> str | None:
    if text is not None and not is_tolerance(text):
        usage(f"invalid {option} {text!r}; write a count such as 3, or 0% to 100%")
    return text


def _show_status(
    session: Session, titles: Sequence[str], reports: str | None, *, requires_sites: bool
) -> None:
    status = read_status(session, titles, reports, requires_sites=requires_sites)
    if session.as_json:
        print_json(status)
    else:
        sys.stdout.writelines(f"{escaped(line)}\n" for line in describe_status(status))
