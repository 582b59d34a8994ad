"""A switch survives a power cut, a failing disk, and a user who plants links.

tests/system/delivery has the real command.
"""

import errno
import fcntl
import itertools
import os
import shutil
import struct
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest

from kvp2p.tools.sync.directory.files_in_place import FilesInPlace
from kvp2p.tools.sync.directory.linked_files import LinkedFiles
from kvp2p.tools.sync.directory.open_folder import OpenFolder
from kvp2p.tools.sync.directory.synced_directory import FileModes, NewState, SyncedDirectory
from kvp2p.tools.sync.followed_keys import KeyState, StateRefused
from tests.system.delivery.rig import Files, files_in, write_files

OLD = {"a": b"old", "d/same": b"1", "gone": b"1", "file": b"1", "folder/x/y": b"1"}
NEW = {"a": b"new", "d/same": b"1", "e/f/added": b"1", "file/x": b"1", "folder": b"1"}
both_layouts = pytest.mark.parametrize("is_in_place", [False, True], ids=["links", "in-place"])


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.tools.sync.directory.linked_files._OLD_STATE_S", 0)


def directory_at(path: Path, *, is_in_place: bool) -> SyncedDirectory:
    layout = FilesInPlace(path.with_name("state")) if is_in_place else LinkedFiles()
    return SyncedDirectory(path, layout, FileModes(mode=0o600, keeps_present=is_in_place))


def fill(new: NewState, files: Files) -> None:
    for name, value in files.items():
        new.add(name, "", lambda write, value=value: write(value))


def switch(
    path: Path, files: Files, *, is_in_place: bool = False, check: Callable[[], object] = list
) -> None:
    directory = directory_at(path, is_in_place=is_in_place)
    with directory.locked():
        directory.recover()
        with directory.building() as new:
            fill(new, files)
            with directory.switching(new, KeyState({}, {}, {}, {})):
                check()
        directory.confirm()


def refuse() -> None:
    raise StateRefused("bad")


def content_of(path: Path) -> object:
    return sorted(entry.name for entry in path.iterdir()) if path.is_dir() else path.read_bytes()


@both_layouts
def test_new_files_and_the_way_back_are_on_the_disk_before_a_file_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_in_place: bool
) -> None:
    """After a power cut, a file or folder is only sure to have its content of the last fsync."""
    top, durable, switches = tmp_path / "top", dict[int, object](), []
    real_replace = os.replace

    def record(descriptor: int) -> None:
        durable[os.fstat(descriptor).st_ino] = content_of(Path(f"/proc/self/fd/{descriptor}"))

    def check_and_replace(old: str, new: str, **folders: int) -> None:
        if new == ("a" if is_in_place else "..data"):
            shown = (top / old).resolve()
            (own,) = tmp_path.glob("state/*" if is_in_place else "top/..kvp2p")
            for path in (shown, *shown.rglob("*"), own / "record", *own.glob("old-*")):
                assert durable.get(path.stat().st_ino) == content_of(path), path
            for path in (own / "record", *own.glob("old-*"), *([] if is_in_place else [shown])):
                assert repr(path.name) in repr(durable[path.parent.stat().st_ino]), path
            assert b'"is_due":true' in (own / "record").read_bytes()
            switches.append(shown)
        real_replace(old, new, **folders)

    monkeypatch.setattr(os, "fsync", record)
    monkeypatch.setattr(os, "replace", check_and_replace)
    switch(top, OLD, is_in_place=is_in_place)
    switch(top, NEW, is_in_place=is_in_place)
    assert len(switches) == 2


@pytest.mark.long
@both_layouts
@pytest.mark.parametrize("failures", [1, 1_000])
def test_error_of_the_disk_at_any_step_leaves_a_whole_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failures: int, *, is_in_place: bool
) -> None:
    def fail(_descriptor: int) -> None:
        if step <= next(calls) < step + failures:
            raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(os, "fsync", lambda _: None)
    for step in itertools.count():
        top, calls = tmp_path / f"top-{step}", itertools.count()
        switch(top, OLD, is_in_place=is_in_place)
        with monkeypatch.context() as patched, suppress(OSError):
            patched.setattr(os, "fsync", fail)
            switch(top, NEW, is_in_place=is_in_place)
            break
        with (directory := directory_at(top, is_in_place=is_in_place)).locked():
            assert failures > 1 or not directory.recover()
            directory.recover()
            assert directory.manifest is not None
            assert files_in(top) == (NEW if "folder" in directory.manifest.files else OLD), step
        switch(top, NEW, is_in_place=is_in_place)
        assert files_in(top) == NEW
        assert len(list(top.rglob("..kvp2p-*"))) == (0 if is_in_place else 1)
    assert step > 15


