"""`kvp2p scrub --bucket`: compares the rows of a member with the objects in the bucket.

Without a scrub, a lost or changed object is noticed only when it is needed. The scrub downloads the
object of each row, decrypts it, and compares its chunks with the hashes in the row. It then lists
the bucket to count *orphans*, objects that no row names. An orphan is not damage: it may belong to
the history or to a backup, and the sweep removes it when it is no longer needed.

Keeps true
* Nothing is written to the bucket, and no transaction is open during a request.
* Clients may write meanwhile. A key that is replaced is not reported, and a recent upload is not an
  orphan.
* The ids of the objects are in a temporary file, so memory does not grow with their number [I9].

In and out: a store in, a `Finding` for each damaged value and a summary out. Raises BucketError.
"""

import re
import sqlite3
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Final

from msgspec import Struct

from kvp2p.core.archive.objects import epoch_folders
from kvp2p.core.data.bucket_row import epoch_folder, object_names
from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.row import (
    ValueObject,
    chunk_id,
    decode_object,
    is_object,
    object_uploaded_ms,
    row_body,
    row_value_bytes,
)
from kvp2p.core.errors import BucketRefused, ObjectDamaged
from kvp2p.core.limits import SCRUB_DAMAGE_MAX, WRITE_TIMEOUT_MS_MAX
from kvp2p.core.state.system_state import bucket_of, bucket_progress_of
from kvp2p.runtime.objects.bucket_values import cipher_of_object, decrypted_chunks
from kvp2p.runtime.objects.object_store import ObjectStoreBucket, repeated
from kvp2p.schema.response import OnProgress
from kvp2p.store.checks.consistency import Damage
from kvp2p.store.checks.scrub import Finding, title_of
from kvp2p.store.lmdb_store import LmdbStore

_REQUESTS_MAX: Final = 16  # at a time, each with about one chunk in memory; guess
_SLICE_ROWS: Final = 500
_PAUSES_SECONDS: Final = (0.2, 1.0, 3.0)  # guesses
_UPLOAD_MS_MAX: Final = 2 * WRITE_TIMEOUT_MS_MAX  # the write of a younger object may still commit
_ID: Final = re.compile(r"[0-9a-f]{32}")
_MISSING: Final = "is missing"


class BucketSummary(Struct):
    """The result of a check. `other_folders` belong to the cluster, but this epoch sweeps none."""

    url: str
    objects: int = 0  # the objects that rows name
    bytes: int = 0
    damaged: int = 0
    orphans: int = 0
    orphan_bytes: int = 0
    orphan_names: list[str] = []  # the first SCRUB_DAMAGE_MAX
    other_folders: list[str] = []


