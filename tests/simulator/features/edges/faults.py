"""The faults of edges, and what administrators do to them.

Decides: which faults there are, and how long they last.
Keeps true: `stop` ends every fault. What an administrator has done stays.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Final

from msgspec import structs

from kvp2p.core.data.cluster_version import (
    CLUSTER_VERSION_KEY,
    cluster_version_put,
    decode_cluster_version,
)
from kvp2p.core.data.edges import (
    REWIND_KEY,
    SIGNING_KEY,
    EdgeRow,
    decode_row_value,
    edge_adoption,
    edge_change,
    edge_key,
    edge_rewind,
    sessions_removal,
)
from kvp2p.core.data.operations import Condition, Operation, Put
from kvp2p.core.data.outbox import OutboxTable
from kvp2p.core.data.row import row_version
from kvp2p.core.data.sites import Rights, SiteRow, site_change, site_key
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.edges import events, messages
from kvp2p.core.edges.connection import NEVER
from kvp2p.core.edges.events import MemberClock, PublisherEffect, PublisherEvent
from kvp2p.core.edges.signatures import PrivateKey, next_signing_row
from kvp2p.core.ids import SYSTEM_NAMESPACE, EpochId, Now
from kvp2p.version import CLUSTER_VERSIONS
from tests.simulator.features.edges.committed_log import Grant, grant_of
from tests.simulator.features.edges.hosts import CLUSTER_KEY, EdgeHost, PublisherHost
from tests.simulator.features.edges.inspector import Inspector, Past
from tests.simulator.features.edges.lies import LIES, Liar, Loot
from tests.simulator.features.edges.network import End, uplink_of
from tests.simulator.features.edges.outbox_clients import OutboxClients
from tests.simulator.features.edges.outbox_imports import Importer
from tests.simulator.features.edges.outbox_promises import REMEMBERED
from tests.simulator.features.edges.thin_lines import RATES, ROUND_TRIP_MS
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.virtual_time import MS, SECOND

YEAR_MS: Final = 365 * 86_400_000
CACHED: Final = ((), (), ("*",), ("kept", "title 1"))  # settings of edges
_MANY_SESSIONS: Final = REMEMBERED + 8  # a session without a queued write does not count
_SYNCED_MS: Final = 160  # two syncs of the slowest disk
_EVERY_S: Final = 8.0  # each kind strikes about this often
_PREFIXES: Final = (*(f"key {number}" for number in (0, 1, 2, 3, 7)), "sale", "absent")


class RemovedMember(PublisherHost):
    """A publisher that goes on with a copy of the store from before a new signing key."""

    def __init__(self, original: PublisherHost) -> None:
        super().__init__(original.around, original.member, original.place, original.random)
        self.name = f"removed {original.name}"
        self.handle, self.wake_at_ns = self._handle_alone, self._wake_alone_at_ns
        self.perform = self._perform_alone
        ahead_ms = original.clock().clock_ahead_ms + original.member.now().mono_ns // MS
        now_ms = self.schedule.now_ns // MS
        self.start()
        self.store = self.store.copy()
        self.deliver(MemberClock(ahead_ms - now_ms, 1))

    def _handle_alone(self, event: PublisherEvent) -> list[PublisherEffect]:
        with self.store.read() as txn:
            return self.machine.handle(event, Now(self.schedule.now_ns, 0), txn)

    def _wake_alone_at_ns(self) -> int:
        return min(NEVER, self.machine.wake_at_ns)

    def _perform_alone(self, effect: PublisherEffect) -> None:
        if isinstance(effect, events.Transmit | events.CloseLink):
            self._perform(effect)


class EdgeNemesis:
    """Strikes with some kinds of faults and lies. `fired` counts them."""

    def __init__(
        self, inspector: Inspector, callers: OutboxClients, kinds: Sequence[str], random: Random
    ) -> None:
        self.inspector = inspector
        self.callers = callers
        self.importer = Importer(inspector, callers.promises, Random(random.random()))
        self.mesh = inspector.mesh
        self.cluster = inspector.mesh.cluster
        self.random = random
        self.fired: Counter[str] = Counter()
        self.liars: dict[EdgeHost, Liar] = {}
        self.loot = Loot()
        self._kinds = kinds
        self._repairs: list[Callable[[], None]] = []
        self._is_stopped = False
        inspect = self.mesh.network.on_sent

        def on_sent(end: End, message: messages.EdgeMessage) -> None:
            inspect(end, message)
            is_lie = isinstance(end.node, EdgeHost) and end.node.lie is not None
            if (
                isinstance(message, messages.Push | messages.Part | messages.EdgeProof)
                and not is_lie
            ):
                self.loot.messages.append(message)

        self.mesh.network.on_sent = on_sent

    def start(self) -> None:
        """Begin to strike. From now on, the administrator lets edges follow each new epoch."""
        for kind in self._kinds:
            self._strike_later(kind)
        self._allow_rewind()

    def stop(self) -> None:
        """End all faults but the lies."""
        self._is_stopped = self.importer.is_stopped = True
        while self._repairs:
            self._repairs.pop()()

    def stop_lies(self) -> None:
        """Let all edges be honest."""
        for liar in self.liars.values():
            liar.stop()

    def _strike_later(self, kind: str) -> None:
        def strike() -> None:
            if not self._is_stopped:
                self._strike_later(kind)
                self.strike(kind, self.random.choice(self.mesh.edges))

        self.cluster.schedule.after(2 * _EVERY_S * self.random.random() * SECOND, strike)

    def strike(self, kind: str, edge: EdgeHost) -> None:
        """Let a fault hit an edge, if that runs."""
        if not edge.is_alive:
            return
        self.cluster.note(f"{kind} at {edge.name}")
        self.fired[kind] += 1
        if kind in EDGE_FAULTS:
            EDGE_FAULTS[kind](self, edge)
            return
        # A lie does most harm at an edge that others depend on. At most a third of the edges lie.
        relays = [
            candidate
            for candidate in self.mesh.edges
            if candidate.is_alive and _has_subscriber(candidate)
        ]
        is_enough = 3 * len(self.liars) >= len(self.mesh.edges)
        edge = self.random.choice(list(self.liars) if is_enough else relays or [edge])
        self.inspector.liars.add(edge.name)
        self.liars[edge] = Liar(edge, LIES[kind], self.loot, self.random)

    def repair_at_end(self, repair: Callable[[], None]) -> None:
        """End a fault when all faults end."""
        self._repairs.append(repair)

    def repair_later(self, repair: Callable[[], None]) -> None:
        """End a fault after a short or a long time."""

        def end() -> None:
            if repair in self._repairs:
                self._repairs.remove(repair)
                repair()

        self.repair_at_end(repair)
        seconds = self.random.choice((1.0, 4.0, 25.0)) * (0.5 + self.random.random())
        self.cluster.schedule.after(seconds * SECOND, end)

    def after_sync(self, edge: EdgeHost, action: Callable[[], None]) -> None:
        """Go on when an edge has stored its requests, unless it or the faults have ended."""
        edge.later(_SYNCED_MS * MS, lambda: None if self._is_stopped else action())

    def crash(self, edge: EdgeHost) -> None:
        """End the process of an edge, with or without a sign to its peers."""
        edge.crash(self.mesh.edges, is_silent=self.random.random() < 0.5)

    def write(self, *operations: Operation) -> None:
        """Write as an administrator, who does not wait for the outcome."""
        if self.cluster.alive():
            self.cluster.write(self.random.choice(self.cluster.alive()), *operations)

    def change(self, edge: EdgeHost, change: Callable[[EdgeRow], EdgeRow | None]) -> None:
        """Change or remove the row of an edge."""
        row = self.mesh.system_row(edge_key(edge.name))
        present = decode_row_value(row, EdgeRow)
        if row is not None and present is not None:
            changed = change(present)
            sessions = [sessions_removal(edge.name)] if changed is None else []
            self.write(*edge_change(edge.name, changed, row_version(row)), *sessions)

    def change_rights(self, site: str, change: Callable[[Rights], Rights]) -> None:
        """Change the row of a site."""
        row = self.mesh.system_row(site_key(site))
        present = decode_row_value(row, SiteRow)
        if row is not None and present is not None:
            self.write(*site_change(site, SiteRow(change(present.rights)), row_version(row)))

    def keep_finalized(self) -> None:
        """Raise the cluster version, and again whenever a new epoch has lost that write."""
        self.cluster.schedule.after(3 * SECOND, self.keep_finalized)
        row = self.mesh.system_row(CLUSTER_VERSION_KEY)
        if decode_cluster_version(row) < CLUSTER_VERSIONS.newest:
            self.write(cluster_version_put(CLUSTER_VERSIONS.newest, row))

    def _allow_rewind(self) -> None:
        self.cluster.schedule.after(10 * SECOND, self._allow_rewind)
        leader = self.cluster.running_leader()
        if leader is not None and self.cluster.recorder.ledger.may_fork:
            value = self.cluster.epoch_of(leader).hex().encode()
            # A permission holds only for the forks before it, so each refusal needs a new one.
            refusals = (edge.summary().enrolment.refusal for edge in self.mesh.edges)
            is_waiting = any(refusal.startswith(messages.BEYOND_FORK) for refusal in refusals)
            is_due = is_waiting or not (self.mesh.system_row(REWIND_KEY) or b"").endswith(value)
            version = decode_cluster_version(self.mesh.system_row(CLUSTER_VERSION_KEY))
            if is_due and version == CLUSTER_VERSIONS.newest:  # the guide has `finalize` first
                self.cluster.write(leader, *self._rewind_or_adoption(self.cluster.epoch_of(leader)))

    def _rewind_or_adoption(self, epoch: EpochId) -> tuple[Operation, ...]:
        resends = self.callers.promises.resends
        row, signing = self.mesh.system_row(SIGNING_KEY), self.mesh.signing_row()
        if row is not None and signing is not None and self.random.random() < 0.3:
            return edge_adoption(signing, row_version(row), epoch, resends=resends)
        return edge_rewind(epoch, resends=resends)


def _has_subscriber(edge: EdgeHost) -> bool:
    return any(link.subscribed_at is not None for link in edge.machine.state.links.values())


def _has_twin(nemesis: EdgeNemesis, edge: EdgeHost) -> bool:
    return sum(other.secret == edge.secret for other in nemesis.mesh.edges) > 1


def crash_edge(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Kill an edge or shut it down, and start it later."""
    if not _has_twin(nemesis, edge):
        if edge.is_alive and edge.life % 2 == 0:
            edge.deliver(events.ShutDown())
        nemesis.crash(edge)
        nemesis.repair_later(edge.start)


