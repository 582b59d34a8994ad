"""The repair of an edge's store, and what a scrub says about the store of an edge."""

from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from kvp2p.core.data.operations import Delete, RenameNamespace
from kvp2p.core.data.row import row_chunks
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.edges.events import Resync
from kvp2p.core.edges.messages import Part, PartRequest, RangeDelta, Slice, decode_signed
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.member.events import PersistFailed
from kvp2p.store.checks.consistency import StoreCheck
from kvp2p.store.checks.salvage import rebuild
from kvp2p.store.tables.layout import ROWS
from kvp2p.store.write_transaction import StoreWriteTransaction
from tests.core.edges.steps import fill
from tests.core.edges.world import MENU, SECRETS, EdgeNode, World
from tests.simulator.world.memory_store import MemoryStore

LARGE = Random(1).randbytes(100_000)
Damage = Callable[[StoreWriteTransaction], object]


def found_in(edge: EdgeNode) -> list[str]:
    with edge.store.read() as txn:
        return [damage.what for damage in StoreCheck().go_on(txn).damage]


def changing(full_key: bytes, change: Callable[[bytes], bytes]) -> Damage:
    return lambda txn: txn.tables.put(ROWS, full_key, change(txn.tables.get(ROWS, full_key) or b""))


def damage_chunk(txn: StoreWriteTransaction) -> None:
    txn.put_chunk(row_chunks(txn.row(MENU, b"large") or b"")[0], b"other bytes")


DAMAGE: dict[str, Damage] = {
    "value": changing(MENU + b"00007", lambda row: row[:-1] + b"x"),
    "version": changing(MENU + b"00007", lambda row: row[:12] + b"\xff" + row[13:]),
    "truncated row": changing(MENU + b"00007", lambda row: row[:5]),
    "lost row": lambda txn: txn.tables.delete(ROWS, MENU + b"00007"),
    "extra row": changing(MENU + b"extra", lambda _: bytes(60)),
    "list of chunks": changing(MENU + b"large", lambda row: row[:-1] + bytes([row[-1] ^ 1])),
    "namespace": changing(SYSTEM_NAMESPACE + namespace_key(MENU), lambda row: row[:-1] + b"x"),
    "totals": lambda txn: txn.set_totals(MENU, None),
    "chunk": damage_chunk,
}


def damaged_edge(damage: Damage) -> tuple[World, EdgeNode]:
    world = World()
    fill(world, 300)
    world.put_large(b"large", LARGE)
    edge = world.add_edge("till")
    world.run(2)
    with edge.store.write() as txn:
        damage(txn)
    assert found_in(edge)
    if "row" in found_in(edge):
        edge.stop()
        with edge.store.write() as txn:
            rebuild(txn, [], txn.disk)
        edge.start()
    return world, edge


def assert_gets_repaired(world: World, edge: EdgeNode) -> None:
    world.run_until(lambda: edge.noticed("repaired"), 30)
    assert found_in(edge) == []
    assert edge.has_same_rows()


@pytest.mark.long
@pytest.mark.parametrize("kind", DAMAGE)
def test_edge_repairs_what_a_scrub_finds(kind: str) -> None:
    world, edge = damaged_edge(DAMAGE[kind])
    edge.received.clear()
    edge.handle(Resync())
    edge.handle(Resync())
    assert_gets_repaired(world, edge)
    assert len(edge.noticed("repaired")) == 1
    assert edge.machine.repair.rows == (
        0 if kind in {"totals", "chunk", "extra row", "namespace"} else 1
    )
    parts = [decode_signed(part.signed, RangeDelta) for part in edge.got(Part)]
    assert sum(len(part.rows) for part in parts) < 300, "equal runs are not sent"


def test_repair_goes_on_after_a_restart() -> None:
    world, edge = damaged_edge(DAMAGE["value"])
    world.member.stop()
    edge.handle(Resync())
    world.run(1)
    edge.stop()
    edge.start()
    assert edge.machine.repair.is_running


def test_repair_starts_over_after_a_full_disk() -> None:
    world, edge = damaged_edge(DAMAGE["lost row"])
    edge.machine.handle(Resync(), world.now())  # its batch does not reach the store
    edge.handle(PersistFailed(0, "full"))
    assert_gets_repaired(world, edge)


