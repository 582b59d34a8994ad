"""Large values on three real nodes: the greatest size, slow readers, and fifty writes at once."""

import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from kvp2p.core.limits import (
    CHUNK_BYTES,
    HTTP_BODY_BYTES_HELD_MAX,
    VALUE_BYTES_MAX,
)
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import exchange, running_cluster, until_equal

MIB = 1 << 20
# How much the memory of a node process may grow. Measured: 6 MiB at most, for the chunks that it is
# storing or pulling.
NODE_GROWN_KIB_MAX = 12 * 1024
# Only the long tests include this file, because tests/system/cluster, tests/http/gateway and
# tests/system/bad_input test the same on a smaller scale.
pytestmark = pytest.mark.long


def put(node: Node, key: str, value: bytes) -> str:
    answer = node.ask("PUT", f"/v1/large/{key}", value)
    assert answer.status == 200, answer
    return str(answer.document["version"])


def ask(method: str, node: Node, key: str, **options: Any) -> httpx.Response:
    return exchange(node, method, f"/v1/large/{key}", **options)


def get(node: Node, key: str, version: str) -> bytes:
    """Wait until a node has this version with all its chunks, and return the value."""
    for _ in range(20):
        reply = ask("GET", node, key, headers={"KV-Min-Version": version})
        if reply.status_code != 503:
            assert (reply.status_code, reply.headers["kv-version"]) == (200, version)
            return reply.content
    raise AssertionError(f"{node.name} does not get the value")


def request(node: Node, method: str, key: str, length: int | None = None) -> bytes:
    lines = [
        f"{method} /v1/large/{key} HTTP/1.1",
        "Host: kv",
        f"Authorization: Bearer {node.token}",
    ]
    if length is not None:
        lines.append(f"Content-Length: {length}")
    return "\r\n".join([*lines, "", ""]).encode()


@pytest.fixture(scope="module")
def nodes() -> Iterator[list[Node]]:
    """Three nodes with a namespace `large`. The first one leads."""
    with running_cluster() as cluster:
        assert cluster.node("n1").ask("PUT", "/v1/large").status == 201
        trio.run(until_equal, cluster)  # the tests write through all nodes
        yield cluster.members


