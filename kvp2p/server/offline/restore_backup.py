"""Creates a data directory from a backup file, or reads the keys in a backup without a node.

Unpacking the file is not enough. A restored member has forgotten the votes and acks that it sent
after the backup, and Raft relies on them. So a restore checks the files against the manifest, and
then changes the store so that a node can safely start on it.

Keeps true:
* Each file matches its length and digest, and the store matches the node and the state hash in the
  manifest. Otherwise nothing is restored.
* The new directory is complete or does not exist, as after `kvp2p init`.
* A restored member leads only after it has caught up with a peer, because other members may have
  newer acknowledged writes [I2]. With `leads_alone` the operator confirms that no other member has
  newer writes, and the member leads a new epoch at once.
* The store gets a new disk id, because it has forgotten the votes of its node since the
  backup [I2].
* A node that leads alone has no archive. The archive in the backup may have been stopped since,
  because its key has leaked. And a rehearsal must not write to the bucket of the original.
* A node that leads alone repeats the revocations that this archive has (`later_access.py`). Any
  other one gets them from its peers.
* The cluster version stays as it is in the backup.
* The offset to the leader's clock is removed from the store, because it was measured at another
  time, and perhaps on another machine [I7].
"""

import hashlib
import os
import secrets
import shlex
import tarfile
import tempfile
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import IO

from kvp2p.atomic_file import sync_directory
from kvp2p.core.data.operations import Delete
from kvp2p.core.errors import (
    ArchiveError,
    ConfigError,
    MasterKeyError,
    StoreCorrupt,
    StoreError,
    StoreFormatError,
)
from kvp2p.core.ids import DISK_BYTES, EPOCH_BYTES, DiskId, EpochId
from kvp2p.core.state.apply import apply_batch, mark_restored, write_alone
from kvp2p.core.state.archive_backlog import ARCHIVE_ROW, archive_of
from kvp2p.core.state.batches import ForkBatch
from kvp2p.runtime.config import CONFIG_FILE, STORE_DIRECTORY, edit_settings
from kvp2p.runtime.objects.archive_reader import ArchiveReader
from kvp2p.runtime.objects.object_store import (
    PROBE_PAUSES_SECONDS,
    ObjectStoreBucket,
    archive_key_of,
)
from kvp2p.schema.response import OnProgress
from kvp2p.server.offline import backup
from kvp2p.server.offline.backup import MANIFEST_FILE, STORE_FILE, Manifest, StoredFile
from kvp2p.server.offline.data_directory import new_directory
from kvp2p.server.offline.later_access import LaterAccess, end_access, find_later_access
from kvp2p.server.offline.restored_cluster import queuing_edges
from kvp2p.store.encryption.master_key import only_known_keys, setting_of
from kvp2p.store.file_locks import DATA_FILE
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.reads.replica import Replica
from kvp2p.store.upgrade import upgrade_store

_CHUNK_BYTES = 1 << 20
_PLACES = {CONFIG_FILE: CONFIG_FILE, STORE_FILE: f"{STORE_DIRECTORY}/{DATA_FILE}"}


@dataclass(frozen=True, slots=True)
class Restored:
    """A restored data directory.

    If `is_marked`, the member leads only after it has caught up with a peer. An edge never leads. A
    member that leads alone does not continue its archive: `stopped_archive` has that URL, or "".
    Only such a member has `access`.
    """

    directory: Path
    manifest: Manifest
    is_marked: bool
    is_edge: bool
    stopped_archive: str
    queuing_edges: tuple[str, ...]
    access: LaterAccess | None


def restore_backup(
    source: Path | IO[bytes],
    directory: Path,
    *,
    leads_alone: bool = False,
    revived: Collection[str] = (),
    master_key: str | None = None,
    on_progress: OnProgress | None = None,
) -> Restored:
    """Create a data directory from a backup: a file, or a stream with a `name` for messages.

    `master_key` is the new value of this setting; by default the setting of the backup is used.
    Raises MasterKeyError if the store is encrypted and the key is missing or wrong, or if the
    backup names a command for it. Raises ConfigError if the directory is not empty. Raises
    StoreFormatError for an invalid or newer manifest, StoreCorrupt for other damage, and StoreError
    if the disk cannot read the file. An error leaves no directory behind.
    """
    file = _name_of(source)
    with _open(source, file) as archive:
        manifest = _read_manifest(archive, file)
        with new_directory(directory) as new:
            (new / STORE_DIRECTORY).mkdir(mode=0o700)
            _unpack(archive, file, manifest, new, on_progress)
            setting = setting_of(new)
            if master_key is not None:
                edit_settings(new / CONFIG_FILE, {"master_key": master_key})
            elif setting is not None and setting.startswith("command:"):
                raise MasterKeyError(
                    f"{file} names a command that prints its master key. An attacker may have"
                    " changed the file, so check the command. If you want to run it, add"
                    f" --master-key {shlex.quote(setting)}"
                )
            try:
                is_edge, url, edges, access = _mark(
                    new, file, manifest, revived, leads_alone=leads_alone
                )
            except MasterKeyError as error:
                reason = str(error).replace(f"the store in {new}", "this backup").partition(". ")[0]
                raise MasterKeyError(
                    f"{file} is encrypted: {reason}. Say with --master-key where the right key is"
                ) from error
    is_marked = not (leads_alone or is_edge)
    return Restored(directory.absolute(), manifest, is_marked, is_edge, url, edges, access)


