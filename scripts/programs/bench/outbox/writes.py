"""The writes of all parts, and the processor time that they take in each kind of process."""

import random
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import repeat
from typing import Final

from kvp2p import Client
from scripts.programs.bench.figures.clients import PREFIX, with_token
from scripts.programs.bench.peers import protocols
from scripts.programs.bench.peers.load_client import Load
from scripts.programs.bench.peers.namespaces import Namespace, status_of
from scripts.programs.bench.peers.templates import NATIVE_PUT
from scripts.programs.bench.results import Budget, CannotMeasure, Row, Spread
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.process_usage import cpu_seconds

LONG_REPETITIONS_MAX: Final = 3  # of a part that takes half a minute for each
DRAIN_SECONDS_MAX: Final = 600.0
_QUEUED_PUT: Final = NATIVE_PUT._replace(head=NATIVE_PUT.head + "Prefer: respond-async\n")
_OF_MEMBER: Final = {"members_µs": "node", "publishers_µs": "publisher"}

Cells = dict[str, float]  # of one repetition, by column


def new_numbers() -> Iterator[int]:
    """Return the numbers of random keys that do not repeat, without end."""
    return map(random.getrandbits, repeat(64))


def new_namespace(running: Cluster, title: str) -> Namespace:
    """Create a namespace, with a limited token. Requests name it by its title."""
    made = Namespace.create(status_of(running), title)
    limited = with_token(made, "read", "write", prefixes=[PREFIX])
    return limited._replace(address=limited.address._replace(namespace=title))


def puts(
    node: Node, namespace: Namespace, numbers: Iterator[int], *, is_named: bool = False
) -> Load:
    """Return PUTs for a node. An edge must queue them. `is_named` adds idempotency keys."""
    template, status = (_QUEUED_PUT, 202) if node.is_edge else (NATIVE_PUT, 200)
    template = template.with_idempotency_key() if is_named else template
    requests = template.requests(namespace.address, numbers)
    return Load(node.data_port, (), protocols.http(requests, status=status))


def require_keys(admin: Client, title: str, expected: int) -> None:
    """Raise CannotMeasure unless a namespace has this many keys."""
    if (found := sum(1 for _ in admin.list(title, PREFIX))) != expected:
        raise CannotMeasure(f"{title} has {found} keys, and not {expected}")


class ProcessorTimes:
    """The processor time of a cluster from now on. No process may end meanwhile."""

    def __init__(self, running: Cluster) -> None:
        self._nodes = [node for node in running.nodes if node.is_alive()]
        self._before = self._seconds()

    def cells(self, writes: int) -> Cells:
        """Return the time for each write. A column is the sum over all nodes."""
        return {
            column: (seconds - self._before[column]) * 1e6 / writes
            for column, seconds in self._seconds().items()
        }

    def _seconds(self) -> Cells:
        seconds: Cells = defaultdict(float)
        for node in self._nodes:
            if not (pids := node.pids()):
                raise CannotMeasure(f"{node.name} has ended")
            seconds["gateways_µs"] += cpu_seconds(pids["gateways"])
            kinds = {"edge_µs": "node"} if node.is_edge else _OF_MEMBER
            for column, kind in kinds.items():
                seconds[column] += cpu_seconds([pids[kind]] if pids.get(kind) else [])
        return seconds


def row_of(what: str, runs: Sequence[Mapping[str, float]], *budgets: Budget) -> Row:
    """Return the row for the cells of all repetitions."""
    return Row(what, {name: Spread.of([run[name] for run in runs]) for name in runs[0]}, budgets)
