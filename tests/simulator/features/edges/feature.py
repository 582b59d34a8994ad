"""Edges as a feature of a run: a mesh beside the members, with its own clients and faults.

Decides: which sites and edges a seed gets, and what must become true after the faults.
Keeps true: the run is slow or stuck [L] unless, in this order and in the usual times,
1. the edges of a site that is cut off become equal, after all of them have restarted,
2. all honest edges send their queued writes and become current while the liars go on lying, and
   can read the values that their caches miss,
3. a wait gets the confirmation of each edge,
4. each site ends with one uplink, and each edge with the rows of the members,
5. transfers over a thin uplink end (`thin_lines.py`).
"""

import json
from collections.abc import Callable, Iterator
from typing import Final

from msgspec import structs

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, encode_cluster_version
from kvp2p.core.data.edges import REVOKED_PREFIX
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import (
    CreateNamespace,
    DeleteNamespace,
    Operation,
    Put,
    UndeleteNamespace,
)
from kvp2p.core.data.row import ROW_HEAD_BYTES, ROW_VERSION, is_value, row_expires_at
from kvp2p.core.data.sites import WRITE_ONLY_PREFIX, SiteRow, site_creation
from kvp2p.core.data.system_rows import (
    TOKEN_PREFIX,
    decode_namespace,
    decode_token,
    namespace_key,
    namespace_of_key,
)
from kvp2p.core.edges.edge.shared_state import SLOW_RELAY_NS
from kvp2p.core.edges.events import Awaited
from kvp2p.core.edges.outbox.store import WAITING
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version
from kvp2p.core.limits import CACHE_WAIT_SECONDS, OUTBOX_REMOVED_S, RUN_ROWS_MAX
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.version import CLUSTER_VERSIONS
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.clients import EdgeClients
from tests.simulator.features.edges.committed_log import CommittedLog, Grant, State, grant_of
from tests.simulator.features.edges.faults import (
    CACHED,
    EDGE_FAULTS,
    YEAR_MS,
    EdgeNemesis,
    draw_rights,
    sites_in,
)
from tests.simulator.features.edges.hosts import EdgeHost, PublisherHost
from tests.simulator.features.edges.inspector import Inspector
from tests.simulator.features.edges.later_release import LaterPublisher
from tests.simulator.features.edges.lies import LIES
from tests.simulator.features.edges.link_promises import LinkPromises
from tests.simulator.features.edges.mesh import Mesh
from tests.simulator.features.edges.network import uplink_of
from tests.simulator.features.edges.outbox_clients import OutboxClients
from tests.simulator.features.edges.outbox_imports import Export
from tests.simulator.features.edges.outbox_promises import Queued, entries_of
from tests.simulator.features.edges.thin_lines import ThinTransfer
from tests.simulator.features.edges.value_readers import ValueReaders
from tests.simulator.features.edges.waiters import Waiters
from tests.simulator.features.feature import Feature, Stage
from tests.simulator.history import Record
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.seeds import Seeds
from tests.simulator.world.clocks import DRIFT_PPM_MAX, Oscillator
from tests.simulator.world.cluster import NotReached
from tests.simulator.world.virtual_time import SECOND

CURRENT_S_MAX: Final = 120.0  # a refused edge asks again after 30 s, a lag counts after 30 s; guess
ONE_UPLINK_S_MAX: Final = 300.0  # a minute more than the longest penalty
CONFIRMED_S_MAX: Final = 20.0  # less than the time between two regular reports
CUT_OFF_S_MAX: Final = 60.0
_LATER_RELEASE_CHANCE: Final = 0.3
_LATE_FINALIZE_CHANCE: Final = 0.25
_SMALL_OUTBOX_CHANCE: Final = 0.15
_SMALL_OUTBOX_BYTES: Final = 2_000
_NO_RESEND_CHANCE: Final = 0.15
_KEEP_S: Final = (0, 3, *[EdgeHost.outbox_keep_s] * 6)
KEPT: Final = NamespaceId(b"never is deleted")
_GRANTS: Final = [
    Grant(("is moved *", "kept", "title *")),
    Grant(("is moved *", "kept", "title *"), ("title 1",)),
    Grant(tuple(sorted((KEPT.hex(), "title 0", "title 1", "title 2")))),
    Grant(("bank", "k*t", "passing 1")),
    Grant(("kept",), ("title *",)),
]
# How many edges each site has.
_SITES: Final = ((4,), (5,), (7,), (4, 1), (3, 3), (5, 2))


