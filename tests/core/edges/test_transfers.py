"""Snapshots and large values at edges, directly and through relays."""

import pytest
from msgspec import structs

from kvp2p.core.data.operations import (
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Put,
    RenameNamespace,
    UndeleteNamespace,
)
from kvp2p.core.data.row import chunk_id
from kvp2p.core.data.sites import Rights
from kvp2p.core.edges import events
from kvp2p.core.edges.edge.store import DeltaBatch, PartBatch, apply_edge_batch
from kvp2p.core.edges.messages import (
    Delta,
    EdgeMessage,
    Graft,
    Part,
    PartRequest,
    Push,
    RangeDelta,
    Slice,
    SliceRequest,
    encode,
    encode_body,
)
from kvp2p.core.edges.packing import unpack
from kvp2p.core.edges.signatures import Purpose, context
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version
from kvp2p.core.limits import RUN_DIGEST_BYTES, RUNS_MAX
from kvp2p.core.state.apply import write_alone
from kvp2p.core.state.key_range_hashes import hash_runs
from kvp2p.store.reads.listing import require_namespace
from tests.core.edges.steps import LARGE, change_slice, fill, part_bytes, pose_as, trim_log
from tests.core.edges.world import ACCOUNT, CLUSTER, MENU, SECRETS, START_MS, EdgeNode, Node, World

pytestmark = pytest.mark.long


