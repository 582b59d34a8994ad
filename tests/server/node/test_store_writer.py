"""The store writer: which batches share a sync, and their results when the disk is slow, full or
failing.
"""

import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import repeat
from pathlib import Path
from typing import NoReturn

import pytest
import trio

from kvp2p.core.data.log_entry import entry_of
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.errors import StoreError, StoreFull
from kvp2p.core.ids import (
    FIRST_EPOCH,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    NodeId,
    Stamp,
    Version,
    make_version,
)
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import ApplyBatch, Batch, BatchResult, NodeStateBatch
from kvp2p.server.node.member_driver import BatchOutcome
from kvp2p.server.node.store_writer import StoreWriter
from tests.server.node.fake_mesh import GatedStore, make_store
from tests.waiting import until

NODE = NodeId(b"n" * 16)
ROOM = 1 << 40
Writer = StoreWriter[Batch, BatchResult]


class Disk:
    """Tells the store how much space is free. A test sets the next answers."""

    def __init__(self) -> None:
        self.answers: Iterator[int] = iter(())

    def free(self) -> int:
        return next(self.answers, ROOM)


class Results:
    """Records the results that a writer reports, in order."""

    def __init__(self) -> None:
        self.items: list[tuple[int, BatchOutcome]] = []

    def __call__(self, results: Sequence[tuple[int, BatchOutcome]]) -> None:
        self.items += results

    @property
    def tickets(self) -> list[int]:
        return [ticket for ticket, _ in self.items]


@pytest.fixture
def disk() -> Disk:
    return Disk()


@pytest.fixture
def store(tmp_path: Path, disk: Disk) -> Iterator[GatedStore]:
    made = make_store(tmp_path / "store", NODE, free=disk.free)
    yield made
    made.close()


def position(number: int) -> Version:
    return make_version(1, Stamp(number), FIRST_EPOCH) if number else VERSION_ZERO


def a_batch(number: int, after: int = 0, kind: Kind = Kind.VALUE) -> Batch:
    """Return a batch that applies the position `number`, which follows `after`."""
    version = position(number)
    row = (SYSTEM_NAMESPACE, b"key-%d" % number, encode_row(kind, b"", None, 0, version))
    entry = entry_of(position(after), version, {Stamp(number): row})
    return ApplyBatch((entry,), may_use_reserve=kind is Kind.TOMBSTONE)


def keys_in(store: GatedStore) -> list[bytes]:
    with store.read() as txn:
        return sorted(key for key, _ in txn.rows(SYSTEM_NAMESPACE))


@asynccontextmanager
async def running(writer: Writer) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        await nursery.start(writer.run)
        yield
        nursery.cancel_scope.cancel()


async def submit_while_the_disk_is_busy(writer: Writer, store: GatedStore, count: int) -> None:
    """Submit batch 0, wait until the disk is busy with it, then submit batches 1 to `count`."""
    store.close_gate()
    began = store.began
    writer.submit(0, a_batch(1_000))
    await until(lambda: store.began > began)
    for number in range(1, count + 1):
        writer.submit(number, a_batch(1_000 + number, 999 + number))


async def test_batches_queued_during_a_sync_share_the_next_sync(store: GatedStore) -> None:
    results = Results()
    writer = Writer(store, apply_batch, results)
    async with running(writer):
        await submit_while_the_disk_is_busy(writer, store, 40)
        assert results.items == [], "no result before the batch is durable [I5]"
        store.open_gate()
        await until(lambda: len(results.items) == 41)
    assert results.tickets == list(range(41))
    assert all(isinstance(outcome, BatchResult) for _, outcome in results.items)
    assert (writer.syncs, store.began) == (2, 2)
    assert len(keys_in(store)) == 41


async def test_batches_of_one_scheduler_round_share_a_sync(store: GatedStore) -> None:
    results = Results()
    writer = Writer(store, apply_batch, results)
    async with running(writer):
        writer.submit(1, a_batch(1))
        threading.Event().wait(0.02)  # the thread could run now
        writer.submit(2, a_batch(2, 1))
        await until(lambda: len(results.items) == 2)
    assert writer.syncs == 1


