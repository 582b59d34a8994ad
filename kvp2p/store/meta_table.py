"""The table `meta`: values that describe the whole store, such as its vector and its format.

Decides: the name and encoding of each value. JSON is compact with sorted keys, integers are
big-endian.
Keeps true: decoding returns the value that was encoded. Invalid bytes raise StoreFormatError.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any, Final, Generic, TypeVar

from kvp2p import __version__
from kvp2p.core.data.messages import Designation, Member
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.transaction.store_port import NOTHING_PURGED, Identity, Purged
from kvp2p.credentials import Credentials, decode_credentials, encode_credentials
from kvp2p.errors import RemoteProtocolError, StoreFormatError
from kvp2p.ids import (
    DISK_BYTES,
    FIRST_DISK,
    ISSUER_BYTES,
    VERSION_BYTES,
    VERSION_ZERO,
    AccountId,
    ClusterId,
    DiskId,
    Issuer,
    NodeId,
    Version,
)
from kvp2p.store.history_table import HistoryTotals

T = TypeVar("T")

FORMAT_VERSION: Final = 5  # raise it with each change of the layout or of an encoding
FORMAT_KEY: Final = b"format"

SECRET_PREFIX: Final = b"secret_"

_DESIGNATION_BYTES = 4 + ISSUER_BYTES + 16


@dataclass(frozen=True, slots=True)
class Field(Generic[T]):
    """A value of the table `meta`: its key, its encoding, and the default if the key is absent.

    In an encrypted store, the value is encrypted if its name begins with `secret_`. The first byte
    of its encoding must be below 0x80, as in JSON.
    """

    name: bytes
    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]
    absent: T


def _compact(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), sort_keys=True).encode()


def encode_format() -> bytes:
    """Return the value of `format`: the format version, and the version of kvp2p."""
    return _compact({"format": FORMAT_VERSION, "made_by": __version__})


def check_format(raw: bytes | None, where: str) -> None:
    """Raise StoreFormatError unless `raw`, the value of `format`, names the current format."""
    try:
        fields = json.loads(raw or b"")
        made, made_by = int(fields["format"]), str(fields["made_by"])
    except (ValueError, KeyError, TypeError) as error:
        raise StoreFormatError(
            f"{where} is not a store of kvp2p: its format is missing. Use a directory that "
            "`kvp2p init` created"
        ) from error
    if made != FORMAT_VERSION:
        raise StoreFormatError(
            f"{where} has format {made}, made by kvp2p {made_by}; kvp2p {__version__} reads only "
            f"format {FORMAT_VERSION}. Use the kvp2p that made it, or create a new node with "
            "`kvp2p init`"
        )


def _encode_identity(identity: Identity) -> bytes:
    return _compact(
        {
            "account": identity.account.hex(),
            "cluster": identity.cluster.hex(),
            "name": identity.name,
            "node": identity.node.hex(),
        }
    )


def _decode_identity(raw: bytes) -> Identity:
    fields = json.loads(raw)
    return Identity(
        ClusterId(bytes.fromhex(fields["cluster"])),
        AccountId(bytes.fromhex(fields["account"])),
        NodeId(bytes.fromhex(fields["node"])),
        str(fields["name"]),
    )


def _encode_designation(designation: Designation | None) -> bytes:
    if designation is None:
        return b""
    return designation.term.to_bytes(4, "big") + designation.first_issuer + designation.node


def _decode_designation(raw: bytes) -> Designation | None:
    if not raw:
        return None
    if len(raw) != _DESIGNATION_BYTES:
        raise ValueError(f"a designation has {len(raw)} bytes, not {_DESIGNATION_BYTES}")
    return Designation(int.from_bytes(raw[:4], "big"), Issuer(raw[4:12]), NodeId(raw[12:]))


def _encode_members(members: tuple[Member, ...]) -> bytes:
    return _compact([{**asdict(member), "node": member.node.hex()} for member in members])


def _decode_members(raw: bytes) -> tuple[Member, ...]:
    return tuple(
        Member(**{**fields, "node": NodeId(bytes.fromhex(fields["node"]))})
        for fields in json.loads(raw)
    )


def _encode_flag(flag: bool) -> bytes:
    return b"\x01" if flag else b"\x00"


def _decode_flag(raw: bytes) -> bool:
    return raw == b"\x01"


def _decode_version(raw: bytes) -> Version:
    if len(raw) != VERSION_BYTES:
        raise ValueError(f"a version has {len(raw)} bytes, not {VERSION_BYTES}")
    return Version(raw)


def _decode_disk(raw: bytes) -> DiskId:
    if len(raw) != DISK_BYTES:
        raise ValueError(f"the id of a disk has {len(raw)} bytes, not {DISK_BYTES}")
    return DiskId(raw)


def _vector_field(name: bytes) -> Field[VersionVector]:
    return Field(name, VersionVector.encode, VersionVector.decode, EMPTY_VECTOR)


IDENTITY: Final[Field[Identity | None]] = Field(
    b"identity", lambda one: _encode_identity(one) if one else b"", _decode_identity, None
)
VECTOR: Final = _vector_field(b"vector")
LOG_START: Final = _vector_field(b"log_start")
UNCOVERED: Final = _vector_field(b"uncovered")
SNAPSHOT_GC_HORIZON: Final[Field[Version]] = Field(
    b"gone_below", bytes, _decode_version, VERSION_ZERO
)
PURGED: Final[Field[Purged]] = Field(
    b"purged",
    lambda purged: purged.expired_s.to_bytes(8, "big") + purged.positions.encode(),
    lambda raw: Purged(VersionVector.decode(raw[8:]), int.from_bytes(raw[:8], "big")),
    NOTHING_PURGED,
)
HISTORY_TOTALS: Final[Field[HistoryTotals]] = Field(
    b"history",
    lambda totals: totals.added.to_bytes(8, "big") + totals.dropped.to_bytes(8, "big"),
    lambda raw: HistoryTotals(int.from_bytes(raw[:8], "big"), int.from_bytes(raw[8:], "big")),
    HistoryTotals(),
)
BOOTSTRAPPED: Final[Field[bool]] = Field(b"bootstrapped", _encode_flag, _decode_flag, False)
CLOCK_OFFSET: Final[Field[int]] = Field(
    b"clock_offset_ms",
    lambda offset_ms: offset_ms.to_bytes(8, "big", signed=True),
    lambda raw: int.from_bytes(raw, "big", signed=True),
    0,
)
RESTORED: Final[Field[bool]] = Field(b"restored", _encode_flag, _decode_flag, False)
DESIGNATION: Final[Field[Designation | None]] = Field(
    b"designation", _encode_designation, _decode_designation, None
)
PROMISE: Final[Field[Designation | None]] = Field(
    b"promise", _encode_designation, _decode_designation, None
)
LEADS_ALONE: Final[Field[bool]] = Field(b"leads_alone", _encode_flag, _decode_flag, False)
DISK: Final[Field[DiskId]] = Field(b"disk", bytes, _decode_disk, FIRST_DISK)
MEMBERS: Final[Field[tuple[Member, ...]]] = Field(b"members", _encode_members, _decode_members, ())
CREDENTIALS: Final[Field[Credentials | None]] = Field(
    SECRET_PREFIX + b"credentials",
    lambda one: encode_credentials(one) if one else b"",
    decode_credentials,
    None,
)

FIELDS: Final[dict[str, Field[Any]]] = {
    "identity": IDENTITY,
    "vector": VECTOR,
    "log_start": LOG_START,
    "uncovered": UNCOVERED,
    "snapshot_gc_horizon": SNAPSHOT_GC_HORIZON,
    "purged": PURGED,
    "history_totals": HISTORY_TOTALS,
    "bootstrapped": BOOTSTRAPPED,
    "clock_offset_ms": CLOCK_OFFSET,
    "restored": RESTORED,
    "leads_alone": LEADS_ALONE,
    "disk": DISK,
    "designation": DESIGNATION,
    "promise": PROMISE,
    "members": MEMBERS,
    "credentials": CREDENTIALS,
}
"""All values of the table except the format, by the name of their property in a transaction."""


def decode_field(field: Field[T], raw: bytes | None) -> T:
    """Decode a value of the table. Raises StoreFormatError for invalid bytes."""
    if raw is None:
        return field.absent
    try:
        return field.decode(raw)
    except (ValueError, KeyError, TypeError, RemoteProtocolError) as error:
        raise StoreFormatError(
            f"the store's {field.name.decode()} cannot be read: {error}"
        ) from error


Decoded = dict[bytes, tuple[bytes | None, Any]]
"""A cache of decoded values: name -> (bytes, decoded value). Changed bytes are decoded again."""


def cached_field(field: Field[T], raw: bytes | None, decoded: Decoded) -> T:
    """Decode a value of the table, or take it from the cache. Threads may share the cache."""
    cached = decoded.get(field.name)
    if cached is not None and cached[0] == raw:
        value: T = cached[1]
        return value
    value = decode_field(field, raw)
    decoded[field.name] = (raw, value)
    return value
