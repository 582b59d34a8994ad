"""A leader's store with housekeeping and a bucket, but no member machine. Time passes in ticks."""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any

from msgspec import structs

from kvp2p.core.bucket.housekeeping import (
    ActionResult,
    BucketHousekeeping,
    HousekeepingRequest,
    HousekeepingResults,
    HousekeepingTick,
)
from kvp2p.core.bucket.housekeeping_state import HousekeepingAction, HousekeepingSettings, MoveValue
from kvp2p.core.data import system_rows
from kvp2p.core.data.bucket_row import (
    BUCKET_KEY,
    BucketProgress,
    BucketRow,
    bucket_put,
    epoch_folder,
    object_name,
    object_names,
)
from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import (
    DecodedRow,
    ValueObject,
    decode_object,
    decode_row,
    encode_object,
    make_object_id,
)
from kvp2p.core.data.system_rows import StoredNamespace
from kvp2p.core.errors import ObjectDamaged
from kvp2p.core.ids import SYSTEM_NAMESPACE, DiskId, EpochId, NamespaceId, Now
from kvp2p.core.member.events import Notice
from kvp2p.core.state.batches import ForkBatch
from kvp2p.core.state.system_state import bucket_of, bucket_progress_of
from kvp2p.runtime.objects.bucket_values import chunks_of_put
from tests.core.harness import CLUSTER, SPACE, apply, node_id
from tests.core.logs import Log, state
from tests.simulator.features.archive.bucket import MemoryBucket
from tests.simulator.features.bucket.hosts import first_of, perform_in_memory

KEEP_S = 60
THRESHOLD = 10
LARGE = b"more than the threshold"
SETTINGS = HousekeepingSettings(
    history_ms=0, upload_ms=2_000, sweep_ms_min=1_000, retry_ms_max=2_000
)


class World:
    """The namespace SPACE is in the bucket. `instead` may give an action another result."""

    def __init__(self, keep_s: int = KEEP_S, **settings: Any) -> None:
        self.log, self.bucket = Log(), MemoryBucket()
        self.settings, self.mono_ms = replace(SETTINGS, **settings), 0
        self.instead: Callable[[HousekeepingAction], ActionResult] = lambda _: None
        self.sent: list[HousekeepingAction] = []
        self.notices: list[str] = []
        self._random = Random(1)
        self._open: list[HousekeepingRequest] = []
        self.restart()
        self.let_lead("a")
        self.log.write(bucket_put(BucketRow(self.bucket.url, keep_s), None))
        self.set_storage(THRESHOLD, is_moving=False)

    def restart(self) -> None:
        self.housekeeping, self._open = BucketHousekeeping(self.settings, self._random), []

    def run(self, seconds: float, tick_ms: int = 100) -> None:
        for _ in range(round(1_000 * seconds / tick_ms)):
            self.mono_ms += tick_ms
            self.log.clock_ms += tick_ms
            requests, self._open = self._open, []
            for number, _, actions in requests:
                self._handle(
                    HousekeepingResults(number, [self._perform(action) for action in actions])
                )
            self._handle(HousekeepingTick())

    def until(self, is_true: Callable[[], object], seconds: float = 3 * KEEP_S) -> float:
        """Run until a condition holds. Return the seconds that have passed."""
        began_ms = self.mono_ms
        while not is_true():
            assert self.mono_ms - began_ms < 1_000 * seconds, f"{self.progress} at the deadline"
            self.run(0.1)
        return (self.mono_ms - began_ms) / 1_000

    def _handle(self, event: HousekeepingTick | HousekeepingResults) -> None:
        with self.log.store.read() as txn:
            now = Now(self.mono_ms * 1_000_000, self.log.clock_ms)
            for effect in self.housekeeping.handle(event, now, txn):
                if isinstance(effect, Notice):
                    self.notices.append(effect.kind)
                else:
                    self._open.append(effect)

    def _perform(self, action: HousekeepingAction) -> ActionResult:
        self.sent.append(action)
        if (result := self.instead(action)) is not None:
            return result
        if isinstance(action, Put):
            return self.log.outcome(action)
        if not isinstance(action, MoveValue):
            return perform_in_memory(self.bucket, action)
        if action.put.to_bucket:
            return self.log.outcome(self.upload(action.put)[1])
        names = object_names(CLUSTER, state(self.log.store).epoch, decode_object(action.put.value))
        value = first_of(self.bucket, names)
        if isinstance(value, ObjectDamaged):
            return value
        return self.log.outcome(structs.replace(action.put, value=value))

    # --- writes

    def upload(self, put: Put) -> tuple[str, Put]:
        """Upload a value. Return the name of its object, and the put that names it."""
        epoch = state(self.log.store).epoch.id
        uploaded_ms = max(self.log.clock_ms, self.row.cutoff_ms)
        object_id = make_object_id(uploaded_ms, self._random.randbytes(10))
        self.bucket.put(name := object_name(CLUSTER, epoch, object_id), put.value)
        value = encode_object(ValueObject(chunks_of_put(put), epoch, object_id, bytes(32)))
        return name, structs.replace(put, value=value, to_bucket=False, is_object=True)

    def put_object(self, key: bytes, expires_at: int = 0) -> str:
        name, put = self.upload(Put(SPACE, key, LARGE, b"{}", expires_at))
        self.log.write(put)
        return name

    def orphan(self) -> str:
        return self.upload(Put(SPACE, b"never committed", LARGE))[0]

    def let_lead(self, name: str) -> None:
        leader = system_rows.encode_leader(node_id(name), self.log.term)
        self.log.write(Put(SYSTEM_NAMESPACE, system_rows.LEADER_KEY, leader))

    def fork(self, epoch: bytes) -> None:
        apply(self.log.store, ForkBatch(EpochId(epoch), DiskId(2 * epoch), self.log.clock_ms))
        self.log.term += 1
        self.let_lead("a")

    def set_keep(self, keep_s: int) -> None:
        version = self.decoded_row(BUCKET_KEY, SYSTEM_NAMESPACE).version
        self.log.write(bucket_put(structs.replace(self.row, keep_s=keep_s), version))

    def set_storage(
        self, threshold: int, namespace: NamespaceId = SPACE, *, is_moving: bool = True
    ) -> None:
        row = self.decoded_row(system_rows.namespace_key(namespace), SYSTEM_NAMESPACE)
        found = structs.replace(
            self.namespace(namespace), bucket_threshold=threshold, is_moving=is_moving
        )
        self.log.write(system_rows.namespace_put(found, row.version))

    # --- questions

    def decoded_row(self, key: bytes, namespace: NamespaceId = SPACE) -> DecodedRow:
        with self.log.store.read() as txn:
            return decode_row(namespace, key, txn.row(namespace, key) or b"")

    def namespace(self, namespace: NamespaceId = SPACE) -> StoredNamespace:
        row = self.decoded_row(system_rows.namespace_key(namespace), SYSTEM_NAMESPACE)
        return system_rows.decode_namespace(row.key, row.value)

    def has_moved(self) -> bool:
        return not self.namespace().is_moving

    @property
    def row(self) -> BucketRow:
        with self.log.store.read() as txn:
            return bucket_of(txn) or BucketRow("")

    @property
    def progress(self) -> BucketProgress:
        with self.log.store.read() as txn:
            return bucket_progress_of(txn, self.row)

    @property
    def folder(self) -> str:
        return epoch_folder(CLUSTER, state(self.log.store).epoch.id)

    def names(self, folder: str) -> list[str]:
        """Return the names below a folder of the present epoch."""
        return sorted(name for name in self.bucket.objects if name.startswith(self.folder + folder))
