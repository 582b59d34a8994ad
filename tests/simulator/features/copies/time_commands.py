"""An operator who changes how long backups and the archive can be restored.

Decides: which command is sent, when, and to which member. That member's store may be stale.
Keeps true: the product's own code makes the writes. If a command asks for consent, the operator
gives it one time in three. Only a write with consent changes the bucket's `marker` or the archive's
`key_place`. So a checker sees at which position a consent takes effect, even if the outcome of the
write is unknown.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from msgspec.structs import replace

from kvp2p.core.bucket.promised_times import change_archive, change_bucket
from kvp2p.core.data.archive_row import ArchiveRow
from kvp2p.core.data.operations import Delete, Ending, Operation, Outcome
from kvp2p.core.errors import RequestError
from kvp2p.core.state.archive_backlog import ARCHIVE_ROW, archive_of
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_of
from tests.simulator.features.archive.bucket import MemoryBucket
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import SECOND

KEEP_S: Final = (1, 3)
ARCHIVE_COMMANDS: Final = ("archive_retention", "archive_stop")
_RETENTION_S: Final = (3, 12)


class TimeCommands:
    """`fired` counts the acknowledged commands, and `waiting` those without an outcome."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self.fired = Counter[str]()
        self.waiting = 0
        self.is_stopped = False
        self._cluster = cluster
        self._random = random

    def start(self, names: Sequence[str]) -> None:
        """Send the commands with these names, until `is_stopped`."""
        cluster, random = self._cluster, self._random
        if self.is_stopped or not names:
            return
        cluster.schedule.after(random.uniform(0, 7) * SECOND, lambda: self.start(names))
        host, name = random.choice(cluster.hosts), random.choice(names)
        command: Callable[[ReadTransaction], list[Operation]] = getattr(self, name)
        with host.disk.store.read() as txn:
            operations = command(txn) if host.is_alive and txn.bootstrapped else []
        if operations:
            self.send(host, name, operations)

    def send(self, host: Host, name: str, operations: list[Operation]) -> None:
        """Send the write of a command to a running member."""

        def ended(outcome: Outcome | None) -> None:
            self.waiting -= 1
            self.fired[name] += outcome is not None and outcome.ending is Ending.ACKED

        self.waiting += 1
        host.note(f"operator sends {name}")
        self._cluster.write(host, *operations, on_outcome=ended)

    def bucket_keep(self, txn: ReadTransaction) -> list[Operation]:
        """Return the write of `kvp2p bucket set --keep`."""
        if (bucket := bucket_of(txn)) is None:
            return []
        bucket = replace(bucket, keep_s=self._random.choice(KEEP_S))
        try:
            return change_bucket(txn, bucket)
        except RequestError:
            if not (consent := self._consent()):
                return []
            return change_bucket(txn, replace(bucket, marker=consent), may_shorten=True)

    def archive_retention(self, txn: ReadTransaction) -> list[Operation]:
        """Return the write of `kvp2p archive start --retention`, at times append-only."""
        archive = archive_of(txn) or self.new_archive(0)
        archive = replace(archive, retention_s=self._random.choice(_RETENTION_S))
        archive = replace(archive, is_append_only=self._random.randrange(6) == 0)
        try:
            return change_archive(txn, archive)
        except RequestError:
            if not (consent := self._consent()):
                return []
            return change_archive(txn, replace(archive, key_place=consent), may_shorten=True)

    def archive_stop(self, txn: ReadTransaction) -> list[Operation]:
        """Return the write of `kvp2p archive stop`, or start an archive that has stopped."""
        return [Delete(*ARCHIVE_ROW)] if archive_of(txn) else self.archive_retention(txn)

    def new_archive(self, retention_s: int) -> ArchiveRow:
        """Return the row of an archive that starts. As in a node, its `sealed_key` is new."""
        return ArchiveRow(MemoryBucket().url, self._random.randbytes(8).hex(), retention_s)

    def _consent(self) -> str:
        """Return a new mark if the operator consents, or else ""."""
        return self._random.randbytes(8).hex() if self._random.randrange(3) == 0 else ""
