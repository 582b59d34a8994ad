"""The consistency check reports every kind of damage, and none in a sound store."""

from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

import pytest
from msgspec import structs

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.messages import SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import CreateNamespace, Delete, DeleteNamespace, Operation, Put
from kvp2p.core.data.row import (
    STATE_HASH_MASK,
    Kind,
    counted_bytes,
    encode_row,
    is_tombstone,
    row_state_hash,
)
from kvp2p.core.errors import StoreError
from kvp2p.core.ids import FIRST_DISK, VERSION_ZERO, EpochId, NamespaceId
from kvp2p.core.state.batches import EpochBatch, JournalBatch, NamespaceSweep, SnapshotBatch
from kvp2p.core.state.last_writer_wins import state_hash_seed
from kvp2p.core.state.quotas import count_usage
from kvp2p.core.state.serving.requests import serve
from kvp2p.core.state.store_port import NamespaceTotals, Usage
from kvp2p.store.checks.consistency import Damage, StoreCheck
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import (
    EXPIRY,
    HASHES,
    JOURNAL,
    LOG,
    LONG_KEYS,
    META,
    ROWS,
    TAIL,
    encode_keyed_row,
    encode_totals,
    journal_key,
    long_key,
    short_hash,
)
from kvp2p.store.tables.meta import POSITION
from kvp2p.store.write_transaction import StoreWriteTransaction
from tests.simulator.world.memory_store import MemoryStore
from tests.store.batches import (
    EXPIRES_AT,
    IDENTITY,
    LONG,
    NAMESPACES,
    append,
    apply,
    at,
    draw_batches,
    purge,
    write,
)
from tests.store.whole_check import check_store

SPACE, GONE = NAMESPACES[:2]
# The positions of these operations in the log are 1, 2, 3 and so on.
OPERATIONS: tuple[Operation, ...] = (
    CreateNamespace(SPACE, IDENTITY.account, "one"),
    CreateNamespace(GONE, IDENTITY.account, "two"),
    Put(SPACE, b"plain", b"value"),
    Put(SPACE, b"expires", b"value", None, EXPIRES_AT),
    Put(SPACE, LONG, b"value"),
    Delete(SPACE, b"deleted"),
    Put(GONE, b"of the deleted", b"value", None, EXPIRES_AT),
    DeleteNamespace(GONE),
)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    """A store with short, long, expiring and deleted keys, and a deleted namespace that still has
    rows.
    """
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        for operation in OPERATIONS:
            write(store, operation)
        yield store


def expiry(key: bytes, expires_at: int = EXPIRES_AT) -> bytes:
    return expires_at.to_bytes(8, "big") + short_hash(SPACE + key)


def row(stamp: int, value: bytes = b"value", expires_at: int = 0) -> bytes:
    return encode_row(Kind.VALUE, value, None, expires_at, at(stamp))


def damaged(writer: StoreWriteTransaction, key: bytes) -> bytes:
    """Return a row with one changed bit in its value."""
    sound = writer.row(SPACE, key)
    assert sound is not None
    return sound[:-1] + bytes([sound[-1] ^ 1])


Damaging = Callable[[StoreWriteTransaction], object]

