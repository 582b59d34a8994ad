"""Measures how fast a real edge fills its outbox, and how fast the outbox drains.

To cut the edge off, all members stop. The fault proxy would slow down the links that are measured.
"""

import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Final

import lmdb

from kvp2p import Client
from kvp2p.core.edges.outbox.store import FAILED, WAITING
from kvp2p.store.lmdb_environment import MAP_BYTES_DEFAULT
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures.clients import PREFIX, output_of
from scripts.programs.bench.outbox.writes import (
    DRAIN_SECONDS_MAX,
    LONG_REPETITIONS_MAX,
    Cells,
    ProcessorTimes,
    new_namespace,
    new_numbers,
    puts,
    require_keys,
    row_of,
)
from scripts.programs.bench.peers.namespaces import Namespace, bulk_body
from scripts.programs.bench.results import CannotMeasure, Row, at_least, at_most
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.load_generator import percentile

CONNECTIONS: Final = 128
SHARE_OF_SECONDS: Final = 0.4  # of `--seconds`, for each load
QUEUE_METHOD: Final = (
    "Queue: the single member has no edges. The edge belongs to another member, and holds the "
    "namespace. With an uplink, that member applies the queued writes meanwhile, on the same "
    "processors and the same disk."
)
DRAIN_METHOD: Final = (
    f"Drain, at most {LONG_REPETITIONS_MAX} repetitions: an edge of three members queues single "
    "PUTs while it is cut off. The time counts from its first receipt until its last. It holds "
    "their namespace, so it also stores the committed writes. `kvp2p import` then writes the same "
    "keys at the leader, into a namespace that the edge does not hold."
)
_HELD: Final = "orders*"
_POLL_SECONDS: Final = 0.01
_PUT, _LINKED, _CUT_OFF = "PUT at a single member", "queued, with an uplink", "queued, cut off"


class Shop:
    """The only edge of a cluster."""

    def __init__(self, running: Cluster, admin: Client) -> None:
        self._running = running
        self._admin = admin
        self.edge = running.add_edge(read=[_HELD], queue=[_HELD], site="shop")

    def new_namespace(self, title: str) -> Namespace:
        """Create a namespace, and wait until the edge has it and its token."""
        namespace = new_namespace(self._running, title)
        self._admin.wait(title, self._admin.put(title, "opened", ""))
        return namespace

    @contextmanager
    def cut_off(self) -> Iterator[None]:
        """Stop the members. After the block, the edge is paused until they have a leader."""
        members = self._running.members
        for member in members:
            member.stop()
        yield
        with self._running.pause(self.edge):
            self._running.control.run(*(member.name for member in members))
            self._running.control.wait_for_leader()

    def wait_for_outbox(self, waiting_max: int) -> None:
        """Wait until at most this many writes wait. This reads the store, and disturbs no node.

        It uses LMDB directly, because another commit may have other tables.
        """
        deadline = time.monotonic() + DRAIN_SECONDS_MAX
        path = str(self.edge.data_file.parent)
        with lmdb.open(path, MAP_BYTES_DEFAULT, readonly=True, max_dbs=2) as store:
            tables = [store.open_db(name.encode(), create=False) for name in (WAITING, FAILED)]
            while True:
                with store.begin() as txn:
                    waiting, failed = (txn.stat(table)["entries"] for table in tables)
                if failed or time.monotonic() > deadline:
                    raise CannotMeasure(f"{waiting} writes wait, and {failed} failed")
                if waiting <= waiting_max:
                    return
                time.sleep(_POLL_SECONDS)

    def catch_up(self, title: str) -> None:
        """Wait until all queued writes are applied, and all nodes show them."""
        self.wait_for_outbox(0)
        self._admin.wait(title, timeout_s=DRAIN_SECONDS_MAX)


