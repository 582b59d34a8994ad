"""`kvp2p rollout`: bring a directory to one namespace after the other, and undo it on a failure.

Decides: which rollout a command begins or takes over, and its exit code. In `delivery/rollout/`,
`steps.py` has the steps, and `takeover.py` finds an unfinished rollout.
Keeps true:
* After the exit codes 0, 3 and 8, this command holds no stage.
* A failure undoes the rollout, unless the old files may be the faulty ones: in a repair, and after
  a check that has failed before the change. The rollout then stops, and stays unfinished.
"""

from __future__ import annotations

import secrets
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

from msgspec.structs import replace

from kvp2p.cli.options.directories import Exclude, Include
from kvp2p.cli.options.files import path_only
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import with_session
from kvp2p.client import Namespace, OutcomeUnknown, RequestFailed, Unavailable
from kvp2p.schema.status.wording import format_duration
from kvp2p.tools.bulk.formats.directory import SkippedKeys, patterns_of, read_directory
from kvp2p.tools.bulk.spool import open_spool
from kvp2p.tools.bulk.writes import RETRY_S
from kvp2p.tools.failures import REFUSED, UNDONE, UNFINISHED, Failure, usage
from kvp2p.tools.output import escaped, print_json, say, text_progress
from kvp2p.tools.reserved_keys import IMPORT_PREFIX
from kvp2p.tools.rollout.heartbeat import beating
from kvp2p.tools.rollout.records import (
    STAGES_MAX,
    TIMEOUT_S_DEFAULT,
    StagePhase,
    StageRecord,
    is_tolerance,
)
from kvp2p.tools.rollout.report_scope import require_own_prefixes
from kvp2p.tools.rollout.stage import RulesChange, Stage, StageLost
from kvp2p.tools.rollout.stage_health import StageFailed, StageHealth
from kvp2p.tools.rollout.status import StatusReader, describe_status, undo_command
from kvp2p.tools.rollout.steps import (
    CheckFailedBefore,
    Rollout,
    RolloutFiles,
    RolloutOptions,
    say_lines,
)
from kvp2p.tools.rollout.takeover import (
    agreed_record,
    find_hidden_stage,
    take_over,
    undo_scope,
)
from kvp2p.tools.session import Session, failure_for, report
from kvp2p.tools.sync.hooks import require_unix
from kvp2p.tools.times import parse_bounded_duration_s, parse_duration_s

if TYPE_CHECKING:
    from kvp2p.client.client import Client

_REDRAW_S: Final = 0.1
_WARM_UP_S_MAX: Final = 86_400
_REPAIR_ADVICE: Final = "If these files repair what the check finds, add --repair."
_OTHER_REPAIR_ADVICE: Final = (
    "An undo would bring the faulty files back. For a repair with other files, first run "
    "`kvp2p delete STAGE --prefix .kvp2p/` for each stage, unless --status shows one as writing."
)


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
    if not undoes and directory is None:
        usage("name the directory with the files")
    if not undoes and reports is None and check is None:
        usage("a stage needs a sign of health; add --reports, --check, or both")
    if len(titles) > STAGES_MAX:
        usage(f"there are {len(titles)} stages; the limit is {STAGES_MAX}")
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
    stages: list[Stage] = []
    with open_spool() as spool, session.client(RETRY_S) as client:
        files = None
        if directory is not None and not undoes:
            skipped = SkippedKeys(excluded=patterns_of(exclude))
            files = RolloutFiles(read_directory(directory, spool, skipped, include), skipped)
        with _progress_of(stages) as show:
            open_stage = partial(Stage, client, spool=spool, show=show)
            stages += [open_stage(_find_stage(client, title)) for title in titles]
            unreachable: list[str] = []
            if files is None:
                record, stages[:], unreachable = undo_scope(client, stages, open_stage)
            else:
                record = _new_record(client, stages, files, reports, options)
                if continues:
                    record = _matching_record(stages, record)
                else:
                    _require_free(client, stages)
            health = StageHealth(client, timeout, show)
            if record.reports is not None:
                if not undoes:
                    require_own_prefixes(client, record.reports)
                _follow_reports(health, record.reports, stages, options, undoes=undoes)
            steps = Rollout(stages, health, options, show)
            claim = take_over if undoes or continues else _claim
            own = replace(record.shared_part, owner=secrets.token_hex(8))
            with _unfinished_on_errors(titles):
                rules = None if undoes else options.rules_after
                outcome: Failure | str | None = claim(stages, own, rules)
                if outcome is None:
                    with beating(client, stages[0], undoes=undoes):
                        outcome = _run(steps, files, unreachable)
                if undoes and not isinstance(outcome, Failure):
                    outcome = find_hidden_stage(client, stages, open_stage) or outcome
    document: dict[str, object] = {"stages": list(steps.results.values())}
    if isinstance(outcome, Failure):
        outcome.document |= document
        raise outcome
    report(session, document, outcome)


