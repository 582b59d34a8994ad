"""The backlog in an LMDB file: it never fills the disk, and a damaged entry is a hole."""

from pathlib import Path

import pytest

from kvp2p.core.data.archive_row import ARCHIVE_KEY, ArchiveRow
from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.ids import FIRST_DISK, SYSTEM_NAMESPACE, VERSION_ZERO
from kvp2p.core.limits import BACKLOG_BYTES_MIN, STORE_RESERVE_BYTES
from kvp2p.store.checks.consistency import StoreCheck
from kvp2p.store.checks.salvage import salvage
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import BACKLOG
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from tests.store.batches import IDENTITY, write

ARCHIVE = Put(SYSTEM_NAMESPACE, ARCHIVE_KEY, encode_value(ArchiveRow("file:///a", "", 60)))
VALUE_BYTES = 60_000


def rewrite_one_key(store: LmdbStore, times: int) -> None:
    for _ in range(times):
        write(store, Put(SYSTEM_NAMESPACE, b"k", bytes(VALUE_BYTES)))


@pytest.mark.long
def test_backlog_stops_growing_before_the_disk_is_full(tmp_path: Path) -> None:
    LmdbStore.create(tmp_path, IDENTITY, bootstrapped=True).close()
    disk = STORE_RESERVE_BYTES + 3 * BACKLOG_BYTES_MIN
    with LmdbStore.open(tmp_path, free=lambda: disk - store.used_bytes()) as store:
        write(store, ARCHIVE)
        rewrite_one_key(store, 4 * BACKLOG_BYTES_MIN // VALUE_BYTES)
        with store.read() as txn:
            assert BACKLOG_BYTES_MIN < txn.backlog_bytes < 2 * BACKLOG_BYTES_MIN


def test_damaged_entry_leaves_a_hole(tmp_path: Path) -> None:
    with LmdbStore.create(tmp_path, IDENTITY, bootstrapped=True) as store:
        write(store, ARCHIVE)
        rewrite_one_key(store, 2)
        with store.read() as txn:
            position, _ = next(txn.tables.scan(BACKLOG))
        flip_bit(tmp_path, Flip(BACKLOG, position, 200))
        salvage(store, FIRST_DISK)
        with store.read() as txn:
            assert [entry.after for entry in txn.backlog(VERSION_ZERO)] == [position]
            assert StoreCheck().go_on(txn).damage == []
