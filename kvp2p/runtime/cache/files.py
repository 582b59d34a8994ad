"""The files of a cache, and how much room they take.

Decides: whether a value gets a file, and when files are removed.
Keeps true
* The files, with those that are being written, stay within `cache_bytes_max`. They leave
  CACHE_FREE_BYTES_MIN of the disk to the store.
* A key has one complete file at most.
* The files are the only state, and any of them may be lost or damaged. So none is synced.
In and out: names of `store/reads/cached_values.py` in, file descriptors out. No method raises
OSError. One process of a node owns the directory.
"""

import os
import re
import stat
from contextlib import ExitStack, suppress
from pathlib import Path
from time import monotonic
from typing import Final

import structlog

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.ids import ID_BYTES, NamespaceId
from kvp2p.core.limits import CACHE_VALUES_MAX, KEY_BYTES_MAX, STORE_RESERVE_BYTES
from kvp2p.runtime.cache.eviction import SMALL_PARTS, S3Fifo
from kvp2p.store.reads.cached_values import VISITED, slot_of

CACHE_FREE_BYTES_MIN: Final = 4 * STORE_RESERVE_BYTES  # of the disk, for the store; guess
SLOT_CHARS: Final = 32
_NAME: Final = re.compile(r"[0-9a-f]{72}\.[0-9]+")  # of any format
_UNFINISHED: Final = ".part"
_MODE: Final = 0o600
_IN_MAIN_QUEUE: Final = stat.S_IXGRP  # a bit in the file's mode, so that a restart keeps the queues
_BLOCK_BYTES: Final = 4_096
_NAME_BYTES: Final = 256  # what a file takes in its directory, which does not shrink
_REST_SECONDS: Final = 10.0  # after an error of the disk, no file is created for this long; guess
_log = structlog.get_logger("kvp2p.cache")


