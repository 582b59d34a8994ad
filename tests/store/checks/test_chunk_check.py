"""The consistency check reports every kind of damage to chunks."""

from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

import pytest

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.operations import CreateNamespace, Delete, Operation, Put
from kvp2p.core.data.row import ChunkId, Kind, chunk_id, encode_row
from kvp2p.core.ids import FIRST_DISK, EpochId, NamespaceId
from kvp2p.core.state.batches import ChunkBatch, EpochBatch, JournalTrim
from kvp2p.core.state.store_port import ChunkState
from kvp2p.store.checks.consistency import StoreCheck
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import (
    CHUNKS,
    CONTENT_MARK,
    PENDING,
    STATE_MARK,
    TOMBSTONES,
    encode_chunk_state,
)
from kvp2p.store.write_transaction import StoreWriteTransaction
from tests.store.batches import (
    IDENTITY,
    NAMESPACES,
    VALUES,
    append,
    apply,
    at,
    draw_batches,
    row_without_chunks,
    split,
    write,
)
from tests.store.whole_check import check_store

SPACE = NAMESPACES[0]
CHUNK_LIST, CONTENTS = split(VALUES[0])
MISSING, _ = split(VALUES[1])
FIRST, SECOND = CONTENTS[0][0], CONTENTS[1][0]
PENDING_AT = at(5)
Found = list[tuple[str, NamespaceId | None, bytes | None]]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    """A store with a large value, a row that lacks its chunks, and a tombstone."""
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        operations: tuple[Operation, ...] = (
            CreateNamespace(SPACE, IDENTITY.account, "one"),
            Put(SPACE, b"large", CHUNK_LIST, is_chunked=True),
            Put(SPACE, b"waits", b"what readers see meanwhile"),
            Delete(SPACE, b"deleted"),
        )
        apply(store, ChunkBatch(stage=tuple(chunk for chunk, _ in CONTENTS), contents=CONTENTS))
        for operation in operations:
            write(store, operation)
        apply(store, ChunkBatch(release=tuple(chunk for chunk, _ in CONTENTS)))
        apply(store, row_without_chunks(store, SPACE, b"waits too", MISSING))
        yield store


def put_state(
    writer: StoreWriteTransaction, chunk: ChunkId, references: int, *, is_stored: bool
) -> None:
    writer.tables.put(
        CHUNKS, chunk + STATE_MARK, encode_chunk_state(ChunkState(references, is_stored))
    )


def put_unused(writer: StoreWriteTransaction, content: bytes) -> None:
    writer.tables.put(CHUNKS, chunk_id(content) + CONTENT_MARK, content)
    put_state(writer, chunk_id(content), 0, is_stored=True)


