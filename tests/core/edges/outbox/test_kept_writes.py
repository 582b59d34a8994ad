"""An edge keeps its applied writes, and sends those again that a new epoch has lost."""

import pytest
from msgspec import structs

from kvp2p.core.data.cluster_version import cluster_version_put
from kvp2p.core.data.edges import edge_rewind
from kvp2p.core.data.operations import DeleteNamespace, IdempotencyKey, Put
from kvp2p.core.data.outbox import UNKNOWN_CODE, OutboxEntry, WriteId
from kvp2p.core.edges.events import QueueWrite
from kvp2p.core.edges.messages import OutboxRequest, OutboxResponse, Push
from kvp2p.core.edges.outbox.store import KEPT, find_run, rebuild_outbox
from kvp2p.core.ids import FIRST_EPOCH, EpochId
from kvp2p.core.limits import IDEMPOTENCY_QUEUED_S, OUTBOX_KEEP_S
from tests.core.edges.outbox.leader_of_till import FAILED, SALE, doomed, session_id
from tests.core.edges.outbox.tills import NEXT, drain, new_till, queue, restart, restore, state
from tests.core.edges.world import ACCOUNT, MENU, EdgeNode, World
from tests.simulator.world.virtual_time import SECOND

RECEIPT = IdempotencyKey(b"receipt")


@pytest.fixture
def till() -> EdgeNode:
    world = World()
    world.write(cluster_version_put(3, None))
    return new_till(world)


def kept(edge: EdgeNode) -> list[WriteId]:
    with edge.store.read() as txn:
        return [write for write, _ in txn.outbox(KEPT)]


def queue_receipt(edge: EdgeNode) -> WriteId | str:
    """Return the id of a sale with an idempotency key, or the code of its refusal."""
    request, entry = next(edge.world.numbers), OutboxEntry((SALE,), ACCOUNT, "ab")
    deadline_ns = edge.world.schedule.now_ns + 5 * SECOND
    edge.handle(QueueWrite(request, structs.replace(entry, idempotency_key=RECEIPT), deadline_ns))
    outcome = edge.outcome(request)
    return outcome.code or WriteId(bytes.fromhex(outcome.message))


def stay_away(edge: EdgeNode, seconds: int) -> None:
    edge.stop()
    edge.world.run(seconds)
    edge.start()


def last_is(value: bytes) -> Put:
    return Put(MENU, b"last", value, is_atomic=True)


@pytest.mark.parametrize("sees_lost_writes", [True, False])
def test_lost_writes_are_sent_again_in_order_before_the_waiting_ones(
    till: EdgeNode, sees_lost_writes: bool
) -> None:
    world = till.world
    saved = queue(till)
    drain(till)
    backup = world.store.copy()
    if not sees_lost_writes:
        world.member.filter = lambda _, message: None if isinstance(message, Push) else message
    lost = [queue(till), queue(till, doomed()), queue(till, last_is(b"lost")), queue(till)]
    world.run_until(lambda: not till.machine.outbox.stored.waiting)
    world.member.filter = lambda _, message: message
    restore(world, backup)
    world.run_until(lambda: till.machine.state.enrolment.refusal, 60)
    queue(till, last_is(b"waiting"))
    restart(till)
    world.write(*edge_rewind(NEXT))
    assert (drain(till), till.value(b"last")) == (b"3", b"waiting")
    assert [state(till, write) for write in lost] == ["applied", FAILED, "applied", "applied"]
    with till.store.read() as txn:
        runs = [find_run(txn, write) for write in (saved, lost[0], lost[-1])]
        assert not any(run is None or txn.epoch.has_dropped(run.version) for run in runs)


def test_first_write_of_a_session_is_sent_again(till: EdgeNode) -> None:
    backup = till.world.store.copy()
    queue(till)
    drain(till)
    restore(till.world, backup)
    till.world.write(*edge_rewind(NEXT))
    till.world.run(60)
    assert (till.machine.state.epoch.id, till.value(b"sold")) == (NEXT, b"1")


def test_rewind_can_leave_the_lost_writes_lost(till: EdgeNode) -> None:
    saved = queue(till)
    drain(till)
    backup = till.world.store.copy()
    queue(till)
    assert drain(till) == b"2"
    restore(till.world, backup)
    till.world.write(*edge_rewind(NEXT, resends=False))
    till.world.run(60)
    assert (till.value(b"sold"), kept(till)) == (b"1", [saved])


def begin_epoch(world: World, epoch: bytes) -> None:
    with world.store.write() as txn:
        txn.set_epoch(txn.epoch.forked(EpochId(epoch), txn.position))
    world.put(b"first of the epoch")