def _disk_bytes(size: int) -> int:
    return -(-size // _BLOCK_BYTES) * _BLOCK_BYTES + _NAME_BYTES


class CacheFiles:
    """The directory of a cache. `names` has the name of the file in each slot."""

    def __init__(self, directory: Path, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.names: dict[str, str] = {}
        self.evictions = self.disk_errors = 0
        self._directory = directory
        self._queues = S3Fifo(self._take_visit)
        self._unfinished: dict[str, int] = {}  # the size on disk of each file that is being written
        self._rests_until = 0.0

    @property
    def used_bytes(self) -> int:
        return self._queues.used_bytes + sum(self._unfinished.values())

    def scan(self, suffix: str) -> list[tuple[int, str, int, int]]:
        """Return time, name, size and mode of each file, oldest first. A thread may call this.

        Remove unfinished files, and those with another suffix: of another format, or another key.
        """
        found = []
        with suppress(OSError), os.scandir(self._directory) as entries:
            for entry in entries:
                with suppress(OSError):
                    is_value = _NAME.fullmatch(entry.name)
                    if is_value and entry.name.endswith(suffix):
                        facts = entry.stat()
                        found.append((facts.st_mtime_ns, entry.name, facts.st_size, facts.st_mode))
                    elif is_value or entry.name.endswith(_UNFINISHED):
                        Path(entry).unlink()
        return sorted(found)

    def adopt(self, name: str, size: int, mode: int) -> None:
        """Count a file that `scan` has found."""
        self._install(name, _disk_bytes(size), is_main=bool(mode & _IN_MAIN_QUEUE))

    def open(self, name: str, damaged_inode: int) -> int | None:
        """Open a complete file, unless it is missing or a reader has found it damaged."""
        with suppress(OSError):
            if (self._directory / name).stat().st_ino != damaged_inode:
                return os.open(self._directory / name, os.O_RDONLY)
            _log.warning("cached_value_damaged", file=name, advice="if it repeats, check the disk")
            (self._directory / name).unlink()
        return None

    def create(self, name: str, at: RowKey, object_bytes: int) -> int | None:
        """Make room, and open a new file. Return None if the value cannot be cached."""
        trailer = at[0] + at[1] + len(at[1]).to_bytes(2, "big")
        size = _disk_bytes(object_bytes + len(trailer))
        file = -1
        if monotonic() < self._rests_until or size > self.bytes_max:
            return None
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            if not self.make_room(size):
                return None
            path = self._directory / (name + _UNFINISHED)
            self._unfinished[name] = size
            file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, _MODE)
            os.posix_fallocate(file, 0, object_bytes + len(trailer))  # a full disk fails here
            os.pwrite(file, trailer, object_bytes)
        except OSError as error:
            if file >= 0:
                os.close(file)
            self.abandon(name)
            self.note_error(error)
            return None
        return file

    def create_unnamed(self, size: int, others_bytes: int) -> int | None:
        """Return a temporary file outside the cache. Closing its last descriptor deletes it.

        Return None if it and the other such files would take over half of the disk's free space.
        """
        if monotonic() < self._rests_until:
            return None
        with suppress(OSError), ExitStack() as on_error:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            if others_bytes + size <= self._free_bytes() - size:
                file = os.open(self._directory, os.O_RDWR | os.O_TMPFILE, _MODE)
                on_error.callback(os.close, file)
                os.posix_fallocate(file, 0, size)
                on_error.pop_all()
                return file
        return None

    def _free_bytes(self) -> int:
        disk = os.statvfs(self._directory)
        return disk.f_bavail * disk.f_frsize - CACHE_FREE_BYTES_MIN

    def note_error(self, error: OSError) -> None:
        """Create no files for a while, because the disk has failed."""
        self.disk_errors += 1
        self._rests_until = monotonic() + _REST_SECONDS
        advice = "values are served without being cached; check the disk and its free space"
        _log.warning("cache_not_written", reason=error.strerror, advice=advice)

    def finish(self, name: str) -> None:
        """Make a file from `create` visible to readers. It replaces the earlier file of its key."""
        path = self._directory / (name + _UNFINISHED)
        slot = name[:SLOT_CHARS]
        mode = _MODE
        with suppress(OSError, KeyError):
            mode |= (self._directory / self.names[slot]).stat().st_mode & VISITED
        mode |= _IN_MAIN_QUEUE if self._install(name, self._unfinished.pop(name)) else 0
        with suppress(OSError):
            path.chmod(mode)
        try:
            path.rename(self._directory / name)
        except OSError:  # the directory was deleted
            self.remove(slot)

    def abandon(self, name: str) -> None:
        """Remove a file of `create`, unless it is finished."""
        if self._unfinished.pop(name, None) is not None:
            self._unlink(name + _UNFINISHED)

    def remove(self, slot: str) -> None:
        """Remove the file of a key, if it has one."""
        self._queues.remove(slot)
        if slot in self.names:
            self._unlink(self.names.pop(slot))

    def keep_only(self, suffix: str) -> None:
        """Remove all files with another suffix."""
        for slot in [slot for slot, name in self.names.items() if not name.endswith(suffix)]:
            self.remove(slot)

    def key_in(self, slot: str) -> RowKey | None:
        """Return the key whose file is in a slot, or None if the file is lost or damaged."""
        try:
            with (self._directory / self.names[slot]).open("rb", buffering=0) as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(max(0, size - ID_BYTES - KEY_BYTES_MAX - 2))
                end = file.read()
        except OSError, KeyError:
            return None
        full_key = end[-2 - ID_BYTES - int.from_bytes(end[-2:], "big") : -2]
        at = NamespaceId(full_key[:ID_BYTES]), full_key[ID_BYTES:]
        return at if slot_of(at) == slot else None

    def make_room(self, size: int = 0) -> bool:
        """Evict values until `size` more bytes fit. Return False if they must not be cached."""
        limit = self.bytes_max
        with suppress(OSError):
            limit = min(limit, self.used_bytes + self._free_bytes())
        others = sum(self._unfinished.values())
        # Many values that arrive together would otherwise push out the main queue.
        is_crowded = others and (others + size) * SMALL_PARTS > limit
        limit -= size + others
        if size and limit < (self._queues.used_bytes if is_crowded else 0):
            return False
        while self.names and (
            self._queues.used_bytes > limit or len(self.names) >= CACHE_VALUES_MAX
        ):
            self._unlink(self.names.pop(self._queues.evict()))
            self.evictions += 1
        return True

    def _install(self, name: str, size: int, *, is_main: bool = False) -> bool:
        slot = name[:SLOT_CHARS]
        earlier = self.names.get(slot)
        self.names[slot] = name
        if earlier not in (None, name):
            self._unlink(earlier)
        return self._queues.put(slot, size, is_main=is_main and earlier is None)

    def _take_visit(self, slot: str) -> bool:
        path = self._directory / self.names[slot]
        with suppress(OSError):
            if path.stat().st_mode & VISITED:
                path.chmod(_MODE | _IN_MAIN_QUEUE)
                return True
        return False

    def _unlink(self, name: str) -> None:
        with suppress(OSError):
            (self._directory / name).unlink()
