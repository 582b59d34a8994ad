"""A snapshot leaves out the runs that both stores have, and a repair respects the log."""

from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES, LogEntry, Purge
from kvp2p.core.data.messages import SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import CreateNamespace, Delete, DeleteNamespace
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import RUN_ROWS_MAX, RUNS_MAX
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state import apply as apply_module
from kvp2p.core.state import key_range_hashes, repair_rows
from kvp2p.core.state.batches import Batch, HashBatch, RepairBatch, SnapshotBatch
from kvp2p.core.state.serving import snapshots
from kvp2p.core.state.serving.snapshots import next_snapshot_request
from tests.core.harness import (
    ACCOUNT,
    SPACE,
    Cluster,
    all_rows,
    answer,
    apply,
    chunked_row,
    chunks_in,
    entry_with,
    log_entry,
    new_store,
    put,
    recounted_hash,
    tombstone_row,
    value_at,
    value_row,
    version,
    write,
)
from tests.core.logs import entry_at, receive, store_with_space
from tests.simulator.world.memory_store import MemoryStore

SPACES = [NamespaceId(bytes([letter]) * 16) for letter in b"RST"]
KEYS = [(space, b"%d" % number) for space in SPACES for number in range(7)]


def copy(source: MemoryStore, target: MemoryStore) -> list[SnapshotPart]:
    """Play a snapshot with runs, and return its parts."""
    parts: list[SnapshotPart] = []
    request = None
    while not parts or parts[-1].upto is not None:
        after = parts[-1].upto if parts else None
        request = request or SnapshotRequest(1, after, 3, apply(target, HashBatch(after)).runs)
        (part,) = answer(source, request)
        assert isinstance(part, SnapshotPart)
        parts.append(part)
        batch: Batch | None = SnapshotBatch(part, None if part.upto else part.position)
        while batch is not None:
            batch = apply(target, batch).rest
        request = next_snapshot_request(request, [part])
    return parts


@pytest.mark.long
@given(
    st.sets(st.sampled_from(KEYS)),
    st.lists(st.tuples(st.sampled_from(KEYS), st.integers(0, 400))),
    st.sets(st.sampled_from(SPACES), max_size=1),
)
def test_snapshot_with_runs_makes_any_older_store_equal(
    old: set[tuple[NamespaceId, bytes]],
    changes: list[tuple[tuple[NamespaceId, bytes], int]],
    deleted: set[NamespaceId],
) -> None:
    source = new_store(leads=True)
    for space in SPACES:
        write(source, CreateNamespace(space, ACCOUNT, space.decode()))
    for space, key in sorted(old):
        write(source, put(key, namespace=space))
    target = source.copy()
    for (space, key), size in changes:
        write(source, put(key, bytes(size), space) if size % 3 else Delete(space, key))
    for space in deleted:
        write(source, DeleteNamespace(space))
    with source.read() as txn:
        purge = Purge(txn.position, bytes(EXPIRY_KEY_BYTES))
        entry = LogEntry(txn.position, version(1, term=2), purge=purge)
    if len(changes) % 2:
        receive(source, entry)
    with pytest.MonkeyPatch.context() as patch:
        for module in (key_range_hashes, snapshots):
            patch.setattr(module, "RUN_ROWS_MAX", 2)
        patch.setattr(key_range_hashes, "RUNS_MAX", 4)
        patch.setattr(snapshots, "ENTRY_BYTES_MAX", 400)
        patch.setattr(apply_module, "SNAPSHOT_ROWS_COMPARED_MAX", 3)
        copy(source, target)
    assert all_rows(target) == all_rows(source)
    with target.read() as txn:
        assert txn.state_hash == recounted_hash(source)


