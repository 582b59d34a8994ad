"""A copy of the files as a change would leave them, for a check with `{}`.

Decides: the copy is a temporary folder. Inside the directory, a program that reads all folders
would load files that are then refused.
Keeps true: a user who cannot read a file in the directory cannot read its copy.
"""

import hashlib
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Final

from kvp2p.tools.sync.directory.layout import FileChange, acl_of, folders_above
from kvp2p.tools.sync.directory.open_folder import OpenFolder, unless_replaced
from kvp2p.tools.sync.followed_keys import StateRefused

COPIED_BYTES_MAX: Final = 1 << 20  # a larger file that does not change is a link; guess


@contextmanager
def trial_copy(
    directory: Path, present: OpenFolder, own: OpenFolder, change: FileChange
) -> Iterator[Path]:
    """Yield the folder of the copy. `present` has the files of `directory`. Raises StateRefused."""
    prefix = f"kvp2p-check-{hashlib.sha256(os.fsencode(directory)).hexdigest()[:16]}-"
    for left in Path(tempfile.gettempdir()).glob(f"{prefix}*"):  # by a process that was killed
        if left.lstat().st_uid == os.geteuid():
            shutil.rmtree(left, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix=prefix, ignore_cleanup_errors=True) as outer:
        copy = Path(outer, "files")
        try:
            _fill(copy, present, own, change)
        except OSError as error:
            advice = "TMPDIR chooses its place"
            raise StateRefused(f"the copy for the check has failed: {error}; {advice}") from error
        # The check may run as the user of the program.
        if all(above.stat().st_mode & stat.S_IXOTH for above in directory.resolve().parents):
            with OpenFolder.at(directory) as top:
                _copy_access(Path(outer), top.descriptor)
        yield copy


def _fill(copy: Path, present: OpenFolder, own: OpenFolder, change: FileChange) -> None:
    top = os.fstat(present.descriptor)
    copy.mkdir()
    _set_access(copy, change.folder_mode, top.st_gid)
    for name, entry in present.entries(skips_closed=True):
        if name in change.removed or any(map(change.written.get, (name, *folders_above(name)))):
            continue
        with unless_replaced():
            _keep(present, name, entry.stat(follow_symlinks=False), copy)
    for name, content in change.written.items():
        for folder in reversed(list(folders_above(name))):
            with suppress(FileExistsError):
                (copy / folder).mkdir()
                _set_access(copy / folder, change.folder_mode, top.st_gid)
        with own.open_file(content.name, "rb") as file:
            _copy_file(file, copy / name)
        mode = content.mode & ~stat.S_IRWXG if content.acl else content.mode
        _set_access(copy / name, mode, top.st_gid if content.group < 0 else content.group)


def _keep(present: OpenFolder, name: str, found: os.stat_result, copy: Path) -> None:
    path = copy / name
    if stat.S_ISDIR(found.st_mode):
        path.mkdir(0o700)
        with suppress(PermissionError), present.inner(name) as inner:
            _copy_access(path, inner.descriptor)
        return
    if stat.S_ISLNK(found.st_mode):
        with present.place_of(name) as (folder, last):
            target = Path(os.readlink(last, dir_fd=folder))
        if target.is_relative_to(present.path):  # the check must not see the old file there
            target = copy / target.relative_to(present.path)
        path.symlink_to(target)
        return
    if stat.S_ISREG(found.st_mode) and found.st_size <= COPIED_BYTES_MAX:
        with suppress(PermissionError), present.open_file(name, "rb") as file:
            _copy_file(file, path)
            _copy_access(path, file.fileno())
            return
    path.symlink_to(present.path / name)


def _copy_file(file: IO[bytes], path: Path) -> None:
    with open(path, "xb", opener=partial(os.open, mode=0o600)) as copy:
        shutil.copyfileobj(file, copy)


def _copy_access(path: Path, descriptor: int) -> None:
    original = os.fstat(descriptor)
    needed = 0o700 if stat.S_ISDIR(original.st_mode) else 0
    allowed = 0o705 if acl_of(descriptor) else 0o755
    _set_access(path, original.st_mode & allowed | needed, original.st_gid)


def _set_access(path: Path, mode: int, group: int) -> None:
    try:
        os.chown(path, -1, group)
    except PermissionError:
        mode &= ~stat.S_IRWXG
    path.chmod(mode)
