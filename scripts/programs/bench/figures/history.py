"""Compares a node that keeps the history of keys to one that keeps none: overwrites, and the disk.

Both nodes run during the whole measurement, and are measured in turn: first while the history
grows, then when it is full. In a full history, each write also drops an old version.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from typing import NamedTuple
from urllib.parse import urlsplit

from kvp2p import Replica
from kvp2p.core.data.entry import ROW_HEAD_BYTES
from kvp2p.core.limits import HISTORY_BYTES_DEFAULT
from kvp2p.server.config import STORE_DIRECTORY
from kvp2p.store.lmdb_environment import DATA_FILE
from kvp2p.store.tables.history import ROW_OVERHEAD_BYTES
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.fill_keys import fill
from scripts.programs.bench.measured_cluster import cluster
from scripts.programs.bench.peers import protocols
from scripts.programs.bench.peers.load_client import LoadClient
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread
from scripts.programs.load_generator import percentile
from scripts.programs.process_usage import cpu_seconds

CONNECTIONS = 128
HOT_KEYS = 10
VERSION_BYTES = ROW_HEAD_BYTES + protocols.VALUE_BYTES + ROW_OVERHEAD_BYTES  # as the limit counts


class Measured(NamedTuple):
    """One repetition on one node."""

    per_s: float
    p50_ms: float
    node_us: float  # processor time of the node process for each write


class _Writer:
    """A new node with `keys` keys, and the clients that overwrite them."""

    def __init__(self, stack: ExitStack, history_bytes_max: int, keys: int) -> None:
        settings = {"store.history_bytes_max": history_bytes_max}
        running = stack.enter_context(cluster(1, settings=settings))
        self._node, url = running.leader, urlsplit(running.leader.data_url)
        namespace = fill(self._node.data_url, running.token, keys, protocols.VALUE)
        puts = protocols.http("PUT", keys, url.netloc, f"/v1/{namespace}/", running.token)
        # Each connection begins with another request, so there must be enough of them.
        self._puts = puts._replace(requests=[*puts.requests] * math.ceil(CONNECTIONS / keys))
        self._port = url.port or 0

    def run(self, connections: int, seconds: float, count_max: int = sys.maxsize) -> Measured:
        with closing(LoadClient(self._port, self._puts, connections)) as client:
            began, before = time.perf_counter(), cpu_seconds([self._node.node_process])
            durations = sorted(client.run(seconds, count_max))
            took_s = time.perf_counter() - began
            node_s = cpu_seconds([self._node.node_process]) - before
        count = len(durations)
        return Measured(count / took_s, percentile(durations, 50) * 1e3, node_s * 1e6 / count)

    def file_bytes(self) -> int:
        return (self._node.directory / STORE_DIRECTORY / DATA_FILE).stat().st_size

    def kept_versions(self) -> int:
        with Replica(self._node.directory) as replica, replica.store.read() as txn:
            return txn.history_totals.kept // VERSION_BYTES


def measure(effort: Effort) -> Figure:
    bytes_max = effort.pick(1 << 20, HISTORY_BYTES_DEFAULT)
    rows: list[Row] = []
    for keys in (HOT_KEYS, effort.pick(500, 10_000)):
        try:
            with ExitStack() as stack:
                off, on = _Writer(stack, 0, keys), _Writer(stack, bytes_max, keys)
                rows += _measure_pair(f"{keys} keys", off, on, bytes_max // VERSION_BYTES, effort)
        except (protocols.WrongResponseError, OSError) as error:
            raise CannotMeasure(f"{keys} keys: {error}") from error
    method = (
        f"two nodes with one gateway each. `off` keeps no history, `on` keeps {bytes_max >> 20} "
        f"MiB. One client process overwrites values of {protocols.VALUE_BYTES} B on each in turn. "
        "× N: N connections, with one request under way on each. While the history grows, all "
        "repetitions together fill it once. When it is full, each repetition takes "
        f"{effort.seconds:g} s. `ratio` compares two successive runs: 0.9 means that `on` takes "
        "0.9 times as many writes. `µs` is the processor time of the node process for each write. "
        "`disk bytes` is how much larger the file of `on` is after the same writes, for each "
        "version that it keeps. It is measured once, when the history was replaced completely."
    )
    rows.sort(key=lambda row: "disk_bytes" in row.cells)
    return Figure("history", method, effort.repetitions, tuple(rows))


def _measure_pair(
    what: str, off: _Writer, on: _Writer, versions_max: int, effort: Effort
) -> Iterator[Row]:
    def compare(name: str, connections: int, seconds: float, count_max: int = sys.maxsize) -> Row:
        effort.show(f"history: {what}, {name}")
        runs = [
            (off.run(connections, seconds, count_max), on.run(connections, seconds, count_max))
            for _ in range(effort.repetitions)
        ]
        return _row(f"{what}, {name}, PUT × {connections}", runs)

    yield compare("growing", CONNECTIONS, math.inf, versions_max // effort.repetitions)
    for writer in (off, on):
        writer.run(CONNECTIONS, math.inf, versions_max)
    kept = on.kept_versions()
    disk_bytes = (on.file_bytes() - off.file_bytes()) / kept
    yield Row(what, {"kept_versions": Spread.of([kept]), "disk_bytes": Spread.of([disk_bytes])})
    yield compare("full", CONNECTIONS, effort.seconds)
    yield compare("full", 1, effort.seconds)


def _row(what: str, runs: Sequence[tuple[Measured, Measured]]) -> Row:
    cells = {"ratio": Spread.of([on.per_s / off.per_s for off, on in runs])}
    for index, column in enumerate(("per_s", "p50_ms", "µs")):
        cells[f"off_{column}"] = Spread.of([off[index] for off, _ in runs])
        cells[f"on_{column}"] = Spread.of([on[index] for _, on in runs])
    return Row(what, cells)
