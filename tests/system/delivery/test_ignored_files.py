"""`import` and `rollout` publish no file that git ignores, unless the user names it."""

import os
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from kvp2p.tools.bulk.formats.directory import SkippedKeys, patterns_of, read_directory
from kvp2p.tools.bulk.spool import open_spool
from kvp2p.tools.failures import Failure
from tests.system.delivery.rig import Files, Fleet, checkout, write_files

FILES = {".gitignore": b".env\n", "config/app.conf": b"new", "config/.env": b"PASSWORD=hunter2"}


def keys_of(directory: Path, exclude: Sequence[str] = (), include: Sequence[str] = ()) -> list[str]:
    with open_spool() as spool:
        skipped = SkippedKeys(excluded=patterns_of(exclude))
        return [write.key for write in read_directory(directory, spool, skipped, include)]


def refusal_of(
    directory: Path, exclude: Sequence[str] = (), include: Sequence[str] = ()
) -> Failure:
    with pytest.raises(Failure) as raised:
        keys_of(directory, exclude, include)
    return raised.value


@pytest.mark.long
def test_import_refuses_an_ignored_file_until_an_option_decides(fleet: Fleet) -> None:
    config = checkout(fleet.source(FILES)) / "config"
    space = fleet.namespace(before := {".env": b"of the shop", "stale": b"1"})
    command = ("import", space, config, "--replace")
    for option in ("--yes", "--dry-run"):
        printed = fleet.run(*command, option, status=3)
        assert "secrets:\n  .env\nTo leave them out, add: --exclude /.env\n" in printed
        assert "hunter2" not in printed
    assert fleet.keys(space) == before
    fleet.run(*command, "--yes", "--prefix", "app")
    fleet.run(*command, "--yes", "--exclude", ".env")
    assert fleet.keys(space) == {".env": b"of the shop", "app.conf": b"new"}
    fleet.run(*command, "--yes", "--include", ".env")
    assert fleet.keys(space)[".env"] == b"PASSWORD=hunter2"
    fleet.run("import", space, config / ".env", "--format", "env")
    assert fleet.keys(space)["PASSWORD"] == b"hunter2"


@pytest.mark.long
def test_rollout_refuses_an_ignored_file_and_continues_in_a_checkout_without_it(
    fleet: Fleet,
) -> None:
    config = checkout(fleet.source(FILES)) / "config"
    stages = [fleet.namespace(before := {".env": b"of the shop"}) for _ in range(2)]
    command = ("rollout", config, *(f"--stage={stage}" for stage in stages), "--bake", 0)
    checked = (*command, "--check", "true")
    assert "secrets:\n  .env\n" in fleet.run(*checked, status=3)
    assert "has no files" in fleet.run(*checked, "--exclude", "*", status=2)
    assert fleet.keys(stages[0]) == before
    running = fleet.held_in_check(*command, "--exclude", ".env")
    running.process.terminate()
    running.ends_with(9)
    (config / ".env").unlink()
    assert "has other files" in fleet.run(*checked, "--continue", status=3)
    fleet.run(*checked, "--continue", "--exclude", ".env")
    assert [fleet.keys(stage) for stage in stages] == 2 * [before | {"app.conf": b"new"}]


@pytest.mark.parametrize(
    ("rules", "ignored"),
    [
        ({".gitignore": b"/dist\n"}, None),
        ({".gitignore": b"dist/*\n!.gitkeep\n", "dist/.gitkeep": b""}, None),
        ({"dist/.gitignore": b"*\n"}, None),
        ({".gitignore": b"a\nb\n"}, ["a", "sub/"]),
        ({".gitignore": b"dist/*\n!dist/a\n"}, ["sub/"]),
        ({".git/info/exclude": b"b\n", "dist/sub/c": b""}, ["sub/b"]),
    ],
)
def test_only_a_directory_that_is_ignored_as_a_whole_needs_no_option(
    tmp_path: Path, rules: Files, ignored: list[str] | None
) -> None:
    dist = write_files(checkout(tmp_path), {"dist/a": b"1", "dist/sub/b": b"2", **rules}) / "dist"
    if ignored is None:
        assert {"a", "sub/b"} <= set(keys_of(dist))
    else:
        assert refusal_of(dist).document == {"ignored": ignored}


