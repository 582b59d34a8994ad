"""Encrypts the store of a node, changes its keys, and writes the setting `master_key`.

Decides: what must be true before anything changes, the order of the steps, and the speed.
Keeps true:
* After a crash at any moment, the node starts with the master key that `kvp2p.toml` names. So while
  the master key changes, the store accepts both the old one and the new one.
* The node may run meanwhile. Between two slices, its writes get at least as much time as a slice
  took. A running node never has to run the command of a master key, because its requests would
  wait for it.
* The work counts as finished only when no old value is readable in the data directory.
* In `kvp2p.toml`, only the setting `master_key` changes.
`store/encryption/whole_store.py` does the work in the store.
"""

import fcntl
import os
import pwd
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from kvp2p.core.errors import ConfigError, MasterKeyError, StoreFull, StoreLocked
from kvp2p.runtime.cache.files import CacheFiles
from kvp2p.runtime.config import (
    CONFIG_FILE,
    LOCK_FILE,
    STORE_DIRECTORY,
    NodeConfig,
    edit_settings,
    load_config,
)
from kvp2p.schema.response import OnProgress
from kvp2p.store.encryption.master_key import SETTING, MasterKey, read_master_key
from kvp2p.store.encryption.whole_store import (
    DONE,
    EncryptionProgress,
    begin,
    finish,
    keep_master_key,
    key_ring,
    steps,
    wait_for_old_readers,
)
from kvp2p.store.file_locks import DATA_FILE, has_clean_memory, running_supervisor
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.own_directory import mark_as_own
from kvp2p.store.reads.cached_values import CACHE_DIRECTORY, CacheLayout

_CREATE_KEY: Final = "`(umask 077; openssl rand -hex 32 > master.key)` creates a key"


@dataclass(frozen=True, slots=True)
class Encrypted:
    """The result. `was_encrypted` is False if the store had no key ring before.

    Each other field is a reason why old values may still be readable in unused parts of the file:
    * `has_old_memory`: the node has run since the store had plain values. LMDB may write parts of
      them from its memory to the file.
    * `old_readers`: the processes with these ids had a read transaction that protected old pages.
    * `lacks_space`: the disk had too little space to overwrite the old pages.
    """

    was_encrypted: bool
    has_old_memory: bool = False
    old_readers: tuple[int, ...] = ()
    lacks_space: bool = False

    @property
    def is_finished(self) -> bool:
        return not (self.has_old_memory or self.old_readers or self.lacks_space)


def encrypt_node(
    directory: Path,
    setting: str | None = None,
    *,
    on_progress: OnProgress | None = None,
    sleep: Callable[[float], object] = time.sleep,
) -> Encrypted:
    """Encrypt the store in a data directory with a new data key, or continue earlier work.

    `setting` is the new value of `master_key`; by default it does not change. Before any value has
    changed, this can raise ConfigError, MasterKeyError, or StoreLocked if another call is at work.
    It raises StoreFull when the disk is full. After that, after an interruption, and after a result
    that is not finished, the same call completes the work.
    """
    directory = directory.absolute()
    config = load_config(directory / CONFIG_FILE)
    chosen = setting or config.master_key
    if chosen is None:
        raise ConfigError(
            f"{directory} has no master key yet; pass --master-key file:PATH. {_CREATE_KEY}"
        )
    _require_owner(directory)
    with _lock(directory):
        return _encrypt(directory, config, chosen, on_progress, sleep)


