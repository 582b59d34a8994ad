"""The directory of `kvp2p sync`: which files are its own, and the steps of a switch.

A switch changes many files, and the machine may crash at any point. So it uses an undo log: before
the first file changes, a record on the disk says how to bring the old files back. That is the *way
back*. The next start reads the record, and takes an unchecked switch back, or repeats its reload.

A layout shows the files. Its *own folder* has the record, and contents under plain numbers:

    lock, record      the record is a `DirectoryRecord`
    new-N             a content of the next state
    old-N             the copy of a file that the last switch has replaced or removed

A switch goes through these records:

    way back is due  -->  files are shown and checked  -->  reload is due  -->  no way back

Keeps true:
* The way back is on the disk before the first file changes. So the old files return after an
  error, a failed check, a kill or a power cut.
* Only a file that has had a key is removed.
* No link below the directory is followed: all work goes through `OpenFolder`.
In and out: the methods raise OSError and StateRefused.
"""

import hashlib
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from io import BufferedIOBase
from itertools import groupby
from pathlib import Path
from typing import IO, Final, cast

import msgspec
from msgspec.structs import replace

from kvp2p.path_checks import exists, is_file
from kvp2p.tools.output import say
from kvp2p.tools.sync.directory.earlier_layout import convert_earlier_layout
from kvp2p.tools.sync.directory.layout import (
    FileChange,
    Layout,
    acl_of,
    folder_of,
    folders_above,
    in_the_way,
    make_folder,
)
from kvp2p.tools.sync.directory.linked_files import LinkedFiles
from kvp2p.tools.sync.directory.open_folder import OpenFolder, unless_replaced
from kvp2p.tools.sync.directory.records import (
    DirectoryRecord,
    SavedFile,
    StateManifest,
    StoredContent,
    SyncedFile,
    WayBack,
)
from kvp2p.tools.sync.directory.trial_copy import trial_copy
from kvp2p.tools.sync.followed_keys import CopyValue, KeyState

_RECORD: Final = "record"
_NO_STATE: Final = StateManifest({}, [], [], {})
_UNKNOWN_FILE: Final = SyncedFile("", "", -1, 0)  # it has had a key, but is not as it was made


@dataclass(frozen=True, slots=True, kw_only=True)
class FileModes:
    """The permissions of files. Names that match a pattern of `executable` get that right too.

    If it `keeps_present`, a file that exists keeps its own permissions instead of `mode`.
    """

    mode: int
    executable: Sequence[str] = ()
    keeps_present: bool = False

    def of_file(self, name: str, present: os.stat_result | None) -> int:
        mode = present.st_mode & 0o777 if present and self.keeps_present else self.mode
        is_executable = any(fnmatchcase(name, pattern) for pattern in self.executable)
        return mode | (mode & 0o444) >> 2 if is_executable else mode

    @property
    def of_folders(self) -> int:
        """Each reader of the files can enter and list a folder."""
        readers = self.mode & 0o044
        return 0o700 | readers | readers >> 2


