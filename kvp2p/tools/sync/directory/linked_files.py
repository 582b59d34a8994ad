"""The default layout: each state is a folder, and one link says which is shown.

    nginx.conf -> ..data/nginx.conf      one link for each name at the top
    ..data -> ..kvp2p-ID
    ..kvp2p-ID/                          the files; unchanged ones are hard links
    ..kvp2p/                             the own folder
    .kvp2p/current -> ../..data

Keeps true:
* A state is on the disk before `..data` names it. So each path shows the old or the new state, also
  after a power cut.
* A program sees what it sees in the volume of a ConfigMap. The switch is a rename to `..data`, and
  the old folder then goes. Each reader of the files can list each folder.
* A *foreign* file, which `sync` has not made, is never deleted or replaced. If it is in the folder
  of a state, it moves on to the next state.
Source: the atomic writer of Kubernetes' kubelet.
"""

import os
import re
import secrets
import shutil
import stat
import time
from collections.abc import Collection, Iterable
from contextlib import ExitStack, suppress
from itertools import groupby
from typing import Final

from kvp2p.tools.output import say
from kvp2p.tools.sync.directory.layout import (
    FileChange,
    folder_of,
    in_the_way,
    lock,
    make_folder,
    own_folder,
    set_access,
)
from kvp2p.tools.sync.directory.open_folder import OpenFolder, unless_replaced
from kvp2p.tools.sync.safe_names import CURRENT_FOLDER, DATA_LINK, OWN_PREFIX

_STATE: Final = re.compile(rf"{re.escape(OWN_PREFIX)}-[0-9a-f]+")
_UNFINISHED: Final = f"{OWN_PREFIX}-new"
_LISTABLE: Final = 0o755  # the directory above decides who can enter
# An `open` may have passed `..data` just before the switch. It must still find its file. Guess.
_OLD_STATE_S: Final = 0.1


class LinkedFiles:
    """A `Layout` that switches all files in one step."""

    adopts = False
    own: OpenFolder
    top: OpenFolder
    _nothing: OpenFolder

    def open(self, top: OpenFolder, stack: ExitStack) -> None:
        self.top = top
        self.own = stack.enter_context(own_folder(top, OWN_PREFIX, _LISTABLE))
        lock(stack.enter_context(self.own.open_file("lock", "ab")).fileno())
        self._nothing = stack.enter_context(own_folder(self.own, "empty", _LISTABLE))

    @property
    def _current(self) -> str:
        state = self.top.target(DATA_LINK)
        return state if _STATE.fullmatch(state) else ""

    def present(self) -> OpenFolder:
        if state := self._current:
            with unless_replaced():  # another program may have deleted it
                return self.top.inner(state)
        return self._nothing.inner("")

    def show(self, change: FileChange) -> None:
        with self.present() as old:
            self.show_from(old, change)

    def show_from(self, old: OpenFolder, change: FileChange) -> None:
        """Switch to a new state: the files of the folder `old`, with a change."""
        self._remove_unfinished()
        make_folder(self.top, _UNFINISHED, change.folder_mode)
        with self.top.inner(_UNFINISHED) as new:
            _StateBuilder(self.own, old, new, change).build()
            missing = self._missing_links(new.names())
        replaced, state = self._current, f"{OWN_PREFIX}-{secrets.token_hex(8)}"
        self.top.rename(_UNFINISHED, state)
        self._make_links(missing)  # they lead nowhere until the switch
        self.top.sync()
        if replaced:
            # Keep the old link alive: ext4 may give a reader an empty target while it frees it.
            self.own.remove("retired")
            _link(self.top, DATA_LINK, self.own, "retired")
        point(self.top, DATA_LINK, state)
        self.top.sync()
        self.repair()
        if replaced:
            time.sleep(_OLD_STATE_S)

    def repair(self) -> None:
        with self.present() as folder:
            shown = set(folder.names())
        for name in self.top.names():
            if name not in shown and self._is_own_link(name):
                self.top.remove(name)
        self._make_links(self._missing_links(shown))
        if self._current:
            with own_folder(self.top, CURRENT_FOLDER, _LISTABLE) as folder:
                if folder.target("current") != f"../{DATA_LINK}":
                    point(folder, "current", f"../{DATA_LINK}")
                    folder.sync()

    def _is_own_link(self, name: str) -> bool:
        # Releases before 0.3.0 have made the second kind.
        return self.top.target(name) in (f"{DATA_LINK}/{name}", f"{CURRENT_FOLDER}/current/{name}")

    def _missing_links(self, names: Iterable[str]) -> list[str]:
        missing = [name for name in names if self.top.target(name) != f"{DATA_LINK}/{name}"]
        for name in missing:
            if self.top.status(name) and not self._is_own_link(name):
                raise in_the_way(self.top.path / name)
        return missing

    def _make_links(self, names: Iterable[str]) -> None:
        for name in names:
            if not self._is_own_link(name):
                os.symlink(f"{DATA_LINK}/{name}", name, dir_fd=self.top.descriptor)
            elif self._current:
                point(self.top, name, f"{DATA_LINK}/{name}")

    def tidy(self, names: Collection[str]) -> None:
        self._remove_unfinished()
        self.repair()
        for state in self.top.names():
            if _STATE.fullmatch(state) and state != self._current:
                self.remove_state(self.top, state, names)

    def _remove_unfinished(self) -> None:
        if self.top.status(_UNFINISHED):
            shutil.rmtree(_UNFINISHED, dir_fd=self.top.descriptor)  # this follows no link either

    def remove_state(self, outer: OpenFolder, state: str, own_names: Collection[str]) -> None:
        """Remove an old state. Set it aside if it has a foreign file that the current one lacks."""
        folders = [state]
        with suppress(OSError), outer.inner(state) as old, self.present() as current:
            for name, entry in old.entries():
                if entry.is_dir(follow_symlinks=False):
                    folders.append(f"{state}/{name}")
                elif name in own_names or _is_same(entry, current.status(name)):
                    old.remove(name)
        for name in reversed(folders):
            with suppress(OSError), outer.place_of(name) as (folder, last):
                os.rmdir(last, dir_fd=folder)
        if outer.status(state):
            left = f"left-{secrets.token_hex(8)}"
            os.rename(state, left, src_dir_fd=outer.descriptor, dst_dir_fd=self.own.descriptor)
            say(
                "Warning: another program has written to the old state during the switch. Its "
                f"files are in {self.own.path / left}."
            )


