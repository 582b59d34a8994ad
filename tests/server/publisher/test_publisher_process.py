"""The publisher process of a real member, with edges that send whatever a test wants."""

import json
import os
import signal
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count
from typing import Any

import pytest
import trio
from msgspec import structs

from kvp2p import Client
from kvp2p.core.data.operations import Acknowledge, Delete, Ending, Operation, Outcome, Put
from kvp2p.core.data.row import ChunkList, chunk_id, encode_chunk_list
from kvp2p.core.edges.messages import Echo, UploadChunk, UploadEnd, WriteRequest, WriteResponse
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import CHUNK_BYTES, EDGE_UPLOADS_MAX, UNAUTHENTICATED_LINKS_MAX, UPLOADS_MAX
from kvp2p.core.wire import cbor
from kvp2p.core.wire.operation_codec import decode_outcome, encode_operations
from scripts.programs.bench.bare_edges import BareEdge, BareEdges, admission
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import running_cluster
from tests.waiting import until, wait_until

pytestmark = pytest.mark.slow
NUMBERS = count(1)


@dataclass
class Member:
    node: Node
    client: Client
    namespace: NamespaceId

    def audit_lines(self, key: str) -> list[dict[str, Any]]:
        text = (self.node.directory / "audit.log").read_text()
        lines = map(json.loads, text.split("\n")[:-1])
        return [line for line in lines if line.get("key") == key]


@pytest.fixture(scope="module")
def member() -> Iterator[Member]:
    with running_cluster(1, settings={"audit.keys": "writes"}) as cluster:
        node = cluster.node("n1")
        assert node.pids()["publisher"] is None, "the publisher must wait for the first edge"
        assert node.metric("kvp2p_publisher_links") == 0
        with node.client() as client:
            namespace = NamespaceId(bytes.fromhex(client.create_namespace("menu").id))
            assert node.submit(*admission("till", ["menu"], is_writable=True)).version
            yield Member(node, client, namespace)


@dataclass
class Till:
    """An edge with an open link. It passes on writes without looking at them."""

    crowd: BareEdges
    edge: BareEdge
    token: str

    async def write(self, *operations: Operation, seconds: int = 20) -> Outcome:
        number, deadline_ns = next(NUMBERS), time.monotonic_ns() + seconds * 10**9
        body = cbor.encode(encode_operations(operations))
        write = WriteRequest(number, deadline_ns, body, Acknowledge.DEFAULT, self.token.encode())
        return await self.ask(write)

    async def ask(self, message: WriteRequest | UploadChunk) -> Outcome:
        self.edge.inbox.clear()
        self.crowd.send(self.edge, message)
        await until(lambda: any(not isinstance(got, Echo) for got in self.edge.inbox))
        (response,) = (got for got in self.edge.inbox if not isinstance(got, Echo))
        assert isinstance(response, WriteResponse)
        return decode_outcome(cbor.decode(response.outcome, 4_096))

    async def until_lag(self, *, is_behind: bool) -> None:
        await until(lambda: self.crowd.latest and bool(self.crowd.latest.lag_ms) == is_behind)


@asynccontextmanager
async def linked(member: Member) -> AsyncIterator[Till]:
    node = member.node
    async with trio.open_nursery() as nursery:
        crowd = BareEdges(nursery, node.directory, node.mesh_url, ["menu"])
        edge = crowd.dial("till")
        await until(lambda: edge.head or edge.ending)
        assert not edge.ending, edge.inbox
        yield Till(crowd, edge, member.node.token)
        nursery.cancel_scope.cancel()


async def test_first_edge_starts_the_publisher_and_gets_each_write(member: Member) -> None:
    async with linked(member) as till:
        for key in ("a", "b"):
            member.client.put("menu", key, "1")
        await until(lambda: till.crowd.arrivals.keys() == {b"a", b"b"})
        await until(lambda: member.node.metric("kvp2p_publisher_links") == 1)
    pids = member.node.pids()
    node, publisher = (os.getpriority(os.PRIO_PROCESS, pids[x]) for x in ("node", "publisher"))
    assert publisher == min(19, node + 5)


async def test_edge_needs_no_place_of_the_handshakes_of_members(member: Member) -> None:
    port = member.node.record.mesh_port
    others = [
        await trio.open_tcp_stream("127.0.0.1", port) for _ in range(UNAUTHENTICATED_LINKS_MAX)
    ]
    for stream in others:
        await stream.send_all(b"G")
    async with linked(member):
        for stream in others:
            await stream.aclose()


