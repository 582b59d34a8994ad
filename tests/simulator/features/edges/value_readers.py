"""The clients that read large values through the caches of edges.

Decides: which edge reads which value.
Keeps true: it raises an alarm unless all of this holds.
* B6. A read gets exactly the value that was written with its row.
* B7. If the members no longer have a row, its read fails only when the edge shows another one.
A read finds its row as any other read does. So the inspector checks that this row is neither older
than an earlier one, nor absent.
"""

from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import Final

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import (
    chunk_id,
    listed_chunks,
)
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.chunk_rows import shown_of, shown_row
from kvp2p.store.reads.cached_values import needs_cache
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.hosts import EdgeHost
from tests.simulator.features.edges.inspector import Inspector, visible_namespaces
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.world.virtual_time import MS

_THINK_MS: Final = 250
_KEYS: Final = 5


class ValueReaders:
    """Acts until `is_stopped` is set. It writes large values to `namespace`."""

    def __init__(self, inspector: Inspector, namespace: NamespaceId, random: Random) -> None:
        self.is_stopped = False
        self._inspector = inspector
        self._mesh = inspector.mesh
        self._namespace = namespace
        self._random = random

    def start(self) -> None:
        """Begin to act."""
        self._mesh.cluster.schedule.after(self._random.expovariate(1 / _THINK_MS) * MS, self._act)

    def _act(self) -> None:
        if self.is_stopped:
            return
        self.start()
        edge = self._random.choice(self._mesh.edges)
        if self._random.random() < 0.15:
            self._write()
        elif edge.is_alive and (found := list(cached_rows(edge))):
            self.read(edge, *self._random.choice(found))

    def _write(self) -> None:
        """Write a value in chunks. In a run with a bucket, it may become an object."""
        cluster, random = self._mesh.cluster, self._random
        if not cluster.alive():
            return
        host = random.choice(cluster.alive())
        key = b"large %d" % random.randrange(_KEYS)
        put = Put(self._namespace, key, random.randbytes(2_500), is_chunked=True)
        cluster.write(host, put)

    def read(
        self, edge: EdgeHost, at: RowKey, row: bytes, on_end: Callable[[str], None] | None = None
    ) -> None:
        """Read a value. `on_end` gets the failure, or ""."""

        def on_value(chunks: list[bytes], failure: str) -> None:
            self._inspector.alarm(edge.name, self._check(edge, at, row, chunks, failure))
            if on_end is not None:
                on_end(failure)

        edge.cache.read(at, row, on_value)

    def _check(
        self, edge: EdgeHost, at: RowKey, row: bytes, chunks: list[bytes], failure: str
    ) -> Iterator[Problem]:
        if not failure and tuple(map(chunk_id, chunks)) != listed_chunks(row).ids:
            yield Problem("B6", f"has read other bytes than those of {at[1]!r}")
        if "does not have this version" in failure:
            with edge.store.read() as txn:
                is_shown = at[0] in visible_namespaces(txn) and shown_row(txn, *at) == row
            may_fork = self._mesh.cluster.recorder.ledger.may_fork
            if is_shown and not Exemption.AFTER_A_FORK.applies(may_fork):
                yield Problem("B7", f"gives up {at[1]!r} before it shows the newer row")

    def read_misses(self, edges: list[EdgeHost]) -> dict[str, str]:
        """Let each edge read some values at once. The result has the open and the failed reads."""
        failures: dict[str, str] = {}

        def on_end(name: str, failure: str) -> None:
            failures[name] = failure
            if not failure:
                del failures[name]

        for edge in edges:
            edge.cache.values.clear()
        for edge in edges:
            found = [cached for cached in cached_rows(edge) if cached[0][0] == self._namespace]
            for at, row in found[:3]:
                name = f"{at[1]!r} at {edge.name}"
                failures[name] = "it waits"
                self.read(edge, at, row, partial(on_end, name))
        return failures


def cached_rows(edge: EdgeHost) -> Iterator[tuple[RowKey, bytes]]:
    """Iterate over the rows that readers see, and whose values the store does not have."""
    with edge.store.read() as txn:
        for namespace in sorted(visible_namespaces(txn)):
            for key, stored in txn.rows(namespace):
                if (row := shown_of(txn, stored)) is not None and needs_cache(txn, row):
                    yield (namespace, key), row
