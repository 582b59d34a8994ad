"""Builds the HTTP responses of the data port, as bytes.

Most of a response's head is the same for all requests. So the head of each status is formatted in
advance, and a handler adds only its own lines and its body. `refresh_heads` rebuilds the heads
every second, because they contain the date.

Keeps true: each body has a Content-Length or is chunked. There is one exception: a body of unknown
length may end where the connection ends.
Source: RFC 9110 (2022) for `Allow`, `Date`, `Retry-After` and `WWW-Authenticate`.
"""

import base64
import codecs
import json
import re
from binascii import hexlify
from email.utils import formatdate
from http import HTTPStatus
from typing import Final

from kvp2p.core.data.row import row_expires_at, row_header_lines, row_value_bytes
from kvp2p.core.ids import Version
from kvp2p.core.limits import EXPLANATION_CHARS_MAX
from kvp2p.schema.error_statuses import ERROR_STATUSES, RETRY_AFTER_SECONDS
from kvp2p.schema.validation.json_text import ascii_json, ascii_metadata
from kvp2p.schema.validation.value_headers import NO_CACHE, headers_json
from kvp2p.store.reads.listing import Page, metadata_of

_STATUS_LINES: Final = {
    status: b"HTTP/1.1 %d %b\r\n" % (status, HTTPStatus(status).phrase.encode("ascii"))
    for status in sorted(
        {200, 201, 202, 204, 206, 207, 304} | {error.status for error in ERROR_STATUSES.values()}
    )
}
_RETRY_AFTER: Final = b"Retry-After: %d\r\n"
_EXTRA: Final = {
    401: b"WWW-Authenticate: Bearer\r\n",
    429: _RETRY_AFTER % RETRY_AFTER_SECONDS,
    503: _RETRY_AFTER % RETRY_AFTER_SECONDS,
}

STATUS_DIGITS: Final = slice(9, 12)  # where a response has its status: after "HTTP/1.1 "
CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
# The status line and the headers Date and KV-Lag of each status, each with its CRLF.
HEADS: Final[dict[int, bytes]] = {}

# The console has the same origin as the values. So a browser must never guess the type of one.
# The arguments are HEADS[200], the lines of the type, the length, the version in hex (twice), more
# lines and the value.
VALUE: Final = (
    b"%b%bX-Content-Type-Options: nosniff\r\n"
    b'Content-Length: %d\r\nETag: "%b"\r\nKV-Version: %b\r\n%b\r\n%b'
)
NO_STORE: Final = b"Cache-Control: no-store\r\n"
_CACHE_CONTROL: Final = re.compile(rb"\r\nCache-Control: ([^\r]*)")
_CONTROLS: Final = re.compile(rb"[\x00-\x1f\x7f]+")
# the ASCII characters that need no escape in a JSON string
_JSON_PLAIN: Final = bytes(set(range(0x20, 0x7F)) - set(b'"\\'))
_PENDING: Final = b"KV-Visible: pending\r\n"
# The body has 54 bytes: the version has 40 digits. The arguments are HEADS[200], version (twice),
# lines and version.
_STORED: Final = (
    b"%bContent-Type: application/json\r\nContent-Length: 54\r\n"
    b'ETag: "%b"\r\nKV-Version: %b\r\n%b\r\n{"version":"%b"}'
)
_JSON: Final = b"%bContent-Type: application/json\r\nContent-Length: %d\r\n%b\r\n%b"


def refresh_heads(lag_s: float = 0.0) -> None:
    """Rebuild the head of every status with the current date, and with the lag if there is one."""
    date = b"Date: %b\r\n" % formatdate(usegmt=True).encode("ascii")
    lag = b"KV-Lag: %d\r\n" % lag_s if lag_s else b""
    for status, line in _STATUS_LINES.items():
        HEADS[status] = line + date + lag


refresh_heads()


def json_response(body: bytes, status: int = 200, lines: bytes = b"") -> bytes:
    """Return a JSON document. `lines` are whole header lines, which may begin with NO_STORE."""
    if not lines.startswith(NO_STORE):
        lines += NO_CACHE
    return _JSON % (HEADS[status], len(body), _EXTRA.get(status, b"") + lines, body)


def rest_response(result: bytes, lines: bytes = b"") -> bytes:
    """Return a 200 with JSON in the envelope of Cloudflare's REST API."""
    body = b'{"success":true,"errors":[],"messages":[],"result":%b}' % result
    return _JSON % (HEADS[200], len(body), NO_STORE + lines, body)


def text_response(status: int, text: str, lines: bytes = b"") -> bytes:
    """Return a response with this text as its reason phrase, and as its body for users of curl."""
    phrase = _CONTROLS.sub(b" ", text[:EXPLANATION_CHARS_MAX].encode("ascii", "backslashreplace"))
    lines = HEADS[status].partition(b"\r\n")[2] + NO_CACHE + _EXTRA.get(status, b"") + lines
    head = b"HTTP/1.1 %d %b\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n%b\r\n"
    return head % (status, phrase, len(phrase), lines) + phrase


