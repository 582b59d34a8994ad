"""Reads cached values in a process that has an event loop: a gateway, the api or the publisher.

Decides: what counts as a hit.
Keeps true: a miss waits only in its own task, only while its fetch makes progress, and holds
no transaction.
In and out: rows in, chunks out. `store/reads/cached_values.py` does the reading.
"""

import math
from collections.abc import Callable
from contextlib import closing
from io import BytesIO

import trio

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import ChunkList
from kvp2p.core.errors import ValueUnavailable
from kvp2p.core.limits import HTTP_MISS_STREAMS_MAX
from kvp2p.runtime.cache.value_stream import ValueStreams
from kvp2p.runtime.tokens.fair_shares import Shares
from kvp2p.store.reads.cached_values import (
    NO_ANSWER,
    READER_WAIT_SECONDS,
    CachedValue,
    CacheLayout,
    read_small_hit,
)


class CacheReads:
    """The reads of one process. `layout` returns the present layout of its node's cache."""

    def __init__(self, layout: Callable[[], CacheLayout]) -> None:
        self._layout = layout
        self.hits = self.misses = self.hit_bytes = self.miss_bytes = self.failures = 0
        # For bulk gets that a slow source may delay. They must not use up the streams of others.
        self.streams = ValueStreams(HTTP_MISS_STREAMS_MAX)
        self.held_bytes = Shares()  # of whole values that callers keep in memory

    def open(self, at: RowKey, row: bytes, index: int = 0, *, is_first: bool = True) -> CacheRead:
        """Begin to read a value at a chunk. Raises StoreCorrupt.

        If one reader opens a value several times, only the read that `is_first` counts.
        """
        value = CachedValue(self._layout(), at, row, is_visit=is_first)
        return CacheRead(self, value, index, is_counted=not is_first)

    def small_hit(self, at: RowKey, row: bytes) -> bytes | None:
        """Return what `read_small_hit` returns, and count a hit."""
        value = read_small_hit(self._layout(), at, row)
        if value is not None:
            self.hits += 1
            self.hit_bytes += len(value)
        return value

    async def whole(self, at: RowKey, row: bytes) -> bytes:
        """Return a value. Raises ValueUnavailable and StoreCorrupt."""
        whole = BytesIO()
        with closing(self.open(at, row)) as read:
            for _ in range(read.chunks):
                await read.wait()
                whole.write(read.next_chunk())
                await trio.lowlevel.checkpoint()
        return whole.getvalue()

    def samples(self) -> dict[str, int]:
        return {
            "kvp2p_cache_hits_total": self.hits,
            "kvp2p_cache_misses_total": self.misses,
            "kvp2p_cache_hit_bytes_total": self.hit_bytes,
            "kvp2p_cache_miss_bytes_total": self.miss_bytes,
            "kvp2p_cache_failed_reads_total": self.failures,
        }


class CacheRead:
    """One read of a value. Before each `next_chunk`, call `wait` or `try_hit`. Close it."""

    def __init__(
        self, reads: CacheReads, value: CachedValue, index: int, *, is_counted: bool
    ) -> None:
        self.chunks = len(value.cipher.chunks.ids)
        self._reads = reads
        self._value = value
        self._index = index
        self._content: bytes | None = None
        self._is_counted = is_counted
        self._is_closed = False

    @property
    def listed(self) -> ChunkList:
        """All chunks of the value."""
        return self._value.cipher.chunks

    def remove_deadline(self) -> None:
        """Wait for further chunks for as long as the fetch makes progress."""
        self._value.deadline = math.inf

    def move_to(self, index: int) -> None:
        """Make this chunk the next one."""
        self._index = index
        self._content = None

    @property
    def is_hit(self) -> bool:
        """Whether all chunks so far were in the cache."""
        return self._value.connection is None

    def try_hit(self) -> bool:
        """Return whether the cache has the next chunk."""
        self._content = self._value.stored_chunk(self._index)
        if self._content is None:
            return False
        self._count()
        return True

    async def wait(self) -> None:
        """Wait for the next chunk. Raises ValueUnavailable, and ClosedResourceError at `close`."""
        value = self._value
        try:
            while self._content is None and self._index < self.chunks:
                if self._is_closed:
                    raise trio.ClosedResourceError
                self._content = value.chunk(self._index)
                self._count()
                if self._content is None:
                    await self._wait_for_node()
        except ValueUnavailable:
            self._count()
            self._reads.failures += 1
            raise

    async def _wait_for_node(self) -> None:
        assert self._value.connection is not None, "it has asked the node"
        with trio.move_on_after(READER_WAIT_SECONDS):
            await trio.lowlevel.wait_readable(self._value.connection)
            return
        raise ValueUnavailable(NO_ANSWER)

    def _count(self) -> None:
        if self._is_counted:
            return
        self._is_counted = True
        reads = self._reads
        size = self._value.cipher.chunks.value_bytes
        if self.is_hit:
            reads.hits += 1
            reads.hit_bytes += size
        else:
            reads.misses += 1
            reads.miss_bytes += size

    def next_chunk(self) -> bytes:
        """Return the next chunk, or b"" at the end."""
        if self._index >= self.chunks:
            return b""
        content, self._content = self._content, None
        assert content is not None, "the caller has waited for it"
        self._index += 1
        return content

    def close(self) -> None:
        """End the read. Idempotent."""
        if self._value.connection is not None and not self._is_closed:
            trio.lowlevel.notify_closing(self._value.connection)
        self._is_closed = True
        self._value.close()