DAMAGES: dict[str, tuple[Damaging, list[tuple[str, NamespaceId | None, bytes | None]]]] = {
    "changed bit in a value": (
        lambda writer: writer.tables.put(ROWS, SPACE + b"plain", damaged(writer, b"plain")),
        [("row", SPACE, b"plain")],
    ),
    "changed bit in a value with a long key": (
        lambda writer: writer.tables.put(LONG_KEYS, long_key(SPACE + LONG), damaged(writer, LONG)),
        [("row", SPACE, LONG)],
    ),
    "truncated row": (
        lambda writer: writer.tables.put(ROWS, SPACE + b"plain", b"\x01"),
        [
            ("row", SPACE, b"plain"),
            ("totals", SPACE, None),
            ("position_without_row", SPACE, b"plain"),
        ],
    ),
    "missing row": (
        lambda writer: writer.tables.delete(ROWS, SPACE + b"plain"),
        [("totals", SPACE, None), ("position_without_row", SPACE, b"plain")],
    ),
    "row with an older version": (
        lambda writer: writer.tables.put(ROWS, SPACE + b"plain", row(1)),
        [
            ("position_missing", SPACE, b"plain"),
            ("totals", SPACE, None),
            ("row_too_old", SPACE, b"plain"),
        ],
    ),
    "row with a version beyond that of the store": (
        lambda writer: writer.tables.put(ROWS, SPACE + b"plain", row(99)),
        [("uncovered_row", SPACE, b"plain"), ("totals", SPACE, None)],
    ),
    "missing marker of a long key": (
        lambda writer: writer.tables.delete(ROWS, (SPACE + LONG)[:511]),
        [("totals", SPACE, None)],
    ),
    "marker without a long key": (
        lambda writer: writer.tables.delete(LONG_KEYS, long_key(SPACE + LONG)),
        [
            ("marker_without_rows", SPACE, (SPACE + LONG)[16:511]),
            ("totals", SPACE, None),
            ("position_without_row", SPACE, LONG),
        ],
    ),
    "missing expiry entry": (
        lambda writer: writer.tables.delete(EXPIRY, expiry(b"expires")),
        [("expiry_missing", SPACE, b"expires")],
    ),
    "expiry entry of a row that does not expire": (
        lambda writer: writer.tables.put(EXPIRY, expiry(b"plain"), SPACE + b"plain"),
        [("expiry_stale", SPACE, b"plain")],
    ),
    "expiry entry with a wrong time": (
        lambda writer: writer.tables.put(EXPIRY, expiry(b"expires", 7), SPACE + b"expires"),
        [("expiry_stale", SPACE, b"expires")],
    ),
    "missing position": (
        lambda writer: writer.tables.delete(LOG, at(3)),
        [("position_missing", SPACE, b"plain")],
    ),
    "position beyond that of the store": (
        lambda writer: writer.tables.put(LOG, at(99), SPACE + b"plain"),
        [("uncovered_position", SPACE, b"plain")],
    ),
    "changed bit in a row of the journal": (
        lambda writer: writer.put_journal_row((SPACE, b"plain", damaged(writer, b"plain"))),
        [("journal", SPACE, b"plain")],
    ),
    "changed key in the journal": (
        lambda writer: writer.tables.put(
            JOURNAL, journal_key((SPACE, b"a", row(3))), encode_keyed_row(SPACE, b"b", row(3))
        ),
        [("journal", None, None)],
    ),
    "invalid entry of the tail": (
        lambda writer: writer.tables.put(TAIL, at(9), bytes(50)),
        [("tail", None, None)],
    ),
    "position with an unknown key": (
        lambda writer: writer.tables.put(LOG, at(3), SPACE + b"nothing"),
        [("position_missing", SPACE, b"plain"), ("position_without_row", SPACE, b"nothing")],
    ),
    "wrong totals": (
        lambda writer: writer.set_totals(SPACE, NamespaceTotals(1, 4, 3)),
        [("totals", SPACE, None)],
    ),
    "missing totals": (
        lambda writer: writer.set_totals(SPACE, None),
        [("totals", SPACE, None)],
    ),
    "totals without rows": (
        lambda writer: writer.tables.put(
            HASHES, NAMESPACES[2], encode_totals(NamespaceTotals(1, 1, 1))
        ),
        [("totals", NAMESPACES[2], None)],
    ),
    "totals of a deleted namespace": (
        lambda writer: writer.set_totals(GONE, NamespaceTotals(1, 1, 1)),
        [("totals", GONE, None)],
    ),
    "invalid position of the store": (
        lambda writer: writer.tables.put(META, POSITION.name, b"?"),
        [("fact", None, None)],
    ),
}


def what(damage: list[Damage]) -> list[tuple[str, NamespaceId | None, bytes | None]]:
    return [(found.what, found.namespace, found.key) for found in damage]