def keys_json(page: Page, *, is_native: bool = False, quotes_metadata: bool = False) -> bytes:
    """Return the keys of a page as a JSON list, by default with the fields of Cloudflare.

    workerd expects metadata as a string of JSON.
    """
    expiry = b',"expires_at":%d' if is_native else b',"expiration":%d'
    items = []
    for listed in page.keys:
        if listed.key.translate(None, _JSON_PLAIN):
            item = b'{"name":' + ascii_json(listed.key.decode("utf-8", "replace"))
        else:
            item = b'{"name":"%b"' % listed.key
        if listed.expires_at:
            item += expiry % listed.expires_at
        if (metadata := listed.metadata) is not None:
            item += b',"metadata":' + (
                ascii_json(metadata.decode()) if quotes_metadata else metadata
            )
        items.append(item + (b',"version":"%b"}' % hexlify(listed.version) if is_native else b"}"))
    return b"[%b]" % b",".join(items)


def page_json(page: Page, keys: bytes, end: bytes = b"") -> bytes:
    """Return the JSON of a page around its `keys`. `end` has more members, each after a comma."""
    state = b"true" if page.cursor is None else b'false,"cursor":"%b"' % page.cursor.encode()
    return b'{"keys":%b,"list_complete":%b%b}' % (keys, state, end)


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


def stored_response(version: Version, lines: bytes, *, visible: bool) -> bytes:
    """Return a 200 with the version of a new value. `version_lines` explains `visible`."""
    text = hexlify(version)
    return _STORED % (HEADS[200], text, text, lines if visible else lines + _PENDING, text)


def error_fields(code: str, message: str, limit: int | None) -> dict[str, object]:
    """Return the JSON object that describes an error."""
    status = ERROR_STATUSES[code]
    error: dict[str, object] = {"code": code, "message": message}
    if limit is not None:
        error["limit"] = limit
    return error | {"retryable": status.retryable, "applied": status.applied}


def error_response(code: str, message: str, limit: int | None = None, lines: bytes = b"") -> bytes:
    """Return an error as JSON, with the status of its code."""
    body = json.dumps({"error": error_fields(code, message, limit)}).encode("ascii")
    return json_response(body, ERROR_STATUSES[code].status, lines)


def with_retry_after(response: bytes, seconds: int) -> bytes:
    """Replace the usual time in `Retry-After`, unless `seconds` is 0."""
    return response.replace(_EXTRA[429], _RETRY_AFTER % seconds, 1) if seconds else response


def without_body(response: bytes) -> bytes:
    """Return the response to HEAD: the head of the response to GET."""
    return b"".join(response.partition(b"\r\n\r\n")[:2])


def with_lines(response: bytes, lines: bytes) -> bytes:
    """Add whole header lines to a response."""
    return response.replace(b"\r\n", b"\r\n" + lines, 1)


def not_shared(response: bytes) -> bytes:
    """Forbid shared caches to keep a response, unless its value was stored as `public`.

    The header Authorization has this effect (RFC 9111, section 3.5), but a URL token does not.
    """
    found = _CACHE_CONTROL.search(response, 0, response.index(b"\r\n\r\n"))
    if found is None:
        return with_lines(response, b"Cache-Control: private, no-cache\r\n")
    if {b"public", b"private"} & set(found[1].lower().replace(b",", b" ").split()):
        return response
    return b"%bprivate, %b" % (response[: found.start(1)], response[found.start(1) :])


def with_lag(response: bytes) -> bytes:
    """Add the header KV-Lag, if there is a lag, to a response of the api process."""
    _status, _date, lag = HEADS[200].split(b"\r\n", 2)
    return with_lines(response, lag)


def with_close(response: bytes) -> bytes:
    """Add the header that announces the end of the connection."""
    return with_lines(response, b"Connection: close\r\n")


def row_members(row: bytes) -> bytes:
    """Return what watches and the history of a key say about a value.

    These are `size`, `metadata`, `headers` and `expires_at`, as members of a JSON object, each
    after a comma.
    """
    members = b',"size":%d' % row_value_bytes(row)
    if (metadata := metadata_of(row)) is not None:
        members += b',"metadata":' + ascii_metadata(metadata)
    if header_lines := row_header_lines(row):
        members += b',"headers":' + headers_json(header_lines)
    if expires_at := row_expires_at(row):
        members += b',"expires_at":%d' % expires_at
    return members


def value_members(value: bytes, bytes_max: int | None = None) -> bytes:
    """Return the JSON members for a value, or for its start. A text is cut between characters."""
    start = value[:bytes_max]
    try:
        text, _ = codecs.utf_8_decode(start, "strict", len(start) == len(value))
    except UnicodeDecodeError:
        return b',"value":"%b","base64":true' % base64.b64encode(start)
    return b',"value":%b' % json.dumps(text).encode("ascii")
