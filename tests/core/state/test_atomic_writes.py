"""Atomic writes: all or nothing, one version, and one entry."""

import pytest
from msgspec import structs

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.operations import Condition, Operation, Put, without_version
from kvp2p.core.data.row import row_version
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO
from kvp2p.core.limits import (
    ATOMIC_BYTES_MAX,
    ATOMIC_OPERATIONS_MAX,
    ENTRY_BYTES_MAX,
    PULL_BYTES_MAX,
)
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.core.wire.mesh_codec import encode_message
from kvp2p.core.wire.operation_codec import decode_operations, encode_operations
from kvp2p.store.checks.consistency import StoreCheck
from tests.core.harness import (
    SPACE,
    all_rows,
    chunked_row,
    entry_with,
    large_put,
    new_store,
    put,
    shown_value,
    value_row,
)
from tests.core.logs import Log, atomic, entry_at, pull, receive, store_with_space


def keys_of(entry: LogEntry) -> list[bytes]:
    return [key for namespace, key, _ in entry.rows if namespace == SPACE]


def test_all_keys_of_an_atomic_write_have_its_version() -> None:
    log = Log()
    version = log.write(*atomic(a=b"1", b=None, c=None, d=b"2"))
    for store in (log.store, receive(new_store("b"), *log.entries)):
        assert [row_version(row) for space, _, row in all_rows(store) if space == SPACE] == [
            version
        ] * 4
        with store.read() as txn:
            assert (txn.tombstones, txn.uncovered) == (2, VERSION_ZERO)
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


def test_version_can_be_removed_from_the_message_of_a_failed_condition() -> None:
    log = Log()
    taken = log.put(b"taken")
    (outcome,) = log.group((Put(SPACE, b"taken", b"", condition=Condition.ABSENT),))
    assert taken.hex() in outcome.message
    assert taken.hex() not in without_version(outcome.message)


@pytest.mark.parametrize(
    "operations",
    [
        (*atomic(a=b"1"), *atomic(a=None)),
        (*atomic(a=b"1"), put(b"b", b"1", SPACE)),
        (structs.replace(large_put(b"a", bytes(300)), is_atomic=True),),
        atomic(**{f"k{number}": None for number in range(ATOMIC_OPERATIONS_MAX + 1)}),
    ],
    ids=["a key twice", "partly atomic", "in chunks", "too many"],
)
def test_leader_refuses_an_invalid_atomic_write(operations: tuple[Operation, ...]) -> None:
    assert Log().group(operations)[0].code == "bad_request"


def test_atomic_write_stays_atomic_on_the_wire() -> None:
    operations = atomic(a=b"1", b=b"2", c=None)
    assert decode_operations(encode_operations(operations)) == operations


def test_largest_atomic_write_is_never_split_between_entries() -> None:
    keys = [f"k{number:03}" for number in range(ATOMIC_OPERATIONS_MAX)]
    value = bytes(ATOMIC_BYTES_MAX // ATOMIC_OPERATIONS_MAX - 4)
    log = Log()
    log.group((put(b"before", bytes(30_000), SPACE),), atomic(**dict.fromkeys(keys, value)))
    live = log.entries[-2:]
    log.put(b"k100", b"replaced since")
    for entries in (live, log.pulled()):
        assert keys_of(entries[0]) == [b"before"]
        assert keys_of(entries[1])[: len(keys)] == [key.encode() for key in keys]
        assert len({row_version(row) for _, _, row in entries[1].rows[: len(keys)]}) == 1
        assert all(map(encode_message, entries))
    assert [keys_of(entry) for entry in log.pulled(bytes_max=1)] == [[b"before"]]
    assert len(log.pulled(PULL_BYTES_MAX)) == 2


def test_atomic_write_stays_in_one_entry_when_its_last_row_was_replaced_by_a_longer_one() -> None:
    log = Log()
    log.store.history_bytes_max = 0
    log.put(b"before", bytes(ENTRY_BYTES_MAX - 10_000))
    log.write(*atomic(a=b"1", b=b"1"))
    log.put(b"b", bytes(20_000))
    assert [keys_of(entry)[-2:] for entry in log.pulled()][-1] == [b"a", b"b"]


def test_rows_that_share_a_version_are_split_when_they_do_not_fit() -> None:
    row = value_row(4, bytes(ENTRY_BYTES_MAX // 3))
    store = receive(
        new_store(), entry_at(0, *((SYSTEM_NAMESPACE, b"k%d" % n, row) for n in range(4)))
    )
    assert [len(entry.rows) for entry in pull(store)[0]] == [2, 2]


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
    store = store_with_space()
    rows = (value_row(8, b"shown"), chunked_row(9, bytes(250)), value_row(3), chunked_row(4, b"l"))
    for stamp, row in enumerate(rows, 1):
        receive(store, entry_with(stamp - 1, stamp, key=b"k", row=row))
        assert shown_value(store, b"k") == b"shown"


def test_late_row_is_shown_if_it_is_newer_than_the_shown_row_of_a_pending_value() -> None:
    store = store_with_space()
    rows = (value_row(5, b"shown"), chunked_row(9, bytes(250)), value_row(8, b"late"))
    for stamp, row in enumerate(rows, 1):
        receive(store, entry_with(stamp - 1, stamp, key=b"k", row=row))
    assert shown_value(store, b"k") == b"late"