class Edges(Feature):
    """The edges of a run."""

    NAME = "edges"
    CHANCE = 0.5
    KINDS = (*EDGE_FAULTS, *LIES)
    HOST_TYPES = (EdgeHost, PublisherHost)

    def __init__(self, stage: Stage, seeds: Seeds) -> None:
        super().__init__(stage, seeds)
        self.mesh = Mesh(
            self.cluster, seeds, stage.class_of(EdgeHost), stage.class_of(PublisherHost)
        )
        self.mesh.around.bucket = stage.uploaded
        self.log = CommittedLog(self.cluster.hosts[0], _GRANTS)
        self.mesh.on_applied = self.log.on_applied
        self.inspector = Inspector(self.mesh, self.log)
        LinkPromises(self.inspector)
        # The lag is a difference of two readings of the cluster's clock, so that must not jump.
        self.inspector.checks_lag = all("clock" not in name for name in stage.drawn)
        self.callers = OutboxClients(self.inspector, seeds.random("queued writes"))
        self.edge_nemesis = EdgeNemesis(
            self.inspector, self.callers, self.kinds, seeds.random("faults")
        )
        self.clients = EdgeClients(self.inspector, stage.namespaces, seeds.random("clients"))
        self.readers = ValueReaders(self.inspector, KEPT, seeds.random("values"))
        self.waiters = Waiters(self.inspector, seeds.random("waiters"))
        self._random = seeds.random("sites")
        self._run_lengths = seeds.random("runs")
        self._releases = seeds.random("releases")
        self._exports: list[Export] = []  # of the edges that the cluster has lost
        self._recovery = seeds.random("recovery")
        self.callers.promises.resends = self._recovery.random() >= _NO_RESEND_CHANCE
        self._has_later_release = self._releases.random() < _LATER_RELEASE_CHANCE
        if self._has_later_release:
            self.mesh.around.publisher_type = LaterPublisher

    def boot(self) -> None:
        """Let the edges join and start."""
        mesh = self.mesh
        cluster = self.cluster
        random = self._random
        mesh.create_signing_key()
        if self._releases.random() >= _LATE_FINALIZE_CHANCE:
            version = encode_cluster_version(CLUSTER_VERSIONS.newest)
            cluster.commit(Put(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY, version))
        cluster.commit(CreateNamespace(KEPT, cluster.account, "kept"))
        for number, size in enumerate(random.choice(_SITES)):
            lan = f"site{number}"
            for site, grants in zip(sites_in(lan), (_GRANTS[:3], _GRANTS), strict=True):
                rights = draw_rights(random.choice(grants), random)
                cluster.commit(site_creation(site, SiteRow(rights)))
            for _ in range(size):
                cluster.commit(mesh.join(f"e{len(mesh.edges) + 1}", lan))
            if size > 2 and random.random() < 0.3:
                self._take_uplink(mesh.edges[-1], mesh.edges[-size:-1])
        cluster.reach("boot", 30.0, lambda: cluster.are_equal(cluster.alive()))
        run_rows_max = self._run_lengths.choice((2, 5, RUN_ROWS_MAX))
        for edge in mesh.edges:
            edge.run_rows_max = run_rows_max
            edge.oscillator = Oscillator(random.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX))
            edge.clock_offset_ms = random.choice((0, 0, 0, -YEAR_MS, YEAR_MS))
            edge.sync_ms = random.choice((0.5, 5.0, 50.0))
            edge.cached = random.choice(CACHED)
            if random.random() < _SMALL_OUTBOX_CHANCE:
                edge.outbox_bytes_max = _SMALL_OUTBOX_BYTES
            edge.outbox_keep_s = self._recovery.choice(_KEEP_S)
            edge.is_later_release = self._has_later_release and self._releases.random() < 0.5
            edge.start()
        self.counts["edges"] = len(mesh.edges)

    @staticmethod
    def _take_uplink(edge: EdgeHost, relays: list[EdgeHost]) -> None:
        edge.has_uplink = False
        enrolment = structs.replace(edge.summary().enrolment, relays=tuple(x.url for x in relays))
        with edge.store.write() as txn:
            txn.set_enrolment(enrolment)

    def start(self) -> None:
        self.clients.start()
        self.readers.start()
        self.waiters.start()
        self.callers.start()
        self.edge_nemesis.start()
        finalize_ns = self._releases.uniform(1, 15) * SECOND
        self.cluster.schedule.after(finalize_ns, self.edge_nemesis.keep_finalized)

    def stop(self) -> None:
        self.clients.is_stopped = self.readers.is_stopped = self.waiters.is_stopped = True
        self.edge_nemesis.stop()
        self.callers.is_stopped = True
        self.counts["writes"] = self.clients.acked
        self.counts["waits"] = self.waiters.completed

    def is_idle(self) -> bool:
        return not (self.clients.waiting or self.edge_nemesis.importer.waiting)

    def recover(self) -> None:
        self._end_waits()
        self._reach_none("no write waits although relays lie", self._current_s_max(), self._queues)
        self.cluster.commit(Put(KEPT, b"after the faults", b"all edges get this"))
        self.reach_current("although relays lie")
        self._read_values()
        self.edge_nemesis.stop_lies()
        self._reach_none("no write waits", CURRENT_S_MAX, self._queues)
        self.reach_current("without lies")
        self._reach_none("no write waits after the rewinds", CURRENT_S_MAX, self._queues)
        self._import_lost_edges()
        self._wait_for_a_write()
        self._reach_none("each site has one uplink", ONE_UPLINK_S_MAX, self._extra_uplinks)
        if "thin_uplink" in self.kinds:
            self._transfer_over_thin_line()
        self._converge_without_uplink()

    def finish(self) -> None:
        self.reach_current("at the end")
        ledger = self.cluster.recorder.ledger
        final = set(ledger.branch(self._last_position()))
        for write in sorted(self.applied_writes(), key=lambda write: write.number):
            if final.isdisjoint(write.commits) and not ledger.is_state_unknown():
                problem = Problem("O2", f"calls {write} applied, but the final log lacks it")
                self.inspector.alarm(write.edge.name, [problem])

    def applied_writes(self) -> set[Queued]:
        """Return the queued writes that the final log must have."""
        imported = [write for export in self._exports for write in export.applied]
        promises = self.callers.promises
        return set(promises.applied_writes(self._served(), imported, self._last_position()))

    def _import_lost_edges(self) -> None:
        """Export each edge that the cluster no longer feeds, and import its outbox."""
        promises, importer = self.callers.promises, self.edge_nemesis.importer
        for edge in [edge for edge in self.mesh.edges if edge not in self._served()]:
            export = Export(edge, promises)
            site = promises.with_former_edge(edge, self._last_position()).edges[edge.name].site
            export.edge = export.edge._replace(site=site)
            self._exports.append(export)

        def unfinished() -> Iterator[str]:
            leader = self.cluster.running_leader()
            for export in self._exports:
                if export.result is None:
                    if leader is not None and not importer.waiting:
                        importer.start(export, leader)
                    yield f"the import of {export.edge.name} has not ended"

        self._reach_none("all lost edges are imported", CURRENT_S_MAX, unfinished)
        may_forget = self.cluster.recorder.ledger.may_fork or promises.has_lasted(OUTBOX_REMOVED_S)
        for export in self._exports:
            if not (export.entries or export.edge.contact_ms):
                continue  # a machine that has never reached its cluster has nothing to import
            if export.result and not Exemption.IMPORT_CANNOT_JUDGE.applies(may_forget):
                problem = Problem("O2", f"cannot be imported: {export.result}")
                self.inspector.alarm(export.edge.name, [problem])

    def _end_waits(self) -> None:
        """Undelete each namespace that holds up a queue, or delete it forever."""
        cluster = self.cluster
        cluster.schedule.after(2 * SECOND, self._end_waits)
        if (leader := cluster.running_leader()) is None:
            return
        unfinished = (export for export in self._exports if export.result is None)
        entries = [entry for export in unfinished for entry in export.entries.values()]
        for edge in self._served():
            with edge.store.read() as txn:
                entries += [*entries_of(txn, WAITING).values()][:1]
        awaited = {operation.namespace for entry in entries for operation in entry.operations}
        for namespace in sorted(awaited):
            if (operation := self._end_of_wait(namespace)) is not None:
                cluster.write(leader, operation)

    def _end_of_wait(self, namespace: NamespaceId) -> Operation | None:
        key = namespace_key(namespace)
        row = self.mesh.system_row(key)
        if row is None or not is_value(row) or not row_expires_at(row):
            return None
        stored = decode_namespace(key, row[ROW_HEAD_BYTES:])
        if stored.has_quota or self._recovery.random() < 0.5:
            return DeleteNamespace(stored.namespace)
        return UndeleteNamespace(stored.namespace, stored.title)

    def last_records(self) -> Iterator[Record]:
        promises = self.callers.promises
        for edge in self.mesh.edges:
            promises.look(edge)
        self.counts.update(self.callers.answers)
        self.counts.update(self.edge_nemesis.importer.counts)
        self.counts.update(x for write in promises.writes.values() for x in sorted(write.states))
        return promises.endings(self._last_position())

    def effects(self) -> dict[str, int]:
        fed = sum(edge.summary().state.position != VERSION_ZERO for edge in self.mesh.edges)
        return {self.NAME: fed, **self.edge_nemesis.fired}

    def reach_current(self, when: str) -> None:
        """Wait until all honest edges have the rows of the members."""
        self._reach_none(f"all edges are current {when}", self._current_s_max(), self._behind)

    def _current_s_max(self) -> float:
        is_stalled = "stall" in self.kinds and any(edge.lie for edge in self.mesh.edges)
        return (
            CURRENT_S_MAX
            + Exemption.RELAY_CLAIMS_A_SLOW_LINE.applies(is_stalled) * SLOW_RELAY_NS / SECOND
        )

    def _read_values(self) -> None:
        self.cluster.run_for(CACHE_WAIT_SECONDS)  # the fetches that began during the faults end
        failures = self.readers.read_misses(self._served())

        def find() -> Iterator[str]:
            return (f"{name}: {failure}" for name, failure in failures.items())

        self._reach_none("all edges read values that they miss", self._current_s_max(), find)

    def _wait_for_a_write(self) -> None:
        version = self.cluster.commit(Put(KEPT, b"awaited", b"all edges confirm this")).version
        assert version is not None, "the write was acknowledged"
        awaited = Awaited(KEPT, version)

        def find() -> Iterator[str]:
            host = self.cluster.leader() or self.cluster.hosts[0]
            return self.waiters.unconfirmed(host, awaited, self._served())

        self._reach_none("all edges confirm a write", CONFIRMED_S_MAX, find)

    def _reach_none(self, what: str, usual_s: float, find: Callable[[], Iterator[str]]) -> None:
        if not self.cluster.wait(what, usual_s, lambda: not any(find()), every_s=1.0):
            raise NotReached(f"it does not become true that {what}: {'; '.join(find())}")

    # --- what must become true

    def _last_position(self) -> Version:
        with (self.cluster.leader() or self.cluster.hosts[0]).disk.store.read() as txn:
            return txn.position

    def _last_state(self) -> State:
        return self.log.states[self._last_position()]

    def _served(self) -> list[EdgeHost]:
        """Return the edges that the cluster must feed.

        An edge whose signing key was lost with an abandoned epoch must join again. An edge without
        an uplink needs a relay that does not lie.
        """
        state = self._last_state()
        signing = self.mesh.signing_row()
        assert signing is not None, "it was written before all faults"
        edges = [edge for edge in self.mesh.edges if state.rights_of(edge.name, edge.public_key)]
        edges = [edge for edge in edges if edge.lie is None]
        edges = [edge for edge in edges if edge.machine.state.enrolment.key in signing.keys]
        gates = {edge.lan for edge in edges if edge.has_uplink}
        return [edge for edge in edges if edge.lan in gates]

    def _behind(self) -> Iterator[str]:
        state = self._last_state()
        with (self.cluster.leader() or self.cluster.hosts[0]).disk.store.read() as member:
            for edge in self._served():
                rights = state.sites[state.edges[edge.name].site]
                held, write_only = state.held(grant_of(rights)), state.matching(rights.write_only)
                certificate = edge.machine.state.certificate
                if certificate is None or certificate.rights != rights.certified():
                    yield f"{edge.name} does not know the rights of its site"
                with edge.store.read() as txn:
                    own, true = _live_rows(txn), _rows_for(member, held, write_only)
                    is_whole = txn.edge_progress.is_complete and not any(txn.pending_rows())
                    caching = txn.edge_progress.caching
                cached = held & state.matching(edge.cached)
                is_whole &= not caching.converting and held & {*caching.namespaces} == cached
                different = sorted(x for x in own.keys() | true.keys() if own.get(x) != true.get(x))
                if different or not is_whole or edge.lag_ms() or edge.machine.unready_reason():
                    why = edge.machine.unready_reason() or edge.machine.link_problem()
                    keys = [key[:24] for _, key in different[:3]]
                    yield f"{edge.name} lags by {edge.lag_ms()} ms and differs in {keys} ({why})"

    def _queues(self) -> Iterator[str]:
        for edge in self._served():
            if waiting := edge.summary().outbox.waiting:
                why = edge.machine.outbox.sender.obstacle or edge.machine.link_problem()
                yield f"{edge.name} has {waiting} waiting writes ({why})"

    def _groups(self) -> list[list[EdgeHost]]:
        """Return the edges of each site."""
        groups: dict[str, list[EdgeHost]] = {}
        for edge in self._served():
            groups.setdefault(self._last_state().edges[edge.name].site, []).append(edge)
        return list(groups.values())

    def _extra_uplinks(self) -> Iterator[str]:
        for group in self._groups():
            upstreams = [(edge.name, edge.machine.state.upstream) for edge in group]
            roots = [name for name, link in upstreams if link is None or link.is_member]
            if len(roots) != 1:
                yield f"the roots of {group[0].lan} are {roots}"

    def _transfer_over_thin_line(self) -> None:
        """Choose a site whose running edges all have the same stream."""
        if Exemption.TWO_THIN_LINES.applies("thin_line" in self.stage.drawn):
            return
        for group in self._groups():
            others = {edge for edge in self.mesh.edges if edge.lan == group[0].lan} - {*group}
            if not others:
                ThinTransfer(self.mesh, group, KEPT, self._random).run()
                self.counts["thin transfers"] += 1
                return

    def _converge_without_uplink(self, attempts: int = 5) -> None:
        """Let one edge of a site miss a write. Then cut the uplink, and restart the whole site."""
        group = max(self._groups(), key=len, default=[])
        network = self.mesh.network
        leaves = [
            x for x in group if not any(y.subscribed_at for y in x.machine.state.links.values())
        ]
        if len(group) < 2 or not leaves:
            return
        late = leaves[0]
        others = [edge for edge in group if edge is not leaves[0]]

        def without_deltas() -> Iterator[str]:
            """An edge stores a position that has no writes for it only once a minute."""
            stored = late.machine.state.store.position
            return (x.name for x in others if not x.machine.tree.kept.can_continue(stored))

        self._reach_none("the kept deltas reach back", CURRENT_S_MAX, without_deltas)
        late.crash(self.mesh.edges, is_silent=True)
        version = self.cluster.commit(Put(KEPT, b"before the cut", b"one edge misses this")).version

        def lacking(edges: list[EdgeHost]) -> Iterator[str]:
            assert version is not None, "the write was acknowledged"
            return (edge.name for edge in edges if edge.machine.state.store.position < version)

        def snapshots() -> int:
            return sum(edge.machine.state.counters.snapshots for edge in others)

        before = snapshots()
        self._reach_none("a write spreads", CURRENT_S_MAX, lambda: lacking(others))
        if snapshots() > before and attempts:
            # The promise holds as far as the kept deltas reach back. So try it with another write.
            late.start()
            self.reach_current("again")
            self._converge_without_uplink(attempts - 1)
            return
        network.cut(uplink_of(late.lan))
        for edge in others:
            edge.crash(self.mesh.edges, is_silent=True)
        for edge in group:
            edge.start()
        self._reach_none("a site converges by itself", CUT_OFF_S_MAX, lambda: lacking(group))
        network.heal(uplink_of(late.lan))


