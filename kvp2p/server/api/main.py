"""The start of the api process.

Keeps true:
* The port listens before the HTTP libraries are imported. This import is the slowest part of a
  node's start. Clients that connect during the import wait, and are not refused.
* The process has a low priority, so that the import does not slow down the node and the gateways.
In and out: the supervisor calls `run` in a child process, whose working directory is the data
directory. So the relative path of the node's socket is short enough for Unix.
"""

from __future__ import annotations

import os
import socket
from typing import Final

import trio

from kvp2p.core.limits import API_BACKLOG_MAX
from kvp2p.server.child_process import ChildProcess
from kvp2p.server.config import SOCKET_FILE, NodeConfig
from kvp2p.server.listeners import open_listener
from kvp2p.server.tokens.token_limits import SharedRates
from kvp2p.store.reads.replica import Replica

# On a busy machine, a process with this niceness gets a third of a gateway's processor time.
NICENESS: Final = 5


def run(config: NodeConfig, process: ChildProcess, rates: SharedRates) -> None:
    """Serve the API port until the supervisor stops the process."""
    os.nice(NICENESS)
    with open_listener(config.host, config.api_port, backlog=API_BACKLOG_MAX) as listener:
        trio.run(_run, config, process, listener, rates)


async def _run(
    config: NodeConfig, process: ChildProcess, listener: socket.socket, rates: SharedRates
) -> None:
    from kvp2p.server.api.server import serve

    async with process.supervised() as drain:
        with Replica(config.directory) as replica:
            process.show_in_ps(replica.node_name)
            ready, stop = process.announce_ready, drain.requested
            await serve(config, replica, SOCKET_FILE, listener, ready, stop, rates)
