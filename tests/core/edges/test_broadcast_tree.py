"""How deltas reach the edges of a site, also when relays die or lie."""

from collections.abc import Callable

import pytest
from msgspec import structs

from kvp2p.core.data.edges import edge_put, stream_of
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.edges import events
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.edge.shared_state import EdgeState
from kvp2p.core.edges.messages import (
    Announce,
    Delta,
    EdgeMessage,
    EdgeProof,
    Graft,
    Lacks,
    More,
    Part,
    PartRequest,
    PassReport,
    Push,
    decode_signed,
    encode,
    encode_body,
)
from kvp2p.core.edges.signatures import PrivateKey, Purpose, context
from kvp2p.core.ids import VERSION_ZERO, ClusterId, Version
from tests.core.edges.steps import trim_log
from tests.core.edges.world import CLUSTER, MENU, SECRETS, START_MS, EdgeNode, Node, World, withhold

FAR = Version(b"\x7f" * 20)


def deltas_with_writes(node: Node) -> list[Delta]:
    deltas = (decode_signed(push.signed, Delta) for push in node.got(Push))
    return [delta for delta in deltas if delta.writes]


def test_edge_gets_old_and_new_writes_of_its_namespaces_only() -> None:
    world = World()
    world.put(b"old")
    world.put(b"old", namespace=SECRETS)
    edge = world.add_edge("till")
    assert "not received its data" in edge.machine.unready_reason()
    world.run(1)
    world.put(b"new")
    world.write(Delete(MENU, b"old"))
    world.put(b"new", namespace=SECRETS)
    world.run(0.05)
    assert (edge.value(b"old"), edge.value(b"new")) == (None, b"v")
    assert (edge.lag_ms(), edge.machine.unready_reason()) == (0, "")
    assert not any(encode(message).count(SECRETS) for message in edge.received)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_write_crosses_the_uplink_of_a_site_once_and_reaches_each_edge_once(seed: int) -> None:
    world = World(3, seed)
    edges = world.add_site(8)
    for edge in edges:
        edge.received.clear()
    for index in range(10):
        world.put(b"%d" % index)
        world.run(0.2)
    assert [len(deltas_with_writes(edge)) for edge in edges] == [10] * 8
    assert sum(len(member.machine.sessions) for member in world.members) == 1
    assert all(edge.has_same_rows() for edge in edges)


@pytest.mark.long
@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_site_is_current_within_five_seconds_after_its_root_and_its_member_die(
    seed: int, *, is_silent: bool
) -> None:
    world = World(3, seed)
    root, *others = world.add_site(6)
    member = next(member for member in world.members if member.machine.sessions)
    root.stop(is_silent=is_silent)
    member.stop(is_silent=is_silent)
    world.put(b"k")
    world.run_until(lambda: all(other.value(b"k") for other in others), 5)
    world.run(60)
    assert len(world.roots(others)) == 1


@pytest.mark.long
def test_site_that_is_cut_off_converges_by_itself_and_reports_its_lag() -> None:
    world = World()
    edges = world.add_site(3)
    edges[2].stop()
    for index in range(100):
        world.put(b"%d" % index, bytes(10_000))
        world.run(0.01)
    world.run(1)
    world.cut(edges, world.members)
    world.run(60)
    edges[2].start()
    world.run_until(edges[2].has_same_rows)
    assert edges[2].got(More)
    world.run(30)
    assert [edge.lag_ms() for edge in edges] == [pytest.approx(91_500, abs=1_500)] * 3
    assert [edge.machine.unready_reason() for edge in edges] == [""] * 3
    assert "reaches no member" in edges[0].machine.link_problem()
    world.put(b"later")
    world.cuts.clear()
    world.run_until(lambda: all(edge.value(b"later") for edge in edges), 20)


@pytest.mark.long
def test_edge_asks_a_member_when_no_neighbour_has_kept_its_deltas() -> None:
    world = World()
    first, second = world.add_site(2)
    second.stop()
    for index in range(150):
        world.put(b"%d" % index, world.random.randbytes(30_000))
        world.run(0.01)
    second.start()
    world.run_until(second.has_same_rows)
    assert second.got(Lacks)
    assert second.machine.state.counters.snapshots == 0
    world.run(30)
    assert second.upstream == first.name


