"""The state of rollouts and their machines, for `kvp2p rollout --status`.

Decides: what a report proves about the files of its machine. The text groups equal machines.
Keeps true: nothing is written. An invalid record or plan is a `problem`, and hides no other stage.
In and out: stages in; a `RolloutStatus` out, which is the document of --json.
"""

from __future__ import annotations

import shlex
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from kvp2p.client import KeyPage, Namespace, RequestFailed, Unavailable
from kvp2p.schema.status.edges import some_of
from kvp2p.schema.status.wording import counted, format_duration
from kvp2p.tools.failures import Failure
from kvp2p.tools.rollout.heartbeat import command_state
from kvp2p.tools.rollout.records import TIMEOUT_S_DEFAULT, StagePhase, StageRecord, StageRules
from kvp2p.tools.rollout.report_scope import ReportScope, scope_of, sites_of
from kvp2p.tools.rollout.stage import Stage
from kvp2p.tools.rollout.steps import LINES_SHOWN_MAX
from kvp2p.tools.rollout.takeover import require_agreement
from kvp2p.tools.sync.reports import MESSAGE_CHARS_MAX, SyncReport, parse_report

if TYPE_CHECKING:
    from kvp2p.client.client import Client

_UNDO_PHASES: Final = (StagePhase.UNDOING, StagePhase.UNDONE)
_STATES: Final = ("refused", "silent", "waiting", "ended", "running")  # in the order of the text
_COMMAND_STATES: Final = {
    "running": "Its command is running.",
    "stopped": "Its command has stopped. Nothing goes on by itself.",
    "silent": "Its command is silent: it was killed, or cannot reach the cluster.",
    "unknown": "It is unknown whether its command still runs.",
}
_FILES: Final = {
    "new": "the new files",
    "old": "the old files",
    "last_good": "the last good files",
    "unknown": "unconfirmed files",
}


class MachineStatus(Struct, kw_only=True):
    """A machine in one stage. `state` is running, refused, waiting, ended or silent.

    `files` is new, old, last_good or unknown, and None without a rollout. `version` is that of the
    newest key in its files. `message` says why it refuses or waits.
    """

    name: str
    state: str
    files: str | None = None
    version: str | None = None
    edge: str | None = None
    message: str | None = None


class BakeStatus(Struct, kw_only=True):
    """The last bake that was begun. Its times pass also if the command has ended."""

    duration_s: int
    elapsed_s: int  # may exceed the duration
    warm_up_left_s: int


class StageStatus(Struct, kw_only=True):
    """A stage. Without a record, `phase` is free. `rules` are its options.

    `ignored_reports` are the keys of the reports that name this stage, but do not count for it.
    """

    namespace: str
    rollout: str | None = None
    phase: str = "free"
    rules: StageRules | None = None
    bake: BakeStatus | None = None
    check_failed_before: bool = False
    closed_edges: list[str] = []
    machine_states: list[MachineStatus] = []
    ignored_reports: list[str] = []
    problem: str | None = None


class UnfinishedRollout(Struct, kw_only=True):
    """A rollout, with the titles of its stages.

    `command_state` is running, stopped, silent or unknown, by the heartbeat of its process.
    `continue_command` and `undo_command` are None if `kvp2p rollout` would refuse that option.
    """

    id: str
    started_ms: int
    stages: list[str]
    command_state: str = "unknown"
    continue_command: str | None = None
    undo_command: str | None = None
    problem: str | None = None


class RolloutStatus(Struct, kw_only=True):
    """The unfinished rollouts. `stages` has theirs, and those that --stage or --reports names."""

    rollouts: list[UnfinishedRollout]
    stages: list[StageStatus]


def undo_command(titles: Iterable[str]) -> str:
    """Return the command that undoes the rollout in these stages, quoted for a shell."""
    return shlex.join(["kvp2p", "rollout", "--undo", *_stage_options(titles)])


