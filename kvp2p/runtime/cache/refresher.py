"""Keeps the files of a cache current: when a cached key changes, it fetches the new value.

    the log --> review a key --+-- it has no file, or that of its value:  nothing
                               +-- its row needs no file any more:        remove the file
                               '-- its file has an earlier value:         fetch the new one

No read depends on this, because the name of a file has the version of its row [B5]. But the next
read of the key is then a hit, and the key keeps its place in the queues of eviction.

Decides: which keys are reviewed, and how often the fetch of a new value is tried.
Keeps true: it runs at most _REFRESHES_MAX fetches at a time [I9].
In and out: the log of the store in; fetches and removals of files out.
"""

from contextlib import AbstractContextManager, suppress
from itertools import islice
from typing import Final, NamedTuple, Protocol

import trio

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.errors import StoreError
from kvp2p.core.ids import EpochId, Version
from kvp2p.runtime.cache.fetch import Fetch
from kvp2p.runtime.cache.files import CacheFiles
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import CacheLayout, slot_of

# All of these are guesses.
_FOLLOW_SECONDS: Final = 0.05  # between two looks at the log
_STEP_POSITIONS: Final = 256  # after which other tasks run
_STEP_FILES: Final = 64  # the same
_REFRESHES_MAX: Final = 4  # at a time
_REFRESH_ATTEMPTS_MAX: Final = 30
_REFRESH_PAUSE_SECONDS: Final = 2.0


class _RefreshedCache(Protocol):
    """What the refresher uses of a `ValueCache`."""

    files: CacheFiles
    layout: CacheLayout

    def reload_layout(self) -> CacheLayout: ...
    def cacheable_row(self, at: RowKey) -> bytes | None: ...
    def join_fetch(self, at: RowKey, row: bytes) -> AbstractContextManager[Fetch]: ...


class _Reviewed(NamedTuple):
    """How far the log has been reviewed."""

    epoch: EpochId
    position: Version


class Refresher:
    """Follows the log for one cache."""

    def __init__(self, cache: _RefreshedCache, store: LmdbStore) -> None:
        self._cache = cache
        self._files = cache.files
        self._store = store
        self._outdated: dict[RowKey, int] = {}  # keys with earlier values, and the failed attempts
        self._idle_follower = trio.lowlevel.ParkingLot()  # it waits for the first file
        self._idle_workers = trio.lowlevel.ParkingLot()  # they wait for an outdated key

    def on_new_file(self, at: RowKey) -> None:
        """Note that a key has got a file."""
        self._idle_follower.unpark()
        self._review(at)  # the log may have passed a change of the key during its fetch

    # --- finding outdated files

    async def follow_log(self, suffix: str) -> None:
        """Review each key that is written, until cancelled. The files have this suffix so far."""
        reviewed: _Reviewed | None = None
        while True:
            if not self._files.names:
                await self._idle_follower.park()
            if (present := self._cache.reload_layout().suffix) != suffix:  # a new data key
                suffix = present
                self._files.keep_only(suffix)
            self._files.make_room()  # the store may have grown
            with suppress(StoreError):
                reviewed = await self._review_since(reviewed)
            await trio.sleep(_FOLLOW_SECONDS)

    async def _review_since(self, reviewed: _Reviewed | None) -> _Reviewed:
        """Review the keys written since then. If the log lacks them, review all files."""
        while True:
            with self._store.read() as txn:
                end = _Reviewed(txn.epoch.id, txn.position)
                if reviewed is None or reviewed.epoch != end.epoch:
                    break
                if reviewed.position < txn.log_start:
                    break
                written = list(islice(txn.positions(reviewed.position), _STEP_POSITIONS))
            for _, at in written:
                self._review(at)
            if len(written) < _STEP_POSITIONS:
                return end
            last_position, _ = written[-1]
            reviewed = _Reviewed(end.epoch, last_position)
            await trio.lowlevel.checkpoint()
        await self._review_all()
        return end

    async def _review_all(self) -> None:
        for count, slot in enumerate(list(self._files.names)):
            if (at := self._files.key_in(slot)) is None:
                self._files.remove(slot)
            else:
                self._review(at)
            if count % _STEP_FILES == 0:
                await trio.lowlevel.checkpoint()

    def _review(self, at: RowKey) -> None:
        """If a key has a file with an earlier value, replace the file or remove it."""
        name = self._files.names.get(slot_of(at))
        if name is None:
            return
        if (row := self._cache.cacheable_row(at)) is None:
            self._files.remove(slot_of(at))
        elif self._cache.layout.file_name(at, row) != name:
            self._outdated.setdefault(at, 0)
            self._idle_workers.unpark()

    # --- replacing them

    def start_workers(self, nursery: trio.Nursery) -> None:
        for _ in range(_REFRESHES_MAX):
            nursery.start_soon(self._work)

    async def _work(self) -> None:
        while True:
            while not self._outdated:
                await self._idle_workers.park()
            at = next(iter(self._outdated))
            await self._refresh(at, attempt=self._outdated.pop(at) + 1)
            await trio.lowlevel.checkpoint()

    async def _refresh(self, at: RowKey, attempt: int) -> None:
        """Fetch the new value of a key. Its file then replaces the earlier one."""
        cache, slot = self._cache, slot_of(at)
        row = cache.cacheable_row(at)
        earlier = self._files.names.get(slot)
        if row is None or earlier is None or earlier == cache.layout.file_name(at, row):
            return  # key or file have changed since the review
        with cache.join_fetch(at, row) as fetch:
            await fetch.wait_until_ended()
        if not fetch.is_whole and attempt < _REFRESH_ATTEMPTS_MAX:
            await trio.sleep(_REFRESH_PAUSE_SECONDS)
            self._outdated[at] = attempt
        elif self._files.names.get(slot) == earlier and cache.cacheable_row(at) == row:
            self._files.remove(slot)  # the new value cannot be cached
