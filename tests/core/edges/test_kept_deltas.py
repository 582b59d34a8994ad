"""The deltas that an edge keeps for its neighbours, and the wear of its disk."""

from random import Random

import pytest

from kvp2p.core.data.log_entry import Purge
from kvp2p.core.data.operations import CreateNamespace, Delete, Ending, Put
from kvp2p.core.edges.messages import Lacks
from kvp2p.core.ids import NamespaceId, Stamp, Version
from kvp2p.core.member.events import Await
from kvp2p.core.state.apply_purge import apply_purge, plan_purge
from kvp2p.core.state.batches import PurgeLimits
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.core.state.store_port import KeptDelta
from kvp2p.store.tables.layout import DELTAS
from tests.core.edges.world import ACCOUNT, MENU, SECRETS, EdgeNode, World
from tests.simulator.world.virtual_time import SECOND


def restart_offline(world: World, edges: list[EdgeNode]) -> None:
    world.cut(edges, world.members)
    for edge in edges:
        edge.stop(is_silent=True)
    for edge in edges:
        edge.start()
    world.run(10)


def stored_deltas(edge: EdgeNode) -> list[KeptDelta]:
    with edge.store.read() as txn:
        return list(txn.kept_deltas())


def batches_of(edge: EdgeNode) -> int:
    return edge.machine.state._tickets


def write_elsewhere(world: World, seconds: int) -> Version:
    versions = []
    for _ in range(seconds):
        versions.append(world.put(b"k", b"v", SECRETS))
        world.run(1)
    return versions[-1]


