"""Helpers for tests of driver and node: stores that can block or fail, fake links, and drivers that
are linked in memory.
"""

import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import trio
import trio.testing

from kvp2p.core.data.messages import Member, Message
from kvp2p.core.data.operations import CreateNamespace, Ending, Operation, Outcome, Put
from kvp2p.core.data.row import (
    ChunkId,
    ChunkList,
    chunk_id,
    decode_chunk_list,
    decode_row,
    encode_chunk_list,
    is_chunked,
)
from kvp2p.core.data.system_rows import (
    SETTINGS_KEY,
    VOTERS_KEY,
    ClusterSettings,
    encode_settings,
    encode_voters,
)
from kvp2p.core.data.voters import VoterId
from kvp2p.core.errors import LinkClosed
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, ClusterId, NamespaceId, NodeId, Version
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import write_alone
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.core.state.store_port import Identity
from kvp2p.net.clocks import MonotonicClock
from kvp2p.server.node.member_driver import MemberDriver
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.write_transaction import StoreWriteTransaction
from tests.simulator.observers.store_inspection import chunk_states
from tests.waiting import WAIT_S, until

ACCOUNT = AccountId(b"a" * 16)
NAMESPACE = NamespaceId(b"s" * 16)
MAP_BYTES = 1 << 28
QUICK = ReplicaSettings(
    digest_busy_ms=20,
    digest_idle_ms=60,
    busy_ms=200,
    pull_grace_ms=20,
    pull_timeout_ms=300,
    snapshot_timeout_ms=1_000,
    first_contact_ms=100,
    hold_ms=10_000,  # long, so that no test depends on the speed of the machine
    leader_skew_ms_max=10_000_000,  # the leader's clock follows the jumps that a test makes
)


class GatedStore(LmdbStore):
    """A store whose write transactions a test can block or let fail."""

    gate: threading.Event
    failure: Exception | None = None
    began = 0

    def close_gate(self) -> None:
        """Block write transactions until `open_gate`."""
        self.gate.clear()

    def open_gate(self) -> None:
        self.gate.set()

    @contextmanager
    def write(self, **options: Any) -> Iterator[StoreWriteTransaction]:
        self.began += 1
        assert self.gate.wait(WAIT_S), "the test never opened the gate"
        if self.failure is not None:
            raise self.failure
        with super().write(**options) as txn:
            yield txn


def identity_of(node: NodeId) -> Identity:
    return Identity(ClusterId(b"c" * 16), ACCOUNT, node, node[:1].decode())


def make_store(
    path: Path,
    node: NodeId,
    *,
    leader: NodeId | None = None,
    voters: int = 1,
    bootstrapped: bool = True,
    free: Callable[[], int] | None = None,
) -> GatedStore:
    """Create a store. `leader` is its only voter, and adds others until there are `voters`.

    Stores with the same `leader` and `voters` have the same log. Without a leader it is empty.
    """
    with (
        LmdbStore.create(
            path, identity_of(node), bootstrapped=bootstrapped, map_bytes=MAP_BYTES
        ) as created,
        created.write() as txn,
    ):
        if leader is not None:
            rows = (
                Put(SYSTEM_NAMESPACE, VOTERS_KEY, encode_voters([VoterId(leader)])),
                Put(SYSTEM_NAMESPACE, SETTINGS_KEY, encode_settings(ClusterSettings(voters))),
            )
            write_alone(txn, rows, 1)
    store = GatedStore.open(path, map_bytes=MAP_BYTES, free=free)
    assert isinstance(store, GatedStore)
    store.gate = threading.Event()
    store.gate.set()
    return store


def member_of(node: NodeId) -> Member:
    url = f"ws://{node[:1].decode()}/mesh"
    return Member(node, 1, node[:1].decode(), url, "http://127.0.0.1:1")


def a_put(key: bytes, value: bytes = b"value") -> tuple[Operation, ...]:
    return (Put(NAMESPACE, key, value),)


@contextmanager
def stopped_clock() -> Iterator[None]:
    """Stop the clock of all drivers, so that no deadline passes on a busy machine."""
    with patch.object(MonotonicClock, "mono_ns", return_value=time.monotonic_ns()):
        yield


def in_ms(milliseconds: int) -> int:
    """Return what CLOCK_MONOTONIC will show in this many milliseconds."""
    return time.monotonic_ns() + milliseconds * 1_000_000


async def write(
    driver: MemberDriver, operations: tuple[Operation, ...], deadline_ms: int = 5_000
) -> Outcome:
    """Write, and return the outcome. A write with several outcomes fails the test."""
    ended = trio.Event()
    outcomes: list[Outcome] = []

    def take_outcome(outcome: Outcome) -> None:
        outcomes.append(outcome)
        ended.set()

    await driver.write(operations, in_ms(deadline_ms), take_outcome)
    await ended.wait()
    assert len(outcomes) == 1, "a write has one outcome"
    return outcomes[0]


