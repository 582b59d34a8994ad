"""The watchdog: the process beside the nodes of a local cluster. It runs in their directory.

Decides: it stops the cluster when its owner has ended, or its directory is deleted. Nodes cannot
do that themselves, because they may be paused. In a cluster with faults, it runs the fault proxy.
In and out: a unix socket that only its user may use. A request is JSON with the links
whose connections to reset, such as `[["n1", "n2"]]`. Before each, the watchdog reads the nodes and
the rules from the state file. It answers with the links that have faults, or with an error:

    {"faults": [{"from": "n1", "to": "n2", "cut": true, "stall": false, "delay_ms": 0,
                 "rate_kbps": 0, "waiting_bytes": 57}]}
    {"error": "..."}
"""

import json
import os
import signal
import socket
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from kvp2p.path_checks import exists
from kvp2p.server.supervisor.startup_checks import raise_open_files_limit
from kvp2p.testing.control import ClusterControl
from kvp2p.testing.fault_proxy import FaultProxy, ProxyRoute
from kvp2p.testing.faulty_links import NO_FAULTS
from kvp2p.testing.node_processes import signal_node
from kvp2p.testing.state_file import STATE_FILE, LocalClusterError, locked, read_state
from kvp2p.testing.watchdog_client import SOCKET_FILE

_WATCH_SECONDS: Final = 0.2  # guess


def _answer(directory: Path, proxy: FaultProxy, request: bytes) -> dict[str, Any]:
    try:
        state = read_state(directory)
        for node in state.nodes.values():
            proxy.add(ProxyRoute(node.name, node.address, (node.data_port, node.mesh_port)))
        for pair, link in proxy.links.items():
            faults = NO_FAULTS
            for rule in state.rules:
                faults = faults._replace(**rule.faults) if rule.covers(*pair) else faults
            if faults != link.faults:
                link.set(faults)
        for source, target in json.loads(request):
            proxy.links[source, target].reset()
    except (LocalClusterError, OSError, LookupError, ValueError) as error:
        return {"error": str(error)}
    return {"faults": proxy.faults()}


async def _serve(directory: Path, proxy: FaultProxy, stream: trio.SocketStream) -> None:
    with suppress(trio.BrokenResourceError):  # the client has gone
        async with stream:
            request = b"".join([part async for part in stream])
            await stream.send_all(json.dumps(_answer(directory, proxy, request)).encode())


async def _run_proxy(directory: Path) -> None:
    raise_open_files_limit()
    proxy = FaultProxy()
    async with trio.open_nursery() as nursery:
        await nursery.start(proxy.run)
        listener = trio.socket.socket(socket.AF_UNIX)
        await listener.bind(SOCKET_FILE)
        listener.listen()
        serve = partial(_serve, directory, proxy)
        await trio.serve_listeners(serve, [trio.SocketListener(listener)])


async def _watch(directory: Path) -> None:
    with locked(directory):  # the program that starts this one is still writing its id
        own = read_state(directory)
    is_deleted = is_orphan = False
    async with trio.open_nursery() as nursery:
        if own.has_faults:
            nursery.start_soon(_run_proxy, directory)
        while not (is_deleted or is_orphan):
            await trio.sleep(_WATCH_SECONDS)
            has_ended = own.owner is not None and not own.owner.is_alive()
            try:
                found = read_state(directory)
            except LocalClusterError:
                is_deleted = not await trio.to_thread.run_sync(exists, Path(directory, STATE_FILE))
            else:
                is_deleted = found.watchdog != own.watchdog  # a new cluster took over this path
                is_orphan = has_ended and found.owner == own.owner  # a start may set a new owner
                own = own if is_deleted else found
        nursery.cancel_scope.cancel()
    for node in own.nodes.values():
        signal_node(node, signal.SIGKILL)
    if not is_deleted:
        ClusterControl(directory).stop()


if __name__ == "__main__":
    os.umask(0o077)
    Path(SOCKET_FILE).unlink(missing_ok=True)  # of an earlier watchdog, which has ended
    trio.run(_watch, Path.cwd())
