"""A client that has connected, but has not sent anything yet.

Decides: whether the connection is encrypted. TLS connections begin with another byte than HTTP.
Also how a client is refused when the gateway has too many connections.
Keeps true: because of TLS, a plain connection needs four more system calls, once, when its first
bytes arrive. Clients whose TLS handshake is slow count as connections [I9].
"""

import socket
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Final

import structlog
import trio

from kvp2p.core.errors import RequestError, TlsFailed
from kvp2p.core.limits import (
    HTTP_RECEIVE_BYTES,
    HTTP_REFUSED_WAIT_SECONDS,
    HTTP_REFUSED_WAITING_MAX,
)
from kvp2p.http.gateway.connection.context import ConnectionContext
from kvp2p.http.gateway.request.headers import HeaderFields
from kvp2p.http.gateway.request.parser import check_head, known_lines_of
from kvp2p.http.gateway.request.routes import Resolver
from kvp2p.http.gateway.response.event_stream import for_event_source
from kvp2p.http.gateway.response.responses import error_response, with_close, with_lines
from kvp2p.http.port_certificate import HTTPS_REQUIRED, PortCertificate
from kvp2p.net.tls.contexts import TLS_FIRST_BYTE
from kvp2p.net.tls.tls_socket import TlsSocket, open_tls

_LOG: Final = structlog.get_logger("kvp2p.gateway")


class NewClient:
    """A client of the data port, until its first bytes.

    Then `serve` gets this object, the socket, and the bytes that were read. If the client leaves
    before, `on_gone` is called instead.
    """

    repeated_get = None

    def __init__(
        self,
        context: ConnectionContext,
        accepted: socket.socket,
        certificate: PortCertificate,
        serve: Callable[[NewClient, socket.socket | TlsSocket, bytes], None],
        on_gone: Callable[[NewClient], None],
    ) -> None:
        self.socket = _FirstBytes(accepted)
        self._accepted = accepted
        self._context = context
        self._certificate = certificate
        self._serve = serve
        self._on_gone = on_gone
        self._scope = trio.CancelScope()
        self._is_gone = False
        self.deadline = monotonic() + context.settings.idle_timeout_ms / 1_000

    def receive(self, data: bytes, _arrived_at: float | None) -> None:
        """Handle the first bytes: the whole read of a plain client, or the first byte of TLS."""
        if data == TLS_FIRST_BYTE and self._certificate.is_loaded:
            self.deadline = monotonic() + self._context.settings.head_timeout_ms / 1_000
            self._context.poll.ignore(self)
            self._context.nursery.start_soon(self._encrypt)
        elif not data:
            self.abort()
        elif self._certificate.allows_plain(self._accepted.getsockname()):
            self._serve(self, self._accepted, data)
        else:
            reject(self._accepted, error_response("https_required", HTTPS_REQUIRED))
            self.abort()

    def proceed(self) -> None:
        """Do nothing: `serve` has sent the responses."""

    def send(self, _response: object, _now: float) -> None:
        raise AssertionError("a new client repeats no request")

    async def _encrypt(self) -> None:
        encrypted = None
        with self._scope:
            try:
                encrypted = await open_tls(
                    self._accepted, self._certificate.context, server_side=True
                )
            except TlsFailed as error:
                self._context.counters.tls_failed += 1
                _LOG.debug("tls_failed", reason=str(error))
        if encrypted is None:
            self.abort()
        else:
            self._serve(self, encrypted, b"")

    def expire(self) -> None:
        """Close the connection, because the client was too slow."""
        self._context.counters.connections_timed_out += 1
        self.abort()

    def abort(self) -> None:
        """Close the socket. Idempotent."""
        if self._is_gone:
            return
        self._is_gone = True
        self._scope.cancel()
        if self._accepted.fileno() >= 0:  # during a TLS handshake, `open_tls` has the socket
            self._context.poll.ignore(self)
            self._accepted.close()
        self._on_gone(self)


class RefusedClients:
    """The clients that connect while the gateway has `connections_max` connections.

    Each gets its refusal when its request has arrived, because an EventSource needs a different
    refusal than other clients. The number of waiting clients and their time are limited [I9].
    """

    def __init__(self, context: ConnectionContext) -> None:
        self._context = context
        self._waiting = 0

    def add(self, accepted: socket.socket, resolve: Resolver) -> None:
        """Refuse a client, and close its socket."""
        if self._waiting < HTTP_REFUSED_WAITING_MAX:
            self._waiting += 1
            self._context.nursery.start_soon(self._wait, accepted, resolve)
        else:
            with accepted:
                self._refuse(accepted, resolve)

    async def _wait(self, accepted: socket.socket, resolve: Resolver) -> None:
        with accepted:
            with trio.move_on_after(HTTP_REFUSED_WAIT_SECONDS):
                await trio.lowlevel.wait_readable(accepted)
            self._waiting -= 1
            self._refuse(accepted, resolve)

    def _refuse(self, accepted: socket.socket, resolve: Resolver) -> None:
        data = b""
        with suppress(OSError):
            data = accepted.recv(HTTP_RECEIVE_BYTES)
        if data.startswith(TLS_FIRST_BYTE):
            # Send no plain response to a TLS client: it would assume a port without TLS, and not
            # retry.
            return
        limit = self._context.settings.connections_max
        response = error_response(
            "too_many_connections", f"this gateway has {limit} connections, its limit", limit
        )
        head, end, _ = data.partition(b"\r\n\r\n")
        if end and head.startswith(b"GET "):
            with suppress(RequestError):
                lines = check_head(head + end)
                fields = HeaderFields(known_lines_of(lines))
                exchange = resolve(b"GET", lines[0].split()[1], fields)
                exchange.head = head
                response = for_event_source(exchange, response)
                if fields.origin is not None:
                    response = with_lines(response, self._context.router.cors_lines(exchange))
        reject(accepted, response)


def reject(accepted: socket.socket, response: bytes) -> None:
    """Send a response to a client that is not served, and say that nothing follows."""
    try:
        accepted.send(with_close(response))
        accepted.shutdown(socket.SHUT_WR)
    except OSError:
        _LOG.debug("rejected_client_gone")


class _FirstBytes:
    """The socket of a new client. The first byte of a TLS connection stays in the socket, because
    the TLS library reads from there.
    """

    def __init__(self, accepted: socket.socket) -> None:
        self._accepted = accepted

    def recv(self, count: int) -> bytes:
        first = self._accepted.recv(1, socket.MSG_PEEK)
        return first if first == TLS_FIRST_BYTE else self._accepted.recv(count)

    def fileno(self) -> int:
        return self._accepted.fileno()
