"""Writes a backup of a node: one file with everything that is needed to restore it.

Decides: the contents and the layout of a backup file.
Keeps true:
* The node may run meanwhile. The store in the backup is one committed state [I4], with every write
  that was acknowledged before the copy began.
* The file is complete or does not exist: it is written under another name, synced and renamed. An
  existing file is replaced only on request.
* Only its owner can read it, because it has all values and the keys of the node.
In and out: a data directory in, a file out.

The file is an uncompressed tar with these files, in this order:

    manifest.json   8192 bytes, see below; first in the file, but written last
    kvp2p.toml      the settings
    store.mdb       the compacted store. It has another name than in a data directory, because
                    unpacking is not enough: `restore.py` must also mark the store
"""

from __future__ import annotations

import hashlib
import json
import re
import tarfile
import time
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO, Any, Final

import kvp2p
from kvp2p.client.steps import OnProgress
from kvp2p.core.errors import ConfigError, StoreError, StoreFormatError
from kvp2p.server.config import CONFIG_FILE, STORE_DIRECTORY, load_config
from kvp2p.server.supervisor.data_directory import NAME_FORM
from kvp2p.store.atomic_file import replace_atomically, sync_directory
from kvp2p.store.encryption.whole_store import encryption_state
from kvp2p.store.file_copy import FileCopy, open_file_copy
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.read_transaction import StoreReadTransaction

# `make_backup` refuses longer settings. A guess: real files are much shorter.
_SETTINGS_BYTES_MAX: Final = 1 << 20

"""Called with the number of bytes that are done, and with the approximate total."""


