"""The course of a rollout: claim all stages, change one after the other, and finish or undo.

No write is atomic across namespaces, so a rollout is a saga: a series of steps, each with a step
that compensates it. A stage saves its old values, changes, and is watched for the time of the bake.
If one fails, all stages so far get their old values back.

Decides: when the check runs, and which of its failures count.
Keeps true:
* A check that has failed before a change never fails that change. The stage stays as it is, unless
  the rollout is a repair.
* Otherwise a stage passes only with a check that passes, whatever the tolerance is.
* A stage changes only after all earlier ones have passed, and while they are well.
* The first stage is claimed first, and released last. Its phase `done` commits the rollout.
* Once any stage is `undoing` or `undone`, no process continues the rollout.
In and out: files and options in; writes, and lines on stderr, out.
"""

import json
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from kvp2p.client import OutcomeUnknown, RequestFailed
from kvp2p.schema.status.wording import counted
from kvp2p.tools.bulk.formats.directory import SkippedKeys
from kvp2p.tools.bulk.spool import SpooledValue
from kvp2p.tools.bulk.writes import KeyWrite
from kvp2p.tools.failures import NOT_FOUND, Failure
from kvp2p.tools.output import escaped, say
from kvp2p.tools.rollout.records import (
    BakeTimes,
    KeyContent,
    PlannedChange,
    StagePhase,
    StagePlan,
    StageRules,
    tolerated_of,
)
from kvp2p.tools.rollout.stage import Stage
from kvp2p.tools.rollout.stage_health import POLL_S, StageFailed, StageHealth
from kvp2p.tools.sync.hooks import run_hook

CHECK_INTERVAL_S: Final = 10.0  # about as often as Prometheus has new samples
LINES_SHOWN_MAX: Final = 50  # --json has all


class CheckFailedBefore(StageFailed):
    """The check fails in a stage that does not have the change yet."""


class RolloutFiles:
    """The `contents` of a directory by key, its `values` by digest, and its own `digest`."""

    def __init__(self, writes: Iterable[KeyWrite], skipped: SkippedKeys) -> None:
        self.skipped = skipped
        self.contents: dict[str, KeyContent] = {}
        self.values: dict[str, SpooledValue] = {}
        for write in writes:
            assert write.value is not None
            content = KeyContent.of(write.value.read(), headers=dict(write.headers or {}))
            self.contents[write.key] = content
            self.values[content.digest] = write.value
        # Without the types, because another machine may guess other ones.
        digests = sorted((key, content.digest) for key, content in self.contents.items())
        digests += sorted((path, "skipped") for path in skipped.paths)
        digests += [(pattern, "excluded") for pattern in skipped.excluded.lines]
        self.digest = KeyContent.of(json.dumps(digests).encode()).digest


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutOptions:
    """The options of the command. None is an option that was not given."""

    bake_s: int
    check: str | None
    timeout_s: int
    warm_up_s: int | None
    closed_max: str | None
    failed_checks_max: str | None
    is_repair: bool
    requires_sites: bool

    def rules_after(self, earlier: StageRules) -> StageRules:
        """Return the rules of a stage: these options, and otherwise those of its record."""
        return replace(
            earlier,
            warm_up_s=earlier.warm_up_s if self.warm_up_s is None else self.warm_up_s,
            closed_max=self.closed_max or earlier.closed_max,
            failed_checks_max=self.failed_checks_max or earlier.failed_checks_max,
            is_repair=self.is_repair or earlier.is_repair,
            timeout_s=self.timeout_s,
            requires_sites=self.requires_sites or earlier.requires_sites,
        )


class StageResult(Struct, kw_only=True):
    """A stage for --json. `state` is untouched, changed, passed or undone.

    `closed` describes who was missing before the change, `closed_since` who has closed after it,
    and `unconfirmed` who lacks the undo. `check_still_fails` is only for a repair.
    """

    namespace: str
    state: str = "untouched"
    create: int = 0
    overwrite: int = 0
    delete: int = 0
    machines: int = 0
    closed: list[str] = []
    closed_since: list[str] = []
    failed_checks: int = 0
    check_still_fails: bool = False
    left_alone: list[str] = []
    unconfirmed: list[str] = []