def _name_of(source: Path | IO[bytes]) -> str:
    return str(source if isinstance(source, Path) else source.name)


@contextmanager
def _open(source: Path | IO[bytes], file: str) -> Iterator[tarfile.TarFile]:
    """Open a backup for one pass from its beginning to its end."""
    with ExitStack() as stack:
        try:
            stream = stack.enter_context(source.open("rb")) if isinstance(source, Path) else source
            archive = stack.enter_context(tarfile.open(None, "r|", stream, _CHUNK_BYTES))
        except tarfile.TarError as error:
            raise StoreFormatError(
                f"{file} is not a kvp2p backup, or it is damaged: {error}. Use another backup"
            ) from error
        except OSError as error:
            raise ConfigError(f"{file} cannot be read: {error.strerror}") from error
        yield archive
        # Read the end of the tar too, or the program that writes into a pipe would fail.
        with suppress(OSError):
            stream.read(_CHUNK_BYTES)


@contextmanager
def _reading(file: str, what: str) -> Iterator[None]:
    """Report read errors of the block as errors of the backup file, not of the new directory."""
    try:
        yield
    except tarfile.TarError as error:
        raise StoreCorrupt(
            f"{file} is damaged or incomplete: {what} cannot be read ({error}). Use another backup"
        ) from error
    except OSError as error:
        raise StoreError(f"{file} cannot be read: {error.strerror}") from error


def _read_manifest(archive: tarfile.TarFile, file: str) -> Manifest:
    with _reading(file, MANIFEST_FILE):
        try:
            name, content = _next_file(archive)
            raw = content.read(backup.MANIFEST_BYTES)
        except tarfile.TarError as error:
            raise StoreFormatError(
                f"{file} is not a kvp2p backup, or it is damaged or incomplete: it has no manifest"
                f" ({error}). Use another backup"
            ) from error
    if name != MANIFEST_FILE:
        raise StoreFormatError(
            f"{file} is not a kvp2p backup: its first file is {name!r}. Use a file that"
            " `kvp2p backup` has created"
        )
    return backup.decode_manifest(raw, file)


def _next_file(archive: tarfile.TarFile) -> tuple[str, IO[bytes]]:
    """Return the name and content of the next file. Raises TarError if there is none."""
    member = archive.next()
    content = archive.extractfile(member) if member is not None and member.isreg() else None
    if member is None or content is None:
        raise tarfile.ReadError("a file is missing")
    return member.name, content


def _unpack(
    archive: tarfile.TarFile,
    file: str,
    manifest: Manifest,
    new: Path,
    on_progress: OnProgress | None,
) -> None:
    left = dict(manifest.files)
    total = sum(stored.bytes for stored in left.values())
    done = 0
    while left:
        with _reading(file, ", ".join(left)):
            name, content = _next_file(archive)
        expected = left.pop(name, None)
        if expected is None:
            raise StoreCorrupt(
                f"{file} is damaged: it contains {name!r}, which is not in its manifest."
                " Use another backup"
            )
        digest = hashlib.blake2b(digest_size=backup.DIGEST_BYTES)
        length = 0
        descriptor = os.open(new / _PLACES[name], os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "wb") as target:
            for chunk in _chunks(content, file, name):
                target.write(chunk)
                digest.update(chunk)
                length += len(chunk)
                if on_progress is not None:
                    on_progress(done + length, total)
            target.flush()
            os.fsync(descriptor)
        done += length
        if StoredFile(bytes=length, blake2b=digest.hexdigest()) != expected:
            raise StoreCorrupt(
                f"{file} is damaged: {name} does not match its digest. Use another backup"
            )