@dataclass(frozen=True, slots=True)
class Backup:
    """A finished backup."""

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
    if `directory` has no node. Raises StoreError if the store cannot be read, or if the file cannot
    be written or synced. An unfinished backup is removed. If only the directory of the finished
    backup cannot be synced, the backup stays.
    """
    file = file.absolute()
    if file.exists() and not file.is_file():
        raise ConfigError(f"{file} exists and is not a regular file; choose another name")
    if file.exists() and not overwrites:
        raise ConfigError(
            f"{file} already exists; choose another name, or replace it with --overwrite"
        )
    if not file.parent.is_dir():
        raise ConfigError(f"the directory {file.parent} does not exist")
    load_config(directory / CONFIG_FILE)
    settings = _small_file(directory / CONFIG_FILE)
    with (
        LmdbStore.open(directory / STORE_DIRECTORY, readonly=True) as store,
        open_file_copy(store) as file_copy,
    ):
        try:
            with replace_atomically(file, is_secret=True) as stream:
                manifest = _write(stream, settings, file_copy, on_progress)
                if file.exists() and not overwrites:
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


def _write(
    stream: IO[bytes],
    settings: bytes,
    file_copy: FileCopy,
    on_progress: OnProgress | None,
) -> Manifest:
    made_at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    stream.write(bytes(tarfile.BLOCKSIZE + MANIFEST_BYTES))  # reserved for the manifest
    files = {CONFIG_FILE: _add(stream, CONFIG_FILE, [settings])}
    files[STORE_FILE] = _add(stream, STORE_FILE, _with_progress(file_copy, on_progress))
    stream.write(bytes(2 * tarfile.BLOCKSIZE))  # marks the end of a tar
    manifest = describe_store(
        file_copy.reader, made_by=kvp2p.__version__, made_at=made_at, files=files
    )
    stream.seek(0)
    stream.write(_header(MANIFEST_FILE, MANIFEST_BYTES) + manifest.encode())
    return manifest


def _with_progress(file_copy: FileCopy, on_progress: OnProgress | None) -> Iterator[bytes]:
    done, total = 0, file_copy.bytes_in_use
    for chunk in file_copy.chunks():
        yield chunk
        done += len(chunk)
        if on_progress is not None:
            on_progress(done, max(done, total))


def _small_file(path: Path) -> bytes:
    content = path.read_bytes()
    if len(content) > _SETTINGS_BYTES_MAX:
        raise ConfigError(f"{path} is {len(content)} bytes; the limit is {_SETTINGS_BYTES_MAX}")
    return content


def _add(stream: IO[bytes], name: str, chunks: Iterable[bytes]) -> StoredFile:
    """Write a file into the tar. Its tar header is written last, because it contains the length."""
    header_at = stream.tell()
    stream.write(bytes(tarfile.BLOCKSIZE))
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    length = 0
    for chunk in chunks:
        stream.write(chunk)
        digest.update(chunk)
        length += len(chunk)
    stream.write(bytes(-length % tarfile.BLOCKSIZE))
    end_at = stream.tell()
    stream.seek(header_at)
    stream.write(_header(name, length))
    stream.seek(end_at)
    return StoredFile(bytes=length, blake2b=digest.hexdigest())


def _header(name: str, length: int) -> bytes:
    info = tarfile.TarInfo(name)
    info.size = length
    info.mode = 0o600
    info.mtime = int(time.time())
    header = info.tobuf(tarfile.GNU_FORMAT)  # supports files over 8 GiB
    assert len(header) == tarfile.BLOCKSIZE
    return header


# --- The manifest of a backup file: its files, its node and its time.
#
# Decides: the fields, and the valid form of each.
# Keeps true: every field of a decoded `Manifest` has a valid form. In a damaged file, its value can
# still be wrong. So `restore.py` compares all fields with the files and the store, except `made_at`
# and `made_by`.
# In and out: MANIFEST_BYTES bytes, JSON padded with spaces.

BACKUP_FORMAT: Final = 1
MANIFEST_FILE: Final = "manifest.json"
STORE_FILE: Final = "store.mdb"
MANIFEST_BYTES: Final = 8_192
DIGEST_BYTES: Final = 32

# The greatest number that a manifest may have. No file has more bytes.
_COUNT_MAX: Final = (1 << 63) - 1
_HEX_ID: Final = re.compile("[0-9a-f]{32}"), "32 lower-case hex digits"
_FORMS: Final = {
    "made_by": (re.compile("[0-9A-Za-z.+_-]{1,64}"), "a version"),
    "made_at": (
        re.compile("[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}Z"),
        "a time like 2026-01-31T23:59:59Z",
    ),
    "cluster_id": _HEX_ID,
    "node_id": _HEX_ID,
    "name": (NAME_FORM, "the name of a node"),
    "state_hash": _HEX_ID,
    "blake2b": (re.compile("[0-9a-f]{64}"), "64 lower-case hex digits"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredFile:
    """A file in a backup: its length and its BLAKE2b digest (32 bytes, in hex)."""

    bytes: int
    blake2b: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """The contents of a manifest. Ids and hashes are lower-case hex; `made_at` is UTC.

    `state_hash` is 0 for an encrypted store.
    """

    backup_format: int
    made_by: str
    made_at: str
    cluster_id: str
    node_id: str
    name: str
    state_hash: str
    other_members: int
    files: dict[str, StoredFile]

    def document(self) -> dict[str, Any]:
        """Return the fields as JSON values."""
        return asdict(self)

    def encode(self) -> bytes:
        """Return the bytes for the file."""
        text = json.dumps(self.document(), indent=1).encode()
        assert len(text) <= MANIFEST_BYTES, "a manifest has few and short fields"
        return text.ljust(MANIFEST_BYTES)


def describe_store(
    txn: StoreReadTransaction, *, made_by: str, made_at: str, files: dict[str, StoredFile]
) -> Manifest:
    """Return the manifest for a backup that contains the store as `txn` reads it.

    The state hash of an encrypted store is left out: one could use it to test a guess of a value.
    """
    identity = txn.identity
    state_hash = 0 if encryption_state(txn).is_encrypted else txn.state_hash
    return Manifest(
        backup_format=BACKUP_FORMAT,
        made_by=made_by,
        made_at=made_at,
        cluster_id=identity.cluster.hex(),
        node_id=identity.node.hex(),
        name=identity.name,
        state_hash=f"{state_hash:032x}",
        other_members=sum(member.node != identity.node for member in txn.members),
        files=files,
    )


def decode_manifest(raw: bytes, where: str) -> Manifest:
    """Decode a manifest. `where` is the file name for errors.

    Raises StoreFormatError for an invalid manifest and for a newer format.
    """
    try:
        document = _object(json.loads(raw), "the manifest")
        made_format, made_by = (
            _count(document, "backup_format", minimum=1),
            _text(document, "made_by"),
        )
        if made_format != BACKUP_FORMAT:  # another format may have other fields
            raise StoreFormatError(
                f"{where} is a backup of format {made_format}, made by kvp2p {made_by};"
                f" this version reads format {BACKUP_FORMAT}."
                f" Restore it with kvp2p {made_by} or newer"
            )
        return Manifest(
            backup_format=made_format,
            made_by=made_by,
            made_at=_text(document, "made_at"),
            cluster_id=_text(document, "cluster_id"),
            node_id=_text(document, "node_id"),
            name=_text(document, "name"),
            state_hash=_text(document, "state_hash"),
            other_members=_count(document, "other_members"),
            files=_files(_object(document.get("files"), "files")),
        )
    except (ValueError, RecursionError) as error:
        raise StoreFormatError(
            f"{where} is not a kvp2p backup, or it is damaged or incomplete:"
            f" its manifest is invalid ({error}). Use another backup"
        ) from error


def _files(document: dict[str, Any]) -> dict[str, StoredFile]:
    if set(document) != {CONFIG_FILE, STORE_FILE}:
        raise ValueError(
            f"the files are {', '.join(map(ascii, document))[:200] or 'missing'};"
            " a backup has kvp2p.toml and store.mdb"
        )
    files = {}
    for name, fields in document.items():
        file = _object(fields, name)
        files[name] = StoredFile(bytes=_count(file, "bytes"), blake2b=_text(file, "blake2b"))
    return files


def _object(value: object, what: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ValueError(f"{what} must be an object")  # noqa: TRY004  callers handle ValueError only
    return value


def _count(document: dict[str, Any], name: str, minimum: int = 0) -> int:
    value = document.get(name)
    if type(value) is not int or not minimum <= value <= _COUNT_MAX:
        raise ValueError(f"{name} {_describe_invalid(value)}; it must be a number from {minimum}")
    return value


def _text(document: dict[str, Any], name: str) -> str:
    value = document.get(name)
    form, words = _FORMS[name]
    if not isinstance(value, str) or not form.fullmatch(value):
        raise ValueError(f"{name} {_describe_invalid(value)}; it must be {words}")
    return value


def _describe_invalid(value: object) -> str:
    return "is missing" if value is None else f"is {ascii(value)[:80]}"
