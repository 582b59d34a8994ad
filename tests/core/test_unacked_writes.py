"""The writes of a deposed leader that no majority had acknowledged, and what became of them."""

from kvp2p.core.data.system_rows import LEADER_KEY, IssuerRow, encode_issuer
from kvp2p.core.transaction.batches import FrameBatch, StampedWrite, WriteGroup
from kvp2p.core.transaction.unacked_writes import UnackedWrite, unacked_writes
from kvp2p.ids import SYSTEM_NAMESPACE, Stamp, Version
from kvp2p.store.memory_store import MemoryStore
from tests.core.harness import (
    apply,
    frame_of,
    frame_with,
    issuer_of,
    new_store,
    node_id,
    put,
    value_row,
    version,
)


def found_in(store: MemoryStore, count_max: int = 100) -> list[UnackedWrite]:
    with store.read() as txn:
        return unacked_writes(txn, count_max)


def write(store: MemoryStore, stamp: int, *, key: bytes, value: bytes, term: int = 2) -> None:
    """Write as the leader of the second term."""
    stamped = StampedWrite(Stamp(stamp), (put(key, value),))
    apply(store, WriteGroup(term, issuer_of("y"), (stamped,), 0))


def store_after_takeover(after: Version | None) -> MemoryStore:
    """Return the store of a leader that had the log of the previous leader up to `after`."""
    store = new_store()
    apply(store, FrameBatch(frame_of(0, 1, 2)))
    key, value = encode_issuer(IssuerRow(issuer_of("y"), node_id("b"), 2, None, after))
    write(store, 10, key=key, value=value)
    return store


def test_writes_that_came_back_with_a_deposed_leader_are_listed_newest_first() -> None:
    store = store_after_takeover(version(2))
    assert found_in(store) == []
    write(store, 11, key=b"key4", value=b"newer")
    apply(store, FrameBatch(frame_of(2, 3, 4, 5)))
    found = found_in(store)
    assert found == [
        UnackedWrite(version(5), SYSTEM_NAMESPACE, b"key5", version(5)),
        UnackedWrite(version(4), SYSTEM_NAMESPACE, b"key4", version(11, "y", 2)),
        UnackedWrite(version(3), SYSTEM_NAMESPACE, b"key3", version(3)),
    ]
    assert [one.is_kept for one in found] == [True, False, True]
    assert found_in(store, 1) == found[:1]


def test_writes_of_a_leader_that_handed_over_are_not_listed() -> None:
    assert found_in(store_after_takeover(None)) == []


def test_rows_that_a_leader_writes_by_itself_are_not_listed() -> None:
    store = store_after_takeover(version(2))
    frame = frame_with(2, 3, key=LEADER_KEY, row=value_row(3), namespace=SYSTEM_NAMESPACE)
    apply(store, FrameBatch(frame))
    assert found_in(store) == []


def test_removed_key_has_no_version_now() -> None:
    store = store_after_takeover(version(2))
    apply(store, FrameBatch(frame_of(2, 3)))
    with store.write() as txn:
        txn.delete_row(SYSTEM_NAMESPACE, b"key3")
    (one,) = found_in(store)
    assert (one.now, one.is_kept) == (None, False)
