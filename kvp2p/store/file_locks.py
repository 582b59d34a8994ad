"""The lock that each process takes on the data file before LMDB opens it.

Decides: which processes may have a store open at the same time, and the errors for the others.
Keeps true
1. All processes that have a data file open use the same lock file. LMDB's table of readers is in
   that file. The node would overwrite pages that a reader with another table is still reading.
2. No other process has a store open while it is compacted.
In and out: a directory in, a descriptor of its data file out. Closing it ends the lock.

Each process takes a shared lock on one byte of the data file, and the identity of its lock file
decides which byte. So a lock on any other byte belongs to a process with another lock file. A
compaction locks all bytes. The locks are advisory, and belong to the open file (F_OFD_SETLK in
fcntl(2)). So they work between containers, and end when their process is killed.

The file `lock` of a data directory shows commands whether its node runs, and in which state.
"""

import errno
import fcntl
import os
import struct
from contextlib import ExitStack, suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

from kvp2p.core.errors import StoreAccessError, StoreError, StoreLocked
from kvp2p.core.limits import STORE_READERS_MAX

DATA_FILE: Final = "data.mdb"
READERS_FILE: Final = "lock.mdb"  # LMDB's lock file
_READERS_FILE_BYTES: Final = 128 + 64 * STORE_READERS_MAX  # a head, and 64 bytes for each slot
_FLOCK: Final = struct.Struct("hhqqi4x")  # type, whence, start, length (0: no end), process


def lock_data_file(directory: Path, *, readonly: bool, shown: Path) -> int:
    """Return a descriptor of the data file that holds the lock of this process.

    Raises OSError, StoreLocked during a compaction, and StoreAccessError if other processes use
    another lock file. Their texts name the directory as `shown`.
    """
    with ExitStack() as on_error:
        descriptor = os.open(directory / DATA_FILE, os.O_RDONLY if readonly else os.O_RDWR)
        on_error.callback(os.close, descriptor)
        create_readers_file(directory)
        status = (directory / READERS_FILE).stat()
        identity = blake2b(f"{status.st_dev} {status.st_ino}".encode(), digest_size=7).digest()
        own = 1 + int.from_bytes(identity, "big")
        if not _try_lock(descriptor, fcntl.F_RDLCK, own, 1):
            raise StoreLocked(f"`kvp2p compact` is working on {shown}; wait until it has ended")
        if _is_locked(descriptor, 0, own) or _is_locked(descriptor, own + 1, 0):
            raise StoreAccessError(
                f"other processes use the store in {shown} with another {READERS_FILE}. In a"
                " container, mount the whole directory of the store. If the file was removed or"
                " replaced, stop the node and all programs that read the store, and start them"
                " again"
            )
        on_error.pop_all()
    return descriptor


def try_lock_out_others(descriptor: int) -> bool:
    """Make a lock of `lock_data_file` exclusive. Return False if another process has a lock."""
    return _try_lock(descriptor, fcntl.F_WRLCK, 0, 0)


def running_supervisor(path: Path) -> int | None:
    """Return the process id of the node that holds the lock file, or None if no node runs."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
        return int(holder) if holder.isdecimal() else 0
    finally:
        os.close(descriptor)
    return None


def announce_clean_memory(lock_file: Path) -> int:
    """Announce that this process has never had plain values of its store in LMDB's buffers.

    `lock_file` is that of the node. Return a descriptor; closing it ends the announcement.
    """
    descriptor = os.open(lock_file, os.O_RDONLY | os.O_CREAT, 0o644)
    _try_lock(descriptor, fcntl.F_RDLCK, 0, 1)
    return descriptor


def has_clean_memory(lock_file: Path) -> bool:
    """Return whether a running process has called `announce_clean_memory`."""
    with lock_file.open("rb") as file:
        return _is_locked(file.fileno(), 0, 1)


def create_readers_file(directory: Path) -> None:
    """Create LMDB's lock file if it is missing. Raises OSError.

    LMDB would create a sparse file. On a full disk, the kernel would then end a process (SIGBUS)
    that takes a slot in a page which was never used.
    """
    # Never open an existing file: closing it would end all locks that LMDB holds on it.
    with suppress(FileExistsError), ExitStack() as stack:
        descriptor = os.open(directory / READERS_FILE, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        stack.callback(os.close, descriptor)
        os.posix_fallocate(descriptor, 0, _READERS_FILE_BYTES)


def access_error(directory: Path, code: int) -> StoreError:
    """Return the error for a reader that cannot open the files of a store. `code` is an errno."""
    why = f"Even a reader must write to {READERS_FILE}, or the node overwrites what it is reading"
    if code == errno.EROFS:
        return StoreAccessError(
            f"the store in {directory} is mounted read-only. {why}. Mount"
            f" {directory / READERS_FILE} writable; all other files may stay read-only"
        )
    if code in (errno.EACCES, errno.EPERM):
        places = (directory / DATA_FILE, directory, *directory.parents)
        owner = next(place for place in places if os.access(place, os.F_OK)).stat().st_uid
        return StoreAccessError(
            f"the user {os.geteuid()} may not use the store in {directory}. Run this program as the"
            f" user of the node ({owner}), who needs write access. {why}"
        )
    return StoreError(f"the store in {directory} cannot be read: {os.strerror(code)}")


def _try_lock(descriptor: int, kind: int, start: int, length: int) -> bool:
    try:
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))
    except BlockingIOError:
        return False
    return True


def _is_locked(descriptor: int, start: int, length: int) -> bool:
    """Return whether another open file has a lock on any of these bytes."""
    asked = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, length, 0)
    kind: int = _FLOCK.unpack(fcntl.fcntl(descriptor, fcntl.F_OFD_GETLK, asked))[0]
    return kind != fcntl.F_UNLCK
