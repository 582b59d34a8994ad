"""Measures how long a new edge needs for many keys, against a new member."""

import shutil
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import cycle, islice
from random import Random
from typing import NamedTuple

from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.edges.shown import fetching_in
from kvp2p.core.ids import NamespaceId, Stamp
from kvp2p.core.limits import STAMP_MAX
from kvp2p.core.state.apply import apply_batch, write_alone
from kvp2p.core.state.batches import LogTrim
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import STORE_DIRECTORY, Replica
from scripts.programs.bench.arrival_time import ARRIVE_SECONDS_MAX, measure_arrival
from scripts.programs.bench.edges.costs import PRICES, prices
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures.bootstrap import has_all
from scripts.programs.bench.figures.start import KEYS_PER_WRITE
from scripts.programs.bench.fill_keys import NAMESPACE, fill
from scripts.programs.bench.results import CannotMeasure, Row, Spread, at_most
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.process_usage import anonymous_mb, cpu_seconds

KEYS = 2_000_000
RATIO_MAX = 1.5
METHOD = (
    f"Many keys: one member has {KEYS} random keys, with prices of about 150 B of JSON. A new "
    "member and a new edge copy them in turn, from `snapshot_started` in their log until their "
    "store has all keys. Processor time is that of both node processes and the publisher, with "
    "the start of the new node. Memory is the anonymous memory of the edge's node process after it."
)
_COPYING = ("node", "publisher")
_KEYS_PER_TRANSACTION = 500_000  # with random keys, each transaction writes nearly all pages


class _Copy(NamedTuple):
    seconds: float
    cpu_seconds: float
    node_mb: float


def measure_rows(effort: Effort) -> tuple[Row, ...]:
    """Return the row."""
    keys = effort.pick(20_000, KEYS)
    with Cluster(1) as running:
        effort.show(f"edges: writing {keys} keys into the store")
        _fill(running.leader(), keys)
        runs = []
        for number in range(effort.repetitions):
            effort.show(f"edges: a new member and a new edge, {number + 1} of {effort.repetitions}")
            runs.append((_copy(running, keys, None), _copy(running, keys, {"read": [NAMESPACE]})))
    cells = {
        "ratio": Spread.of([edge.seconds / member.seconds for member, edge in runs]),
        "edge_s": Spread.of([edge.seconds for _, edge in runs]),
        "member_s": Spread.of([member.seconds for member, _ in runs]),
        "cpu_ratio": Spread.of([edge.cpu_seconds / member.cpu_seconds for member, edge in runs]),
        "edge_node_mb": Spread.of([edge.node_mb for _, edge in runs]),
    }
    what = f"the first copy of {keys} keys, against a member"
    return (Row(what, cells, (at_most(RATIO_MAX, "ratio"),)),)


def _fill(node: Node, keys: int) -> None:
    """Write into the store while the node is stopped. Trim the log, as the node would later."""
    namespace = NamespaceId(bytes.fromhex(fill(node, 1, b"")))
    node.stop()
    random = Random(0)
    values = islice(cycle(prices(min(keys, PRICES)).values()), keys - 1)
    puts = (Put(namespace, b"price/%016x" % random.getrandbits(64), value) for value in values)
    with LmdbStore.open(node.directory / STORE_DIRECTORY) as store:
        for _ in range(0, keys, _KEYS_PER_TRANSACTION):
            with store.write() as txn:
                share = islice(puts, _KEYS_PER_TRANSACTION)
                while write := list(islice(share, KEYS_PER_WRITE)):
                    outcome = write_alone(txn, write, clock_ms=1)
                    assert outcome.ending is Ending.ACKED, outcome
                apply_batch(txn, LogTrim(txn.position, Stamp(STAMP_MAX), 0, keys))
    node.start()


def _copy(running: Cluster, keys: int, rights: Mapping[str, Sequence[str]] | None) -> _Copy:
    """Add a member, or with `rights` an edge, and stop it again."""
    source = running.leader()
    new = running.node(running.control.join({}, rights=rights))
    before_s = _cpu_seconds_of(source)
    start = partial(running.control.run, new.name, timeout_s=ARRIVE_SECONDS_MAX)
    seconds = measure_arrival(start, new.directory, "snapshot_started", has_all)
    used_s = _cpu_seconds_of(source) + _cpu_seconds_of(new) - before_s
    copy = _Copy(seconds, used_s, anonymous_mb(new.pids()["node"]))
    with Replica(new.directory) as replica, replica.store.read() as txn:
        if (copied := fetching_in(txn).rows) != keys:
            raise CannotMeasure(f"{new.name} has {copied} of {keys} keys")
    new.stop()  # the removal of a member would change the signing key during the next copy
    shutil.rmtree(new.directory / STORE_DIRECTORY)
    return copy


def _cpu_seconds_of(node: Node) -> float:
    return cpu_seconds([pid for name, pid in node.pids().items() if pid and name in _COPYING])
