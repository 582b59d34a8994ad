"""The router of the api process: binds a handler to each row of the table of routes.

Before a handler runs, `ApiGuard` admits the request, and the router checks what the row declares:
the query parameters, and then the permission. So no body is read for a caller without it.

A handler returns the row's type, which is sent with the row's status. If it needs headers, or has
no JSON, it returns a whole response. Each error that it raises becomes a response here.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping

import structlog
from msgspec import Struct
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from kvp2p.core.data.operations import Ending
from kvp2p.core.errors import NodeUnavailable, RequestError, StoreError
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.guard import ApiGuard, guarded
from kvp2p.http.api.json_responses import error_response, has_begun_write, json_response
from kvp2p.http.consistency import is_linearizable, not_linearizable
from kvp2p.runtime.audit.audit_log import Operation
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.schema.routes.table import API_ROUTES, ApiRoute

Handler = Callable[[Request], Awaitable[Response | Struct]]
Binding = tuple[Handler, Operation | None]  # with its operation in the audit log

_LOG = structlog.get_logger("kvp2p.api")


class Endpoints:
    """Turns handlers into routes, and counts their responses."""

    def __init__(self, guard: ApiGuard, node: NodeClient, permissions: ClusterPermissions) -> None:
        self._permissions = permissions
        self._node = node
        self.guard = guard
        self._answered: Counter[tuple[str, int]] = Counter()

    def routes(self, bindings: Mapping[str, Binding]) -> list[Route]:
        """Return the routes of the table. `bindings` has a handler for each operation id."""
        unmatched = bindings.keys() ^ {row.operation_id for row in API_ROUTES}
        assert not unmatched, f"these have no row, or no handler: {sorted(unmatched)}"
        paths: dict[str, dict[str, ApiRoute]] = {}
        for row in API_ROUTES:
            method, path = row.line.split()
            paths.setdefault(path, {})[method] = row
        return [self._route(path, rows, bindings) for path, rows in paths.items()]

    def _route(self, path: str, rows: dict[str, ApiRoute], bound: Mapping[str, Binding]) -> Route:
        async def answer(request: Request) -> Response:
            row = rows["GET" if request.method == "HEAD" else request.method]
            with self.guard.watching(request) as entry:
                entry.subject = " ".join(map(str, request.path_params.values()))
                entry.response = response = await self._answer(
                    request, row, bound[row.operation_id]
                )
            self.count(path, response.status_code)
            return response

        return Route(path, answer, methods=list(rows))

    async def _answer(self, request: Request, row: ApiRoute, binding: Binding) -> Response:
        handler, operation = binding
        try:
            self.guard.check(
                request, operation, is_admin=row.is_administration, needs_member=row.needs_member
            )
            # Without a valid token, the response is 401 whatever the query is.
            if not row.ignores_query and guarded(request).token is not None:
                _require_known_query(request, row.query_names)
            await self._wait_if_linearizable(request)
            self._permissions.require_access(request, row.access)
            found = await handler(request)
            return found if isinstance(found, Response) else json_response(found, row.successes[0])
        except RequestError as error:
            return error_response(
                error.code, error.message, error.limit, retry_after_s=error.retry_after_s
            )
        except ClientDisconnect:
            return error_response("bad_request", "the client left before the end of the body")
        except NodeUnavailable as error:
            return error_response("node_unavailable", str(error))
        except StoreError as error:
            _LOG.error("store_unreadable", route=row.line.split()[1], reason=str(error))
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
        is_unknown = code == "internal_error" and has_begun_write(request)
        response = error_response(code, message, applied="unknown" if is_unknown else None)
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


def _require_known_query(request: Request, known: list[str]) -> None:
    """Reject other parameters: with a misspelt `with_children`, children would stay valid."""
    for name in request.query_params:
        if name not in known or len(request.query_params.getlist(name)) > 1:
            fault = "repeated" if name in known else "unknown"
            advice = f"this path takes {', '.join(known) or 'none'}"
            raise RequestError("bad_query", f"{fault} query parameter {name[:80]!r}; {advice}")
