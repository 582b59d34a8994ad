"""A small world for the tests of edges: members that share one log, edges, and their links.

There is no election here: each write is committed at once. `Node.filter` lets a test change or drop
what a node sends, and `World.raw` opens a link whose one end the test plays itself.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import count
from random import Random

from msgspec import structs

from kvp2p.core.data.edges import (
    SIGNING_KEY,
    Address,
    EdgeRow,
    Enrolment,
    SigningRow,
    decode_row_value,
    edge_change,
    edge_key,
    edge_put,
)
from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import CreateNamespace, Ending, Operation, Outcome, Put, refused
from kvp2p.core.data.row import (
    ChunkList,
    chunk_id,
    decode_row,
    encode_chunk_list,
    is_tombstone,
    row_version,
)
from kvp2p.core.data.sites import Rights, SiteRow, site_change, site_creation, site_key
from kvp2p.core.data.system_rows import Permission, Token, encode_token, encode_value, hash_token
from kvp2p.core.edges import events
from kvp2p.core.edges.edge.machine import EdgeMachine
from kvp2p.core.edges.edge.store import apply_store_batch, summarize_edge
from kvp2p.core.edges.messages import EdgeMessage, Push, Slice, decode_message, encode
from kvp2p.core.edges.outbox.store import next_writes
from kvp2p.core.edges.publisher.machine import PublisherMachine
from kvp2p.core.edges.signatures import PrivateKey, next_signing_row
from kvp2p.core.edges.slices import NOT_CACHED, refusal_of, serve_slice, slice_of
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, ClusterId, NamespaceId, NodeId, Now, Version
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.member.events import EndUpload, Notice, PersistFailed, Reply, StageChunk
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import apply_batch, write_alone
from kvp2p.core.state.batches import Batch, ChunkBatch
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.core.state.store_port import Identity
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.virtual_time import MS, SECOND, Schedule

CLUSTER, ACCOUNT = ClusterId(b"c" * 16), AccountId(b"a" * 16)
CLUSTER_KEY = b"k" * 32
MENU, SECRETS = NamespaceId(b"m" * 16), NamespaceId(b"s" * 16)
START_MS = 1_800_000_000_000
Filter = Callable[["Node", EdgeMessage], EdgeMessage | None]


@dataclass
class Fetch:
    number: int
    row: bytes
    content: bytes = b""
    failure: str = ""


class Node:
    """One end of links. Without a machine, it only records what it gets."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.url = f"wss://{name}:1"
        self.tls_key = sha256(name.encode()).digest()
        self.is_up = True
        self.links: dict[int, tuple[Node, int]] = {}
        self.received: list[EdgeMessage] = []
        self.notices: list[Notice] = []
        self.replies: dict[int, Outcome] = {}
        self.cache: dict[bytes, bytes] = {}  # the contents of chunks
        self.filter: Filter = lambda _, message: message
        self._wake_ns = -1
        world.nodes[self.url] = self

    def handle(self, event: object) -> None:
        """Pass an event to the machine."""

    def got[M](self, kind: type[M]) -> list[M]:
        return [message for message in self.received if isinstance(message, kind)]

    def noticed(self, kind: str) -> list[Notice]:
        return [notice for notice in self.notices if notice.kind == kind]

    def link_to(self, other: Node) -> int:
        return next(number for number, (peer, _) in self.links.items() if peer is other)

    def send(self, number: int, message: EdgeMessage) -> None:
        if number not in self.links:
            return
        peer, theirs = self.links[number]
        sent = self.filter(peer, message)
        if sent is not None and self.world.can_reach(self, peer, number):
            data = encode(sent)
            is_tunnel = isinstance(self, MemberNode) and (self.name, number) in self.world.tunnels
            held_s = self.world.tunnel_delay_s(sent) if is_tunnel else 0
            self.world.later(self, peer, lambda: peer.deliver(theirs, decode_message(data)), held_s)

    def deliver(self, number: int, message: EdgeMessage) -> None:
        if number in self.links and self.is_up:
            self.received.append(message)
            self.handle(events.Arrived(number, message))

    def close(self, number: int) -> None:
        if number in self.links:
            peer, theirs = self.links[number]
            if self.world.can_reach(self, peer, number):
                self.world.later(self, peer, lambda: peer.on_closed(theirs))
            del self.links[number]

    def on_closed(self, number: int) -> None:
        if self.links.pop(number, None):
            self.handle(events.LinkEnded(number, "closed"))

    def stop(self, *, is_silent: bool = False) -> None:
        self.is_up = not is_silent
        for number in list(self.links):
            self.close(number)
        self.is_up = False

    def perform(self, effect: object) -> None:
        match effect:
            case events.Transmit():
                for number in effect.links:
                    self.send(number, effect.message)
            case events.CloseLink():
                self.close(effect.link)
            case events.ServeFromCache(request=request):
                is_hit = request.chunk in self.cache
                self.send(
                    effect.link,
                    slice_of(request, self.cache[request.chunk]) if is_hit else self.miss(effect),
                )
            case Notice():
                self.notices.append(effect)
            case Reply():
                assert effect.request not in self.replies
                self.replies[effect.request] = effect.outcome

    def miss(self, effect: events.ServeFromCache) -> Slice:
        return refusal_of(effect.request, NOT_CACHED)

    def wake_at(self, at_ns: int) -> None:
        def wake() -> None:
            if self._wake_ns == at_ns:
                self._wake_ns = -1
                self.handle(events.Wake())

        if at_ns != self._wake_ns:
            self._wake_ns = at_ns
            self.world.schedule.at(at_ns, wake)


