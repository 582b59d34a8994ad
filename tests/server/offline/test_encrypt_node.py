"""`kvp2p encrypt`: the settings, changes of the master key, crashes, backups and errors."""

import errno
import os
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import NoReturn

import pytest

from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.errors import ConfigError, MasterKeyError, StoreFull, StoreLocked
from kvp2p.core.ids import Version
from kvp2p.core.limits import STORE_RESERVE_BYTES
from kvp2p.core.state.apply import apply_batch
from kvp2p.runtime.config import edit_settings, load_config
from kvp2p.server.offline import encrypt_node as module
from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.server.offline.encrypt_node import Encrypted, encrypt_node
from kvp2p.server.offline.restore_backup import restore_backup
from kvp2p.server.supervisor.startup_checks import lock_directory
from kvp2p.store.encryption import master_key, whole_store
from kvp2p.store.encryption.whole_store import (
    EncryptionProgress,
    advance,
    encryption_state,
    key_ring,
    steps,
)
from kvp2p.store.file_locks import announce_clean_memory
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import META, USAGE_PREFIX
from tests.server.offline.members import member_of
from tests.store.batches import NAMESPACES, draw_whole_store
from tests.store.whole_check import check_store


def forget_keys() -> None:
    """Forget all master keys, like a new process."""
    master_key._known.clear()
    master_key._failures.clear()


@pytest.fixture(autouse=True)
def new_process() -> Iterator[None]:
    forget_keys()
    yield
    forget_keys()


def make_key(path: Path) -> str:
    """Create a master key, and return the setting for it."""
    path.touch(mode=0o600)
    path.write_text(os.urandom(32).hex())
    return f"file:{path}"


@pytest.fixture
def setting(tmp_path: Path) -> str:
    return make_key(tmp_path / "first.key")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """The data directory of a plain node with rows of all kinds."""
    created = create_cluster(tmp_path / "n1", "n1", {"data_port": 20_001})
    with LmdbStore.open(created.directory / "store") as store, store.write() as writer:
        for batch in draw_whole_store(13, writer.position, 150):
            apply_batch(writer, batch)
    return created.directory


def rows(directory: Path) -> list[object]:
    """Open the store like a new process, and return all rows."""
    forget_keys()
    with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
        return list(reader.all_rows())


@pytest.mark.long
def test_encrypted_node_has_the_same_rows_and_the_new_setting(
    directory: Path, setting: str
) -> None:
    before = rows(directory)
    progress: list[tuple[int, int]] = []
    done = encrypt_node(directory, setting, on_progress=lambda *step: progress.append(step))
    assert done == Encrypted(was_encrypted=False)
    assert all(bytes_done <= total for bytes_done, total in progress)
    assert load_config(directory / "kvp2p.toml").master_key == setting
    assert rows(directory) == before
    assert encrypt_node(directory).was_encrypted
    assert rows(directory) == before
    assert check_store(directory / "store") == []


@pytest.mark.long
@pytest.mark.parametrize("count", [50, 600])
def test_small_store_with_many_accounts_keeps_no_old_values(
    tmp_path: Path, setting: str, count: int
) -> None:
    """The first zeros make the file grow, while the old pages of `meta` cannot be reused yet."""
    directory = create_cluster(tmp_path / "n1", "n1", {"data_port": 20_001}).directory
    with LmdbStore.open(directory / "store") as store:
        for expires_at in (1, 2, 3):
            with store.write() as writer:
                for number in range(count):
                    value = b"a secret value " * (1 + number % 5)
                    row = encode_row(Kind.VALUE, value, None, expires_at, Version(bytes(20)))
                    writer.put_row(NAMESPACES[0], b"key-%d" % number, row)
                for number in range(300):
                    writer.tables.put(META, USAGE_PREFIX + number.to_bytes(16, "big"), bytes(40))
    encrypt_node(directory, setting)
    assert (directory / "store/data.mdb").read_bytes().count(b"secret value") == 0


