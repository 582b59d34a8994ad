"""Runs the machine of `core/bucket/housekeeping.py` in the bucket process, and does its I/O.

The machine decides which objects to delete, copy or move. This host calls it at each tick and with
each result, each time with a new read transaction. It performs requests to the bucket in threads,
and sends writes to the node process. `run` works until it is cancelled.

Keeps true
* The same process serves the misses of the cache. A miss waits for at most one slice of a scan.
* No transaction stays open during a request.
* A value that moves back into the store is first compared with the hashes in its row, so a damaged
  object never becomes a local value [B6]. It does not pass through the cache.
"""

import time
from collections.abc import Callable
from functools import partial
from random import SystemRandom
from typing import Final

import trio
from msgspec import structs

from kvp2p.core.archive.uploader import DeleteObjects, ListFolder
from kvp2p.core.bucket.housekeeping import (
    ActionResult,
    BucketHousekeeping,
    HousekeepingRequest,
    HousekeepingResults,
    HousekeepingTick,
)
from kvp2p.core.bucket.housekeeping_state import (
    CopyObject,
    GetList,
    HousekeepingAction,
    HousekeepingSettings,
    MoveValue,
    PutList,
)
from kvp2p.core.data.operations import Acknowledge, Ending, Outcome, Put
from kvp2p.core.data.row import decode_object, encode_chunk_list, row_body
from kvp2p.core.errors import ArchiveError, BucketError, ObjectDamaged, StoreCorrupt
from kvp2p.core.ids import Now
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX, WRITE_DEADLINE_MS, WRITE_TIMEOUT_MS_MAX
from kvp2p.core.member.events import Notice
from kvp2p.runtime import log_output
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.ipc.pending_requests import OutcomeWaiter
from kvp2p.runtime.objects.bucket_values import BucketObjects, cipher_of_object
from kvp2p.runtime.objects.object_store import Bucket, seal, unseal
from kvp2p.server.bucket.writes import BucketWrites
from kvp2p.store.lmdb_store import LmdbStore

TICK_SECONDS: Final = 0.1
BUSY_SECONDS: Final = 0.002  # between two slices, so a scan takes at most half of a core
_MOVE_DEADLINE_MS: Final = WRITE_TIMEOUT_MS_MAX // 2  # the deadline of a client's largest value
# obstore limits each request, but not those to a directory. A listing may have many pages. Guess.
_REQUEST_SECONDS_MAX: Final = 600
_THREADS_MAX: Final = 20  # for a batch, the sweep, and a few that hang
_log = log_output.get_logger("kvp2p.bucket")