def _chunks(content: IO[bytes], file: str, name: str) -> Iterator[bytes]:
    while True:
        with _reading(file, name):
            chunk = content.read(_CHUNK_BYTES)
        if not chunk:
            return
        yield chunk


def _mark(
    new: Path, file: str, manifest: Manifest, revived: Collection[str], *, leads_alone: bool
) -> tuple[bool, str, tuple[str, ...], LaterAccess | None]:
    """Mark the store as restored. Return the last four fields of `Restored`."""
    url = ""
    access = None
    clock_ms = time.time_ns() // 1_000_000
    # The settings are not checked here. They may include one that only a newer release knows.
    with LmdbStore.open(new / STORE_DIRECTORY) as store, ExitStack() as stack:
        with store.read() as reader:
            _compare(file, manifest, reader)
        upgrade_store(store)
        writer = stack.enter_context(store.write(may_use_reserve=True))
        is_edge = writer.enrolment is not None
        if is_edge and leads_alone:
            raise ConfigError(
                f"{file} is the backup of an edge, which cannot lead and has only some of the "
                "data; remove --lead-alone, or use the backup of a member"
            )
        edges = queuing_edges(writer)
        disk = DiskId(secrets.token_bytes(DISK_BYTES))
        mark_restored(writer, disk)
        if leads_alone:
            access = _later_access(writer, revived)
            epoch = EpochId(secrets.token_bytes(EPOCH_BYTES))
            apply_batch(writer, ForkBatch(epoch, disk, clock_ms))
            if (archive := archive_of(writer)) is not None:
                url = archive.url
                write_alone(writer, [Delete(*ARCHIVE_ROW)], clock_ms)
            end_access(writer, access, clock_ms)
    sync_directory(new / STORE_DIRECTORY)
    return is_edge, url, edges, access


def _later_access(txn: StoreReadTransaction, revived: Collection[str]) -> LaterAccess:
    """Read the archive that a backup names. That may fail: its loss is a reason to use a backup."""
    archive, credentials = archive_of(txn), txn.credentials
    if archive is None or credentials is None:
        return find_later_access(txn, None, revived)
    try:
        key = archive_key_of(credentials.cluster_key, archive)
        reader = ArchiveReader(ObjectStoreBucket(archive.url), key, pauses_s=PROBE_PAUSES_SECONDS)
        return find_later_access(txn, reader, revived)
    except ArchiveError as error:
        access = find_later_access(txn, None, revived)
        access.holes.append(str(error))
        return access


def _compare(file: str, manifest: Manifest, txn: StoreReadTransaction) -> None:
    """Raise StoreCorrupt if the store does not match the manifest."""
    document = manifest.document()
    stored = backup.describe_store(
        txn, made_by=manifest.made_by, made_at=manifest.made_at, files=manifest.files
    ).document()
    differing = ", ".join(name for name in document if document[name] != stored[name])
    if differing:
        raise StoreCorrupt(
            f"{file} is damaged: its manifest and its store differ in {differing}."
            " Use another backup"
        )


def open_backup(
    source: Path | IO[bytes],
    *,
    master_key: str | None = None,
    on_progress: OnProgress | None = None,
) -> tuple[Replica, Manifest]:
    """Return a reader of the store in a backup, and its manifest. The caller closes the reader.

    LMDB cannot read a store inside a tar file. So the backup is unpacked into the directory for
    temporary files. The arguments, checks and errors are those of `restore_backup`, but the
    setting `master_key` of the backup is ignored: the file may come from an attacker.

    The unpacked copy has the keys of the node. Only this user can read it, and its files are
    removed as soon as they are open. So no copy remains if the program is killed while it reads.
    Readers see the keys as of the time of the backup, even those that have expired since.
    """
    with tempfile.TemporaryDirectory(prefix="kvp2p-backup-") as folder:
        try:
            with only_known_keys() if master_key is None else nullcontext():
                restored = restore_backup(
                    source, Path(folder, "node"), master_key=master_key, on_progress=on_progress
                )
        except ConfigError as error:
            if not isinstance(error.__cause__, OSError) or folder not in str(error):
                raise
            raise StoreError(
                f"{_name_of(source)} cannot be unpacked in {Path(folder).parent}:"
                f" {error.__cause__.strerror}. Set TMPDIR to a directory with room for the backup"
            ) from error
        made_at = datetime.fromisoformat(restored.manifest.made_at).timestamp()
        return Replica(restored.directory, now=lambda: made_at, readahead=True), restored.manifest
