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
In and out: the methods raise OSError and StateRefused.
Source: the volumes of ConfigMaps in Kubernetes, which have no manifest and no way back.
"""

from __future__ import annotations

import errno
import hashlib
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Final

import msgspec
from msgspec import field
from msgspec.structs import replace

from kvp2p.cli.delivery.followed_keys import CopyValue, StateRefused
from kvp2p.cli.delivery.safe_names import OWN_FOLDER
from kvp2p.cli.output import say
from kvp2p.core.formats import MapStruct
from kvp2p.store.atomic_file import replace_atomically, sync_directory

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
    """What the folder of the current state has now. `intact` are the files that are as made."""

    def __init__(self, folder: Path, manifest: StateManifest | None, mode: int) -> None:
        self.folder = folder
        self.manifest = manifest
        self.intact: dict[str, SyncedFile] = {}
        self.foreign: list[str] = []
        if manifest is None:
            return
        own_folders = set(manifest.folders)
        for name, entry in _entries_below(folder):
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

    def __init__(self, folder: Path, shown: ShownState, mode: int) -> None:
        self.folder = folder
        self.shown = shown
        self.files: dict[str, SyncedFile] = {}
        self.written = 0
        self._mode = mode
        self.folders = {""}
        self._foreign_folders: dict[str, os.stat_result] = {}
        _make_folder(folder, _folder_mode(mode))

    def keep(self, names: Collection[str]) -> None:
        """Add intact files of the current state."""
        self._link(names)
        self.files |= {name: self.shown.intact[name] for name in names}

    def add(self, name: str, source: str, copy: CopyValue) -> None:
        """Add a file. Keep the present one if it has the same bytes."""
        with SpooledTemporaryFile(_COMPARED_IN_MEMORY_BYTES_MAX, dir=str(self.folder)) as content:
            copy(content.write)
            content.seek(0)
            digest = hashlib.file_digest(content, "sha256").hexdigest()
            present = self.shown.intact.get(name)
            if present is not None and present.digest == digest:
                self._link([name])
                self.files[name] = replace(present, source=source)
                return
            content.seek(0)
            self._make_folders_of(name)
            with (self.folder / name).open("xb") as file:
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
            try:
                if stat.S_ISDIR((found := (self.shown.folder / name).lstat()).st_mode):
                    self._copy_folder(name, found)
                else:
                    self._link([name])
            except FileNotFoundError:
                continue  # its program has removed it meanwhile
            except FileExistsError:
                raise _in_the_way(self.shown.folder / name) from None
        for name, original in reversed(self._foreign_folders.items()):
            os.chown(self.folder / name, original.st_uid, original.st_gid)
            (self.folder / name).chmod(stat.S_IMODE(original.st_mode) | 0o700)

    def _copy_folder(self, name: str, original: os.stat_result) -> None:
        """Make an empty folder. Its owner gets it last, and so cannot plant a link on our way."""
        self._make_folders_of(name)
        (self.folder / name).mkdir(0o700)
        self.folders.add(name)
        self._foreign_folders[name] = original

    def sync(self) -> None:
        """Write all names to the disk."""
        for folder in self.folders:
            sync_directory(self.folder / folder)
        sync_directory(self.folder.parent)

    def _link(self, names: Iterable[str]) -> None:
        with _opened(self.shown.folder) as old, _opened(self.folder) as new:
            for name in names:
                self._make_folders_of(name)
                os.link(name, name, src_dir_fd=old, dst_dir_fd=new, follow_symlinks=False)

    def _make_folders_of(self, name: str) -> None:
        if (folder := name.rpartition("/")[0]) not in self.folders:
            self._make_folders_of(folder)
            _make_folder(self.folder / folder, _folder_mode(self._mode))
            self.folders.add(folder)


class SyncedDirectory:
    """A directory whose files have the permissions `mode`. Use it inside `locked`."""

    def __init__(self, path: Path, mode: int) -> None:
        self.path = path.absolute()
        self._mode = mode
        self._own = self.path / OWN_FOLDER
        self._current = self._own / "current"
        self._private = self._own / "private"
        self._good = self._private / "good"
        self._reload_due = self._private / "reload-due"
        self._replaced = ""  # the state before the last switch
        self._warned_of: set[Path] = set()

    @contextmanager
    def locked(self) -> Iterator[Callable[[], bool]]:
        """Make and lock the directory, and tidy up after a crash.

        Yields a function that returns whether the lock still exists.
        """
        import fcntl

        if not self.path.exists():
            self.path.parent.mkdir(parents=True, exist_ok=True)
            _make_folder(self.path, _folder_mode(self._mode))
            sync_directory(self.path.parent)
        self._own.mkdir(0o700, exist_ok=True)
        if self._own.is_symlink() or self._own.stat().st_uid != os.geteuid():
            raise StateRefused(f"{self._own} is a link, or belongs to another user")
        self._private.mkdir(0o700, exist_ok=True)
        with (self._private / "lock").open("a") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise StateRefused("another `kvp2p sync` uses it") from None
            _set_folder_mode(self._own, 0o711)  # others cannot list the old states
            self.remove_old_states()
            path, held = Path(lock.name), os.fstat(lock.fileno())
            yield lambda: path.exists() and os.path.samestat(path.stat(), held)

    @property
    def manifest(self) -> StateManifest | None:
        """The manifest of the current state, or None if it is missing or damaged."""
        return self._manifest_of(_target_of(self._current))

    @property
    def is_reload_due(self) -> bool:
        return self._reload_due.exists() and self._current.exists()

    def inspect(self) -> ShownState:
        """Look at all files of the current state."""
        folder = self._own / _target_of(self._current)
        if not folder.is_dir():  # another program has deleted the current state
            return ShownState(self._own, None, self._mode)
        return ShownState(folder, self.manifest, self._mode)

    @contextmanager
    def building(self, shown: ShownState) -> Iterator[NewState]:
        """Yield an empty state. It is removed unless the block has switched to it."""
        new = NewState(self._own / f"state-{secrets.token_hex(8)}", shown, self._mode)
        try:
            yield new
        finally:
            if _target_of(self._current) != new.folder.name:
                self._manifest_path(new.folder.name).unlink(missing_ok=True)
                shutil.rmtree(new.folder)

    def switch_to(self, new: NewState, versions: dict[str, str]) -> None:
        """Show a new state in one step. A reload is due afterwards."""
        old_links = new.shown.manifest.links if new.shown.manifest else []
        links = _top_names(new.files) | _top_names(new.shown.foreign).intersection(old_links)
        folders = sorted(new.folders.difference(new.shown.foreign))
        manifest = StateManifest(new.files, folders, sorted(links), versions)
        missing = self._missing_links(manifest.links)
        new.sync()
        self._store_manifest(new.folder.name, manifest)
        self._reload_due.touch()
        sync_directory(self._private)
        self._show(new.folder.name, missing)

    def relabel(self, files: dict[str, SyncedFile], versions: dict[str, str]) -> None:
        """Record that the current files are also those of other versions."""
        if (old := self.manifest) and (old.files, old.versions) != (files, versions):
            manifest = replace(old, files=files, versions=versions)
            self._store_manifest(_target_of(self._current), manifest)

    def switch_back(self) -> bool:
        """Switch to the last good state. Return False if it is missing or already current."""
        good = _target_of(self._good)
        manifest = self._manifest_of(good)
        if manifest is None or good == _target_of(self._current):
            return False
        self._show(good, self._missing_links(manifest.links))
        return True

    def confirm(self) -> None:
        """Record that the program has loaded the current state."""
        self._point(self._good, _target_of(self._current))
        self._reload_due.unlink(missing_ok=True)

    def repair_links(self) -> None:
        """Make the links at the top equal to those of the current state."""
        if manifest := self.manifest:
            self._remove_dead_links()
            self._make_links(self._missing_links(manifest.links))

    def _show(self, state: str, missing_links: list[str]) -> None:
        self._replaced = _target_of(self._current)
        try:
            self._make_links(missing_links)  # they lead nowhere until the switch
            if self._replaced:
                # Keep the old link alive: ext4 may give a reader an empty target while it frees it.
                retired = self._private / "retired"
                retired.unlink(missing_ok=True)
                os.link(self._current, retired, follow_symlinks=False)
            self._point(self._current, state)
        finally:
            self._remove_dead_links()

    def _point(self, link: Path, state: str) -> None:
        beside = link.with_suffix(".new")
        beside.unlink(missing_ok=True)
        beside.symlink_to(state)
        beside.replace(link)
        sync_directory(link.parent)

    def _is_own_link(self, name: str) -> bool:
        return _target_of(f"{self.path}/{name}") == f"{OWN_FOLDER}/current/{name}"

    def _missing_links(self, names: list[str]) -> list[str]:
        missing = [name for name in names if not self._is_own_link(name)]
        for name in missing:
            if os.path.lexists(self.path / name):
                raise _in_the_way(self.path / name)
        return missing

    def _make_links(self, names: list[str]) -> None:
        for name in names:
            (self.path / name).symlink_to(f"{OWN_FOLDER}/current/{name}")
        if names:
            sync_directory(self.path)

    def _remove_dead_links(self) -> None:
        for path in self.path.iterdir():
            if self._is_own_link(path.name) and not path.exists():
                path.unlink()

    def remove_old_states(self, *, keeps_replaced: bool = False) -> None:
        """Remove all states but the current and the good one.

        A program may still read the state before the last switch; `keeps_replaced` keeps that too.
        """
        needed = (_target_of(self._current), _target_of(self._good))
        for folder in self._own.glob("state-*"):
            if folder.name in needed:
                continue
            if self._manifest_path(folder.name).exists():
                self._clear(folder, is_kept=keeps_replaced and folder.name == self._replaced)
            else:
                shutil.rmtree(folder)

    def _clear(self, folder: Path, *, is_kept: bool) -> None:
        manifest = self._manifest_of(folder.name)
        for name, entry in _entries_below(folder):
            if entry.is_dir(follow_symlinks=False):
                continue
            if manifest is not None and name in manifest.files:
                is_obsolete = not is_kept
            else:
                is_obsolete = _is_same_file(folder / name, self._current / name)  # it has moved on
            if is_obsolete:
                (folder / name).unlink()
        if is_kept:
            return
        for inner, _, _ in os.walk(folder, topdown=False):
            with suppress(OSError):  # it has a foreign file
                Path(inner).rmdir()
        if not folder.exists():
            self._manifest_path(folder.name).unlink()
        elif folder not in self._warned_of:
            self._warned_of.add(folder)
            say(f"Warning: the old state {folder} stays, because it has files of another program.")

    def _manifest_path(self, state: str) -> Path:
        return self._private / f"{state}.json"

    def _manifest_of(self, state: str) -> StateManifest | None:
        try:
            return msgspec.json.decode(self._manifest_path(state).read_bytes(), type=StateManifest)
        except (FileNotFoundError, ValueError):
            return None

    def _store_manifest(self, state: str, manifest: StateManifest) -> None:
        with replace_atomically(self._manifest_path(state), is_secret=True) as file:
            file.write(msgspec.json.encode(manifest))


def _in_the_way(path: Path) -> StateRefused:
    return StateRefused(f"a key needs the place of {path}, which `sync` did not make; move it away")


@contextmanager
def _opened(folder: Path) -> Iterator[int]:
    """Yield the descriptor of a folder. It saves the kernel a walk of the path for each file."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _entries_below(folder: Path, prefix: str = "") -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield each entry with its relative path, a folder before its content. No link is followed."""
    with _opened(folder) as descriptor:
        for entry in list(os.scandir(descriptor)):
            yield prefix + entry.name, entry
            if entry.is_dir(follow_symlinks=False):
                yield from _entries_below(folder / entry.name, f"{prefix}{entry.name}/")


def _top_names(names: Iterable[str]) -> set[str]:
    return {name.partition("/")[0] for name in names}


def _target_of(link: Path | str) -> str:
    """Return the text of a link, or "" if the path is missing or no link."""
    try:
        return os.readlink(link)  # noqa: PTH115  pathlib takes five times as long
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EINVAL):
            return ""
        raise


def _is_same_file(first: Path, second: Path) -> bool:
    return os.path.lexists(second) and os.path.samestat(first.lstat(), second.lstat())


def _folder_mode(file_mode: int) -> int:
    """Return the permissions with which each reader of the files can enter and list a folder."""
    readers = file_mode & 0o044
    return 0o700 | readers | readers >> 2


def _make_folder(folder: Path, mode: int) -> None:
    folder.mkdir(0o700)
    _set_folder_mode(folder, mode)


def _set_folder_mode(folder: Path, mode: int) -> None:
    # The set-group-id bit passes the group of the directory on to new files.
    folder.chmod(mode | folder.stat().st_mode & stat.S_ISGID)
