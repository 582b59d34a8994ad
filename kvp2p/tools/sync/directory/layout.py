"""What both layouts of the directory have in common: `linked_files.py` and `files_in_place.py`.

A layout shows a `FileChange`. It keeps no record, and does not know whether a change is new or
undoes one. So it may get the same change again after a crash.
"""

import os
import stat
from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final, Protocol

from kvp2p.tools.sync.directory.open_folder import OpenFolder, unless_replaced
from kvp2p.tools.sync.directory.records import StoredContent
from kvp2p.tools.sync.followed_keys import StateRefused

_ACL: Final = "system.posix_acl_access"


@dataclass(frozen=True, slots=True, kw_only=True)
class FileChange:
    """The files to write and to remove. `folders` are those that `sync` makes, or has made."""

    written: Mapping[str, StoredContent]
    removed: Collection[str]
    folders: Collection[str]
    folder_mode: int


class Layout(Protocol):
    """How the files appear. The methods raise OSError and StateRefused.

    `own` is the folder for the record and for stored contents. If the layout `adopts`, a key may
    take the place of a file of another program, and may lie in its folders.
    """

    own: OpenFolder
    adopts: bool

    def open(self, top: OpenFolder, stack: ExitStack) -> None:
        """Make and lock the own folder, until the stack closes."""

    def present(self) -> AbstractContextManager[OpenFolder]:
        """Open the folder that has the shown files. Its path is for a check."""

    def show(self, change: FileChange) -> None:
        """Apply a change, and write it to the disk."""

    def tidy(self, names: Collection[str]) -> None:
        """Remove what a change of these files has left, also if it was interrupted."""

    def repair(self) -> None:
        """Restore what the layout needs besides the files."""


def in_the_way(path: Path) -> StateRefused:
    """Return the refusal of a state that would replace a foreign file."""
    return StateRefused(f"a key needs the place of {path}, which `sync` did not make; move it away")


def own_folder(outer: OpenFolder, name: str, mode: int) -> OpenFolder:
    """Open a folder in which only this user can change names. Make it if it is missing."""
    with suppress(FileExistsError):
        os.mkdir(name, 0o700, dir_fd=outer.descriptor)
    with unless_replaced():
        folder = outer.inner(name)
        if os.fstat(folder.descriptor).st_uid == os.geteuid():
            _set_folder_mode(folder, mode)
            return folder
        os.close(folder.descriptor)
    raise StateRefused(
        f"{outer.path / name} is a link, or belongs to another user. If `sync` has run as that "
        "user before, give the directory to this one with `chown -R`"
    )


def lock(descriptor: int) -> None:
    """Lock a file or a folder until it is closed."""
    import fcntl

    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise StateRefused("another `kvp2p sync` uses it") from None


def make_folder(outer: OpenFolder, name: str, mode: int) -> None:
    """Make a folder with exactly these permissions, whatever the umask."""
    with outer.place_of(name) as (descriptor, last):
        os.mkdir(last, 0o700, dir_fd=descriptor)
    with outer.inner(name) as folder:
        _set_folder_mode(folder, mode)


def _set_folder_mode(folder: OpenFolder, mode: int) -> None:
    # The set-group-id bit passes the group of the directory on to new files.
    os.fchmod(folder.descriptor, mode | os.fstat(folder.descriptor).st_mode & stat.S_ISGID)


def set_access(file: IO[bytes], content: StoredContent) -> None:
    """Give a file the owner and the permissions of a content, and write it to the disk."""
    for user, group in ((-1, content.group), (content.user, -1)):
        with suppress(PermissionError):  # only root can give a file away
            os.fchown(file.fileno(), user, group)
    if content.acl:
        os.setxattr(file.fileno(), _ACL, content.acl)
    os.fchmod(file.fileno(), content.mode)
    file.flush()
    os.fsync(file.fileno())


def acl_of(descriptor: int) -> bytes:
    """Return the access control list, or b"". With one, the group bits are only its mask."""
    with suppress(OSError, AttributeError):  # only Linux has this call
        return os.getxattr(descriptor, _ACL)
    return b""


def folder_of(name: str) -> str:
    """Return the folder of a name, or "" for the top."""
    return name.rpartition("/")[0]


def folders_above(name: str) -> Iterator[str]:
    """Yield the folders of a name, the innermost first, without the top."""
    while name := folder_of(name):
        yield name
