"""One run with edges: the run of `scripts/simulator/simulation.py`, with a mesh beside it.

Decides: what a seed makes of the mesh, and what must become true after the faults.
Keeps true: it reports a violation of L unless, in this order,
1. the edges of a site that is cut off become equal,
2. all honest edges become current while the liars go on lying, and can read the values that
   their caches miss,
3. each site ends with one uplink for each stream, and each edge with the rows of the members.
In and out: a seed in; a `Report` out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from msgspec import structs

from kvp2p.core.data.edges import REVOKED_PREFIX
from kvp2p.core.data.entry import ROW_HEAD_BYTES, is_value
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import CreateNamespace, Put, RenameNamespace
from kvp2p.core.data.system_rows import TOKEN_PREFIX, decode_token, namespace_of_key
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import CACHE_WAIT_SECONDS
from kvp2p.core.transaction.store_port import ReadTransaction
from scripts.simulator.clocks import Oscillator
from scripts.simulator.edges.clients import EdgeClients
from scripts.simulator.edges.committed_log import CommittedLog, Patterns, State
from scripts.simulator.edges.faults import CACHED, EDGE_FAULTS, YEAR_MS, EdgeNemesis
from scripts.simulator.edges.hosts import EdgeHost, PublisherHost
from scripts.simulator.edges.inspector import Inspector
from scripts.simulator.edges.lies import LIES
from scripts.simulator.edges.mesh import Mesh
from scripts.simulator.edges.network import uplink_of
from scripts.simulator.edges.value_readers import ValueReaders
from scripts.simulator.faults.all_faults import FAULTS
from scripts.simulator.run_plan import DRIFT_PPM_MAX, RunPlan, draw_plan
from scripts.simulator.seeds import Seeds
from scripts.simulator.simulation import Part, Report, Simulation

EDGES_EVERY: Final = 5  # one seed of this many has edges
CURRENT_S_MAX: Final = 120.0  # a refused edge asks again after 30 s, a lag counts after 30 s; guess
ONE_UPLINK_S_MAX: Final = 300.0  # a minute more than the longest penalty
CUT_OFF_S_MAX: Final = 60.0
_KEPT: Final = NamespaceId(b"never is deleted")
_PATTERNS: Final[list[Patterns]] = [
    ("kept", "title *"),
    (_KEPT.hex(), "title 0", "title 1", "title 2"),
    ("k*t", "bank", "passing 1"),
]
_MEMBERS_MAX: Final = 5

EdgeBug = type[EdgeHost] | type[PublisherHost]


def has_edges(seed: int) -> bool:
    """Return whether `scripts/simulate` runs a seed with edges."""
    return seed % EDGES_EVERY == EDGES_EVERY - 1


@dataclass(frozen=True, slots=True)
class MeshPlan:
    """How many edges each site has, and the names of the faults and lies. 1 is an edge without a
    site.
    """

    sites: tuple[int, ...]
    kinds: tuple[str, ...]


def draw_mesh(seeds: Seeds) -> MeshPlan:
    """Draw the sites, and a few kinds of faults and lies."""
    random = seeds.random("mesh")
    faults = random.sample(list(EDGE_FAULTS), random.choice((2, 4, 6)))
    lies = random.sample(list(LIES), random.choice((0, 2, 3)))
    return MeshPlan(random.choice(((5,), (7,), (4, 1), (3, 3), (5, 2))), (*faults, *lies))


def draw_members(seeds: Seeds) -> RunPlan:
    """Draw the plan of a run without edges, and make it smaller, but longer."""
    attempt = 0
    while (plan := draw_plan(seeds.child(f"members {attempt}"))).cluster.nodes > _MEMBERS_MAX:
        attempt += 1
    faults = plan.faults[: seeds.random("member faults").choice((0, 1, 3))]
    faults = tuple(replace(one, every_s=2 * one.every_s) for one in faults)
    clients = replace(
        plan.workload,
        sessions=3,
        think_ms=400.0,
        keys=min(plan.workload.keys, 16),
        namespace_share=0.04,
        rename_share=0.03,
        contend_ms=10 * plan.workload.contend_ms,
    )
    cluster = replace(plan.cluster, joining=int(any(one.kind == "join" for one in faults)))
    settings = replace(cluster.settings, digest_busy_ms=500, digest_idle_ms=2_000)
    if all(one.kind in FAULTS for one in faults):
        cluster = replace(cluster, settings=settings)
    return RunPlan(cluster, clients, faults, 30.0)


class EdgeSimulation(Simulation):
    """A run with edges. `bug` is a kind of edge or publisher with a planted bug."""

    def __init__(
        self,
        seed: int,
        *,
        plan: RunPlan | None = None,
        mesh_plan: MeshPlan | None = None,
        part: Part | None = None,
        bug: EdgeBug = EdgeHost,
        printer: Callable[[str], None] | None = None,
    ) -> None:
        seeds = Seeds(seed).child("edges")
        super().__init__(seed, plan=plan or draw_members(seeds), part=part, printer=printer)
        self.mesh_plan = mesh_plan or draw_mesh(seeds)
        edge_type = bug if issubclass(bug, EdgeHost) else EdgeHost
        publisher_type = bug if issubclass(bug, PublisherHost) else PublisherHost
        self.mesh = Mesh(self.cluster, seeds, edge_type, publisher_type)
        self.log = CommittedLog(self.cluster.hosts[0], _PATTERNS)
        self.mesh.on_applied = self.log.on_applied
        self.inspector = Inspector(self.mesh, self.log)
        # The lag is a difference of two readings of the cluster's clock, so that must not jump.
        self.inspector.checks_lag = all(one.kind != "clock" for one in self.plan.faults)
        self.edge_nemesis = EdgeNemesis(
            self.inspector, self.mesh_plan.kinds, seeds.random("faults")
        )
        self.clients = EdgeClients(
            self.inspector, self.workload.namespaces, seeds.random("clients")
        )
        self.readers = ValueReaders(self.inspector, _KEPT, seeds.random("values"))
        self._random = seeds.random("sites")

    def _boot(self) -> bool:
        return super()._boot() and self.add_edges()

    def add_edges(self) -> bool:
        """Let the edges join and start. Return whether all members know them."""
        mesh, cluster, random = self.mesh, self.cluster, self._random
        mesh.create_signing_key()
        mesh.commit(CreateNamespace(_KEPT, cluster.account, "new"))
        self.readers.set_bucket()
        # The history does not record that change of the namespace's row, so another one follows.
        mesh.commit(RenameNamespace(_KEPT, "kept"))
        for number, size in enumerate(self.mesh_plan.sites):
            site, patterns = f"site{number}" if size > 1 else None, random.choice(_PATTERNS[:2])
            for _ in range(size):
                name = f"e{len(mesh.edges) + 1}"
                mesh.commit(mesh.join(name, site, patterns, is_writable=random.random() < 0.8))
            if size > 2 and random.random() < 0.3:
                self._take_uplink(mesh.edges[-1], mesh.edges[-size:-1])
        is_known = self._reach("boot", 30.0, lambda: cluster.are_equal(cluster.alive()))
        for edge in mesh.edges:
            edge.oscillator = Oscillator(random.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX))
            edge.clock_offset_ms = random.choice((0, 0, 0, -YEAR_MS, YEAR_MS))
            edge.sync_ms = random.choice((0.5, 5.0, 50.0))
            edge.cached = random.choice(CACHED)
            edge.start()
        return is_known

    @staticmethod
    def _take_uplink(edge: EdgeHost, relays: list[EdgeHost]) -> None:
        edge.has_uplink = False
        enrolment = structs.replace(edge.summary().enrolment, relays=tuple(x.url for x in relays))
        with edge.store.write() as txn:
            txn.set_enrolment(enrolment)

    def _safety(self) -> bool:
        self.cluster.note(f"faults of edges: {', '.join(self.mesh_plan.kinds)}")
        self.clients.start()
        self.readers.start()
        self.edge_nemesis.start()
        return super()._safety()

    def _liveness(self) -> bool:
        self.clients.is_stopped = self.readers.is_stopped = True
        self.edge_nemesis.stop()
        if self.inspector.has_failed:
            self.workload.stop()
            self.nemesis.stop()
            return self._wait("every write ends", 30.0, self._is_idle)
        return super()._liveness()

    def _is_idle(self) -> bool:
        return self.workload.is_idle() and not self.clients.waiting

    def _purge(self) -> None:
        # The wait for expiries and purges is long. So the edges recover before it, not after it.
        if self.recover_edges():
            super()._purge()
            self.reach_current("at the end")

    def recover_edges(self) -> bool:
        """Wait for each step of the recovery. Return whether all have come in time."""
        self.mesh.commit(Put(_KEPT, b"after the faults", b"all edges get this"))
        if not (self._reach("every write at an edge ends", 60.0, self._is_idle)):
            return False
        if not (self.reach_current("although relays lie") and self._read_values()):
            return False
        self.edge_nemesis.stop_lies()
        return (
            self.reach_current("without lies")
            and self._reach_none("each site has one uplink", ONE_UPLINK_S_MAX, self._extra_uplinks)
            and self._converge_without_uplink()
        )

    def reach_current(self, when: str) -> bool:
        """Wait until all honest edges have the rows of the members."""
        return self._reach_none(f"all edges are current {when}", CURRENT_S_MAX, self._behind)

    def _read_values(self) -> bool:
        self.cluster.run_for(CACHE_WAIT_SECONDS)  # the fetches that began during the faults end
        failures = self.readers.read_misses(self._served())

        def find() -> Iterator[str]:
            return (f"{name}: {failure}" for name, failure in failures.items())

        return self._reach_none("all edges read values that they miss", CURRENT_S_MAX, find)

    def _reach_none(self, what: str, seconds: float, find: Callable[[], Iterator[str]]) -> bool:
        self.cluster.note(f"wait until {what}")
        for _ in range(int(seconds)):
            if next(find(), None) is None:
                return True
            self.cluster.run_for(1.0)
        self._violate("L", f"after {seconds:.0f} s it is not true that {what}: {'; '.join(find())}")
        return False

    # --- what must become true

    def _last_state(self) -> State:
        with (self.cluster.leader() or self.cluster.hosts[0]).disk.store.read() as txn:
            return self.log.states[txn.position]

    def _served(self) -> list[EdgeHost]:
        """Return the edges that the cluster must feed.

        An edge whose signing key was lost with an abandoned epoch must join again. An edge without
        an uplink needs a relay that does not lie.
        """
        admitted, signing = self._last_state().edges, self.mesh.signing_row()
        assert signing is not None, "it was written before all faults"
        edges = [one for one in self.mesh.edges if one.name in admitted and one.lie is None]
        edges = [one for one in edges if one.machine.state.enrolment.key in signing.keys]
        gates = {one.lan for one in edges if one.has_uplink}
        return [one for one in edges if one.lan in gates]

    def _behind(self) -> Iterator[str]:
        state = self._last_state()
        with (self.cluster.leader() or self.cluster.hosts[0]).disk.store.read() as member:
            for edge in self._served():
                held = state.matching(state.edges[edge.name].namespaces)
                with edge.store.read() as txn:
                    own, true = _live_rows(txn, None), _live_rows(member, held)
                    is_whole = txn.edge_progress.is_complete and not any(txn.pending_rows())
                    caching = txn.edge_progress.caching
                cached = held & state.matching(edge.cached)
                is_whole &= not caching.converting and held & {*caching.namespaces} == cached
                different = sorted(x for x in own.keys() | true.keys() if own.get(x) != true.get(x))
                if different or not is_whole or edge.lag_ms() or edge.machine.unready_reason():
                    why = edge.machine.unready_reason() or edge.machine.link_problem()
                    keys = [key[:24] for _, key in different[:3]]
                    yield f"{edge.name} lags by {edge.lag_ms()} ms and differs in {keys} ({why})"

    def _groups(self) -> list[list[EdgeHost]]:
        """Return the edges of each site and stream."""
        groups: dict[tuple[str, Patterns], list[EdgeHost]] = {}
        for edge in self._served():
            patterns = self._last_state().edges[edge.name].namespaces
            groups.setdefault((edge.lan, patterns), []).append(edge)
        return list(groups.values())

    def _extra_uplinks(self) -> Iterator[str]:
        for group in self._groups():
            upstreams = [(one.name, one.machine.state.upstream) for one in group]
            roots = [name for name, link in upstreams if link is None or link.is_member]
            if len(roots) != 1:
                yield f"the roots of {group[0].lan} are {roots}"

    def _converge_without_uplink(self, attempts: int = 5) -> bool:
        """Let one edge of a site miss a write. Then cut the uplink, and let this edge return."""
        group, network = max(self._groups(), key=len, default=[]), self.mesh.network
        leaves = [
            x for x in group if not any(y.subscribed_at for y in x.machine.state.links.values())
        ]
        if len(group) < 2 or not leaves:
            return True
        late, others = leaves[0], [one for one in group if one is not leaves[0]]
        late.crash(self.mesh.edges, is_silent=True)
        version = self.mesh.commit(Put(_KEPT, b"before the cut", b"one edge misses this")).version

        def lacking(edges: list[EdgeHost]) -> Iterator[str]:
            assert version is not None, "the write was acknowledged"
            return (one.name for one in edges if one.machine.state.store.position < version)

        def snapshots() -> int:
            return sum(one.machine.state.counters.snapshots for one in others)

        before = snapshots()
        is_spread = self._reach_none("a write spreads", CURRENT_S_MAX, lambda: lacking(others))
        if is_spread and snapshots() > before and attempts:
            # The promise holds as far as the kept deltas reach back. So try it with another write.
            late.start()
            return self.reach_current("again") and self._converge_without_uplink(attempts - 1)
        network.cut(uplink_of(late.lan))
        late.start()
        is_equal = is_spread and self._reach_none(
            "a site converges by itself", CUT_OFF_S_MAX, lambda: lacking(group)
        )
        network.heal(uplink_of(late.lan))
        return is_equal

    def _report(self, real_s: float) -> Report:
        report = super()._report(real_s)
        fired = {**report.fired, **self.edge_nemesis.fired}
        return replace(
            report, fired=fired, edges=len(self.mesh.edges), edge_acked=self.clients.acked
        )


def _live_rows(txn: ReadTransaction, held: set[NamespaceId] | None) -> dict[RowKey, bytes]:
    """Return the values of a store. With `held`, only those that an edge with these should have.

    Of a token it returns the version, because an edge has a shorter list of its namespaces.
    """
    found = {}
    for namespace, key, row in txn.all_rows():
        is_token = namespace == SYSTEM_NAMESPACE and key.startswith(TOKEN_PREFIX)
        if is_value(row) and (held is None or _is_held(held, namespace, key, row)):
            found[namespace, key] = row[12:32] if is_token else row
    return found


def _is_held(held: set[NamespaceId], namespace: NamespaceId, key: bytes, row: bytes) -> bool:
    if namespace != SYSTEM_NAMESPACE:
        return namespace in held
    if key.startswith(TOKEN_PREFIX):
        named = decode_token(key, row[ROW_HEAD_BYTES:]).namespaces
        return bool(held if named is None else held & named)
    return key.startswith(REVOKED_PREFIX) or namespace_of_key(key) in held
