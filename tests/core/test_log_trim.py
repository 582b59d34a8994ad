"""Trimming the log: old and surplus positions are removed, unless a voter still lacks them."""

from __future__ import annotations

import pytest

from kvp2p.core.data.entry import is_tombstone
from kvp2p.core.data.messages import Frame, Message, Pull, PullEnd
from kvp2p.core.data.operations import Delete
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.machine import purge_schedule
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.core.transaction.batches import BatchResult, FrameBatch, LogTrim
from kvp2p.ids import SYSTEM_NAMESPACE, Issuer, Stamp
from kvp2p.limits import PULL_BYTES_MAX
from kvp2p.store.memory_store import MemoryStore
from tests.core.harness import (
    Cluster,
    Node,
    all_rows,
    answer,
    apply,
    digest_of,
    frame_of,
    issuer_of,
    new_store,
    put,
    put_voters,
    value_at,
    vector,
)
from tests.core.purges import below, filled, give, purge_of

X, Y = issuer_of("x"), issuer_of("y")
SETTINGS = ReplicaSettings(purge_interval_ms=1_000, log_age_ms=5_000)


def trim(
    store: MemoryStore,
    removable: VersionVector = VersionVector(),  # noqa: B008  immutable
    *,
    older_than: int = 0,
    positions_max: int = 1_000,
    count_max: int = 1_000,
) -> BatchResult:
    return apply(store, LogTrim(removable, Stamp(older_than), positions_max, count_max))


def log_of(store: MemoryStore, issuer: Issuer = X) -> list[int]:
    with store.read() as txn:
        return [stamp for stamp, _ in txn.positions(issuer, Stamp(0))]


def pull(store: MemoryStore, after: int) -> list[Message]:
    return answer(store, Pull(1, X, Stamp(after), PULL_BYTES_MAX))


@pytest.fixture
def two_logs() -> MemoryStore:
    """Return a store with the positions 1 to 5 of x, and 2, 4 and 6 of y."""
    store = new_store()
    apply(store, FrameBatch(frame_of(0, 1, 2, 3, 4, 5)))
    apply(store, FrameBatch(frame_of(0, 2, 4, 6, issuer="y", key=b"of y %d")))
    return store


# --- what a trim removes


def test_trim_removes_old_positions_and_keeps_the_rows(two_logs: MemoryStore) -> None:
    before = all_rows(two_logs)
    result = trim(two_logs, vector(x=5, y=6), older_than=4)
    assert (log_of(two_logs), log_of(two_logs, Y)) == ([4, 5], [4, 6])
    assert (result.trimmed, result.log_start) == (4, vector(x=3, y=2))
    assert all_rows(two_logs) == before
    assert result.garbage.log_positions == 4


def test_trimmed_positions_are_not_served(two_logs: MemoryStore) -> None:
    trim(two_logs, vector(x=5, y=6), older_than=4)
    assert pull(two_logs, 2) == [PullEnd(X, Stamp(2), trimmed=True)]
    frame, end = pull(two_logs, 3)
    assert isinstance(frame, Frame)
    assert (frame.after, frame.upto) == (3, 5)
    assert end == PullEnd(X, Stamp(5), trimmed=False)


def test_trim_keeps_positions_that_a_voter_lacks(two_logs: MemoryStore) -> None:
    result = trim(two_logs, vector(x=2), older_than=100, positions_max=1)
    assert (log_of(two_logs), log_of(two_logs, Y)) == ([3, 4, 5], [2, 4, 6])
    assert result.log_start == vector(x=2)


def test_trim_removes_the_oldest_positions_of_a_long_log(two_logs: MemoryStore) -> None:
    result = trim(two_logs, vector(x=5, y=6), positions_max=3)
    assert (log_of(two_logs), log_of(two_logs, Y)) == ([5], [4, 6])
    assert (result.trimmed, result.log_start) == (5, vector(x=4, y=2))


def test_one_trim_removes_a_limited_number_of_positions(two_logs: MemoryStore) -> None:
    counts = [
        trim(two_logs, vector(x=5, y=6), older_than=100, count_max=3).trimmed for _ in range(4)
    ]
    assert counts == [3, 3, 2, 0]
    assert (log_of(two_logs), log_of(two_logs, Y)) == ([], [])
    with two_logs.read() as txn:
        assert (txn.log_positions, txn.log_start) == (0, vector(x=5, y=6))


def test_trim_removes_positions_below_the_log_start_first() -> None:
    """No peer can pull these positions. So the trim removes them first, even if they are new."""
    store = filled(new_store())
    apply(store, FrameBatch(frame_of(0, 6, issuer="y", key=b"of y %d")))
    give(store, 10, 20, purge_of(below(9), vector(x=10, y=6)))
    assert store_vector(store).top_of(Y) is None, "all of its log is below the GC horizon"
    first = trim(store, EMPTY_VECTOR, count_max=5)
    assert (first.trimmed, log_of(store), log_of(store, Y)) == (5, [6, 7, 8, 9, 10, 20], [6])
    second = trim(store, EMPTY_VECTOR)
    assert (second.trimmed, log_of(store), log_of(store, Y)) == (4, [9, 10, 20], [])
    assert second.log_start == first.log_start
    assert trim(store, EMPTY_VECTOR).trimmed == 0


def store_vector(store: MemoryStore) -> VersionVector:
    with store.read() as txn:
        return txn.vector


