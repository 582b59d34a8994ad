"""Routes each request to its handler, and answers the CORS requests of browsers.

Decides: which handler answers a route and method, and what is sent to the node. The request to put
a large value is checked before its chunks are sent to the node, and again before the write, because
the token may have been revoked meanwhile.
Keeps true: [I10] each write is submitted once, and its outcome becomes its response.
In and out: `start(exchange)` sets the response before it returns, or later when the node has
answered.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final
from urllib.parse import urlsplit

import msgspec

from kvp2p import __version__
from kvp2p.client.admin_documents import Health
from kvp2p.core.data.operations import (
    Acknowledge,
    Ending,
    Operation,
    Outcome,
    Put,
    Tokens,
    is_plain_put,
)
from kvp2p.core.errors import RequestError, StoreError
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.server.config import NodeConfig
from kvp2p.server.gateway.merged_puts import PAUSED, RequestBatch
from kvp2p.server.gateway.native.read_router import ReadRouter
from kvp2p.server.gateway.native.url_tokens import create_url_token, require_allowed_by_url_token
from kvp2p.server.gateway.native.watch import Watchers, stream_head
from kvp2p.server.gateway.native.writes import ANY_PUT, WriteHandler
from kvp2p.server.gateway.request.exchange import Exchange
from kvp2p.server.gateway.request.guard import METHODS, DataPortGuard
from kvp2p.server.gateway.request.headers import HeaderFields
from kvp2p.server.gateway.request.target import Route, Target, parse_query
from kvp2p.server.gateway.response.errors import error_response_for, outcome_response_for
from kvp2p.server.gateway.response.responses import (
    error_response,
    json_response,
    no_content_response,
)
from kvp2p.server.gateway.workers_binding.handler import BindingHandler
from kvp2p.server.http.pause_detector import PauseDetector
from kvp2p.server.http.uploads import Upload
from kvp2p.server.http.value_stream import ValueStream
from kvp2p.server.tokens.url_tokens import IN_URL
from kvp2p.server.unix_socket.node_client import NodeClient

_NO_NODE: Final = "the node process of this machine is not running"
_NO_ENVELOPE: Final = (
    "/proxy/{token}/{namespace} serves Miniflare's remote bindings, which send the header MF-URL; "
    "WebSockets are not supported"
)


@dataclass(frozen=True, slots=True)
class Router:
    """Answers requests."""

    guard: DataPortGuard
    cors: Cors
    reads: ReadRouter
    watchers: Watchers
    write_handler: WriteHandler
    binding: BindingHandler
    batch: RequestBatch
    node: NodeClient
    pauses: PauseDetector
    config: NodeConfig

    def start(self, exchange: Exchange) -> None:
        """Answer a request, or send its write. The caller must then end the `RequestBatch`."""
        response: bytes | ValueStream | None
        try:
            self.guard.begin(exchange)
            response = self._answer(exchange)
        except (RequestError, StoreError) as error:
            response = error_response_for(exchange, error)
        if response is not None:
            if exchange.upload is not None:
                exchange.upload.close()
            exchange.end(response)

    def _answer(self, exchange: Exchange) -> bytes | ValueStream | None:
        """Return the response, or None if it comes later."""
        fields, target = exchange.fields, exchange.target
        assert fields is not None
        if target.route is Route.PROXY:
            raise RequestError("bad_request", _NO_ENVELOPE)
        allowed = METHODS[target.route]
        if not allowed:
            raise RequestError(
                "route_not_found",
                "the data port serves /v1, /healthz and /readyz; administration, metrics and "
                f"Cloudflare's REST API are on the API port, {self.config.api_url}",
            )
        if exchange.method == b"OPTIONS" and b"origin" in fields.values and not target.is_open:
            return self.cors.preflight(fields)
        if exchange.method not in allowed:
            return error_response(
                "method_not_allowed",
                "this path does not support this method; see the Allow header",
                lines=b"Allow: %b\r\n" % b", ".join(allowed),
            )
        if fields.authorization.startswith(IN_URL):
            require_allowed_by_url_token(exchange.method, target, fields.authorization)
        if not exchange.is_write:
            return self._read(exchange, fields, target)
        if exchange.error is not None:
            raise exchange.error
        if exchange.method == b"POST":
            self._submit_atomic(exchange, fields)
            return None
        operation, acknowledge = self._operation(exchange), fields.acknowledge()
        if exchange.upload is not None:
            exchange.upload.begin()
        else:
            self._reject_old_write(exchange)
            self._submit(exchange, operation, acknowledge)
        return None

    def _read(
        self, exchange: Exchange, fields: HeaderFields, target: Target
    ) -> bytes | ValueStream | None:
        if target.route.is_binding:
            fields.require_local("a read of a Workers binding")
            return self.binding.read(exchange)
        if target.route is Route.HEALTH:
            return self._health()
        if target.route is Route.READINESS:
            return self._readiness(target)
        if target.route is Route.URL_TOKEN:
            view, checker = self.batch.view.open(), self.guard.token_checker
            return create_url_token(view, checker, target, fields)
        if target.route is Route.WATCH:
            fields.require_local("a watch")
            exchange.watcher = self.watchers.watcher_for(target, fields)
            exchange.closes = True
            return stream_head()
        return self.reads.read(exchange, fields)

    def _submit_atomic(self, exchange: Exchange, fields: HeaderFields) -> None:
        operations = self.write_handler.atomic(
            exchange.target, fields, exchange.body, exchange.body_bytes
        )
        acknowledge = fields.acknowledge()
        self._reject_old_write(exchange)
        exchange.keys = [one.key for one in operations if isinstance(one, Put)]
        exchange.deleted_keys = [one.key for one in operations if not isinstance(one, Put)]
        self.batch.puts.submit()  # the writes of a connection stay in order
        self.node.submit_nowait(
            operations,
            WRITE_DEADLINE_MS,
            partial(_end_write, exchange, ANY_PUT),
            acknowledge=acknowledge,
            tokens=self._tokens(exchange),
        )

    def advance_upload(self, exchange: Exchange) -> None:
        """Continue a large value that has begun: send chunks, submit its write, or answer."""
        upload = exchange.upload
        assert upload is not None, "only large values are uploaded"
        upload.advance()
        if exchange.response is not None or upload.is_submitted:
            return
        if upload.failure is not None:
            exchange.end(outcome_response_for(exchange, ANY_PUT, upload.failure))
        elif exchange.error is not None:
            exchange.end(error_response_for(exchange, exchange.error))
        elif upload.is_ready:
            self._submit_large(exchange, upload)

    def _submit_large(self, exchange: Exchange, upload: Upload) -> None:
        try:
            self._reject_old_write(exchange)
            put = self._operation(exchange)
            assert exchange.fields is not None
            acknowledge, tokens = exchange.fields.acknowledge(), self._tokens(exchange)
        except (RequestError, StoreError) as error:
            upload.close()
            exchange.end(error_response_for(exchange, error))
        else:
            assert isinstance(put, Put), "only values are uploaded"
            self.batch.puts.submit()  # the writes of a connection stay in order
            upload.submit(put, partial(_end_write, exchange, ANY_PUT), acknowledge, tokens)

    def _reject_old_write(self, exchange: Exchange) -> None:
        """Raise RequestError if this process was paused after the write arrived.

        During the pause the client may have given up, and written a newer value through another
        node. The old write would replace it [I10].
        """
        self.pauses.check()
        if exchange.arrived_at < self.pauses.ended_at:
            raise RequestError(PAUSED.code, PAUSED.message)

    def _readiness(self, target: Target) -> bytes:
        wanted = parse_query(target.query, frozenset({b"for"})).get(b"for")
        if wanted is not None:
            if wanted != b"writes":
                raise RequestError("bad_query", "the query parameter `for` must be `writes`")
            refusal = self.node.readiness.write_refusal if self.node.connected else _NO_NODE
            return _readiness_response(is_ready=not refusal, reason=refusal)
        is_ready, reason = self.node.readiness.ready, self.node.readiness.reason
        lost_ms, lag_ms_max = self.node.lost_ms(), self.config.ready_lag_ms_max
        if is_ready and lag_ms_max is not None and lost_ms > lag_ms_max:
            # This node has applied no writes while its process was down, so it lags by at least
            # `lost_ms`.
            is_ready = False
            reason = f"the node process has been down for {lost_ms} ms; the limit is {lag_ms_max}"
        return _readiness_response(is_ready=is_ready, reason=reason)

    def _health(self) -> bytes:
        identity = self.batch.view.open().transaction.identity
        document = Health(
            name=identity.name,
            node_id=identity.node.hex(),
            cluster_id=identity.cluster.hex(),
            version=__version__,
            data_url=self.config.data_url,
            api_url=self.config.api_url,
        )
        return json_response(msgspec.json.encode(document))

    def _operation(self, exchange: Exchange) -> Operation:
        """Return the operation of a write. Raises RequestError and StoreError."""
        fields, target = exchange.fields, exchange.target
        assert fields is not None
        body = exchange.body if exchange.upload is None else b""
        if target.route.is_binding:
            return self.binding.operation(exchange, body)
        handler = self.write_handler
        if target.route is Route.KEY:
            if exchange.method == b"PUT":
                return handler.put(target, fields, body, exchange.body_bytes)
            return handler.delete(target, fields)
        if exchange.method == b"PUT":
            return handler.create_namespace(target, fields)
        return handler.delete_namespace(target, fields)

    def _tokens(self, exchange: Exchange) -> Tokens:
        """Return the hash of a write's token, which the leader checks again."""
        assert exchange.fields is not None
        if exchange.target.is_open:
            return ()
        view, checker = self.batch.view.open(), self.guard.token_checker
        return (checker.token(view, exchange.fields.authorization).token_hash,)

    def _submit(self, exchange: Exchange, operation: Operation, acknowledge: Acknowledge) -> None:
        if is_plain_put(operation) and acknowledge == Acknowledge.DEFAULT:
            assert isinstance(operation, Put), "it is plain"
            self.batch.puts.add(
                operation, partial(_end_write, exchange, ANY_PUT), self._tokens(exchange)
            )
            return
        self.batch.puts.submit()  # the writes of a connection stay in order
        # A Put in the callback would keep its value in memory until the write has ended [I9].
        answered = ANY_PUT if isinstance(operation, Put) else operation
        self.node.submit_nowait(
            (operation,),
            WRITE_DEADLINE_MS,
            partial(_end_write, exchange, answered),
            acknowledge=acknowledge,
            tokens=self._tokens(exchange),
        )


