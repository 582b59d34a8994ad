"""Writes a backup of a node: one file with everything that is needed to restore it.

A plain copy of a running node's file could mix the pages of several transactions. So this is an
online backup from a snapshot: LMDB copies the store within one read transaction
(`store/file_copy.py`). A manifest has the length and digest of each file, so that a restore
detects a damaged backup.

Keeps true:
* The node may run meanwhile. The store in the backup is the state at one position of the log, with
  every write that this node showed before. A store that has no such state is refused.
* The file is complete or does not exist: it is written under another name, synced and renamed. An
  existing file is replaced only on request.
* Only its owner can read it, because it has all values and the keys of the node.
* The store's format decides the layout. So until `kvp2p cluster finalize`, the release before can
  restore the file. A manifest may get fields that an older release can ignore.
* A backup into a stream has the same bytes, and needs no temporary file.

The file is an uncompressed tar with these files, in this order:

    manifest.json   8192 bytes, JSON padded with spaces
    kvp2p.toml      the settings
    store.mdb       the compacted store. It has another name than in a data directory, because
                    unpacking is not enough: `restore_backup.py` must also mark the store
"""

import hashlib
import json
import os
import stat
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import IO, Annotated, Any, Final

import msgspec
from msgspec import Meta, field

from kvp2p.atomic_file import replace_atomically, sync_directory
from kvp2p.core.bucket.promised_times import values_kept_until_ms
from kvp2p.core.errors import ConfigError, StoreError, StoreFormatError, StoreVersionError
from kvp2p.core.formats import INT64_MAX, Count, MapStruct, between
from kvp2p.core.state.whole_state import why_store_is_not_whole
from kvp2p.path_checks import exists, is_dir, is_file
from kvp2p.runtime.config import CONFIG_FILE, STORE_DIRECTORY, load_config
from kvp2p.schema.response import OnProgress
from kvp2p.server.offline.data_directory import NAME_FORM
from kvp2p.store.encryption.whole_store import encryption_state
from kvp2p.store.file_copy import FileCopy, open_file_copy
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables.store_format import format_in, too_new, unreleased
from kvp2p.version import CLUSTER_VERSIONS, __version__

MANIFEST_FILE: Final = "manifest.json"
STORE_FILE: Final = "store.mdb"
MANIFEST_BYTES: Final = 8_192
DIGEST_BYTES: Final = 32
# `make_backup` refuses longer settings. A guess: real files are much shorter.
_SETTINGS_BYTES_MAX: Final = 1 << 20
# For short moments, the store of a busy follower is not at one position of the log. So a backup
# retries. Both numbers are guesses.
_WAIT_SECONDS_MAX: Final = 5.0
_POLL_SECONDS: Final = 0.01
_Time = Annotated[str, Meta(pattern=r"^[0-9]{4}(-[0-9]{2}){2}T[0-9]{2}(:[0-9]{2}){2}Z\Z")]
_HexId = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]


class StoredFile(MapStruct, frozen=True, kw_only=True):
    """A file in a backup: its length and its BLAKE2b digest (32 bytes, in hex)."""

    bytes: Count = field(name="bytes")
    blake2b: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")] = field(name="blake2b")


class _ManifestHead(MapStruct, frozen=True, kw_only=True):
    """The fields that all releases keep. `cluster_version` is the format of the store."""

    cluster_version: Annotated[int, between(1, INT64_MAX)] = field(name="cluster_version")
    made_by: Annotated[str, Meta(pattern=r"^[0-9A-Za-z.+_-]{1,64}\Z")] = field(name="made_by")


class Manifest(_ManifestHead, frozen=True, kw_only=True):
    """The files, the node and the time (UTC) of a backup. `state_hash` is 0 for an encrypted store.

    Each field of a decoded manifest has a valid form. In a damaged file, its value can still be
    wrong. So `restore_backup.py` compares all fields with the files and the store, except `made_at`
    and `made_by`.
    """

    made_at: _Time = field(name="made_at")
    cluster_id: _HexId = field(name="cluster_id")
    node_id: _HexId = field(name="node_id")
    name: Annotated[str, Meta(pattern=rf"^{NAME_FORM.pattern}\Z")] = field(name="name")
    state_hash: _HexId = field(name="state_hash")
    other_members: Count = field(name="other_members")
    files: dict[str, StoredFile] = field(name="files")
    # until then the bucket has all its values; 0 without a bucket
    values_kept_until_ms: Count = field(name="values_kept_until_ms")

    def document(self) -> dict[str, Any]:
        """Return the fields as JSON values."""
        return dict(msgspec.to_builtins(self))

    def encode(self) -> bytes:
        text = json.dumps(self.document(), indent=1).encode()
        assert len(text) <= MANIFEST_BYTES, "a manifest has few and short fields"
        return text.ljust(MANIFEST_BYTES)


