"""A cluster of real member machines with stores in memory. Tests control links, disks and time.

A test reads like a script: `cluster.link("a", "b")`, `a.write(put(b"k", b"v"))`,
`cluster.settle()`. The test can also play a peer that is not in the cluster: `a.receive("z",
message)` delivers a message from z, and `a.sent_to("z", Pull)` returns the pulls that a has sent to
z.
"""

from collections import Counter, deque
from itertools import combinations
from random import Random
from typing import Any

from kvp2p.core.data.log_entry import LogEntry, RowKey
from kvp2p.core.data.messages import (
    Ack,
    ChunkPull,
    Digest,
    Member,
    Message,
    Pull,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.operations import Acknowledge, CreateNamespace, Ending, Operation, Outcome, Put
from kvp2p.core.data.row import (
    STATE_HASH_MASK,
    ChunkId,
    ChunkList,
    Kind,
    chunk_id,
    decode_chunk_list,
    decode_row,
    encode_chunk_list,
    encode_row,
    row_chunks,
    row_state_hash,
)
from kvp2p.core.data.system_rows import (
    SETTINGS_KEY,
    VOTERS_KEY,
    ClusterSettings,
    encode_removed,
    encode_settings,
    encode_voters,
    removed_key,
)
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import (
    FIRST_DISK,
    FIRST_EPOCH,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    AccountId,
    ClusterId,
    EpochId,
    NamespaceId,
    NodeId,
    Now,
    Stamp,
    Version,
    make_version,
    version_term,
)
from kvp2p.core.limits import SNAPSHOT_PARTS_MAX
from kvp2p.core.member.events import (
    AskMember,
    Await,
    Connect,
    Disconnect,
    DocumentFound,
    DocumentMade,
    Effect,
    EndUpload,
    Event,
    ForceLeader,
    ForgetJournal,
    Judge,
    Judged,
    MakeDocument,
    MoveLeader,
    Notice,
    PeerDown,
    PeerUp,
    Persist,
    Persisted,
    PersistFailed,
    Received,
    Rejoin,
    RepairStore,
    Reply,
    Send,
    Serve,
    SetTimer,
    StageChunk,
    Start,
    StopDialling,
    TimerFired,
    Write,
)
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import apply_batch, summarize, write_alone
from kvp2p.core.state.batches import Batch, BatchResult
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.core.state.judge import judge
from kvp2p.core.state.key_range_hashes import hash_runs
from kvp2p.core.state.last_writer_wins import state_hash_seed
from kvp2p.core.state.serving.requests import serve
from kvp2p.core.state.serving.snapshots import next_snapshot_request
from kvp2p.core.state.store_port import Identity
from kvp2p.core.state.system_state import is_namespace_deleted
from kvp2p.store.tables.history import chunked_row_in
from kvp2p.store.tables.layout import HISTORY
from tests.simulator.observers.store_inspection import chunk_states
from tests.simulator.world.memory_store import MemoryStore

MS = 1_000_000
EPOCH_MS = 1_790_000_000_000
START_NS = 10_000 * MS
STEPS_MAX = 20_000
CHUNK_BYTES = 100
PART_BYTES = 40  # a whole chunk is sent in three parts
CLUSTER = ClusterId(b"C" * 16)
ACCOUNT = AccountId(b"A" * 16)
SPACE = NamespaceId(b"S" * 16)
SETTINGS = ReplicaSettings()


def node_id(name: str) -> NodeId:
    return NodeId(name.encode()[:1] * 16)


def member(name: str, incarnation: int = 1) -> Member:
    return Member(node_id(name), incarnation, name, f"ws://{name}", "")


def put(key: bytes, value: bytes = b"value", namespace: NamespaceId = SYSTEM_NAMESPACE) -> Put:
    """Return a write of a value. Most tests use the system namespace, because it always exists."""
    return Put(namespace, key, value)


def chunks_of_value(value: bytes, chunk_bytes: int = CHUNK_BYTES) -> list[bytes]:
    return [value[at : at + chunk_bytes] for at in range(0, len(value), chunk_bytes)]


def chunk_list(value: bytes, chunk_bytes: int = CHUNK_BYTES) -> bytes:
    ids = tuple(chunk_id(content) for content in chunks_of_value(value, chunk_bytes))
    return encode_chunk_list(ChunkList(len(value), chunk_bytes, ids))


def large_put(key: bytes, value: bytes, namespace: NamespaceId = SPACE) -> Put:
    """Return an operation that writes a large value, in chunks of CHUNK_BYTES."""
    return Put(namespace, key, chunk_list(value), is_chunked=True)


def version(stamp: int, term: int = 1, epoch: EpochId = FIRST_EPOCH) -> Version:
    """Return a version. The stamp 0 is the position of an empty log."""
    return make_version(term, Stamp(stamp), epoch) if stamp else VERSION_ZERO


def value_row(stamp: int, value: bytes = b"value", term: int = 1) -> bytes:
    return encode_row(Kind.VALUE, value, None, 0, version(stamp, term))


def tombstone_row(stamp: int, term: int = 1) -> bytes:
    return encode_row(Kind.TOMBSTONE, b"", None, 0, version(stamp, term))


def chunked_row(stamp: int, value: bytes, term: int = 1) -> bytes:
    return encode_row(Kind.CHUNKED, chunk_list(value), None, 0, version(stamp, term))


def _position(after: int | Version, term: int) -> Version:
    return version(after, term) if isinstance(after, int) else after


def entry_with(
    after: int | Version,
    *stamps: int,
    key: bytes,
    row: bytes,
    term: int = 1,
    namespace: NamespaceId = SPACE,
) -> LogEntry:
    """Return an entry in which all positions have the same row."""
    positions = tuple((Stamp(stamp), 0) for stamp in stamps)
    rows = ((namespace, key, row),)
    return LogEntry(_position(after, term), version(stamps[-1], term), positions, rows)


def log_entry(
    after: int | Version,
    *stamps: int,
    term: int = 1,
    key: bytes = b"key%d",
    namespace: NamespaceId = SYSTEM_NAMESPACE,
) -> LogEntry:
    """Return an entry in which every position has its own key. `after` is a stamp of the same term,
    or a position.
    """
    rows = tuple((namespace, key % stamp, value_row(stamp, term=term)) for stamp in stamps)
    positions = tuple((Stamp(stamp), index) for index, stamp in enumerate(stamps))
    return LogEntry(_position(after, term), version(stamps[-1], term), positions, rows)


def snapshot_part(
    snapshot: int,
    key: bytes | None,
    after: bytes | None = None,
    *,
    last: bool = False,
    position: Version = VERSION_ZERO,
) -> SnapshotPart:
    """Return a part of a snapshot with one row. Without a `key`, the part is empty."""
    rows = () if key is None else ((SYSTEM_NAMESPACE, key, value_row(1)),)
    row_after: RowKey | None = None if after is None else (SYSTEM_NAMESPACE, after)
    upto = None if last or key is None else (SYSTEM_NAMESPACE, key)
    return SnapshotPart(snapshot, row_after, upto, rows, position)


def digest_of(
    position: int | Version = VERSION_ZERO, *, state_hash: int = 0, leader: str = "", **fields: Any
) -> Digest:
    """Return a digest at a position, or at a stamp of the term 1. `fields` are those of `Digest`.

    With a `leader`, the term is at least 1, and the digest says that its sender takes writes.
    """
    at = _position(position, 1)
    defaults: dict[str, Any] = {
        "position": at,
        "last": at,
        "ackable": at,
        "state_hash": state_hash.to_bytes(16, "big"),
        "term": max(version_term(at), bool(leader) + 0),
        "leader": node_id(leader) if leader else None,
        "serves": bool(leader),
        "wall_ms": EPOCH_MS,
    }
    return Digest(**(defaults | fields))


def put_voters(*names: str) -> Put:
    """Return a write of the voters row. Each name has one letter."""
    voter_ids = [VoterId(node_id(name)) for name in "".join(names)]
    return put(VOTERS_KEY, encode_voters(voter_ids))


def put_removal(name: str) -> Put:
    """Return the write that removes a member, as `kvp2p member remove` sends it."""
    return put(removed_key(node_id(name)), encode_removed(name, EPOCH_MS))


def fix_voters(*names: str) -> tuple[Put, Put]:
    """Return the rows of an operator's list of voters. Without it, the leader would soon change
    the voters by itself.
    """
    nodes = tuple(map(node_id, "".join(names)))
    settings = put(SETTINGS_KEY, encode_settings(ClusterSettings(nodes)))
    return settings, put_voters(*names)


def acked(stamp: int) -> Outcome:
    return Outcome(Ending.ACKED, version=version(stamp))


def new_store(name: str = "a", *, bootstrapped: bool = True, leads: bool = False) -> MemoryStore:
    """Return an empty store. With `leads`, it has one row: its node is the only voter."""
    store = MemoryStore(Identity(CLUSTER, ACCOUNT, node_id(name), name), bootstrapped=bootstrapped)
    if leads:
        write(store, put_voters(name))
    return store


def write(store: MemoryStore, *operations: Operation, clock_ms: int = EPOCH_MS) -> Outcome:
    """Judge and apply one write, in a store that no node runs with."""
    with store.write() as txn:
        return write_alone(txn, operations, clock_ms)


def answer(store: MemoryStore, request: Pull | SnapshotRequest | ChunkPull) -> list[Message]:
    with store.read() as txn:
        return list(serve(txn, request))


def apply(store: MemoryStore, batch: Batch) -> BatchResult:
    with store.write() as txn:
        return apply_batch(txn, batch)


def all_rows(store: MemoryStore) -> list[tuple[NamespaceId, bytes, bytes]]:
    """Return all rows, but not those of deleted namespaces."""
    with store.read() as txn:
        return [row for row in txn.all_rows() if not is_namespace_deleted(txn, row[0])]


def value_at(
    store: MemoryStore, key: bytes, namespace: NamespaceId = SYSTEM_NAMESPACE
) -> bytes | None:
    with store.read() as txn:
        row = txn.row(namespace, key)
    if row is None:
        return None
    decoded = decode_row(namespace, key, row)
    return decoded.value if decoded.kind == Kind.VALUE else None


def shown_value(store: MemoryStore, key: bytes, namespace: NamespaceId = SPACE) -> bytes | None:
    """Return the value that readers see, joined from its chunks if it is large."""
    with store.read() as txn:
        row = shown_row(txn, namespace, key)
        if row is None:
            return None
        decoded = decode_row(namespace, key, row)
        if decoded.kind != Kind.CHUNKED:
            return decoded.value if decoded.kind == Kind.VALUE else None
        contents = [txn.chunk(chunk) for chunk in decode_chunk_list(decoded.value).ids]
    return b"".join(content for content in contents if content is not None)


def staged_in(store: MemoryStore) -> list[ChunkId]:
    with store.read() as txn:
        return list(txn.staged())


def chunks_in(store: MemoryStore) -> list[ChunkId]:
    """Return the ids of the stored chunks, without those that only the history needs.

    Also check the reference counts and hashes.
    """
    listed: dict[ChunkId, int] = {}
    with store.read() as txn:
        pending = {pending.version: pending.shown for pending in txn.pending_rows()}
        rows = [row for _, _, row in txn.all_rows()] + [
            shown for shown in pending.values() if shown
        ]
        for row in rows + [row for _, _, row in txn.journal_rows()]:
            for chunk in row_chunks(row):
                listed[chunk] = listed.get(chunk, 0) + 1
        replaced = (chunked_row_in(entry) for _, entry in txn.tables.scan(HISTORY))
        kept = Counter(chunk for row in replaced if row for chunk in row_chunks(row))
        stored = []
        for chunk, state, content in chunk_states(txn):
            needed = listed.pop(chunk, 0)
            assert state.references == needed + kept.pop(chunk, 0)
            assert state.references or txn.is_staged(chunk)
            assert state.is_stored == (content is not None)
            assert content is None or chunk_id(content) == chunk
            if content is not None and (needed or txn.is_staged(chunk)):
                stored.append(chunk)
        assert (listed, kept) == ({}, Counter())
    return stored


def recounted_hash(store: MemoryStore) -> int:
    with store.read() as txn:
        seed = state_hash_seed(txn)
    return sum(row_state_hash(*row, seed) for row in all_rows(store)) & STATE_HASH_MASK


class Node:
    """One `MemberMachine` with its store, and a record of the effects that it has returned."""

    def __init__(
        self, cluster: Cluster, name: str, store: MemoryStore, settings: ReplicaSettings
    ) -> None:
        self.cluster = cluster
        self.name = name
        self.id = node_id(name)
        self.store = store
        self.settings = settings
        self.is_disk_held = False
        self.is_disk_full = False  # only batches that may use the reserve succeed
        self.is_judge_held = False
        self.is_paused = False
        self.inbox: list[Event] = []  # events that wait until a paused node goes on
        self.next_request = 1
        self.wall_offset_ms = 0
        self.slept_ms = 0

    def make_space(self) -> None:
        """Create the namespace SPACE, which large values need. This node must be the leader."""
        request = self.write(CreateNamespace(SPACE, ACCOUNT, "space"))
        self.cluster.settle()
        assert self.replies[request].created

    def start(self, seeds: tuple[str, ...] = (), me: Member | None = None) -> None:
        self.machine = MemberMachine(self.settings, self.cluster.random, PART_BYTES)
        self.documents: dict[int, bytes] = {}
        self.replies: dict[int, Outcome] = {}
        self.notices: list[str] = []
        self.connects: list[Connect] = []
        self.disconnects: list[tuple[NodeId, str]] = []
        self.sent: list[tuple[NodeId, Message]] = []
        self.served: list[Serve] = []
        self.timers: dict[int, int] = {}
        self.disk: deque[Persist] = deque()
        self.groups: deque[Judge] = deque()  # groups that wait to be judged
        with self.store.read() as txn:
            summary = summarize(txn)
        self.handle(Start(summary, me or member(self.name), seeds))

    def now(self) -> Now:
        return Now(
            self.cluster.mono_ns,
            EPOCH_MS + (self.cluster.mono_ns - START_NS) // MS + self.wall_offset_ms,
            self.slept_ms,
        )

    def handle(self, event: Event) -> None:
        if self.is_paused:
            self.inbox.append(event)
            return
        effects = self.machine.handle(event, self.now())
        self.machine.check()
        for effect in effects:
            self._perform(effect)
        while self.disk and not self.is_disk_held:
            self.finish()
        while self.groups and not self.is_judge_held:
            self.judge()

    def judge(self) -> None:
        """Judge the first waiting group."""
        group = self.groups.popleft().group
        with self.store.read() as txn:
            judgement = judge(txn, group)
        self.handle(Judged(group, judgement))

    def pause(self) -> None:
        """Stop the process without ending it, as a debugger or an overloaded host does."""
        self.is_paused = True

    def go_on(self) -> None:
        """Let a paused process handle everything that has happened meanwhile."""
        self.is_paused = False
        events, self.inbox = self.inbox, []
        for event in events:
            self.handle(event)

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Send(peer=peer, message=message):
                self.sent.append((peer, message))
                self.cluster.post(self, peer, message)
            case Serve():
                self.served.append(effect)
                rest: Pull | SnapshotRequest | ChunkPull | None = effect.request
                while rest is not None:
                    messages = answer(self.store, rest)
                    for message in messages:
                        self.cluster.post(self, effect.peer, message)
                    rest = next_snapshot_request(rest, messages)
            case SetTimer(token=token, at_ns=at_ns):
                assert token not in self.timers
                self.timers[token] = at_ns
            case Persist():
                self.disk.append(effect)
            case Judge():
                self.groups.append(effect)
            case Reply(request=request, outcome=outcome):
                assert request not in self.replies, "a request gets one reply"
                self.replies[request] = outcome
            case MakeDocument(number=number, what=what):
                self.handle(DocumentMade(number, f"{what} of {self.name}".encode()))
            case DocumentFound(request=request, document=document):
                assert request not in self.documents, "a question gets one answer"
                self.documents[request] = document
            case Connect():
                self.connects.append(effect)
            case StopDialling(node=node):
                self.connects = [connect for connect in self.connects if connect.node != node]
            case Notice(kind=kind):
                self.notices.append(kind)
            case Disconnect(peer=peer, reason=reason):
                self.disconnects.append((peer, reason))
                self.cluster.closing.append((self.id, peer))

    # --- the disk

    def finish(self) -> None:
        """Apply the first waiting batch."""
        if self.is_disk_full and not self.disk[0].batch.may_use_reserve:
            self.fail()
            return
        persist = self.disk.popleft()
        with self.store.write() as txn:
            result = apply_batch(txn, persist.batch, is_full=self.is_disk_full)
        self.handle(Persisted(persist.ticket, result))

    def fail(self) -> None:
        """Let the first waiting batch fail because of a full disk."""
        self.handle(PersistFailed(self.disk.popleft().ticket, "disk full"))

    def hold_disk(self) -> None:
        self.is_disk_held = True

    def release_disk(self) -> None:
        self.is_disk_held = False
        while self.disk:
            self.finish()

    # --- clients

    def write(
        self,
        *operations: Operation,
        deadline_ms: int = 5_000,
        acknowledge: Acknowledge = Acknowledge.DEFAULT,
        tokens: tuple[bytes, ...] = (),
    ) -> int:
        """Pass a client's write to the machine, and return its request number."""
        request, self.next_request = self.next_request, self.next_request + 1
        deadline_ns = self.cluster.mono_ns + deadline_ms * MS
        self.handle(Write(request, operations, deadline_ns, acknowledge, tokens))
        return request

    def stage(self, upload: int, content: bytes, chunk: ChunkId | None = None) -> int:
        """Pass a chunk of an upload to the machine, and return the request number."""
        request, self.next_request = self.next_request, self.next_request + 1
        self.handle(StageChunk(request, upload, chunk or chunk_id(content), content))
        return request

    def end_upload(self, upload: int) -> None:
        self.handle(EndUpload(upload))

    def write_large(self, key: bytes, value: bytes, namespace: NamespaceId = SPACE) -> int:
        """Upload and write a large value, as a gateway does. Return the request number of the
        write.

        The upload has the same number as the write. All links count as fast, so the leader pulls
        the chunks after it has got the write.
        """
        for peer in self.machine.shared.peers.values():
            peer.upload_bytes_per_ms = 1e9
        upload = self.next_request + len(chunks_of_value(value))
        staged = [self.stage(upload, content) for content in chunks_of_value(value)]
        assert all(self.replies[request].ending == Ending.ACKED for request in staged)
        return self.write(large_put(key, value, namespace))

    def wait_for(self, wanted: Version, deadline_ms: int = 5_000) -> int:
        request, self.next_request = self.next_request, self.next_request + 1
        self.handle(Await(request, wanted, self.cluster.mono_ns + deadline_ms * MS))
        return request

    def force_leader(self) -> int:
        request, self.next_request = self.next_request, self.next_request + 1
        self.handle(ForceLeader(request))
        return request

    def move_leader(self, successor: str) -> int:
        request, self.next_request = self.next_request, self.next_request + 1
        self.handle(MoveLeader(request, node_id(successor)))
        return request

    def rejoin(self, peer: str) -> int:
        request, self.next_request = self.next_request, self.next_request + 1
        self.handle(Rejoin(request, node_id(peer)))
        return request

    def repair(self) -> int:
        request, self.next_request = self.next_request, self.next_request + 1
        self.handle(RepairStore(request))
        return request

    def forget_journal(self, upto: Version) -> int:
        request, self.next_request = self.next_request, self.next_request + 1
        self.handle(ForgetJournal(request, upto))
        return request

    def ask(self, name: str) -> int:
        """Ask a member for its status. The answer goes to `documents`."""
        request, self.next_request = self.next_request, self.next_request + 1
        self.handle(AskMember(request, node_id(name), "status"))
        return request

    def commit(self, *operations: Operation) -> Version:
        """Write, deliver all messages, and return the version of the acknowledged write."""
        request = self.write(*operations)
        self.cluster.settle()
        outcome = self.replies[request]
        assert outcome.ending is Ending.ACKED, outcome
        assert outcome.version is not None
        return outcome.version

    # --- peers that are not in the cluster

    def connect_peer(self, name: str, digest: Digest | None = None) -> None:
        self.handle(PeerUp(node_id(name)))
        if digest is not None:
            self.receive(name, digest)

    def disconnect_peer(self, name: str) -> None:
        self.handle(PeerDown(node_id(name)))

    def receive(self, name: str, message: Message) -> None:
        self.handle(Received(node_id(name), message))

    def ack(self, name: str) -> None:
        """Play a voter that acks this leader's whole log, and its latest round."""
        shared, leader = self.machine.shared, self.machine.election.leader
        assert leader is not None
        last, number = self.machine.log.tail.last, leader.replication.read_index.round
        self.receive(name, Ack(shared.term, FIRST_DISK, last, number))

    def sent_to[AnyMessage](self, name: str, kind: type[AnyMessage]) -> list[AnyMessage]:
        return [
            message
            for peer, message in self.sent
            if peer == node_id(name) and isinstance(message, kind)
        ]

    @property
    def role(self) -> str:
        return self.machine.election.role

    @property
    def position(self) -> Version:
        return self.machine.shared.position

    @property
    def term(self) -> int:
        return self.machine.shared.term

    @property
    def voters(self) -> list[str]:
        """The letters of all voters, such as ["abc"]. While they change, there are two sets."""
        sets = self.machine.shared.voters.sets
        return ["".join(sorted(chr(voter_id.node[0]) for voter_id in voters)) for voters in sets]


class Cluster:
    """Nodes, their links, and the messages that are not delivered yet."""

    def __init__(self, seed: int = 1) -> None:
        self.random = Random(seed)
        self.mono_ns = START_NS
        self.nodes: dict[NodeId, Node] = {}
        self.links: dict[tuple[NodeId, NodeId], bool] = {}
        self.messages: deque[tuple[NodeId, NodeId, Message]] = deque()
        self.lost: tuple[type, ...] = ()  # messages of these types are not delivered
        self.closing: deque[tuple[NodeId, NodeId]] = deque()  # links that a node has closed

    def add(
        self,
        name: str,
        *,
        leads: bool = False,
        bootstrapped: bool = True,
        knows: str = "",
        store: MemoryStore | None = None,
        settings: ReplicaSettings = SETTINGS,
    ) -> Node:
        """Start a node. `knows` contains one letter for each member in its roster."""
        store = store or new_store(name, bootstrapped=bootstrapped, leads=leads)
        with store.write() as txn:
            txn.set_members((*txn.members, *(member(other) for other in knows)))
        node = self.nodes[node_id(name)] = Node(self, name, store, settings)
        node.start()
        return node

    def add_three(self, settings: ReplicaSettings = SETTINGS) -> tuple[Node, Node, Node]:
        """Start the leader a and its followers b and c, and link all three."""
        a, b, c = (self.add(name, leads=name == "a", settings=settings) for name in "abc")
        for first, other in ("ab", "ac", "bc"):
            self.link(first, other)
        return a, b, c

    def add_voters(
        self, names: str = "abc", others: str = "", *, settings: ReplicaSettings = SETTINGS
    ) -> list[Node]:
        """Start the voters `names` and the non-voters `others`, all linked. The first
        one leads.
        """
        everyone = names + others
        nodes = [
            self.add(
                name,
                leads=name == names[0],
                knows=everyone.replace(name, ""),
                settings=settings,
            )
            for name in everyone
        ]
        for index, name in enumerate(everyone):
            for other in everyone[:index]:
                self.link(other, name)
        nodes[0].commit(*fix_voters(names))
        return nodes

    def crash(self, node: Node) -> None:
        """End a node's process. Its store stays."""
        del self.nodes[node.id]
        for here, there in list(self.links):
            if here == node.id:
                del self.links[here, there], self.links[there, here]
                self.nodes[there].disconnect_peer(node.name)
        self.messages = deque(posted for posted in self.messages if node.id not in posted[:2])
        self.settle()

    def restart(self, node: Node) -> None:
        """Start a crashed node again, and link it to all others."""
        others = list(self.nodes.values())
        self.nodes[node.id] = node
        node.start()
        for other in others:
            self.link(node.name, other.name)

    def leader(self) -> Node | None:
        """Return the node that takes writes, or None."""
        running = [node for node in self.nodes.values() if not node.is_paused]
        for node in running:
            node.machine.shared.now = node.now()
        leaders = [node for node in running if node.machine.election.serves]
        assert len(leaders) <= 1, "two nodes take writes at the same time"
        return leaders[0] if leaders else None

    def link(self, first: str, other: str) -> None:
        for here, there in ((node_id(first), node_id(other)), (node_id(other), node_id(first))):
            self.links[here, there] = True
        self.nodes[node_id(first)].connect_peer(other)
        self.nodes[node_id(other)].connect_peer(first)
        self.settle()

    def cut(self, first: str, other: str) -> None:
        pair = (node_id(first), node_id(other))
        for here, there in (pair, pair[::-1]):
            del self.links[here, there]
        self.messages = deque(posted for posted in self.messages if set(posted[:2]) != set(pair))
        self.nodes[pair[0]].disconnect_peer(other)
        self.nodes[pair[1]].disconnect_peer(first)
        self.settle()

    def isolate(self, node: Node) -> None:
        """Cut all links of a node."""
        for here, there in list(self.links):
            if here == node.id and (here, there) in self.links:
                self.cut(node.name, self.nodes[there].name)

    def heal(self) -> None:
        """Link all nodes that have no link. A node that changes its epoch closes them again."""
        for first, other in combinations(list(self.nodes.values()), 2):
            if (first.id, other.id) not in self.links:
                self.link(first.name, other.name)

    def elect(self) -> Node:
        """Let time pass until a node takes writes, and return it."""
        for _ in range(200):
            if (leader := self.leader()) is not None:
                return leader
            self.pass_ms(100)
        raise AssertionError("no node leads after 20 s")

    def post(self, sender: Node, peer: NodeId, message: Message) -> None:
        if (sender.id, peer) in self.links and not isinstance(message, self.lost):
            self.messages.append((sender.id, peer, message))

    def settle(self) -> None:
        """Deliver messages until no message is waiting. Then end the links that were closed."""
        for _ in range(STEPS_MAX):
            if not self.messages:
                while self.closing:
                    if (pair := self.closing.popleft()) in self.links:
                        self.cut(self.nodes[pair[0]].name, self.nodes[pair[1]].name)
                return
            sender, receiver, message = self.messages.popleft()
            if (sender, receiver) in self.links:
                self.nodes[receiver].handle(Received(sender, message))
        raise AssertionError("the cluster goes on sending messages")

    def pass_ms(self, duration_ms: int) -> None:
        """Let time pass, and fire each timer when it is due."""
        end_ns = self.mono_ns + duration_ms * MS
        for _ in range(STEPS_MAX):
            due = [
                (at_ns, node.name, token)
                for node in self.nodes.values()
                for token, at_ns in node.timers.items()
            ]
            at_ns, name, token = min(due, default=(end_ns + 1, "", 0))
            if at_ns > end_ns:
                self.mono_ns = end_ns
                return
            self.mono_ns = max(self.mono_ns, at_ns)
            node = self.nodes[node_id(name)]
            del node.timers[token]
            node.handle(TimerFired(token))
            self.settle()
        raise AssertionError("too many timers fired")

    def assert_equal(self) -> None:
        """Assert that all nodes have the same rows, position and state hash."""
        states = [node.machine.shared for node in self.nodes.values()]
        assert len({shared.position for shared in states}) == 1
        assert len({shared.store.state_hash for shared in states}) == 1
        for node in self.nodes.values():
            assert all_rows(node.store) == all_rows(next(iter(self.nodes.values())).store)
            assert node.machine.shared.store.state_hash == recounted_hash(node.store)


def first_request(node: Node, snapshot: int) -> SnapshotRequest:
    """Return the request with which a node begins a snapshot. It has the hashes of its rows."""
    return SnapshotRequest(snapshot, None, SNAPSHOT_PARTS_MAX, hash_runs(all_rows(node.store)))


def follower() -> Node:
    """Start the follower a. The test plays its leader z."""
    a = Cluster().add("a")
    a.connect_peer("z", digest_of(leader="z"))
    return a
