"""Judges a run by `explanation/object-stores.md`. It uses no state of the housekeeping machine.

Keeps true: it reports a violation unless all of this holds.
* B2: the bucket has the object of each row when that row is committed.
* B3: an object is deleted only after no row has named it for the whole grace period, in true time.
* B4: an epoch changes only its own folder. Once it shows `is_copied`, the folder has all its
  objects.
* B10: a move keeps the value, the metadata and the expiry that its key has at that moment. A local
  namespace that is not moving has no objects.
* B11: an object stays for the time that a backup or an archive with its row has stated. Only a
  later consent of the operator shortens this time.
In and out: the states of the stores and the requests at the bucket in; alarms and counts out.
"""

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from kvp2p.core.archive.uploader import DeleteObjects
from kvp2p.core.bucket.housekeeping_state import CopyObject, HousekeepingAction, PutList
from kvp2p.core.bucket.promised_times import values_kept_until_ms
from kvp2p.core.data.bucket_row import epoch_folder, object_name
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import (
    Kind,
    chunk_id,
    decode_object,
    decode_row,
    is_object,
    is_tombstone,
    listed_chunks,
    row_expires_at,
    row_object_id,
)
from kvp2p.core.ids import VERSION_ZERO, EpochId, Version, version_epoch
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_of, bucket_progress_of
from tests.simulator.exemptions import Exemption
from tests.simulator.features.archive.bucket import MemoryBucket
from tests.simulator.features.feature import Stage
from tests.simulator.observers.store_inspection import namespaces_in
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS, SECOND


class _Content(NamedTuple):
    value: bytes
    metadata: bytes | None
    expires_at: int


class _CopyPromise(NamedTuple):
    """A copy of the state at `position` can be restored for `keep_ns`."""

    copy: str
    position: Version
    made_ns: int
    keep_ns: int


@dataclass(slots=True)
class _EpochState:
    """The newest state that any store of an epoch has shown, and a little of its past."""

    position: Version = VERSION_ZERO
    rows: dict[RowKey, bytes] = field(default_factory=dict)  # without tombstones
    named: set[bytes] = field(default_factory=set)
    named_until_ns: dict[bytes, int] = field(default_factory=dict)
    grace_ns: int = 0  # the grace period
    grace_until_ns: dict[int, int] = field(default_factory=dict)  # the end of each earlier one
    promised: dict[bytes, list[_CopyPromise]] = field(default_factory=dict)  # by object
    retention_ns: int = 0
    consents: dict[str, tuple[Version, int]] = field(default_factory=dict)  # to a time, by marker

    def promise(self, ids: Iterable[bytes], promise: _CopyPromise) -> None:
        for object_id in ids:
            self.promised.setdefault(object_id, []).append(promise)