def _stage_options(titles: Iterable[str]) -> list[str]:
    return [word for title in titles for word in ("--stage", title)]


class StatusReader:
    """Reads the status. `reports` is for the stages whose record names no such namespace."""

    def __init__(
        self,
        client: Client,
        open_stage: Callable[[Namespace], Stage],
        reports: str | None,
        *,
        requires_sites: bool,
    ) -> None:
        self._client = client
        self._requires_sites = requires_sites
        self._sites_of = cache(partial(sites_of, client))
        self._visible = {each.id: open_stage(each) for each in client.namespaces(linearizable=True)}
        self._default_reports = reports and client.namespace_id(reports)
        self._reports: dict[str, dict[str, SyncReport]] = {}
        self._problems: dict[str, str | None] = {}  # of each stage that was read

    def read(self, named: Sequence[str]) -> RolloutStatus:
        """Return the rollouts in the stages with these ids, or in all that the token can read."""
        chosen = [
            self._visible[stage] for stage in named or self._visible if stage in self._visible
        ]
        listed: dict[Stage, None] = {}
        rollouts: dict[str, UnfinishedRollout] = {}
        for stage in chosen:
            self._read_record(stage, skips_forbidden=not named)
        reports = self._reports_in(self._default_reports).values()
        for stage in chosen:
            if (record := stage.record) and record.rollout not in rollouts:
                stages = [self._visible[other] for other in record.stages if other in self._visible]
                listed |= dict.fromkeys(stages)
                claimants = [
                    each for each in chosen if each.record and each.record.rollout == record.rollout
                ]
                rollouts[record.rollout] = self._rollout(record, [*stages, *claimants])
            if named or record or self._problems[stage.id] or any(map(stage.is_in, reports)):
                listed[stage] = None
        return RolloutStatus(rollouts=[*rollouts.values()], stages=[*map(self._stage, listed)])

    def _read_record(self, stage: Stage, *, skips_forbidden: bool = False) -> None:
        if stage.id in self._problems:
            return
        self._problems[stage.id] = None
        try:
            stage.read()
        except Unavailable:
            raise
        except (Failure, RequestFailed) as error:
            if not (skips_forbidden and error.code == "forbidden"):
                self._problems[stage.id] = str(error)

    def _title_of(self, namespace: str) -> str:
        return self._visible[namespace].title if namespace in self._visible else namespace

    def _rollout(self, record: StageRecord, stages: Sequence[Stage]) -> UnfinishedRollout:
        titles = list(map(self._title_of, record.stages))
        found = UnfinishedRollout(id=record.rollout, started_ms=record.started_ms, stages=titles)
        for stage in stages:
            self._read_record(stage)
        try:
            require_agreement(stages)
        except Failure as failure:
            found.problem = f"{failure.message}. {failure.advice}"
            return found
        if hidden := sorted(set(record.stages) - self._visible.keys()):
            found.problem = f"deleted, or without a right for this token: {', '.join(hidden)}"
        held = next(stage for stage in stages if stage.record)
        found.command_state = command_state(self._client, held)
        phases = {stage.record.phase for stage in stages if stage.record}
        if StagePhase.DONE not in phases:
            found.undo_command = undo_command(titles)
        if phases.isdisjoint(_UNDO_PHASES):
            words = ["kvp2p", "rollout", "DIRECTORY", *_stage_options(titles)]
            words += ["--reports", self._title_of(record.reports)] if record.reports else []
            words += ["--bake", f"{record.bake_s}s"]
            words += ["--check", "COMMAND"] if record.has_check else []
            if (timeout_s := stages[0].rules.timeout_s) != TIMEOUT_S_DEFAULT:
                words += ["--timeout", str(timeout_s)]
            found.continue_command = shlex.join([*words, "--continue"])
        return found

    def _stage(self, stage: Stage) -> StageStatus:
        status = StageStatus(namespace=stage.title, problem=self._problems[stage.id])
        record, expected = stage.record, set[str]()
        if record is None and status.problem:
            status.phase = "unknown"
        elif record is not None:
            status.rollout, status.phase, status.rules = record.rollout, record.phase, stage.rules
            status.bake = _bake_of(record)
            try:
                if plan := stage.plan() if record.plan else None:
                    status.check_failed_before = bool(plan.check_failed)
                    status.closed_edges = plan.roll_call.closed_edges
                    expected = {*plan.roll_call.machines}
            except (Failure, RequestFailed) as error:
                if record.phase not in (StagePhase.PASSED, StagePhase.DONE, StagePhase.UNDONE):
                    status.problem = str(error)  # in those phases, the end deletes the plan
        if (namespace := (record and record.reports) or self._default_reports) is None:
            return status
        try:
            reports, scope = self._reports_in(namespace), self._scope_of(stage, namespace)
        except RequestFailed as error:
            status.problem = f"the reports cannot be read: {error}"
            return status
        names = expected | {name for name, report in reports.items() if stage.is_in(report)}
        counting = sorted(filter(scope.counts, names))
        status.machine_states = [_machine(stage, name, reports.get(name)) for name in counting]
        status.ignored_reports = sorted(names.difference(counting))
        return status

    def _scope_of(self, stage: Stage, reports: str) -> ReportScope:
        of_stage, of_reports = self._sites_of(stage.id), self._sites_of(reports)
        if of_stage is None or of_reports is None:
            return ReportScope(requires_sites=False)
        requires_sites = self._requires_sites or stage.rules.requires_sites
        return scope_of(of_stage, of_reports, requires_sites=requires_sites)

    def _reports_in(self, namespace: str | None) -> Mapping[str, SyncReport]:
        if namespace is None:
            return {}
        if namespace not in self._reports:
            self._reports[namespace] = dict(self._read_reports(namespace))
        return self._reports[namespace]

    def _read_reports(self, namespace: str) -> Iterator[tuple[str, SyncReport]]:
        """A page lacks the large values. They are no reports, so they are not fetched."""
        read = partial(self._client.list_page, namespace, values=True, linearizable=True)
        page: KeyPage | None = read()
        while page is not None:
            for key in page.keys:
                if report := parse_report(key.value or b""):
                    yield key.name, report
            page = None if page.cursor is None else read(cursor=page.cursor)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _bake_of(record: StageRecord) -> BakeStatus | None:
    if record.phase is not StagePhase.BAKING or not (times := record.bake):
        return None
    elapsed_s = (_now_ms() - times.from_ms) // 1_000
    return BakeStatus(
        duration_s=(times.until_ms - times.from_ms) // 1_000,
        elapsed_s=max(0, elapsed_s),
        warm_up_left_s=max(0, -elapsed_s),
    )


