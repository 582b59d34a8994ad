"""Snapshots of many rows: several parts for one request, their pace, and the progress."""

from collections.abc import Callable
from random import Random
from unittest.mock import Mock

import pytest
from msgspec import structs

from kvp2p.core.data.operations import Delete, Put, RenameNamespace
from kvp2p.core.edges import events, patches
from kvp2p.core.edges.edge.store import PartBatch, apply_edge_batch
from kvp2p.core.edges.edge.transfers.own_snapshot import EDGE_UNSTORED_PARTS_MAX
from kvp2p.core.edges.messages import (
    EdgeMessage,
    Part,
    PartRequest,
    RangeDelta,
    decode_signed,
    decoded_bytes,
)
from kvp2p.core.edges.publisher.streams import EDGE_FAST_PART_BYTES
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO
from kvp2p.core.limits import (
    DELTA_BYTES,
    EDGE_ANSWER_BYTES_MAX,
    EDGE_ANSWER_PARTS_MAX,
    ROW_VALUE_BYTES_MAX,
    RUN_BYTES_MAX,
)
from kvp2p.core.state.key_range_hashes import hash_runs
from kvp2p.net.edges.links import EDGE_PUSH_BYTES_MAX
from tests.core.edges.steps import part_bytes, trim_log
from tests.core.edges.world import MENU, SECRETS, EdgeNode, Node, World
from tests.simulator.world.virtual_time import MS, SECOND

pytestmark = pytest.mark.long
VALUE_BYTES = 8_000  # a part has nine such rows, or 32 on a fast line


def filled_world(count: int, *, uplink_ms: int = 20, value_bytes: int = VALUE_BYTES) -> World:
    world = World(uplink_ms=uplink_ms)
    for key in range(count):
        world.put(b"%05d" % key, Random(key).randbytes(value_bytes))
    return world


def has_finished(edge: EdgeNode) -> Callable[[], bool]:
    return lambda: edge.machine.state.store.progress.is_complete


def answer_to(world: World, edge: EdgeNode, request: PartRequest) -> list[Part]:
    edge.received.clear()
    edge.send(edge.link_to(world.member), request)
    world.run(1)
    return edge.got(Part)


def test_new_edge_hashes_only_at_first_and_gets_many_large_parts_for_a_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hashed = Mock(wraps=hash_runs)
    monkeypatch.setattr(patches, "hash_runs", hashed)
    world = filled_world(1_000)
    edge = world.add_edge("till")
    world.run_until(has_finished(edge))
    assert edge.has_same_rows()
    assert hashed.call_count == 2  # before and after it has its certificate
    assert len(world.member.got(PartRequest)) < 20
    assert len(edge.got(Part)) < 50  # there would be 112 small ones
    assert part_bytes(edge) < 1.02 * 1_000 * VALUE_BYTES


def test_slow_line_carries_one_small_part_for_each_request() -> None:
    world = filled_world(100, uplink_ms=600)
    edge = world.add_edge("till")
    world.run_until(has_finished(edge), 60)
    assert len(world.member.got(PartRequest)) == len(edge.got(Part)) > 10
    assert max(decoded_bytes(part.signed) for part in edge.got(Part)) < DELTA_BYTES + VALUE_BYTES


def test_pace_begins_anew_after_a_pause() -> None:
    world = filled_world(200)
    edge = world.add_edge("till")
    world.run(5)
    assert world.member.got(PartRequest)[-1].is_fast
    world.member.received.clear()
    edge.handle(events.Resync())
    world.run(1)
    first = world.member.got(PartRequest)[0]
    assert (first.wanted_bytes, first.is_fast) == (0, False)


