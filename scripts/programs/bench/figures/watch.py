"""Measures how soon many watchers get a write, and what they cost their gateway.

Each case gets a new node, because a process keeps memory that it has used once. A repetition runs
all cases in turn. The first case has no watchers, and the others are compared with it.
"""

import time
from collections.abc import Sequence
from contextlib import closing
from typing import NamedTuple

from kvp2p.server.supervisor.startup_checks import raise_open_files_limit
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.fill_keys import fill
from scripts.programs.bench.peers.templates import VALUE_BYTES
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_most, quantiles_ms
from scripts.programs.bench.watch_client import GETS_PER_WRITE, Times, WatchClient
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.process_usage import anonymous_mb, cpu_seconds

WATCHERS = 1_000
WRITES_PER_S = 100
LAST_WATCHER_MS_MAX = 100  # the budget, for the p99


class Case(NamedTuple):
    """`watchers` read their events. `blocked` are further watchers that read nothing."""

    name: str
    watchers: int
    prefixes: int = 1
    blocked: int = 0


class Measured(NamedTuple):
    """One repetition of a case. The shares are processor seconds for each second."""

    times: Times
    gateway_share: float
    client_share: float
    gateway_mb: float


def measure(effort: Effort, watchers: int = WATCHERS) -> Figure:
    raise_open_files_limit()
    blocked = watchers // 10
    alone, shared, apart, with_blocked = cases = (
        Case("no watchers", 0),
        Case("one prefix", watchers),
        Case(f"{watchers} prefixes", watchers, prefixes=watchers),
        Case(f"one prefix, {blocked} more do not read", watchers, blocked=blocked),
    )
    runs: dict[Case, list[Measured]] = {case: [] for case in cases}
    for number in range(effort.repetitions):
        effort.show(f"watch: repetition {number + 1} of {effort.repetitions}")
        for case in cases:
            runs[case].append(_measure_once(case, effort.seconds))
    rows = (
        *(_time_row(case, runs[case]) for case in cases),
        *(_cost_row(case, runs[case], runs[alone]) for case in (shared, apart)),
        Row(
            "for each watcher that does not read",
            {"memory_kb": _memory_kb(runs[with_blocked], runs[shared], blocked)},
        ),
    )
    method = (
        f"one node, one gateway, {watchers} watchers with values. For {effort.seconds:g} s, one "
        f"client process on the same machine sends {WRITES_PER_S} writes of {VALUE_BYTES} B and "
        f"{WRITES_PER_S * GETS_PER_WRITE} GETs per second. p50 and p99: from the sending of a "
        "write, so before its commit, until the last of its watchers has received it. Each watcher "
        "must get each of its events once, in order. Watchers that do not read have full buffers. "
        "The percentages are of one core. The costs of a watcher are what the gateway needs more "
        "than without them, in the same repetition: processor time for each second, and "
        "RssAnon in kB (1000 bytes), which leaves out the sockets in the kernel."
    )
    return Figure("watch", method, effort.repetitions, rows)


def _measure_once(case: Case, seconds: float) -> Measured:
    with Cluster(1) as running:
        node = running.leader()
        gateways = node.pids()["gateways"]
        namespace = fill(node, 1, b"v" * VALUE_BYTES)
        try:
            with closing(WatchClient(node.url, node.token, namespace, case.prefixes)) as client:
                if case.blocked:
                    client.add_blocked_watchers(case.blocked)
                client.add_watchers(case.watchers)
                before, own_before = cpu_seconds(gateways), time.process_time()
                client.run(round(seconds * WRITES_PER_S), WRITES_PER_S)
                gateway_s, own_s = cpu_seconds(gateways) - before, time.process_time() - own_before
                memory_mb = sum(map(anonymous_mb, gateways))
                return Measured(client.times(), gateway_s / seconds, own_s / seconds, memory_mb)
        except OSError as error:
            raise CannotMeasure(f"{case.name}: {error}") from error


def _time_row(case: Case, runs: Sequence[Measured]) -> Row:
    gets = quantiles_ms([run.times.get_ms for run in runs])
    cells = {
        "get_p50_ms": gets["p50_ms"],
        "get_p99_ms": gets["p99_ms"],
        "gateway_percent": Spread.of([run.gateway_share * 100 for run in runs]),
        "client_percent": Spread.of([run.client_share * 100 for run in runs]),
    }
    if not case.watchers:
        return Row(case.name, cells)
    events = quantiles_ms([run.times.last_watcher_ms for run in runs])
    cells |= {column: events[column] for column in ("p50_ms", "p99_ms")}
    return Row(case.name, cells, (at_most(LAST_WATCHER_MS_MAX, "p99_ms"),))


def _cost_row(case: Case, runs: Sequence[Measured], alone: Sequence[Measured]) -> Row:
    shares = [
        run.gateway_share - run_alone.gateway_share
        for run, run_alone in zip(runs, alone, strict=True)
    ]
    cells = {
        "gateway_µs_per_s": Spread.of([share * 1e6 / case.watchers for share in shares]),
        "memory_kb": _memory_kb(runs, alone, case.watchers),
    }
    return Row(f"for each watcher: {case.name}", cells)


def _memory_kb(runs: Sequence[Measured], without: Sequence[Measured], watchers: int) -> Spread:
    """Return the memory for each of the watchers that `runs` has more than `without`."""
    pairs = zip(runs, without, strict=True)
    return Spread.of(
        [(run.gateway_mb - run_alone.gateway_mb) * 1e3 / watchers for run, run_alone in pairs]
    )
