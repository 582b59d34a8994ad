"""Runs hypercorn and the connection to the node, in the api process.

Keeps true:
* After SIGTERM the process ends within REQUESTS_DRAIN_SECONDS.
* If the store's file is replaced, the process ends. The supervisor starts a new process, which
  opens the new file.
In and out: a listening unix socket in, on which the gateways send one request for each connection.
The request counters are sent to the node process every second.
"""

import logging
import math
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final, cast, override

import structlog
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ASGIFramework, ConnectionState
from hypercorn.utils import ClientDisconnectedError
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from kvp2p.core.limits import HTTP_HEADER_BYTES_MAX, HTTP_URL_BYTES_MAX
from kvp2p.http.api.app import Api
from kvp2p.http.expiry_clock import ExpiryClock
from kvp2p.http.port_certificate import PortCertificate
from kvp2p.net.tls.contexts import client_port_context
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.child_process import REQUESTS_DRAIN_SECONDS
from kvp2p.runtime.config import NodeConfig
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.log_output import problem_samples
from kvp2p.runtime.tokens.last_use import remove_uses_of_revoked_tokens
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.store.reads.replica import Replica

_LOG: Final = structlog.get_logger("kvp2p.api")
REPORT_INTERVAL_S: Final = 1.0
# How long the start waits for the node process. After that, reads are served without it.
NODE_WAIT_S = 0.5
_ADDED_HEAD_BYTES_MAX: Final = 1_024  # the rest of the request line, and the headers of the gateway


async def serve(
    config: NodeConfig,
    replica: Replica,
    node: NodeClient,
    listener: socket.socket,
    announce_ready: Callable[[], None],
    stop: trio.Event,
    rates: SharedRates,
    idle_s: float = math.inf,
) -> None:
    """Serve until `stop` is set, or the process is idle for `idle_s`. Then close `listener`.

    This runs `node`. `announce_ready` is called when the process accepts connections. The gateways
    of the node use the same `rates`.
    """
    with closing(AuditLog(config.audit, config.directory, replica.node_name)) as audit:
        replica.use_clock(ExpiryClock(node, replica.leader_time_from_file).now)
        certificate = PortCertificate(client_port_context(), config.http, replica)
        certificate.refresh()
        api = Api(replica, node, config, certificate, audit, rates)
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run)
            # Requests may already wait at the listener. Without the node they would get 503.
            with trio.move_on_after(NODE_WAIT_S):
                await node.wait_connected()
            if not replica.is_edge:
                nursery.start_soon(api.edges.run, audit)
                nursery.start_soon(remove_uses_of_revoked_tokens, replica, node)
            nursery.start_soon(_report, api, node, replica, certificate)
            nursery.start_soon(api.traffic.run)
            nursery.start_soon(api.documents.run)
            application = api.application()
            announce_ready()
            await _serve_http(application, _hypercorn_config(config), listener, stop, idle_s)
            nursery.cancel_scope.cancel()


class _GatewayConnection(TCPServer):
    """One connection of a gateway, with one request. Closing it is a signal in both directions."""

    def __init__(
        self, application: ASGIApp, settings: Config, context: WorkerContext, stream: Any
    ) -> None:
        answer = ASGIWrapper(cast("ASGIFramework", self._answer))
        super().__init__(answer, settings, context, ConnectionState({}), stream)
        self._application = application

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_unless_gone(message: Message) -> None:
            with suppress(ClientDisconnectedError):  # Starlette would count it as a bug of ours
                await send(message)

        try:
            await self._application(scope, receive, send_unless_gone)
        finally:
            # After an incomplete response, hypercorn would keep the connection open.
            await self.protocol_send(Closed())

    @override
    async def _read_data(self) -> None:
        await super()._read_data()
        # For hypercorn, a client that has closed its side may still wait for the response. But a
        # gateway closes only when its client has left, whose writes must then stop [I10].
        await self.protocol.handle(Closed())


async def _serve_http(
    application: ASGIApp,
    settings: Config,
    listener: socket.socket,
    stop: trio.Event,
    idle_s: float,
) -> None:
    """Serve connections until `stop` is set, and then until they end or the time is over.

    This replaces `hypercorn.trio.serve`, in which an error of one connection ends all.
    """
    context = WorkerContext(None)
    idle = trio.CancelScope()
    open_count = 0
    idle.deadline = trio.current_time() + idle_s

    async def serve_one(stream: Any) -> None:
        nonlocal open_count
        open_count += 1
        idle.deadline = math.inf
        try:
            await _GatewayConnection(application, settings, context, stream).run()
        except* trio.BusyResourceError:
            pass  # see `_is_worth_logging`
        except* Exception:  # noqa: BLE001  a bug may end this connection, but not the others
            _LOG.exception("connection_failed")
        finally:
            open_count -= 1
            if not open_count:
                idle.deadline = trio.current_time() + idle_s

    listeners = [trio.SocketListener(trio.socket.from_stdlib_socket(listener))]
    async with trio.open_nursery() as connections:
        async with trio.open_nursery() as accepting:
            accepting.start_soon(
                partial(trio.serve_listeners, serve_one, listeners, handler_nursery=connections)
            )
            with idle:
                await stop.wait()
            accepting.cancel_scope.cancel()
        await context.terminated.set()
        connections.cancel_scope.deadline = trio.current_time() + REQUESTS_DRAIN_SECONDS


async def _report(
    api: Api, node: NodeClient, replica: Replica, certificate: PortCertificate
) -> None:
    """Every second, send the request counters to the node. Also check whether this process was
    paused, whether the store's file was replaced, and whether there is a new certificate.
    """
    while True:
        api.pauses.check()
        node.report(api.endpoints.samples() | api.cache.samples() | problem_samples())
        replica.check()
        certificate.refresh()
        await trio.sleep(REPORT_INTERVAL_S)


def _hypercorn_config(config: NodeConfig) -> Config:
    settings = Config()
    # Hypercorn's warnings and errors go to kvp2p's own log.
    settings.errorlog = logging.getLogger("kvp2p.api.hypercorn")
    settings.errorlog.addFilter(_is_worth_logging)
    settings.include_server_header = False
    settings.h11_max_incomplete_size = (
        HTTP_URL_BYTES_MAX + HTTP_HEADER_BYTES_MAX + _ADDED_HEAD_BYTES_MAX
    )
    settings.keep_alive_timeout = config.http.idle_timeout_ms / 1_000
    return settings


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Return False for the error of hypercorn when a client leaves in the middle of its body.

    hypercorn then closes the connection while a response is being sent. A client without a token
    could fill the log with these tracebacks.
    """
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, BaseExceptionGroup):
        return error.split(trio.BusyResourceError)[1] is not None
    return not isinstance(error, trio.BusyResourceError)
