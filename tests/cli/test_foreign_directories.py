"""A command that examines a data directory from elsewhere runs nothing, and follows no link."""

import fcntl
import os
import secrets
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from kvp2p.core.errors import MasterKeyError
from kvp2p.runtime.config import edit_settings
from kvp2p.store import own_directory
from kvp2p.store.encryption import master_key
from tests.cli.conftest import Result

Run = Callable[..., Result]
TOKEN = f"kv_{secrets.token_urlsafe(32)}"
EXAMINING = (
    ("backup", "returned", "returned.backup"),
    ("scrub", "--dir", "returned"),
    ("compact", "--dir", "returned"),
    ("outbox", "export", "--dir", "returned"),
)


@pytest.fixture
def run(run_command: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run commands beside the node `own`, whose key command writes its environment to `ran`."""

    def run_without_known_keys(*arguments: str) -> Result:
        monkeypatch.setattr(master_key, "_known", {})
        return run_command(*arguments)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVP2P_TOKEN", TOKEN)
    monkeypatch.setenv("CLOUDFLARE_API_TOKEN", TOKEN)
    Path("master.key").touch(mode=0o600)
    Path("master.key").write_text(secrets.token_hex(32))
    setting = f"command:env > {tmp_path}/ran; cat {tmp_path}/master.key"
    assert run_command("init", "--dir", "own", "--name", "n1", "--master-key", setting).status == 0
    Path("ran").unlink()
    return run_without_known_keys


@pytest.mark.long
@pytest.mark.parametrize("command", EXAMINING, ids=lambda command: command[0])
def test_key_command_of_a_foreign_directory_does_not_run(
    run: Run, command: tuple[str, ...]
) -> None:
    shutil.copytree("own", "returned")
    refused = run(*command)
    assert refused.status != 0
    assert "Say with --master-key where it is" in refused.err
    done = run(*command, "--master-key", "file:master.key")
    assert done.status == 0 or "only edges have an outbox" in done.err
    assert not Path("ran").exists()


@pytest.mark.long
@pytest.mark.parametrize("command", EXAMINING, ids=lambda command: command[0])
@pytest.mark.parametrize("name", ["kvp2p.toml", "store", "store/data.mdb", "store/lock.mdb"])
def test_link_in_a_foreign_directory_is_refused(
    run: Run, command: tuple[str, ...], name: str
) -> None:
    shutil.copytree("own", "returned")
    link = Path("returned", name)
    link.rename("elsewhere")
    link.symlink_to(Path("elsewhere").absolute())
    refused = run(*command, "--master-key", "file:master.key")
    assert refused.status != 0
    assert f"{link} is a symbolic link" in refused.err


def test_backup_of_an_own_node_runs_its_key_command_without_tokens(run: Run) -> None:
    assert run("backup", "own", "own.backup").status == 0
    environment = Path("ran").read_text()
    assert f"PATH={os.environ['PATH']}" in environment
    assert TOKEN not in environment


def test_setting_that_has_changed_since_the_last_start_does_not_count(run: Run) -> None:
    edit_settings(Path("own/kvp2p.toml"), {"master_key": f"command:touch {Path.cwd()}/ran"})
    assert run("backup", "own", "own.backup").status != 0
    assert not Path("ran").exists()


def test_own_node_may_link_its_store_but_not_change_that_link_afterwards(run: Run) -> None:
    link = Path("own/store")
    link.rename("disk")
    link.symlink_to("../disk")
    own_directory.mark_as_own(Path("own"))  # as each start does
    assert run("backup", "own", "own.backup").status == 0
    link.unlink()
    link.symlink_to(shutil.copytree("disk", Path("other").absolute()))
    assert "own/store is a symbolic link" in run("backup", "own", "other.backup").err


def test_directory_is_foreign_after_a_boot(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("boot").write_text("another boot")
    monkeypatch.setattr(own_directory, "_BOOT_ID", Path("boot"))
    assert "--master-key" in run("backup", "own", "own.backup").err
    assert not Path("ran").exists()


@pytest.mark.parametrize(("mode", "is_own"), [(0o700, True), (0o755, False)])
def test_held_lock_counts_only_if_no_other_user_can_hold_it(
    run: Run, mode: int, is_own: bool
) -> None:
    shutil.copytree("own", "returned")
    Path("returned").chmod(mode)
    with Path("returned/lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert (run("backup", "returned", "returned.backup").status == 0) == is_own
    assert Path("ran").exists() == is_own


def test_only_root_runs_the_key_command_of_another_user_as_that_user(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("OF_THE_CALLER", "secret")
    setting = 'command:echo "user $(id -u) has <$OF_THE_CALLER>" >&2; exit 1'
    expected = f"user {os.geteuid()} has <secret>" if os.geteuid() else "user 65534 has <>"
    with pytest.raises(MasterKeyError, match=expected):
        master_key.read_master_key(setting, Path("/"), author=65534)


def test_wrong_master_key_is_named_as_wrong(run: Run) -> None:
    option = ("--master-key", f"command:echo {secrets.token_hex(32)}")
    assert "but the given one has" in run("backup", "own", "own.backup", *option).err


def test_export_ignores_the_key_file_that_a_backup_names(run: Run) -> None:
    assert run("encrypt", "--dir", "own", "--master-key", "file:master.key").status == 0
    assert run("backup", "own", "own.backup").status == 0
    assert "--master-key" in run("export", "x", "--from-backup", "own.backup").err