@pytest.mark.long
def test_master_key_can_be_changed(directory: Path, setting: str, tmp_path: Path) -> None:
    before = rows(directory)
    encrypt_node(directory, setting)
    second = make_key(tmp_path / "second.key")
    encrypt_node(directory, second)
    (tmp_path / "first.key").unlink()
    assert rows(directory) == before
    with LmdbStore.open(directory / "store", readonly=True) as store:
        ring = key_ring(store)
        assert ring is not None
        assert len(ring.fingerprints()) == 1


class Killed(BaseException):
    """Ends the command at a certain step, as SIGKILL would."""


@pytest.mark.parametrize(
    ("is_encrypted", "step"),
    [
        *((False, step) for step in ("edit_settings", "begin", "advance")),
        *((True, step) for step in ("begin", "edit_settings", "keep_master_key", "advance")),
    ],
)
@pytest.mark.parametrize("is_after", [False, True])
@pytest.mark.long
def test_node_can_be_read_after_a_crash_at_each_step_and_the_command_continues(
    directory: Path,
    setting: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_encrypted: bool,
    step: str,
    is_after: bool,
) -> None:
    monkeypatch.setattr(whole_store, "ENCRYPTION_SLICE_BYTES", 50_000)
    before = rows(directory)
    if is_encrypted:
        encrypt_node(directory, setting)
        setting = make_key(tmp_path / "second.key")
    owner = whole_store if step == "advance" else module
    original = getattr(owner, step)

    def fail(*arguments: object) -> None:
        if is_after:
            original(*arguments)
        raise Killed

    with monkeypatch.context() as patched:
        patched.setattr(owner, step, fail)
        with pytest.raises(Killed):
            encrypt_node(directory, setting)
    assert rows(directory) == before
    encrypt_node(directory, setting)
    assert rows(directory) == before
    with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
        assert encryption_state(reader) == (True, 0)