@pytest.mark.parametrize(
    ("value_bytes", "random_bytes"),
    [(VALUE_BYTES, 0), (VALUE_BYTES, VALUE_BYTES), (ROW_VALUE_BYTES_MAX, ROW_VALUE_BYTES_MAX)],
)
@pytest.mark.parametrize("is_fast", [False, True])
def test_member_limits_its_answer_whatever_an_edge_wants(
    value_bytes: int, random_bytes: int, is_fast: bool
) -> None:
    world = World()
    edge = world.add_edge("till")
    for key in range(2_500_000 // value_bytes):
        world.put(b"%05d" % key, Random(key).randbytes(random_bytes).ljust(value_bytes))
    world.run(5)
    parts = answer_to(world, edge, PartRequest((MENU, b"0"), VERSION_ZERO, (), 2**40, is_fast))
    assert 1 < len(parts) <= EDGE_ANSWER_PARTS_MAX
    assert [part.has_next for part in parts] == [True] * (len(parts) - 1) + [False]
    assert part_bytes(edge) < EDGE_PUSH_BYTES_MAX
    assert max(decoded_bytes(part.signed) for part in parts) <= EDGE_FAST_PART_BYTES


def test_no_part_follows_one_that_ends_among_the_system_rows() -> None:
    world = World()
    for index in range(500):
        world.add_token(f"token {index}")
    edge = world.add_edge("till")
    world.run(5)
    (part,) = answer_to(world, edge, PartRequest(None, VERSION_ZERO, (), EDGE_ANSWER_BYTES_MAX))
    assert (decode_signed(part.signed, RangeDelta).upto or ())[:1] == (SYSTEM_NAMESPACE,)


def test_slow_disk_limits_the_parts_that_an_edge_fetches() -> None:
    world = filled_world(1_500)
    edge = world.add_edge("till")
    world.run_until(lambda: edge.machine.state.is_following)
    edge.disk_ns = 2 * SECOND
    world.run(1.5)
    assert EDGE_ANSWER_PARTS_MAX < len(edge.got(Part)) <= EDGE_UNSTORED_PARTS_MAX + 1
    world.run_until(has_finished(edge), 60)
    assert edge.has_same_rows()


def test_parts_that_a_relay_has_fetched_for_a_neighbour_wait_for_its_own_disk() -> None:
    world = World(uplink_ms=300)
    relay, edge = world.add_site(2)
    for key in range(300):
        world.put(b"%05d" % key, Random(key).randbytes(VALUE_BYTES), SECRETS)
    world.write(RenameNamespace(SECRETS, "menu-2"))
    world.run_until(lambda: relay.value(b"00030", SECRETS), 30)
    relay.disk_ns = 60 * SECOND
    applied = relay.machine.state.counters.parts
    world.run_until(lambda: edge.has_same_rows(SECRETS), 30)
    assert relay.machine.state.counters.parts - applied == EDGE_UNSTORED_PARTS_MAX


def test_site_fetches_a_copy_once_although_it_is_larger_than_a_relay_keeps() -> None:
    world = World()
    edges = world.add_site(3)
    for key in range(1_000):
        world.put(b"%05d" % key, Random(key).randbytes(VALUE_BYTES), SECRETS)
    world.write(RenameNamespace(SECRETS, "menu-2"))
    world.run_until(lambda: all(edge.has_same_rows(SECRETS) for edge in edges))
    assert part_bytes(edges[0]) < 1.02 * 1_000 * VALUE_BYTES
    assert any(part.has_next for part in edges[2].got(Part))


def test_edge_asks_a_member_if_the_relay_only_promises_the_next_part() -> None:
    world = World()
    liar, victim = world.add_site(2)
    for key in range(100):
        world.put(b"%05d" % key, Random(key).randbytes(VALUE_BYTES), SECRETS)
    sent: list[Part] = []

    def break_promise(_: Node, message: EdgeMessage) -> EdgeMessage | None:
        if isinstance(message, Part):
            if any(part.has_next for part in sent):
                return None
            sent.append(message)
        return message

    liar.filter = break_promise
    world.write(RenameNamespace(SECRETS, "menu-2"))
    world.run_until(lambda: victim.has_same_rows(SECRETS), 25)
    assert sent[-1].has_next


@pytest.mark.parametrize("passed_ms", range(0, 400, 70))
@pytest.mark.parametrize("fault", ["link", "restart", "disk", "key", "holding"])
def test_copy_survives_a_fault_and_writes_while_parts_are_on_their_way(
    fault: str, passed_ms: int
) -> None:
    count = 800
    world = filled_world(count)
    edge = world.add_edge("till")
    edge.disk_ns = 30 * MS
    world.run_until(lambda: edge.machine.state.is_following)
    world.run(passed_ms / 1_000)
    world.write(Delete(MENU, b"00001"), Delete(MENU, b"00799"), Put(MENU, b"00700", b"new"))
    world.run(0.06)
    assert not has_finished(edge)()
    if fault == "link":
        world.member.close(world.member.link_to(edge))
    elif fault == "restart":
        edge.stop()
        world.run(0.1)
        edge.start()
    elif fault == "disk":
        edge.is_full = True
        world.run(0.045)
        edge.is_full = False
    elif fault == "key":
        world.rotate_key()
    else:
        world.write(RenameNamespace(SECRETS, "menu-2"))
    world.run_until(has_finished(edge), 30)
    assert edge.has_same_rows()
    assert not edge.noticed("edge_link_rejected")
    assert part_bytes(edge) < count * VALUE_BYTES + 4 * EDGE_ANSWER_BYTES_MAX


def test_gap_in_the_rows_of_an_edge_is_filled_without_the_rows_after_it() -> None:
    world = filled_world(300)
    edge = world.add_edge("till")
    world.run(5)
    edge.stop()
    for key in range(300):
        world.put(b"00100/%05d" % key, Random(-key).randbytes(VALUE_BYTES))
    trim_log(world)
    edge.received.clear()
    edge.start()
    world.run_until(edge.has_same_rows)
    assert any(part.has_next for part in edge.got(Part))
    assert part_bytes(edge) < 1.02 * 300 * VALUE_BYTES + 2 * RUN_BYTES_MAX


@pytest.mark.parametrize("keys", [(b"a",), (b"z",), (b"z", b"k")])
def test_forged_part_with_misplaced_keys_does_not_change_the_totals(keys: tuple[bytes]) -> None:
    world = World()
    for key in (b"a", b"z"):
        world.put(key)
    edge = world.add_edge("till")
    world.run(1)
    with edge.store.write() as txn:
        row = txn.row(MENU, b"a") or b""
        part = structs.replace(
            decode_signed(edge.got(Part)[-1].signed, RangeDelta),
            after=(MENU, b"b"),
            upto=(MENU, b"y"),
            rows=tuple((MENU, key, row) for key in keys),
        )
        result = apply_edge_batch(txn, PartBatch(part, ()))
        assert result.state.fetching.rows == len(list(txn.rows(MENU)))


def test_edge_logs_the_progress_of_a_long_copy_and_says_why_it_is_not_ready() -> None:
    world = filled_world(200, uplink_ms=600)
    edge = world.add_edge("till")
    world.run_until(lambda: edge.value(b"00000"), 30)
    assert edge.machine.unready_reason().endswith("yet: a copy is under way")
    world.run_until(has_finished(edge), 60)
    lines = [notice for notice in edge.notices if notice.kind.startswith("snapshot_")]
    kinds = [notice.kind.removeprefix("snapshot_") for notice in lines]
    assert kinds == ["started", "progress", "progress", "finished"]
    assert lines[0].fields == {"peer": "member"}
    assert [notice.fields["stored_rows"] for notice in lines[1:]] == [90, 171, 200]
