"""A full disk: how a store notices it, and the reserve that keeps deletes possible.

Decides: when only the reserve is left, which errors mean a full disk, and the advice for each
limit: the disk, the size of a file, or LMDB's map.
In and out: the sizes of a store in; StoreFull out. The leader then refuses puts with `no_room`
(`core/member/writes/write_queue.py`).
"""

import errno
import os
import resource
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol

import lmdb

from kvp2p.core.errors import StoreFull
from kvp2p.core.limits import STORE_RESERVE_BYTES
from kvp2p.store.file_locks import DATA_FILE

# With less free space than this, an I/O error means that the disk is full; guess.
DISK_FULL_BYTES: Final = 16 * 1024 * 1024
_FULL = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}


def free_bytes(directory: Path) -> int:
    """Return by how many bytes the store can still grow.

    That is the free space of the disk, or less if the file size limit is reached earlier.
    """
    status = os.statvfs(directory)
    free = status.f_bavail * status.f_frsize
    below_limit = _bytes_below_limit(directory)
    return free if below_limit is None else min(free, below_limit)


def _bytes_below_limit(directory: Path) -> int | None:
    """Return by how many bytes the data file can grow before it reaches RLIMIT_FSIZE. Return None
    if there is no limit.
    """
    # Read each time, because prlimit(1) can change the limit of a running process.
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if limit == resource.RLIM_INFINITY:
        return None
    try:
        size = (directory / DATA_FILE).stat().st_size
    except OSError:
        size = 0
    return max(0, limit - size)


def full_disk_advice(directory: Path) -> str:
    """Return a text that says what is full and what to do.

    The text continues a sentence that begins with "the store in DIRECTORY".
    """
    below_limit = _bytes_below_limit(directory)
    if below_limit is not None and below_limit <= free_bytes(directory):
        return "has reached the file size limit (RLIMIT_FSIZE); raise it with prlimit or ulimit -f"
    return "is on a full disk; free some space there"


def address_space_bytes() -> int | None:
    """Return RLIMIT_AS (`ulimit -v`) in bytes, or None if it is unlimited."""
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    return None if limit == resource.RLIM_INFINITY else limit


def map_advice() -> str:
    """Return a text that says how a process gets a larger map."""
    advice = "raise `map_bytes` under [store] in kvp2p.toml"
    if (limit := address_space_bytes()) is None:
        return advice
    return f"{advice}, or `ulimit -v`, which is {limit >> 20} MiB and must be twice the map"


def means_full_disk(code: int, free: Callable[[], int]) -> bool:
    """Return whether an errno means a full disk, or a file that has reached its size limit.

    LMDB reports a full disk as `Input/output error` after a partial write. So only the free space
    tells a full disk from a failing one.
    """
    return code in _FULL or (code == errno.EIO and free() < DISK_FULL_BYTES)


class _StoreSizes(Protocol):
    """The part of `LmdbStore` that its reserve uses."""

    directory: Path

    def free_bytes(self) -> int: ...
    def bytes_below_map(self) -> int: ...
    def used_bytes(self) -> int: ...
    def bytes_in_use(self) -> int: ...


class Reserve:
    """The last free space of a store. Only deletes and the like may use it.

    It keeps no handle of the file, because a child of `fork` must be able to drop that.
    """

    def __init__(self) -> None:
        self._last_page = self._grown_in = 0  # the end of the file, and the commit that reached it

    def require_more(self, store: _StoreSizes, handle: lmdb.Environment) -> None:
        """Raise StoreFull if only the reserve is left."""
        missing = self._missing_bytes(store, handle)
        if missing is None:
            return
        directory = store.directory
        advice = full_disk_advice(directory)
        if store.bytes_below_map() < STORE_RESERVE_BYTES:
            advice = f"has filled its map; {map_advice()}. Then restart the node"
        raise StoreFull(
            f"the store in {directory} {advice}. Less than "
            f"{STORE_RESERVE_BYTES >> 20} MiB are left, and only deletes may use them",
            missing,
        )

    def _missing_bytes(self, store: _StoreSizes, handle: lmdb.Environment) -> int | None:
        """Return by how much the free space of the disk and the file together is smaller than the
        reserve. Return 0 if no space in the file would help, and None if there is enough.

        The file shrinks only by `kvp2p compact`. So pages that deletes have freed stay in the file,
        and count as free space.
        """
        free = store.free_bytes()
        if free >= STORE_RESERVE_BYTES:
            return None
        # LMDB cannot reuse free pages while an old read transaction may need them. Then the file
        # grows. So half of the reserve must be free on the disk itself. If the map is the limit, no
        # space can be freed. Then the rule applies only while such a reader is open.
        half = STORE_RESERVE_BYTES // 2
        if free < half and (store.bytes_below_map() > free or self._check_for_old_reader(handle)):
            return 0
        missing = STORE_RESERVE_BYTES - (free + store.used_bytes() - store.bytes_in_use())
        return missing if missing > 0 else None

    def _check_for_old_reader(self, handle: lmdb.Environment) -> bool:
        """Return whether a reader is open that began before the file last grew."""
        facts = handle.info()
        if facts["last_pgno"] > self._last_page:
            self._last_page = facts["last_pgno"]
            self._grown_in = facts["last_txnid"]
        return any(commit < self._grown_in for _, commit in open_readers(handle))


def open_readers(handle: lmdb.Environment) -> list[tuple[int, int]]:
    """Return the process id and the commit number of each open read transaction of a file."""
    # After a heading, each line has a process, a thread, and a commit number or "-".
    lines = map(str.split, handle.readers().splitlines())
    return [(int(line[0]), int(line[-1])) for line in lines if line[-1].isdecimal()]
