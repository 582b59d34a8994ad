"""Turns the head of a request into an `Exchange`: its protocol, token, namespace and key.

Keeps true: the raw path is split before anything is decoded. Dot segments and double slashes are
kept, so each key has its own path, even `bulk/get`, `v1` and `healthz`.
Source: RFC 9112 (2022) section 3.2. workerd (`kv.c++`) sends every request to the host `fake-host`,
which has no meaning. In the REST API, `workers` is an older name of `storage/kv`.
"""

import re
from collections.abc import Callable
from typing import Final
from urllib.parse import unquote_to_bytes

from kvp2p.core.errors import RequestError
from kvp2p.http.cloudflare.credentials import bearer_of
from kvp2p.http.gateway.request.exchange import Exchange, Route
from kvp2p.http.gateway.request.headers import HeaderFields
from kvp2p.runtime.tokens.url_tokens import IN_URL

# Gets the method, the target and the headers. Raises RequestError.
Resolver = Callable[[bytes, bytes, HeaderFields], Exchange]

_ABSOLUTE: Final = re.compile(rb"https?://[^/?#]*", re.IGNORECASE)
_SLASH: Final = ord("/")
# Reading a member of an enum is slower than reading a name.
_KEY = Route.KEY
_BINDING_KEY = Route.BINDING_KEY
_FLAG = Route.FLAG
_FIXED: Final = {
    b"/healthz": Route.HEALTH,
    b"/readyz": Route.READINESS,
    b"/v1": Route.NAMESPACES,
    b"/wait": Route.WAIT,
    b"/sites": Route.ADMIN,
    b"/outbox": Route.OUTBOX,
    b"/sign-in": Route.ADMIN,
    **dict.fromkeys((b"/", b"/console", b"/kvp2p.js", b"/metrics", b"/openapi.json"), Route.ADMIN),
}
# Query parameters that select another route. Of several, the first in its table counts.
_KEY_ROUTES: Final = {b"history": Route.HISTORY, b"version": Route.VERSION}
_NAMESPACE_ROUTES: Final = {
    b"watch": Route.WATCH,
    b"url_token": Route.URL_TOKEN,
    b"batch": Route.BATCH,
    b"at": Route.PAST,
    b"deleted": Route.DELETED,
    b"changes": Route.CHANGES,
    b"key": Route.KEYS,
}
# Generated clients may send these. They are the same as no parameter.
_SWITCHED_OFF: Final = frozenset(
    name + b"=false"
    for name in (b"history", b"watch", b"deleted", b"changes", b"url_token", b"batch")
)
# Everything after `values/` is the key, because some SDKs do not escape its slashes.
_REST: Final = re.compile(
    rb"/client/v4/accounts/([^/]*+)/(?:storage/kv|workers)/namespaces/([^/]*+)/"
    rb"(values/|metadata/|keys\Z)"
)
_REST_ROUTES: Final = {
    b"values/": Route.REST_VALUE,
    b"metadata/": Route.REST_METADATA,
    b"keys": Route.REST_KEYS,
}
# The provider for Python does not escape the slashes of a key. Those for JavaScript double a slash
# at the end of their base URL. The one for .NET drops the path of that URL.
_FLAGS: Final = re.compile(
    rb"(?:/flags/([^/]++)|(?=//?ofrep/))//?(?:ofrep/v1/evaluate/flags(?:/(.*))?|(events))"
)
_FLAG_TRIAL: Final = re.compile(rb"/flags/([^/]++)/try/(.*)")
_PROXY_URL: Final = "/proxy/TOKEN?BINDING=NAMESPACE&BINDING=NAMESPACE"
_LOCAL_HOST: Final = re.compile(rb"(|fake-host|localhost|127\.0\.0\.1)(:\d+)?", re.IGNORECASE)


def resolve(method: bytes, target: bytes, fields: HeaderFields) -> Exchange:
    """The `Resolver` of the data port."""
    if fields.namespace is not None:
        return _binding(method, target, fields, fields.namespace)
    path, mark, rest = (target if target[0] == _SLASH else _path_of(target)).partition(b"?")
    query = rest if mark else None
    if path.startswith(b"/v1/"):
        namespace, slash, key = path[4:].partition(b"/")
        exchange = Exchange(method, _KEY if slash else Route.NAMESPACE, fields, namespace, key)
        if query is not None:
            _read_native_query(exchange, query, _KEY_ROUTES if slash else _NAMESPACE_ROUTES)
        return exchange
    if found := _REST.match(path):
        account, namespace, kind = found.groups()
        exchange = Exchange(
            method, _REST_ROUTES[kind], fields, namespace, path[found.end() :], query
        )
        exchange.account = account
        exchange.authorization = fields.authorization or bearer_of(fields.values)
        return exchange
    if found := _FLAGS.fullmatch(path):
        namespace, key, events = found.groups(b"")
        route = _FLAG if key else Route.FLAG_EVENTS if events else Route.ALL_FLAGS
        exchange = Exchange(method, route, fields, namespace, key, query)
        if events and query is not None:
            _read_native_query(exchange, query, {})
        return exchange
    if found := _FLAG_TRIAL.fullmatch(path):
        return Exchange(method, Route.FLAG_TRIAL, fields, found[1], found[2], query)
    if path.startswith(b"/proxy/") or path == b"/proxy":
        return _unwrap(method, path, rest, fields)
    if path.startswith(b"/client/v4/"):
        return Exchange(method, Route.REST_OTHER, fields)
    if path.startswith(b"/outbox/"):
        return Exchange(method, Route.OUTBOX, fields)
    if path.startswith((b"/admin/", b"/console/", b"/sign-in/")):
        return Exchange(method, Route.ADMIN, fields)
    exchange = Exchange(method, _FIXED.get(path, Route.NONE), fields, query=query)
    if query is not None and exchange.route is Route.NAMESPACES:
        _read_native_query(exchange, query, {})
    return exchange