DAMAGES: dict[str, tuple[Callable[[StoreWriteTransaction], object], Found]] = {
    "changed byte in a chunk": (
        lambda writer: writer.tables.put(CHUNKS, FIRST + CONTENT_MARK, b"?" + CONTENTS[0][1][1:]),
        [("chunk", SPACE, b"large")],
    ),
    "missing content of a chunk": (
        lambda writer: writer.tables.delete(CHUNKS, FIRST + CONTENT_MARK),
        [("chunk_state", SPACE, b"large")],
    ),
    "missing state of a chunk": (
        lambda writer: writer.tables.delete(CHUNKS, FIRST + STATE_MARK),
        [
            ("chunk_unknown", SPACE, b"large"),
            ("chunk_missing", SPACE, b"large"),
            ("chunk_state", SPACE, b"large"),
        ],
    ),
    "stored chunk with the state missing": (
        lambda writer: put_state(writer, SECOND, 1, is_stored=False),
        [("chunk_missing", SPACE, b"large"), ("chunk_state", SPACE, b"large")],
    ),
    "reference count that is too high": (
        lambda writer: put_state(writer, FIRST, 2, is_stored=True),
        [("chunk_references", SPACE, b"large")],
    ),
    "chunk without references": (
        lambda writer: put_unused(writer, b"of another value"),
        [("chunk_unused", None, None)],
    ),
    "row without chunks that is not pending": (
        lambda writer: writer.tables.delete(PENDING, PENDING_AT),
        [("chunk_missing", SPACE, b"waits too")],
    ),
    "pending entry without its row": (
        lambda writer: writer.delete_row(SPACE, b"waits too"),
        [
            ("totals", SPACE, None),
            ("position_without_row", SPACE, b"waits too"),
            ("pending_stale", SPACE, b"waits too"),
            *[("chunk_references", None, None)] * 3,
        ],
    ),
    "tombstone that is missing in its table": (
        lambda writer: writer.tables.delete(TOMBSTONES, at(4)),
        [("grave_missing", SPACE, b"deleted")],
    ),
    "value in the table of tombstones": (
        lambda writer: writer.tables.put(TOMBSTONES, at(3), SPACE + b"waits"),
        [("grave_stale", SPACE, b"waits")],
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("name", DAMAGES)
def test_check_reports_each_kind_of_chunk_damage_with_its_key(store: LmdbStore, name: str) -> None:
    assert check_store(store.directory) == []
    cause_damage, expected = DAMAGES[name]
    with store.write() as writer:
        cause_damage(writer)
    assert [
        (damage.what, damage.namespace, damage.key) for damage in check_store(store.directory)
    ] == expected


def test_check_includes_the_row_that_readers_see_while_chunks_are_missing(
    store: LmdbStore,
) -> None:
    apply(store, row_without_chunks(store, SPACE, b"large", MISSING))
    assert check_store(store.directory) == [], "the chunks of the shown row are counted"
    with store.write() as writer:
        raw = writer.tables.get(PENDING, at(6))
        assert raw is not None
        writer.tables.put(PENDING, at(6), raw[:-1] + b"?")
    found = check_store(store.directory)
    assert (found[0].what, found[0].namespace, found[0].key) == ("row", SPACE, b"large")
    assert "that readers see" in found[0].message


def append_large(store: LmdbStore) -> tuple[ChunkId, ...]:
    listed, contents = split(VALUES[2])
    ids = tuple(chunk for chunk, _ in contents)
    apply(store, ChunkBatch(ids, contents))
    append(store, Put(SPACE, b"new", listed, is_chunked=True))
    assert check_store(store.directory) == []
    return ids


def found_in(store: LmdbStore) -> Found:
    return [(damage.what, damage.namespace, damage.key) for damage in check_store(store.directory)]


def test_chunks_of_the_tail_must_be_staged(store: LmdbStore) -> None:
    apply(store, ChunkBatch(release=append_large(store)[:1]))
    assert found_in(store) == [("tail_chunk", SPACE, b"new")]


def test_rows_of_the_journal_count_as_references(store: LmdbStore) -> None:
    ids = append_large(store)
    apply(store, EpochBatch(Epoch().forked(EpochId(b"next"), PENDING_AT), FIRST_DISK))
    apply(store, ChunkBatch(release=ids))
    assert found_in(store) == []
    with store.write() as writer:
        put_state(writer, ids[0], 2, is_stored=True)
    assert found_in(store) == [("chunk_references", SPACE, b"new")]
    with store.write() as writer:
        put_state(writer, ids[0], 1, is_stored=True)
    apply(store, JournalTrim(at(6)))
    with store.read() as reader:
        assert (reader.chunk(ids[0]), found_in(store)) == (None, [])


def test_references_are_not_compared_across_transactions(
    store: LmdbStore,
) -> None:
    with store.write() as writer:
        put_state(writer, FIRST, 2, is_stored=True)
    check, found = StoreCheck(), []
    while check.stage:
        with store.read() as reader:
            found += check.go_on(reader, 1).damage
    assert found == []


def test_check_of_an_index_ends_although_the_index_keeps_growing(tmp_path: Path) -> None:
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        for batch in islice(draw_batches(2), 40):
            apply(store, batch)
        check, stamp = StoreCheck(), 1_000_000
        with store.read() as reader:
            while check.stage != "tombstones":
                check.go_on(reader, 1)
        slices = 0
        while check.stage == "tombstones":
            with store.write() as writer:  # the index gets each new tombstone at its end
                for _ in range(3):
                    stamp += 1
                    writer.put_row(
                        SPACE,
                        b"%d" % stamp,
                        encode_row(Kind.TOMBSTONE, b"", None, 0, at(stamp, term=999)),
                    )
            with store.read() as reader:
                check.go_on(reader, 1)
            slices += 1
            assert slices < 1_000, "the check does not end"
