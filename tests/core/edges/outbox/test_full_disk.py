"""The outbox of an edge whose disk is full."""

import pytest

from kvp2p.core.data.cluster_version import cluster_version_put
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.outbox import NO_WRITE_ID, UNKNOWN_CODE, WriteId
from kvp2p.core.data.row import row_body
from kvp2p.core.edges.messages import OutboxRequest
from kvp2p.core.edges.outbox import unstored
from kvp2p.core.edges.outbox.store import KEPT, free_kept
from kvp2p.core.ids import EpochId
from kvp2p.core.limits import OUTBOX_REFUSALS_MAX
from tests.core.edges.outbox.leader_of_till import SALE, doomed
from tests.core.edges.outbox.tills import (
    LARGE,
    begin,
    drain,
    new_till,
    queue,
    restart,
    restore,
    state,
)
from tests.core.edges.world import EdgeNode, World
from tests.simulator.world.virtual_time import SECOND


@pytest.fixture
def till() -> EdgeNode:
    world = World()
    world.write(cluster_version_put(3, None))
    till = new_till(world)
    world.cut([till], world.members)
    return till


def sell(till: EdgeNode, count: int) -> list[WriteId]:
    """Queue sales that each need a batch of their own."""
    return [queue(till, write) for _ in range(count) for write in (LARGE, SALE)]


def fill(till: EdgeNode) -> None:
    till.is_full, till.has_reserve = True, False
    till.world.cuts.clear()


def counts(till: EdgeNode) -> tuple[int, int]:
    report = till.machine.outbox.report()
    return report.waiting, report.failed


def sold(till: EdgeNode) -> int:
    with till.world.store.read() as txn:
        return int(row_body(txn.row(*SALE.row_key) or b"") or 0)


def test_reserve_takes_receipts_and_no_new_write(till: EdgeNode) -> None:
    write = queue(till, doomed())
    till.is_full = True
    assert till.outcome(begin(till)).code == "disk_full"
    drain(till)
    assert state(till, write) == "precondition_failed"
    assert till.machine.unready_reason() == ""


def test_edge_drains_without_the_reserve_and_stores_the_receipts_later(till: EdgeNode) -> None:
    world = till.world
    writes = [*sell(till, 2), queue(till, doomed())]
    restart(till)
    writes += sell(till, 1)
    fill(till)
    world.run_until(lambda: counts(till) == (0, 1), 90)
    world.run(15)
    sent = sum(len(request.writes) for request in world.member.got(OutboxRequest))
    assert (sold(till), sent) == (3, len(writes))
    report = world.member.machine.contacts["till"].report
    assert (report.outbox.waiting, report.outbox.failed) == (0, 1)
    assert "precondition_failed" in repr(report.failure)
    assert {state(till, write) for write in writes} == {"waiting"}
    assert "outcomes of 7 queued writes" in till.machine.outbox.problems()[0]

    world.cut([till], world.members)
    till.is_full = False
    world.run(3)
    assert [state(till, write) for write in writes] == [
        *["applied"] * 4,
        "precondition_failed",
        *["applied"] * 2,
    ]
    assert (counts(till), till.machine.outbox.problems()) == ((0, 1), [])


def test_restart_on_a_full_disk_doubles_no_write(till: EdgeNode) -> None:
    writes = [queue(till) for _ in range(150)]  # they need two batches
    fill(till)
    for _ in range(2):
        till.world.run_until(lambda: counts(till) == (0, 0), 90)
        restart(till)
    till.world.run_until(lambda: counts(till) == (0, 0), 90)
    till.is_full = False
    till.disk_ns = SECOND
    till.world.run_until(lambda: till.machine.outbox.stored.waiting < len(writes), 5)
    assert till.machine.outbox.stored.waiting == till.machine.outbox.unstored.writes > 0
    assert drain(till) == b"150"
    assert {state(till, write) for write in writes} == {"applied"}


@pytest.mark.parametrize("restarts", [False, True])
def test_only_a_restart_loses_the_outcomes_that_the_cluster_has_forgotten(
    till: EdgeNode, restarts: bool
) -> None:
    writes = [
        queue(till, write) for _ in range(OUTBOX_REFUSALS_MAX + 1) for write in (doomed(), SALE)
    ]
    fill(till)
    till.world.run_until(lambda: counts(till)[0] == 0, 90)
    if restarts:
        restart(till)
    till.is_full = False
    assert drain(till) == b"%d" % (OUTBOX_REFUSALS_MAX + 1)
    assert state(till, writes[0]) == (UNKNOWN_CODE if restarts else "precondition_failed")


def test_drain_waits_when_the_memory_has_too_many_receipts(
    till: EdgeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unstored, "OUTBOX_UNSTORED_RECEIPTS_MAX", 2)
    sell(till, 2)
    fill(till)
    till.world.run_until(lambda: sold(till), 90)
    till.world.run(30)
    assert (counts(till), sold(till)) == ((2, 0), 1)
    assert "have to wait: the disk" in till.machine.outbox.problems()[0]
    till.is_full = False
    assert drain(till) == b"2"


def test_new_epoch_gets_the_writes_whose_receipts_are_not_stored(till: EdgeNode) -> None:
    world = till.world
    writes = sell(till, 2)
    fork, before = world.put(b"shared"), world.store.copy()
    fill(till)
    world.run_until(lambda: counts(till) == (0, 0), 90)
    world.store = world.member.store = before
    with before.write() as txn:
        txn.set_epoch(Epoch(EpochId(b"next"), (fork,)))
    world.run_until(lambda: counts(till) == (4, 0), 90)
    till.is_full = False
    assert drain(till) == b"2"
    assert {state(till, write) for write in writes} == {"applied"}


def test_kept_writes_give_way_to_a_new_one_only_if_that_makes_room(till: EdgeNode) -> None:
    def kept() -> int:
        with till.store.read() as txn:
            return txn.outbox_count(KEPT)

    for _ in range(4):
        queue(till, LARGE)
    drain(till)
    till.is_full = True
    for till.missing_bytes in (0, 5 * len(LARGE.value)):
        assert (till.outcome(begin(till)).code, kept()) == ("disk_full", 4)
    till.missing_bytes = 1
    request = begin(till)
    till.disk_ns = SECOND
    till.world.run_until(lambda: kept() < 4, 5)
    till.is_full = False
    assert (till.outcome(request).code, kept()) == ("", 2)
    with till.store.write() as txn:
        free_kept(txn, 5 * len(LARGE.value))
    assert kept() == 0


def test_receipt_that_was_stored_after_it_was_forgotten_changes_no_count() -> None:
    receipts = unstored.UnstoredReceipts()
    receipts.remove(NO_WRITE_ID)
    assert receipts.writes == 0


@pytest.mark.long
def test_edge_that_cannot_store_a_new_epoch_names_its_disk_and_drains_later(till: EdgeNode) -> None:
    queue(till)
    restore(till.world, till.world.store.copy())
    fill(till)
    till.world.run(60)
    assert "new epoch, because the disk" in till.machine.outbox.sender.obstacle
    till.is_full = False
    assert drain(till) == b"1"
