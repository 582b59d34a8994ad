"""Compares a node with an encrypted store to a node without one: reads, lists, GET and PUT.

Both nodes run during the whole measurement, and are measured in turn.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack

from kvp2p.server.offline.encrypt_node import encrypt_node
from kvp2p.store.reads.replica import Replica
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures.replica import rate_of, replica_getter
from scripts.programs.bench.fill_keys import fill
from scripts.programs.bench.peers.namespaces import Namespace, status_of
from scripts.programs.bench.peers.templates import NATIVE_GET, NATIVE_PUT
from scripts.programs.bench.results import Figure, Row, Spread
from scripts.programs.cluster.cluster import Cluster, master_key

KEYS = 10_000
VALUE_BYTES = 200
CASES = (("GET", NATIVE_GET, 32), ("PUT", NATIVE_PUT, 128))


def measure(effort: Effort) -> Figure:
    seconds = effort.seconds / 4
    with ExitStack() as stack:
        plain, encrypted = (stack.enter_context(Cluster(1)) for _ in range(2))
        encrypt_node(encrypted.leader().directory, master_key(encrypted.directory))
        pair = plain, encrypted
        namespaces = [fill(running.leader(), KEYS, b"v" * VALUE_BYTES) for running in pair]
        replicas = [stack.enter_context(Replica(running.leader().directory)) for running in pair]
        opened = list(zip(replicas, namespaces, strict=True))
        effort.show("Replica.get and Replica.list")
        gets = [replica_getter(replica, namespace, KEYS) for replica, namespace in opened]
        lists = [_lister(replica, namespace) for replica, namespace in opened]
        rows = []
        for what, readers in (("Replica.get", gets), ("keys in Replica.list", lists)):
            runs = [
                (rate_of(readers[0], KEYS, seconds), rate_of(readers[1], KEYS, seconds))
                for _ in range(effort.repetitions)
            ]
            rows.append(_compare(what, runs))
        served = [Namespace.create(status_of(running), "http") for running in pair]
        for namespace in served:
            namespace.fill(KEYS)
        for kind, template, connections in CASES:
            loads = [namespace.load(template, KEYS) for namespace in served]
            measured = [
                [load.measure(connections, effort.seconds) for load in loads]
                for _ in range(effort.repetitions)
            ]
            name = f"{kind} × {connections}"
            rows.append(
                _compare(
                    name,
                    [
                        (plain_run.per_s, encrypted_run.per_s)
                        for plain_run, encrypted_run in measured
                    ],
                )
            )
            rates = [
                (1e6 / plain_run.server_us, 1e6 / encrypted_run.server_us)
                for plain_run, encrypted_run in measured
            ]
            rows.append(_compare(f"{name}, per processor", rates))
    method = (
        f"two nodes, one of them encrypted, each with {KEYS} keys of {VALUE_BYTES} B and one"
        f" gateway. They are measured in turn, for {seconds:g} s with Replica, and for"
        f" {effort.seconds:g} s over HTTP (× N: N connections). Each"
        " ratio compares two successive runs: 0.9 means that the encrypted node does 0.9 times as"
        " much. `per processor` counts only the processor time of the node. It leaves out the"
        " client and the waits for the disk."
    )
    return Figure("encryption", method, effort.repetitions, tuple(rows))


def _lister(replica: Replica, namespace: str) -> Callable[[], None]:
    def list_all() -> None:
        cursor = None
        while (cursor := replica.list(namespace, cursor=cursor).cursor) is not None:
            pass

    return list_all


def _compare(what: str, runs: Sequence[tuple[float, float]]) -> Row:
    """Return the row for successive runs of the plain node and the encrypted node."""
    return Row(
        what,
        {
            "plain_per_s": Spread.of([plain for plain, _ in runs]),
            "encrypted_per_s": Spread.of([encrypted for _, encrypted in runs]),
            "ratio": Spread.of([encrypted / plain for plain, encrypted in runs]),
        },
    )
