"""Expiry, purges and log trimming on three real nodes. In one test, two of them have wrong clocks.

The first node is the only voter, so it stays the leader.

Nodes remove only data that is old enough. Instead of waiting, the tests set the leader's clock
forward.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
import trio

from kvp2p.client import RequestFailed
from kvp2p.core.limits import CHUNK_BYTES
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.outcome_client import Acked, ClientConfig, OutcomeClient, Refused
from tests.system.cluster.rig import (
    SECONDS_MAX,
    choose_voters,
    clients_of,
    in_thread,
    kvp2p_at,
    running_cluster,
    stored,
    until,
    until_equal,
)

TTL_S = 60
HOUR_MS = 3_600_000
PURGE_AFTER_MS = 100_000
LONG_MS = 180_000  # longer than PURGE_AFTER_MS and TTL_S together
# How late a node may hide an expired value. It learns the leader's clock from digests, which arrive
# late on a busy machine.
HIDDEN_LATE_S_MAX = 10.0
WATCHED_S = 4  # how long before a value expires the test begins to read it
NODES = ("n1", "n2", "n3")

pytestmark = [pytest.mark.slow, pytest.mark.deadline_s(120)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Run a cluster that purges tombstones and trims log positions when they are 100 s old."""
    settings = {
        "replication.purge_after_ms": PURGE_AFTER_MS,
        "replication.purge_interval_ms": 200,
        "replication.log_age_ms": PURGE_AFTER_MS,
        # The cluster's clock follows the leader's clock when a test sets that clock forward.
        "replication.leader_skew_ms_max": 365 * 24 * HOUR_MS,
        "mesh.ping_interval_ms": 500,
        "mesh.link_timeout_ms": 2_000,
        "log_level": "debug",
    }
    with running_cluster(has_faults=True, settings=settings) as cluster:
        choose_voters(cluster, "n1")
        yield cluster


@asynccontextmanager
async def clients(cluster: Cluster, namespace: str) -> AsyncIterator[dict[str, OutcomeClient]]:
    """Create a namespace, and open a client for each node. At the end, delete the namespace."""
    await in_thread(cluster.start)
    async with clients_of(
        cluster, namespace, ClientConfig(reconnects=True, read_attempts_max=3)
    ) as nodes:
        yield nodes
        delete = ("namespace", "delete", namespace, "--forever", "--yes")
        await in_thread(kvp2p_at, cluster.node("n2"), *delete)


async def advance(cluster: Cluster, milliseconds: int) -> int:
    """Set the leader's clock forward. Return its new offset from the clock of this machine."""
    offset_ms = (cluster.node("n1").record.clock_offset_ms or 0) + milliseconds
    await in_thread(cluster.control.set_clock_offset, "n1", offset_ms)
    return offset_ms


async def put_all(
    client: OutcomeClient, namespace: str, keys: list[str], *, expires_in_s: int | None = None
) -> None:
    """Write a small value to each key, but a value of three chunks to each key that ends with 7."""
    for key in keys:
        value = f"{key} ".encode() * 200 + os.urandom(2 * CHUNK_BYTES if key.endswith("7") else 0)
        assert isinstance(await client.put(namespace, key, value, expires_in_s=expires_in_s), Acked)


async def delete_all(client: OutcomeClient, namespace: str, keys: list[str]) -> None:
    for key in keys:
        assert isinstance(await client.delete(namespace, key), Acked)


def names(prefix: str, count: int) -> list[str]:
    return [f"{prefix}/{number}" for number in range(count)]


def has_only(cluster: Cluster, node: str, namespace: str, keys: list[str]) -> bool:
    """Return whether a node stores exactly these keys with their chunks, and no tombstone."""
    found = stored(cluster.node(node), namespace)
    is_lean = (found.tombstones, found.staged, found.pending) == (0, 0, 0)
    chunks = 3 * sum(key.endswith("7") for key in keys)
    return is_lean and found.keys == {key.encode() for key in keys} and len(found.chunks) == chunks


def tombstones(cluster: Cluster) -> int:
    """Return the number of tombstones that the leader reports."""
    number: int = cluster.node("n1").status()["purge"]["tombstones"]
    return number


def snapshots(cluster: Cluster, name: str) -> int:
    return cluster.node(name).log.read_text().count("snapshot_received")


async def assert_shows_only(
    cluster: Cluster, nodes: dict[str, OutcomeClient], namespace: str, keys: list[str]
) -> None:
    await until_equal(cluster)
    for name, client in nodes.items():
        listed = await client.list_keys(namespace)
        assert sorted(key.name for key in listed.keys) == sorted(keys), name


