"""Restores the archive of a run, and judges the result by `explanation/object-stores.md`.

Keeps true: it reports a violation unless all of this holds.
* A7: a restored store has the state at one committed position, with all its large values. That is
  the last position up to the time that was asked for.
* A4: a restore succeeds for each time that the status of the archive has promised.
* A6: the earliest time of the status moves only as far as the retention allows.
* B11: the retention falls only with the consent of the operator.
In and out: the batches that disks have stored in; violations and counts out.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import nullcontext

from kvp2p.core.archive.objects import StoreOrigin, epoch_folder
from kvp2p.core.archive.replay import NEWEST_MS
from kvp2p.core.data.archive_row import ArchiveProgress, ArchiveRow
from kvp2p.core.data.row import (
    row_version,
)
from kvp2p.core.errors import ArchiveError
from kvp2p.core.ids import (
    ClusterId,
    EpochId,
    NodeId,
    Version,
    version_ms,
)
from kvp2p.core.state.archive_backlog import ARCHIVE_ROW, archive_of
from kvp2p.core.state.batches import Batch
from kvp2p.core.state.store_port import Identity, ReadTransaction
from kvp2p.runtime.objects.archive_reader import ArchiveReader
from kvp2p.store.checks.consistency import StoreCheck
from tests.simulator.exemptions import Exemption
from tests.simulator.features.archive.bucket import MemoryBucket
from tests.simulator.features.archive.hosts import KEY
from tests.simulator.features.copies.committed_rows import CommittedRows
from tests.simulator.observers.commit_ledger import CommitLedger, Problem
from tests.simulator.world.memory_store import MemoryStore


def restore(bucket: MemoryBucket, folder: str, at_ms: int) -> MemoryStore:
    """Restore an archive into a new store. Raises ArchiveError."""
    stores: dict[str, MemoryStore] = {}

    def open_store(origin: StoreOrigin, snapshot: str) -> nullcontext[MemoryStore]:
        identity = Identity(origin.cluster, origin.account, NodeId(bytes(16)), "restored")
        store = stores.pop(snapshot, None) or MemoryStore(identity, bootstrapped=False)
        store.history_bytes_max = store.backlog_bytes_max = 0
        stores[snapshot] = store
        return nullcontext(store)

    ArchiveReader(bucket, KEY, pauses_s=(), downloads_max=1).restore(folder, at_ms, open_store)
    return list(stores.values())[-1]


class RestoreChecker:
    """Knows what was committed in each epoch, and what the archive has promised."""

    def __init__(self, cluster: ClusterId, ledger: CommitLedger) -> None:
        self.counts = Counter[str]()
        # the newest progress that any member has shown, with the version of its row
        self.promises: dict[EpochId, tuple[Version, ArchiveProgress]] = {}
        self._cluster = cluster
        self._ledger = ledger
        self._rows = CommittedRows(ledger)
        self._archives: dict[EpochId, ArchiveRow] = {}  # the rows that `promises` come from
        self._lasts: dict[EpochId, Version] = {}

    def on_applied(self, txn: ReadTransaction, batch: Batch | None) -> Iterator[Problem]:
        """Look at a store that has applied a batch. Yield the violations."""
        self._rows.on_applied(txn, batch)
        epoch = txn.epoch.id
        archive = archive_of(txn)
        self._lasts[epoch] = max(self._lasts.get(epoch, txn.position), txn.position)
        if archive is None or archive.progress.epoch != epoch.hex():
            return
        version = row_version(txn.row(*ARCHIVE_ROW) or b"")
        progress = archive.progress
        seen, before = self.promises.get(epoch, (b"", progress))
        if version <= seen:
            return
        self.promises[epoch] = version, progress
        earlier, self._archives[epoch] = self._archives.get(epoch, archive), archive
        if earlier.sealed_key != archive.sealed_key:
            return  # after a stop and a start, the status shows only the new times
        is_shortened = archive.retention_s < earlier.retention_s
        is_shortened |= earlier.is_append_only and not archive.is_append_only
        has_consent = archive.key_place != earlier.key_place
        if is_shortened and not has_consent and not self._was_put_back(epoch):
            yield Problem("B11", "has shortened the retention without a question")
        self.counts["gaps"] += bool(progress.gap_since_ms and not before.gap_since_ms)
        if "older copy" in progress.problem and not self._was_put_back(epoch):
            yield Problem("A4", "reports another log in the bucket, although no disk was put back")
        has_moved = 0 != before.earliest_ms != progress.earliest_ms
        self.counts["removals"] += has_moved
        allowed_ms = version_ms(version) - 1_000 * archive.retention_s
        is_allowed = 0 < progress.earliest_ms <= allowed_ms
        if has_moved and not is_allowed and not self._was_put_back(epoch):
            yield Problem("A6", f"shows {progress.earliest_ms} as the earliest time")

    def _was_put_back(self, epoch: EpochId) -> bool:
        return Exemption.PUT_BACK_DISK_FORGETS_COPIES.applies(self._ledger.may_branch(epoch))

    def check(
        self, bucket: MemoryBucket, epoch: EpochId, at_ms: int, *, is_damaged: bool = False
    ) -> Iterator[Problem]:
        """Restore an epoch at a time. If objects are damaged, it may fail, or miss the end."""
        if self._was_put_back(epoch):
            return
        _, progress = self.promises.get(epoch, (b"", ArchiveProgress()))
        try:
            store = restore(bucket, epoch_folder(self._cluster, epoch), at_ms)
        except ArchiveError as error:
            self.counts["refused restores"] += 1
            if _is_promised(progress, at_ms) and not is_damaged:
                yield Problem("A4", f"cannot restore {at_ms} although {progress}: {error}")
            return
        self.counts["restores"] += 1
        log = list(self._ledger.branch(self._lasts[epoch]))
        with store.read() as txn:
            position = txn.position
            if position not in log or version_ms(position) > at_ms:
                yield Problem("A7", f"restored {position.hex()} for {at_ms}, which it cannot be")
                return
            following = log[max(0, log.index(position) - 1)]
            is_early = position < following and version_ms(following) <= at_ms
            may_end = version_ms(position) == at_ms
            if at_ms == NEWEST_MS:
                may_end = position >= progress.uploaded or is_damaged or bool(progress.gap_since_ms)
            if is_early and not may_end:
                yield Problem("A7", f"restored {position.hex()} for {at_ms}, without later writes")
            if wrong := self._rows.wrong_key(txn, is_swept=True):
                yield Problem("A7", f"restored {wrong[1][:24]!r} wrongly at {position.hex()}")
            for damage in StoreCheck().go_on(txn).damage[:1]:
                yield Problem("A7", f"restored a damaged store: {damage}")


def _is_promised(progress: ArchiveProgress, at_ms: int) -> bool:
    """Return whether `kvp2p archive status` says that a restore can reach a time."""
    is_in_gap = any(before < at_ms < after for before, after in progress.gaps)
    latest_ms = progress.gap_since_ms or version_ms(progress.uploaded)
    is_too_late = latest_ms < at_ms and (at_ms != NEWEST_MS or bool(progress.gap_since_ms))
    return 0 < progress.earliest_ms <= at_ms and not is_in_gap and not is_too_late