class Rollout:
    """The steps of a rollout whose stages this process has claimed."""

    def __init__(
        self,
        stages: Sequence[Stage],
        health: StageHealth,
        options: RolloutOptions,
        show: Callable[[str], None],
    ) -> None:
        self._stages = stages
        self._health = health
        self._options = options
        self._show = show
        self._failing_before: set[Stage] = set()
        self._failed_checks: Counter[Stage] = Counter()  # since the tolerance last began anew
        self.results = {stage: StageResult(namespace=stage.title) for stage in stages}

    def has_phase(self, *phases: StagePhase) -> bool:
        """Return whether any stage is in one of these phases."""
        return any(stage.own_record.phase in phases for stage in self._stages)

    @property
    def has_begun(self) -> bool:
        """Whether a stage may have a part of the change. A write may have an unknown outcome."""
        return any(stage.own_record.plan for stage in self._stages)

    @property
    def is_repair(self) -> bool:
        return any(stage.rules.is_repair for stage in self._stages)

    def require_owned(self) -> None:
        """Raise StageLost after a takeover, which begins with the first stage."""
        self._stages[0].require_owned()

    def advance(self, files: RolloutFiles) -> None:
        """Bring all stages to `passed`. Raises StageFailed, and the errors of a stage."""
        if all(stage.own_record.phase is StagePhase.WAITING for stage in self._stages):
            if not any(stage.differences(files.contents, files.skipped) for stage in self._stages):
                say("No stage differs from the directory, so nothing is written or checked.")
                return
            for stage in self._stages[1:]:  # fail now, and not after all earlier stages
                if not stage.rules.is_repair:
                    self._check_before(stage)
                self._health.call_roll(stage)
        for number, stage in enumerate(self._stages, start=1):
            say(f"Stage {number} of {len(self._stages)}: {escaped(stage.title)}")
            self._advance(stage, files)

    def _advance(self, stage: Stage, files: RolloutFiles) -> None:
        health, result = self._health, self.results[stage]
        phase = stage.own_record.phase
        plan = self._prepare(stage, files) if phase is StagePhase.WAITING else stage.plan()
        counts = Counter(map(_kind_of, plan.changes))
        result.create, result.overwrite = counts["create"], counts["overwrite"]
        result.delete = counts["delete"]
        say(
            f"  creates {counted(result.create, 'key')}, overwrites {result.overwrite}, and "
            f"deletes {result.delete}"
        )
        # An incident may hide from one check. So `--continue --repair` asks again.
        asks_again = self._options.is_repair and phase is not StagePhase.WAITING
        if plan.check_failed or (asks_again and self._check_before(stage)):
            self._failing_before.add(stage)
        health.observe(stage, plan.roll_call)
        if phase in (StagePhase.WAITING, StagePhase.WRITING):
            health.require_health()
            stage.apply(plan, files.values)
            _require_no_other_writer(stage, stage.left_alone)
        result.state = "changed"
        health.confirm(stage)
        if phase is not StagePhase.PASSED:
            self._bake(stage, files)
            stage.enter(StagePhase.PASSED)
        result.state = "passed"
        for earlier in health.stages:
            self._note_closed(earlier)
        machines = f" on {counted(result.machines, 'machine')}" if result.machines else ""
        say(f"  has passed{machines}")

    def _note_closed(self, stage: Stage) -> None:
        result, lines = self.results[stage], self._health.closed_lines(stage)
        say_lines(f"closed after the change: {line}" for line in {*lines} - {*result.closed_since})
        result.closed_since = lines
        result.machines = self._health.open_machines(stage)

    def _prepare(self, stage: Stage, files: RolloutFiles) -> StagePlan:
        check_failed = self._check_before(stage)
        roll_call, closed = self._health.call_roll(stage)
        self.results[stage].closed = closed
        say_lines(f"closed before the change: {line}" for line in closed)
        differences = stage.differences(files.contents, files.skipped)
        plan = StagePlan(differences, roll_call, check_failed or UNSET)
        stage.save(plan)
        return plan

    def _bake(self, stage: Stage, files: RolloutFiles) -> None:
        """Watch a stage. At the end, it and all earlier ones must prove their health once more."""
        warm_up_s, bake_s = stage.rules.warm_up_s, self._options.bake_s
        warm_up = f", after a warm-up of {warm_up_s} s" if warm_up_s else ""
        from_ms = time.time_ns() // 1_000_000 + 1_000 * warm_up_s
        stage.begin_bake(BakeTimes(from_ms, from_ms + 1_000 * bake_s))
        say(f"  has arrived; watching it for {bake_s} s{warm_up}")
        self._watch(f"{stage.title}: warm-up", time.monotonic() + warm_up_s)
        self._failed_checks.clear()
        began_at = time.monotonic()
        end = began_at + bake_s
        while (check_at := time.monotonic() + CHECK_INTERVAL_S) < end:
            self._watch(stage.title, check_at, end)
            self._check(stage)
        self._watch(stage.title, end)
        changed = self._health.stages
        for earlier in changed:
            self._require_passing_check(earlier)
        for earlier in changed:
            earlier.touch()
        for earlier in changed:
            self._health.confirm(earlier)
            # Otherwise a repair by hand would let the faulty files pass.
            differences = earlier.differences(files.contents, files.skipped)
            _require_no_other_writer(earlier, list(_with_other_values(differences)))
        self._health.require_whole_bake(stage, began_at)

    def _watch(self, subject: str, until: float, end: float | None = None) -> None:
        """Require health until a monotonic time, and show how long it is until `end`."""
        while time.monotonic() < until:
            self._health.require_health()
            self._show(f"{subject}: {(end or until) - time.monotonic():.0f} s left")
            time.sleep(POLL_S)
        self.require_owned()

    # --- the check

    def _check_before(self, stage: Stage) -> bool:
        """Return whether the check fails before a repair. Otherwise raise CheckFailedBefore."""
        if stage.rules.is_repair:
            if problem := self._run_check(stage):
                when = (
                    "before the change" if stage.own_record.phase is StagePhase.WAITING else "now"
                )
                say(f"  {when}, the check {problem}")
                say("  so it cannot fail this stage")
            return bool(problem)
        self._failed_checks.clear()
        self._require_passing_check(stage)
        return False

    def _require_passing_check(self, stage: Stage) -> None:
        while not self._check(stage):
            self._watch(f"{stage.title}: next check", time.monotonic() + CHECK_INTERVAL_S)

    def _check(self, stage: Stage) -> bool:
        """Run the check. Return False if it has used up some tolerance, and raise without any."""
        problem, result = self._run_check(stage), self.results[stage]
        result.failed_checks += bool(problem)
        if stage in self._failing_before:
            if problem and not result.check_still_fails:
                say(f"  in {escaped(stage.title)}, the check still {problem}")
            result.check_still_fails = bool(problem)
            return True
        if not problem:
            return True
        self._failed_checks[stage] += 1
        count = self._failed_checks[stage]
        checks = max(1, math.ceil(self._options.bake_s / CHECK_INTERVAL_S))
        if count <= (count_max := tolerated_of(stage.rules.failed_checks_max, checks)):
            tolerated = f"tolerated ({count} of {count_max})"
            say(f"  {tolerated}: in {escaped(stage.title)}, the check {problem}")
            return False
        if stage.own_record.phase is StagePhase.WAITING:
            raise CheckFailedBefore(stage, f"before the change, the check {problem}")
        raise StageFailed(stage, f"the check {problem}")

    def _run_check(self, stage: Stage) -> str:
        if self._options.check is None:
            return ""
        self._show(f"{stage.title}: running the check")
        return run_hook(
            self._options.check,
            self._options.timeout_s,
            variables={"KVP2P_STAGE": stage.title, "KVP2P_PHASE": stage.own_record.phase},
            meanwhile=self._health.require_health,
        )

    # --- the end

    def finish(self) -> None:
        """Commit the rollout, and free its stages."""
        if self.has_phase(StagePhase.PASSED, StagePhase.DONE):  # otherwise nothing was changed
            self._stages[0].enter(StagePhase.DONE)
        self._release()

    def stage_without(self, files: RolloutFiles) -> str | None:
        """Return the title of a stage whose values differ from the files."""
        for stage in self._stages:
            if any(_with_other_values(stage.differences(files.contents, files.skipped))):
                return stage.title
        return None

    def undo(self, unreachable: Sequence[str] = ()) -> str:
        """Undo all stages, wait for that to arrive, and free them. Return the outcome in words.

        If any stage is `unreachable`, undo the other stages, keep them claimed, and raise Failure.
        """
        errors: list[Exception] = list(map(_unreachable, unreachable))
        undone = []
        for stage in reversed(self._stages):
            try:
                stage.undo()
                if stage is not self._stages[0]:
                    stage.delete_saved_values()  # within a quota, earlier stages may need the room
            except (Failure, RequestFailed, OutcomeUnknown) as error:
                is_gone = isinstance(error, RequestFailed) and error.is_missing_namespace
                # Go on: the other stages must not keep the change.
                errors.append(_unreachable(stage.id) if is_gone else error)
            else:
                undone += [stage] if stage.own_record.plan else []
        for stage in undone:
            result = self.results[stage]
            result.state = "undone"
            result.left_alone = stage.left_alone
            say(f"{escaped(stage.title)} has its old keys again")
            say_lines(f"{key}: changed meanwhile, and left alone" for key in stage.left_alone)
        if errors:
            raise errors[0]
        for stage in undone:
            self.results[stage].unconfirmed = lines = self._health.confirm_undo(stage)
            outcome = "is not confirmed by:" if lines else "has arrived"
            say(f"The undo of {escaped(stage.title)} {outcome}")
            say_lines(lines)
        self._release()
        count = sum(len(result.unconfirmed) for result in self.results.values())
        return (
            f"undone, but {count} of its machines and nodes did not confirm that"
            if count
            else "undone"
        )

    def _release(self) -> None:
        for stage in reversed(self._stages):
            stage.release()


