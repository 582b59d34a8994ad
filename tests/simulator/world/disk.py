"""A simulated disk: batches become durable after a sync, and a crash loses what was not synced.

Decides: when a batch is applied, and which of the batches in flight survive a crash.
Keeps true: the promises of `kvp2p/core/member/events.py` about `Persist`. Batches are applied in
order, each completely, and exactly one `Persisted` or `PersistFailed` follows for each. All batches
that arrive during one sync are stored by the next sync (group commit). As with LMDB, readers see a
batch only when it is durable.
In and out: batches with tickets in; calls of `on_persisted` and `on_failed` out. The data is in a
`tests.simulator.world.memory_store.MemoryStore`.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.ids import DiskId
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import Batch, BatchResult, EpochBatch
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.virtual_time import MS, Schedule

OnPersisted = Callable[[int, Batch, BatchResult], None]
OnFailed = Callable[[int], None]


@dataclass(slots=True)
class Waiting:
    """A batch that is not durable yet, and its callbacks."""

    ticket: int
    batch: Batch
    on_persisted: OnPersisted
    on_failed: OnFailed


class Disk:
    """One disk. It keeps its data when the process of its node ends.

    `generation` counts how often the data was replaced by an older copy, by an empty store, or by
    the data of another epoch.
    """

    def __init__(
        self, schedule: Schedule, random: Random, store: MemoryStore, sync_ms: float
    ) -> None:
        self.store = store
        self.generation = 0
        self.schedule = schedule
        self.random = random
        self.sync_ms = sync_ms
        self.waiting: list[Waiting] = []
        # Faults set these three functions. The first is called when the next batch is submitted,
        # the second just before the next sync ends, and the third when a sync with extra time
        # begins.
        self.on_next_submit: Callable[[], None] | None = None
        self.on_next_sync: Callable[[], None] | None = None
        self.on_stall: Callable[[], None] | None = None
        self.stall_ns = 0  # extra time of the next sync, set by a fault
        self.stalled_until_ns = 0
        self.syncs = 0
        # On a full disk, only batches that may use the reserve succeed.
        self.is_full = False
        self.failed = 0
        self.apply_batch = apply_batch  # planted bugs replace this function
        # called right after each transaction, also for one that ends during a crash
        self.on_applied: Callable[[Batch, BatchResult], None] = lambda _batch, _result: None
        self.on_damage: Callable[[], None] = lambda: None  # a transaction has met damage
        self._is_syncing = False
        self._crashes = 0  # a sync gives up if this number has changed

    def submit(
        self, ticket: int, batch: Batch, on_persisted: OnPersisted, on_failed: OnFailed
    ) -> None:
        """Queue a batch for the next sync."""
        self.waiting.append(Waiting(ticket, batch, on_persisted, on_failed))
        on_submit, self.on_next_submit = self.on_next_submit, None
        if on_submit is not None:
            on_submit()
        if not self._is_syncing:
            self._sync()

    def _sync(self) -> None:
        self._is_syncing = True
        group = len(self.waiting)
        crashes = self._crashes
        # One sync in 50 takes five times as long.
        slow = 5.0 if self.random.random() < 0.02 else 1.0
        latency_ns = self.sync_ms * slow * (0.5 + self.random.random()) * MS + self.stall_ns
        self.stalled_until_ns = self.schedule.now_ns + self.stall_ns
        if self.stall_ns and self.on_stall is not None:
            self.on_stall()
        self.stall_ns = 0

        def done() -> None:
            if crashes != self._crashes:
                return
            on_sync, self.on_next_sync = self.on_next_sync, None
            if on_sync is not None:
                on_sync()
                if crashes != self._crashes:
                    return  # the sync failed and ended the process
            durable, self.waiting = self.waiting[:group], self.waiting[group:]
            self.syncs += 1
            self._is_syncing = False
            try:
                results = [self._result_of(write.batch) for write in durable]
            except StoreCorrupt:
                self.on_damage()
                return
            if self.waiting:
                self._sync()
            for write, result in zip(durable, results, strict=True):
                if crashes != self._crashes:
                    return  # the process ended during an earlier callback
                if result is None:
                    self.failed += 1
                    write.on_failed(write.ticket)
                else:
                    write.on_persisted(write.ticket, write.batch, result)

        self.schedule.after(latency_ns, done)

    def apply(self, batch: Batch) -> BatchResult:
        """Apply a batch in one transaction of the store."""
        with self.store.write() as txn:
            result = self.apply_batch(txn, batch, is_full=self.is_full)
        if isinstance(batch, EpochBatch) and batch.discards_after is not None:
            self.generation += 1
        self.on_applied(batch, result)
        return result

    def _result_of(self, batch: Batch) -> BatchResult | None:
        return self.apply(batch) if batch.may_use_reserve or not self.is_full else None

    def crash(self, share_kept: float) -> tuple[list[Batch], list[Batch]]:
        """Give up the current sync, as in a crash. Return the batches that reached the disk, and
        those that were lost.

        `share_kept` is the share of the waiting batches that reach the disk, the oldest first: 0
        for none, 1 for all.
        """
        self._crashes += 1
        self._is_syncing = False
        waiting, self.waiting = self.waiting, []
        kept = 0 if self.is_full else round(share_kept * len(waiting))
        with suppress(StoreCorrupt):
            for write in waiting[:kept]:
                self.apply(write.batch)
        return [write.batch for write in waiting[:kept]], [write.batch for write in waiting[kept:]]

    def replace(self, store: MemoryStore) -> None:
        """Replace the data by an older copy or an empty store. The node must be down."""
        assert not self.waiting, "a node must be down when its disk is replaced"
        self.store = store
        self.generation += 1

    def wipe(self, disk: DiskId) -> None:
        """Replace the data by an empty store with another disk id. The node keeps its identity."""
        with self.store.read() as txn:
            store = MemoryStore(txn.identity, bootstrapped=False)
        store.history_bytes_max = self.store.history_bytes_max
        store.backlog_bytes_max = self.store.backlog_bytes_max
        with store.write() as txn:
            txn.set_disk(disk)
        self.replace(store)
