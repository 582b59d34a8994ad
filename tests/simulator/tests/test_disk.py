"""The simulated disk loses only what was not synced."""

import pytest

from kvp2p.core.ids import AccountId, ClusterId, NodeId
from kvp2p.core.state.batches import Batch, BatchResult, NodeStateBatch
from kvp2p.core.state.store_port import Identity, TermVote
from tests.simulator.seeds import Seeds
from tests.simulator.world.disk import Disk
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.virtual_time import SECOND, Schedule


class DiskUnderTest:
    """A disk, and the tickets of the batches that it has reported."""

    def __init__(self) -> None:
        self.schedule = Schedule()
        identity = Identity(ClusterId(bytes(16)), AccountId(bytes(16)), NodeId(bytes(16)), "n1")
        self.disk = Disk(self.schedule, Seeds(1).random("disk"), MemoryStore(identity), 10.0)
        self.reported: list[int] = []
        self.failed: list[int] = []

    def submit(self, *numbers: int) -> None:
        for number in numbers:
            batch = NodeStateBatch(TermVote(number), may_use_reserve=False)
            self.disk.submit(number, batch, self.on_persisted, self.failed.append)

    def on_persisted(self, ticket: int, batch: Batch, result: BatchResult) -> None:
        self.reported.append(ticket)
        assert batch == NodeStateBatch(TermVote(ticket), may_use_reserve=False)

    def stored(self) -> int:
        with self.disk.store.read() as txn:
            return txn.term_vote.term

    def run(self) -> None:
        self.schedule.run_until(self.schedule.now_ns + SECOND)


def test_batches_become_durable_in_order_and_share_syncs() -> None:
    disk_under_test = DiskUnderTest()
    disk_under_test.submit(1, 2, 3)
    assert (disk_under_test.reported, disk_under_test.stored()) == ([], 0), (
        "nothing is durable or visible before its sync"
    )
    disk_under_test.run()
    assert (disk_under_test.reported, disk_under_test.stored()) == ([1, 2, 3], 3)
    assert disk_under_test.disk.syncs == 2, "the others arrived during the sync of the first"


@pytest.mark.parametrize(("share_kept", "kept"), [(0.0, 0), (0.5, 2), (1.0, 4)])
def test_crash_keeps_only_the_first_batches_in_flight(share_kept: float, kept: int) -> None:
    disk_under_test = DiskUnderTest()
    disk_under_test.submit(1, 2, 3, 4)
    on_disk, lost = disk_under_test.disk.crash(share_kept)
    assert (len(on_disk), len(lost)) == (kept, 4 - kept)
    disk_under_test.run()
    assert (disk_under_test.reported, disk_under_test.stored()) == ([], kept)


def test_crash_never_loses_a_synced_batch() -> None:
    disk_under_test = DiskUnderTest()
    disk_under_test.submit(1)
    disk_under_test.run()
    disk_under_test.submit(2)
    disk_under_test.disk.crash(0.0)
    disk_under_test.submit(2)
    disk_under_test.run()
    assert (disk_under_test.reported, disk_under_test.stored()) == ([1, 2], 2)


def test_process_that_ends_during_a_callback_gets_no_further_callbacks() -> None:
    disk_under_test = DiskUnderTest()
    reported: list[int] = []

    def on_persisted(ticket: int, batch: Batch, result: BatchResult) -> None:
        reported.append(ticket)
        disk_under_test.disk.crash(0.0)

    disk_under_test.disk.submit(1, NodeStateBatch(), lambda *_: None, reported.append)
    disk_under_test.disk.submit(2, NodeStateBatch(), on_persisted, reported.append)
    disk_under_test.disk.submit(3, NodeStateBatch(), on_persisted, reported.append)
    disk_under_test.run()
    assert reported == [2]


def test_full_disk_rejects_batches_and_stays_unchanged() -> None:
    disk_under_test = DiskUnderTest()
    disk_under_test.disk.is_full = True
    disk_under_test.submit(1, 2)
    disk_under_test.run()
    assert (disk_under_test.failed, disk_under_test.reported, disk_under_test.stored()) == (
        [1, 2],
        [],
        0,
    )
    disk_under_test.disk.is_full = False
    disk_under_test.submit(3)
    disk_under_test.run()
    assert (disk_under_test.failed, disk_under_test.reported, disk_under_test.stored()) == (
        [1, 2],
        [3],
        3,
    )
    disk_under_test.disk.is_full = True
    disk_under_test.submit(4)
    assert len(disk_under_test.disk.crash(1.0)[1]) == 1


def test_disk_can_be_replaced_by_an_older_copy() -> None:
    disk_under_test = DiskUnderTest()
    disk_under_test.submit(1)
    disk_under_test.run()
    copy = disk_under_test.disk.store.copy()
    disk_under_test.submit(2)
    disk_under_test.run()
    disk_under_test.disk.replace(copy)
    assert (disk_under_test.stored(), disk_under_test.disk.generation) == (1, 1)


def test_fault_can_strike_when_a_batch_is_submitted() -> None:
    disk_under_test = DiskUnderTest()
    struck: list[int] = []
    disk_under_test.disk.on_next_submit = lambda: struck.append(len(disk_under_test.disk.waiting))
    disk_under_test.submit(1, 2)
    assert struck == [1], "it is called once, with the batch in flight"
