"""A strict and deterministic subset of CBOR, which is safe to decode from a faulty peer.

cbor2 6.3 also accepts indefinite lengths, duplicate keys, cyclic references, regular expressions
and huge decimals. So `decode` checks the raw bytes before cbor2 reads them.

Allowed are integers from 0 to 2**64 - 1, byte strings, text, arrays, false, true and null. Lengths
are definite, the head of each item (its type and length) is as short as possible, arrays are nested
at most 8 levels deep, and nothing follows the item.

Keeps true
* Time and memory are proportional to the length of the payload, which has a limit [I9].
* Each value has exactly one encoding: `encode` turns a decoded value into the same bytes again.

Source: RFC 8949 (2020), section 4.2.1, deterministic encoding, without maps, tags, floats and
negative numbers.
"""

from typing import Final

import cbor2

from kvp2p.core.errors import RemoteProtocolError

CBOR_DEPTH_MAX: Final = 8  # nested arrays; the deepest message has 5 levels

CborValue = int | bytes | str | bool | None | list["CborValue"]

_TRUNCATED = "the payload ends inside an item"


def encode(value: CborValue) -> bytes:
    """Encode a value. Every head is as short as possible."""
    return cbor2.dumps(value)


def array_head(count: int) -> bytes:
    """Return the head of an array of `count` items. The caller appends the encoded items."""
    if count < 24:
        return bytes((0x80 | count,))
    width = 1 if count < 1 << 8 else 2 if count < 1 << 16 else 4
    return bytes((_ARRAY_OF_WIDTH[width],)) + count.to_bytes(width, "big")


def decode(data: bytes, bytes_max: int) -> CborValue:
    """Decode exactly one item. Raises RemoteProtocolError if `data` is invalid or too long."""
    if len(data) > bytes_max:
        raise RemoteProtocolError(f"a payload has {len(data)} bytes; the limit is {bytes_max}")
    _check(data)
    try:
        value: CborValue = cbor2.loads(data)
    except cbor2.CBORDecodeError as error:
        # `_check` finds all other errors, so this is text with invalid UTF-8.
        raise RemoteProtocolError(f"the payload is not valid CBOR: {error}") from error
    return value


def _check(data: bytes) -> None:
    """Check the heads of all items, and skip the contents of strings."""
    size = len(data)
    at = 0
    left = 1  # how many items of the innermost open array must still come
    outer: list[int] = []  # the same number for each array around it
    try:
        while left:
            head = data[at]
            width = _WIDTH_OF_HEAD[head]
            if width:
                at += width
            elif head == _BYTES_8 and data[at + 1] >= 24:
                at += 2 + data[at + 1]
            elif head == _BYTES_16 and data[at + 1]:
                at += 3 + (data[at + 1] << 8 | data[at + 2])
            elif head == _NUMBER_64 and data[at + 1 : at + 5] != b"\0\0\0\0":
                at += 9
            else:
                is_short_array = 0x80 <= head < 0x98
                argument, at = (
                    (head & 0x1F, at + 1) if is_short_array else _argument(data, at, head)
                )
                if head >= 0x80:
                    # Each item has at least one byte. So an array cannot have more items than
                    # there are bytes left. Otherwise cbor2 would allocate memory for them.
                    if argument > size - at:
                        raise RemoteProtocolError(_TRUNCATED)
                    if len(outer) >= CBOR_DEPTH_MAX:
                        raise RemoteProtocolError(
                            f"arrays are nested more than {CBOR_DEPTH_MAX} levels deep"
                        )
                    outer.append(left)
                    left = argument + 1
                elif head >= 0x40:
                    at += argument
            left -= 1
            while not left and outer:
                left = outer.pop() - 1
    except IndexError:
        raise RemoteProtocolError(_TRUNCATED) from None
    if at != size:
        raise RemoteProtocolError(_TRUNCATED if at > size else f"{size - at} bytes follow the item")


def _argument(data: bytes, at: int, head: int) -> tuple[int, int]:
    """Return the argument of an item (its number or length), and the index of the byte after it.

    The argument is in the bytes after the head: `_check` handles those that are a part of `head`.
    Raises IndexError if `data` ends too early.
    """
    argument = head & 0x1F
    if head >= 0xA0 or 0x20 <= head < 0x40:
        raise RemoteProtocolError(f"{_FORBIDDEN[head >> 5]} at byte {at} is not allowed")
    if argument == 24:
        argument = data[at + 1]
        if argument < 24:
            raise RemoteProtocolError(f"the number at byte {at + 1} is not in its shortest form")
        return argument, at + 2
    return _long_argument(data, at + 1, argument)


def _long_argument(data: bytes, at: int, code: int) -> tuple[int, int]:
    """Return the number in the 2, 4 or 8 bytes after a head, and the index of the next byte."""
    if code > 27:
        raise RemoteProtocolError(
            f"the item at byte {at - 1} has an indefinite length or a reserved head"
        )
    width = 1 << code - 24
    end = at + width
    argument = int.from_bytes(data[at:end], "big")
    if end > len(data):
        raise RemoteProtocolError(_TRUNCATED)
    if argument < _LEAST_OF_WIDTH[width]:
        raise RemoteProtocolError(f"the number at byte {at} is not in its shortest form")
    return argument, end


# The heads of byte strings with a length of 8 or 16 bits (keys, rows and values), and of numbers of
# 64 bits (times). `_check` handles them without a call, because most messages consist of them.
_BYTES_8 = 0x58
_BYTES_16 = 0x59
_NUMBER_64 = 0x1B
_ARRAY_OF_WIDTH = {1: 0x98, 2: 0x99, 4: 0x9A}
_LEAST_OF_WIDTH = {2: 1 << 8, 4: 1 << 16, 8: 1 << 32}
# The length of an item, by its first byte: for small numbers, short strings, false, true and null.
# Zero means that the first byte does not tell the length.
_WIDTH_OF_HEAD = bytes(
    1
    if head < 0x18 or 0xF4 <= head <= 0xF6
    else 1 + (head & 0x1F)
    if head & 0x1F < 24 and 0x40 <= head < 0x80
    else 0
    for head in range(256)
)
_FORBIDDEN = {
    1: "a negative number",
    5: "a map",
    6: "a tag",
    7: "a float or an unknown simple value",
}