@dataclass(frozen=True, slots=True)
class Backup:
    """A finished backup. `file` is `-` for a stream."""

    file: Path
    file_bytes: int
    manifest: Manifest


def make_backup(
    directory: Path,
    file: Path,
    *,
    overwrites: bool = False,
    on_progress: OnProgress | None = None,
) -> Backup:
    """Write a backup of the node in `directory` into `file`. The node may be running.

    Raises ConfigError if `file` exists (unless `overwrites`), if its directory does not exist, or
    if `directory` has no node. Raises StoreError if the store cannot be read or is not whole, or if
    the file cannot be written or synced. An unfinished backup is removed. If only the directory of
    the finished backup cannot be synced, the backup stays.
    """
    file = file.absolute()
    if exists(file) and not is_file(file):
        raise ConfigError(
            f"{file} exists and is not a regular file; choose another name, or - for stdout"
        )
    if exists(file) and not overwrites:
        raise ConfigError(
            f"{file} already exists; choose another name, or replace it with --overwrite"
        )
    if not is_dir(file.parent):
        raise ConfigError(f"the directory {file.parent} does not exist")
    with _contents_of(directory) as (settings, file_copy):
        try:
            with replace_atomically(file, is_secret=True) as stream:
                # The head has the length and the digest of the store, so it is written last.
                stream.seek(3 * tarfile.BLOCKSIZE + MANIFEST_BYTES + len(_padded(settings)))
                store = _copy(file_copy, stream.write, on_progress)
                stream.write(_end(store))
                manifest = _manifest(file_copy, settings, store)
                stream.seek(0)
                stream.write(_head(manifest, settings))
                if exists(file) and not overwrites:
                    raise ConfigError(
                        f"another program has created {file} in the meantime; choose another name"
                    )
        except OSError as error:
            raise StoreError(
                f"{file} cannot be written: {error}. The unfinished backup was removed"
            ) from error
        try:
            sync_directory(file.resolve().parent)
        except OSError as error:
            raise StoreError(
                f"{file} is complete, but its directory cannot be synced: {error}."
                " The file may be lost if this machine crashes"
            ) from error
    return Backup(file, file.stat().st_size, manifest)


def _make_private(stream: IO[bytes]) -> None:
    """If a stream is a file, as a shell creates it for `>`, let only its owner use it."""
    with suppress(OSError):  # it has no descriptor, or its owner decides
        if stat.S_ISREG(mode := os.fstat(stream.fileno()).st_mode):
            os.fchmod(stream.fileno(), mode & 0o700)


