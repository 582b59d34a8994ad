"""What idempotency keys cost: direct writes, and the drain of an outbox.

Each *side* is a cluster of its own, and the sides take short turns. Successive runs would differ
by more than the effect.
"""

import random
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from kvp2p.core.errors import KvError
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures.other_checkout import BURST_SECONDS, PAUSE_SECONDS
from scripts.programs.bench.outbox.one_edge import Shop, time_drain
from scripts.programs.bench.outbox.writes import Cells, new_numbers, require_keys, row_of
from scripts.programs.bench.peers import protocols
from scripts.programs.bench.peers.load_client import Load
from scripts.programs.bench.peers.namespaces import Namespace, status_of
from scripts.programs.bench.peers.templates import NATIVE_PUT, Template, random_numbers
from scripts.programs.bench.results import CannotMeasure, Figure, Row, at_most
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.process_usage import cpu_seconds

_OTHER, _PLAIN, _NAMED = "other commit", "without keys", "with keys"
_SHARE: Final = 10_000_000
_INCREMENT: Final = Template(
    "%d",
    "POST /v1/{namespace} HTTP/1.1\nHost: {host}\nAuthorization: Bearer {token}\n"
    "Content-Length: 41\n",
    '[{{"op":"increment","key":"{digits}"}}]',
)
_WRITES: Final = {"PUT": NATIVE_PUT, "increment": _INCREMENT}
_METHOD: Final = (
    "each side has three members of its own with one gateway each, and the sides take turns. Each "
    "idempotency key is 128 random bits. `µs` is processor time for each write. `to X` is the time "
    "divided by that of X in the same repetition."
)
_DIRECT_METHOD: Final = (
    "Direct: one client process overwrites or increments random keys at the leader, in turns of "
    f"{BURST_SECONDS[1]:g} s with one connection, and of {BURST_SECONDS[128]:g} s with 128. Each "
    "repetition starts new clusters. No record is old enough to be purged."
)
_DRAIN_METHOD: Final = (
    "Drain: in each turn, an edge queues single PUTs of new keys while it is cut off. The time "
    "counts from its first receipt until its last. The edge holds their namespace."
)


class _Side(NamedTuple):
    name: str
    cluster: Cluster


def _start_sides(stack: ExitStack, checkout: Path | None) -> list[_Side]:
    sides = [_Side(_OTHER, stack.enter_context(Cluster(3, checkout=checkout)))] if checkout else []
    sides += [_Side(name, stack.enter_context(Cluster(3))) for name in (_PLAIN, _NAMED)]
    shares = {"idempotency_direct_max": _SHARE, "idempotency_queued_max": _SHARE}
    sides[-1].cluster.leader().administer("PUT", "settings", **shares)
    return sides


def _rows(what: str, runs: Sequence[Mapping[str, Cells]], column: str, goal_to: str) -> list[Row]:
    """Return a row for each side. The side with keys has a goal, against the side `goal_to`."""
    ratios = {_OTHER: "to_other", _PLAIN: "to_without"}
    rows, names = [], list(runs[0])
    for place, name in enumerate(names):
        cells = [
            {ratios[base]: run[name][column] / run[base][column] for base in names[:place]}
            | run[name]
            for run in runs
        ]
        goals = [at_most(1.5, ratios[goal_to])] if name == _NAMED else []
        rows.append(row_of(f"{what}, {name}", cells, *goals))
    return rows


def _load(side: _Side, namespace: Namespace, template: Template, keys: int) -> Load:
    template = template.with_idempotency_key() if side.name == _NAMED else template
    requests = template.requests(namespace.address, random_numbers(keys))
    return Load(side.cluster.leader().data_port, namespace.processes, protocols.http(requests))


