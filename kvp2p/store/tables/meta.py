"""The table `meta`: values that describe the whole store, such as its position and its vote.

Decides: the name and encoding of each value. A record is the JSON of its Struct. Integers are
big-endian.
Keeps true: decoding returns the value that was encoded. Invalid bytes raise StoreFormatError.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from kvp2p.core import ids
from kvp2p.core.data.admission import Credentials
from kvp2p.core.data.edges import EdgeProgress, Enrolment
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.messages import Member
from kvp2p.core.data.outbox import OutboxTotals
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.data.unknown_fields import Record, needs_upgrade, record_of
from kvp2p.core.errors import RemoteProtocolError, StoreFormatError, StoreVersionError
from kvp2p.core.formats import short_array
from kvp2p.core.ids import VERSION_BYTES, VERSION_ZERO, DiskId, Version
from kvp2p.core.state.store_port import Identity, LostRange, Purged, Recount, TermVote
from kvp2p.store.tables.history import HistoryTotals
from kvp2p.store.tables.layout import TOTALS_BYTES, decode_totals, encode_totals, split_key

SECRET_PREFIX: Final = b"secret_"


@dataclass(frozen=True, slots=True)
class Field[T]:
    """A value of the table `meta`: its key, its encoding, and the default if the key is absent.

    In an encrypted store, the value is encrypted if its name begins with `secret_`. The first byte
    of its encoding must be below 0x80, as in JSON.
    """

    name: bytes
    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]
    absent: T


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
    totals = raw[1 : 1 + TOTALS_BYTES]
    full_key = raw[1 + TOTALS_BYTES :]
    if len(full_key) < ids.ID_BYTES:
        raise ValueError(f"a recount cannot have {len(raw)} bytes")
    return Recount(*split_key(full_key), decode_totals(totals))


def _record_field[T](name: bytes, kind: type[T], absent: T) -> Field[T]:
    return Field(name, msgspec.json.encode, msgspec.json.Decoder(kind).decode, absent)


def _object_field[R: Record, T](name: bytes, kind: type[R], absent: T) -> Field[R | T]:
    """Return a field whose record keeps ignorable unknown fields. A critical one is an error."""

    def encode(record: R | T) -> bytes:
        assert isinstance(record, Record), "an absent record is never written"
        return encode_value(record)

    def decode(raw: bytes) -> R:
        record = record_of(msgspec.json.decode(raw, type=dict), kind)
        if record.critical_fields:
            raise StoreVersionError(needs_upgrade(f"the store's {name.decode()}", record))
        return record

    return Field(name, encode, decode, absent)


def _version_field(name: bytes) -> Field[Version]:
    return Field(name, bytes, _decode_version, VERSION_ZERO)


def _count_field(name: bytes) -> Field[int]:
    return Field(
        name, lambda number: number.to_bytes(8, "big"), lambda raw: int.from_bytes(raw, "big"), 0
    )


IDENTITY: Final[Field[Identity | None]] = _object_field(b"identity", Identity, None)
EPOCH: Final = _record_field(b"epoch", Epoch, Epoch())
POSITION: Final = _version_field(b"position")
LOG_START: Final = _version_field(b"log_start")
UNCOVERED: Final = _version_field(b"uncovered")
GC_HORIZON: Final = _version_field(b"gc_horizon")
PURGED: Final = _record_field(b"purged", Purged, Purged())
JOURNAL_FORK: Final = _version_field(b"journal_fork")
LEFT_AT: Final = _version_field(b"left_at")
REJOIN_FORK: Final = _version_field(b"rejoin_fork")
# An encrypted store encrypts its totals. These two values contain totals, so they are secret too.
RECOUNT: Final[Field[Recount | None]] = Field(
    SECRET_PREFIX + b"recount", _encode_recount, _decode_recount, None
)
LOST_RANGES: Final[Field[tuple[LostRange, ...]]] = _record_field(
    SECRET_PREFIX + b"lost_ranges", tuple[LostRange, ...], ()
)
HISTORY_TOTALS: Final = _record_field(b"history", HistoryTotals, HistoryTotals())
# Readers cache tokens and namespaces until the totals of the system rows change. But each batch of
# queued writes changes those, and so does each sign-in. So while only the sessions of outboxes
# or the last uses of tokens change, or tokens are added, this value exists, and readers compare it
# instead. It is a hash of the totals after the first such change.
STEADY_GENERATION: Final[Field[bytes]] = Field(b"steady_generation", bytes, bytes, b"")
OUTBOX_TOTALS: Final = Field(
    b"outbox",
    lambda totals: msgspec.json.encode(short_array(totals, 2)),  # format 2 has two fields
    msgspec.json.Decoder(OutboxTotals).decode,
    OutboxTotals(),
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
CATCH_UP_TARGET: Final = _version_field(b"catch_up_target")
REMOVED_IN: Final[Field[bytes]] = Field(b"removed_in", bytes, bytes, b"")
TERM_VOTE: Final = _record_field(b"term_vote", TermVote, TermVote())
DISK: Final[Field[DiskId]] = Field(b"disk", bytes, _decode_disk, ids.FIRST_DISK)
MEMBERS: Final[Field[tuple[Member, ...]]] = _record_field(b"members", tuple[Member, ...], ())
CREDENTIALS: Final[Field[Credentials | None]] = _object_field(
    SECRET_PREFIX + b"credentials", Credentials, None
)
ENROLMENT: Final[Field[Enrolment | None]] = _object_field(b"enrolment", Enrolment, None)
EDGE_PROGRESS: Final[Field[EdgeProgress]] = _object_field(
    b"edge_progress", EdgeProgress, EdgeProgress()
)

FIELDS: Final[dict[str, Field[Any]]] = {
    "identity": IDENTITY,
    "epoch": EPOCH,
    "position": POSITION,
    "log_start": LOG_START,
    "uncovered": UNCOVERED,
    "gc_horizon": GC_HORIZON,
    "purged": PURGED,
    "journal_fork": JOURNAL_FORK,
    "left_at": LEFT_AT,
    "rejoin_fork": REJOIN_FORK,
    "recount": RECOUNT,
    "lost_ranges": LOST_RANGES,
    "history_totals": HISTORY_TOTALS,
    "backlog_bytes": BACKLOG_BYTES,
    "bootstrapped": BOOTSTRAPPED,
    "clock_offset_ms": CLOCK_OFFSET,
    "current_at_ms": CURRENT_AT,
    "catch_up_target": CATCH_UP_TARGET,
    "removed_in": REMOVED_IN,
    "term_vote": TERM_VOTE,
    "disk": DISK,
    "members": MEMBERS,
    "credentials": CREDENTIALS,
    "enrolment": ENROLMENT,
    "edge_progress": EDGE_PROGRESS,
    "outbox_totals": OUTBOX_TOTALS,
}
"""All values of the table except the format, by the name of their property in a transaction."""


def decode_field[T](field: Field[T], raw: bytes | None) -> T:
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


def cached_field[T](field: Field[T], raw: bytes | None, decoded: Decoded) -> T:
    """Decode a value of the table, or take it from the cache. Threads may share the cache."""
    cached = decoded.get(field.name)
    if cached is not None and cached[0] == raw:
        value: T = cached[1]
        return value
    raw = raw and bytes(raw)  # it may be a view of the file
    value = decode_field(field, raw)
    decoded[field.name] = (raw, value)
    return value
