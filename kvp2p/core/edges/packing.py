"""Compresses deltas and the parts of snapshots, each by itself, with DEFLATE (RFC 1951).

A member compresses a body once, and signs the result. So relays pass on the same bytes, and an edge
checks the signature before it unpacks anything. Against decompression bombs, no body may unpack to
more than EDGE_MESSAGE_BYTES_MAX [I9]. `unpack` raises RemoteProtocolError for an invalid body.

Nothing else on a link is compressed. The size of a message that has both the token of a caller and
bytes that an attacker chooses would reveal the token (CRIME, CVE-2012-4929).

A packed body is 0xc1 ‖ its unpacked size (3, big-endian) ‖ DEFLATE (RFC 1951). No MessagePack
begins with 0xc1, so a body that would not shrink is sent as it is.
"""

import zlib
from typing import Final

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import EDGE_MESSAGE_BYTES_MAX

_MARK: Final = b"\xc1"
_HEAD_BYTES: Final = 4
_PLAIN_BYTES_MAX: Final = 512  # a heartbeat or one small write would hardly shrink; guess
_FAST_LEVEL: Final = 2  # measured with prices: half the time of the default, for a tenth more bytes
_RAW: Final = -zlib.MAX_WBITS  # without zlib's own checksum: the signature covers the bytes


def pack(body: bytes, *, is_fast: bool = False) -> bytes:
    """Return a body in its shortest form. With `is_fast`, spend less time on that."""
    if len(body) <= _PLAIN_BYTES_MAX:
        return body
    deflated = zlib.compress(body, _FAST_LEVEL if is_fast else zlib.Z_DEFAULT_COMPRESSION, _RAW)
    packed = _MARK + len(body).to_bytes(_HEAD_BYTES - 1, "big") + deflated
    return min(body, packed, key=len)


def unpacked_bytes(body: bytes | memoryview) -> int:
    """Return the size of the result of `unpack`."""
    return int.from_bytes(body[1:_HEAD_BYTES], "big") if body[:1] == _MARK else len(body)


def unpack(body: bytes) -> bytes:
    """Return the argument of `pack`."""
    if not body.startswith(_MARK):
        return body
    size = unpacked_bytes(body)
    if size > EDGE_MESSAGE_BYTES_MAX:
        raise RemoteProtocolError(
            f"a message unpacks to {size} bytes; the limit is {EDGE_MESSAGE_BYTES_MAX}"
        )
    inflater = zlib.decompressobj(_RAW)
    try:
        unpacked = inflater.decompress(body[_HEAD_BYTES:], size + 1)  # 0 would mean no limit
    except zlib.error as error:
        raise RemoteProtocolError(f"a message cannot be unpacked: {error}") from error
    if len(unpacked) != size or not inflater.eof or inflater.unused_data:
        raise RemoteProtocolError(f"a message does not unpack to the {size} bytes that it declares")
    return unpacked