@pytest.mark.long
async def test_node_that_missed_a_purge_and_a_log_trim_brings_no_deleted_key_back(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "away") as nodes:
        await put_all(nodes["n2"], "away", [*names("stays", 20), *names("goes", 10)])
        await put_all(nodes["n2"], "away", names("ends", 10), expires_in_s=TTL_S)
        await until_equal(cluster)
        before = snapshots(cluster, "n3")
        await in_thread(cluster.kill, "n3")
        await delete_all(nodes["n2"], "away", names("goes", 10))
        left = [*names("stays", 20), *names("new", 5)]
        await put_all(nodes["n2"], "away", names("new", 5))
        assert tombstones(cluster) >= 10
        await advance(cluster, LONG_MS)
        for name in ("n1", "n2"):
            await until(partial(has_only, cluster, name, "away", left))
        # The log is trimmed, but not empty: it keeps the new Purge.
        await until(lambda: cluster.node("n1").status()["purge"]["log_positions"] < 5)
        assert tombstones(cluster) == 0
        assert len(stored(cluster.node("n3"), "away").keys) == 40, "n3 was down"
        await in_thread(cluster.restart, "n3")
        await assert_shows_only(cluster, nodes, "away", left)
        assert snapshots(cluster, "n3") == before + 1
        assert (
            "reason='no log reaches back to the missing entries'"
            in cluster.node("n3").log.read_text()
        )
        assert has_only(cluster, "n3", "away", left)
        assert all(node.is_ready() for node in cluster.nodes)


@pytest.mark.exhaustive
async def test_node_that_was_down_for_a_moment_pulls_only_the_log_that_it_missed(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "moment") as nodes:
        await put_all(nodes["n2"], "moment", [*names("stays", 100), *names("goes", 5)])
        await until_equal(cluster)
        before = snapshots(cluster, "n3")
        await in_thread(cluster.kill, "n3")
        await delete_all(nodes["n2"], "moment", names("goes", 5))
        await in_thread(cluster.restart, "n3")
        await assert_shows_only(cluster, nodes, "moment", names("stays", 100))
        assert snapshots(cluster, "n3") == before
        received = cluster.node("n3").metric('kvp2p_node_mesh_received_bytes_total{lane="data"}')
        assert 0 < received < 5_000, "five tombstones, and none of the 100 values"


@pytest.mark.exhaustive
async def test_voter_that_is_down_delays_no_purge_and_brings_no_deleted_key_back(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "voters") as nodes:
        await in_thread(choose_voters, cluster, *NODES)
        try:
            await put_all(nodes["n2"], "voters", [*names("stays", 3), *names("goes", 7)])
            await until_equal(cluster)
            await in_thread(cluster.kill, "n3")
            await delete_all(nodes["n2"], "voters", names("goes", 7))
            await advance(cluster, LONG_MS)
            for name in ("n1", "n2"):
                await until(partial(has_only, cluster, name, "voters", names("stays", 3)))
            assert len(stored(cluster.node("n3"), "voters").keys) == 10
            await in_thread(cluster.restart, "n3")
            for name in NODES:
                await until(partial(has_only, cluster, name, "voters", names("stays", 3)))
        finally:
            await in_thread(choose_voters, cluster, "n1")


# --- expiry


# This program reads a key with `Replica` until the key is hidden. The program's clock is wrong by
# the number of seconds that it reads from stdin.
PROGRAM = """
import sys, time
from kvp2p.store.reads.replica import Replica
print("imported", flush=True)
shift_s = float(input())
with Replica(sys.argv[1], wall_s=lambda: time.time() + shift_s) as replica:
    while True:
        asked = time.time()
        if replica.get("moments", "key") is None:
            break
        shown = asked
        time.sleep(0.005)
    print(shown, time.time(), len(replica.list("moments").keys))
"""