class Housekeeping:
    """Feeds the machine with events, and performs its effects. `clock_s` is the leader's clock."""

    def __init__(
        self,
        store: LmdbStore,
        node: NodeClient,
        objects: BucketObjects,
        writes: BucketWrites,
        clock_s: Callable[[], float],
    ) -> None:
        with store.read() as txn:
            credentials = txn.credentials
        assert credentials is not None, "the node process does not start without them"
        self._key = credentials.cluster_key
        self._store = store
        self._node = node
        self._objects = objects
        self._writes = writes
        self._clock_s = clock_s
        self._threads = trio.CapacityLimiter(_THREADS_MAX)

    async def run(self, settings: HousekeepingSettings) -> None:
        """Run the machine. If the store cannot be read, begin with a new one later."""
        while True:
            try:
                await self._run(BucketHousekeeping(settings, SystemRandom()))
            except* StoreCorrupt:
                _log.warning("bucket_work_delayed", reason="the store is damaged")
            await trio.sleep(settings.retry_ms_max / 1_000)

    async def _run(self, machine: BucketHousekeeping) -> None:
        pause = trio.CancelScope()

        def handle(event: HousekeepingTick | HousekeepingResults) -> None:
            now = Now(time.monotonic_ns(), int(self._clock_s() * 1_000))
            with self._store.read() as txn:
                effects = machine.handle(event, now, txn)
            for effect in effects:
                if isinstance(effect, Notice):
                    getattr(_log, effect.level)(effect.kind, **effect.fields)
                else:
                    nursery.start_soon(answer, effect)
            if machine.is_busy:
                pause.deadline = min(pause.deadline, trio.current_time() + BUSY_SECONDS)

        async def answer(request: HousekeepingRequest) -> None:
            handle(HousekeepingResults(request.number, await self._perform_all(request)))

        async with trio.open_nursery() as nursery:
            while True:
                with trio.move_on_at(trio.current_time() + TICK_SECONDS) as pause:
                    handle(HousekeepingTick())
                    await trio.sleep_forever()

    async def _perform_all(self, request: HousekeepingRequest) -> list[ActionResult]:
        results: list[ActionResult] = [None] * len(request.actions)

        async def fill(at: int) -> None:
            try:
                results[at] = await self._perform(request.url, request.actions[at])
            except (BucketError, ObjectDamaged) as error:
                results[at] = error
            except ArchiveError as error:  # an invalid URL
                results[at] = BucketError(str(error))

        async with trio.open_nursery() as nursery:
            for at in range(len(results)):
                nursery.start_soon(fill, at)
        return results

    async def _perform(self, url: str, action: HousekeepingAction) -> ActionResult:
        if isinstance(action, Put):
            return await self._node.submit([action], WRITE_DEADLINE_MS, Acknowledge.MAJORITY)
        if isinstance(action, MoveValue):
            if not action.put.to_bucket:
                return await self._move_back(*action)
            deadline_ns = time.monotonic_ns() + _MOVE_DEADLINE_MS * 1_000_000
            return await self._writes.write((action.put,), deadline_ns)
        bucket = self._objects.bucket_at(url)
        if isinstance(action, CopyObject):
            size = cipher_of_object(decode_object(row_body(action.row))).object_bytes
            await self._in_thread(partial(bucket.copy, action.sources, action.name, size))
            return None
        return await self._in_thread(partial(perform_for_sweep, bucket, self._key, action))

    async def _in_thread[T](self, call: Callable[[], T]) -> T:
        with trio.move_on_after(_REQUEST_SECONDS_MAX):
            return await trio.to_thread.run_sync(
                call, abandon_on_cancel=True, limiter=self._threads
            )
        raise BucketError("the bucket does not answer. Check the object store, or its disk")

    async def _move_back(self, put: Put, row: bytes) -> Outcome:
        node = self._node
        chunks = decode_object(put.value).chunks
        contents = await self._in_thread(partial(self._objects.checked_chunks, row))
        if chunks.value_bytes <= INLINE_VALUE_BYTES_MAX:
            return await node.submit(
                [structs.replace(put, value=b"".join(contents))], _MOVE_DEADLINE_MS
            )
        upload = node.open_upload()
        try:
            for chunk, content in zip(chunks.ids, contents, strict=True):
                node.stage_nowait(upload, chunk, content, staged := OutcomeWaiter())
                if (outcome := await staged.wait()).ending is not Ending.ACKED:
                    return outcome
            put = structs.replace(put, value=encode_chunk_list(chunks), is_chunked=True)
            node.submit_nowait([put], _MOVE_DEADLINE_MS, ended := OutcomeWaiter(), upload=upload)
            return await ended.wait()
        finally:
            node.end_upload(upload)


def perform_for_sweep(
    bucket: Bucket, key: bytes, action: ListFolder | DeleteObjects | PutList | GetList
) -> ActionResult:
    """Perform a request of the sweep, and return its result. Raises BucketError."""
    if isinstance(action, ListFolder):
        return bucket.list(action.folder)
    if isinstance(action, DeleteObjects):
        bucket.delete(action.names)
    elif isinstance(action, PutList):
        bucket.put(action.name, seal(key, *action))
    else:
        try:
            return unseal(key, action.name, bucket.get(action.name, 0), list[bytes])
        except ObjectDamaged:
            return []  # its objects get into a new list
    return None
