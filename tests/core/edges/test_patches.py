"""What an edge fetches when its position is behind the log: the bytes, and the right rows."""

from random import Random

import pytest
from msgspec import structs

from kvp2p.core.data.operations import Delete, Put, RenameNamespace
from kvp2p.core.data.row import encode_plain_row, row_version
from kvp2p.core.edges.messages import EdgeMessage, Part, PartRequest, RangeDelta, decode_signed
from kvp2p.core.ids import SYSTEM_NAMESPACE, Stamp
from kvp2p.core.limits import STAMP_MAX
from kvp2p.core.state.apply_purge import apply_purge, plan_purge
from kvp2p.core.state.batches import PurgeLimits
from kvp2p.core.state.last_writer_wins import RowJoiner
from tests.core.edges.steps import LARGE, fill, part_bytes, trim_log
from tests.core.edges.world import MENU, SECRETS, EdgeNode, Node, World

ROWS = 5_000  # two requests
ROW_BYTES = 260  # on the line


def closed_shop(edges: int = 1) -> tuple[World, list[EdgeNode]]:
    world = World()
    fill(world, ROWS)
    site = world.add_site(edges)
    for edge in site:
        edge.stop()
    return world, site


def change(world: World, count: int) -> None:
    random = Random(count)
    for key in random.sample(range(ROWS), count):
        world.put(b"%05d" % key, random.randbytes(200))


def purge(world: World) -> None:
    position = world.put(b"any", namespace=SECRETS)
    with world.store.write() as txn:
        planned = plan_purge(txn, PurgeLimits(Stamp(STAMP_MAX), 0, 10_000))
        assert planned is not None
        apply_purge(txn, rows := RowJoiner(txn), planned, position)
        rows.finish()


def reopen(world: World, *edges: EdgeNode) -> None:
    trim_log(world)
    world.member.received.clear()
    for edge in edges:
        edge.received.clear()
        edge.start()


def finish(*edges: EdgeNode) -> None:
    for edge in edges:
        edge.world.run_until(lambda: edge.machine.state.counters.snapshots, 40)  # noqa: B023
        assert edge.has_same_rows()


def parts_of(edge: EdgeNode) -> list[RangeDelta]:
    return [decode_signed(part.signed, RangeDelta) for part in edge.got(Part)]


@pytest.mark.long
def test_edge_gets_only_the_changed_rows() -> None:
    world, (till,) = closed_shop()
    change(world, 50)
    listed = world.put_large(b"00777", LARGE)
    world.write(Delete(MENU, b"04000"))
    reopen(world, till)
    finish(till)
    assert part_bytes(till) < 50 * ROW_BYTES + 3_000
    assert len(world.member.got(PartRequest)) == 3
    world.run_until(lambda: till.value(b"00777") == listed)


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 40])
def test_purged_or_new_key_costs_only_the_keys_of_its_run(count: int) -> None:
    world, (till,) = closed_shop()
    keys = [b"%05d" % key for key in Random(0).sample(range(ROWS), 2 * count)]
    world.write(*(Delete(MENU, key) for key in keys[:count]))
    world.write(*(Put(MENU, key + b"+", b"new") for key in keys[count:]))
    purge(world)
    reopen(world, till)
    finish(till)
    assert part_bytes(till) < 2 * count * 400 + 2_000


@pytest.mark.long
def test_edge_gets_all_rows_once_if_all_have_changed() -> None:
    world, (till,) = closed_shop()
    fill(world, ROWS - 10)
    reopen(world, till)
    finish(till)
    assert sum(len(part.rows) for part in parts_of(till)) < ROWS + 10


def test_old_rows_of_a_new_namespace_are_not_left_out() -> None:
    world = World()
    fill(world, 600)
    fill(world, 600, SECRETS)
    till = world.add_edge("till", namespaces=("secrets", "held*"))
    world.run(2)
    till.received.clear()
    world.write(RenameNamespace(MENU, "held"))
    world.run(2)
    assert till.has_same_rows()
    starts = [part.after for part in parts_of(till)]
    assert len(starts) == len(set(starts))
    assert part_bytes(till) < (600 + 128) * ROW_BYTES


