"""The keeper: the machine with which the leader sweeps the bucket, copies objects and moves values.

Decides: which tasks run, and when the progress is recorded.
Keeps true
* A member runs the tasks while its store names it as the leader. Two keepers at once do no harm,
  because each of their writes is conditional, and each removal follows such a write.
* No task outlives its epoch, so none has names from two folders [B4].
* I9: an event runs at most one slice of a scan.
In and out: `handle(event, now, txn)` returns effects. `now.wall_ms` is the leader's clock, and only
decides which values have expired. The host sends `KeeperTick` several times a second, and after a
short pause while the keeper `is_busy`. It answers each request exactly once, within a time limit.
"""

from collections.abc import Hashable
from itertools import islice
from typing import NamedTuple

from kvp2p.core.archive.objects import FolderListing
from kvp2p.core.bucket.housekeeping_state import (
    KeeperAction,
    KeeperRandomness,
    KeeperSettings,
    KeeperState,
    KeeperTask,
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


class KeeperRequest(NamedTuple):
    """Actions on the bucket at `url`, or writes. The host performs them all at the same time."""

    number: int
    url: str
    actions: list[KeeperAction]


class KeeperTick(NamedTuple):
    """Time has passed."""


class KeeperResults(NamedTuple):
    """The result of each action of a request. One on the bucket may end with a BucketError."""

    number: int
    results: list[ActionResult]


class BucketKeeper:
    """The keeper of one member."""

    def __init__(self, settings: KeeperSettings, random: KeeperRandomness) -> None:
        self._state = KeeperState(settings, random)
        self._purpose: Hashable = None
        self._waiting: list[KeeperTask[None]] = []  # for the next event
        self._busy: list[KeeperTask[None]] = []  # for their turn
        self._asking: dict[int, KeeperTask[None]] = {}  # by the number of their request
        self._requests = 0
        self._effects: list[KeeperRequest | Notice] = []

    @property
    def is_busy(self) -> bool:
        """Whether a task can go on at once."""
        return bool(self._busy)

    def handle(
        self, event: KeeperTick | KeeperResults, now: Now, txn: ReadTransaction
    ) -> list[KeeperRequest | Notice]:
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
        if isinstance(event, KeeperTick):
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

    def _step(self, task: KeeperTask[None], results: list[ActionResult] | None) -> None:
        try:
            actions = task.send(results)
        except StopIteration:
            return
        if actions:
            self._requests += 1
            self._asking[self._requests] = task
            self._effects.append(KeeperRequest(self._requests, self._state.bucket.url, actions))
        else:
            (self._waiting if actions is None else self._busy).append(task)

    def _record(self) -> KeeperTask[None]:
        """Commit the progress when a count or the problem changes, or after `count_ms`."""
        state = self._state
        while True:
            yield from state.sleep(state.settings.retry_ms)
            is_due = state.counted_ms - state.progress.counted_ms >= state.settings.count_ms
            if is_due or state.reported() != state.progress:
                yield from state.commit(lambda _: {})

    def _start_moves(self) -> KeeperTask[None]:
        """Start a task for each namespace that is moving. Look again when system rows change."""
        state, prefix = self._state, system_rows.NAMESPACE_PREFIX
        running: set[bytes] = set()  # the rows of these namespaces

        def run(move: NamespaceMove, row: bytes) -> KeeperTask[None]:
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