def test_damaged_chunk_of_a_replaced_value_is_not_awaited() -> None:
    world, edge = damaged_edge(damage_chunk)
    edge.handle(Resync())
    world.put(b"large", b"small now")
    edge.machine.state.damaged_chunks[row_chunks(edge_row(edge))[0]] = (MENU, b"large")
    assert_gets_repaired(world, edge)


def test_finished_repair_of_a_chunk_does_not_begin_again_at_the_next_start() -> None:
    world, edge = damaged_edge(damage_chunk)
    world.member.filter = lambda _, message: None if isinstance(message, Slice) else message
    edge.handle(Resync())
    world.run(3)  # the recount still lacks the chunk
    world.member.filter = lambda _, message: message
    assert_gets_repaired(world, edge)
    world.run(5)
    edge.stop()
    edge.start()
    assert not edge.machine.repair.is_running


def edge_row(edge: EdgeNode) -> bytes:
    with edge.store.read() as txn:
        return txn.row(MENU, b"large") or b""


@pytest.mark.long
def test_scrub_finds_no_damage_at_any_step_of_a_snapshot() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    fill(world, 1_000, SECRETS)
    world.put(b"logged")
    world.add_token("new")
    world.run(1)
    assert found_in(edge) == []
    world.write(RenameNamespace(SECRETS, "menu-2"))
    steps = 0
    while not (edge.has_same_rows(SECRETS) and edge.machine.state.store.progress.is_complete):
        world.put(b"%d" % steps)
        world.run(0.005)
        steps += bool(edge.machine.state.store.progress.loading)
        assert found_in(edge) == []
    assert steps > 2
    assert len(world.member.got(PartRequest)) > 3


def rename_row(store: MemoryStore, old: bytes, new: bytes) -> None:
    """Change a key as a faulty disk would. The totals stay."""
    with store.write() as txn:
        txn.tables.put(ROWS, MENU + new, txn.row(MENU, old) or b"")
        txn.tables.delete(ROWS, MENU + old)


@pytest.mark.long
@pytest.mark.parametrize("is_busy", [False, True])
def test_edges_that_have_copied_a_damaged_key_find_it_by_the_state_hash(*, is_busy: bool) -> None:
    world = World()
    world.put(b"price-2")
    rename_row(world.store, b"price-2", b"price-3")
    edges = world.add_site(2)
    assert all(edge.value(b"price-3") for edge in edges)
    rename_row(world.store, b"price-3", b"price-2")
    for _ in range(60):
        world.write(Delete(MENU if is_busy else SECRETS, b"other"))
        world.run(1)
    for edge in edges:
        assert edge.has_same_rows()
        assert len(edge.noticed("edge_diverged")) == len(edge.noticed("repaired")) == 1


def test_repair_that_does_not_help_is_repeated_ever_more_seldom() -> None:
    world = World()
    world.put(b"price-2")
    rename_row(world.store, b"price-2", b"price-3")
    edge = world.add_edge("till")
    edge.disk_ns *= 3_000  # so state hashes also arrive during a repair
    world.run(400)
    assert len(edge.noticed("repair_started")) == 3


def test_healthy_edge_leaves_a_member_with_a_wrong_state_hash_and_keeps_its_rows() -> None:
    world = World(2)
    world.put(b"k")
    edge = world.add_edge("till")
    world.run(5)
    damaged = next(member for member in world.members if member.links)
    damaged.store = world.store.copy()
    with damaged.store.write() as txn:
        txn.set_totals(MENU, None)
    world.run(90)
    assert not damaged.links
    assert not edge.noticed("repair_started")


def test_edge_reports_another_state_hash_until_it_is_repaired() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(2)
    with edge.store.write() as txn:
        totals = txn.totals(MENU)
        assert totals is not None
        txn.set_totals(MENU, replace(totals, state_hash=1))
    world.put(b"k")
    contacts = world.member.machine.contacts
    world.run_until(lambda: "state hash differs" in contacts["till"].report.problem, 20)
    world.run_until(lambda: not contacts["till"].report.problem, 90)
    assert edge.noticed("repaired")
