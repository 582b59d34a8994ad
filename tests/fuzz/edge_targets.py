"""The targets `delta` and `edges`: the codec of the edges, and their two machines.

`delta` decodes bytes as a message, and as each kind of signed document.

`edges` runs an edge that is linked to a publisher. A second edge with a valid certificate attacks
both. The input is a list of steps: a byte for the kind, two bytes for a length, and a message. No
exception may escape, the edge may store only rows and chunks that the member has in the edge's
namespace, and each container of both machines must stay within its limit.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from functools import cache
from random import Random
from typing import Final

from kvp2p.core.data.edges import SIGNING_KEY, Address, EdgeRow, Enrolment, edge_put
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import (
    Acknowledge,
    CreateNamespace,
    Delete,
    Ending,
    IdempotencyKey,
    Operation,
    OutboxHead,
    Outcome,
    Put,
)
from kvp2p.core.data.row import ChunkList, chunk_id, encode_chunk_list
from kvp2p.core.data.sites import Rights, SiteRow, site_key
from kvp2p.core.data.system_rows import encode_value, namespace_key
from kvp2p.core.edges import events, messages
from kvp2p.core.edges.connection import MS, dialler_context
from kvp2p.core.edges.edge.machine import EdgeMachine
from kvp2p.core.edges.edge.store import apply_store_batch, summarize_edge
from kvp2p.core.edges.link_flow import LinkFlow
from kvp2p.core.edges.messages import (
    EdgeMessage,
    decode_message,
    decode_signed,
    encode,
    encode_body,
)
from kvp2p.core.edges.publisher.machine import PublisherMachine
from kvp2p.core.edges.signatures import PrivateKey, next_signing_row
from kvp2p.core.edges.slices import serve_slice
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import (
    FIRST_EPOCH,
    LAST_POSITION,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    AccountId,
    ClusterId,
    NamespaceId,
    NodeId,
    Now,
)
from kvp2p.core.member.events import PersistFailed, Reply, StageChunk
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import apply_batch, write_alone
from kvp2p.core.state.batches import ChunkBatch
from kvp2p.core.state.store_port import Identity
from kvp2p.core.wire import cbor
from kvp2p.core.wire.operation_codec import encode_operations, encode_outcome
from kvp2p.version import EDGE_PROTOCOLS
from tests.fuzz.container_limits import EDGE_LIMITS, find_overlong
from tests.simulator.world.memory_store import MemoryStore

_CLUSTER = ClusterId(b"c" * 16)
_ACCOUNT = AccountId(b"a" * 16)
_MENU, _SECRETS = NamespaceId(b"m" * 16), NamespaceId(b"s" * 16)
_CLUSTER_KEY: Final = b"k" * 32
_TLS_KEY: Final = b"t" * 32
_START_MS: Final = 1_800_000_000_000
_CHUNK, _SECRET_CHUNK = b"a chunk of the menu", b"a chunk of a secret"
_SIGNING: Final = next_signing_row(_CLUSTER, _CLUSTER_KEY, bytes(32), None)
_SIGNED: Final[tuple[type[messages.SignedDocument], ...]] = (
    messages.Delta,
    messages.RangeDelta,
    messages.EdgeCertificate,
    messages.EdgeReport,
)
_STEPS_MAX: Final = 40
_REPEATS: Final = 20  # of a message whose kind has the highest bit set
_EVENTS_MAX: Final = 10_000  # that one step may cause


class Step(IntEnum):
    """Who sends the message of a step to whom, or what else happens."""

    NEIGHBOUR_TO_EDGE = 0
    STRANGER_TO_EDGE = 1
    MEMBER_TO_EDGE = 2
    NEIGHBOUR_TO_MEMBER = 3
    STRANGER_TO_MEMBER = 4
    TIME_PASSES = 5  # a tenth of a second for each byte of the message
    MEMBER_WRITES = 6
    MEMBER_IS_CUT_OFF = 7  # or is reachable again
    DISK_FILLS = 8  # or has room again
    CLIENT_WRITES = 9
    STORE_IS_DAMAGED = 10
    CACHE_MISSES = 11


def feed_delta(data: bytes) -> None:
    """Decode a message, a frame, and a signed document of each kind."""
    with suppress(RemoteProtocolError):
        message = decode_message(data)
        assert decode_message(encode(message)) == message, "a message has changed"
    with suppress(RemoteProtocolError):
        flow = LinkFlow(1)
        for _ in range(2):  # the second fragment may end a message
            flow.receive(data, len(data), 0)
            flow.take(0)
    for kind in _SIGNED:
        with suppress(RemoteProtocolError):
            document = decode_signed(data, kind)
            assert decode_signed(bytes(64) + encode_body(document), kind) == document, (
                "it has changed"
            )


@cache
def _member_stores() -> tuple[MemoryStore, ...]:
    """Return the store of the member at the start, and after each of some writes."""
    store = MemoryStore(Identity(_CLUSTER, _ACCOUNT, NodeId(b"n" * 16), "member"))
    puts = [
        edge_put(name, EdgeRow(PrivateKey(name.encode()).public_key, "a"), None)
        for name in ("till", "thief")
    ]
    first: tuple[Operation, ...] = (
        CreateNamespace(_MENU, _ACCOUNT, "menu"),
        Put(SYSTEM_NAMESPACE, site_key("a"), encode_value(SiteRow(Rights(write=("menu",))))),
        CreateNamespace(_SECRETS, _ACCOUNT, "secrets"),
        Put(SYSTEM_NAMESPACE, SIGNING_KEY, encode_value(_SIGNING)),
        *puts,
        Put(_MENU, b"tea", b"1"),
    )
    later: tuple[Operation, ...] = (
        Put(_MENU, b"tea", b"2"),
        _large(_SECRETS, _SECRET_CHUNK),
        _large(_MENU, _CHUNK),
        Delete(_MENU, b"tea"),
    )
    stores = []
    contents = tuple((chunk_id(content), content) for content in (_CHUNK, _SECRET_CHUNK))
    with store.write() as txn:
        apply_batch(txn, ChunkBatch(tuple(chunk for chunk, _ in contents), contents))
    for operation in (*first, *later):
        with store.write() as txn:
            assert write_alone(txn, (operation,), _START_MS).ending is Ending.ACKED
        stores.append(store.copy())
    return tuple(stores[len(first) - 1 :])


def _large(namespace: NamespaceId, content: bytes) -> Put:
    listed = encode_chunk_list(ChunkList(len(content), 1_024, (chunk_id(content),)))
    return Put(namespace, b"large", listed, is_chunked=True)


@cache
def _large_row() -> tuple[RowKey, bytes]:
    with _member_stores()[-1].read() as txn:
        return (_MENU, b"large"), txn.row(_MENU, b"large") or b""


@cache
def _allowed_rows() -> set[tuple[NamespaceId, bytes, bytes]]:
    rows = set()
    for store in _member_stores():
        with store.read() as txn:
            rows |= {x for x in txn.all_rows() if x[0] == _MENU or x[1] == namespace_key(_MENU)}
    return rows


class _Scene:
    """The machines. A link between them has the number -n at the edge, and n at the member."""

    def __init__(self) -> None:
        self.sent: list[EdgeMessage] = []  # by both machines
        self._now_ns = MS
        self._written = 0
        self._numbers = 1_000
        self._fetch = 0
        self._is_cut = self._is_full = False
        self._store = MemoryStore(
            Identity(_CLUSTER, _ACCOUNT, NodeId(bytes(16)), "till"), bootstrapped=False
        )
        with self._store.write() as txn:
            txn.set_enrolment(Enrolment(_SIGNING.keys[-1], (Address("member", "member"),)))
            summary = summarize_edge(txn)
        self._edge = EdgeMachine(
            summary, b"till", "wss://till:1", ReplicaSettings(), Random(1), self._now()
        )
        self._publisher = PublisherMachine(_CLUSTER_KEY, Random(2))
        self._queue: deque[tuple[bool, object]] = deque()  # with: whether it is for the edge
        self._thief_links = {False: 0, True: 0}
        self._run(events.MemberClock(_START_MS), to_edge=False)
        self._run(events.Wake(), to_edge=True)
        self._thief_link(to_edge=False)
        self._certificate = [x for x in self.sent if type(x) is messages.Renewal][-1].certificate

    def _now(self) -> Now:
        return Now(self._now_ns, _START_MS + self._now_ns // MS)

    def step(self, kind: Step, data: bytes) -> None:
        """Perform a step, and check what the edge has stored."""
        match kind:
            case Step.TIME_PASSES:
                self._now_ns += 100 * MS * len(data)
            case Step.MEMBER_WRITES:
                self._written = min(self._written + 1, len(_member_stores()) - 1)
            case Step.MEMBER_IS_CUT_OFF:
                self._is_cut = not self._is_cut
            case Step.DISK_FILLS:
                self._is_full = not self._is_full
            case Step.CLIENT_WRITES:
                self._numbers += 1
                self._run(
                    events.CallerWrite(
                        request=self._numbers,
                        operations=(Put(_MENU, b"k", data),),
                        deadline_ns=self._now_ns + 1_000 * MS,
                        token=b"t",
                    ),
                    to_edge=True,
                )
            case Step.STORE_IS_DAMAGED:
                self._run(events.Resync(), to_edge=True)
            case Step.CACHE_MISSES:
                self._run(events.EndFetch(self._fetch), to_edge=True)
                self._fetch += 1
                self._run(events.FetchValue(self._fetch, *_large_row()), to_edge=True)
            case _:
                self._send(kind, data)
        self._run(events.Wake(), to_edge=False)
        self._run(events.Wake(), to_edge=True)
        with self._store.read() as txn:
            assert set(txn.all_rows()) <= _allowed_rows(), "the edge has stored a row of no member"
            assert txn.chunk(chunk_id(_CHUNK)) in (None, _CHUNK), "the edge has a forged chunk"

    def check_limits(self) -> None:
        """Check the containers of both machines."""
        for machine in (self._edge, self._publisher):
            assert not (faults := list(find_overlong(machine, EDGE_LIMITS))), faults

    def _send(self, kind: Step, data: bytes) -> None:
        to_edge = kind <= Step.MEMBER_TO_EDGE
        if kind is Step.MEMBER_TO_EDGE:
            link = min((x.number for x in self._edge.state.open_links(to_members=True)), default=0)
        elif kind in (Step.NEIGHBOUR_TO_EDGE, Step.NEIGHBOUR_TO_MEMBER):
            link = self._thief_link(to_edge=to_edge)
        else:
            link = self._open(to_edge=to_edge)
        try:
            event: object = events.Arrived(link, decode_message(data))
        except RemoteProtocolError:
            event = events.LinkEnded(link)
        self._run(event, to_edge=to_edge)

    def _open(self, *, to_edge: bool) -> int:
        self._numbers += 1
        self._run(events.LinkOpened(self._numbers, _TLS_KEY), to_edge=to_edge)
        return self._numbers

    def _thief_link(self, *, to_edge: bool) -> int:
        """Return the link of the hostile edge. If it was closed, open a new one."""
        if self._thief_links[to_edge] not in (
            self._edge.state.links if to_edge else self._publisher.sessions
        ):
            link = self._thief_links[to_edge] = self._open(to_edge=to_edge)
            nonce = [x for x in self.sent if type(x) is messages.Challenge][-1].nonce
            proof = PrivateKey(b"thief").sign(
                dialler_context(_CLUSTER, _TLS_KEY, nonce, EDGE_PROTOCOLS)
            )
            message = messages.EdgeProof(
                EDGE_PROTOCOLS, "thief", proof, "", self._certificate if to_edge else b""
            )
            self._run(events.Arrived(link, message), to_edge=to_edge)
        return self._thief_links[to_edge]

    def _run(self, event: object, *, to_edge: bool) -> None:
        """Handle an event, and all that it causes at this time."""
        self._queue.append((to_edge, event))
        for _ in range(_EVENTS_MAX):
            if not self._queue and self._publisher.wake_at_ns > self._now_ns:
                return
            to_edge, event = self._queue.popleft() if self._queue else (False, events.Wake())
            for effect in self._handle(event, to_edge=to_edge):
                self._queue += self._perform(effect, at_edge=to_edge)
        raise AssertionError(f"one step has caused {_EVENTS_MAX} events")

    def _handle(self, event: object, *, to_edge: bool) -> list[object]:
        if to_edge:
            return [*self._edge.handle(event, self._now())]
        with _member_stores()[self._written].read() as txn:
            return [*self._publisher.handle(event, self._now(), txn)]

    def _perform(self, effect: object, *, at_edge: bool) -> Iterator[tuple[bool, object]]:
        match effect:
            case events.Transmit(links=links, message=message):
                data = encode(message)
                assert decode_message(data) == message, "a machine has sent an invalid message"
                assert _SECRET_CHUNK not in data, "a machine has sent a chunk of another namespace"
                self.sent.append(message)
                for link in links:
                    if link < 1_000 and not self._is_cut:
                        yield not at_edge, events.Arrived(-link, message)
            case events.CloseLink(link=link) if link < 1_000:
                yield not at_edge, events.LinkEnded(-link)
            case events.Dial(link=link, url="member") if not self._is_cut:
                yield True, events.LinkOpened(link, _TLS_KEY)
                yield False, events.LinkOpened(-link, _TLS_KEY)
            case events.StoreBatch(ticket=ticket, batch=batch):
                if self._is_full and not batch.may_use_reserve:
                    yield True, PersistFailed(ticket, "the disk is full")
                    return
                with self._store.write() as txn:
                    result = apply_store_batch(txn, batch)
                yield True, events.Stored(ticket, result)
            case events.ServeSlice(link=link, request=request):
                with self._store.read() as reader:
                    answer = serve_slice(reader, link, request)
                yield from self._perform(answer, at_edge=at_edge)
            case events.ServeFromCache(request=request):
                assert request.row_key[0] != _SECRETS, "a machine serves another namespace"
            case events.Fetched(content=content, failure=""):
                assert content == _CHUNK, "the edge has fetched other bytes than those of the row"
            case events.Submit(operations=(OutboxHead(), *_), claimed_tokens=(_, *_)):
                # Queued writes need no token: the leader judges them by the rights of their site.
                yield False, Reply(effect.request, Outcome(Ending.ACKED))
            case events.Submit() | StageChunk():
                is_write = isinstance(effect, events.Submit) and effect.edge and effect.operations
                assert not is_write, "the publisher has accepted a write without a token"
                yield False, Reply(effect.request, Outcome(Ending.ACKED))


def feed_edges(data: bytes) -> None:
    """Perform the steps of an input."""
    scene = _Scene()
    for _ in range(_STEPS_MAX):
        if len(data) < 3:
            break
        end = 3 + int.from_bytes(data[1:3], "big") % 2_048
        for _ in range(_REPEATS if data[0] & 0x80 else 1):
            scene.step(Step((data[0] & 0x7F) % len(Step)), data[3:end])
        data = data[end:]
    scene.check_limits()


def _step(kind: Step, data: bytes = b"") -> bytes:
    return bytes([kind]) + len(data).to_bytes(2, "big") + data


@cache
def _examples() -> list[EdgeMessage]:
    """Return valid messages of all kinds, with the deltas of all writes of the member."""
    scene = _Scene()
    for _ in _member_stores():
        scene.step(Step.MEMBER_WRITES, b"")
    scene.step(Step.CACHE_MISSES, b"")
    scene.step(Step.TIME_PASSES, bytes(21))
    operations = cbor.encode(encode_operations((Put(_MENU, b"k", b"v"),)))
    atomic, key = Put(_MENU, b"k", b"v", is_atomic=True), IdempotencyKey(b"a", since_ms=1)
    named = cbor.encode(encode_operations((atomic, key)))
    return [
        *scene.sent,
        messages.Renew(),
        messages.Prune(),
        messages.More(),
        messages.Lacks(),
        messages.Busy(1_000),
        messages.Echo(b"\0", ((0, bytes(8)),)),
        messages.UnknownMessage(),
        messages.Graft(VERSION_ZERO),
        messages.Goodbye(messages.NOT_ADMITTED, "go"),
        messages.Announce(VERSION_ZERO, "thief", 0),
        messages.PartRequest((_MENU, b"a"), VERSION_ZERO, (((_SECRETS, b"z"), bytes(16)),)),
        messages.PartRequest(
            after=(_MENU, b"a"),
            least=VERSION_ZERO,
            runs=(((_MENU, b"z"), bytes(16)), ((_SECRETS, b"z"), bytes(16))),
            known=messages.KnownRows(LAST_POSITION, bytes(8)),
        ),
        messages.SliceRequest((_SECRETS, b"large"), chunk_id(_SECRET_CHUNK), 0),
        messages.WriteRequest(1, 2, operations, Acknowledge.DEFAULT, b"t"),
        messages.WriteRequest(2, 2, named, Acknowledge.DEFAULT, b"t"),
        messages.UploadChunk(1, 2, _CHUNK),
        messages.UploadEnd(2),
        messages.OutboxRequest(bytes(16), 1, (("ab", (atomic,)),), FIRST_EPOCH),
        messages.OutboxRequest(bytes(16), 2, (("ab", (atomic,)),), FIRST_EPOCH, (key,)),
        messages.OutboxResponse(None, "overloaded", "wait"),
        messages.WriteResponse(1_002, cbor.encode(encode_outcome(Outcome(Ending.ACKED)))),
    ]


def delta_seeds() -> list[bytes]:
    """Return valid messages, and the signed documents in them."""
    inner = [
        getattr(message, name, b"") for message in _examples() for name in ("signed", "certificate")
    ]
    writes = ((_MENU, b"tea", bytes(600), None),)
    delta = messages.Delta(FIRST_EPOCH, bytes(8), None, VERSION_ZERO, 0, 0, writes)
    packed = bytes(64) + messages.encode_body(delta)
    frames = [messages.Confirm(), messages.Fragment(0, encode(messages.Prune()), is_last=True)]
    return [*map(encode, [*_examples(), *frames]), *filter(None, inner), packed]


def edges_seeds() -> list[bytes]:
    """Return inputs in which valid messages come from everyone, between other events."""
    random = Random(0)
    inputs = []
    for _ in range(60):
        steps = []
        for kind in random.choices(list(Step), (6, 1, 2, 3, 1, 2, 2, 1, 1, 1, 1, 2), k=12):
            is_message = kind < Step.TIME_PASSES
            data = encode(random.choice(_examples())) if is_message else bytes(random.randrange(40))
            steps.append(_step(kind, data))
        inputs.append(b"".join(steps))
    return inputs
