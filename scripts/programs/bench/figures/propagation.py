"""Measures how soon every node shows an acknowledged write.

Five nodes are under a steady load of small writes. Writes are due at fixed times, through the nodes
that do not lead, in turn. One write in `PROBE_EVERY` is probed: after its acknowledgement, every
node gets a GET with the version of the write as KV-Min-Version. A node answers as soon as it shows
the write. So the slowest answer gives the time until all nodes show the write, plus an HTTP round
trip. The node that acknowledged the write already shows it, so its answer gives the length of the
round trip.
"""

import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

import trio

from kvp2p.client import Unavailable
from kvp2p.runtime.ipc.pending_requests import MS
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.fill_keys import NAMESPACE
from scripts.programs.bench.results import (
    CannotMeasure,
    Figure,
    Row,
    at_most,
    quantiles_ms,
    run_async,
)
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.cluster_clients import create_namespace
from scripts.programs.load_generator import run_open_loop
from scripts.programs.outcome_client import Acked, ClientConfig, OutcomeClient, open_client

NODES = 5
RATE_PER_S = 1_000
VALUE = b"v" * 200
KEYS = 10_000
PROBE_EVERY = 10
WARM_SECONDS = 0.5
CLIENT = ClientConfig(connections=4)  # each connection can have 64 writes under way
VISIBLE_P50_MS_MAX, VISIBLE_P99_MS_MAX = 3, 15  # budgets


@dataclass(slots=True)
class Load:
    """The acknowledged writes of one repetition.

    `visible_ms` and `round_trip_ms` have a time for each probed write, in ms after its
    acknowledgement. `visible_ms` is the time when the last of the other nodes had answered the GET,
    and `round_trip_ms` the time when the node that had acknowledged the write had answered it.
    """

    latencies_ms: list[float] = field(default_factory=list)
    visible_ms: list[float] = field(default_factory=list)
    round_trip_ms: list[float] = field(default_factory=list)
    lag_ms_max: float = 0.0


@dataclass(slots=True)
class NodeClients:
    """The two clients of one node. They are separate, so that reads do not wait behind writes."""

    node: Node
    writer: OutcomeClient
    reader: OutcomeClient


class Writers:
    """Writes through some nodes, and probes one write in `probe_every`. 0 means no probes."""

    def __init__(
        self,
        clients: Sequence[NodeClients],
        through: Sequence[str],
        namespace: str,
        probe_every: int = 0,
    ) -> None:
        self._clients = clients
        self._through = [client for client in clients if client.node.name in through]
        self._namespace = namespace
        self._probe_every = probe_every
        self._number = 0

    async def run(self, rate_per_s: float, seconds: float) -> Load:
        """Offer writes at a fixed rate. Raises CannotMeasure when a write is not acknowledged."""
        load = Load()
        async with trio.open_nursery() as nursery:

            async def write(number: int) -> str:
                client = self._through[number % len(self._through)]
                self._number += 1
                key = f"key/{self._number % KEYS}"
                sent_ns = time.monotonic_ns()
                outcome = await client.writer.put(self._namespace, key, VALUE)
                acked_ns = time.monotonic_ns()
                if isinstance(outcome, Acked):
                    load.latencies_ms.append((acked_ns - sent_ns) / MS)
                    if self._probe_every and number % self._probe_every == 0:
                        nursery.start_soon(
                            self._probe, load, client.node.name, key, outcome.version, acked_ns
                        )
                return outcome.outcome

            summary = await run_open_loop(
                write, rate_per_s=rate_per_s, duration_s=seconds, outstanding_max=2_000
            )
        load.lag_ms_max = summary.start_lag_ms_max
        if set(summary.outcomes) != {"acked"}:
            raise CannotMeasure(
                f"not all of {rate_per_s:g} writes/s through {len(self._through)} nodes were "
                f"acknowledged: {summary.outcomes}"
            )
        return load

    async def _probe(self, load: Load, via: str, key: str, version: str, acked_ns: int) -> None:
        seen_ns: dict[str, int] = {}

        async def look(client: NodeClients) -> None:
            while True:
                try:
                    await client.reader.get(self._namespace, key, min_version=version)
                    break
                except Unavailable as error:
                    if error.code != "not_caught_up":  # then the node did not wait long enough
                        raise
            seen_ns[client.node.name] = time.monotonic_ns()

        async with trio.open_nursery() as nursery:
            for client in self._clients:
                nursery.start_soon(look, client)
        load.round_trip_ms.append((seen_ns.pop(via) - acked_ns) / MS)
        load.visible_ms.append((max(seen_ns.values()) - acked_ns) / MS)


async def connect_all(stack: AsyncExitStack, running: Cluster) -> tuple[list[NodeClients], str]:
    """Connect to all nodes, and create a namespace that all of them know."""
    clients = []
    for node in running.members:
        pair = [
            await stack.enter_async_context(open_client(node.url, running.token, config=CLIENT))
            for _ in range(2)
        ]
        clients.append(NodeClients(node, *pair))
    namespace = await create_namespace(NAMESPACE, [client.reader for client in clients])
    return clients, namespace


def measure(effort: Effort) -> Figure:
    with Cluster(NODES) as running:
        return run_async(_measure, running, effort)


async def _measure(running: Cluster, effort: Effort) -> Figure:
    seconds = effort.seconds * 2
    async with AsyncExitStack() as stack:
        clients, namespace = await connect_all(stack, running)
        through = [node.name for node in running.followers()]
        writers = Writers(clients, through, namespace, PROBE_EVERY)
        await writers.run(RATE_PER_S, WARM_SECONDS)
        effort.show(f"propagation at {RATE_PER_S} writes/s: {effort.repetitions} × {seconds:g} s")
        loads = [await writers.run(RATE_PER_S, seconds) for _ in range(effort.repetitions)]
    method = (
        f"{len(running.members)} nodes, one gateway each; {RATE_PER_S} writes/s of {len(VALUE)} B, "
        f"due at fixed times, through the {len(through)} followers, for {seconds:g} s each. One in "
        f"{PROBE_EVERY} acknowledged writes is read at all nodes at once, with its version as "
        "KV-Min-Version. Visible: until the last node has answered, so it includes a round trip."
    )
    return Figure("propagation", method, effort.repetitions, tuple(_rows(loads)))


def _rows(loads: Sequence[Load]) -> list[Row]:
    budgets = (at_most(VISIBLE_P50_MS_MAX, "p50_ms"), at_most(VISIBLE_P99_MS_MAX, "p99_ms"))
    return [
        Row("sent → acknowledged", quantiles_ms([load.latencies_ms for load in loads])),
        Row(
            "acknowledged → visible at every peer",
            quantiles_ms([load.visible_ms for load in loads]),
            budgets,
        ),
        Row(
            "the same read at the node that acknowledged",
            quantiles_ms([load.round_trip_ms for load in loads]),
        ),
    ]
