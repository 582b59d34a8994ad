"""The manifest of a backup file: its files, its node and its time.

Decides: the fields, and the valid form of each.
Keeps true: every field of a decoded `Manifest` has a valid form. In a damaged file, its value can
still be wrong. So `restore.py` compares all fields with the files and the store, except `made_at`
and `made_by`.
In and out: MANIFEST_BYTES bytes, JSON padded with spaces.
"""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass
from typing import Any, Final

from kvp2p.config import CONFIG_FILE
from kvp2p.errors import StoreFormatError
from kvp2p.store.encryption import encryption_state
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.supervisor.data_directory import NAME_FORM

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