def _live_rows(txn: ReadTransaction) -> dict[RowKey, bytes]:
    """Return the values of a store, without the revocations of sites, which only some edges get.

    Of a token it returns the version and the names of the fields, because an edge has a shorter
    list of its namespaces.
    """
    found = {}
    for namespace, key, row in txn.all_rows():
        system_key = key if namespace == SYSTEM_NAMESPACE else b""
        if is_value(row) and not (system_key.startswith(REVOKED_PREFIX) and key.count(b"/") > 1):
            found[namespace, key] = row
            if system_key.startswith(TOKEN_PREFIX):
                names = " ".join(json.loads(row[ROW_HEAD_BYTES:]))
                found[namespace, key] = row[ROW_VERSION] + names.encode()
    return found


def _rows_for(
    member: ReadTransaction, held: set[NamespaceId], write_only: set[NamespaceId]
) -> dict[RowKey, bytes]:
    """Return the `_live_rows` that an edge with these namespaces should have."""
    found = {}
    for (namespace, key), row in _live_rows(member).items():
        if namespace != SYSTEM_NAMESPACE:
            is_wanted = namespace in held
        elif key.startswith(TOKEN_PREFIX):
            token = decode_token(key, (member.row(namespace, key) or b"")[ROW_HEAD_BYTES:])
            known = held | write_only
            is_wanted = bool(known if token.namespaces is None else known & token.namespaces)
        else:
            is_for_all = key == CLUSTER_VERSION_KEY or key.startswith(REVOKED_PREFIX)
            is_wanted = is_for_all or namespace_of_key(key) in held
            if namespace_of_key(key) in write_only:
                found[namespace, WRITE_ONLY_PREFIX + key.partition(b"/")[2]] = row
        if is_wanted:
            found[namespace, key] = row
    return found
