"""Finds and claims the stages of an unfinished rollout, for `--continue` and `--undo`.

Each writer of a stage can forge its record. So a record decides only about its own stage.
Keeps true:
* A stage's own record decides whether it belongs to the rollout, and what happens to it.
* If the records of two stages disagree, no stage changes.
* A namespace is claimed only if it has a record or saved values, or if the caller has named it.
In and out: the stages that the caller has named in. The functions raise Failure.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from kvp2p.client import Namespace, RequestFailed, Unavailable
from kvp2p.tools.failures import NOT_FOUND, REFUSED, UNFINISHED, Failure
from kvp2p.tools.reserved_keys import ROLLOUT_KEY
from kvp2p.tools.rollout.records import StagePhase, StageRecord
from kvp2p.tools.rollout.stage import RulesChange, Stage

if TYPE_CHECKING:
    from kvp2p.client.client import Client


class UndoScope(NamedTuple):
    """The `stages` that an undo must change, in their order.

    `unreachable` are the ids of stages that are deleted, or in which the token has no right.
    """

    record: StageRecord
    stages: list[Stage]
    unreachable: list[str]


def agreed_record(stages: Sequence[Stage]) -> StageRecord:
    """Read the records of some stages, and return what they agree on."""
    for stage in stages:
        stage.read()
    return require_agreement(stages)


def undo_scope(
    client: Client, named: Sequence[Stage], open_stage: Callable[[Namespace], Stage]
) -> UndoScope:
    """Find the stages of the rollout that holds the named ones."""
    records = [stage.read() for stage in named]
    if not any(records):
        raise find_hidden_stage(client, named, open_stage) or _no_rollout()
    record = require_agreement(named)
    visible = {found.id: open_stage(found) for found in client.namespaces(linearizable=True)}
    listed = [visible[stage] for stage in dict.fromkeys(record.stages) if stage in visible]
    unreachable = sorted(set(record.stages) - {stage.id for stage in listed})
    held = {stage.id for stage in named if stage.record}
    stages = []
    for stage in listed:
        if (own := stage.read()) is None:
            is_stage = stage.check_for_saved_values()
        else:  # another rollout may have taken a stage that this one had not claimed, or freed
            is_stage = own.rollout == record.rollout or not held.isdisjoint(own.stages)
        stages += [stage] if is_stage else []
    require_agreement([*named, *stages])
    return UndoScope(record, stages, unreachable)


def find_hidden_stage(
    client: Client, stages: Sequence[Stage], open_stage: Callable[[Namespace], Stage]
) -> Failure | None:
    """Return a failure if another namespace has the record of a rollout with these stages.

    Call this last. The writer of any namespace could otherwise prevent or delay an undo.
    """
    ids = {stage.id for stage in stages}
    for namespace in client.namespaces(linearizable=True):
        if namespace.id not in ids and not ids.isdisjoint(_stages_named_in(open_stage(namespace))):
            message = (
                f"the undo may be unfinished: by its own record, {namespace.title} is in a rollout "
                "with these stages, but their records do not name it. A writer may have changed one"
            )
            title = shlex.quote(namespace.title)
            advice = (
                f"If it is no stage, delete its key {ROLLOUT_KEY}. "
                f"Otherwise run: kvp2p rollout --undo --stage {title}"
            )
            return Failure(UNFINISHED, "rollout_unfinished", message, advice)
    return None


def take_over(
    stages: Sequence[Stage], record: StageRecord, rules: RulesChange | None
) -> Failure | None:
    """Claim the stages of an unfinished rollout. Return a failure if it has ended meanwhile."""
    for stage in stages:
        stage.claim(record, rules, only_if_held=True)
    if not any(stage.is_owned for stage in stages):
        return _no_rollout()
    require_agreement(stages)  # a claim has read each record again
    is_done = any(stage.record and stage.record.phase is StagePhase.DONE for stage in stages)
    phase_if_free = StagePhase.PASSED if is_done else StagePhase.WAITING
    for stage in stages:
        if not stage.is_owned:
            # If saved values exist, the reserved key was deleted after the change began.
            phase = StagePhase.BAKING if stage.check_for_saved_values() else phase_if_free
            stage.claim(replace(record, phase=phase), rules)
    return None


def _stages_named_in(other: Stage) -> list[str]:
    try:
        record = other.read()
    except Unavailable:
        raise
    except Failure, RequestFailed:  # the record is invalid, or this token may not read it
        return []
    return record.stages if record else []


def require_agreement(stages: Sequence[Stage]) -> StageRecord:
    """Return what the last known records of some stages agree on."""
    records = {stage: stage.record for stage in stages if stage.record is not None}
    if not records:
        raise _no_rollout()
    first, shared = next(iter(records.items()))
    for stage, record in records.items():
        if stage.id not in record.stages:
            raise _disagreement(f"the record of {stage.title} does not name that stage")
        if record.shared_part != shared.shared_part:
            raise _disagreement(f"{first.title} and {stage.title} have different records")
        if record.phase is StagePhase.DONE:
            for other, own in records.items():
                has_passed = own.phase is StagePhase.PASSED or other.id == stage.id
                if not has_passed or stage.id != record.stages[0]:
                    raise _disagreement(
                        f"the record of {stage.title} says that all stages have passed, but "
                        f"{other.title} is {own.phase}"
                    )
    return shared


def _disagreement(reason: str) -> Failure:
    advice = (
        "A writer may have changed .kvp2p/rollout in a stage; `kvp2p history` shows its versions. "
        "Free that stage with `kvp2p delete STAGE --prefix .kvp2p/`, and correct its keys. Then "
        "run `kvp2p rollout --undo` with the other stages."
    )
    return Failure(REFUSED, "bad_rollout_state", f"the stages disagree: {reason}", advice)


def _no_rollout() -> Failure:
    advice = "To take back a finished rollout, roll out the earlier files."
    return Failure(
        NOT_FOUND, "rollout_not_found", "these stages have no unfinished rollout", advice
    )
