"""Speeds up the housekeeping of a bucket, and reads its progress."""

import time
from collections.abc import Callable
from pathlib import Path

import trio

from kvp2p.core.bucket.housekeeping_state import HousekeepingSettings
from kvp2p.core.data.bucket_row import BucketProgress, BucketRow
from kvp2p.core.state.system_state import bucket_of, bucket_progress_of
from kvp2p.runtime.config import SOCKET_FILE
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.objects.bucket_values import BucketObjects
from kvp2p.server.bucket.housekeeping import Housekeeping
from kvp2p.server.bucket.writes import BucketWrites
from kvp2p.store.reads.replica import Replica
from tests.waiting import until


def progress_in(directory: Path) -> BucketProgress:
    with Replica(directory) as replica, replica.store.read() as txn:
        return bucket_progress_of(txn, bucket_of(txn) or BucketRow(""))


async def keep_in_haste(directory: Path, is_done: Callable[[], object]) -> None:
    """Run housekeeping beside that of a node, with a grace period of only `keep_s`."""
    settings = HousekeepingSettings(history_ms=0, upload_ms=0, sweep_ms_min=100)
    node = NodeClient(str(directory / SOCKET_FILE), "bucket")
    with Replica(directory) as replica:
        objects = BucketObjects(replica.store)
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run)
            writes = BucketWrites(nursery, node, objects, time.time)
            housekeeping = Housekeeping(replica.store, node, objects, writes, time.time)
            nursery.start_soon(housekeeping.run, settings)
            await until(is_done)
            nursery.cancel_scope.cancel()
