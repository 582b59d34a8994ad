"""Rows of large values: reference counts of chunks, and what readers see until all chunks have
arrived [I3, I4].
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import (
    ChunkId,
    ChunkList,
    chunk_id,
    decode_chunk_list,
    encode_chunk_list,
    row_version,
)
from kvp2p.core.data.messages import Frame, KeyedRow, SnapshotPart, SnapshotRequest
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.transaction import apply as apply_module
from kvp2p.core.transaction import chunk_rows
from kvp2p.core.transaction.batches import ChunkBatch, FrameBatch, NamespaceSweep, SnapshotBatch
from kvp2p.core.transaction.chunk_rows import PendingSummary, pending_of, shown_row
from kvp2p.core.transaction.store_port import HiddenRange, PendingRow
from kvp2p.core.transaction.visible_vector import VisibleVector
from kvp2p.errors import RemoteProtocolError
from kvp2p.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Stamp, version_term
from kvp2p.limits import CHUNK_BYTES, VALUE_BYTES_MAX
from kvp2p.store.memory_store import MemoryStore
from kvp2p.wire.mesh_encoder import encode_message
from kvp2p.wire.mesh_format import ELEMENT_BYTES_MAX
from tests.core.harness import (
    SPACE,
    answer,
    apply,
    chunked_row,
    chunks_in,
    chunks_of_value,
    frame_with,
    issuer_of,
    new_store,
    shown_value,
    tombstone_row,
    value_row,
    vector,
    version,
)

OLD = Random(1).randbytes(200)
NEW = Random(2).randbytes(252)


def frame(store: MemoryStore, stamp: int, row: bytes, key: bytes = b"k", issuer: str = "x") -> None:
    """Apply a frame that adds one row to the log of an issuer."""
    term = version_term(row_version(row))
    with store.read() as txn:
        after = txn.vector.covered_upto(term, issuer_of(issuer))
    apply(store, FrameBatch(frame_with(after, stamp, key=key, row=row, issuer=issuer, term=term)))


def give(store: MemoryStore, value: bytes) -> None:
    """Store all chunks of a value."""
    for content in chunks_of_value(value):
        apply(store, ChunkBatch(contents=((chunk_id(content), content),)))


def pending(store: MemoryStore) -> PendingSummary:
    with store.read() as txn:
        return pending_of(txn)


def visible(store: MemoryStore) -> VisibleVector:
    with store.read() as txn:
        return VisibleVector(txn.vector, txn.log_start, pending_of(txn))


def chunk_ids(value: bytes) -> tuple[ChunkId, ...]:
    return tuple(chunk_id(content) for content in chunks_of_value(value))


def test_readers_see_the_old_value_until_the_new_one_is_visible() -> None:
    store = new_store()
    frame(store, 1, chunked_row(1, OLD))
    assert shown_value(store, b"k") is None
    assert pending(store).wanted == chunk_ids(OLD)
    give(store, OLD)
    assert shown_value(store, b"k") == OLD
    frame(store, 2, chunked_row(2, NEW))
    first, second, last = chunks_of_value(NEW)
    assert pending(store) == PendingSummary(
        (version(2),), wanted=chunk_ids(NEW), hidden=(HiddenRange(version(2), version(2)),)
    )
    for content in (last, first):
        apply(store, ChunkBatch(contents=((chunk_id(content), content),)))
        assert shown_value(store, b"k") == OLD
        chunks_in(store)
    give(store, second)
    assert shown_value(store, b"k") == NEW
    assert set(chunks_in(store)) == set(chunk_ids(NEW))
    assert pending(store) == PendingSummary()


def test_overwritten_pending_value_releases_its_chunks() -> None:
    store = new_store()
    frame(store, 1, value_row(1, b"small"))
    frame(store, 2, chunked_row(2, OLD))
    give(store, OLD[:100])
    assert len(chunks_in(store)) == 1
    frame(store, 3, chunked_row(3, NEW))
    assert shown_value(store, b"k") == b"small"
    assert chunks_in(store) == []
    frame(store, 4, tombstone_row(4))
    assert shown_value(store, b"k") is None
    assert pending(store) == PendingSummary()
    frame(store, 5, chunked_row(5, NEW))
    assert shown_value(store, b"k") is None, "readers see the tombstone"
    with store.read() as txn:
        shown = shown_row(txn, SPACE, b"k")
    assert shown == tombstone_row(4)


def test_shared_chunk_is_kept_while_one_value_needs_it() -> None:
    store = new_store()
    frame(store, 1, chunked_row(1, OLD), b"k")
    frame(store, 2, chunked_row(2, OLD + NEW), b"l")
    give(store, OLD)
    give(store, OLD + NEW)
    assert shown_value(store, b"k") == OLD
    assert shown_value(store, b"l") == OLD + NEW
    frame(store, 3, chunked_row(3, OLD), b"l")
    assert shown_value(store, b"l") == OLD, "all chunks are stored already"
    frame(store, 4, tombstone_row(4), b"k")
    assert set(chunks_in(store)) == set(chunk_ids(OLD))
    frame(store, 5, tombstone_row(5), b"l")
    assert chunks_in(store) == []


def test_unneeded_chunks_are_dropped_and_wrong_contents_refused() -> None:
    store = new_store()
    frame(store, 1, chunked_row(1, OLD))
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
    store = new_store()
    for n in (1, 2, 3):
        frame(store, n, chunked_row(n, b"%d" % n), b"%d" % n)
    summary = pending(store)
    assert (summary.versions, summary.has_more) == ((version(1), version(2)), True)
    assert summary.wanted == (chunk_id(b"1"), chunk_id(b"2"))
    give(store, b"3")
    assert shown_value(store, b"3") is None, "only the first rows are checked"
    give(store, b"1")
    assert shown_value(store, b"3") == b"3", "now it is one of the first rows"
    assert pending(store).versions == (version(2),)


def test_summary_lists_one_missing_chunk_of_each_later_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNKS_FIRST_MAX", 2)
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNKS_MAX", 4)
    store = new_store()
    values = [Random(n).randbytes(200) for n in range(5)]
    for n, value in enumerate(values, 1):
        frame(store, n, chunked_row(n, value), b"%d" % n)
    ids = [chunk_ids(value) for value in values]
    assert pending(store).wanted == (*ids[0], ids[1][0], ids[2][0])
    give(store, values[1])
    assert pending(store).wanted == (*ids[0], ids[2][0], ids[3][0])


def test_row_becomes_visible_behind_rows_that_share_a_lost_chunk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNKS_MAX", 3)
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNK_ROWS_MAX", 7)
    store = new_store()
    for n in range(1, 7):
        frame(store, n, chunked_row(n, b"lost"), b"%d" % n)
    frame(store, 7, chunked_row(7, b"seventh"), b"seventh")
    frame(store, 8, chunked_row(8, b"eighth"), b"eighth")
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
    store = new_store()
    for n in (1, 2, 3):
        frame(store, n, chunked_row(n, b"%d" % n), b"%d" % n)
    give(store, b"2")
    give(store, b"3")
    assert len(pending(store).versions) == 3
    frame(store, 4, tombstone_row(4), b"1")
    assert pending(store) == PendingSummary()
    assert shown_value(store, b"3") == b"3"


# --- hidden versions


def test_pending_row_hides_the_earlier_versions_that_it_replaced() -> None:
    """A frame contains only the newest row of a key. So readers may never see the older versions
    between the previous frame and this row.
    """
    store = new_store()
    frame(store, 1, value_row(1, b"first"))
    apply(store, FrameBatch(frame_with(1, 3, 5, 7, key=b"k", row=chunked_row(7, NEW))))
    frame(store, 8, value_row(8), b"other")
    assert pending(store).hidden == (HiddenRange(version(3), version(7)),)
    assert [stamp for stamp in range(1, 10) if visible(store).shows(version(stamp))] == [1, 2, 8]
    assert [stamp for stamp in range(1, 10) if visible(store).covers(version(stamp))] == [1, 2]
    assert not visible(store).shows(version(8), count=2), "one operation of this write is hidden"
    assert visible(store).vector() == vector(x=2)
    frame(store, 9, chunked_row(9, OLD))
    assert visible(store).vector() == vector(x=2), "the next pending row hides the same versions"
    give(store, OLD)
    assert visible(store).vector() == vector(x=9)
    assert visible(store).covers(version(9))


def test_pending_row_knows_which_versions_it_may_hide() -> None:
    row = PendingRow(
        version(7),
        SPACE,
        b"k",
        b"",
        (HiddenRange(version(3), version(7)), HiddenRange(version(5, "y"), version(5, "y"))),
    )
    assert [row.may_hide_upto(version(stamp)) for stamp in (2, 3, 9)] == [False, True, True]
    assert [row.may_hide_upto(version(stamp, "y")) for stamp in (4, 5)] == [False, True]
    assert not row.may_hide_upto(version(9, "z"))
    assert replace(row, is_from_snapshot=True).may_hide_upto(version(1, "z"))


def test_pending_row_hides_older_versions_of_other_issuers() -> None:
    store = new_store()
    frame(store, 1, value_row(1, b"first"))
    frame(store, 5, chunked_row(5, NEW, "y", term=2), issuer="y")
    frame(store, 2, value_row(2, b"second"))
    frame(store, 3, value_row(3, b"third"))
    frame(store, 4, value_row(4), b"other")
    assert shown_value(store, b"k") == b"third", "readers may see more than the node promises"
    assert visible(store).vector() == VersionVector([version(1), version(4, "y", term=2)])
    assert not visible(store).shows(version(2))
    assert not visible(store).shows(version(5, "y", term=2))
    assert visible(store).shows(version(4))
    give(store, NEW)
    assert visible(store).vector() == VersionVector([version(4), version(5, "y", term=2)])


def snapshot(store: MemoryStore, rows: tuple[KeyedRow, ...], peer: VersionVector) -> None:
    apply(store, SnapshotBatch(SnapshotPart(1, None, None, rows, peer), peer))


def test_pending_row_from_a_snapshot_hides_everything_up_to_the_log_start() -> None:
    store = new_store()
    frame(store, 1, value_row(1, b"first"))
    snapshot(
        store,
        ((SPACE, b"k", chunked_row(7, NEW)), (SPACE, b"other", value_row(4, issuer="z"))),
        vector(x=9, z=4),
    )
    assert pending(store).is_from_snapshot
    assert visible(store).vector() == EMPTY_VECTOR
    assert not visible(store).covers(version(1))
    assert not visible(store).shows(version(8))
    frame(store, 10, value_row(10), b"other")
    assert visible(store).shows(version(10))
    assert not visible(store).covers(version(10))
    frame(store, 11, chunked_row(11, OLD))
    assert pending(store).is_from_snapshot, "the next pending row hides the same versions"
    give(store, OLD)
    assert visible(store).vector() == vector(x=11, z=4)


@pytest.mark.parametrize("looked_at_max", [1, 100])
def test_row_that_was_pending_before_a_snapshot_hides_what_the_snapshot_covers(
    looked_at_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(apply_module, "SNAPSHOT_ROWS_COMPARED_MAX", looked_at_max)
    store = new_store()
    frame(store, 5, chunked_row(5, NEW, "y", term=2), issuer="y")
    frame(store, 6, value_row(6, issuer="y", term=2), b"l", issuer="y")
    peer = VersionVector([version(9), version(5, "y", term=2)])
    rows = ((SPACE, b"k", chunked_row(5, NEW, "y", term=2)),)
    result = apply(store, SnapshotBatch(SnapshotPart(1, None, None, rows, peer), peer))
    while result.next_slice is not None:
        result = apply(store, result.next_slice)
    assert pending(store).is_from_snapshot
    assert not visible(store).shows(version(3))
    give(store, NEW)
    assert visible(store).vector() == VersionVector([version(9), version(6, "y", term=2)])


def test_nothing_counts_as_visible_if_not_all_pending_rows_are_known() -> None:
    summary = PendingSummary(
        (version(3),), has_more=True, hidden=(HiddenRange(version(3), version(3)),)
    )
    seen = VisibleVector(vector(x=9, y=9), EMPTY_VECTOR, summary)
    assert seen.vector() == EMPTY_VECTOR
    assert not seen.shows(version(2))
    assert not seen.covers(version(1, "y"))


def test_visible_vector_is_empty_if_a_pending_row_is_below_the_gc_horizon() -> None:
    gc_horizon = version(50, "z", term=1)
    behind = PendingSummary((version(60),), hidden=(HiddenRange(version(60), version(60)),))
    below = PendingSummary((version(40),), hidden=(HiddenRange(version(40), version(40)),))
    has = VersionVector([version(70)], gc_horizon)
    assert VisibleVector(has, EMPTY_VECTOR, behind).vector() == VersionVector(
        [version(59)], gc_horizon
    )
    assert VisibleVector(has, EMPTY_VECTOR, below).vector() == EMPTY_VECTOR
    for summary, is_there in ((behind, True), (below, False)):
        assert VisibleVector(has, EMPTY_VECTOR, summary).covers(version(41)) is is_there
        assert VisibleVector(has, EMPTY_VECTOR, summary).covers(version(9, "w"))
    assert VisibleVector(has, EMPTY_VECTOR).vector() == has
    assert VisibleVector(has, EMPTY_VECTOR).covers(VERSION_ZERO)
    for seen in (VisibleVector(has, EMPTY_VECTOR), VisibleVector(has, EMPTY_VECTOR, behind)):
        assert not seen.covers(version(1, "w", term=9))
        assert not seen.shows(version(1, "w", term=9))
    assert VisibleVector(has, EMPTY_VECTOR, behind).at(
        vector(x=80), EMPTY_VECTOR
    ).vector() == vector(x=59)
    assert VisibleVector(has, EMPTY_VECTOR).at(vector(x=80), EMPTY_VECTOR).vector() == vector(x=80)
    assert VisibleVector(
        vector(x=1),
        EMPTY_VECTOR,
        PendingSummary((version(1),), hidden=(HiddenRange(version(1), version(1)),)),
    ).vector() == (EMPTY_VECTOR)


def test_sweep_removes_the_chunks_of_a_deleted_namespace() -> None:
    store = new_store()
    frame(store, 1, chunked_row(1, OLD), b"k")
    frame(store, 2, chunked_row(2, NEW), b"l")
    give(store, OLD)
    rows = ((SYSTEM_NAMESPACE, system_rows.namespace_key(SPACE), tombstone_row(3)),)
    gone = Frame(1, issuer_of("x"), Stamp(2), Stamp(3), ((Stamp(3), 0),), rows)
    apply(store, FrameBatch(gone))
    apply(store, NamespaceSweep(SPACE, 10))
    assert chunks_in(store) == []
    assert pending(store) == PendingSummary()


def test_sweep_ends_early_when_its_rows_have_many_chunks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(apply_module, "CHUNKS_SWEPT_MAX", 3)
    store = new_store()
    for n in range(4):
        frame(store, n + 1, chunked_row(n + 1, OLD), b"%d" % n)
    rows = ((SYSTEM_NAMESPACE, system_rows.namespace_key(SPACE), tombstone_row(5)),)
    apply(store, FrameBatch(Frame(1, issuer_of("x"), Stamp(4), Stamp(5), ((Stamp(5), 0),), rows)))
    swept = [apply(store, NamespaceSweep(SPACE, 10)) for _ in range(2)]
    assert [(one.rows_changed, one.namespaces_to_sweep) for one in swept] == [
        (2, (SPACE,)),
        (2, ()),
    ]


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


def snapshot_part(value: bytes) -> SnapshotPart:
    """Return the only part of a snapshot from a store that has this value and a longer one."""
    store = new_store()
    frame(store, 1, chunked_row(1, value))
    frame(store, 2, chunked_row(2, OLD), b"l")
    give(store, value)
    give(store, OLD)
    (part,) = answer(store, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    return part


def test_snapshot_brings_a_value_of_one_chunk_with_its_row() -> None:
    part = snapshot_part(SMALL)
    assert part.chunks == ((chunk_id(SMALL), SMALL),)
    store = new_store(bootstrapped=False)
    apply(store, SnapshotBatch(part, part.vector))
    assert shown_value(store, b"k") == SMALL
    assert shown_value(store, b"l") is None, "its chunks are pulled later"
    assert chunks_in(store) == [chunk_id(SMALL)]
    with store.read() as txn:
        assert list(txn.staged()) == []


def test_wrong_chunk_in_a_snapshot_is_dropped_and_pulled() -> None:
    part = replace(snapshot_part(SMALL), chunks=((chunk_id(SMALL), b"something else"),))
    store = new_store(bootstrapped=False)
    apply(store, SnapshotBatch(part, part.vector))
    assert shown_value(store, b"k") is None
    assert chunk_id(SMALL) in pending(store).wanted
    assert chunks_in(store) == []


def test_snapshot_keeps_a_chunk_that_is_staged_for_a_write() -> None:
    part = snapshot_part(SMALL)
    store = new_store()
    frame(store, 3, value_row(3, b"newer"))
    apply(store, ChunkBatch(stage=(chunk_id(SMALL),), contents=((chunk_id(SMALL), SMALL),)))
    apply(store, SnapshotBatch(part, part.vector))
    assert shown_value(store, b"k") == b"newer"
    assert chunk_id(SMALL) in chunks_in(store)
    with store.read() as txn:
        assert list(txn.staged()) == [chunk_id(SMALL)]
    apply(store, ChunkBatch(release=(chunk_id(SMALL),)))
    assert chunk_id(SMALL) not in chunks_in(store), "no row lists it"


def test_snapshot_part_with_many_tiny_chunks_fits_into_a_message() -> None:
    store = new_store()
    for number in range(1, 2_001):
        value = b"%08d" % number
        frame(store, number, chunked_row(number, value), key=b"%05d" % number)
        give(store, value)
    (part,) = answer(store, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    assert len(part.chunks) > 1_000
    assert len(encode_message(part)) <= ELEMENT_BYTES_MAX
