"""The directory of `kvp2p sync`: each state is a folder, and one link says which is shown.

    nginx.conf -> .kvp2p/current/nginx.conf      one link for each name at the top
    .kvp2p/current -> state-ID
    .kvp2p/state-ID/                             the files; unchanged ones are hard links
    .kvp2p/private/state-ID.json                 its manifest: the files that `sync` has made
    .kvp2p/private/good -> state-ID              the last state whose reload has succeeded
    .kvp2p/private/reload-due                    exists from before a switch until that success

Keeps true:
* A state is on the disk, with its manifest, before `current` names it. So each path shows the old
  or the new state, also after a power cut. A folder without a manifest was never shown.
* A *foreign* file, which is in no manifest, is never deleted or replaced. If it is in the folder of
  a state, it moves on to the next state.
* No link below the directory is followed: all work goes through `OpenFolder`.
In and out: the methods raise OSError and StateRefused.
Source: the volumes of ConfigMaps in Kubernetes, which have no manifest and no way back.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Final

import msgspec
from msgspec import field
from msgspec.structs import replace

from kvp2p.cli.delivery.followed_keys import CopyValue, StateRefused
from kvp2p.cli.delivery.open_folder import OpenFolder, unless_replaced
from kvp2p.cli.delivery.safe_names import OWN_FOLDER
from kvp2p.cli.output import say
from kvp2p.core.formats import MapStruct

_CURRENT: Final = "current"
_GOOD: Final = "good"
_RELOAD_DUE: Final = "reload-due"
_COMPARED_IN_MEMORY_BYTES_MAX: Final = 1 << 20  # guess


class SyncedFile(MapStruct, frozen=True):
    """A file that `sync` has made. Equal `source` texts mean equal contents. `digest` is SHA-256.

    The size and the time show whether another program has changed the file.
    """

    source: str = field(name="source")
    digest: str = field(name="digest")
    size: int = field(name="size")
    modified_ns: int = field(name="modified_ns")


class StateManifest(MapStruct, frozen=True):
    """The files, folders and top links that `sync` has made, and `KeyState.versions`."""

    files: dict[str, SyncedFile] = field(name="files")
    folders: list[str] = field(name="folders")
    links: list[str] = field(name="links")
    versions: dict[str, str] = field(name="versions")


class ShownState:
    """What the folder `state` in `own` has now. `intact` are the files that are as made."""

    def __init__(
        self, own: OpenFolder, state: str, manifest: StateManifest | None, mode: int
    ) -> None:
        self.state = state
        self.manifest = manifest
        self.intact: dict[str, SyncedFile] = {}
        self.foreign: list[str] = []
        if manifest is not None:
            with own.inner(state) as folder:
                self._inspect(folder, manifest, mode)

    def _inspect(self, folder: OpenFolder, manifest: StateManifest, mode: int) -> None:
        own_folders = set(manifest.folders)
        for name, entry in folder.entries():
            is_folder = entry.is_dir(follow_symlinks=False)
            if is_folder and name in own_folders:
                continue
            if is_folder or (made := manifest.files.get(name)) is None:
                self.foreign.append(name)
                continue
            found = entry.stat(follow_symlinks=False)
            expected = (stat.S_IFREG | mode, made.size, made.modified_ns)
            if (found.st_mode, found.st_size, found.st_mtime_ns) == expected:
                self.intact[name] = made

    def has(self, name: str, source: str) -> bool:
        """Return whether a file is intact, and from this source."""
        return name in self.intact and self.intact[name].source == source

    def has_names(self, files: Mapping[str, object]) -> bool:
        """Return whether the state was made with exactly these paths."""
        return self.manifest is not None and self.manifest.files.keys() == files.keys()


class NewState:
    """A folder that is filled beside the current state. `written` counts its new files."""

    def __init__(self, own: OpenFolder, folder: OpenFolder, shown: ShownState, mode: int) -> None:
        self.folder = folder
        self.shown = shown
        self.files: dict[str, SyncedFile] = {}
        self.written = 0
        self._own = own
        self._mode = mode
        self.folders = {""}
        self._foreign_folders: dict[str, os.stat_result] = {}

    def keep(self, names: Collection[str]) -> None:
        """Add intact files of the current state."""
        self._link(names)
        self.files |= {name: self.shown.intact[name] for name in names}

    def add(self, name: str, source: str, copy: CopyValue) -> None:
        """Add a file. Keep the present one if it has the same bytes."""
        folder = str(self.folder.path)  # safe although it may be swapped: that file has no name
        with SpooledTemporaryFile(_COMPARED_IN_MEMORY_BYTES_MAX, dir=folder) as content:
            copy(content.write)
            content.seek(0)
            digest = hashlib.file_digest(content, "sha256").hexdigest()
            present = self.shown.intact.get(name)
            if present is not None and present.digest == digest:
                self._link([name])
                self.files[name] = replace(present, source=source)
                return
            content.seek(0)
            self._make_folder(_folder_of(name))
            with self.folder.open_file(name, "xb") as file:
                os.fchmod(file.fileno(), self._mode)
                shutil.copyfileobj(content, file)
                file.flush()
                os.fsync(file.fileno())
                made = os.fstat(file.fileno())
        self.files[name] = SyncedFile(source, digest, made.st_size, made.st_mtime_ns)
        self.written += 1

    def keep_foreign_files(self) -> None:
        """Add the foreign files and folders of the current state. Call this last."""
        for name in self.shown.foreign:
            found = self._own.status(f"{self.shown.state}/{name}")
            try:
                with unless_replaced():  # by its program
                    if found is not None and stat.S_ISDIR(found.st_mode):
                        self._copy_folder(name, found)
                    else:
                        self._link([name])
            except FileExistsError:
                raise _in_the_way(self._own.path / self.shown.state / name) from None
        for name, original in reversed(self._foreign_folders.items()):
            with self.folder.inner(name) as folder:
                os.fchown(folder.descriptor, original.st_uid, original.st_gid)
                os.fchmod(folder.descriptor, stat.S_IMODE(original.st_mode) | 0o700)

    def _copy_folder(self, name: str, original: os.stat_result) -> None:
        """Make an empty folder. It gets its owner when it is filled."""
        self._make_folder(_folder_of(name))
        with self.folder.place_of(name) as (folder, last):
            os.mkdir(last, 0o700, dir_fd=folder)
        self.folders.add(name)
        self._foreign_folders[name] = original

    def sync(self) -> None:
        """Write all names to the disk."""
        for name in self.folders:
            with self.folder.inner(name) as folder:
                folder.sync()
        self._own.sync()

    def _link(self, names: Iterable[str]) -> None:
        for folder, group in groupby(sorted(names, key=_folder_of), _folder_of):
            with self._own.inner(f"{self.shown.state}/{folder}") as old:
                self._make_folder(folder)
                with self.folder.inner(folder) as new:
                    for name in group:
                        self._link_file(old.descriptor, new.descriptor, name)

    def _link_file(self, old: int, new: int, name: str) -> None:
        last = name.rpartition("/")[2]
        os.link(last, last, src_dir_fd=old, dst_dir_fd=new, follow_symlinks=False)
        # The check would follow a link that the owner of the old folder has put there just now.
        if name in self.shown.intact and not stat.S_ISREG(os.lstat(last, dir_fd=new).st_mode):
            raise StateRefused(f"another program has replaced the file {name}")

    def _make_folder(self, name: str) -> None:
        if name not in self.folders:
            self._make_folder(_folder_of(name))
            _make_folder(self.folder, name, _folder_mode(self._mode))
            self.folders.add(name)


class SyncedDirectory:
    """A directory whose files have the permissions `mode`. Use it inside `locked`."""

    _top: OpenFolder
    _own: OpenFolder
    _private: OpenFolder

    def __init__(self, path: Path, mode: int) -> None:
        self.path = path.absolute()
        self._mode = mode
        self._replaced = ""  # the state before the last switch
        self._warned_of: set[str] = set()

    @contextmanager
    def locked(self) -> Iterator[Callable[[], bool]]:
        """Make and lock the directory, and tidy up after a crash.

        Yields a function that returns whether the path still leads to the lock.
        """
        import fcntl

        if not self.path.exists():
            with OpenFolder.at(self.path.parent) as parent:
                _make_folder(parent, self.path.name, _folder_mode(self._mode))
                parent.sync()
        with ExitStack() as stack:
            self._top = stack.enter_context(OpenFolder.at(self.path))
            self._own = stack.enter_context(_own_folder(self._top, OWN_FOLDER))
            self._private = stack.enter_context(_own_folder(self._own, "private"))
            lock = stack.enter_context(self._private.open_file("lock", "ab"))
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise StateRefused("another `kvp2p sync` uses it") from None
            _set_folder_mode(self._own, 0o711)  # others cannot list the old states
            self.remove_old_states()
            path, held = self._private.path / "lock", os.fstat(lock.fileno())
            yield lambda: path.exists() and os.path.samestat(path.stat(), held)

    @property
    def _current(self) -> str:
        return self._own.target(_CURRENT)

    @property
    def manifest(self) -> StateManifest | None:
        """The manifest of the current state, or None if it is missing or damaged."""
        return self._manifest_of(self._current)

    @property
    def is_reload_due(self) -> bool:
        return bool(self._private.status(_RELOAD_DUE) and self._own.status(self._current))

    def inspect(self) -> ShownState:
        """Look at all files of the current state."""
        exists = self._own.status(self._current)  # another program may have deleted it
        return ShownState(self._own, self._current, self.manifest if exists else None, self._mode)

    @contextmanager
    def building(self, shown: ShownState) -> Iterator[NewState]:
        """Yield an empty state. It is removed unless the block has switched to it."""
        state = f"state-{secrets.token_hex(8)}"
        _make_folder(self._own, state, _folder_mode(self._mode))
        try:
            with self._own.inner(state) as folder:
                yield NewState(self._own, folder, shown, self._mode)
        finally:
            if self._current != state:
                self._private.remove(f"{state}.json")
                shutil.rmtree(state, dir_fd=self._own.descriptor)

    def switch_to(self, new: NewState, versions: dict[str, str]) -> None:
        """Show a new state in one step. A reload is due afterwards."""
        old_links = new.shown.manifest.links if new.shown.manifest else []
        links = _top_names(new.files) | _top_names(new.shown.foreign).intersection(old_links)
        folders = sorted(new.folders.difference(new.shown.foreign))
        manifest = StateManifest(new.files, folders, sorted(links), versions)
        missing = self._missing_links(manifest.links)
        new.sync()
        self._store_manifest(new.folder.path.name, manifest)
        self._private.open_file(_RELOAD_DUE, "ab").close()
        self._private.sync()
        self._show(new.folder.path.name, missing)

    def relabel(self, files: dict[str, SyncedFile], versions: dict[str, str]) -> None:
        """Record that the current files are also those of other versions."""
        if (old := self.manifest) and (old.files, old.versions) != (files, versions):
            self._store_manifest(self._current, replace(old, files=files, versions=versions))

    def switch_back(self) -> bool:
        """Switch to the last good state. Return False if it is missing or already current."""
        good = self._private.target(_GOOD)
        manifest = self._manifest_of(good)
        if manifest is None or good == self._current:
            return False
        self._show(good, self._missing_links(manifest.links))
        return True

    def confirm(self) -> None:
        """Record that the program has loaded the current state."""
        _point(self._private, _GOOD, self._current)
        self._private.remove(_RELOAD_DUE)

    def repair_links(self) -> None:
        """Make the links at the top equal to those of the current state."""
        if manifest := self.manifest:
            self._remove_dead_links()
            self._make_links(self._missing_links(manifest.links))

    def _show(self, state: str, missing_links: list[str]) -> None:
        self._replaced = self._current
        try:
            self._make_links(missing_links)  # they lead nowhere until the switch
            if self._replaced:
                # Keep the old link alive: ext4 may give a reader an empty target while it frees it.
                self._private.remove("retired")
                os.link(
                    _CURRENT,
                    "retired",
                    src_dir_fd=self._own.descriptor,
                    dst_dir_fd=self._private.descriptor,
                    follow_symlinks=False,
                )
            _point(self._own, _CURRENT, state)
        finally:
            self._remove_dead_links()

    def _is_own_link(self, name: str) -> bool:
        return self._top.target(name) == f"{OWN_FOLDER}/{_CURRENT}/{name}"

    def _missing_links(self, names: list[str]) -> list[str]:
        missing = [name for name in names if not self._is_own_link(name)]
        for name in missing:
            if self._top.status(name):
                raise _in_the_way(self.path / name)
        return missing

    def _make_links(self, names: list[str]) -> None:
        for name in names:
            os.symlink(f"{OWN_FOLDER}/{_CURRENT}/{name}", name, dir_fd=self._top.descriptor)
        if names:
            self._top.sync()

    def _remove_dead_links(self) -> None:
        shown: set[str] = set()
        if current := self._current:
            with unless_replaced(), self._own.inner(current) as folder:
                shown = set(folder.names())
        for name in self._top.names():
            if name not in shown and self._is_own_link(name):
                self._top.remove(name)

    def remove_old_states(self, *, keeps_replaced: bool = False) -> None:
        """Remove all states but the current and the good one.

        A program may still read the state before the last switch; `keeps_replaced` keeps that too.
        """
        needed = (self._current, self._private.target(_GOOD))
        for state in self._own.names():
            if state in needed or not state.startswith("state-"):
                continue
            if self._private.status(f"{state}.json"):
                self._clear(state, is_kept=keeps_replaced and state == self._replaced)
            else:
                shutil.rmtree(state, dir_fd=self._own.descriptor)  # this follows no link either

    def _clear(self, state: str, *, is_kept: bool) -> None:
        manifest = self._manifest_of(state)
        folders = [state]
        with self._own.inner(state) as folder:
            for name, entry in folder.entries():
                if entry.is_dir(follow_symlinks=False):
                    folders.append(f"{state}/{name}")
                elif manifest is not None and name in manifest.files:
                    if not is_kept:
                        folder.remove(name)
                elif self._has_moved_on(state, name):
                    folder.remove(name)
        if is_kept:
            return
        for name in reversed(folders):
            with suppress(OSError), self._own.place_of(name) as (outer, last):
                os.rmdir(last, dir_fd=outer)  # this fails if it has a foreign file
        if not self._own.status(state):
            self._private.remove(f"{state}.json")
        elif state not in self._warned_of:
            self._warned_of.add(state)
            path = self._own.path / state
            say(f"Warning: the old state {path} stays, because it has files of another program.")

    def _has_moved_on(self, state: str, name: str) -> bool:
        """Return whether the current state has the same foreign file as an old one."""
        old, new = (self._own.status(f"{folder}/{name}") for folder in (state, self._current))
        return old is not None and new is not None and os.path.samestat(old, new)

    def _manifest_of(self, state: str) -> StateManifest | None:
        try:
            stored = self._private.read_bytes(f"{state}.json")
            return msgspec.json.decode(stored, type=StateManifest)
        except (FileNotFoundError, ValueError):
            return None

    def _store_manifest(self, state: str, manifest: StateManifest) -> None:
        with self._private.open_file("manifest.new", "wb") as file:
            file.write(msgspec.json.encode(manifest))
            file.flush()
            os.fsync(file.fileno())
        self._private.rename("manifest.new", f"{state}.json")


def _in_the_way(path: Path) -> StateRefused:
    return StateRefused(f"a key needs the place of {path}, which `sync` did not make; move it away")


def _own_folder(outer: OpenFolder, name: str) -> OpenFolder:
    """Open a folder in which only this user can change names. Make it if it is missing."""
    with suppress(FileExistsError):
        os.mkdir(name, 0o700, dir_fd=outer.descriptor)
    with unless_replaced():
        folder = outer.inner(name)
        if os.fstat(folder.descriptor).st_uid == os.geteuid():
            return folder
        os.close(folder.descriptor)
    raise StateRefused(
        f"{outer.path / name} is a link, or belongs to another user. If `sync` has run as that "
        "user before, give the directory to this one with `chown -R`"
    )


def _point(folder: OpenFolder, link: str, state: str) -> None:
    folder.remove(f"{link}.new")
    os.symlink(state, f"{link}.new", dir_fd=folder.descriptor)
    folder.rename(f"{link}.new", link)
    folder.sync()


def _folder_of(name: str) -> str:
    return name.rpartition("/")[0]


def _top_names(names: Iterable[str]) -> set[str]:
    return {name.partition("/")[0] for name in names}


def _folder_mode(file_mode: int) -> int:
    """Return the permissions with which each reader of the files can enter and list a folder."""
    readers = file_mode & 0o044
    return 0o700 | readers | readers >> 2


def _make_folder(outer: OpenFolder, name: str, mode: int) -> None:
    with outer.place_of(name) as (descriptor, last):
        os.mkdir(last, 0o700, dir_fd=descriptor)
    with outer.inner(name) as folder:
        _set_folder_mode(folder, mode)


def _set_folder_mode(folder: OpenFolder, mode: int) -> None:
    # The set-group-id bit passes the group of the directory on to new files.
    os.fchmod(folder.descriptor, mode | os.fstat(folder.descriptor).st_mode & stat.S_ISGID)
