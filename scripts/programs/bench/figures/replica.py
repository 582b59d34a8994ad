"""Compares `kvp2p.Replica.get` with a plain LMDB get of the same rows. Each read has its own
transaction.
"""

import time
from collections.abc import Callable

from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables.layout import ROWS
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.fill_keys import fill
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_least
from scripts.programs.cluster.cluster import Cluster

KEYS = 10_000
VALUE_BYTES = 200
RATIO_MIN = 0.7  # the budget


def measure(effort: Effort) -> Figure:
    seconds = effort.seconds / 4
    ours, plain = [], []
    with Cluster(1) as running:
        namespace = fill(running.leader(), KEYS, b"v" * VALUE_BYTES)
        effort.show(f"Replica.get and LMDB get in turn: {effort.repetitions} × {seconds:g} s each")
        with Replica(running.leader().directory) as replica:
            for _ in range(effort.repetitions):
                ours.append(rate_of(replica_getter(replica, namespace, KEYS), KEYS, seconds))
                plain.append(rate_of(_plain_getter(replica, namespace, KEYS), KEYS, seconds))
    method = (
        f"one process reads {KEYS} keys of {VALUE_BYTES} B one after the other, each in its own "
        f"transaction. It reads for {seconds:g} s with Replica.get, then as long with py-lmdb's "
        "Transaction.get from the same file, and so on in turn. Each ratio compares two successive "
        "runs."
    )
    ratios = [mine / theirs for mine, theirs in zip(ours, plain, strict=True)]
    cells = {"per_s": Spread.of(ours), "ratio_to_lmdb": Spread.of(ratios)}
    rows = (
        Row("Replica.get", cells, (at_least(RATIO_MIN, "ratio_to_lmdb"),)),
        Row("LMDB get", {"per_s": Spread.of(plain)}),
    )
    return Figure("replica", method, effort.repetitions, rows)


def replica_getter(replica: Replica, namespace: str, keys: int) -> Callable[[], None]:
    names = [f"key/{number}" for number in range(keys)]

    def get_all() -> None:
        for name in names:
            if replica.get(namespace, name) is None:
                raise CannotMeasure(f"the replica does not have {name}")

    return get_all


def _plain_getter(replica: Replica, namespace: str, keys: int) -> Callable[[], None]:
    begin = replica.begin
    rows = replica.tables[ROWS]
    prefix = bytes.fromhex(namespace)
    names = [prefix + f"key/{number}".encode() for number in range(keys)]

    def get_all() -> None:
        for name in names:
            with begin(rows) as transaction:
                if transaction.get(name) is None:
                    raise CannotMeasure(f"LMDB does not have {name!r}")

    return get_all


def rate_of(read_all: Callable[[], None], keys: int, seconds: float) -> float:
    """Call `read_all`, which reads `keys` keys, for `seconds`. Return the reads per second."""
    rounds = 0
    began = time.perf_counter()
    while (elapsed := time.perf_counter() - began) < seconds or not rounds:
        read_all()
        rounds += 1
    return rounds * keys / elapsed
