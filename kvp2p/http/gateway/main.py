"""The gateway process.

Decides: what a gateway opens, and in which order.
Keeps true: reads work while the node process is down: a gateway needs only the store and the port.
It opens the store for reading only.
In and out: `run` returns after SIGTERM, when all connections have ended. The process runs in the
data directory of the node, because the path of a unix socket must be short.
"""

import gc
import resource
import socket
from contextlib import closing
from functools import partial
from typing import Final

import structlog
import trio

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import HTTP_FORWARDED_MAX, HTTP_REFUSED_WAITING_MAX
from kvp2p.http.gateway.current_view import assume_stored_lag
from kvp2p.http.gateway.server import Gateway
from kvp2p.http.port_certificate import PortCertificate
from kvp2p.net.addresses import LOOPBACK
from kvp2p.net.tls.contexts import client_port_context
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.child_process import ChildProcess
from kvp2p.runtime.config import SOCKET_FILE, NodeConfig
from kvp2p.runtime.heartbeat import api_outage
from kvp2p.runtime.ipc.member_client import client_for_writes
from kvp2p.runtime.listeners import data_hosts, open_listener, open_unix_listener
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.store.reads.replica import Replica

HTTP_BACKLOG_MAX: Final = 1_024  # connections that wait in the kernel to be accepted; guess

_LOG = structlog.get_logger("kvp2p.gateway")
# For everything except the connections that are served.
_SPARE_DESCRIPTORS: Final = 64 + 2 * HTTP_FORWARDED_MAX + HTTP_REFUSED_WAITING_MAX
# The supervisor imports this module before it forks. So all gateways of a node have the same secret
# for TLS sessions, and a client can resume its session at any of them.
_TLS: Final = client_port_context()


def run(config: NodeConfig, process: ChildProcess, rates: SharedRates, index: int) -> None:
    """Serve the data port until SIGTERM. `index` is the number of this gateway, from 1."""
    _raise_descriptor_limit(config.http.connections_max)
    with Replica(config.directory) as replica:
        process.show_in_ps(replica.node_name)
        # All current objects live as long as the process. The garbage collector can skip them.
        gc.collect()
        gc.freeze()
        with closing(AuditLog(config.audit, config.directory, replica.node_name)) as audit:
            trio.run(_serve, config, process, index, replica, audit, rates)


async def _serve(
    config: NodeConfig,
    process: ChildProcess,
    index: int,
    replica: Replica,
    audit: AuditLog,
    rates: SharedRates,
) -> None:
    node = client_for_writes(
        SOCKET_FILE, "gateway", process.node_heartbeat, is_edge=replica.is_edge
    )
    assume_stored_lag(node, replica)
    async with process.supervised() as drain, trio.open_nursery() as nursery:
        listeners = [
            open_listener(host, config.data_port, backlog=HTTP_BACKLOG_MAX, is_shared=True)
            for host in data_hosts(config)
        ]
        await nursery.start(node.run)
        certificate = PortCertificate(_TLS, config.http, replica)
        certificate.refresh()
        ports = _open_namespace_ports(config, index)
        gateway = Gateway(
            nursery,
            config,
            listeners,
            ports,
            replica,
            node,
            certificate,
            audit,
            rates,
            api_outage=partial(api_outage, process.heartbeats),
        )
        gateway.start()
        _LOG.info("serving", index=index, url=config.data_url)
        if index == 1:
            _log_namespace_ports(config, replica)
        process.announce_ready()
        await drain.requested.wait()
        await gateway.drain()
        nursery.cancel_scope.cancel()


def _open_namespace_ports(config: NodeConfig, index: int) -> dict[socket.socket, str]:
    """Open the ports and unix sockets that serve one namespace each.

    All gateways of a node share the ports. Only the first gateway serves the sockets.
    """
    listeners = {}
    for bound in config.namespace_ports:
        if bound.port:
            port = open_listener(LOOPBACK, bound.port, backlog=HTTP_BACKLOG_MAX, is_shared=True)
            listeners[port] = bound.namespace
        elif index == 1:
            unix = open_unix_listener(bound.path, backlog=HTTP_BACKLOG_MAX, mode=0o660)
            listeners[unix] = bound.namespace
    return listeners


def _log_namespace_ports(config: NodeConfig, replica: Replica) -> None:
    for bound in config.namespace_ports:
        place = f"{LOOPBACK}:{bound.port}" if bound.port else f"unix:{bound.path}"
        try:
            replica.resolve(bound.namespace)
        except RequestError:
            # Start anyway: the namespace may be created later, or its row may not have arrived yet.
            _LOG.warning("bound_to_missing_namespace", place=place, namespace=bound.namespace)
        else:
            _LOG.info("bound_to_namespace", place=place, namespace=bound.namespace)


def _raise_descriptor_limit(connections: int) -> None:
    needed = connections + _SPARE_DESCRIPTORS
    wanted = needed + 2 * connections  # a download from the cache may have a file and a socket
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    if limit < needed:
        _LOG.warning("few_descriptors", limit=limit, wanted=needed)
