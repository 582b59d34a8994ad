"""Compares a node that keeps the history of keys to one that keeps none: overwrites, and the disk.

Both nodes run during the whole measurement, and are measured in turn: first while the history
grows, then when it is full. In a full history, each write also drops an old version.
"""

import math
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack

from kvp2p.core.data.row import ROW_HEAD_BYTES
from kvp2p.core.limits import HISTORY_BYTES_DEFAULT
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables.history import ROW_OVERHEAD_BYTES
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers.load_client import Measured
from scripts.programs.bench.peers.namespaces import Namespace, status_of
from scripts.programs.bench.peers.templates import NATIVE_PUT, VALUE_BYTES
from scripts.programs.bench.results import Figure, Row, Spread
from scripts.programs.cluster.cluster import Cluster

CONNECTIONS = 128
HOT_KEYS = 10
VERSION_BYTES = ROW_HEAD_BYTES + VALUE_BYTES + ROW_OVERHEAD_BYTES  # as the limit counts


class _Writer:
    """A new node with `keys` keys, and the clients that overwrite them."""

    def __init__(self, stack: ExitStack, history_bytes_max: int, keys: int) -> None:
        settings = {"store.history_bytes_max": history_bytes_max}
        running = stack.enter_context(Cluster(1, settings=settings))
        self._node = running.leader()
        namespace = Namespace.create(status_of(running), "bench")
        namespace.fill(keys)
        puts = namespace.load(NATIVE_PUT, keys)
        self._puts = puts._replace(processes=[self._node.pids()["node"]])

    def run(self, connections: int, seconds: float, count_max: int = sys.maxsize) -> Measured:
        return self._puts.measure(connections, seconds, count_max)

    def file_bytes(self) -> int:
        return self._node.data_file.stat().st_size

    def kept_versions(self) -> int:
        with Replica(self._node.directory) as replica, replica.store.read() as txn:
            return txn.history_totals.kept // VERSION_BYTES


def measure(effort: Effort) -> Figure:
    bytes_max = effort.pick(1 << 20, HISTORY_BYTES_DEFAULT)
    rows: list[Row] = []
    for keys in (HOT_KEYS, effort.pick(500, 10_000)):
        with ExitStack() as stack:
            off, on = _Writer(stack, 0, keys), _Writer(stack, bytes_max, keys)
            rows += _measure_pair(f"{keys} keys", off, on, bytes_max // VERSION_BYTES, effort)
    method = (
        f"two nodes with one gateway each. `off` keeps no history, `on` keeps {bytes_max >> 20} "
        f"MiB. One client process overwrites values of {VALUE_BYTES} B (mean) on each in turn. "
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
    for field, column in (("per_s", "per_s"), ("p50_ms", "p50_ms"), ("server_us", "µs")):
        cells[f"off_{column}"] = Spread.of([getattr(off, field) for off, _ in runs])
        cells[f"on_{column}"] = Spread.of([getattr(on, field) for _, on in runs])
    return Row(what, cells)
