"""The outbox in a real file: damage, and what its sessions cost the readers."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.core.data.edges import sessions_key
from kvp2p.core.data.operations import CreateNamespace, Delete, Operation, Put
from kvp2p.core.data.outbox import UNKNOWN_CODE, OutboxEntry, write_id
from kvp2p.core.data.sites import Rights
from kvp2p.core.edges.outbox.store import WAITING, EnqueueBatch, NewEntry, apply_outbox_batch
from kvp2p.core.ids import SYSTEM_NAMESPACE, DiskId
from kvp2p.core.state.apply import write_alone
from kvp2p.runtime.outbox_listing import entries_in
from kvp2p.runtime.outbox_rescue import rescue_writes
from kvp2p.store.checks.salvage import salvage
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables import meta
from kvp2p.store.tables.layout import META
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from tests.store.batches import IDENTITY, NAMESPACES

SESSION = b"s" * 16
ENTRY = OutboxEntry((Put(NAMESPACES[0], b"k", b"v", is_atomic=True),), IDENTITY.account, "ab")
DISK = DiskId(b"new disk")


def write(store: LmdbStore, *operations: Operation) -> None:
    with store.write() as txn:
        assert not write_alone(txn, operations, 1_000).code


def enqueue(store: LmdbStore, count: int) -> None:
    batch = EnqueueBatch(SESSION, (NewEntry(ENTRY),) * count, Rights(queue=("*",)), 10_000)
    with store.write() as txn:
        apply_outbox_batch(txn, batch)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        write(store, CreateNamespace(NAMESPACES[0], IDENTITY.account, "orders"))
        enqueue(store, 3)
        yield store


@pytest.mark.parametrize("bit", [3, 190, 400])
def test_salvage_leaves_an_unknown_entry_for_a_damaged_write(store: LmdbStore, bit: int) -> None:
    flip = Flip(WAITING, write_id(SESSION, 2), bit)
    flip_bit(store.directory, flip)
    with store.read() as txn:
        rescued, damaged = rescue_writes(txn)
    assert ([write.id[-1] for write in rescued], damaged) == (["1", "3"], 1)
    assert salvage(store, DISK) == {WAITING: 1}
    with store.read() as txn:
        ((lost, entry),) = entries_in(txn, ["unknown"])
        assert (lost != flip.key, entry.code) == (flip.is_in_key, UNKNOWN_CODE)
        assert (txn.outbox_count(WAITING), txn.outbox_totals.size) == (2, 2 * ENTRY.size)


def test_salvage_counts_damaged_totals_again(store: LmdbStore) -> None:
    with store.read() as txn:
        totals = txn.outbox_totals
    flip_bit(store.directory, Flip(META, meta.OUTBOX_TOTALS.name, 100))
    salvage(store, DISK)
    with store.read() as txn:
        assert txn.outbox_totals == totals


def test_readers_keep_their_caches_only_while_sessions_change_or_tokens_are_added(
    store: LmdbStore,
) -> None:
    progress = Put(SYSTEM_NAMESPACE, sessions_key("till"), b"{}")
    revocation = Delete(SYSTEM_NAMESPACE, b"token/x")
    with Replica(store.directory.parent) as replica:

        def generation_after(*writes: tuple[Operation, ...]) -> bytes:
            for operations in writes:
                write(store, *operations)
            with replica.view() as view:
                return view.system_generation

        steady = generation_after((progress,))
        assert generation_after((progress,)) == steady
        later = [
            generation_after((revocation,), (progress,)),
            generation_after((revocation, progress)),
        ]
        assert len({steady, *later}) == 3
        token = Put(SYSTEM_NAMESPACE, b"token/y", b"{}")
        steady = generation_after((progress,))
        assert generation_after((token,)) == steady
        assert generation_after((token,)) != steady  # now it changes a token that may be cached
