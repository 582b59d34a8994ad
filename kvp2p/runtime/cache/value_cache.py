"""Fills the cache of a node: it fetches the values that readers miss, and those that have changed.

Decides: when a value is fetched, and whether it passes through the cache, through memory, or
through a temporary file.
Keeps true
* B6: a chunk is written only if it matches the hash in its row.
* All readers of a value share one fetch. Each reads from the file at its own speed.
* I9: the readers, the fetches, and the bytes outside the cache are limited. A fetch ends if nothing
  arrives for too long.
In and out: the requests of `store/reads/cached_values.py` in, file descriptors out. A `ValueSource`
brings the chunks: the bucket on a member, and other nodes on an edge.
"""

import array
import os
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import trio

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import chunk_id, row_checksum_holds
from kvp2p.core.errors import StoreCorrupt, StoreError, ValueUnavailable
from kvp2p.core.ids import EpochId, NamespaceId, Version
from kvp2p.core.limits import (
    CACHE_FETCHES_MAX,
    CACHE_MEMORY_BYTES_MAX,
    CACHE_READ_SECONDS_MAX,
    CACHE_READERS_MAX,
    CACHE_WAIT_SECONDS,
)
from kvp2p.net.linux import create_memory_file
from kvp2p.net.rate_limited_log import RateLimitedLog
from kvp2p.runtime.cache.files import CacheFiles
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import (
    CACHE_DIRECTORY,
    FAILED,
    READY,
    REQUEST_HEAD,
    CacheLayout,
    ValueCipher,
    needs_cache,
    slot_of,
)
from kvp2p.version import __version__

_REQUEST_BYTES_MAX: Final = 8 * 1024  # the longest key and row have under 6 KiB
# All of these are guesses.
_SCAN_WAIT_SECONDS: Final = 1.0  # how long a fetch waits for the scan at the start
_LINGER_SECONDS: Final = 1.0  # an edge reads a value in slices, each with a request of its own
_FOLLOW_SECONDS: Final = 0.05
_STEP_ITEMS: Final = 256  # positions or files, after which other tasks run
_REFRESHES_MAX: Final = 4  # at a time
_REFRESH_ATTEMPTS_MAX: Final = 30
_REFRESH_PAUSE_SECONDS: Final = 2.0
_NO_SLOT: Final = "other fetches, which are slow, have taken all the time"
_NO_MEMORY: Final = "too many values pass through its memory, because cache and disk have no room"
_Followed = tuple[EpochId, Version]


