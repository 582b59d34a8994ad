"""Measures how soon `wait` ends after the last edge has a write."""

import random
import time
from functools import partial

import trio

from kvp2p import Client
from kvp2p.core.edges import messages
from kvp2p.core.edges.shown import Shown
from kvp2p.core.edges.signatures import Purpose, context
from kvp2p.server.supervisor.startup_checks import raise_open_files_limit
from scripts.programs.bench.bare_edges import BareEdge, BareEdges
from scripts.programs.bench.edges.crowd import OwnPatterns, admit_all, crowd_size, link_all
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import CannotMeasure, Row, at_most, quantiles_ms, run_async
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node

NAMESPACE = "prices"
WAIT_MS_MAX = 1_000  # the goal
METHOD = (
    "Waits: three members, and a real site of three edges. A client writes at the leader, and then "
    "waits at another member. This time counts from the sending of the PUT, so it includes the way "
    "of the write. Then further sites of one edge, each with its own stream, link to the leader. "
    "They store nothing, and sign a report for each call. That time counts from when the last of "
    "them has the write. The pauses between the waits are 0.5 to 1 s."
)


class _AnsweringEdges(BareEdges):
    """Bare edges that report once for each call, as real ones do."""

    answered: dict[str, messages.ReportCall]

    def _on_delta(self, edge: BareEdge, signed: bytes) -> None:
        super()._on_delta(edge, signed)
        delta = messages.decode_signed(signed, messages.Delta)
        call = delta.call
        if call is None or call == self.answered.get(edge.name) or delta.upto < call.version:
            return
        self.answered[edge.name] = call
        report = messages.EdgeReport(
            name=edge.name,
            instance=bytes(4),
            clock_ms=delta.clock_ms,
            position=delta.upto,
            lag_ms=0,
            upstream="",
            version="",
            problem="",
            key=self.signing_key.id,
            shown=Shown(delta.epoch, delta.upto),
            holding=delta.holding,
        )
        covered = context(Purpose.REPORT, self._cluster)
        self.send(edge, messages.PassReport(edge.key.sign(covered, messages.encode_body(report))))


def measure_rows(effort: Effort) -> tuple[Row, ...]:
    """Return the rows."""
    raise_open_files_limit()
    sites, waits = crowd_size(effort), effort.pick(2, 10)
    with Cluster(3) as running:
        writer, waiter = running.client(running.leader()), running.client(running.followers()[0])
        writer.create_namespace(NAMESPACE)
        for _ in range(3):
            running.add_edge(read=[NAMESPACE], site="real")
        waiter.wait(NAMESPACE)
        write = partial(_write_and_wait, writer, waiter)
        effort.show("edges: waits for a real site")
        real = [
            [1e3 * (ended - began) for began, ended in map(write, ["real"] * waits)]
            for _ in range(effort.repetitions)
        ]
        effort.show(f"edges: waits for {sites} sites")
        many = run_async(_measure_many, running.leader(), write, sites, waits, effort)
    goal = (at_most(WAIT_MS_MAX, "p99_ms"),)
    return (
        Row("a write and its wait, with three members and three edges", quantiles_ms(real), goal),
        Row(f"a wait ends after the last of {sites} sites has the write", quantiles_ms(many), goal),
    )


def _write_and_wait(writer: Client, waiter: Client, key: str) -> tuple[float, float]:
    """Return when the write began, and when its wait ended, by `time.monotonic()`."""
    time.sleep((1 + random.random()) / 2)
    began = time.monotonic()
    waiter.wait(NAMESPACE, writer.put(NAMESPACE, key, "1.09"))
    return began, time.monotonic()


async def _measure_many(
    member: Node, write: partial[tuple[float, float]], sites: int, waits: int, effort: Effort
) -> list[list[float]]:
    shops: OwnPatterns = {f"shop-{number}": [f"shop-{number}"] for number in range(sites)}
    admit_all(member, NAMESPACE, shops)

    async def measure_one(crowd: BareEdges, key: str) -> float:
        _, ended = await trio.to_thread.run_sync(write, key)
        count, arrived = crowd.arrivals.get(key.encode(), (0, 0.0))
        if count != sites:
            raise CannotMeasure(f"a wait has ended when only {count} sites had the write")
        return 1e3 * (ended - arrived)

    async with trio.open_nursery() as nursery:
        crowd = _AnsweringEdges(nursery, member.directory, member.mesh_url, [NAMESPACE])
        crowd.answered = {}
        await link_all(crowd, NAMESPACE, shops)
        await measure_one(crowd, "first")  # the api process reads the new sites
        runs = [
            [await measure_one(crowd, f"{run}/{number}") for number in range(waits)]
            for run in range(effort.repetitions)
        ]
        nursery.cancel_scope.cancel()
    crowd.verify_own_streams()
    return runs
