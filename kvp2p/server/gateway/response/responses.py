"""The HTTP responses of the data port, as bytes.

Keeps true: each body has a Content-Length or is chunked. There is one exception: a body of unknown
length may end where the connection ends.
Source: RFC 9110 (2022) for `Allow`, `Date`, `Retry-After` and `WWW-Authenticate`.

The most frequent response, a value without metadata, is built by a single `%` format, which is
fast. `refresh_heads` rebuilds the head of each status every second, because it contains the date.
"""

from __future__ import annotations

import json
from binascii import hexlify
from email.utils import formatdate
from http import HTTPStatus
from typing import Final

from kvp2p.core.data.entry import ROW_HEAD_BYTES, is_chunked, row_expires_at, row_value_at
from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import Version
from kvp2p.server.http.error_statuses import (
    ERROR_STATUSES,
    RETRY_AFTER_SECONDS,
    unknown_outcome_text,
)
from kvp2p.server.http.json_text import ascii_metadata
from kvp2p.store.reads.large_values import chunk_list_of
from kvp2p.store.reads.listing import metadata_of

_STATUS_LINES: Final = {
    status: b"HTTP/1.1 %d %b\r\n" % (status, HTTPStatus(status).phrase.encode("ascii"))
    for status in sorted({200, 201, 204, 304} | {one.status for one in ERROR_STATUSES.values()})
}
_RETRY_AFTER: Final = b"Retry-After: %d\r\n"
_EXTRA: Final = {
    401: b"WWW-Authenticate: Bearer\r\n",
    429: _RETRY_AFTER % RETRY_AFTER_SECONDS,
    503: _RETRY_AFTER % RETRY_AFTER_SECONDS,
}

CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
# The status line and the Date header of each status, each with its CRLF.
HEADS: Final[dict[int, bytes]] = {}

_VALUE_HEAD: Final = (
    b"%bContent-Type: application/octet-stream\r\nContent-Length: %d\r\n"
    b'ETag: "%b"\r\nKV-Version: %b\r\n'
)
# The arguments of this format are HEADS[200], length, version in hex (twice) and value.
VALUE: Final = _VALUE_HEAD + b"\r\n%b"
_VALUE_WITH_LINES: Final = _VALUE_HEAD + b"%b\r\n%b"  # VALUE with more header lines
_PENDING: Final = b"KV-Visible: pending\r\n"
# The body has 54 bytes: the version has 40 digits. The arguments are HEADS[200], version (twice),
# lines and version.
_STORED: Final = (
    b"%bContent-Type: application/json\r\nContent-Length: 54\r\n"
    b'ETag: "%b"\r\nKV-Version: %b\r\n%b\r\n{"version":"%b"}'
)
_JSON: Final = b"%bContent-Type: application/json\r\nContent-Length: %d\r\n%b\r\n%b"


def refresh_heads() -> None:
    """Rebuild the head of every status with the current date."""
    date = b"Date: %b\r\n" % formatdate(usegmt=True).encode("ascii")
    for status, line in _STATUS_LINES.items():
        HEADS[status] = line + date


refresh_heads()


def value_response(
    version: bytes, lines: bytes, value: bytes | memoryview, value_bytes: int
) -> bytes:
    """Return a 200 with a value. `version` is 40 hex digits, `lines` are whole header lines.

    `value` may be shorter than `value_bytes`: then the caller sends the rest.
    """
    return _VALUE_WITH_LINES % (HEADS[200], value_bytes, version, version, lines, value)


def not_modified_response(version: bytes) -> bytes:
    """Return a 304. `version` is 40 hex digits."""
    return b'%bETag: "%b"\r\nKV-Version: %b\r\n\r\n' % (HEADS[304], version, version)


def json_response(body: bytes, status: int = 200, lines: bytes = b"") -> bytes:
    """Return a JSON document. `lines` are whole header lines."""
    return _JSON % (HEADS[status], len(body), _EXTRA.get(status, b"") + lines, body)


