"""Moves the values of a namespace to or from the bucket, and copies the objects of earlier epochs.

Both are online migrations: they run in the background while clients write. When an operator changes
the storage of a namespace, its existing values are in the wrong place (`NamespaceMove`). After a
restore or a forced leader, rows name objects in the folders of earlier epochs, which the new epoch
only inherits (`InheritedCopy`). Each migration scans the rows, handles those that need it in
batches, and retries the failed ones after a pause. So a row that fails delays no other one.

Keeps true
* A move writes the value again by compare-and-swap on the row's version. So it changes no value, no
  metadata and no expiry, and a concurrent write or delete always wins [B10].
* A copy only reads the folders of earlier epochs, because these epochs may still be in use [B4].
* A migration ends only after a scan of a store that lacks no rows, and after each row that it has
  found was done or replaced.
* One batch runs at a time, with a limited number of values and bytes [I9].

In and out: tasks of `housekeeping.py`. A new leader begins with a new scan.
"""

from abc import ABC, abstractmethod
from collections import deque
from typing import Final

from msgspec import structs

from kvp2p.core.bucket.housekeeping_state import (
    CopyObject,
    HousekeepingAction,
    HousekeepingState,
    HousekeepingTask,
    MoveValue,
    WorkStopped,
)
from kvp2p.core.bucket.threshold import belongs_in_bucket
from kvp2p.core.data import system_rows
from kvp2p.core.data.bucket_row import object_names
from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.operations import Condition, Ending, Outcome, Put
from kvp2p.core.data.row import (
    decode_object,
    decode_row,
    is_chunked,
    is_object,
    row_body,
    row_expires_at,
    row_value_bytes,
    row_version,
)
from kvp2p.core.data.system_rows import StoredNamespace
from kvp2p.core.errors import ArchiveError, ObjectDamaged, RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.member.events import Notice
from kvp2p.core.state.system_state import is_namespace_deleted

_DAMAGE_ADVICE: Final = "`kvp2p scrub --bucket` lists such keys. Write them again, or delete them"
_PASSING: Final = ("too_many_writes", "bad_expiry")  # refusals that are no problem


class _RowWork(ABC):
    """A request for each row that needs one. `task` is the name of the work in a problem."""

    def __init__(self, state: HousekeepingState, task: str, namespace: NamespaceId | None) -> None:
        self._state = state
        self._task = task
        self._namespace = namespace
        self._failed: list[RowKey] = []
        self._has_problem = False

    @abstractmethod
    def _is_wanted(self) -> bool: ...

    @abstractmethod
    def _needs_work(self, namespace: NamespaceId, row: bytes) -> bool: ...

    @abstractmethod
    def _action(self, row_key: RowKey, row: bytes) -> HousekeepingAction: ...

    @abstractmethod
    def _count(self, row: bytes) -> None: ...

    def _work(self) -> HousekeepingTask[None]:
        """Return when all rows are done, or when that is no longer wanted."""
        state = self._state
        pause_ms = 0
        must_scan = True
        while self._is_wanted():
            retried = self._failed
            self._failed = []
            self._has_problem = False
            try:
                yield from (
                    state.scan(self._visit, self._namespace) if must_scan else self._do(retried)
                )
            except WorkStopped as stop:
                state.report(self._task, str(stop))
                must_scan = True
            else:
                if not self._has_problem:
                    state.report(self._task, "")
                if not self._failed:
                    return
                must_scan = len(self._failed) > state.settings.retried_keys_max
            pause_ms = state.longer(pause_ms)
            yield from state.sleep(pause_ms, self._is_wanted)
        state.report(self._task, "")

    def _visit(self, rows: list[KeyedRow]) -> HousekeepingTask[None]:
        return self._do(
            [keyed_row[:2] for keyed_row in rows if self._needs_work(keyed_row[0], keyed_row[2])]
        )

    def _do(self, row_keys: list[RowKey]) -> HousekeepingTask[None]:
        state = self._state
        waiting = deque(row_keys)
        while waiting and self._is_wanted():
            state.batches.append(self)
            try:
                while state.batches[0] is not self:
                    yield None
                batch = self._next_batch(waiting)
                results = (yield [action for _, _, action in batch]) or ()
            finally:
                state.batches.remove(self)
            ended = zip(batch, results, strict=True)
            pauses = [self._take(row_key, row, result) for (row_key, row, _), result in ended]
            if pauses and all(pauses):  # probably the bucket or the cluster fails for all rows
                yield from state.sleep(state.settings.retry_ms)
        if not self._is_wanted():
            raise WorkStopped

    def _next_batch(self, waiting: deque[RowKey]) -> list[tuple[RowKey, bytes, HousekeepingAction]]:
        state = self._state
        settings = self._state.settings
        batch = []
        size = 0
        state.check_store()
        for _ in range(min(len(waiting), settings.batch_values_max)):
            row_key = waiting.popleft()
            row = state.txn.row(*row_key)
            if row is None or not self._needs_work(row_key[0], row):
                continue
            batch.append((row_key, row, self._action(row_key, row)))
            if (size := size + row_value_bytes(row)) >= settings.batch_bytes:
                break
        return batch

    def _take(self, row_key: RowKey, row: bytes, result: Outcome | ArchiveError | None) -> bool:
        """Handle the result for a row. Return whether it failed in a way that others may too."""
        if isinstance(result, ObjectDamaged):
            self._fail(row_key, f"an object {result}; {_DAMAGE_ADVICE}")
        elif isinstance(result, ArchiveError):
            self._fail(row_key, str(result))
            return True
        elif result is None or result.ending is Ending.ACKED:
            self._count(row)
        elif result.code in _PASSING:
            self._fail(row_key, "")
        elif result.code != "precondition_failed":  # the newer write has chosen its own place
            self._fail(row_key, result.message)
            return True
        return False

    def _fail(self, row_key: RowKey, problem: str) -> None:
        if len(self._failed) <= self._state.settings.retried_keys_max:
            self._failed.append(row_key)
        if problem:
            self._has_problem = True
            self._state.report(self._task, problem)