def resolve_without_token(
    namespace: bytes, data_url: str, method: bytes, target: bytes, fields: HeaderFields
) -> Exchange:
    """Resolve a request to a port or unix socket that serves only `namespace`.

    It keeps web pages out: a page can make a browser send requests to a local port, but their Host
    header has the name of the page's own host. It also rejects clients that expect the native API:
    a write to `/v1/settings/theme` would create the key `v1/settings/theme` here. workerd escapes
    the slashes of a key.
    """
    if not _LOCAL_HOST.fullmatch(fields.values.get(b"host", b"")):
        raise RequestError(
            "forbidden", "a port without tokens accepts only requests to the host localhost"
        )
    if fields.authorization or target.startswith(b"/v1/"):
        raise RequestError(
            "bad_request",
            "this port serves one namespace to Workers, and has no other API; "
            f"the data port is {data_url}",
        )
    exchange = _binding(method, target, fields, namespace)
    exchange.authorization = None
    return exchange


def _path_of(target: bytes) -> bytes:
    """Return a target without its scheme and host."""
    absolute = _ABSOLUTE.match(target)
    return target if absolute is None else target[absolute.end() :] or b"/"


def _read_native_query(exchange: Exchange, query: bytes, routes: dict[bytes, Route]) -> None:
    """Set the query of a request, the route that it selects, and the URL token in it."""
    parts = query.split(b"&")
    if exchange.method not in {b"PUT", b"DELETE"}:  # `?deleted=false` must not delete a namespace
        parts = [part for part in parts if part.lower() not in _SWITCHED_OFF]
    names = {part.partition(b"=")[0] for part in parts}
    exchange.route = next((routes[name] for name in routes if name in names), exchange.route)
    exchange.query = b"&".join(parts) if parts else None
    if exchange.route is Route.URL_TOKEN:
        exchange.is_write = False  # a POST, but nothing is stored
    if token := next((part for part in parts if part.startswith(b"token=")), None):
        parts.remove(token)
        exchange.has_url_token = True
        exchange.authorization = IN_URL + unquote_to_bytes(token.removeprefix(b"token="))
        exchange.query = b"&".join(parts) or None


def _binding(method: bytes, target: bytes, fields: HeaderFields, namespace: bytes) -> Exchange:
    path, _, query = (target if target[0] == _SLASH else _path_of(target)).partition(b"?")
    if method == b"POST" and path == b"/bulk/get":
        return Exchange(method, Route.BINDING_BULK, fields, namespace)
    key = path[1:]
    route = _BINDING_KEY if key or method != b"GET" else Route.BINDING_LIST
    return Exchange(method, route, fields, namespace, key, query)


def _unwrap(method: bytes, path: bytes, query: bytes, fields: HeaderFields) -> Exchange:
    """Take the inner request out of Miniflare's envelope.

    The outer request has the inner URL in MF-URL, the inner headers in MF-Header-*, and the token
    in its path. A proxy may add the headers of a read to the outer request.
    """
    token, _, in_path = path[len(b"/proxy/") :].partition(b"/")
    url = fields.values.get(b"mf-url")
    if not (url and token):
        return Exchange(method, Route.PROXY, fields)
    try:
        namespace = _namespace_of(fields.values.get(b"mf-binding", b""), in_path, query)
    except RequestError as error:
        refused = Exchange(method, Route.PROXY, fields)
        refused.error = error
        return refused
    metadata = fields.values.get(b"mf-header-cf-kv-metadata")
    lines = [] if metadata is None else [b"cf-kv-metadata:" + metadata]
    for name in (b"kv-consistency", b"kv-min-version"):
        texts = {fields.values.get(name), fields.values.get(b"mf-header-" + name)}
        lines += [b"%b:%b" % (name, text) for text in texts if text is not None]
    inner = HeaderFields(lines + fields.unsupported_lines())
    exchange = _binding(method, url, inner, namespace)
    exchange.authorization = b"Bearer " + unquote_to_bytes(token)
    return exchange


def _namespace_of(binding: bytes, in_path: bytes, query: bytes) -> bytes:
    """Return the namespace that the URL of Miniflare names for a binding. Raises RequestError.

    The query is `BINDING=NAMESPACE&...`. A namespace in the path is refused: Miniflare 5 sends the
    requests of all bindings of a Worker to one of their URLs, so they would share that namespace.
    """
    if in_path:
        raise RequestError(
            "bad_request",
            "the proxy URL has a namespace in its path, which all bindings would share; "
            f"name one for each binding in the query: {_PROXY_URL}",
        )
    pairs = (part.partition(b"=") for part in query.replace(b"+", b"%20").split(b"&"))
    namespaces = [value for name, _, value in pairs if value and unquote_to_bytes(name) == binding]
    if len(namespaces) != 1:
        raise RequestError(
            "bad_request",
            f"the proxy URL names {len(namespaces) or 'no'} namespaces for the binding "
            f"{binding[:80].decode(errors='replace')!r}; it must name one for each binding: "
            f"{_PROXY_URL}",
        )
    return namespaces[0]