async def test_write_of_an_edge_is_stored_and_logged_with_its_name(member: Member) -> None:
    async with linked(member) as till:
        put = await till.write(Put(member.namespace, b"logged", b"v", b'{ "a": 1 }'))
        found = member.client.find("menu", "logged")
        assert found is not None
        assert (found.value, found.metadata) == (b"v", {"a": 1})
        deletion = await till.write(Delete(member.namespace, b"logged"))
        assert (await till.write()).ending is Ending.ACKED  # a linearizable read
    wait_until(lambda: len(member.audit_lines("logged")) == 2)
    assert [
        (line["operation"], line["subject"], line["address"], bytes.fromhex(line["version"]))
        for line in member.audit_lines("logged")
    ] == [
        ("key.put", "edge till", "127.0.0.1", put.version),
        ("key.delete", "edge till", "127.0.0.1", deletion.version),
    ]


async def test_stolen_edge_cannot_write_what_a_gateway_would_refuse(member: Member) -> None:
    good = Put(member.namespace, b"refused", b"v")
    async with linked(member) as till:
        for bad, code in (
            (structs.replace(good, key=b"\xff"), "bad_key"),
            (Delete(member.namespace, b".."), "bad_key"),
            (structs.replace(good, metadata=b"{\r\nSet-Cookie: a"), "bad_metadata"),
            (structs.replace(good, metadata=b"1\nSet-Cookie: a\r\n"), "bad_headers"),
            (
                structs.replace(good, metadata=b"\nContent-Type: text/html\r\n\r\n<script>"),
                "bad_headers",
            ),
            (structs.replace(good, expires_at=1), "bad_expiry"),
        ):
            assert (await till.write(bad)).code == code
        assert (await till.write(good, seconds=-1)).code == "deadline_passed"
        empty = Put(member.namespace, b"empty", b"", to_bucket=True)  # no object can be empty
        assert (await till.write(empty)).code == ""
        till.token = member.node.new_token("read", "write", addresses=["10.0.0.0/8"])
        assert (await till.write(good)).code == "address_not_allowed"
        till.token = member.node.new_token("read", "write", bytes_per_second=100)
        assert (await till.write(Put(member.namespace, b"costly", bytes(30_000)))).code == ""
        assert (await till.write(good)).code == "rate_limited"
    assert member.client.get("menu", "refused") is None
    wait_until(lambda: {403, 429} <= {line["status"] for line in member.audit_lines("refused")})


async def test_large_value_must_have_the_size_that_its_write_claims(member: Member) -> None:
    pieces = (os.urandom(CHUNK_BYTES), os.urandom(1_000))

    def put(value_bytes: int) -> Put:
        chunks = ChunkList(value_bytes, CHUNK_BYTES, tuple(map(chunk_id, pieces)))
        return Put(member.namespace, b"large", encode_chunk_list(chunks), is_chunked=True)

    async with linked(member) as till:
        for piece in pieces:
            assert (await till.ask(UploadChunk(next(NUMBERS), 7, piece))).ending is Ending.ACKED
        assert (await till.write(put(CHUNK_BYTES + 1))).code == "bad_request"
        assert (await till.write(put(CHUNK_BYTES + 1_000))).ending is Ending.ACKED
        till.crowd.send(till.edge, UploadEnd(7))
    assert member.client.get("menu", "large") == b"".join(pieces)


@pytest.mark.long
async def test_time_without_the_node_process_counts_as_lag(member: Member) -> None:
    node = member.node.pids()["node"]
    async with linked(member) as till:
        await till.until_lag(is_behind=False)
        os.kill(node, signal.SIGSTOP)
        try:
            await till.until_lag(is_behind=True)
        finally:
            os.kill(node, signal.SIGKILL)
        await till.until_lag(is_behind=False)
        assert till.crowd.latest is not None
        assert abs(till.crowd.latest.clock_ms / 1_000 - time.time()) < 60
        assert not till.edge.ending


@pytest.mark.long
async def test_edge_that_connects_while_the_publisher_is_down_waits_for_it(member: Member) -> None:
    async with linked(member) as till:
        os.kill(member.node.pids()["publisher"], signal.SIGKILL)
        await until(lambda: till.edge.ending)
    async with linked(member):
        pass


@pytest.mark.long
async def test_stolen_edges_cannot_use_up_the_uploads_of_a_member(member: Member) -> None:
    async def fill_uploads(name: str) -> None:
        member.node.submit(*admission(name, ["menu"], is_writable=True))
        thief = till.crowd.dial(name)
        await until(lambda: thief.head)
        thief.inbox.clear()
        for _ in range(EDGE_UPLOADS_MAX):
            till.crowd.send(thief, UploadChunk(next(NUMBERS), next(NUMBERS), b"x"))
        await until(lambda: len(thief.inbox) >= EDGE_UPLOADS_MAX)

    async with linked(member) as till:
        for index in range(UPLOADS_MAX // EDGE_UPLOADS_MAX):
            await fill_uploads(f"thief-{index}")
        member.client.put("menu", "own", bytes(2 * CHUNK_BYTES))
        assert member.client.get("menu", "own") == bytes(2 * CHUNK_BYTES)
