"""Turns handlers of the api process into routes.

Decides: the response to each error that a handler raises.
Keeps true: each request is checked and logged by `ApiGuard`, and counted.
"""

from collections import Counter
from collections.abc import Awaitable, Callable

import structlog
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from kvp2p.core.data.operations import Ending
from kvp2p.core.errors import NodeUnavailable, RequestError, StoreError
from kvp2p.http.api.guard import ApiGuard, guarded
from kvp2p.http.api.json_responses import error_response, has_begun_write
from kvp2p.http.consistency import is_linearizable, not_linearizable
from kvp2p.runtime.audit.audit_log import Operation
from kvp2p.runtime.ipc.node_client import NodeClient

Handler = Callable[[Request], Awaitable[Response]]

_FOR_PROGRAMS = ("/wait", "/sites", "/outbox", "/sign-in")  # these are no administration
_ROUTES_OF_EDGES = ("/admin/v1/status", "/admin/v1/self")
# The query parameters of administration. Others are rejected: with a misspelt `with_children`, the
# children of a token would stay valid.
_QUERY_PARAMETERS = {
    "/admin/v1/access": ("granted_by",),
    "/admin/v1/edges": ("site", "search", "limit"),
    "/admin/v1/leader/journal": ("after",),
    "/admin/v1/leader/journal/export": ("after",),
    "/admin/v1/nodes/{node_id}/{route:path}": ("after",),
    "/admin/v1/self": ("title",),
    "/admin/v1/tokens": ("cursor", "related_to", "signed_in"),  # only for the list
    "/admin/v1/tokens/{token_id}": ("with_children",),
    "/admin/v1/traffic": ("after",),
    "/outbox": ("state", "namespace", "prefix", "cursor"),
    "/sites": ("namespace",),
    "/wait": ("namespace", "version", "site", "timeout"),
}
_LOG = structlog.get_logger("kvp2p.api")


class Endpoints:
    """Turns handlers into routes, and counts their responses."""

    def __init__(self, guard: ApiGuard, node: NodeClient) -> None:
        self._node = node
        self.guard = guard
        self._answered: Counter[tuple[str, int]] = Counter()

    def route(self, path: str, **methods: tuple[Handler, Operation | None]) -> Route:
        """Return a route. `methods` has the handler of each method, and its operation in the audit
        log. The handler of GET also serves HEAD. Only those of `_FOR_PROGRAMS`, and routes
        without an operation are open to clients outside `admin_addresses`.
        """

        async def answer(request: Request) -> Response:
            handler, operation = methods["GET" if request.method == "HEAD" else request.method]
            with self.guard.watching(request) as entry:
                entry.subject = " ".join(map(str, request.path_params.values()))
                entry.response = response = await self._answer(request, path, handler, operation)
            self.count(path, response.status_code)
            return response

        return Route(path, answer, methods=list(methods))

    async def _answer(
        self, request: Request, route: str, handler: Handler, operation: Operation | None
    ) -> Response:
        try:
            needs_member = (
                route.startswith(("/admin/", "/sign-in", "/sites"))
                and route not in _ROUTES_OF_EDGES
            )
            is_admin = operation is not None and not route.startswith(_FOR_PROGRAMS)
            self.guard.check(request, operation, is_admin=is_admin, needs_member=needs_member)
            # Without a valid token, the handler returns 401 whatever the query is.
            if route.startswith(("/admin/", *_FOR_PROGRAMS)) and guarded(request).token is not None:
                is_creation = request.method == "POST" and route == "/admin/v1/tokens"
                known = () if is_creation else _QUERY_PARAMETERS.get(route, ())
                _require_known_query(request, known)
            await self._wait_if_linearizable(request)
            return await handler(request)
        except RequestError as error:
            return error_response(
                error.code, error.message, error.limit, retry_after_s=error.retry_after_s
            )
        except ClientDisconnect:
            return error_response("bad_request", "the client left before the end of the body")
        except NodeUnavailable as error:
            return error_response("node_unavailable", str(error))
        except StoreError as error:
            _LOG.error("store_unreadable", route=route, reason=str(error))
            return error_response("unavailable", "this node cannot read its store; see its log")

    async def _wait_if_linearizable(self, request: Request) -> None:
        """Wait until this node has all earlier writes, if KV-Consistency asks for that."""
        value = request.headers.get("kv-consistency", "local")
        if is_linearizable(value.encode("latin-1")) and guarded(request).token is not None:
            outcome = await self._node.read_index()
            if outcome.ending is not Ending.ACKED:
                raise not_linearizable(outcome.code, outcome.message)

    def count(self, route: str, status: int) -> None:
        self._answered[route, status] += 1

    async def handle_exception(
        self, request: Request, error: Exception
    ) -> Response:  # async is required by Starlette
        """Return the response for an unknown path, an unsupported method or an internal error."""
        status = error.status_code if isinstance(error, HTTPException) else 500
        if status == 404:
            code = "route_not_found"
            message = "this path is unknown; see docs/reference/http-api.md"
        elif status == 405:
            code = "method_not_allowed"
            message = "this path does not support this method; see the Allow header"
        else:
            code = "internal_error"
            message = "this is a bug in kvp2p; the log of the api process has the details"
        applied = "unknown" if code == "internal_error" and has_begun_write(request) else None
        response = error_response(code, message, applied=applied)
        if isinstance(error, HTTPException):
            response.headers.update(error.headers or {})
        self.count("other", response.status_code)
        return response

    def samples(self) -> dict[str, int]:
        """Return the counters of responses. The keys are names of Prometheus samples, including
        labels.
        """
        requests = {
            f'kvp2p_api_requests_total{{route="{route}",status="{status}"}}': count
            for (route, status), count in sorted(self._answered.items())
        }
        return {**requests, **self.guard.samples()}


def _require_known_query(request: Request, known: tuple[str, ...]) -> None:
    for name in request.query_params:
        if name not in known or len(request.query_params.getlist(name)) > 1:
            fault = "repeated" if name in known else "unknown"
            advice = f"this path takes {', '.join(known) or 'none'}"
            raise RequestError("bad_query", f"{fault} query parameter {name[:80]!r}; {advice}")
