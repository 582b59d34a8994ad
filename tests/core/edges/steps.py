"""Steps that several tests of edges take in their `World`."""

from collections import Counter
from collections.abc import Iterator
from random import Random
from typing import Any

from msgspec import structs

from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import chunk_id
from kvp2p.core.data.sites import Rights
from kvp2p.core.edges.connection import dialler_context
from kvp2p.core.edges.messages import (
    Challenge,
    EdgeMessage,
    EdgeProof,
    Goodbye,
    Part,
    PassReport,
    Push,
    Slice,
)
from kvp2p.core.edges.signatures import PrivateKey
from kvp2p.core.ids import SYSTEM_NAMESPACE, DiskId, EpochId, NamespaceId, Stamp
from kvp2p.core.limits import STAMP_MAX
from kvp2p.core.member.events import StageChunk
from kvp2p.core.state.batches import ForkBatch, LogTrim
from kvp2p.version import EDGE_PROTOCOLS
from tests.core.edges.world import CLUSTER, MENU, EdgeNode, MemberNode, Node, World
from tests.simulator.world.memory_store import MemoryStore

NEW_EPOCH = EpochId(b"next")
Work = Counter[str]
LARGE = Random(1).randbytes(600_000)


class Deception:
    """The thief feeds `till` a false price and a token, and passes its reports on through `mule`.

    `till` dials the address of the member, but reaches the thief until `end`.
    """

    def __init__(self, *, with_false_key: bool) -> None:
        self.world = world = World()
        world.put(b"price", b"10")
        self.till, self.mule = world.add_edge("till"), world.add_edge("mule")
        world.run(1)
        self.till.stop()
        stolen = World()
        stolen.store, stolen.random = world.store.copy(), Random("thief")
        world.rotate_key()
        world.run(5)
        if with_false_key:
            stolen.rotate_key()
        stolen.put(b"price", b"1")
        self.token_key = stolen.add_token("forged")
        self.thief = MemberNode(world, world.member.name)
        self.thief.store = stolen.store
        self.thief.machine.directory.forget()
        self.till.filter = self._pass_on_report
        self.till.start()
        world.run(40)
        assert (self.till.value(b"price"), self.till.lag_ms()) == (b"1", 0)
        assert self.till.value(self.token_key, SYSTEM_NAMESPACE)

    def _pass_on_report(self, receiver: Node, message: EdgeMessage) -> EdgeMessage:
        if receiver is self.thief and isinstance(message, PassReport):
            self.mule.send(self.mule.link_to(self.world.member), message)
        return message

    def end(self) -> None:
        self.world.nodes[self.thief.url] = self.world.member
        self.thief.stop()
        self.world.put(b"later")

    def end_at_a_real_position(self) -> None:
        """End after the thief has sent a position that the log of the cluster has, too."""
        with self.thief.store.write() as stolen, self.world.store.read() as real:
            assert stolen.position < real.position
            stolen.set_tail(real.tail)
        self.world.run(5)
        self.end()


def pose_as(world: World, target: Node, edge: EdgeNode, secret: bytes | None = None) -> Node:
    """Dial a node with the certificate of an edge, and with its key or another one."""
    raw = world.raw(target)
    covered = dialler_context(CLUSTER, target.tls_key, raw.got(Challenge)[0].nonce, EDGE_PROTOCOLS)
    proof = PrivateKey(secret or edge.secret).sign(covered)
    raw.send(
        -1,
        EdgeProof(EDGE_PROTOCOLS, edge.name, proof, "", edge.machine.state.enrolment.certificate),
    )
    world.run(0.05)
    return raw


def refusal(raw: Node) -> str:
    assert not raw.links
    assert not raw.got(Push)
    return raw.got(Goodbye)[0].reason


def begin_epoch(world: World, store: MemoryStore) -> None:
    world.store = world.member.store = store
    world.apply(ForkBatch(NEW_EPOCH, DiskId(b"new disk"), world.now().wall_ms))
    with store.read() as txn:
        assert txn.epoch.id == NEW_EPOCH


def shop(index: int) -> NamespaceId:
    return NamespaceId(b"shop%12d" % index)


class CountingTransaction:
    """Counts the rows and the positions that are read."""

    def __init__(self, txn: Any, work: Work) -> None:
        self._txn, self._work = txn, work

    def __getattr__(self, name: str) -> Any:
        self._work[name] += name == "row"
        found = getattr(self._txn, name)
        if name in {"rows", "positions"}:
            return lambda *args, **keywords: self._counted(name, found(*args, **keywords))
        return found

    def _counted(self, name: str, items: Iterator[object]) -> Iterator[object]:
        for item in items:
            self._work[name] += 1
            yield item


def till_with(world: World, rights: Rights) -> EdgeNode:
    world.set_site("shop", rights)
    edge = world.add_edge("till", "shop")
    world.run(1)
    return edge


def fill(world: World, count: int, namespace: NamespaceId = MENU) -> None:
    for start in range(0, count, 500):
        keys = range(start, min(count, start + 500))
        world.write(*(Put(namespace, b"%05d" % key, Random(key).randbytes(200)) for key in keys))


def trim_log(world: World) -> None:
    with world.store.read() as txn:
        position = txn.position
    world.apply(LogTrim(position, Stamp(STAMP_MAX), 0, 100_000))


def part_bytes(edge: EdgeNode) -> int:
    return sum(len(part.signed) for part in edge.got(Part))


def change_slice(_: Node, message: EdgeMessage) -> EdgeMessage:
    is_data = isinstance(message, Slice) and message.data
    return structs.replace(message, data=bytes(len(message.data))) if is_data else message


def upload(edge: EdgeNode, contents: list[bytes]) -> list[int]:
    requests = [next(edge.world.numbers) for _ in contents]
    for request, content in zip(requests, contents, strict=True):
        edge.handle(StageChunk(request, 7, chunk_id(content), content))
    return requests
