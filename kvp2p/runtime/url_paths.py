"""Keys and namespaces in the raw path of a URL.

Decides: how a path segment becomes a key, a namespace id or a title, and which keys are valid in
all protocols.
Keeps true: each segment is percent-decoded once, and `+` is an ordinary character. So each path
names exactly one key.
Source: RFC 3986 section 2.1.
"""

from __future__ import annotations

import re
from binascii import a2b_qp
from functools import lru_cache
from typing import Final

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import ACCESS_CACHED_MAX, KEY_BYTES_MAX, NAMESPACE_TITLE_CHARS_MAX

_BAD_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
LOOKS_LIKE_ID: Final = re.compile(r"[0-9A-Fa-f]{32}")
_PERCENT, _HASH = b"%#"  # `in` finds a number ten times as fast as one byte
_UNDECODABLE: Final = "Could not URL-decode key name"


class InvalidKey(RequestError):
    """A key is invalid. Cloudflare's clients get `cloudflare_text` instead of the message."""

    def __init__(self, code: str, message: str, cloudflare_text: str) -> None:
        super().__init__(code, message, KEY_BYTES_MAX if code == "key_too_long" else None)
        self.cloudflare_text = cloudflare_text


def percent_decode(raw: bytes, code: str, what: str) -> bytes:
    """Decode a part of a URL.

    If it is invalid, raise a RequestError with this `code`. Its message calls the part `what`, for
    example "key".
    """
    if _HASH in raw:
        raise InvalidKey(code, f"the {what} contains a bare #; write it as %23", _UNDECODABLE)
    if _PERCENT not in raw:
        return raw
    if bad := _BAD_ESCAPE.search(raw):
        escape = raw[bad.start() : bad.start() + 3].decode("ascii", "replace")
        message = f"the {what} contains the invalid escape {escape!r}; write a bare % as %25"
        raise InvalidKey(code, message, _UNDECODABLE)
    # Quoted-printable differs only in its escape character, and its decoder is written in C.
    return a2b_qp(raw.replace(b"=", b"=3D").replace(b"%", b"="))


def decode_key(raw: bytes) -> bytes:
    """Return the bytes of a key in a URL. Raises InvalidKey."""
    return require_key(percent_decode(raw, "bad_key", "key"))


def require_key(key: bytes) -> bytes:
    """Return a key, if it is valid: 1 to 512 bytes of UTF-8, but not . or .. Raises InvalidKey."""
    if len(key) > KEY_BYTES_MAX:
        raise key_too_long(key)
    if key in {b"", b".", b".."}:
        if not key:
            message = "the key is empty: the path ends with a slash, or `key` has no value"
            raise InvalidKey("bad_key", message, "Key names must not be empty")
        text = f'Illegal key name "{key.decode()}". Please use a different name.'
        raise InvalidKey("bad_key", 'a key must not be "." or ".."', text)
    if not key.isascii():
        _require_utf8(key, "bad_key", "key")
    return key


def key_too_long(key: bytes) -> InvalidKey:
    """Return the error for a key or prefix that is too long."""
    return InvalidKey(
        "key_too_long",
        f"the key is {len(key)} bytes; the limit is {KEY_BYTES_MAX}",
        f"UTF-8 encoded length of {len(key)} exceeds key length limit of {KEY_BYTES_MAX}.",
    )


def _require_utf8(text: bytes, code: str, what: str) -> str:
    try:
        return text.decode("utf-8")
    except UnicodeDecodeError as error:
        message = f"the {what} is not valid UTF-8 at byte {error.start}"
        raise InvalidKey(code, message, _UNDECODABLE) from error


def decode_name(raw: bytes) -> str:
    """Return the namespace id or title in a path. Raises RequestError `bad_namespace`."""
    text = _require_utf8(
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