def _valid_tolerance(option: str, text: str | None) -> str | None:
    if text is not None and not is_tolerance(text):
        usage(f"invalid {option} {text!r}; write a count such as 3, or 0% to 100%")
    return text


def _show_status(
    session: Session, titles: Sequence[str], reports: str | None, *, requires_sites: bool
) -> None:
    with open_spool() as spool, session.client() as client:
        named = [client.namespace_id(title, linearizable=True) for title in titles]
        open_stage = partial(Stage, client, spool=spool, show=lambda _: None)
        status = StatusReader(client, open_stage, reports, requires_sites=requires_sites).read(
            named
        )
    if session.as_json:
        print_json(status)
    else:
        sys.stdout.writelines(f"{escaped(line)}\n" for line in describe_status(status))


@contextmanager
def _progress_of(stages: Sequence[Stage]) -> Iterator[Callable[[str], None]]:
    """Yield a function that shows the phase of each stage, and a text about the present step."""
    drawn_at = 0.0

    def show(text: str) -> None:
        nonlocal drawn_at
        if time.monotonic() >= drawn_at + _REDRAW_S:
            drawn_at = time.monotonic()
            phases = " > ".join(stage.record.phase for stage in stages if stage.record)
            draw(f"[{phases}] {text}")

    with text_progress() as draw:
        yield show


def _find_stage(client: Client, title: str) -> Namespace:
    client.arrival(title)  # an edge refuses this
    return client.find_namespace(title, linearizable=True)


def _follow_reports(
    health: StageHealth,
    namespace: str,
    stages: Sequence[Stage],
    options: RolloutOptions,
    *,
    undoes: bool,
) -> None:
    try:
        health.follow_reports(namespace, stages, requires_sites=options.requires_sites)
    except RequestFailed as error:
        why = "they have over 64 MiB" if error.code == "mirror_too_large" else error
        if not undoes:  # no shop may prevent an undo
            raise Failure(REFUSED, error.code, f"the reports cannot be read: {why}") from error
        say(f"Warning: no machine can confirm the undo, because the reports cannot be read: {why}")


def _new_record(
    client: Client,
    stages: Sequence[Stage],
    files: RolloutFiles,
    reports: str | None,
    options: RolloutOptions,
) -> StageRecord:
    ids = [stage.id for stage in stages]
    reports_id = None if reports is None else client.namespace_id(reports, linearizable=True)
    if len({*ids, reports_id}) <= len(ids):
        usage("each --stage, and --reports, must be another namespace")
    return StageRecord(
        format=1,
        rollout=secrets.token_hex(8),
        owner="",
        started_ms=time.time_ns() // 1_000_000,
        files=files.digest,
        stages=ids,
        reports=reports_id,
        bake_s=options.bake_s,
        has_check=options.check is not None,
    )


