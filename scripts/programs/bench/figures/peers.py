"""Compares kvp2p with the servers that people would use instead: as many as are installed here.

All servers run at the same time, and get the same load in turn. So a change of the machine's speed
concerns all of them. Each ratio compares two measurements of the same repetition.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers import protocols, servers
from scripts.programs.bench.peers.load_client import LoadClient
from scripts.programs.bench.peers.servers import Server
from scripts.programs.bench.results import (
    Budget,
    CannotMeasure,
    Figure,
    Row,
    Spread,
    at_least,
    at_most,
)
from scripts.programs.load_generator import percentile
from scripts.programs.process_usage import cpu_seconds

KEYS = 1_000
FILL_SECONDS_MAX = 60.0
SYNCS = 200  # for the time of one sync


class Case(NamedTuple):
    kind: str
    connections: int

    @property
    def name(self) -> str:
        return f"{self.kind} × {self.connections}"


READS, WRITES, SINGLE = Case("GET", 32), Case("PUT", 128), Case("PUT", 1)
# The least ratios: the requests that kvp2p answers, divided by those that the other server answers.
GOALS: Mapping[tuple[int, Case, str], float] = {
    (1, READS, "Redis"): 0.5,
    (1, READS, "etcd"): 7.0,
    (1, WRITES, "Redis"): 0.3,
    (1, WRITES, "etcd"): 2.0,
    (3, WRITES, "etcd"): 1.5,
}
SYNCS_PER_PUT_MAX = 2.0


class Measured(NamedTuple):
    per_s: float
    p50_ms: float
    p99_ms: float
    server_us: float  # processor time of the server for each request
    client_percent: float


def measure(effort: Effort) -> Figure:
    rows = _compare(1, (READS, WRITES, SINGLE), effort)
    if "etcd" in servers.installed():
        effort.show("peers: starting three nodes of kvp2p and of etcd")
        rows += _compare(3, (WRITES,), effort)
    method = (
        "each server gets the same load in turn, from one client process on the same machine, with "
        f"{protocols.VALUE_BYTES} B values and {KEYS} keys. × N: N connections, with one request "
        f"under way on each. Each measurement takes {effort.seconds:g} s. `kvp2p ratio` is how "
        "many times as many requests kvp2p answered in the same repetition. `syncs` is the time of "
        "a PUT, divided by that of one sync of this disk. `server µs` is the "
        "processor time of the server for each request. `not synced` writes can be lost with the "
        "machine's power. If `client percent` is near 100, the "
        "client was the bottleneck: then compare `server µs`."
    )
    missing = [name for name in servers.STARTERS if name not in servers.installed()]
    if missing:
        method += f" Not installed here: {', '.join(missing)}."
    return Figure("peers", method, effort.repetitions, tuple(rows))


def _compare(nodes: int, cases: tuple[Case, ...], effort: Effort) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="kvp2p-bench-") as name, ExitStack() as stack:
        directory = Path(name)
        running: list[Server] = [stack.enter_context(servers.kvp2p(nodes))]
        if nodes > 1:
            running.append(stack.enter_context(servers.etcd(directory, nodes)))
        else:
            for peer, start in servers.installed().items():
                effort.show(f"starting {peer}")
                (directory / peer).mkdir()
                running.append(stack.enter_context(start(directory / peer)))
        for server in running:
            _run(server, SINGLE, FILL_SECONDS_MAX, KEYS)
        results: dict[tuple[Case, str], list[Measured]] = {}
        syncs_ms = []
        for number in range(effort.repetitions):
            effort.show(f"peers: repetition {number + 1} of {effort.repetitions}, {nodes} node(s)")
            syncs_ms.append(_sync_ms(directory))
            for case in cases:
                for server in running:
                    found = _run(server, case, effort.seconds)
                    results.setdefault((case, server.name), []).append(found)
    rows = [
        _row(nodes, case, server, results[case, server.name], results[case, "kvp2p"], syncs_ms)
        for case in cases
        for server in running
    ]
    return [*rows, Row("one sync of this disk", {"p50_ms": Spread.of(syncs_ms)})]


def _run(server: Server, case: Case, seconds: float, count_max: int = 10**9) -> Measured:
    conversation = getattr(protocols, server.protocol)(case.kind, KEYS, **server.options)
    try:
        with closing(LoadClient(server.port, conversation, case.connections)) as client:
            before, own_before = cpu_seconds(server.processes), time.process_time()
            durations = sorted(client.run(seconds, count_max))
            own_s = time.process_time() - own_before
            server_s = cpu_seconds(server.processes) - before
    except (protocols.WrongResponseError, OSError) as error:
        raise CannotMeasure(f"{server.name}, {case.name}: {error}") from error
    return Measured(
        len(durations) / seconds,
        percentile(durations, 50) * 1e3,
        percentile(durations, 99) * 1e3,
        server_s * 1e6 / len(durations),
        own_s / seconds * 100,
    )


def _row(
    nodes: int,
    case: Case,
    server: Server,
    runs: list[Measured],
    ours: list[Measured],
    syncs_ms: list[float],
) -> Row:
    cells = {
        "per_s": Spread.of([run.per_s for run in runs]),
        "p50_ms": Spread.of([run.p50_ms for run in runs]),
        "p99_ms": Spread.of([run.p99_ms for run in runs]),
        "server_µs": Spread.of([run.server_us for run in runs]),
        "client_percent": Spread.of([run.client_percent for run in runs]),
    }
    budgets: list[Budget] = []
    if server.name != "kvp2p":
        ratios = [one.per_s / run.per_s for one, run in zip(ours, runs, strict=True)]
        cells["kvp2p_ratio"] = Spread.of(ratios)
        goal = GOALS.get((nodes, case, server.name.partition(" ")[0]))
        if goal is not None:
            budgets.append(at_least(goal, "kvp2p_ratio"))
    elif case == SINGLE:
        cells["syncs"] = Spread.of(
            [run.p50_ms / sync for run, sync in zip(runs, syncs_ms, strict=True)]
        )
        budgets.append(at_most(SYNCS_PER_PUT_MAX, "syncs"))
    members = "" if nodes == 1 else f", {nodes} nodes"
    place = "" if case == READS else f" ({server.syncs})"
    return Row(f"{case.name}{members}: {server.name}{place}", cells, tuple(budgets))


def _sync_ms(directory: Path) -> float:
    """Return the median time to append 200 bytes to a file and sync it."""
    times = []
    with (directory / "synced").open("ab", buffering=0) as file:
        for _ in range(SYNCS):
            began = time.perf_counter()
            file.write(protocols.VALUE)
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - began)
    return percentile(sorted(times), 50) * 1e3
