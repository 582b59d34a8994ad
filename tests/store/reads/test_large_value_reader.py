"""Reading large values: complete, missing, damaged and replaced chunks."""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.operations import CreateNamespace, Delete, Operation, Put
from kvp2p.core.data.row import (
    ROW_VERSION,
    ChunkList,
    Kind,
    chunk_id,
    encode_chunk_list,
    encode_row,
)
from kvp2p.core.errors import StoreCorrupt, ValueUnavailable
from kvp2p.core.ids import AccountId, NamespaceId, Stamp, Version
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import ApplyBatch, ChunkBatch
from kvp2p.core.state.store_port import Identity
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads import arriving_values
from kvp2p.store.reads.large_values import ChunkReader, read_chunk
from kvp2p.store.reads.replica import Replica
from tests.store import batches
from tests.store.batches import row_without_chunks, write
from tests.store.reads.damaged_chunks import flip_bit_of_chunk

SPACE = NamespaceId(b"s" * 16)
KEYS = (b"key", b"k" * 512)


def cut(value: bytes) -> tuple[list[bytes], ChunkList]:
    contents = [value[at : at + CHUNK_BYTES] for at in range(0, len(value), CHUNK_BYTES)]
    return contents, ChunkList(len(value), CHUNK_BYTES, tuple(map(chunk_id, contents)))


class Follower:
    """The store of a replica. Tests apply entries and chunks to it separately."""

    def __init__(self, store: LmdbStore, directory: Path) -> None:
        self.store = store
        self.replica = Replica(directory, now=lambda: 1_000.0)
        self.stamp = 0
        self.apply(CreateNamespace(SPACE, AccountId(b"a" * 16), "things"))

    def apply(self, operation: Operation) -> None:
        self.stamp += 1
        write(self.store, operation)

    def receive(
        self, key: bytes, value: bytes, metadata: bytes | None = None, expires_at: int = 0
    ) -> Version:
        """Apply an entry with the row of a large value, and return its version. Store no chunks."""
        listed = encode_chunk_list(cut(value)[1])
        batch = row_without_chunks(self.store, SPACE, key, listed, metadata, expires_at)
        self.stamp += 1
        return batches.apply(self.store, batch).state.tail.position

    def pull(self, value: bytes, *indexes: int) -> None:
        """Store the chunks of a value that have these indexes."""
        contents, chunks = cut(value)
        with self.store.write() as writer:
            result = apply_batch(
                writer, ChunkBatch(contents=tuple((chunks.ids[at], contents[at]) for at in indexes))
            )
        assert not result.chunks_refused


@pytest.fixture
def node(tmp_path: Path, identity: Identity) -> Iterator[Follower]:
    """A replica with the namespace `things`."""
    with LmdbStore.create(tmp_path / "store", identity, bootstrapped=True) as store:
        made = Follower(store, tmp_path)
        yield made
        made.replica.close()


LARGE = os.urandom(2 * CHUNK_BYTES + 5)
OTHER = os.urandom(CHUNK_BYTES + 1)


@pytest.mark.parametrize("key", KEYS)
def test_large_value_is_returned_with_its_metadata_and_expiry(node: Follower, key: bytes) -> None:
    version = node.receive(key, LARGE, b'{"a":1}', 2_000)
    node.pull(LARGE, 0, 1, 2)
    for _ in range(2):
        assert node.replica.get("things", key) == LARGE
    found = node.replica.find("things", key)
    assert found is not None
    assert (found.value, found.metadata) == (LARGE, b'{"a":1}')
    assert (found.expires_at, found.version) == (2_000, version)


@pytest.mark.parametrize("key", KEYS)
def test_old_value_is_visible_until_all_chunks_of_the_new_one_arrive(
    node: Follower, key: bytes
) -> None:
    node.apply(Put(SPACE, key, b"old", b'"old"'))
    old = node.replica.find("things", key)
    assert old is not None
    version = node.receive(key, LARGE, b'"new"')
    for index in range(3):
        assert node.replica.find("things", key) == old
        assert node.replica.get("things", key) == b"old"
        (listed,) = node.replica.list("things").keys
        assert (listed.key, listed.metadata, listed.version) == (key, b'"old"', old.version)
        assert type(listed.version) is bytes, "a view of the file ends with its transaction"
        with node.replica.view() as view:
            row = view.visible_row(SPACE, key)
            assert row is not None
            assert row[ROW_VERSION] == old.version
            assert not view.has_all_chunks(version)
            assert view.has_all_chunks(old.version)
        node.pull(LARGE, index)
    assert node.replica.get("things", key) == LARGE
    (listed,) = node.replica.list("things").keys
    assert (listed.metadata, listed.version) == (b'"new"', version)
    with node.replica.view() as view:
        assert view.has_all_chunks(version)
        assert not view.has_all_chunks(batches.at(node.stamp + 1))


