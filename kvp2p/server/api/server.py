"""Runs hypercorn and the connection to the node, in the api process.

Keeps true:
* After SIGTERM the process ends within REQUESTS_DRAIN_SECONDS.
* If the store's file is replaced, the process ends. The supervisor starts a new process, which
  opens the new file.
In and out: a listening unix socket in, on which the gateways send one request for each connection.
The request counters are sent to the node process every second.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, Final, cast

import hypercorn.trio
import trio
from hypercorn.config import Config

from kvp2p.core.limits import API_BACKLOG_MAX, HTTP_HEADER_BYTES_MAX, HTTP_URL_BYTES_MAX
from kvp2p.net.tls.contexts import client_port_context
from kvp2p.server.api.app import Api
from kvp2p.server.audit.audit_log import AuditLog
from kvp2p.server.child_process import REQUESTS_DRAIN_SECONDS
from kvp2p.server.config import NodeConfig
from kvp2p.server.http.expiry_clock import ExpiryClock
from kvp2p.server.http.port_certificate import PortCertificate
from kvp2p.server.log_output import problem_samples
from kvp2p.server.tokens.token_limits import SharedRates
from kvp2p.server.unix_socket.node_client import NodeClient
from kvp2p.store.reads.replica import Replica

if TYPE_CHECKING:
    from hypercorn.typing import ASGIFramework

REPORT_INTERVAL_S: Final = 1.0
NODE_WAIT_S = 0.5  # at the start. If the node process is down, reads are served without it
_ADDED_HEAD_BYTES_MAX: Final = 1_024  # the rest of the request line, and the headers of the gateway


async def serve(
    config: NodeConfig,
    replica: Replica,
    socket_path: str,
    listener: socket.socket,
    announce_ready: Callable[[], None],
    stop: trio.Event,
    rates: SharedRates,
) -> None:
    """Serve requests until `stop` is set, then close `listener`.

    `announce_ready` is called when hypercorn accepts connections. The gateways of the node use the
    same `rates`.
    """
    with closing(AuditLog(config.audit, config.directory, replica.node_name)) as audit:
        node = NodeClient(socket_path, "api")
        replica.use_clock(ExpiryClock(node, replica.leader_time_from_file).now)
        certificate = PortCertificate(client_port_context(), config.http, replica)
        certificate.refresh()
        api = Api(replica, node, config, certificate, audit, rates)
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
        node.report(api.endpoints.samples() | problem_samples())
        replica.check()
        certificate.refresh()
        await trio.sleep(REPORT_INTERVAL_S)


def _hypercorn_config(config: NodeConfig, listener: socket.socket) -> Config:
    settings = Config()
    # Pass only the descriptor, because hypercorn creates its own socket object and closes it.
    settings.bind = [f"fd://{listener.detach()}"]
    # Hypercorn's warnings and errors go to kvp2p's own log.
    settings.errorlog = logging.getLogger("kvp2p.api.hypercorn")
    settings.errorlog.addFilter(_is_worth_logging)
    settings.include_server_header = False
    settings.graceful_timeout = REQUESTS_DRAIN_SECONDS
    settings.backlog = API_BACKLOG_MAX
    settings.h11_max_incomplete_size = (
        HTTP_URL_BYTES_MAX + HTTP_HEADER_BYTES_MAX + _ADDED_HEAD_BYTES_MAX
    )
    settings.keep_alive_timeout = config.http.idle_timeout_seconds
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
