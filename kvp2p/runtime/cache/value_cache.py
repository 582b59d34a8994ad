"""Fills the cache of a node with the values that readers miss: a read-through cache on the disk.

Some values are not in the store: they are in the bucket, or an edge only caches them. Many readers
may miss the same one at once, so their requests are coalesced. A reader that finds no file for a
row sends that row to the cache socket. It joins the *fetch* of the value (`fetch.py`), or starts
it. It gets the descriptor of the file, and reads the chunks while they arrive. A fetch has a task
of its own, which goes through these steps:

    wait for a slot --> wait for the source --> get a file --> add chunks --> whole
           |                     |                   |             |            |
           '---------------------+--> failed <-------+-------------'            |
                                        |        the cache keeps the file, or it lingers
                                        v                                       |
                          close the file after its last reader <----------------'

Decides: when a value is fetched, and whether it passes through the cache, through memory, or
through a file without a name. `refresher.py` starts the fetches of values that have changed.
Keeps true
* All readers of a value share one fetch. Each reads from the file at its own speed.
* The readers, the fetches, and the bytes outside the cache are limited, so a slow source cannot
  fill the memory [I9].
In and out: the requests of `store/reads/cached_values.py` in, file descriptors out. A `ValueSource`
brings the chunks: the bucket on a member, and other nodes on an edge.
"""

import array
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import trio

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import row_checksum_holds
from kvp2p.core.errors import StoreCorrupt, StoreError, ValueUnavailable
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import CACHE_FETCHES_MAX, CACHE_MEMORY_BYTES_MAX, CACHE_READ_SECONDS_MAX
from kvp2p.linux import create_memory_file
from kvp2p.net.rate_limited_log import RateLimitedLog
from kvp2p.runtime.cache.byte_budget import ByteBudget
from kvp2p.runtime.cache.fetch import Fetch, FilePlace, ValueSource
from kvp2p.runtime.cache.files import CacheFiles
from kvp2p.runtime.cache.refresher import Refresher
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import (
    CACHE_DIRECTORY,
    FAILED,
    READY,
    REQUEST_HEAD,
    CacheLayout,
    ValueCipher,
    needs_cache,
)
from kvp2p.version import __version__

CACHE_READERS_MAX: Final = 8_192  # that wait for fetches, in all processes of a node; guess
_REQUEST_BYTES_MAX: Final = 8 * 1024  # the longest key and row have under 6 KiB
# All of these are guesses.
_SCAN_WAIT_SECONDS: Final = 1.0  # how long a fetch waits for the scan at the start
_LINGER_SECONDS: Final = 1.0  # an edge reads a value in slices, each with a request of its own
_ACCEPT_PAUSE_SECONDS: Final = 0.05
_STEP_FILES: Final = 256  # of the scan, after which other tasks run
_NO_SLOT: Final = "other fetches, which are slow, have taken all the time"
_NO_MEMORY: Final = "too many values pass through its memory, because cache and disk have no room"


class CacheSamples(NamedTuple):
    """The metrics of a cache. Readers count the hits and the misses."""

    bytes: int = 0
    limit_bytes: int = 0
    values: int = 0
    fetches_total: int = 0
    failed_fetches_total: int = 0
    fetched_bytes_total: int = 0
    evictions_total: int = 0
    disk_errors_total: int = 0

    def named(self) -> dict[str, int]:
        return {f"kvp2p_cache_{name}": value for name, value in self._asdict().items()}