@pytest.mark.long
@pytest.mark.parametrize("name", DAMAGES)
def test_check_reports_each_kind_of_damage_with_its_key(store: LmdbStore, name: str) -> None:
    assert check_store(store.directory) == []
    cause_damage, expected = DAMAGES[name]
    with store.write() as writer:
        cause_damage(writer)
    assert what(check_store(store.directory)) == expected


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in (2, 3, 4))]
)
def test_check_reports_no_damage_after_any_batch(tmp_path: Path, seed: int) -> None:
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        for batch in islice(draw_batches(seed), 150):
            apply(store, batch)
            assert check_store(store.directory) == []


def test_check_in_slices_finds_the_same_damage_as_in_one_transaction(store: LmdbStore) -> None:
    for name in (
        "changed bit in a value with a long key",
        "expiry entry of a row that does not expire",
        "missing position",
    ):
        with store.write() as writer:
            DAMAGES[name][0](writer)
    check = StoreCheck()
    damage = []
    slices = 0
    while check.stage:
        with store.read() as reader:
            damage += check.go_on(reader, bytes_max=1).damage
        slices += 1
    assert what(damage) == [
        ("row", SPACE, LONG),
        ("position_missing", SPACE, b"plain"),
        ("expiry_stale", SPACE, b"plain"),
    ]
    assert damage == check_store(store.directory)
    assert (check.rows_seen, check.positions_seen) == (7, 7)
    assert slices > check.rows_seen + check.positions_seen


