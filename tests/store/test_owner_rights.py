"""The user of a node cannot lead a command of root to files of root.

Without root, these tests only show that an ordinary user gets the same results.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvp2p.core.errors import StoreError
from kvp2p.store.compaction import compact_store
from kvp2p.store.lmdb_environment import COMPACTED_FILE
from kvp2p.store.lmdb_store import LmdbStore
from tests.store.batches import IDENTITY
from tests.store.other_users import CALLER, USER, file_of_root


def store_of(owner: int, directory: Path) -> Path:
    LmdbStore.create(directory, IDENTITY, bootstrapped=True).close()
    for path in (directory, *directory.iterdir()):
        os.chown(path, owner, -1)
    return directory


def test_root_reads_two_stores_of_a_user_below_a_private_folder(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    first, second = store_of(USER, tmp_path / "first"), store_of(USER, tmp_path / "second")
    (second / "lock.mdb").unlink()
    with LmdbStore.open(first, readonly=True), LmdbStore.open(second, readonly=True):
        assert (second / "lock.mdb").stat().st_uid == USER
        assert file_of_root(tmp_path / "later").stat().st_uid == CALLER


def test_lock_file_that_is_a_link_overwrites_no_file_of_root(tmp_path: Path) -> None:
    store = store_of(USER, tmp_path / "store")
    (store / "lock.mdb").unlink()
    (store / "lock.mdb").symlink_to(target := file_of_root(tmp_path / "target"))
    with pytest.raises(StoreError, match="may not use the store"):
        LmdbStore.open(store, readonly=True)
    assert target.read_text() == "of root"


def test_link_of_a_user_opens_no_store_of_root(tmp_path: Path) -> None:
    (tmp_path / "store").symlink_to(store_of(CALLER, tmp_path / "other"))
    (tmp_path / "other/lock.mdb").chmod(0o400)
    os.lchown(tmp_path / "store", USER, -1)
    with pytest.raises(StoreError, match="may not use the store"):
        LmdbStore.open(tmp_path / "store", readonly=True)


def test_compaction_changes_no_file_to_which_its_new_name_leads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, target = store_of(USER, tmp_path / "store"), file_of_root(tmp_path / "target")
    real_chown = os.chown

    def swap_and_chown(path: Path, user: int, group: int) -> None:
        (store / COMPACTED_FILE).unlink()
        (store / COMPACTED_FILE).symlink_to(target)
        real_chown(path, user, group)

    monkeypatch.setattr(os, "chown", swap_and_chown)
    compact_store(store)
    assert (target.stat().st_uid, target.read_bytes()) == (CALLER, b"of root")


@pytest.mark.long
def test_first_open_imports_nothing_that_the_owner_may_be_unable_to_read(tmp_path: Path) -> None:
    program = """
import os, sys
from kvp2p.store import lmdb_environment, lmdb_store
real = lmdb_environment._map_file
def map_file(*arguments, **options):
    before = set(sys.modules)
    handle = real(*arguments, **options)
    assert os.geteuid() or set(sys.modules) == before, set(sys.modules) - before
    return handle
lmdb_environment._map_file = map_file
lmdb_store.LmdbStore.open(sys.argv[1], readonly=True)
"""
    subprocess.run([sys.executable, "-c", program, store_of(USER, tmp_path / "store")], check=True)
