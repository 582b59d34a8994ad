"""A member applies no cluster version beyond its release [I13]."""

import pytest

from kvp2p.core.data.cluster_version import (
    CLUSTER_VERSION_KEY,
    cluster_version_put,
    decode_cluster_version,
    stored_cluster_version,
)
from kvp2p.core.data.log_entry import entry_of
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.errors import StoreVersionError
from kvp2p.core.ids import SYSTEM_NAMESPACE, Stamp, version_stamp, with_stamp
from kvp2p.core.state.apply import write_alone
from kvp2p.core.state.batches import ApplyBatch, SnapshotBatch
from kvp2p.core.state.system_state import cluster_version_of
from kvp2p.version import CLUSTER_VERSIONS
from tests.core.harness import apply, new_store, value_row
from tests.core.logs import Log, receive, snapshot

TOO_NEW = CLUSTER_VERSIONS.newest + 1
REFUSAL = f"finalized at version {TOO_NEW}, but kvp2p .* only cluster version {CLUSTER_VERSIONS}"


@pytest.mark.parametrize(
    ("value", "version"), [(b"7", 7), (b"0", 1), (b"", 1), (b"-2", 1), (b"9" * 10, 1)]
)
def test_invalid_row_counts_as_the_first_version(value: bytes, version: int) -> None:
    row = value_row(1, value)
    assert stored_cluster_version(row) == version
    assert decode_cluster_version(row) == max(version, CLUSTER_VERSIONS.oldest)


def test_version_is_only_written_over_the_row_that_was_read() -> None:
    log = Log()
    log.put(b"key", b"value")
    put = cluster_version_put(CLUSTER_VERSIONS.newest, None)
    with log.store.write() as txn:
        assert write_alone(txn, [put], 1).ending is Ending.ACKED
        assert cluster_version_of(txn) == CLUSTER_VERSIONS.newest
        assert write_alone(txn, [put], 1).code == "precondition_failed"
        again = cluster_version_put(1, txn.row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY))
        assert write_alone(txn, [again], 1).ending is Ending.ACKED


def test_entry_with_a_newer_version_changes_nothing() -> None:
    log = Log()
    log.put(b"key", b"value")
    store = receive(new_store(), *log.entries)
    stamp = Stamp(version_stamp(log.position) + 1)
    position = with_stamp(log.position, stamp)
    row = encode_row(Kind.VALUE, b"%d" % TOO_NEW, None, 0, position)
    entry = entry_of(log.position, position, {stamp: (SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY, row)})
    with pytest.raises(StoreVersionError, match=REFUSAL):
        apply(store, ApplyBatch((entry,), may_use_reserve=False))
    with store.read() as txn:
        assert (txn.position, cluster_version_of(txn)) == (log.position, CLUSTER_VERSIONS.oldest)


def test_first_row_of_a_snapshot_is_the_version_and_a_newer_one_is_refused() -> None:
    log = Log()
    log.put(b"key", b"value")
    with log.store.write() as txn:
        row = encode_row(Kind.VALUE, b"%d" % TOO_NEW, None, 0, log.position)
        txn.put_row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY, row)
    first = snapshot(log.store)[0]
    assert first.rows[0][1] == CLUSTER_VERSION_KEY
    with pytest.raises(StoreVersionError, match=REFUSAL):
        apply(new_store(bootstrapped=False), SnapshotBatch(first, None))
