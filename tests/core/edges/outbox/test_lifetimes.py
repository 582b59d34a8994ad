"""A write that is sent again after a new epoch keeps the expiries of its first commit."""

import pytest
from msgspec import structs

from kvp2p.core.data.cluster_version import cluster_version_put
from kvp2p.core.data.edges import edge_rewind
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.operations import IdempotencyKey, OutboxHeadV4, Put, check_write
from kvp2p.core.data.row import row_expires_at
from kvp2p.core.edges.messages import OutboxResponse
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import FIRST_EPOCH, EpochId, first_stamp_at, make_version
from kvp2p.core.limits import LEADER_SKEW_MS_MAX
from tests.core.edges.outbox.exports import Office, entry, export
from tests.core.edges.outbox.leader_of_till import KEY, SALE, session_id
from tests.core.edges.outbox.tills import drain, new_till, queue
from tests.core.edges.world import MENU, EdgeNode, World
from tests.simulator.world.memory_store import MemoryStore

VOUCHER = Put(MENU, b"voucher", b"5 euros", expires_in=3_600, is_atomic=True)
RECEIPT = IdempotencyKey(b"receipt")


def expiry_of(store: MemoryStore, key: bytes = VOUCHER.key) -> int:
    with store.read() as txn:
        return row_expires_at(txn.row(MENU, key) or b"")


def till_at(cluster_version: int) -> EdgeNode:
    world = World()
    world.write(cluster_version_put(cluster_version, None))
    return new_till(world)


def restore_and_rewind(till: EdgeNode, backup: MemoryStore, epoch: bytes) -> None:
    world = till.world
    world.store = world.member.store = backup.copy()
    with world.store.write() as txn:
        txn.set_epoch(Epoch(EpochId(epoch), (txn.position,)))
    world.put(b"first of the epoch")
    world.write(*edge_rewind(EpochId(epoch)))
    world.run(60)
    assert till.machine.state.epoch.id == epoch


@pytest.mark.long
@pytest.mark.parametrize("loses_answers", [False, True])
def test_put_keeps_its_expiry_through_two_restores(loses_answers: bool) -> None:
    till = till_at(4)
    world, backup = till.world, till.world.store.copy()
    if loses_answers:
        world.member.filter = lambda _, sent: None if isinstance(sent, OutboxResponse) else sent
    queue(till, VOUCHER)
    world.run(50)
    world.member.filter = lambda _, sent: sent
    world.run_until(lambda: not till.machine.outbox.stored.waiting, 60)
    first_s = expiry_of(world.store)
    queue(till)
    drain(till)
    for epoch in (b"next", b"last"):
        restore_and_rewind(till, backup, epoch)
        assert (expiry_of(world.store), till.value(b"sold")) == (first_s, b"1")


def test_no_time_is_stored_or_sent_before_finalize() -> None:
    till = till_at(3)
    backup = till.world.store.copy()
    queue(till, VOUCHER)
    drain(till)
    restore_and_rewind(till, backup, b"next")
    assert till.value(VOUCHER.key) == VOUCHER.value
    heads = [submit.operations[0] for submit in till.world.member.submitted]
    assert not any(isinstance(head, OutboxHeadV4) for head in heads)


@pytest.fixture
def office() -> Office:
    office = Office()
    office.write(cluster_version_put(4, None))
    return office


def import_again(office: Office, put: Put, ago_s: int) -> int:
    """Import a write that a lost epoch has applied. Return the seconds that its value has left."""
    now_s = office.now().wall_ms // 1_000
    applied = make_version(1, first_stamp_at(1_000 * (now_s - ago_s)), EpochId(b"lost"))
    lost = entry(put, applied=applied, idempotency_key=RECEIPT)
    assert office.run_import(export(lost)) == ["applied"]
    return expiry_of(office.store, put.key) - now_s


@pytest.mark.parametrize("put", [VOUCHER, structs.replace(SALE, expires_in=3_600)])
def test_import_keeps_the_expiry_and_a_repetition_still_matches(office: Office, put: Put) -> None:
    assert import_again(office, put, ago_s=600) == 3_000
    assert office.judge(put, RECEIPT).is_repetition


@pytest.mark.parametrize("put", [VOUCHER, structs.replace(VOUCHER, expires_in=0, expires_at=1)])
def test_value_that_has_expired_since_is_applied_and_stays_hidden(office: Office, put: Put) -> None:
    assert import_again(office, put, ago_s=86_400) == -LEADER_SKEW_MS_MAX // 1_000


def test_key_without_a_lifetime_gets_none_from_the_rest_of_its_write(office: Office) -> None:
    lasting = Put(MENU, b"lasting", b"1", is_atomic=True)
    applied = make_version(1, first_stamp_at(office.now().wall_ms - 600_000), EpochId(b"lost"))
    lost = entry(VOUCHER, applied=applied, idempotency_key=RECEIPT)
    lost = structs.replace(lost, operations=(VOUCHER, lasting))
    assert office.run_import(export(lost)) == ["applied"]
    assert expiry_of(office.store) - office.now().wall_ms // 1_000 in range(2_990, 3_002)
    assert expiry_of(office.store, lasting.key) == 0


def test_time_in_the_future_extends_no_lifetime(office: Office) -> None:
    assert import_again(office, VOUCHER, ago_s=-86_400) in (3_600, 3_601)


def test_head_needs_a_time_for_each_write() -> None:
    head = OutboxHeadV4("till", KEY, session_id(1), 1, (1,), FIRST_EPOCH, first_commits_ms=(1, 2))
    with pytest.raises(RemoteProtocolError, match="a time for each"):
        check_write((head, VOUCHER))
