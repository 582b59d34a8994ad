"""Limits of snapshots: parts are applied in slices, and deleted namespaces are skipped in one
step.
"""

import pytest

from kvp2p.core.data import system_rows
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.messages import SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import DeleteNamespace
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId
from kvp2p.core.limits import ENTRY_BYTES_MAX, KEY_BYTES_MAX
from kvp2p.core.state import apply as applying
from kvp2p.core.state.batches import SnapshotBatch
from kvp2p.core.state.serving.requests import serve
from tests.core.harness import (
    SPACE,
    Cluster,
    all_rows,
    answer,
    apply,
    digest_of,
    first_request,
    log_entry,
    new_store,
    recounted_hash,
    tombstone_row,
    value_at,
    value_row,
    version,
)
from tests.core.logs import Log, keys_in, receive, snapshot
from tests.core.lost_rows import lose_row
from tests.simulator.world.memory_store import MemoryStore

SENT: KeyedRow = (SYSTEM_NAMESPACE, b"key4", value_row(4))
LAST_SPACE = NamespaceId(b"\xff" * 16)
LAST_KEY = b"\xff" * KEY_BYTES_MAX


@pytest.fixture
def _two_rows_a_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applying, "SNAPSHOT_ROWS_COMPARED_MAX", 2)


@pytest.mark.usefixtures("_two_rows_a_slice")
def test_part_of_a_snapshot_is_applied_in_slices_and_the_last_one_raises_the_position() -> None:
    store = new_store()
    receive(store, log_entry(0, 1, 2, 3, 4, 5))
    batch = SnapshotBatch(SnapshotPart(1, None, None, (SENT,), version(9)), version(9))
    first = apply(store, batch)
    assert keys_in(store) == [b"key3", b"key4", b"key5"]
    assert first.rest == SnapshotBatch(batch.part, batch.end, (SYSTEM_NAMESPACE, b"key2"))
    assert (first.state.tail.position, first.state.uncovered) == (version(5), version(9)), (
        "the replica lacks rows that its position covers"
    )
    assert first.state.state_hash == recounted_hash(store)
    second = apply(store, first.rest)
    assert keys_in(store) == [b"key4", b"key5"]
    assert second.rest is not None
    third = apply(store, second.rest)
    assert keys_in(store) == [b"key4"]
    assert (third.rest, third.state.tail.position, third.state.uncovered) == (
        None,
        version(9),
        VERSION_ZERO,
    )
    assert third.state.state_hash == recounted_hash(store)


@pytest.mark.usefixtures("_two_rows_a_slice")
def test_slice_ends_at_the_end_of_its_part() -> None:
    store = new_store()
    receive(store, log_entry(0, 1, 2, 3))
    part = SnapshotPart(1, None, (SYSTEM_NAMESPACE, b"key2"), (), version(9))
    result = apply(store, SnapshotBatch(part, None))
    assert result.rest is not None
    assert apply(store, result.rest).rest is None
    assert keys_in(store) == [b"key3"]


@pytest.mark.usefixtures("_two_rows_a_slice")
def test_node_applies_all_slices_of_a_part_before_the_position_rises() -> None:
    cluster = Cluster()
    a = cluster.add("a")
    receive(a.store, log_entry(0, 1, 2, 3, 4, 5))
    a.start()
    a.connect_peer("z", digest_of(version(9), log_start=version(9)))
    assert a.sent_to("z", SnapshotRequest) == [first_request(a, 1)]
    a.hold_disk()
    a.receive("z", SnapshotPart(1, None, None, (SENT,), version(9)))
    for left in ([b"key3", b"key4", b"key5"], [b"key4", b"key5"]):
        a.finish()
        assert keys_in(a.store) == left
        assert len(a.disk) == 1, "the next slice follows"
        assert a.position == version(5)
    a.finish()
    assert keys_in(a.store) == [b"key4"]
    assert a.position == version(9)


