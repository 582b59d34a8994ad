"""A program: the TCP proxy between the nodes of a cluster, which makes faults in their links.

For each node, the proxy has a port that other nodes dial instead of the node's own port. Each node
dials from its own address. So the proxy knows from the address which node dials, and from the port
which node it wants to reach. A program that dials from 127.0.0.1, such as `kvp2p init --join`, gets
a link without faults.
Keeps true: the proxy connects to the dialled node only when neither direction is cut. It keeps at
most CONNECTIONS_MAX connections from one node to another. When there is one more, it resets the
oldest.

A unix socket controls the proxy. A request is a line of JSON, and so is its answer:

    {"do": "show"}                                            change nothing
    {"do": "set", "links": [["n1", "n2", {"cut": true}]]}     change these faults of these links
    {"do": "reset", "links": [["n1", "n2"]]}                  reset the connections of these links
    {"do": "add", "nodes": [{"name": "n4", "address": "127.0.1.5",
                             "port": 20015, "mesh_port": 20014}]}

    {"faults": [{"from": "n1", "to": "n2", "cut": true, "stall": false, "delay_ms": 0,
                 "rate_kbps": 0, "waiting_bytes": 57}]}       all links with faults
    {"error": "..."}                                          nothing was changed, but "add" may
                                                              have added some of the nodes

`scripts/cluster start --faults` starts the proxy. It stores nothing: when it ends, the faults end
too.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import trio

from kvp2p.server.supervisor.startup_checks import raise_open_files_limit
from scripts.programs.cluster.faulty_links import (
    NO_FAULTS,
    Connection,
    FaultLink,
    close,
    is_established,
    tune,
)
from scripts.programs.cluster.state_file import HOST

REQUEST_BYTES_MAX = 1024 * 1024  # 32 nodes have 992 links, of about 100 bytes each
# A node dials again when an attempt has no answer for 5 s. So when there are eight newer
# connections, both nodes have probably given up the oldest one. The number is a guess.
CONNECTIONS_MAX = 8
BACKLOG = 128


class Route(NamedTuple):
    """The address and the ports of a node behind the proxy.

    The node dials from `address`, and listens on `mesh_port`. Other nodes dial `port` of the proxy.
    """

    name: str
    address: str
    port: int
    mesh_port: int


class FaultProxy:
    """The links of a cluster, and the connections through them. Call `run` first."""

    def __init__(self) -> None:
        self.links: dict[tuple[str, str], FaultLink] = {}
        self._routes: dict[str, Route] = {}  # by address
        # The connections from each dialling node to each dialled node, the oldest first.
        self._kept: dict[tuple[str, str], list[_Kept]] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Forward connections until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def add(self, route: Route) -> Route:
        """Add a node, and listen on the port that other nodes dial. Do nothing for a known node.

        A route with port 0 gets a free port from the operating system. Return the route with its
        real port. Raises ValueError when another node has the same name or address, and OSError
        when the port is taken.
        """
        assert self._nursery is not None, "run comes first"
        for known in self._routes.values():
            if route == known:
                return known
            if route.name == known.name or route.address == known.address:
                raise ValueError(f"{route.name} has the name or address of {known.name}")
        listener = tune(socket.socket())
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind((HOST, route.port))
            listener.listen(BACKLOG)
        except OSError:
            listener.close()
            raise
        route = route._replace(port=listener.getsockname()[1])
        for known in self._routes.values():
            for pair in ((route.name, known.name), (known.name, route.name)):
                self.links[pair] = FaultLink(*pair)
        self._routes[route.address] = route
        self._nursery.start_soon(self._listen, listener, route)
        return route

    def faults(self) -> list[dict[str, Any]]:
        """Return the links that have faults."""
        return [
            {
                "from": link.source,
                "to": link.target,
                **link.faults._asdict(),
                "waiting_bytes": link.waiting_bytes,
            }
            for link in self.links.values()
            if link.faults != NO_FAULTS
        ]

    # --- connections

    async def _listen(self, listener: socket.socket, route: Route) -> None:
        async def answer(stream: trio.SocketStream) -> None:
            await self._answer(tune(socket.socket(fileno=stream.socket.detach())), route)

        await trio.serve_listeners(
            answer, [trio.SocketListener(trio.socket.from_stdlib_socket(listener))]
        )

    async def _answer(self, near: socket.socket, route: Route) -> None:
        """Serve a connection from one node to another."""
        try:
            if near.getpeername()[0] == HOST:
                await Connection(
                    there=FaultLink("", route.name),
                    back=FaultLink(route.name, ""),
                    near=near,
                    far=await _connect(HOST, route.mesh_port),
                ).run()
                return
            dialler = self._routes.get(near.getpeername()[0])
            there = self.links.get((dialler.name, route.name)) if dialler is not None else None
            if dialler is None or there is None:
                _log(f"unknown address {near.getpeername()} dials {route.name}")
                return
            back = self.links[route.name, dialler.name]
            with self._keeping(dialler.name, route.name) as kept, kept.scope:
                while there.faults.cut or back.faults.cut:
                    await (there if there.faults.cut else back).until_mended()
                if not is_established(near):
                    return  # the node has given up
                far = await _connect(dialler.address, route.mesh_port)
                kept.connection = Connection(there, back, near, far)
                await kept.connection.run()
        except OSError as error:
            _log(f"a connection to {route.name} failed: {error}")
        finally:
            close(near, by_reset=True)

    @contextmanager
    def _keeping(self, dialler: str, dialled: str) -> Iterator[_Kept]:
        kept = self._kept.setdefault((dialler, dialled), [])
        if len(kept) >= CONNECTIONS_MAX:
            kept.pop(0).end()
        mine = _Kept()
        kept.append(mine)
        try:
            yield mine
        finally:
            with suppress(ValueError):  # a newer connection may have removed this one already
                kept.remove(mine)

    # --- control

    async def serve_control(
        self, path: str, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Answer requests on a unix socket that only its owner may use.

        `path` is relative, because the path of a unix socket must be short.
        """
        listener = _listen_at(path)
        task_status.started()
        await trio.serve_listeners(
            self._serve_request, [trio.SocketListener(trio.socket.from_stdlib_socket(listener))]
        )

    async def _serve_request(self, stream: trio.SocketStream) -> None:
        request = b""
        try:
            async with stream:
                while not request.endswith(b"\n"):
                    data = await stream.receive_some(65_536)
                    request += data
                    if not data or len(request) > REQUEST_BYTES_MAX:
                        return
                await stream.send_all(json.dumps(self._answer_to(request)).encode() + b"\n")
        except trio.BrokenResourceError:
            pass  # the client has gone

    def _answer_to(self, request: bytes) -> dict[str, Any]:
        try:
            self._do(json.loads(request))
        except (ValueError, LookupError, TypeError, OSError) as error:
            return {"error": f"{type(error).__name__}: {error}"}
        return {"faults": self.faults()}

    def _do(self, request: dict[str, Any]) -> None:
        match request["do"]:
            case "show":
                pass
            case "set":
                changes = [
                    (self.links[source, target], faults)
                    for source, target, faults in request["links"]
                ]
                # Check the faults of all links before any link changes.
                changed = [(link, link.faults._replace(**faults)) for link, faults in changes]
                for link, faults in changed:
                    link.set(faults)
            case "reset":
                for link in [self.links[source, target] for source, target in request["links"]]:
                    link.reset()
            case "add":
                for node in request["nodes"]:
                    self.add(Route(**node))
            case unknown:
                raise ValueError(f"unknown request {unknown!r}")


