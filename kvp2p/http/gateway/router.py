"""Routes each request to its handler, and answers health checks and the CORS requests of browsers.

Decides: which methods each route has, and which operation of the audit log a request is.
In and out: `start(exchange)` sets the response before it returns, or later when the node or the api
process has answered.
"""

import json
from collections.abc import Callable, Container
from functools import partial
from typing import Final

import msgspec

from kvp2p.core.edges.messages import EdgeCertificate, decode_signed
from kvp2p.core.errors import RequestError, ValueArriving
from kvp2p.http.cloudflare.errors import method_not_allowed
from kvp2p.http.gateway.cloudflare_rest import RestHandler
from kvp2p.http.gateway.current_view import node_lag_s
from kvp2p.http.gateway.flags.ofrep import OfrepHandler
from kvp2p.http.gateway.flags.trial import try_flag
from kvp2p.http.gateway.native.batch import BatchHandler
from kvp2p.http.gateway.native.read_router import ReadRouter
from kvp2p.http.gateway.native.url_tokens import create_url_token
from kvp2p.http.gateway.native.watch import Watchers
from kvp2p.http.gateway.native.writes import WriteHandler
from kvp2p.http.gateway.request.client_address import is_from_proxy
from kvp2p.http.gateway.request.exchange import (
    EVALUATIONS,
    FORWARDED,
    FORWARDED_WITH_CORS,
    NATIVE_WRITES,
    REFUSALS,
    REST,
    Exchange,
    Response,
    Route,
)
from kvp2p.http.gateway.request.guard import DataPortGuard
from kvp2p.http.gateway.request.query import parse_query
from kvp2p.http.gateway.response.errors import error_response_for
from kvp2p.http.gateway.response.responses import HEADS, error_response, json_response, with_lines
from kvp2p.http.gateway.submitter import Submitter
from kvp2p.runtime.audit import audit_log
from kvp2p.runtime.audit.audit_log import DELETE_KEY, GET_KEY, LIST_KEYS, PUT_KEY, Operation
from kvp2p.runtime.config import NodeConfig
from kvp2p.schema.admin_documents import Health
from kvp2p.version import __version__

# A handler returns the response, or None if it comes later. It raises one of REFUSALS.
Handler = Callable[[Exchange], Response | None]

_CHANGING: Final = frozenset({b"PUT", b"POST", b"PATCH", b"DELETE"})
_IDEMPOTENT: Final = {(Route.KEY, b"PUT"), (Route.KEY, b"DELETE"), (Route.NAMESPACE, b"POST")}
_WITH_CONDITIONS: Final = NATIVE_WRITES | EVALUATIONS
_WITHOUT_CORS: Final = REST | {Route.ADMIN}
_NO_ROUTE: Final = (
    "this port serves /v1, /wait, /sites, /outbox, /flags, /ofrep, /client/v4, /sign-in, "
    "/admin/v1, /console/, /metrics, /healthz and /readyz"
)
_NO_ENVELOPE: Final = (
    "/proxy/{token} serves Miniflare's remote bindings, which send the header MF-URL; "
    "WebSockets are not supported"
)
_NO_PROXY: Final = (
    "a port without tokens serves only programs on this machine; send the requests of a proxy to "
    "the data port"
)
_CORS_ALLOWED: Final = (
    b"Access-Control-Allow-Origin: %b\r\nVary: Origin\r\nAccess-Control-Expose-Headers: "
    b"ETag, KV-Version, KV-Metadata, KV-Expires-At, KV-Visible, KV-Lag, Retry-After, "
    b"CF-Cache-Status, KV-Headers, Accept-Ranges, Content-Range, Content-Encoding, Location, "
    b"KV-Namespace, KV-Repeated, KV-Cluster\r\n"
)
# `*` is for the headers of later clients. A browser would not send their requests at all, and the
# page could not tell that from a lost answer.
_PREFLIGHT: Final = (
    b"Access-Control-Allow-Methods: GET, HEAD, PUT, POST, DELETE\r\n"
    b"Access-Control-Allow-Headers: Authorization, Cache-Control, Content-Type, If-Match, "
    b"If-None-Match, Last-Event-ID, KV-Acknowledge, KV-Consistency, KV-Expires-At, KV-Expires-In, "
    b"KV-Idempotency-Key, KV-Metadata, KV-Min-Version, KV-Wait, Content-Encoding, Range, "
    b"If-Range, KV-Namespace, *\r\n"
    b"Access-Control-Max-Age: 600\r\n\r\n"
)


