"""The clients that queue writes at edges, and that retry or drop the failed ones.

Decides: which edge gets which write. The writes share their keys with those of other clients, and
their counters with all edges.
Keeps true: the first operation of each write is unique, so that it can be found in a log. Only the
copies of a sale share theirs.
In and out: requests to edges out. `outbox_promises.py` judges what becomes of them.
"""

from collections import Counter
from functools import partial
from itertools import count
from random import Random
from typing import Final

from msgspec import structs

from kvp2p.core.data.operations import (
    Condition,
    Delete,
    Ending,
    IdempotencyKey,
    Outcome,
    Put,
    encode_amount,
)
from kvp2p.core.data.outbox import OutboxEntry, WriteId
from kvp2p.core.data.row import row_version
from kvp2p.core.edges.echoes import LARGE_BYTES
from kvp2p.core.edges.events import DropWrite, QueueWrite
from kvp2p.core.edges.outbox.store import FAILED
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import WRITE_DEADLINE_MS
from tests.simulator.features.edges.committed_log import State
from tests.simulator.features.edges.hosts import EdgeHost, OnOutcome
from tests.simulator.features.edges.inspector import Inspector
from tests.simulator.features.edges.outbox_promises import OutboxPromises, Queued, entries_of
from tests.simulator.history import INCREMENT_MARK
from tests.simulator.world.virtual_time import MS

_THINK_MS: Final = 800
_WRITES_FROM: Final = 3_000_000  # above the numbers of all other clients
_TOKEN_ID: Final = "0" * 16


class OutboxClients:
    """Acts until `is_stopped` is set. `answers` counts those of the edges by their codes."""

    def __init__(self, inspector: Inspector, random: Random) -> None:
        self.promises = OutboxPromises(inspector)
        self.is_stopped = False
        self.answers = Counter[str]()
        self._log = inspector.log
        self._mesh = inspector.mesh
        self._cluster = inspector.mesh.cluster
        self._random = random
        self._numbers = count(_WRITES_FROM)

    def start(self) -> None:
        """Begin to act."""
        self._cluster.schedule.after(self._random.expovariate(1 / _THINK_MS) * MS, self._act)

    def _act(self) -> None:
        if self.is_stopped:
            return
        self.start()
        edge = self._random.choice(self._mesh.edges)
        if edge.is_alive and self._random.random() < 0.4:
            self._retry_or_drop(edge)
        if self._random.random() < 0.02:  # more refusals than the cluster remembers
            self.queue(edge, 40, conditional_share=0.9)
        else:
            self.queue(edge, self._random.choice((1, 1, 3)))

    def queue(self, edge: EdgeHost, writes: int, conditional_share: float = 0.25) -> None:
        """Send some writes at once, if the edge runs."""
        random = self._random
        state = self._log.states.get(edge.machine.state.store.position, State())
        if self.is_stopped or not edge.is_alive or not state.titles:
            return
        permitted = sorted(state.matching(edge.machine.state.rights.queue))
        for _ in range(writes if permitted else 1):
            is_careful = permitted and random.random() < 0.95
            namespace = random.choice(permitted if is_careful else list(state.titles))
            first, *others = self._draw_operations(namespace)
            if random.random() < conditional_share:
                first = self._with_condition(first, state)
            if random.random() < 0.5:
                first = structs.replace(first, by_title=state.titles[namespace])
            self.send(edge, (first, *others))

    def _draw_operations(self, namespace: NamespaceId) -> tuple[Put | Delete, ...]:
        random = self._random
        key, other_key = (b"key %d" % number for number in random.sample(range(6), 2))
        value = b"queued" * random.choice((1, 1, 1, 200))
        if random.random() < 0.03:  # it comes back as an echo
            value *= LARGE_BYTES // len(value) + 1
        put = Put(namespace, key, value, expires_in=random.choice((0, 0, 3)), is_atomic=True)
        amount = encode_amount(random.choice((1, 10, -1_000)))
        increment = Put(namespace, b"sales", amount, is_atomic=True, is_increment=True)
        delete = Delete(namespace, other_key, is_atomic=True)
        shapes: list[tuple[Put | Delete, ...]] = [
            (put,),
            (increment,),
            (delete, delete),  # the first one gets a key of its own
            (put, increment),
            (put, delete, increment),
        ]
        return random.choice(shapes)

    def _with_condition(self, operation: Put | Delete, state: State) -> Put | Delete:
        row = state.rows.get((operation.namespace, operation.key))
        if row is not None and self._random.random() < 0.3:
            version = row_version(row)
            return structs.replace(operation, condition=Condition.VERSION_IS, if_version=version)
        condition = self._random.choice((Condition.ABSENT, Condition.PRESENT))
        return structs.replace(operation, condition=condition)

    def send(
        self,
        edge: EdgeHost,
        operations: tuple[Put | Delete, ...],
        key: IdempotencyKey | None = None,
        replaces: WriteId | None = None,
        on_outcome: OnOutcome = lambda _: None,
    ) -> None:
        """Queue a write at a running edge. With a `key`, it is a copy of a sale."""
        number = next(self._numbers)
        marked = operations if key else _marked(operations, number)
        write = Queued(number, edge, marked, self._cluster.schedule.now_ns, key)

        def ended(outcome: Outcome | None) -> None:
            on_outcome(outcome)
            if outcome is not None:
                self.answers[outcome.code or ("retried" if replaces else "queued")] += 1
                self.promises.on_answer(write, outcome)

        self.promises.on_sent(write)
        entry = OutboxEntry(write.operations, self._cluster.account, _TOKEN_ID, idempotency_key=key)
        deadline_ns = edge.now().mono_ns + WRITE_DEADLINE_MS * MS
        edge.request(lambda request: QueueWrite(request, entry, deadline_ns, replaces), ended)

    def _retry_or_drop(self, edge: EdgeHost) -> None:
        self.promises.look(edge)
        with edge.store.read() as txn:
            failed = list(entries_of(txn, FAILED).items())
        if not failed:
            return
        write_id, entry = self._random.choice(failed)
        known = [write for write in self.promises.directories[edge.store] if write.id == write_id]

        def ended(outcome: Outcome | None) -> None:
            for write in known:
                write.removals -= outcome is not None and outcome.ending is not Ending.ACKED

        for write in known:
            write.removals += 1
        if entry.operations and self._random.random() < 0.6:
            key = entry.idempotency_key and structs.replace(entry.idempotency_key, is_retry=True)
            self.send(edge, entry.operations, key, write_id, ended)
        else:
            edge.request(partial(DropWrite, write=write_id), ended)


def _marked(operations: tuple[Put | Delete, ...], number: int) -> tuple[Put | Delete, ...]:
    """Put the number of a write into its metadata and value, or into the key of a leading delete.

    The checker of the bucket would take a long value that is written twice for a move.
    """
    marked = list(operations)
    for index, operation in enumerate(operations):
        if isinstance(operation, Put) and operation.is_increment:
            marked[index] = structs.replace(operation, metadata=b"%s%d}" % (INCREMENT_MARK, number))
        elif isinstance(operation, Put):
            value = b"q%05d%b" % (number - _WRITES_FROM, operation.value[6:])
            metadata = b'{"queued":%d}' % number
            marked[index] = structs.replace(operation, value=value, metadata=metadata)
        elif index == 0:
            marked[index] = structs.replace(operation, key=b"absent %d" % number)
    return tuple(marked)