async def test_result_is_reported_after_readers_can_see_the_rows(store: GatedStore) -> None:
    seen: list[bool] = []
    writer = Writer(store, apply_batch, lambda _: seen.append(b"key-7" in keys_in(store)))
    async with running(writer):
        writer.submit(1, a_batch(7))
        await until(lambda: bool(seen))
    assert seen == [True]


async def test_group_size_is_limited_and_results_keep_their_order(store: GatedStore) -> None:
    results = Results()
    writer = Writer(store, apply_batch, results)
    async with running(writer):
        await submit_while_the_disk_is_busy(writer, store, 300)
        store.open_gate()
        await until(lambda: len(results.items) == 301)
    assert results.tickets == list(range(301))
    assert writer.syncs == 3


async def test_full_disk_fails_only_the_batch_that_does_not_fit(
    store: GatedStore, disk: Disk
) -> None:
    results = Results()
    writer = Writer(store, apply_batch, results)
    async with running(writer):
        await submit_while_the_disk_is_busy(writer, store, 2)
        writer.submit(3, a_batch(1_003, 1_001))
        # Batch 0 fits. Batches 1 to 3 do not fit together. Alone, 1 fits, 2 does not, 3 fits.
        disk.answers = iter((ROOM, 0, ROOM, 0, ROOM))
        store.open_gate()
        await until(lambda: len(results.items) == 4)
        writer.submit(4, a_batch(2_000, 1_003))
        await until(lambda: len(results.items) == 5)
    assert results.tickets == [0, 1, 2, 3, 4]
    assert [isinstance(outcome, StoreFull) for _, outcome in results.items] == [
        False,
        False,
        True,
        False,
        False,
    ]
    assert keys_in(store) == [b"key-1000", b"key-1001", b"key-1003", b"key-2000"]


async def test_full_disk_accepts_only_batches_that_may_use_the_reserve(
    store: GatedStore, disk: Disk
) -> None:
    results = Results()
    writer = Writer(store, apply_batch, results)
    disk.answers = repeat(0)
    async with running(writer):
        for ticket, batch in enumerate(
            (a_batch(1, 0, Kind.TOMBSTONE), a_batch(2, 1), NodeStateBatch())
        ):
            writer.submit(ticket, batch)
        await until(lambda: len(results.items) == 3)
    (_, delete), (_, put), (_, state) = results.items
    assert isinstance(delete, BatchResult)
    assert delete.is_full
    assert isinstance(put, StoreFull)
    assert isinstance(state, BatchResult)
    assert keys_in(store) == [b"key-1"], "the tombstone of the deleted key"


async def test_delete_fails_when_the_reserve_is_full_too(
    store: GatedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = Results()
    writer = Writer(store, apply_batch, results)
    monkeypatch.setattr(store, "write", _always_full)
    async with running(writer):
        writer.submit(0, NodeStateBatch())
        await until(lambda: len(results.items) == 1)
    assert isinstance(results.items[0][1], StoreFull)


def _always_full(*, may_use_reserve: bool = False) -> NoReturn:
    raise StoreFull("the disk is full")


async def test_other_errors_end_the_writer_without_results(
    store: GatedStore,
) -> None:
    results = Results()
    writer = Writer(store, apply_batch, results)
    with pytest.RaisesGroup(pytest.RaisesExc(StoreError, match="the disk is gone")):
        async with trio.open_nursery() as nursery:
            await nursery.start(writer.run)
            await submit_while_the_disk_is_busy(writer, store, 2)
            store.failure = StoreError("the disk is gone")
            store.open_gate()
    assert results.items == []
    assert keys_in(store) == []


async def test_cancelled_writer_applies_queued_batches(store: GatedStore) -> None:
    results = Results()
    writer = Writer(store, apply_batch, results)
    async with trio.open_nursery() as nursery:
        await nursery.start(writer.run)
        await submit_while_the_disk_is_busy(writer, store, 5)
        nursery.cancel_scope.cancel()
        opener = threading.Timer(0.05, store.open_gate)
        opener.start()
    opener.join()
    assert results.tickets == [0, 1, 2, 3, 4, 5]
    assert len(keys_in(store)) == 6
