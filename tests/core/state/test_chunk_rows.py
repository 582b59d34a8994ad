"""Rows of large values: reference counts of chunks, and what readers see until all chunks have
arrived [I3, I4].
"""

from random import Random

import pytest
from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.messages import SnapshotPart, SnapshotRequest
from kvp2p.core.data.row import ChunkId, ChunkList, chunk_id, decode_chunk_list, encode_chunk_list
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Version
from kvp2p.core.limits import CHUNK_BYTES, VALUE_BYTES_MAX
from kvp2p.core.state import apply as apply_module
from kvp2p.core.state import chunk_rows
from kvp2p.core.state.batches import ChunkBatch, NamespaceSweep, SnapshotBatch
from kvp2p.core.state.chunk_rows import PendingSummary, pending_of, shown_row
from kvp2p.core.wire.mesh_codec import encode_message
from kvp2p.core.wire.mesh_format import ELEMENT_BYTES_MAX
from tests.core.harness import (
    SPACE,
    all_rows,
    answer,
    apply,
    chunked_row,
    chunks_in,
    chunks_of_value,
    entry_with,
    new_store,
    shown_value,
    tombstone_row,
    value_row,
    version,
)
from tests.core.logs import entry_at, keys_in, receive, state, store_with_space
from tests.simulator.world.memory_store import MemoryStore

OLD = Random(1).randbytes(200)
NEW = Random(2).randbytes(252)


def add(store: MemoryStore, stamp: int, row: bytes, key: bytes = b"k") -> None:
    """Apply an entry that adds one row to the log."""
    receive(store, entry_with(state(store).tail.position, stamp, key=key, row=row))


def delete_space(store: MemoryStore, stamp: int) -> None:
    key = system_rows.namespace_key(SPACE)
    receive(store, entry_at(stamp - 1, (SYSTEM_NAMESPACE, key, tombstone_row(stamp))))


def give(store: MemoryStore, value: bytes) -> None:
    """Store all chunks of a value."""
    for content in chunks_of_value(value):
        apply(store, ChunkBatch(contents=((chunk_id(content), content),)))


def pending(store: MemoryStore) -> PendingSummary:
    with store.read() as txn:
        return pending_of(txn)


def visible(store: MemoryStore) -> Version:
    return pending(store).visible(state(store).tail.position)


def chunk_ids(value: bytes) -> tuple[ChunkId, ...]:
    return tuple(chunk_id(content) for content in chunks_of_value(value))


def test_readers_see_the_old_value_until_the_new_one_is_visible() -> None:
    store = store_with_space()
    add(store, 1, chunked_row(1, OLD))
    assert shown_value(store, b"k") is None
    assert pending(store).wanted == chunk_ids(OLD)
    give(store, OLD)
    assert shown_value(store, b"k") == OLD
    add(store, 2, chunked_row(2, NEW))
    first, second, last = chunks_of_value(NEW)
    assert pending(store) == PendingSummary((((SPACE, b"k"), version(1)),), chunk_ids(NEW))
    for content in (last, first):
        apply(store, ChunkBatch(contents=((chunk_id(content), content),)))
        assert shown_value(store, b"k") == OLD
        chunks_in(store)
    give(store, second)
    assert shown_value(store, b"k") == NEW
    assert set(chunks_in(store)) == set(chunk_ids(NEW))
    assert pending(store) == PendingSummary()


def test_overwritten_pending_value_releases_its_chunks() -> None:
    store = store_with_space()
    add(store, 1, value_row(1, b"small"))
    add(store, 2, chunked_row(2, OLD))
    give(store, OLD[:100])
    assert len(chunks_in(store)) == 1
    add(store, 3, chunked_row(3, NEW))
    assert shown_value(store, b"k") == b"small"
    assert chunks_in(store) == []
    add(store, 4, tombstone_row(4))
    assert shown_value(store, b"k") is None
    assert pending(store) == PendingSummary()
    add(store, 5, chunked_row(5, NEW))
    assert shown_value(store, b"k") is None, "readers see the tombstone"
    with store.read() as txn:
        shown = shown_row(txn, SPACE, b"k")
    assert shown == tombstone_row(4)


def test_shared_chunk_is_kept_while_one_value_needs_it() -> None:
    store = store_with_space()
    add(store, 1, chunked_row(1, OLD), b"k")
    add(store, 2, chunked_row(2, OLD + NEW), b"l")
    give(store, OLD)
    give(store, OLD + NEW)
    assert shown_value(store, b"k") == OLD
    assert shown_value(store, b"l") == OLD + NEW
    add(store, 3, chunked_row(3, OLD), b"l")
    assert shown_value(store, b"l") == OLD, "all chunks are stored already"
    add(store, 4, tombstone_row(4), b"k")
    assert set(chunks_in(store)) == set(chunk_ids(OLD))
    add(store, 5, tombstone_row(5), b"l")
    assert chunks_in(store) == []


