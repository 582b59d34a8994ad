"""Planted bugs of disks: after a crash or a restart, the disk has too little or too much."""

from collections.abc import Callable
from dataclasses import replace

from kvp2p.core.data.row import STATE_HASH_MASK, is_tombstone, row_state_hash
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import ApplyBatch, Batch, BatchResult, NodeStateBatch
from kvp2p.core.state.last_writer_wins import state_hash_seed
from tests.simulator.world.host import Host
from tests.simulator.world.memory_store import MemoryStore


class AcknowledgeBeforePersist(Host):
    """A batch counts as durable before it is synced, so a crash can lose it [I5]."""

    _synced: MemoryStore
    _unsynced: list[Batch]

    def start(self) -> None:
        self._synced = self.disk.store.copy()
        self._unsynced = []
        super().start()

    def persist(self, ticket: int, batch: Batch) -> None:
        if self.disk.is_full and not batch.may_use_reserve:
            self.disk.failed += 1
            self._report(lambda: self.on_persist_failed(ticket))
            return
        # readers see the batch at once, even if a crash loses it later
        try:
            result = self.disk.apply(batch)
        except StoreCorrupt:
            self._report(self.end_at_damage)
            return
        self._unsynced.append(batch)
        # The batch is applied already. An empty batch takes its place in the queue, so that
        # `_on_synced` is called when the real sync would end.
        self.disk.submit(ticket, NodeStateBatch(), self._on_synced, self._on_sync_failed)
        self._report(lambda: self.on_persisted(ticket, batch, result))

    def _report(self, end: Callable[[], None]) -> None:
        life = self.life

        def report() -> None:
            if self.is_alive and self.life == life:
                end()

        self.world.schedule.after(0, report)

    def _on_synced(self, ticket: int, batch: Batch, result: BatchResult) -> None:
        self._sync(1)

    def _on_sync_failed(self, ticket: int) -> None:
        del self._unsynced[0]

    def _sync(self, count: int) -> None:
        for batch in self._unsynced[:count]:
            with self._synced.write() as txn:
                apply_batch(txn, batch)
        del self._unsynced[:count]

    def on_crashed(self, kept: list[Batch], lost: list[Batch]) -> None:
        self._sync(len(kept))
        self.disk.store = self._synced


class PositionBeforeRows(Host):
    """After a crash, the position includes an entry whose rows were not stored [I4]."""

    def on_crashed(self, kept: list[Batch], lost: list[Batch]) -> None:
        entries = [batch.entries[0] for batch in lost if isinstance(batch, ApplyBatch)]
        with self.disk.store.write() as txn:
            if entries and entries[0].continues(txn.position):
                txn.set_tail(txn.tail.advanced(entries[0].position))


class TombstonesLost(Host):
    """A node loses all tombstones when it restarts [I7]."""

    def start(self) -> None:
        with self.disk.store.write() as txn:
            seed = state_hash_seed(txn)
            for namespace, key, row in list(txn.all_rows()):
                totals = txn.totals(namespace)
                if not is_tombstone(row) or namespace == SYSTEM_NAMESPACE or totals is None:
                    continue
                state_hash = (
                    totals.state_hash - row_state_hash(namespace, key, row, seed)
                ) & STATE_HASH_MASK
                txn.delete_row(namespace, key)
                txn.set_totals(
                    namespace, replace(totals, state_hash=state_hash, rows=totals.rows - 1)
                )
        super().start()
