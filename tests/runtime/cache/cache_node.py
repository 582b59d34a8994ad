"""A store with a cache of values, and a source for its fetches."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from kvp2p.core.data.log_entry import entry_of
from kvp2p.core.data.operations import CreateNamespace
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.errors import ValueUnavailable
from kvp2p.core.ids import moved_version, version_stamp
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.state.batches import ApplyBatch
from kvp2p.runtime.cache.fetch import Fetch
from kvp2p.runtime.cache.reads import CacheReads
from kvp2p.runtime.cache.value_cache import ValueCache
from kvp2p.runtime.listeners import open_cache_listener
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import CACHE_SOCKET_FILE, CacheLayout
from tests.core.harness import chunk_list, chunks_of_value
from tests.store.batches import IDENTITY, NAMESPACES, apply, write
from tests.waiting import until

SPACE = NAMESPACES[0]
SMALL = 20_000  # it takes 20 736 bytes of a cache


class Node:
    """A store, the values of its rows, and the source that a cache fetches them from."""

    cache: ValueCache

    def __init__(self, directory: Path, store: LmdbStore) -> None:
        self.directory, self.store = directory, store
        self.reads = CacheReads(lambda: self.layout)
        self.layout = CacheLayout(str(directory))
        self.rows: dict[bytes, bytes] = {}
        self.values: dict[bytes, bytes] = {}  # by row
        self.fetched: list[bytes] = []
        self.chunks_allowed = 1_000  # of each value
        self.is_down = False
        write(store, CreateNamespace(SPACE, IDENTITY.account, "space"))

    def put(self, key: bytes, size: int = SMALL) -> bytes:
        value = os.urandom(size)
        with self.store.read() as txn:
            after, position = txn.position, moved_version(txn.position, 1)
        body = chunk_list(value, CHUNK_BYTES) + b"\x01" + os.urandom(52)
        row = self.rows[key] = encode_row(Kind.OBJECT, body, None, 0, position)
        entry = entry_of(after, position, {version_stamp(position): (SPACE, key, row)})
        self.values[row] = value
        apply(self.store, ApplyBatch((entry,), may_use_reserve=False))
        return value

    async def source(self, fetch: Fetch) -> None:
        self.fetched.append(fetch.at[1])
        for content in chunks_of_value(self.values[fetch.row], CHUNK_BYTES):
            await until(lambda: self.is_down or fetch.added < self.chunks_allowed)
            if self.is_down:
                raise ValueUnavailable("the source is down")
            if not fetch.added:
                await fetch.begin()
            fetch.add(content)

    @asynccontextmanager
    async def running(self, bytes_max: int = 10_000_000) -> AsyncIterator[None]:
        self.cache = ValueCache(self.directory, bytes_max, self.store, self.source, "the source")
        with open_cache_listener(str(self.directory / CACHE_SOCKET_FILE)) as listener:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.cache.run, listener)
                await until(lambda: self.cache.is_scanned)
                yield
                nursery.cancel_scope.cancel()

    async def read(self, key: bytes) -> bytes:
        return await self.reads.whole((SPACE, key), self.rows[key])

    def file(self, key: bytes) -> Path:
        return self.directory / "cache" / self.layout.file_name((SPACE, key), self.rows[key])

    def disk_bytes(self) -> int:
        return sum(512 * path.stat().st_blocks for path in self.directory.glob("cache/*"))
