"""A fake node on a unix socket, and a client that is connected to it."""

import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from kvp2p.core.data.operations import Ending, Outcome, Put
from kvp2p.core.ids import NamespaceId, Version
from kvp2p.runtime.ipc import node_client
from kvp2p.runtime.ipc.messages import LocalDecoder, LocalMessage, ReadinessReport, encode_local
from kvp2p.runtime.ipc.node_client import NodeClient

NAMESPACE = NamespaceId(b"n" * 16)
VERSION = Version(b"\x01" * 20)
ACKED = Outcome(Ending.ACKED, version=VERSION)
Answer = Callable[[LocalMessage], LocalMessage | None]


class FakeNode:
    """A fake node process. It records messages, and `answer` returns its answers.

    It can end and start again.
    """

    def __init__(self, path: Path, answer: Answer) -> None:
        self.path = path
        self.answer = answer
        self.received: list[LocalMessage] = []
        self.streams: list[trio.abc.Stream] = []

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        listener = trio.socket.socket(trio.socket.AF_UNIX)
        await listener.bind(str(self.path))
        listener.listen()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.serve_listeners, self._serve, [trio.SocketListener(listener)])
            try:
                yield
            finally:
                nursery.cancel_scope.cancel()
                self.path.unlink()

    async def _serve(self, stream: trio.abc.Stream) -> None:
        decoder = LocalDecoder()
        self.streams.append(stream)
        async with stream:
            await stream.send_all(encode_local([ReadinessReport(True, "")]))
            try:
                while data := await stream.receive_some(65_536):
                    for message in decoder.feed(bytes(data)):
                        self.received.append(message)
                        answer = self.answer(message)
                        if answer is not None:
                            await stream.send_all(encode_local([answer]))
            except trio.BrokenResourceError:
                return

    def of_type(self, kind: type[LocalMessage]) -> list[LocalMessage]:
        return [message for message in self.received if isinstance(message, kind)]


def stay_silent(_: LocalMessage) -> None:
    return None


def a_put(key: bytes = b"k", value: bytes = b"v") -> tuple[Put, ...]:
    return (Put(NAMESPACE, key, value),)


@asynccontextmanager
async def running_client(path: Path) -> AsyncIterator[NodeClient]:
    client = NodeClient(str(path), "gateway")
    async with trio.open_nursery() as nursery:
        await nursery.start(client.run)
        yield client
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def connected(node: FakeNode) -> AsyncIterator[NodeClient]:
    """Yield a client that is connected to a node."""
    async with node.serving(), running_client(node.path) as client:
        await client.wait_connected()
        yield client


def stop_clock_while(monkeypatch: pytest.MonkeyPatch, is_unsent: Callable[[], bool]) -> None:
    """Stop the client's clock, so that a short deadline cannot pass before its request is sent."""
    now_ns = time.monotonic_ns()

    def read() -> int:
        nonlocal now_ns
        if not is_unsent():
            now_ns = time.monotonic_ns()
        return now_ns

    clock = SimpleNamespace(monotonic=time.monotonic, monotonic_ns=read)
    monkeypatch.setattr(node_client, "time", clock)
