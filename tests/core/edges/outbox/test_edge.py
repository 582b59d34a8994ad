"""The way of a queued write through the machines of an edge and a publisher."""

import pytest
from msgspec import structs

from kvp2p.core.data.edges import edge_rewind, sessions_removal
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.outbox import UNKNOWN_CODE, OutboxEntry, OutboxReport, OutboxTotals
from kvp2p.core.data.sites import Rights
from kvp2p.core.edges.events import Progress
from kvp2p.core.edges.messages import EdgeMessage, OutboxRequest, OutboxResponse, Renewal
from kvp2p.core.edges.outbox import store
from kvp2p.core.edges.outbox.store import APPLIED, WAITING, rebuild_outbox
from kvp2p.core.ids import FIRST_EPOCH, EpochId
from kvp2p.core.limits import EDGE_WRITES_MAX, OUTBOX_SESSIONS_MAX
from tests.core.edges.outbox.leader_of_till import SALE, doomed, session_id
from tests.core.edges.outbox.tills import LARGE, begin, drain, drop, new_till, queue, restart, state
from tests.core.edges.world import ACCOUNT, SECRETS, EdgeNode, Node, World
from tests.simulator.world.virtual_time import SECOND


@pytest.fixture
def till() -> EdgeNode:
    return new_till(World())


@pytest.mark.long
def test_no_number_of_offline_restarts_makes_a_write_unknown(till: EdgeNode) -> None:
    till.world.cut([till], till.world.members)
    writes = []
    for _ in range(3 * OUTBOX_SESSIONS_MAX):
        till.clock_error_ms -= 60_000
        restart(till)
        writes.append(queue(till))
    assert writes == sorted(writes)
    assert till.value(b"sold") is None
    assert drain(till) == b"%d" % len(writes)
    assert {state(till, write) for write in writes} == {"applied"}
    assert till.machine.outbox.stored.totals.size == 0


def test_edge_leaves_a_member_that_loses_answers_and_doubles_nothing(till: EdgeNode) -> None:
    member = till.world.member
    member.answers_writes = False
    queue(till)
    till.world.run(30)
    assert len(member.got(OutboxRequest)) == 2
    member.answers_writes = True
    assert drain(till) == b"1"


@pytest.mark.long
def test_directory_from_before_dropped_sessions_keeps_its_writes_as_unknown(till: EdgeNode) -> None:
    old = queue(till)
    copy = till.store.copy()
    for _ in range(OUTBOX_SESSIONS_MAX + 2):
        drain(till)
        restart(till)
        queue(till)
    sold = int(drain(till) or 0)

    till.store = copy.copy()
    restart(till)
    new = queue(till)
    assert drain(till) == b"%d" % (sold + 1)
    assert (state(till, old), state(till, new)) == (UNKNOWN_CODE, "applied")

    till.store, till.clock_error_ms = copy, -86_400_000
    restart(till)
    early = queue(till)
    drain(till)
    late = queue(till)
    assert drain(till) == b"%d" % (sold + 2)
    assert (state(till, early), state(till, late)) == (UNKNOWN_CODE, "applied")


def test_rejected_writes_are_kept_and_reported_until_a_retry_or_a_drop(till: EdgeNode) -> None:
    first, second, _ = queue(till, doomed()), queue(till, doomed()), queue(till)
    assert drain(till) == b"1"
    assert till.world.member.machine.contacts["till"].report.outbox == OutboxReport(failed=2)
    assert till.noticed("queued_writes_failed")
    till.machine.outbox.bytes_max = 0
    assert till.outcome(begin(till)).code == "outbox_full"
    assert "is full at" in till.machine.outbox.problems()[0]

    till.world.put(doomed().key)
    again = queue(till, doomed(), replaces=first)
    assert drop(till, again).code == "write_not_found"  # it waits
    assert till.outcome(begin(till, doomed(), replaces=first)).code == "write_not_found"
    assert drop(till, second).code == ""
    drain(till)
    assert [state(till, write) for write in (first, second, again)] == [None, None, "applied"]
    assert till.machine.outbox.stored.totals.size == 0


