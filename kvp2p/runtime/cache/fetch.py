"""One value on its way from a source into a file, which its readers read while it grows.

    the source                       the fetch                    the readers
    has the first chunk -- begin --> gets a file, in its `place`
    has a chunk ---------- add ----> checks and writes it ------> may read `ready` chunks
    is slow -------------- extend -> gives it more time --------> go on waiting
    fails, or is silent ------------ has a `failure` -----------> get the reason

The file comes only with the first chunk. So a source that fails or hangs evicts nothing.

Keeps true
* A chunk is written only if it matches the hash in its row [B6].
* A fetch is cancelled if nothing arrives for CACHE_WAIT_SECONDS [I9].
In and out: chunks in; `changed` wakes the readers. `value_cache.py` runs the fetches.
"""

import os
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial

import trio

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import chunk_id
from kvp2p.core.errors import ValueUnavailable
from kvp2p.core.limits import CACHE_WAIT_SECONDS
from kvp2p.store.reads.cached_values import CacheLayout, ValueCipher


class FilePlace(Enum):
    """Where the file of a fetch is. The cache tries the last three in this order."""

    NONE = auto()  # the first chunk has not arrived, or waits for memory
    CACHE = auto()  # the file stays when it is whole. The other two end with their last reader
    MEMORY = auto()
    UNNAMED = auto()  # on the disk, without a name


class Fetch:
    """A source awaits `begin()` when it has the first chunk. It may call `add` from any thread."""

    def __init__(
        self, layout: CacheLayout, at: RowKey, row: bytes, begin: Callable[[Fetch], Awaitable[None]]
    ) -> None:
        self.at = at
        self.row = row
        self.cipher = ValueCipher.of(row, layout.secret)
        self.name = layout.file_name(at, row)
        self.begin = partial(begin, self)
        self.place = FilePlace.NONE
        self.file = -1  # its descriptor
        # --- the progress
        self.added = 0  # the number of chunks in the file
        self.ready = 0  # the number of chunks that readers may read
        self.extensions = 0  # the number of calls of `extend`
        self.obstacle = ""  # why it waits, unless it waits for its source
        self.failure = ""
        self.time_limit = trio.move_on_after(CACHE_WAIT_SECONDS)  # each progress moves it
        # --- the readers
        self.readers = 0  # now
        self.readers_total = 0  # since it began
        self.changed = trio.Event()  # it is set and replaced at each change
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
                self._token.run_sync_soon(self.show, index + 1)

    def show(self, chunks: int) -> None:
        """Let the readers read this number of chunks."""
        if chunks > self.ready:
            self.ready = chunks
            self.time_limit.deadline = trio.current_time() + CACHE_WAIT_SECONDS
        self.wake_waiters()

    def wake_waiters(self) -> None:
        changed, self.changed = self.changed, trio.Event()
        changed.set()

    def extend(self) -> None:
        """Give the source more time, and let the readers wait: a chunk is arriving slowly."""
        self.time_limit.deadline = trio.current_time() + CACHE_WAIT_SECONDS
        self.extensions += 1
        self.wake_waiters()

    def fail(self, reason: str) -> None:
        """Accept no more chunks."""
        with self._lock:
            self.failure = self.failure or reason
        self.wake_waiters()

    async def wait_until_unread(self) -> None:
        while self.readers:
            await self.changed.wait()

    async def wait_until_ended(self) -> None:
        """Wait until all chunks may be read, or the fetch has failed."""
        while not self.failure and self.ready != len(self.cipher.chunks.ids):
            await self.changed.wait()


# It adds all chunks of a fetch, or raises ValueUnavailable. It may be cancelled.
ValueSource = Callable[[Fetch], Awaitable[None]]
