"""Measures the goals for reads and writes, against the servers that people would use instead.

The servers of a comparison run at the same time, and get their loads in turn. So a change of the
machine's speed affects all of them. Each ratio compares two measurements of the same repetition.
"""

import os
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from scripts.programs import ROOT
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import bulk
from scripts.programs.bench.peers import servers, templates
from scripts.programs.bench.peers.load_client import Load, Measured, cells_of
from scripts.programs.bench.peers.namespaces import Namespace, Status, cluster_of
from scripts.programs.bench.peers.servers import Server
from scripts.programs.bench.results import Budget, Figure, Row, Spread, at_least, at_most
from scripts.programs.load_generator import percentile
from scripts.programs.third_party.installing import has_new_node

SHARE_OF_SECONDS = 0.2  # of `--seconds`, for each of about 40 loads
SYNCS = 200  # for the time of one sync
# All of these are also measured for rows with metadata and expiry.
GETS: Final = {
    "repeated headers": templates.PLAIN_GET,
    "traceparent": templates.TRACED_GET,
    "traceparent, escapes": templates.NATIVE_GET,
    "Worker": templates.WORKER_GET,
    "REST, Python SDK": templates.PYTHON_GET,
}
MORE_GETS: Final = {
    "REST, TypeScript SDK": templates.TYPESCRIPT_GET,
    "REST, wrangler": templates.WRANGLER_GET,
    "conditional": templates.CONDITIONAL_GET,  # the figure `clients` has its goal
}
PUTS: Final = {
    "native": templates.NATIVE_PUT,
    "Worker": templates.WORKER_PUT,
    "REST, Python SDK": templates.PYTHON_PUT,
    "REST, TypeScript SDK": templates.TYPESCRIPT_PUT,
    "REST, wrangler": templates.WRANGLER_PUT,
}

# The goals: requests per second of kvp2p, divided by those of the other side.
GETS_TO_ETCD_MIN = 7.0
PUTS_TO_ETCD_MIN: Final = {(1, 128): 2.0, (3, 128): 1.5, (1, 1): 0.5, (3, 1): 0.7}  # nodes, clients
REST_TO_NATIVE_MIN = 0.7
WORKER_TO_MINIFLARE_MIN = 5.0
TIME_TO_CHEAPEST_MAX = 2.0  # processor time of a GET

Runs = Mapping[str, Sequence[Measured]]


class _Bench(NamedTuple):
    """The comparisons. They add their measurements to `rates`, and their ratios to `ratios`."""

    effort: Effort
    keys: int
    seconds: float
    rates: list[Row]
    ratios: list[Row]

    def in_turn(self, case: str, connections: int, loads: Mapping[str, Load]) -> Runs:
        self.effort.show(f"peers: {case}")
        runs: dict[str, list[Measured]] = {name: [] for name in loads}
        for _ in range(self.effort.repetitions):
            for name, load in loads.items():
                runs[name].append(load.measure(connections, self.seconds))
        self.rates.extend(Row(f"{case}: {name}", cells_of(runs[name])) for name in loads)
        return runs

    def gets(self, status: Status, bare: Namespace, others: Sequence[Server]) -> None:
        self.effort.show("peers: writing plain keys, and rows with metadata and expiry")
        bare.fill(self.keys, templates.PLAIN_KEY)
        rich = Namespace.create(status, "metadata")
        for key in (templates.KEY, templates.PLAIN_KEY):
            rich.fill(self.keys, key, metadata=templates.METADATA, expiration_ttl=86_400)
        ours = {
            f"kvp2p, {name}{more}": namespace.load(template, self.keys)
            for namespace, more, gets in ((bare, "", GETS | MORE_GETS), (rich, ", metadata", GETS))
            for name, template in gets.items()
        }
        theirs = {server.name: server.load("GET", self.keys) for server in others}
        runs = self.in_turn("GET × 32", 32, ours | theirs)
        cheapest = min(ours, key=lambda name: cells_of(runs[name])["server_µs"].median)
        for name in ours:
            cells, goals = _to_others(runs[name], runs, others, GETS_TO_ETCD_MIN)
            pairs = zip(runs[name], runs[cheapest], strict=True)
            cells["time_to_cheapest"] = Spread.of(
                [run.server_us / base_run.server_us for run, base_run in pairs]
            )
            goals += (at_most(TIME_TO_CHEAPEST_MAX, "time_to_cheapest"),)
            self.ratios.append(
                Row(f"GET × 32: {name}", cells, () if "conditional" in name else goals)
            )

    def worker_gets(self, directory: Path, namespace: Namespace) -> None:
        case = "KV.get in workerd × 8"
        with servers.workers(directory, namespace, self.keys) as loads:
            for load in loads.values():
                load.measure(8, self.seconds)  # V8 compiles the busy code
            cells = {"to_Miniflare": _ratio(*self.in_turn(case, 8, loads).values())}
        goals = (at_least(WORKER_TO_MINIFLARE_MIN, "to_Miniflare"),)
        self.ratios.append(Row(f"{case}: kvp2p", cells, goals))

    def puts(self, nodes: int, namespace: Namespace, others: Sequence[Server]) -> None:
        for connections in (128, 1):
            case = f"PUT × {connections}" + ("" if nodes == 1 else f", {nodes} nodes")
            names = list(PUTS) if (nodes, connections) == (1, 128) else ["native"]
            loads = {f"kvp2p, {name}": namespace.load(PUTS[name], self.keys) for name in names}
            loads |= {server.name: server.load("PUT", self.keys) for server in others}
            runs = self.in_turn(case, connections, loads)
            native, goal = runs["kvp2p, native"], PUTS_TO_ETCD_MIN[nodes, connections]
            self.ratios.append(
                Row(f"{case}: kvp2p, native", *_to_others(native, runs, others, goal))
            )
            for name in names[1:]:
                cells = {"to_native": _ratio(runs[f"kvp2p, {name}"], native)}
                goals = (at_least(REST_TO_NATIVE_MIN, "to_native"),) if "REST" in name else ()
                self.ratios.append(Row(f"{case}: kvp2p, {name}", cells, goals))

    def filled(self, status: Status) -> Namespace:
        """Return a namespace whose keys were written twice, which fills the history."""
        self.effort.show(f"peers: writing {self.keys} keys twice to {len(status['nodes'])} node(s)")
        namespace = Namespace.create(status, "bench")
        for _ in range(2):
            namespace.fill(self.keys)
        return namespace