def test_trim_without_old_positions_changes_nothing(two_logs: MemoryStore) -> None:
    result = trim(two_logs, vector(x=5, y=6), older_than=1)
    assert (result.trimmed, result.log_start, result.garbage.log_positions) == (0, EMPTY_VECTOR, 8)


# --- when a node trims


def leader(*names: str, settings: ReplicaSettings = SETTINGS) -> Node:
    a = Cluster().add("a", leads=True, settings=settings)
    a.write(put_voters("a", *names))
    return a


def positions(node: Node) -> int:
    with node.store.read() as txn:
        return txn.log_positions


def test_leader_and_followers_trim_old_positions() -> None:
    cluster = Cluster()
    a, b = (cluster.add(name, leads=name == "a", settings=SETTINGS) for name in "ab")
    cluster.link("a", "b")
    a.write(put(b"old"))
    cluster.settle()
    cluster.pass_ms(SETTINGS.log_age_ms - 1)
    assert positions(a) == positions(b) == 3
    a.write(put(b"new"))
    cluster.settle()
    cluster.pass_ms(2 * SETTINGS.purge_interval_ms + SETTINGS.digest_idle_ms)
    assert positions(a) == positions(b) == 1
    assert a.machine.shared.log_start == b.machine.shared.log_start
    assert (value_at(b.store, b"old"), value_at(b.store, b"new")) == (b"value", b"value")
    cluster.assert_equal()


def test_node_trims_a_log_that_is_too_long() -> None:
    a = leader(settings=ReplicaSettings(purge_interval_ms=1_000, log_positions_max=4))
    for number in range(20):
        a.write(put(b"key%d" % number))
    a.cluster.pass_ms(1_000)
    assert positions(a) == 4


def test_long_log_is_trimmed_by_several_transactions_in_a_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(purge_schedule, "LOG_TRIM_MAX", 3)
    a = leader(settings=ReplicaSettings(purge_interval_ms=1_000, log_positions_max=1))
    for number in range(20):
        a.write(put(b"key%d" % number))
    a.cluster.pass_ms(1_000)
    assert positions(a) == 1


def test_node_has_one_trim_at_a_time_and_retries_after_a_failure() -> None:
    a = leader(settings=ReplicaSettings(purge_interval_ms=1_000, log_positions_max=1))
    a.write(put(b"key"))
    a.hold_disk()
    for _ in range(2):
        a.cluster.pass_ms(5_000)
        assert [type(persist.batch) for persist in a.disk] == [LogTrim]
        a.fail()
    a.release_disk()
    a.cluster.pass_ms(1_000)
    assert positions(a) == 1


def test_log_keeps_what_a_connected_voter_lacks() -> None:
    a = leader("b")
    has = a.machine.shared.vector
    a.write(put(b"key"))
    a.connect_peer("b", digest_of(has))
    a.cluster.pass_ms(10 * SETTINGS.log_age_ms)
    assert positions(a) == 1
    a.receive("b", digest_of(a.machine.shared.vector))
    a.cluster.pass_ms(SETTINGS.purge_interval_ms)
    assert positions(a) == 0


def test_trim_waits_for_the_first_digest_of_a_connected_voter() -> None:
    a = leader("b")
    a.write(put(b"key"))
    a.connect_peer("b")
    before = positions(a)
    a.cluster.pass_ms(10 * SETTINGS.log_age_ms)
    assert positions(a) == before


def test_log_keeps_nothing_for_an_absent_or_unbootstrapped_voter() -> None:
    for digest in (None, digest_of(bootstrapped=False)):
        a = leader("b")
        a.write(put(b"key"))
        if digest is not None:
            a.connect_peer("b", digest)
        a.cluster.pass_ms(2 * SETTINGS.log_age_ms)
        assert positions(a) == 0


def test_log_keeps_nothing_for_members_that_are_not_voters() -> None:
    a = leader("b")
    a.connect_peer("b", digest_of(a.machine.shared.vector))
    a.write(put(b"key"))
    a.receive("b", digest_of(a.machine.shared.vector))
    a.connect_peer("z", digest_of())
    a.cluster.pass_ms(2 * SETTINGS.log_age_ms)
    assert positions(a) == 0


def test_empty_log_is_not_trimmed() -> None:
    a = leader()
    a.cluster.pass_ms(2 * SETTINGS.log_age_ms)
    assert positions(a) == 0
    a.hold_disk()
    a.cluster.pass_ms(2 * SETTINGS.log_age_ms)
    assert LogTrim not in [type(persist.batch) for persist in a.disk]


def test_replica_behind_a_trimmed_log_snapshots_and_loses_deleted_keys() -> None:
    cluster = Cluster()
    a, b = (cluster.add(name, leads=name == "a", settings=SETTINGS) for name in "ab")
    cluster.link("a", "b")
    a.write(put(b"kept"), put(b"deleted"))
    cluster.settle()
    cluster.cut("a", "b")
    a.write(Delete(SYSTEM_NAMESPACE, b"deleted"))
    a.write(put(b"new"))
    cluster.pass_ms(3 * SETTINGS.log_age_ms)
    assert positions(a) == 0
    assert value_at(b.store, b"deleted") == b"value"
    cluster.link("a", "b")
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert "snapshot_received" in b.notices
    assert [value_at(b.store, key) for key in (b"kept", b"deleted", b"new")] == [
        b"value",
        None,
        b"value",
    ]
    with b.store.read() as txn:
        row = txn.row(SYSTEM_NAMESPACE, b"deleted")
        assert row is not None
        assert is_tombstone(row), "the tombstone is not purged yet"
        assert txn.log_start == txn.vector
    cluster.assert_equal()
