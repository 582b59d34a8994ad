"""Who may have a link to an edge or a member; removal, new signing keys and new epochs."""

import pytest
from msgspec import structs

from kvp2p.core.data.edges import REWIND_KEY, Address, EdgeRow, edge_change, edge_put
from kvp2p.core.data.operations import Put
from kvp2p.core.data.sites import Rights
from kvp2p.core.data.system_rows import encode_removed, removed_key
from kvp2p.core.edges import events
from kvp2p.core.edges.connection import dialler_context
from kvp2p.core.edges.events import MemberClock
from kvp2p.core.edges.messages import (
    BEYOND_FORK,
    Challenge,
    EdgeMessage,
    EdgeProof,
    Graft,
    PassReport,
    Prune,
    Push,
    Renew,
    Renewal,
    encode,
)
from kvp2p.core.edges.publisher.machine import PUBLISHER_LINKS_PER_EDGE_MAX
from kvp2p.core.edges.signatures import PrivateKey
from kvp2p.core.ids import FIRST_EPOCH, SYSTEM_NAMESPACE, NodeId
from kvp2p.core.limits import EDGE_LINKS_MAX, EDGE_NEIGHBOURS_MAX
from kvp2p.version import EDGE_PROTOCOLS
from tests.core.edges.steps import NEW_EPOCH, begin_epoch, pose_as, refusal
from tests.core.edges.world import CLUSTER, MENU, SECRETS, START_MS, MemberNode, World


def test_edge_that_reaches_only_another_edge_renews_and_reads_through_a_tunnel() -> None:
    world = World()
    relay = world.add_edge("relay")
    hidden = world.add_edge("hidden", namespaces=("secrets",), relay=relay)
    world.cut([hidden], world.members)
    world.put(b"k", namespace=SECRETS)
    world.run_until(lambda: hidden.value(b"k", SECRETS))
    assert relay.value(b"k", SECRETS) is None


def test_neighbour_needs_the_same_site_the_same_namespaces_and_its_own_key() -> None:
    world = World()
    curious = world.add_edge("curious", "shop", ("secrets",))
    world.run(1)
    curious.stop()
    world.set_site("shop", Rights(("menu*",)))
    target, neighbour = world.add_site(2)
    stranger = world.add_edge("stranger", "other-shop")
    world.run(1)
    assert "different sites or namespaces" in refusal(pose_as(world, target, stranger))
    assert "different sites or namespaces" in refusal(pose_as(world, target, curious))
    assert "key of its certificate" in refusal(pose_as(world, target, neighbour, b"other"))
    assert "itself" in refusal(pose_as(world, target, target))
    assert pose_as(world, target, neighbour).links


def test_member_refuses_an_edge_that_claims_another_name() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    assert "no edge till with this key" in refusal(pose_as(world, world.member, edge, b"other"))


def test_proof_for_the_tls_key_of_a_relay_is_worthless_at_a_member() -> None:
    world = World()
    edge = world.add_edge("till")
    raw = world.raw(world.member)
    covered = dialler_context(CLUSTER, edge.tls_key, raw.got(Challenge)[0].nonce, EDGE_PROTOCOLS)
    raw.send(-1, EdgeProof(EDGE_PROTOCOLS, "till", PrivateKey(edge.secret).sign(covered), ""))
    world.run(0.1)
    assert refusal(raw)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"cluster": bytes(16)}, "another cluster"),
        ({"protocols": (1, 9)}, "not proved that it is a member"),
        ({"proof": bytes(64)}, "not proved that it is a member"),
        ({"certificate": b"of an edge"}, "belongs to an edge"),
    ],
)
def test_edge_sends_no_proof_to_a_false_member(change: dict[str, object], expected: str) -> None:
    world = World()
    world.member.filter = lambda _, message: structs.replace(message, **change)
    edge = world.add_edge("till")
    world.run(1)
    assert expected in edge.machine.unready_reason()
    assert not world.member.got(EdgeProof)


