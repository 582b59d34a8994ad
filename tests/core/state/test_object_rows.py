"""Rows that name objects: which ones the leader accepts, and what a store keeps of them."""

import pytest
from msgspec import structs

from kvp2p.core.data import system_rows
from kvp2p.core.data.bucket_row import (
    BUCKET_KEY,
    BucketRow,
    bucket_put,
    decode_bucket_row,
    object_name,
    object_names,
)
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.operations import Delete, Put, goes_to_bucket
from kvp2p.core.data.row import (
    ROW_HEAD_BYTES,
    Kind,
    ValueObject,
    check_row,
    decode_chunk_list,
    decode_object,
    encode_object,
    encode_row,
    is_object,
    make_object_id,
    row_object_id,
    row_object_key,
    row_value_bytes,
    row_version,
)
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import FIRST_EPOCH, SYSTEM_NAMESPACE, ClusterId, EpochId
from kvp2p.core.state.system_state import bucket_of
from tests.core.harness import ACCOUNT, SPACE, chunk_list, tombstone_row, version
from tests.core.logs import Log

CUTOFF_MS = 1_000
VALUE = bytes(1_000)


def value_object(uploaded_ms: int = CUTOFF_MS, epoch: EpochId = FIRST_EPOCH) -> ValueObject:
    chunks = decode_chunk_list(chunk_list(VALUE))
    return ValueObject(chunks, epoch, make_object_id(uploaded_ms, b"r" * 10), b"k" * 32)


def object_put(stored: ValueObject) -> Put:
    return Put(SPACE, b"key", encode_object(stored), is_object=True)


def set_threshold(log: Log, threshold: int) -> Put:
    with log.store.read() as txn:
        row = txn.row(SYSTEM_NAMESPACE, key := system_rows.namespace_key(SPACE)) or b""
    found = system_rows.decode_namespace(key, row[ROW_HEAD_BYTES:])
    return system_rows.namespace_put(
        structs.replace(found, bucket_threshold=threshold), row_version(row)
    )


def log_with_bucket() -> Log:
    log = Log()
    log.write(bucket_put(BucketRow("file:///bucket", cutoff_ms=CUTOFF_MS), None))
    log.write(set_threshold(log, 100))
    return log


def test_row_of_an_object_is_visible_at_once_and_counts_with_its_whole_value() -> None:
    log = log_with_bucket()
    log.write(object_put(value_object()))
    with log.store.read() as txn:
        row = txn.row(SPACE, b"key") or b""
        assert not list(txn.pending_rows())
        assert txn.chunk_state(value_object().chunks.ids[0]) is None
        assert txn.usage(ACCOUNT).bytes == len(b"key") + ROW_HEAD_BYTES + len(VALUE)
    check_row(b"key", row)
    assert is_object(row)
    assert decode_object(row[ROW_HEAD_BYTES:]) == value_object()
    assert row_object_key(row) == value_object().key
    assert (row_object_id(row), row_value_bytes(row)) == (value_object().id, len(VALUE))


def test_quota_refuses_an_object_by_the_size_of_its_value() -> None:
    log = log_with_bucket()
    account = system_rows.encode_account("a", system_rows.Quota(bytes=len(VALUE)))
    log.write(Put(SYSTEM_NAMESPACE, system_rows.account_key(ACCOUNT), account))
    assert log.outcome(object_put(value_object())).code == "quota_exceeded"


@pytest.mark.parametrize(
    "stored", [value_object(CUTOFF_MS - 1), value_object(epoch=EpochId(b"else"))]
)
def test_leader_refuses_an_upload_before_the_cutoff_or_of_another_epoch(
    stored: ValueObject,
) -> None:
    assert log_with_bucket().outcome(object_put(stored)).code == "deadline_passed"


def test_cutoff_counts_before_it_is_committed() -> None:
    log = log_with_bucket()
    with log.store.read() as txn:
        replaced = row_version(txn.row(SYSTEM_NAMESPACE, BUCKET_KEY) or b"")
    raised = bucket_put(BucketRow("file:///bucket", cutoff_ms=CUTOFF_MS + 1), replaced)
    outcomes = log.group((raised,), (object_put(value_object()),))
    assert [outcome.code for outcome in outcomes] == ["", "deadline_passed"]


def test_local_namespace_gets_no_object_but_a_bucket_namespace_gets_a_local_value() -> None:
    log = log_with_bucket()
    log.write(Put(SPACE, b"key", VALUE))
    outcomes = log.group((set_threshold(log, 0),), (object_put(value_object()),))
    assert [outcome.code for outcome in outcomes] == ["", "storage_changed"]


def test_cluster_without_a_bucket_gets_no_object() -> None:
    log = log_with_bucket()
    log.write(Delete(SYSTEM_NAMESPACE, BUCKET_KEY))
    with log.store.read() as txn:
        assert bucket_of(txn) is None
    assert log.outcome(object_put(value_object())).code == "storage_changed"
    assert decode_bucket_row(tombstone_row(1)) is None


@pytest.mark.parametrize("body", [b"", bytes(53), encode_object(value_object())[:-1]])
def test_row_with_an_invalid_object_is_rejected(body: bytes) -> None:
    with pytest.raises(RemoteProtocolError, match="chunk list"):
        check_row(b"key", encode_row(Kind.OBJECT, body, None, 0, version(1)))


def test_only_a_marked_put_goes_to_the_bucket() -> None:
    others: list[Put | Delete] = [Put(SPACE, b"a", VALUE), Delete(SPACE, b"b")]
    assert not goes_to_bucket(others)
    assert goes_to_bucket([*others, Put(SPACE, b"c", VALUE, to_bucket=True)])


def test_reader_looks_for_an_inherited_object_in_the_newest_folder_first() -> None:
    cluster, second, third = ClusterId(b"c" * 16), EpochId(b"2nd."), EpochId(b"3rd.")
    epoch = Epoch(third, (version(1), version(2, 2, second)))
    names = [
        object_name(cluster, epoch_id, value_object().id)
        for epoch_id in (third, second, FIRST_EPOCH)
    ]
    assert object_names(cluster, epoch, value_object()) == names
    assert object_names(cluster, epoch, value_object(epoch=third)) == names[:1]