class BucketScrub:
    """One check. `bytes_per_second` is 0 for no limit. Raises BucketRefused without a bucket."""

    def __init__(self, store: LmdbStore, bytes_per_second: int) -> None:
        with store.read() as txn:
            row = bucket_of(txn)
            self._cluster = txn.identity.cluster
            self._epoch = txn.epoch
            now_ms = time.time_ns() // 1_000_000 + txn.clock_offset_ms
            if row is None:
                raise BucketRefused(
                    "this node knows no bucket. Use the directory of a member, or remove --bucket"
                )
            # After the copy, the operator may delete the folders of earlier epochs.
            self._is_copied = bucket_progress_of(txn, row).is_copied
        self._store = store
        self._rate = bytes_per_second
        self._bucket = ObjectStoreBucket(row.url)
        self._recent_ms = now_ms - _UPLOAD_MS_MAX
        self._summary = BucketSummary(row.url)

    def run(self, on_found: Callable[[Finding], object], on_progress: OnProgress) -> BucketSummary:
        """Check all objects. `on_found` gets the first SCRUB_DAMAGE_MAX damaged values."""
        summary = self._summary
        own = epoch_folder(self._cluster, self._epoch.id)
        folders = epoch_folders(repeated(partial(self._bucket.list, "")))
        summary.other_folders = [
            name for name, ids in folders.items() if ids[0] == self._cluster.hex() and name != own
        ]
        total = sum(row_value_bytes(row) for _, _, row in self._rows())
        with closing(sqlite3.connect("")) as named:  # without a name, it is a temporary file
            named.execute("CREATE TABLE named (id PRIMARY KEY) WITHOUT ROWID")
            for (namespace, key, row), stored, damage in self._checked_rows():
                named.execute("INSERT OR IGNORE INTO named VALUES (?)", (stored.id,))
                summary.objects += 1
                summary.bytes += stored.chunks.value_bytes
                on_progress(summary.bytes, max(total, summary.bytes))
                with self._store.read() as txn:
                    is_damaged = bool(damage) and txn.row(namespace, key) == row
                    title = title_of(txn, namespace) if is_damaged else ""
                summary.damaged += is_damaged
                if is_damaged and summary.damaged <= SCRUB_DAMAGE_MAX:
                    on_found(Finding(Damage("object", namespace, key, damage), title))
            self._find_orphans(named, f"{own}objects/")
        return summary

    def _rows(self) -> Iterator[KeyedRow]:
        after: RowKey | None = None
        while True:
            with self._store.read() as txn:
                rows = list(islice(txn.all_rows(after), _SLICE_ROWS))
            if not rows:
                return
            yield from (keyed_row for keyed_row in rows if is_object(keyed_row[2]))
            after = rows[-1][:2]

    def _checked_rows(self) -> Iterator[tuple[KeyedRow, ValueObject, str]]:
        """Yield each row of an object, with the damage of this object or ""."""
        running: deque[tuple[KeyedRow, ValueObject, Future[str]]] = deque()
        due = time.monotonic()
        with ThreadPoolExecutor(_REQUESTS_MAX) as pool:
            for keyed_row in self._rows():
                _, _, row = keyed_row
                stored = decode_object(row_body(row))
                if self._rate:
                    time.sleep(max(0.0, due - time.monotonic()))
                    due = max(due, time.monotonic() - 1) + stored.chunks.value_bytes / self._rate
                running.append((keyed_row, stored, pool.submit(self._check, stored)))
                if len(running) == _REQUESTS_MAX:
                    first_row, first_object, check = running.popleft()
                    yield first_row, first_object, check.result()
            for keyed_row, stored, check in running:
                yield keyed_row, stored, check.result()

    def _check(self, stored: ValueObject) -> str:
        """Return the damage of the first object that a reader would find, or ""."""
        names = object_names(self._cluster, self._epoch, stored)
        for name in names[:1] if self._is_copied else names:
            damage = repeated(partial(self._damage_of, name, stored), _PAUSES_SECONDS)
            if damage != _MISSING:
                return damage and f"the object {name} {damage}"
        return f"the object {names[0]} {_MISSING}"

    def _damage_of(self, name: str, stored: ValueObject) -> str:
        cipher = cipher_of_object(stored)
        try:
            with closing(self._bucket.stream(name, 0, cipher.object_bytes)) as parts:
                ids = [chunk_id(content) for content, _ in decrypted_chunks(cipher, 0, parts)]
        except FileNotFoundError:
            return _MISSING
        except ObjectDamaged as error:
            return str(error)
        return "" if tuple(ids) == stored.chunks.ids else "was changed"

    def _find_orphans(self, named: sqlite3.Connection, objects: str) -> None:
        summary = self._summary
        folders = [objects]
        while folders:
            listing = repeated(partial(self._bucket.list, folders.pop()), _PAUSES_SECONDS)
            folders += listing.folders
            for name, size in listing.sizes.items():
                if found := _ID.fullmatch(name.rpartition("/")[2]):
                    object_id = bytes.fromhex(found[0])
                    rows = named.execute("SELECT 1 FROM named WHERE id = ?", (object_id,))
                    if rows.fetchall() or object_uploaded_ms(object_id) >= self._recent_ms:
                        continue
                summary.orphans += 1
                summary.orphan_bytes += size
                if summary.orphans <= SCRUB_DAMAGE_MAX:
                    summary.orphan_names.append(name)
