"""The edges of a cluster meet another one that was restored from its archive [E8]."""

from random import Random

import pytest

from kvp2p.core.data.edges import (
    SIGNING_KEY,
    Address,
    EdgeTerms,
    Enrolment,
    SigningRow,
    decode_row_value,
    edge_adoption,
    edge_put,
)
from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import Ending, Operation, Put
from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.edges.connection import dialler_context
from kvp2p.core.edges.events import MemberClock
from kvp2p.core.edges.messages import Challenge, EdgeProof, Goodbye, Renewal
from kvp2p.core.edges.publisher.machine import PublisherMachine
from kvp2p.core.edges.signatures import PrivateKey, next_signing_row
from kvp2p.core.ids import SYSTEM_NAMESPACE, DiskId, EpochId, NodeId
from kvp2p.core.state.apply import apply_batch, write_alone
from kvp2p.core.state.batches import ForkBatch
from kvp2p.core.state.store_port import Identity
from kvp2p.version import EDGE_PROTOCOLS
from tests.core.edges.world import (
    ACCOUNT,
    CLUSTER,
    CLUSTER_KEY,
    MENU,
    START_MS,
    EdgeNode,
    MemberNode,
    World,
)
from tests.simulator.world.memory_store import MemoryStore

NEW_KEY, NEW_EPOCH = b"n" * 32, EpochId(b"next")


class Restored(MemberNode):
    """The member of a cluster that is restored with the present data of the world."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "restored")
        self.store, self.machine = world.store.copy(), PublisherMachine(NEW_KEY, Random(0))
        self.has_leader = False  # or its writes would go to the original
        with self.store.write() as txn:
            txn.set_members((Member(NodeId(b"r" * 16), 1, self.name, self.url, ""),))
            apply_batch(txn, ForkBatch(NEW_EPOCH, DiskId(b"new disk"), world.now().wall_ms))
        self.replace_key(world.signing, CLUSTER_KEY)
        self.write(Put(MENU, b"restored", b"v"))

    def write(self, *operations: Operation) -> None:
        with self.store.write() as txn:
            assert write_alone(txn, operations, self.world.now().wall_ms).ending is Ending.ACKED
        self.handle(MemberClock(START_MS))

    def replace_key(self, present: SigningRow, old_cluster_key: bytes | None = None) -> None:
        salt = self.world.random.randbytes(32)
        self.signing = next_signing_row(CLUSTER, NEW_KEY, salt, present, b"", old_cluster_key)
        self.write(Put(SYSTEM_NAMESPACE, SIGNING_KEY, encode_value(self.signing)))

    def adopt(self) -> None:
        with self.store.read() as txn:
            row = txn.row(SYSTEM_NAMESPACE, SIGNING_KEY) or b""
        assert decode_row_value(row, SigningRow) == self.signing
        self.write(*edge_adoption(self.signing, row_version(row), NEW_EPOCH))

    def take_address_of(self, member: MemberNode) -> None:
        member.stop()
        self.world.nodes[member.url] = self


def test_edge_stays_with_the_original_until_it_is_adopted() -> None:
    world = World(member_count=3)
    edge = world.add_edge("till")
    world.run(1)
    restored = Restored(world)
    restored.replace_key(restored.signing)  # a later key must not reveal the succession
    restored.take_address_of(world.members[0])
    for lost in world.members[1:]:
        lost.stop()
        del world.nodes[lost.url]
    for _ in range(10):
        world.run(7)
        assert "`kvp2p edge adopt`" in edge.machine.link_problem()
    assert len(edge.noticed("edge_not_adopted")) == 1
    assert (edge.machine.unready_reason(), edge.value(b"restored")) == ("", None)
    assert not restored.got(EdgeProof)
    world.members[1] = MemberNode(world, "m1")
    world.put(b"original")
    world.run_until(lambda: edge.value(b"original"), 30)


@pytest.mark.long
@pytest.mark.parametrize("is_ahead", [False, True])
def test_adopted_site_follows_through_its_only_edge_that_reaches_a_member(is_ahead: bool) -> None:
    world = World()
    edges = world.add_site(3)
    restored = Restored(world)
    if is_ahead:
        for epoch in (b"own1", b"own2"):  # the original gets to a later term, too
            world.apply(ForkBatch(EpochId(epoch), DiskId(b"own disk"), world.now().wall_ms))
        world.put(b"later")
        world.run_until(lambda: all(edge.value(b"later") for edge in edges), 60)
    restored.take_address_of(world.member)
    world.members = [restored]
    world.cut(edges[1:], world.members)
    world.run(30)
    assert not any(edge.value(b"restored") for edge in edges)
    restored.adopt()
    world.run_until(lambda: all(edge.value(b"restored") for edge in edges), 90)
    assert not any(edge.value(b"later") for edge in edges)


def test_adopted_edge_rejects_the_original() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    restored = Restored(world)
    restored.take_address_of(world.member)
    restored.adopt()
    world.run_until(lambda: edge.value(b"restored"), 30)
    restored.stop()
    world.members = [MemberNode(world, restored.name)]
    world.put(b"original")
    world.rotate_key()
    world.run(30)
    assert (edge.value(b"restored"), edge.value(b"original")) == (b"v", None)
    assert "not proved that it is a member" in edge.machine.link_problem()


@pytest.mark.parametrize("has_newer_key", [False, True])
def test_edge_that_cannot_be_adopted_keeps_its_data_and_says_why(has_newer_key: bool) -> None:
    world = World()
    restored = Restored(world)
    if has_newer_key:
        world.rotate_key()
    world.put(b"later")
    edge = world.add_edge("till")
    world.run_until(lambda: edge.value(b"later"))
    restored.take_address_of(world.member)
    world.run(10)
    assert not edge.noticed("edge_refused")
    restored.adopt()
    world.run(10)
    problem = edge.machine.link_problem() if has_newer_key else edge.machine.unready_reason()
    assert f"a time before {'this edge' if has_newer_key else 'it joined'}" in problem
    assert "`kvp2p init`" in problem
    assert (edge.value(b"later"), edge.value(b"restored")) == (b"v", None)


def test_new_edge_is_fed_before_the_adoption_and_has_no_old_neighbours() -> None:
    world = World()
    world.add_site(2)
    restored = Restored(world)
    key = restored.signing.keys[-1]
    row = EdgeTerms("shop").row(PrivateKey(b"new").public_key, key.generation)
    restored.write(edge_put("new", row, None))
    store = MemoryStore(Identity(CLUSTER, ACCOUNT, NodeId(bytes(16)), "new"), bootstrapped=False)
    with store.write() as txn:
        txn.set_enrolment(Enrolment(key, (Address(restored.name, restored.url),)))
    edge = EdgeNode(world, "new", store, b"new")
    world.run_until(lambda: edge.value(b"restored"))
    assert edge.got(Renewal)[0].neighbours == ()


def test_stolen_edge_that_ignores_the_proof_gets_nothing_before_the_adoption() -> None:
    world = World()
    edge = world.add_edge("till")
    restored = Restored(world)
    raw = world.raw(restored)
    covered = dialler_context(
        CLUSTER, restored.tls_key, raw.got(Challenge)[0].nonce, EDGE_PROTOCOLS
    )
    raw.send(-1, EdgeProof(EDGE_PROTOCOLS, edge.name, PrivateKey(edge.secret).sign(covered), ""))
    world.run(0.05)
    assert raw.received[1:] == [Goodbye("", "this edge waits for `kvp2p edge adopt`")]