async def start_program(cluster: Cluster, name: str) -> trio.Process:
    """Start PROGRAM for the data directory of a node, and wait until it has imported kvp2p."""
    command = [sys.executable, "-c", PROGRAM, str(cluster.node(name).directory)]
    process = await trio.lowlevel.open_process(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert process.stdout is not None
    assert (await process.stdout.receive_some()).startswith(b"imported")
    return process


async def watch_program(
    process: trio.Process, name: str, shift_s: float, seen: dict[str, Any]
) -> None:
    """Tell PROGRAM how wrong its clock is, and wait until the key is hidden from it. Store the
    output of PROGRAM in `seen`.
    """
    assert process.stdin is not None
    assert process.stdout is not None
    await process.stdin.send_all(b"%f\n" % shift_s)
    output = b"".join([part async for part in process.stdout])
    shown, hidden, listed = output.split()
    seen[f"a program at {name}"] = (float(shown), float(hidden), int(listed))
    assert await process.wait() == 0


async def watch_node(client: OutcomeClient, name: str, seen: dict[str, Any]) -> None:
    """Read a key until it is hidden.

    Store in `seen` when the last request that returned the value was sent, and when the value was
    hidden.
    """
    shown = 0.0
    while True:
        asked = time.time()
        if await client.get("moments", "key") is None:
            break
        shown = asked
        await trio.sleep(0.005)
    hidden = time.time()
    assert (await client.head("moments", "key")).status == 404
    seen[name] = (shown, hidden, len((await client.list_keys("moments")).keys))


@pytest.mark.long
async def test_all_nodes_hide_an_expired_value_at_the_same_moment_despite_wrong_clocks(
    cluster: Cluster,
) -> None:
    shifts_ms = {"n1": 0, "n2": -HOUR_MS, "n3": HOUR_MS}
    for name in ("n2", "n3"):
        await in_thread(cluster.control.set_clock_offset, name, shifts_ms[name])
    try:
        async with clients(cluster, "moments") as nodes:
            await put_all(nodes["n2"], "moments", ["key"], expires_in_s=TTL_S)
            await until_equal(cluster)
            refused = await nodes["n3"].put("moments", "key", b"", if_none_match=True)
            assert isinstance(refused, Refused)
            assert refused.status == 412
            found = await nodes["n3"].get("moments", "key")
            assert found is not None
            assert found.expires_at is not None
            programs = {name: await start_program(cluster, name) for name in NODES}
            offset_ms = cluster.node("n1").record.clock_offset_ms or 0
            left_ms = found.expires_at * 1_000 - (time.time() * 1_000 + offset_ms)
            assert 0 < left_ms / 1_000 < TTL_S + 1
            offset_ms = await advance(cluster, int(left_ms) - WATCHED_S * 1_000)
            seen: dict[str, tuple[float, float, int]] = {}
            async with trio.open_nursery() as nursery:
                for name, client in nodes.items():
                    nursery.start_soon(watch_node, client, name, seen)
                    # Each program gets the clock offset of its node. `advance` has just changed the
                    # offset of n1, the leader.
                    shift_s = (offset_ms if name == "n1" else shifts_ms[name]) / 1_000
                    nursery.start_soon(watch_program, programs[name], name, shift_s, seen)
            expires_at = found.expires_at - offset_ms / 1_000  # by the clock of this machine
            assert len(seen) == 2 * len(NODES)
            for who, (shown, hidden, listed) in seen.items():
                assert expires_at - WATCHED_S < shown < expires_at + HIDDEN_LATE_S_MAX, who
                assert hidden > expires_at, f"{who} hides {expires_at - hidden:.3f} s early"
                assert listed == 0, who
            # The value must stay hidden when the leader's clock is set back.
            await advance(cluster, -HOUR_MS)
            await trio.sleep(0.5)
            for name, client in nodes.items():
                assert await client.get("moments", "key") is None, name
            assert isinstance(
                await nodes["n3"].put("moments", "key", b"again", if_none_match=True), Acked
            )
            await until_equal(cluster)
            for client in nodes.values():
                found = await client.get("moments", "key")
                assert found is not None
                assert found.value == b"again"
            await advance(cluster, HOUR_MS)
    finally:
        for name in ("n2", "n3"):
            await in_thread(cluster.control.set_clock_offset, name, 0)


@pytest.mark.long
async def test_gateway_that_starts_while_its_node_is_stopped_still_hides_expired_values(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "stuck") as nodes:
        await put_all(nodes["n2"], "stuck", ["key"], expires_in_s=TTL_S)
        await put_all(nodes["n2"], "stuck", ["stays"])
        await until_equal(cluster)
        offset_ms = await advance(cluster, 1_000 * (TTL_S + 3))
        # Wait until n2 has stored the new offset of the leader's clock. While the node process is
        # stopped, a new gateway can read the offset only from the store. An earlier test may have
        # left a much greater offset there.
        near = range(offset_ms - 1_000, offset_ms + 10_000)
        await until(lambda: stored(cluster.node("n2"), "stuck").clock_offset_ms in near)
        pids = cluster.node("n2").pids()
        os.kill(pids["node"], signal.SIGSTOP)
        try:
            os.kill(pids["gateways"][0], signal.SIGKILL)
            with trio.fail_after(SECONDS_MAX):
                while await status_of_key(nodes["n2"], "stays") != 200:  # noqa: ASYNC110
                    await trio.sleep(0.02)
            assert await status_of_key(nodes["n2"], "key") == 404
            assert [key.name for key in (await nodes["n2"].list_keys("stuck")).keys] == ["stays"]
            assert stored(cluster.node("n2"), "stuck").keys == {b"key", b"stays"}, (
                "the value was purged, not hidden"
            )
        finally:
            os.kill(pids["node"], signal.SIGCONT)


async def status_of_key(client: OutcomeClient, key: str) -> int:
    """Return the status of a HEAD request, or 0 when the gateway does not answer."""
    try:
        return (await client.head("stuck", key)).status
    except RequestFailed:
        return 0
