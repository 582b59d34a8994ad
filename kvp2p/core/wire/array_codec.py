"""Turns declared Structs into the arrays of CBOR, and back.

The declaration of a message is its schema, so this module knows no message by name. An
`ArrayStruct` becomes an array of its tag and all its fields. An inner Struct is an inner array, and
a field with a `Packing` has that shorter form. Decoding raises RemoteProtocolError.

Keeps true
* A decoded field has the exact type and is within its limits. `True` is not a number, and text is
  not a byte string.
* Each Struct has one array: no field may be missing, even if it has a default. Only an array that
  may grow can lack those with defaults, because an older release does not send them.
* An error names the field. It never contains received text or bytes.
"""

import re
from collections.abc import Mapping
from enum import IntEnum
from types import NoneType
from typing import Annotated, Any, Final, get_args, get_origin

from msgspec import ValidationError, convert
from msgspec.structs import astuple, fields

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.formats import ArrayStruct, Packing
from kvp2p.core.wire import cbor
from kvp2p.core.wire.packings import PACKERS, Array, Packer

_NATIVE_TYPES: Final = (bytes,)  # without this, msgspec would accept text in base64 as bytes
_INDEX_IN_ERROR: Final = re.compile(r"(.*) - at `\$\[(\d+)\](.*)`")


class ArrayLayout[Struct: ArrayStruct]:
    """The array of one class of Structs."""

    def __init__(self, kind: type[Struct], packers: Mapping[Packing, Packer] = PACKERS) -> None:
        config = kind.__struct_config__
        self._kind = kind
        self._head = [] if config.tag is None else [config.tag]
        self._names = ["tag"] * len(self._head) + list(kind.__struct_fields__)
        self._may_grow = not config.forbid_unknown_fields
        defaults = kind.__struct_defaults__ if self._may_grow else ()
        self._count_min = len(self._names) - len(defaults)
        self._packed: list[tuple[int, Packer]] = []
        self._enums: list[int] = []
        for index, field in enumerate(fields(kind), start=len(self._head)):
            if packer := _packer_of(field.type, packers):
                self._packed.append((index, packer))
            elif _is_subclass(field.type, IntEnum):
                self._enums.append(index)

    def to_array(self, struct: Struct) -> Array:
        """Return the array of a Struct."""
        array: Array = [*self._head, *astuple(struct)]
        for index, packer in self._packed:
            if array[index] is not None:
                array[index] = packer.pack(array[index])
        for index in self._enums:
            array[index] = int(array[index])  # cbor2 is slow for subclasses
        return array

    def from_array(self, array: object) -> Struct:
        """Convert an array to a Struct, changing the array. The caller must call `check`."""
        count = self._count_min
        if type(array) is not list or (
            len(array) < count if self._may_grow else len(array) != count
        ):
            raise RemoteProtocolError(
                f"{self._kind.__name__} must be an array of {', '.join(self._names)}"
            )
        for index, packer in self._packed:
            # msgspec rejects all but a list, except an allowed null.
            if index < len(array) and type(array[index]) is list:
                try:
                    array[index] = packer.unpack(array[index])
                except RemoteProtocolError as error:
                    raise RemoteProtocolError(f"{self._name_of(index)}: {error}") from error
        try:
            return convert(array, self._kind, builtin_types=_NATIVE_TYPES)
        except ValidationError as error:
            raise RemoteProtocolError(_INDEX_IN_ERROR.sub(self._with_name, str(error))) from error

    def _name_of(self, index: int) -> str:
        return f"{self._kind.__name__}.{self._names[index]}"

    def _with_name(self, error: re.Match[str]) -> str:
        problem, index, inner_indexes = error.groups()
        return f"{self._name_of(int(index))}{inner_indexes}: {problem}"


def _is_subclass(declared: object, base: type) -> bool:
    return isinstance(declared, type) and issubclass(declared, base)


def _packer_of(declared: Any, packers: Mapping[Packing, Packer]) -> Packer | None:
    """Return the packer for the type of a field, or None if CBOR has its values as they are."""
    if _is_subclass(declared, ArrayStruct):
        layout = ArrayLayout(declared, packers)
        return Packer(layout.to_array, layout.from_array)
    arguments = get_args(declared)
    for argument in arguments:
        if isinstance(argument, Packing):
            return packers[argument]
    if get_origin(declared) is Annotated or NoneType in arguments:
        return _packer_of(arguments[0], packers)
    if Ellipsis in arguments and (inner := _packer_of(arguments[0], packers)):
        return Packer(
            pack=lambda structs: [*map(inner.pack, structs)],
            unpack=lambda arrays: [*map(inner.unpack, arrays)],
        )
    return None


class ArrayCodec[Struct: ArrayStruct]:
    """The arrays of a union of Structs with tags. `what` is their name in errors."""

    def __init__(
        self, union: object, what: str, packers: Mapping[Packing, Packer] = PACKERS
    ) -> None:
        self._what = what
        self._by_kind: dict[type[Struct], ArrayLayout[Struct]] = {
            kind: ArrayLayout(kind, packers) for kind in get_args(union)
        }
        self._by_tag = {
            kind.__struct_config__.tag: layout for kind, layout in self._by_kind.items()
        }
        assert len(self._by_tag) == len(self._by_kind), f"two kinds of {what} have the same tag"

    def to_array(self, struct: Struct) -> Array:
        """Return the array of a Struct."""
        return self._by_kind[type(struct)].to_array(struct)

    def from_array(self, array: object) -> Struct:
        """Convert an array to a Struct, changing the array. The caller must call `check`."""
        if type(array) is not list or not array:
            raise RemoteProtocolError(f"{self._what} must be an array that begins with its kind")
        tag = array[0]
        # `tag` must not be True, because a dictionary treats True as 1.
        if type(tag) is not int or tag not in self._by_tag:
            raise RemoteProtocolError(f"{self._what} has an unknown kind")
        return self._by_tag[tag].from_array(array)

    def encode(self, struct: Struct) -> bytes:
        """Return a Struct in CBOR."""
        return cbor.encode(self.to_array(struct))

    def decode(self, data: bytes, bytes_max: int) -> Struct:
        """Decode and check a Struct in CBOR."""
        struct = self.from_array(cbor.decode(data, bytes_max))
        struct.check()
        return struct
