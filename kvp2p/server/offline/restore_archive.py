"""Creates a data directory from an archive, or reads the keys in an archive without a node.

Decides: where an unfinished restore is kept. A restored cluster archives to the same URL.
Keeps true
* The new directory is complete or does not exist, as after `kvp2p init`.
* Access that the cluster has ended after the restored time stays ended (`later_access.py`).
* An unfinished restore stays beside it, in `.NAME.restoring`. The same command continues it.
In and out: an `ArchiveReader`, an epoch's folder and a time in. `archive_reader.py` fills the
store, and `offline/restored_cluster.py` makes a cluster of its own from it.
"""

import fcntl
import secrets
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path

from msgspec import structs

from kvp2p.core.archive.objects import StoreOrigin
from kvp2p.core.archive.replay import NEWEST_MS
from kvp2p.core.data.archive_row import ARCHIVE_KEY, ArchiveRow
from kvp2p.core.data.operations import Delete, Operation, Put
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.errors import (
    ArchiveError,
    BucketError,
    ConfigError,
    ObjectTooNew,
    StoreError,
    StoreFull,
    StoreVersionError,
)
from kvp2p.core.ids import ID_BYTES, LAST_POSITION, SYSTEM_NAMESPACE, NodeId, Version, version_ms
from kvp2p.core.limits import ARCHIVE_RETENTION_SECONDS_DEFAULT
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.store_port import Identity
from kvp2p.path_checks import exists, is_dir
from kvp2p.runtime.config import CA_FILE, CONFIG_FILE, STORE_DIRECTORY
from kvp2p.runtime.objects.archive_reader import ArchiveReader, RestoredState
from kvp2p.runtime.objects.object_store import sealed_archive_key
from kvp2p.runtime.own_address import with_address
from kvp2p.schema.response import OnProgress
from kvp2p.server.offline import data_directory
from kvp2p.server.offline.later_access import LaterAccess, end_access, find_later_access
from kvp2p.server.offline.restored_cluster import found_restored_cluster, queuing_edges
from kvp2p.store.encryption.master_key import MasterKey, read_master_key
from kvp2p.store.encryption.whole_store import encrypt_new_store
from kvp2p.store.lmdb_environment import MAP_BYTES_DEFAULT
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.owner_rights import private_folder
from kvp2p.store.reads.replica import Replica
from kvp2p.store.upgrade import upgrade_store


class _StagingDirectory:
    """The directory with the stores of a restore. It keeps only the store of the latest attempt."""

    def __init__(self, directory: Path, at_ms: int, master: MasterKey | None = None) -> None:
        self.store_path = directory
        self._directory = directory
        self._at_ms = at_ms
        self._master = master

    @contextmanager
    def open(self, origin: StoreOrigin, snapshot: str) -> Iterator[LmdbStore]:
        purpose = f"{snapshot} {self._master and self._master.fingerprint}"
        path = self.store_path = self._directory / blake2b(purpose.encode()).hexdigest()[:32]
        for other in self._directory.iterdir():
            if is_dir(other) and other != path:
                shutil.rmtree(other)
        if exists(path):
            # An attempt for an earlier time is continued too: '2 hours ago' moves with the clock.
            with LmdbStore.open(path, map_bytes=MAP_BYTES_DEFAULT) as store, store.read() as txn:
                has_forked = txn.bootstrapped and txn.epoch != origin.epoch
                is_beyond = has_forked or version_ms(txn.position) > self._at_ms
            if is_beyond:
                shutil.rmtree(path)
        if not exists(path):
            new = self._directory / "new"
            node = NodeId(secrets.token_bytes(ID_BYTES))
            identity = Identity(origin.cluster, origin.account, node, "restored")
            with LmdbStore.create(new, identity, bootstrapped=False) as store:
                if self._master is not None:
                    encrypt_new_store(store, self._master)
            new.rename(path)
        with LmdbStore.open(path, map_bytes=MAP_BYTES_DEFAULT) as store:
            store.history_bytes_max = store.backlog_bytes_max = 0
            yield store
            upgrade_store(store)


