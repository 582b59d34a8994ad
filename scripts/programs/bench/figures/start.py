"""Measures how long the start of a node takes when its store has many keys."""

import time

from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.apply import write_alone
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import STORE_DIRECTORY
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.fill_keys import fill
from scripts.programs.bench.results import Figure, Row, Spread, at_most
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.process_usage import anonymous_mb

VALUE = b"v" * 200
KEYS_PER_WRITE = 500  # a write must fit into one entry of the log
WRITES_PER_TRANSACTION = 40
START_SECONDS_MAX, NODE_MB_MAX = 2.0, 100.0


def measure(effort: Effort) -> Figure:
    keys = effort.pick(200_000, 10_000_000)
    seconds, memory = [], []
    with Cluster(1) as running:
        node = running.leader()
        namespace = fill(node, 1, VALUE)
        node.stop()
        effort.show(f"start: writing {keys} keys into the store")
        _fill_store(node, NamespaceId(bytes.fromhex(namespace)), keys)
        for number in range(effort.repetitions):
            effort.show(f"start: {number + 1} of {effort.repetitions}")
            began = time.monotonic()
            node.start()
            seconds.append(time.monotonic() - began)
            memory.append(anonymous_mb(node.pids()["node"]))
            node.stop()
    method = (
        f"a stopped node whose store has {keys} keys of {len(VALUE)} B is started, until it is "
        "ready; then the anonymous memory of its node process (RssAnon, 10^6 bytes) is measured."
    )
    cells = {"seconds": Spread.of(seconds), "node_mb": Spread.of(memory)}
    budgets = (at_most(START_SECONDS_MAX, "seconds"), at_most(NODE_MB_MAX, "node_mb"))
    return Figure("start", method, effort.repetitions, (Row(f"{keys} keys", cells, budgets),))


def _fill_store(node: Node, namespace: NamespaceId, keys: int) -> None:
    """Write keys into the store of a stopped leader, as entries of its own log."""
    with LmdbStore.open(node.directory / STORE_DIRECTORY) as store:
        for first in range(0, keys, KEYS_PER_WRITE * WRITES_PER_TRANSACTION):
            with store.write() as txn:
                firsts = range(first, keys, KEYS_PER_WRITE)[:WRITES_PER_TRANSACTION]
                for numbers in (
                    range(start, min(keys, start + KEYS_PER_WRITE)) for start in firsts
                ):
                    puts = [Put(namespace, b"key/%09d" % number, VALUE) for number in numbers]
                    outcome = write_alone(txn, puts, clock_ms=1)
                    assert outcome.ending is Ending.ACKED, outcome
