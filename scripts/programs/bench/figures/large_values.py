"""Measures how much values of 25 MiB delay small writes, and how fast they are written and read.

Small writes go through the followers of five nodes, in turn. Phases with only small writes
alternate with phases in which a client process also writes values of 25 MiB, one after the other,
through one follower. Each large value travels to the leader, and from there to the other nodes. The
added delay is the p99 of a phase with large values minus the p99 of the phase before it.
"""

import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

from kvp2p.runtime.ipc.pending_requests import MS
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures.propagation import NodeClients, Writers, connect_all
from scripts.programs.bench.large_value_transfers import Transfer, Transfers
from scripts.programs.bench.peers.namespaces import working_processes
from scripts.programs.bench.results import (
    CannotMeasure,
    Figure,
    Row,
    Spread,
    at_most,
    cores,
    quantiles_ms,
    run_async,
)
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.load_generator import percentile
from scripts.programs.process_usage import busy_seconds, cpu_seconds

NODES = 5
RATE_PER_S = 200
# How many keys get large values. They are written again and again, so that the disk holds few
# values.
KEYS = 4
ADDED_MS_MAX = 50  # the budget
# Long enough for a value to reach the last node while small writes go on.
PHASE_SECONDS_MIN = 3.0
WARM_SECONDS = 0.5
VALUE_BYTES = 26_214_400
WRITE = "small write, sent → acknowledged"


@dataclass(slots=True)
class Phase:
    """The measurements of one phase.

    `machine_percent` is the part of the machine's processor time that all programs used together,
    and `cluster_percent` is the part that the nodes used.
    """

    latencies_ms: list[float]
    machine_percent: float
    cluster_percent: float


@dataclass(slots=True)
class Found:
    """All measurements. `rates` has the MB/s of single large values.

    `alone` has the phases with only small writes, and `beside` those with large values. The n-th
    phase of `beside` came directly after the n-th phase of `alone`.
    """

    alone: list[Phase] = field(default_factory=list)
    beside: list[Phase] = field(default_factory=list)
    rates: dict[str, list[float]] = field(default_factory=dict)


def measure(effort: Effort) -> Figure:
    seconds = max(2 * effort.seconds, PHASE_SECONDS_MIN)
    with Cluster(NODES) as running:
        found = run_async(_measure, running, effort, seconds)
    size = f"{VALUE_BYTES / 2**20:.3g} MiB"
    method = (
        f"{NODES} nodes, one gateway each; {RATE_PER_S} small writes/s through the {NODES - 1} "
        f"followers. Phases of {seconds:g} s alternate: only small writes (alone), and small "
        f"writes while a process writes values of {VALUE_BYTES} B, one after the other, through "
        "one follower (beside). Added: by how much the p99 is greater in the second phase. All "
        f"nodes and clients share {cores()} processors and one disk. Busy: the part of the "
        "processor time that all programs used, and that the nodes used. MB/s (10^6 bytes): for "
        "one value at a time; everywhere: until the last node has the whole value."
    )
    return Figure("large", method, effort.repetitions, tuple(_rows(found, size)))


async def _measure(running: Cluster, effort: Effort, seconds: float) -> Found:
    found = Found()
    async with AsyncExitStack() as stack:
        clients, namespace = await connect_all(stack, running)
        through = running.followers()
        transfers = Transfers(through[0], namespace, VALUE_BYTES, KEYS)
        writers = Writers(clients, [node.name for node in through], namespace)
        await writers.run(RATE_PER_S, WARM_SECONDS)
        await _wait_until_everywhere(clients, namespace, (await transfers.run("put", count=1))[-1])
        for number in range(effort.repetitions):
            effort.show(
                "large: small writes alone and beside large values, "
                f"{number + 1} of {effort.repetitions}"
            )
            found.alone.append(await _run_phase(running, writers, seconds))
            with transfers.process("put", seconds=seconds) as process:
                found.beside.append(await _run_phase(running, writers, seconds))
                puts = await transfers.wait(process)
            found.rates.setdefault("PUT, beside small writes", []).extend(
                transfer.mb_per_s for transfer in puts
            )
            await _wait_until_everywhere(clients, namespace, puts[-1])
        effort.show("large: throughput of single values")
        for _ in range(effort.repetitions):
            (put,) = await transfers.run("put", count=1)
            everywhere_s = put.seconds + await _wait_until_everywhere(clients, namespace, put)
            (got,) = await transfers.run("get", count=1)
            found.rates.setdefault("PUT", []).append(put.mb_per_s)
            found.rates.setdefault("PUT, until everywhere", []).append(
                VALUE_BYTES / 1e6 / everywhere_s
            )
            found.rates.setdefault("GET", []).append(got.mb_per_s)
    return found


async def _run_phase(running: Cluster, writers: Writers, seconds: float) -> Phase:
    processes = [pid for node in running.members for pid in working_processes(node.pids())]
    began_ns = time.monotonic_ns()
    busy = busy_seconds()
    used = cpu_seconds(processes)
    load = await writers.run(RATE_PER_S, seconds)
    ended_ns = time.monotonic_ns()
    busy = busy_seconds() - busy
    used = cpu_seconds(processes) - used
    all_s = cores() * (ended_ns - began_ns) / MS / 1_000
    return Phase(load.latencies_ms, busy / all_s * 100, used / all_s * 100)


async def _wait_until_everywhere(
    clients: Sequence[NodeClients], namespace: str, put: Transfer
) -> float:
    """Wait until every node shows a large value, and everything that was written before it.

    Return the seconds since the acknowledgement of the value.
    """
    for client in clients:
        status = 503
        while status == 503:  # the node waited for the value, but not long enough; ask it again
            status = (await client.reader.head(namespace, put.key, min_version=put.version)).status
        if status != 200:
            raise CannotMeasure(
                f"{client.node.name} answered {status} for a large value that was written"
            )
    return (time.monotonic_ns() - put.ended_ns) / MS / 1_000


def _rows(found: Found, size: str) -> list[Row]:
    alone = [phase.latencies_ms for phase in found.alone]
    beside = [phase.latencies_ms for phase in found.beside]
    budgets = (at_most(ADDED_MS_MAX, "p99_ms"),)
    rows = [
        Row(f"{WRITE}: alone", quantiles_ms(alone)),
        Row(f"{WRITE}: beside {size}", quantiles_ms(beside)),
        Row(f"{WRITE}: added", {"p99_ms": _added(alone, beside)}, budgets),
    ]
    for name, phases in (("alone", found.alone), (f"beside {size}", found.beside)):
        cells = {
            "processors_percent": Spread.of([phase.machine_percent for phase in phases]),
            "nodes_percent": Spread.of([phase.cluster_percent for phase in phases]),
        }
        rows.append(Row(f"busy: {name}", cells))
    return rows + [
        Row(f"{what} of {size}", {"mb_per_s": Spread.of(rates)})
        for what, rates in found.rates.items()
    ]


def _added(alone: Sequence[Sequence[float]], beside: Sequence[Sequence[float]]) -> Spread:
    p99s = [[percentile(sorted(samples), 99) for samples in runs] for runs in (alone, beside)]
    return Spread.of([after - before for before, after in zip(*p99s, strict=True)])