def restore_archive(
    reader: ArchiveReader,
    folder: str,
    at_ms: int,
    directory: Path,
    name: str,
    settings: Mapping[str, object],
    key_place: str | None,
    on_progress: OnProgress | None = None,
    upto: Version = LAST_POSITION,
    *,
    revived: Collection[str] = (),
    on_holes: Callable[[list[str]], object] = lambda _: None,
    keeps_encryption: bool = False,
) -> tuple[RestoredState, LaterAccess]:
    """Create the first node of a restored cluster, as `create_cluster` does for a new one.

    `key_place` says where the key is. With None, the restored cluster has no archive.
    With `upto`, later revocations are not read. `on_holes` may raise if some cannot be read.
    With `keeps_encryption`, the archive of an encrypted store needs a master key.
    Raises ConfigError, ArchiveError and StoreError. After a BucketError, a full disk or an
    interruption, the same call continues the work.
    """
    directory = directory.absolute()
    config, given = data_directory.checked_settings(directory, name, settings)
    data_directory.require_unused(directory)
    master = None if config.master_key is None else read_master_key(config.master_key, directory)
    place = directory.with_name(f".{directory.name}.restoring")
    with _unfinished(place, at_ms, master) as staging:
        state = reader.restore(folder, at_ms, staging.open, on_progress, upto)
        with LmdbStore.open(staging.store_path, readonly=True) as store, store.read() as before:
            old = archive_of(before)
            if keeps_encryption and master is None and old is not None and old.is_encrypted:
                raise ArchiveError(
                    "the store of the original was encrypted, and the new one would not be. Add "
                    "--master-key, or --yes to do without encryption. Nothing was restored"
                )
            access = find_later_access(before, reader if upto == LAST_POSITION else None, revived)
        if access.holes:
            on_holes(access.holes)
        with data_directory.new_directory(directory) as new:
            config = with_address(replace(config, directory=new))
            data_directory.write_settings(new / CONFIG_FILE, name, given)
            with (
                LmdbStore.open(staging.store_path, map_bytes=config.store.map_bytes) as store,
                store.write(may_use_reserve=True) as txn,
            ):
                retention_s = ARCHIVE_RETENTION_SECONDS_DEFAULT if old is None else old.retention_s

                def archive_row(cluster_key: bytes) -> list[Operation]:
                    if key_place is None:
                        return [Delete(SYSTEM_NAMESPACE, ARCHIVE_KEY)]
                    sealed = sealed_archive_key(cluster_key, reader.key)
                    row = ArchiveRow(reader.bucket.url, sealed, retention_s, key_place)
                    if old is not None:
                        is_kept = old.is_append_only or access.is_append_only
                        row = structs.replace(row, is_append_only=is_kept, unknown=old.unknown)
                    return [Put(SYSTEM_NAMESPACE, ARCHIVE_KEY, encode_value(row))]

                txn.set_identity(structs.replace(txn.identity, name=name))
                state = state._replace(queuing_edges=queuing_edges(txn))
                old_key = state.origin.cluster_key
                authority = found_restored_cluster(txn, old_key, config.names, archive_row)
                end_access(txn, access, time.time_ns() // 1_000_000)
                (new / CA_FILE).write_text(authority, encoding="ascii")
            staging.store_path.rename(new / STORE_DIRECTORY)
    return state, access


@contextmanager
def _unfinished(place: Path, at_ms: int, master: MasterKey | None) -> Iterator[_StagingDirectory]:
    """Yield the locked directory of a restore. Remove it unless the restore can be continued."""
    advice = f"The same command continues the restore; or remove {place}"
    has_earlier_work = exists(place)
    try:
        with private_folder(place) as private, (private / "lock").open("w") as lock:
            staging = _StagingDirectory(private, at_ms, master)
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            try:
                yield staging
            except BucketError as error:
                raise BucketError(f"{error}. {advice}") from error
            except StoreFull as error:
                raise StoreFull(f"the disk of {place} is full. Make room. {advice}") from error
            except StoreVersionError, ObjectTooNew:
                if not has_earlier_work:  # a newer release can continue that
                    shutil.rmtree(place)
                raise
            except ArchiveError, StoreError:
                # A wrong key or time fails before a store is opened, and keeps the earlier work.
                if staging.store_path != private or not any(map(is_dir, place.iterdir())):
                    shutil.rmtree(place)
                raise
            shutil.rmtree(place)
    except BlockingIOError as error:
        raise ConfigError(f"another restore is using {place}; wait for it") from error
    except OSError as error:
        raise ConfigError(f"{place} cannot be written: {error.strerror}") from error


def rehearse_restore(
    reader: ArchiveReader, folder: str, upto: Version, on_progress: OnProgress | None = None
) -> RestoredState:
    """Run `restore_archive` up to a position in a temporary directory, and remove the new node."""
    with _temporary_directory() as place:
        try:
            return restore_archive(
                reader, folder, NEWEST_MS, place / "node", "rehearsal", {}, "", on_progress, upto
            )[0]
        except BucketError as error:
            raise BucketError(str(error.__cause__)) from error  # without the advice to continue


def open_archive(
    reader: ArchiveReader,
    folder: str,
    at_ms: int,
    on_progress: OnProgress | None = None,
) -> tuple[Replica, RestoredState]:
    """Return a reader of the state at a time, and that state. The caller closes the reader.

    The state is restored into the directory for temporary files. Only this user can read it, and
    its files are removed as soon as they are open. Readers see the keys as of that time, even those
    that have expired since.
    """
    with _temporary_directory() as place:
        staging = _StagingDirectory(place, at_ms)
        state = reader.restore(folder, at_ms, staging.open, on_progress)
        now_s = min(at_ms / 1_000, time.time())
        return Replica(staging.store_path, now=lambda: now_s, readahead=True), state


@contextmanager
def _temporary_directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="kvp2p-archive-") as place:
        try:
            yield Path(place)
        except StoreFull as error:
            raise StoreFull(
                f"the disk of {Path(place).parent} is full. Set TMPDIR to a directory with room "
                "for all data of the cluster"
            ) from error
