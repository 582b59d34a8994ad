"""Planted bugs of conditional writes, and of the versions that clients use for them."""

from dataclasses import replace
from functools import cached_property

from msgspec import structs

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import (
    Condition,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    named_by,
    refused,
)
from kvp2p.core.data.row import is_tombstone, row_version
from kvp2p.core.ids import Version, moved_version
from kvp2p.core.member.events import Effect, Event, Reply, Write
from kvp2p.core.state.judge import Judgement, WriteGroup
from kvp2p.core.state.store_port import ReadTransaction
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import SECOND

LOWERED_MS = 30


def _version_at(txn: ReadTransaction, operation: Put | Delete) -> Version | None:
    """Return the version of the value at an operation's key, or None if there is no value.

    An expired value counts as a value.
    """
    row = txn.row(operation.namespace, operation.key)
    return None if row is None or is_tombstone(row) else row_version(row)


def _holds(operation: Put | Delete, current: Version | None) -> bool:
    """Return whether an operation's condition is true. `current` is the version of the key's value,
    or None if the key has no value.
    """
    if operation.condition is Condition.VERSION_IS:
        return current == operation.if_version
    return operation.condition is Condition.ALWAYS or (current is None) == (
        operation.condition is Condition.ABSENT
    )


class ConditionFromCache(Host):
    """A leader checks conditions against data that is up to a second old [C9]."""

    @cached_property
    def _read(self) -> dict[RowKey, tuple[int, Version | None]]:
        return {}

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        writes = tuple(tuple(map(self._check, write)) for write in group.writes)
        return super().judge(txn, group._replace(writes=writes))

    def _check(self, operation: Operation) -> Operation:
        if isinstance(operation, Put | Delete) and _holds(operation, self._cached(operation)):
            return structs.replace(operation, condition=Condition.ALWAYS)
        return operation

    def _cached(self, operation: Put | Delete) -> Version | None:
        now_ns = self.now().mono_ns
        place = (operation.namespace, operation.key)
        read_ns, version = self._read.get(place, (0, None))
        if not read_ns or now_ns - read_ns > SECOND:
            with self.disk.store.read() as txn:
                version = _version_at(txn, operation)
            self._read[place] = (now_ns, version)
        return version


class ConditionFromReplica(Host):
    """A follower rejects a write when the condition does not hold in its own replica [C9]."""

    def deliver(self, event: Event) -> None:
        if isinstance(event, Write) and self.machine is not None and not self.machine.shared.leads:
            with self.disk.store.read() as txn:
                is_met = all(
                    _holds(operation, _version_at(txn, operation))
                    for operation in event.operations
                    if isinstance(operation, Put | Delete)
                )
            if not is_met:
                self.perform(
                    Reply(
                        event.request,
                        refused("precondition_failed", "the condition does not hold here"),
                    )
                )
                return
        super().deliver(event)


class TitleNotChecked(Host):
    """The leader trusts the namespace that the client's node has found for a title [C9]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        writes = tuple(
            tuple(named_by(operation, "") for operation in write) for write in group.writes
        )
        return super().judge(txn, group._replace(writes=writes))


class EmptinessNotChecked(Host):
    """The leader deletes a namespace with keys, although the request is for an empty one [C9]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        writes = tuple(tuple(map(_recursive, write)) for write in group.writes)
        return super().judge(txn, group._replace(writes=writes))


def _recursive(operation: Operation) -> Operation:
    if isinstance(operation, DeleteNamespace):
        return structs.replace(operation, if_empty=False)
    return operation


class VersionLowered(Host):
    """The version that a client gets for its write is 30 ms too low [C9]."""

    def perform(self, effect: Effect) -> None:
        outcome = effect.outcome if isinstance(effect, Reply) else None
        leads = self.machine is not None and self.machine.shared.leads
        if (
            isinstance(effect, Reply)
            and outcome is not None
            and outcome.version is not None
            and not leads
        ):
            lowered = moved_version(outcome.version, -(LOWERED_MS << 16))
            effect = replace(effect, outcome=structs.replace(outcome, version=lowered))
        super().perform(effect)


class PartialWrite(Host):
    """If one operation of a write is refused, the other operations are applied anyway [I10]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        outcomes, _ = super().judge(txn, group)
        parts = [
            [(operation,) for operation in write]
            if outcome.ending is Ending.REFUSED and write
            else [write]
            for write, outcome in zip(group.writes, outcomes, strict=True)
        ]
        writes = tuple(part for write in parts for part in write)
        judged = super().judge(txn, group._replace(writes=writes, tokens=()))
        remaining = iter(judged.outcomes)
        return judged._replace(
            outcomes=tuple(_worst([next(remaining) for _ in part]) for part in parts)
        )


def _worst(outcomes: list[Outcome]) -> Outcome:
    return max(outcomes, key=lambda outcome: outcome.ending)
