"""Measures how soon every node shows an acknowledged write, and how long each hop takes: each stage
of the way, such as a queue, the disk or a link.

Five nodes are under a steady load of small writes. Writes are due at fixed times, through the nodes
that do not lead, in turn. One write in `PROBE_EVERY` is probed: after its acknowledgement, every
node gets a GET with the version of the write as KV-Min-Version. A node answers as soon as it shows
the write. So the slowest answer gives the time until all nodes show the write, plus an HTTP round
trip. The node that acknowledged the write already shows it, so its answer gives the length of the
round trip.

The hops are measured in separate repetitions. Only in these, nodes record the times of events as
marks, and this program fetches the marks four times a second. Recording and fetching marks would
change the other figures.
"""

import json
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

import trio

from kvp2p.client import Unavailable
from kvp2p.runtime.config import SOCKET_FILE
from kvp2p.runtime.ipc.node_client import NodeClient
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
from scripts.programs.bench.write_hops import (
    MS,
    TO_A_PEER,
    TO_THE_CLIENT,
    NodeMarks,
    Trace,
    hops_ms,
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
FETCH_SECONDS = 0.25
CONNECT_SECONDS = 10.0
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

    traces: list[Trace] = field(default_factory=list)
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
                    trace = Trace(client.node.name, outcome.version, sent_ns, acked_ns, {})
                    load.traces.append(trace)
                    load.latencies_ms.append((acked_ns - sent_ns) / MS)
                    if self._probe_every and number % self._probe_every == 0:
                        nursery.start_soon(self._probe, load, trace, key)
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

    async def _probe(self, load: Load, trace: Trace, key: str) -> None:
        seen_ns: dict[str, int] = {}

        async def look(client: NodeClients) -> None:
            while True:
                try:
                    await client.reader.get(self._namespace, key, min_version=trace.version)
                    break
                except Unavailable as error:
                    if error.code != "not_caught_up":  # then the node did not wait long enough
                        raise
            seen_ns[client.node.name] = time.monotonic_ns()

        async with trio.open_nursery() as nursery:
            for client in self._clients:
                nursery.start_soon(look, client)
        load.round_trip_ms.append((seen_ns.pop(trace.via) - trace.acked_ns) / MS)
        load.visible_ms.append((max(seen_ns.values()) - trace.acked_ns) / MS)
        trace.seen_ns.update(seen_ns)


class MarkRecorder:
    """Fetches the marks that nodes record (`write_tracing.py`) while a load runs."""

    def __init__(self, clients: Mapping[str, NodeClient]) -> None:
        self._clients = clients
        self.found: dict[str, list[Sequence[str | int]]] = {name: [] for name in clients}

    async def start(self) -> None:
        """Make the nodes record marks from now on, and drop earlier marks."""
        for name, client in self._clients.items():
            await client.query("spans")
            self.found[name] = []

    async def run(self) -> None:
        """Fetch marks until cancelled."""
        while True:
            await trio.sleep(FETCH_SECONDS)
            # A node deletes the marks that it has sent, so an answer must not be cut off.
            with trio.CancelScope(shield=True):
                await self.fetch()

    async def fetch(self) -> None:
        """Fetch the present marks. Raises CannotMeasure when a node has dropped some."""
        for name, client in self._clients.items():
            document = json.loads(await client.query("spans"))
            if document["lost"]:
                raise CannotMeasure(
                    f"{name} has dropped {document['lost']} marks: they were fetched too seldom"
                )
            self.found[name] += document["marks"]


@asynccontextmanager
async def mark_recorder(running: Cluster) -> AsyncIterator[MarkRecorder]:
    """Connect to the unix sockets of all node processes."""
    clients = {
        node.name: NodeClient(str(node.directory / SOCKET_FILE), "bench")
        for node in running.members
    }
    async with trio.open_nursery() as nursery:
        for client in clients.values():
            await nursery.start(client.run)
            with trio.fail_after(CONNECT_SECONDS):
                await client.wait_connected()
        yield MarkRecorder(clients)
        nursery.cancel_scope.cancel()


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


def measure(effort: Effort, nodes: int = NODES, rate_per_s: int = RATE_PER_S) -> Figure:
    with Cluster(nodes) as running:
        return run_async(_measure, running, rate_per_s, effort)


async def _measure(running: Cluster, rate_per_s: int, effort: Effort) -> Figure:
    seconds = effort.seconds * 2
    repetitions = range(effort.repetitions)
    async with AsyncExitStack() as stack:
        clients, namespace = await connect_all(stack, running)
        through = [node.name for node in running.followers()]
        writers = Writers(clients, through, namespace, PROBE_EVERY)
        await writers.run(rate_per_s, WARM_SECONDS)
        effort.show(f"propagation at {rate_per_s} writes/s: {effort.repetitions} × {seconds:g} s")
        plain = [await writers.run(rate_per_s, seconds) for _ in repetitions]
        effort.show(f"propagation by hop: {effort.repetitions} × {seconds:g} s")
        marks = await stack.enter_async_context(mark_recorder(running))
        by_hop = [
            await _run_with_marks(writers, marks, running, rate_per_s, seconds) for _ in repetitions
        ]
    method = (
        f"{len(running.members)} nodes, one gateway each; {rate_per_s} writes/s of {len(VALUE)} B, "
        f"due at fixed times, through the {len(through)} followers, for {seconds:g} s each. One in "
        f"{PROBE_EVERY} acknowledged writes is read at all nodes at once, with its version as "
        "KV-Min-Version. Visible: until the last node has answered, so it includes a round trip. "
        "Hops: measured by the nodes, in separate repetitions. The first ten hops add up to the "
        "time of the write. The last three lead from the leader to each peer."
    )
    rows = (*_plain_rows(plain), *_hop_rows(by_hop))
    return Figure("propagation", method, effort.repetitions, rows)


async def _run_with_marks(
    writers: Writers, marks: MarkRecorder, running: Cluster, rate_per_s: int, seconds: float
) -> tuple[Load, dict[str, list[float]]]:
    await marks.start()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(marks.run)
        load = await writers.run(rate_per_s, seconds)
        nursery.cancel_scope.cancel()
    await marks.fetch()
    node_marks = {name: NodeMarks(found) for name, found in marks.found.items()}
    node_ids = {node.name: node.status()["node_id"] for node in running.members}
    return load, hops_ms(load.traces, node_marks, running.leader().name, node_ids)


def _plain_rows(loads: Sequence[Load]) -> list[Row]:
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


def _hop_rows(by_hop: Sequence[tuple[Load, dict[str, list[float]]]]) -> list[Row]:
    rows = [
        Row(
            "with marks: sent → acknowledged",
            quantiles_ms([load.latencies_ms for load, _ in by_hop]),
        ),
        Row(
            "with marks: acknowledged → visible",
            quantiles_ms([load.visible_ms for load, _ in by_hop]),
        ),
    ]
    rows += [
        Row(f"hop: {name}", quantiles_ms([hops[name] for _, hops in by_hop]))
        for name in TO_THE_CLIENT + TO_A_PEER
    ]
    return rows
