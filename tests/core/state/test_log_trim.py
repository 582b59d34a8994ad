"""Trimming the log: old and surplus positions are removed, unless a voter still lacks them."""

from typing import Any

import pytest

from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES, LogEntry, Purge
from kvp2p.core.data.messages import PullResult
from kvp2p.core.data.operations import Delete
from kvp2p.core.data.row import is_tombstone
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Stamp, Version, version_stamp
from kvp2p.core.member.garbage_collection import purge_schedule
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.batches import LogTrim
from tests.core.harness import (
    Cluster,
    Node,
    all_rows,
    apply,
    digest_of,
    log_entry,
    new_store,
    put,
    put_voters,
    value_at,
    version,
    write,
)
from tests.core.logs import pull, receive, state
from tests.simulator.world.memory_store import MemoryStore

SETTINGS = ReplicaSettings(purge_interval_ms=1_000, log_age_ms=5_000)


def log_of(store: MemoryStore) -> list[int]:
    with store.read() as txn:
        return [version_stamp(position) for position, _ in txn.positions(VERSION_ZERO)]


# --- what a trim removes


@pytest.mark.parametrize(
    ("removable", "older_than", "positions_max", "start"),
    [(5, 4, 9, 3), (2, 9, 1, 2), (5, 0, 1, 4), (5, 9, 9, 5), (5, 1, 9, 0)],
    ids=["old", "a voter lacks some", "too many", "all", "none"],
)
def test_trim_removes_positions_and_keeps_their_rows(
    removable: int, older_than: int, positions_max: int, start: int
) -> None:
    store = receive(new_store(), log_entry(0, 1, 2, 3, 4, 5))
    result = apply(store, LogTrim(version(removable), Stamp(older_than), positions_max, 9))
    assert (log_of(store), result.state.log_start) == ([*range(start + 1, 6)], version(start))
    assert (len(all_rows(store)), result.rest) == (5, None)
    results = [pull(store, version(after))[1].result for after in range(6)]
    assert results == [PullResult.TRIMMED] * start + [PullResult.SERVED] * (6 - start)


def test_trim_removes_new_positions_below_the_log_start_a_limited_number_at_a_time() -> None:
    purge = LogEntry(version(5), version(6), purge=Purge(version(3), bytes(EXPIRY_KEY_BYTES)))
    store = receive(new_store(), log_entry(0, 1, 2, 3, 4, 5), purge)
    trim = LogTrim(VERSION_ZERO, Stamp(0), 9, 2)
    assert (apply(store, trim).rest, log_of(store)) == (trim, [3, 4, 5, 6])
    assert (apply(store, trim).rest, log_of(store)) == (None, [4, 5, 6])
    assert state(store).log_start == version(3)


# --- when a node trims


def leader(settings: ReplicaSettings = SETTINGS) -> Node:
    return Cluster().add("a", leads=True, settings=settings)


def replica() -> tuple[Node, Version]:
    """Start the non-voter a of the voter b. Return it with the last position but one."""
    store = new_store()
    write(store, put_voters("b"))
    before = state(store).tail.position
    write(store, put(b"key"))
    return Cluster().add("a", store=store, settings=SETTINGS), before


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
    assert positions(a) == positions(b) > 1
    a.write(put(b"new"))
    cluster.settle()
    cluster.pass_ms(2 * SETTINGS.purge_interval_ms + SETTINGS.digest_idle_ms)
    assert positions(a) == positions(b) == 1
    assert a.machine.shared.store.log_start == b.machine.shared.store.log_start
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
        assert [type(persist.batch) for persist in a.disk].count(LogTrim) == 1
        while a.disk:
            a.fail()
    a.release_disk()
    a.cluster.pass_ms(1_000)
    assert positions(a) == 1


def test_log_keeps_what_a_connected_voter_lacks() -> None:
    a, has = replica()
    a.connect_peer("b", digest_of(has))
    a.cluster.pass_ms(10 * SETTINGS.log_age_ms)
    assert positions(a) == 1
    a.receive("b", digest_of(a.position))
    a.cluster.pass_ms(SETTINGS.purge_interval_ms)
    assert positions(a) == 0


def test_trim_waits_for_the_first_digest_of_a_connected_voter() -> None:
    a, _ = replica()
    a.connect_peer("b")
    before = positions(a)
    a.cluster.pass_ms(10 * SETTINGS.log_age_ms)
    assert positions(a) == before


@pytest.mark.parametrize(
    "digest", [None, digest_of(bootstrapped=False)], ids=["absent", "unbootstrapped"]
)
def test_log_keeps_nothing_for_an_absent_or_unbootstrapped_voter(digest: Any) -> None:
    a, _ = replica()
    if digest is not None:
        a.connect_peer("b", digest)
    a.cluster.pass_ms(2 * SETTINGS.log_age_ms)
    assert positions(a) == 0


def test_log_keeps_nothing_for_members_that_are_not_voters() -> None:
    a, _ = replica()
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
        assert txn.log_start == txn.position
    cluster.assert_equal()