def test_edge_leaves_an_upstream_that_says_it_lacks_its_deltas() -> None:
    world = World()
    root, other = world.add_site(2)
    other.handle(events.Arrived(other.machine.state.upstream.number, Lacks()))
    assert other.upstream is None
    world.put(b"k")
    world.run_until(other.has_same_rows, 2)
    root.handle(events.Arrived(10**6, Lacks()))
    root.handle(events.LinkEnded(10**6))
    root.handle(events.LinkOpened(-(10**6), b""))
    assert root.upstream == "member"


def test_old_answer_of_a_member_that_lacks_deltas_causes_no_snapshot() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    world.put(b"k")
    world.run(1)
    world.member.send(world.member.link_to(edge), Lacks())
    world.run(1)
    assert edge.machine.state.counters.snapshots == 1


def is_trusted(state: EdgeState, name: str) -> bool:
    return state.penalty_ends_ns(name) <= state.now_ns


def test_edge_remembers_a_limited_number_of_penalties() -> None:
    state = World().add_edge("till").machine.state
    for index in range(300):
        state.penalize(f"e{index}")
    assert (is_trusted(state, "e0"), is_trusted(state, "e299")) == (True, False)


def test_longest_penalty_ends_after_four_minutes() -> None:
    world = World()
    state = world.add_edge("till").machine.state
    for _ in range(20):
        state.penalize("e1")
    world.run(230)
    assert not is_trusted(state, "e1")
    world.run(15)
    assert is_trusted(state, "e1")


def forgeries(world: World) -> dict[str, Callable[[bytes], bytes]]:
    stream = stream_of(["menu*"])

    def signed_by(key: PrivateKey, cluster: ClusterId, stream: bytes) -> Callable[[bytes], bytes]:
        return lambda signed: key.sign(context(Purpose.DELTA, cluster, stream), signed[64:])

    return {
        "changed": lambda signed: signed.replace(b"honest", b"forged"),
        "truncated": lambda signed: signed[:-3],
        "signed by the relay": signed_by(PrivateKey(b"e0"), CLUSTER, stream),
        "of another cluster": signed_by(world.key, ClusterId(bytes(16)), stream),
        "of another stream": signed_by(world.key, CLUSTER, stream_of(["secrets"])),
    }


@pytest.mark.long
@pytest.mark.parametrize("kind", forgeries(World()))
def test_false_delta_closes_the_link_and_the_true_one_arrives(kind: str) -> None:
    world = World()
    liar, victim = world.add_site(2)
    forge = forgeries(world)[kind]
    liar.filter = lambda _, message: (
        Push(forge(message.signed)) if isinstance(message, Push) else message
    )
    world.put(b"k", b"honest")
    world.run_until(lambda: victim.value(b"k"), 3)
    assert victim.value(b"k") == b"honest"
    assert victim.noticed("edge_link_rejected")[0].fields["peer"] == "e0"


def test_replayed_delta_brings_back_no_deleted_key() -> None:
    world = World()
    liar, victim = world.add_site(2)
    world.put(b"k")
    world.run(0.1)
    old = victim.got(Push)[-1]
    world.write(Delete(MENU, b"k"))
    world.run(0.1)
    liar.send(liar.link_to(victim), old)
    world.run(0.1)
    assert victim.value(b"k") is None


def test_relay_cannot_drop_a_delta_from_the_middle() -> None:
    world = World()
    liar, victim = world.add_site(2)
    liar.filter = lambda _, message: None if b"dropped" in encode(message) else message
    world.put(b"first", b"dropped")
    world.run(0.1)
    world.put(b"second")
    world.run_until(lambda: victim.value(b"second"), 5)
    assert victim.value(b"first") == b"dropped"


def test_lost_delta_is_fetched_again_from_the_same_upstream() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    world.put(b"before")
    world.run(0.1)
    world.member.filter = withhold
    world.put(b"first")
    world.run(0.1)
    world.member.filter = lambda _, message: message
    world.put(b"second")
    world.run_until(edge.has_same_rows, 0.2)


@pytest.mark.long
def test_edge_leaves_an_upstream_that_withholds_and_returns_ever_more_seldom() -> None:
    world = World()
    liar, victim = world.add_site(2)
    liar.filter = withhold
    world.put(b"k")
    world.run_until(lambda: victim.value(b"k"), 4)
    grafts = len(liar.got(Graft))
    world.run(600)
    assert victim.upstream == "member"
    assert 1 <= len(liar.got(Graft)) - grafts <= 7