class InheritedCopy(_RowWork):
    """Copies the objects of earlier epochs into the folder of this one."""

    def __init__(self, state: HousekeepingState) -> None:
        super().__init__(state, "the copy of inherited objects", None)

    def run(self) -> HousekeepingTask[None]:
        state = self._state
        if self._is_wanted():
            state.counts["copied_objects"] = 0  # those of an earlier leader are counted again
            yield from self._work()
            copied = (yield from state.commit(lambda _: {"is_copied": True})).copied_objects
            state.notices.append(Notice("inherited_objects_copied", "info", {"count": copied}))

    def _is_wanted(self) -> bool:
        return not self._state.progress.is_copied

    def _needs_work(self, namespace: NamespaceId, row: bytes) -> bool:
        txn = self._state.txn
        return (
            is_object(row)
            and decode_object(row_body(row)).epoch != txn.epoch.id
            and not is_namespace_deleted(txn, namespace)
        )

    def _action(self, row_key: RowKey, row: bytes) -> CopyObject:
        txn = self._state.txn
        stored = decode_object(row_body(row))
        own, *earlier = object_names(txn.identity.cluster, txn.epoch, stored)
        return CopyObject(earlier, own, row)

    def _count(self, row: bytes) -> None:
        self._state.counts["copied_objects"] += 1


def moving_namespace(key: bytes, row: bytes) -> StoredNamespace | None:
    """Return the namespace of a system row, if clients see it and its values must be moved."""
    if b"is_moving" not in row or not system_rows.shows_namespace(row):  # decoding takes longer
        return None
    try:
        found = system_rows.decode_namespace(key, row_body(row))
    except RemoteProtocolError:
        return None
    return found if found.is_moving else None


class NamespaceMove(_RowWork):
    """Moves the values of a namespace, as one version of its system row demands."""

    def __init__(self, state: HousekeepingState, namespace: StoredNamespace, row: bytes) -> None:
        super().__init__(state, f"the move of {namespace.namespace.hex()}", namespace.namespace)
        self._stored = namespace
        self._row = row
        self._key = system_rows.namespace_key(namespace.namespace)
        self._has_moved = False

    def run(self) -> HousekeepingTask[None]:
        """Return when the system row has changed, by this move or by another write."""
        state = self._state
        yield from self._work()
        if self._has_moved:  # the status shows the last counts before it shows the end
            yield from state.commit(lambda _: {})
        ended = structs.replace(self._stored, is_moving=False)
        while self._is_wanted():
            (outcome,) = yield [system_rows.namespace_put(ended, row_version(self._row))]
            state.report(self._task, outcome.message)
            yield from state.sleep(state.settings.retry_ms, self._is_wanted)
        state.report(self._task, "")

    def _is_wanted(self) -> bool:
        return self._state.txn.row(SYSTEM_NAMESPACE, self._key) == self._row

    def _needs_work(self, namespace: NamespaceId, row: bytes) -> bool:
        to_bucket = belongs_in_bucket(row_value_bytes(row), self._stored.bucket_threshold)
        has_expired = 0 < 1_000 * row_expires_at(row) <= self._state.now.wall_ms
        return is_object(row) != to_bucket and not has_expired

    def _action(self, row_key: RowKey, row: bytes) -> MoveValue:
        decoded = decode_row(*row_key, row)
        put = Put(
            namespace=decoded.namespace,
            key=decoded.key,
            value=decoded.value,
            metadata=decoded.metadata,
            expires_at=decoded.expires_at,
            condition=Condition.VERSION_IS,
            if_version=decoded.version,
            is_chunked=is_chunked(row),
            to_bucket=not is_object(row),
        )
        return MoveValue(put, row)

    def _count(self, row: bytes) -> None:
        self._has_moved = True
        self._state.counts["moved_values"] += 1
        self._state.counts["moved_bytes"] += row_value_bytes(row)