class ByteBudget:
    """Bytes of memory that tasks wait for. If none are used, any number fits."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._used = 0
        self._waiting = trio.lowlevel.ParkingLot()
        self._lingering = trio.lowlevel.ParkingLot()

    def has_room(self, size: int) -> bool:
        return not self._used or self._used + size <= self._bytes_max

    async def take(self, size: int) -> None:
        while not self.has_room(size):
            self._lingering.unpark_all()
            await self._waiting.park()
        self._used += size

    def release(self, size: int) -> None:
        self._used -= size
        self._waiting.unpark_all()

    async def wait_until_wanted(self) -> None:
        """Return when a task waits for bytes."""
        if not self._waiting:
            await self._lingering.park()


class Fetch:
    """One value on its way into a file.

    A source awaits `begin()` when it has the first chunk. So a source that fails or hangs evicts
    nothing. Then it calls `add` for each chunk, from any thread.
    """

    def __init__(
        self, layout: CacheLayout, at: RowKey, row: bytes, begin: Callable[[Fetch], Awaitable[None]]
    ) -> None:
        self.at = at
        self.row = row
        self.cipher = ValueCipher.of(row, layout.secret)
        self.name = layout.file_name(at, row)
        self.begin = partial(begin, self)
        self.is_kept = False  # whether its file becomes a part of the cache
        # The size of a file that is not kept. It is either in memory or unnamed on the disk.
        self.memory_bytes = self.unnamed_bytes = 0
        self.obstacle = ""  # why it waits, unless it waits for its source
        self.added = 0  # the number of chunks in the file
        self.ready = 0  # the number of chunks that readers may read
        self.extensions = 0
        self.file = -1
        self.failure = ""
        self.readers = self.readers_total = 0
        self.changed = trio.Event()
        self.scope = trio.move_on_after(CACHE_WAIT_SECONDS)
        self._lock = threading.Lock()  # a thread may outlive the fetch, and its descriptor
        self._token = trio.lowlevel.current_trio_token()

    @property
    def is_whole(self) -> bool:
        return self.added == len(self.cipher.chunks.ids)

    def add(self, content: bytes, encrypted: bytes = b"") -> None:
        """Add the next chunk. A source that has decrypted it also passes what it has received.

        Raises ValueUnavailable, and OSError if the disk fails.
        """
        index = self.added
        if chunk_id(content) != self.cipher.chunks.ids[index]:
            raise ValueUnavailable("a chunk of it does not match its hash")
        encrypted = encrypted or self.cipher.encrypt(index, content)
        with self._lock:
            if self.failure:
                raise ValueUnavailable(self.failure)
            os.pwrite(self.file, encrypted, self.cipher.span(index)[1])
            self.added += 1
        if not self.is_whole:  # the last chunk waits for the file's name, so the next read is a hit
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self.announce, index + 1)

    def announce(self, ready: int = 0) -> None:
        """Wake the tasks that wait for this fetch."""
        if ready > self.ready:
            self.ready = ready
            self.scope.deadline = trio.current_time() + CACHE_WAIT_SECONDS
        changed, self.changed = self.changed, trio.Event()
        changed.set()

    def extend(self) -> None:
        """Give the source more time, and let the readers wait: a chunk is arriving slowly."""
        self.scope.deadline = trio.current_time() + CACHE_WAIT_SECONDS
        self.extensions += 1
        self.announce()

    def fail(self, reason: str) -> None:
        """Accept no more chunks."""
        with self._lock:
            self.failure = self.failure or reason
        self.announce()

    async def wait_until_unread(self) -> None:
        while self.readers:
            await self.changed.wait()


# It adds all chunks of a fetch, or raises ValueUnavailable. It may be cancelled.
ValueSource = Callable[[Fetch], Awaitable[None]]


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
            self._layout = CacheLayout.of(str(directory), txn)
        self._source = source
        self._source_name = source_name
        self._fetches: dict[str, Fetch] = {}  # by the name of the file
        self._fetching = trio.Semaphore(CACHE_FETCHES_MAX)
        self._namespaces = WeakValueDictionary[NamespaceId, trio.Semaphore]()
        self._memory = ByteBudget(CACHE_MEMORY_BYTES_MAX)
        self._unnamed_bytes = 0
        self._readers = trio.Semaphore(CACHE_READERS_MAX)
        self._is_scanned = trio.Event()
        self._has_files = trio.lowlevel.ParkingLot()
        self._changed: dict[RowKey, int] = {}  # cached keys with newer values, and the attempts
        self._has_changed = trio.lowlevel.ParkingLot()
        self._warnings = RateLimitedLog()
        self._fetch_count = self._failure_count = self._fetched_bytes = 0

    @property
    def is_scanned(self) -> bool:
        """Whether the files of the last run are counted. Until then, no file is added."""
        return self._is_scanned.is_set()

    @property
    def is_fetching(self) -> bool:
        return any(fetch.readers and not fetch.is_whole for fetch in self._fetches.values())

    def layout(self) -> CacheLayout:
        """Return the present layout. `kvp2p encrypt` may change it at any time."""
        with suppress(StoreError), self._store.read() as txn:  # such as too many readers
            self._layout = CacheLayout.of(self._layout.directory, txn)
        return self._layout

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
            self._nursery.start_soon(self._keep_current)
            for _ in range(_REFRESHES_MAX):
                self._nursery.start_soon(self._refresh)
            with trio.socket.from_stdlib_socket(listener.dup()) as accepting:
                while True:
                    await self._readers.acquire()
                    try:
                        connection, _ = await accepting.accept()
                    except OSError:  # too many open files
                        self._readers.release()
                        await trio.sleep(_FOLLOW_SECONDS)
                    else:
                        self._nursery.start_soon(self._serve, connection)

    # --- readers

    async def _serve(self, connection: trio.socket.SocketType) -> None:
        try:
            with connection, suppress(OSError, trio.TooSlowError):
                with trio.fail_after(CACHE_READ_SECONDS_MAX):
                    request = await connection.recv(_REQUEST_BYTES_MAX)
                own = self.layout().format
                if request and request[0] != own:
                    await connection.send(FAILED + _other_format(request[0], own).encode())
                elif len(request) > REQUEST_HEAD.size:
                    await self._answer(connection, request)
        finally:
            self._readers.release()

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
        name = self._layout.file_name(at, row)
        if name not in self._fetches and (file := self.files.open(name, inode)) is not None:
            try:  # the file was finished after the reader had looked for it
                await _send_ready(connection, chunks, file)
            finally:
                os.close(file)
            return
        with self._reading(at, row) as fetch:
            sent, extensions = 0, fetch.extensions
            while sent < chunks:
                if fetch.ready > sent:
                    file, sent = None if sent else fetch.file, fetch.ready
                    await _send_ready(connection, sent, file)
                elif fetch.failure:
                    await connection.send(FAILED + fetch.failure.encode())
                    return
                elif fetch.extensions > extensions:
                    extensions = fetch.extensions
                    await _send_ready(connection, sent, None)  # so the reader goes on waiting
                else:
                    await fetch.changed.wait()
            if self._fetches.get(name) is fetch:  # count its file until the reader has finished
                await connection.recv(1)

    @contextmanager
    def _reading(self, at: RowKey, row: bytes) -> Iterator[Fetch]:
        """Join the fetch of a value, or start it. Its file stays open meanwhile."""
        name = self._layout.file_name(at, row)
        if name not in self._fetches:
            self._fetches[name] = Fetch(self._layout, at, row, self._open_file)
            self._nursery.start_soon(self._run_fetch, self._fetches[name])
        fetch = self._fetches[name]
        fetch.readers += 1
        fetch.readers_total += 1
        try:
            yield fetch
        finally:
            fetch.readers -= 1
            if not fetch.readers:
                fetch.announce()

    # --- fetches

    async def _run_fetch(self, fetch: Fetch) -> None:
        self._fetch_count += 1
        try:
            if reason := await self._ask_source(fetch):
                self._fail(fetch, reason)
            else:
                self._finish(fetch)
                if not fetch.is_kept:
                    await self._linger(fetch)
            del self._fetches[fetch.name]
            self.files.abandon(fetch.name)
            await fetch.wait_until_unread()
        finally:
            fetch.fail("the node is stopping")
            self._memory.release(fetch.memory_bytes)
            self._unnamed_bytes -= fetch.unnamed_bytes
            if fetch.file >= 0:
                os.close(fetch.file)

    async def _ask_source(self, fetch: Fetch) -> str:
        """Return why the value has not arrived, or ""."""
        try:
            with fetch.scope:
                # So the slow values of one namespace leave room for the others.
                own = self._namespaces.setdefault(
                    fetch.at[0], trio.Semaphore(CACHE_FETCHES_MAX // 2)
                )
                fetch.obstacle = _NO_SLOT
                async with own, self._fetching:
                    fetch.obstacle = ""
                    await self._source(fetch)
        except ValueUnavailable as error:
            return error.reason
        except OSError as error:
            self.files.note_error(error)
            return f"its cache cannot be written ({error.strerror})"
        return "" if fetch.is_whole else fetch.obstacle or f"{self._source_name} does not answer"

    async def _open_file(self, fetch: Fetch) -> None:
        size = fetch.cipher.object_bytes
        file = None
        if not self.is_scanned:
            with trio.move_on_after(_SCAN_WAIT_SECONDS):
                await self._is_scanned.wait()
        # A value of the history must not replace the file of the present one.
        if self.is_scanned and self._cacheable_row(fetch.at) == fetch.row:
            file = self.files.create(fetch.name, fetch.at, size)
        fetch.is_kept = file is not None
        # Slow downloads can occupy the memory for an hour, so use the disk before waiting for it.
        if file is None and not self._memory.has_room(size):
            file = self.files.create_unnamed(size, self._unnamed_bytes)
            fetch.unnamed_bytes = 0 if file is None else size
            self._unnamed_bytes += fetch.unnamed_bytes
        if file is None:
            fetch.obstacle = _NO_MEMORY
            await self._memory.take(size)
            fetch.obstacle = ""
            fetch.memory_bytes = size
            file = create_memory_file("kvp2p value")
        fetch.file = file

    def _finish(self, fetch: Fetch) -> None:
        self._fetched_bytes += fetch.cipher.chunks.value_bytes
        if fetch.is_kept and fetch.name.endswith(self.layout().suffix):
            self.files.finish(fetch.name)
            self._has_files.unpark()
            self._review(fetch.at)  # the log may have passed a change of the key meanwhile
        fetch.announce(fetch.added)

    def _fail(self, fetch: Fetch, reason: str) -> None:
        self._failure_count += 1
        fetch.fail(reason)
        namespace, key = fetch.at
        self._warnings.warn("value_not_fetched", reason, namespace=namespace.hex(), key=key)

    async def _linger(self, fetch: Fetch) -> None:
        """Keep a value that is not in the cache until it has had no reader for a moment."""
        total = -1
        while total != fetch.readers_total:
            await fetch.wait_until_unread()
            total = fetch.readers_total
            with trio.move_on_after(_LINGER_SECONDS):
                await self._memory.wait_until_wanted()

    # --- changes of cached keys

    def _cacheable_row(self, at: RowKey) -> bytes | None:
        with suppress(StoreError), self._store.read() as txn:  # such as too many readers
            row = txn.row(*at)
            return row if row and needs_cache(txn, row) else None
        return None

    def _review(self, at: RowKey) -> None:
        """If a key has a file with an earlier value, replace the file or remove it."""
        name = self.files.names.get(slot_of(at))
        if name is None:
            return
        if (row := self._cacheable_row(at)) is None:
            self.files.remove(slot_of(at))
        elif self._layout.file_name(at, row) != name:
            self._changed.setdefault(at, 0)
            self._has_changed.unpark()

    async def _keep_current(self) -> None:
        suffix = self._layout.suffix
        for count, file in enumerate(await trio.to_thread.run_sync(self.files.scan, suffix)):
            _, name, size, mode = file
            self.files.adopt(name, size, mode)
            if count % _STEP_ITEMS == 0:
                await trio.lowlevel.checkpoint()
        self._is_scanned.set()
        followed: _Followed | None = None
        while True:
            if not self.files.names:
                await self._has_files.park()
            if self.layout().suffix != suffix:
                suffix = self._layout.suffix
                self.files.keep_only(suffix)
            self.files.make_room()  # the store may have grown
            with suppress(StoreError):
                followed = await self._follow_log(followed)
            await trio.sleep(_FOLLOW_SECONDS)

    async def _follow_log(self, followed: _Followed | None) -> _Followed:
        """Review the keys written since the last call. If the log lacks them, review all files."""
        while True:
            with self._store.read() as txn:
                epoch = txn.epoch.id
                end = txn.position
                if followed is None or followed[0] != epoch or followed[1] < txn.log_start:
                    break
                written = list(islice(txn.positions(followed[1]), _STEP_ITEMS))
            for _, at in written:
                self._review(at)
            if len(written) < _STEP_ITEMS:
                return epoch, end
            followed = epoch, written[-1][0]
            await trio.lowlevel.checkpoint()
        await self._review_all()
        return epoch, end

    async def _review_all(self) -> None:
        for count, slot in enumerate(list(self.files.names)):
            if (at := self.files.key_in(slot)) is None:
                self.files.remove(slot)
            else:
                self._review(at)
            if count % (_STEP_ITEMS // 4) == 0:
                await trio.lowlevel.checkpoint()

    async def _refresh(self) -> None:
        while True:
            while not self._changed:
                await self._has_changed.park()
            at = next(iter(self._changed))
            attempts = self._changed.pop(at) + 1
            slot = slot_of(at)
            row = self._cacheable_row(at)
            earlier = self.files.names.get(slot)
            if row is not None and earlier not in (None, self._layout.file_name(at, row)):
                with self._reading(at, row) as fetch:
                    while not (fetch.failure or fetch.ready == len(fetch.cipher.chunks.ids)):
                        await fetch.changed.wait()
                if not fetch.is_whole and attempts < _REFRESH_ATTEMPTS_MAX:
                    await trio.sleep(_REFRESH_PAUSE_SECONDS)
                    self._changed[at] = attempts
                elif self.files.names.get(slot) == earlier and self._cacheable_row(at) == row:
                    self.files.remove(slot)  # the new value cannot be cached
            await trio.lowlevel.checkpoint()


def _other_format(asked: int, own: int) -> str:
    return (
        f"this program reads cache format {asked}, but the node, kvp2p {__version__}, uses format"
        f" {own}. Use the same release of kvp2p for both"
    )


def _chunk_count(row: bytes) -> int:
    if not row_checksum_holds(row):
        raise StoreCorrupt("a row does not match its checksum")
    return len(ValueCipher.of(row, b"").chunks.ids)


async def _send_ready(connection: trio.socket.SocketType, chunks: int, file: int | None) -> None:
    files = array.array("i", [] if file is None else [file])
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, files)] if files else []
    await connection.sendmsg([READY + bytes([chunks])], rights)