async def make_namespace(driver: MemberDriver) -> Outcome:
    """Wait until the node leads and may write, then create the test namespace."""
    await until(lambda: driver.machine.election.serves)
    return await write(driver, (CreateNamespace(NAMESPACE, ACCOUNT, "things"),))


def has_key(store: LmdbStore, key: bytes) -> bool:
    with store.read() as txn:
        return txn.row(NAMESPACE, key) is not None


def state_of(store: LmdbStore) -> tuple[Version, list[tuple[NamespaceId, bytes, bytes]]]:
    """Return the position and all rows."""
    with store.read() as txn:
        return txn.position, list(txn.all_rows())


class FakeDialler:
    """Records which peers the driver wants to dial or disconnect."""

    def __init__(self) -> None:
        self.dialled: list[tuple[NodeId | None, str]] = []
        self.disconnected: list[tuple[NodeId, str]] = []

    def connect(self, node: NodeId | None, url: str) -> None:
        self.dialled.append((node, url))

    def stop_dialling(self, node: NodeId) -> None:
        self.dialled = [(peer, url) for peer, url in self.dialled if peer != node]

    def disconnect(self, peer: NodeId, reason: str) -> None:
        self.disconnected.append((peer, reason))


class FakeLink:
    """A link without a peer. It records messages, and refuses the types in `refuses`."""

    def __init__(self, *refuses: type) -> None:
        self.refuses = refuses
        self.sent: list[Message] = []
        self.flushed: list[int] = []  # the length of `sent` at each `flush`
        self.is_closed = False
        self.room = trio.Event()
        self.room.set()

    def flush(self) -> None:
        self.flushed.append(len(self.sent))

    def queue(self, message: Message) -> bool:
        if self.is_closed or isinstance(message, self.refuses):
            return False
        self.sent.append(message)
        return True

    async def send(self, message: Message) -> None:
        await self.room.wait()
        if self.is_closed:
            raise LinkClosed("the link has ended")
        self.sent.append(message)

    def sent_of(self, kind: type) -> list[Message]:
        return [message for message in self.sent if isinstance(message, kind)]


@asynccontextmanager
async def running(driver: MemberDriver) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        await nursery.start(driver.run)
        yield
        nursery.cancel_scope.cancel()


class Node:
    """A node of the fake mesh: a driver with its store."""

    def __init__(
        self,
        mesh: FakeMesh,
        store: GatedStore,
        node: NodeId,
        seeds: tuple[str, ...],
        settings: ReplicaSettings,
    ) -> None:
        self.node = node
        self.store = store
        self.driver = MemberDriver(store, settings, member_of(node), seeds)
        self.driver.dialler = _NodeDialler(mesh, self)
        self.scope = trio.CancelScope()
        self.is_up = False

    @property
    def leads(self) -> bool:
        return self.driver.machine.election.serves


class _NodeDialler:
    def __init__(self, mesh: FakeMesh, node: Node) -> None:
        self._mesh = mesh
        self._node = node

    def connect(self, node: NodeId | None, url: str) -> None:
        self._mesh.dial(self._node, url)

    def stop_dialling(self, node: NodeId) -> None:
        """Do nothing, because this dialler dials each URL only once."""

    def disconnect(self, peer: NodeId, reason: str) -> None:
        self._mesh.cut(self._node.node, peer)


class _End:
    """One direction of a link between two drivers."""

    def __init__(self, mesh: FakeMesh, source: Node, target: Node) -> None:
        self._mesh = mesh
        self.source = source
        self.target = target
        self.sender, self.receiver = trio.open_memory_channel[Message](10_000)
        self.is_closed = False

    def flush(self) -> None:
        """Do nothing, because `queue` has passed the messages on."""

    def queue(self, message: Message) -> bool:
        if self.is_closed:
            return False
        if not self._mesh.loses(self.source.node, self.target.node, message):
            self.sender.send_nowait(message)
        return True

    async def send(self, message: Message) -> None:
        if not self.queue(message):
            raise LinkClosed("the link has ended")
        await trio.lowlevel.checkpoint()


