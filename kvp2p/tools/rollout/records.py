"""What a rollout stores in each stage, as JSON: the value of its reserved key, and its plan.

Keeps true: no record has a command. A writer of keys could otherwise run it on the machine that
continues the rollout. A later release may add fields; any other change raises `format`.
"""

import hashlib
import re
from enum import StrEnum
from fractions import Fraction
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType, field
from msgspec.structs import replace

from kvp2p.core.formats import INT64_MAX, Count, MapStruct, between

STAGES_MAX: Final = 64  # their ids must fit beside each batch of writes
TIMEOUT_S_DEFAULT: Final = 60
# A count such as 3, or a percentage such as 2.5%.
_TOLERANCE: Final = r"^([0-9]{1,18}|(100|[0-9]{1,2}(\.[0-9]{1,3})?)%)\Z"
_Tolerance = Annotated[str, Meta(pattern=_TOLERANCE)]


def is_tolerance(text: str) -> bool:
    """Return whether a text is a count or a percentage."""
    return re.match(_TOLERANCE, text) is not None


def tolerated_of(tolerance: str, total: int) -> int:
    """Return how many of `total` a tolerance allows. A percentage is rounded down."""
    return Fraction(tolerance[:-1]) * total // 100 if tolerance.endswith("%") else int(tolerance)


class StagePhase(StrEnum):
    """How far a stage is. `DESIGN.md` has the diagram."""

    WAITING = "waiting"
    WRITING = "writing"
    BAKING = "baking"
    PASSED = "passed"
    DONE = "done"  # only the first stage: all have passed, and the saved values may be gone
    UNDOING = "undoing"
    UNDONE = "undone"


class StageRules(MapStruct, frozen=True, kw_only=True):
    """The options by which a stage is judged. `--continue` keeps those that it does not name.

    `timeout_s` is only for the command that `--status` prints.
    """

    warm_up_s: Annotated[int, between(0, INT64_MAX)] = field(name="warm_up_s", default=0)
    closed_max: _Tolerance = field(name="closed_max", default="0")
    failed_checks_max: _Tolerance = field(name="failed_checks_max", default="0")
    is_repair: bool = field(name="is_repair", default=False)
    timeout_s: int = field(name="timeout_s", default=TIMEOUT_S_DEFAULT)
    requires_sites: bool = field(name="requires_sites", default=False)


class BakeTimes(MapStruct, frozen=True):
    """When a bake begins, after its warm-up, and when it ends. Unix times of the command."""

    from_ms: Count = field(name="from_ms")
    until_ms: Count = field(name="until_ms")


class StageRecord(MapStruct, frozen=True, kw_only=True):
    """The reserved key of a stage.

    `rollout` and `owner` are random: one for the whole rollout, and one for each of its processes.
    `files` is the digest of the directory, and `plan` that of the saved plan, or "". `stages` and
    `reports` are ids of namespaces. `changed` is a version of this key from which on the
    change was whole. A record from before release 0.3.0 lacks the last three fields.
    """

    format: Literal[1] = field(name="format")
    rollout: str = field(name="rollout")
    owner: str = field(name="owner")
    started_ms: int = field(name="started_ms")
    files: str = field(name="files")
    stages: list[str] = field(name="stages")
    reports: str | None = field(name="reports")
    bake_s: int = field(name="bake_s")
    has_check: bool = field(name="has_check")
    phase: StagePhase = field(name="phase", default=StagePhase.WAITING)
    plan: str = field(name="plan", default="")
    rules: StageRules | UnsetType = field(name="rules", default=UNSET)
    changed: str | UnsetType = field(name="changed", default=UNSET)
    bake: BakeTimes | UnsetType = field(name="bake", default=UNSET)

    @property
    def has_change(self) -> bool:
        """Whether the stage has the whole change."""
        return self.phase in (StagePhase.BAKING, StagePhase.PASSED, StagePhase.DONE)

    @property
    def is_incomplete(self) -> bool:
        return self.phase in (StagePhase.WRITING, StagePhase.UNDOING)

    @property
    def shared_part(self) -> StageRecord:
        """The record without the fields in which the stages of one rollout may differ."""
        return replace(
            self,
            owner="",
            phase=StagePhase.WAITING,
            plan="",
            rules=UNSET,
            changed=UNSET,
            bake=UNSET,
        )

    def encode(self) -> bytes:
        """Return the JSON. It has one size in all phases, so a full quota cannot refuse an undo."""
        longest = msgspec.json.encode(replace(self, phase=max(StagePhase, key=len)))
        # In the metadata, `true` is one byte shorter than `false`.
        return msgspec.json.encode(self).ljust(len(longest) + self.is_incomplete)

    @staticmethod
    def decode(value: bytes) -> StageRecord:
        """Raises ValueError."""
        return msgspec.json.decode(value, type=StageRecord)


class KeyContent(MapStruct, frozen=True, omit_defaults=True):
    """All that a put stores. `digest` is the SHA-256 of the value, and `size` is in bytes."""

    digest: str = field(name="digest")
    size: int = field(name="size")
    metadata: Any = field(name="metadata", default=None)
    headers: dict[str, str] = field(name="headers", default_factory=dict)
    expires_at: int | None = field(name="expires_at", default=None)

    @staticmethod
    def of(value: bytes, **others: Any) -> KeyContent:
        return KeyContent(hashlib.sha256(value).hexdigest(), len(value), **others)


class PlannedChange(MapStruct, frozen=True):
    """A key before and after the rollout. None means that it does not exist."""

    key: str = field(name="key")
    old_version: str | None = field(name="old_version")
    old: KeyContent | None = field(name="old")
    new: KeyContent | None = field(name="new")


class RollCall(MapStruct, frozen=True):
    """The machines that answered before the change, and the edges and machines that did not."""

    machines: list[str] = field(name="machines")
    closed_edges: list[str] = field(name="closed_edges")
    closed_machines: list[str] | UnsetType = field(name="closed_machines", default=UNSET)


class StagePlan(MapStruct, frozen=True):
    """All that another process needs to continue or to undo a stage.

    `check_failed` says that the check of a repair had failed before the change.
    """

    changes: list[PlannedChange] = field(name="changes")
    roll_call: RollCall = field(name="roll_call")
    check_failed: bool | UnsetType = field(name="check_failed", default=UNSET)
