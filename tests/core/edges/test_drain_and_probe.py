"""Writes through an edge get their outcome when a link is closed, or has died while it was idle."""

import pytest
from msgspec import structs

from kvp2p.core.data.operations import Ending, Outcome, Put, encode_amount
from kvp2p.core.data.sites import Rights
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.edges import events
from kvp2p.core.edges.messages import (
    EdgeMessage,
    EdgeProof,
    Goodbye,
    Prune,
    Renew,
    UploadChunk,
    WriteRequest,
    WriteResponse,
)
from kvp2p.core.member.events import Reply
from tests.core.edges.steps import upload
from tests.core.edges.world import MENU, EdgeNode, MemberNode, Node, World

PUT = Put(MENU, b"k", b"v")
COUNT = Put(MENU, b"n", encode_amount(1), is_atomic=True, is_increment=True)
ROOT_AND_LEAF = pytest.mark.parametrize("writer", [0, 1], ids=["root", "leaf"])


def linked(writer: int = 0, members: int = 2) -> tuple[World, EdgeNode, MemberNode]:
    """Return an edge of a site that has just written, and the member that took the write."""
    world = World(members)
    edge = world.add_site(2, is_writable=True)[writer]
    assert edge.outcome(edge.write(PUT)).ending is Ending.ACKED
    (member,) = (member for member in world.members if member.got(WriteRequest))
    member.received.clear()
    for known in world.members:
        known.submitted.clear()
    return world, edge, member


def probes(member: MemberNode) -> int:
    return sum(not request.token for request in member.got(WriteRequest))


def submissions(world: World) -> int:
    return sum(bool(submit.edge) for member in world.members for submit in member.submitted)


def open_write(edge: EdgeNode, member: MemberNode, put: Put = PUT, token: bytes = b"writer") -> int:
    """Send a write that the member takes, and answers only after `answer`."""
    member.answers_writes = False
    request = edge.write(put, token=token)
    edge.world.run_until(lambda: submissions(edge.world))
    member.answers_writes = True
    return request


def answer(member: MemberNode) -> None:
    submit = next(submit for submit in member.submitted if submit.edge)
    member.handle(Reply(submit.request, Outcome(Ending.ACKED)))


# --- probes


@pytest.mark.long
@ROOT_AND_LEAF
@pytest.mark.parametrize("idle_s", [1, 1.5, 2.2, 10, 50])
@pytest.mark.parametrize(("fault", "members"), [("nat", 1), ("nat", 3), ("vanished", 3)])
def test_writes_after_the_silent_end_of_an_idle_link_are_applied_once_and_in_order(
    writer: int, idle_s: float, fault: str, members: int
) -> None:
    world, edge, member = linked(writer, members)
    if fault == "nat":
        member.links.pop(member.link_to(edge))
    else:
        member.stop(is_silent=True)
    world.run(idle_s + 0.05)
    requests = [edge.write(Put(MENU, b"k", value)) for value in (b"first", b"last")]
    assert [edge.outcome(request).ending for request in requests] == [Ending.ACKED] * 2
    assert (submissions(world), edge.value(b"k")) == (2, b"last")


def test_write_is_refused_if_no_member_answers_after_an_idle_time() -> None:
    world, edge, member = linked(writer=1, members=1)
    member.stop(is_silent=True)
    world.run(5)
    assert edge.outcome(edge.write(PUT)).code == "no_leader"


@pytest.mark.long
@ROOT_AND_LEAF
def test_busy_edge_and_idle_edge_send_no_probe(writer: int) -> None:
    world, edge, member = linked(writer)
    for _ in range(20):
        assert edge.outcome(edge.write(PUT)).ending is Ending.ACKED
        world.run(0.5)
    world.run(200)
    assert probes(member) == 0


def test_writes_after_a_pause_share_one_probe_and_keep_their_link() -> None:
    world, edge, member = linked(writer=1)
    world.run(5)
    requests = [edge.write(PUT) for _ in range(3)]
    assert {edge.outcome(request).ending for request in requests} == {Ending.ACKED}
    assert (probes(member), submissions(world), member.got(EdgeProof)) == (1, 3, [])