@pytest.mark.usefixtures("_two_rows_a_slice")
def test_rows_of_a_new_namespace_are_stored_while_the_part_before_is_still_compared() -> None:
    a = Cluster().add("a", store=receive(new_store(), log_entry(0, 1, 2, 3, 4, 5)))
    a.connect_peer("z", digest_of(9, log_start=version(9)))
    made = (SYSTEM_NAMESPACE, system_rows.namespace_key(SPACE), value_row(6))
    row = (SPACE, b"k", value_row(7))
    a.hold_disk()
    a.receive("z", SnapshotPart(1, None, made[:2], (made,), version(9)))
    a.finish()
    a.finish()
    assert a.disk, "the first part is still compared when the next request leaves"
    a.receive("z", SnapshotPart(1, made[:2], row[:2], (row,), version(9)))
    a.receive("z", SnapshotPart(1, row[:2], None, (), version(9)))
    a.release_disk()
    assert (a.position, all_rows(a.store)) == (version(9), [made, row])


def space(number: int) -> NamespaceId:
    return NamespaceId(number.to_bytes(16, "big"))


def store_with_deleted(namespaces: list[NamespaceId], rows: int) -> MemoryStore:
    """Return a store with deleted namespaces that are not swept yet."""
    store = new_store()
    with store.write() as txn:
        for namespace in namespaces:
            txn.put_row(*deletion_of(namespace))
            for number in range(rows):
                txn.put_row(namespace, b"%d" % number, value_row(1))
    return store


def deletion_of(namespace: NamespaceId) -> KeyedRow:
    return SYSTEM_NAMESPACE, system_rows.namespace_key(namespace), tombstone_row(2)


def test_snapshot_has_the_tombstone_of_a_deleted_namespace_in_place_of_its_rows() -> None:
    store = store_with_deleted([SPACE], 500)
    with store.write() as txn:
        txn.put_row(SYSTEM_NAMESPACE, system_rows.namespace_key(LAST_SPACE), value_row(1))
        txn.put_row(SYSTEM_NAMESPACE, system_rows.NAMESPACE_PREFIX + b"invalid", value_row(1))
        txn.put_row(LAST_SPACE, b"k", value_row(1))
    (part,) = answer(store, SnapshotRequest(1, (SYSTEM_NAMESPACE, LAST_KEY)))
    assert isinstance(part, SnapshotPart)
    assert (part.rows, part.upto) == (((LAST_SPACE, b"k", value_row(1)),), None)
    assert part.deleted == (deletion_of(SPACE),)


def test_tombstones_of_namespaces_count_towards_the_size_of_a_part() -> None:
    namespaces = [space(number) for number in range(1, ENTRY_BYTES_MAX // 100)]
    parts = snapshot(store_with_deleted(namespaces, 0))
    assert [row for part in parts for row in part.deleted] == list(map(deletion_of, namespaces))
    assert sum(bool(part.deleted) for part in parts) > 1


def test_namespace_that_is_deleted_during_a_snapshot_never_shows_a_key_again() -> None:
    log = Log()
    log.put(b"k", b"first")
    store = log.store.copy()
    (whole,) = snapshot(log.store)
    system_end = (SYSTEM_NAMESPACE, LAST_KEY)
    system_part = SnapshotPart(1, None, system_end, whole.rows[:-1], log.position)
    log.put(b"k", b"second")
    log.write(DeleteNamespace(SPACE))
    (last,) = answer(log.store, SnapshotRequest(1, system_end))
    assert isinstance(last, SnapshotPart)
    apply(store, SnapshotBatch(system_part, None))
    apply(store, SnapshotBatch(last, system_part.position))
    assert value_at(store, b"k", SPACE) is None
    for entry in log.entries[-2:]:  # from the node's own tail
        assert value_at(receive(store, entry), b"k", SPACE) is None
    assert all_rows(store) == all_rows(log.store)[:1]


def test_part_of_a_snapshot_ends_between_a_deleted_namespace_and_a_lost_row() -> None:
    store = store_with_deleted([SPACE], 3)
    with store.write() as txn:
        txn.put_row(SYSTEM_NAMESPACE, system_rows.namespace_key(LAST_SPACE), value_row(1))
    lose_row(store, LAST_SPACE, b"k")
    after = (SYSTEM_NAMESPACE, LAST_KEY)
    with store.read() as txn:
        (part,) = serve(txn, SnapshotRequest(1, after))
        assert isinstance(part, SnapshotPart)
        assert (part.rows, part.upto) == ((), (SPACE, LAST_KEY))
        assert list(serve(txn, SnapshotRequest(1, part.upto))) == []
