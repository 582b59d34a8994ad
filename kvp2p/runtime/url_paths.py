"""Keys and namespaces in the raw path of a URL.

Decides: how a path segment becomes a key, a namespace id or a title.
Keeps true: each segment is percent-decoded once, and `+` is an ordinary character. So each path
names exactly one key.
Source: RFC 3986 section 2.1.
"""

import re
from binascii import a2b_qp
from functools import lru_cache
from typing import Final

from kvp2p.core.errors import RequestError
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.core.limits import ACCESS_CACHED_MAX
from kvp2p.schema.validation.key_validation import (
    UNDECODABLE,
    InvalidKey,
    require_key,
    require_title,
    require_utf8,
)

_BAD_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_PERCENT, _HASH = b"%#"  # `in` finds a number ten times as fast as one byte


def percent_decode(raw: bytes, code: str, what: str) -> bytes:
    """Decode a part of a URL.

    If it is invalid, raise a RequestError with this `code`. Its message calls the part `what`, for
    example "key".
    """
    if _HASH in raw:
        raise InvalidKey(code, f"the {what} contains a bare #; write it as %23", UNDECODABLE)
    if _PERCENT not in raw:
        return raw
    if bad := _BAD_ESCAPE.search(raw):
        escape = raw[bad.start() : bad.start() + 3].decode("ascii", "replace")
        message = f"the {what} contains the invalid escape {escape!r}; write a bare % as %25"
        raise InvalidKey(code, message, UNDECODABLE)
    # Quoted-printable differs only in its escape character, and its decoder is written in C.
    return a2b_qp(raw.replace(b"=", b"=3D").replace(b"%", b"="))


def decode_key(raw: bytes) -> bytes:
    """Return the bytes of a key in a URL. Raises InvalidKey."""
    return require_key(percent_decode(raw, "bad_key", "key"))


def decode_name(raw: bytes) -> str:
    """Return the namespace id or title in a path. Raises RequestError `bad_namespace`."""
    text = require_utf8(
        percent_decode(raw, "bad_namespace", "namespace"), "bad_namespace", "namespace"
    )
    if not text:
        raise RequestError("bad_namespace", "the namespace is empty")
    return text


@lru_cache(ACCESS_CACHED_MAX)
def title_in(raw: bytes) -> str:
    """Return the title by which a valid path segment names a namespace, or "" for an id."""
    name = decode_name(raw)
    return "" if LOOKS_LIKE_ID.fullmatch(name) else name


def decode_title(raw: bytes) -> str:
    """Return the title of a new namespace. Raises RequestError `bad_namespace`."""
    title = decode_name(raw)
    require_title(title)
    return title