def test_unneeded_chunks_are_dropped_and_wrong_contents_refused() -> None:
    store = store_with_space()
    add(store, 1, chunked_row(1, OLD))
    result = apply(
        store, ChunkBatch(contents=((chunk_id(NEW), NEW), (chunk_ids(OLD)[0], b"wrong")))
    )
    assert result.chunks_refused == (chunk_ids(OLD)[0],)
    assert chunks_in(store) == []
    assert result.pending is None
    content = chunks_of_value(OLD)[0]
    assert (
        apply(store, ChunkBatch(contents=2 * ((chunk_id(content), content),))).pending is not None
    )
    assert len(chunks_in(store)) == 1


def test_summary_lists_only_the_first_pending_rows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(chunk_rows, "PENDING_VERSIONS_MAX", 2)
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNK_ROWS_MAX", 2)
    store = store_with_space()
    for n in (1, 2, 3):
        add(store, n, chunked_row(n, b"%d" % n), b"%d" % n)
    summary = pending(store)
    assert (len(summary.since), summary.has_more, visible(store)) == (2, True, VERSION_ZERO)
    assert summary.wanted == (chunk_id(b"1"), chunk_id(b"2"))
    give(store, b"3")
    assert shown_value(store, b"3") is None, "only the first rows are checked"
    give(store, b"1")
    assert shown_value(store, b"3") == b"3", "now it is one of the first rows"
    assert pending(store).since == (((SPACE, b"2"), version(1)),)


def test_summary_lists_one_missing_chunk_of_each_later_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNKS_FIRST_MAX", 2)
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNKS_MAX", 4)
    store = store_with_space()
    values = [Random(n).randbytes(200) for n in range(5)]
    for n, value in enumerate(values, 1):
        add(store, n, chunked_row(n, value), b"%d" % n)
    ids = [chunk_ids(value) for value in values]
    assert pending(store).wanted == (*ids[0], ids[1][0], ids[2][0])
    give(store, values[1])
    assert pending(store).wanted == (*ids[0], ids[2][0], ids[3][0])


def test_row_becomes_visible_behind_rows_that_share_a_lost_chunk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNKS_MAX", 3)
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNK_ROWS_MAX", 7)
    store = store_with_space()
    for n in range(1, 7):
        add(store, n, chunked_row(n, b"lost"), b"%d" % n)
    add(store, 7, chunked_row(7, b"seventh"), b"seventh")
    add(store, 8, chunked_row(8, b"eighth"), b"eighth")
    assert pending(store).wanted == (chunk_id(b"lost"), chunk_id(b"seventh")), (
        "only chunks of rows that are checked later"
    )
    give(store, b"seventh")
    assert shown_value(store, b"seventh") == b"seventh"
    assert pending(store).wanted == (chunk_id(b"lost"), chunk_id(b"eighth"))


def test_later_rows_become_visible_when_the_first_ones_are_overwritten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNK_ROWS_MAX", 1)
    store = store_with_space()
    for n in (1, 2, 3):
        add(store, n, chunked_row(n, b"%d" % n), b"%d" % n)
    give(store, b"2")
    give(store, b"3")
    assert len(pending(store).since) == 3
    add(store, 4, tombstone_row(4), b"1")
    assert pending(store) == PendingSummary()
    assert shown_value(store, b"3") == b"3"


def test_readers_see_all_writes_up_to_the_entry_before_a_pending_row() -> None:
    """An entry may have only the newest row of a key, so readers miss the versions before it."""
    store = store_with_space()
    add(store, 1, value_row(1, b"first"))
    receive(store, entry_with(1, 3, 5, 7, key=b"k", row=chunked_row(7, NEW)))
    add(store, 8, value_row(8), b"other")
    assert visible(store) == version(1)
    add(store, 9, chunked_row(9, OLD))
    assert visible(store) == version(1), "the next pending row hides the same versions"
    give(store, OLD)
    assert visible(store) == version(9)


def test_pending_row_from_a_snapshot_hides_everything_that_the_snapshot_covers() -> None:
    store = store_with_space()
    add(store, 1, value_row(1, b"first"))
    rows = (all_rows(store)[0], (SPACE, b"k", chunked_row(7, NEW)))
    apply(store, SnapshotBatch(SnapshotPart(1, None, None, rows, version(9)), version(9)))
    assert (visible(store), shown_value(store, b"k")) == (version(1), b"first")
    give(store, NEW)
    assert (visible(store), shown_value(store, b"k")) == (version(9), NEW)


