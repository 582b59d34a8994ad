"""The archiver process of a member: it ships the log and snapshots to the archive.

The archive lets an operator restore a cluster after all its disks are lost. The `ArchiveUploader`
(`core/archive/uploader.py`) decides what to upload, and does no I/O. This process calls it at each
tick and with each result. It performs the requests to the bucket, and sends the writes that record
the progress to the node process. Each member runs one, so that another can take over the uploads.

Keeps true: no write waits for the bucket [A5]. The process only reads the store, in short
transactions, and has a low priority. Requests to the bucket run in threads, and end within a time
limit.
In and out: the supervisor starts this process when the node process signals `wanted`. It ends when
the cluster has no archive, or after SIGTERM and a last upload.
"""

import gc
import os
import time
from contextlib import suppress
from functools import lru_cache
from random import SystemRandom
from typing import Final

import trio

from kvp2p.core.archive.objects import FolderListing, RowPart, Segment
from kvp2p.core.archive.uploader import (
    ArchiveUploader,
    BucketAction,
    ListFolder,
    PutObject,
    UploaderRequest,
    UploaderResult,
    UploaderSettings,
    UploaderTick,
    settings_for_retention,
)
from kvp2p.core.data.archive_row import ArchiveRow
from kvp2p.core.data.cluster_version import FIRST_CLUSTER_VERSION
from kvp2p.core.data.operations import Acknowledge, Put
from kvp2p.core.errors import ArchiveError, BucketError
from kvp2p.core.ids import Now
from kvp2p.core.limits import ARCHIVE_OBJECT_BYTES
from kvp2p.core.member.events import Notice
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.system_state import cluster_version_of
from kvp2p.runtime import log_output
from kvp2p.runtime.child_process import EXIT_UNNEEDED, ChildProcess
from kvp2p.runtime.config import SOCKET_FILE, STORE_DIRECTORY, NodeConfig
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.objects.object_store import (
    Bucket,
    ObjectStoreBucket,
    archive_key_of,
    request_seconds,
    seal,
)
from kvp2p.store.encryption.whole_store import encryption_state
from kvp2p.store.lmdb_store import LmdbStore

NICENESS: Final = 5  # the same as for the api process
TICK_SECONDS: Final = 0.1
WRITE_DEADLINE_MS: Final = 2_000  # shorter than the time after which another member takes over
# After SIGTERM, the process runs on for a time between these two. The minimum lets the gateways
# finish their writes. Guesses.
_STOP_SECONDS_MIN: Final = 0.3
_STOP_SECONDS_MAX: Final = 2.0
# A thread that hangs, for example on a network disk, still counts towards this limit. Guess.
_THREADS_MAX: Final = 8
_log = log_output.get_logger("kvp2p.archiver")


def run(config: NodeConfig, process: ChildProcess, wanted: int) -> None:
    """Upload the archive, or wait to take that over. `wanted` is an eventfd(2).

    The working directory must be the node's data directory.
    """
    os.nice(NICENESS)
    # A part of a snapshot has about this many tuples. They are freed without the collector.
    gc.set_threshold(50_000)
    with LmdbStore.open(STORE_DIRECTORY, map_bytes=config.store.map_bytes, readonly=True) as store:
        with store.read() as txn:
            process.show_in_ps(txn.identity.name)
        trio.run(_serve, process, store)
    with suppress(BlockingIOError):
        os.eventfd_read(wanted)


async def _serve(process: ChildProcess, store: LmdbStore) -> None:
    node = NodeClient(SOCKET_FILE, "archiver", process.node_heartbeat)
    async with process.supervised() as drain, trio.open_nursery() as nursery:
        await nursery.start(node.run)
        host = ArchiverHost(nursery, store, node)
        process.announce_ready()
        while host.has_archive and not drain.requested.is_set():
            host.handle(UploaderTick())
            await trio.sleep(TICK_SECONDS)
        began = trio.current_time()
        # Each member does this, because the uploader may have stopped a moment ago.
        while host.has_archive and (waited := trio.current_time() - began) < _STOP_SECONDS_MAX:
            host.handle(UploaderTick(is_stopping=True))
            if waited > _STOP_SECONDS_MIN and not host.has_log_to_upload:
                break
            await trio.sleep(TICK_SECONDS / 4)
        process.exit_status = 0 if host.has_archive else EXIT_UNNEEDED
        nursery.cancel_scope.cancel()


