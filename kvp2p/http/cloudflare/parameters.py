"""The parameters that Cloudflare's clients send: of lists, expiry times and metadata.

The Workers binding protocol and the REST API share them.

Decides: which lists, expiry times and metadata are valid, and the text of each error.
Keeps true: error texts are Cloudflare's, word for word, where they are known.
"""

import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final
from urllib.parse import unquote_to_bytes

from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import (
    CACHE_TTL_SECONDS_MIN,
    CLOUDFLARE_TTL_SECONDS_MIN,
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    KEY_BYTES_MAX,
    METADATA_BYTES_MAX,
)
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.schema.validation.json_text import compact_metadata
from kvp2p.schema.validation.key_validation import InvalidKey, key_too_long
from kvp2p.store.reads.listing import Page, page_of
from kvp2p.store.reads.replica import Replica

_NUMBER: Final = re.compile(rb"-?[0-9]{1,32}(\.[0-9]*)?")
_WHOLE_NUMBER: Final = re.compile(rb"(-?[0-9]{1,16})(\.0*)?")


@lru_cache(maxsize=64)  # most requests of a Worker have the same query
def read_query(raw: bytes | None) -> Mapping[bytes, bytes]:
    """Parse a query in the encoding of HTML forms: `+` is a space.

    If a parameter is repeated, its last value counts. Callers ignore parameters that they do not
    know.
    """
    parts = [part.partition(b"=") for part in (raw or b"").replace(b"+", b" ").split(b"&") if part]
    return {unquote_to_bytes(name): unquote_to_bytes(value) for name, _, value in parts}


def whole_number(query: Mapping[bytes, bytes], name: bytes, default: int) -> int | None:
    """Return a parameter as a whole number, or None if it is invalid. SDKs send `10.0` for 10."""
    found = _WHOLE_NUMBER.fullmatch(query.get(name, b"%d" % default))
    return None if found is None else int(found[1])


def list_page(
    replica: Replica,
    namespace: NamespaceId,
    query: Mapping[bytes, bytes],
    limit: int,
    transaction: ReadTransaction | None = None,
) -> Page:
    """Return the page of keys that `prefix` and `cursor` select. Raises RequestError.

    Without `transaction`, this opens a new one, which is faster.
    """
    prefix = query.get(b"prefix", b"")
    if len(prefix) > KEY_BYTES_MAX:
        raise key_too_long(prefix)
    cursor = query.get(b"cursor", b"").decode("utf-8", "replace") or None
    try:
        if transaction is None:
            return replica.list(namespace, prefix, limit, cursor)
        return page_of(transaction, namespace, prefix, limit, cursor, replica.now)
    except RequestError as error:
        if error.code == "bad_cursor":
            raise RequestError(error.code, "Invalid cursor") from error
        raise


def expiry_of(query: Mapping[bytes, bytes], clock: Callable[[], float]) -> tuple[int, int]:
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
        if seconds < CLOUDFLARE_TTL_SECONDS_MIN:
            raise _bad_expiry(
                f"Invalid expiration_ttl of {shown}. "
                f"Expiration TTL must be at least {CLOUDFLARE_TTL_SECONDS_MIN}."
            )
        return 0, min(seconds, EXPIRES_IN_MAX)
    raw = query.get(b"expiration")
    if raw is None:
        return 0, 0
    seconds, shown = number_of(raw)
    now = clock()
    if seconds <= now:
        raise _bad_expiry(
            f"Invalid expiration of {shown}. Please specify integer greater than "
            "the current number of seconds since the UNIX epoch."
        )
    if seconds < int(now) + CLOUDFLARE_TTL_SECONDS_MIN:
        raise _bad_expiry(
            f"Invalid expiration of {shown}. "
            f"Expiration times must be at least {CLOUDFLARE_TTL_SECONDS_MIN} seconds "
            "in the future."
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
    return RequestError("bad_expiry", text, CLOUDFLARE_TTL_SECONDS_MIN)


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
    if isinstance(error, InvalidKey):
        return error.cloudflare_text
    if error.code == "value_too_large" and error.given is not None:
        return f"Value length of {error.given} exceeds limit of {error.limit}."
    is_rate = error.code in {"too_many_writes", "rate_limited"}
    return "Too Many Requests" if is_rate else error.message