def test_full_disk_does_not_fail_a_state_that_only_has_a_later_position(tmp_path: Path) -> None:
    def relabel_on_a_full_disk(state: KeyState) -> None:
        with (directory := directory_at(top, is_in_place=False)).locked():
            directory.recover()
            with directory.building() as new:
                fill(new, OLD)
                with patch("os.fsync", side_effect=OSError(errno.ENOSPC, "full")):
                    directory.relabel(new, state)

    switch(top := tmp_path / "top", OLD)
    relabel_on_a_full_disk(KeyState({}, {}, {}, {"settings": "later"}))
    with pytest.raises(OSError, match="full"):
        relabel_on_a_full_disk(KeyState({}, {"settings": "newer"}, {}, {"settings": "later"}))
    assert files_in(top) == OLD


@both_layouts
def test_copy_for_the_check_has_the_new_and_the_foreign_files(
    tmp_path: Path, *, is_in_place: bool
) -> None:
    switch(top := tmp_path / "top", OLD, is_in_place=is_in_place)
    foreign = {"d/mine": b"1", "d/large": bytes(2 << 20)}
    write_files(top, foreign)
    directory = directory_at(top, is_in_place=is_in_place)
    with directory.locked(), directory.building() as new:
        fill(new, NEW)
        with directory.copy_of(new) as copy:
            assert files_in(copy) == NEW | foreign
            assert (copy / "d/large").is_symlink()
            write_files(copy, {"d/same": b"changed by the check"})
    assert not copy.parent.exists()
    assert files_in(top) == OLD | foreign


def test_adopted_files_keep_their_permissions_and_return_after_a_refusal(tmp_path: Path) -> None:
    before = {"a": b"by hand", "d/same": b"1", "d/mine": b"1"}
    write_files(top := tmp_path / "top", before)
    (top / "a").chmod(0o4754)
    (top / "link").symlink_to("d")
    before |= {"link/same": b"1", "link/mine": b"1"}
    with pytest.raises(StateRefused, match="bad"):
        switch(top, OLD, is_in_place=True, check=refuse)
    assert files_in(top) == before
    for name in ("link", "link/x", "d", "d/mine/x"):
        with pytest.raises(StateRefused, match="did not make"):
            switch(top, {name: b"1"}, is_in_place=True)
    folder = (top / "d").stat().st_ino
    switch(top, OLD, is_in_place=True)
    assert [(top / name).stat().st_mode & 0o7777 for name in ("a", "gone")] == [0o754, 0o600]
    assert [path.read_bytes() for path in tmp_path.glob("state/*/adopted-*/*")] == [b"by hand"]
    switch(top, {}, is_in_place=True)
    assert files_in(top) == {"d/mine": b"1", "link/mine": b"1"}
    assert (top / "d").stat().st_ino == folder


