"""The headers that a value keeps: Content-Type, Content-Encoding and Cache-Control.

Decides: which of them are valid, and their stored form: whole header lines, ordered by name. They
are a part of the metadata of a row (`core/data/row.py`), so every copy of the row has them.
Keeps true: stored lines have only these names and printable ASCII. A GET sends them unchanged.
In and out: a mapping from names to texts in, lines out, and the reverse.
Source: RFC 9110 (2022), section 8. S3 and R2 store the same headers with an object.
"""

import re
from functools import lru_cache
from typing import Final

from kvp2p.core.data.row import VALUE_HEADERS, decode_headers
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import VALUE_HEADERS_BYTES_MAX
from kvp2p.schema.validation.json_text import ascii_json

NO_TYPE: Final = b"Content-Type: application/octet-stream\r\n"
# Without this line, a cache may keep a response for a time that it guesses (RFC 9111, 4.2.2).
NO_CACHE: Final = b"Cache-Control: no-cache\r\n"
DEFAULT_LINES: Final = NO_TYPE + NO_CACHE  # for a value without stored headers
# These say nothing about a value. curl and urllib call every body a form, unless it has a type.
_DEFAULTS: Final = {
    ("content-type", "application/octet-stream"),
    ("content-type", "application/x-www-form-urlencoded"),
    ("content-encoding", "identity"),
}
_PRINTABLE: Final = re.compile(r"[\x20-\x7e]*")
# Audio and video types, without `+xml` and without a second type after a comma.
_MEDIA: Final = re.compile(r'(audio|video)/[\w.-]+(; ?codecs=[\w., "-]+)?')
_CACHED_MAX: Final = 256  # guess: most values of a cluster share a few combinations of headers


def encode_headers(headers: object) -> bytes:
    """Return the lines to store for a JSON object of headers, or for None.

    Raises RequestError `bad_headers`.
    """
    if headers is None:
        return b""
    if not isinstance(headers, dict):
        raise _invalid('headers must be an object, such as {"content-type": "text/html"}')
    lines = {}
    for given, text in headers.items():
        name = given.lower()
        if name not in VALUE_HEADERS or name in lines:
            known = ", ".join(VALUE_HEADERS)
            raise _invalid(f"unknown or repeated header {given[:40]!r}; a value keeps {known}")
        if not (isinstance(text, str) and _PRINTABLE.fullmatch(text)):
            raise _invalid(f"{name} must be a text of printable ASCII characters")
        if name == "content-type" and text.strip().lower().startswith("multipart/"):
            # A PUT rejects such a body, so no import or undo could write the value again.
            raise _invalid("a value cannot have a multipart type; use another content-type")
        is_stored = text.strip() and (name, text.strip().lower()) not in _DEFAULTS
        lines[name] = f"{name.title()}: {text.strip()}\r\n" if is_stored else ""
    stored = "".join(sorted(lines.values())).encode("ascii")
    if len(stored) > VALUE_HEADERS_BYTES_MAX:
        raise _invalid(
            f"the headers of the value are {len(stored)} bytes with their names; "
            f"the limit is {VALUE_HEADERS_BYTES_MAX}"
        )
    return stored


@lru_cache(_CACHED_MAX)
def headers_json(lines: bytes) -> bytes:
    """Return stored lines as a JSON object."""
    return ascii_json(decode_headers(lines))


@lru_cache(_CACHED_MAX)
def served_lines(lines: bytes) -> bytes:
    """Return the lines that describe the body of a GET, for a value with these stored lines.

    The console has the same origin as the values. `sandbox` gives a document an origin of its own,
    and forbids its scripts and forms. It does not concern a page that only embeds the value.
    """
    headers = decode_headers(lines)
    if "content-type" not in headers:
        lines += NO_TYPE
    if "cache-control" in headers:  # a page of another origin cannot use a copy without CORS lines
        lines += b"Vary: Origin\r\n"
    else:
        lines += NO_CACHE
    if _MEDIA.fullmatch(headers.get("content-type", "")):
        # The browser's own player requests the ranges, and needs the origin for that.
        return lines + b"Content-Security-Policy: sandbox allow-same-origin\r\n"
    return lines + b"Content-Security-Policy: sandbox\r\n"


def raw_lines(lines: bytes) -> bytes:
    """Return the lines for a GET with `?raw`. No HTTP library, proxy or browser acts on them."""
    return b"%bKV-Headers: %b\r\n" % (DEFAULT_LINES, headers_json(lines))


def _invalid(message: str) -> RequestError:
    return RequestError("bad_headers", message)