@pytest.mark.parametrize(("has_new_epoch", "sold"), [(True, None), (False, b"1")])
def test_only_a_rewind_in_the_same_epoch_ends_the_order_not_to_resend(
    till: EdgeNode, has_new_epoch: bool, sold: bytes | None
) -> None:
    world, backup = till.world, till.world.store.copy()
    queue(till)
    drain(till)
    till.stop()
    restore(world, backup)
    world.write(*edge_rewind(NEXT, resends=False))
    if has_new_epoch:
        begin_epoch(world, b"last")
    world.write(*edge_rewind(EpochId(b"last") if has_new_epoch else NEXT))
    till.start()
    world.run(60)
    assert till.noticed("edge_rewinds")
    assert till.value(b"sold") == sold


def test_order_not_to_resend_does_not_hold_for_later_writes(till: EdgeNode) -> None:
    world = till.world
    world.write(*edge_rewind(FIRST_EPOCH, resends=False))
    backup = world.store.copy()
    queue(till)
    drain(till)
    restore(world, backup)
    world.write(*edge_rewind(NEXT))
    world.run(60)
    assert (till.machine.state.epoch.id, till.value(b"sold")) == (NEXT, b"1")


def test_applied_write_is_kept_for_its_time_by_the_clock_of_the_cluster(till: EdgeNode) -> None:
    write = queue(till)
    drain(till)
    till.clock_error_ms = 2_000 * OUTBOX_KEEP_S
    stay_away(till, OUTBOX_KEEP_S - 100)
    till.world.run(20)
    assert kept(till) == [write]
    till.world.run(100)
    assert (kept(till), state(till, write)) == ([], "applied")


def test_clock_of_the_cluster_alone_removes_no_kept_write(till: EdgeNode) -> None:
    write = queue(till)
    drain(till)
    till.clock_error_ms = -2_000 * OUTBOX_KEEP_S
    stay_away(till, 2 * OUTBOX_KEEP_S)
    till.world.run(20)
    assert (till.lag_ms(), kept(till)) == (0, [write])


def test_without_a_time_to_keep_a_write_stays_until_readers_see_it(till: EdgeNode) -> None:
    till.machine.outbox.keep_s = 0
    till.world.member.filter = lambda _, message: None if isinstance(message, Push) else message
    write = queue(till)
    till.world.run(3)
    assert (kept(till), till.value(b"sold")) == ([write], None)
    till.world.member.filter = lambda _, message: message
    till.world.run_until(lambda: not kept(till), 60)
    assert till.value(b"sold") == b"1"


def test_write_that_changes_no_row_of_the_edge_counts_as_seen_within_seconds(
    till: EdgeNode,
) -> None:
    till.machine.outbox.keep_s = 0
    for _ in range(3):  # the copies change nothing
        queue_receipt(till)
        drain(till)
        till.world.run(5)
        assert kept(till) == []


def test_oldest_kept_writes_make_room_for_new_ones(till: EdgeNode) -> None:
    till.machine.outbox.bytes_max = 3 * OutboxEntry((SALE,), ACCOUNT, "").size
    writes = []
    for _ in range(5):
        writes.append(queue(till))
        drain(till)
    assert kept(till) == writes[2:]
    with till.store.write() as txn:
        totals = txn.outbox_totals
        rebuild_outbox(txn, [])
        assert txn.outbox_totals == totals


def test_direct_write_and_two_queued_copies_count_once(till: EdgeNode) -> None:
    till.world.add_token("reader", permissions=frozenset({"read", "write"}))
    assert till.outcome(till.write(SALE, RECEIPT, token=b"reader")).sums == (1,)
    passed = IdempotencyKey(b"receipt", site="till", may_be_queued=True)
    assert till.world.member.submitted[-1].operations[-1] == passed
    copies = [queue_receipt(till), queue_receipt(till)]
    assert (drain(till), kept(till)) == (b"1", copies)


def test_wrong_clock_does_not_hide_how_long_an_edge_was_away(till: EdgeNode) -> None:
    world = till.world
    world.cut([till], world.members)
    till.clock_error_ms = 2_000 * IDEMPOTENCY_QUEUED_S
    restart(till)
    write = queue_receipt(till)
    stay_away(till, IDEMPOTENCY_QUEUED_S + 1)
    assert isinstance(write, bytes)
    assert (drain(till), state(till, write)) == (None, UNKNOWN_CODE)


def test_member_refuses_a_batch_for_another_epoch(till: EdgeNode) -> None:
    request = OutboxRequest(session_id(1), 1, (("", (SALE,)),), epoch=NEXT)
    till.send(till.link_to(till.world.member), request)
    till.world.run(1)
    assert "another epoch" in till.got(OutboxResponse)[0].message


@pytest.mark.long
def test_edge_stays_with_its_member_while_the_queue_waits(till: EdgeNode) -> None:
    world = till.world
    world.cut([till], world.members)
    write = queue(till)
    world.write(DeleteNamespace(MENU, is_undoable=True))
    world.cuts.clear()
    world.run(30)
    link = till.link_to(world.member)
    world.run(60)
    assert (state(till, write), till.link_to(world.member)) == ("waiting", link)
    assert {response.code for response in till.got(OutboxResponse)} == {"namespace_not_found"}
