"""Large values on three real nodes with slow links and killed processes.

Clients see the old value or the new one, but never a part of a value. No node keeps chunks that it
no longer needs.
"""

import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from kvp2p.core.limits import CHUNK_BYTES
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.outcome_client import (
    Acked,
    ClientConfig,
    OutcomeClient,
    Unknown,
    WriteOutcome,
)
from tests.store.whole_check import check_store
from tests.system.cluster.rig import (
    clients_of,
    in_thread,
    mend,
    stored,
    until,
    until_acked,
    until_equal,
)

MIB = 1 << 20
SPACE = "large"
NODES = ("n1", "n2", "n3")
SLOW_KBPS = 16_000  # 2 MB per second, which is about eight chunks

pytestmark = [pytest.mark.slow, pytest.mark.deadline_s(120)]


@asynccontextmanager
async def clients(cluster: Cluster) -> AsyncIterator[dict[str, OutcomeClient]]:
    """Open a client for each node. At the end, delete all values, and check that no chunk stays."""
    await in_thread(mend, cluster)
    async with clients_of(
        cluster, SPACE, ClientConfig(reconnects=True, read_attempts_max=3)
    ) as nodes:
        yield nodes
        await in_thread(cluster.mend_links)
        await until_leading(nodes["n2"])
        await until_equal(cluster)  # a list leaves out a new value that lacks chunks
        for key in (await nodes["n1"].list_keys(SPACE)).keys:
            assert isinstance(await nodes["n2"].delete(SPACE, key.name), Acked)
        await until_equal(cluster)
        for name in NODES:
            await until(partial(is_clean, cluster, name))
            assert check_store(cluster.node(name).directory / "store") == []


def is_clean(cluster: Cluster, name: str) -> bool:
    """Return whether a node has no chunks, no staged chunks and no pending rows."""
    found = stored(cluster.node(name), SPACE)
    return (found.chunks, found.staged, found.pending) == ({}, 0, 0)


async def until_leading(client: OutcomeClient) -> None:
    await until_acked(client, SPACE, "small", b"")


def chunks_here(cluster: Cluster, name: str) -> int:
    return sum(stored(cluster.node(name), SPACE).chunks.values())


async def put(client: OutcomeClient, key: str, value: bytes) -> str:
    outcome = await client.put(SPACE, key, value)
    assert isinstance(outcome, Acked), outcome
    return outcome.version


async def value_of(client: OutcomeClient, key: str) -> bytes | None:
    found = await client.get(SPACE, key)
    return None if found is None else found.value


async def test_readers_see_the_old_value_until_all_chunks_of_the_new_one_are_stored(
    cluster: Cluster,
) -> None:
    async with clients(cluster) as nodes:
        old, new = os.urandom(MIB), os.urandom(3 * MIB)
        version = await put(nodes["n2"], "key", old)
        assert (await nodes["n3"].get(SPACE, "key", min_version=version)) is not None
        await in_thread(cluster.set_link, "n1", "n3", rate_kbps=SLOW_KBPS)
        version = await put(nodes["n2"], "key", new)
        seen: list[bytes] = []
        while not seen or seen[-1] != new:
            found = await nodes["n3"].get(SPACE, "key")
            assert found is not None
            seen.append(found.value)
            (listed,) = (await nodes["n3"].list_keys(SPACE, prefix="key")).keys
            assert (found.version == version) == (found.value == new)
            assert (listed.version == version) or found.value == old
        assert set(seen) == {old, new}
        assert len(seen) > 10


@pytest.mark.long
async def test_restarted_replica_pulls_only_the_chunks_that_it_lacks(cluster: Cluster) -> None:
    async with clients(cluster) as nodes:
        value = os.urandom(16 * CHUNK_BYTES)
        await in_thread(cluster.set_link, "n1", "n3", rate_kbps=SLOW_KBPS)
        version = await put(nodes["n1"], "key", value)
        await until(lambda: chunks_here(cluster, "n3") >= 6)
        await in_thread(cluster.kill, "n3")
        here = chunks_here(cluster, "n3")
        assert 6 <= here < 16
        await in_thread(cluster.mend_links)
        await in_thread(cluster.restart, "n3")
        found = await nodes["n3"].get(SPACE, "key", min_version=version)
        assert found is not None
        assert found.value == value
        assert cluster.node("n3").metric("kvp2p_node_pulled_chunks_total") == 16 - here
        received = cluster.node("n3").metric("kvp2p_node_chunk_received_bytes_total")
        assert received == (16 - here) * CHUNK_BYTES, "a chunk was sent twice"


@pytest.mark.long
async def test_replica_stops_pulling_a_value_that_was_replaced(cluster: Cluster) -> None:
    async with clients(cluster) as nodes:
        before = cluster.node("n3").metric("kvp2p_node_chunk_received_bytes_total")
        await in_thread(cluster.set_link, "n1", "n3", rate_kbps=SLOW_KBPS)
        await put(nodes["n1"], "key", os.urandom(10 * MIB))
        await until(lambda: chunks_here(cluster, "n3") >= 3)
        version = await put(nodes["n1"], "key", b"small")
        found = await nodes["n3"].get(SPACE, "key", min_version=version)
        assert found is not None
        assert found.value == b"small"
        await until(lambda: is_clean(cluster, "n3"))
        await trio.sleep(1)
        received = cluster.node("n3").metric("kvp2p_node_chunk_received_bytes_total") - before
        # n3 requests no more chunks of the old value, but those that it had already requested still
        # arrive.
        assert received < 10 * MIB // 2