def test_foreign_file_that_appears_during_the_switch_is_set_aside(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    switch(tmp_path, OLD)
    old = (tmp_path / "..data").resolve()
    monkeypatch.setattr("time.sleep", lambda _: write_files(old, {"d/late": b"1"}))
    switch(tmp_path, NEW)
    assert [path.name for path in tmp_path.glob("..kvp2p/left-*/d/*")] == ["late"]
    assert not old.exists()


@pytest.mark.long
@pytest.mark.parametrize(
    ("swapped", "is_in_place"),
    [
        *((name, False) for name in ("..data/d/uploads/inner", "..data/d", "..data", "..kvp2p")),
        ("folder/x", True),
    ],
)
def test_folder_that_becomes_a_link_at_any_step_leads_to_no_other_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, swapped: str, *, is_in_place: bool
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    for step in itertools.count():
        top, elsewhere = tmp_path / f"top-{step}", tmp_path / f"elsewhere-{step}"
        switch(top, OLD, is_in_place=is_in_place)
        write_files(top, {"d/uploads/inner/one": b"foreign", "d/uploads/inner/two": b"foreign"})
        folder = (top / swapped).resolve()
        shutil.copytree(folder, elsewhere, symlinks=True)  # the same names, as an attacker's choice
        before = facts_below(elsewhere)
        with monkeypatch.context() as patched, suppress(OSError, StateRefused):
            swap_at_call(patched, step, folder, elsewhere)
            switch(top, NEW, is_in_place=is_in_place)
        assert facts_below(elsewhere) == before, step
        if not (top / "moved").exists():
            break
    assert step > 20


def facts_below(folder: Path) -> dict[Path, tuple[int, int, int]]:
    found = {path: path.lstat() for path in folder.rglob("*")}
    return {path: (facts.st_ino, facts.st_nlink, facts.st_mode) for path, facts in found.items()}


def swap_at_call(patched: pytest.MonkeyPatch, step: int, folder: Path, target: Path) -> None:
    """Replace a folder with a link before one of the next calls that take a name."""
    calls = itertools.count()
    moved = target.with_name(f"top-{step}") / "moved"

    def swapping(real: Callable[..., object]) -> Callable[..., object]:
        def call(*arguments: object, **options: object) -> object:
            if next(calls) == step and folder.is_dir():
                folder.rename(moved)
                folder.symlink_to(target)
            return real(*arguments, **options)

        return call

    for name in ("open", "link", "unlink", "rmdir", "mkdir"):
        patched.setattr(os, name, swapping(getattr(os, name)))


@pytest.mark.long
@pytest.mark.parametrize("named", ["app/conf", "app/conf/new/inner", "outer"])
@pytest.mark.parametrize("foreign", ["app", "app/conf"])
def test_link_of_another_user_in_the_named_path_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named: str, foreign: str
) -> None:
    elsewhere = tmp_path / "elsewhere"
    switch(elsewhere, OLD)
    (tmp_path / "app").mkdir()
    (tmp_path / "app/conf").symlink_to("../elsewhere")
    (tmp_path / "outer").symlink_to(tmp_path / "app/conf")
    before = facts_below(elsewhere)
    user = os.geteuid()
    with monkeypatch.context() as patched:
        os.lchown(tmp_path / foreign, user or 65534, -1)
        if user:  # only root can give a file away, so act as another user
            patched.setattr(os, "geteuid", lambda: user + 1)
        with pytest.raises(PermissionError, match="another user can change the link"):
            switch(tmp_path / named, NEW)
    assert facts_below(elsewhere) == before
    os.lchown(tmp_path / foreign, user, -1)
    switch(tmp_path / named, NEW)
    assert files_in(tmp_path / named) == NEW


def test_absolute_link_in_the_copy_leads_to_the_new_file(tmp_path: Path) -> None:
    write_files(top := tmp_path / "top", {"available/site": b"broken"})
    (top / "enabled").symlink_to(top / "available/site")
    directory = directory_at(top, is_in_place=True)
    with directory.locked(), directory.building() as new:
        fill(new, {"available/site": b"repaired"})
        with directory.copy_of(new) as copy:
            assert (copy / "enabled").read_bytes() == b"repaired"


def test_adopted_file_keeps_its_access_control_list(tmp_path: Path) -> None:
    # Version 2; then the owner, user 4242, the group, the mask and the others, with their rights.
    entries = ((1, 6, -1), (2, 6, 4242), (4, 0, -1), (16, 6, -1), (32, 0, -1))
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    write_files(top := tmp_path / "top", {"a": b"by hand"})
    os.setxattr(top / "a", "system.posix_acl_access", acl)
    with pytest.raises(StateRefused, match="bad"):
        switch(top, {"a": b"refused"}, is_in_place=True, check=refuse)
    switch(top, {"a": b"new"}, is_in_place=True)
    assert os.getxattr(top / "a", "system.posix_acl_access") == acl
    directory = directory_at(top, is_in_place=True)
    for value in (b"new", b"newer"):
        with directory.locked(), directory.building() as new:
            fill(new, {"a": value})
            with directory.copy_of(new) as copy:
                assert (copy / "a").stat().st_mode & 0o777 == 0o600


def test_reader_that_locks_the_directory_stops_nothing(tmp_path: Path) -> None:
    with OpenFolder.at(top := tmp_path / "top") as folder:
        fcntl.flock(folder.descriptor, fcntl.LOCK_EX)
        switch(top, OLD, is_in_place=True)
    assert files_in(top) == OLD
