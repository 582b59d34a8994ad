"""A folder that is used through its descriptor.

Keeps true: no method follows a symbolic link that another user can have made. So the owner of a
folder in the tree, or above it, cannot lead a process of root to other files.
In and out: names are relative, with `/` between their parts. The methods raise OSError.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final, Self

_REPLACED: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_LINKS_MAX: Final = 40  # in one path, as in Linux


@dataclass(frozen=True, slots=True)
class OpenFolder:
    """`path` is only for messages and hooks: it may lead to another folder by now."""

    path: Path
    descriptor: int

    @classmethod
    def at(cls, path: Path) -> Self:
        """Open a path that the user has named, and make its missing folders.

        The path may have links of root and of this user.
        """
        # O_PATH needs only the right to enter a folder. Not all systems have it.
        flags = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | os.O_NOFOLLOW
        parts, links = list(path.absolute().parts), 0
        descriptor = os.open("/", flags)
        try:
            while parts:
                part = parts.pop(0)
                with suppress(FileExistsError):
                    os.mkdir(part, dir_fd=descriptor)
                if target := _trusted_target(descriptor, part):
                    if (links := links + 1) > _LINKS_MAX:
                        raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
                    parts[:0] = Path(target).parts
                else:
                    outer, descriptor = descriptor, os.open(part, flags, dir_fd=descriptor)
                    os.close(outer)
            return cls(path, os.open(".", os.O_RDONLY, dir_fd=descriptor))
        finally:
            os.close(descriptor)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self.descriptor)

    def inner(self, name: str) -> OpenFolder:
        """Open a folder below this one. The name "" opens this one again."""
        descriptor = os.dup(self.descriptor)
        for part in filter(None, name.split("/")):
            outer = descriptor
            try:
                flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
                descriptor = os.open(part, flags, dir_fd=outer)
            finally:
                os.close(outer)
        return OpenFolder(self.path / name, descriptor)

    @contextmanager
    def place_of(self, name: str) -> Iterator[tuple[int, str]]:
        """Yield the descriptor of the folder that contains a name, and the name's last part."""
        folder, _, last = name.rpartition("/")
        with self.inner(folder) as inner:
            yield inner.descriptor, last

    def open_file(self, name: str, mode: str) -> IO[bytes]:
        """Open a file in a binary `mode`. A new file is private."""
        with self.place_of(name) as (folder, last):

            def opener(_: str, flags: int) -> int:
                return os.open(last, flags | os.O_NOFOLLOW, 0o600, dir_fd=folder)

            return open(self.path / name, mode, opener=opener)

    def read_bytes(self, name: str) -> bytes:
        with self.open_file(name, "rb") as file:
            return file.read()

    def status(self, name: str) -> os.stat_result | None:
        """Return the status of an entry, or None if it is missing."""
        with unless_replaced(), self.place_of(name) as (folder, last):
            return os.stat(last, dir_fd=folder, follow_symlinks=False)
        return None

    def target(self, name: str) -> str:
        """Return the text of a link in this folder, or "" if the name is missing or no link."""
        try:
            return os.readlink(name, dir_fd=self.descriptor)
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.EINVAL):
                return ""
            raise

    def remove(self, name: str) -> None:
        """Remove a file or a link, if it exists."""
        with unless_replaced(), self.place_of(name) as (folder, last):
            os.unlink(last, dir_fd=folder)

    def rename(self, old: str, new: str) -> None:
        """Rename an entry within this folder."""
        os.replace(old, new, src_dir_fd=self.descriptor, dst_dir_fd=self.descriptor)

    def names(self) -> list[str]:
        return os.listdir(self.descriptor)  # noqa: PTH208  pathlib takes no descriptor

    def entries(
        self, prefix: str = "", *, skips_closed: bool = False
    ) -> Iterator[tuple[str, os.DirEntry[str]]]:
        """Yield each entry below this folder with its name, a folder before its content.

        If it `skips_closed`, a folder that this user may not list counts as empty.
        """
        ignored = (PermissionError,) if skips_closed else ()
        for entry in list(os.scandir(self.descriptor)):
            yield prefix + entry.name, entry
            if entry.is_dir(follow_symlinks=False):
                with suppress(*ignored), unless_replaced(), self.inner(entry.name) as inner:
                    yield from inner.entries(f"{prefix}{entry.name}/", skips_closed=skips_closed)

    def is_at_its_path(self) -> bool:
        """Return whether `path` still leads to this folder."""
        with unless_replaced():
            return os.path.samestat(self.path.stat(), os.fstat(self.descriptor))
        return False

    def sync(self) -> None:
        """Write all changes of the names in this folder to the disk."""
        os.fsync(self.descriptor)


def _trusted_target(folder: int, name: str) -> str:
    """Return the text of a link, or "" if the name is no link."""
    entry = os.stat(name, dir_fd=folder, follow_symlinks=False)
    if not stat.S_ISLNK(entry.st_mode):
        return ""
    if not {entry.st_uid, os.fstat(folder).st_uid} <= {0, os.geteuid()}:
        why = f"another user can change the link {name}. If you mean its target, name that"
        raise OSError(errno.EPERM, why)
    return os.readlink(name, dir_fd=folder)


@contextmanager
def unless_replaced() -> Iterator[None]:
    """End the block if another program has removed a name, or replaced a folder by a link."""
    try:
        yield
    except OSError as error:
        if error.errno not in _REPLACED:
            raise