class ArchiverHost:
    """Feeds the machine with events, and performs its effects."""

    def __init__(self, nursery: trio.Nursery, store: LmdbStore, node: NodeClient) -> None:
        with store.read() as txn:
            credentials = txn.credentials
        assert credentials is not None, "the node process does not start without them"
        self.machine = ArchiveUploader(UploaderSettings(), credentials.cluster_key, SystemRandom())
        self.has_archive = self.has_log_to_upload = True
        self._cluster_key = credentials.cluster_key
        self._nursery = nursery
        self._store = store
        self._node = node
        self._threads = trio.CapacityLimiter(_THREADS_MAX)
        self._bucket_at = lru_cache(maxsize=1)(ObjectStoreBucket)

    def handle(self, event: UploaderTick | UploaderResult) -> None:
        """Handle an event, and start its requests."""
        now = Now(time.monotonic_ns(), time.time_ns() // 1_000_000)
        with self._store.read() as txn:
            archive = archive_of(txn)
            if archive is not None:
                self.machine.settings = settings_for_retention(archive.retention_s)
            self.machine.has_encrypted_store = encryption_state(txn).is_encrypted
            effects = self.machine.handle(event, now, txn)
            version = cluster_version_of(txn.ignoring_losses())
            self.has_archive = archive is not None
            self.has_log_to_upload = self.machine.has_log_to_upload(txn)
        for effect in effects:
            if isinstance(effect, Notice):
                getattr(_log, effect.level)(effect.kind, **effect.fields)
            else:
                self._nursery.start_soon(self._perform, effect, version)

    async def _perform(self, request: UploaderRequest, version: int) -> None:
        number, archive, action = request
        if isinstance(action, Put):
            outcome = await self._node.submit([action], WRITE_DEADLINE_MS, Acknowledge.MAJORITY)
            self.handle(UploaderResult(number, outcome))
            return
        result: int | FolderListing | BucketError | None = BucketError(
            f"{archive.url} does not answer. Check the object store, or the disk of the directory"
        )
        # obstore has a shorter limit for each request, but none for a directory.
        with trio.move_on_after(2 * request_seconds(_size_of(action))):
            result = await trio.to_thread.run_sync(
                self._in_thread,
                archive,
                action,
                version,
                abandon_on_cancel=True,
                limiter=self._threads,
            )
        self.handle(UploaderResult(number, result))

    def _in_thread(
        self, archive: ArchiveRow, action: BucketAction, version: int
    ) -> int | FolderListing | BucketError | None:
        try:
            key = archive_key_of(self._cluster_key, archive)
            return perform(self._bucket_at(archive.url), key, action, version)
        except ArchiveError as error:
            return BucketError(str(error))


def perform(
    bucket: Bucket, key: bytes, action: BucketAction, version: int = FIRST_CLUSTER_VERSION
) -> int | FolderListing | None:
    """Perform a request of the uploader, and return its result. Raises BucketError.

    `version` is the cluster version of the store when the content was read. It is not that of the
    release, so that the release before can read the archive until `kvp2p cluster finalize`.
    """
    if isinstance(action, PutObject):
        sealed = seal(key, *action, version)
        bucket.put(action.name, sealed)
        return len(sealed)
    if isinstance(action, ListFolder):
        return bucket.list(action.folder)
    bucket.delete(action.names)
    return None


def _size_of(action: BucketAction) -> int:
    """Return about how many bytes a request has at most. A list or a delete may have many pages."""
    content = action.content if isinstance(action, PutObject) else None
    if isinstance(content, Segment):
        return content.size()
    chunks = content.chunks if isinstance(content, RowPart) else ()
    return ARCHIVE_OBJECT_BYTES + sum(len(content) for _, content in chunks)