def test_new_key_is_unavailable_and_not_listed_until_all_its_chunks_arrive(
    node: Follower, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(arriving_values, "ARRIVING_WAIT_SECONDS", 0.01)
    node.apply(Put(SPACE, b"expired", b"old", None, 999))
    node.receive(b"expired", os.urandom(50_000))
    node.receive(b"late", os.urandom(50_000), expires_at=999)
    assert node.replica.get("things", "late") is None
    node.apply(Put(SPACE, b"gone", b"old"))
    node.apply(Delete(SPACE, b"gone"))
    node.apply(Put(SPACE, b"z", b"last"))
    node.receive(b"fresh", LARGE)
    node.receive(b"gone", OTHER)
    for key in ("fresh", "gone", "expired"):
        with pytest.raises(ValueUnavailable, match="still arriving"):
            node.replica.get("things", key)
    assert [listed.key for listed in node.replica.list("things").keys] == [b"z"]
    node.pull(LARGE, 0, 1, 2)
    node.pull(OTHER, 0, 1)
    assert [listed.key for listed in node.replica.list("things", limit=2).keys] == [
        b"fresh",
        b"gone",
    ]


def test_old_large_value_is_visible_until_all_chunks_of_the_new_one_arrive(node: Follower) -> None:
    node.receive(b"key", LARGE)
    node.pull(LARGE, 0, 1, 2)
    node.receive(b"key", OTHER)
    node.pull(OTHER, 1)
    assert node.replica.get("things", "key") == LARGE
    node.pull(OTHER, 0)
    assert node.replica.get("things", "key") == OTHER


def test_old_value_that_expires_while_chunks_are_missing_is_hidden(node: Follower) -> None:
    node.apply(Put(SPACE, b"key", b"old", expires_at=1_000))
    node.receive(b"key", LARGE)
    with node.replica.view() as view, pytest.raises(ValueUnavailable):
        view.visible_row(SPACE, b"key")
    assert node.replica.list("things").keys == ()
    node.pull(LARGE, 0, 1, 2)
    assert node.replica.get("things", "key") == LARGE


def test_large_value_is_hidden_from_the_second_of_its_expiry(node: Follower) -> None:
    node.receive(b"key", LARGE, expires_at=1_000)
    node.pull(LARGE, 0, 1, 2)
    assert node.replica.get("things", "key") is None
    node.replica.use_clock(lambda: 999.9)
    assert node.replica.get("things", "key") == LARGE


@pytest.mark.parametrize("damage", ["changed", "cut", "gone"])
def test_damaged_or_missing_chunk_raises_store_corrupt(node: Follower, damage: str) -> None:
    node.receive(b"key", LARGE)
    node.pull(LARGE, 0, 1, 2)
    _, chunks = cut(LARGE)
    if damage == "changed":
        flip_bit_of_chunk(node.store, chunks.ids[1])
    else:
        with node.store.write() as writer:
            writer.set_chunk_state(chunks.ids[1], None)
            if damage == "cut":
                writer.put_chunk(chunks.ids[1], LARGE[CHUNK_BYTES : 2 * CHUNK_BYTES - 1])
    with pytest.raises(StoreCorrupt):
        node.replica.get("things", "key")
    with closing(ChunkReader.open(node.store)) as reader:
        assert read_chunk(reader.transaction, chunks, 0) == LARGE[:CHUNK_BYTES]
        with pytest.raises(StoreCorrupt):
            read_chunk(reader.transaction, chunks, 1)


def test_chunk_of_an_unexpected_length_raises_store_corrupt(node: Follower) -> None:
    contents = [b"a" * 10, b"b" * 20]
    chunks = ChunkList(40, 20, tuple(map(chunk_id, contents)))
    with node.store.write() as writer:
        apply_batch(writer, ChunkBatch(chunks.ids, tuple(zip(chunks.ids, contents, strict=True))))
    node.apply(Put(SPACE, b"key", encode_chunk_list(chunks), is_chunked=True))
    with pytest.raises(StoreCorrupt, match="the wrong length"):
        node.replica.get("things", "key")


def test_view_reports_a_version_as_missing_when_a_pending_row_replaced_it(
    node: Follower,
) -> None:
    """Both positions of the entry refer to the newest row of the key. This replica never had the
    value of the first position.
    """
    body = encode_chunk_list(cut(LARGE)[1])
    first, second = (Stamp(node.stamp + number) for number in (1, 2))
    row = encode_row(Kind.CHUNKED, body, None, 0, batches.at(second))
    rows = ((SPACE, b"key", row),)
    entry = LogEntry(batches.at(node.stamp), batches.at(second), ((first, 0), (second, 0)), rows)
    with node.store.write() as writer:
        apply_batch(writer, ApplyBatch((entry,), may_use_reserve=False))
    with node.replica.view() as view:
        assert not view.has_all_chunks(batches.at(first))
        assert view.has_all_chunks(batches.at(node.stamp))
    node.pull(LARGE, 0, 1, 2)
    with node.replica.view() as view:
        assert view.has_all_chunks(batches.at(first))


def test_view_reports_a_version_as_missing_when_there_are_many_pending_rows(node: Follower) -> None:
    before = batches.at(node.stamp)
    for number in range(17):
        with node.replica.view() as view:
            assert view.has_all_chunks(before)
        node.receive(b"%d" % number, LARGE)
    with node.replica.view() as view:
        assert not view.has_all_chunks(before)


def test_read_waits_for_the_first_value_of_a_key(
    node: Follower, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.receive(b"fresh", LARGE)
    missing = [0, 1, 2]
    monkeypatch.setattr(arriving_values, "ARRIVING_WAIT_SECONDS", 60)
    monkeypatch.setattr("time.sleep", lambda _: node.pull(LARGE, missing.pop()))
    assert node.replica.get("things", "fresh") == LARGE
