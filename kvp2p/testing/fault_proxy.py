"""The TCP proxy between the nodes of a local cluster, which gives their links faults.

The proxy listens at PROXY_HOST, on the ports of all nodes. Each node dials it from an address of
its own (`node_main.py`). So the address says which node dials, and the port which node it wants.
Keeps true: the proxy connects to the dialled node only when neither direction is cut. While one is
cut or stalled, it keeps at most CONNECTIONS_MAX connections from a node to a port. When there is
one more, it resets the oldest.
"""

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

import trio

from kvp2p.testing.faulty_links import (
    NO_FAULTS,
    FaultLink,
    ProxiedConnection,
    close,
    is_established,
    tune,
)
from kvp2p.testing.node_main import PROXY_HOST
from kvp2p.testing.state_file import HOST

# A node dials again when an attempt has no answer for 5 s. So when there are eight newer
# connections, both nodes have probably given up the oldest one. The number is a guess.
CONNECTIONS_MAX = 8
BACKLOG = 128


class ProxyRoute(NamedTuple):
    """A node behind the proxy: it dials from `address`, and listens on `ports`."""

    name: str
    address: str
    ports: tuple[int, ...]


class FaultProxy:
    """The links of a cluster, and the connections through them. Call `run` first."""

    def __init__(self) -> None:
        self.links: dict[tuple[str, str], FaultLink] = {}
        self._routes: dict[str, ProxyRoute] = {}  # by address
        # The connections from each dialling node to each port, the oldest first.
        self._kept: dict[tuple[str, int], list[_Dial]] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Forward connections until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def add(self, route: ProxyRoute) -> None:
        """Listen on the ports of a node, unless it is known. Raises OSError if one is taken."""
        assert self._nursery is not None, "run comes first"
        if route.address in self._routes:
            return
        with ExitStack() as stack:
            listeners = [
                tune(stack.enter_context(socket.create_server((PROXY_HOST, port), backlog=BACKLOG)))
                for port in route.ports
            ]
            stack.pop_all()
        for known in self._routes.values():
            for pair in ((route.name, known.name), (known.name, route.name)):
                self.links[pair] = FaultLink(*pair)
        self._routes[route.address] = route
        for listener in listeners:
            self._nursery.start_soon(self._listen, listener, route)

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

    async def _listen(self, listener: socket.socket, route: ProxyRoute) -> None:
        async def answer(stream: trio.SocketStream) -> None:
            await self._answer(tune(socket.socket(fileno=stream.socket.detach())), route)

        await trio.serve_listeners(
            answer, [trio.SocketListener(trio.socket.from_stdlib_socket(listener))]
        )

    async def _answer(self, near: socket.socket, route: ProxyRoute) -> None:
        """Serve a connection from one node to another."""
        try:
            port = near.getsockname()[1]
            dialler = self._routes.get(near.getpeername()[0])
            there = self.links.get((dialler.name, route.name)) if dialler is not None else None
            if dialler is None or there is None:
                _log(f"unknown address {near.getpeername()} dials {route.name}")
                return
            back = self.links[route.name, dialler.name]
            with self._keeping(there, back, port) as kept, kept.scope:
                while there.faults.cut or back.faults.cut:
                    await (there if there.faults.cut else back).until_mended()
                if not is_established(near):
                    return  # the node has given up
                far = await _connect(dialler.address, port)
                kept.connection = ProxiedConnection(there, back, near, far)
                await kept.connection.run()
        except OSError as error:
            _log(f"a connection to {route.name} failed: {error}")
        finally:
            close(near, by_reset=True)

    @contextmanager
    def _keeping(self, there: FaultLink, back: FaultLink, port: int) -> Iterator[_Dial]:
        kept = self._kept.setdefault((there.source, port), [])
        is_blocked = any(link.faults.cut or link.faults.stall for link in (there, back))
        if is_blocked and len(kept) >= CONNECTIONS_MAX:
            kept.pop(0).end()
        mine = _Dial()
        kept.append(mine)
        try:
            yield mine
        finally:
            with suppress(ValueError):  # a newer connection may have removed this one already
                kept.remove(mine)


class _Dial:
    """A connection, or the attempt of a node to connect while a link is cut."""

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.connection: ProxiedConnection | None = None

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


def _log(text: str) -> None:
    """Print a line with the time in the format of the nodes' logs, so that they can be compared."""
    print(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ} {text}", flush=True)  # noqa: T201
