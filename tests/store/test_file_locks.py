"""A process opens a store only if it gets reader slots in the lock file that the others use."""

import os
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvp2p.atomic_file import replace_atomically
from kvp2p.core.errors import StoreAccessError, StoreError
from kvp2p.core.limits import STORE_READERS_MAX
from kvp2p.store.lmdb_store import LmdbStore
from tests.store.batches import IDENTITY
from tests.store.other_processes import OPENER, READER, line_of, start_process


@pytest.fixture
def directory(short_tmp_path: Path) -> Path:
    """The directory of a closed store."""
    LmdbStore.create(short_tmp_path / "store", IDENTITY, bootstrapped=True).close()
    return short_tmp_path / "store"


@pytest.mark.long
def test_user_without_write_access_to_the_lock_file_is_told_whose_store_it_is(
    directory: Path,
) -> None:
    modes = {
        directory.parent: 0o755,
        directory: 0o755,
        directory / "data.mdb": 0o444,
        directory / "lock.mdb": 0o666,
    }
    for path, mode in modes.items():
        path.chmod(mode)
    with start_process(OPENER, directory.parent, "as another user") as process:
        assert line_of(process, "") == "opened"
        for path, mode in modes.items():
            path.chmod(0o444 if path.name == "lock.mdb" else 0)
            answer = line_of(process, "")
            path.chmod(mode)
            assert f"Run this program as the user of the node ({os.geteuid()})" in answer, path


@pytest.mark.long
def test_reader_is_refused_while_all_slots_are_in_use(directory: Path) -> None:
    with LmdbStore.open(directory) as store, start_process(OPENER, directory) as process:
        with ExitStack() as stack:
            for _ in range(STORE_READERS_MAX):
                stack.enter_context(store.read())
            assert "are in use. Close some programs that read" in line_of(process, "")
        assert line_of(process, "") == "opened"


@pytest.mark.long
def test_store_cannot_be_opened_after_its_lock_file_was_removed_under_a_reader(
    directory: Path,
) -> None:
    with start_process(READER, directory) as process:
        assert line_of(process) == "ready"
        (directory / "lock.mdb").unlink()
        for readonly in (True, False):
            with pytest.raises(StoreAccessError, match=r"with another lock\.mdb"):
                LmdbStore.open(directory, readonly=readonly)
    LmdbStore.open(directory).close()


@pytest.mark.slow
def test_older_data_file_is_not_opened_with_the_lock_file_of_a_newer_one(directory: Path) -> None:
    older = shutil.copy(directory / "data.mdb", directory.parent)
    with LmdbStore.open(directory) as store, store.write() as writer:
        writer.set_clock_offset_ms(1)
    with start_process(READER, directory) as process:
        assert line_of(process) == "ready"
        Path(older).replace(directory / "data.mdb")
        with pytest.raises(StoreError, match="another program still uses the old file"):
            LmdbStore.open(directory)
    LmdbStore.open(directory).close()


def test_lock_file_has_disk_space_for_all_slots(directory: Path) -> None:
    status = (directory / "lock.mdb").stat()
    assert 512 * status.st_blocks >= status.st_size
    with LmdbStore.open(directory) as store:
        assert store.environment.handle.max_readers() == STORE_READERS_MAX


def test_two_programs_with_one_process_id_can_replace_the_same_file(tmp_path: Path) -> None:
    with replace_atomically(tmp_path / "a") as first, replace_atomically(tmp_path / "a") as second:
        first.write(b"first")
        second.write(b"second")
    assert (tmp_path / "a").read_bytes() == b"first"
