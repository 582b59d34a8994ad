"""A flipped bit in any table of a real file: reads, the salvage, and the repair from a peer."""

import shutil
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from random import Random

import pytest

from kvp2p.core.data.messages import SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import CreateNamespace, Delete, DeleteNamespace, Put
from kvp2p.core.data.row import row_chunks
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.errors import (
    RowsLost,
    StoreBeyondRepair,
    StoreCorrupt,
    StoreFormatError,
    ValueArriving,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, DiskId
from kvp2p.core.state.batches import ChunkBatch, RepairBatch
from kvp2p.core.state.serving.requests import serve
from kvp2p.store.checks.consistency import StoreCheck
from kvp2p.store.checks.salvage import needs_salvage, salvage
from kvp2p.store.checks.scrub import scrub
from kvp2p.store.encryption.data_keys import RING_NAME
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables import layout, meta
from kvp2p.store.tables.layout import META, ROWS, SYSTEM_COPIES, TABLE_NAMES
from scripts.programs.cluster.bit_flips import Flip, flip_bit, flip_random_bit
from tests.simulator.world.damaged_file import encrypt_with_a_new_key
from tests.store.batches import IDENTITY, KEPT_DELTA, NAMESPACES, apply, draw_batches, write

DISK = DiskId(b"new disk")
SPACE, OTHER = NAMESPACES[:2]
FLIPS_PER_TABLE = 4
SEED = 5  # its batches soon leave records in all tables


@pytest.fixture(scope="module", params=["plain", "encrypted"])
def healthy(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LmdbStore]:
    """A store that has records in all tables."""
    path = tmp_path_factory.mktemp("healthy") / "store"
    with LmdbStore.create(path, IDENTITY, bootstrapped=True) as store:
        if request.param == "encrypted":
            encrypt_with_a_new_key(store)
        with store.write() as writer:
            writer.put_delta(KEPT_DELTA)
        for batch in islice(draw_batches(SEED), 2_000):
            apply(store, batch)
            with store.read() as txn:
                if all(map(txn.tables.count, TABLE_NAMES)):
                    break
        yield store


def copy_of(store: LmdbStore, directory: Path) -> Path:
    return shutil.copytree(store.directory.parent, directory) / "store"


@pytest.fixture(autouse=True)
def no_wait_for_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.store.reads.arriving_values.ARRIVING_WAIT_SECONDS", 0)


def answer_of(replica: Replica, namespace: bytes, key: bytes) -> object:
    try:
        return replica.find(namespace, key)
    except ValueArriving:
        return "arriving"


def assert_no_wrong_answer(path: Path, healthy: LmdbStore) -> None:
    with healthy.read() as txn:
        keys = sorted({key for _, key, _ in txn.all_rows()})
    with (
        Replica(healthy.directory, now=lambda: 1) as right,
        suppress(StoreCorrupt),
        Replica(path, now=lambda: 1) as replica,
    ):
        for namespace in [stored.namespace for stored in right.namespaces()]:
            for key in keys:
                with suppress(StoreCorrupt):
                    assert answer_of(replica, namespace, key) == answer_of(right, namespace, key)


def repair_from(peer: LmdbStore, store: LmdbStore) -> None:
    """Fill the lost ranges, and store the missing chunks."""
    after = None
    with peer.read() as txn:
        while True:
            (part,) = serve(txn, SnapshotRequest(1, after))
            assert isinstance(part, SnapshotPart)
            apply(store, RepairBatch(part, has_majority=False))
            if (after := part.upto) is None:
                break
        chunks = {chunk for _, _, row in txn.all_rows() for chunk in row_chunks(row)}
        contents = [(chunk, content) for chunk in chunks if (content := txn.chunk(chunk))]
    apply(store, ChunkBatch(contents=tuple(contents)))


@pytest.mark.long
@pytest.mark.parametrize("table", [table for table in TABLE_NAMES if table != META])
def test_flipped_bit_gives_no_wrong_answer_and_is_repaired(
    healthy: LmdbStore, table: str, tmp_path: Path
) -> None:
    for seed in range(FLIPS_PER_TABLE):
        path = copy_of(healthy, tmp_path / str(seed))
        flip = flip_random_bit(path, Random(f"{table} {seed}"), [table])
        assert_no_wrong_answer(path, healthy)
        assert scrub(path, on_found=lambda _: None).damaged, flip
        with LmdbStore.open(path) as store:
            assert salvage(store, DISK) == {table: 1}, flip
            assert_no_wrong_answer(path, healthy)
            repair_from(healthy, store)
            with store.read() as txn, healthy.read() as right:
                assert txn.state_hash == right.state_hash, flip
                assert txn.tail == right.tail or txn.disk == DISK, flip
                # The peer lacks the chunks of its own pending rows.
                pending = {row.key for row in right.pending_rows()}
                found = StoreCheck().go_on(txn).damage
                assert [damage for damage in found if damage.key not in pending] == [], flip
        shutil.rmtree(path)


@pytest.mark.slow
@pytest.mark.parametrize("is_in_key", [False, True])
def test_damage_in_the_state_of_a_node_is_salvaged_or_stops_it(
    healthy: LmdbStore, tmp_path: Path, *, is_in_key: bool
) -> None:
    with healthy.read() as txn:
        names = [name for name, _ in txn.tables.scan(META)]
    fatal: dict[bytes, str] = {}
    for name in names:
        path = copy_of(healthy, tmp_path / name.hex())
        flip_bit(path, Flip(META, name, 4 if is_in_key else 8 * len(name)))
        try:
            with LmdbStore.open(path) as store:
                assert_no_wrong_answer(path, healthy)
                assert needs_salvage(store)
                assert salvage(store, DISK) == {META: 1}
                with store.read() as txn:
                    assert StoreCheck().go_on(txn).damage == [], name
        except (StoreBeyondRepair, StoreFormatError) as error:
            fatal[name] = str(error)
        shutil.rmtree(path)
    assert all("replace this node" in message for message in fatal.values())
    assert {meta.TERM_VOTE.name, meta.POSITION.name, *{RING_NAME} & {*names}} <= fatal.keys()
    assert not {meta.HISTORY_TOTALS.name, layout.USAGE_PREFIX + IDENTITY.account} & fatal.keys()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    with LmdbStore.create(tmp_path, IDENTITY, bootstrapped=True) as made:
        for namespace in (SPACE, OTHER):
            write(made, CreateNamespace(namespace, IDENTITY.account, namespace.decode()))
            write(made, *(Put(namespace, key, b"value") for key in (b"b", b"d", b"f")))
        yield made


@pytest.mark.parametrize("operation", [Put(SPACE, b"d", b"new"), Delete(SPACE, b"d")])
def test_lost_row_is_an_error_until_its_key_is_written(
    store: LmdbStore, operation: Put | Delete
) -> None:
    flip_bit(store.directory, Flip(ROWS, SPACE + b"d", 8 * 35))  # in the stamp of its version
    salvage(store, DISK)
    with Replica(store.directory) as replica:
        assert [replica.get(SPACE, key) for key in "bcef"] == [b"value", None, None, b"value"]
        with pytest.raises(RowsLost):
            replica.get(SPACE, "d")
        with pytest.raises(RowsLost):
            replica.list(SPACE)
        with pytest.raises(RowsLost):
            next(replica.watch(SPACE, skip_existing=True))
        for prefix in "bf":
            assert next(replica.watch(SPACE, prefix)).key == prefix
            assert len(replica.list(SPACE, prefix).keys) == 1
        write(store, operation)
        assert replica.get(SPACE, "d") == getattr(operation, "value", None)
        assert replica.list(SPACE).keys[-1].key == b"f"


def test_damaged_key_makes_a_range_of_its_own_namespace_unreadable(store: LmdbStore) -> None:
    flip_bit(store.directory, Flip(ROWS, SPACE + b"f", 3))
    flip_bit(store.directory, Flip(ROWS, OTHER + b"d", 8 * 35))
    salvage(store, DISK)
    with Replica(store.directory) as replica:
        assert (replica.get(SPACE, "d"), replica.get(OTHER, "a")) == (b"value", None)
        for key in "efg":
            with pytest.raises(RowsLost):
                replica.get(SPACE, key)
        write(store, Put(SPACE, b"f", b"new"), Delete(OTHER, b"d"))
        assert replica.get(SPACE, "f") == b"new"
    write(store, DeleteNamespace(SPACE))
    with store.read() as txn:
        assert txn.lost_ranges == ()


def test_system_row_comes_back_without_a_peer_unless_its_copy_is_damaged(store: LmdbStore) -> None:
    full_key = SYSTEM_NAMESPACE + namespace_key(SPACE)
    flip_bit(store.directory, Flip(ROWS, full_key, 150))
    salvage(store, DISK)
    with Replica(store.directory) as replica:
        assert len(replica.list(SPACE).keys) == 3
    flip_bit(store.directory, Flip(ROWS, full_key, 150))
    flip_bit(store.directory, Flip(SYSTEM_COPIES, layout.short_hash(full_key), 150))
    with pytest.raises(StoreBeyondRepair, match="a system row and its copy"):
        salvage(store, DISK)