def test_pattern_that_is_typed_as_a_path_of_the_shell_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = write_files(tmp_path, FILES) / "config"
    monkeypatch.chdir(tmp_path)
    for pattern in ("config/.env", "./config/.env", "./.env", f"{config}/.env"):
        assert refusal_of(config, exclude=[pattern]).message.endswith("; write /.env")
    for folder in (tmp_path, config):
        monkeypatch.chdir(folder)
        assert keys_of(config, exclude=["/.env", "/config/key", "a/b", "**/c"]) == ["app.conf"]


def test_tracked_file_is_not_ignored(tmp_path: Path) -> None:
    write_files(checkout(tmp_path), FILES)
    subprocess.run(["git", "add", "--force", "config/.env"], cwd=tmp_path, check=True)
    assert keys_of(tmp_path / "config") == [".env", "app.conf"]


def test_advice_excludes_exactly_the_named_files(tmp_path: Path) -> None:
    ignored = ["*.key", "#.key", "!.key", "[a] 'é'.key", "a\\b.key", ":(top).key", "c.key "]
    top = write_files(checkout(tmp_path), {".gitignore": b"*.key*\n!a.key\n"})
    config = write_files(top / ":[c]*", dict.fromkeys([*ignored, "a.key"], b"1"))
    refusal = refusal_of(config)
    assert refusal.document == {"ignored": sorted(ignored)}
    options = shlex.split(refusal.advice.splitlines()[0].partition("add: ")[2])
    assert keys_of(config, exclude=options[1::2]) == ["a.key"]


def test_committed_link_does_not_publish_an_ignored_file(tmp_path: Path) -> None:
    config = write_files(checkout(tmp_path), FILES) / "config"
    (config / "db.conf").symlink_to(".env")
    assert refusal_of(config, include=["*.conf"]).document == {"ignored": [".env"]}
    assert keys_of(config, exclude=[".env"], include=["*"]) == ["app.conf"]


def test_checkout_inside_the_directory_has_its_own_rules(tmp_path: Path) -> None:
    write_files(checkout(tmp_path), {".gitignore": b"vault\n"})
    write_files(checkout(tmp_path / "config/vault"), {"key": b"1"})
    write_files(checkout(tmp_path / "config/theme"), {".gitignore": b"b\n", "a": b"1", "b": b"2"})
    assert refusal_of(tmp_path / "config").document == {"ignored": ["theme/b", "vault/"]}
    assert keys_of(tmp_path / "config/vault") == ["key"]


def test_variables_of_a_git_hook_do_not_hide_the_rules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = write_files(checkout(tmp_path / "own"), FILES) / "config"
    monkeypatch.setenv("GIT_DIR", str(checkout(tmp_path / "other") / ".git"))
    monkeypatch.setenv("GIT_WORK_TREE", str(config))
    assert refusal_of(config).document == {"ignored": [".env"]}


@pytest.mark.parametrize("fault", ["cannot be started", "has exited with 128", "has not answered"])
def test_checkout_in_which_git_cannot_answer_is_refused_with_the_way_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    config = write_files(checkout(tmp_path / "own"), FILES) / "config"
    if fault == "has exited with 128":
        (tmp_path / "own/.git/config").write_text("[")
    elif fault == "has not answered":
        write_files(tmp_path, {"git": b"#!/bin/sh\nexec sleep 600\n"}).joinpath("git").chmod(0o700)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
        monkeypatch.setattr("kvp2p.tools.bulk.formats.git_ignored._TIMEOUT_S", 0.1)
    else:
        monkeypatch.setenv("PATH", str(tmp_path))
    refusal = refusal_of(config)
    assert f"git {fault}" in refusal.message
    assert "--include '*'" in refusal.advice
    assert keys_of(config, exclude=[".env"], include=["*"]) == ["app.conf"]
    assert keys_of(write_files(tmp_path / "no-checkout", FILES) / "config") == [".env", "app.conf"]
