"""Measures PUT at the leader of three nodes, where a write waits for the disks of a majority.

The figure `commit` has direct links. The figure `round-trip` sends all links through the fault
proxy, first without a delay and then with one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import permutations

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures.get_put import KEYS, VALUE_BYTES, Case, measure_case
from scripts.programs.bench.fill_keys import fill
from scripts.programs.bench.measured_cluster import Cluster, cluster
from scripts.programs.bench.results import Figure, Row, Spread, at_least, at_most
from scripts.programs.cluster.partition import change_links

NODES = 3
ROUND_TRIP_MS = 40
ONE = Case("PUT", 1, 1)
MANY = Case("PUT", 128, 1)
# A gateway handles pipelined writes at the same time, so each of them counts as a client.
THOUSAND = Case("PUT", 50, 20)
# A PUT needs one round trip. The rest of this budget is for the disks and the processes.
ROUND_TRIPS_MAX = 1.5
THROUGHPUT_SHARE_MIN = 0.5


def measure(effort: Effort) -> Figure:
    with cluster(NODES) as running:
        rows = _measure_cases((ONE, MANY), running, _fill(running), effort)
    return Figure("commit", _method(effort), effort.repetitions, rows)


def measure_round_trip(effort: Effort, many: Case = THOUSAND) -> Figure:
    """Measure the figure. `many` replaces the usual case with many clients."""
    with cluster(NODES, has_faults=True) as running:
        namespace = _fill(running)
        plain = _measure_cases((ONE, many), running, namespace, effort)
        links = list(permutations([node.name for node in running.nodes], 2))
        change_links(running.directory, links, {"delay_ms": ROUND_TRIP_MS // 2}, reset=False)
        single, crowd = _measure_cases((ONE, many), running, namespace, effort)
    round_trips = {"round_trips": _divided(single.cells["p50_ms"], ROUND_TRIP_MS)}
    share = {"per_s_ratio": _divided(crowd.cells["per_s"], plain[1].cells["per_s"].median)}
    rows = (
        *plain,
        Row(
            f"{single.what}, delayed",
            {**single.cells, **round_trips},
            (at_most(ROUND_TRIPS_MAX, "round_trips"),),
        ),
        Row(
            f"{crowd.what}, delayed",
            {**crowd.cells, **share},
            (at_least(THROUGHPUT_SHARE_MIN, "per_s_ratio"),),
        ),
    )
    method = (
        f"{_method(effort)} All links between nodes pass through the fault proxy. Delayed: they "
        f"have a round trip of {ROUND_TRIP_MS} ms. The ratio is that to the median without delay."
    )
    return Figure("round-trip", method, effort.repetitions, rows)


def _fill(running: Cluster) -> str:
    return fill(running.leader.data_url, running.token, KEYS, b"v" * VALUE_BYTES)


def _measure_cases(
    cases: Sequence[Case], running: Cluster, namespace: str, effort: Effort
) -> tuple[Row, ...]:
    # Client processes share the connections, so one connection has only one process.
    return tuple(
        measure_case(
            case,
            running,
            running.leader,
            namespace,
            replace(effort, clients=min(effort.clients, case.connections)),
        )
        for case in cases
    )


def _divided(spread: Spread, divisor: float) -> Spread:
    return Spread(spread.median / divisor, spread.least / divisor, spread.greatest / divisor)


def _method(effort: Effort) -> str:
    return (
        f"{NODES} nodes, one gateway each; clients on the same machine write {VALUE_BYTES} B "
        f"values to {KEYS} keys at the leader. M × N: M connections, with N writes under way on "
        f"each of them. Each repetition takes {effort.seconds:g} s."
    )