def anonymous_kib(process: int) -> int:
    """Return the anonymous memory of a process, which excludes mapped files."""
    for line in Path(f"/proc/{process}/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return int(line.split()[1])
    raise AssertionError("the kernel does not report RssAnon")


class Memory:
    """Measures how much the memory of gateways and node processes grows, in KiB."""

    def __init__(self, nodes: list[Node]) -> None:
        pids = [node.pids() for node in nodes]
        self._processes = [ids["gateways"][0] for ids in pids] + [ids["node"] for ids in pids]
        self._before = [anonymous_kib(process) for process in self._processes]
        self._greatest = self._before

    def measure(self) -> None:
        self._greatest = [
            max(most, anonymous_kib(process))
            for most, process in zip(self._greatest, self._processes, strict=True)
        ]

    async def watch(self) -> None:
        while True:
            self.measure()
            await trio.sleep(0.02)

    @property
    def grown(self) -> tuple[list[int], list[int]]:
        """The greatest growth of each gateway and of each node process, in the order of nodes."""
        grown = [most - before for most, before in zip(self._greatest, self._before, strict=True)]
        return grown[: len(grown) // 2], grown[len(grown) // 2 :]


def test_largest_value_reaches_every_node_and_one_byte_more_gets_413(nodes: list[Node]) -> None:
    n1, n2, n3 = nodes
    value = os.urandom(VALUE_BYTES_MAX)
    version = put(n2, "most", value)
    for node in (n2, n3, n1):
        assert get(node, "most", version) == value
    more = value + b"!"
    # Send the value with a Content-Length header, and without.
    for content in (more, iter([more[:MIB], more[MIB:]])):
        reply = ask("PUT", n2, "most", content=content)
        assert (reply.status_code, reply.json()["error"]["code"]) == (413, "value_too_large")
        assert f"is {VALUE_BYTES_MAX + 1} bytes;" in reply.json()["error"]["message"]
    assert ask("HEAD", n3, "most").headers["kv-version"] == version
    assert ask("DELETE", n3, "most").status_code == 204


def test_large_value_has_an_expiry(nodes: list[Node]) -> None:
    n1, n2, n3 = nodes
    value = os.urandom(2 * CHUNK_BYTES)
    began = int(time.time())
    reply = ask("PUT", n2, "ends", content=value, headers={"KV-Expires-In": "60"})
    version = reply.json()["version"]
    assert get(n3, "ends", version) == value
    assert (
        began + 60 <= int(ask("HEAD", n3, "ends").headers["kv-expires-at"]) <= int(time.time()) + 61
    )
    past = {"KV-Expires-At": str(began - 60)}
    assert ask("PUT", n2, "ends", content=value, headers=past).status_code == 400
    assert ask("DELETE", n1, "ends").status_code == 204


def test_slow_reader_gets_the_whole_old_value_while_it_is_replaced(nodes: list[Node]) -> None:
    n1, n2, n3 = nodes
    old = os.urandom(20 * MIB)
    version = put(n2, "k", old)
    assert get(n3, "k", version) == old
    with socket.socket() as slow:
        slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        slow.connect(("127.0.0.1", n3.data_port))
        slow.sendall(request(n3, "GET", "k"))
        received = bytearray(slow.recv(1_000))
        for _ in range(3):
            new = os.urandom(MIB)
            version = put(n1, "k", new)
            assert get(n3, "k", version) == new
        while len(received) < received.find(b"\r\n\r\n") + 4 + len(old):
            data = slow.recv(MIB)
            assert data, "the value ends too early"
            received += data
    assert received.partition(b"\r\n\r\n")[2] == old


def repeated_value(chunks: int) -> bytes:
    """Return a value whose chunks are equal. They are stored once, so the disk has little work."""
    return os.urandom(CHUNK_BYTES) * chunks


@pytest.mark.exhaustive
@pytest.mark.parametrize("index", [0, 1], ids=["leader", "follower"])
async def test_each_of_fifty_slow_readers_needs_the_memory_of_two_chunks(
    nodes: list[Node], index: int
) -> None:
    node = nodes[index]
    value = repeated_value(40)
    assert get(node, "shared", put(nodes[0], "shared", value)) == value
    memory = Memory(nodes)
    streams = [await trio.open_tcp_stream("127.0.0.1", node.data_port) for _ in range(50)]
    for stream in streams:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        await stream.send_all(request(node, "GET", "shared"))
        assert (await stream.receive_some(12)) == b"HTTP/1.1 200"
    await trio.sleep(1)
    memory.measure()

    async def read(stream: trio.SocketStream) -> None:
        async with stream:
            received = bytearray()
            while len(received) < received.find(b"\r\n\r\n") + 4 + len(value):
                received += await stream.receive_some(MIB)
            assert received.partition(b"\r\n\r\n")[2] == value

    async with trio.open_nursery() as nursery:
        for stream in streams:
            nursery.start_soon(read, stream)
    gateways, node_processes = memory.grown
    assert max(gateways) == gateways[index] < 2 * 50 * CHUNK_BYTES // 1024
    assert max(node_processes) < 1024, "reads do not go through the node process"


@pytest.mark.exhaustive
@pytest.mark.parametrize("index", [0, 1], ids=["leader", "follower"])
async def test_memory_for_fifty_large_writes_at_once_is_limited(
    nodes: list[Node], index: int
) -> None:
    node = nodes[index]
    values = [os.urandom(4 * CHUNK_BYTES) * 4 for _ in range(50)]
    memory = Memory(nodes)
    statuses: list[bytes] = []

    async def put(number: int) -> None:
        value = values[number]
        stream = await trio.open_tcp_stream("127.0.0.1", node.data_port)
        async with stream:
            await stream.send_all(request(node, "PUT", f"many/{number}", len(value)))
            for at in range(0, len(value), 100_000):
                await stream.send_all(value[at : at + 100_000])
            statuses.append((await stream.receive_some(4_096))[:12])

    async with trio.open_nursery() as watching:
        watching.start_soon(memory.watch)
        async with trio.open_nursery() as nursery:
            for number in range(50):
                nursery.start_soon(put, number)
        watching.cancel_scope.cancel()
    assert statuses == [b"HTTP/1.1 200"] * 50
    gateways, node_processes = memory.grown
    # HTTP_BODY_BYTES_HELD_MAX limits the bytes of bodies. Copies of them, and the memory allocator,
    # may take a quarter more.
    assert max(gateways) == gateways[index] < HTTP_BODY_BYTES_HELD_MAX * 5 // 4 // 1024
    assert max(node_processes) < NODE_GROWN_KIB_MAX
    assert sum(map(len, values)) > 3 * HTTP_BODY_BYTES_HELD_MAX, "the values fit into the limit"
