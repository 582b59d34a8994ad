"""The table `meta`: values that describe the whole store, such as its position and its format.

Decides: the name and encoding of each value. JSON is compact with sorted keys, integers are
big-endian.
Keeps true: decoding returns the value that was encoded. Invalid bytes raise StoreFormatError.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any, Final, Generic, TypeVar

import msgspec

from kvp2p.core import ids
from kvp2p.core.data.admission import Credentials, decode_credentials, encode_credentials
from kvp2p.core.data.edges import EdgeProgress, Enrolment
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.messages import Member
from kvp2p.core.errors import RemoteProtocolError, StoreFormatError
from kvp2p.core.ids import VERSION_BYTES, VERSION_ZERO, DiskId, NodeId, Version
from kvp2p.core.state.store_port import Identity, LostRange, Purged, Recount, TermVote
from kvp2p.store.tables.history import HistoryTotals
from kvp2p.store.tables.layout import META, TOTALS_BYTES, decode_totals, encode_totals, split_key
from kvp2p.store.tables.records import intact_value
from kvp2p.version import __version__

T = TypeVar("T")

FORMAT_VERSION: Final = 16  # raise it with each change of the layout or of an encoding
FORMAT_KEY: Final = b"format"

SECRET_PREFIX: Final = b"secret_"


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
    """Raise StoreFormatError unless `raw`, the record `format`, names the current format."""
    try:
        # Earlier formats have no checksums.
        fields = json.loads(intact_value(META, FORMAT_KEY, raw or b"") or raw or b"")
        made, made_by = int(fields["format"]), str(fields["made_by"])
    except (ValueError, KeyError, TypeError) as error:
        raise StoreFormatError(
            f"{where} is not a store of kvp2p: its format is missing or damaged. Use a directory "
            "that `kvp2p init` created. If this is one, replace this node, or restore a backup"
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
        ids.ClusterId(bytes.fromhex(fields["cluster"])),
        ids.AccountId(bytes.fromhex(fields["account"])),
        NodeId(bytes.fromhex(fields["node"])),
        str(fields["name"]),
    )


def _decode_term_vote(raw: bytes) -> TermVote:
    if len(raw) not in (4, 4 + ids.ID_BYTES):
        raise ValueError(f"a term with a vote cannot have {len(raw)} bytes")
    return TermVote(int.from_bytes(raw[:4], "big"), NodeId(raw[4:]) or None)


def _decode_epoch(raw: bytes) -> Epoch:
    if len(raw) % VERSION_BYTES != ids.EPOCH_BYTES:
        raise ValueError(f"an epoch cannot have {len(raw)} bytes")
    forks = (raw[at : at + VERSION_BYTES] for at in range(ids.EPOCH_BYTES, len(raw), VERSION_BYTES))
    return Epoch(ids.EpochId(raw[: ids.EPOCH_BYTES]), tuple(map(Version, forks)))


def _encode_members(members: tuple[Member, ...]) -> bytes:
    return _compact([{**asdict(member), "node": member.node.hex()} for member in members])


def _decode_members(raw: bytes) -> tuple[Member, ...]:
    return tuple(
        Member(**{**fields, "node": NodeId(bytes.fromhex(fields["node"]))})
        for fields in json.loads(raw)
    )


def _decode_version(raw: bytes) -> Version:
    if len(raw) != VERSION_BYTES:
        raise ValueError(f"a version has {len(raw)} bytes, not {VERSION_BYTES}")
    return Version(raw)


def _decode_disk(raw: bytes) -> DiskId:
    if len(raw) != ids.DISK_BYTES:
        raise ValueError(f"the id of a disk has {len(raw)} bytes, not {ids.DISK_BYTES}")
    return DiskId(raw)


def _encode_recount(recount: Recount | None) -> bytes:
    """Return 0x00, or 0x01 ‖ totals 48 ‖ namespace ‖ key."""
    if recount is None:
        return b"\0"
    return b"\1" + encode_totals(recount.totals) + recount.namespace + recount.upto


def _decode_recount(raw: bytes) -> Recount | None:
    if raw == b"\0":
        return None
    totals, full_key = raw[1 : 1 + TOTALS_BYTES], raw[1 + TOTALS_BYTES :]
    if len(full_key) < ids.ID_BYTES:
        raise ValueError(f"a recount cannot have {len(raw)} bytes")
    return Recount(*split_key(full_key), decode_totals(totals))


def _encode_history(totals: HistoryTotals) -> bytes:
    return totals.kept.to_bytes(8, "big") + totals.start.to_bytes(8, "big") + totals.unordered_upto


def _decode_history(raw: bytes) -> HistoryTotals:
    kept, start = int.from_bytes(raw[:8], "big"), int.from_bytes(raw[8:16], "big")
    return HistoryTotals(kept, _decode_version(raw[16:]), ids.Stamp(start))


def _version_field(name: bytes) -> Field[Version]:
    return Field(name, bytes, _decode_version, VERSION_ZERO)


def _count_field(name: bytes) -> Field[int]:
    return Field(
        name, lambda one: one.to_bytes(8, "big"), lambda raw: int.from_bytes(raw, "big"), 0
    )


IDENTITY: Final[Field[Identity | None]] = Field(
    b"identity", lambda one: _encode_identity(one) if one else b"", _decode_identity, None
)
EPOCH: Final[Field[Epoch]] = Field(
    b"epoch", lambda epoch: epoch.id + b"".join(epoch.forks), _decode_epoch, Epoch()
)
POSITION: Final = _version_field(b"position")
LOG_START: Final = _version_field(b"log_start")
UNCOVERED: Final = _version_field(b"uncovered")
GC_HORIZON: Final = _version_field(b"gc_horizon")
PURGED: Final[Field[Purged]] = Field(
    b"purged",
    lambda purged: purged.expired_s.to_bytes(8, "big") + purged.position,
    lambda raw: Purged(_decode_version(raw[8:]), int.from_bytes(raw[:8], "big")),
    Purged(),
)
REJOIN_FORK: Final = _version_field(b"rejoin_fork")
# An encrypted store hides its totals, and so these two parts of them too.
RECOUNT: Final[Field[Recount | None]] = Field(
    SECRET_PREFIX + b"recount", _encode_recount, _decode_recount, None
)
LOST_RANGES: Final[Field[tuple[LostRange, ...]]] = Field(
    SECRET_PREFIX + b"lost_ranges",
    msgspec.json.encode,
    msgspec.json.Decoder(tuple[LostRange, ...]).decode,
    (),
)
HISTORY_TOTALS: Final[Field[HistoryTotals]] = Field(
    b"history", _encode_history, _decode_history, HistoryTotals()
)
BACKLOG_BYTES: Final = _count_field(b"backlog_bytes")
BOOTSTRAPPED: Final[Field[bool]] = Field(
    b"bootstrapped", lambda flag: bytes([flag]), lambda raw: raw == b"\x01", False
)
CLOCK_OFFSET: Final[Field[int]] = Field(
    b"clock_offset_ms",
    lambda offset_ms: offset_ms.to_bytes(8, "big", signed=True),
    lambda raw: int.from_bytes(raw, "big", signed=True),
    0,
)
CURRENT_AT: Final = _count_field(b"current_at_ms")
TERM_VOTE: Final[Field[TermVote]] = Field(
    b"term_vote",
    lambda vote: vote.term.to_bytes(4, "big") + (vote.voted_for or b""),
    _decode_term_vote,
    TermVote(),
)
DISK: Final[Field[DiskId]] = Field(b"disk", bytes, _decode_disk, ids.FIRST_DISK)
MEMBERS: Final[Field[tuple[Member, ...]]] = Field(b"members", _encode_members, _decode_members, ())
CREDENTIALS: Final[Field[Credentials | None]] = Field(
    SECRET_PREFIX + b"credentials",
    lambda one: encode_credentials(one) if one else b"",
    decode_credentials,
    None,
)
ENROLMENT: Final[Field[Enrolment | None]] = Field(
    b"enrolment", msgspec.json.encode, msgspec.json.Decoder(Enrolment).decode, None
)
EDGE_PROGRESS: Final[Field[EdgeProgress]] = Field(
    b"edge_progress", msgspec.json.encode, msgspec.json.Decoder(EdgeProgress).decode, EdgeProgress()
)

FIELDS: Final[dict[str, Field[Any]]] = {
    "identity": IDENTITY,
    "epoch": EPOCH,
    "position": POSITION,
    "log_start": LOG_START,
    "uncovered": UNCOVERED,
    "gc_horizon": GC_HORIZON,
    "purged": PURGED,
    "rejoin_fork": REJOIN_FORK,
    "recount": RECOUNT,
    "lost_ranges": LOST_RANGES,
    "history_totals": HISTORY_TOTALS,
    "backlog_bytes": BACKLOG_BYTES,
    "bootstrapped": BOOTSTRAPPED,
    "clock_offset_ms": CLOCK_OFFSET,
    "current_at_ms": CURRENT_AT,
    "term_vote": TERM_VOTE,
    "disk": DISK,
    "members": MEMBERS,
    "credentials": CREDENTIALS,
    "enrolment": ENROLMENT,
    "edge_progress": EDGE_PROGRESS,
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
    raw = raw and bytes(raw)  # it may be a view of the file
    value = decode_field(field, raw)
    decoded[field.name] = (raw, value)
    return value
