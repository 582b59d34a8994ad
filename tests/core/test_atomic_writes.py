"""Atomic writes: all or nothing, one version, and one frame."""

from __future__ import annotations

import pytest

from kvp2p.core.data.entry import row_version
from kvp2p.core.data.messages import Frame
from kvp2p.core.data.operations import Condition, Operation, Put
from kvp2p.core.transaction.batches import FrameBatch
from kvp2p.core.transaction.chunk_rows import shown_row
from kvp2p.core.transaction.serve import split_frame
from kvp2p.ids import Stamp
from kvp2p.limits import ATOMIC_BYTES_MAX, ATOMIC_OPERATIONS_MAX, FRAME_BYTES_MAX, PULL_BYTES_MAX
from kvp2p.store.consistency_check import StoreCheck
from kvp2p.wire.mesh_encoder import encode_message
from kvp2p.wire.operation_codec import decode_operations, encode_operations
from tests.core.harness import (
    SPACE,
    all_rows,
    apply,
    chunked_row,
    frame_with,
    issuer_of,
    large_put,
    new_store,
    put,
    shown_value,
    value_row,
)
from tests.core.logs import Log, atomic, receive


def keys_of(frame: Frame) -> list[bytes]:
    return [key for namespace, key, _ in frame.rows if namespace == SPACE]


def test_all_keys_of_an_atomic_write_have_its_version() -> None:
    log = Log()
    version = log.write(*atomic(a=b"1", b=None, c=None, d=b"2"))
    for store in (log.store, receive(new_store("b"), *log.frames)):
        assert [row_version(row) for space, _, row in all_rows(store) if space == SPACE] == [
            version
        ] * 4
        with store.read() as txn:
            assert (txn.tombstones, txn.uncovered.is_empty) == (2, True)
            assert StoreCheck().go_on(txn).damage == []


def test_tombstones_with_one_version_are_replaced_and_purged_separately() -> None:
    log = Log()
    log.write(*atomic(a=None, b=None, c=None, d=None))
    log.put(b"a")
    log.put(b"c")
    with log.store.read() as txn:
        assert sorted(key for _, (_, key) in txn.tombstones_by_version()) == [b"b", b"d"]
        assert StoreCheck().go_on(txn).damage == []
    log.purge()
    assert [key for space, key, _ in all_rows(log.store) if space == SPACE] == [b"a", b"c"]


def test_failed_condition_names_its_key_and_nothing_is_stored() -> None:
    log = Log()
    taken = log.put(b"taken")
    before = all_rows(log.store)
    refused = Put(SPACE, b"taken", b"", condition=Condition.ABSENT, is_atomic=True)
    (outcome,) = log.group((*atomic(a=b"1"), refused))
    assert (outcome.code, outcome.version) == ("precondition_failed", taken)
    assert "the key 'taken' has version" in outcome.message
    assert all_rows(log.store) == before


@pytest.mark.parametrize(
    "operations",
    [
        (*atomic(a=b"1"), *atomic(a=None)),
        (*atomic(a=b"1"), put(b"b", b"1", SPACE)),
        (large_put(b"a", bytes(300))._replace(is_atomic=True),),
        atomic(**{f"k{number}": None for number in range(ATOMIC_OPERATIONS_MAX + 1)}),
    ],
    ids=["a key twice", "partly atomic", "in chunks", "too many"],
)
def test_leader_refuses_an_invalid_atomic_write(operations: tuple[Operation, ...]) -> None:
    assert Log().group(operations)[0].code == "bad_request"


def test_atomic_write_stays_atomic_on_the_wire() -> None:
    operations = atomic(a=b"1", b=b"2", c=None)
    assert decode_operations(encode_operations(operations)) == operations


def test_largest_atomic_write_is_never_split_between_frames() -> None:
    keys = [f"k{number:03}" for number in range(ATOMIC_OPERATIONS_MAX)]
    value = bytes(ATOMIC_BYTES_MAX // ATOMIC_OPERATIONS_MAX - 4)
    log = Log()
    log.group((put(b"before", bytes(30_000), SPACE),), atomic(**dict.fromkeys(keys, value)))
    live = list(split_frame(log.frames[-1]))
    log.put(b"k100", b"replaced since")
    for frames in (live, log.pulled()):
        assert keys_of(frames[0]) == [b"before"]
        assert keys_of(frames[1])[: len(keys)] == [key.encode() for key in keys]
        assert len({row_version(row) for _, _, row in frames[1].rows[: len(keys)]}) == 1
        assert all(map(encode_message, frames))
    assert [keys_of(frame) for frame in log.pulled(bytes_max=1)] == [[b"before"]]
    assert len(log.pulled(PULL_BYTES_MAX)) == 2


def test_invented_rows_with_one_version_are_split_when_they_do_not_fit() -> None:
    row = value_row(9, bytes(FRAME_BYTES_MAX // 3))
    rows = tuple((SPACE, b"k%d" % number, row) for number in range(4))
    positions = tuple((Stamp(index + 1), index) for index in range(4))
    frame = Frame(1, issuer_of("x"), Stamp(0), Stamp(4), positions, rows)
    assert [len(part.rows) for part in split_frame(frame)] == [2, 2]


def test_atomic_write_is_shown_whole_while_a_later_large_value_of_its_key_lacks_chunks() -> None:
    log = Log()
    log.put(b"b", b"old")
    version = log.write(*atomic(a=b"1", b=b"1"))
    log.put_large(b"b", bytes(range(250)))
    with receive(new_store("b"), *log.pulled()).read() as txn:
        shown = [shown_row(txn, SPACE, key) for key in (b"a", b"b")]
        assert [row and row_version(row) for row in shown] == [version, version]
        assert StoreCheck().go_on(txn).damage == []


def test_late_row_replaces_only_an_older_shown_row_of_a_pending_value() -> None:
    store = new_store()
    apply(store, FrameBatch(frame_with(0, 3, key=b"k", row=value_row(3, b"shown"))))
    apply(store, FrameBatch(frame_with(3, 9, key=b"k", row=chunked_row(9, bytes(250)))))
    late = {"y": value_row(2, b"older", "y"), "z": chunked_row(5, b"large" * 50, "z")}
    for (issuer, row), stamp in zip(late.items(), (2, 5), strict=True):
        apply(store, FrameBatch(frame_with(0, stamp, key=b"k", row=row, issuer=issuer)))
        assert shown_value(store, b"k") == b"shown"
