"""What edges do while bytes arrive slowly. The simulator has lines with a real rate."""

from random import Random

import pytest
from msgspec import structs

from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.edges import events
from kvp2p.core.edges.edge.shared_state import SLOW_RELAY_NS
from kvp2p.core.edges.messages import (
    Announce,
    Busy,
    Challenge,
    EdgeMessage,
    EdgeProof,
    Graft,
    More,
    Part,
    Renew,
    Renewal,
    Slice,
    SliceRequest,
    WriteResponse,
)
from kvp2p.core.edges.slices import slice_of
from kvp2p.core.ids import VERSION_ZERO
from kvp2p.core.limits import CHUNK_BYTES, CHUNK_PART_BYTES
from tests.core.edges.steps import upload
from tests.core.edges.world import MENU, EdgeNode, Filter, Node, World, withhold
from tests.simulator.world.virtual_time import SECOND

CHUNK = Random(0).randbytes(CHUNK_BYTES)


def without(kind: type) -> Filter:
    return lambda _, message: None if isinstance(message, kind) else message


def trickle(sender: Node, edge: EdgeNode, seconds: int) -> None:
    """Let a message be on its way for a time."""
    for second in range(seconds):
        edge.handle(events.Progress(edge.link_to(sender), 1_000 * second))
        edge.world.run(1)


def claim_slow_line(relay: EdgeNode, edge: EdgeNode, seconds: int) -> None:
    for _ in range(seconds):
        relay.send(relay.link_to(edge), Busy(5_000))
        edge.world.run(1)


def test_slow_delta_is_lag_and_no_edge_of_the_site_changes_its_upstream() -> None:
    world = World()
    edges = world.add_site(3)
    world.member.filter = withhold
    world.put(b"k")
    changes = [edge.machine.state.counters.upstream_changes for edge in edges]
    trickle(world.member, edges[0], 100)
    assert all(edge.lag_ms() > 90_000 and not edge.noticed("upstream_silent") for edge in edges)
    assert [edge.machine.state.counters.upstream_changes for edge in edges] == changes


def test_upstream_may_pause_for_some_seconds_during_a_slow_message() -> None:
    world = World()
    edges = world.add_site(2)
    world.member.filter = withhold
    trickle(world.member, edges[0], 3)
    world.run(7)
    assert not any(edge.noticed("upstream_silent") for edge in edges)
    world.run(3)
    assert all(edge.noticed("upstream_silent") for edge in edges)


def test_edges_without_news_ask_a_member_one_after_the_other() -> None:
    world = World()
    root, *others = world.add_site(5)
    world.member.filter = withhold
    world.run_until(lambda: bool(root.noticed("upstream_silent")))
    world.member.received.clear()
    world.run(1)
    for count in range(len(others) + 1):
        asking = {proof.name for proof in world.member.got(EdgeProof)} - {root.name}
        assert asking == {edge.name for edge in others[:count]}
        world.run(1)


def test_edge_does_not_wait_for_its_turn_while_its_neighbours_get_deltas() -> None:
    world = World()
    *others, last = world.add_site(8)
    for edge in others:
        edge.filter = lambda to, message: withhold(to, message) if to is last else message
    world.put(b"k", b"v")
    world.run_until(lambda: last.value(b"k") == b"v", 5)


def test_write_of_a_client_does_not_wait_for_the_next_round_of_dials() -> None:
    world = World()
    *_, last = world.add_site(8, is_writable=True)
    world.member.stop()
    world.run_until(lambda: bool(last.machine.links.failure), 30)
    world.member.is_up = True
    request = last.write(Put(MENU, b"k", b"v"))
    world.run_until(lambda: request in last.replies, 2)
    assert last.outcome(request).ending is Ending.ACKED


@pytest.mark.long
def test_neighbours_wait_for_a_relay_that_is_receiving_a_value() -> None:
    world = World()
    root, edge = world.add_site(2)
    world.member.filter = without(Slice)
    listed = world.put_large(b"k", CHUNK)
    trickle(world.member, root, 70)
    world.member.filter = lambda _, message: message
    (request,) = world.member.got(SliceRequest)
    world.member.send(world.member.link_to(root), slice_of(request, CHUNK))
    world.run_until(lambda: edge.value(b"k") == listed, 1)
    assert len(world.member.got(SliceRequest)) == CHUNK_BYTES // CHUNK_PART_BYTES


@pytest.mark.long
@pytest.mark.parametrize("is_miss", [False, True])
def test_edge_that_changes_its_relay_fetches_no_second_copy_over_the_uplink(is_miss: bool) -> None:
    world = World()
    root, relay, edge = world.add_site(3, is_writable=True)
    listed = world.put_large(b"k", CHUNK)
    if is_miss:
        world.run_until(lambda: edge.value(b"k") == listed)
    root.filter = without(Slice)

    def offer_better_route(receiver: Node, message: EdgeMessage) -> EdgeMessage | None:
        if isinstance(message, Announce) and receiver is edge:
            return Announce(message.position, "a", 0)
        return None if isinstance(message, Slice) else message

    if is_miss:
        edge.fetch(b"k")
    trickle(world.member, root, 20)
    world.member.received.clear()
    relay.filter, edge.filter = offer_better_route, without(Announce)
    relay.send(relay.link_to(edge), relay.machine.tree.hint())
    trickle(world.member, root, 20)
    assert edge.upstream == relay.name
    assert not world.member.got(SliceRequest)