class _StateBuilder:
    """Fills the empty folder `new` with hard links: to the files of `old`, and to contents."""

    def __init__(
        self, own: OpenFolder, old: OpenFolder, new: OpenFolder, change: FileChange
    ) -> None:
        self._own = own
        self._old = old
        self._new = new
        self._change = change
        self._made = {""}

    def build(self) -> None:
        change = self._change
        kept: list[str] = []
        foreign_folders: dict[str, os.stat_result] = {}
        for name, entry in self._old.entries():
            if not entry.is_dir(follow_symlinks=False):
                if name not in change.written and name not in change.removed:
                    kept.append(name)
            elif name not in change.folders:
                with unless_replaced():
                    foreign_folders[name] = entry.stat(follow_symlinks=False)
                    self._make_folder(name)
        self._keep(kept)
        self._write()
        for name in sorted(self._made, reverse=True):
            with self._new.inner(name) as folder:
                if original := foreign_folders.get(name):  # its owner gets it when it is filled
                    os.fchown(folder.descriptor, original.st_uid, original.st_gid)
                    os.fchmod(folder.descriptor, stat.S_IMODE(original.st_mode) | 0o700)
                folder.sync()

    def _keep(self, names: list[str]) -> None:
        for folder, group in groupby(sorted(names, key=folder_of), folder_of):
            self._make_folder(folder)
            with self._old.inner(folder) as old, self._new.inner(folder) as new:
                for name in group:
                    last = name.rpartition("/")[2]
                    with suppress(FileNotFoundError):  # its program has removed it
                        _link(old, last, new, last)

    def _write(self) -> None:
        for name, content in self._change.written.items():
            folder, _, last = name.rpartition("/")
            self._make_folder(folder)
            with self._own.open_file(content.name, "rb") as file:
                set_access(file, content)
            with self._new.inner(folder) as new:
                _link(self._own, content.name, new, last)

    def _make_folder(self, name: str) -> None:
        if name not in self._made:
            self._make_folder(folder_of(name))
            is_own = name in self._change.folders
            make_folder(self._new, name, self._change.folder_mode if is_own else 0o700)
            self._made.add(name)


def point(folder: OpenFolder, link: str, target: str) -> None:
    """Make or replace a link in one step."""
    temporary = f"{DATA_LINK}_tmp"
    folder.remove(temporary)
    os.symlink(target, temporary, dir_fd=folder.descriptor)
    folder.rename(temporary, link)


def _link(old: OpenFolder, old_name: str, new: OpenFolder, new_name: str) -> None:
    folders = {"src_dir_fd": old.descriptor, "dst_dir_fd": new.descriptor}
    os.link(old_name, new_name, **folders, follow_symlinks=False)


def _is_same(entry: os.DirEntry[str], other: os.stat_result | None) -> bool:
    return other is not None and os.path.samestat(entry.stat(follow_symlinks=False), other)
