"""A large mesh without random faults, and the figures that kvp2p promises for it.

Decides: the set-up, and what is counted. Five members and all sites lie at random places on a map.
All edges have the same ten namespaces. Machines, messages and signatures are the real ones.
Processors take no time, and links have no limit of bandwidth.
In and out: a number of edges in; `Figure`s out.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import ClassVar, Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.edges import Enrolment
from kvp2p.core.data.operations import CreateNamespace, Ending, Outcome, Put
from kvp2p.core.data.sites import Rights, SiteRow, site_creation
from kvp2p.core.edges.edge.store import (
    EdgeBatch,
    EdgeResult,
    EdgeStoreState,
    EdgeSummary,
    EnrolmentBatch,
)
from kvp2p.core.edges.messages import Delta, EdgeMessage, Push, decode_signed
from kvp2p.core.ids import VERSION_ZERO, NamespaceId, Version
from kvp2p.core.state.batches import Batch
from tests.simulator.features.edges.hosts import AnyBatch, EdgeHost
from tests.simulator.features.edges.mesh import Mesh
from tests.simulator.features.edges.network import End, delay_ms
from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster, ClusterPlan
from tests.simulator.world.host import Host
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.network_links import NetworkProfile
from tests.simulator.world.virtual_time import MS, SECOND

EDGES: Final = 10_000
SITE_EDGES: Final = 20
MEMBERS: Final = 5
NAMESPACES: Final = 10
WRITES: Final = 10
WRITES_PER_SECOND: Final = 5
VALUE_BYTES: Final = 200
DEAD_SHARE: Final = 0.1
SETTLE_S: Final = SITE_EDGES + 10  # after a start, the edges of a site renew one each second
IDLE_S: Final = 60  # the longest period of an idle edge, except for its renewal each hour
_WAIT_S_MAX: Final = 60
_ADMITTED_AT_ONCE: Final = 500


class Figure(NamedTuple):
    """A measured number and the most that it may be. None means that it has no goal."""

    what: str
    value: float
    goal: float | None = None
    unit: str = ""

    @property
    def is_missed(self) -> bool:
        """Whether the value is above its goal."""
        return self.goal is not None and self.value > self.goal


class _SharingEdge(EdgeHost):
    """An edge that shares its store with all edges in the same state, to save time and memory.

    Each batch is applied once to each state. The enrolment is kept beside the store.
    """

    sync_ms = 1.0
    results: ClassVar[dict[tuple[MemoryStore, AnyBatch], tuple[MemoryStore, EdgeResult]]] = {}
    stores: ClassVar[dict[EdgeStoreState, MemoryStore]] = {}
    _enrolment: Enrolment | None = None

    def summary(self) -> EdgeSummary:
        summary = super().summary()
        identity = structs.replace(summary.identity, name=self.name)
        self._state = summary.state
        return summary._replace(identity=identity, enrolment=self._enrolment or summary.enrolment)

    def apply(self, batch: AnyBatch) -> EdgeResult:
        if isinstance(batch, EnrolmentBatch):
            self._enrolment = batch.enrolment
            return EdgeResult(self._state)
        key = (self.store, batch)
        if key not in self.results:
            self.store = self.store.copy()
            result = super().apply(batch)
            assert isinstance(result, EdgeResult), "these edges queue no writes"
            self.results[key] = (self.stores.setdefault(result.state, self.store), result)
        self.store, result = self.results[key]
        self._state = result.state
        return result


class _SharingMesh(Mesh):
    """A mesh whose edges all begin with the same store."""

    _first: MemoryStore | None = None

    def new_store(self, name: str) -> MemoryStore:
        self._first = self._first or super().new_store(name)
        return self._first


def _p99(values: Sequence[float]) -> float:
    return sorted(values)[(99 * len(values) - 1) // 100]


class Measurement:
    """Runs the steps one after the other. `on_step` is told what happens next."""

    def __init__(self, edges: int, seed: int, on_step: Callable[[str], None]) -> None:
        seeds = Seeds(seed).child("figures")
        self._on_step = on_step
        self._random = seeds.random("measurement")
        profile = NetworkProfile(delay_ms=0.01, jitter_ms=0.1)
        plan = ClusterPlan(nodes=MEMBERS, voters=MEMBERS, sync_ms=1.0, network=profile)
        self.cluster = Cluster(seeds, plan)
        self.mesh = _SharingMesh(self.cluster, seeds, _SharingEdge)
        self.mesh.around.is_traced = False
        publishers = {host.node: publisher for host, publisher in self.mesh.publishers.items()}
        self.cluster.network.distances_ms = {
            (node, other): delay_ms(publishers[node], publishers[other])
            for node in publishers
            for other in publishers
        }
        self._count = edges
        self._namespaces = [NamespaceId(self._random.randbytes(16)) for _ in range(NAMESPACES)]

    def run(self) -> Iterator[Figure]:
        """Yield the figures."""
        try:
            self._set_up()
            yield from self._start_all()
            yield from self._write()
            yield from self._idle()
            yield from self._kill()
        finally:
            _SharingEdge.results.clear()
            _SharingEdge.stores.clear()

    def _set_up(self) -> None:
        self._on_step("the edges join")
        cluster, mesh = self.cluster, self.mesh
        cluster.start()
        cluster.run_for(3.0)
        mesh.create_signing_key()
        for number, namespace in enumerate(self._namespaces):
            self.cluster.commit(CreateNamespace(namespace, cluster.account, f"menu-{number}"))
            self.cluster.commit(self._put(namespace))
        sites = [f"shop-{number // SITE_EDGES}" for number in range(self._count)]
        row = SiteRow(Rights(("menu-*",)))
        for site in dict.fromkeys(sites):
            self.cluster.commit(site_creation(site, row))
        puts = [mesh.join(f"till-{number}", site) for number, site in enumerate(sites)]
        for first in range(0, len(puts), _ADMITTED_AT_ONCE):
            self.cluster.commit(*puts[first : first + _ADMITTED_AT_ONCE])
        cluster.run_for(1.0)

    def _put(self, namespace: NamespaceId) -> Put:
        random = self._random
        return Put(namespace, random.randbytes(8).hex().encode(), random.randbytes(VALUE_BYTES))

    def _seconds_until(self, is_done: Callable[[EdgeHost], bool]) -> float:
        """Return how long it takes until something is true of each running edge."""
        began_ns, waiting = self.cluster.schedule.now_ns, self.mesh.edges
        while waiting := [edge for edge in waiting if edge.is_alive and not is_done(edge)]:
            if self.cluster.schedule.now_ns > began_ns + _WAIT_S_MAX * SECOND:
                return float("inf")
            self.cluster.run_for(0.05)
        return (self.cluster.schedule.now_ns - began_ns) / SECOND

    def _uplinks(self) -> Counter[str]:
        """Return how many edges each member feeds."""
        links = (edge.machine.state.upstream for edge in self.mesh.edges if edge.is_alive)
        return Counter(link.name for link in links if link is not None and link.is_member)

    def _start_all(self) -> Iterator[Figure]:
        self._on_step("all edges start at once")
        for edge in self.mesh.edges:
            edge.start()
        seconds = self._seconds_until(lambda edge: edge.machine.state.store.bootstrapped)
        yield Figure("all start at once, empty: until all have their data", seconds, None, "s")
        self._on_step("all edges return at once")
        for edge in self.mesh.edges:
            edge.crash((), is_silent=False)
        version = self.cluster.commit(self._put(self._namespaces[0])).version or VERSION_ZERO
        before = {publisher: publisher.accepted for publisher in self.mesh.publishers.values()}
        for edge in self.mesh.edges:
            edge.start()
        seconds = self._seconds_until(lambda edge: edge.machine.state.store.position >= version)
        yield Figure("all return at once: until all are current", seconds, None, "s")
        self.cluster.run_for(SETTLE_S)
        uplinks = self._uplinks()
        for publisher, accepted in before.items():
            fed = f"connections; it then feeds {uplinks[publisher.member.name]} sites"
            yield Figure(
                f"  {publisher.member.name} gets", publisher.accepted - accepted, None, fed
            )

    def _write(self) -> Iterator[Figure]:
        self._on_step(f"{WRITES} writes")
        cluster, mesh = self.cluster, self.mesh
        leader = cluster.running_leader()
        assert leader is not None, "no fault has struck"
        copies: Counter[bool] = Counter()  # by whether they came from a member
        commits: list[tuple[Version, int]] = []
        reached: dict[EdgeHost, int] = dict.fromkeys(mesh.edges, 0)
        times_ms: list[float] = []
        ratios: list[float] = []
        shortest_ms = {till: delay_ms(mesh.publishers[leader], till) for till in mesh.edges}

        def on_sent(end: End, message: EdgeMessage) -> None:
            if isinstance(message, Push):
                copies[not end.node.lan] += len(decode_signed(message.signed, Delta).writes)

        def on_applied(host: Host, _batch: Batch) -> None:
            with host.disk.store.read() as txn:
                new = txn.positions(commits[-1][0] if commits else first)
                commits.extend((position, cluster.schedule.now_ns) for position, _ in new)

        def on_stored(edge: EdgeHost, _batch: EdgeBatch) -> None:
            with edge.store.read() as txn:
                position = txn.position
            while reached[edge] < len(commits) and commits[reached[edge]][0] <= position:
                times_ms.append((cluster.schedule.now_ns - commits[reached[edge]][1]) / MS)
                ratios.append(times_ms[-1] / shortest_ms[edge])
                reached[edge] += 1

        with leader.disk.store.read() as txn:
            first = txn.position
        unwatched = (mesh.network.on_sent, mesh.on_applied, mesh.around.on_stored)
        mesh.network.on_sent = on_sent
        mesh.on_applied = on_applied
        mesh.around.on_stored = on_stored
        for _ in range(WRITES):
            cluster.write(leader, self._put(self._random.choice(self._namespaces)))
            cluster.run_for(self._random.expovariate(WRITES_PER_SECOND))
        is_lost = self._seconds_until(lambda edge: reached[edge] == WRITES) == float("inf")
        cluster.run_for(3.0)
        mesh.network.on_sent, mesh.on_applied, mesh.around.on_stored = unwatched
        sites = len({till.lan for till in mesh.edges})
        yield Figure(
            "copies of a write for each edge", copies.total() / WRITES / len(reached), 1.05
        )
        yield Figure("copies of a write for each uplink", copies[True] / WRITES / sites, 1.1)
        p99_ms = float("inf") if is_lost else _p99(times_ms)
        path_ms = _p99(list(shortest_ms.values()))
        yield Figure("time until all have it, p99", p99_ms / path_ms, 2, "x the shortest path")
        yield Figure("  that time", p99_ms, None, "ms")
        yield Figure("  the shortest path, p99", path_ms, None, "ms")
        yield Figure("  each edge against its own shortest path, p99", _p99(ratios), None, "x")

    def _idle(self) -> Iterator[Figure]:
        self._on_step(f"{IDLE_S} s without writes")
        edges = self.mesh.edges
        for edge in edges:
            edge.traffic_bytes = 0
        self.cluster.run_for(IDLE_S)
        rates = [edge.traffic_bytes / IDLE_S for edge in edges]
        yield Figure("idle traffic of an edge, mean", sum(rates) / len(rates), 200, "B/s")
        yield Figure("  of the busiest relay", max(rates), None, "B/s")

    def _kill(self) -> Iterator[Figure]:
        self._on_step("edges and the leader die")
        cluster, edges = self.cluster, self.mesh.edges
        leader = cluster.running_leader()
        assert leader is not None, "no fault has struck"
        for edge in self._random.sample(edges, round(DEAD_SHARE * len(edges))):
            edge.crash((), is_silent=True)
        self.mesh.network.take_down(self.mesh.publishers[leader], (), is_silent=True)
        cluster.cut_off([leader])
        versions: list[Version] = []

        def on_outcome(outcome: Outcome | None) -> None:
            if outcome is not None and outcome.ending is Ending.ACKED and outcome.version:
                versions.append(outcome.version)
            else:
                cluster.schedule.after(10 * MS, write)

        def write() -> None:
            successor = cluster.running_leader()
            if successor is None:
                on_outcome(None)
            else:
                cluster.write(successor, self._put(self._namespaces[0]), on_outcome=on_outcome)

        cluster.crash(leader)
        write()
        seconds = self._seconds_until(
            lambda edge: bool(versions) and edge.machine.state.store.position >= versions[0]
        )
        yield Figure(
            "10 % of the edges and a member die: the others are current in", seconds, 5, "s"
        )
