"""Measures how much a storm disturbs honest clients of a real cluster.

A *storm* is hostile traffic of members or clients that tries to use up the time or the memory of a
node. The latency of honest clients is measured before and during the storm.
Decides: a storm does harm when an honest client gets a wrong answer, when a process ends or uses
much more memory, or when honest clients are too slow in two measurements in a row. A single slow
measurement may be due to the machine.
"""

import json
import time
from collections.abc import Mapping
from typing import Final, NamedTuple

import trio

from scripts.programs.load_generator import percentile
from tests.fuzz.storms import Storm
from tests.system.bad_input.cluster import Cluster

# By how much the memory of a process may grow during a storm. This is an estimate: the bodies of
# all requests in a gateway may take 64 MiB, and the rest is for the messages that a flooded node
# keeps.
GROWN_MIB_MAX: Final = 96.0
# How many times slower the p50 and the p99 of honest requests may become during a storm. On two
# cores with up to seven busy processes, they became at most 3 and 17 times slower. The two bugs
# that storms have found delayed requests by 2 s and by 15 s, which is far more.
SLOWER_TIMES_MAX: Final = (10.0, 30.0)
# A lower p50 or p99 before the storm counts as this value. Otherwise a delay of a few milliseconds,
# which any other work on the machine can cause, would look like harm.
LATENCY_MS_MIN: Final = (5.0, 50.0)


class StormResult(NamedTuple):
    """The latencies of honest clients before and during a storm, and the greatest growth of the
    memory of a process.
    """

    name: str
    before_ms: tuple[float, float]  # p50, p99
    during_ms: tuple[float, float]
    operations: int
    grown_mib: float
    faults: tuple[str, ...]

    @property
    def is_slow(self) -> bool:
        """Return whether the storm made honest clients too slow."""
        return any(
            during > times * max(before, least)
            for during, before, times, least in zip(
                self.during_ms, self.before_ms, SLOWER_TIMES_MAX, LATENCY_MS_MIN, strict=True
            )
        )

    def line(self) -> str:
        """Return the result as a line of text."""
        p50, p99 = (
            during / before for during, before in zip(self.during_ms, self.before_ms, strict=True)
        )
        figures = f"p50 {self.before_ms[0]:6.1f} -> {self.during_ms[0]:6.1f} ms, x{p50:4.1f}"
        figures += f"   p99 {self.before_ms[1]:6.1f} -> {self.during_ms[1]:6.1f} ms, x{p99:4.1f}"
        verdict = (
            f"   {len(self.faults)} FAULTS, {self.faults[0]}"
            if self.faults
            else "   TOO SLOW"
            if self.is_slow
            else ""
        )
        return (
            f"{self.name:32} {figures}   {self.operations:5} operations   "
            f"memory {self.grown_mib:+5.1f} MiB{verdict}"
        )


def measure_storm(cluster: Cluster, storms: Mapping[str, Storm], seconds: float) -> StormResult:
    """Measure the latency of honest clients for `seconds` without a storm. Then measure it for the
    same time while all given storms run together.
    """
    name = " + ".join(storms)
    began = time.monotonic()
    time.sleep(seconds)
    cluster.figures(began, began + seconds)  # wait until the record has all requests of this time
    before_ms = _latencies(cluster, began, began + seconds)

    async def together() -> None:
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for storm in storms.values():
                    nursery.start_soon(storm, cluster)

    with cluster.watched() as window:
        trio.run(together)
    during_ms = _latencies(cluster, window.began, time.monotonic())
    during = window.figures
    assert during is not None, "the window is over"
    grown_mib = max(during.grown_kib.values()) / 1024
    faults = [*during.wrong]
    if cluster.ended():
        faults.append(f"these processes have ended: {', '.join(cluster.ended())}")
    if grown_mib > GROWN_MIB_MAX:
        faults.append(
            f"a process has grown by {grown_mib:.0f} MiB; the limit is {GROWN_MIB_MAX:.0f} MiB"
        )
    return StormResult(
        name, before_ms, during_ms, len(during.latencies_ms), grown_mib, tuple(faults)
    )


def _latencies(cluster: Cluster, since: float, until: float) -> tuple[float, float]:
    """Return the p50 and p99 of honest requests. Each latency is measured from the moment at which
    the request was sent.

    The record has each latency from the moment at which the request was due. After a slow request,
    the client sends its next requests late. So one delay would count for several requests.
    """
    free_at: dict[int, float] = {}
    took_ms = []
    for line in cluster.record.read_text(encoding="utf-8").splitlines():
        row = json.loads(line)
        if row[0] != "memory":
            _, due, late_ms, _, client = row
            began = max(due, free_at.get(client, 0.0))
            ended = due + late_ms / 1_000
            free_at[client] = ended
            if since <= began <= until:
                took_ms.append(1_000 * (ended - began))
    ordered = sorted(took_ms)
    return percentile(ordered, 50), percentile(ordered, 99)
