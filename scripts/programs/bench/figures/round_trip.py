"""Measures PUT at the leader of three nodes, first without a delay between them, then with one."""

from itertools import permutations

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers.load_client import Load, cells_of
from scripts.programs.bench.peers.namespaces import Namespace, status_of
from scripts.programs.bench.peers.templates import NATIVE_PUT
from scripts.programs.bench.results import Figure, Row, Spread, at_least, at_most
from scripts.programs.cluster.cluster import Cluster

NODES = 3
KEYS = 10_000
CONNECTIONS = (1, 1_000)
ROUND_TRIP_MS = 40
# A PUT needs one round trip. The rest of this budget is for the disks and the processes.
ROUND_TRIPS_MAX = 1.5
THROUGHPUT_SHARE_MIN = 0.5


def measure(effort: Effort) -> Figure:
    with Cluster(NODES, has_faults=True) as running:
        namespace = Namespace.create(status_of(running), "bench")
        namespace.fill(KEYS)
        puts = namespace.load(NATIVE_PUT, KEYS)
        plain = [_row(puts, connections, effort) for connections in CONNECTIONS]
        links = list(permutations([node.name for node in running.members], 2))
        running.change_links(links, delay_ms=ROUND_TRIP_MS // 2)
        single, crowd = [_row(puts, connections, effort) for connections in CONNECTIONS]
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
        f"{NODES} nodes, one gateway each; a client on the same machine writes random ones of "
        f"{KEYS} keys at the leader. × N: N connections, with one write under way on each. Each "
        f"repetition takes {effort.seconds:g} s. All links between nodes pass through the fault "
        f"proxy. Delayed: they have a round trip of {ROUND_TRIP_MS} ms. The ratio is that to the "
        "median without delay."
    )
    return Figure("round-trip", method, effort.repetitions, rows)


def _row(puts: Load, connections: int, effort: Effort) -> Row:
    effort.show(f"PUT × {connections}: {effort.repetitions} × {effort.seconds:g} s")
    runs = [puts.measure(connections, effort.seconds) for _ in range(effort.repetitions)]
    return Row(f"PUT × {connections}", cells_of(runs))


def _divided(spread: Spread, divisor: float) -> Spread:
    return Spread(spread.median / divisor, spread.least / divisor, spread.greatest / divisor)
