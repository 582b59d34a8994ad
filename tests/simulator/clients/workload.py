"""The simulated clients: each session writes, reads and lists keys.

Decides: which operation comes next, at which node, and when.
Keeps true: a session has one write at a time. Every value is unique, so a checker can recognise
each write (C5). Conditional writes go to a few keys, so that several sessions often write the same
key. Their conditions use the version that the session saw last.
In and out: a cluster and a plan in. The cluster records what happens.
"""

import math
from dataclasses import dataclass
from random import Random

from msgspec import structs

from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
    UndeleteNamespace,
    is_large,
    operation_bytes,
)
from kvp2p.core.ids import NamespaceId, Version
from kvp2p.core.limits import ATOMIC_BYTES_MAX, WRITE_DEADLINE_MS
from tests.simulator.clients.chunked_uploads import CHUNK_BYTES, is_chunked
from tests.simulator.clients.contending_clients import ContendingClients
from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS, SECOND

NAMESPACES_MAX = 4
LONG_KEY_BYTES = 500  # with the namespace, this is too long for LMDB, so the store splits the key
BACK_OFF_MS = 150.0  # pause of a session after a write that was not acknowledged
TITLES = 6  # titles of namespaces: few, so that clients often use a title that exists
RACED_KEYS = 3  # keys of each namespace that conditional writes use
PAGE_KEYS_MAX = 8  # few, so that a list has several pages
WAIT_MS = 2_000  # timeout of a read that waits for a version
HURRIED_MS = 300
TIRED_FACTOR = 6
UNDELETE_CHANCE = 0.1  # that an action concerns a hidden namespace, if there may be one
# Observers read a value this many seconds after its expiry. A node may show an expired value for up
# to a second [C7], so by then every node must hide it.
READ_AFTER_EXPIRY_S = (2.5, 4.0)

Act = tuple[int, int]  # the number of a session, and the number of an action in this session


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadPlan:
    """How clients behave in one run. Each `…_share` is a share of all writes, unless a comment says
    otherwise.
    """

    sessions: int = 4
    think_ms: float = 200.0
    keys: int = 24
    delete_share: float = 0.15
    conditional_share: float = 0.1
    bulk_share: float = 0.05
    atomic_share: float = 0.7  # share of those writes of several operations that may be atomic
    namespace_share: float = 0.02
    hide_share: float = 0.0  # deletes of namespaces that can be undone
    rename_share: float = 0.005
    expiry_share: float = 0.0
    expires_in_s_max: int = 75
    large_share: float = 0.0
    chunked_share: float = 0.0
    give_up_share: float = 0.05  # share of uploads in which the client leaves before the end
    large_bytes: int = 40_000  # only a few of these values fit into a part of a snapshot
    # The share of acknowledged writes after which the session chooses a node, waits until this node
    # has the version of the write, and reads there.
    wait_share: float = 0.1
    list_share: float = 0.1  # share of all actions in which the session also lists keys
    linearizable_share: float = 0.2  # share of all actions that begin with a linearizable read
    hurried_share: float = 0.3  # writes with a deadline that is shorter than most cuts
    # The mean time between two actions of `contending_clients.py`. With 0, they do nothing.
    contend_ms: float = 0.0
    # After this many acknowledged writes all clients are slower, which saves processor time.
    tired_after: float = math.inf


class Workload:
    """All sessions of a run.

    With `only`, the sessions do only these actions. `shrinking.py` uses this to find out which
    actions make a run fail.

    A long run has a new workload for each week. Its sessions are numbered from `first_session` on,
    so each session of the run has its own number.
    """

    def __init__(
        self,
        cluster: Cluster,
        seeds: Seeds,
        plan: WorkloadPlan,
        only: frozenset[Act] | None = None,
        first_session: int = 1,
    ) -> None:
        self.cluster = cluster
        self.plan = plan
        self.namespaces: list[NamespaceId] = []
        self.hidden: list[NamespaceId] = []  # a client has tried to hide these
        self.is_stopped = False
        self.only = only
        self.acted: list[Act] = []  # in the order of time
        self.contenders = ContendingClients(cluster)
        self._seeds = seeds
        self._observers = seeds.random("observers")
        self.sessions = [
            _Session(self, number, seeds.child(f"session {number}"))
            for number in range(first_session, first_session + plan.sessions)
        ]

    def start(self) -> None:
        """Start all sessions."""
        for session in self.sessions:
            session.act_later()
        if self.plan.contend_ms:
            self._contend_later(1)

    def _contend_later(self, number: int) -> None:
        """Schedule an action of the contending clients. They count as session 0."""
        random = self._seeds.random(f"contended act {number}")

        def act() -> None:
            if self.is_stopped:
                return
            if self.only is None or (0, number) in self.only:
                self.acted.append((0, number))
                self.contenders.act(random)
            self._contend_later(number + 1)

        self.cluster.schedule.after(self.draw_pause_ms(random, self.plan.contend_ms) * MS, act)

    def draw_pause_ms(self, random: Random, usual_ms: float) -> float:
        """Return the time until the next action of a client."""
        is_tired = self.cluster.recorder.acked > self.plan.tired_after
        return random.expovariate(1.0) * usual_ms * (TIRED_FACTOR if is_tired else 1)

    def stop(self) -> None:
        """Let the sessions send no more writes.

        Observers continue to read, because most values expire after the last write.
        """
        self.is_stopped = True

    def look_after_expiry(self, put: Put) -> None:
        """Let observers read a value at random nodes shortly after its expiry."""

        def look() -> None:
            self.cluster.read(self._observers.choice(self.cluster.hosts), put.namespace, put.key)

        for after_s in READ_AFTER_EXPIRY_S:
            self.cluster.schedule.after((put.expires_in + after_s) * SECOND, look)

    def is_idle(self) -> bool:
        """Return whether no client waits for an outcome."""
        return not self.contenders.waiting and not any(
            session.is_waiting for session in self.sessions
        )


