"""The part of a value that a GET asks for with Range and If-Range.

Decides: which ranges count. Several ranges, another unit and an invalid header get the whole value.
Keeps true: only the chunks that have a byte of the range are read. With If-Range, a client never
joins parts of two versions.
Source: RFC 9110 (2022), sections 13.1.5 and 14.
"""

import re
from binascii import hexlify
from typing import Final

from kvp2p.core.data.row import row_value_bytes, row_version
from kvp2p.http.gateway.request.exchange import Exchange, Route
from kvp2p.http.gateway.response.responses import HEADS, error_response

_RANGE: Final = re.compile(rb"bytes=(?:(\d{1,32})-(\d{0,32})|-(\d{1,32}))", re.IGNORECASE)
_LENGTH: Final = b"\r\nContent-Length: %d\r\n"


def requested_range(exchange: Exchange, row: bytes) -> range | None:
    """Return the offsets of the requested bytes that the value has, or None for the whole value."""
    values = exchange.fields.values
    size = row_value_bytes(row)
    found = _RANGE.fullmatch(values[b"range"])
    tag = b'"%b"' % hexlify(row_version(row))
    is_native_get = exchange.method == b"GET" and exchange.route in {Route.KEY, Route.VERSION}
    if not (found and size and is_native_get and values.get(b"if-range", tag) == tag):
        return None
    first, last, suffix = found.groups()
    if suffix:
        return range(max(0, size - int(suffix)), size)
    if last and int(last) < int(first):
        return None
    return range(int(first), min(int(last or size) + 1, size))


def not_satisfiable(row: bytes) -> bytes:
    """Return the 416 for a range that has no byte of the value."""
    size = row_value_bytes(row)
    message = f"the value has {size} bytes, and none of them is in the range"
    lines = b"Content-Range: bytes */%d\r\n" % size
    return error_response("range_not_satisfiable", message, lines=lines)


def partial_head(head: bytes, span: range | None, size: int) -> bytes:
    """Turn the head of the 200 for a value of `size` bytes into that for a range, if any."""
    if span is None:
        return head
    lines = _LENGTH % len(span) + b"Content-Range: bytes %d-%d/%d\r\n" % (span[0], span[-1], size)
    return (HEADS[206] + head.removeprefix(HEADS[200])).replace(_LENGTH % size, lines, 1)
