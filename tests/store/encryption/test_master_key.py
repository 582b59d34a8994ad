"""The master key: its places, and the errors for a missing, invalid or changed key."""

import subprocess
from pathlib import Path

import pytest

from kvp2p.core.errors import ConfigError, MasterKeyError, MasterKeyUnavailable
from kvp2p.runtime.config import build_config
from kvp2p.server.supervisor.process_group import read_process
from kvp2p.store.encryption import master_key
from kvp2p.store.encryption.master_key import (
    find_master_key,
    read_master_key,
    restart_problem,
    setting_of,
)
from tests.waiting import wait_until

KEY = "5f" * 32


@pytest.fixture(autouse=True)
def new_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each test begins like a process that has not read any key."""
    monkeypatch.setattr(master_key, "_known", {})
    monkeypatch.setattr(master_key, "_failures", {})


def write_key(path: Path, text: str = KEY, mode: int = 0o600) -> None:
    path.write_text(text)
    path.chmod(mode)


def write_setting(directory: Path, setting: str) -> None:
    (directory / "kvp2p.toml").write_text(f"master_key = '{setting}'\n")


def test_key_comes_from_a_file_a_variable_or_a_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_key(tmp_path / "key", f"{KEY}\n", 0o640)
    monkeypatch.setenv("KV_KEY", KEY.upper())
    found = {
        read_master_key(setting, tmp_path)
        for setting in ("file:key", f"file:{tmp_path}/key", "environment:KV_KEY", "command:cat key")
    }
    (one,) = found
    assert one.key == bytes.fromhex(KEY)
    assert KEY not in repr(one)
    assert "5f5f" not in one.fingerprint


@pytest.mark.parametrize("setting", ["", KEY, "file", "file:", "keyring:x", "environment: "])
def test_invalid_setting_is_an_error_that_does_not_show_it(tmp_path: Path, setting: str) -> None:
    with pytest.raises(ConfigError, match="must be file:PATH, environment:NAME or") as caught:
        build_config(tmp_path, {"master_key": setting}, "test")
    assert KEY not in str(caught.value)


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("file:missing", "missing cannot be read: No such file or directory. Put it back"),
        ("environment:NO_SUCH_KEY", "the environment variable NO_SUCH_KEY is not set"),
        ("command:echo no access >&2; exit 4", "failed with status 4: no access"),
        ("command:exit 1", "failed with status 1: it printed no error"),
    ],
)
def test_missing_key_is_an_error_that_a_retry_can_solve(
    tmp_path: Path, setting: str, message: str
) -> None:
    with pytest.raises(MasterKeyUnavailable, match=message) as caught:
        read_master_key(setting, tmp_path)
    assert caught.value.retryable


def test_slow_command_is_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(master_key, "COMMAND_SECONDS_MAX", 0.1)
    child, communicate = tmp_path / "child", subprocess.Popen.communicate

    def once_the_child_runs(process: subprocess.Popen[bytes], timeout: float) -> object:
        wait_until(lambda: child.exists() and child.read_text())
        return communicate(process, timeout=timeout)

    monkeypatch.setattr(subprocess.Popen, "communicate", once_the_child_runs)
    with pytest.raises(MasterKeyUnavailable, match=r"did not end within 0\.1 s"):
        read_master_key("command:sh -c 'echo $$ > child; sleep 30; : > ended' | cat", tmp_path)
    wait_until(lambda: read_process(int(child.read_text())) is None)
    assert not (tmp_path / "ended").exists(), "the child was killed, too"


def test_command_is_not_shown(tmp_path: Path) -> None:
    write_setting(tmp_path, "command:echo password")
    with pytest.raises(MasterKeyError, match=r"the command in kvp2p\.toml is invalid") as caught:
        find_master_key(["x"], tmp_path)
    assert "password" not in str(caught.value)


@pytest.mark.parametrize("text", ["", "secret words", KEY[1:], KEY + "0", "g" * 64])
def test_key_that_is_not_64_hex_digits_is_refused_and_not_shown(tmp_path: Path, text: str) -> None:
    write_key(tmp_path / "key", text)
    with pytest.raises(MasterKeyError, match="`openssl rand -hex 32`") as caught:
        read_master_key("file:key", tmp_path)
    assert not text or text not in str(caught.value)


def test_key_file_that_every_user_can_read_is_refused(tmp_path: Path) -> None:
    write_key(tmp_path / "key", mode=0o644)
    with pytest.raises(MasterKeyError, match=f"run `chmod o= {tmp_path}/key`"):
        read_master_key("file:key", tmp_path)


def test_process_remembers_its_keys_and_reads_the_setting_for_others(tmp_path: Path) -> None:
    write_key(tmp_path / "key")
    write_setting(tmp_path, "file:key")
    first = read_master_key("file:key", tmp_path)
    (tmp_path / "key").unlink()
    assert find_master_key([first.fingerprint], tmp_path) == first
    write_key(tmp_path / "key", "00" * 32)
    with pytest.raises(MasterKeyError, match="Put the right key back") as caught:
        find_master_key(["0123456789abcdef"], tmp_path)
    assert "the store needs 0123456789abcdef" in str(caught.value)
    second = read_master_key("file:key", tmp_path)
    assert find_master_key(["unknown", second.fingerprint], tmp_path) == second


def test_failed_command_is_not_repeated_for_each_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_setting(tmp_path, "command:echo run >> runs; exit 1")
    for _ in range(3):
        with pytest.raises(MasterKeyUnavailable, match="failed with status 1"):
            find_master_key(["x"], tmp_path)
    assert (tmp_path / "runs").read_text() == "run\n"
    monkeypatch.setattr(master_key, "_RETRY_SECONDS", 0)
    with pytest.raises(MasterKeyUnavailable):
        find_master_key(["x"], tmp_path)
    assert (tmp_path / "runs").read_text() == "run\nrun\n"


def test_encrypted_store_without_the_setting_says_how_to_set_it(tmp_path: Path) -> None:
    for text in (None, "host = '127.0.0.1'\n"):
        if text is not None:
            (tmp_path / "kvp2p.toml").write_text(text)
        assert setting_of(tmp_path) is None
        assert "add the setting master_key: file:PATH" in restart_problem(["x"], tmp_path)
    (tmp_path / "kvp2p.toml").write_text("master_key = 7\n")
    with pytest.raises(ConfigError, match="master_key must be file:PATH"):
        setting_of(tmp_path)
    with pytest.raises(MasterKeyError, match="master_key must be file:PATH"):
        find_master_key(["x"], tmp_path)
    (tmp_path / "kvp2p.toml").write_text("master_key =\n")
    with pytest.raises(MasterKeyUnavailable, match="the place of the master key is unknown"):
        setting_of(tmp_path)


def test_restart_problem_is_found_while_the_node_runs(tmp_path: Path) -> None:
    write_key(tmp_path / "key")
    write_setting(tmp_path, "file:key")
    needed = [read_master_key("file:key", tmp_path).fingerprint]
    assert restart_problem(needed, tmp_path) == ""
    (tmp_path / "key").rename(tmp_path / "other")
    assert "cannot be read" in restart_problem(needed, tmp_path)
    write_setting(tmp_path, "command:touch was-run")
    assert restart_problem(needed, tmp_path) == ""
    assert not (tmp_path / "was-run").exists()