class NewState:
    """The files of the next state. `written` has the contents of those that differ."""

    def __init__(
        self, layout: Layout, present: OpenFolder, old: StateManifest, modes: FileModes
    ) -> None:
        self.files: dict[str, SyncedFile] = {}
        self.written: dict[str, StoredContent] = {}
        self.present = present
        self.old = old
        self._layout = layout
        self._modes = modes
        self.intact = {
            name: old.files[name]
            for name, found in _regular_files(present, old.files)
            if (found.st_size, found.st_mtime_ns)
            == (old.files[name].size, old.files[name].modified_ns)
            and self._has_right_mode(name, found)
        }

    def _has_right_mode(self, name: str, found: os.stat_result) -> bool:
        return stat.S_IMODE(found.st_mode) == self._modes.of_file(name, found)

    @property
    def removed(self) -> set[str]:
        return self.old.files.keys() - self.files.keys()

    def keep(self, name: str, source: str) -> bool:
        """Add a present file if it is intact, and from this source. Return whether it is."""
        if name in self.intact and self.intact[name].source == source:
            self.files[name] = self.intact[name]
        return name in self.files

    def add(self, name: str, source: str, copy: CopyValue) -> None:
        """Add a file. Keep the present one if it has the same bytes."""
        own, stored = self._layout.own, f"new-{len(self.written)}"
        with own.open_file(stored, "x+b") as file:
            copy(file.write)
            digest = _digest_of(file)
        found = self._regular_file(name)
        if found and self._has_right_mode(name, found) and self._present_digest(name) == digest:
            own.remove(stored)
            self.files[name] = SyncedFile(source, digest, found.st_size, found.st_mtime_ns)
            return
        content = StoredContent(stored, self._modes.of_file(name, found))
        if found and self._layout.adopts:
            content = replace(content, user=found.st_uid, group=found.st_gid)
            if self._modes.keeps_present:
                with self.present.open_file(name, "rb") as file:
                    content = replace(content, acl=acl_of(file.fileno()))
        self.written[name] = content
        self.files[name] = replace(_UNKNOWN_FILE, source=source, digest=digest)

    def _regular_file(self, name: str) -> os.stat_result | None:
        found = self.present.status(name)
        return found if found and stat.S_ISREG(found.st_mode) else None

    def _present_digest(self, name: str) -> str:
        if name in self.intact:
            return self.intact[name].digest
        if not self._layout.adopts:
            return ""
        with self.present.open_file(name, "rb") as file:
            return _digest_of(file)

    def change(self) -> FileChange:
        """Return how the files must change. Refuse that if a foreign file is in the way."""
        removed, folders = self.removed, set(self.old.folders)
        for name in self.written:
            if (found := self.present.status(name)) and not self._can_replace(name, found, removed):
                raise in_the_way(self.present.path / name)
        for folder in {folder for name in self.written for folder in folders_above(name)}:
            found = self.present.status(folder)
            if found is None or (folder in removed and not _is_folder(found)):
                folders.add(folder)
            elif not (_is_folder(found) and (self._layout.adopts or folder in folders)):
                raise in_the_way(self.present.path / folder)
        return FileChange(
            written=self.written,
            removed={name for name in removed if not _is_folder(self.present.status(name))},
            folders=folders,
            folder_mode=self._modes.of_folders,
        )

    def _can_replace(self, name: str, found: os.stat_result, removed: Collection[str]) -> bool:
        if not _is_folder(found):
            return name in self.old.files or (self._layout.adopts and stat.S_ISREG(found.st_mode))
        with self.present.inner(name) as folder:
            return name in self.old.folders and all(
                inner in (self.old.folders if entry.is_dir(follow_symlinks=False) else removed)
                for inner, entry in folder.entries(f"{name}/")
            )


