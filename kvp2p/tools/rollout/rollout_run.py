"""Publishes a directory in stages, and undoes it if a stage fails: a canary release.

A bad file should reach a few machines, not all. So each *stage* is a namespace that some machines
follow with `kvp2p sync`. A rollout claims all stages, changes the first, and watches it for a
while, the *bake*. Only then does it change the next. The old values are saved in the stages, so a
failure can restore them, and any machine can take over from a process that was killed.

This module chooses the rollout to begin or to take over, and its outcome. `steps.py` has the steps,
and `takeover.py` finds an unfinished rollout.
Keeps true:
* After the exit codes 0, 3 and 8, this process holds no stage.
* A failure undoes the rollout, unless the old files may be the faulty ones: in a repair, and after
  a check that has failed before the change. The rollout then stops, and stays unfinished.
In and out: the functions raise Failure. Only the main thread may roll out or undo, because both
handle SIGTERM.
"""

from __future__ import annotations

import secrets
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from kvp2p.client import Namespace, OutcomeUnknown, RequestFailed, Unavailable
from kvp2p.schema.status.wording import format_duration
from kvp2p.tools.bulk.formats.directory import SkippedKeys, patterns_of, read_directory
from kvp2p.tools.bulk.spool import Spool, open_spool
from kvp2p.tools.bulk.writes import RETRY_S
from kvp2p.tools.failures import REFUSED, UNDONE, UNFINISHED, Failure, usage
from kvp2p.tools.output import say, text_progress
from kvp2p.tools.reserved_keys import IMPORT_PREFIX
from kvp2p.tools.rollout.heartbeat import beating
from kvp2p.tools.rollout.records import STAGES_MAX, StagePhase, StageRecord
from kvp2p.tools.rollout.report_scope import require_own_prefixes
from kvp2p.tools.rollout.stage import RulesChange, Stage, StageLost
from kvp2p.tools.rollout.stage_health import StageFailed, StageHealth
from kvp2p.tools.rollout.status import RolloutStatus, StatusReader, undo_command
from kvp2p.tools.rollout.steps import (
    CheckFailedBefore,
    Rollout,
    RolloutFiles,
    RolloutOptions,
    say_lines,
)
from kvp2p.tools.rollout.takeover import agreed_record, find_hidden_stage, take_over, undo_scope
from kvp2p.tools.session import Session, failure_for

if TYPE_CHECKING:
    from kvp2p.client.client import Client

_REDRAW_S: Final = 0.1
_REPAIR_ADVICE: Final = "If these files repair what the check finds, add --repair."
_OTHER_REPAIR_ADVICE: Final = (
    "An undo would bring the faulty files back. For a repair with other files, first run "
    "`kvp2p delete STAGE --prefix .kvp2p/` for each stage, unless --status shows one as writing."
)


class RolloutOutcome(NamedTuple):
    """A success, as a sentence and as the document for --json."""

    text: str
    document: dict[str, object]


def roll_out(
    session: Session,
    directory: Path,
    titles: Sequence[str],
    options: RolloutOptions,
    *,
    reports: str | None = None,
    exclude: Sequence[str] | None = None,
    include: Sequence[str] | None = None,
    continues: bool = False,
) -> RolloutOutcome:
    """Publish a directory in the stages with these titles, in order.

    `reports` is the namespace in which the machines report. With `continues`, take over an
    unfinished rollout of the same files.
    """
    if reports is None and options.check is None:
        usage("a stage needs a sign of health; add --reports, --check, or both")
    _require_count(titles)
    with open_spool() as spool, session.client(RETRY_S) as client:
        skipped = SkippedKeys(excluded=patterns_of(exclude))
        files = RolloutFiles(read_directory(directory, spool, skipped, include), skipped)
        return _perform(client, spool, titles, options, files, reports, continues=continues)


def undo_rollout(
    session: Session, titles: Sequence[str], options: RolloutOptions
) -> RolloutOutcome:
    """Take over the unfinished rollout that holds these stages, and undo all its stages."""
    _require_count(titles)
    with open_spool() as spool, session.client(RETRY_S) as client:
        return _perform(client, spool, titles, options, files=None, reports=None, continues=False)


def read_status(
    session: Session, titles: Sequence[str], reports: str | None, *, requires_sites: bool = False
) -> RolloutStatus:
    """Return the unfinished rollouts, and which machine runs what. This writes nothing."""
    with open_spool() as spool, session.client() as client:
        named = [client.namespace_id(title, linearizable=True) for title in titles]
        open_stage = partial(Stage, client, spool=spool, show=lambda _: None)
        return StatusReader(client, open_stage, reports, requires_sites=requires_sites).read(named)


def _require_count(titles: Sequence[str]) -> None:
    if not titles:
        usage("name each stage with --stage")
    if len(titles) > STAGES_MAX:
        usage(f"there are {len(titles)} stages; the limit is {STAGES_MAX}")


def _perform(
    client: Client,
    spool: Spool,
    titles: Sequence[str],
    options: RolloutOptions,
    files: RolloutFiles | None,
    reports: str | None,
    *,
    continues: bool,
) -> RolloutOutcome:
    """Claim the stages, and bring the files to them. Without files, undo them."""
    undoes = files is None
    stages: list[Stage] = []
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
        health = StageHealth(client, options.timeout_s, show)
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
    return RolloutOutcome(outcome, document)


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