def _take_turns(loads: Mapping[str, Load], connections: int, seconds: float) -> dict[str, Cells]:
    counts: Counter[str] = Counter()
    took_s, busy_s = dict.fromkeys(loads, 0.0), dict.fromkeys(loads, 0.0)
    with ExitStack() as stack:
        clients = {name: stack.enter_context(loads[name].client(connections)) for name in loads}
        while min(took_s.values()) < seconds:
            for name, client in random.sample([*clients.items()], len(clients)):
                began, before = time.perf_counter(), cpu_seconds(loads[name].processes)
                counts[name] += len(client.run(BURST_SECONDS[connections]))
                took_s[name] += time.perf_counter() - began
                time.sleep(PAUSE_SECONDS)
                busy_s[name] += cpu_seconds(loads[name].processes) - before
    return {
        name: {"wall_µs": took_s[name] * 1e6 / count, "nodes_µs": busy_s[name] * 1e6 / count}
        for name, count in [(name, counts[name]) for name in loads]  # in the order of the sides
    }


def _measure_direct(effort: Effort, checkout: Path | None) -> list[Row]:
    keys = effort.pick(2_000, 50_000)
    runs = defaultdict(list)
    for repetition in range(effort.repetitions):
        effort.show(f"idempotency: direct, repetition {repetition + 1}")
        with ExitStack() as stack:
            sides = _start_sides(stack, checkout)
            spaces = {side: Namespace.create(status_of(side.cluster), "bench") for side in sides}
            for namespace in spaces.values():
                namespace.fill(keys)
            for what, template in _WRITES.items():
                loads = {side.name: _load(side, spaces[side], template, keys) for side in sides}
                for connections in BURST_SECONDS:
                    run = _take_turns(loads, connections, effort.seconds)
                    runs[f"{what} × {connections}"].append(run)
    return [row for what in runs for row in _rows(what, runs[what], "wall_µs", _PLAIN)]


def _drain_once(side: _Side, shop: Shop, title: str, count: int, *, has_quota: bool) -> Cells:
    cluster, namespace = side.cluster, shop.new_namespace(title)
    if has_quota:
        cluster.run_json("namespace", "quota", title, "--bytes", "1GB")
    numbers = list(islice(new_numbers(), count))
    cells = time_drain(cluster, shop, namespace, numbers, is_named=side.name == _NAMED)
    with cluster.leader().client() as admin:
        require_keys(admin, title, count)
    return cells


def _measure_drain(effort: Effort, checkout: Path | None) -> list[Row]:
    count = effort.pick(2_000, 20_000)
    runs = defaultdict(list)
    with ExitStack() as stack:
        sides = _start_sides(stack, checkout)
        shops = {side: Shop(side.cluster, side.cluster.client()) for side in sides}
        for repetition in range(effort.repetitions):
            effort.show(f"idempotency: drain, repetition {repetition + 1}")
            for has_quota in (False, True):
                title = f"orders-{repetition}-{has_quota:d}"
                run = {
                    side.name: _drain_once(side, shop, title, count, has_quota=has_quota)
                    for side, shop in shops.items()
                }
                runs[f"drain of {count}" + " into a quota" * has_quota].append(run)
    goal_to = _OTHER if checkout else _PLAIN
    return [row for what in runs for row in _rows(what, runs[what], "wall_s", goal_to)]


PARTS: Final = {
    "named-writes": (_measure_direct, _DIRECT_METHOD),
    "named-drain": (_measure_drain, _DRAIN_METHOD),
}


def measure(effort: Effort, parts: Sequence[str] = (), checkout: Path | None = None) -> Figure:
    """Measure some of PARTS, or all. `checkout` adds a side with other code, and without keys."""
    chosen = [PARTS[name] for name in PARTS if name in parts or not parts]
    try:
        rows = tuple(row for measure_rows, _ in chosen for row in measure_rows(effort, checkout))
    except KvError as error:
        raise CannotMeasure(repr(error)) from error
    method = " ".join([_METHOD, *(method for _, method in chosen)])
    return Figure("idempotency", method, effort.repetitions, rows)
