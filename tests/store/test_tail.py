"""The tail and the journal in the file: damage, and encryption."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.ids import FIRST_DISK, DiskId, EpochId
from kvp2p.core.state.apply import summarize
from kvp2p.core.state.batches import EpochBatch, NodeStateBatch
from kvp2p.core.state.store_port import TermVote
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.server.offline.encrypt_node import encrypt_node
from kvp2p.store.checks.salvage import needs_salvage, salvage
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import TAIL
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from tests.store.batches import IDENTITY, NAMESPACES, append, apply, at, write
from tests.store.encryption.encrypted_stores import encrypt_all, make_master
from tests.store.whole_check import check_store

SPACE = NAMESPACES[0]
VOTE = TermVote(1, IDENTITY.node)


@pytest.fixture(params=["plain", "encrypted"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LmdbStore]:
    """A store whose tail has entries at the stamps 2, 3 and 4."""
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        write(store, CreateNamespace(SPACE, IDENTITY.account, "things"))
        for key in (b"a", b"b", b"c"):
            append(store, Put(SPACE, key, b"value"))
        apply(store, NodeStateBatch(term_vote=VOTE))
        if request.param == "encrypted":
            encrypt_all(store, make_master(tmp_path))
        yield store


def test_intact_tail_stays(store: LmdbStore) -> None:
    assert not needs_salvage(store)
    salvage(store, DiskId(b"new disk"))
    with store.read() as reader:
        assert (reader.tail.last, reader.disk) == (at(4), FIRST_DISK)


@pytest.mark.parametrize("damage", ["value", "key", "missing"])
def test_node_drops_a_damaged_tail_together_with_its_disk_id(store: LmdbStore, damage: str) -> None:
    if damage == "missing":
        with store.write() as writer:
            writer.tables.delete(TAIL, at(3))
    else:
        flip_bit(store.directory, Flip(TAIL, at(3), 0 if damage == "key" else 200))
    assert [damage.what for damage in check_store(store.directory)] == [
        "tail" if damage == "missing" else "record"
    ]
    assert needs_salvage(store)
    salvage(store, DiskId(b"new disk"))
    for opened in (store.read, store.write):
        with opened() as txn:
            summary = summarize(txn)
        assert (summary.state.tail.position, summary.state.tail.last) == (at(1), at(2))
        assert summary.disk != FIRST_DISK
        assert summary.term_vote == VOTE
    assert check_store(store.directory) == []


def test_encrypt_leaves_no_clear_text_of_tail_and_journal(tmp_path: Path) -> None:
    node = create_cluster(tmp_path / "n1", "n1")
    file = node.directory / "store" / "data.mdb"
    make_master(tmp_path)
    with LmdbStore.open(file.parent) as store:
        fork = write(store, CreateNamespace(SPACE, node.account_id, "things"))
        for repeats in (1, 100, 1_000):
            append(store, Put(SPACE, b"a", b"secret of the journal" * repeats))
        apply(store, EpochBatch(Epoch().forked(EpochId(b"next"), fork), FIRST_DISK))
        for repeats in (1, 100, 1_000):
            append(store, Put(SPACE, b"b", b"secret of the tail" * repeats))
        with store.read() as reader:
            before = reader.tail, list(reader.journal_rows())
    assert b"secret of the journal" in file.read_bytes()
    assert b"secret of the tail" in file.read_bytes()
    encrypt_node(node.directory, f"file:{tmp_path / 'master.key'}")
    with LmdbStore.open(file.parent) as store:
        with store.read() as reader:
            assert (reader.tail, list(reader.journal_rows())) == before
        append(store, Put(SPACE, b"c", b"secret of a later entry"))
    assert b"secret of" not in file.read_bytes()