def test_writes_wait_for_a_leader_and_the_edge_says_why(till: EdgeNode) -> None:
    member = till.world.member
    member.has_leader = False
    queue(till)
    till.world.run(8)
    assert "there is no leader" in till.machine.outbox.problems()[0]
    assert member.machine.contacts["till"].report.outbox.waiting == 1
    member.has_leader = True
    assert drain(till) == b"1"
    assert till.machine.outbox.problems() == []
    assert member.machine.contacts["till"].report.outbox == OutboxReport()


def test_batches_begin_small_and_grow(till: EdgeNode) -> None:
    requests = [begin(till) for _ in range(EDGE_WRITES_MAX + 1)]
    assert till.outcome(requests[-1]).code == "overloaded"
    till.outcome(requests[-2])
    assert drain(till) == b"%d" % EDGE_WRITES_MAX
    sizes = [len(request.writes) for request in till.world.member.got(OutboxRequest)]
    assert sizes[0] < 100 < sizes[1] < sizes[2]
    with till.store.read() as txn:
        assert txn.outbox_count(APPLIED) == 1


def test_edge_refuses_what_it_must_not_queue(till: EdgeNode) -> None:
    assert (
        till.outcome(begin(till, structs.replace(SALE, namespace=SECRETS))).code
        == "member_required"
    )
    assert till.outcome(begin(till, seconds=0)).code == "deadline_passed"
    till.machine.state.unsupported = "its certificate has a critical field"
    assert till.outcome(begin(till)).code == "upgrade_required"


def test_removed_edge_keeps_its_writes_and_takes_no_more(till: EdgeNode) -> None:
    write = queue(till)
    till.world.change_edge("till")
    till.world.write(sessions_removal("till"))
    till.world.run(30)
    assert state(till, write) == "waiting"
    assert till.outcome(begin(till)).code == "member_required"


def test_edge_beyond_a_fork_queues_and_its_rewind_keeps_the_writes(till: EdgeNode) -> None:
    world = till.world
    fork = world.put(b"shared")
    before = world.store.copy()
    world.put(b"lost")
    world.run(3)
    world.store = world.member.store = before
    with before.write() as txn:
        txn.set_epoch(Epoch(EpochId(b"next"), (fork,)))
    world.run_until(lambda: till.machine.state.enrolment.refusal, 60)
    queue(till)
    world.write(*edge_rewind(EpochId(b"next")))
    assert drain(till) == b"1"
    assert till.noticed("edge_rewinds")


@pytest.mark.parametrize(
    "rights",
    [
        Rights(queue=("menu",)),
        Rights(read=("menu", "secrets"), queue=("menu",)),
        Rights(write=("menu",), queue=("menu", "secrets")),
        Rights(read=("menu",), write_only=("secrets",), queue=("secrets",)),
    ],
)
def test_certificate_lists_the_patterns_to_queue_as_writable(
    till: EdgeNode, rights: Rights
) -> None:
    till.world.set_site("till", rights)
    till.world.run(15)
    certified = till.machine.state.rights
    assert certified.queue == rights.queue
    older = structs.replace(certified, queue=())
    assert sorted(older.held) == sorted(rights.held)
    assert sorted(older.write + older.write_only) == sorted(rights.queue)


def test_link_that_ends_while_a_batch_is_read_loses_nothing(till: EdgeNode) -> None:
    till.disk_ns = SECOND
    queue(till)
    till.world.member.close(till.world.member.link_to(till))
    till.world.cut([till], till.world.members)
    till.world.run(5)
    assert drain(till) == b"1"


