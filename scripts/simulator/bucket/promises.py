"""Judges a run by `kvp2p/docs/bucket.md`. It knows nothing of cutoffs, lists and counted time.

Keeps true: it reports a violation unless all of this holds.
* B2: the bucket has the object of each row when that row is committed.
* B3: an object is deleted only after no row has named it for the whole hold, in true time.
* B4: an epoch changes only its own folder. Once it shows `is_copied`, that has all its objects.
* B10: a key only has what a client has written, and an earlier value never comes back. A local
  namespace that is not moving has no objects.
In and out: the states of the stores and the requests at the bucket in; alarms and counts out.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from kvp2p.core.archive.uploader import DeleteObjects
from kvp2p.core.bucket.keeper_state import CopyObject, KeeperAction, PutList
from kvp2p.core.data import system_rows
from kvp2p.core.data.bucket_row import epoch_folder, object_name
from kvp2p.core.data.entry import (
    ROW_HEAD_BYTES,
    Kind,
    decode_object,
    decode_row,
    is_object,
    is_tombstone,
    is_value,
    row_expires_at,
    row_object_id,
)
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import StoredNamespace
from kvp2p.core.ids import VERSION_ZERO, Version
from kvp2p.core.transaction.backlog import archive_of
from kvp2p.core.transaction.store_port import ReadTransaction, system_rows_under
from kvp2p.core.transaction.system_state import bucket_of, bucket_progress_of
from scripts.simulator.archive.bucket import MemoryBucket
from scripts.simulator.cluster import Cluster
from scripts.simulator.host import Host
from scripts.simulator.virtual_time import MS, SECOND


class _Content(NamedTuple):
    row_key: RowKey
    value: bytes
    metadata: bytes | None
    expires_at: int


@dataclass(slots=True)
class _EpochState:
    """The newest state that any store of an epoch has shown, and a little of its past."""

    position: Version = VERSION_ZERO
    rows: dict[RowKey, bytes] = field(default_factory=dict)  # without tombstones
    named: set[bytes] = field(default_factory=set)
    named_until_ns: dict[bytes, int] = field(default_factory=dict)
    values: set[bytes] = field(default_factory=set)  # all that its keys ever had
    hold_ns: int = 0
    held_until_ns: dict[int, int] = field(default_factory=dict)  # each earlier hold, and its end


def namespaces_in(txn: ReadTransaction) -> list[StoredNamespace]:
    """Return the namespaces of a store, also the hidden ones."""
    rows = system_rows_under(txn, system_rows.NAMESPACE_PREFIX)
    return [
        system_rows.decode_namespace(key, row[ROW_HEAD_BYTES:])
        for key, row in rows
        if is_value(row)
    ]


class BucketPromises:
    """The bucket of a run, and what its clients were promised."""

    def __init__(self, cluster: Cluster, history_ms: int) -> None:
        self.bucket = MemoryBucket()
        self.counts = Counter[str]()
        self._cluster = cluster
        self._history_ms = history_ms
        self._written: set[_Content] = set()
        self._uploads: dict[bytes, tuple[int, bytes]] = {}  # by id: when, and the value
        self._epochs: dict[str, _EpochState] = {}  # by folder

    def on_put(self, put: Put) -> None:
        """Note the put of a client. No two have the same value."""
        self._written.add(_Content(put[:2], put.value, put.metadata, put.expires_at))

    def on_upload(self, object_id: bytes, value: bytes) -> None:
        self._uploads[object_id] = self._cluster.schedule.now_ns, value

    def on_request(self, host: Host, folder: str, action: KeeperAction) -> None:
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
        now_ns = self._cluster.schedule.now_ns
        since_ns = epoch.named_until_ns.get(object_id, self._uploads[object_id][0])
        unused_ns = -math.inf if object_id in epoch.named else now_ns - since_ns
        # A longer hold comes too late for an object whose time had come before.
        earlier = [until_ns - since_ns >= hold for hold, until_ns in epoch.held_until_ns.items()]
        if unused_ns < 0 or not (unused_ns >= epoch.hold_ns or any(earlier)):
            times = f"unused for {unused_ns / SECOND} s of {epoch.hold_ns / SECOND} s"
            self._alarm(host, "B3", f"deletes {object_id.hex()}, which was {times}")

    def on_applied(self, host: Host, txn: ReadTransaction) -> None:
        """Look at a store that has applied a batch."""
        bucket, now_ns = bucket_of(txn), self._cluster.schedule.now_ns
        if bucket is None or not txn.bootstrapped or txn.uncovered != VERSION_ZERO:
            return
        folder = epoch_folder(txn.identity.cluster, txn.epoch.id)
        epoch = self._epochs.setdefault(folder, _EpochState())
        if txn.position <= epoch.position:
            return
        archive, namespaces = archive_of(txn), namespaces_in(txn)
        keep_s = max(bucket.keep_s, archive.retention_s if archive else 0)
        if epoch.hold_ns:
            epoch.held_until_ns[epoch.hold_ns] = now_ns
        epoch.position, epoch.hold_ns = txn.position, keep_s * SECOND + self._history_ms * MS
        rows = {
            (one.namespace, key): row
            for one in namespaces
            for key, row in txn.rows(one.namespace)
            if not is_tombstone(row)
        }
        is_copied = bucket_progress_of(txn, bucket).is_copied
        local = {one.namespace for one in namespaces if not (one.bucket_threshold or one.is_moving)}
        for row_key, row in rows.items():
            if row != epoch.rows.get(row_key):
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
        epoch.rows, epoch.named = rows, named

    def _check_new_row(self, host: Host, epoch: _EpochState, row_key: RowKey, row: bytes) -> None:
        content, before = self._content(row_key, row), epoch.rows.get(row_key)
        if content not in self._written:
            self._alarm(host, "B10", f"stores {content[1:]}, which no client has written")
        elif before is not None and self._content(row_key, before) == content:
            self.counts["moved values"] += 1
        elif content.value in epoch.values:
            self._alarm(host, "B10", f"brings back an earlier value of {row_key[1]!r}")
        epoch.values.add(content.value)

    def _content(self, row_key: RowKey, row: bytes) -> _Content:
        entry = decode_row(*row_key, row)
        value = self._uploads[row_object_id(row)][1] if entry.kind is Kind.OBJECT else entry.value
        return _Content(row_key, value, entry.metadata, entry.expires_at)

    def _alarm(self, host: Host, claim: str, text: str) -> None:
        self._cluster.recorder.alarm(host, claim, text)
