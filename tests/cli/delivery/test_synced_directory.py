"""A switch survives a power cut and a failing disk. tests/system/delivery has the real command."""

import errno
import itertools
import os
from pathlib import Path

import pytest

from kvp2p.cli.delivery.synced_directory import SyncedDirectory
from tests.system.delivery.rig import Files, files_in

OLD = {"a": b"old", "d/same": b"1", "gone": b"1"}
NEW = {"a": b"new", "d/same": b"1", "e/f/added": b"1"}


def switch(path: Path, files: Files) -> None:
    directory = SyncedDirectory(path, 0o600)
    with directory.locked(), directory.building(directory.inspect()) as new:
        for name, value in files.items():
            new.add(name, "", lambda write, value=value: write(value))  # type: ignore[misc]
        directory.switch_to(new, {})
        directory.confirm()


def content_of(path: Path) -> object:
    return sorted(entry.name for entry in path.iterdir()) if path.is_dir() else path.read_bytes()


def test_all_of_a_state_is_on_the_disk_before_the_link_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power cut, a file or folder is only sure to have its content of the last fsync."""
    durable: dict[int, object] = {}
    switches = []
    real_replace = Path.replace

    def record(descriptor: int) -> None:
        durable[os.fstat(descriptor).st_ino] = content_of(Path(f"/proc/self/fd/{descriptor}"))

    def check_and_replace(link: Path, target: Path) -> Path:
        if target.name == "current":
            state, private = link.resolve(), link.with_name("private")
            for path in (tmp_path, state, *state.rglob("*"), private / f"{state.name}.json"):
                assert durable.get(path.stat().st_ino) == content_of(path), path
            for path in (state, private / f"{state.name}.json", private / "reload-due"):
                assert repr(path.name) in repr(durable[path.parent.stat().st_ino]), path
            switches.append(state)
        return real_replace(link, target)

    monkeypatch.setattr(os, "fsync", record)
    monkeypatch.setattr(Path, "replace", check_and_replace)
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
