"""Runs the api server, and a gateway in front of it, in the process of a test."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

import httpx
import trio

from kvp2p.core.limits import API_BACKLOG_MAX
from kvp2p.http.api import server
from kvp2p.http.api.app import Api
from kvp2p.http.gateway.server import Gateway
from kvp2p.http.port_certificate import PortCertificate
from kvp2p.net.tls.contexts import client_port_context
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.config import API_SOCKET_FILE, CONFIG_FILE, SOCKET_FILE, NodeConfig, load_config
from kvp2p.runtime.heartbeat import ProcessHeartbeat
from kvp2p.runtime.ipc.member_client import client_for_writes
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.listeners import open_listener, open_unix_listener
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.server.offline.data_directory import Created
from kvp2p.store.reads.replica import Replica


@dataclass
class Processes:
    """The objects behind a data port, for tests that look into them. `running_api` sets them."""

    api: Api = field(init=False)
    gateway: Gateway = field(init=False)


@asynccontextmanager
async def running_api(
    created: Created, replica: Replica, token: str, processes: Processes | None = None
) -> AsyncIterator[httpx.AsyncClient]:
    """Run the data port of a node, and yield a client that uses `token`."""
    config, rates = load_config(created.directory / CONFIG_FILE), SharedRates()
    node_socket = str(config.directory / SOCKET_FILE)
    api_socket = str(config.directory / API_SOCKET_FILE)
    listener = open_unix_listener(api_socket, backlog=API_BACKLOG_MAX, mode=0o600)
    ready, stop = trio.Event(), trio.Event()
    found = processes or Processes()

    def make_api(*arguments: Any, **options: Any) -> Api:
        found.api = Api(*arguments, **options)
        return found.api

    async with trio.open_nursery() as nursery:
        with patch.object(server, "Api", make_api):
            node = client_for_writes(
                node_socket, "api", ProcessHeartbeat(), is_edge=replica.is_edge
            )
            nursery.start_soon(
                server.serve, config, replica, node, listener, ready.set, stop, rates
            )
            await ready.wait()
        try:
            async with (
                _running_gateway(config, replica, rates) as found.gateway,
                httpx.AsyncClient(
                    base_url=config.data_url,
                    headers={"Authorization": f"Bearer {token}"},
                    trust_env=False,
                    timeout=None,  # noqa: S113  the deadline of the test ends a slow request
                ) as client,
            ):
                yield client
        finally:
            stop.set()


@asynccontextmanager
async def _running_gateway(
    config: NodeConfig, replica: Replica, rates: SharedRates
) -> AsyncIterator[Gateway]:
    node = NodeClient(str(config.directory / SOCKET_FILE), "gateway")
    certificate = PortCertificate(client_port_context(), config.http, replica)
    certificate.refresh()
    with (
        closing(AuditLog(config.audit, config.directory, replica.node_name)) as audit,
        open_listener(config.host, config.data_port, backlog=64) as listener,
    ):
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run)
            if (config.directory / SOCKET_FILE).exists():
                await node.wait_connected()
            gateway = Gateway(
                nursery,
                config,
                [listener],
                {},
                replica,
                node,
                certificate,
                audit,
                rates,
                api_socket=str(config.directory / API_SOCKET_FILE),
            )
            gateway.start()
            yield gateway
            nursery.cancel_scope.cancel()
