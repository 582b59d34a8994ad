"""Finds the handler of a request under /client/v4 by its raw path.

Decides: which handler serves a request, and the response if the handler raises an error.
Keeps true: a path is split at its slashes before it is percent-decoded.
In and out: an ASGI request in, a response out. Responses are counted by the pattern of the route.

In a pattern, `{name}` matches one segment.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple
from urllib.parse import unquote

import structlog
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Match
from starlette.types import Receive, Scope, Send

from kvp2p.core.errors import NodeUnavailable, RequestError, StoreError
from kvp2p.http.api.cloudflare_rest.call import Call
from kvp2p.http.api.cloudflare_rest.envelope import failure_response
from kvp2p.http.api.endpoints import Endpoints
from kvp2p.http.api.guard import guarded
from kvp2p.http.cloudflare import errors as cloudflare_errors
from kvp2p.http.cloudflare.credentials import logged_namespace
from kvp2p.http.cloudflare.errors import CloudflareError, translate_error
from kvp2p.runtime.audit.audit_log import Operation

PREFIX: Final = b"/client/v4/"

Handler = Callable[[Call], Awaitable[Response]]

_LOG = structlog.get_logger("kvp2p.api")


class RestRoute(NamedTuple):
    """A route. Its error texts begin with `operation`, for example `list keys`.

    `logged` is the operation in the audit log, if the route has one.
    """

    method: str
    pattern: str
    handler: Handler
    operation: str = ""
    logged: Operation | None = None


class _MatchedRoute(NamedTuple):
    pattern: str
    methods: Mapping[str, RestRoute]
    path_parameters: Mapping[str, bytes]


class CloudflareRoutes(BaseRoute):
    """All routes of Cloudflare's API, as one route of Starlette.

    Starlette's own patterns are not used, because they match decoded paths, and never match a
    newline.
    """

    def __init__(self, routes: Sequence[RestRoute], endpoints: Endpoints) -> None:
        self._endpoints = endpoints
        self._table: dict[str, dict[str, RestRoute]] = {}
        for route in routes:
            self._table.setdefault(route.pattern, {})[route.method] = route

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        """Match every HTTP request whose path begins with PREFIX."""
        return (Match.FULL if scope["type"] == "http" and is_cloudflare(scope) else Match.NONE), {}

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive, send)
        found = self._find(scope["raw_path"].removeprefix(PREFIX))
        call = Call(request, {} if found is None else found.path_parameters)
        try:
            with self._endpoints.guard.watching(request) as entry:
                entry.response = response = await self._answer(found, call)
        except ClientDisconnect:
            return
        self._endpoints.count(
            "/client/v4/" + ("other" if found is None else found.pattern), response.status_code
        )
        await response(scope, receive, send)

    def _find(self, path: bytes) -> _MatchedRoute | None:
        segments = path.split(b"/")
        for pattern, methods in self._table.items():
            path_parameters = _match(pattern.split("/"), segments)
            if path_parameters is not None:
                return _MatchedRoute(pattern, methods, path_parameters)
        return None

    async def _answer(self, found: _MatchedRoute | None, call: Call) -> Response:
        if found is None:
            no_route = CloudflareError(404, cloudflare_errors.NO_ROUTE, "No route for that URI")
            return failure_response(call.not_routed(), no_route)
        route = found.methods.get(call.request.method)
        if route is None:
            response = failure_response(cloudflare_errors.method_not_allowed(call.request.method))
            response.headers["Allow"] = ", ".join(found.methods)
            return response
        _describe(call)
        try:
            self._endpoints.guard.check(call.request, route.logged)
            call.require_local()
            return await route.handler(call)
        except CloudflareError as error:
            return failure_response(error)
        except RequestError as error:
            address = guarded(call.request).address
            return failure_response(translate_error(error, route.operation, address))
        except NodeUnavailable as error:
            return failure_response(CloudflareError(503, cloudflare_errors.GENERIC, str(error)))
        except StoreError as error:
            _LOG.error("store_unreadable", route=route.pattern, reason=str(error))
            return failure_response(
                CloudflareError(
                    503, cloudflare_errors.GENERIC, "this node cannot read its store; see its log"
                )
            )


def _describe(call: Call) -> None:
    """Tell the audit log what the path names."""
    parameters = call.path_parameters
    entry = guarded(call.request)
    entry.namespace = logged_namespace(parameters.get("namespace", b""))
    entry.subject = unquote(parameters.get("token", b""), errors="backslashreplace")


def is_cloudflare(scope: Scope) -> bool:
    """Return whether a request is for Cloudflare's API."""
    raw_path: bytes = scope.get("raw_path") or b""
    return raw_path.startswith(PREFIX)


def _match(pattern: Sequence[str], segments: Sequence[bytes]) -> dict[str, bytes] | None:
    """Return the path parameters by name, or None if the pattern does not match."""
    path_parameters: dict[str, bytes] = {}
    for index, part in enumerate(pattern):
        if index >= len(segments):
            return None
        if part.startswith("{"):
            path_parameters[part[1:-1]] = segments[index]
        elif segments[index] != part.encode("ascii"):
            return None
    return path_parameters if len(segments) == len(pattern) else None