def stream_backup(
    directory: Path, stream: IO[bytes], *, on_progress: OnProgress | None = None
) -> Backup:
    """Write a backup of the node in `directory` into a stream, such as a pipe.

    A stream cannot seek, so the store is copied twice in one transaction: the first copy only finds
    its length and digest. Raises the errors of the stream, and those of `make_backup` for the node.
    """
    report = on_progress or (lambda _done, _total: None)
    _make_private(stream)
    with _contents_of(directory) as (settings, file_copy):
        store = _copy(file_copy, len, lambda done, total: report(done // 2, total))
        manifest = _manifest(file_copy, settings, store)
        head = _head(manifest, settings)
        end = _end(store)
        stream.write(head)
        sent = _copy(
            file_copy, stream.write, lambda done, total: report((total + done) // 2, total)
        )
        if sent != store:
            raise StoreError(
                f"two reads of the store in {directory} differ, so this backup cannot be restored."
                " Check the store with `kvp2p scrub`"
            )
        stream.write(end)
    return Backup(Path("-"), len(head) + store.bytes + len(end), manifest)


@contextmanager
def _contents_of(directory: Path) -> Iterator[tuple[bytes, FileCopy]]:
    """Yield the settings of a node, and its store at one position of the log."""
    load_config(directory / CONFIG_FILE)
    settings = _small_file(directory / CONFIG_FILE)
    with LmdbStore.open(directory / STORE_DIRECTORY, readonly=True) as store:
        deadline = time.monotonic() + _WAIT_SECONDS_MAX
        while True:
            with open_file_copy(store) as file_copy:
                if not (reason := why_store_is_not_whole(file_copy.reader)):
                    file_copy.check_records()
                    yield settings, file_copy
                    return
            if time.monotonic() >= deadline:
                raise StoreError(
                    f"the store in {directory} {reason}, so a backup would lack data. Nothing was"
                    " written. Let the node run and try again later, or back up another member. If"
                    " this lasts, see `kvp2p status`"
                )
            time.sleep(_POLL_SECONDS)


def _copy(
    file_copy: FileCopy, write: Callable[[bytes], object], on_progress: OnProgress | None
) -> StoredFile:
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    done = 0
    total = file_copy.bytes_in_use
    for chunk in file_copy.chunks():
        write(chunk)
        digest.update(chunk)
        done += len(chunk)
        if on_progress is not None:
            on_progress(done, max(done, total))
    return StoredFile(bytes=done, blake2b=digest.hexdigest())


def _manifest(file_copy: FileCopy, settings: bytes, store: StoredFile) -> Manifest:
    digest = hashlib.blake2b(settings, digest_size=DIGEST_BYTES).hexdigest()
    files = {CONFIG_FILE: StoredFile(bytes=len(settings), blake2b=digest), STORE_FILE: store}
    made_at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(file_copy.begun_at))
    return describe_store(file_copy.reader, made_by=__version__, made_at=made_at, files=files)


def _small_file(path: Path) -> bytes:
    content = path.read_bytes()
    if len(content) > _SETTINGS_BYTES_MAX:
        raise ConfigError(f"{path} is {len(content)} bytes; the limit is {_SETTINGS_BYTES_MAX}")
    return content


def _head(manifest: Manifest, settings: bytes) -> bytes:
    """Return the bytes of the tar before those of the store."""
    return (
        _header(MANIFEST_FILE, MANIFEST_BYTES)
        + manifest.encode()
        + _header(CONFIG_FILE, len(settings))
        + _padded(settings)
        + _header(STORE_FILE, manifest.files[STORE_FILE].bytes)
    )


def _padded(content: bytes) -> bytes:
    return content + bytes(-len(content) % tarfile.BLOCKSIZE)


def _end(store: StoredFile) -> bytes:
    """Return the padding of the store, and the two empty blocks that end a tar."""
    return bytes(-store.bytes % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)


def _header(name: str, length: int) -> bytes:
    info = tarfile.TarInfo(name)
    info.size = length
    info.mode = 0o600
    info.mtime = int(time.time())
    header = info.tobuf(tarfile.GNU_FORMAT)  # supports files over 8 GiB
    assert len(header) == tarfile.BLOCKSIZE
    return header


def describe_store(
    txn: StoreReadTransaction, *, made_by: str, made_at: str, files: dict[str, StoredFile]
) -> Manifest:
    """Return the manifest for a backup that contains the store as `txn` reads it.

    The state hash of an encrypted store is left out: one could use it to test a guess of a value.
    """
    identity = txn.identity
    made_ms = 1_000 * int(datetime.fromisoformat(made_at).timestamp())
    state_hash = 0 if encryption_state(txn).is_encrypted else txn.state_hash
    return Manifest(
        cluster_version=format_in(txn.tables).version,
        made_by=made_by,
        made_at=made_at,
        cluster_id=identity.cluster.hex(),
        node_id=identity.node.hex(),
        name=identity.name,
        state_hash=f"{state_hash:032x}",
        other_members=sum(member.node != identity.node for member in txn.members),
        files=files,
        values_kept_until_ms=values_kept_until_ms(txn, made_ms),
    )


def decode_manifest(raw: bytes, where: str) -> Manifest:
    """Decode a manifest. `where` is the file name for errors.

    Raises StoreFormatError for an invalid manifest, and StoreVersionError for a newer format.
    """
    try:
        document = json.loads(raw)
        if isinstance(document, dict) and "backup_format" in document:
            raise StoreVersionError(unreleased(f"the backup {where}"))
        head = msgspec.convert(document, _ManifestHead)
        if head.cluster_version > CLUSTER_VERSIONS.newest:
            what = f"the backup {where}"
            raise StoreVersionError(too_new(what, head.cluster_version, head.made_by))
        manifest = msgspec.convert(document, Manifest)
        datetime.fromisoformat(manifest.made_at)  # its form also allows a month 13
        if set(manifest.files) != {CONFIG_FILE, STORE_FILE}:
            raise ValueError(
                f"the files are {', '.join(map(ascii, manifest.files))[:200] or 'missing'};"
                " a backup has kvp2p.toml and store.mdb"
            )
        return manifest
    except (msgspec.ValidationError, ValueError, RecursionError) as error:
        raise StoreFormatError(
            f"{where} is not a kvp2p backup, or it is damaged or incomplete:"
            f" its manifest is invalid ({error}). Use another backup"
        ) from error
