"""A switch survives a power cut, a failing disk, and a user who plants links.

tests/system/delivery has the real command.
"""

import errno
import itertools
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from kvp2p.cli.delivery.followed_keys import StateRefused
from kvp2p.cli.delivery.synced_directory import SyncedDirectory
from tests.system.delivery.rig import Files, files_in, write_files

OLD = {"a": b"old", "d/same": b"1", "gone": b"1"}
NEW = {"a": b"new", "d/same": b"1", "e/f/added": b"1"}


def switch(path: Path, files: Files) -> None:
    directory = SyncedDirectory(path, 0o600)
    with directory.locked(), directory.building(directory.inspect()) as new:
        for name, value in files.items():
            new.add(name, "", lambda write, value=value: write(value))  # type: ignore[misc]
        new.keep_foreign_files()
        directory.switch_to(new, {})
        directory.confirm()
        directory.remove_old_states()


def content_of(path: Path) -> object:
    return sorted(entry.name for entry in path.iterdir()) if path.is_dir() else path.read_bytes()


def test_all_of_a_state_is_on_the_disk_before_the_link_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power cut, a file or folder is only sure to have its content of the last fsync."""
    durable: dict[int, object] = {}
    switches = []
    real_replace = os.replace

    def record(descriptor: int) -> None:
        durable[os.fstat(descriptor).st_ino] = content_of(Path(f"/proc/self/fd/{descriptor}"))

    def check_and_replace(old: str, new: str, **folders: int) -> None:
        if new == "current":
            link = tmp_path / ".kvp2p" / old
            state, private = link.resolve(), link.with_name("private")
            for path in (tmp_path, state, *state.rglob("*"), private / f"{state.name}.json"):
                assert durable.get(path.stat().st_ino) == content_of(path), path
            for path in (state, private / f"{state.name}.json", private / "reload-due"):
                assert repr(path.name) in repr(durable[path.parent.stat().st_ino]), path
            switches.append(state)
        real_replace(old, new, **folders)

    monkeypatch.setattr(os, "fsync", record)
    monkeypatch.setattr(os, "replace", check_and_replace)
    switch(tmp_path, OLD)
    switch(tmp_path, NEW)
    assert len(switches) == 2


@pytest.mark.parametrize("failing", range(10))
def test_error_of_the_disk_leaves_a_whole_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: int
) -> None:
    def fail_once(_descriptor: int) -> None:
        if next(calls) == failing:
            raise OSError(errno.ENOSPC, "full")

    calls = itertools.count()
    switch(tmp_path, OLD)
    monkeypatch.setattr(os, "fsync", fail_once)
    with pytest.raises(OSError, match="full"):
        switch(tmp_path, NEW)
    assert files_in(tmp_path) == OLD
    assert len(list(tmp_path.glob(".kvp2p/state-*"))) == 1
    switch(tmp_path, NEW)
    assert files_in(tmp_path) == NEW


@pytest.mark.parametrize("swapped", ["{state}/d/uploads/inner", "{state}/d", ".kvp2p"])
def test_folder_that_becomes_a_link_at_any_step_leads_to_no_other_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, swapped: str
) -> None:
    for step in itertools.count():
        top, elsewhere = tmp_path / f"top-{step}", tmp_path / f"elsewhere-{step}"
        switch(top, OLD)
        write_files(top, {"d/uploads/inner/one": b"foreign", "d/uploads/inner/two": b"foreign"})
        folder = top / swapped.format(state=(top / "a").resolve().parent)
        shutil.copytree(folder, elsewhere, symlinks=True)  # the same names, as an attacker's choice
        before = facts_below(elsewhere)
        with monkeypatch.context() as patched, suppress(OSError, StateRefused):
            swap_at_call(patched, step, folder, elsewhere)
            switch(top, NEW)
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
