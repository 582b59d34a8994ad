"""Lets root open and create the data directory of another user, who is not trusted.

Even a reader writes to LMDB's lock file, which LMDB opens by its name. The owner of the store can
swap that file for a link at any moment. A nightly backup by root would then overwrite any file.
Keeps true
* Root opens no file of such a store that its owner could not open.
* Root changes the owner of files only in a `private_folder`, where no user can have put a link.
Source: setfsuid(2). Unlike `seteuid`, it changes only the calling thread.
"""

import errno
import importlib
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

from kvp2p.path_checks import exists

_SHARED: Final = stat.S_IWGRP | stat.S_IWOTH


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


@contextmanager
def private_folder(path: Path) -> Iterator[Path]:
    """Create a folder for the caller alone, unless it exists. Yield the path to use for it.

    For root, that path leads to the folder even after a user has renamed it. Raises OSError, also
    if root finds a link, or a folder that another user can enter. `path` must be absolute.
    """
    existing = next(parent for parent in path.parents if exists(parent))
    with as_owner_of(existing) as place:
        (place / path.parent.relative_to(existing)).mkdir(parents=True, exist_ok=True)
    path.mkdir(mode=0o700, exist_ok=True)
    if os.geteuid() != 0:
        yield path
        return
    descriptor = os.open(path, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        status = os.fstat(descriptor)
        if status.st_uid or status.st_mode & 0o077:
            advice = f"Run the command as the user {status.st_uid}, or remove that folder"
            raise PermissionError(errno.EACCES, f"another user can enter {path}. {advice}")
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def is_safe_from_users(folder: Path) -> bool:
    """Return whether only root can change where the absolute path of root's folder leads."""
    return all(
        stat.S_ISDIR(status.st_mode)
        and not status.st_uid
        and (status.st_mode & stat.S_ISVTX or not status.st_mode & _SHARED)
        for status in map(Path.lstat, folder.parents)
    )


def future_owner(folder: Path, name: str) -> os.stat_result | None:
    """Return the owner that a `private_folder` needs under a new name, or None if it is the caller.

    For root, this is the owner of the directory with that name, or else of its parent. Raises
    OSError, also if that user may have created one of the folders without being entitled to it.
    """
    if os.geteuid() != 0:
        return None
    # `..` leads to the real parents, whatever a user has done to the links above the folder.
    chain = [(parent := folder / "..").stat()]
    while not os.path.samestat(chain[-1], above := (parent := parent / "..").stat()):
        chain.append(above)
    try:
        chain.insert(0, (folder / ".." / name).lstat())
    except FileNotFoundError:
        if chain[0].st_mode & stat.S_IWOTH:
            return None
    if not chain[0].st_uid:
        return None
    for inner, outer in pairwise(chain):
        # Any user could take a name in /tmp, and would get all keys.
        if outer.st_mode & _SHARED and inner.st_uid not in (0, outer.st_uid):
            raise PermissionError(
                f"it would belong to the user {chain[0].st_uid}, but is below a folder in which "
                "other users can create a directory. Run the command as that user, or choose "
                "another place"
            )
    return chain[0]


def hand_over(folder: Path, owner: os.stat_result) -> None:
    """Change the user and the group of a `private_folder` and all its files. Raises OSError."""
    for path in folder.rglob("*"):
        os.lchown(path, owner.st_uid, owner.st_gid)
    os.chown(folder, owner.st_uid, owner.st_gid)  # last, because the user can then add links
