"""Limits of snapshots: parts are applied in slices, and deleted namespaces are skipped in one
step.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from kvp2p.core.data import system_rows
from kvp2p.core.data.messages import Frame, KeyedRow, RowKey, SnapshotPart, SnapshotRequest
from kvp2p.core.data.vector import EMPTY_VECTOR
from kvp2p.core.transaction import apply as applying
from kvp2p.core.transaction.batches import FrameBatch, SnapshotBatch
from kvp2p.core.transaction.serve import serve
from kvp2p.ids import SYSTEM_NAMESPACE, NamespaceId, Stamp
from kvp2p.limits import FRAME_BYTES_MAX, KEY_BYTES_MAX, SNAPSHOT_PARTS_MAX
from kvp2p.store.memory_store import MemoryStore
from tests.core.harness import (
    SPACE,
    Cluster,
    all_rows,
    apply,
    digest_of,
    frame_of,
    issuer_of,
    new_store,
    recounted_hash,
    tombstone_row,
    value_row,
    vector,
)

SENT: KeyedRow = (SYSTEM_NAMESPACE, b"key4", value_row(4))
LAST_KEY = b"\xff" * KEY_BYTES_MAX


def keys_in(store: MemoryStore) -> list[bytes]:
    return [key for _, key, _ in all_rows(store)]


@pytest.fixture
def _two_rows_a_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applying, "SNAPSHOT_ROWS_COMPARED_MAX", 2)


@pytest.mark.usefixtures("_two_rows_a_slice")
def test_part_of_a_snapshot_is_applied_in_slices_and_the_last_one_raises_the_vector() -> None:
    store = new_store()
    apply(store, FrameBatch(frame_of(0, 1, 2, 3, 4, 5)))
    batch = SnapshotBatch(SnapshotPart(1, None, None, (SENT,), vector(x=5, y=9)), vector(x=5, y=9))
    first = apply(store, batch)
    assert keys_in(store) == [b"key3", b"key4", b"key5"]
    assert first.next_slice == SnapshotBatch(batch.part, batch.end, (SYSTEM_NAMESPACE, b"key2"))
    assert (first.vector, first.uncovered) == (vector(x=5), vector(x=5, y=9)), (
        "the replica lacks rows that its vector covers"
    )
    assert first.state_hash == recounted_hash(store)
    second = apply(store, first.next_slice)
    assert keys_in(store) == [b"key4", b"key5"]
    assert second.next_slice is not None
    third = apply(store, second.next_slice)
    assert keys_in(store) == [b"key4"]
    assert (third.next_slice, third.vector, third.uncovered) == (
        None,
        vector(x=5, y=9),
        EMPTY_VECTOR,
    )
    assert third.state_hash == recounted_hash(store)


@pytest.mark.usefixtures("_two_rows_a_slice")
def test_slice_ends_at_the_end_of_its_part() -> None:
    store = new_store()
    apply(store, FrameBatch(frame_of(0, 1, 2, 3)))
    part = SnapshotPart(1, None, (SYSTEM_NAMESPACE, b"key2"), (), vector(x=9))
    result = apply(store, SnapshotBatch(part, None))
    assert result.next_slice is not None
    assert apply(store, result.next_slice).next_slice is None
    assert keys_in(store) == [b"key3"]


@pytest.mark.usefixtures("_two_rows_a_slice")
def test_node_applies_all_slices_of_a_part_before_the_vector_rises() -> None:
    cluster = Cluster()
    a = cluster.add("a")
    apply(a.store, FrameBatch(frame_of(0, 1, 2, 3, 4, 5)))
    a.start()
    a.connect_peer("z", digest_of(vector(x=9), log_start=vector(x=9)))
    assert a.sent_to("z", SnapshotRequest) == [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)]
    a.hold_disk()
    a.receive("z", SnapshotPart(1, None, None, (SENT,), vector(x=9)))
    for left in ([b"key3", b"key4", b"key5"], [b"key4", b"key5"]):
        a.finish()
        assert keys_in(a.store) == left
        assert len(a.disk) == 1, "the next slice follows"
        assert a.machine.shared.vector == vector(x=5)
    a.finish()
    assert keys_in(a.store) == [b"key4"]
    assert a.machine.shared.vector == vector(x=9)
    assert not a.disk


class Counting:
    """A read transaction that counts the rows that were read."""

    def __init__(self, txn: Any) -> None:
        self.txn = txn
        self.rows_read = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.txn, name)

    def all_rows(self, after: RowKey | None = None) -> Iterator[KeyedRow]:
        for row in self.txn.all_rows(after):
            self.rows_read += 1
            yield row


@contextmanager
def counted(store: MemoryStore) -> Iterator[Any]:
    with store.read() as txn:
        yield Counting(txn)


def space(number: int) -> NamespaceId:
    return NamespaceId(number.to_bytes(16, "big"))


def store_with_deleted(namespaces: list[NamespaceId], rows: int) -> MemoryStore:
    """Return a store with deleted namespaces that are not swept yet."""
    store = new_store()
    tombstones = tuple(
        (SYSTEM_NAMESPACE, system_rows.namespace_key(one), tombstone_row(1)) for one in namespaces
    )
    apply(
        store,
        FrameBatch(Frame(1, issuer_of("x"), Stamp(0), Stamp(1), ((Stamp(1), 0),), tombstones)),
    )
    with store.write() as txn:
        for one in namespaces:
            for number in range(rows):
                txn.put_row(one, b"%d" % number, value_row(1))
            txn.put_row(one, LAST_KEY, value_row(1))
    return store


def test_snapshot_skips_a_deleted_namespace_in_one_step() -> None:
    store = store_with_deleted([SPACE], 500)
    with store.write() as txn:
        txn.put_row(NamespaceId(b"\xff" * 16), b"k", value_row(1))
    with counted(store) as txn:
        (part,) = serve(txn, SnapshotRequest(1, None))
        assert txn.rows_read == 3
    assert isinstance(part, SnapshotPart)
    assert [key for _, key, _ in part.rows] == [system_rows.namespace_key(SPACE), b"k"]
    assert part.upto is None


@pytest.mark.slow
def test_part_of_a_snapshot_skips_a_limited_number_of_deleted_namespaces() -> None:
    """Skipping a namespace takes time too. So each skipped namespace uses up some bytes of the
    limit of a part.
    """
    count = FRAME_BYTES_MAX // 32 + 100
    namespaces = [space(number) for number in range(1, count)]
    store = store_with_deleted(namespaces, 0)
    after: RowKey | None = (SYSTEM_NAMESPACE, LAST_KEY)
    parts: list[SnapshotPart] = []
    while not parts or after is not None:
        with store.read() as txn:
            (part,) = serve(txn, SnapshotRequest(1, after))
        assert isinstance(part, SnapshotPart)
        assert part.rows == ()
        assert part.upto is None or after is None or part.upto > after
        parts.append(part)
        after = part.upto
    assert len(parts) == 2
    assert parts[0].upto is not None
    assert parts[0].upto[0] in namespaces


def test_part_of_a_snapshot_ends_between_a_deleted_namespace_and_a_damaged_row() -> None:
    store = store_with_deleted([SPACE], 3)
    with store.write() as txn:
        txn.put_row(NamespaceId(b"\xff" * 16), b"k", value_row(1)[:-1] + b"!")
    after = (SYSTEM_NAMESPACE, LAST_KEY)
    with store.read() as txn:
        (part,) = serve(txn, SnapshotRequest(1, after))
        assert isinstance(part, SnapshotPart)
        assert (part.rows, part.upto) == ((), (SPACE, LAST_KEY))
        assert list(serve(txn, SnapshotRequest(1, part.upto))) == []