def measure(effort: Effort, checkout: Path | None = None) -> Figure:
    """Measure the figure. The speed of bulk writes is compared with that of `checkout`."""
    keys = effort.pick(2_000, templates.KEYS)
    seconds = effort.seconds * SHARE_OF_SECONDS
    bench = _Bench(effort, keys, seconds, [], [])
    missing = [program for program in servers.STARTERS if not servers.is_available(program)]
    with tempfile.TemporaryDirectory(prefix="kvp2p-bench-") as name:
        directory = Path(name)
        disk = Spread.of([_sync_ms(directory) for _ in range(effort.repetitions)])
        with cluster_of(ROOT, 1) as status:
            namespace = bench.filled(status)
            with ExitStack() as stack:
                others: list[Server] = []
                for program, start in servers.STARTERS.items():
                    if program not in missing:
                        effort.show(f"peers: writing {keys} keys to {program}")
                        others += stack.enter_context(start(directory, keys))
                bench.gets(status, namespace, others)  # first: writes slow down later reads of etcd
                bench.puts(1, namespace, others)
            if has_new_node():
                bench.worker_gets(directory, namespace)
            effort.show("peers: reads beside a bulk write")
            reads = namespace.load(templates.WORKER_GET, keys)
            beside = bulk.measure_reads_beside(
                reads, Namespace.create(status, "bulk"), seconds, effort
            )
        if "etcd" not in missing:
            with cluster_of(ROOT, 3) as status, servers.etcd(directory / "3", keys, 3) as members:
                bench.puts(3, bench.filled(status), members)
    effort.show("peers: bulk writes")
    rows = (
        *bench.rates,
        *bench.ratios,
        *bulk.measure_speed(effort, checkout),
        *beside,
        Row("one sync of this disk", {"ms": disk}),
    )
    method = _method(keys, seconds)
    if missing := missing + ([] if has_new_node() else ["node"]):
        method += f" Not installed here: {', '.join(missing)}."
    if not checkout:
        method += " The goal for bulk writes needs --against."
    return Figure("peers", method, effort.repetitions, rows)


def _method(keys: int, seconds: float) -> str:
    return (
        "each node of kvp2p has ONE gateway, and otherwise default settings, with the history on. "
        f"One client process on the same machine sends each load in turn, for {seconds:g} s: "
        f"random ones of {keys} keys such as `{templates.KEY % 17}`, with values of "
        f"{templates.VALUE_BYTES_MIN} to {templates.VALUE_BYTES_MAX} B. Only `repeated headers` "
        "and `traceparent` use keys without escapes. A native PUT has escapes and a traceparent. "
        "`Worker` and `REST` replay the bytes of the real clients. `metadata`: the rows have "
        "metadata and an expiry. × N: N connections, with one request under way on each. Ranges of "
        "etcd are serializable. All servers but NATS sync a write before they answer. In workerd, "
        f"each request makes {servers.GETS_PER_REQUEST} gets, which are counted; Miniflare has at "
        f"most {servers.MINIFLARE_KEYS_MAX} keys. The reads beside a bulk write are a Worker's. "
        "`server µs` is the processor time of all processes of the server for each request. If "
        "`client percent` is near 100, the client was the bottleneck. `to X` is the requests per "
        "second, divided by those of X in the same repetition. `time to cheapest` compares `server "
        "µs` with that of the cheapest GET of kvp2p."
    )


def _ratio(runs: Sequence[Measured], others: Sequence[Measured]) -> Spread:
    return Spread.of([run.per_s / other.per_s for run, other in zip(runs, others, strict=True)])


def _to_others(
    ours: Sequence[Measured], runs: Runs, others: Sequence[Server], to_etcd_min: float
) -> tuple[dict[str, Spread], tuple[Budget, ...]]:
    """Return the ratios to the other servers, and the goal for each API of etcd."""
    cells = {f"to_{server.short_name}": _ratio(ours, runs[server.name]) for server in others}
    return cells, tuple(at_least(to_etcd_min, column) for column in cells if "etcd" in column)


def _sync_ms(directory: Path) -> float:
    """Return the median time to append 200 bytes to a file and sync it."""
    times = []
    with (directory / "synced").open("ab", buffering=0) as file:
        for _ in range(SYNCS):
            began = time.perf_counter()
            file.write(bytes(templates.VALUE_BYTES))
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - began)
    return percentile(sorted(times), 50) * 1e3