def test_sweep_removes_the_chunks_of_a_deleted_namespace() -> None:
    store = store_with_space()
    add(store, 1, chunked_row(1, OLD), b"k")
    add(store, 2, chunked_row(2, NEW), b"l")
    give(store, OLD)
    delete_space(store, 3)
    apply(store, NamespaceSweep(SPACE, 10))
    assert chunks_in(store) == []
    assert pending(store) == PendingSummary()


def test_sweep_ends_early_when_its_rows_have_many_chunks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(apply_module, "CHUNKS_SWEPT_MAX", 3)
    store = store_with_space()
    for n in range(4):
        add(store, n + 1, chunked_row(n + 1, OLD), b"%d" % n)
    delete_space(store, 5)
    for keys_left, sweeps_left in (([b"2", b"3"], (SPACE,)), ([], ())):
        assert apply(store, NamespaceSweep(SPACE, 10)).namespaces_to_sweep == sweeps_left
        assert keys_in(store, SPACE) == keys_left


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (bytes(12), "cannot have 12 bytes"),
        (bytes(12) + bytes(33), "cannot have 45 bytes"),
        (bytes(12) + bytes(32 * 101), "cannot have"),
        (encode_chunk_list(ChunkList(1, 0, (ChunkId(bytes(32)),))), "the limits are"),
        (encode_chunk_list(ChunkList(1, CHUNK_BYTES + 1, (ChunkId(bytes(32)),))), "the limits are"),
        (encode_chunk_list(ChunkList(0, 1, (ChunkId(bytes(32)),))), "the limits are"),
        (
            encode_chunk_list(
                ChunkList(VALUE_BYTES_MAX + 1, CHUNK_BYTES, 100 * (ChunkId(bytes(32)),))
            ),
            "the limits are",
        ),
        (encode_chunk_list(ChunkList(3, 1, 2 * (ChunkId(bytes(32)),))), "cannot have 2 chunks"),
    ],
)
def test_invalid_chunk_list_is_refused(body: bytes, message: str) -> None:
    with pytest.raises(RemoteProtocolError, match=message):
        decode_chunk_list(body)


SMALL = Random(3).randbytes(80)  # one chunk


def only_part(value: bytes) -> SnapshotPart:
    """Return the only part of a snapshot from a store that has this value and a longer one."""
    store = store_with_space()
    add(store, 1, chunked_row(1, value))
    add(store, 2, chunked_row(2, OLD), b"l")
    give(store, value)
    give(store, OLD)
    (part,) = answer(store, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    return part


def test_snapshot_brings_a_value_of_one_chunk_with_its_row() -> None:
    part = only_part(SMALL)
    assert part.chunks == ((chunk_id(SMALL), SMALL),)
    store = new_store(bootstrapped=False)
    apply(store, SnapshotBatch(part, part.position))
    assert shown_value(store, b"k") == SMALL
    assert shown_value(store, b"l") is None, "its chunks are pulled later"
    assert chunks_in(store) == [chunk_id(SMALL)]
    with store.read() as txn:
        assert list(txn.staged()) == []


def test_wrong_chunk_in_a_snapshot_is_dropped_and_pulled() -> None:
    part = structs.replace(only_part(SMALL), chunks=((chunk_id(SMALL), b"something else"),))
    store = new_store(bootstrapped=False)
    apply(store, SnapshotBatch(part, part.position))
    assert shown_value(store, b"k") is None
    assert chunk_id(SMALL) in pending(store).wanted
    assert chunks_in(store) == []


def test_snapshot_keeps_a_chunk_that_is_staged_for_a_write() -> None:
    part = only_part(SMALL)
    store = store_with_space()
    apply(store, ChunkBatch(stage=(chunk_id(SMALL),), contents=((chunk_id(SMALL), SMALL),)))
    apply(store, SnapshotBatch(part, part.position))
    add(store, 3, value_row(3, b"newer"))
    assert chunk_id(SMALL) in chunks_in(store)
    with store.read() as txn:
        assert list(txn.staged()) == [chunk_id(SMALL)]
    apply(store, ChunkBatch(release=(chunk_id(SMALL),)))
    assert chunk_id(SMALL) not in chunks_in(store), "no row lists it"


@pytest.mark.long
def test_snapshot_part_with_many_tiny_chunks_fits_into_a_message() -> None:
    store = store_with_space()
    for number in range(1, 2_001):
        value = b"%08d" % number
        add(store, number, chunked_row(number, value), key=b"%05d" % number)
        give(store, value)
    (part,) = answer(store, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    assert len(part.chunks) > 1_000
    assert len(encode_message(part)) <= ELEMENT_BYTES_MAX
