"""One thread meets the new tables of an upgrade while another one writes."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvp2p.core.data.cluster_version import cluster_version_put
from kvp2p.core.data.outbox import OUTBOX_CLUSTER_VERSION, OutboxTable
from kvp2p.core.state.apply import write_alone
from kvp2p.store.lmdb_store import LmdbStore
from tests.store.batches import IDENTITY


def count_waiting(store: LmdbStore) -> int:
    with store.read() as txn:
        return txn.outbox_count(OutboxTable.WAITING)


def read_during_a_write(directory: str) -> None:
    with (
        LmdbStore.create(directory, IDENTITY, bootstrapped=True) as store,
        ThreadPoolExecutor() as pool,
    ):
        with store.write() as txn:
            write_alone(txn, [cluster_version_put(OUTBOX_CLUSTER_VERSION, None)], 1_000)
        with store.environment.handle.begin(write=True):
            counted = pool.submit(count_waiting, store)
            time.sleep(0.2)  # the reader now waits for this transaction
        assert counted.result() == 0


@pytest.mark.slow
def test_reader_that_opens_new_tables_does_not_stop_the_writer(tmp_path: Path) -> None:
    # In a process of its own, because a deadlock would also stop the timer of this test.
    command = [sys.executable, "-m", "tests.store.test_upgrade_with_threads", f"{tmp_path}/store"]
    subprocess.run(command, cwd=Path(__file__).parents[2], timeout=30, check=True)


if __name__ == "__main__":
    read_during_a_write(sys.argv[1])