def measure_queue(effort: Effort) -> list[Row]:
    """Return the rows of the part `queue`."""
    runs: dict[tuple[int, str], list[Cells]] = defaultdict(list)
    seconds = effort.seconds * SHARE_OF_SECONDS
    with Cluster(1) as single, Cluster(1) as running, running.leader().client() as admin:
        shop, (member,) = Shop(running, admin), single.members
        direct, orders = new_namespace(single, "direct"), shop.new_namespace("orders")

        def measure(what: str, at: Cluster, node: Node, namespace: Namespace) -> None:
            for connections in (1, CONNECTIONS):
                runs[connections, what].append(
                    _time_puts(at, node, namespace, connections, seconds)
                )

        for number in range(effort.repetitions):
            effort.show(f"outbox: queue, repetition {number + 1}")
            measure(_PUT, single, member, direct)
            measure(_LINKED, running, shop.edge, orders)
            with shop.cut_off():
                measure(_CUT_OFF, running, shop.edge, orders)
            shop.catch_up("orders")
    rows = []
    for connections, column, goal in (
        (1, "p50_ms", at_most(1, "p50_to_put")),
        (CONNECTIONS, "per_s", at_least(1, "rate_to_put")),
    ):
        beside = runs[connections, _PUT]
        rows.append(row_of(f"{_PUT} × {connections}", beside))
        for what in (_LINKED, _CUT_OFF):
            for run, put in zip(runs[connections, what], beside, strict=True):
                run[goal.column] = run[column] / put[column]
            rows.append(row_of(f"{what} × {connections}", runs[connections, what], goal))
    return rows


def _time_puts(
    running: Cluster, node: Node, namespace: Namespace, connections: int, seconds: float
) -> Cells:
    with puts(node, namespace, new_numbers()).client(connections) as client:
        client.run(seconds, 1)
        times, began = ProcessorTimes(running), time.perf_counter()
        durations = sorted(client.run(seconds))
        return {
            "per_s": len(durations) / (time.perf_counter() - began),
            "p50_ms": percentile(durations, 50) * 1e3,
            "p99_ms": percentile(durations, 99) * 1e3,
            **times.cells(len(durations)),
        }


def measure_drain(effort: Effort) -> list[Row]:
    """Return the rows of the part `drain`."""
    keys = effort.pick(2_000, 100_000)
    drains, imports = [], []
    with Cluster(3) as running, running.leader().client() as admin:
        shop = Shop(running, admin)
        for number in range(min(effort.repetitions, LONG_REPETITIONS_MAX)):
            effort.show(f"outbox: drain, repetition {number + 1}")
            numbers = list(islice(new_numbers(), keys))
            drained = time_drain(running, shop, shop.new_namespace(f"orders-{number}"), numbers)
            imports.append(_time_import(running, f"import-{number}", numbers))
            drains.append({**drained, "to_import": drained["wall_s"] / imports[-1]["wall_s"]})
            for title in (f"orders-{number}", f"import-{number}"):
                admin.wait(title)
                require_keys(admin, title, keys)
    return [
        row_of(f"import of {keys} keys", imports),
        row_of(f"{keys} waiting writes drain", drains, at_most(2, "to_import")),
    ]


def time_drain(
    running: Cluster,
    shop: Shop,
    namespace: Namespace,
    numbers: list[int],
    *,
    is_named: bool = False,
) -> Cells:
    """Queue a PUT for each number while the edge is cut off, and measure the drain."""
    load = puts(shop.edge, namespace, iter(numbers), is_named=is_named)
    with shop.cut_off():
        left = len(numbers)
        for connections in (CONNECTIONS, 1):  # many connections overshoot a count
            with load.client(connections) as client:
                left -= len(client.run(DRAIN_SECONDS_MAX, left - connections + 1))
    shop.wait_for_outbox(len(numbers) - 1)
    times, began = ProcessorTimes(running), time.perf_counter()
    shop.wait_for_outbox(0)
    cells = {"wall_s": time.perf_counter() - began, **times.cells(len(numbers))}
    shop.catch_up(namespace.address.namespace)
    return cells


def _time_import(running: Cluster, title: str, numbers: list[int]) -> Cells:
    namespace, file = new_namespace(running, title), running.directory / "keys.json"
    file.write_bytes(bulk_body(numbers))
    times, began = ProcessorTimes(running), time.perf_counter()
    output_of(
        sys.executable, "-m", "kvp2p", "import", title, "--prefix", PREFIX, file, at=namespace
    )
    return {"wall_s": time.perf_counter() - began, **times.cells(len(numbers))}