class SyncedDirectory:
    """A directory in a layout, for the keys with a prefix. Use it inside `locked`."""

    def __init__(self, path: Path, layout: Layout, modes: FileModes, prefix: str = "") -> None:
        self._prefix = os.fsencode(prefix)
        self.path = path.absolute()
        self._layout = layout
        self._modes = modes
        self._record = DirectoryRecord()

    @contextmanager
    def locked(self) -> Iterator[Callable[[], bool]]:
        """Make and lock the directory.

        Yields a function that returns whether the paths still lead to it, and to its own folder.
        """
        if not exists(self.path):
            with OpenFolder.at(self.path.parent) as parent:
                make_folder(parent, self.path.name, self._modes.of_folders)
                parent.sync()
        layout = self._layout
        with ExitStack() as stack:
            top = stack.enter_context(OpenFolder.at(self.path))
            layout.open(top, stack)
            with suppress(FileNotFoundError, ValueError):  # then all files count as foreign
                stored = layout.own.read_bytes(_RECORD)
                self._record = msgspec.json.decode(stored, type=DirectoryRecord)
            if isinstance(layout, LinkedFiles):
                convert_earlier_layout(layout, self._modes.of_folders, self._store)
            yield lambda: top.is_at_its_path() and layout.own.is_at_its_path()

    @property
    def manifest(self) -> StateManifest | None:
        """The manifest of the last whole state, or None if there is none."""
        return self._record.manifest

    def has_whole_state_of(self, namespaces: Sequence[str]) -> bool:
        """Return whether all files of the last state exist, and are from the same keys."""
        manifest, way_back = self.manifest, self._record.way_back
        if manifest is None or (way_back is not None and way_back.is_due):
            return False
        has_prefix = manifest.prefix in (None, self._prefix)
        if not has_prefix or list(manifest.versions) != list(dict.fromkeys(namespaces)):
            return False
        return all(is_file(self.path / name) for name in manifest.files)

    @property
    def is_reload_due(self) -> bool:
        return self._record.is_reload_due

    def files_path(self) -> Path:
        """Return the folder that has the shown files themselves."""
        with self._layout.present() as folder:
            return folder.path

    def recover(self) -> bool:
        """Undo a switch that was interrupted. Return whether there was one."""
        way_back = self._record.way_back
        if is_due := way_back is not None and way_back.is_due:
            self._go_back(is_reload_due=True)
        return is_due

    @contextmanager
    def building(self) -> Iterator[NewState]:
        """Yield a state without files."""
        self._remove_contents("new-")
        try:
            with self._layout.present() as present:
                yield NewState(self._layout, present, self.manifest or _NO_STATE, self._modes)
        finally:
            self._remove_contents("new-")

    @contextmanager
    def copy_of(self, new: NewState) -> Iterator[Path]:
        """Yield a temporary folder with the files of a new state, and with the foreign ones."""
        with trial_copy(self.path, new.present, self._layout.own, new.change()) as copy:
            yield copy

    def relabel(self, new: NewState, state: KeyState) -> None:
        """Record that the present files are also those of a state that changes none."""
        manifest = self._labelled(replace(new.old, files=new.files), state)
        if manifest != self.manifest:
            try:
                self._store(replace(self._record, manifest=manifest))
            except OSError:
                # Any write moves the positions. A full disk must not fail files that are current.
                if replace(manifest, positions=new.old.positions) != self.manifest:
                    raise
        self._layout.repair()

    def _labelled(self, manifest: StateManifest, state: KeyState) -> StateManifest:
        return replace(
            manifest, versions=state.versions, positions=state.positions, prefix=self._prefix
        )

    @contextmanager
    def switching(self, new: NewState, state: KeyState) -> Iterator[None]:
        """Show a new state. The old one returns if the block raises; otherwise a reload is due."""
        change = new.change()
        self._drop_way_back()
        way_back = self._save(new, change)
        try:
            self._store(replace(self._record, way_back=way_back))
            self._layout.show(change)
            self._layout.tidy({*change.written, *change.removed})
            manifest = self._labelled(replace(_NO_STATE, files=new.files), state)
            manifest = self._as_shown(manifest, change)
            yield
            self._store(
                replace(
                    self._record,
                    manifest=manifest,
                    way_back=replace(way_back, is_due=False),
                    is_reload_due=True,
                )
            )
        finally:
            if self._record.way_back is way_back:
                self._go_back(is_reload_due=self.is_reload_due)

    def switch_back(self) -> bool:
        """Undo the last switch, unless the program has never run with the files before it."""
        way_back = self._record.way_back
        has_adopted = way_back is not None and way_back.saved and way_back.manifest is None
        if way_back is None or not (self._record.has_loaded or has_adopted):
            return False
        way_back = replace(way_back, is_due=True)
        self._store(replace(self._record, manifest=way_back.manifest, way_back=way_back))
        self._go_back(is_reload_due=True)
        return True

    def confirm(self) -> None:
        """Record that the program has loaded the present state."""
        self._drop_way_back(is_reload_due=False, has_loaded=True)

    def _save(self, new: NewState, change: FileChange) -> WayBack:
        """Copy the files that a change replaces or removes.

        A hard link would not do: a program that watches a file waits for the end of its inode.
        """
        own, names = self._layout.own, [*change.written, *change.removed]
        saved: dict[str, SavedFile] = {}
        for name, _ in _regular_files(new.present, names):
            stored = f"old-{len(saved)}"
            with new.present.open_file(name, "rb") as file, own.open_file(stored, "xb") as copy:
                found, acl = os.fstat(file.fileno()), acl_of(file.fileno())
                shutil.copyfileobj(file, copy)
                _write_to_disk(copy)
            content = StoredContent(stored, found.st_mode & 0o777, found.st_uid, found.st_gid, acl)
            saved[name] = SavedFile(content, _identity_of(found))
        before = self.manifest and replace(
            new.old, files=dict.fromkeys(new.old.files, _UNKNOWN_FILE) | new.intact
        )
        return WayBack(
            manifest=before,
            saved=saved,
            added=[name for name in change.written if name not in saved],
            folders=sorted(change.folders),
            is_due=True,
        )

    def _go_back(self, *, is_reload_due: bool) -> None:
        way_back = self._record.way_back
        assert way_back is not None
        with self._layout.present() as present:
            found = dict(_regular_files(present, [*way_back.saved, *way_back.added]))
        change = FileChange(
            written={
                name: saved.content
                for name, saved in way_back.saved.items()
                if name not in found or _identity_of(found[name]) != saved.identity
            },
            removed=found.keys() & way_back.added,
            folders=set(way_back.folders),
            folder_mode=self._modes.of_folders,
        )
        names = {*way_back.saved, *way_back.added}
        self._layout.tidy(names)  # first, because the disk may be full
        if change.written or change.removed:
            self._layout.show(change)
            self._layout.tidy(names)
        manifest = way_back.manifest and self._as_shown(way_back.manifest, change)
        is_reload_due &= bool(manifest or way_back.saved)
        self._store(
            replace(self._record, manifest=manifest, way_back=None, is_reload_due=is_reload_due)
        )
        self._remove_contents("old-")

    def _as_shown(self, manifest: StateManifest, change: FileChange) -> StateManifest:
        """Add the sizes, times and folders that a change has led to."""
        files = dict(manifest.files)
        with self._layout.present() as present:
            for name, found in _regular_files(present, files.keys() & change.written):
                files[name] = replace(
                    files[name], size=found.st_size, modified_ns=found.st_mtime_ns
                )
            folders = sorted(name for name in change.folders if _is_folder(present.status(name)))
        return replace(manifest, files=files, folders=folders)

    def _drop_way_back(self, **changes: bool) -> None:
        if way_back := self._record.way_back:
            assert not way_back.is_due
            self._keep_adopted(way_back)
        if way_back or changes:
            self._store(replace(self._record, way_back=None, **changes))
        self._remove_contents("old-")

    def _keep_adopted(self, way_back: WayBack) -> None:
        """Keep the contents of the foreign files that keys have replaced. They may be unique."""
        own = self._layout.own
        adopted = way_back.saved.keys() - (way_back.manifest or _NO_STATE).files.keys()
        if adopted:
            kept = own.path / f"adopted-{secrets.token_hex(4)}"
            for name in adopted:
                (kept / name).parent.mkdir(parents=True, exist_ok=True)
                (kept / name).hardlink_to(own.path / way_back.saved[name].content.name)
            say(f"The files that keys have replaced are kept in {kept}.")

    def _remove_contents(self, prefix: str) -> None:
        for name in self._layout.own.names():
            if name.startswith(prefix):
                self._layout.own.remove(name)

    def _store(self, record: DirectoryRecord) -> None:
        own = self._layout.own
        with own.open_file(f"{_RECORD}-new", "wb") as file:
            file.write(msgspec.json.encode(record))
            _write_to_disk(file)
        own.sync()  # the record must not name a copy that a power cut can lose
        own.rename(f"{_RECORD}-new", _RECORD)
        self._record = record
        own.sync()


def _regular_files(top: OpenFolder, names: Iterable[str]) -> Iterator[tuple[str, os.stat_result]]:
    """Yield each name that is a regular file, with its status."""
    for folder, group in groupby(sorted(names, key=folder_of), folder_of):
        found: Mapping[str, os.stat_result | None] = {}
        with unless_replaced(), top.inner(folder) as inner:
            found = {name: inner.status(name.rpartition("/")[2]) for name in group}
        for name, status in found.items():
            if status and stat.S_ISREG(status.st_mode):
                yield name, status


def _is_folder(found: os.stat_result | None) -> bool:
    return found is not None and stat.S_ISDIR(found.st_mode)


def _identity_of(found: os.stat_result) -> str:
    return f"{found.st_ino} {found.st_size} {found.st_mtime_ns}"


def _digest_of(file: IO[bytes]) -> str:
    file.seek(0)
    return hashlib.file_digest(cast("BufferedIOBase", file), "sha256").hexdigest()


def _write_to_disk(file: IO[bytes]) -> None:
    file.flush()
    os.fsync(file.fileno())