@pytest.mark.long
def test_full_disk_ends_the_command_and_the_next_one_continues(
    directory: Path, setting: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = rows(directory)
    with monkeypatch.context() as patched:
        calls = iter([None, StoreFull("the disk is full")])

        def advance_or_fail(store: LmdbStore) -> EncryptionProgress:
            if (error := next(calls)) is not None:
                raise error
            return advance(store)

        patched.setattr(whole_store, "ENCRYPTION_SLICE_BYTES", 20_000)
        patched.setattr(whole_store, "advance", advance_or_fail)
        with pytest.raises(StoreFull, match=r"the disk is full. The node works.*run the command"):
            encrypt_node(directory, setting)
    assert rows(directory) == before
    assert encrypt_node(directory).is_finished
    assert rows(directory) == before


# --- errors before anything changes


def test_missing_choice_and_missing_keys_change_nothing(directory: Path, tmp_path: Path) -> None:
    settings = (directory / "kvp2p.toml").read_text()
    with pytest.raises(ConfigError, match=r"pass --master-key file:PATH.*openssl rand -hex 32"):
        encrypt_node(directory)
    with pytest.raises(MasterKeyError, match="cannot be read"):
        encrypt_node(directory, f"file:{tmp_path}/missing")
    assert (directory / "kvp2p.toml").read_text() == settings
    with LmdbStore.open(directory / "store", readonly=True) as store:
        assert key_ring(store) is None


def test_lost_master_key_cannot_be_replaced_by_another_one(
    directory: Path, setting: str, tmp_path: Path
) -> None:
    encrypt_node(directory, setting)
    (tmp_path / "first.key").rename(tmp_path / "hidden.key")
    forget_keys()
    with pytest.raises(MasterKeyError, match=r"first\.key cannot be read"):
        encrypt_node(directory, make_key(tmp_path / "second.key"))
    (tmp_path / "hidden.key").rename(tmp_path / "first.key")
    assert rows(directory)


def test_other_user_is_told_whose_directory_it_is(
    directory: Path, setting: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 4_000_000_000)
    with pytest.raises(ConfigError, match=r"belongs to the user .*; run the command as this user"):
        encrypt_node(directory, setting)


@pytest.mark.long
def test_second_command_at_the_same_time_is_refused(directory: Path, setting: str) -> None:
    def encrypt_again(_done: int, _total: int) -> None:
        with pytest.raises(StoreLocked, match="another `kvp2p encrypt` is working on"):
            encrypt_node(directory)

    encrypt_node(directory, setting, on_progress=encrypt_again)


def test_running_node_must_have_the_variable_of_the_master_key(
    directory: Path, setting: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = lock_directory(directory / "lock")  # this process is the running node
    try:
        monkeypatch.setenv("KV_KEY", "00" * 32)  # not visible in /proc, as for another process
        with pytest.raises(ConfigError, match="does not have the environment variable KV_KEY"):
            encrypt_node(directory, "environment:KV_KEY")
        with pytest.raises(ConfigError, match="would have to run the command while requests wait"):
            encrypt_node(directory, f"command:cat {setting.removeprefix('file:')}")
        with LmdbStore.open(directory / "store", readonly=True) as store:
            assert key_ring(store) is None
    finally:
        os.close(lock)


@pytest.mark.long
def test_running_node_gets_as_much_time_for_its_writes_as_the_command_takes(
    directory: Path, setting: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now[0]))

    def slow_steps(store: LmdbStore, progress: EncryptionProgress) -> Iterator[EncryptionProgress]:
        for step in steps(store, progress):
            now[0] += 3
            yield step

    monkeypatch.setattr(module, "steps", slow_steps)
    pauses: list[float] = []
    locks: list[int] = []

    def start_node(_done: int, _total: int) -> None:
        if not locks:
            locks.append(lock_directory(directory / "lock"))

    try:
        done = encrypt_node(directory, setting, sleep=pauses.append, on_progress=start_node)
    finally:
        os.close(locks[0])
    assert done.has_old_memory
    assert len(pauses) >= 3
    assert set(pauses) == {3}
    pauses.clear()
    encrypt_node(directory, sleep=pauses.append)
    assert not pauses, "no node runs"


@pytest.mark.long
def test_node_that_has_the_key_of_a_command_can_be_encrypted_again(
    directory: Path, setting: str
) -> None:
    command = f"command:cat {setting.removeprefix('file:')}"
    encrypt_node(directory, command)
    lock = lock_directory(directory / "lock")  # this process is the running node
    try:
        assert encrypt_node(directory, sleep=lambda _: None).was_encrypted
    finally:
        os.close(lock)


@pytest.mark.long
def test_old_values_that_cannot_be_overwritten_are_reported(
    directory: Path, setting: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(LmdbStore, "free_bytes", lambda _: 2 * STORE_RESERVE_BYTES - 1)
        assert encrypt_node(directory, setting).lacks_space
    assert is_unfinished(directory)
    assert encrypt_node(directory).is_finished
    assert not is_unfinished(directory)


def is_unfinished(directory: Path) -> bool:
    with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
        return encryption_state(reader).bytes_left > 0


READER = """
import sys
from kvp2p.store.reads.replica import Replica
with Replica(sys.argv[1]) as replica, replica.store.read():
    print(flush=True)
    sys.stdin.read()
"""


@pytest.mark.long
@pytest.mark.parametrize("ends_in_time", [False, True])
def test_encryption_beside_an_old_reader_is_finished_only_if_no_secret_is_left(
    directory: Path, setting: str, *, ends_in_time: bool
) -> None:
    file = directory / "store/data.mdb"
    command = [sys.executable, "-c", READER, str(directory)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
        assert reader.stdout is not None
        reader.stdout.readline()

        def sleep(_seconds: float) -> None:
            if ends_in_time:
                reader.kill()
                reader.wait()

        done = encrypt_node(directory, setting, sleep=sleep)
    assert done.old_readers == (() if ends_in_time else (reader.pid,))
    assert is_unfinished(directory) != ends_in_time
    assert (b"first admin token" in file.read_bytes()) != ends_in_time
    assert encrypt_node(directory).is_finished
    assert b"first admin token" not in file.read_bytes()


@pytest.mark.long
def test_second_run_is_unfinished_until_the_node_has_restarted(
    directory: Path, setting: str
) -> None:
    lock = lock_directory(directory / "lock")  # this process is the running node
    try:
        for _ in range(2):
            assert encrypt_node(directory, setting, sleep=lambda _: None).has_old_memory
            assert is_unfinished(directory)
        announcement = announce_clean_memory(directory / "lock")
        assert encrypt_node(directory, sleep=lambda _: None).is_finished
        os.close(announcement)
    finally:
        os.close(lock)
    assert not is_unfinished(directory)


@pytest.mark.long
def test_settings_that_cannot_be_written_stop_only_a_change_of_the_master_key(
    directory: Path, setting: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    encrypt_node(directory, setting)

    def fail(_path: Path) -> NoReturn:
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr("kvp2p.runtime.config.replace_atomically", fail)
    assert encrypt_node(directory).was_encrypted
    with pytest.raises(ConfigError, match=r"kvp2p\.toml cannot be written: Read-only"):
        encrypt_node(directory, make_key(tmp_path / "second.key"))
    with LmdbStore.open(directory / "store") as store, store.read() as reader:
        assert encryption_state(reader) == (True, 0), "no value has changed"


# --- new nodes and backups


def test_new_nodes_can_be_encrypted_from_the_start(tmp_path: Path, setting: str) -> None:
    first = create_cluster(tmp_path / "n1", "n1", {"master_key": setting})
    member = member_of(first, tmp_path / "n2", {"master_key": setting})
    for directory in (first.directory, member.directory):
        forget_keys()
        with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
            assert encryption_state(reader) == (True, 0)
        content = (directory / "store/data.mdb").read_bytes()
        assert b"first admin token" not in content
        assert b"PRIVATE KEY" not in content


def with_master_key(directory: Path, setting: str, where: Path) -> Path:
    """Return a backup whose settings have this master key."""
    settings = directory / "kvp2p.toml"
    before = settings.read_text()
    edit_settings(settings, {"master_key": setting})
    made = make_backup(directory, where / "changed").file
    settings.write_text(before)
    return made


@pytest.mark.long
def test_backup_is_encrypted_and_needs_the_master_key(
    directory: Path, setting: str, tmp_path: Path
) -> None:
    before = rows(directory)
    assert b"first admin token" in make_backup(directory, tmp_path / "plain").file.read_bytes()
    encrypt_node(directory, setting)
    backup = make_backup(directory, tmp_path / "backup").file
    assert b"first admin token" not in backup.read_bytes()
    assert f'"state_hash": "{0:032x}"'.encode() in backup.read_bytes(), "it would reveal guesses"
    restore_backup(backup, tmp_path / "again")
    assert rows(tmp_path / "again") == before
    (tmp_path / "first.key").rename(tmp_path / "moved.key")
    forget_keys()
    with pytest.raises(MasterKeyError, match=r"is encrypted: .* Say with --master-key where"):
        restore_backup(backup, tmp_path / "third")
    with pytest.raises(MasterKeyError, match=r"is not the key of this backup: "):
        restore_backup(backup, tmp_path / "third", master_key=make_key(tmp_path / "wrong.key"))
    assert not (tmp_path / "third").exists()
    forget_keys()
    command = f"command:touch {tmp_path}/ran; cat {tmp_path}/moved.key"
    changed = with_master_key(directory, command, tmp_path)
    (tmp_path / "ran").unlink()
    with pytest.raises(MasterKeyError, match="names a command"):
        restore_backup(changed, tmp_path / "fourth")
    assert not (tmp_path / "ran").exists(), "the command may come from somebody else"
    moved = f"file:{tmp_path}/moved.key"
    restore_backup(backup, tmp_path / "third", master_key=moved)
    assert rows(tmp_path / "third") == before
    settings = tomllib.loads((tmp_path / "third/kvp2p.toml").read_text())
    assert settings == {"data_port": 20_001, "master_key": moved}