def purge(world: World) -> Purge:
    """Let the members remove all tombstones and expired rows, at a position of their own."""
    position = world.put(b"position", b"v", SECRETS)
    with world.store.write() as txn:
        limits = PurgeLimits(Stamp(2**63), world.now().wall_ms // 1_000, 100)
        planned = plan_purge(txn, limits)
        assert planned is not None
        rows = RowJoiner(txn)
        apply_purge(txn, rows, planned, position)
        rows.finish()
    world.run(0.1)
    return planned


@pytest.mark.long
def test_till_that_was_off_catches_up_after_the_whole_shop_has_restarted_offline() -> None:
    world = World()
    *_, late = edges = world.add_site(4)
    late.stop()
    world.put(b"tea", b"2.50")
    write_elsewhere(world, 70)
    world.write(Delete(MENU, b"tea"), Put(MENU, b"coffee", b"3.00"))
    listed = world.put_large(b"photo", Random(0).randbytes(600_000))
    write_elsewhere(world, 5)
    restart_offline(world, edges)
    assert late.has_same_rows()
    assert late.value(b"photo") == listed


def test_large_value_comes_from_the_neighbour_that_has_it_when_no_deltas_flow() -> None:
    world = World()
    _, *others = edges = world.add_site(3)
    for edge in others:
        edge.is_full = True
    listed = world.put_large(b"photo", Random(0).randbytes(600_000))
    world.run(1)
    for edge in others:
        edge.is_full = False
        edge.disk_ns = 3 * SECOND  # so the upstream has fallen silent when the row is stored
    restart_offline(world, edges)
    world.run_until(lambda: all(edge.value(b"photo") == listed for edge in others), 30)


def test_removed_till_gets_no_kept_delta_after_a_restart() -> None:
    world = World()
    _, removed = edges = world.add_site(2)
    removed.stop()
    world.change_edge("e1")
    world.put(b"tea")
    world.run(1)
    restart_offline(world, edges)
    assert removed.value(b"tea") is None


@pytest.mark.parametrize("change", ["key", "namespaces"])
def test_snapshot_drops_the_stored_deltas(change: str) -> None:
    world = World()
    (edge,) = world.add_site(1)
    world.put(b"tea", b"old price")
    world.run(1)
    assert any(b"old price" in kept.signed for kept in stored_deltas(edge))
    if change == "key":
        world.rotate_key()
    else:
        world.write(CreateNamespace(NamespaceId(b"2" * 16), ACCOUNT, "menu-2"))
    world.run(15)
    assert not any(b"old price" in kept.signed for kept in stored_deltas(edge))


def test_deltas_of_an_old_signing_key_are_not_loaded() -> None:
    world = World()
    (edge,) = world.add_site(1)
    before = edge.machine.state.head
    world.put(b"tea")
    world.run(1)
    world.rotate_key()
    world.run_until(lambda: edge.machine.state.store.progress.is_complete is False)
    assert stored_deltas(edge)
    edge.start()
    assert not edge.machine.tree.kept.can_continue(before)


def test_deltas_before_a_lost_one_are_not_offered() -> None:
    world = World()
    first, late = edges = world.add_site(2)
    late.stop()
    for key in (b"a", b"b", b"c"):
        world.put(key)
        world.run(0.1)
    with first.store.write() as txn:
        txn.tables.delete(DELTAS, stored_deltas(first)[-2].after)
    restart_offline(world, edges)
    assert late.got(Lacks)
    assert late.value(b"c") is None


def test_edge_with_a_full_disk_still_passes_on_what_it_has_stored() -> None:
    world = World()
    first, late = edges = world.add_site(2)
    late.stop()
    world.put(b"tea")
    world.run(1)
    first.is_full = True
    world.put(b"coffee")
    world.run(1)
    world.cut(edges, world.members)
    late.start()
    world.run_until(lambda: late.value(b"tea"))


def test_stored_deltas_have_a_limited_size_and_age(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.core.edges.edge.kept_deltas.EDGE_KEPT_BYTES_MAX", 50_000)
    world = World()
    (edge,) = world.add_site(1)
    for number in range(10):
        world.put(b"%d" % number, world.random.randbytes(10_000))
        world.run(0.1)
    assert len(stored_deltas(edge)) == 4
    monkeypatch.setattr("kvp2p.core.edges.edge.kept_deltas.EDGE_CERTIFICATE_MS", 5_000)
    world.run(6)
    world.put(b"later")
    world.run(0.1)
    assert len(stored_deltas(edge)) == 1


@pytest.mark.long
def test_writes_to_other_namespaces_store_no_more_than_idling_does() -> None:
    world = World()
    (edge,) = world.add_site(1)
    world.put(b"tea")
    world.run(1)
    start = batches_of(edge)
    world.run(180)
    idle = batches_of(edge) - start
    last = write_elsewhere(world, 180)
    world.run(2)
    assert batches_of(edge) - start - idle <= 2 * (idle + 1)  # two in each transaction
    assert len(stored_deltas(edge)) <= 3
    assert (edge.lag_ms(), edge.machine.tree.kept.position) == (0, last)


def test_position_is_stored_at_once_when_a_reader_waits_for_it() -> None:
    world = World()
    (edge,) = world.add_site(1)
    version = write_elsewhere(world, 1)
    world.run(2)
    assert edge.machine.state.store.position < version <= edge.machine.state.head
    edge.handle(Await(1, version, world.schedule.now_ns + SECOND))
    world.run(0.01)
    assert edge.replies[1].ending is Ending.ACKED
    assert edge.machine.state.store.position >= version


@pytest.mark.long
@pytest.mark.parametrize("namespace", [MENU, SECRETS])
@pytest.mark.parametrize("garbage", ["tombstone", "expired"])
def test_purge_is_stored_at_once_only_if_it_removes_a_row_of_the_edge(
    namespace: NamespaceId, garbage: str
) -> None:
    world = World()
    (edge,) = world.add_site(1)
    world.write(Put(namespace, b"old", b"v", None, world.now().wall_ms // 1_000 + 1))
    if garbage == "tombstone":
        world.write(Delete(namespace, b"old"))
    world.run(2)
    before = batches_of(edge)
    planned = purge(world)
    assert (batches_of(edge) > before) == (namespace == MENU)
    assert edge.has_same_rows()
    world.run(70)
    with edge.store.read() as txn:
        assert txn.gc_horizon == planned.horizon
    assert not edge.noticed("edge_diverged")


def test_limited_number_of_deltas_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.core.edges.edge.kept_deltas.EDGE_WAITING_DELTAS_MAX", 2)
    world = World()
    (edge,) = world.add_site(1)
    stored = []
    for _ in range(3):
        before = batches_of(edge)
        world.write(Put(SECRETS, b"old", b"v"), Delete(SECRETS, b"old"))
        world.run(0.1)
        purge(world)
        stored.append(batches_of(edge) - before)
    assert sorted(stored) == [0, 0, 3]
