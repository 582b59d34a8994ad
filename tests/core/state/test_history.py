"""The history: which replaced rows a store keeps, for how long, and what its peers get."""

import pytest

from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.ids import SYSTEM_NAMESPACE, version_stamp
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import ApplyBatch
from kvp2p.store.tables.history import ROW_OVERHEAD_BYTES
from kvp2p.store.tables.layout import HISTORY, HISTORY_INDEX
from kvp2p.store.write_transaction import HISTORY_TRIM_ROWS_MAX
from tests.core.harness import (
    SPACE,
    Cluster,
    apply,
    chunks_in,
    entry_with,
    new_store,
    put,
    value_at,
    value_row,
)
from tests.core.logs import Log, chunk_batch, receive, replaced_values, store_with_space
from tests.simulator.world.memory_store import MemoryStore


def history_entries(store: MemoryStore) -> int:
    with store.read() as txn:
        return txn.tables.count(HISTORY) + txn.tables.count(HISTORY_INDEX)


def test_history_has_every_replaced_row_with_the_newest_first() -> None:
    log = Log()
    log.put(b"k", b"1")
    log.write(Put(SPACE, b"k", b"2", metadata=b"{}"))
    log.delete(b"k")
    log.write(put(b"k", b"3", SPACE), put(b"k", b"4", SPACE), put(b"other", b"x", SPACE))
    assert replaced_values(log.store, b"k") == [b"3", b"", b"2", b"1"]
    assert replaced_values(log.store, b"other") == []


def test_system_rows_have_no_history() -> None:
    log = Log()
    log.write(put(b"token", b"1"))
    log.write(put(b"token", b"2"), Delete(SYSTEM_NAMESPACE, b"token"))
    assert history_entries(log.store) == 0


def test_followers_get_every_version_from_the_leader_and_from_pulls() -> None:
    log = Log()
    log.group(*((put(b"k", b"%d" % number, SPACE),) for number in range(3)))
    log.put(b"k", b"3")
    for entries in (log.entries, log.pulled()):
        follower = receive(new_store("b"), *entries)
        assert value_at(follower, b"k", SPACE) == b"3"
        assert replaced_values(follower, b"k") == [b"2", b"1", b"0"]


def test_pull_has_the_row_of_a_replaced_large_value_and_its_chunks_are_not_awaited() -> None:
    log = Log()
    log.put_large(b"k", bytes(range(250)))
    log.put(b"k", b"small")
    follower = receive(new_store("b"), *log.pulled())
    assert replaced_values(follower, b"k") == replaced_values(log.store, b"k") != []
    with follower.read() as txn:
        assert list(txn.pending_rows()) == []


def test_large_values_count_towards_the_limit_and_their_chunks_go_with_their_rows() -> None:
    log = Log()
    log.store.history_bytes_max = 2 * (ROW_OVERHEAD_BYTES + 48 + 1_000)
    values = [bytes([number]) * 1_000 for number in range(4)]
    for value in values:
        log.put_large(b"k", value)
    log.put_large(b"other", values[1])

    def stored() -> list[bool]:
        chunks_in(log.store)
        with log.store.read() as txn:
            return [txn.chunk(chunk_batch(value).stage[0]) is not None for value in values]

    assert stored() == [False, True, True, True]
    apply(log.store, log.trim_batch())
    assert stored() == [False, True, False, True]


def test_row_that_arrives_after_a_newer_one_is_in_the_history() -> None:
    store = receive(store_with_space(), entry_with(0, 1, key=b"k", row=value_row(3, b"new")))
    receive(store, entry_with(1, 2, key=b"k", row=value_row(2, b"late")))
    assert (value_at(store, b"k", SPACE), replaced_values(store, b"k")) == (b"new", [b"late"])


def test_history_drops_the_rows_that_were_replaced_first_when_it_is_full() -> None:
    log = Log()
    log.store.history_bytes_max = 3 * (ROW_OVERHEAD_BYTES + 49)
    log.put(b"old", b"o")
    for value in b"12345":
        log.put(b"k", bytes([value]))
    log.put(b"old", b"n")
    assert replaced_values(log.store, b"k") == [b"4", b"3"]
    assert replaced_values(log.store, b"old") == [b"o"], "its age counts from when it was replaced"


def test_store_without_history_keeps_nothing_and_sends_the_newest_rows() -> None:
    log = Log()
    log.store.history_bytes_max = 0
    log.put(b"k", b"1")
    log.put(b"k", b"2")
    assert history_entries(log.store) == 0
    assert value_at(receive(new_store("b"), *log.pulled()), b"k", SPACE) == b"2"


def test_trim_drops_the_rows_that_were_replaced_before_its_stamp() -> None:
    log = Log()
    versions = [log.put(b"k", b"%d" % number) for number in range(4)]
    apply(log.store, log.trim_batch(older_than=version_stamp(versions[2])))
    assert replaced_values(log.store, b"k") == [b"2", b"1"]


def test_trims_shrink_the_history_when_its_limit_was_lowered() -> None:
    log = Log()
    log.write(*[put(b"k", b"v", SPACE)] * (HISTORY_TRIM_ROWS_MAX + 10))
    log.store.history_bytes_max = 0
    assert apply(log.store, log.trim_batch(older_than=1)).rest
    assert not apply(log.store, log.trim_batch(older_than=1)).rest
    assert history_entries(log.store) == 0


@pytest.mark.slow
def test_node_drops_its_whole_history_when_the_log_age_has_passed() -> None:
    cluster = Cluster()
    a, _, _ = cluster.add_three(ReplicaSettings(log_age_ms=5_000))
    a.make_space()
    for _ in range(3):
        a.commit(*[put(b"k", b"v", SPACE)] * HISTORY_TRIM_ROWS_MAX)
    assert all(history_entries(node.store) for node in cluster.nodes.values())
    cluster.pass_ms(12_000)
    assert [history_entries(node.store) for node in cluster.nodes.values()] == [0, 0, 0]


def test_full_disk_frees_deleted_values_and_the_history() -> None:
    log = Log()
    log.put(b"k", b"1")
    log.put(b"k", b"2")
    deletion = Log(log.store.copy())
    deletion.delete(b"k")
    with log.store.write() as txn:
        apply_batch(txn, ApplyBatch(tuple(deletion.entries), may_use_reserve=True), is_full=True)
    assert replaced_values(log.store, b"k") == [b"1"]
    trim = log.trim_batch(older_than=1)
    with log.store.write() as txn:
        apply_batch(txn, trim, is_full=True)
    assert history_entries(log.store) == 0


def test_history_shows_a_delete_after_its_tombstone_was_purged() -> None:
    log = Log()
    log.put(b"k", b"1")
    log.delete(b"k")
    log.purge()
    assert replaced_values(log.store, b"k") == [b"", b"1"]


@pytest.mark.parametrize("is_full", [False, True])
def test_purge_shortens_a_history_that_is_switched_off_or_has_no_room(is_full: bool) -> None:
    log = Log()
    log.put(b"k")
    deleted, store = log.delete(b"k"), log.store.copy()
    if not is_full:
        store.history_bytes_max = 0
    log.purge()
    with store.write() as txn:
        apply_batch(txn, ApplyBatch((log.entries[-1],), may_use_reserve=True), is_full=is_full)
        assert txn.history_totals.start == version_stamp(deleted)
