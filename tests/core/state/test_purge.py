"""Purges: what they remove, and that no removed row returns [I8]."""

from kvp2p.core.data import system_rows
from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES, PURGE_MARK, LogEntry, Purge
from kvp2p.core.data.messages import PullEnd, PullResult
from kvp2p.core.data.operations import Delete
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Version, version_stamp
from kvp2p.core.state.apply_purge import purge_at
from kvp2p.core.state.batches import PurgeLimits, SnapshotBatch
from kvp2p.core.state.store_port import Purged
from kvp2p.store.checks.consistency import StoreCheck
from tests.core.harness import EPOCH_MS, SPACE, all_rows, apply, put, recounted_hash, version
from tests.core.logs import Log, keys_in, pull, receive, snapshot, state

NOW_S = EPOCH_MS // 1_000


def filled() -> tuple[Log, list[Version]]:
    """Return a log with three tombstones and two values that expire, and the version of each."""
    log = Log()
    log.put(b"kept")
    return log, [
        log.delete(b"t1"),
        log.put(b"e1", expires_at=NOW_S + 100),
        log.delete(b"t2"),
        log.put(b"e2", expires_at=NOW_S + 200),
        log.delete(b"t3"),
    ]


def purge(
    log: Log, before: Version = VERSION_ZERO, expired_by_s: int = 0, rows_max: int = 9
) -> bytes:
    """Purge, and return the keys that are left."""
    log.group(purge=PurgeLimits(version_stamp(before), expired_by_s, rows_max))
    return b" ".join(keys_in(log.store, SPACE))


def test_purge_removes_only_old_tombstones_and_expired_rows() -> None:
    log, versions = filled()
    assert purge(log, versions[2], NOW_S + 199) == b"e2 kept t2 t3"
    now = log.result.state
    assert (now.gc_horizon, now.log_start) == (versions[1], versions[1])
    assert now.garbage[:2] == (versions[2], NOW_S + 200)
    assert now.state_hash == recounted_hash(log.store)


def test_purge_updates_totals_and_indexes() -> None:
    log, _ = filled()
    log.purge(NOW_S + 200)
    with log.store.read() as txn:
        assert (txn.tombstones, list(txn.expiring())) == (0, [])
        assert txn.purged == Purged(log.position, NOW_S + 200)
        assert StoreCheck().go_on(txn).damage == []


def test_purge_without_old_garbage_is_not_issued() -> None:
    log, versions = filled()
    purge(log, versions[0], NOW_S + 99)
    assert log.position == versions[-1]


def test_next_purge_removes_the_rows_above_the_limit() -> None:
    log, versions = filled()
    assert purge(log, versions[4], NOW_S + 200, rows_max=2) == b"e1 e2 kept t3"
    assert purge(log, versions[4], NOW_S + 200, rows_max=1) == b"e2 kept t3"
    assert purge(log, versions[4], NOW_S + 200, rows_max=1) == b"kept t3"


def test_key_that_is_written_in_the_group_of_a_purge_stays() -> None:
    log, _ = filled()
    again = (put(b"t1", namespace=SPACE), Delete(SPACE, b"t2"), put(b"e1", namespace=SPACE))
    log.group(again, purge=PurgeLimits(version_stamp(log.position), NOW_S + 200, 9))
    assert keys_in(log.store, SPACE) == [b"e1", b"kept", b"t1", b"t2", b"t3"]


def test_expired_row_beyond_the_horizon_stays() -> None:
    log, versions = filled()
    all_expired = Purge(versions[1], b"\xff" * EXPIRY_KEY_BYTES)
    receive(log.store, LogEntry(log.position, version(1, term=2), purge=all_expired))
    assert keys_in(log.store, SPACE) == [b"e2", b"kept", b"t2", b"t3"]


def test_replicas_get_purges_at_their_positions_and_remove_the_same_rows() -> None:
    log, versions = filled()
    replica, before = log.store.copy(), len(log.entries)
    log.put(b"before")
    purge(log, versions[1])
    purge(log, versions[3], NOW_S + 100)
    log.put(b"after")
    entries, end = pull(log.store, versions[-1])
    assert (entries, end) == (log.entries[before:], PullEnd(log.position, PullResult.SERVED))
    assert all_rows(receive(replica, *entries)) == all_rows(log.store)
    assert pull(log.store, entries[0].position, bytes_max=1)[0] == entries[1:2]


def test_late_entry_does_not_bring_back_a_purged_key() -> None:
    log = Log()
    log.put(b"k")
    log.delete(b"k")
    log.purge()
    assert keys_in(receive(log.store, *log.entries[:2]), SPACE) == []


def test_node_that_has_missed_a_purged_delete_cannot_pull_and_loses_the_key_by_a_snapshot() -> None:
    log = Log()
    written = log.put(b"k")
    replica = log.store.copy()
    deleted = log.delete(b"k")
    log.purge()
    assert pull(log.store, written) == ([], PullEnd(written, PullResult.TRIMMED))
    (part,) = snapshot(log.store)
    now = apply(replica, SnapshotBatch(part, part.position)).state
    assert (keys_in(replica, SPACE), now.gc_horizon) == ([], deleted)
    assert (now.log_start, now.state_hash) == (log.position, state(log.store).state_hash)


def test_keys_of_rows_contain_no_purge() -> None:
    assert purge_at((SYSTEM_NAMESPACE, system_rows.LEADER_KEY)) is None
    assert purge_at((SPACE, PURGE_MARK + bytes(44))) is None