class Router:
    """Answers requests."""

    def __init__(
        self,
        config: NodeConfig,
        guard: DataPortGuard,
        submitter: Submitter,
        reads: ReadRouter,
        watchers: Watchers,
        rest: RestHandler,
        flags: OfrepHandler,
    ) -> None:
        self._config = config
        self._guard = guard
        self._node = submitter.node
        self._view = guard.view
        self._flags = flags
        self._delayed = reads.delayed
        self._origins = {origin.encode() for origin in config.http.cors_origins}
        writes = WriteHandler(guard.view)
        submit = submitter.handler
        costly = reads.delayed.costly
        deleted = reads.history.deleted_keys
        value = reads.get_handler.value
        keys = reads.get_handler.keys
        binding = reads.binding
        trial = partial(try_flag, guard.view, reads.delayed)
        # The methods of a route are in the order of the header Allow. Requests without an operation
        # are neither limited nor logged.
        table: list[tuple[Route, bytes, Handler, Operation | None]] = [
            (Route.KEY, b"GET HEAD", partial(reads.read, value), GET_KEY),
            (Route.KEY, b"PUT", submit(writes.put), PUT_KEY),
            (Route.KEY, b"DELETE", submit(writes.delete), DELETE_KEY),
            (Route.HISTORY, b"GET HEAD", reads.read_history, audit_log.KEY_HISTORY),
            (Route.VERSION, b"GET HEAD", partial(reads.read, reads.history.value), GET_KEY),
            (Route.NAMESPACE, b"GET HEAD", costly(partial(reads.read, keys)), LIST_KEYS),
            (Route.NAMESPACE, b"PUT", submit(writes.create), audit_log.CREATE_NAMESPACE),
            (Route.NAMESPACE, b"DELETE", submit(writes.remove), audit_log.DELETE_NAMESPACE),
            (Route.NAMESPACE, b"POST", submitter.atomic_handler(writes.atomic), PUT_KEY),
            (Route.BATCH, b"POST", BatchHandler(submitter, guard.policy.rules).write, PUT_KEY),
            (Route.KEYS, b"GET HEAD", costly(partial(reads.read, reads.get_handler.many)), GET_KEY),
            (Route.PAST, b"GET HEAD", reads.read_past, LIST_KEYS),
            (Route.DELETED, b"GET HEAD", costly(partial(reads.read, deleted)), LIST_KEYS),
            (Route.CHANGES, b"GET HEAD", reads.read_changes, LIST_KEYS),
            (Route.WATCH, b"GET", watchers.watch, audit_log.WATCH_KEYS),
            (
                Route.URL_TOKEN,
                b"POST",
                partial(create_url_token, guard.view),
                audit_log.CREATE_URL_TOKEN,
            ),
            (
                Route.NAMESPACES,
                b"GET HEAD",
                costly(partial(reads.read, reads.get_handler.namespaces)),
                audit_log.LIST_NAMESPACES,
            ),
            (Route.HEALTH, b"GET HEAD", self._health, None),
            (Route.READINESS, b"GET HEAD", self._readiness, None),
            (Route.HEALTH, b"OPTIONS", self._check_by_options, None),
            (Route.READINESS, b"OPTIONS", self._check_by_options, None),
            (Route.BINDING_KEY, b"GET", partial(reads.read, binding.get), GET_KEY),
            (Route.BINDING_KEY, b"PUT", submit(binding.put), PUT_KEY),
            (Route.BINDING_KEY, b"DELETE", submit(binding.delete), DELETE_KEY),
            (Route.BINDING_LIST, b"GET", costly(partial(reads.read, binding.keys)), LIST_KEYS),
            (Route.BINDING_BULK, b"POST", reads.read_bulk, GET_KEY),
            (Route.REST_VALUE, b"GET", rest.get, GET_KEY),
            (Route.REST_VALUE, b"PUT", submit(rest.put), PUT_KEY),
            (Route.REST_VALUE, b"DELETE", submit(rest.delete), DELETE_KEY),
            (Route.REST_METADATA, b"GET", rest.metadata, GET_KEY),
            (Route.REST_KEYS, b"GET", costly(rest.keys), LIST_KEYS),
            (Route.FLAG, b"POST", flags.one, audit_log.EVALUATE_FLAG),
            (Route.ALL_FLAGS, b"POST", flags.all, audit_log.EVALUATE_FLAG),
            (Route.FLAG_TRIAL, b"POST", trial, audit_log.EVALUATE_FLAG),
            (Route.FLAG_EVENTS, b"GET", flags.events, audit_log.WATCH_KEYS),
        ]
        self._handlers = {
            (route, method): (handler, operation, self._unguarded(operation))
            for route, methods, handler, operation in table
            for method in methods.split()
        }
        self._other = (self._answer_other, None, self._unguarded(None))

    def _unguarded(self, operation: Operation | None) -> Container[bytes | None]:
        """Return the Authorization headers that need no guard. The checker updates the set."""
        if operation is None or self._guard.policy.log.may_log(operation):
            return ()
        checker = self._view.token_checker
        return checker.unlimited if operation.only_reads else checker.unlimited_lasting

    def start(self, exchange: Exchange) -> None:
        """Answer a request, or send it on. The caller must then end the `RequestBatch`."""
        found = self._handlers.get((exchange.route, exchange.method), self._other)
        handler, operation, unguarded = found
        try:
            if exchange.authorization is None and is_from_proxy(exchange.head):
                raise RequestError("forbidden", _NO_PROXY)
            if operation is not None:
                self._view.open()  # first, because this may clear `unguarded`
                if not exchange.namespace and exchange.route in EVALUATIONS:
                    self._flags.choose_namespace(exchange)  # before the guard, which logs it
                if exchange.authorization not in unguarded:
                    self._guard.begin(exchange, operation)
            if not exchange.fields.is_usual and exchange.method in _CHANGING:
                exchange.fields.require_understood(
                    is_native=exchange.route in _WITH_CONDITIONS,
                    stores_headers=exchange.route is Route.KEY,
                )
                if exchange.has_idempotency_key:
                    has_effect = (exchange.route, exchange.method) in _IDEMPOTENT
                    exchange.fields.require_idempotency_key(has_effect=has_effect)
            try:
                response = handler(exchange)
            except ValueArriving:
                self._delayed.wait_for_value(exchange, handler)
                return
        except REFUSALS as error:
            response = error_response_for(exchange, error)
        if response is not None:
            if exchange.upload is not None:
                exchange.upload.close()
            exchange.end(response)

    def _check_by_options(self, exchange: Exchange) -> Response | None:
        """Answer as for GET, because haproxy checks with OPTIONS. With Origin it is a preflight."""
        if exchange.fields.origin is not None:
            return self._answer_other(exchange)
        return self._handlers[exchange.route, b"GET"][0](exchange)

    def _answer_other(self, exchange: Exchange) -> bytes | None:
        route = exchange.route
        origin = exchange.fields.origin
        is_preflight = exchange.method == b"OPTIONS" and origin is not None
        if route in FORWARDED and not (route in FORWARDED_WITH_CORS and is_preflight):
            assert exchange.upload is not None, "the parser has added it as a large request"
            exchange.upload.begin()
            return None
        if route is Route.PROXY:
            raise exchange.error or RequestError("bad_request", _NO_ENVELOPE)
        if route is Route.NONE:
            raise RequestError("route_not_found", _NO_ROUTE)
        allow = b"Allow: %b\r\n" % b", ".join(
            method for known_route, method in self._handlers if known_route is route
        )
        if route in REST:
            error = method_not_allowed(exchange.method.decode())
            return with_lines(error_response_for(exchange, error), allow)
        if exchange.method != b"OPTIONS" or origin is None or exchange.authorization is None:
            message = "this path does not support this method; see the Allow header"
            return error_response("method_not_allowed", message, lines=allow)
        if origin not in self._origins:
            raise RequestError(
                "forbidden",
                f"pages of {origin[:200].decode('ascii', 'replace')!r} may not use this node; "
                "add this origin to cors_origins under [http] in kvp2p.toml",
            )
        return HEADS[204] + _PREFLIGHT

    def cors_lines(self, exchange: Exchange) -> bytes:
        """Return the header lines that let a page of `cors_origins` read a response.

        A page needs a token like any other client, and cookies are never used. So ports that need
        no token allow no origin. Source: WHATWG, *Fetch Standard*, "CORS protocol".
        """
        origin = exchange.fields.origin
        if exchange.authorization is None or exchange.route in _WITHOUT_CORS:
            return b""
        return _CORS_ALLOWED % origin if origin in self._origins else b"Vary: Origin\r\n"

    def _readiness(self, exchange: Exchange) -> bytes:
        node = self._node
        lag_ms_max = self._config.ready_lag_ms_max
        is_ready = node.readiness.ready
        reason = node.readiness.reason
        wanted = parse_query(exchange.query, frozenset({b"for"})).get(b"for")
        if wanted not in (None, b"writes", b"current"):
            raise RequestError(
                "bad_query", "the query parameter `for` must be `writes` or `current`"
            )
        if wanted == b"writes":
            reason = node.outage() or node.readiness.write_refusal
            if not reason and self._guard.policy.log.refuses(PUT_KEY):
                reason = "this node cannot write its audit log"
            is_ready = not reason
        elif is_ready and wanted == b"current" and (lag_s := node_lag_s(node)):
            is_ready, reason = False, f"the node may lack the writes of the last {lag_s:.0f} s"
        elif is_ready and lag_ms_max is not None and (lost_ms := node.lost_ms()) > lag_ms_max:
            # This node has applied no writes while its process was down, so it lags by at least
            # `lost_ms`.
            is_ready = False
            reason = f"the node process has been down for {lost_ms} ms; the limit is {lag_ms_max}"
        body = json.dumps({"ready": is_ready, "reason": reason}).encode("ascii")
        return json_response(body, 200 if is_ready else 503)

    def _health(self, exchange: Exchange) -> bytes:
        transaction = self._view.open().transaction
        identity, enrolment = transaction.identity, transaction.enrolment
        signed = enrolment and (enrolment.certificate or enrolment.voided)
        document = Health(
            name=identity.name,
            node_id=identity.node.hex(),
            cluster_id=identity.cluster.hex(),
            release=__version__,
            data_url=self._config.data_url,
            through_proxy=is_from_proxy(exchange.head),
            is_edge=self._view.replica.is_edge,
            site=decode_signed(signed, EdgeCertificate).site if signed else None,
        )
        return json_response(msgspec.json.encode(document))
