"""What a rollout stores in each stage, as JSON: the value of its reserved key, and its plan.

Keeps true: no record has a command. A writer of keys could otherwise run it on the machine that
continues the rollout. A later release may add fields; any other change raises `format`.
"""

from __future__ import annotations

import hashlib
from enum import StrEnum
from typing import Any, Final, Literal

import msgspec
from msgspec import field
from msgspec.structs import replace

from kvp2p.core.formats import MapStruct

STAGES_MAX: Final = 64  # their ids must fit beside each batch of writes


class StagePhase(StrEnum):
    """How far a stage is. `DESIGN.md` has the diagram."""

    WAITING = "waiting"
    WRITING = "writing"
    BAKING = "baking"
    PASSED = "passed"
    DONE = "done"  # only the first stage: all have passed, and the saved values may be gone
    UNDOING = "undoing"
    UNDONE = "undone"


class StageRecord(MapStruct, frozen=True, kw_only=True):
    """The reserved key of a stage.

    `rollout` and `owner` are random: one for the whole rollout, and one for each of its processes.
    `files` is the digest of the directory, and `plan` that of the saved plan, or "". `stages` and
    `reports` are ids of namespaces.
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

    @property
    def is_incomplete(self) -> bool:
        return self.phase in (StagePhase.WRITING, StagePhase.UNDOING)

    @property
    def shared_part(self) -> StageRecord:
        """The record without the fields in which the stages of one rollout may differ."""
        return replace(self, owner="", phase=StagePhase.WAITING, plan="")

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
    """The machines that answered before the change, and the edges that did not."""

    machines: list[str] = field(name="machines")
    closed_edges: list[str] = field(name="closed_edges")


class StagePlan(MapStruct, frozen=True):
    """All that another process needs to continue or to undo a stage."""

    changes: list[PlannedChange] = field(name="changes")
    roll_call: RollCall = field(name="roll_call")
