"""Compares GET and PUT at the leader of three nodes with another checkout, such as an older one.

Two runs of one figure differ by more than most changes of the code, because the load of the machine
changes. Two clusters of the same code differ too, by some percent. So both clusters run at the same
time and get short bursts alternately, and each repetition starts new ones.
"""

import time
from pathlib import Path

from scripts.programs import ROOT
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers.load_client import Load
from scripts.programs.bench.peers.namespaces import Namespace, cluster_of
from scripts.programs.bench.peers.templates import KEYS, NATIVE_GET, NATIVE_PUT
from scripts.programs.bench.results import Figure, Row, Spread

BURST_SECONDS = {1: 0.1, 128: 0.3}  # by the number of connections: time for about 15 round trips
PAUSE_SECONDS = 0.02  # after a burst, the followers finish their work
REQUESTS = {"GET": NATIVE_GET, "PUT": NATIVE_PUT}


def measure(checkout: Path, effort: Effort) -> Figure:
    keys = effort.pick(2_000, KEYS)
    runs: dict[tuple[str, int], list[tuple[float, float]]] = {
        (name, count): [] for name in REQUESTS for count in BURST_SECONDS
    }
    for repetition in range(effort.repetitions):
        effort.show(f"against {checkout}: repetition {repetition + 1} of {effort.repetitions}")
        with cluster_of(checkout, 3) as first, cluster_of(ROOT, 3) as second:
            namespaces = [Namespace.create(status, "bench") for status in (first, second)]
            for namespace in namespaces:
                namespace.fill(keys)
            for (name, connections), rates in runs.items():
                other, this = (namespace.load(REQUESTS[name], keys) for namespace in namespaces)
                rates.append(_rates(other, this, connections, effort.seconds))
    rows = tuple(
        Row(
            f"{name} × {connections}",
            {
                "ratio": Spread.of([this / other for other, this in rates]),
                "other_per_s": Spread.of([other for other, _ in rates]),
                "this_per_s": Spread.of([this for _, this in rates]),
            },
        )
        for (name, connections), rates in runs.items()
    )
    method = (
        f"in each repetition, this checkout and the other one start 3 nodes with one gateway each. "
        f"One client process reads or overwrites random ones of {keys} keys at both leaders "
        f"in alternating bursts, for {effort.seconds:g} s each. × N: N connections, with one "
        "request under way on each. A ratio above 1 means that this checkout is faster."
    )
    return Figure("against", method, effort.repetitions, rows)


def _rates(other: Load, this: Load, connections: int, seconds: float) -> tuple[float, float]:
    """Return the requests per second of both clusters."""
    counts, took_s = [0, 0], [0.0, 0.0]
    with other.client(connections) as first, this.client(connections) as second:
        while min(took_s) < seconds:
            for side, client in enumerate((first, second)):
                began = time.perf_counter()
                counts[side] += len(client.run(BURST_SECONDS[connections]))
                took_s[side] += time.perf_counter() - began
                time.sleep(PAUSE_SECONDS)
    return counts[0] / took_s[0], counts[1] / took_s[1]
