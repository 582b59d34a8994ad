"""Measures reads of a store that is not in the page cache: their time, and the bytes read.

The kernel keeps pages that a process has mapped. So the node is stopped before its file is dropped
from the cache. Another checkout runs on the same file, in turn with this one.
"""

import math
import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

from kvp2p.client import KeyPut
from kvp2p.core.limits import BULK_ITEMS_MAX
from kvp2p.server.offline.encrypt_node import encrypt_node
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers.namespaces import Namespace, bulk_body, status_of
from scripts.programs.bench.peers.templates import PLAIN_GET, PLAIN_KEY
from scripts.programs.bench.results import Budget, CannotMeasure, Figure, Row, Spread, at_most
from scripts.programs.cluster.cluster import Cluster, master_key
from scripts.programs.cluster.node import Node, set_checkout
from scripts.programs.process_usage import disk_use

GET_KB_MAX, SLOWDOWN_MAX = 32.0, 1.3
SIZES = {"5 kB": 5_000, "32 KiB": 32_768, "40 kB": 40_000, "300 kB": 300_000, "5 MB": 5_000_000}
SMALL_GETS, LARGE_GETS, LISTS = 100, 20, 5
SMALL, LIST, WARM_UP, BACKUP = "GET of 200 B", "list of 1000 keys", "warming up", "backup"
LARGE_LIST = "list of 100 keys with 32 KiB"


class _Cost(NamedTuple):
    ms: float
    read_kb: float


_Costs = Iterator[tuple[str, _Cost]]


def measure(effort: Effort, checkout: Path | None = None, keys: int = 0) -> Figure:
    """Measure the figure. `keys` replaces the usual number of small values."""
    keys = keys or effort.pick(40_000, 400_000)
    counts = {what: max(2, keys * 100 // size) for what, size in SIZES.items()}
    sides = [None, checkout] if checkout else [None]
    runs: dict[str, list[list[_Cost]]] = {}
    for remark in ("", ", encrypted"):
        with Cluster(1) as running:
            node = running.leader()
            effort.show(f"cold{remark}: writing the values")
            if remark:
                encrypt_node(node.directory, master_key(running.directory))
            namespace = Namespace.create(status_of(running), "bench")
            cases = [partial(_get_large_values, node, counts)]
            if not remark:
                _put_small_values(namespace, keys)
                cases.append(partial(_use_small_values, node, namespace, keys))
            _put_large_values(node, counts)
            for repetition in range(effort.repetitions):
                effort.show(f"cold{remark}: repetition {repetition + 1} of {effort.repetitions}")
                for index, side in enumerate(sides):
                    set_checkout(node.directory, side)
                    for case in cases:
                        for what, cost in case(random.Random(repetition)):
                            runs.setdefault(what + remark, [[] for _ in sides])[index].append(cost)
    method = (
        f"one node has {keys} small values, written in random order, and {keys / 1e4:g} MB of each "
        "larger size, written in the order of their keys. It starts with its file dropped from the "
        "page cache. One client then makes "
        f"{SMALL_GETS} GETs of random small values, {LISTS} lists, or {LARGE_GETS} GETs of each "
        "size but at most half of them. The numbers are for one request. Warming up is "
        f"{keys // 4} random GETs on 32 connections, together. A backup includes the start of its "
        "command. `slowdown` is the time divided by that of the other checkout."
    )
    rows = tuple(_row(what, *costs) for what, costs in runs.items())
    return Figure("cold", method, effort.repetitions, rows)


def _row(what: str, this: list[_Cost], other: list[_Cost] | None = None) -> Row:
    cells = {"ms": Spread.of([cost.ms for cost in this])}
    if what != BACKUP:
        cells["read_kb"] = Spread.of([cost.read_kb for cost in this])
    budgets: list[Budget] = [at_most(GET_KB_MAX, "read_kb")] if what == SMALL else []
    if other:
        pairs = zip(this, other, strict=True)
        cells["slowdown"] = Spread.of([ours.ms / theirs.ms for ours, theirs in pairs])
        if what != BACKUP:
            cells["other_read_kb"] = Spread.of([cost.read_kb for cost in other])
        if what not in (SMALL, LIST, WARM_UP) and not what.startswith(LARGE_LIST):
            budgets.append(at_most(SLOWDOWN_MAX, "slowdown"))
    return Row(what, cells, tuple(budgets))


def _put_small_values(namespace: Namespace, keys: int) -> None:
    numbers = random.sample(range(keys), keys)
    for first in range(0, keys, BULK_ITEMS_MAX):
        namespace.write_bulk(bulk_body(numbers[first : first + BULK_ITEMS_MAX], PLAIN_KEY))


def _put_large_values(node: Node, counts: dict[str, int]) -> None:
    with node.client() as client:
        for what, size in SIZES.items():
            numbers = range(counts[what])
            puts = [KeyPut(f"{size}-{number}", random.randbytes(size)) for number in numbers]
            client.put_many("bench", puts)


def _get_large_values(node: Node, counts: dict[str, int], chance: random.Random) -> _Costs:
    _start_cold(node)
    for what, size in SIZES.items():
        numbers = chance.sample(range(counts[what]), min(LARGE_GETS, counts[what] // 2))
        yield f"GET of {what}", _cost_of_gets(node, [f"/{size}-{each}" for each in numbers])
    _start_cold(node)
    yield LARGE_LIST, _cost_of_gets(node, [f"?prefix={SIZES['32 KiB']}-&limit=100"])


def _use_small_values(node: Node, namespace: Namespace, keys: int, chance: random.Random) -> _Costs:
    names = [PLAIN_KEY % number for number in chance.sample(range(keys), SMALL_GETS)]
    _start_cold(node)
    yield SMALL, _cost_of_gets(node, [f"/{name}" for name in names])
    _start_cold(node)
    starts = chance.sample(range(1, 10), LISTS)
    yield LIST, _cost_of_gets(node, [f"?prefix={PLAIN_KEY % start}" for start in starts])
    _start_cold(node)
    with namespace.load(PLAIN_GET, keys).client(32) as client:
        yield WARM_UP, _cost_of(node, partial(client.run, math.inf, keys // 4), 1)
    _start_cold(node)
    yield BACKUP, _cost_of(node, partial(_back_up, node), 1)


def _start_cold(node: Node) -> None:
    node.stop()
    with node.data_file.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    node.start()
    node.ask("GET", "/v1/bench/missing")  # a gateway first reads the token and the namespaces


def _cost_of_gets(node: Node, paths: list[str]) -> _Cost:
    host, headers = f"127.0.0.1:{node.data_port}", {"Authorization": f"Bearer {node.token}"}
    with closing(HTTPConnection(host)) as connection:

        def get_all() -> None:
            for path in paths:
                connection.request("GET", f"/v1/bench{path}", headers=headers)
                response = connection.getresponse()
                if not response.read() or response.status != 200:
                    raise CannotMeasure(f"GET {path}: {response.status}")

        return _cost_of(node, get_all, len(paths))


def _back_up(node: Node) -> None:
    file = node.directory.with_name("cold.backup")
    if (done := node.command("backup", node.directory, file)).returncode:
        raise CannotMeasure(f"the backup has failed: {done.stderr}")
    file.unlink()


def _cost_of(node: Node, work: Callable[[], object], requests: int) -> _Cost:
    gateways = node.pids()["gateways"]
    before, began = disk_use(gateways), time.perf_counter()
    work()
    seconds = time.perf_counter() - began
    read_bytes = disk_use(gateways).read_bytes - before.read_bytes
    return _Cost(seconds * 1e3 / requests, read_bytes / 1e3 / requests)