class ValueCache:
    """The cache in the data directory `directory`. `source_name` is its source in messages."""

    def __init__(
        self,
        directory: Path,
        bytes_max: int,
        store: LmdbStore,
        source: ValueSource,
        source_name: str,
    ) -> None:
        self.files = CacheFiles(directory / CACHE_DIRECTORY, bytes_max)
        self._store = store
        with store.read() as txn:
            self.layout = CacheLayout.of(str(directory), txn)  # as it was last loaded
        self._source = source
        self._source_name = source_name
        self._refresher = Refresher(self, store)
        self._fetches: dict[str, Fetch] = {}  # those that readers can join, by their files' names
        self._scanned = trio.Event()
        # --- the limits
        self._reader_slots = trio.Semaphore(CACHE_READERS_MAX)
        self._fetch_slots = trio.Semaphore(CACHE_FETCHES_MAX)
        self._namespace_slots = WeakValueDictionary[NamespaceId, trio.Semaphore]()
        self._memory = ByteBudget(CACHE_MEMORY_BYTES_MAX)
        self._unnamed_bytes = 0
        # --- for the log and the metrics
        self._warnings = RateLimitedLog()
        self._fetch_count = self._failure_count = self._fetched_bytes = 0

    @property
    def is_scanned(self) -> bool:
        """Whether the files of the last run are counted. Until then, no file is added."""
        return self._scanned.is_set()

    @property
    def is_fetching(self) -> bool:
        return any(fetch.readers and not fetch.is_whole for fetch in self._fetches.values())

    def reload_layout(self) -> CacheLayout:
        """Load the layout again, and return it. `kvp2p encrypt` may change it at any time."""
        with suppress(StoreError), self._store.read() as txn:  # such as too many readers
            self.layout = CacheLayout.of(self.layout.directory, txn)
        return self.layout

    def cacheable_row(self, at: RowKey) -> bytes | None:
        """Return the present row of a key, if the store does not have its value."""
        with suppress(StoreError), self._store.read() as txn:  # such as too many readers
            row = txn.row(*at)
            return row if row and needs_cache(txn, row) else None
        return None

    def samples(self) -> CacheSamples:
        files = self.files
        return CacheSamples(
            bytes=files.used_bytes,
            limit_bytes=files.bytes_max,
            values=len(files.names),
            fetches_total=self._fetch_count,
            failed_fetches_total=self._failure_count,
            fetched_bytes_total=self._fetched_bytes,
            evictions_total=files.evictions,
            disk_errors_total=files.disk_errors,
        )

    async def run(self, listener: socket.socket) -> None:
        """Serve the cache socket, and follow the log, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._scan_and_follow_log)
            self._refresher.start_workers(self._nursery)
            with trio.socket.from_stdlib_socket(listener.dup()) as accepting:
                while True:
                    await self._reader_slots.acquire()
                    try:
                        connection, _ = await accepting.accept()
                    except OSError:  # too many open files
                        self._reader_slots.release()
                        await trio.sleep(_ACCEPT_PAUSE_SECONDS)
                    else:
                        self._nursery.start_soon(self._serve, connection)

    async def _scan_and_follow_log(self) -> None:
        """Count the files of the last run, and then keep all files current."""
        suffix = self.layout.suffix
        found = await trio.to_thread.run_sync(self.files.scan, suffix)
        for count, (_, name, size, mode) in enumerate(found):
            self.files.adopt(name, size, mode)
            if count % _STEP_FILES == 0:
                await trio.lowlevel.checkpoint()
        self._scanned.set()
        await self._refresher.follow_log(suffix)

    # --- readers

    async def _serve(self, connection: trio.socket.SocketType) -> None:
        try:
            with connection, suppress(OSError, trio.TooSlowError):
                with trio.fail_after(CACHE_READ_SECONDS_MAX):
                    request = await connection.recv(_REQUEST_BYTES_MAX)
                own_format = self.reload_layout().format
                if request and request[0] != own_format:
                    reason = _other_format(request[0], own_format)
                    await connection.send(FAILED + reason.encode())
                elif len(request) > REQUEST_HEAD.size:
                    await self._answer(connection, request)
        finally:
            self._reader_slots.release()

    async def _answer(self, connection: trio.socket.SocketType, request: bytes) -> None:
        _, inode, namespace, key_bytes = REQUEST_HEAD.unpack_from(request)
        rest = request[REQUEST_HEAD.size :]
        at = (namespace, rest[:key_bytes])
        row = rest[key_bytes:]
        try:
            chunks = _chunk_count(row)
        except StoreCorrupt:
            await connection.send(FAILED + b"its row is damaged; run `kvp2p scrub`")
            return
        name = self.layout.file_name(at, row)
        if name not in self._fetches and (file := self.files.open(name, inode)) is not None:
            try:  # the file was finished after the reader had looked for it
                await _send_ready(connection, chunks, file)
            finally:
                os.close(file)
            return
        with self.join_fetch(at, row) as fetch:
            await _send_progress(connection, fetch, chunks)
            if fetch.ready >= chunks and self._fetches.get(name) is fetch:
                await connection.recv(1)  # count its file until the reader has finished

    @contextmanager
    def join_fetch(self, at: RowKey, row: bytes) -> Iterator[Fetch]:
        """Join the fetch of a value, or start it. Its file stays open meanwhile."""
        name = self.layout.file_name(at, row)
        if name not in self._fetches:
            self._fetches[name] = Fetch(self.layout, at, row, self._open_file)
            self._nursery.start_soon(self._run_fetch, self._fetches[name])
        fetch = self._fetches[name]
        fetch.readers += 1
        fetch.readers_total += 1
        try:
            yield fetch
        finally:
            fetch.readers -= 1
            if not fetch.readers:
                fetch.wake_waiters()

    # --- fetches

    async def _run_fetch(self, fetch: Fetch) -> None:
        self._fetch_count += 1
        try:
            if reason := await self._ask_source(fetch):
                self._fail(fetch, reason)
            else:
                self._finish(fetch)
                if fetch.place is not FilePlace.CACHE:
                    await self._linger(fetch)
            del self._fetches[fetch.name]
            self.files.abandon(fetch.name)  # no effect if the cache has kept the file
            await fetch.wait_until_unread()
        finally:
            fetch.fail("the node is stopping")  # so a late thread does not write to a closed file
            self._close_file(fetch)

    async def _ask_source(self, fetch: Fetch) -> str:
        """Let the source add all chunks. Return why the value has not arrived, or ""."""
        namespace, _ = fetch.at
        try:
            with fetch.time_limit:
                # So the slow values of one namespace leave room for the others.
                namespace_slots = self._namespace_slots.setdefault(
                    namespace, trio.Semaphore(CACHE_FETCHES_MAX // 2)
                )
                fetch.obstacle = _NO_SLOT
                async with namespace_slots, self._fetch_slots:
                    fetch.obstacle = ""
                    await self._source(fetch)
        except ValueUnavailable as error:
            return error.reason
        except OSError as error:
            self.files.note_error(error)
            return f"its cache cannot be written ({error.strerror})"
        return "" if fetch.is_whole else fetch.obstacle or f"{self._source_name} does not answer"

    def _finish(self, fetch: Fetch) -> None:
        self._fetched_bytes += fetch.cipher.chunks.value_bytes
        # The suffix differs if the data key has changed during the fetch.
        if fetch.place is FilePlace.CACHE and fetch.name.endswith(self.reload_layout().suffix):
            self.files.finish(fetch.name)
            self._refresher.on_new_file(fetch.at)
        fetch.show(fetch.added)

    def _fail(self, fetch: Fetch, reason: str) -> None:
        self._failure_count += 1
        fetch.fail(reason)
        namespace, key = fetch.at
        self._warnings.warn("value_not_fetched", reason, namespace=namespace.hex(), key=key)

    async def _linger(self, fetch: Fetch) -> None:
        """Keep a value that is not in the cache until it has had no reader for a moment."""
        while True:
            await fetch.wait_until_unread()
            readers_before = fetch.readers_total
            with trio.move_on_after(_LINGER_SECONDS):
                await self._memory.wait_until_wanted()
            if fetch.readers_total == readers_before:
                return

    # --- the file of a fetch

    async def _open_file(self, fetch: Fetch) -> None:
        """Give a fetch its file: in the cache, or else in memory, or else without a name."""
        size = fetch.cipher.object_bytes
        if not self.is_scanned:
            with trio.move_on_after(_SCAN_WAIT_SECONDS):
                await self._scanned.wait()
        # A value of the history must not replace the file of the present one.
        may_be_kept = self.is_scanned and self.cacheable_row(fetch.at) == fetch.row
        if may_be_kept and (file := self.files.create(fetch.name, fetch.at, size)) is not None:
            fetch.place, fetch.file = FilePlace.CACHE, file
            return
        if not self._memory.has_room(size):
            # Slow downloads can occupy the memory for an hour, so try the disk before waiting.
            file = self.files.create_unnamed(size, self._unnamed_bytes)
            if file is not None:
                fetch.place, fetch.file = FilePlace.UNNAMED, file
                self._unnamed_bytes += size
                return
        fetch.obstacle = _NO_MEMORY
        await self._memory.take(size)
        fetch.obstacle = ""
        fetch.place = FilePlace.MEMORY  # first, so the bytes are released if the next line fails
        fetch.file = create_memory_file("kvp2p value")

    def _close_file(self, fetch: Fetch) -> None:
        if fetch.place is FilePlace.MEMORY:
            self._memory.release(fetch.cipher.object_bytes)
        elif fetch.place is FilePlace.UNNAMED:
            self._unnamed_bytes -= fetch.cipher.object_bytes
        if fetch.file >= 0:
            os.close(fetch.file)


def _other_format(asked: int, own: int) -> str:
    return (
        f"this program reads cache format {asked}, but the node, kvp2p {__version__}, uses format"
        f" {own}. Use the same release of kvp2p for both"
    )


def _chunk_count(row: bytes) -> int:
    if not row_checksum_holds(row):
        raise StoreCorrupt("a row does not match its checksum")
    return len(ValueCipher.of(row, b"").chunks.ids)


async def _send_progress(connection: trio.socket.SocketType, fetch: Fetch, chunks: int) -> None:
    """Tell a reader of each progress, until it may read all `chunks`, or the fetch fails."""
    sent_chunks, sent_extensions = 0, fetch.extensions
    while sent_chunks < chunks:
        if fetch.ready > sent_chunks:
            file = None if sent_chunks else fetch.file  # only the first message has the descriptor
            sent_chunks = fetch.ready
            await _send_ready(connection, sent_chunks, file)
        elif fetch.failure:
            await connection.send(FAILED + fetch.failure.encode())
            return
        elif fetch.extensions > sent_extensions:
            sent_extensions = fetch.extensions
            await _send_ready(connection, sent_chunks, None)  # so the reader goes on waiting
        else:
            await fetch.changed.wait()


async def _send_ready(connection: trio.socket.SocketType, chunks: int, file: int | None) -> None:
    files = array.array("i", [] if file is None else [file])
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, files)] if files else []
    await connection.sendmsg([READY + bytes([chunks])], rights)