def cut_power(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Kill all edges of a site."""
    for neighbour in nemesis.mesh.edges:
        if neighbour.lan == edge.lan and neighbour.is_alive:
            crash_edge(nemesis, neighbour)


def kill_links(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Let links die without a sign, as when a router forgets them."""
    for end in edge.ends.values():
        if end.link is not None and nemesis.random.random() < 0.7:
            end.link.is_dead = True


def cut_site(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Cut the uplink of a site."""
    nemesis.mesh.network.cut(uplink_of(edge.lan))
    nemesis.repair_later(lambda: nemesis.mesh.network.heal(uplink_of(edge.lan)))


def cut_edge(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Cut one edge off from all."""
    url = edge.url
    nemesis.mesh.network.cut(url)
    nemesis.repair_later(lambda: nemesis.mesh.network.heal(url))


def congest(nemesis: EdgeNemesis, _edge: EdgeHost) -> None:
    """Drop deltas, as hosts do on congested links."""
    nemesis.mesh.network.drop_chance = 0.2
    nemesis.repair_later(lambda: setattr(nemesis.mesh.network, "drop_chance", 0.0))


def thin_uplink(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Let the uplink of a site carry little, with a long round trip."""
    uplink = nemesis.mesh.network.uplink(edge.lan)
    uplink.throttle(nemesis.random.choice(RATES), nemesis.random.choice((0, ROUND_TRIP_MS)))
    nemesis.repair_later(lambda: uplink.throttle(0, 0))


def move_edge(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Start an edge at another address. One that others need for their tunnels stays."""
    if all(neighbour.has_uplink for neighbour in nemesis.mesh.edges if neighbour.lan == edge.lan):
        edge.crash(nemesis.mesh.edges, is_silent=True)
        del nemesis.mesh.network.listeners[edge.url]
        edge.url = edge.url.replace("//", f"//life-{edge.life}.")
        edge.start()


def fill_edge_disk(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Fill the disk of an edge, perhaps with its reserve."""
    edge.is_full, edge.has_reserve = True, nemesis.random.random() < 0.5
    nemesis.repair_later(lambda: setattr(edge, "is_full", False))


def set_edge_clock(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Set the clock of an edge a year off, while it runs or while it is down."""
    edge.clock_offset_ms = nemesis.random.choice((-YEAR_MS, 0, YEAR_MS))
    nemesis.inspector.blind.setdefault(edge, edge.life + 1)
    if nemesis.random.random() < 0.5:
        crash_edge(nemesis, edge)


def damage_edge_store(_nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Let an edge compare all its rows, as after a scrub that has found damage."""
    edge.deliver(events.Resync())


def flip_edge_bits(nemesis: EdgeNemesis, edge: EdgeHost, tables: Sequence[str] = ()) -> None:
    """Flip some bits in the store of an edge. It restarts when it or a scrub has met them."""
    store = edge.store
    random = nemesis.random
    schedule = nemesis.cluster.schedule
    if store.file is not None:
        return
    nemesis.inspector.unreliable.add(edge.name)
    file = store.move_to_file(
        lambda text: nemesis.inspector.alarm(edge.name, [Problem("I12", text)]),
        is_encrypted=random.random() < 0.3,
    )
    for flip in file.flip_some_bits(random, tables):
        edge.note(f"flipped: {flip}")

    def poll() -> None:
        if edge.store.file is file and edge in nemesis.mesh.edges:
            if file.is_reported and edge.is_alive:
                nemesis.crash(edge)
                edge.start()
            schedule.after(0.1 * SECOND, poll)

    schedule.after(0.1 * SECOND, poll)
    nemesis.repair_later(file.scrub)


def damage_outbox(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Flip some bits in an outbox in which writes wait."""

    def flip() -> None:
        if edge.summary().outbox.waiting:
            flip_edge_bits(nemesis, edge, [table.value for table in OutboxTable])

    cut_edge(nemesis, edge)
    nemesis.callers.queue(edge, 4)
    nemesis.after_sync(edge, flip)


def change_caching(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Restart an edge with another setting for the namespaces that it only caches."""
    cached = nemesis.random.choice(CACHED)
    if not _has_twin(nemesis, edge):
        edge.cached = cached
        crash_edge(nemesis, edge)


def break_bucket(nemesis: EdgeNemesis, _edge: EdgeHost) -> None:
    """Let the bucket fail or hang."""
    faults = nemesis.mesh.around.bucket_faults
    fault = nemesis.random.choice(("fails", "hangs"))
    faults.append(fault)
    nemesis.repair_later(lambda: faults.remove(fault))


def copy_edge(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Run a second edge from a copy of the directory."""
    edges = nemesis.mesh.edges
    random = Random(nemesis.random.random())
    if _has_twin(nemesis, edge):
        return
    store = nemesis.callers.promises.copy_directory(edge)
    twin = type(edge)(edge.around, edge.name, edge.lan, edge.place, store, edge.secret, random)
    twin.url = edge.url.replace("//", "//copy.")
    twin.tls_key = edge.tls_key
    twin.has_uplink = edge.has_uplink
    twin.clock_offset_ms = edge.clock_offset_ms
    nemesis.inspector.on_copied(edge, twin)
    edges.append(twin)
    twin.start()

    def remove() -> None:
        nemesis.crash(twin)
        edges.remove(twin)

    nemesis.repair_later(remove)


def _begin_sessions(nemesis: EdgeNemesis, edge: EdgeHost, count: int) -> None:
    nemesis.crash(edge)
    edge.start()
    nemesis.callers.queue(edge, 1)
    if count > 1:
        nemesis.after_sync(edge, lambda: _begin_sessions(nemesis, edge, count - 1))


def restart_offline(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Let an edge that is cut off queue writes in more sessions than the cluster remembers."""
    cut_edge(nemesis, edge)
    _begin_sessions(nemesis, edge, nemesis.random.choice((3, _MANY_SESSIONS)))


def put_edge_back(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Copy a directory in which writes wait, and later start the edge from that copy."""

    def take_copy() -> None:
        copy = nemesis.callers.promises.copy_directory(edge)
        past = nemesis.inspector.past_of(edge)
        nemesis.callers.queue(edge, 1)
        if nemesis.random.random() < 0.5:
            nemesis.repair_later(lambda: put_back(copy, past))
        else:  # the cluster drops the session of the copy
            _begin_sessions(nemesis, edge, _MANY_SESSIONS)
            nemesis.repair_at_end(lambda: put_back(copy, past))

    def put_back(copy: MemoryStore, past: Past) -> None:
        if edge.is_alive:
            edge.note("its directory is put back")
            nemesis.crash(edge)
            edge.store = copy
            nemesis.inspector.on_put_back(edge, past)
            edge.start()
            nemesis.callers.queue(edge, 2)

    network, url = nemesis.mesh.network, edge.url
    network.cut(url)
    nemesis.cluster.schedule.after(_SYNCED_MS * MS, lambda: network.heal(url))
    nemesis.callers.queue(edge, 3)
    nemesis.after_sync(edge, take_copy)


def import_outbox(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Export an outbox in which writes wait. The edge may send them too, and then be removed."""
    random, network, url = nemesis.random, nemesis.mesh.network, edge.url

    def export() -> None:
        nemesis.importer.export_and_import(edge)
        if nemesis.fired["import_outbox"] <= 2 and random.random() < 0.7:
            end = partial(random.choice((remove_edge, replace_edge)), nemesis, edge)
            edge.later(random.random() * SECOND, lambda: nemesis.after_sync(edge, end))

    network.cut(url)
    cut_ms = random.choice((_SYNCED_MS, 5_000))
    nemesis.cluster.schedule.after(cut_ms * MS, lambda: network.heal(url))
    nemesis.callers.queue(edge, 4)
    nemesis.after_sync(edge, export)


def draw_rights(grant: Grant, random: Random) -> Rights:
    """Return rights that let edges get this, and write and queue most of it."""
    share = random.choice((0.0, 0.5, 1.0, 1.0, 1.0))
    write = tuple(pattern for pattern in grant.held if random.random() < share)
    share = random.choice((0.5, 1.0, 1.0, 1.0))
    queue = tuple(pattern for pattern in grant.held + grant.write_only if random.random() < share)
    read = tuple(pattern for pattern in grant.held if pattern not in write + queue)
    return Rights(read, write, grant.write_only, queue)


def sites_in(lan: str) -> tuple[str, str]:
    """Return the sites of a LAN. Its edges begin in the first one."""
    return lan, f"{lan}-b"


def change_site(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Give a site other namespaces, or only other rights to write."""
    random = nemesis.random
    name = random.choices(sites_in(edge.lan), (3, 1))[0]
    other = random.choice(nemesis.inspector.log.all_grants)
    nemesis.change_rights(
        name, lambda rights: draw_rights(random.choice((grant_of(rights), other)), random)
    )


def withdraw_queue(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Take the right to queue from a site while writes are on their way, and give it again."""

    def withdrawn(rights: Rights) -> Rights:
        return Rights((), *grant_of(rights))

    def given(rights: Rights) -> Rights:
        return structs.replace(rights, queue=grant_of(rights).held + rights.write_only)

    nemesis.callers.queue(edge, 3)
    nemesis.change_rights(edge.lan, withdrawn)
    nemesis.repair_later(lambda: nemesis.change_rights(edge.lan, given))


def limit_prefixes(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Give a site other write prefixes while writes are on their way. Most keys stay allowed."""
    random = nemesis.random

    def limited(rights: Rights) -> Rights:
        patterns = [pattern for pattern in dict.fromkeys(rights.written) if random.random() < 0.7]
        pairs = [(pattern, text) for pattern in patterns for text in random.sample(_PREFIXES, 5)]
        return structs.replace(rights, write_prefixes=tuple(pairs))

    nemesis.callers.queue(edge, 3)
    nemesis.change_rights(edge.lan, limited)


def change_edge(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Move an edge to the other site of its LAN."""
    first, second = sites_in(edge.lan)
    nemesis.change(
        edge, lambda row: structs.replace(row, site=second if row.site == first else first)
    )


def replace_edge(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Let a new machine take the name of an edge. The old one goes on, like a stolen one."""
    if nemesis.fired["replace_edge"] <= 2:
        count = nemesis.fired.total()
        new = nemesis.mesh.add_host(edge.name, edge.lan, Random(nemesis.random.random()))
        new.url = f"wss://new-{count}.{edge.name}:8789"
        new.tls_key = new.public_key
        nemesis.change(edge, lambda row: EdgeRow(new.public_key, row.site))
        new.start()


def remove_edge(nemesis: EdgeNemesis, edge: EdgeHost) -> None:
    """Remove an edge that goes on running. It may be cut off from the members, too."""
    if nemesis.fired["remove_edge"] <= 2:
        if edge.has_uplink and nemesis.random.random() >= 0.5:
            edge.has_uplink = False
            # The removal may fail. Then the cluster must feed this edge again.
            nemesis.repair_at_end(lambda: setattr(edge, "has_uplink", True))
        nemesis.change(edge, lambda _: None)


def replace_signing_key(nemesis: EdgeNemesis, _edge: EdgeHost) -> None:
    """Replace the signing key. For a while, a removed member answers at the address of a member."""
    mesh = nemesis.mesh
    row = nemesis.mesh.system_row(SIGNING_KEY)
    present = mesh.signing_row()
    if row is None or present is None:
        return
    new = next_signing_row(mesh.cluster.cluster, CLUSTER_KEY, nemesis.random.randbytes(32), present)
    put = Put(SYSTEM_NAMESPACE, SIGNING_KEY, encode_value(new))
    nemesis.write(structs.replace(put, condition=Condition.VERSION_IS, if_version=row_version(row)))
    nemesis.loot.old_keys.append(
        (present.keys[-1].generation, PrivateKey(CLUSTER_KEY, present.salt))
    )
    original = mesh.publishers[nemesis.random.choice(mesh.cluster.hosts)]
    is_serving = original.member.is_alive and original.clock().clock_ahead_ms  # it knows the time
    if is_serving and mesh.network.listeners.get(original.url) is original:
        removed = RemovedMember(original)

        def end() -> None:
            mesh.network.take_down(removed, (), is_silent=True)
            mesh.network.listeners[original.url] = original

        nemesis.repair_later(end)


EDGE_FAULTS: Final[dict[str, Callable[[EdgeNemesis, EdgeHost], None]]] = {
    fault.__name__: fault
    for fault in (
        crash_edge,
        cut_power,
        kill_links,
        cut_site,
        cut_edge,
        congest,
        thin_uplink,
        move_edge,
        fill_edge_disk,
        set_edge_clock,
        damage_edge_store,
        flip_edge_bits,
        copy_edge,
        change_site,
        change_edge,
        replace_edge,
        remove_edge,
        replace_signing_key,
        change_caching,
        break_bucket,
        restart_offline,
        put_edge_back,
        withdraw_queue,
        limit_prefixes,
        damage_outbox,
        import_outbox,
    )
}