@pytest.mark.exhaustive
async def test_member_behind_a_thin_line_gets_and_writes_large_values(cluster: Cluster) -> None:
    """Each value needs 10 s, which is longer than a write and than a pull may be silent."""
    down, up = os.urandom(300_000), os.urandom(300_000)
    log = cluster.node("n3").log
    async with clients(cluster) as nodes, clients_of(cluster, SPACE) as uploaders:
        for peer in ("n1", "n2"):
            await in_thread(cluster.set_link, peer, "n3", rate_kbps=256, delay_ms=300)
            await in_thread(cluster.set_link, "n3", peer, rate_kbps=256, delay_ms=300)
        await forget_rate(cluster, nodes["n3"], "n3")
        closed = log.read_text().count("link_down")
        before = cluster.node("n3").metric("kvp2p_node_chunk_received_bytes_total")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(put, uploaders["n3"], "up", up)
            await put(nodes["n1"], "down", down)
            await trio.sleep(2)
            await put(nodes["n3"], "small", b"passes")  # within its deadline
            assert await value_of(nodes["n1"], "up") is None
        await until(lambda: stored(cluster.node("n3"), SPACE).pending == 0)
        assert await value_of(nodes["n3"], "down") == down
        assert await value_of(nodes["n1"], "up") == up
        received = cluster.node("n3").metric("kvp2p_node_chunk_received_bytes_total") - before
        assert (received, log.read_text().count("link_down")) == (len(down), closed)


# --- processes that are killed during an upload


async def upload_in_part(
    cluster: Cluster, name: str, key: str, value: bytes, part_bytes: int
) -> trio.SocketStream:
    """Send a PUT request with only a part of its value, and return the open connection."""
    stream = await trio.open_tcp_stream("127.0.0.1", cluster.node(name).data_port)
    lines = [
        f"PUT /v1/{SPACE}/{key} HTTP/1.1",
        "Host: kv",
        f"Authorization: Bearer {cluster.token}",
    ]
    await stream.send_all("\r\n".join([*lines, f"Content-Length: {len(value)}", "", ""]).encode())
    await stream.send_all(value[:part_bytes])
    return stream


async def answer_to_the_rest(stream: trio.SocketStream, rest_bytes: int) -> bytes:
    """Send the rest of the value. Return the start of the response. If the node closes the
    connection without a response, return b"".
    """
    try:
        await stream.send_all(bytes(rest_bytes))
        return bytes(await stream.receive_some(4_096))
    except trio.BrokenResourceError:
        return b""


async def assert_missing(nodes: dict[str, OutcomeClient], key: str) -> None:
    for name, client in nodes.items():
        assert await value_of(client, key) is None, name


@pytest.mark.long
@pytest.mark.parametrize(
    "victim", ["gateway", pytest.param("node", marks=pytest.mark.long), "all processes"]
)
async def test_upload_leaves_no_chunk_when_its_process_is_killed(
    cluster: Cluster, victim: str
) -> None:
    async with clients(cluster) as nodes:
        stream = await upload_in_part(cluster, "n2", "key", os.urandom(4 * MIB), 3 * MIB)
        async with stream:
            await until(lambda: chunks_here(cluster, "n2") >= 8)
            if victim == "all processes":
                await in_thread(cluster.kill, "n2")
                await in_thread(cluster.restart, "n2")
            else:
                pids = cluster.node("n2").pids()
                os.kill(pids["node"] if victim == "node" else pids["gateways"][0], signal.SIGKILL)
            await until(lambda: is_clean(cluster, "n2"))
            answer = await answer_to_the_rest(stream, MIB)
            if victim == "node":  # the gateway still runs, and responds
                assert answer.startswith(b"HTTP/1.1 503 ")
                assert b'"applied": "no"' in answer
            else:
                assert answer == b""
        await until_leading(nodes["n2"])
        await assert_missing(nodes, "key")


async def forget_rate(cluster: Cluster, client: OutcomeClient, name: str) -> None:
    """Give a member a new link to the leader. The old one may have proved fast."""
    log = cluster.node(name).log
    links = log.read_text().count("link_up")
    await in_thread(cluster.change_links, [("n1", name), (name, "n1")], reset=True)
    await until(lambda: log.read_text().count("link_up") > links)
    await until_leading(client)


async def outcome_when_killed(cluster: Cluster, client: OutcomeClient, victim: str) -> WriteOutcome:
    """Write a large value through n2, and kill the node `victim` while the leader pulls the chunks.

    Return the outcome of the write.
    """
    outcomes: list[WriteOutcome] = []

    async def write() -> None:
        outcomes.append(await client.put(SPACE, "key", os.urandom(8 * MIB)))

    await in_thread(cluster.set_link, "n2", "n1", rate_kbps=SLOW_KBPS)
    await forget_rate(cluster, client, "n2")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await until(lambda: chunks_here(cluster, "n1") >= 4)
        await in_thread(cluster.kill, victim)
    return outcomes[0]


@pytest.mark.long
async def test_large_write_is_not_applied_when_the_forwarding_node_is_killed(
    cluster: Cluster,
) -> None:
    async with clients(cluster) as nodes:
        assert isinstance(await outcome_when_killed(cluster, nodes["n2"], "n2"), Unknown)
        await in_thread(cluster.restart, "n2")
        for name in ("n1", "n2"):
            await until(partial(is_clean, cluster, name))
        await assert_missing(nodes, "key")


@pytest.mark.long
async def test_upload_goes_on_to_the_next_leader_when_the_first_is_killed_while_it_pulls(
    cluster: Cluster,
) -> None:
    async with clients(cluster) as nodes:
        outcome = await outcome_when_killed(cluster, nodes["n2"], "n1")
        await in_thread(cluster.restart, "n1")
        assert isinstance(outcome, Acked), outcome
        found = await nodes["n2"].get(SPACE, "key", min_version=outcome.version)
        assert found is not None
        assert len(found.value) == 8 * MIB