def test_edge_rejects_a_certificate_that_the_cluster_has_not_signed() -> None:
    world = World()
    world.member.filter = lambda _, message: (
        structs.replace(message, certificate=bytes(100))
        if isinstance(message, Renewal)
        else message
    )
    edge = world.add_edge("till")
    world.run(1)
    assert "invalid signature" in edge.machine.link_problem()


@pytest.mark.parametrize("message", [Graft(None), Renew()])
def test_request_before_the_proof_closes_the_link(message: EdgeMessage) -> None:
    world = World()
    (edge,) = world.add_site(1)
    for target in (world.member, edge):
        raw = world.raw(target)
        raw.send(-1, message)
        raw.send(-1, message)
        world.run(0.1)
        assert "cannot begin with" in refusal(raw)


def test_message_of_the_wrong_side_closes_the_link() -> None:
    world = World()
    root, other = world.add_site(2)
    other.send(other.link_to(root), Renew())
    world.member.send(world.member.link_to(root), Prune())
    world.run(0.1)
    reasons = [notice.fields["reason"] for notice in root.noticed("edge_link_rejected")]
    assert reasons == ["an edge must not send a Renew", "a member must not send a Prune"]
    raw = pose_as(world, world.member, other)
    raw.send(-1, Push(b""))
    world.run(0.1)
    assert refusal(raw) == "an edge must not send a Push"


def test_flood_from_one_address_ends_no_other_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.core.edges.publisher.machine.PUBLISHER_UNPROVEN_MAX", EDGE_LINKS_MAX)
    world = World()
    (edge,) = world.add_site(1)
    for target in (edge, world.member):
        honest = world.raw(target, "192.0.2.2")
        flood = [world.raw(target) for _ in range(EDGE_LINKS_MAX)]
        assert honest.links
        assert "too many connections" in refusal(flood[0])


def test_silent_and_surplus_connections_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.core.edges.publisher.machine.PUBLISHER_UNPROVEN_MAX", EDGE_LINKS_MAX)
    world = World()
    (edge,) = world.add_site(1)
    for target in (edge, world.member):
        first, *others = [world.raw(target) for _ in range(EDGE_LINKS_MAX + 1)]
        assert "too many connections" in refusal(first)
        assert all(other.links for other in others)
        world.run(12)
        assert not any(other.links for other in others)
    monkeypatch.setattr("kvp2p.core.edges.publisher.machine.PUBLISHER_LINKS_MAX", 1)
    assert "1 links to edges already" in refusal(world.raw(world.member))


def test_stolen_edge_cannot_take_all_links_of_a_member() -> None:
    world = World()
    (edge,) = world.add_site(1)
    edge.stop()
    first, *others = [
        pose_as(world, world.member, edge) for _ in range(PUBLISHER_LINKS_PER_EDGE_MAX + 1)
    ]
    assert refusal(first) == f"this edge has {PUBLISHER_LINKS_PER_EDGE_MAX} other links here"
    assert all(other.links for other in others)