def json_stream_head(*, is_framed: bool) -> bytes:
    """Return the head of a JSON document of unknown length.

    If `is_framed`, the body is chunked. Otherwise it ends when the connection closes.
    """
    framing = b"Transfer-Encoding: chunked\r\n" if is_framed else b""
    return b"%bContent-Type: application/json\r\n%b\r\n" % (HEADS[200], framing)


def version_lines(version: Version | None, *, visible: bool = True) -> bytes:
    """Return the header lines for the version of a write.

    `visible` says whether readers at this node see the write already.
    """
    pending = b"" if visible else _PENDING
    if version is None:
        return pending
    text = hexlify(version)
    return b'ETag: "%b"\r\nKV-Version: %b\r\n%b' % (text, text, pending)


def plain_value_response(row: bytes) -> bytes:
    """Return the response to GET of a key whose row has only a value."""
    version, value = hexlify(row[12:32]), row[ROW_HEAD_BYTES:]
    return VALUE % (HEADS[200], len(value), version, version, value)


def stored_response(version: Version, *, visible: bool) -> bytes:
    """Return a 200 with the version of a new value. `visible` is that of `version_lines`."""
    text = hexlify(version)
    return _STORED % (HEADS[200], text, text, b"" if visible else _PENDING, text)


def no_content_response(lines: bytes) -> bytes:
    """Return a 204. RFC 9110 forbids a Content-Length there."""
    return b"%b%b\r\n" % (HEADS[204], lines)


def error_response(code: str, message: str, limit: int | None = None, lines: bytes = b"") -> bytes:
    """Return an error as JSON, with the status of its code."""
    status = ERROR_STATUSES[code]
    error: dict[str, object] = {"code": code, "message": message}
    if limit is not None:
        error["limit"] = limit
    error |= {"retryable": status.retryable, "applied": status.applied}
    body = json.dumps({"error": error}).encode("ascii")
    return json_response(body, status.status, lines)


def failure_of(outcome: Outcome) -> tuple[str, str]:
    """Return the error code and the message for a write that was not acknowledged."""
    if outcome.ending is Ending.UNKNOWN:
        return "outcome_unknown", unknown_outcome_text(outcome.message)
    status = ERROR_STATUSES.get(outcome.code)
    if status is None or status.applied != "no":
        # The leader may run a newer kvp2p, and send a code that this node does not know. The write
        # was refused, so nothing was applied.
        return "unavailable", f"{outcome.code}: {outcome.message}"
    return outcome.code, outcome.message


def with_retry_after(response: bytes, error: RequestError) -> bytes:
    """If the error has a time for `Retry-After`, use it instead of the usual time."""
    if not error.retry_after_s:
        return response
    return response.replace(_EXTRA[429], _RETRY_AFTER % error.retry_after_s, 1)


def without_body(response: bytes) -> bytes:
    """Return the response to HEAD: the head of the response to GET."""
    return response[: response.index(b"\r\n\r\n") + 4]


def with_lines(response: bytes, lines: bytes) -> bytes:
    """Add whole header lines to a response."""
    return response.replace(b"\r\n", b"\r\n" + lines, 1)


def with_close(response: bytes) -> bytes:
    """Add the header that announces the end of the connection."""
    return with_lines(response, b"Connection: close\r\n")


def response_status(response: bytes) -> int:
    """Return the status of a response."""
    return int(response[9:12])


def row_members(row: bytes) -> bytes:
    """Return what watches and the history of a key say about a value.

    These are `size`, `metadata` and `expiration`, as members of a JSON object, each after a comma.
    """
    size = chunk_list_of(row).value_bytes if is_chunked(row) else len(row) - row_value_at(row)
    members = b',"size":%d' % size
    if (metadata := metadata_of(row)) is not None:
        members += b',"metadata":' + ascii_metadata(metadata)
    if expires_at := row_expires_at(row):
        members += b',"expiration":%d' % expires_at
    return members
