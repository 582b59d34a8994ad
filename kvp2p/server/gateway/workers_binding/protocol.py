"""The Workers binding protocol: what a request names, and the bytes of the responses.

Decides: the route, namespace and key of a request from its path, or from Miniflare's envelope.
Keeps true:
* The raw path is split before anything is decoded, so `bulk/get`, `v1` and `healthz` are valid
  keys. Clients write one key in several ways: `a+b` in a GET is `a%2Bb` in a DELETE. With the
  parameter `urlencoded=true`, both are decoded once, which gives the same key.
* A 404 means that the key has no value, and the Worker receives null. So a request for a missing
  namespace gets 400.
* Error texts are Cloudflare's. They are in the reason phrase, in ASCII: workerd drops other texts.
* I10. A write that may have been applied is 504.
Source: the behaviour of workerd (`kv.c++`) and Miniflare (`kv/validator`). workerd sends every
request to the host `fake-host`, which has no meaning.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote_to_bytes

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import EXPLANATION_CHARS_MAX
from kvp2p.server.gateway.request.headers import HeaderFields
from kvp2p.server.gateway.request.target import ABSOLUTE, Route, Target
from kvp2p.server.gateway.response.responses import (
    HEADS,
    failure_of,
    version_lines,
    with_retry_after,
)
from kvp2p.server.http.cloudflare_rules import cloudflare_text, require_key
from kvp2p.server.http.error_statuses import ERROR_STATUSES
from kvp2p.server.http.path_decoding import BAD_ESCAPE

_ENVELOPED: Final = b"mf-header-"
_BULK_GET: Final = b"/bulk/get"
_LOCAL_HOSTS: Final = frozenset({b"", b"fake-host", b"localhost", b"127.0.0.1"})
CACHE_HIT: Final = b"CF-Cache-Status: HIT\r\n"
CACHE_MISS: Final = b"CF-Cache-Status: MISS\r\n"
CACHE_STALE: Final = b"CF-Cache-Status: STALE\r\n"
_CONTROLS: Final = re.compile(rb"[\x00-\x1f\x7f]+")
_EXTRA: Final = {429: b"Retry-After: 1\r\n", 503: b"Retry-After: 1\r\n"}


def require_local_host(host: bytes) -> None:
    """Raise RequestError if the Host header is not in `_LOCAL_HOSTS`.

    This keeps web pages out. A page can make a browser send requests to a local port, but their
    Host header has the name of the page's own host.
    """
    name, colon, port = host.rpartition(b":")
    if colon and port.isdigit():
        host = name
    if host.lower() not in _LOCAL_HOSTS:
        raise RequestError(
            "forbidden", "a port without tokens accepts only requests to the host localhost"
        )


def binding_target(method: bytes, raw: bytes, namespace: bytes) -> Target:
    """Parse the raw target of a request for this namespace."""
    absolute = None if raw.startswith(b"/") else ABSOLUTE.match(raw)
    path, _, query = (raw if absolute is None else raw[absolute.end() :]).partition(b"?")
    if method == b"POST" and path == _BULK_GET:
        return Target(Route.BINDING_BULK, namespace)
    key = path[1:]
    return Target(
        Route.BINDING_KEY if key or method != b"GET" else Route.BINDING_LIST, namespace, key, query
    )


def unwrap_proxy_request(
    method: bytes, proxy: Target, fields: HeaderFields
) -> tuple[Target, HeaderFields]:
    """Take the inner request out of Miniflare's envelope.

    The outer request has the inner URL in MF-URL, the inner headers in MF-Header-*, and token and
    namespace in its path. Return it unchanged if it lacks the inner URL, the token or the
    namespace.
    """
    url = fields.values.get(b"mf-url")
    if url is None or not (proxy.namespace and proxy.key):
        return proxy, fields
    inner = [
        (name.removeprefix(_ENVELOPED), value)
        for name, value in fields.values.items()
        if name.startswith(_ENVELOPED)
    ]
    inner.append((b"authorization", b"Bearer " + unquote_to_bytes(proxy.namespace)))
    return binding_target(method, url, proxy.key), HeaderFields(inner)


def decode_binding_key(target: Target, query: dict[bytes, bytes]) -> bytes:
    """Return the bytes of a key. They are percent-decoded only if `query` has `urlencoded=true`.

    Raises RequestError `bad_key` or `key_too_long`.
    """
    key = target.key
    if query.get(b"urlencoded", b"").lower() == b"true":
        if BAD_ESCAPE.search(key):
            raise RequestError("bad_key", "Could not URL-decode key name")
        key = unquote_to_bytes(key)
    require_key(key)
    return key


def text_response(status: int, text: str, lines: bytes = b"") -> bytes:
    """Return a response with this text as its reason phrase, and as its body for users of curl."""
    phrase = _CONTROLS.sub(b" ", text[:EXPLANATION_CHARS_MAX].encode("ascii", "backslashreplace"))
    _, _, date = HEADS[status].partition(b"\r\n")
    return b"HTTP/1.1 %d %b\r\n%bContent-Type: text/plain\r\nContent-Length: %d\r\n%b%b\r\n%b" % (
        status,
        phrase,
        date,
        len(phrase),
        _EXTRA.get(status, b""),
        lines,
        phrase,
    )


def not_found_response(lines: bytes) -> bytes:
    """Return the response for a key without a value."""
    return text_response(404, "Not Found", lines)


def binding_error_response(error: RequestError) -> bytes:
    """Return the response to a request that failed."""
    status = ERROR_STATUSES[error.code].status
    response = text_response(400 if status == 404 else status, cloudflare_text(error))
    return with_retry_after(response, error)


def binding_outcome_response(outcome: Outcome) -> bytes:
    """Return the response to a write that has ended."""
    if outcome.ending is Ending.ACKED:
        return b"%bContent-Length: 0\r\n%b\r\n" % (
            HEADS[200],
            version_lines(outcome.version, visible=outcome.visible),
        )
    return binding_error_response(RequestError(*failure_of(outcome)))