class FakeMesh:
    """Drivers with real stores, linked in memory. `loses` chooses which messages are lost."""

    def __init__(self, nursery: trio.Nursery, settings: ReplicaSettings) -> None:
        self.nodes: dict[NodeId, Node] = {}
        self.loses: Callable[[NodeId, NodeId, Message], bool] = lambda source, target, message: (
            False
        )
        self.delivered: list[tuple[NodeId, NodeId, Message]] = []
        self._nursery = nursery
        self._settings = settings
        self._links: dict[frozenset[NodeId], tuple[trio.CancelScope, _End, _End]] = {}

    async def start(self, store: GatedStore, node: NodeId, *seeds: NodeId) -> Node:
        """Start a node. Its driver dials the given nodes."""
        urls = tuple(member_of(seed).mesh_url for seed in seeds)
        made = Node(self, store, node, urls, self._settings)
        self.nodes[node] = made
        await self._nursery.start(self._run, made)
        return made

    async def stop(self, node: Node) -> None:
        """End a driver as if its process had died. Its peers see a closed connection."""
        node.is_up = False
        for pair in [pair for pair in self._links if node.node in pair]:
            self.cut(*pair)
        node.scope.cancel()
        await trio.testing.wait_all_tasks_blocked()

    def dial(self, source: Node, url: str) -> None:
        for target in self.nodes.values():
            pair = frozenset((source.node, target.node))
            if (
                target is not source
                and member_of(target.node).mesh_url == url
                and pair not in self._links
            ):
                there, back = _End(self, source, target), _End(self, target, source)
                self._links[pair] = (trio.CancelScope(), there, back)
                self._nursery.start_soon(self._carry, pair)

    def cut(self, node: NodeId, other: NodeId) -> None:
        link = self._links.get(frozenset((node, other)))
        if link is not None:
            link[0].cancel()

    async def _run(self, node: Node, task_status: trio.TaskStatus[None]) -> None:
        with node.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(node.driver.run)
                node.is_up = True
                task_status.started()

    async def _carry(self, pair: frozenset[NodeId]) -> None:
        scope, there, back = self._links[pair]
        with scope:
            for end in (there, back):
                await end.source.driver.on_link_up(end.target.node, end)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._deliver, there)
                nursery.start_soon(self._deliver, back)
        del self._links[pair]
        for end in (there, back):
            end.is_closed = True
        for end in (there, back):
            if end.source.is_up:
                await end.source.driver.on_link_down(end.target.node, "cut")

    async def _deliver(self, end: _End) -> None:
        async for message in end.receiver:
            await end.target.driver.on_messages(end.source.node, [message])
            self.delivered.append((end.source.node, end.target.node, message))


@asynccontextmanager
async def fake_mesh(settings: ReplicaSettings = QUICK) -> AsyncIterator[FakeMesh]:
    """Yield a mesh, and end all its drivers afterwards."""
    async with trio.open_nursery() as nursery:
        yield FakeMesh(nursery, settings)
        nursery.cancel_scope.cancel()


def chunked_put(
    key: bytes, value: bytes, chunk_bytes: int
) -> tuple[tuple[Operation, ...], list[tuple[ChunkId, bytes]]]:
    """Return the write of a large value, and its chunks with their ids."""
    contents = [value[at : at + chunk_bytes] for at in range(0, len(value), chunk_bytes)]
    chunks = [(chunk_id(content), content) for content in contents]
    body = encode_chunk_list(
        ChunkList(len(value), chunk_bytes, tuple(chunk for chunk, _ in chunks))
    )
    return (Put(NAMESPACE, key, body, is_chunked=True),), chunks


async def upload(driver: MemberDriver, chunks: list[tuple[ChunkId, bytes]]) -> int:
    """Store the chunks of a value one at a time, as a gateway does. Return the upload's number."""
    number = driver.new_upload()
    for chunk, content in chunks:
        done = trio.Event()
        outcomes: list[Outcome] = []

        def take_outcome(
            outcome: Outcome, done: trio.Event = done, outcomes: list[Outcome] = outcomes
        ) -> None:
            outcomes.append(outcome)
            done.set()

        await driver.stage_chunk(number, chunk, content, take_outcome)
        await done.wait()
        assert outcomes == [Outcome(Ending.ACKED)]
    return number


async def write_large(
    driver: MemberDriver, key: bytes, value: bytes, deadline_ms: int = 30_000
) -> Outcome:
    operations, chunks = chunked_put(key, value, CHUNK_BYTES)
    number = await upload(driver, chunks)
    outcome = await write(driver, operations, deadline_ms)
    driver.end_upload(number)
    return outcome


def large_value(store: LmdbStore, key: bytes) -> bytes | None:
    """Return the large value that readers see for a key, or None."""
    with store.read() as txn:
        row = shown_row(txn, NAMESPACE, key)
        if row is None or not is_chunked(row):
            return None
        contents = [
            txn.chunk(chunk)
            for chunk in decode_chunk_list(decode_row(NAMESPACE, key, row).value).ids
        ]
    return b"".join(content for content in contents if content is not None)


def chunks_kept(store: LmdbStore) -> int:
    """Return how many chunks a store knows, including those whose contents are missing."""
    with store.read() as txn:
        return sum(1 for _ in chunk_states(txn))