def test_edge_accepts_a_limited_number_of_links(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    target, first, second = world.add_site(3)
    copies = [pose_as(world, target, first) for _ in range(3)]
    assert [bool(copy.links) for copy in copies] == [False, True, True]
    monkeypatch.setattr("kvp2p.core.edges.edge.links.EDGE_LINKS_MAX", 2)
    assert "accepted 2 links already" in refusal(pose_as(world, target, second))


def test_removed_edge_gets_nothing_that_was_written_after_its_removal() -> None:
    world = World()
    root, removed = world.add_site(2)
    world.change_edge("e1")
    world.put(b"k", b"after the removal")
    world.run(40)
    assert root.value(b"k")
    assert not any(b"after the removal" in encode(message) for message in removed.received)
    assert "removed, replaced or forgotten" in removed.machine.unready_reason()
    assert "e1" not in world.member.machine.contacts
    assert "no valid certificate" in refusal(world.raw(removed))
    root.stop()
    root.start()
    assert "certificate of e1 is void" in refusal(pose_as(world, root, removed))
    removed.stop()
    removed.start()
    assert "removed, replaced or forgotten" in removed.machine.unready_reason()


def test_relay_that_forgets_revocations_refuses_all_older_certificates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvp2p.core.edges.edge.links.EDGE_REVOCATIONS_MAX", 1)
    world = World()
    root, removed, other = world.add_site(3)
    world.add_edge("far")
    world.change_edge("e1")
    world.change_edge("far")
    world.run(40)
    assert "void" in refusal(pose_as(world, root, removed))
    assert other.upstream == "e0"


def test_edge_that_was_away_for_months_renews_with_its_key_alone() -> None:
    world = World()
    edges = root, away = world.add_site(2)
    for edge in edges:
        edge.stop()
    world.run(90 * 86_400)
    root.start()
    world.run(5)
    assert "void" in refusal(pose_as(world, root, away))
    world.rotate_key()
    world.rotate_key()
    world.put(b"k")
    world.cut([away], world.members)
    away.start()
    world.run_until(lambda: away.value(b"k"), 30)
    assert away.machine.state.enrolment.key.generation == 2


def test_site_follows_a_new_signing_key_and_then_rejects_the_old_one() -> None:
    world = World()
    edges = world.add_site(4)
    removed = MemberNode(world, "removed")
    removed.store = world.store.copy()
    world.rotate_key()
    world.put(b"k")
    world.run_until(lambda: all(edge.value(b"k") for edge in edges), 5)
    world.run(40)
    assert world.roots(edges) == ["e0"]
    world.member.stop()
    world.nodes[world.member.url] = removed
    world.run(20)
    assert "not proved that it is a member" in edges[0].machine.link_problem()


def test_removed_member_closes_the_links_of_its_edges() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    world.write(Put(SYSTEM_NAMESPACE, removed_key(NodeId(b"n" * 16)), encode_removed("m0", 0)))
    world.run(5)
    assert "this member was removed" in edge.machine.link_problem()


def test_member_that_is_behind_does_not_call_an_unknown_edge_removed() -> None:
    world = World()
    world.member.store = world.store.copy()
    world.member.handle(events.MemberClock(1, behind_since_ms=1))
    world.run(1)
    edge = world.add_edge("till")
    world.run(1)
    assert "member is behind" in edge.machine.link_problem()
    assert not edge.machine.state.enrolment.refusal


def test_member_that_is_behind_cannot_give_an_edge_its_old_namespaces_back() -> None:
    world = World()
    edge = world.add_edge("till", namespaces=("menu", "secrets"))
    world.run(1)
    old = world.store.copy()
    world.set_site("till", Rights(("menu",)))
    world.run(5)
    world.member.stop()
    world.members = [MemberNode(world, "m0")]
    world.members[0].store = old
    world.members[0].machine.directory.forget()
    world.run(5)
    assert "it is behind" in edge.machine.link_problem()


def test_edge_in_another_site_leaves_its_neighbours_and_changes_its_rows() -> None:
    world = World()
    world.put(b"k")
    world.put(b"k", namespace=SECRETS)
    root, changed = world.add_site(2)
    world.set_site("vault", Rights(("secrets",)))
    world.change_edge("e1", site="vault")
    world.run(15)
    assert (changed.value(b"k"), changed.value(b"k", SECRETS)) == (None, b"v")
    assert changed.upstream == "member"
    assert not any(peer is root for peer, _ in changed.links.values())


def test_new_address_enters_the_row_and_neighbours_find_the_edge_there() -> None:
    world = World()
    first, moved, third = world.add_site(3)
    world.run(60)
    moved.stop()
    third.stop()
    del world.nodes[moved.url]
    world.nodes[third.url], moved.url = moved, third.url
    moved.start()
    world.run(30)
    assert world.member.machine.directory.edges["e1"].row.url == third.url
    assert Address("e1", third.url) in first.machine.state.enrolment.neighbours
    assert moved.upstream == "e0"


def test_large_site_is_known_in_part() -> None:
    world = World()
    for index in range(100):
        row = EdgeRow(bytes(32), "shop", f"wss://absent{index}:1")
        world.write(edge_put(f"n{index:02}", row, None))
    edge = world.add_edge("n50x", "shop")
    world.run(3)
    names = [neighbour.name for neighbour in edge.machine.state.enrolment.neighbours]
    assert names[:16] == [f"n{index}" for index in range(51, 67)]
    assert 20 < len(names) <= EDGE_NEIGHBOURS_MAX
    assert edge.upstream == "member"


@pytest.mark.long
def test_edges_renew_their_certificates_each_hour() -> None:
    world = World()
    edges = world.add_site(2)
    before = [edge.machine.state.enrolment.certificate for edge in edges]
    world.run(3_600)
    assert all(edge.machine.state.enrolment.certificate not in before for edge in edges)
    assert len(world.member.machine.sessions) == 1


def test_edge_dials_again_when_its_only_link_dies_silently() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(5)
    world.member.links.clear()  # a NAT has forgotten the connection
    world.put(b"k")
    world.run_until(lambda: edge.value(b"k"), 5)
    world.run(130)
    assert len(edge.machine.state.links) == len(world.member.machine.sessions) == 1


def test_edge_goes_on_trying_while_members_bring_nothing_new() -> None:
    world = World(3)
    edge = world.add_edge("till")
    old = world.store.copy()
    world.put(b"k")
    world.run(5)
    for member in world.members:
        member.store = old
        member.machine.directory.forget()
    world.run(60)
    assert (edge.upstream, edge.value(b"k")) == (None, b"v")
    world.members[2].store = world.store
    world.run_until(lambda: edge.upstream, 100)


def test_edge_before_the_fork_follows_a_new_epoch_by_itself() -> None:
    world = World()
    edges = world.add_site(2)
    begin_epoch(world, world.store)
    world.put(b"k")
    world.run_until(lambda: all(edge.value(b"k") for edge in edges), 20)
    assert [edge.machine.state.counters.snapshots for edge in edges] == [1, 1]


def test_edge_beyond_the_fork_keeps_its_data_until_an_administrator_says_so() -> None:
    world = World()
    world.put(b"shared")
    edge = world.add_edge("till")
    backup = world.store.copy()
    world.put(b"lost")
    world.run(5)
    begin_epoch(world, backup)
    world.put(b"new")
    world.run(100)
    assert (edge.value(b"lost"), edge.value(b"new")) == (b"v", None)
    assert "kvp2p edge rewind" in edge.machine.unready_reason()
    report = world.member.machine.contacts["till"].report
    assert report.problem.startswith(BEYOND_FORK)
    assert world.now().wall_ms - report.clock_ms < 31_000
    world.write(Put(SYSTEM_NAMESPACE, REWIND_KEY, NEW_EPOCH.hex().encode()))
    world.run_until(lambda: not edge.machine.unready_reason(), 40)
    assert edge.has_same_rows(MENU)
    assert edge.value(b"lost") is None


@pytest.mark.parametrize("seed", range(4))
def test_member_that_is_left_in_the_old_epoch_does_not_make_an_edge_unready(seed: int) -> None:
    world = World(member_count=2, seed=seed)
    edge = world.add_edge("till")
    world.run(1)
    left_behind = world.store.copy()
    begin_epoch(world, world.store)
    world.put(b"new")
    world.run_until(lambda: edge.value(b"new"), 20)
    world.members[1].store = left_behind
    edge.start()
    world.put(b"later")
    world.run_until(lambda: edge.value(b"later"), 20)
    assert not edge.noticed("edge_refused")


def test_batch_from_before_a_rewind_does_not_make_the_edge_ready(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    backup = world.store.copy()
    world.put(b"lost")
    world.run(3)
    assert not edge.machine.unready_reason()
    begin_epoch(world, backup)
    world.run_until(edge.machine.unready_reason, 60)
    handle = edge.handle

    def handle_with_a_busy_disk(event: events.EdgeEvent) -> None:
        if isinstance(event, events.Arrived) and isinstance(event.message, Renewal):
            edge.machine.state.store_enrolment()
        handle(event)
        assert edge.machine.unready_reason() or edge.value(b"lost") is None

    monkeypatch.setattr(edge, "handle", handle_with_a_busy_disk)
    world.write(Put(SYSTEM_NAMESPACE, REWIND_KEY, NEW_EPOCH.hex().encode()))
    world.run_until(edge.has_same_rows, 40)


def test_member_of_an_earlier_epoch_cannot_rewind_an_edge_with_an_old_permission() -> None:
    world = World()
    world.write(Put(SYSTEM_NAMESPACE, REWIND_KEY, FIRST_EPOCH.hex().encode()))
    edge = world.add_edge("till")
    world.run(1)
    left_behind = world.store.copy()
    begin_epoch(world, world.store)
    world.put(b"new")
    world.run_until(lambda: edge.value(b"new"), 20)
    world.store = world.member.store = left_behind
    world.run(60)
    assert edge.value(b"new") == b"v"
    world.write(Put(SYSTEM_NAMESPACE, REWIND_KEY, FIRST_EPOCH.hex().encode()))
    world.run_until(edge.has_same_rows, 40)


def test_reports_still_count_after_the_clock_of_the_cluster_was_set_back() -> None:
    world = World()
    world.member.handle(MemberClock(START_MS + 86_400_000))
    world.add_edge("till")
    world.run(10)
    world.member.handle(MemberClock(START_MS))
    assert world.member.machine.contacts["till"].report.clock_ms <= world.now().wall_ms
    world.run(120)
    assert world.now().mono_ns - world.member.machine.contacts["till"].heard_ns < 31 * 10**9


@pytest.mark.parametrize("back_ms", [20_000, 50_000])
def test_report_with_the_clock_from_before_it_was_set_back_hides_no_later_one(back_ms: int) -> None:
    world = World()
    world.member.handle(MemberClock(START_MS + back_ms))
    edge = world.add_edge("till")
    world.run(10)
    world.member.handle(MemberClock(START_MS))
    for seconds in (0.1, 10):  # the edge learns the new clock in between
        world.run(seconds)
        edge.machine._report_times.forget()
        edge.handle(events.Wake())
    world.run(0.1)
    assert world.now().mono_ns - world.member.machine.contacts["till"].heard_ns < 10**9


@pytest.mark.long
def test_relay_that_drops_reports_cannot_have_its_neighbour_forgotten() -> None:
    world = World()
    relay, edge = world.add_site(2)
    world.change_edge("e1", forget_after_s=200)
    world.run(30)
    relay.filter = lambda _, message: None if isinstance(message, PassReport) else message
    for _ in range(100):
        world.run(10)
        assert edge.upstream == "e0"
        assert world.now().wall_ms - world.member.machine.contacts["e1"].report.clock_ms < 201_000


def test_change_of_an_edge_is_one_atomic_write_with_its_revocation() -> None:
    revocation, removal = edge_change("till", None, World().put(b"k"))
    assert revocation.is_atomic
    assert removal.is_atomic


def test_edge_without_uplink_keeps_its_tunnel_when_the_relay_is_no_neighbour_any_more() -> None:
    world = World()
    _, edge = world.add_site(2)
    world.cut([edge], world.members)
    world.set_site("other", Rights(("menu*",)))
    world.change_edge(edge.name, site="other")
    world.run_until(lambda: edge.upstream == "member", 60)
    world.run(1)
    edge.stop()
    edge.start()
    world.put(b"k")
    world.run_until(lambda: edge.value(b"k"), 30)


@pytest.mark.parametrize("is_relay", [False, True])
def test_edge_dials_the_address_in_its_settings_when_all_others_fail(*, is_relay: bool) -> None:
    world = World()
    relay = world.add_edge("relay")
    edge = world.add_edge("till", relay=relay)
    world.run(1)
    edge.stop()
    world.nodes = {"wss://new:1": relay if is_relay else world.member}
    edge.start()
    world.run(5)
    assert "wss://m0:1: refused; via wss://relay:1: refused" in edge.machine.link_problem()
    edge.stop()
    edge.start("wss://new:1")
    world.run_until(lambda: edge.upstream == "member")