def _machine(stage: Stage, name: str, report: SyncReport | None) -> MachineStatus:
    if report is None:
        return MachineStatus(name=name, state="silent", files="unknown")
    claims = {"refused": report.refused, "ended": report.has_ended, "waiting": report.waiting}
    message = report.refused or report.waiting
    return MachineStatus(
        name=name,
        state=next((state for state, holds in claims.items() if holds), "running"),
        files=_files_of(stage, report),
        version=stage.entry_in(report.versions),
        edge=report.edge,
        message=message and message[:MESSAGE_CHARS_MAX],
    )


def _files_of(stage: Stage, report: SyncReport) -> str | None:
    if report.refused:
        return "last_good"
    if (record := stage.record) is None:
        return None
    is_untouched = record.phase in (StagePhase.WAITING, StagePhase.WRITING) or not record.plan
    if record.phase is StagePhase.UNDONE and not is_untouched:
        # The first version of the undo is not recorded, so only the present one is a proof.
        return "old" if stage.version in report.rollouts.values() else "unknown"
    if stage.runs_change(report):
        return "new"
    return "old" if is_untouched and not record.has_change else "unknown"


def describe_status(status: RolloutStatus) -> Iterator[str]:
    """Yield the lines of the text. They may have any characters of a report."""
    if not status.rollouts:
        yield "There is no unfinished rollout."
    for rollout in status.rollouts:
        age = format_duration(max(0, _now_ms() - rollout.started_ms))
        yield f"A rollout began {age} ago, and is unfinished: {' > '.join(rollout.stages)}"
        yield _COMMAND_STATES[rollout.command_state]
    for stage in status.stages:
        yield ""
        yield from _describe_stage(stage)
    for rollout in status.rollouts:
        yield ""
        if rollout.problem:
            yield f"Problem: {rollout.problem}"
        if rollout.continue_command:
            yield "If its command no longer runs, continue it with the same files and check:"
            yield f"  {rollout.continue_command}"
        if rollout.undo_command:
            yield "To undo it:" if rollout.continue_command else "To complete its undo:"
            yield f"  {rollout.undo_command}"


