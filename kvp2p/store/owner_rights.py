"""Lets root open the store of another user with only the rights of that user.

Even a reader writes to LMDB's lock file, which LMDB opens by its name. The owner of the store can
swap that file for a link at any moment. A nightly backup by root would then overwrite any file.
Keeps true: root opens no file of such a store that its owner could not open.
Source: setfsuid(2). Unlike `seteuid`, it changes only the calling thread.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path


@contextmanager
def as_owner_of(directory: Path) -> Iterator[Path]:
    """Within the block, open files as the owner of a directory, if the caller is root.

    Yields the path to use for the directory. Raises OSError. Import nothing within the block.
    """
    if os.geteuid() != 0:
        yield directory
        return
    with ExitStack() as stack:
        descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        stack.callback(os.close, descriptor)
        # A link of another user may lead to a directory of root.
        entry = directory.lstat()
        owner = entry if entry.st_uid else os.fstat(descriptor)
        if owner.st_uid == 0:
            yield directory
            return
        import ctypes  # only here, because it slows the start of each reader

        with suppress(ImportError):  # py-lmdb would import it later, perhaps from a private folder
            importlib.import_module("lmdb._envid")
        library = ctypes.CDLL(None)
        stack.callback(library.setfsgid, library.setfsgid(owner.st_gid))
        stack.callback(library.setfsuid, library.setfsuid(owner.st_uid))
        yield Path(f"/proc/self/fd/{descriptor}")  # the owner may lack access to the folders above
