"""One namespace of a rollout: its reserved key, its saved values, and the writes of its change.

Decides: a key is written only if it has the content that the plan expects. So each step can be
repeated after a crash or an unknown outcome, and the keys of other writers are left alone.
Keeps true:
* Each write also replaces the reserved key, on the condition of its version. So a process that has
  lost the stage writes nothing. `_upload` explains the rule for large values.
* The plan and all old values are in the cluster before the first key changes.
* The reserved key marks the change as incomplete from its first write until its last.
In and out: the methods raise Failure, StageLost, and the errors of the client.
Source: fencing tokens, as the sequencers of Chubby (Burrows, 2006, section 2.4).
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from io import BytesIO
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from kvp2p.client import (
    ConditionFailed,
    KeyPut,
    Namespace,
    OutcomeUnknown,
    RequestFailed,
    Unavailable,
)
from kvp2p.core.limits import ATOMIC_BYTES_MAX, ATOMIC_OPERATIONS_MAX
from kvp2p.tools.bulk.reads import copy_value, read_versions
from kvp2p.tools.bulk.spool import Spool, SpooledValue
from kvp2p.tools.bulk.writes import KeyWrite, batches_of, expires_too_soon, operation_of
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.reserved_keys import (
    HEARTBEAT_KEY,
    ROLLOUT_KEY,
    SAVED_PREFIX,
    change_mark,
    is_reserved,
)
from kvp2p.tools.rollout.records import (
    BakeTimes,
    KeyContent,
    PlannedChange,
    StagePhase,
    StagePlan,
    StageRecord,
    StageRules,
)
from kvp2p.tools.sync.reports import SyncReport

if TYPE_CHECKING:
    from kvp2p.client.client import Client

RulesChange = Callable[[StageRules], StageRules]

_BATCH_BYTES_MAX: Final = ATOMIC_BYTES_MAX - 8 * 1024  # the rest is for the reserved key
_ATTEMPTS_MAX: Final = 6  # the client retries within each, so they outlast a minute; guess
_ATTEMPT_PAUSE_S: Final = 0.2
_PLACEHOLDER: Final = KeyContent.of(b"", metadata={"kvp2p": "a rollout uploads this value"})


class StageLost(Exception):
    """The reserved key of a stage does not belong to this process."""


class _PresentKey(NamedTuple):
    version: str | None = None
    content: KeyContent | None = None


class Stage:
    """A namespace, with the last known `record` and `version` of its reserved key.

    `changed_versions` are the versions that this process gave the key while the change was whole.
    `left_alone` are the keys of the plan that another writer has changed.
    """

    def __init__(
        self, client: Client, namespace: Namespace, spool: Spool, show: Callable[[str], None]
    ) -> None:
        self.id = namespace.id
        self.title = namespace.title
        self.has_flags = namespace.has_flags
        self.record: StageRecord | None = None
        self.version: str | None = None
        self.changed_versions: set[str] = set()
        self.left_alone: list[str] = []
        self._client = client
        self._spool = spool
        self._show = show
        self._owner = ""
        self._known: dict[str, _PresentKey] = {}  # so each version is read only once

    # --- the reserved key

    def read(self) -> StageRecord | None:
        """Read the reserved key."""
        found = self._client.find(self.id, ROLLOUT_KEY, linearizable=True)
        try:
            self.record = None if found is None else StageRecord.decode(found.value)
        except (ValueError, RecursionError) as error:
            message = f"{ROLLOUT_KEY} in {self.title} is not from this release: {error}"
            raise self._unusable(message) from error
        self.version = None if found is None else found.version
        return self.record

    @property
    def is_owned(self) -> bool:
        return self.record is not None and self.record.owner == self._owner

    @property
    def own_record(self) -> StageRecord:
        if self.record is None or not self.is_owned:
            raise StageLost(f"another command has changed {ROLLOUT_KEY} in {self.title}")
        return self.record

    @property
    def rules(self) -> StageRules:
        return StageRules() if self.record is None or not self.record.rules else self.record.rules

    @property
    def _changed(self) -> str | UnsetType:
        """The oldest version of the reserved key that is known to have the whole change."""
        if self.record is None or self.version is None:
            return UNSET
        return self.record.changed or (self.version if self.record.has_change else UNSET)

    def entry_in[T](self, by_namespace: Mapping[str, T]) -> T | None:
        """Return what a part of a report has for this stage."""
        return by_namespace.get(self.id, by_namespace.get(self.title))

    def is_in(self, report: SyncReport) -> bool:
        """Return whether the machine of a report uses this stage, or did until its end."""
        return self.id in report.versions or self.title in report.versions

    def runs_change(self, report: SyncReport) -> bool:
        """Return whether a report proves that its machine has loaded the change."""
        if report.refused or not (changed := self._changed):
            return False
        is_answer = not self.changed_versions.isdisjoint(report.rollouts.values())
        return is_answer or (self.entry_in(report.rollouts) or "") >= changed

    def require_owned(self) -> StageRecord:
        """Raise StageLost if another process has taken over. A failed read leaves that open."""
        with suppress(RequestFailed):
            self.read()
        return self.own_record

    def claim(
        self, fresh: StageRecord, rules: RulesChange | None, *, only_if_held: bool = False
    ) -> None:
        """Take the stage from an earlier process of the same rollout, or if it is free.

        Without `rules`, the record keeps its size, so a full quota cannot refuse an undo.
        """

        def attempt() -> None:
            if self.read() is None and only_if_held:
                return
            record = self.record or fresh
            if record.rollout != fresh.rollout:
                raise StageLost(f"another rollout holds {self.title}")
            if rules is not None:
                record = replace(record, rules=rules(self.rules), changed=self._changed, bake=UNSET)
            self._commit(replace(record, owner=fresh.owner))

        self._owner = fresh.owner
        self.retrying(attempt)

    def enter(self, phase: StagePhase) -> None:
        """Record a phase."""
        self.retrying(lambda: self._commit(replace(self.own_record, phase=phase)))

    def begin_bake(self, times: BakeTimes) -> None:
        """Record the times of the bake, for `--status`."""
        self.retrying(
            lambda: self._commit(replace(self.own_record, changed=self._changed, bake=times))
        )

    def touch(self, puts: Sequence[KeyPut] = ()) -> None:
        """Give the reserved key a new version. Each `sync` answers that with a report.

        `puts` are a part of the same write, so only the owner of the stage can make them.
        """
        self.retrying(lambda: self._commit(self.own_record, puts=puts))

    def check_for_saved_values(self) -> bool:
        return bool(self.retrying(lambda: self._versions(SAVED_PREFIX)).keys() - {HEARTBEAT_KEY})

    def delete_saved_values(self) -> None:
        def attempt() -> None:
            if self.is_owned and (saved := self._versions(SAVED_PREFIX)):
                self._write(list(map(KeyWrite, saved)), self.own_record, self.own_record)

        self.retrying(attempt)

    def release(self) -> None:
        """Delete the saved values, and then the reserved key."""
        self.delete_saved_values()

        def attempt() -> None:
            if self.is_owned:
                self._client.delete(self.id, ROLLOUT_KEY, if_version=self.version)
                self.record = self.version = None

        self.retrying(attempt)

    # --- the change

    def differences(
        self, wanted: Mapping[str, KeyContent], skipped: Container[str]
    ) -> list[PlannedChange]:
        """Return the changes that make the namespace equal to `wanted`, apart from `skipped`."""
        present = self.retrying(
            lambda: self._present_keys(lambda key: not (is_reserved(key) or key in skipped))
        )
        changes = []
        for key in sorted(present.keys() | wanted.keys()):
            version, content = present.get(key, _PresentKey())
            if content != wanted.get(key):
                changes.append(PlannedChange(key, version, content, wanted.get(key)))
        return changes

    def save(self, plan: StagePlan) -> None:
        """Store a plan, and the values that it replaces."""
        versions = {change.key: change.old_version for change in plan.changes if change.old_version}
        values = self.retrying(lambda: self._load(versions))
        encoded = msgspec.json.encode(plan)
        digest = KeyContent.of(encoded).digest
        values[digest] = self._spool.add(encoded)

        def attempt() -> None:
            writes = [KeyWrite(SAVED_PREFIX + name, value) for name, value in values.items()]
            self._write(writes, self.own_record, replace(self.own_record, plan=digest))

        self.retrying(attempt)

    def plan(self) -> StagePlan:
        """Read the plan that was saved."""
        if not (digest := (self.record or self.own_record).plan):
            raise self._unusable(f"{self.title} may have the change: its {ROLLOUT_KEY} was deleted")
        saved = self.retrying(lambda: self._load_saved({digest}))
        try:
            return msgspec.json.decode(saved[digest].read(), type=StagePlan)
        except (ValueError, RecursionError) as error:
            raise self._unusable(f"the saved plan of {self.title} is invalid: {error}") from error

    def apply(self, plan: StagePlan, values: Mapping[str, SpooledValue]) -> None:
        """Write the rest of a plan, unless a key must be left alone. `values` are by digest."""

        def attempt() -> None:
            present = self._compare(plan)
            if not self.left_alone:
                targets = {
                    change.key: change.new
                    for change in plan.changes
                    if present[change.key].content != change.new
                }
                self._set_keys(targets, present, values, StagePhase.WRITING, StagePhase.BAKING)

        self.retrying(attempt)

    def undo(self) -> None:
        """Bring back the old content of each key that has the content of the plan."""

        def attempt() -> None:
            if self.own_record.phase in (StagePhase.WAITING, StagePhase.UNDONE):
                self._commit(replace(self.own_record, phase=StagePhase.UNDONE))
                return
            plan = self.plan()
            present = self._compare(plan)
            targets = {
                change.key: _unless_expired(change.old)
                for change in plan.changes
                if _needs_undo(change, present[change.key])
            }
            values = self._load_saved({old.digest for old in targets.values() if old})
            self._set_keys(targets, present, values, StagePhase.UNDOING, StagePhase.UNDONE)

        self.retrying(attempt)

    def _compare(self, plan: StagePlan) -> dict[str, _PresentKey]:
        """Return the keys of a plan as they are now, and set `left_alone`."""
        planned = {change.key for change in plan.changes}
        found = self._present_keys(lambda key: key in planned)
        present = {change.key: found.get(change.key, _PresentKey()) for change in plan.changes}
        self.left_alone = [
            change.key
            for change in plan.changes
            if present[change.key].content
            not in (change.old, _unless_expired(change.old), change.new, _PLACEHOLDER)
        ]
        return present

    # --- reads

    def _versions(self, prefix: str) -> dict[str, str]:
        keys = self._client.list(self.id, prefix, linearizable=True)
        return {key.name: key.version for key in keys}

    def _present_keys(self, wants: Callable[[str], bool]) -> dict[str, _PresentKey]:
        versions = {key: at for key, at in self._versions("").items() if wants(key)}
        unread = {
            key: version
            for key, version in versions.items()
            if self._known.get(key, _PresentKey()).version != version
        }
        for count, key in enumerate(read_versions(self._client, self.id, unread), start=1):
            self._show(f"{self.title}: comparing {count} of {len(unread)} keys")
            copy_value(self._client, self.id, key, (hashed := hashlib.sha256()).update)
            content = KeyContent(
                digest=hashed.hexdigest(),
                size=key.size or 0,
                metadata=key.metadata,
                headers=dict(key.headers),
                expires_at=key.expires_at,
            )
            self._known[key.name] = _PresentKey(key.version, content)
        return {key: self._known[key] for key in versions}

    def _load(self, versions: Mapping[str, str]) -> dict[str, SpooledValue]:
        """Read the values of keys into the spool, and return them by their digests."""
        values = {}
        for key in read_versions(self._client, self.id, versions):
            copy_value(self._client, self.id, key, (value := BytesIO()).write)
            values[KeyContent.of(value.getvalue()).digest] = self._spool.add(value.getvalue())
        return values

    def _load_saved(self, digests: set[str]) -> dict[str, SpooledValue]:
        keys = {SAVED_PREFIX + digest for digest in digests}
        saved = self._versions(SAVED_PREFIX)
        values = self._load({key: saved[key] for key in saved.keys() & keys})
        if missing := digests - values.keys():
            message = f"{SAVED_PREFIX}{min(missing)} in {self.title} was deleted or changed"
            raise self._unusable(message)
        return values

    def _unusable(self, message: str) -> Failure:
        advice = (
            f"To free the stage as it is: kvp2p delete {self.id} --prefix .kvp2p/\n"
            "Before that, `kvp2p undo` or `kvp2p import --replace` can correct its keys."
        )
        return Failure(REFUSED, "bad_rollout_state", message, advice)

    # --- writes

    def _set_keys(
        self,
        targets: Mapping[str, KeyContent | None],
        present: Mapping[str, _PresentKey],
        values: Mapping[str, SpooledValue],
        during: StagePhase,
        after: StagePhase,
    ) -> None:
        def growth(key: str) -> int:
            old, new = present[key].content, targets[key]
            return (new.size if new else -1) - (old.size if old else -1)

        writes = [
            _conditional_write(key, targets[key], values, present[key].version)
            for key in sorted(targets, key=growth)  # the first ones make room within a quota
        ]
        record = self.own_record
        versions = self._write(writes, replace(record, phase=during), replace(record, phase=after))
        self._known |= {key: _PresentKey(versions[key], targets[key]) for key in targets}

    def _write(
        self, writes: Sequence[KeyWrite], during: StageRecord, after: StageRecord
    ) -> dict[str, str]:
        """Send writes, and return their versions. The last request stores `after`."""
        versions: dict[str, str] = {}
        for batch in batches_of(
            writes, _bytes_of, count_max=ATOMIC_OPERATIONS_MAX - 1, bytes_max=_BATCH_BYTES_MAX
        ):
            self._show(f"{self.title}: {len(versions)} of {len(writes)} keys written")
            if _is_large(batch[0].size):
                version = self._upload(batch[0], during)
            else:
                version = self._commit(after if batch[-1] is writes[-1] else during, batch)
            versions |= {write.key: version for write in batch}
        if not writes or _is_large(writes[-1].size):
            self._commit(after)
        return versions

    def _upload(self, write: KeyWrite, record: StageRecord) -> str:
        """Write a value that is too large for an atomic write.

        Its PUT can depend only on the version of its own key. So a new key first gets an empty
        placeholder, and an undo replaces that version. A PUT that arrives later is then refused.
        """
        assert write.value is not None
        version = write.if_version
        if version is None:
            empty = {_PLACEHOLDER.digest: self._spool.add(b"")}
            placeholder = _conditional_write(write.key, _PLACEHOLDER, empty, None)
            version = self._commit(record, [placeholder._replace(if_exists=write.if_exists)])
        else:
            self._commit(record)
        return self._client.put(
            self.id,
            write.key,
            write.value.read(),
            metadata=write.metadata,
            headers=write.headers,
            expires_at=write.expires_at,
            if_version=version,
        )

    def _commit(
        self, record: StageRecord, writes: Iterable[KeyWrite] = (), puts: Sequence[KeyPut] = ()
    ) -> str:
        """Store a record and some writes in one atomic write, and return its version."""
        fence = KeyPut(
            ROLLOUT_KEY,
            record.encode(),
            metadata=change_mark(is_incomplete=record.is_incomplete),
            if_version=self.version,
            if_exists=None if self.version else False,
        )
        version = str(self._client.write(self.id, [fence, *puts, *map(operation_of, writes)]))
        self.record, self.version = record, version
        if record.phase in (StagePhase.BAKING, StagePhase.PASSED):
            self.changed_versions.add(version)
        return version

    def retrying[T](self, attempt: Callable[[], T]) -> T:
        """Repeat a step from the present state of the reserved key.

        This is safe after an unknown outcome: of two writes with one condition, one fails [I10].
        """
        for _ in range(_ATTEMPTS_MAX - 1):
            try:
                return attempt()
            except OutcomeUnknown, ConditionFailed:
                pass
            except RequestFailed as error:
                if not (error.retryable or error.code == "bad_expiry"):
                    raise
            time.sleep(_ATTEMPT_PAUSE_S)
            with suppress(Unavailable):
                self.read()
        return attempt()


def _unless_expired(content: KeyContent | None) -> KeyContent | None:
    return None if content is None or expires_too_soon(content.expires_at) else content


def _needs_undo(change: PlannedChange, present: _PresentKey) -> bool:
    if present.content in (change.new, _PLACEHOLDER):
        return present.content != _unless_expired(change.old)
    # The PUT of a killed process may still be on its way. A new version makes it fail.
    is_untouched = present.version is not None and present.version == change.old_version
    return is_untouched and change.new is not None and _is_large(change.new.size)


def _conditional_write(
    key: str, content: KeyContent | None, values: Mapping[str, SpooledValue], version: str | None
) -> KeyWrite:
    if content is None:
        return KeyWrite(key, if_version=version)
    return KeyWrite(
        key,
        values[content.digest],
        metadata=content.metadata,
        headers=content.headers,
        expires_at=content.expires_at,
        if_version=version,
        if_exists=None if version else False,
    )


def _is_large(value_bytes: int) -> bool:
    return value_bytes > _BATCH_BYTES_MAX


def _bytes_of(write: KeyWrite) -> int:
    """Return at least the size that a write has for the limit of an atomic write."""
    return write.size + len(json.dumps([write.key, write.metadata, dict(write.headers or {})]))