def _describe_stage(stage: StageStatus) -> Iterator[str]:
    yield f"{stage.namespace}: {stage.phase}{_describe_bake(stage.bake)}"
    if stage.problem:
        yield f"  problem: {stage.problem}"
    if stage.rules and (options := _options_of(stage.rules)):
        yield f"  options: {options}"
    if stage.check_failed_before:
        yield "  its check had failed before the change"
    if edges := stage.closed_edges:
        yield f"  edges that were closed before the change: {some_of(edges, len(edges))}"
    if ignored := stage.ignored_reports:
        yield f"  reports that do not count: {some_of(ignored, len(ignored))}"
    groups: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for machine in stage.machine_states:
        files = _FILES[machine.files] if machine.files else f"the version {machine.version or '-'}"
        groups[machine.state, files, machine.message or ""].append(machine.name)
    ordered = sorted(groups, key=lambda key: (_STATES.index(key[0]), -len(groups[key])))
    usual = next((key for key in ordered if key[0] == "running"), None)
    # The usual machines are never cut off, however many different refusals there are.
    for number, key in enumerate(ordered):
        if key == usual or number < LINES_SHOWN_MAX:
            yield from _describe_group(*key, groups[key], is_usual=key == usual)
    if rest := sum(len(groups[key]) for key in ordered[LINES_SHOWN_MAX:] if key != usual):
        yield f"  and {counted(rest, 'other machine')}; --json has all"


def _describe_group(
    state: str, files: str, message: str, names: list[str], *, is_usual: bool
) -> Iterator[str]:
    more = len(names) - LINES_SHOWN_MAX
    listed = ", ".join(names[:LINES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
    listed = some_of(names, len(names)) if is_usual else listed
    yield f"  {len(names):4} {state}, with {files}: {listed}"
    if message:
        yield f"       {message}"


def _describe_bake(bake: BakeStatus | None) -> str:
    if bake is None:
        return ""
    if bake.warm_up_left_s:
        return f"; the warm-up ends in {bake.warm_up_left_s} s, before {bake.duration_s} s of bake"
    if (over_s := bake.elapsed_s - bake.duration_s) > 0:
        overdue = format_duration(1_000 * over_s)
        return f"; the bake of {bake.duration_s} s was due to end {overdue} ago"
    return f" for {bake.elapsed_s} of {bake.duration_s} s"


def _options_of(rules: StageRules) -> str:
    options = {
        "--require-sites": rules.requires_sites,
        "--repair": rules.is_repair,
        f"--warm-up {rules.warm_up_s}s": rules.warm_up_s,
        f"--closed-max {rules.closed_max}": rules.closed_max != "0",
        f"--failed-checks-max {rules.failed_checks_max}": rules.failed_checks_max != "0",
    }
    return " ".join(option for option, is_set in options.items() if is_set)
