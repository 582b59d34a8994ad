"""Planted bugs of the repair of damaged rows."""

from dataclasses import replace

from msgspec import structs

from kvp2p.core.member.events import Event, Start
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import Batch, BatchResult, RepairBatch
from kvp2p.core.state.last_writer_wins import join_rows
from kvp2p.core.state.store_port import WriteTransaction
from tests.simulator.planted_bugs.store_rules import StoreRules
from tests.simulator.world.host import Host


class RepairJoins(StoreRules):
    """A repair joins rows, so a damaged row with a greater version stays [I7]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        if isinstance(batch, RepairBatch):
            rows = tuple(
                (namespace, key, join_rows(txn.row(namespace, key), row))
                for namespace, key, row in batch.part.rows
            )
            batch = replace(batch, part=structs.replace(batch.part, rows=rows))
        return apply_batch(txn, batch, is_full=is_full)


class OnePeerIsAMajority(Host):
    """A node takes the hash of one peer that differs for that of the majority [I7]."""

    def deliver(self, event: Event) -> None:
        super().deliver(event)
        if isinstance(event, Start):
            assert isinstance(self.machine, MemberMachine), "the process has started"
            hashes = self.machine.repair.hashes
            hashes.majority = lambda: max(hashes.offsets.values(), default=None)
