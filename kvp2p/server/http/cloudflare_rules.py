"""Rules for requests of Cloudflare's clients.

The Workers binding protocol and the REST API share them.

Decides: which keys, expiry times and metadata are valid, and the text of each error.
Keeps true: error texts are Cloudflare's, word for word, where they are known.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import unquote_to_bytes

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import (
    CACHE_TTL_SECONDS_MIN,
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    KEY_BYTES_MAX,
    METADATA_BYTES_MAX,
    TTL_SECONDS_MIN,
)
from kvp2p.server.http.json_text import compact_metadata

_NUMBER: Final = re.compile(rb"-?[0-9]{1,32}(\.[0-9]*)?")


def read_query(raw: bytes | None) -> dict[bytes, bytes]:
    """Parse a query in the encoding of HTML forms: `+` is a space.

    If a parameter is repeated, its last value counts. Callers ignore parameters that they do not
    know.
    """
    parts = [part.partition(b"=") for part in (raw or b"").replace(b"+", b" ").split(b"&") if part]
    return {unquote_to_bytes(name): unquote_to_bytes(value) for name, _, value in parts}


def require_key(key: bytes) -> None:
    """Raise RequestError for an invalid key."""
    try:
        key.decode("utf-8")
    except UnicodeDecodeError as error:
        raise RequestError("bad_key", "Could not URL-decode key name") from error
    if not key:
        raise RequestError("bad_key", "Key names must not be empty")
    if key in {b".", b".."}:
        raise RequestError(
            "bad_key", f'Illegal key name "{key.decode()}". Please use a different name.'
        )
    require_key_bytes(key)


def require_key_bytes(key: bytes) -> None:
    """Raise RequestError for a key or prefix that is too long."""
    if len(key) > KEY_BYTES_MAX:
        raise RequestError(
            "key_too_long",
            f"UTF-8 encoded length of {len(key)} exceeds key length limit of {KEY_BYTES_MAX}.",
            KEY_BYTES_MAX,
        )


def expiry_of(query: Mapping[bytes, bytes], now: float) -> tuple[int, int]:
    """Return `expires_at` in unix seconds and `expires_in` in seconds; 0 means that it is not set.

    At most one of them is set. If a query has both parameters, `expiration_ttl` counts. Raises
    RequestError `bad_expiry`.
    """
    raw = query.get(b"expiration_ttl")
    if raw is not None:
        seconds, shown = number_of(raw)
        if seconds <= 0:
            raise _bad_expiry(
                f"Invalid expiration_ttl of {shown}. Please specify integer greater than 0."
            )
        if seconds < TTL_SECONDS_MIN:
            raise _bad_expiry(
                f"Invalid expiration_ttl of {shown}. "
                f"Expiration TTL must be at least {TTL_SECONDS_MIN}."
            )
        return 0, min(seconds, EXPIRES_IN_MAX)
    raw = query.get(b"expiration")
    if raw is None:
        return 0, 0
    seconds, shown = number_of(raw)
    if seconds <= now:
        raise _bad_expiry(
            f"Invalid expiration of {shown}. Please specify integer greater than "
            "the current number of seconds since the UNIX epoch."
        )
    if seconds < int(now) + TTL_SECONDS_MIN:
        raise _bad_expiry(
            f"Invalid expiration of {shown}. "
            f"Expiration times must be at least {TTL_SECONDS_MIN} seconds in the future."
        )
    return min(seconds, EXPIRES_AT_MAX), 0


def number_of(raw: bytes) -> tuple[int, str]:
    """Parse a number, and drop its fraction. Return it, and its text for error messages.

    Anything else counts as 0. Cloudflare's API schema allows fractions, Python's SDK sends them,
    and Miniflare's `parseInt` drops them.
    """
    number = int(raw.partition(b".")[0]) if _NUMBER.fullmatch(raw) else 0
    return number, raw[:40].decode("ascii", "backslashreplace")


def _bad_expiry(text: str) -> RequestError:
    return RequestError("bad_expiry", text, TTL_SECONDS_MIN)


def cache_ttl_of(query: Mapping[bytes, bytes]) -> int | None:
    """Return `cache_ttl`, the greatest age in seconds that the client accepts, or None.

    Raises RequestError `bad_query`.
    """
    raw = query.get(b"cache_ttl")
    if raw is None:
        return None
    seconds, shown = number_of(raw)
    if seconds < CACHE_TTL_SECONDS_MIN:
        raise RequestError(
            "bad_query",
            f"Invalid cache_ttl of {shown}. Cache TTL must be at least {CACHE_TTL_SECONDS_MIN}.",
        )
    return seconds


def metadata_of_field(raw: bytes | None) -> bytes | None:
    """Return metadata as it is stored, or None if the request has no metadata.

    Raises RequestError `bad_metadata` or `metadata_too_large`.
    """
    if raw is None:
        return None
    try:
        compact = compact_metadata(raw)
    except ValueError as error:
        raise RequestError("bad_metadata", "Invalid metadata: it must be JSON") from error
    return bounded_metadata(compact)


def bounded_metadata(compact: bytes | None) -> bytes | None:
    """Check the length of compact metadata, and return it unchanged.

    Raises RequestError `metadata_too_large`.
    """
    length = len(compact or b"")
    if length > METADATA_BYTES_MAX:
        raise RequestError(
            "metadata_too_large",
            f"Metadata length of {length} exceeds limit of {METADATA_BYTES_MAX}.",
            METADATA_BYTES_MAX,
        )
    return compact


def cloudflare_text(error: RequestError) -> str:
    """Return Cloudflare's text for an error, or ours if Cloudflare's is not known."""
    if error.code == "value_too_large" and error.given is not None:
        return f"Value length of {error.given} exceeds limit of {error.limit}."
    is_rate = error.code in {"too_many_writes", "rate_limited"}
    return "Too Many Requests" if is_rate else error.message