def test_write_is_refused_if_the_probe_has_left_no_time_for_its_answer() -> None:
    world, edge, _ = linked(writer=1)
    world.run(5)
    world.uplink_ms = 300
    hurried, usual = edge.write(PUT, seconds=1), edge.write(PUT)
    assert edge.outcome(hurried).code == "deadline_passed"
    assert (edge.outcome(usual).ending, submissions(world)) == (Ending.ACKED, 1)


def test_write_needs_no_probe_while_a_large_message_fills_the_uplink() -> None:
    world, edge, member = linked(writer=1)
    world.run(5)
    upstream = edge.machine.state.upstream
    assert upstream is not None
    edge.handle(events.Progress(upstream.number, 1_000))
    assert (edge.outcome(edge.write(PUT)).ending, probes(member)) == (Ending.ACKED, 0)


# --- the edge closes a link


@ROOT_AND_LEAF
def test_edge_that_leaves_its_member_waits_for_the_open_writes_there(writer: int) -> None:
    world, edge, member = linked(writer)
    request = open_write(edge, member)
    number = edge.link_to(member)
    edge.machine.links.leave_member(edge.machine.state.links[number], "it is far behind")
    assert edge.outcome(edge.write(PUT)).ending is Ending.ACKED
    assert (len(member.submitted), len(member.got(Prune))) == (1, writer == 0)
    assert not member.got(Goodbye)
    answer(member)
    assert edge.outcome(request).ending is Ending.ACKED
    world.run(0.1)
    assert member.got(Goodbye) == [Goodbye("", "it is far behind")]
    assert number not in edge.links


@pytest.mark.long
@pytest.mark.parametrize("end", ["silence", "reset", "goodbye", "garbage", "new key"])
def test_link_that_drains_in_vain_ends_and_its_write_is_unknown(end: str) -> None:
    world, edge, member = linked()
    request = open_write(edge, member)
    number, theirs = edge.link_to(member), member.link_to(edge)
    edge.machine.links.leave_member(edge.machine.state.links[number], "it is far behind")
    if end == "reset":
        member.close(theirs)
    elif end == "goodbye":
        member.send(theirs, Goodbye("", "it is of an older release"))
    elif end == "garbage":
        member.send(theirs, WriteResponse(request, b"\xff"))
    elif end == "new key":
        world.rotate_key()
    world.run(2)
    assert (number in edge.links) == (end == "silence")
    assert edge.outcome(request).ending is Ending.UNKNOWN
    assert (number in edge.links, submissions(world)) == (False, 1)


def test_draining_link_ends_with_the_reason_for_which_the_edge_no_longer_believes_it() -> None:
    world, edge, member = linked()
    open_write(edge, member)
    link = edge.machine.state.links[edge.link_to(member)]
    edge.machine.links.leave_member(link, "it is far behind")
    goodbyes: list[str] = []

    def record(to: Node, sent: EdgeMessage) -> EdgeMessage:
        if to is member and isinstance(sent, Goodbye):
            goodbyes.append(sent.reason)
        return sent

    edge.filter = record
    world.rotate_key()
    world.run(2)
    assert "it is far behind" not in goodbyes
    assert goodbyes[0].endswith("a new signing key")


# --- the member closes a link


@pytest.mark.long
@ROOT_AND_LEAF
@pytest.mark.parametrize("cause", ["rights", "new key", "stop"])
def test_member_answers_the_writes_that_it_took_and_the_edge_sends_the_others_again(
    writer: int, cause: str
) -> None:
    world, edge, member = linked(writer)
    taken = open_write(edge, member)
    on_its_way = edge.write(Put(MENU, b"k", b"last"))
    if cause == "rights":
        world.set_site("shop", Rights(write=("menu*", "secrets")))
    elif cause == "new key":
        world.rotate_key()
    else:
        member.handle(events.Stopping())
    world.run(0.1)
    answer(member)
    assert [edge.outcome(request).ending for request in (taken, on_its_way)] == [Ending.ACKED] * 2
    assert submissions(world) == 2