@pytest.mark.long
@pytest.mark.parametrize("key", [b"00300", b"04990"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_old_row_that_differs_fails_the_patch_and_is_fetched(key: bytes, is_lost: bool) -> None:
    world, (till,) = closed_shop()
    change(world, 5)
    with till.store.write() as txn:
        rows, row = RowJoiner(txn), txn.row(MENU, key) or b""
        rows.remove(MENU, key, row)
        if not is_lost:
            rows.join(MENU, key, encode_plain_row(b"forged", row_version(row)))
        rows.finish()
    reopen(world, till)
    finish(till)
    assert [request.known for request in world.member.got(PartRequest)].count(None) in (1, 2, 3)


@pytest.mark.long
def test_write_that_passes_a_patch_is_kept_and_the_next_part_is_not_older() -> None:
    world, (till,) = closed_shop()
    change(world, 50)
    held: list[Part] = []

    def hold_patch(_: Node, message: EdgeMessage) -> EdgeMessage | None:
        if isinstance(message, Part) and not (held or message.has_system_rows):
            held.append(message)
            return None
        return message

    def write_early(_: Node, message: EdgeMessage) -> EdgeMessage:
        if isinstance(message, PartRequest) and message.after and not held:
            world.put(b"00001", b"before the patch")
        return message

    world.member.filter, till.filter = hold_patch, write_early
    reopen(world, till)
    world.run_until(lambda: held)
    world.write(Put(MENU, b"00500", b"passes"), Delete(MENU, b"00600"))
    world.run_until(lambda: till.value(b"00500") == b"passes")
    world.member.send(world.member.link_to(till), held[0])
    finish(till)
    first, patch, *_ = parts_of(till)
    again = next(request for request in world.member.got(PartRequest) if request.known is None)
    assert (again.after, again.least) == (patch.after, patch.position)
    assert patch.position > first.position


@pytest.mark.long
def test_system_rows_are_never_in_a_patch() -> None:
    world, (till,) = closed_shop()
    world.add_token("new")
    change(world, 50)
    reopen(world, till)
    finish(till)
    first, *others = parts_of(till)
    assert first.patch is None
    assert sum(row[0] != SYSTEM_NAMESPACE for row in first.rows) == 1
    assert all(part.patch for part in others)


@pytest.mark.long
def test_edges_that_open_together_share_their_patches() -> None:
    world, edges = closed_shop(3)
    change(world, 50)
    edges[0].start()
    edges[0].stop()
    reopen(world, *edges)
    finish(*edges)
    assert len(world.member.got(PartRequest)) <= 4


@pytest.mark.long
def test_patch_for_other_runs_removes_no_row() -> None:
    world, (till,) = closed_shop()
    change(world, 50)

    def shift_runs(_: Node, message: EdgeMessage) -> EdgeMessage:
        if isinstance(message, PartRequest) and message.after:
            return structs.replace(message, runs=message.runs[1:] + message.runs[-1:])
        return message

    till.filter = shift_runs
    reopen(world, till)
    world.run(5)
    assert any(part.patch for part in parts_of(till))
    assert till.machine.state.counters.parts == 1
    till.filter = lambda _, message: message
    finish(till)


@pytest.mark.long
def test_snapshot_goes_on_with_patches_after_a_restart() -> None:
    world, (till,) = closed_shop()
    change(world, 50)
    reopen(world, till)
    world.run_until(lambda: till.machine.state.counters.parts == 2)
    world.run(0.01)
    till.stop()
    world.put(b"04999", b"later")
    till.start()
    finish(till)
    assert part_bytes(till) < 50 * ROW_BYTES + 4_000