def test_relay_that_only_claims_to_be_receiving_is_believed_once() -> None:
    world = World()
    root, edge = world.add_site(2)
    root.filter = without(Slice)
    for key, seconds in ((b"a", SLOW_RELAY_NS // SECOND + 15), (b"b", 15)):
        listed = world.put_large(key, key * 100)
        claim_slow_line(root, edge, seconds)
        assert edge.value(key) == listed


def test_relay_that_has_stalled_deltas_gains_no_time_for_a_chunk() -> None:
    world = World()
    root, edge = world.add_site(2)
    root.filter = withhold
    world.member.filter = lambda to, message: withhold(to, message) if to is edge else message
    claim_slow_line(root, edge, SLOW_RELAY_NS // SECOND + 3)
    assert edge.noticed("upstream_silent")
    root.filter = without(Slice)
    claim_slow_line(root, edge, 3)
    assert edge.upstream == root.name
    world.member.filter = lambda _, message: message
    listed = world.put_large(b"k", CHUNK)
    claim_slow_line(root, edge, 15)
    assert edge.value(b"k") == listed


def test_snapshot_gives_a_relay_that_stalls_deltas_no_new_time() -> None:
    world = World()
    root, edge = world.add_site(2)
    world.member.filter = lambda to, message: withhold(to, message) if to is edge else message
    root.filter = withhold
    world.put(b"k")
    claim_slow_line(root, edge, 100)
    edge.machine.tree.stop_following("the member's log was trimmed meanwhile")
    root.filter, world.member.filter = without(Part), lambda _, message: message
    claim_slow_line(root, edge, SLOW_RELAY_NS // SECOND - 100 + 15)
    assert edge.value(b"k") == b"v"


@pytest.mark.long
def test_relay_passes_on_no_claim_of_a_slow_line_that_it_has_stopped_believing() -> None:
    world = World()
    root, relay, edge = world.add_site(3)
    root.filter = lambda to, message: None if to is edge or isinstance(message, Slice) else message
    world.run_until(lambda: edge.upstream == relay.name, 30)
    world.put_large(b"k", CHUNK)
    claim_slow_line(root, relay, SLOW_RELAY_NS // SECOND + 15)
    claims = edge.got(Busy)
    assert (claims[0], claims[-1]) == (Busy(5_000), Busy(0))


def test_edge_returns_to_its_relay_if_the_member_is_slow_too() -> None:
    world = World()
    root, edge = world.add_site(2)
    root.filter = world.member.filter = without(Slice)
    world.put_large(b"k", CHUNK + b"rest")
    world.run(12)
    edge.handle(events.Progress(edge.link_to(world.member), 1_000))
    world.member.filter = lambda _, message: message
    world.member.send(
        world.member.link_to(edge), slice_of(world.member.got(SliceRequest)[0], CHUNK)
    )
    root.received.clear()
    world.run(1)
    assert root.got(SliceRequest)


def test_quick_messages_on_the_uplink_are_no_reason_to_wait_for_a_relay() -> None:
    world = World()
    root, edge = world.add_site(2)
    root.filter = without(Slice)
    listed = world.put_large(b"k", CHUNK)
    for _ in range(12):
        root.handle(events.Progress(root.link_to(world.member)))
        world.run(1)
    assert edge.value(b"k") == listed


def test_slices_are_kept_when_a_link_ends_and_a_wrong_one_blames_no_other_source() -> None:
    world = World()
    root, edge = world.add_site(2)

    def forge_the_first(_: Node, message: EdgeMessage) -> EdgeMessage | None:
        if not isinstance(message, Slice) or not message.data:
            return message
        return None if message.offset else structs.replace(message, data=bytes(len(message.data)))

    root.filter = forge_the_first
    listed = world.put_large(b"k", CHUNK)
    world.run(1)
    world.member.received.clear()
    root.stop()
    world.run_until(lambda: edge.value(b"k") == listed)
    offsets = [request.offset // CHUNK_PART_BYTES for request in world.member.got(SliceRequest)]
    assert offsets == [1, 2, 3, 0, 1, 2, 3]
    assert not edge.noticed("edge_link_rejected")


def test_edge_that_may_write_keeps_a_link_to_a_member_while_the_uplink_is_slow() -> None:
    world = World()
    root, edge = world.add_site(2, is_writable=True)
    world.member.received.clear()
    trickle(world.member, root, 130)
    assert [proof.name for proof in world.member.got(EdgeProof)] == [edge.name]
    assert len(world.member.got(Renew)) == 2
    world.run(70)
    assert len(world.member.machine.sessions) == 1


def test_edge_begins_one_handshake_at_a_time_while_the_uplink_is_slow() -> None:
    world = World()
    root, edge = world.add_site(2, is_writable=True)
    world.member.filter = without(Challenge)
    most = 0
    for _ in range(30):
        root.handle(events.Progress(root.link_to(world.member), 1_000))
        world.run(1)
        most = max(most, sum(link.is_member for link in edge.machine.state.links.values()))
    assert most == 1


def test_edge_behind_a_full_line_asks_for_a_precise_clock_until_it_has_one() -> None:
    world = World(uplink_ms=800)
    edge = world.add_edge("till")
    world.run(5)
    trickle(world.member, edge, 100)
    world.uplink_ms = 20
    world.run_until(lambda: edge.machine.state.clock.is_precise, 65)


def test_chunk_waits_while_its_link_moves_and_writes_pass_it() -> None:
    world = World()
    edge = world.add_edge("till", is_writable=True)
    world.run(1)
    world.member.filter = without(WriteResponse)
    requests = upload(edge, [bytes([number]) * CHUNK_BYTES for number in range(5)])
    for _ in range(100):
        world.member.handle(events.Progress(world.member.link_to(edge)))
        trickle(world.member, edge, 1)
    world.member.filter = lambda _, message: message
    assert edge.outcome(edge.write(Put(MENU, b"k", b"v"))).ending is Ending.ACKED
    assert not edge.replies.keys() & requests
    assert edge.outcome(requests[0]).code == "unavailable"


def test_chunk_is_refused_without_a_link() -> None:
    world = World()
    edge = world.add_edge("till", is_writable=True)
    world.run(1)
    world.member.stop()
    world.run(1)
    assert edge.outcome(upload(edge, [CHUNK])[0]).code == "no_leader"


def test_write_is_shown_before_the_large_value_of_another_key() -> None:
    world = World()
    edge = world.add_edge("till", is_writable=True)
    world.run(1)
    world.member.filter = without(Slice)
    world.put_large(b"large", CHUNK)
    assert edge.outcome(edge.write(Put(MENU, b"small", b"v"))).visible is True


def test_write_waits_for_a_slow_handshake() -> None:
    world = World()
    _, edge = world.add_site(2, is_writable=True)
    world.opening_ms[world.member.url], world.uplink_ms = 2_400, 300
    assert edge.outcome(edge.write(Put(MENU, b"k", b"v"))).ending is Ending.ACKED


@pytest.mark.parametrize("stall_ms", [2_000, 7_000])
def test_stall_of_a_handshake_does_not_shorten_later_deadlines(stall_ms: int) -> None:
    world = World()
    edge = world.add_edge("till", is_writable=True)
    world.run(1)
    edge.stop()
    edge.start()
    edge.machine.state.clock.add_answer(world.now().wall_ms, 0, VERSION_ZERO)  # so it is precise
    proofs = len(world.member.got(EdgeProof))

    def stall(_: Node, message: EdgeMessage) -> EdgeMessage:
        world.uplink_ms = stall_ms if isinstance(message, Renewal) else 20
        return message

    world.member.filter = edge.filter = stall
    world.run_until(lambda: len(world.member.got(EdgeProof)) > proofs)
    world.member.filter = lambda _, message: message
    world.uplink_ms = 20
    world.run(20)
    for _ in range(2):
        assert edge.outcome(edge.write(Put(MENU, b"k", b"v"))).ending is Ending.ACKED
    assert world.member.submitted[-1].deadline_ns > world.schedule.now_ns + 4 * SECOND


def test_end_of_an_earlier_answer_causes_no_second_graft() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(3)
    world.member.received.clear()
    world.member.send(world.member.link_to(edge), More(VERSION_ZERO))
    world.run(1)
    assert not world.member.got(Graft)


def test_miss_waits_while_bytes_arrive() -> None:
    world = World()
    root, edge = world.add_site(2)
    world.put_large(b"k", CHUNK)
    world.run(1)
    root.filter = without(Slice)
    fetch = edge.fetch(b"k")
    world.run(0.1)
    world.member.received.clear()
    still = edge.machine.handle(events.Progress(edge.link_to(root)), world.now())
    assert events.StillFetching(fetch.number) in still
    root.fetch(b"k")
    world.run(0)
    still = root.machine.handle(events.Progress(root.link_to(edge)), world.now())
    assert not any(isinstance(effect, events.StillFetching) for effect in still)
    world.run(1)
    world.member.received.clear()
    trickle(root, edge, 30)
    assert (fetch.failure, world.member.got(SliceRequest)) == ("", [])


def test_progress_counts_only_on_open_links() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    for node in (edge, world.member):
        stranger = world.raw(node)
        for _ in range(12):
            node.handle(events.Progress(next(reversed(node.links)) if stranger.links else 0))
            world.run(1)
        assert not stranger.links
