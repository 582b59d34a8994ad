"""Keys and namespaces in the raw path of a URL.

Decides: how a path segment becomes a key, a namespace id or a title.
Keeps true: each segment is percent-decoded once, and `+` is an ordinary character. So each path
names exactly one key.
Source: RFC 3986 section 2.1.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote_to_bytes

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import KEY_BYTES_MAX, NAMESPACE_TITLE_CHARS_MAX

BAD_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
LOOKS_LIKE_ID: Final = re.compile(r"[0-9A-Fa-f]{32}")


def percent_decode(raw: bytes, code: str, what: str) -> bytes:
    """Decode a part of a URL.

    If it is invalid, raise a RequestError with this `code`. Its message calls the part `what`, for
    example "key".
    """
    if b"#" in raw:
        raise RequestError(code, f"the {what} contains a bare #; write it as %23")
    if b"%" not in raw:
        return raw
    if bad := BAD_ESCAPE.search(raw):
        escape = raw[bad.start() : bad.start() + 3].decode("ascii", "replace")
        raise RequestError(
            code, f"the {what} contains the invalid escape {escape!r}; write a bare % as %25"
        )
    return unquote_to_bytes(raw)


def decode_key(raw: bytes) -> bytes:
    """Return the bytes of a key. Raises RequestError `bad_key` or `key_too_long`."""
    key = percent_decode(raw, "bad_key", "key")
    if not key:
        raise RequestError("bad_key", "the key is empty: the path ends with a slash")
    return require_key(key)


def require_key(key: bytes) -> bytes:
    """Return a key that is not empty. Raises RequestError `bad_key` or `key_too_long`."""
    if len(key) > KEY_BYTES_MAX:
        raise RequestError(
            "key_too_long",
            f"the key is {len(key)} bytes; the limit is {KEY_BYTES_MAX}",
            KEY_BYTES_MAX,
        )
    if key in {b".", b".."}:
        raise RequestError("bad_key", 'a key must not be "." or ".."')
    _require_utf8(key, "bad_key", "key")
    return key


def _require_utf8(text: bytes, code: str, what: str) -> str:
    try:
        return text.decode("utf-8")
    except UnicodeDecodeError as error:
        raise RequestError(code, f"the {what} is not valid UTF-8 at byte {error.start}") from error


def decode_name(raw: bytes) -> str:
    """Return the namespace id or title in a path. Raises RequestError `bad_namespace`."""
    text = _require_utf8(
        percent_decode(raw, "bad_namespace", "namespace"), "bad_namespace", "namespace"
    )
    if not text:
        raise RequestError("bad_namespace", "the namespace is empty")
    return text


def decode_title(raw: bytes) -> str:
    """Return the title of a new namespace. Raises RequestError `bad_namespace`."""
    title = decode_name(raw)
    require_title(title)
    return title


def require_title(title: str) -> None:
    """Raise RequestError `bad_namespace` for an invalid title. Callers reject empty titles."""
    if len(title) > NAMESPACE_TITLE_CHARS_MAX:
        raise RequestError(
            "bad_namespace",
            f"the title has {len(title)} characters; the limit is {NAMESPACE_TITLE_CHARS_MAX}",
            NAMESPACE_TITLE_CHARS_MAX,
        )
    if LOOKS_LIKE_ID.fullmatch(title):
        raise RequestError("bad_namespace", "a title must not look like an id (32 hex digits)")
    if title in {".", ".."}:
        raise RequestError("bad_namespace", 'a title must not be "." or ".."')
