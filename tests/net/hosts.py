"""Meshes for tests: a host that records its calls, nodes that start and stop, and a breakable TCP
proxy.
"""

import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from random import Random

import trio

from kvp2p.core.data.messages import LaneFragment, Message, Pull
from kvp2p.core.ids import VERSION_ZERO, ClusterId, NodeId, with_stamp
from kvp2p.net.link_security import EdgeHandover, LinkSecurity
from kvp2p.net.members.link import Link
from kvp2p.net.members.mesh import Mesh
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.testing.faulty_links import FaultLink, Faults, ProxiedConnection, tune
from tests import waiting

KEY = b"k" * 32
CLUSTER = ClusterId(b"c" * 16)
DATA_URL = "http://10.0.0.1:8787"
QUICK = MeshSettings(
    ping_interval_ms=100,
    link_timeout_ms=2_000,
    handshake_timeout_ms=2_000,
    backoff_ms_min=10,
    backoff_ms_max=100,
    link_settled_ms=200,
)
# A link that needs longer has waited for a timeout, which these tests must notice.
WAIT_SECONDS = 10
until = partial(waiting.until, seconds=WAIT_SECONDS)


def node_id(name: str) -> NodeId:
    return NodeId(name.encode().ljust(16, b"."))


def numbered(number: int) -> Pull:
    return Pull(with_stamp(VERSION_ZERO, number), 1)


class RecordingHost:
    """Records the calls of the mesh.

    It checks that each peer's link goes up and down in turn, and that messages arrive only while
    the link is up.
    """

    def __init__(self) -> None:
        self.calls: list[tuple[str, NodeId]] = []
        self.messages: list[Message] = []
        self.reasons: list[str] = []
        self.up: set[NodeId] = set()
        self.ups = 0
        # the arguments of the last call of `on_copy`
        self.copy: tuple[NodeId, tuple[str, str], NodeId | None] | None = None
        self.believes_copies = True  # what `on_copy` returns
        self.gate: trio.Event | None = None  # while set to an Event, `on_messages` waits for it
        self._changed = trio.Event()

    def name_of(self, peer: NodeId) -> str:
        return peer.hex()

    async def on_link_up(self, peer: NodeId, link: Link) -> None:
        await trio.lowlevel.checkpoint()
        assert peer not in self.up
        assert link.peer == peer
        self.up.add(peer)
        self.ups += 1
        self._note("up", peer)

    async def on_link_down(self, peer: NodeId, reason: str) -> None:
        await trio.lowlevel.checkpoint()
        assert peer in self.up
        assert reason
        self.reasons.append(reason)
        self.up.remove(peer)
        self._note("down", peer)

    async def on_copy(
        self, node: NodeId, addresses: tuple[str, str], refused_by: NodeId | None
    ) -> bool:
        await trio.lowlevel.checkpoint()
        self.copy = (node, addresses, refused_by)
        return self.believes_copies

    async def on_messages(self, peer: NodeId, messages: Sequence[Message]) -> None:
        assert peer in self.up
        if self.gate is not None:
            await self.gate.wait()
        self._keep(peer, messages)

    def _keep(self, peer: NodeId, messages: Sequence[Message]) -> None:
        for message in messages:
            if not isinstance(message, LaneFragment):
                self.messages.append(message)
                self._note("message", peer)

    def offer_messages(self, peer: NodeId, messages: Sequence[Message]) -> bool:
        assert peer in self.up
        if self.gate is not None:
            return False
        self._keep(peer, messages)
        return True

    def _note(self, word: str, peer: NodeId) -> None:
        self.calls.append((word, peer))
        self._changed.set()
        self._changed = trio.Event()

    async def until_up(self, *peers: NodeId) -> None:
        with trio.fail_after(WAIT_SECONDS):
            while not self.up.issuperset(peers):
                await self._changed.wait()

    async def until_down(self, *peers: NodeId) -> None:
        with trio.fail_after(WAIT_SECONDS):
            while not self.up.isdisjoint(peers):
                await self._changed.wait()

    async def until_messages(self, count: int) -> None:
        with trio.fail_after(WAIT_SECONDS):
            while len(self.messages) < count:
                await self._changed.wait()


class Node:
    """A mesh with its host. `stop` ends it at once, like a killed process."""

    def __init__(
        self,
        name: str,
        *,
        settings: MeshSettings = QUICK,
        key: bytes = KEY,
        cluster: ClusterId = CLUSTER,
        host: RecordingHost | None = None,
        security: LinkSecurity | None = None,
        edges: EdgeHandover | None = None,
    ) -> None:
        self.id = node_id(name)
        self.host = host or RecordingHost()
        self.mesh = Mesh(
            cluster=cluster,
            node=self.id,
            key=key,
            host=self.host,
            data_url=DATA_URL,
            settings=settings,
            random=Random(name),
            security=security,
            edges=edges,
        )
        self._scope = trio.CancelScope()
        self._stopped = trio.Event()

    @property
    def url(self) -> str:
        return f"ws://127.0.0.1:{self.mesh.port}"

    async def run(
        self, port: int, *, task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED
    ) -> None:
        try:
            with self._scope:
                await self.mesh.run("127.0.0.1", port, task_status=task_status)
        finally:
            self._stopped.set()

    async def stop(self) -> None:
        self._scope.cancel()
        await self._stopped.wait()


async def start(nursery: trio.Nursery, node: Node, port: int = 0) -> Node:
    await nursery.start(node.run, port)
    return node


@asynccontextmanager
async def running(*nodes: Node) -> AsyncIterator[trio.Nursery]:
    async with trio.open_nursery() as nursery:
        for node in nodes:
            await start(nursery, node)
        yield nursery
        nursery.cancel_scope.cancel()


class TcpProxy:
    """A TCP proxy whose connections can have the faults of a local cluster."""

    def __init__(self, port: int) -> None:
        self.port = 0
        self._target = port
        self._links = FaultLink("near", "far"), FaultLink("far", "near")

    @property
    def url(self) -> str:
        return f"ws://127.0.0.1:{self.port}"

    def set(self, faults: Faults) -> None:
        """Replace the faults of both directions."""
        for link in self._links:
            link.set(faults)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            listeners = await nursery.start(trio.serve_tcp, self._forward, 0)
            self.port = listeners[0].socket.getsockname()[1]
            task_status.started()

    async def _forward(self, near: trio.SocketStream) -> None:
        far = await trio.open_tcp_stream("127.0.0.1", self._target)
        ends = (tune(socket.socket(fileno=stream.socket.detach())) for stream in (near, far))
        await ProxiedConnection(*self._links, *ends).run()


@asynccontextmanager
async def linked_by_proxy(dialler: Node, other: Node) -> AsyncIterator[TcpProxy]:
    """Run two linked nodes. The first has dialled the second through a `TcpProxy`."""
    async with running(dialler, other) as nursery:
        proxy = TcpProxy(other.mesh.port)
        await nursery.start(proxy.run)
        dialler.mesh.connect(other.id, proxy.url)
        await dialler.host.until_up(other.id)
        await other.host.until_up(dialler.id)
        yield proxy
