"""Compares PUT at the leader of three nodes with that of another checkout, such as an older commit.

Two runs of one figure differ by more than most changes of the code, because the load of the machine
changes. Two clusters of the same code differ too, by some percent. So both clusters run at the same
time and get short bursts alternately, and each repetition starts new ones.
"""

from __future__ import annotations

import json
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from scripts.programs import ROOT
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures.get_put import KEYS
from scripts.programs.bench.fill_keys import fill
from scripts.programs.bench.peers import protocols
from scripts.programs.bench.peers.load_client import LoadClient
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread

BURST_SECONDS = {1: 0.1, 128: 0.3}  # by the number of connections: time for about 15 round trips
PAUSE_SECONDS = 0.02  # after a burst, the followers finish their work
Connect = Callable[[int], LoadClient]


def measure(checkout: Path, effort: Effort) -> Figure:
    runs: dict[int, list[tuple[float, float]]] = {count: [] for count in BURST_SECONDS}
    for repetition in range(effort.repetitions):
        effort.show(f"against {checkout}: repetition {repetition + 1} of {effort.repetitions}")
        with _cluster(checkout) as other, _cluster(ROOT) as this:
            for connections, rates in runs.items():
                rates.append(_rates(other, this, connections, effort.seconds))
    rows = tuple(
        Row(
            f"PUT × {connections}",
            {
                "ratio": Spread.of([this / other for other, this in rates]),
                "other_per_s": Spread.of([other for other, _ in rates]),
                "this_per_s": Spread.of([this for _, this in rates]),
            },
        )
        for connections, rates in runs.items()
    )
    method = (
        f"in each repetition, this checkout and the other one start 3 nodes with one gateway each. "
        f"One client process overwrites {KEYS} values of {protocols.VALUE_BYTES} B at both leaders "
        f"in alternating bursts, for {effort.seconds:g} s each. × N: N connections, with one "
        "request under way on each. A ratio above 1 means that this checkout takes more writes."
    )
    return Figure("against", method, effort.repetitions, rows)


def _rates(other: Connect, this: Connect, connections: int, seconds: float) -> tuple[float, float]:
    """Return the writes per second of both clusters."""
    counts, took_s = [0, 0], [0.0, 0.0]
    with closing(other(connections)) as first, closing(this(connections)) as second:
        while min(took_s) < seconds:
            for side, client in enumerate((first, second)):
                began = time.perf_counter()
                counts[side] += len(client.run(BURST_SECONDS[connections]))
                took_s[side] += time.perf_counter() - began
                time.sleep(PAUSE_SECONDS)
    return counts[0] / took_s[0], counts[1] / took_s[1]


@contextmanager
def _cluster(checkout: Path) -> Iterator[Connect]:
    """Run three nodes of a checkout. Yield a function that connects clients to their leader."""
    with tempfile.TemporaryDirectory(prefix="kvp2p-bench-") as parent:
        program, place = checkout / "scripts" / "cluster", ("--dir", f"{parent}/c")
        try:
            start = [str(program), "start", *place, "--gateways", "1", "--json"]
            started = subprocess.run(start, stdout=subprocess.PIPE, check=False)
            if started.returncode:
                raise CannotMeasure(f"{program} could not start a cluster, see above")
            document = json.loads(started.stdout)
            token = document["admin_token"]
            data_url = next(node["data_url"] for node in document["nodes"] if node["leader"])
            namespace, url = fill(data_url, token, KEYS, protocols.VALUE), urlsplit(data_url)
            puts = protocols.http("PUT", KEYS, url.netloc, f"/v1/{namespace}/", token)
            yield lambda connections: LoadClient(url.port or 0, puts, connections)
        finally:
            subprocess.run([program, "stop", *place], stdout=subprocess.DEVNULL, check=False)
