"""One thread meets the new tables of an upgrade while another one writes."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvp2p.core.data.outbox import OutboxTable
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.upgrade import begin_due_upgrade
from tests.releases import saved_files

pytestmark = pytest.mark.long


def count_waiting(store: LmdbStore) -> int:
    with store.read() as txn:
        return txn.outbox_count(OutboxTable.WAITING)


def read_during_a_write(directory: str) -> None:
    saved_files.unpack("0.1.0", Path(directory))
    with LmdbStore.open(f"{directory}/edge/store") as store, ThreadPoolExecutor() as pool:
        begin_due_upgrade(store)
        with store.environment.handle.begin(write=True):
            counted = pool.submit(count_waiting, store)
            time.sleep(0.2)  # the reader now waits for this transaction
        assert counted.result() == 0


def test_reader_that_opens_new_tables_does_not_stop_the_writer(tmp_path: Path) -> None:
    # In a process of its own, because a deadlock would also stop the timer of this test.
    command = [sys.executable, "-m", "tests.store.test_upgrade_with_threads", str(tmp_path)]
    subprocess.run(command, cwd=Path(__file__).parents[2], timeout=30, check=True)


if __name__ == "__main__":
    read_during_a_write(sys.argv[1])
