"""The one way to declare a message or a stored record: a msgspec Struct with its limits.

There are two shapes, `ArrayStruct` and `MapStruct`, and both suit CBOR, MessagePack and JSON. This
module also has the types of fields that many formats share. msgspec checks types and limits when it
decodes, and not when code creates a Struct. `wire/DESIGN.md` has examples.

No name of a Python class or field is part of a format, so renaming one changes no bytes.
`tests/test_declared_formats.py` checks this.
"""

from enum import Enum, auto
from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import astuple

from kvp2p.core.data.row import CHUNK_ID_BYTES, ChunkId
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import (
    DISK_BYTES,
    EPOCH_BYTES,
    ID_BYTES,
    VERSION_BYTES,
    AccountId,
    ClusterId,
    DiskId,
    EpochId,
    NamespaceId,
    NodeId,
    Version,
    is_after_last_stamp,
)
from kvp2p.core.limits import KEY_BYTES_MAX, STAMP_MAX

# The limit of numbers to which the receiver adds something: the sum must fit into 64 bits.
INT64_MAX: Final = (1 << 63) - 1
UINT32_MAX: Final = (1 << 32) - 1


class ArrayStruct(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An array of the fields, in their order. A `tag=NUMBER`, if it has one, comes first."""

    def check(self) -> None:
        """Raise RemoteProtocolError if a received Struct breaks a rule that no type can express.

        `wire/array_codec.py` and the decoder of the unix socket call this. msgspec does not.
        """


def short_array(struct: ArrayStruct, fields_min: int) -> tuple[object, ...]:
    """Return the fields of a stored Struct without the defaults at their end.

    So a release that knows only `fields_min` of them can read it, until a later field is used.
    """
    fields = astuple(struct)
    count = len(fields)
    for default in reversed(struct.__struct_defaults__):
        if count == fields_min or fields[count - 1] != default:
            break
        count -= 1
    return fields[:count]


class MapStruct(Struct, frozen=True):
    """A map, or an object of JSON. Each field states its key: `field(name="key")`."""


class Packing(Enum):
    """A shorter form of a field in CBOR, as in `Annotated[Rows, Packing.TRIPLES]`.

    `wire/packings.py` explains each. MessagePack and JSON ignore them.
    """

    PAIRS = auto()
    TRIPLES = auto()
    STEPS = auto()
    SHARED_PREFIXES = auto()
    SIGNED = auto()
    OPERATIONS = auto()


def check_position(position: Version, what: str) -> None:
    """Reject a received position after the year 2262, when Linux's clock ends.

    A node that accepted the greatest stamp of 64 bits could never issue a greater one [I2].
    """
    if is_after_last_stamp(position):
        raise RemoteProtocolError(f"the stamp of {what} is above the limit of {STAMP_MAX}")


def between(least: int, greatest: int) -> Meta:
    """Return the limits of a number."""
    return Meta(ge=least, le=greatest)


def length(least: int, greatest: int) -> Meta:
    """Return the limits of the length of a byte string, a text or an array."""
    return Meta(min_length=least, max_length=greatest)


def exact_length(count: int) -> Meta:
    """Return the limits of a byte string, a text or an array with one valid length."""
    return length(count, count)


Count = Annotated[int, between(0, INT64_MAX)]
Unsigned = Annotated[int, Meta(ge=0)]  # CBOR and MessagePack limit it to 64 bits
AccountField = Annotated[AccountId, exact_length(ID_BYTES)]
ChunkField = Annotated[ChunkId, exact_length(CHUNK_ID_BYTES)]
ClusterField = Annotated[ClusterId, exact_length(ID_BYTES)]
DiskField = Annotated[DiskId, exact_length(DISK_BYTES)]
EpochField = Annotated[EpochId, exact_length(EPOCH_BYTES)]
KeyField = Annotated[bytes, length(1, KEY_BYTES_MAX)]
NamespaceField = Annotated[NamespaceId, exact_length(ID_BYTES)]
NodeField = Annotated[NodeId, exact_length(ID_BYTES)]
VersionField = Annotated[Version, exact_length(VERSION_BYTES)]
