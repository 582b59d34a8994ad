"""Lets planted bugs change what a node stores, and what it sends to its peers from its store.

Keeps true: there is no copy of the product's code. `StoreRules` calls the real `apply_batch` and
`serve`. A planted bug changes their arguments, their results, or the store afterwards.
In and out: a transaction and a batch or a request in; the result of the real functions out, perhaps
changed. `host_with_rules` makes a subclass of `Host` that uses the rules.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvp2p.core.data.messages import ChunkPull, Message, Pull, SnapshotRequest
from kvp2p.core.transaction.apply import apply_batch
from kvp2p.core.transaction.batches import Batch, BatchResult, NodeStateBatch
from kvp2p.core.transaction.serve import serve
from kvp2p.core.transaction.store_port import ReadTransaction, WriteTransaction
from kvp2p.sim.host import Host


class StoreRules:
    """How the product changes and reads a store. Planted bugs override a method."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        """Apply a batch in an open transaction."""
        return apply_batch(txn, batch, is_full=is_full)

    def serve(
        self, txn: ReadTransaction, request: Pull | SnapshotRequest | ChunkPull
    ) -> Iterator[Message]:
        """Answer a peer's request."""
        return serve(txn, request)


class HostWithRules(Host):
    """A node that changes and reads its store by the rules of a planted bug."""

    rules: StoreRules = StoreRules()

    def start(self) -> None:
        self.disk.apply_batch = self.rules.apply
        super().start()

    def answer(
        self, txn: ReadTransaction, request: Pull | SnapshotRequest | ChunkPull
    ) -> Iterator[Message]:
        return self.rules.serve(txn, request)


def host_with_rules(rules: StoreRules) -> type[Host]:
    """Return a subclass of `Host` that follows these rules."""
    return type(
        type(rules).__name__,
        (HostWithRules,),
        {"rules": rules, "__doc__": rules.__doc__},
    )


def refreshed_result(txn: WriteTransaction, result: BatchResult) -> BatchResult:
    """Return the result of a batch, updated after a planted bug has changed the store."""
    now = apply_batch(txn, NodeStateBatch())
    return result._replace(
        vector=now.vector,
        log_start=now.log_start,
        uncovered=now.uncovered,
        state_hash=now.state_hash,
        garbage=now.garbage,
    )