def test_announced_position_repairs_the_tree_before_the_heartbeat_is_missed() -> None:
    world = World()
    root, victim, other = world.add_site(3)
    root.filter = lambda peer, message: withhold(peer, message) if peer is victim else message
    world.put(b"k")
    world.run_until(lambda: victim.value(b"k"), 0.7)
    assert victim.upstream == other.name


def test_false_announcement_does_not_change_the_upstream() -> None:
    world = World()
    root, liar = world.add_site(2)
    liar.filter = lambda peer, message: (
        Announce(FAR, "a", 0) if isinstance(message, Announce) else None
    )
    liar.send(liar.link_to(root), Announce(FAR, "a", 0))
    changes = root.machine.state.counters.upstream_changes
    world.run(30)
    assert (root.upstream, root.machine.state.counters.upstream_changes) == ("member", changes)


def test_root_leaves_a_member_that_is_far_behind_the_leader() -> None:
    world = World(2)
    edge = world.add_edge("till")
    world.run(5)
    behind = next(member for member in world.members if member.machine.sessions)
    behind.handle(events.MemberClock(START_MS, behind_since_ms=5_000))
    world.run(6)
    assert edge.lag_ms() > 5_000
    assert edge.machine.tree.is_member_behind
    world.run_until(lambda: edge.lag_ms() == 0, 6)
    assert not behind.machine.sessions