@pytest.fixture
def single_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let edges fetch and store one part at a time, so that a test can act between two of them."""
    folder = "kvp2p.core.edges.edge.transfers"
    monkeypatch.setattr(f"{folder}.snapshots._Pace.fitted", lambda _, request, __: request)
    for limit in ("EDGE_ANSWER_PARTS_MAX", "EDGE_UNSTORED_PARTS_MAX"):
        monkeypatch.setattr(f"{folder}.own_snapshot.{limit}", 1)


def loading(edge: EdgeNode) -> tuple[NamespaceId, ...]:
    return edge.machine.state.store.progress.loading


def test_edge_beyond_the_log_fetches_only_the_runs_that_differ() -> None:
    world = World()
    fill(world, 6_000)
    edge = world.add_edge("till")
    world.run_until(edge.has_same_rows)
    edge.stop()
    world.write(Put(MENU, b"00100", b"new"), Delete(MENU, b"05000"), Put(MENU, b"99999", b"v"))
    trim_log(world)
    edge.received.clear()
    edge.start()
    world.run_until(edge.has_same_rows)
    assert 0 < part_bytes(edge) < 80_000


@pytest.mark.usefixtures("single_parts")
def test_writes_during_a_snapshot_are_kept_and_deleted_keys_stay_deleted() -> None:
    world = World()
    fill(world, 2_000)
    world.add_edge("e0", "shop")
    world.run(5)
    second = world.add_edge("e1", "shop")  # it gets the older parts that its neighbour has kept
    second.disk_ns *= 50
    world.run_until(lambda: second.value(b"00000"))
    assert loading(second) == (MENU,)
    world.write(Delete(MENU, b"01999"), Put(MENU, b"01998", b"new"), Put(MENU, b"01997x", b"v"))
    world.run_until(lambda: second.value(b"01998"))
    world.run_until(lambda: second.value(b"01999") or second.has_same_rows())
    assert second.has_same_rows()
    assert loading(second) == ()
    assert len(world.member.got(PartRequest)) < 1.5 * second.machine.state.counters.parts


def test_edges_that_start_together_fetch_each_part_over_the_uplink_once() -> None:
    world = World()
    edges = world.add_site(4)
    fill(world, 2_000, SECRETS)
    world.run(70)
    for edge in edges:
        edge.received.clear()
    world.member.received.clear()
    world.write(RenameNamespace(SECRETS, "menu-2"))
    world.run_until(
        lambda: all(edge.has_same_rows(SECRETS) and not loading(edge) for edge in edges)
    )
    assert part_bytes(edges[0]) < 650_000
    assert len(world.member.got(PartRequest)) == sum(
        not part.has_next for part in edges[0].got(Part)
    )


def test_new_namespace_under_a_pattern_arrives_and_a_deleted_one_goes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvp2p.core.edges.edge.store.SNAPSHOT_ROWS_COMPARED_MAX", 50)
    world = World()
    fill(world, 300)
    edge = world.add_edge("till")
    world.run(2)
    other = NamespaceId(b"o" * 16)
    world.write(CreateNamespace(other, ACCOUNT, "menu-paris"))
    world.put(b"k", namespace=other)
    world.run_until(lambda: edge.value(b"k", other), 1)
    world.write(DeleteNamespace(MENU))
    world.run(1)
    with edge.store.read() as txn:
        assert {namespace for namespace, _, _ in txn.all_rows()} == {SYSTEM_NAMESPACE, other}


@pytest.mark.parametrize("hidden_s", [0, 0.01, 0.05, 2])
def test_undeleted_namespace_comes_back_with_all_its_keys(hidden_s: float) -> None:
    world = World()
    fill(world, 300)
    edge = world.add_edge("till")
    world.run(2)
    with edge.store.read() as txn:
        before = list(txn.rows(MENU))
    world.write(DeleteNamespace(MENU, is_undoable=True))
    world.run(hidden_s)
    with edge.store.read() as txn:
        assert hidden_s < 1 or {keyed_row[0] for keyed_row in txn.all_rows()} == {SYSTEM_NAMESPACE}
    world.write(UndeleteNamespace(MENU, "menu"))
    world.put(b"later")
    world.run(2)
    with edge.store.read() as txn:
        require_namespace(txn, MENU)
        assert (len(before), list(txn.rows(MENU))[:-1]) == (300, before)
    assert edge.value(b"later")


@pytest.mark.usefixtures("single_parts")
def test_snapshot_starts_over_when_the_namespaces_change_or_the_edge_restarts() -> None:
    world = World()
    fill(world, 2_000)
    fill(world, 100, SECRETS)
    edge = world.add_edge("till")
    world.run_until(lambda: edge.value(b"00300"))
    world.write(RenameNamespace(SECRETS, "menu-2"))
    world.run_until(lambda: edge.value(b"01000"))
    edge.stop()
    edge.start()
    world.run_until(lambda: edge.has_same_rows() and edge.has_same_rows(SECRETS))


def test_token_that_is_revoked_during_a_snapshot_does_not_come_back() -> None:
    world = World()
    keys = sorted(world.add_token(f"token {index}") for index in range(500))
    edge = world.add_edge("till")
    world.run_until(lambda: edge.machine.state.is_following)
    world.write(Delete(SYSTEM_NAMESPACE, keys[-1]))
    world.run_until(edge.has_same_rows)
    with edge.store.read() as txn:
        assert txn.row(SYSTEM_NAMESPACE, keys[-1]) is None
        assert txn.row(SYSTEM_NAMESPACE, keys[-2]) is not None


def test_relay_that_swaps_the_hashes_of_runs_cannot_make_an_edge_keep_old_rows() -> None:
    world = World()
    fill(world, 300)
    liar, victim = world.add_site(2)
    world.run(70)
    with victim.store.write() as txn:
        txn.delete_row(MENU, b"00200")
    with liar.store.read() as txn:
        runs = hash_runs(txn.all_rows())
    liar.filter = lambda _, message: (
        structs.replace(message, runs=runs) if isinstance(message, PartRequest) else message
    )
    victim.handle(events.Resync())
    world.run_until(victim.has_same_rows, 20)
    assert len(world.member.got(PartRequest)) < 50


@pytest.mark.parametrize("answer", [None, Part(b""), Part(bytes(100))])
def test_edge_gets_its_snapshot_although_the_relay_sends_no_true_part(answer: Part | None) -> None:
    world = World()
    liar, victim = world.add_site(2)
    liar.filter = lambda _, message: answer if isinstance(message, Part) else message
    world.put(b"k", namespace=SECRETS)
    world.write(RenameNamespace(SECRETS, "menu-2"))
    world.run_until(lambda: victim.value(b"k", SECRETS), 25)


@pytest.mark.usefixtures("single_parts")
def test_snapshot_on_a_full_disk_goes_on_when_there_is_room() -> None:
    world = World()
    fill(world, 1_000)
    edge = world.add_edge("till")
    world.run_until(lambda: edge.value(b"00300"))
    edge.is_full = True
    world.put(b"k")
    world.run(10)
    edge.is_full = False
    world.run_until(edge.has_same_rows)


def test_resync_replaces_a_damaged_row() -> None:
    world = World()
    fill(world, 300)
    edge = world.add_edge("till")
    world.run(2)
    with edge.store.write() as txn:
        txn.put_row(MENU, b"00007", (txn.row(MENU, b"00007") or b"")[:-1] + b"x")
    edge.handle(events.Resync())
    world.run_until(edge.has_same_rows)


def test_large_value_crosses_the_uplink_once_and_shows_when_it_is_whole() -> None:
    world = World()
    world.put(b"k", b"small")
    edges = world.add_site(3)
    listed = world.put_large(b"k", LARGE)
    world.run(0.1)
    assert [edge.value(b"k") for edge in edges] == [b"small"] * 3
    world.run_until(lambda: all(edge.value(b"k") == listed for edge in edges), 2)
    assert sum(len(answer.data) for answer in edges[0].got(Slice)) == len(LARGE)
    assert len(world.member.got(SliceRequest)) == 10


def test_edge_logs_its_progress_only_while_large_values_take_long() -> None:
    world = World()
    edge = world.add_edge("till")
    quick = world.put_large(b"quick", LARGE[::-1])
    world.run_until(lambda: edge.value(b"quick") == quick)
    assert not edge.noticed("large_values_progress")
    world.member.filter = lambda _, message: None if isinstance(message, Slice) else message
    listed = world.put_large(b"k", LARGE)
    world.run(11)
    world.member.filter = lambda _, message: message
    world.run_until(lambda: edge.value(b"k") == listed)
    (notice,) = edge.noticed("large_values_progress")
    assert dict(notice.fields) == {"bytes": 256 * 1024, "missing": 1}


def test_changed_chunk_closes_the_link() -> None:
    world = World()
    liar, victim = world.add_site(2)
    liar.filter = change_slice
    listed = world.put_large(b"k", LARGE)
    world.run_until(lambda: victim.value(b"k") == listed)
    assert "does not match its hash" in str(victim.noticed("edge_link_rejected")[0].fields)


def test_withheld_chunk_shows_as_lag_and_comes_from_a_member() -> None:
    world = World()
    liar, victim = world.add_site(2)
    liar.filter = lambda _, message: None if isinstance(message, Slice) else message
    listed = world.put_large(b"k", LARGE)
    world.run(8)
    assert victim.lag_ms() >= 7_900
    world.run_until(lambda: victim.value(b"k") == listed)


def test_edge_that_fetches_chunks_gives_up_a_member_link_that_has_died_silently() -> None:
    world = World()
    liar, victim = world.add_site(2)
    liar.filter = lambda _, message: None if isinstance(message, Slice) else message
    world.member.filter = lambda node, message: (
        None if node is victim and isinstance(message, Slice) else message
    )
    world.put_large(b"k", LARGE)
    world.run(12)
    link = victim.link_to(world.member)
    world.run(25)
    assert link not in victim.links


def test_edge_with_links_to_two_members_waits_for_the_one_that_it_has_asked() -> None:
    world = World(2)
    liar, victim = world.add_site(2)
    liar.filter = lambda _, message: None if isinstance(message, Slice) else message
    world.uplink_ms = 100
    listed = world.put_large(b"k", LARGE * 10)
    world.run_until(lambda: any(member.got(SliceRequest) for member in world.members))
    world.run_until(lambda: victim.machine.state.open_links(to_members=True), 20)
    (first,) = victim.machine.state.open_links(to_members=True)
    first.is_doubted = True  # as after a late answer to a probe
    world.run_until(lambda: len(victim.machine.state.open_links(to_members=True)) == 2)
    first.is_doubted = False
    world.run_until(lambda: victim.value(b"k") == listed, 60)


def test_chunk_of_another_namespace_is_not_served() -> None:
    world = World()
    edge = world.add_edge("till")
    world.put_large(b"k", LARGE, SECRETS)
    world.put(b"k")
    world.run(1)
    chunk = chunk_id(LARGE[: 256 * 1024])
    for namespace in (SECRETS, MENU):
        edge.send(edge.link_to(world.member), SliceRequest((namespace, b"k"), chunk, 0))
    world.run(1)
    assert [answer.data for answer in edge.got(Slice)] == [b"", b""]


def test_relay_passes_on_no_rows_while_it_may_lack_a_revocation() -> None:
    world = World()
    listed = world.put_large(b"large", LARGE)
    relay, other = world.add_site(2)
    world.member.filter = lambda peer, message: (
        None if peer is relay and isinstance(message, Part) else message
    )
    relay.handle(events.Resync())
    world.run_until(lambda: not relay.machine.tree.has_all_revocations)
    world.cut([other], world.members)
    other.received.clear()
    world.put(b"k", b"not yet")
    other.send(other.link_to(relay), SliceRequest((MENU, b"large"), listed[12:44], 0))
    other.send(other.link_to(relay), PartRequest(None, bytes(20)))
    world.run(0.3)
    assert any(b"not yet" in push.signed for push in relay.got(Push))
    assert not any(b"not yet" in encode(message) for message in other.received)
    assert [answer.data for answer in other.got(Slice)] == [b""]


def test_missing_chunk_shows_as_lag_although_its_stamp_is_ahead_of_the_clock() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(3)
    with world.store.write() as txn:
        write_alone(txn, (Put(MENU, b"ahead", b""),), world.now().wall_ms + 60_000)
    world.member.filter = lambda _, message: None if isinstance(message, Slice) else message
    world.put_large(b"large", bytes(100))
    world.run(8)
    assert edge.lag_ms() >= 8_000


def test_snapshot_from_a_member_that_is_behind_does_not_hide_the_lag() -> None:
    world = World()
    with world.store.write() as txn:
        write_alone(txn, (Put(MENU, b"ahead", b""),), world.now().wall_ms + 60_000)
    world.member.handle(events.MemberClock(START_MS, behind_since_ms=1))
    world.run(10)
    edge = world.add_edge("till")
    world.run(1)
    assert edge.has_same_rows()
    assert edge.lag_ms() >= 10_000


def test_edge_that_has_never_had_all_chunks_keeps_its_lag_over_a_restart() -> None:
    world = World()
    world.put_large(b"large", bytes(100))
    world.member.filter = lambda _, message: None if isinstance(message, Slice) else message
    edge = world.add_edge("till")
    world.run(8)
    edge.stop()
    edge.start()
    assert 7_900 <= edge.lag_ms() < 9_000


def send_empty_parts(world: World, liar: EdgeNode, step: int = 0) -> None:
    """Replace each part by one without rows. A member signs it for a request with such runs."""
    state = liar.machine.state

    def empty(_: Node, message: EdgeMessage) -> EdgeMessage:
        if not isinstance(message, Part):
            return message
        requests = liar.got(PartRequest)
        upto = (SYSTEM_NAMESPACE, b"a%09d" % (step * len(requests)))
        part = RangeDelta(
            epoch=state.epoch.id,
            holding=state.holding,
            position=state.head,
            clock_ms=world.now().wall_ms,
            after=requests[-1].after,
            upto=upto,
            rows=(),
        )
        return Part(world.key.sign(context(Purpose.PART, CLUSTER, state.stream), encode_body(part)))

    liar.filter = empty


def test_relay_cannot_use_a_snapshot_to_pass_on_a_write_without_an_earlier_revocation() -> None:
    world = World()
    token = world.add_token("leaked")
    liar, victim = world.add_site(2)
    send_empty_parts(world, liar)
    world.write(RenameNamespace(SECRETS, "menu-2"))
    world.write(Delete(SYSTEM_NAMESPACE, token))
    world.run(3)
    world.put(b"after the revocation")
    world.run(1)
    with victim.store.read() as txn:
        assert txn.row(SYSTEM_NAMESPACE, token) is not None
    assert victim.value(b"after the revocation") is None
    liar.filter = lambda _, message: message
    world.run_until(victim.has_same_rows, 20)
    with victim.store.read() as txn:
        assert txn.row(SYSTEM_NAMESPACE, token) is None


@pytest.mark.parametrize("step", [0, 1])
def test_edge_asks_a_member_if_the_relay_sends_only_parts_without_rows(step: int) -> None:
    world = World()
    liar, victim = world.add_site(2)
    send_empty_parts(world, liar, step)
    victim.disk_ns *= 50
    world.put(b"k", namespace=SECRETS)
    world.write(RenameNamespace(SECRETS, "menu-2"))
    world.run_until(lambda: victim.value(b"k", SECRETS), 15)


def test_relay_cannot_keep_an_edge_in_a_snapshot_of_its_former_namespaces() -> None:
    world = World()
    liar, victim = world.add_site(2)
    world.put(b"k", namespace=SECRETS)
    world.run(70)
    liar.send(liar.link_to(world.member), PartRequest(None, liar.machine.state.head))
    world.run(0.1)
    old = liar.got(Part)[-1]
    liar.filter = lambda _, message: old if isinstance(message, Part) else message
    # An honest relay would close the link after so many Grafts.
    victim.filter = lambda peer, message: (
        None if peer is liar and isinstance(message, Graft) else message
    )
    world.write(RenameNamespace(SECRETS, "menu-2"))
    world.run_until(lambda: victim.value(b"k", SECRETS), 60)


def test_new_namespace_is_hidden_until_its_large_values_have_arrived() -> None:
    world = World()
    listed = world.put_large(b"k", LARGE)
    edge = world.add_edge("till")
    world.run_until(lambda: edge.machine.state.store.bootstrapped)
    assert (edge.value(b"k"), loading(edge)) == (None, (MENU,))
    assert "not received all its data" in edge.machine.unready_reason()
    world.run_until(lambda: not loading(edge))
    assert edge.value(b"k") == listed


def test_new_namespace_is_hidden_although_a_delta_brings_its_row_before_the_part() -> None:
    world = World()
    for index in range(600):  # their rows fill the first part
        world.write(CreateNamespace(NamespaceId(b"%016d" % index), ACCOUNT, f"shop-{index}"))
    world.put(b"k", namespace=SECRETS)
    edge = world.add_edge("till")
    world.run(2)
    world.member.filter = lambda _, message: (
        None if isinstance(message, Part) and edge.machine.state.is_following else message
    )
    world.set_site("till", Rights(("menu*", "s*")))
    world.run_until(lambda: loading(edge), 15)
    assert SECRETS not in loading(edge)
    world.write(RenameNamespace(SECRETS, "safe"))
    world.run(1)
    assert SECRETS in loading(edge)
    world.member.filter = lambda _, message: message
    world.run_until(lambda: edge.value(b"k", SECRETS) and not loading(edge), 30)


@pytest.mark.usefixtures("single_parts")
def test_full_disk_ends_a_snapshot_whose_batches_still_wait() -> None:
    world = World()
    fill(world, 1_000)
    edge = world.add_edge("till")
    world.run_until(lambda: edge.value(b"00300"))
    edge.disk_ns *= 100
    world.run(0.2)
    for _ in range(8):  # the disk fills up at each step of the snapshot in turn
        edge.is_full = True
        for index in range(5):
            world.put(b"k%d" % index)
            world.run(0.04)
        edge.is_full = False
        world.run(2.33)
    world.run_until(edge.has_same_rows, 20)


def test_part_beyond_the_head_of_the_store_changes_nothing() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    version = world.put(b"k")
    with world.store.read() as txn:
        rows = ((MENU, b"k", txn.row(MENU, b"k") or b""),)
    state = edge.machine.state
    part = RangeDelta(state.epoch.id, state.holding, version, 0, (MENU, b"a"), None, rows)
    delta = Delta(state.epoch.id, state.holding, version, version, 0, 0, ((*rows[0], None),))
    with edge.store.write() as txn:
        apply_edge_batch(txn, PartBatch(part, ()))
        apply_edge_batch(txn, DeltaBatch(delta))
    assert edge.value(b"k") is None


def test_part_waits_for_the_deltas_before_it_at_a_relay() -> None:
    world = World()
    relay, other = world.add_site(2)
    fill(world, 300)
    world.run(70)
    world.member.filter = lambda _, message: None if isinstance(message, Push) else message
    world.put(b"k", b"not yet")
    other.send(other.link_to(relay), PartRequest((MENU, b"00299"), VERSION_ZERO))
    world.run(1)
    assert b"not yet" in relay.got(Part)[-1].signed
    assert not any(b"not yet" in part.signed for part in other.got(Part))


def test_relay_keeps_a_limited_size_of_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.core.edges.edge.transfers.kept_parts.EDGE_PARTS_BYTES_MAX", 150_000)
    world = World()
    fill(world, 1_500)
    first = world.add_edge("e0", "shop")
    world.run(5)
    second = world.add_edge("e1", "shop")
    world.run_until(second.has_same_rows)
    assert part_bytes(first) > 1.9 * part_bytes(second)


@pytest.mark.parametrize("passed_ms", range(0, 240, 40))
@pytest.mark.usefixtures("single_parts")
def test_new_signing_key_at_any_step_of_a_snapshot_makes_it_start_over(passed_ms: int) -> None:
    world = World()
    fill(world, 600)
    edge = world.add_edge("till")
    edge.disk_ns *= 100
    world.run_until(lambda: edge.value(b"00000"))
    world.run(passed_ms / 1_000)
    world.rotate_key()
    world.run_until(edge.has_same_rows)


@pytest.mark.usefixtures("single_parts")
def test_own_part_waits_for_the_deltas_before_it() -> None:
    world = World()
    fill(world, 600)
    edge = world.add_edge("till")
    world.run_until(lambda: edge.value(b"00000"))
    world.member.filter = lambda _, message: None if isinstance(message, Push) else message
    world.put(b"00300", b"new")
    world.run(1)
    assert b"new" in unpack(edge.got(Part)[-1].signed[65:])
    assert edge.value(b"00300") is None
    world.member.filter = lambda _, message: message
    world.run_until(edge.has_same_rows)


@pytest.mark.parametrize("least", [Version(b"\xff" * 20), VERSION_ZERO], ids=["future", "empty"])
def test_useless_request_of_a_neighbour_does_not_slow_down_a_snapshot(least: Version) -> None:
    world = World()
    victim, liar = world.add_site(2)
    liar.stop()
    for index in range(100):
        world.put(b"%d" % index, bytes(10_000), SECRETS)
    runs = (((MENU, b"a"), bytes(RUN_DIGEST_BYTES)),) * RUNS_MAX
    world.write(RenameNamespace(SECRETS, "menu-2"))
    pose_as(world, victim, liar).send(-1, PartRequest((MENU, b"z"), least, runs))
    world.run_until(lambda: victim.has_same_rows(SECRETS), 3)


def test_removed_edge_cannot_give_a_new_edge_an_old_snapshot() -> None:
    world = World()
    world.put(b"k", b"old")
    thief = world.add_edge("thief", "shop")
    world.run(5)
    thief.stop()
    world.change_edge("thief")
    world.put(b"k", b"new")
    world.run(3_600)
    world.member.filter = lambda _, message: None if isinstance(message, Push | Part) else message
    victim = world.add_edge("victim", "shop")
    world.run(0.2)
    raw = pose_as(world, victim, thief)
    for message in (thief.got(Push)[-1], thief.got(Part)[0]):
        raw.send(-1, message)
        world.run(0.1)
    assert victim.value(b"k") is None
    world.member.filter = lambda _, message: message
    world.run_until(lambda: victim.value(b"k") == b"new", 30)