class MemberNode(Node):
    """A publisher. It reads the store of the world, unless a test gives it another one."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.store = world.store
        self.machine = world.publisher_type(CLUSTER_KEY, Random(name))
        self.submitted: list[events.Submit] = []
        self.ended_uploads: list[int] = []
        self.answers_writes = self.has_leader = True
        self.handle(events.MemberClock(START_MS))

    def handle(self, event: object) -> None:
        if not self.is_up:
            return
        with self.store.read() as txn:
            effects = self.machine.handle(event, self.world.now(), txn)
        for effect in effects:
            self.perform(effect)
            if isinstance(effect, events.Submit | StageChunk):
                self.world.schedule.after(MS, lambda effect=effect: self._submit(effect))
            elif isinstance(effect, EndUpload):
                self.ended_uploads.append(effect.upload)
        self.wake_at(self.machine.wake_at_ns)

    def _submit(self, effect: events.Submit | StageChunk) -> None:
        world = self.world
        if isinstance(effect, StageChunk):
            world.apply(ChunkBatch((effect.chunk,), ((effect.chunk, effect.content),)))
            outcome = Outcome(Ending.ACKED)
        elif not self.has_leader:
            outcome = refused("no_leader", "there is no leader")
        else:
            self.submitted.append(effect)
            outcome = world.judge(*effect.operations)
        if self.answers_writes:
            self.handle(Reply(effect.request, outcome))


class EdgeNode(Node):
    """An edge with a store in memory. With `is_full`, only batches that free space fit.

    Without `has_reserve`, not even these do. `missing_bytes` is that of `StoreFull`.
    """

    def __init__(self, world: World, name: str, store: MemoryStore, secret: bytes) -> None:
        super().__init__(world, name)
        self.store, self.secret = store, secret
        self.is_full, self.has_reserve, self.missing_bytes = False, True, 0
        self.disk_ns = MS
        self.clock_error_ms = 0
        self.cached: tuple[str, ...] = ()
        self.fetches: dict[int, Fetch] = {}
        self.start()

    def start(self, *join: str) -> None:
        self.is_up, self.links = True, {}
        with self.store.read() as txn:
            summary = summarize_edge(txn)
        random = Random(self.world.random.random())
        self.machine = EdgeMachine(
            summary=summary,
            secret=self.secret,
            url=self.url,
            settings=ReplicaSettings(),
            random=random,
            now=self._now(),
            join=join,
            cached=self.cached,
        )
        self.handle(events.Wake())

    def _now(self) -> Now:
        now = self.world.now()
        return Now(now.mono_ns, now.wall_ms + self.clock_error_ms)

    def handle(self, event: object) -> None:
        if not self.is_up:
            return
        reads = []
        for effect in self.machine.handle(event, self._now()):
            self.perform(effect)
            if isinstance(effect, events.Dial):
                self.world.dial(self, effect)
            elif isinstance(effect, events.StoreBatch):
                self._store_later(effect, self.machine)
            elif isinstance(effect, events.ReadOutbox):
                with self.store.read() as txn:
                    reads.append(next_writes(txn, effect.bytes_max, effect.after))
            elif isinstance(effect, events.ServeSlice):
                with self.store.read() as txn:
                    self.perform(serve_slice(txn, effect.link, effect.request))
            elif isinstance(effect, events.Fetched):
                self.cache[chunk_id(effect.content)] = effect.content
                self.fetches[effect.fetch].content += effect.content
                self.fetches[effect.fetch].failure = effect.failure
        self.wake_at(self.machine.wake_at_ns)
        for writes in reads:
            self.handle(events.OutboxRead(writes))

    def miss(self, effect: events.ServeFromCache) -> Slice:
        if not effect.request.may_fetch:
            return super().miss(effect)
        fetch = next((fetch for fetch in self.fetches.values() if fetch.row == effect.row), None)
        failure = (fetch or self.fetch(effect.request.row_key[1], effect.row)).failure
        return refusal_of(effect.request, failure) if failure else slice_of(effect.request, b"")

    def fetch(self, key: bytes, row: bytes | None = None) -> Fetch:
        """Begin to fetch a value of the menu."""
        with self.store.read() as txn:
            fetch = Fetch(next(self.world.numbers), row or txn.row(MENU, key) or b"")
        self.fetches[fetch.number] = fetch
        event = events.FetchValue(fetch.number, (MENU, key), fetch.row)
        self.world.schedule.after(0, lambda: self.handle(event))
        return fetch

    def _store_later(self, effect: events.StoreBatch, machine: EdgeMachine) -> None:
        def store() -> None:
            if machine is not self.machine or not self.is_up:
                return
            if self.is_full and not (effect.batch.may_use_reserve and self.has_reserve):
                self.handle(PersistFailed(effect.ticket, "no room", self.missing_bytes))
                return
            with self.store.write() as txn:
                result = apply_store_batch(txn, effect.batch)
            self.handle(events.Stored(effect.ticket, result))

        self.world.schedule.after(self.disk_ns, store)

    @property
    def upstream(self) -> str | None:
        link = self.machine.state.upstream
        return None if link is None else link.name

    def lag_ms(self) -> int:
        self.handle(events.Wake())
        return self.machine.lag_ms()

    def value(self, key: bytes, namespace: NamespaceId = MENU) -> bytes | None:
        """Return what a reader sees: the value, or the chunk list of a large one."""
        with self.store.read() as txn:
            row = shown_row(txn, namespace, key)
        return None if row is None or is_tombstone(row) else decode_row(namespace, key, row).value

    def has_same_rows(self, namespace: NamespaceId = MENU) -> bool:
        with self.store.read() as own, self.world.store.read() as member:
            return own.bootstrapped and list(own.rows(namespace)) == list(member.rows(namespace))

    def write(self, *operations: Operation, token: bytes = b"writer", seconds: float = 5) -> int:
        request = next(self.world.numbers)
        deadline_ns = self.world.schedule.now_ns + int(seconds * SECOND)
        self.handle(events.CallerWrite(request, operations, deadline_ns, token=token))
        return request

    def outcome(self, request: int) -> Outcome:
        schedule = self.world.schedule
        if request not in self.replies:
            schedule.run_until(schedule.now_ns + 70 * SECOND, lambda: request in self.replies)
        return self.replies[request]


@dataclass
class World:
    """Members with the namespaces `menu` and `secrets`, and a token `writer` for both."""

    member_count: int = 1
    seed: int = 0
    nodes: dict[str, Node] = field(default_factory=dict)
    opening_ms: dict[str, int] = field(default_factory=dict)  # how long a dial takes, by URL
    cuts: set[frozenset[str]] = field(default_factory=set)
    uplink_ms: int = 20
    publisher_type: type[PublisherMachine] = PublisherMachine

    def __post_init__(self) -> None:
        self.tunnel_delay_s: Callable[[EdgeMessage], float] = lambda _: 0  # of what members send
        self.schedule, self.random, self.numbers = Schedule(), Random(self.seed), count(1)
        self.tunnels: set[tuple[str, int]] = set()
        self.store = MemoryStore(Identity(CLUSTER, ACCOUNT, NodeId(b"n" * 16), "member"))
        self.members: list[MemberNode] = []
        names = [f"m{index}" for index in range(self.member_count)]
        roster = [
            Member(NodeId(name.encode() * 8), 1, name, f"wss://{name}:1", "") for name in names
        ]
        with self.store.write() as txn:
            txn.set_members(tuple(roster))
        self.write(CreateNamespace(MENU, ACCOUNT, "menu"))
        self.write(CreateNamespace(SECRETS, ACCOUNT, "secrets"))
        self.add_token("writer")
        self.rotate_key()
        self.members = [MemberNode(self, name) for name in names]
        self.member = self.members[0]

    def now(self) -> Now:
        return Now(self.schedule.now_ns, START_MS + self.schedule.now_ns // MS)

    def run(self, seconds: float) -> None:
        self.schedule.run_until(self.schedule.now_ns + int(seconds * SECOND))

    def run_until(self, is_true: Callable[[], object], seconds: float = 10) -> None:
        """Run until something is true. Look each millisecond, and then ever more seldom."""
        started_ns = self.schedule.now_ns
        while not is_true():
            passed_s = (self.schedule.now_ns - started_ns) / SECOND
            assert passed_s < seconds
            self.run(min(max(0.001, passed_s / 20), seconds - passed_s + 1e-6))

    # --- the log

    def apply(self, batch: Batch) -> None:
        with self.store.write() as txn:
            apply_batch(txn, batch)
        self.wake_members()

    def wake_members(self) -> None:
        for member in self.members:
            self.schedule.after(0, lambda member=member: member.handle(events.Wake()))

    def judge(self, *operations: Operation) -> Outcome:
        with self.store.write() as txn:
            outcome = write_alone(txn, operations, self.now().wall_ms)
        self.wake_members()
        return outcome

    def write(self, *operations: Operation) -> Version:
        outcome = self.judge(*operations)
        assert outcome.ending is Ending.ACKED, outcome
        assert outcome.version is not None
        return outcome.version

    def put(self, key: bytes, value: bytes = b"v", namespace: NamespaceId = MENU) -> Version:
        return self.write(Put(namespace, key, value))

    def put_large(self, key: bytes, value: bytes, namespace: NamespaceId = MENU) -> bytes:
        """Write a value in chunks, and return its chunk list."""
        put, contents = large_put(key, value, namespace)
        ids = tuple(map(chunk_id, contents))
        self.apply(ChunkBatch(ids, tuple(zip(ids, contents, strict=True))))
        self.write(put)
        self.apply(ChunkBatch(release=ids))
        return put.value

    def add_token(
        self, text: str, *namespaces: NamespaceId, row_life_s: int = 0, **changes: object
    ) -> bytes:
        """Create a token that may write. Return the key of its row."""
        hashed = hash_token(text)
        fields = {
            "account": ACCOUNT,
            "permissions": frozenset({Permission.WRITE}),
            "namespaces": frozenset(namespaces) or None,
            "expires_at": 0,
            "created_ms": 0,
        }
        key, value = encode_token(Token(hashed, hashed.hex()[:16], text, **(fields | changes)))
        self.write(Put(SYSTEM_NAMESPACE, key, value, expires_in=row_life_s))
        return key

    def system_row(self, key: bytes) -> bytes | None:
        with self.store.read() as txn:
            return txn.row(SYSTEM_NAMESPACE, key)

    def rotate_key(self) -> None:
        present = decode_row_value(self.system_row(SIGNING_KEY), SigningRow)
        self.signing = next_signing_row(CLUSTER, CLUSTER_KEY, self.random.randbytes(32), present)
        self.key = PrivateKey(CLUSTER_KEY, self.signing.salt)
        self.write(Put(SYSTEM_NAMESPACE, SIGNING_KEY, encode_value(self.signing)))

    # --- edges

    def add_edge(
        self,
        name: str,
        site: str | None = None,
        namespaces: tuple[str, ...] = ("menu*",),
        *,
        is_writable: bool = False,
        relay: Node | None = None,
    ) -> EdgeNode:
        """Add an edge. A new site gets the rights. Without `site`, it has the name of the edge."""
        secret = name.encode()
        if self.system_row(site_key(site or name)) is None:
            self.set_site(
                site or name, Rights(write=namespaces) if is_writable else Rights(namespaces)
            )
        self.write(edge_put(name, EdgeRow(PrivateKey(secret).public_key, site or name), None))
        return self._start_edge(name, secret, relay)

    def replace_edge(self, old: EdgeNode) -> EdgeNode:
        """Let a new machine take the name and the address of an edge."""
        old.stop()
        secret = b"new " + old.name.encode()
        self.change_edge(old.name, public_key=PrivateKey(secret).public_key)
        return self._start_edge(old.name, secret)

    def set_site(self, name: str, rights: Rights) -> None:
        row = self.system_row(site_key(name))
        if row is None:
            self.write(site_creation(name, SiteRow(rights)))
        else:
            self.write(*site_change(name, SiteRow(rights), row_version(row)))

    def _start_edge(self, name: str, secret: bytes, relay: Node | None = None) -> EdgeNode:
        store = MemoryStore(Identity(CLUSTER, ACCOUNT, NodeId(bytes(16)), name), bootstrapped=False)
        members = tuple(Address(member.name, member.url) for member in self.members)
        with store.write() as txn:
            txn.set_enrolment(
                Enrolment(self.signing.keys[-1], members, (relay.url,) if relay else ())
            )
        return EdgeNode(self, name, store, secret)

    def add_site(self, count: int, *, is_writable: bool = False) -> list[EdgeNode]:
        """Add the edges e0, e1, …, and wait until they form one tree with the root e0."""
        edges = []
        for index in range(count):
            edges.append(self.add_edge(f"e{index}", "shop", is_writable=is_writable))
            self.run(0.5)
        self.run(15)
        assert self.roots(edges) == ["e0"]
        return edges

    def roots(self, edges: list[EdgeNode]) -> list[str]:
        return [edge.name for edge in edges if edge.is_up and edge.upstream == "member"]

    def change_edge(self, name: str, **changes: object) -> None:
        """Change an edge. Without changes, remove it."""
        row = self.system_row(edge_key(name))
        edge = decode_row_value(row, EdgeRow)
        assert row is not None
        assert edge is not None
        changed = structs.replace(edge, **changes) if changes else None
        self.write(*edge_change(name, changed, row_version(row)))

    # --- the network

    def cut(self, ones: list[EdgeNode], others: list[MemberNode] | list[EdgeNode]) -> None:
        self.cuts |= {frozenset((first.name, other.name)) for first in ones for other in others}

    def can_reach(self, sender: Node, other: Node, number: int = 0) -> bool:
        is_cut = frozenset((sender.name, other.name)) in self.cuts
        return (
            sender.is_up and other.is_up and (not is_cut or (sender.name, number) in self.tunnels)
        )

    def later(
        self, sender: Node, other: Node, action: Callable[[], None], held_s: float = 0
    ) -> None:
        is_local = isinstance(sender, EdgeNode) and isinstance(other, EdgeNode)
        self.schedule.after((MS if is_local else self.uplink_ms * MS) + held_s * SECOND, action)

    def dial(self, edge: EdgeNode, dial: events.Dial) -> None:
        target, machine = self.nodes.get(dial.url), edge.machine
        if target is None:
            self.schedule.after(MS, lambda: edge.handle(events.LinkEnded(dial.link, "refused")))
            return
        if not self.can_reach(edge, target):
            return
        if dial.is_tunnel:
            target = next(
                (member for member in self.members if self.can_reach(target, member)), None
            )

        def connect() -> None:
            if target is not None and edge.machine is machine and dial.link in machine.state.links:
                self._connect(edge, dial.link, target, is_tunnel=dial.is_tunnel)

        self.schedule.after(self.opening_ms.get(dial.url, 1) * MS, connect)

    def _connect(
        self,
        dialler: Node,
        own: int,
        target: Node,
        *,
        is_tunnel: bool = False,
        address: str = "192.0.2.1",
    ) -> None:
        theirs = next(self.numbers)
        if is_tunnel:
            self.tunnels |= {(dialler.name, own), (target.name, theirs)}
        dialler.links[own], target.links[theirs] = (target, theirs), (dialler, own)
        dialler.handle(events.LinkOpened(own, target.tls_key))
        target.handle(events.LinkOpened(theirs, target.tls_key, address))

    def raw(self, target: Node, address: str = "192.0.2.1") -> Node:
        """Connect a node without a machine. Its link has the number -1."""
        node = Node(self, f"raw{next(self.numbers)}")
        self._connect(node, -1, target, address=address)
        self.run(0.05)
        return node


def large_put(key: bytes, value: bytes, namespace: NamespaceId = MENU) -> tuple[Put, list[bytes]]:
    """Return the write of a value in chunks, and the chunks."""
    contents = [value[at : at + CHUNK_BYTES] for at in range(0, len(value), CHUNK_BYTES)]
    listed = encode_chunk_list(ChunkList(len(value), CHUNK_BYTES, tuple(map(chunk_id, contents))))
    return Put(namespace, key, listed, is_chunked=True), contents


def withhold(_: Node, message: EdgeMessage) -> EdgeMessage | None:
    return None if isinstance(message, Push) else message