def _require_free(client: Client, stages: Sequence[Stage]) -> None:
    for stage in stages:
        if stage.has_flags:
            message = f"{stage.title} has flags, so it would serve the saved values as flags too"
            advice = "Roll a flag out with a rule, such as `fractional`."
            raise Failure(REFUSED, "bad_namespace", message, advice)
        if other := stage.read():
            age = format_duration(max(0, time.time_ns() // 1_000_000 - other.started_ms))
            message = (
                f"another rollout has held {stage.title} for {age}; its phase is {other.phase}"
            )
            advice = (
                "Wait for it, unless it was killed: see `kvp2p rollout --status`. "
                + _take_over_advice([stage.title])
            )
            raise Failure(REFUSED, "rollout_in_progress", message, advice)
        for mark in client.list(stage.id, IMPORT_PREFIX, linearizable=True):
            advice = f"Complete that import, or delete its key {mark.name}."
            raise Failure(REFUSED, "incomplete", f"{stage.title} has a part of an import", advice)


def _matching_record(stages: Sequence[Stage], wanted: StageRecord) -> StageRecord:
    record = agreed_record(stages)
    for what, matches in (
        ("other files", record.files == wanted.files),
        ("other stages", record.stages == wanted.stages),
        ("other --reports", record.reports == wanted.reports),
        (f"--bake {record.bake_s}s", record.bake_s <= wanted.bake_s),
        ("a --check", wanted.has_check or not record.has_check),
    ):
        if not matches:
            message = f"the unfinished rollout has {what}"
            advice = _take_over_advice([stage.title for stage in stages])
            raise Failure(REFUSED, "rollout_differs", message, advice)
    return record


def _take_over_advice(titles: Sequence[str]) -> str:
    return f"Repeat its command with --continue, or run: {undo_command(titles)}"


@contextmanager
def _unfinished_on_errors(titles: Sequence[str]) -> Iterator[None]:
    """Turn each error, Ctrl-C and SIGTERM into a failure that says how to go on."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    except StageLost as error:
        advice = "If that command was --continue or --undo, it now finishes the rollout."
        raise Failure(UNFINISHED, "rollout_taken_over", str(error), advice) from error
    except (KeyboardInterrupt, Failure, RequestFailed, OutcomeUnknown) as error:
        message = f"the rollout is unfinished: {str(error) or 'interrupted'}"
        advice = (isinstance(error, Failure) and error.advice) or _take_over_advice(titles)
        raise Failure(UNFINISHED, "rollout_unfinished", message, advice) from error
    finally:
        signal.signal(signal.SIGTERM, before)


def _claim(
    stages: Sequence[Stage], record: StageRecord, rules: RulesChange | None
) -> Failure | None:
    """Claim the stages of a new rollout. If one is refused, free the others, and return why."""
    try:
        for stage in stages:
            stage.claim(record, rules)
    except (StageLost, RequestFailed) as error:
        if isinstance(error, Unavailable):
            raise
        for stage in reversed(stages):
            stage.release()
        if isinstance(error, RequestFailed):
            return failure_for(error)
        return Failure(REFUSED, "rollout_in_progress", str(error), "Wait for it.")
    return None


def _run(steps: Rollout, files: RolloutFiles | None, unreachable: Sequence[str]) -> Failure | str:
    """Finish or undo a rollout. Return its failure, or the sentence for its success."""
    if steps.has_phase(StagePhase.DONE):
        steps.finish()
        if files is None:
            advice = "To take it back, roll out the earlier files."
            return Failure(REFUSED, "rollout_done", "all stages had passed already", advice)
        if other := steps.stage_without(files):  # a writer of the first stage can forge `done`
            message = f"the records say that all stages have passed, but {other} has other files"
            return Failure(REFUSED, "bad_rollout_state", message, "Start a new rollout.")
        return "The rollout is complete."
    if files is None:
        return f"The rollout is {steps.undo(unreachable)}."
    if steps.has_phase(StagePhase.UNDOING, StagePhase.UNDONE):
        return Failure(
            UNDONE, "rollout_undone", f"the rollout had failed before. It is {steps.undo()}"
        )
    try:
        steps.advance(files)
    except (StageFailed, Failure, RequestFailed, OutcomeUnknown) as error:
        steps.require_owned()  # after a takeover, the machines answer the other process
        details = error.details if isinstance(error, StageFailed) else []
        say(f"Failed: {error}")
        say_lines(details)
        document: dict[str, object] = {"details": details}
        advice = _REPAIR_ADVICE if isinstance(error, CheckFailedBefore) else ""
        if (advice or steps.is_repair) and steps.has_begun:
            titles = [result.namespace for result in steps.results.values()]
            message = f"the rollout has stopped, and nothing is undone. {error}"
            advice = f"{advice or _OTHER_REPAIR_ADVICE} {_take_over_advice(titles)}"
            return Failure(UNFINISHED, "rollout_unfinished", message, advice, document)
        outcome = steps.undo()
        if all(result.state == "untouched" for result in steps.results.values()):
            return Failure(
                REFUSED, "rollout_not_begun", f"no stage has changed. {error}", advice, document
            )
        first = "".join(details[:1]) + (f" (and {len(details) - 1} more)" if details[1:] else "")
        return Failure(
            UNDONE, "rollout_undone", f"the rollout is {outcome}. {error}", first, document
        )
    steps.finish()
    if failing := [
        result.namespace for result in steps.results.values() if result.check_still_fails
    ]:
        return f"The rollout is complete, but the check still fails in {', '.join(failing)}."
    return "The rollout is complete."