class _Kept:
    """A connection, or the attempt of a node to connect while a link is cut."""

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.connection: Connection | None = None

    def end(self) -> None:
        """Reset the connection, or stop waiting."""
        if self.connection is None:
            self.scope.cancel()
        else:
            self.connection.reset()


async def _connect(address: str, port: int) -> socket.socket:
    """Connect to a node from the address of the node that dials it."""
    with ExitStack() as stack:
        end = tune(stack.enter_context(socket.socket()))
        end.bind((address, 0))
        with suppress(BlockingIOError):
            end.connect((HOST, port))
        await trio.lowlevel.wait_writable(end)
        error = end.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error:
            raise OSError(error, os.strerror(error))
        stack.pop_all()
        return end


def _listen_at(path: str) -> socket.socket:
    # Remove the socket of an earlier proxy. No process uses it: `scripts/cluster` starts a new
    # proxy only after the earlier one has ended.
    Path(path).unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    Path(path).chmod(0o600)
    listener.listen(BACKLOG)
    return listener


def _log(text: str) -> None:
    """Print a line with the time in the format of the nodes' logs, so that they can be compared."""
    print(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ} {text}", flush=True)


async def _serve(path: str) -> None:
    proxy = FaultProxy()
    async with trio.open_nursery() as nursery:
        await nursery.start(proxy.run)
        await nursery.start(proxy.serve_control, path)


if __name__ == "__main__":
    raise_open_files_limit()
    trio.run(_serve, sys.argv[1])