@pytest.mark.long
@pytest.mark.parametrize("bytes_max", [1, 2_000, 50_000])
def test_check_reports_no_damage_when_the_store_changes_between_slices(
    tmp_path: Path, bytes_max: int
) -> None:
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        batches = draw_batches(13)
        for batch in islice(batches, 120):
            apply(store, batch)
        check = StoreCheck()
        while check.stage:
            with store.read() as reader:
                assert check.go_on(reader, bytes_max).damage == []
            for batch in islice(batches, 1 + bytes_max // 5_000):  # appends change no totals
                apply(store, batch)
        assert check.not_compared, "totals changed while their rows were read"


def test_check_skips_the_totals_of_a_namespace_that_got_its_first_row_meanwhile(
    store: LmdbStore,
) -> None:
    check = StoreCheck()
    new = NAMESPACES[2]
    write(store, CreateNamespace(new, IDENTITY.account, "three"))
    write(store, CreateNamespace(NamespaceId(b"Z" * 16), IDENTITY.account, "last"))
    with store.write() as writer:
        writer.put_row(NamespaceId(b"Z" * 16), b"k", row(3))
    with store.read() as reader:
        while check._after[:16] != b"Z" * 16:
            check.go_on(reader, 1)
    write(store, Put(new, b"k", b"v"))
    with store.read() as reader:
        rest = check.go_on(reader)
    assert new in check.not_compared
    assert {damage.namespace for damage in rest.damage if damage.what == "totals"} == {b"Z" * 16}


def test_check_ends_while_a_leader_writes_faster_than_it_reads(store: LmdbStore) -> None:
    last = NamespaceId(b"Z" * 16)
    with store.write() as writer:
        writer.put_row(last, b"k", b"invalid row")
    check, damage = StoreCheck(), []
    for number in range(100, 140):
        with store.read() as reader:
            damage += check.go_on(reader, bytes_max=1_000).damage
        if not check.stage:
            break
        write(store, *(Put(SPACE, b"z%d/%d" % (number, index), b"v") for index in range(30)))
    assert check.stage == ""
    assert ("row", last, b"k") in what(damage), "the next namespace is checked"
    assert SPACE in check.not_compared


def test_position_without_a_row_is_valid_when_the_log_cannot_serve_it(store: LmdbStore) -> None:
    apply(store, NamespaceSweep(GONE, 10))
    assert check_store(store.directory) == [], "positions of a deleted namespace need no rows"
    with store.write() as writer:
        writer.delete_row(SPACE, b"plain")
        recount(writer)
    assert what(check_store(store.directory)) == [("position_without_row", SPACE, b"plain")]
    for log_start, uncovered in ((at(3), VERSION_ZERO), (VERSION_ZERO, at(99))):
        with store.write() as writer:
            writer.set_log_start(log_start)
            writer.set_uncovered(uncovered)
        assert check_store(store.directory) == []


def recount(writer: StoreWriteTransaction) -> None:
    rows = list(writer.rows(SPACE))
    state_hash = sum(row_state_hash(SPACE, key, row, state_hash_seed(writer)) for key, row in rows)
    live = [counted_bytes(key, row) for key, row in rows if not is_tombstone(row)]
    deleted = [counted_bytes(key, row) for key, row in rows if is_tombstone(row)]
    totals = NamespaceTotals(
        state_hash=state_hash & STATE_HASH_MASK,
        rows=len(rows),
        live=len(live),
        live_bytes=sum(live),
        deleted_bytes=sum(deleted),
    )
    writer.set_totals(SPACE, totals)
    for account, usage in count_usage(writer).items():
        writer.set_usage(account, usage)


def test_wrong_usage_of_an_account_is_damage(store: LmdbStore) -> None:
    with store.write() as writer:
        writer.set_usage(writer.identity.account, Usage(keys=1))
    assert what(check_store(store.directory)) == [("usage", None, None)]


def test_rows_of_a_namespace_whose_tombstone_is_purged_are_only_unswept(store: LmdbStore) -> None:
    apply(store, purge(store))
    with store.read() as reader:
        assert (reader.tombstones, len(list(reader.rows(GONE)))) == (0, 1)
    assert check_store(store.directory) == []


def test_check_reports_no_damage_while_a_node_joins_another_epoch(store: LmdbStore) -> None:
    peer = MemoryStore(IDENTITY)
    for operation in OPERATIONS[:3]:
        write(peer, operation)
    with peer.read() as reader:
        (part,) = serve(reader, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    first = structs.replace(part, upto=part.rows[0][:2], rows=part.rows[:1])
    last = structs.replace(part, after=first.upto, rows=part.rows[1:])
    append(store, Put(SPACE, b"in the tail", b"v"))
    for batch in (
        JournalBatch(at(3)),
        JournalBatch(at(3)),  # the first one has only emptied the log
        EpochBatch(Epoch().forked(EpochId(b"next"), at(3)), FIRST_DISK, at(3)),
        SnapshotBatch(first, None),
        SnapshotBatch(last, part.position),
    ):
        apply(store, batch)
        assert check_store(store.directory) == []
    with store.read() as reader, peer.read() as other:
        assert (reader.state_hash, reader.journal_size) == (other.state_hash, 5)


def remove_page_of_value(file: Path, full_key: bytes) -> None:
    """Make the entry of a key refer to a page that does not exist.

    In a leaf page of LMDB, an entry consists of its flags (2 bytes), the length of the key (2
    bytes) and the key. If flag 1 is set, the number of the page that holds the value follows (8
    bytes).
    """
    data = file.read_bytes()
    node = (1).to_bytes(2, "little") + len(full_key).to_bytes(2, "little") + full_key
    assert node in data
    at = data.index(node) + len(node)
    page = data[at : at + 8]
    file.write_bytes(data.replace(node + page, node + (1 << 40).to_bytes(8, "little")))


def test_missing_page_is_damage_and_a_missing_store_is_an_error(
    store: LmdbStore, tmp_path: Path
) -> None:
    write(store, Put(SPACE, b"m", bytes(20_000)))
    with store.write() as writer:
        DAMAGES["missing expiry entry"][0](writer)
    store.close()
    remove_page_of_value(store.directory / "data.mdb", SPACE + b"m")
    found = check_store(store.directory)
    assert what(found) == [("expiry_missing", SPACE, b"expires"), ("file", None, None)]
    assert "MDB_PAGE_NOTFOUND" in found[-1].message
    with pytest.raises(StoreError, match="there is no store"):
        check_store(tmp_path / "nothing")
