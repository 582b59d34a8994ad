"""Backups as a feature of a run: any member's store may be copied after any of its transactions.

A backup is one transaction of a store, so the feature judges that transaction, and copies nothing.
Keeps true: it reports a violation of C9 unless each backup is refused, or is the state at one
position of the log. It reports one of L unless each member can be backed up after the faults.
`bucket/promises.py` judges the time that a backup states for its values.
"""

from functools import partial
from typing import Final

from kvp2p.core.ids import version_epoch
from kvp2p.core.state.batches import Batch, SnapshotBatch
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.whole_state import why_store_is_not_whole
from tests.simulator.exemptions import Exemption
from tests.simulator.features.bucket.feature import Bucket
from tests.simulator.features.copies.committed_rows import CommittedRows
from tests.simulator.features.feature import Feature, Stage
from tests.simulator.seeds import Seeds
from tests.simulator.world.host import Host

_CHANCE: Final = 0.01  # of a backup after a transaction
_SNAPSHOT_CHANCE: Final = 0.3  # few transactions are parts of a snapshot
_WHOLE_S_MAX: Final = 180.0  # as long as a run waits for all chunks


class BackupCommand:
    """The decision of `kvp2p backup`. Planted bugs override it."""

    def is_refused(self, txn: ReadTransaction) -> bool:
        return bool(why_store_is_not_whole(txn))


class Backups(Feature):
    """The backups of a run."""

    NAME = "backups"
    CHANCE = 0.6

    def __init__(self, stage: Stage, seeds: Seeds) -> None:
        super().__init__(stage, seeds)
        self._command = stage.class_of(BackupCommand)()
        self._rows = CommittedRows(self.cluster.recorder.ledger)
        self._random = seeds.random("moments")
        self._is_started = False
        self.cluster.for_each_host(self._follow)

    def _follow(self, host: Host) -> None:
        def look(batch: Batch | None) -> None:
            with host.disk.store.read() as txn:
                self._rows.on_applied(txn, batch)
            chance = _SNAPSHOT_CHANCE if isinstance(batch, SnapshotBatch) else _CHANCE
            if self._is_started and self._random.random() < chance:
                self._back_up(host)

        host.after_each_batch(look)
        look(None)

    def start(self) -> None:
        self._is_started = True  # also after the faults, when members catch up

    def finish(self) -> None:
        for host in self.cluster.hosts:
            self.cluster.reach(
                "a member makes a backup", _WHOLE_S_MAX, partial(self._back_up, host)
            )

    def effects(self) -> dict[str, int]:
        return {self.NAME: self.counts["made"]}

    def _back_up(self, host: Host) -> bool:
        """Judge a backup of a member. Return False if it is refused."""
        recorder = self.cluster.recorder
        with host.disk.store.read() as txn:
            if self._command.is_refused(txn):
                self.counts["refused"] += 1
                return False
            if Exemption.DAMAGE_WITHOUT_A_CHECKSUM.applies(host is recorder.damaged):
                return True
            has_two_logs = recorder.ledger.may_branch(version_epoch(txn.position))
            if Exemption.PUT_BACK_DISK_FORGETS_COPIES.applies(has_two_logs):
                return True
            self.counts["made"] += 1
            if wrong := self._rows.wrong_key(txn, is_swept=False):
                text = f"has {wrong[1][:24]!r} wrongly in a backup at {txn.position.hex()}"
                recorder.alarm(host, "C9", text)
            if isinstance(bucket := self.stage.features.get(Bucket.NAME), Bucket):
                bucket.promises.on_backup(txn)
        return True
