"""The simulated watchers: clients that follow the changes of keys, and move between nodes.

Decides: what each one watches, how fast it reads, when it loses its connection, and for how long.
Keeps true: events come from the `Watch` of real gateways. From one node to the next, a watcher
carries only the text of its position. Watchers change nothing in the cluster, so the other clients
and the faults do the same with and without them.
In and out: a cluster in; the records `WatchOpened`, `Watched` and `WatchFinished` out.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count
from random import Random
from typing import Final

from kvp2p.core.data.row import is_chunked
from kvp2p.core.errors import RequestError, StoreCorrupt
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.listing import require_namespace
from kvp2p.store.reads.watch import (
    WATCH_STEP_ROWS_MAX,
    Event,
    EventGroup,
    Position,
    StopReason,
    Watch,
    encode_position,
)
from tests.simulator.exemptions import Exemption
from tests.simulator.history import Watched, WatchEvent, WatchFinished, WatchOpened
from tests.simulator.observers.store_inspection import served_content
from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS, SECOND

WATCHERS: Final = 4  # at the same time
PREFIXES: Final = (b"", b"", b"", b"key ", b"key 1")
# Each connection draws one value of each of these.
PAUSES_MS: Final = (20.0, 100.0, 100.0, 700.0)  # the mean time between two reads
CONNECTED_S: Final = (0.0, 0.3, 2.0, 2.0, 20.0)  # with 0, it breaks during the first read
AWAY_S: Final = (0.0, 0.0, 0.0, 0.5, 3.0, 15.0)  # before the next connection
STEP_ROWS: Final = (2, 10, WATCH_STEP_ROWS_MAX)  # with few rows, the first state takes many steps
NEW_WATCHER_CHANCE: Final = 0.1  # that a new watcher replaces one that has lost its connection
HEARTBEAT_CHANCE: Final = 0.3  # that a read ends with a heartbeat, which has a position
STEPS_MAX: Final = 50  # at one moment, so that endless resets fail a run instead of blocking it
SLOW_PAUSE_MS: Final = 1_500.0  # after the last write, little is left to watch


class Watchers:
    """All watchers of a run. `namespaces` is the list in which the writers keep theirs."""

    def __init__(self, cluster: Cluster, seeds: Seeds, namespaces: Sequence[NamespaceId]) -> None:
        numbers = count(1)
        self._clients = [
            _Client(cluster, seeds.random(f"client {index}"), namespaces, numbers)
            for index in range(WATCHERS)
        ]

    def start(self) -> None:
        """Let the watchers connect."""
        for client in self._clients:
            client.act_after(0.0)

    def changes(self) -> int:
        """Return how many changes the watchers have got."""
        return sum(client.changes for client in self._clients)

    def slow_down(self) -> None:
        """Let the watchers read less often, and replace none of them without need."""
        for client in self._clients:
            client.is_slow = True

    def try_to_finish(self) -> bool:
        """Let each watcher read all that its node has. If all have caught up, record that.

        Then each one connects once more, so that every run has watchers that resume.
        """
        for reconnects in (False, True):
            caught_up = [client.catch_up(reconnects=reconnects) for client in self._clients]
            if not all(caught_up):
                return False
        for client in self._clients:
            client.finish()
        return True


class _Client:
    """A client that runs one watcher after the other."""

    def __init__(
        self,
        cluster: Cluster,
        random: Random,
        namespaces: Sequence[NamespaceId],
        numbers: Iterator[int],
    ) -> None:
        self.is_slow = False
        self.changes = 0
        self._cluster = cluster
        self._random = random
        self._namespaces = namespaces
        self._numbers = numbers
        self._is_finishing = False
        # the watcher
        self._number = 0  # the watcher's number, or 0 if no watcher is active
        self._namespace = NamespaceId(b"")
        self._prefix = b""
        self._position: str | None = None
        self._seen: Position | None = None  # the same, decoded
        # its connection
        self._watch: Watch | None = None
        self._host: Host = cluster.hosts[0]
        self._disk = self._breaks_at_ns = 0
        self._pause_ms = 0.0

    def act_after(self, delay_ms: float) -> None:
        self._cluster.schedule.after(delay_ms * MS, self._act)

    def _act(self) -> None:
        if self._is_finishing:
            return
        random = self._random
        if self._watch is None:
            self._connect()
        if self._watch is not None:
            self._read(self._watch, breaks=self._cluster.schedule.now_ns >= self._breaks_at_ns)
        if self._watch is not None:
            is_idle = self.is_slow and self._watch.progress is not StopReason.MORE
            self.act_after(random.expovariate(1.0) * (SLOW_PAUSE_MS if is_idle else self._pause_ms))
            return
        away_s = random.choice(AWAY_S) * random.random() if self._position else 0.0
        if random.random() < NEW_WATCHER_CHANCE and not self.is_slow:
            self._number = 0
        self.act_after(50.0 + 1_000 * away_s)

    def _connect(self) -> None:
        cluster, random = self._cluster, self._random
        if not self._number or self._namespace not in self._namespaces:
            self._number = 0
            self._position = self._seen = None
            self._watch = None
            if not self._namespaces:
                return
            self._number = next(self._numbers)
            self._namespace, self._prefix = random.choice(self._namespaces), random.choice(PREFIXES)
        # The process of this node may be down, because gateways read the disk without it.
        host = self._host = random.choice(cluster.hosts)
        self._disk = host.disk.generation
        self._pause_ms = random.choice(PAUSES_MS)
        connected_s = random.choice(CONNECTED_S) * (0.5 + random.random())
        self._breaks_at_ns = cluster.schedule.now_ns + int(connected_s * SECOND)
        self._watch = host.open_watch(
            self._namespace, self._prefix, self._position, random.choice(STEP_ROWS)
        )
        cluster.history.append(
            WatchOpened(
                at_ns=cluster.schedule.now_ns,
                watcher=self._number,
                node=host.name,
                namespace=self._namespace.hex(),
                prefix=self._prefix.hex(),
            )
        )

    def _read(self, watch: Watch, *, breaks: bool) -> None:
        """Read one step. If the connection `breaks`, only the first events of it arrive."""
        try:
            self._read_step(watch, breaks=breaks)
        except StoreCorrupt:
            self._watch = None

    def _read_step(self, watch: Watch, *, breaks: bool) -> None:
        cluster, host = self._cluster, self._host
        with host.disk.store.read_as_node() as txn:
            if not self._is_served(txn):
                self._watch = None
                return
            clock_ms = cluster.estimated_clock_ms(host)
            if watch.position is None:  # `open_watch` may have lost the watcher's position
                self._check_reset(watch, self._seen, txn, clock_ms / 1_000)
            groups = host.read_watch(watch, txn, clock_ms / 1_000)
            self._check_reset(watch, watch.position, txn, clock_ms / 1_000)
            self._check_marks(txn, groups)
            if breaks:
                groups = groups[: self._random.randint(0, len(groups))]
            for events, position in groups:
                received = tuple(_recorded(txn, event) for event in events)
                cluster.history.append(
                    Watched(
                        at_ns=cluster.schedule.now_ns,
                        watcher=self._number,
                        events=received,
                        has_position=position is not None,
                        clock_ms=clock_ms,
                        clock_ms_max=clock_ms,
                    )
                )
                self._remember(position)
                self.changes += sum(bool(event.key) for event in events) if position else 0
        if breaks or watch.progress is StopReason.BEHIND:
            self._watch = None
        elif self._random.random() < HEARTBEAT_CHANCE:
            self._remember(watch.position)

    def _check_marks(self, txn: ReadTransaction, groups: Sequence[EventGroup]) -> None:
        """Check that events have `catching_up` while the node has not reached its target."""
        target = txn.catch_up_target
        if txn.position < target and not txn.epoch.excludes(target):
            events = (event for group in groups for event in group.events)
            if any(
                event.kind not in ("reset", "caught_up") and not event.is_catching_up
                for event in events
            ):
                text = f"does not tell watcher {self._number} that it is catching up"
                self._cluster.recorder.alarm(self._host, "C24", text)

    def _check_reset(
        self, watch: Watch, seen: Position | None, txn: ReadTransaction, now_s: float
    ) -> None:
        recorder = self._cluster.recorder
        if watch.progress is not StopReason.LOST or seen is None:
            return
        has_reason = recorder.watch_resets.has_reason(txn, seen, now_s)
        if not has_reason and not Exemption.AFTER_A_FORK.applies(recorder.ledger.may_fork):
            recorder.alarm(self._host, "C23", f"resets watcher {self._number} without a reason")

    def _is_served(self, txn: ReadTransaction) -> bool:
        """Return whether the node still has its disk, and has the namespace."""
        try:
            require_namespace(txn, self._namespace)
        except RequestError:
            return False
        return self._host in self._cluster.hosts and self._host.disk.generation == self._disk

    def _remember(self, position: Position | None) -> None:
        self._seen = position
        self._position = encode_position(position, self._namespace, self._prefix)

    def catch_up(self, *, reconnects: bool) -> bool:
        """Read without a pause. Return whether nothing is left. All nodes must be equal."""
        self._is_finishing = True
        if self._watch is None or reconnects:
            self._connect()
        for _ in range(STEPS_MAX):
            if (watch := self._watch) is None:
                break
            self._read(watch, breaks=False)
            if watch.progress not in {StopReason.MORE, StopReason.LOST}:
                break
        if self._watch is not None:
            return self._watch.progress is StopReason.CAUGHT_UP and not self._watch.is_catching_up
        with self._host.disk.store.read() as txn:
            is_connected = self._host in self._cluster.hosts
            is_current = is_connected and self._host.disk.generation == self._disk
            return not self._number or (is_current and not self._is_served(txn))

    def finish(self) -> None:
        """Record that the watcher has caught up, unless its namespace is deleted."""
        if self._watch is not None:
            finished = WatchFinished(self._cluster.schedule.now_ns, self._number)
            self._cluster.history.append(finished)


def _recorded(txn: ReadTransaction, event: Event) -> WatchEvent:
    if not event.key:
        return WatchEvent(event.kind.value)
    recorded = WatchEvent(kind=event.kind.value, key=event.key.hex(), version=event.version.hex())
    # The chunks of a large value are gone when a newer write has replaced it.
    if not event.row or (
        is_chunked(event.row) and txn.row(event.namespace, event.key) != event.row
    ):
        return recorded
    return replace(recorded, content=served_content(txn, event.namespace, event.key, event.row))
