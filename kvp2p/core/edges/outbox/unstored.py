"""Keeps in memory the receipts that the disk of an edge is too full to store.

A full disk must not stop an edge from sending its queued writes. So the edge remembers which writes
are settled, and goes on after them. At OUTBOX_UNSTORED_RECEIPTS_MAX receipts, it waits for the
disk.

It is safe to lose these receipts. Their writes still wait in the store, so a restart only sends
them again [O1]. The receipts are also dropped when the epoch changes, because the new epoch may
lack their writes, and must get them before any later ones [O2].
"""

from collections import deque
from typing import NamedTuple

from msgspec import structs

from kvp2p.core.data.outbox import WriteId, write_id
from kvp2p.core.data.outbox_sessions import OutboxReceipt
from kvp2p.core.edges.messages import OutboxReason, OutboxRequest
from kvp2p.core.edges.outbox.store import OutboxState
from kvp2p.core.ids import EpochId
from kvp2p.core.limits import OUTBOX_UNSTORED_RECEIPTS_MAX


class UnstoredReceipt(NamedTuple):
    """A receipt that settles some `writes` up to `last`. So many of them have `failed`."""

    receipt: OutboxReceipt
    last: WriteId
    writes: int
    failed: int


class UnstoredReceipts:
    """The receipts in their order. The first write after them was queued at `oldest_ms`."""

    def __init__(self) -> None:
        self.receipts: deque[UnstoredReceipt] = deque()
        self.writes = self.oldest_ms = 0
        self._failed = 0
        self._failure: OutboxReason | None = None  # the last one, if `_failed` is not 0
        self._epoch: EpochId | None = None

    @property
    def last(self) -> WriteId | None:
        """The last write that they settle, or None if there is no receipt."""
        return self.receipts[-1].last if self.receipts else None

    @property
    def is_full(self) -> bool:
        return len(self.receipts) >= OUTBOX_UNSTORED_RECEIPTS_MAX

    def add(self, request: OutboxRequest, receipt: OutboxReceipt) -> None:
        self.keep_only(request.epoch)
        sent = range(request.first, request.first + len(request.writes))
        writes = sum(map(receipt.settles, sent))
        failures = list(filter(None, map(receipt.failure_of, sent[:writes])))
        failed = len(failures)
        if failures:
            self._failure = OutboxReason.of(*failures[-1])
        refusals = tuple(run for run in receipt.refusals if run.last >= request.first)
        last = write_id(request.session, request.first + writes - 1)
        added = UnstoredReceipt(structs.replace(receipt, refusals=refusals), last, writes, failed)
        self.receipts.append(added)
        self.writes += writes
        self._failed += failed

    def remove(self, last: WriteId) -> None:
        """Remove the first receipt, which the store now has, unless it was forgotten meanwhile."""
        if self.receipts and self.receipts[0].last == last:
            stored = self.receipts.popleft()
            self.writes -= stored.writes
            self._failed -= stored.failed

    def keep_only(self, epoch: EpochId | None) -> None:
        """Forget all receipts, unless they are of this epoch."""
        if epoch != self._epoch:
            self._epoch = epoch
            self.receipts.clear()
            self.writes = self._failed = 0

    def added_to(self, stored: OutboxState) -> OutboxState:
        """Return the counts and the age that the outbox would have with these receipts."""
        if not self.receipts:
            return stored
        return stored._replace(
            waiting=max(0, stored.waiting - self.writes),
            failed=stored.failed + self._failed,
            oldest_ms=max(stored.oldest_ms, self.oldest_ms),
            failure=self._failure if self._failed else stored.failure,
        )