def _end_write(exchange: Exchange, operation: Operation, outcome: Outcome) -> None:
    if outcome.ending is Ending.ACKED:
        exchange.version = outcome.version
    exchange.end(outcome_response_for(exchange, operation, outcome))


def _readiness_response(*, is_ready: bool, reason: str) -> bytes:
    body = json.dumps({"ready": is_ready, "reason": reason}).encode("ascii")
    return json_response(body, 200 if is_ready else 503)


_CORS_ALLOWED: Final = (
    b"Access-Control-Allow-Origin: %b\r\nVary: Origin\r\nAccess-Control-Expose-Headers: "
    b"ETag, KV-Version, KV-Metadata, KV-Expires-At, KV-Visible, Retry-After\r\n"
)
_PREFLIGHT: Final = (
    b"Access-Control-Allow-Methods: GET, HEAD, PUT, POST, DELETE\r\n"
    b"Access-Control-Allow-Headers: Authorization, Cache-Control, Content-Type, If-Match, "
    b"If-None-Match, Last-Event-ID, KV-Acknowledge, KV-Consistency, KV-Expires-At, KV-Expires-In, "
    b"KV-Metadata, KV-Min-Version, KV-Wait\r\nAccess-Control-Max-Age: 600\r\n"
)
_PORT: Final = re.compile(rb":\d+\Z")


