"""Measures bulk writes for the figure `peers`: their speed, and how much they delay reads."""

import math
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from kvp2p.core.limits import BULK_ITEMS_MAX
from scripts.programs import ROOT
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers.load_client import Load, LoadClient
from scripts.programs.bench.peers.namespaces import Namespace, bulk_body, cluster_of
from scripts.programs.bench.peers.templates import KEYS
from scripts.programs.bench.results import Row, Spread, at_least, at_most
from scripts.programs.load_generator import percentile

SPEEDUP_MIN = 3.0
SLOWDOWN_MAX = 3.0
LARGE_VALUE_BYTES = 10_000  # 10 000 of them are 100 MB
PACE_SECONDS = 0.001


def measure_speed(effort: Effort, checkout: Path | None) -> list[Row]:
    """Write random new keys to a new node and replace them, in turn with the other checkout."""
    size = effort.pick(2_000, BULK_ITEMS_MAX)
    numbers = random.sample(range(KEYS), size * effort.repetitions)
    rates: dict[str, list[list[float]]] = {"new": [], "replaced": []}
    with ExitStack() as stack:
        sides = [
            Namespace.create(stack.enter_context(cluster_of(root, 1)), "bench")
            for root in ([ROOT, checkout] if checkout else [ROOT])
        ]
        for first in range(0, len(numbers), size):
            body = bulk_body(numbers[first : first + size])
            for runs in rates.values():
                runs.append([size / _seconds_for(side, body) for side in sides])
    rows = []
    for what, runs in rates.items():
        cells = {"keys_per_s": Spread.of([run[0] for run in runs])}
        if checkout:
            cells["other_checkout"] = Spread.of([other for _, other in runs])
            cells["to_other_checkout"] = Spread.of([this / other for this, other in runs])
        goals = (at_least(SPEEDUP_MIN, "to_other_checkout"),) if checkout else ()
        rows.append(Row(f"bulk write of {size:,} {what} keys", cells, goals))
    return rows


def _seconds_for(namespace: Namespace, body: bytes) -> float:
    began = time.perf_counter()
    namespace.write_bulk(body)
    return time.perf_counter() - began


def measure_reads_beside(
    reads: Load, written: Namespace, seconds: float, effort: Effort
) -> list[Row]:
    """Compare reads for `seconds` with reads for as long as a large bulk write takes."""
    value = random.randbytes(LARGE_VALUE_BYTES // 2).hex().encode()
    body = bulk_body(range(effort.pick(500, BULK_ITEMS_MAX)), values=[value])
    rows = []
    for what, connections, read in (("× 32", 32, _read_at_once), ("every ms", 1, read_paced)):
        runs = []
        with reads.client(connections) as client, ThreadPoolExecutor(1) as pool:
            for _ in range(effort.repetitions):
                alone = read(client, pool.submit(time.sleep, seconds).done)
                writing = pool.submit(_seconds_for, written, body)
                beside = read(client, writing.done)
                without_ms, beside_ms = (
                    percentile(sorted(latencies), 99) * 1e3 for latencies in (alone, beside)
                )
                runs.append((without_ms, beside_ms, beside_ms / without_ms, writing.result()))
        columns = ("p99_without_ms", "p99_beside_ms", "p99_to_that_without", "bulk_s")
        cells = dict(zip(columns, map(Spread.of, zip(*runs, strict=True)), strict=True))
        name = f"GET {what} beside a bulk write of {len(body) / 1e6:.0f} MB"
        rows.append(Row(name, cells, (at_most(SLOWDOWN_MAX, "p99_to_that_without"),)))
    return rows


def _read_at_once(client: LoadClient, is_done: Callable[[], bool]) -> list[float]:
    durations = client.run(0.05)
    while not is_done():
        durations += client.run(0.05)
    return durations


def read_paced(client: LoadClient, is_done: Callable[[], bool]) -> list[float]:
    """Read at fixed times. A read that is due while the last one is open counts its wait too.

    So a pause of the server counts for all reads that it delays, and not only for one. A delay of
    this client does not count.
    """
    durations: list[float] = []
    due = time.perf_counter()
    waited = 0.0
    while not durations or not is_done():
        time.sleep(max(0.0, due - time.perf_counter()))
        durations.append(waited + client.run(math.inf, 1)[0])
        due = due + PACE_SECONDS
        waited = max(0.0, durations[-1] - PACE_SECONDS)
    return durations
