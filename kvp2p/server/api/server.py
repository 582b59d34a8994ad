"""Runs and adapts hypercorn, and runs the connection to the node, in the api process.

Keeps true:
* After SIGTERM the process ends within REQUESTS_DRAIN_SECONDS.
* If the store's file is replaced, the process ends. The supervisor starts a new process, which
  opens the new file.
In and out: a listening socket in. The request counters are sent to the node process every second.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import h11
import hypercorn.protocol
import hypercorn.trio
import hypercorn.trio.run
import trio
from hypercorn.config import Config
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.trio.tcp_server import TCPServer

from kvp2p.core.limits import HTTP_HEADER_BYTES_MAX
from kvp2p.net.tls.contexts import TLS_FIRST_BYTE, client_port_context
from kvp2p.server.api.app import Api
from kvp2p.server.api.json_responses import error_response
from kvp2p.server.audit.audit_log import AuditLog
from kvp2p.server.child_process import REQUESTS_DRAIN_SECONDS
from kvp2p.server.config import NodeConfig
from kvp2p.server.http.expiry_clock import ExpiryClock
from kvp2p.server.http.port_certificate import HTTPS_REQUIRED, PortCertificate
from kvp2p.server.tokens.token_limits import SharedRates
from kvp2p.server.unix_socket.node_client import NodeClient
from kvp2p.store.reads.replica import Replica

if TYPE_CHECKING:
    from hypercorn.typing import ASGIFramework

REPORT_INTERVAL_S: Final = 1.0
NODE_WAIT_S = 0.5  # at the start. If the node process is down, reads are served without it
_REJECTION_SECONDS: Final = 1.0  # how long a rejected client may take to read the response; guess


async def serve(
    config: NodeConfig,
    replica: Replica,
    socket_path: str,
    listener: socket.socket,
    announce_ready: Callable[[], None],
    stop: trio.Event,
    rates: SharedRates,
) -> None:
    """Serve the API port until `stop` is set, then close `listener`.

    `announce_ready` is called when hypercorn accepts connections. The gateways of the node use the
    same `rates`.
    """
    with closing(AuditLog(config.audit, config.directory, replica.node_name)) as audit:
        node = NodeClient(socket_path, "api")
        replica.use_clock(ExpiryClock(node, replica.leader_time_from_file).now)
        certificate = PortCertificate(client_port_context(), config.http, replica)
        certificate.refresh()
        api = Api(replica, node, config, certificate, audit, rates)
        ignore_upgrades()
        encrypt_connections(certificate)
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run)
            # Requests may already wait at the listener. Without the node they would get 503.
            with trio.move_on_after(NODE_WAIT_S):
                await node.wait_connected()
            nursery.start_soon(_report, api, node, replica, certificate)
            nursery.start_soon(api.traffic.run)

            async def serve_http(task_status: trio.TaskStatus[list[str]]) -> None:
                await hypercorn.trio.serve(
                    cast("ASGIFramework", api.application()),
                    _hypercorn_config(config, listener),
                    shutdown_trigger=stop.wait,
                    task_status=task_status,
                    mode="asgi",
                )
                nursery.cancel_scope.cancel()

            await nursery.start(serve_http)
            announce_ready()


async def _report(
    api: Api, node: NodeClient, replica: Replica, certificate: PortCertificate
) -> None:
    """Every second, send the request counters to the node. Also check whether this process was
    paused, whether the store's file was replaced, and whether there is a new certificate.
    """
    while True:
        api.pauses.check()
        node.report(api.endpoints.samples())
        replica.check()
        certificate.refresh()
        await trio.sleep(REPORT_INTERVAL_S)


def _hypercorn_config(config: NodeConfig, listener: socket.socket) -> Config:
    settings = Config()
    # Pass only the descriptor, because hypercorn creates its own socket object and closes it.
    settings.bind = [f"fd://{listener.detach()}"]
    # Hypercorn's warnings and errors go to kvp2p's own log.
    settings.errorlog = logging.getLogger("kvp2p.api.hypercorn")
    settings.include_server_header = False
    settings.graceful_timeout = REQUESTS_DRAIN_SECONDS
    settings.h11_max_incomplete_size = HTTP_HEADER_BYTES_MAX
    settings.keep_alive_timeout = config.http.idle_timeout_seconds
    settings.ssl_handshake_timeout = config.http.head_timeout_seconds
    return settings


def encrypt_connections(certificate: PortCertificate) -> None:
    """Let the port answer plain HTTP, and HTTPS with this certificate.

    A connection is encrypted if it begins like TLS. The setting `plain_http` decides who may use
    plain HTTP. hypercorn would need one port for each, and has no setting for this. So replace the
    function that it calls for a new connection.
    """
    hypercorn.trio.run.TCPServer = partial(  # type: ignore[attr-defined, assignment]
        _serve, certificate
    )


async def _serve(certificate: PortCertificate, *hypercorns: Any) -> None:
    """Serve one connection. `hypercorns` are the arguments of `TCPServer`, the stream last."""
    *others, stream = hypercorns
    first = b""
    try:
        with trio.move_on_after(others[1].keep_alive_timeout):
            first = await stream.socket.recv(1, socket.MSG_PEEK)
        if first == TLS_FIRST_BYTE and certificate.is_loaded:
            stream = trio.SSLStream(
                stream, certificate.context, server_side=True, https_compatible=True
            )
        elif first and not certificate.allows_plain(stream.socket.getsockname()):
            await _reject(stream)
            return
    except (OSError, trio.BrokenResourceError):
        return  # the client has gone
    if first:
        await TCPServer(*others, stream)  # type: ignore[call-arg]


async def _reject(stream: trio.SocketStream) -> None:
    """Tell a client to use HTTPS. Read its request, because unread bytes would reset the connection
    before the client has the response.
    """
    await stream.send_all(_rejection())
    await stream.send_eof()
    with trio.move_on_after(_REJECTION_SECONDS):
        while await stream.receive_some():
            pass


def _rejection() -> bytes:
    response = error_response("https_required", HTTPS_REQUIRED)
    head = f"HTTP/1.1 {response.status_code} Forbidden\r\nConnection: close\r\n"
    fields = "".join(f"{name}: {value}\r\n" for name, value in response.headers.items())
    return f"{head}{fields}\r\n".encode("latin-1") + bytes(response.body)


def ignore_upgrades() -> None:
    """Make hypercorn ignore the Upgrade header, as RFC 9110 section 7.8 allows.

    Java's HTTP client sends this header by default. hypercorn would switch to HTTP/2 or to a
    websocket. After any other Upgrade header, it would not notice that the client disconnects,
    because h11 reads nothing more until the response is sent [I10]. It has no setting for this.
    """
    hypercorn.protocol.H11Protocol = _Protocol  # type: ignore[attr-defined, assignment]


class _Protocol(H11Protocol):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        bytes_max = self.config.h11_max_incomplete_size
        self.connection = _Connection(h11.SERVER, max_incomplete_event_size=bytes_max)


class _Connection(h11.Connection):
    def _extract_next_receive_event(self) -> Any:
        event = super()._extract_next_receive_event()
        if not isinstance(event, h11.Request):
            return event
        return h11.Request(
            method=event.method,
            target=event.target,
            headers=[pair for pair in event.headers if pair[0] != b"upgrade"],
            http_version=event.http_version,
        )
