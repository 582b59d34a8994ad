"""Writes and waiting reads through an edge, and what a member checks."""

from unittest import mock

import pytest
from msgspec import structs

from kvp2p.core.data.operations import (
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Put,
    encode_amount,
)
from kvp2p.core.data.row import chunk_id, row_body
from kvp2p.core.data.sites import Rights
from kvp2p.core.data.system_rows import Permission, decode_token, hash_token, namespace_key
from kvp2p.core.edges import events
from kvp2p.core.edges.messages import (
    EdgeMessage,
    EdgeProof,
    More,
    Push,
    UploadChunk,
    WriteRequest,
    WriteResponse,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.limits import EDGE_UPLOADS_MAX
from kvp2p.core.member.events import Await, EndUpload, StageChunk
from tests.core.edges.steps import upload
from tests.core.edges.world import MENU, SECRETS, EdgeNode, World, large_put
from tests.simulator.world.virtual_time import SECOND

PUT = Put(MENU, b"k", b"v")


def writable() -> tuple[World, EdgeNode]:
    world = World()
    edge = world.add_edge("till", is_writable=True)
    world.run(1)
    world.member.submitted.clear()  # the address of the edge
    return world, edge


def wait_for(edge: EdgeNode, version: Version) -> int:
    request = next(edge.world.numbers)
    edge.handle(Await(request, version, edge.world.schedule.now_ns + SECOND))
    return request


def test_client_reads_its_own_write_and_no_relay_sees_its_token() -> None:
    world = World()
    root, edge = world.add_site(2, is_writable=True)
    request = edge.write(PUT)
    assert edge.machine.callers.is_busy
    outcome = edge.outcome(request)
    assert (outcome.ending, outcome.visible, edge.value(b"k")) == (Ending.ACKED, True, b"v")
    assert not root.got(WriteRequest)
    submitted = world.member.submitted[-1]
    assert submitted.token is not None
    assert (submitted.edge, submitted.token.token_hash) == ("e1", hash_token("writer"))
    world.run(65)
    assert len(world.member.machine.sessions) == 1


def test_client_reads_its_own_write_although_the_upstream_withholds() -> None:
    world = World()
    root, edge = world.add_site(2, is_writable=True)
    root.filter = lambda _, message: None if isinstance(message, Push) else message
    assert edge.outcome(edge.write(PUT)).visible


def test_write_that_the_edge_cannot_show_is_acknowledged_as_pending() -> None:
    _, edge = writable()
    edge.is_full = True
    outcome = edge.outcome(edge.write(PUT))
    assert (outcome.ending, outcome.visible) == (Ending.ACKED, False)


def test_linearizable_read_needs_no_token_and_no_writable_edge() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    version = world.put(b"k", namespace=SECRETS)
    assert edge.outcome(edge.write(token=b"")).ending is Ending.ACKED
    assert edge.machine.state.store.position >= version


def test_wait_for_a_version_of_another_namespace_ends_before_the_next_heartbeat() -> None:
    world, edge = writable()
    request = wait_for(edge, world.put(b"k", namespace=SECRETS))
    world.run(0.4)
    assert edge.replies[request].ending is Ending.ACKED
    assert edge.outcome(wait_for(edge, Version(b"\x7f" * 20))).code == "not_caught_up"


@pytest.mark.parametrize(
    ("operation", "token", "code"),
    [
        (PUT, b"", "unauthorized"),
        (PUT, hash_token("writer"), "unauthorized"),
        (PUT, b"expired", "unauthorized"),
        (PUT, b"reader", "forbidden"),
        (Put(SECRETS, b"k", b"v"), b"writer", "member_required"),
        (Put(SYSTEM_NAMESPACE, b"voters", b"{}"), b"writer", "member_required"),
        (DeleteNamespace(MENU), b"writer", "forbidden"),
        (
            Put(MENU, b"k", large_put(b"k", b"v")[0].value + bytes(53), is_object=True),
            b"writer",
            "forbidden",
        ),
    ],
)
def test_member_refuses_what_token_or_edge_does_not_permit(
    operation: Operation, token: bytes, code: str
) -> None:
    world, edge = writable()
    world.add_token("expired", expires_at=1)
    world.add_token("reader", permissions=frozenset({Permission.READ}))
    assert edge.outcome(edge.write(operation, token=token)).code == code
    assert not world.member.submitted


def test_token_is_never_wider_at_an_edge_than_at_a_member() -> None:
    world, edge = writable()
    both = frozenset({Permission.READ, Permission.WRITE})
    elsewhere = frozenset({SECRETS})
    key = world.add_token("reads", permissions=both, only_in={Permission.WRITE: elsewhere})
    world.add_token("writes", permissions=both, only_in={Permission.READ: elsewhere})
    world.run(1)
    with edge.store.read() as txn:
        reduced = decode_token(key, row_body(txn.row(SYSTEM_NAMESPACE, key) or b""))
    assert reduced.only_in == {Permission.WRITE: frozenset()}
    assert reduced.allows(Permission.READ, MENU, None)
    assert not reduced.allows(Permission.WRITE, MENU, None)
    counter = Put(MENU, b"n", encode_amount(0), is_atomic=True, is_increment=True)
    assert edge.outcome(edge.write(PUT, token=b"reads")).code == "forbidden"
    assert edge.outcome(edge.write(counter, token=b"writes")).code == "forbidden"
    assert not world.member.submitted
    assert edge.outcome(edge.write(PUT, token=b"writes")).ending is Ending.ACKED


def test_member_checks_each_key_against_the_prefixes_of_the_token() -> None:
    world, edge = writable()
    world.add_token("limited", prefixes=(b"k",))
    for other in (Put(MENU, b"other", b"v"), Delete(MENU, b"other")):
        assert edge.outcome(edge.write(PUT, other, token=b"limited")).code == "forbidden"
    assert not world.member.submitted
    assert edge.outcome(edge.write(PUT, token=b"limited")).ending is Ending.ACKED


def test_edge_that_is_not_writable_cannot_write_even_if_it_lies() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    world.member.submitted.clear()
    refusal = edge.outcome(edge.write(PUT))
    assert (refusal.code, "site grant" in refusal.message) == ("member_required", True)
    state = edge.machine.state
    assert state.certificate is not None
    state.certificate = structs.replace(state.certificate, rights=Rights(write=("*",)))
    assert edge.outcome(edge.write(PUT)).code == "member_required"
    assert edge.outcome(upload(edge, [b"chunk"])[0]) == refusal
    assert (len(world.member.got(WriteRequest)), world.member.submitted) == (1, [])


def test_removed_edge_refuses_a_linearizable_read_for_good() -> None:
    world, edge = writable()
    world.change_edge("till")
    world.run_until(edge.machine.unready_reason, 20)
    refusal = edge.outcome(edge.write())
    assert (refusal.code, "edge was removed" in refusal.message) == ("member_required", True)


@pytest.mark.parametrize("is_silent", [False, True])
def test_write_without_a_member_is_refused_and_never_sent(*, is_silent: bool) -> None:
    world, edge = writable()
    world.member.stop(is_silent=is_silent)
    world.run(3)
    short, usual = edge.write(PUT, seconds=1), edge.write(PUT)
    assert (edge.outcome(short).code, edge.outcome(usual).code) == ("deadline_passed", "no_leader")


@pytest.mark.parametrize("is_silent", [False, True])
def test_write_without_an_answer_is_unknown_only_after_its_deadline(*, is_silent: bool) -> None:
    world, edge = writable()
    world.member.answers_writes = False
    deadline_ns = world.schedule.now_ns + 5 * SECOND
    write, read = edge.write(PUT), edge.write()
    world.run(0.1)
    world.member.stop(is_silent=is_silent)
    assert edge.outcome(write).ending is Ending.UNKNOWN
    assert world.schedule.now_ns == deadline_ns >= world.member.submitted[0].deadline_ns
    assert edge.outcome(read).ending is Ending.REFUSED
    assert len(world.member.got(WriteRequest)) == 2


def test_answer_after_the_deadline_is_ignored() -> None:
    world, edge = writable()
    request = edge.write(PUT, seconds=0.03)
    world.member.send(world.member.link_to(edge), More())  # so the link stays
    assert edge.outcome(request).ending is Ending.UNKNOWN
    world.run(0.1)
    assert edge.got(WriteResponse)


def test_link_that_brings_nothing_during_a_write_is_closed() -> None:
    world = World()
    _, edge = world.add_site(2, is_writable=True)
    assert edge.outcome(edge.write(PUT)).ending is Ending.ACKED
    world.member.links.pop(world.member.link_to(edge))  # a NAT has forgotten the connection
    assert edge.outcome(edge.write(PUT)).ending is Ending.UNKNOWN
    assert edge.outcome(edge.write(PUT)).ending is Ending.ACKED


@pytest.mark.long
def test_deadline_stays_useful_on_a_link_that_is_old() -> None:
    world, edge = writable()
    world.run(1_500)
    assert edge.outcome(edge.write(PUT)).ending is Ending.ACKED
    assert world.member.submitted[0].deadline_ns > world.schedule.now_ns + 4.5 * SECOND


def test_large_value_is_uploaded_and_shown() -> None:
    world, edge = writable()
    put, contents = large_put(b"k", bytes(range(251)) * 8_000)
    assert [edge.outcome(request).ending for request in upload(edge, contents)] == [
        Ending.ACKED
    ] * 8
    assert edge.outcome(edge.write(put)).visible
    assert edge.value(b"k") == put.value
    edge.handle(EndUpload(7))
    edge.handle(EndUpload(7))
    world.run(0.1)
    assert len(world.member.ended_uploads) == 1


def test_write_cannot_list_chunks_that_the_edge_has_not_uploaded() -> None:
    world, edge = writable()
    world.put_large(b"secret", bytes(300_000), SECRETS)
    put, _ = large_put(b"k", bytes(300_000))
    assert edge.outcome(edge.write(put)).ending is Ending.REFUSED
    assert not world.member.submitted


def test_uploads_end_with_their_link() -> None:
    world, edge = writable()
    edge.handle(EndUpload(1))
    upload(edge, [b"chunk"])
    world.run(0.0205)
    world.member.handle(events.LinkEnded(world.member.link_to(edge)))
    world.member.handle(events.LinkEnded(10**6))
    world.run(0.1)
    assert len(world.member.ended_uploads) == 1
    assert not edge.got(WriteResponse)


def test_chunk_that_waits_for_a_link_is_not_sent_after_its_upload_has_ended() -> None:
    world = World()
    _, edge = world.add_site(2, is_writable=True)
    (ended,) = upload(edge, [b"ended"])
    edge.handle(StageChunk(other := next(world.numbers), 8, chunk_id(b"other"), b"other"))
    write = edge.write(PUT)
    edge.handle(EndUpload(7))
    assert [edge.outcome(request).code for request in (other, write)] == ["", ""]
    assert [chunk.upload for chunk in world.member.got(UploadChunk)] == [8]
    assert edge.outcome(ended).ending is Ending.REFUSED


def test_upload_ends_at_its_member_after_the_writes_have_moved_to_another_member() -> None:
    world = World(member_count=3)
    edge = world.add_edge("till", is_writable=True)
    world.run(100)
    assert edge.outcome(upload(edge, [b"chunk"])[0]).ending is Ending.ACKED
    (first,) = (member for member in world.members if member.got(UploadChunk))
    stalled = edge.link_to(first)
    world.opening_ms[first.url] = 60_000
    held: list[EdgeMessage] = []
    deliver = edge.deliver

    def hold_back(number: int, message: EdgeMessage) -> None:
        if number == stalled:
            held.append(message)
        elif not isinstance(message, Push):
            deliver(number, message)

    with mock.patch.object(edge, "deliver", hold_back):
        for _ in range(35):
            edge.write(PUT)
            world.run(0.1)
    assert any(member.got(WriteRequest) for member in world.members if member is not first)
    for message in held:
        edge.deliver(stalled, message)
    world.run(0.5)
    edge.handle(EndUpload(7))
    world.run(1)
    assert edge.link_to(first) == stalled
    assert len(first.ended_uploads) == 1


def test_waiting_requests_are_limited_on_both_sides(monkeypatch: pytest.MonkeyPatch) -> None:
    world, edge = writable()
    monkeypatch.setattr("kvp2p.core.edges.publisher.edge_writes.EDGE_UPLOAD_CHUNKS_MAX", 1)
    assert [edge.outcome(request).code for request in upload(edge, [b"a", b"b"])] == [
        "",
        "overloaded",
    ]
    monkeypatch.setattr("kvp2p.core.edges.publisher.edge_writes.EDGE_WRITES_MAX", 1)
    monkeypatch.setattr("kvp2p.core.edges.edge.caller_requests.EDGE_WRITES_MAX", 2)
    requests = [edge.write(PUT), edge.write(PUT), edge.write(PUT), wait_for(edge, world.put(b"x"))]
    assert [edge.outcome(request).code for request in requests] == ["", *["overloaded"] * 3]
    assert (len(world.member.got(WriteRequest)), len(world.member.got(UploadChunk))) == (2, 2)


def test_more_links_let_a_stolen_edge_upload_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    world, edge = writable()
    copy = EdgeNode(world, "copy", edge.store.copy(), edge.secret)
    world.run(5)
    monkeypatch.setattr("kvp2p.core.edges.publisher.edge_writes.EDGE_UPLOAD_CHUNKS_MAX", 1)
    assert edge.outcome(upload(edge, [b"a"])[0]).code == ""
    assert copy.outcome(upload(copy, [b"b"])[0]).code == "overloaded"
    edge.handle(EndUpload(7))
    assert copy.outcome(upload(copy, [b"b"])[0]).code == ""


@pytest.mark.parametrize("writer", [0, 1], ids=["root", "leaf"])
def test_edge_leaves_a_member_without_a_leader_after_its_last_answer(writer: int) -> None:
    world = World(2)
    edge = world.add_site(2, is_writable=True)[writer]
    edge.outcome(edge.write(PUT))
    world.run(6)
    next(member for member in world.members if member.got(WriteRequest)).has_leader = False
    for request in [edge.write(PUT), edge.write(PUT)]:
        assert edge.outcome(request).message == "the member member says: there is no leader"
    assert edge.outcome(edge.write(PUT)).ending is Ending.ACKED


def test_edge_does_not_dial_for_each_write_while_no_member_has_a_leader() -> None:
    world, edge = writable()
    world.member.has_leader = False
    for _ in range(50):
        assert edge.outcome(edge.write(PUT)).code == "no_leader"
    assert len(world.member.got(EdgeProof)) == 1


def test_member_without_a_leader_may_end_before_its_last_answer() -> None:
    world, edge = writable()
    world.run(6)
    world.member.has_leader = False
    first = edge.write(PUT)
    world.run(0.03)
    second = edge.write(PUT)
    world.member.stop()
    world.run(20)
    assert [edge.outcome(request).ending for request in (first, second)] == [
        Ending.REFUSED,
        Ending.UNKNOWN,
    ]


def test_edge_has_a_limited_number_of_uploads_however_small() -> None:
    world, edge = writable()

    def begin(number: int) -> str:
        edge.handle(StageChunk(request := next(world.numbers), number, chunk_id(b"x"), b"x"))
        return edge.outcome(request).code

    assert not any(map(begin, range(EDGE_UPLOADS_MAX)))
    assert (begin(0), begin(EDGE_UPLOADS_MAX)) == ("", "overloaded")
    edge.handle(EndUpload(0))
    assert begin(EDGE_UPLOADS_MAX) == ""


def test_linearizable_reads_share_a_request_that_begins_after_them() -> None:
    world, edge = writable()
    requests = [edge.write() for _ in range(100)]
    assert {edge.outcome(request).ending for request in requests} == {Ending.ACKED}
    assert len(world.member.submitted) == 2


@pytest.mark.parametrize(("name", "code"), [("note?", ""), ("hours", "upgrade_required")])
def test_token_of_a_later_release_reaches_an_edge_whole_and_cannot_write_if_critical(
    name: str, code: str
) -> None:
    world, edge = writable()
    key = world.add_token(name, MENU, SECRETS, unknown=((name, "1"),))
    assert edge.outcome(edge.write(PUT, token=name.encode())).code == code
    world.run(1)
    with edge.store.read() as txn:
        token = decode_token(key, row_body(txn.row(SYSTEM_NAMESPACE, key) or b""))
    assert (token.namespaces, token.unknown) == (frozenset({MENU}), ((name, "1"),))


def test_namespace_with_a_critical_field_takes_no_writes_but_still_reaches_an_edge() -> None:
    world, edge = writable()
    key = namespace_key(MENU)
    value = row_body(world.system_row(key) or b"").replace(b"{", b'{"codec":"zstd",', 1)
    world.write(Put(SYSTEM_NAMESPACE, key, value))
    assert edge.outcome(edge.write(PUT)).code == "upgrade_required"
    world.put(b"later")
    world.run_until(lambda: edge.value(b"later"))
    with edge.store.read() as txn:
        assert txn.row(SYSTEM_NAMESPACE, key) == world.system_row(key)
