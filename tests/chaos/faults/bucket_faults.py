"""Faults of the object store and of caches, and moves of values between the bucket and the members.

Each function makes a planned fault, repairs it, and returns its effect.
Keeps true: the object store stays down until the sessions have read from their local namespace, and
have written a small and a large value to it. If they cannot, the journal gets an alarm.
"""

import os
import random
import shutil
from contextlib import suppress
from pathlib import Path

import trio

from kvp2p.core.errors import KvError
from kvp2p.core.limits import BUCKET_THRESHOLD_BYTES_MIN
from scripts.programs.cluster.bucket import cache_files, set_storage, stored_namespace
from scripts.programs.failures import CannotError
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.target_cluster import OBJECTS, READY_SECONDS, Effect, TargetCluster
from tests.simulator.history import Ended, Invoked, Read
from tests.system.cluster.rig import in_thread

_MOVE_SECONDS_MAX = 2 * READY_SECONDS  # the object store or a leader may be away meanwhile


async def kill_store(target: TargetCluster, strike: Strike) -> Effect:
    """Kill the object store, and start it again."""
    assert target.store is not None, "the run has a bucket"
    await in_thread(target.store.kill)
    effect = await _hold(target, strike)
    await in_thread(target.store.start, waits_for_writes=False)
    return effect._replace(mending_at=trio.current_time())


async def pause_store(target: TargetCluster, strike: Strike) -> Effect:
    """Stop the object store (SIGSTOP) for a while."""
    assert target.store is not None, "the run has a bucket"
    with target.store.paused():
        return await _hold(target, strike)


async def _hold(target: TargetCluster, strike: Strike) -> Effect:
    """Wait for the time of a fault, and until the local namespace has shown that it works."""
    journal = target.journal
    began = trio.current_time()
    first = len(journal.records)
    first_ns = journal.now_ns()

    def has_gone_on() -> bool:
        records = journal.records[first:]
        acked = {
            record.write
            for record in records
            if isinstance(record, Ended) and record.ending == "acked"
        }
        writes = (
            record for record in records if isinstance(record, Invoked) and record.write in acked
        )
        has_read = any(
            isinstance(record, Read) and record.began_ns > first_ns for record in records
        )
        return has_read and {write.operations[0].is_large for write in writes} == {False, True}

    await trio.sleep(strike.hold_s)
    if not await target.until(has_gone_on, READY_SECONDS):
        journal.add_stuck("the cluster", "a local namespace stops with the object store")
    return Effect(f"away for {trio.current_time() - began:.1f} s", trio.current_time())


async def damage_cache(target: TargetCluster, strike: Strike) -> Effect:
    """Change, cut, swap or delete each file of a cache. Sometimes delete its directory, too."""
    node = target.cluster.node(strike.nodes[0])
    draw = random.Random(strike.at_s)
    paths: list[Path] = []

    def finds_files() -> bool:
        paths[:] = cache_files(node)  # a second listing could be empty again
        return bool(paths)

    await target.until(finds_files, READY_SECONDS)  # the object store may be starting
    for path in paths:
        with suppress(FileNotFoundError), path.open("r+b") as file:  # it may have been evicted
            at = draw.randrange(1 + file.seek(0, os.SEEK_END))
            match draw.choice(("change", "cut", "swap", "delete")):
                case "change":
                    os.pwrite(file.fileno(), draw.randbytes(8), at)
                case "cut":
                    file.truncate(at)
                case "swap":
                    os.pwrite(file.fileno(), draw.choice(paths).read_bytes(), 0)
                case _:
                    path.unlink()
    if paths and draw.random() < 0.2:
        shutil.rmtree(paths[0].parent, ignore_errors=True)
    return Effect(f"{len(paths)} files" if paths else "", trio.current_time())


async def move_values(target: TargetCluster, strike: Strike) -> Effect:
    """Move the values to the members, and back to the bucket."""
    for storage, threshold in (("local", 0), ("bucket", BUCKET_THRESHOLD_BYTES_MIN)):
        with trio.move_on_after(_MOVE_SECONDS_MAX) as scope:
            while not await _has_moved(target, storage, threshold):  # noqa: ASYNC110  there is no event to wait for
                await trio.sleep(0.2)
        if scope.cancelled_caught:
            raise CannotError(f"the values are not {storage} after {_MOVE_SECONDS_MAX:.0f} s")
        await trio.sleep(strike.hold_s)
    return Effect("to the members and back", trio.current_time())


async def _has_moved(target: TargetCluster, storage: str, threshold: int) -> bool:
    """Ask for a move, unless the leader knows of it. Return whether it is complete."""
    with suppress(CannotError, KvError):  # other faults strike meanwhile
        found = await in_thread(
            stored_namespace, target.cluster.node((await target.leader())[0]), OBJECTS
        )
        if found.bucket_threshold == threshold:
            return not found.is_moving
        await in_thread(
            set_storage, target.cluster, found.namespace.hex(), storage, threshold or None
        )
    return False
