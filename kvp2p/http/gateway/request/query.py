"""The query parameters of the native API. The functions raise RequestError."""

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import BULK_GET_KEYS_MAX, KEY_BYTES_MAX, LIST_KEYS_MAX
from kvp2p.runtime.url_paths import percent_decode
from kvp2p.schema.validation.key_validation import require_key


def parse_query(raw: bytes | None, names: frozenset[bytes] | None = None) -> dict[bytes, bytes]:
    """Return the decoded parameters of a query. `+` is a space, as URL libraries write it.

    Raises RequestError `bad_query` for a repeated parameter, and for one that is not in `names`.
    """
    result: dict[bytes, bytes] = {}
    for part in (raw or b"").replace(b"+", b"%20").split(b"&"):
        if not part:
            continue
        raw_name, _, raw_value = part.partition(b"=")
        name = percent_decode(raw_name, "bad_query", "query")
        if name in result or (names is not None and name not in names):
            fault = "repeated" if name in result else "unknown"
            shown = name[:80].decode("utf-8", "replace")
            raise RequestError("bad_query", f"{fault} query parameter {shown!r}")
        result[name] = percent_decode(raw_value, "bad_query", "query")
    return result


def keys_of(raw: bytes | None) -> list[bytes]:
    """Return the keys of a query that has only the parameter `key`, each once and in its order."""
    parts = [part for part in (raw or b"").split(b"&") if part]
    if len(parts) > BULK_GET_KEYS_MAX:
        message = f"the query names {len(parts)} keys; the limit is {BULK_GET_KEYS_MAX}"
        raise RequestError("bad_query", message, BULK_GET_KEYS_MAX)
    names = frozenset({b"key"})
    return list(dict.fromkeys(require_key(parse_query(part, names)[b"key"]) for part in parts))


def prefix_of(query: dict[bytes, bytes]) -> bytes:
    """Return the parameter `prefix`. Raises RequestError `prefix_too_long`."""
    prefix = query.get(b"prefix", b"")
    if len(prefix) > KEY_BYTES_MAX:
        raise RequestError(
            "prefix_too_long",
            f"the prefix is {len(prefix)} bytes; the limit is {KEY_BYTES_MAX}",
            KEY_BYTES_MAX,
        )
    return prefix


def limit_of(query: dict[bytes, bytes], default: int) -> int:
    """Return the parameter `limit`. Raises RequestError `bad_limit`."""
    raw = query.get(b"limit")
    if raw is None:
        return default
    if not (raw.isdigit() and len(raw) <= 9 and 1 <= int(raw) <= LIST_KEYS_MAX):
        raise RequestError(
            "bad_limit", f"limit must be a number from 1 to {LIST_KEYS_MAX}", LIST_KEYS_MAX
        )
    return int(raw)


def flag_of(query: dict[bytes, bytes], name: bytes) -> bool:
    """Return a parameter that is on or off. Raises RequestError `bad_query`."""
    value = query.get(name, b"false").lower()  # Python's libraries write `True`
    if value not in {b"", b"true", b"false"}:
        raise RequestError("bad_query", f"{name.decode()} must have no value, or be true or false")
    return value != b"false"


def reject_query(query: bytes | None) -> None:
    """Raise RequestError if the URL has a query. Call this for paths without parameters.

    Usually the client forgot to encode a question mark in the key. Without this check, the request
    would read or write another, shorter key.
    """
    if query is not None:
        raise RequestError(
            "bad_query", "this path has no query parameters; in a key, write ? as %3F"
        )