class BucketPromises:
    """The bucket of a run, and what its clients were promised."""

    def __init__(self, stage: Stage, history_ms: int) -> None:
        self.bucket = MemoryBucket()
        self.counts = Counter[str]()
        self._cluster = stage.cluster
        self._chunks = stage.uploaded
        self._history_ms = history_ms
        self._moves: set[tuple[RowKey, bytes]] = set()  # the values that housekeeping has moved
        self._uploaded_ns: dict[bytes, int] = {}  # by id
        self._epochs: dict[str, _EpochState] = {}  # by folder

    def on_move(self, put: Put) -> None:
        """Note the put of a move. No client writes a value that is this long twice."""
        self._moves.add((put.row_key, put.value))

    def on_upload(self, object_id: bytes, chunks: list[bytes]) -> None:
        self._uploaded_ns[object_id] = self._cluster.schedule.now_ns
        self._chunks.update({chunk_id(chunk): chunk for chunk in chunks})

    def on_backup(self, txn: ReadTransaction) -> None:
        """Note the time that a backup states. It counts in true time, whatever the clocks show."""
        if epoch := self._epochs.get(epoch_folder(txn.identity.cluster, txn.epoch.id)):
            rows = (row for stored in namespaces_in(txn) for _, row in txn.rows(stored.namespace))
            now_ns = self._cluster.schedule.now_ns
            keep_ns = values_kept_until_ms(txn, 0) * MS
            promise = _CopyPromise("a backup", txn.position, now_ns, keep_ns)
            epoch.promise(map(row_object_id, filter(is_object, rows)), promise)

    def on_request(self, host: Host, folder: str, action: HousekeepingAction) -> None:
        """Look at a request that arrives at the bucket. `folder` is that of the sender's epoch."""
        names = action.names if isinstance(action, DeleteObjects) else []
        for name in [action.name] if isinstance(action, PutList | CopyObject) else names:
            if not name.startswith(folder):
                self._alarm(host, "B4", f"changes {name}, outside of {folder}")
        self.counts["copies"] += isinstance(action, CopyObject)
        for name in names:
            if name.startswith(f"{folder}objects/") and name in self.bucket.objects:
                self._check_removal(host, self._epochs[folder], bytes.fromhex(name[-32:]))

    def _check_removal(self, host: Host, epoch: _EpochState, object_id: bytes) -> None:
        self.counts["removals"] += 1
        if self._was_put_back(version_epoch(epoch.position)):
            return
        now_ns = self._cluster.schedule.now_ns
        since_ns = epoch.named_until_ns.get(object_id, self._uploaded_ns[object_id])
        unused_ns = -math.inf if object_id in epoch.named else now_ns - since_ns
        # A longer grace period comes too late for an object whose time had come before.
        earlier = [until_ns - since_ns >= grace for grace, until_ns in epoch.grace_until_ns.items()]
        if unused_ns < 0 or not (unused_ns >= epoch.grace_ns or any(earlier)):
            times = f"unused for {unused_ns / SECOND} s of {epoch.grace_ns / SECOND} s"
            self._alarm(host, "B3", f"deletes {object_id.hex()}, which was {times}")
        for promise in epoch.promised.get(object_id, ()):
            allowed = [
                ns for position, ns in epoch.consents.values() if position > promise.position
            ]
            # The backup of a stale store counts from when that store was current.
            early_ns = min(promise.made_ns, since_ns) + min([promise.keep_ns, *allowed]) - now_ns
            if early_ns > 0:
                text = f"deletes {object_id.hex()} {early_ns / SECOND} s early for {promise.copy}"
                self._alarm(host, "B11", text)

    def on_applied(self, host: Host, txn: ReadTransaction) -> None:
        """Look at a store that has applied a batch."""
        bucket = bucket_of(txn)
        now_ns = self._cluster.schedule.now_ns
        if bucket is None or not txn.bootstrapped or txn.uncovered != VERSION_ZERO:
            return
        folder = epoch_folder(txn.identity.cluster, txn.epoch.id)
        epoch = self._epochs.setdefault(folder, _EpochState())
        if txn.position <= epoch.position or self._was_put_back(txn.epoch.id):
            return
        archive = archive_of(txn)
        namespaces = namespaces_in(txn)
        keep_s = max(bucket.keep_s, archive.retention_s if archive else 0)
        has_past = epoch.position != VERSION_ZERO
        archived = _CopyPromise("the archive", epoch.position, now_ns, epoch.retention_ns)
        epoch.retention_ns = archive.retention_s * SECOND if archive else 0
        epoch.consents.setdefault(bucket.marker, (txn.position, keep_s * SECOND))
        if has_past:
            epoch.grace_until_ns[epoch.grace_ns] = now_ns
        epoch.position, epoch.grace_ns = txn.position, keep_s * SECOND + self._history_ms * MS
        rows = {
            (stored.namespace, key): row
            for stored in namespaces
            for key, row in txn.rows(stored.namespace)
            if not is_tombstone(row)
        }
        # A row that this store has lost is still one of the epoch.
        rows |= {
            at: row for at, row in epoch.rows.items() if is_lost(txn, *at) and not txn.row(*at)
        }
        is_copied = bucket_progress_of(txn, bucket).is_copied
        local = {
            stored.namespace
            for stored in namespaces
            if not (stored.bucket_threshold or stored.is_moving)
        }
        for row_key, row in rows.items():
            if has_past and row != epoch.rows.get(row_key):
                self._check_new_row(host, epoch, row_key, row)
            if not is_object(row):
                continue
            name = object_name(txn.identity.cluster, txn.epoch.id, row_object_id(row))
            if name not in self.bucket.objects and row_object_id(row) not in epoch.named:
                if decode_object(decode_row(*row_key, row).value).epoch == txn.epoch.id:
                    self._alarm(host, "B2", f"commits a row whose object {name} is gone")
            elif name not in self.bucket.objects and is_copied:
                self._alarm(host, "B4", f"lacks {name} in its own folder")
            if row_key[0] in local and not row_expires_at(row):
                self._alarm(host, "B10", f"has ended a move that has left {row_key[1]!r} behind")
        named = {row_object_id(row) for row in rows.values() if is_object(row)}
        epoch.named_until_ns.update(dict.fromkeys(epoch.named - named, now_ns))
        is_changed = archived.keep_ns != epoch.retention_ns
        epoch.promise(epoch.named if is_changed else epoch.named - named, archived)
        epoch.rows = rows
        epoch.named = named

    def _check_new_row(self, host: Host, epoch: _EpochState, row_key: RowKey, row: bytes) -> None:
        if (row_key, decode_row(*row_key, row).value) not in self._moves:
            return
        self.counts["moved values"] += 1
        before = epoch.rows.get(row_key)
        if before is None or self._content(row_key, before) != self._content(row_key, row):
            self._alarm(host, "B10", f"has changed {row_key[1][:24]!r} by a move")

    def _content(self, row_key: RowKey, row: bytes) -> _Content:
        entry = decode_row(*row_key, row)
        value = entry.value
        if entry.kind is not Kind.VALUE:
            value = b"".join(self._chunks.get(chunk, b"") for chunk in listed_chunks(row).ids)
        return _Content(value, entry.metadata, entry.expires_at)

    def _was_put_back(self, epoch: EpochId) -> bool:
        may_branch = self._cluster.recorder.ledger.may_branch(epoch)
        return Exemption.PUT_BACK_DISK_FORGETS_COPIES.applies(may_branch)

    def _alarm(self, host: Host, claim: str, text: str) -> None:
        self._cluster.recorder.alarm(host, claim, text)
