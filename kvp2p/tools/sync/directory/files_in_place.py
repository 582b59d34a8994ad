"""The layout of `--in-place`: ordinary files in lasting folders. The own folder is elsewhere.

Keeps true:
* Each file is whole, because a rename replaces it. All new files are on the disk before the first
  rename, so a full disk changes nothing, and the renames follow each other closely.
* A folder stays, also when it is empty, unless a file needs its place.
"""

import hashlib
import os
import shutil
from collections.abc import Collection, Iterable
from contextlib import ExitStack
from pathlib import Path

from kvp2p.tools.output import say
from kvp2p.tools.sync.directory.layout import (
    FileChange,
    folder_of,
    folders_above,
    lock,
    make_folder,
    own_folder,
    set_access,
)
from kvp2p.tools.sync.directory.open_folder import OpenFolder, unless_replaced
from kvp2p.tools.sync.followed_keys import StateRefused
from kvp2p.tools.sync.safe_names import CURRENT_FOLDER, DATA_LINK, OWN_PREFIX


def default_state_folder(command: str) -> Path:
    """Return the folder that systemd gives to the service, or else that of the XDG standard."""
    if of_service := os.environ.get("STATE_DIRECTORY"):
        return Path(of_service.partition(":")[0], "state")
    return Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state", "kvp2p", command).expanduser()


class FilesInPlace:
    """A `Layout` that replaces one file after the other. Its own folder is below `state_folder`."""

    adopts = True
    own: OpenFolder
    _top: OpenFolder

    def __init__(self, state_folder: Path) -> None:
        self._state_folder = state_folder.absolute()

    def open(self, top: OpenFolder, stack: ExitStack) -> None:
        self._top = top
        path = top.path.resolve()
        if self._state_folder.resolve().is_relative_to(path):
            raise StateRefused(f"it contains {self._state_folder}; name another with --state-dir")
        if top.status(DATA_LINK) or top.status(f"{CURRENT_FOLDER}/current"):
            raise StateRefused(
                "its files are links into a hidden folder. For --in-place, replace it with a "
                f"plain copy, which `cp -a {top.path}/{CURRENT_FOLDER}/current/. COPY` makes"
            )
        try:
            with OpenFolder.at(self._state_folder) as outer:
                name = f"{path.name[:50]}-{_short_hash(str(path))}"
                self.own = stack.enter_context(own_folder(outer, name, 0o700))
        except OSError as error:
            raise StateRefused(
                f"its state cannot be kept in {self._state_folder} ({error.strerror}); name a "
                "lasting folder with --state-dir"
            ) from error
        lock(stack.enter_context(self.own.open_file("lock", "ab")).fileno())
        try:
            lock(top.descriptor)
        except StateRefused:  # each reader can take this lock, so it must not stop the command
            say(
                f"Warning: {top.path} is locked. If a `sync` with another --state-dir uses it, "
                "end one."
            )

    def present(self) -> OpenFolder:
        return self._top.inner("")

    def show(self, change: FileChange) -> None:
        top = self._top
        above = {folder for name in change.written for folder in folders_above(name)}
        for name in above.intersection(change.removed):
            top.remove(name)
        for folder in sorted(above):
            if not top.status(folder):
                make_folder(top, folder, change.folder_mode)
        for name, content in change.written.items():
            top.remove(_temporary(name))
            with (
                self.own.open_file(content.name, "rb") as stored,
                top.open_file(_temporary(name), "xb") as file,
            ):
                shutil.copyfileobj(stored, file)
                set_access(file, content)
        for name in set(change.removed) - above:
            top.remove(name)
        for name in change.written:
            self._remove_empty_folder(name)
            with top.place_of(name) as (descriptor, last):
                temporary = _temporary(name).rpartition("/")[2]
                os.replace(temporary, last, src_dir_fd=descriptor, dst_dir_fd=descriptor)
        self._sync({"", *above, *map(folder_of, change.removed)})

    def _remove_empty_folder(self, name: str) -> None:
        """Remove a folder that has only folders. Do nothing if the name is no folder."""
        with unless_replaced(), self._top.inner(name) as folder:
            inner = [f"{name}/{below}" for below, _ in folder.entries()]
            for empty in (*reversed(inner), name):
                with self._top.place_of(empty) as (descriptor, last):
                    os.rmdir(last, dir_fd=descriptor)

    def _sync(self, folders: Iterable[str]) -> None:
        for name in folders:
            with unless_replaced(), self._top.inner(name) as folder:
                folder.sync()

    def tidy(self, names: Collection[str]) -> None:
        for name in names:
            self._top.remove(_temporary(name))

    def repair(self) -> None:
        """This layout has only the files."""


def _temporary(name: str) -> str:
    """Return a name beside a file. Patterns such as `*` and `*.conf` do not match it."""
    return f"{folder_of(name)}/{OWN_PREFIX}-{_short_hash(name)}".lstrip("/")


def _short_hash(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:16]