class Cors:
    """Which web pages may use the data port: those in `cors_origins`, and the node's console.

    The console is at `api_url`, and at `api_port` of each of its hosts. A page needs a token like
    any other client. Cookies are never used. Ports that need no token allow no origin.
    Source: WHATWG, *Fetch Standard*, "CORS protocol".
    """

    def __init__(self, origins: Iterable[str], api_url: str, api_port: int) -> None:
        self._origins = {origin.encode() for origin in (*origins, api_url)}
        self._api_ports = {api_port, urlsplit(api_url).port or api_port}

    def _allows(self, fields: HeaderFields) -> bool:
        origin = fields.values.get(b"origin")
        if origin in self._origins:
            return True
        host = _PORT.sub(b"", fields.values.get(b"host", b""))
        return any(
            origin == b"%b://%b:%d" % (scheme, host, port)
            for scheme in (b"http", b"https")
            for port in self._api_ports
        )

    def lines(self, fields: HeaderFields) -> bytes:
        """Return the header lines that let a page read the response to a request with an origin."""
        return (
            _CORS_ALLOWED % fields.values[b"origin"]
            if self._allows(fields)
            else b"Vary: Origin\r\n"
        )

    def preflight(self, fields: HeaderFields) -> bytes:
        """Answer the OPTIONS request with which a browser asks for permission."""
        if not self._allows(fields):
            origin = fields.values[b"origin"][:200].decode("ascii", "replace")
            raise RequestError(
                "forbidden",
                f"pages of {origin!r} may not use this node; add this origin to cors_origins "
                "under [http] in kvp2p.toml",
            )
        return no_content_response(_PREFLIGHT)
