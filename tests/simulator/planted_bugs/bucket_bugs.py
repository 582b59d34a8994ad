"""Planted bugs of the bucket. Each changes what a process or a command sees or sends."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, cast

from msgspec import structs

from kvp2p.core.archive.uploader import DeleteObjects
from kvp2p.core.bucket.housekeeping import BucketHousekeeping
from kvp2p.core.bucket.housekeeping_state import CopyObject, HousekeepingAction, MoveValue
from kvp2p.core.data import system_rows
from kvp2p.core.data.bucket_row import BUCKET_KEY, bucket_put, decode_bucket_row
from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.operations import Condition, Ending, Operation, Outcome
from kvp2p.core.data.row import encode_plain_row, row_version
from kvp2p.core.errors import BucketError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId, Now
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.judge import Judgement, WriteGroup
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_of
from tests.simulator.features.bucket.hosts import Answer, HousekeepingHost
from tests.simulator.features.copies.time_commands import KEEP_S, TimeCommands
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS


class _View:
    """A transaction with some other attributes."""

    def __init__(self, txn: ReadTransaction, changes: dict[str, object]) -> None:
        self._txn = txn
        self._changes = changes
        vars(self).update(changes)

    def ignoring_losses(self) -> _View:
        return _View(self._txn.ignoring_losses(), self._changes)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._txn, name)


def changed_view(txn: ReadTransaction, **changes: object) -> ReadTransaction:
    return cast("ReadTransaction", _View(txn, changes))


class CutoffIgnored(Host):
    """The leader accepts a row whose object is older than the cutoff [B2]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        def row(namespace: NamespaceId, key: bytes) -> bytes | None:
            found = txn.ignoring_losses().row(namespace, key)
            if found is None or key != BUCKET_KEY or (bucket := decode_bucket_row(found)) is None:
                return found
            value = system_rows.encode_value(structs.replace(bucket, cutoff_ms=0))
            return encode_plain_row(value, row_version(found))

        return super().judge(changed_view(txn, row=row), group)


class HistoryForgotten(HousekeepingHost):
    """The grace period lacks the time for which the history names an object [B3]."""

    def new_machine(self) -> BucketHousekeeping:
        return BucketHousekeeping(replace(self.settings, history_ms=0), self.random)


class RetentionIgnored(TimeCommands):
    """The grace period ignores the retention of the archive [B3]."""

    def archive_retention(self, txn: ReadTransaction) -> list[Operation]:
        return super().archive_retention(txn)[1:]


class StopShortensGracePeriod(TimeCommands):
    """The grace period falls back when the archive stops [B11]."""

    def archive_stop(self, txn: ReadTransaction) -> list[Operation]:
        operations = super().archive_stop(txn)
        bucket = bucket_of(txn)
        if bucket and archive_of(txn):
            version = row_version(txn.row(SYSTEM_NAMESPACE, BUCKET_KEY) or b"")
            operations.append(bucket_put(structs.replace(bucket, keep_s=KEEP_S[0]), version))
        return operations


class GracePeriodByWallClock(HousekeepingHost):
    """Housekeeping counts time with a wall clock, which may jump [B3]."""

    def now(self) -> Now:
        return replace(super().now(), mono_ns=self.host.now().wall_ms * MS)


class HiddenNamespacesSkipped(HousekeepingHost):
    """The scan skips the namespaces that are deleted, but can come back [B3]."""

    def view(self, txn: ReadTransaction) -> ReadTransaction:
        def all_rows(after: RowKey | None = None) -> Iterator[KeyedRow]:
            for keyed_row in txn.all_rows(after):
                own = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(keyed_row[0]))
                if not system_rows.hides_namespace(own):
                    yield keyed_row

        return changed_view(txn, all_rows=all_rows)


class StaleStoreScanned(HousekeepingHost):
    """The scan reads a state of the store from before the cutoff [B3]."""

    _rows: list[KeyedRow] | None = None

    def view(self, txn: ReadTransaction) -> ReadTransaction:
        rows = self._rows = self._rows or list(txn.all_rows())
        return changed_view(
            txn,
            all_rows=lambda at: (keyed_row for keyed_row in rows if not at or keyed_row[:2] > at),
        )


class InheritedObjectRemoved(HousekeepingHost):
    """A new epoch removes an inherited object from the old folder after its copy [B4]."""

    def perform(self, action: HousekeepingAction, answer: Answer) -> None:
        def copied(result: object) -> None:
            if result is None and isinstance(action, CopyObject):
                self.perform(DeleteObjects(action.sources), lambda _: None)
            answer(result)

        super().perform(action, copied)


class MoveWithoutCondition(HousekeepingHost):
    """A move overwrites what a client has written meanwhile [B10]."""

    def perform(self, action: HousekeepingAction, answer: Answer) -> None:
        if isinstance(action, MoveValue):
            action = action._replace(put=structs.replace(action.put, condition=Condition.ALWAYS))
        super().perform(action, answer)


class MoveDropsExpiry(HousekeepingHost):
    """A value that is moved loses its expiry [B10]."""

    def perform(self, action: HousekeepingAction, answer: Answer) -> None:
        if isinstance(action, MoveValue):
            action = action._replace(put=structs.replace(action.put, expires_at=0))
        super().perform(action, answer)


class FailedMoveIgnored(HousekeepingHost):
    """A value counts as moved back although its download has failed [B10]."""

    def perform(self, action: HousekeepingAction, answer: Answer) -> None:
        def ended(result: object) -> None:
            is_hidden = isinstance(action, MoveValue) and isinstance(result, BucketError)
            answer(Outcome(Ending.ACKED) if is_hidden else result)

        super().perform(action, ended)
