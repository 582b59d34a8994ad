"""Replacing a file atomically.

Keeps true: the path always has the complete old file or the complete new file, even after a crash.
A crash may bring back the old file until `sync_directory` was called.
In and out: `replace_atomically` writes to a hidden file in the same directory and renames it.
Errors of the operating system are raised unchanged, as OSError.
"""

import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO

from kvp2p.path_checks import exists, is_file


@contextmanager
def replace_atomically(path: Path, *, is_secret: bool = False) -> Iterator[IO[bytes]]:
    """Open a new file that replaces `path` when the block ends without an exception.

    The stream allows reading, writing and seeking. If `path` is a symbolic link, its target is
    replaced. Only the owner can read the new file, from its first byte on. If it replaces a file,
    it gets the permissions of that file when it is complete, unless `is_secret` is set. If `path`
    is a pipe or a device, it is not replaced but written to.
    """
    # Resolve nothing else: a user may swap the real path of a `private_folder`.
    target = path.resolve() if path.is_symlink() else path.absolute()
    if exists(target) and not is_file(target):
        with target.open("wb") as stream:
            yield stream
        return
    # The process id would not be unique: the program of each container has the id 1.
    beside = target.with_name(f".{target.name[:200]}.{secrets.token_hex(4)}.part")
    try:
        with open(beside, "x+b", opener=partial(os.open, mode=0o600)) as stream:
            yield stream
            stream.flush()
            if exists(target) and not is_secret:
                shutil.copymode(target, beside)
            os.fsync(stream.fileno())
        beside.replace(target)
    finally:
        beside.unlink(missing_ok=True)


def sync_directory(path: Path) -> None:
    """Write all changes of the file names in a directory to the disk."""
    if os.name == "nt":  # Windows cannot open a directory
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
