"""Measures what many edges cost one member, and what one real edge needs to answer reads.

Both compare two cases that take turns: writes with and without edges, and reads at an edge
and at its member.
"""

import random
import statistics
import time
from collections.abc import Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import closing
from multiprocessing import get_context
from typing import NamedTuple

import trio

from kvp2p.server.supervisor.startup_checks import raise_open_files_limit
from scripts.programs.bench.bare_edges import BareEdges
from scripts.programs.bench.edges.crowd import (
    KeptConnection,
    OwnPatterns,
    admit_all,
    crowd_size,
    link_all,
    until,
)
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.fill_keys import NAMESPACE, fill
from scripts.programs.bench.peers.templates import VALUE_BYTES
from scripts.programs.bench.results import (
    CannotMeasure,
    Row,
    Spread,
    at_least,
    at_most,
    quantiles_ms,
    run_async,
)
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.load_generator import run_closed_loop
from scripts.programs.outcome_client import ClientConfig, open_client
from scripts.programs.process_usage import anonymous_mb, cpu_seconds, proportional_anonymous_mb

WRITES = 100
KEYS = 10_000
WRITES_PER_S = 5
CONNECTIONS = 32  # of the client that reads
TURNS = 10  # of each reader in a repetition, so that both meet the same load of the machine
# The goals.
LAST_EDGE_MS_MAX = 250
PUT_RATIO_MAX = 1.5
READ_RATIO_MIN = 0.95
EDGE_MB_MAX = 70

METHOD = (
    f"Fan-out: one member with one gateway. A process sends {WRITES} PUTs of {VALUE_BYTES} B, "
    f"each at a random time in its {1000 / WRITES_PER_S:g} ms. It does so first without edges, "
    "and then with websocket connections in TLS from another process, which verifies "
    "each distinct delta once and stores nothing. The time until the last edge has a write "
    "counts from the sending of the PUT. µs: processor time for each delta that an edge gets. "
    f"Reads: a real edge with one gateway and {KEYS} keys, and the member, take {TURNS} turns "
    f"in each repetition, with {CONNECTIONS} connections. The client is "
    "slower than a gateway, so the ratio is that of the GETs for each second of the gateway's "
    "processor time. Memory: all processes of that edge after the reads, in MB (10^6 bytes). "
    "They share pages: `anonymous` counts each page once (Pss_Anon), and `sum of processes` "
    "counts it in each of them (RssAnon)."
)


class TimedPut(NamedTuple):
    """A write, with its start and end by `time.monotonic()`, which all processes share."""

    key: str
    began: float
    ended: float


class FanOut(NamedTuple):
    """One repetition of the writes. The costs are for each delta that an edge has got."""

    put_ms: list[float]
    put_alone_ms: list[float]
    last_edge_ms: list[float]
    publisher_us: float
    edges_us: float
    publisher_mb: float


class Reads(NamedTuple):
    """The GETs of one node in one repetition."""

    per_s: float
    gateway_us: float


def measure_rows(effort: Effort) -> tuple[Row, ...]:
    """Return the rows."""
    raise_open_files_limit()
    edges, writes, keys = crowd_size(effort), effort.pick(5, WRITES), effort.pick(100, KEYS)
    with Cluster(1) as running:
        member = running.leader()
        fill(member, keys, b"v" * VALUE_BYTES)
        edge = running.add_edge(read=[NAMESPACE])
        rows = run_async(_measure_real_edge, member, edge, keys, effort)
        edge.stop()
        with ProcessPoolExecutor(1, get_context("spawn")) as writer:
            runs = run_async(_measure_fan_out, member, writer, edges, writes, effort)
    return (*_fan_out_rows(runs, edges), *rows)


# --- many edges


async def _measure_fan_out(
    member: Node, writer: Executor, edges: int, writes: int, effort: Effort
) -> list[FanOut]:
    names: OwnPatterns = {f"bare-{number}": () for number in range(edges)}
    admit_all(member, NAMESPACE, names)
    publisher = member.pids()["publisher"]  # the real edge has started it

    async def write(prefix: str) -> list[TimedPut]:
        puts = writer.submit(_put_all, member, prefix, writes)
        return await trio.to_thread.run_sync(puts.result, abandon_on_cancel=True)

    async def measure_once(number: int) -> FanOut:
        alone = await write(f"alone/{number}")
        async with trio.open_nursery() as nursery:
            crowd = BareEdges(nursery, member.directory, member.mesh_url, [NAMESPACE])
            await link_all(crowd, NAMESPACE, names)
            nursery.start_soon(crowd.report_regularly)
            before = (cpu_seconds([publisher]), time.process_time(), crowd.deltas)
            puts = await write(f"shared/{number}")
            arrivals = crowd.arrivals
            await until(
                lambda: all(arrivals.get(put.key.encode(), (0,))[0] == edges for put in puts),
                "not each edge has got each write once",
            )
            deltas = crowd.deltas - before[2]
            found = FanOut(
                [(put.ended - put.began) * 1e3 for put in puts],
                [(put.ended - put.began) * 1e3 for put in alone],
                [(arrivals[put.key.encode()][1] - put.began) * 1e3 for put in puts],
                (cpu_seconds([publisher]) - before[0]) * 1e6 / deltas,
                (time.process_time() - before[1]) * 1e6 / deltas,
                proportional_anonymous_mb(publisher),
            )
            nursery.cancel_scope.cancel()
        await _until_idle(publisher)
        return found

    runs = []
    for number in range(effort.repetitions):
        effort.show(f"edges: {edges} links, repetition {number + 1} of {effort.repetitions}")
        runs.append(await measure_once(number))
    return runs