def say_lines(lines: Iterable[str]) -> None:
    """Print the first of some details, indented."""
    ordered = sorted(lines)
    for line in ordered[:LINES_SHOWN_MAX]:
        say(f"  {escaped(line)}")
    if len(ordered) > LINES_SHOWN_MAX:
        say(f"  and {len(ordered) - LINES_SHOWN_MAX} more")


def _unreachable(namespace: str) -> Failure:
    advice = (
        "Undelete it, or use a token for all stages, and run `kvp2p rollout --undo`. If it is gone "
        "for good, free each other stage: kvp2p delete STAGE --prefix .kvp2p/"
    )
    message = f"the stage {namespace} is deleted, or the token has no right there"
    return Failure(NOT_FOUND, "namespace_not_found", message, advice)


def _kind_of(change: PlannedChange) -> str:
    if change.old is None:
        return "create"
    return "delete" if change.new is None else "overwrite"


def _with_other_values(changes: Iterable[PlannedChange]) -> Iterable[str]:
    """Yield the keys that differ in more than their types or metadata."""
    for change in changes:
        if not (change.old and change.new and change.old.digest == change.new.digest):
            yield change.key


def _require_no_other_writer(stage: Stage, keys: Sequence[str]) -> None:
    if keys:
        raise StageFailed(stage, f"another writer has changed {counted(len(keys), 'key')}", keys)
