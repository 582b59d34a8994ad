"""Root's commands leave a data directory to its user, and that user cannot misuse them.

Without root, these tests only show that an ordinary user gets the same results.
"""

import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from kvp2p import Client
from kvp2p.core.errors import ConfigError, KvError
from kvp2p.runtime.config import edit_settings
from kvp2p.server.offline.data_directory import create_cluster, new_directory
from kvp2p.testing.ports import choose_ports
from tests.cli.conftest import Result
from tests.store.other_users import CALLER, USER, file_of_root, folder_of_user, owners_in
from tests.waiting import wait_until

Run = Callable[..., Result]
CREATING = (
    ("init", "--dir"),
    ("init", "--master-key", "file:master.key", "--host", "0.0.0.0", "--advertise", "n1", "--dir"),
    ("restore", "n1.backup"),
    ("restore", "--lead-alone", "--master-key", "file:master.key", "n1.backup"),
)


@pytest.fixture
def run(run_command: Run, short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run commands beside a master key, a backup, and the user's empty folder `service`."""
    monkeypatch.chdir(short_tmp_path)
    Path("master.key").touch(mode=0o600)
    Path("master.key").write_text(secrets.token_hex(32))
    create_cluster(Path("n1"), "n1")
    assert run_command("backup", "n1", "n1.backup").status == 0
    folder_of_user(Path("service"))
    return run_command


@pytest.mark.long
@pytest.mark.parametrize("directory", ["service", "service/node", "service/nodes/first"])
@pytest.mark.parametrize("command", CREATING)
def test_new_directory_belongs_to_the_owner_of_its_place(
    run: Run, command: tuple[str, ...], directory: str
) -> None:
    assert run(*command, directory).status == 0
    assert Path(directory, "store/data.mdb").exists()
    assert owners_in(Path("service")) == {USER}


def user_who_can_run_kvp2p() -> int:
    """Return the other user, or the caller if Python or this checkout is in a private folder."""
    with suppress(PermissionError, subprocess.CalledProcessError):
        subprocess.run([sys.executable, "-m", "kvp2p", "--version"], user=USER, check=True)
        return USER
    return CALLER


@pytest.mark.long
def test_node_that_root_has_restored_runs_as_its_user(run: Run) -> None:
    data_port, mesh_port = choose_ports(2)
    token = create_cluster(
        Path("n2"), "n2", {"data_port": data_port, "mesh_port": mesh_port}
    ).admin_token
    assert run("backup", "n2", "n2.backup").status == 0
    with tempfile.TemporaryDirectory(dir="/tmp") as service:  # the user cannot enter `tmp_path`
        Path(service).chmod(0o755)
        directory = folder_of_user(Path(service, "node"))
        assert run("restore", "--lead-alone", "n2.backup", str(directory)).status == 0
        command = [sys.executable, "-m", "kvp2p", "serve", "--dir", str(directory)]
        with (
            subprocess.Popen(command, user=user_who_can_run_kvp2p(), cwd="/") as node,
            Client(f"http://127.0.0.1:{data_port}", token) as client,
        ):
            try:
                wait_until(lambda: node.poll() is not None or is_ready(client))
                client.create_namespace("menu")
            finally:
                node.terminate()


def is_ready(client: Client) -> bool:
    with suppress(KvError):
        return client.status().ready
    return False


def test_empty_directory_of_the_caller_stays_with_the_caller(run: Run) -> None:
    Path("service/node").mkdir()
    assert run("init", "--dir", "service/node").status == 0
    assert owners_in(Path("service/node")) == {CALLER}


@pytest.mark.parametrize(("mode", "rest"), [(0o1777, ""), (0o1777, "node"), (0o2775, "")])
def test_root_gives_no_keys_to_a_user_who_has_taken_a_name_in_a_shared_folder(
    run: Run, mode: int, rest: str
) -> None:
    Path("shared").mkdir()
    Path("shared").chmod(mode)
    assert run("restore", "n1.backup", "shared/free").status == 0
    assert owners_in(Path("shared/free")) == {CALLER}
    taken = folder_of_user(Path("shared/taken"))
    refusal = run("restore", "n1.backup", str(taken / rest)).err
    assert CALLER or ("other users can create" in refusal and not any(taken.iterdir()))


def test_user_who_swaps_a_link_above_the_new_directory_reaches_no_file_of_root(
    tmp_path: Path,
) -> None:
    service, target = folder_of_user(tmp_path / "service"), file_of_root(tmp_path / "target")
    (tmp_path / "of-root").mkdir()
    (service / "data").symlink_to(tmp_path / "of-root")
    with suppress(ConfigError), new_directory(service / "data" / "node") as new:
        if not CALLER:
            (unfinished,) = (tmp_path / "of-root").iterdir()
            (service / "data").unlink()
            planted = folder_of_user(folder_of_user(service / "data") / unfinished.name)
            (planted / "kvp2p.toml").symlink_to(target)
        (new / "kvp2p.toml").write_text("gateways = 1")
    assert target.read_text() == "of root"


@pytest.mark.long
def test_commands_for_an_existing_directory_keep_its_owner(run: Run) -> None:
    assert run("init", "--dir", "service").status == 0
    for command in (
        ("backup", "service", "copy"),
        ("scrub", "-d", "service"),
        ("compact", "-d", "service"),
        ("outbox", "export", "--dir", "service"),
        ("encrypt", "-d", "service", "--master-key", "file:master.key"),
    ):
        Path("service/store/lock.mdb").unlink(missing_ok=True)
        # A member has no outbox, and `encrypt` refuses the directory of another user.
        assert run(*command).status == 0 or command[0] in {"outbox", "encrypt"}, command
        assert owners_in(Path("service")) == {USER}, command


@pytest.mark.parametrize("owner", [USER, CALLER], ids=["for the user", "for the caller"])
def test_user_who_swaps_the_unfinished_directory_reaches_no_file_of_root(
    tmp_path: Path, owner: int
) -> None:
    service, target = folder_of_user(tmp_path / "service"), file_of_root(tmp_path / "target")
    os.chown(folder_of_user(service / "node"), owner, -1)
    with new_directory(service / "node") as new:
        (new / "kvp2p.toml").touch()
        if not CALLER:
            (unfinished,) = service.glob(".node.*")
            unfinished.rename(service / "moved")
            (folder_of_user(unfinished) / "kvp2p.toml").symlink_to(target)
            (unfinished / "hard").hardlink_to(target)
        (new / "kvp2p.toml").write_text("gateways = 1")
        edit_settings(new / "kvp2p.toml", {"gateways": 2})
    assert (target.stat().st_uid, target.read_text()) == (CALLER, "of root")


@pytest.mark.parametrize("planted", ["link", "folder of the user", "folder of root"])
def test_root_refuses_what_a_user_puts_in_place_of_the_unfinished_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, planted: str
) -> None:
    service = folder_of_user(tmp_path / "service")
    monkeypatch.setattr(secrets, "token_hex", lambda _: "known")
    unfinished = service / ".node.new-known"
    if planted == "link":
        (tmp_path / "private").mkdir(mode=0o700)
        unfinished.symlink_to(tmp_path / "private")
    elif planted == "folder of the user":
        folder_of_user(unfinished)
    else:
        unfinished.mkdir(mode=0o700)
    if CALLER or planted == "folder of root":
        file_of_root(unfinished / "secret")
    with pytest.raises(ConfigError, match="cannot be created"):
        create_cluster(service / "node", "n1")
    assert not (service / "node").exists()
