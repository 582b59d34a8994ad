"""Measures the anonymous memory of a node's processes: without keys, with some, and with many."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial

import trio

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.fill_keys import NAMESPACE, write_keys
from scripts.programs.bench.results import Figure, Row, Spread, at_most, run_async
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.cluster_clients import create_namespace
from scripts.programs.outcome_client import OutcomeClient, open_client
from scripts.programs.process_usage import anonymous_mb

VALUE = b"v" * 200
NODE_MB_MAX = 100  # the budget
NODE_BUDGETS = (at_most(NODE_MB_MAX, "leader_node_mb"), at_most(NODE_MB_MAX, "peer_node_mb"))
SETTLE_SECONDS = 0.5
SAMPLE_SECONDS = 0.05

Memory = dict[str, float]


class MemoryWatch:
    """Measures the memory of the leader's node process and of all processes of a follower."""

    def __init__(self, leader: Node, peer: Node) -> None:
        self._processes = {
            "leader_node_mb": [leader.pids()["node"]],
            "peer_node_mb": [peer.pids()["node"]],
            "gateway_mb": peer.pids()["gateways"],
            "api_mb": [peer.pids()["api"]],
        }
        self._greatest: Memory = {}

    def sample(self) -> Memory:
        """Return the present memory of each process. Of the gateways, only the largest counts."""
        now = {
            name: max(map(anonymous_mb, processes)) for name, processes in self._processes.items()
        }
        self._greatest = {
            name: max(amount, self._greatest.get(name, 0.0)) for name, amount in now.items()
        }
        return now

    async def during(self, work: Callable[[], Awaitable[object]]) -> Memory:
        """Return the greatest memory of each process while `work` runs."""
        self._greatest = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._sample_forever)
            await work()
            nursery.cancel_scope.cancel()
        self.sample()
        return self._greatest

    async def _sample_forever(self) -> None:
        while True:
            self.sample()
            await trio.sleep(SAMPLE_SECONDS)


def measure(effort: Effort) -> Figure:
    sizes = effort.pick(500, 10_000), effort.pick(5_000, 100_000)
    found: dict[str, list[Memory]] = {}
    for number in range(effort.repetitions):
        effort.show(f"memory: {sizes[-1]} keys, {number + 1} of {effort.repetitions}")
        with Cluster(2) as running:
            for what, memory in run_async(_measure_once, running, sizes).items():
                found.setdefault(what, []).append(memory)
    method = (
        f"two nodes, one gateway each, new in each repetition; values of {len(VALUE)} B are "
        "written through the follower as fast as possible. RssAnon in MB (10^6 bytes). At rest: "
        f"{SETTLE_SECONDS:g} s after both nodes have the last write. While writing: the greatest "
        f"of all samples, one every {SAMPLE_SECONDS * 1000:g} ms. Gateway and api: the processes "
        "of the follower."
    )
    *first, last = (Row(what, spreads(samples)) for what, samples in found.items())
    rows = (*first, replace(last, budgets=NODE_BUDGETS))
    return Figure("memory", method, effort.repetitions, rows)


def spreads(found: Sequence[Memory]) -> dict[str, Spread]:
    """Return the spread of each process's memory over the repetitions."""
    return {name: Spread.of([memory[name] for memory in found]) for name in found[0]}


async def _measure_once(running: Cluster, sizes: tuple[int, int]) -> dict[str, Memory]:
    leader, (follower,) = running.leader(), running.followers()
    watch = MemoryWatch(leader, follower)
    found = {"0 keys, at rest": watch.sample()}
    async with (
        open_client(follower.url, running.token) as writer,
        open_client(leader.url, running.token) as reader,
    ):
        namespace = await create_namespace(NAMESPACE, [writer, reader])
        written = 0
        for size in sizes:
            numbers = range(written, size)
            found[f"up to {size} keys, while writing"] = await watch.during(
                partial(_write, writer, reader, namespace, numbers)
            )
            await trio.sleep(SETTLE_SECONDS)
            found[f"{size} keys, at rest"] = watch.sample()
            written = size
    return found


async def _write(
    writer: OutcomeClient, reader: OutcomeClient, namespace: str, numbers: range
) -> None:
    newest = await write_keys(writer, namespace, numbers, lambda _: VALUE)
    await reader.get(namespace, f"key/{numbers[-1]}", min_version=newest)