def test_chunk_is_not_sent_again_because_its_upload_ends_with_the_link() -> None:
    world, edge, member = linked()
    (request,) = upload(edge, [b"chunk"])
    member.handle(events.Stopping())
    assert edge.outcome(request).code == "unavailable"
    assert not any(other.got(UploadChunk) for other in world.members if other is not member)


def test_write_is_not_sent_again_after_the_goodbye_of_an_older_member() -> None:
    world, edge, member = linked()

    def as_older(_: Node, message: EdgeMessage) -> EdgeMessage:
        is_goodbye = isinstance(message, Goodbye)
        return structs.replace(message, is_drained=False) if is_goodbye else message

    member.filter = as_older
    request = edge.write(PUT)
    member.handle(events.Stopping())
    assert (edge.outcome(request).ending, submissions(world)) == (Ending.UNKNOWN, 0)


def test_member_does_not_wait_for_ever_and_then_claims_no_drained_link() -> None:
    world, edge, member = linked(writer=1)
    member.answers_writes = False
    request = edge.write(PUT, seconds=30)
    world.run(0.1)
    member.handle(events.Stopping())
    world.run(6)
    assert edge.got(Goodbye)[-1] == Goodbye("", "this member is stopping", is_drained=False)
    assert (edge.outcome(request).ending, submissions(world)) == (Ending.UNKNOWN, 1)


@pytest.mark.long
@pytest.mark.parametrize("change", ["removed", "replaced", "write-only", "other namespace", "more"])
def test_value_of_a_counter_reaches_only_an_edge_that_may_still_read_it(change: str) -> None:
    world, edge, member = linked()
    world.add_token("counter", permissions=frozenset({Permission.READ, Permission.WRITE}))
    request = open_write(edge, member, COUNT, b"counter")
    rights = {
        "write-only": Rights(write_only=("menu*",)),
        "other namespace": Rights(write=("secrets",)),
        "more": Rights(write=("menu*", "secrets")),
    }
    if change in rights:
        world.set_site("shop", rights[change])
    else:
        world.change_edge(edge.name, **({} if change == "removed" else {"public_key": bytes(32)}))
    answer(member)
    assert edge.outcome(request).ending is (Ending.ACKED if change == "more" else Ending.UNKNOWN)


def test_link_whose_round_trip_has_become_long_is_probed_only_once() -> None:
    world, edge, member = linked(writer=1, members=1)
    world.uplink_ms = 1_400
    endings = []
    for _ in range(3):
        world.run(12)
        endings.append(edge.outcome(edge.write(PUT)).ending)
    assert (endings[1:], probes(member)) == ([Ending.ACKED] * 2, 1)


def test_link_is_probed_again_after_one_quick_write() -> None:
    world, edge, member = linked(writer=1, members=1)
    counts = []
    for uplink_ms in (1_400, 10, 10):
        world.uplink_ms = uplink_ms
        world.run(12)
        edge.outcome(edge.write(PUT))
        counts.append(probes(member))
    assert counts == [1, 1, 2]


def test_one_slow_renewal_does_not_end_the_probes_of_a_link() -> None:
    world, edge, member = linked(writer=1, members=1)
    world.uplink_ms = 1_100
    edge.machine.links.renew_early()
    world.run_until(lambda: member.got(Renew), 30)
    world.uplink_ms = 20
    world.run(3)
    member.links.pop(member.link_to(edge))
    assert edge.outcome(edge.write(PUT)).ending is Ending.ACKED


@pytest.mark.parametrize(("round_trip_ms", "probe_count"), [(600, 1), (2_200, 0)])
def test_new_link_is_probed_unless_a_single_round_trip_is_long(
    round_trip_ms: int, probe_count: int
) -> None:
    world = World()
    edge = world.add_site(2, is_writable=True)[1]
    world.uplink_ms = round_trip_ms // 2
    world.opening_ms = dict.fromkeys(world.nodes, 3 * round_trip_ms)  # also through a tunnel
    edge.outcome(edge.write(PUT))
    world.run_until(lambda: edge.machine.state.open_links(to_members=True), 20)
    world.run(5)
    assert edge.outcome(edge.write(PUT)).ending is Ending.ACKED
    assert probes(world.member) == probe_count