async def _until_idle(process_id: int) -> None:
    """Wait until the publisher has closed its links, which would slow the next case."""
    before = -1.0
    while (used := cpu_seconds([process_id])) > before + 0.005:
        before = used
        await trio.sleep(0.1)


def _put_all(node: Node, prefix: str, writes: int) -> list[TimedPut]:
    """Send the writes. This runs in a process of its own, so the edges do not delay its clock."""
    puts = []
    with closing(KeptConnection(node)) as member:
        start = time.monotonic()
        for number in range(writes):
            # Even intervals would keep each write away from the deltas of the one before it.
            time.sleep(max(0, start + (number + random.random()) / WRITES_PER_S - time.monotonic()))
            key = f"{prefix}/{number}"
            began = time.monotonic()
            member.ask("PUT", f"/v1/{NAMESPACE}/{key}", b"v" * VALUE_BYTES)
            puts.append(TimedPut(key, began, time.monotonic()))
    return puts


def _fan_out_rows(runs: Sequence[FanOut], edges: int) -> tuple[Row, ...]:
    ratios = [statistics.median(run.put_ms) / statistics.median(run.put_alone_ms) for run in runs]
    costs = {
        name: Spread.of([getattr(run, name) for run in runs])
        for name in ("publisher_us", "edges_us", "publisher_mb")
    }
    return (
        Row(
            f"until the last of {edges} edges has a write",
            quantiles_ms([run.last_edge_ms for run in runs]),
            (at_most(LAST_EDGE_MS_MAX, "p99_ms"),),
        ),
        Row("PUT without edges", quantiles_ms([run.put_alone_ms for run in runs])),
        Row(
            "PUT with edges",
            {**quantiles_ms([run.put_ms for run in runs]), "p50_ratio": Spread.of(ratios)},
            (at_most(PUT_RATIO_MAX, "p50_ratio"),),
        ),
        Row("what these edges cost", costs),
    )


# --- one real edge


async def _measure_real_edge(
    member: Node, edge: Node, keys: int, effort: Effort
) -> tuple[Row, ...]:
    pids = edge.pids()
    processes = [*filter(None, (pids["supervisor"], pids["node"], pids["api"], *pids["gateways"]))]
    at_member: list[Reads] = []
    at_edge: list[Reads] = []
    memory = []
    turn_s = effort.seconds / TURNS
    for number in range(effort.repetitions):
        effort.show(f"edges: reads, repetition {number + 1} of {effort.repetitions}")
        turns = [[await _read(node, keys, turn_s) for node in (member, edge)] for _ in range(TURNS)]
        for found, own in zip((at_member, at_edge), zip(*turns, strict=True), strict=True):
            found.append(Reads(*map(statistics.median, zip(*own, strict=True))))
        memory.append([sum(map(of, processes)) for of in (proportional_anonymous_mb, anonymous_mb)])
    ratios = [
        member_run.gateway_us / edge_run.gateway_us
        for member_run, edge_run in zip(at_member, at_edge, strict=True)
    ]
    once, in_each = map(Spread.of, zip(*memory, strict=True))
    return (
        Row("GET at the member", _read_cells(at_member)),
        Row(
            "GET at an edge",
            {**_read_cells(at_edge), "ratio": Spread.of(ratios)},
            (at_least(READ_RATIO_MIN, "ratio"),),
        ),
        Row(
            "memory of an edge",
            {"anonymous_mb": once, "sum_of_processes_mb": in_each},
            (at_most(EDGE_MB_MAX, "anonymous_mb"),),
        ),
    )


async def _read(node: Node, keys: int, seconds: float) -> Reads:
    gateways, config = node.pids()["gateways"], ClientConfig(connections=CONNECTIONS)
    async with open_client(node.url, node.token, config=config) as client:

        async def read(number: int) -> str:
            found = await client.get(NAMESPACE, f"key/{number % keys}")
            return "missing" if found is None else "found"

        await run_closed_loop([read], depth=CONNECTIONS, count_max=4 * CONNECTIONS)  # connect
        before = cpu_seconds(gateways)
        summary = await run_closed_loop([read], depth=CONNECTIONS, duration_s=seconds)
        used = cpu_seconds(gateways) - before
    if summary.outcomes.keys() - {"found", "unfinished"}:
        raise CannotMeasure(f"not all reads succeeded: {summary.outcomes}")
    return Reads(summary.per_second, used * 1e6 / max(1, summary.outcomes.get("found", 0)))


def _read_cells(runs: Sequence[Reads]) -> dict[str, Spread]:
    return dict(zip(Reads._fields, map(Spread.of, zip(*runs, strict=True)), strict=True))
