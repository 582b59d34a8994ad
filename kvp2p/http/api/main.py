"""Starts the api process, which serves administration, metrics, the console and bulk requests.

Large JSON requests would delay the reads of a gateway, so they have a process of their own. It has
no port. The gateways act as its reverse proxy, and forward these requests to its unix socket.
`server.py` runs the HTTP server, and `app.py` builds the application.

Keeps true:
* The socket listens before the HTTP libraries are imported. This import is the slowest part of a
  node's start. Gateways that connect during the import wait, and are not refused.
* Only the node's user can open the socket, because this process trusts the client's address in
  the requests.
* The process has a low priority, so that the import does not slow down the node and the gateways.
* With `follows_address` or a host name, it ends with EXIT_MOVED when the machine has a new address.
In and out: the supervisor calls `run` in a child process, whose working directory is the data
directory. So the relative paths of the sockets are short enough for Unix.
"""

import gc
import math
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import trio

from kvp2p.core.limits import API_BACKLOG_MAX
from kvp2p.http.api.refusal import refuse_all
from kvp2p.net.addresses import is_host_name
from kvp2p.runtime import log_output
from kvp2p.runtime.child_process import EXIT_UNNEEDED, ChildProcess, Drain
from kvp2p.runtime.config import API_SOCKET_FILE, SOCKET_FILE, NodeConfig
from kvp2p.runtime.ipc.member_client import client_for_writes
from kvp2p.runtime.listeners import open_unix_listener
from kvp2p.runtime.own_address import end_at_new_address
from kvp2p.runtime.running_release import LibraryReplaced
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.store.reads.replica import Replica

# On a busy machine, a process with this niceness gets a third of a gateway's processor time.
NICENESS: Final = 5
# Prometheus asks every 15 to 60 s. It would cost more to start for each of its requests.
IDLE_SECONDS: Final = 90.0


def run(
    config: NodeConfig,
    process: ChildProcess,
    rates: SharedRates,
    follows_address: bool,
    kept_listener: socket.socket | None = None,
) -> None:
    """Serve the requests that the gateways forward, until the supervisor stops the process.

    With a listener that the supervisor keeps, also end after IDLE_SECONDS without a request.
    """
    os.nice(NICENESS)
    idle_s = math.inf if kept_listener is None else IDLE_SECONDS
    listener = kept_listener or open_unix_listener(
        API_SOCKET_FILE, backlog=API_BACKLOG_MAX, mode=0o600
    )
    with listener:
        trio.run(_run, config, process, listener, rates, follows_address, idle_s)


async def _run(
    config: NodeConfig,
    process: ChildProcess,
    listener: socket.socket,
    rates: SharedRates,
    follows_address: bool,
    idle_s: float,
) -> None:
    try:
        from kvp2p.http.api.server import serve
    except LibraryReplaced as error:
        await _refuse(config, process, listener, follows_address, error)
        return
    gc.freeze()  # a bulk write would otherwise make the collector visit all imported modules
    async with _supervised(config, process, follows_address) as drain:
        with Replica(config.directory) as replica:
            process.show_in_ps(replica.node_name)
            ready = process.announce_ready
            stop = drain.requested
            heartbeat = process.node_heartbeat
            node = client_for_writes(SOCKET_FILE, "api", heartbeat, is_edge=replica.is_edge)
            await serve(config, replica, node, listener, ready, stop, rates, idle_s)
        if not drain.requested.is_set():
            process.exit_status = EXIT_UNNEEDED


async def _refuse(
    config: NodeConfig,
    process: ChildProcess,
    listener: socket.socket,
    follows_address: bool,
    error: LibraryReplaced,
) -> None:
    log_output.get_logger("kvp2p.api").error("restart_needed", reason=error.message)
    async with _supervised(config, process, follows_address) as drain, trio.open_nursery() as tasks:
        tasks.start_soon(refuse_all, listener, error)
        process.announce_ready()
        await drain.requested.wait()
        tasks.cancel_scope.cancel()


@asynccontextmanager
async def _supervised(
    config: NodeConfig, process: ChildProcess, follows_address: bool
) -> AsyncIterator[Drain]:
    async with process.supervised() as drain, trio.open_nursery() as nursery:
        if follows_address or is_host_name(config.host):
            nursery.start_soon(end_at_new_address, config, process, drain)
        yield drain
        nursery.cancel_scope.cancel()
