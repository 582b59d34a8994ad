"""The request target: the resource that a raw path names.

Decides: the route, and the raw bytes of namespace and key.
Keeps true: the raw path is split before anything is decoded. Dot segments and double slashes are
kept, so each key has its own path.
Source: RFC 9112 (2022) section 3.2. `docs/http-api.md` lists the paths.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import Final, NamedTuple

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import KEY_BYTES_MAX, LIST_KEYS_MAX
from kvp2p.server.http.path_decoding import percent_decode

ABSOLUTE: Final = re.compile(rb"https?://[^/?#]*", re.IGNORECASE)


class Route(Enum):
    """The routes of the data port."""

    KEY = auto()
    HISTORY = auto()  # a key with `?history`
    VERSION = auto()  # a key with `?version=`
    NAMESPACE = auto()
    WATCH = auto()  # a namespace with `?watch`
    URL_TOKEN = auto()  # a namespace with `?url_token`
    NAMESPACES = auto()
    HEALTH = auto()
    READINESS = auto()
    PROXY = auto()
    BINDING_KEY = auto()
    BINDING_LIST = auto()
    BINDING_BULK = auto()
    NONE = auto()

    __hash__ = object.__hash__  # faster than the hash of Enum; every request uses it

    @property
    def is_binding(self) -> bool:
        """Return whether the route belongs to the Workers binding protocol."""
        return self in _BINDING


_BINDING: Final = frozenset({Route.BINDING_KEY, Route.BINDING_LIST, Route.BINDING_BULK})


class Target(NamedTuple):
    """A parsed target. `namespace` and `key` are still percent-encoded.

    For the route PROXY, the field `namespace` holds the token, and `key` holds the namespace.
    A URL without a `?` has no `query`. `is_open` is set on a port that was started with
    --bind-namespace, because requests need no token there.
    """

    route: Route
    namespace: bytes = b""
    key: bytes = b""
    query: bytes | None = None
    is_open: bool = False


NO_TARGET: Final = Target(Route.NONE)
_FIXED: Final = {
    b"/healthz": Route.HEALTH,
    b"/readyz": Route.READINESS,
    b"/v1": Route.NAMESPACES,
    b"/proxy": Route.PROXY,
}
# Query parameters that select another route.
_KEY_ROUTES: Final = {b"history": Route.HISTORY, b"version": Route.VERSION}
_NAMESPACE_ROUTES: Final = {b"watch": Route.WATCH, b"url_token": Route.URL_TOKEN}


def parse_target(raw: bytes) -> Target:
    """Split a target into route, namespace, key and query."""
    if not raw.startswith(b"/") and (absolute := ABSOLUTE.match(raw)):
        raw = raw[absolute.end() :] or b"/"
    path, mark, rest = raw.partition(b"?")
    query = rest if mark else None
    route = _FIXED.get(path)
    if route is not None:
        return Target(route, query=query)
    parts = path.split(b"/", 3)
    if parts[:2] == [b"", b"v1"]:
        if len(parts) == 3:
            return Target(_route(query, _NAMESPACE_ROUTES, Route.NAMESPACE), parts[2], query=query)
        return Target(_route(query, _KEY_ROUTES, Route.KEY), parts[2], parts[3], query)
    if parts[:2] == [b"", b"proxy"]:
        return Target(Route.PROXY, parts[2], parts[3] if len(parts) > 3 else b"", query)
    return NO_TARGET


def _route(query: bytes | None, routes: dict[bytes, Route], default: Route) -> Route:
    if query is None:
        return default
    names = (part.partition(b"=")[0] for part in query.split(b"&"))
    return next((routes[name] for name in names if name in routes), default)


def parse_query(raw: bytes | None, names: frozenset[bytes] | None = None) -> dict[bytes, bytes]:
    """Return the decoded parameters of a query; `+` stays `+`.

    Raises RequestError `bad_query` for a repeated parameter, and for one that is not in `names`.
    """
    result: dict[bytes, bytes] = {}
    for part in (raw or b"").split(b"&"):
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
    value = query.get(name, b"false")
    if value not in {b"", b"true", b"false"}:
        raise RequestError("bad_query", f"{name.decode()} must have no value, or be true or false")
    return value != b"false"


def reject_query(target: Target) -> None:
    """Raise RequestError if the URL has a query. Call this for paths without parameters.

    Usually the client forgot to encode a question mark in the key. Without this check, the request
    would read or write another, shorter key.
    """
    if target.query is not None:
        raise RequestError(
            "bad_query", "this path has no query parameters; in a key, write ? as %3F"
        )