def _atomic_if_possible(operations: tuple[Operation, ...]) -> tuple[Operation, ...]:
    """Return the operations as an atomic write, or unchanged if a gateway would reject that."""
    changes = [operation for operation in operations if isinstance(operation, Put | Delete)]
    if (
        len({(operation.namespace, operation.key) for operation in changes}) < len(operations)
        or is_large(operations)
        or sum(map(operation_bytes, operations)) > ATOMIC_BYTES_MAX
    ):
        return operations
    return tuple(structs.replace(operation, is_atomic=True) for operation in changes)


class _Session:
    """One client.

    Each action has its own random generator, so leaving out an action does not change the others.
    """

    random: Random
    _large: Random
    _habits: Random
    _renames: Random

    def __init__(self, workload: Workload, number: int, seeds: Seeds) -> None:
        self.workload = workload
        self.cluster = workload.cluster
        self.number = number
        self.is_waiting = False
        self._seeds = seeds
        self._pace = seeds.random("pace")
        self._acts = 0
        self._values = 0
        self._seen: dict[tuple[NamespaceId, bytes], Version] = {}

    def act_later(self, at_least_ms: float = 0.0) -> None:
        delay_ms = at_least_ms + self.workload.draw_pause_ms(
            self._pace, self.workload.plan.think_ms
        )
        self.cluster.schedule.after(delay_ms * MS, self._act)

    def _act(self) -> None:
        if self.workload.is_stopped:
            return
        self._acts += 1
        act = (self.number, self._acts)
        if self.workload.only is not None and act not in self.workload.only:
            self.act_later()
            return
        self.workload.acted.append(act)
        self.random = self._seeds.random(f"act {self._acts}")
        self._large = self._seeds.random(f"large values of act {self._acts}")
        self._habits = self._seeds.random(f"habits of act {self._acts}")
        self._renames = self._seeds.random(f"renames of act {self._acts}")
        if self.workload.namespaces and self.random.random() < 0.6:
            self._read()
        if self.workload.namespaces and self._habits.random() < self.workload.plan.list_share:
            self._list()
        alive = self.cluster.alive()
        if not alive:
            self.act_later(BACK_OFF_MS)
            return
        self._read_linearizably(self._seeds.random(f"linearizable read of act {self._acts}"))
        host = self.random.choice(alive)
        operations = self._operations()
        if self.workload.namespaces and self._renames.random() < self.workload.plan.rename_share:
            operations = (self._rename(),)
        undeletes = self._seeds.random(f"hidden namespaces of act {self._acts}")
        operations = self._with_hidden_namespaces(operations, undeletes)
        if len(operations) > 1:
            chance = self._seeds.random(f"atomicity of act {self._acts}").random()
            if chance < self.workload.plan.atomic_share:
                operations = _atomic_if_possible(operations)

        def on_outcome(outcome: Outcome | None) -> None:
            self.is_waiting = False
            self._on_outcome(operations, outcome)

        self.is_waiting = True
        gives_up_after = None
        if (
            any(map(is_chunked, operations))
            and self._large.random() < self.workload.plan.give_up_share
        ):
            gives_up_after = self._large.randint(1, 5)
        is_hurried = self._habits.random() < self.workload.plan.hurried_share
        self.cluster.write(
            host,
            *operations,
            session=self.number,
            on_outcome=on_outcome,
            deadline_ms=HURRIED_MS if is_hurried else WRITE_DEADLINE_MS,
            gives_up_after=gives_up_after,
        )

    def _on_outcome(self, operations: tuple[Operation, ...], outcome: Outcome | None) -> None:
        namespaces = self.workload.namespaces
        first = operations[0]
        last = operations[-1]
        if (
            isinstance(last, Put | Delete)
            and outcome is not None
            and outcome.ending is Ending.ACKED
        ):
            self._remember(
                last.namespace, last.key, outcome.version if isinstance(last, Put) else None
            )
            if isinstance(last, Put) and last.expires_in:
                self.workload.look_after_expiry(last)
        elif (
            isinstance(last, Put | Delete)
            and outcome is not None
            and outcome.code == "precondition_failed"
        ):
            # the refusal reports the version that the key has
            self._remember(last.namespace, last.key, outcome.version)
        if isinstance(first, UndeleteNamespace):
            self._on_undelete(first.namespace, outcome)
            return
        if outcome is None or outcome.ending is not Ending.ACKED:
            if outcome is not None and outcome.code == "namespace_not_found":
                self._forget(first)
            self.act_later(BACK_OFF_MS)
            return
        if (
            isinstance(first, CreateNamespace)
            and outcome.namespace is not None
            and outcome.namespace not in namespaces
        ):
            namespaces.append(outcome.namespace)
        elif isinstance(first, DeleteNamespace):
            self._forget(first)
        elif outcome.version is not None and self.random.random() < self.workload.plan.wait_share:
            alive = self.cluster.alive()
            if alive:
                self._read_from(self.random.choice(alive), outcome.version, operations)
        self.act_later()

    def _on_undelete(self, namespace: NamespaceId, outcome: Outcome | None) -> None:
        workload = self.workload
        is_acked = outcome is not None and outcome.ending is Ending.ACKED
        is_over = is_acked or (outcome is not None and outcome.code == "namespace_not_found")
        if is_over and namespace in workload.hidden:
            workload.hidden.remove(namespace)
        if is_acked and namespace not in workload.namespaces:
            workload.namespaces.append(namespace)
        self.act_later(0.0 if is_acked else BACK_OFF_MS)

    def _remember(self, namespace: NamespaceId, key: bytes, version: Version | None) -> None:
        """Remember the version of a key for the next conditional write of this session."""
        if version is None:
            self._seen.pop((namespace, key), None)
        else:
            self._seen[namespace, key] = version

    def _forget(self, operation: Operation) -> None:
        if operation.namespace in self.workload.namespaces:
            self.workload.namespaces.remove(operation.namespace)

    # --- writing

    def _operations(self) -> tuple[Operation, ...]:
        plan, random = self.workload.plan, self.random
        if not self.workload.namespaces:
            return (self._create(),)
        if random.random() < plan.namespace_share:
            if len(self.workload.namespaces) < NAMESPACES_MAX and random.random() < 0.6:
                return (self._create(),)
            return (DeleteNamespace(random.choice(self.workload.namespaces)),)
        if random.random() < plan.bulk_share:
            return self._bulk([self._operation() for _ in range(random.randint(2, 8))])
        return (self._operation(),)

    def _with_hidden_namespaces(
        self, operations: tuple[Operation, ...], random: Random
    ) -> tuple[Operation, ...]:
        """Sometimes hide a namespace instead, undelete one, or delete a hidden one forever."""
        workload = self.workload
        if workload.namespaces and random.random() < workload.plan.hide_share:
            workload.hidden.append(random.choice(workload.namespaces))
            return (DeleteNamespace(workload.hidden[-1], is_undoable=True),)
        if not workload.hidden or random.random() >= UNDELETE_CHANCE:
            return operations
        namespace = random.choice(workload.hidden)
        if random.random() < 0.1:
            return (DeleteNamespace(namespace),)
        return (UndeleteNamespace(namespace, f"title {random.randrange(TITLES)}"),)

    def _bulk(self, operations: list[Operation]) -> tuple[Operation, ...]:
        """Return a write of several operations.

        Half of these writes use keys that are seldom written again. A later write of a key would
        hide that an operation was lost.
        """
        if self.random.random() < 0.5:
            return tuple(operations)
        return tuple(
            structs.replace(
                operation,
                key=b"imported %d" % self.random.randrange(10_000),
                condition=Condition.ALWAYS,
                if_version=None,
            )
            for operation in operations
            if isinstance(operation, Put | Delete)
        )

    def _create(self) -> Operation:
        namespace = NamespaceId(self.random.randbytes(16))
        return CreateNamespace(
            namespace, self.cluster.account, f"title {self.random.randrange(TITLES)}"
        )

    def _rename(self) -> Operation:
        namespace = self._renames.choice(self.workload.namespaces)
        return RenameNamespace(namespace, f"title {self._renames.randrange(TITLES)}")

    def _operation(self) -> Operation:
        plan, random = self.workload.plan, self.random
        namespace, key = self._place()
        condition = Condition.ALWAYS
        version = None
        if random.random() < plan.conditional_share:
            key = b"key %d" % (len(key) % RACED_KEYS)
            condition = random.choice((Condition.VERSION_IS, Condition.ABSENT, Condition.PRESENT))
            if condition is Condition.VERSION_IS:
                version = self._seen.get((namespace, key))
                condition = Condition.VERSION_IS if version is not None else Condition.ABSENT
        if random.random() < plan.delete_share:
            return Delete(namespace, key, condition, version)
        metadata = b'{"by":%d}' % self.number if random.random() < 0.3 else None
        expires_in_s = 0
        if random.random() < plan.expiry_share:
            is_brief = random.random() < 0.2  # some values expire while they are on their way
            expires_in_s = random.randint(1, 4 if is_brief else plan.expires_in_s_max)
        put = Put(namespace, key, self._value(), metadata, 0, condition, version, expires_in_s)
        if self._large.random() < plan.chunked_share:
            put = structs.replace(put, value=self._large_value(put.value), is_chunked=True)
        return put

    def _place(self) -> tuple[NamespaceId, bytes]:
        number = self.random.randrange(self.workload.plan.keys)
        key = b"key %d" % number
        if number % 16 == 15:
            key += b"/" * (LONG_KEY_BYTES - len(key)) + b"%d" % (number % 3)
        return self.random.choice(self.workload.namespaces), key

    def _value(self) -> bytes:
        self._values += 1
        is_large = self.random.random() < self.workload.plan.large_share
        filler = (
            self.workload.plan.large_bytes if is_large else int(self.random.expovariate(1 / 40))
        )
        return b"%d of session %d " % (self._values, self.number) + b"." * filler

    def _large_value(self, first: bytes) -> bytes:
        """Return a value of 2 to 6 chunks.

        The first chunk is unique. About half of the other chunks are also part of other values.
        """
        chunks = [first[:CHUNK_BYTES].ljust(CHUNK_BYTES, b".")]
        for _ in range(self._large.randint(1, 5)):
            is_shared = self._large.random() < 0.5
            chunk = (
                bytes([self._large.randrange(8)]) * CHUNK_BYTES
                if is_shared
                else self._large.randbytes(CHUNK_BYTES)
            )
            chunks.append(chunk)
        return b"".join(chunks)[: -self._large.randint(0, CHUNK_BYTES - 1) or None]

    # --- reading

    def _read(self) -> None:
        namespace, key = self._place()
        # The process of this node may be down, because gateways read the disk without it.
        host: Host = self.random.choice(self.cluster.hosts)
        seen = self.cluster.readers.read(host, namespace, key, self.number)
        version = Version(bytes.fromhex(seen.version)) if seen.version and seen.content else None
        self._remember(namespace, key, version)

    def _read_from(self, host: Host, version: Version, written: tuple[Operation, ...]) -> None:
        """Wait until a node has the version of a write.

        Then read two keys at this node: the last key that the write has changed, and another one.
        """
        places = [
            (operation.namespace, operation.key)
            for operation in written
            if isinstance(operation, Put | Delete)
        ][-1:]
        if self.workload.namespaces:
            places.append(
                (
                    self._habits.choice(self.workload.namespaces),
                    b"key %d" % self._habits.randrange(RACED_KEYS),
                )
            )
        began_ns = self.cluster.schedule.now_ns

        def read() -> None:
            for namespace, key in places:
                self.cluster.readers.read(
                    host, namespace, key, self.number, version.hex(), began_ns
                )

        self.cluster.readers.wait(host, version, WAIT_MS, read)

    def _read_linearizably(self, random: Random) -> None:
        """Sometimes read a key that is often written, or a page of a list."""
        namespaces, readers = self.workload.namespaces, self.cluster.readers
        if not namespaces or random.random() >= self.workload.plan.linearizable_share:
            return
        host, namespace = random.choice(self.cluster.alive()), random.choice(namespaces)
        if random.random() < 0.6:
            readers.get_linearizably(host, namespace, b"key %d" % random.randrange(RACED_KEYS))
        else:
            readers.list_linearizably(host, namespace, b"key ", random.choice((3, 100)))

    def _list(self) -> None:
        random = self._habits
        host: Host = random.choice(self.cluster.hosts)
        namespace = random.choice(self.workload.namespaces)
        prefix = random.choice((b"", b"", b"key 1"))
        # Pause between two pages, so that other sessions can write and delete.
        page_ms = random.choice((1.0, 50.0, 400.0))
        self.cluster.readers.list_keys(
            host,
            namespace,
            prefix,
            random.randint(1, PAGE_KEYS_MAX),
            self.number,
            lambda: page_ms * random.random(),
        )
