"""The clients and the operator of a run with a bucket.

Decides: what they write, and when. An upload may be committed late, or never. They
also write to the namespaces of all other clients, and move their values to the bucket and back.
Keeps true: no two puts have the same value. One namespace always stays local.
"""

from itertools import count
from random import Random
from typing import Final

from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import (
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    UndeleteNamespace,
)
from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import StoredNamespace
from kvp2p.core.errors import BucketError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_of
from tests.simulator.faults.all_faults import FAULTS
from tests.simulator.features.bucket.hosts import HousekeepingHost
from tests.simulator.features.feature import Stage
from tests.simulator.observers.store_inspection import namespaces_in
from tests.simulator.verdicts import Verdict
from tests.simulator.world.virtual_time import SECOND

LOCAL: Final = NamespaceId(b"is always local.")
MOVED: Final = (NamespaceId(b"is moved often.."), NamespaceId(b"is deleted often"))
_THRESHOLDS: Final = (0, 0, 50, 50, 150)
_SIZES: Final = (20, 100, 200)
_KEYS: Final = 10


def storage_put(txn: ReadTransaction, namespace: StoredNamespace, threshold: int) -> Put:
    """Return the write of `kvp2p namespace set-storage`."""
    row = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace.namespace)) or b""
    changed = structs.replace(namespace, bucket_threshold=threshold, is_moving=True)
    return system_rows.namespace_put(changed, row_version(row))


class BucketClients:
    """Writes through the members that run the given bucket processes."""

    def __init__(self, stage: Stage, processes: list[HousekeepingHost], random: Random) -> None:
        self.is_stopped = False
        self._processes = processes
        self._random = random
        # No fault of the bucket may fail a local write.
        self._expects_acks = len(processes) == 1 and stage.drawn.isdisjoint((*FAULTS, "quotas"))
        self._cluster = processes[0].cluster
        self._promises = processes[0].promises
        self._after = self._cluster.schedule.after
        self._numbers = count()

    def act(self) -> None:
        """Send a write, and go on until `is_stopped`."""
        if self.is_stopped:
            return
        random = self._random
        self._after(random.uniform(0, 0.25) * SECOND, self.act)
        process = random.choice(self._processes)
        with process.host.disk.store.read() as txn:
            namespaces = namespaces_in(txn)
            if not namespaces or bucket_of(txn) is None:
                return
            own = [stored for stored in namespaces if stored.namespace in (LOCAL, *MOVED)]
            if own and random.random() < 0.5:
                namespaces = own
            namespace = random.choice(namespaces)
            key = b"%d" % random.randrange(_KEYS)
            is_command = namespace.namespace != LOCAL and random.random() < 0.12
            operation = self._command(txn, namespace) if is_command else None
        if operation is not None or random.random() < 0.15:
            self._write(process, operation or Delete(namespace.namespace, key))
        else:
            self._put(process, namespace, key)

    def _command(self, txn: ReadTransaction, namespace: StoredNamespace) -> Operation:
        random = self._random
        row = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace.namespace))
        if system_rows.hides_namespace(row):
            undelete = UndeleteNamespace(namespace.namespace, namespace.title)
            return undelete if random.random() < 0.25 else Delete(LOCAL, b"0")
        if namespace.namespace == MOVED[-1] and random.random() < 0.3:
            return DeleteNamespace(namespace.namespace, is_undoable=True)
        return storage_put(txn, namespace, random.choice(_THRESHOLDS))

    def _put(self, process: HousekeepingHost, namespace: StoredNamespace, key: bytes) -> None:
        random = self._random
        number = b"%d" % next(self._numbers)
        value = number.ljust(random.choice(_SIZES))
        metadata = random.choice((None, number))
        expires_at = 0
        if random.random() < 0.1:
            clock_s = self._cluster.estimated_clock_ms(process.host) // 1_000
            expires_at = clock_s + random.choice((15, 10_000))
        put = Put(namespace.namespace, key, value, metadata, expires_at)
        delay_s = random.choice((0, 0, 0, 0, 0, random.uniform(0, 12), None))

        def commit(naming: Put | BucketError) -> None:
            if isinstance(naming, Put) and delay_s is not None:
                self._after(delay_s * SECOND, lambda: self._write(process, naming))

        if 0 < namespace.bucket_threshold < len(value):
            process.upload(put, commit)
        else:
            self._write(process, put)

    def _write(self, process: HousekeepingHost, operation: Operation) -> None:
        def ended(outcome: Outcome) -> None:
            self._promises.counts["writes"] += outcome.ending is Ending.ACKED
            if self._expects_acks and operation.namespace == LOCAL and outcome.code:
                text = f"a local write ends as {outcome}"
                self._cluster.recorder.alarm(process.host, "L", text, Verdict.STUCK)

        if not self.is_stopped:
            process.host.note(f"client sends {str(operation)[:200]}")
            process.write(operation, ended)