@contextmanager
def _lock(directory: Path) -> Iterator[None]:
    """Raise StoreLocked if the same command is already running for this directory."""
    # The lock is on the directory of the store, because the node holds the lock file.
    descriptor = os.open(directory / STORE_DIRECTORY, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError as error:
        raise StoreLocked(
            f"another `kvp2p encrypt` is working on {directory}; wait until it has ended"
        ) from error
    finally:
        os.close(descriptor)


def _encrypt(
    directory: Path,
    config: NodeConfig,
    chosen: str,
    on_progress: OnProgress | None,
    sleep: Callable[[float], object],
) -> Encrypted:
    master = read_master_key(chosen, directory)
    path = directory / CONFIG_FILE
    present = config.master_key
    process = running_supervisor(directory / LOCK_FILE)
    if process is not None:
        _require_able_node(process, directory / LOCK_FILE, chosen)
    with _open_store(config) as store:
        # The values of an unknown table would stay plain, or lose their data key.
        store.environment.require_known_tables("encrypt")
        ring = key_ring(store)
        accepted = [] if ring is None else ring.fingerprints()
        if process is not None and master.fingerprint not in accepted:
            _refuse_command(chosen)
        masters = _masters(directory, present, master, accepted)
        if chosen != present:
            # This also finds out whether the file can be changed, before the store changes. The
            # store must accept the key that the file names. So if it accepts only the old one yet,
            # the file keeps the old setting for now.
            edit_settings(path, {SETTING: present if present and len(masters) == 2 else chosen})
        progress = begin(store, masters)
        if chosen != present:
            edit_settings(path, {SETTING: chosen})
        mark_as_own(directory)
        keep_master_key(store, master)
    work = partial(_do_stage, on_progress=on_progress, sleep=sleep)
    try:
        with _open_store(config) as store:
            progress = work(store, progress)
        # A node process that starts from now on finds no plain value.
        lock = directory / LOCK_FILE
        is_running = running_supervisor(lock) is not None
        has_old_memory = is_running and not has_clean_memory(lock)
        with _open_store(config) as store:
            if not is_running:  # a running node does this itself
                _remove_old_cache_files(store)
            progress = work(store, progress)
            old_readers = wait_for_old_readers(store, sleep)
            while progress.stage != DONE:
                progress = work(store, progress)
            done = Encrypted(
                was_encrypted=ring is not None,
                has_old_memory=has_old_memory,
                old_readers=tuple(old_readers),
                lacks_space=progress.has_remains,
            )
            if done.is_finished:
                finish(store)
    except StoreFull as error:
        raise StoreFull(
            f"{error}. The node works, and a part of its values is encrypted. When there is space,"
            " run the command again: it continues"
        ) from error
    return done


def _open_store(config: NodeConfig) -> LmdbStore:
    return LmdbStore.open(config.directory / STORE_DIRECTORY, map_bytes=config.store.map_bytes)


def _remove_old_cache_files(store: LmdbStore) -> None:
    directory = store.directory.parent
    with store.read() as reader:
        layout = CacheLayout.of(str(directory), reader)
    CacheFiles(directory / CACHE_DIRECTORY, 0).scan(layout.suffix)


def _do_stage(
    store: LmdbStore,
    progress: EncryptionProgress,
    on_progress: OnProgress | None,
    sleep: Callable[[float], object],
) -> EncryptionProgress:
    started = time.monotonic()
    for step in steps(store, progress):
        progress = step
        if on_progress is not None:
            on_progress(progress.bytes_done, progress.bytes_total)
        if running_supervisor(store.directory.parent / LOCK_FILE) is not None:
            sleep(time.monotonic() - started)
        started = time.monotonic()
    return progress


def _masters(
    directory: Path, present: str | None, chosen: MasterKey, fingerprints: list[str]
) -> list[MasterKey]:
    """Return the master keys that the store must accept until `kvp2p.toml` has the new setting.

    `fingerprints` are those that it accepts now. A plain store has none.
    """
    if not fingerprints:
        return [chosen]
    try:
        old = None if present is None else read_master_key(present, directory)
    except MasterKeyError:
        old = None  # lost, or changed: the node could not start with it anyway
    if old is None or old.fingerprint not in fingerprints or old == chosen:
        if chosen.fingerprint in fingerprints:
            return [chosen]
        raise MasterKeyError(
            f"the store in {directory} is encrypted with another master key, which is missing:"
            f" {' or '.join(fingerprints)}. Put it back to the place that {CONFIG_FILE} names"
        )
    return [old, chosen]


def _require_owner(directory: Path) -> None:
    """Raise ConfigError if another user runs the node. It could not read files of this user."""
    owner = (directory / STORE_DIRECTORY / DATA_FILE).stat().st_uid
    if owner != os.geteuid():
        try:
            name = pwd.getpwuid(owner).pw_name
        except KeyError:
            name = str(owner)
        raise ConfigError(f"{directory} belongs to the user {name}; run the command as this user")


def _require_able_node(process: int, lock: Path, setting: str) -> None:
    """Raise ConfigError if the running node could not read the encrypted store."""
    kind, _, name = setting.partition(":")
    if kind != "environment":
        return
    variables = []
    with suppress(OSError):
        # If the node runs in another PID namespace, its id means another process here.
        files = {
            os.path.realpath(descriptor) for descriptor in Path(f"/proc/{process}/fd").iterdir()
        }
        if os.path.realpath(lock) in files:
            variables = Path(f"/proc/{process}/environ").read_bytes().split(b"\0")
    if f"{name}={os.environ[name]}".encode() not in variables:
        raise ConfigError(
            f"the running node does not have the environment variable {name} with this master key,"
            " or it runs in another container. Stop the node, run this command again, and start the"
            f" node with {name}"
        )


def _refuse_command(setting: str) -> None:
    """Raise ConfigError if a running node would have to run a command to get a new master key."""
    if setting.startswith("command:"):
        raise ConfigError(
            "the running node does not have this master key yet. It would have to run the command"
            " while requests wait. Stop the node, run this command again, and start the node"
        )