@pytest.mark.long
def test_node_beyond_the_log_receives_only_the_runs_that_differ() -> None:
    cluster, settings = Cluster(), ReplicaSettings(log_positions_max=1)
    a, b = cluster.add_voters("a", "b", settings=settings)
    rows = 2 * RUNS_MAX * RUN_ROWS_MAX
    for first in range(0, rows, 1_024):
        a.commit(*(put(b"%05d" % number) for number in range(first, first + 1_024)))
    cluster.cut("a", "b")
    a.commit(put(b"00200", b"new"), Delete(SYSTEM_NAMESPACE, b"05000"), put(b"05001a"))
    cluster.pass_ms(settings.purge_interval_ms)
    cluster.link("a", "b")
    cluster.assert_equal()
    served = [serve.request for serve in a.served if isinstance(serve.request, SnapshotRequest)]
    parts = [part for request in served for part in answer(a.store, request)]
    sent = sum(len(part.rows) for part in parts if isinstance(part, SnapshotPart))
    assert (sent, "snapshot_received" in b.notices) == (2 * RUN_ROWS_MAX + 1, True)


def test_part_that_ends_in_a_deleted_namespace_has_its_tombstone() -> None:
    source = new_store(leads=True)
    write(source, CreateNamespace(SPACE, ACCOUNT, "space"))
    write(source, put(b"k", namespace=SPACE))
    after = (SYSTEM_NAMESPACE, b"zz")
    runs = apply(source, HashBatch(after)).runs
    write(source, DeleteNamespace(SPACE))
    (part,) = answer(source, SnapshotRequest(1, after, 1, runs))
    assert isinstance(part, SnapshotPart)
    assert (len(part.deleted), part.equal) == (1, ())


def test_snapshot_replaces_a_damaged_row_of_the_same_version() -> None:
    source = receive(new_store(), log_entry(0, 1))
    target = source.copy()
    with target.write() as txn:
        txn.put_row(SYSTEM_NAMESPACE, b"key1", value_row(1)[:-1] + b"\xff")
    copy(source, target)
    assert all_rows(target) == all_rows(source)


# --- a repair, with a part from the position 1

KEY = (SYSTEM_NAMESPACE, b"key1")
OLD_PART = SnapshotPart(1, None, None, ((*KEY, value_row(1)),), version(1))


@pytest.mark.parametrize("row", [value_row(2, b"new"), tombstone_row(2)])
def test_repair_keeps_what_the_log_has_written_since_the_part(row: bytes) -> None:
    store = receive(new_store(), log_entry(0, 1), entry_at(1, (*KEY, row)), log_entry(2, 3))
    before = all_rows(store)
    assert apply(store, RepairBatch(OLD_PART, has_majority=True)).repaired == (0, None)
    assert all_rows(store) == before


def test_repair_does_not_bring_back_a_key_that_was_purged_since_the_part() -> None:
    purge = LogEntry(version(2), version(3), purge=Purge(version(2), bytes(EXPIRY_KEY_BYTES)))
    store = receive(new_store(), log_entry(0, 1), entry_at(1, (*KEY, tombstone_row(2))), purge)
    assert apply(store, RepairBatch(OLD_PART, has_majority=True)).repaired is None
    assert value_at(store, b"key1") is None


def test_repair_rejects_a_part_that_is_too_old_or_of_another_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(repair_rows, "REPAIR_POSITIONS_MAX", 2)
    store = receive(new_store(), log_entry(0, 1, 3, 5))
    for stamp, is_applied in zip(count(1), (False, False, True, False, True, False)):
        batch = RepairBatch(structs.replace(OLD_PART, position=version(stamp)), has_majority=True)
        assert (apply(store, batch).repaired is not None) == is_applied


def test_repair_that_removes_a_pending_row_frees_its_chunks() -> None:
    store = receive(store_with_space(), entry_with(0, 1, key=b"k", row=chunked_row(1, bytes(250))))
    part = SnapshotPart(1, (SPACE, b""), None, (), version(1))
    result = apply(store, RepairBatch(part, has_majority=True))
    assert result.pending is not None
    assert (result.repaired, result.pending.since, chunks_in(store)) == ((1, None), (), [])