@pytest.mark.long
@pytest.mark.parametrize("uplink_ms", [20, 600])
def test_edge_behind_a_cut_off_member_takes_its_snapshot_from_another_one(uplink_ms: int) -> None:
    world = World(2)
    root, second = world.add_site(2)
    world.run(150)
    current, behind = sorted(world.members, key=lambda member: bool(member.machine.sessions))
    behind.store = world.store.copy()
    behind.handle(events.MemberClock(START_MS, behind_since_ms=world.now().mono_ns // MS))
    root.machine.tree.advance = lambda: None
    world.cut([second], [behind])
    world.put(b"missed")
    world.put(b"later")
    trim_log(world)
    world.uplink_ms, parts = uplink_ms, len(second.got(Part))
    world.run_until(lambda: second.value(b"missed"), 150)
    assert len(second.noticed("snapshot_needed")) == 1
    assert len([part for part in second.got(Part)[parts:] if part.signed]) == 1
    assert current.got(PartRequest)


def test_late_answer_to_an_earlier_graft_does_not_stop_an_edge_of_an_idle_cluster() -> None:
    world = World()
    world.put(b"k")
    edge = world.add_edge("till")
    world.run(5)
    link = edge.link_to(world.member)
    edge.machine.state.links[link].needs_graft = True  # so its last Graft names its head
    world.run(5)
    edge.handle(events.Arrived(link, Lacks()))
    assert edge.noticed("snapshot_needed")
    world.run(20)
    assert (edge.lag_ms(), len(edge.noticed("snapshot_finished"))) == (0, 2)


@pytest.mark.long
@pytest.mark.parametrize("message", [Graft(None), Announce(FAR, None, 0), More(), Lacks()])
def test_neighbour_that_floods_loses_its_link(message: EdgeMessage) -> None:
    world = World()
    root, liar = world.add_site(2)
    for _ in range(200 if isinstance(message, Graft) else 10_001):
        root.handle(events.Arrived(root.link_to(liar), message))
        if root.noticed("edge_link_rejected"):
            break
    assert "nothing new" in str(root.noticed("edge_link_rejected")[0].fields["reason"])


@pytest.mark.long
def test_slow_disk_limits_the_deltas_that_wait_for_it() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    edge.disk_ns = 1_000_000_000
    world.write(*(Put(MENU, b"a%d" % index, bytes(30_000)) for index in range(5)))
    for index in range(200):
        world.put(b"%d" % index, bytes(30_000))
    world.run(0.5)
    assert 1_000_000 < edge.machine.state.storing_bytes < 2_300_000
    world.run_until(edge.has_same_rows, 30)


def test_removed_edge_stores_its_refusal_when_its_disk_has_room_again() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(5)
    edge.is_full, edge.has_reserve = True, False
    world.change_edge("till")
    world.run(30)
    edge.is_full = False
    world.run(300)
    edge.stop()
    world.cut([edge], world.members)
    edge.start()
    world.run(30)
    assert "removed" in edge.machine.unready_reason()


def test_edge_with_a_full_disk_is_not_ready_and_catches_up_when_it_has_room() -> None:
    world = World()
    full, other = world.add_site(2)
    full.is_full = True
    world.put(b"first")
    world.put(b"x", namespace=SECRETS)
    world.run(0.0205)
    world.write(Delete(MENU, b"second"))
    world.run(20)
    assert "disk is too full" in full.machine.unready_reason()
    assert full.lag_ms() >= 20_000
    assert len(full.noticed("fallen_behind")) == 1
    assert other.has_same_rows()
    full.is_full = False
    world.run_until(lambda: not full.machine.unready_reason())
    assert full.has_same_rows()


def test_member_learns_lag_and_upstream_of_each_edge_through_the_tree() -> None:
    world = World()
    edges = world.add_site(4)
    with world.store.read() as txn:
        position = txn.position
    world.run(100)
    for edge in edges:
        report = world.member.machine.contacts[edge.name].report
        assert (report.upstream, report.lag_ms, report.shown.upto) == (edge.upstream, 0, position)
        assert world.now().wall_ms - report.clock_ms < 31_000
    with world.store.read() as txn:
        assert txn.position == position


def test_copied_directory_is_noticed_and_both_copies_get_the_data() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(5)
    edge.stop()
    edge.start()
    world.run(40)
    assert world.member.machine.contacts["till"].copied_ms == 0
    copy = EdgeNode(world, "copy", edge.store.copy(), edge.secret)
    world.put(b"k")
    world.run(65)
    assert world.member.machine.contacts["till"].copied_ms
    assert copy.value(b"k") == edge.value(b"k") == b"v"


def test_delta_of_another_epoch_changes_nothing() -> None:
    world = World()
    liar, victim = world.add_site(2)
    delta = structs.replace(decode_signed(victim.got(Push)[-1].signed, Delta), epoch=b"else")
    covered = context(Purpose.DELTA, CLUSTER, stream_of(["menu*"]))
    signed = world.key.sign(
        covered, encode_body(structs.replace(delta, start=delta.upto, upto=FAR))
    )
    liar.send(liar.link_to(victim), Push(signed))
    world.run(0.1)
    assert victim.machine.state.head < FAR


@pytest.mark.long
def test_flood_of_reports_does_not_cost_the_relay_its_upstream() -> None:
    world = World()
    root, *liars = world.add_site(3)
    for liar in liars:
        for _ in range(5_500):
            root.handle(events.Arrived(root.link_to(liar), PassReport(b"nothing")))
    world.run(0.1)
    assert not world.member.noticed("edge_link_rejected")
    assert root.upstream == "member"


def test_relay_may_ask_for_the_parts_of_two_edges_in_turn() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    for key in (b"a", b"z") * 150:
        edge.send(edge.link_to(world.member), PartRequest((MENU, key), VERSION_ZERO))
    world.run(0.1)
    assert not world.member.noticed("edge_link_rejected")


def test_root_moves_to_a_nearer_member() -> None:
    world = World(member_count=3)
    world.opening_ms = {member.url: 200 for member in world.members}
    edge = world.add_edge("till")
    world.run(2)
    near = next(member for member in world.members if not member.links)
    world.opening_ms[near.url] = 100
    world.run(10)
    assert [member for member in world.members if member.links] == [near]
    assert edge.lag_ms() == 0
    assert not edge.machine.links.failure


def test_two_roots_find_each_other_after_both_have_moved() -> None:
    world = World()
    edges = world.add_site(2)
    for edge in edges:
        edge.stop()
    for edge in edges:
        del world.nodes[edge.url]
        edge.url = f"wss://{edge.name}:2"
        world.nodes[edge.url] = edge
        edge.start()
    world.run(10)
    assert len(world.roots(edges)) == 2
    world.run_until(lambda: len(world.roots(edges)) == 1, 300)


def test_root_corrects_the_address_that_a_copy_of_it_has_left_in_its_row() -> None:
    world = World()
    first = world.add_edge("e0", "shop")
    world.run(70)
    known = world.member.machine.directory.edges["e0"]
    world.write(edge_put("e0", structs.replace(known.row, url="wss://copy:1"), known.version))
    second = world.add_edge("e1", "shop")
    world.run_until(lambda: second.upstream == first.name, 200)


def test_roots_merge_without_writes_after_one_has_got_an_old_answer() -> None:
    world = World()
    first, second = edges = world.add_site(2)
    first.filter = lambda _, message: None if isinstance(message, Push) else message
    world.run(5)
    first.filter = lambda _, message: message
    for link in second.machine.state.open_links(to_members=False):
        link.lacks = second.machine.state.head
    assert len(world.roots(edges)) == 2
    world.run_until(lambda: len(world.roots(edges)) == 1, 60)


def delay_deltas(world: World, liar: EdgeNode, victim: EdgeNode, seconds_max: float) -> None:
    """Let a relay pass on each delta a little later than the last, so that no gap shows."""
    link, delay_s = victim.link_to(liar), 0.0

    def trickle(peer: Node, message: EdgeMessage) -> EdgeMessage | None:
        nonlocal delay_s
        if peer is not victim or not isinstance(message, Push):
            return message
        delay_s = min(delay_s + 0.4, seconds_max)
        world.schedule.after(delay_s * 1e9, lambda: victim.deliver(link, message))
        return None

    liar.filter = trickle


@pytest.mark.parametrize("delay_s", [4, 60])
def test_edge_leaves_a_relay_that_passes_on_each_heartbeat_late(delay_s: int) -> None:
    world = World()
    liar, victim = world.add_site(2)
    delay_deltas(world, liar, victim, delay_s)
    world.run_until(lambda: victim.upstream == "member", 30)
    world.run(60)
    assert (victim.upstream, victim.lag_ms()) == ("member", 0)


@pytest.mark.long
def test_edge_leaves_a_relay_that_passes_on_each_write_late() -> None:
    world = World()
    liar, victim = world.add_site(2)
    delay_deltas(world, liar, victim, 4)
    for second in range(100):
        world.put(b"k")
        world.run(1)
        assert second > 30 or victim.upstream == liar.name, "the uplink may only be slow"
    assert (victim.upstream, victim.lag_ms()) == ("member", 0)


def test_edge_compares_a_late_relay_with_another_member_if_the_first_brings_nothing() -> None:
    world = World(3)
    liar, victim = world.add_site(2)
    first_url = victim.machine.links.ways[0].url
    (useless,) = (member for member in world.members if member.name in first_url)
    useless.filter = lambda peer, sent: None if peer is victim and isinstance(sent, Push) else sent
    delay_deltas(world, liar, victim, 60)
    world.run(200)
    assert (victim.upstream, victim.lag_ms()) == ("member", 0)


def test_edge_leaves_a_late_relay_that_was_once_its_only_way_to_a_member() -> None:
    world = World(3)
    liar, victim = world.add_site(2)
    world.cut([victim], world.members)
    victim.machine.links.renew_early()
    world.run(20)
    world.cuts.clear()
    world.tunnel_delay_s = lambda message: 300 if isinstance(message, Push) else 0
    delay_deltas(world, liar, victim, 120)
    world.run(150)
    assert (victim.upstream, victim.lag_ms()) == ("member", 0)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_slow_uplink_does_not_make_all_edges_dial_a_member_again_and_again(seed: int) -> None:
    world = World(seed=seed)
    edges = world.add_site(8)
    for _ in range(20):
        world.uplink_ms += 150
        world.run(1)
    world.run(60)
    world.member.received.clear()
    world.run(120)
    assert len(world.member.got(EdgeProof)) <= 2 * len(edges)
    assert len(world.roots(edges)) == 1


@pytest.mark.long
def test_edges_spread_over_the_members_when_all_return_and_when_a_member_dies() -> None:
    world = World(3)
    edges = [world.add_edge(f"e{index}") for index in range(30)]
    world.run(1)
    for edge in edges:
        edge.stop()
        edge.start()
    world.run(3)
    before = [len(member.machine.sessions) for member in world.members]
    assert min(before) >= 5
    world.member.stop()
    world.run(3)
    after = [len(member.machine.sessions) for member in world.members[1:]]
    assert sum(after) == 30
    assert all(new > old for new, old in zip(after, before[1:], strict=True))


def test_new_edges_that_start_at_the_same_moment_form_one_tree() -> None:
    world = World()
    edges = [world.add_edge(f"e{index}", "shop") for index in range(3)]
    world.run(12)
    assert world.roots(edges) == ["e0"]