def test_publisher_submits_few_batches_at_once_and_drops_those_of_closed_links(
    till: EdgeNode,
) -> None:
    world, member = till.world, till.world.member
    member.submitted.clear()
    link = till.link_to(member)
    for session in range(1, 5):
        till.send(link, OutboxRequest(session_id(session), 1, (("", (LARGE,)),), FIRST_EPOCH))
    till.close(link)
    world.run(1)
    assert len(member.submitted) == 2


def test_edge_stays_with_an_overloaded_member(till: EdgeNode) -> None:
    def overloaded(_: Node, message: EdgeMessage) -> EdgeMessage:
        return (
            OutboxResponse(None, "overloaded") if isinstance(message, OutboxResponse) else message
        )

    member = till.world.member
    member.filter = overloaded
    link = till.link_to(member)
    queue(till)
    till.world.run(60)
    assert till.link_to(member) == link


def test_member_that_does_not_show_a_batch_gives_no_receipt(till: EdgeNode) -> None:
    world = till.world
    world.member.store = world.store.copy()
    write = queue(till, doomed())
    world.run(2)
    assert (state(till, write), till.got(OutboxResponse)[0].code) == ("waiting", "not_caught_up")


def test_member_that_stays_behind_gives_the_receipt_of_an_earlier_attempt(till: EdgeNode) -> None:
    world = till.world
    world.member.store = world.store.copy()
    writes = [queue(till), queue(till, doomed())]
    for _ in range(5):
        world.run(2)
        world.member.store = world.store.copy()
    assert [state(till, write) for write in writes] == ["applied", "precondition_failed"]


def test_destroyed_write_is_unknown_and_blocks_no_other(
    till: EdgeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "OUTBOX_APPLIED_RUNS_MAX", 1)
    till.world.cut([till], till.world.members)
    writes = [queue(till) for _ in range(3)]
    with till.store.write() as txn:
        txn.remove_from_outbox(WAITING, writes[1:2])
        txn.set_outbox_totals(OutboxTotals())
        rebuild_outbox(txn, writes[1:2])
    restart(till)
    assert drain(till) == b"2"
    assert [state(till, write) for write in writes] == [None, UNKNOWN_CODE, "applied"]
    totals = till.machine.outbox.stored.totals
    kept_size = 2 * OutboxEntry((SALE,), ACCOUNT, "").size
    assert (totals.size, totals.last, totals.kept_size) == (0, writes[-1], kept_size)


def test_edge_leaves_a_member_without_a_leader_although_bytes_move(till: EdgeNode) -> None:
    till.world.member.has_leader = False
    link = till.link_to(till.world.member)
    queue(till)
    for _ in range(25):
        till.handle(Progress(link))
        till.world.run(1)
    assert link not in till.links


def test_site_without_the_right_gets_one_batch_refused_in_a_second(till: EdgeNode) -> None:
    world = till.world
    world.cut([till], world.members)
    write = queue(till)
    for _ in range(8):
        restart(till)
        queue(till)
    world.set_site("till", Rights(read=("secrets",)))
    world.cuts.clear()
    world.run_until(lambda: till.got(OutboxResponse), 60)
    world.run(3)
    assert len(till.got(OutboxResponse)) <= 5
    drain(till)
    assert state(till, write) == "forbidden"


def test_edge_still_queues_if_its_uplink_fails_during_a_change_of_the_key(till: EdgeNode) -> None:
    till.world.member.filter = lambda _, message: None if type(message) is Renewal else message
    till.world.rotate_key()
    till.world.run(5)
    restart(till)
    assert till.machine.state.certificate is None
    queue(till)


@pytest.mark.long
def test_edge_that_gets_deltas_from_a_neighbour_keeps_dialling_for_its_writes() -> None:
    world = World()
    world.set_site("shop", Rights(queue=("menu",)))
    *_, till = world.add_site(5)
    world.member.filter = lambda peer, message: None if peer is till else message
    queue(till)
    world.run(60)
    dials = set()
    for _ in range(120):
        world.run(1)
        dials |= {link for link in till.machine.state.links.values() if link.is_member}
    assert len(dials) >= 20
