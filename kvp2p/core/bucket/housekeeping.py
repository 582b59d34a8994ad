"""Housekeeping: the machine that runs the leader's background work on the bucket.

Large values may be stored as objects in a bucket, and their rows only name them. The leader must
delete the objects that are no longer used (`sweep.py`), move the values of a namespace whose
storage has changed, and copy the objects of earlier epochs (`moves.py`). Each of these jobs is a
*task*: a generator that yields requests. This module is their cooperative scheduler. It resumes a
task when its results have arrived, and regularly commits the progress to the system row `bucket`.

Every member has this machine, but runs the tasks only while its own store names it as the leader. A
deposed leader may go on for a moment. That does no harm: each write of a task is conditional, and
each removal follows such a write.

Keeps true
* All tasks are dropped when the epoch changes. Each epoch has its own folder in the bucket, and a
  task must not mix the names of two folders [B4].
* One event runs at most one slice of a scan, so that the process stays responsive [I9].

In and out: `handle(event, now, txn)` returns effects. `now.wall_ms` is the leader's clock, and only
decides which values have expired. The host sends `HousekeepingTick` several times a second, and
after a short pause while the machine `is_busy`. It answers each request exactly once, within a time
limit.
"""

from collections.abc import Hashable
from itertools import islice
from typing import NamedTuple

from kvp2p.core.archive.objects import FolderListing
from kvp2p.core.bucket.housekeeping_state import (
    HousekeepingAction,
    HousekeepingRandomness,
    HousekeepingSettings,
    HousekeepingState,
    HousekeepingTask,
)
from kvp2p.core.bucket.moves import InheritedCopy, NamespaceMove, moving_namespace
from kvp2p.core.bucket.sweep import sweep_regularly
from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import Outcome
from kvp2p.core.data.row import row_body
from kvp2p.core.errors import ArchiveError
from kvp2p.core.ids import SYSTEM_NAMESPACE, Now
from kvp2p.core.member.events import Notice
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_of

ActionResult = FolderListing | list[bytes] | Outcome | ArchiveError | None


class HousekeepingRequest(NamedTuple):
    """Actions on the bucket at `url`, or writes. The host performs them all at the same time."""

    number: int
    url: str
    actions: list[HousekeepingAction]


class HousekeepingTick(NamedTuple):
    """Time has passed."""


class HousekeepingResults(NamedTuple):
    """The result of each action of a request. One on the bucket may end with a BucketError."""

    number: int
    results: list[ActionResult]


class BucketHousekeeping:
    """The housekeeping of one member."""

    def __init__(self, settings: HousekeepingSettings, random: HousekeepingRandomness) -> None:
        self._state = HousekeepingState(settings, random)
        self._purpose: Hashable = None
        self._waiting: list[HousekeepingTask[None]] = []  # for the next event
        self._busy: list[HousekeepingTask[None]] = []  # for their turn
        self._asking: dict[int, HousekeepingTask[None]] = {}  # by the number of their request
        self._requests = 0
        self._effects: list[HousekeepingRequest | Notice] = []

    @property
    def is_busy(self) -> bool:
        """Whether a task can go on at once."""
        return bool(self._busy)

    def handle(
        self, event: HousekeepingTick | HousekeepingResults, now: Now, txn: ReadTransaction
    ) -> list[HousekeepingRequest | Notice]:
        """Handle an event. `txn` is a new read transaction of the member's store."""
        state = self._state
        bucket = bucket_of(txn) if txn.bootstrapped else None
        # Pause if the row has an unknown critical field: it might forbid removing objects.
        if bucket is None or bucket.critical_fields:
            self._serve(None)
            return []
        state.begin_step(txn, now, bucket)
        row = txn.row(SYSTEM_NAMESPACE, system_rows.LEADER_KEY)
        leads = row and system_rows.decode_leader(row_body(row)) == txn.identity.node
        self._serve((row, txn.epoch.id, txn.disk, bucket.url) if leads else None)
        self._effects = []
        state.notices = []
        if isinstance(event, HousekeepingTick):
            if self._busy:
                self._step(self._busy.pop(0), None)
        elif event.number in self._asking:
            self._step(self._asking.pop(event.number), event.results)
        waiting, self._waiting = self._waiting, []
        for task in waiting:
            self._step(task, None)
        return [*self._effects, *state.notices]

    def _serve(self, purpose: Hashable) -> None:
        """If the purpose has changed, drop all tasks, and start those of the new purpose."""
        if purpose == self._purpose:
            return
        state = self._state
        self._purpose = purpose
        for task in (*self._waiting, *self._busy, *self._asking.values()):
            task.close()
        self._waiting = []
        self._busy = []
        self._asking = {}
        state.counts = {}
        state.problems = {}
        if purpose is not None:
            self._waiting += [sweep_regularly(state), InheritedCopy(state).run()]
            self._waiting += [self._start_moves(), self._record()]

    def _step(self, task: HousekeepingTask[None], results: list[ActionResult] | None) -> None:
        try:
            actions = task.send(results)
        except StopIteration:
            return
        if actions:
            self._requests += 1
            self._asking[self._requests] = task
            self._effects.append(
                HousekeepingRequest(self._requests, self._state.bucket.url, actions)
            )
        else:
            (self._waiting if actions is None else self._busy).append(task)

    def _record(self) -> HousekeepingTask[None]:
        """Commit the progress when a count or the problem changes, or after `count_ms`."""
        state = self._state
        while True:
            yield from state.sleep(state.settings.retry_ms)
            is_due = state.counted_ms - state.progress.counted_ms >= state.settings.count_ms
            if is_due or state.reported() != state.progress:
                yield from state.commit(lambda _: {})

    def _start_moves(self) -> HousekeepingTask[None]:
        """Start a task for each namespace that is moving. Look again when system rows change."""
        state, prefix = self._state, system_rows.NAMESPACE_PREFIX
        running: set[bytes] = set()  # the rows of these namespaces

        def run(move: NamespaceMove, row: bytes) -> HousekeepingTask[None]:
            yield from move.run()
            running.remove(row)

        while True:
            totals = state.txn.totals(SYSTEM_NAMESPACE)
            after = prefix
            while after.startswith(prefix):
                rows = state.txn.rows(SYSTEM_NAMESPACE, after=after)
                after = b""
                for key, row in list(islice(rows, state.settings.slice_items)):
                    if row not in running and (found := moving_namespace(key, row)):
                        if not running:
                            state.counts.update(moved_values=0, moved_bytes=0)
                        running.add(row)
                        self._busy.append(run(NamespaceMove(state, found, row), row))
                    after = key
                del rows
                yield []
            while state.txn.totals(SYSTEM_NAMESPACE) == totals:
                yield None
