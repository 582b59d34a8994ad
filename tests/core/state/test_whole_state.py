"""When a store may be copied."""

import pytest

from kvp2p.core.state.batches import SnapshotBatch
from kvp2p.core.state.store_port import RECOUNT_DUE
from kvp2p.core.state.whole_state import why_store_is_not_whole
from tests.core.harness import apply, new_store
from tests.core.logs import Log, apply_all, chunk_batch, receive, snapshot
from tests.simulator.world.memory_store import MemoryStore


def reason_of(store: MemoryStore) -> str:
    with store.read() as txn:
        return why_store_is_not_whole(txn)


@pytest.mark.parametrize(
    ("bootstrapped", "reason"), [(False, "has not received"), (True, "is catching up")]
)
def test_store_is_whole_only_after_the_last_part_of_a_snapshot(
    bootstrapped: bool, reason: str
) -> None:
    log, store = Log(), new_store(bootstrapped=bootstrapped)
    for number in range(20):
        log.put(b"%d" % number, bytes(30_000))
    *parts, last = snapshot(log.store)
    assert parts
    for part in parts:
        apply_all(store, SnapshotBatch(part, None))
        assert reason_of(store).startswith(reason)
    apply_all(store, SnapshotBatch(last, log.position))
    assert reason_of(store) == ""


def test_store_is_not_whole_until_a_large_value_has_arrived() -> None:
    log, value = Log(), bytes(300)
    log.put_large(b"key", value)
    store = receive(new_store(), *log.entries)
    assert "a large value" in reason_of(store)
    apply(store, chunk_batch(value))
    assert reason_of(store) == ""


def test_store_is_not_whole_during_a_repair() -> None:
    store = Log().store
    with store.write() as txn:
        txn.set_recount(RECOUNT_DUE)
    assert reason_of(store) == "is being repaired"
