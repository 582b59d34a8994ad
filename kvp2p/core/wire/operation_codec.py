"""Encodes the operations of a write, and its outcome, in CBOR.

`core/data/operations.py` declares them. Most writes consist of *plain* Puts, which have only a
namespace, a key and a value. So `Packing.OPERATIONS` sends consecutive plain Puts to one namespace
as one `PlainPuts`.

A write has exactly one encoding. Decoding raises RemoteProtocolError, also for a write that exceeds
its limits [I9].
"""

from typing import Annotated, Final

from kvp2p.core.data.operations import (
    Operation,
    Outcome,
    Put,
    ValueField,
    check_conditions,
    check_write,
)
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.formats import ArrayStruct, KeyField, NamespaceField, Packing, length
from kvp2p.core.limits import OPS_PER_WRITE_MAX
from kvp2p.core.wire.array_codec import ArrayCodec, ArrayLayout
from kvp2p.core.wire.cbor import CborValue
from kvp2p.core.wire.packings import PACKERS, Array, Packer


class PlainPuts(ArrayStruct, frozen=True, tag=7):
    """The keys and values of plain Puts."""

    namespace: NamespaceField
    pairs: Annotated[list[tuple[KeyField, ValueField]], length(1, OPS_PER_WRITE_MAX), Packing.PAIRS]


_OPERATIONS: Final = ArrayCodec[Operation | PlainPuts](Operation | PlainPuts, "an operation")
_OUTCOME: Final = ArrayLayout(Outcome)


def _is_plain(put: Put) -> bool:
    return put == Put(put.namespace, put.key, put.value)


def encode_operations(operations: tuple[Operation, ...]) -> Array:
    """Return the array of the operations of one write."""
    check_conditions(operations)
    structs: list[Operation | PlainPuts] = []
    plain: PlainPuts | None = None
    for operation in operations:
        if type(operation) is Put and _is_plain(operation):
            if plain is None or plain.namespace != operation.namespace:
                plain = PlainPuts(operation.namespace, [])
                structs.append(plain)
            plain.pairs.append((operation.key, operation.value))
        else:
            plain = None
            structs.append(operation)
    return [*map(_OPERATIONS.to_array, structs)]


def _unpack_operations(arrays: Array) -> list[Operation]:
    if len(arrays) > OPS_PER_WRITE_MAX:
        raise RemoteProtocolError(f"a write has more than {OPS_PER_WRITE_MAX} operations")
    operations: list[Operation] = []
    plain_namespace = None
    for array in arrays:
        struct = _OPERATIONS.from_array(array)
        if isinstance(struct, PlainPuts):
            if struct.namespace == plain_namespace:
                raise RemoteProtocolError("Puts that follow each other must be in one list")
            plain_namespace = struct.namespace
            for key, value in struct.pairs:
                operations.append(Put(plain_namespace, key, value))
        elif type(struct) is Put and _is_plain(struct):
            raise RemoteProtocolError("a Put without options must be in a list of Puts")
        else:
            plain_namespace = None
            operations.append(struct)
    return operations


# The packers for messages that contain writes.
WRITE_PACKERS: Final = {
    **PACKERS,
    Packing.OPERATIONS: Packer(encode_operations, _unpack_operations),
}


def decode_operations(value: CborValue) -> tuple[Operation, ...]:
    """Decode and check the operations of one write. A linearizable read has none."""
    if type(value) is not list:
        raise RemoteProtocolError("the operations of a write must be an array")
    operations = tuple(_unpack_operations(value))
    check_write(operations)
    return operations


def encode_outcome(outcome: Outcome) -> Array:
    """Return the array of an outcome. Cut off the end of a message that is too long."""
    return _OUTCOME.to_array(outcome.shortened())


def decode_outcome(value: CborValue) -> Outcome:
    """Decode an outcome."""
    return _OUTCOME.from_array(value)
