"""The same code reads the state of a real node's store and of a simulated store."""

from pathlib import Path

from kvp2p.core.data.operations import CreateNamespace, Delete, Operation, Put
from kvp2p.core.ids import AccountId, ClusterId, NamespaceId, NodeId
from kvp2p.core.state.apply import write_alone
from kvp2p.core.state.store_port import Identity
from kvp2p.store.lmdb_store import LmdbStore
from tests.simulator.history import StoreState, content_of
from tests.simulator.observers.store_inspection import state_of
from tests.simulator.world.memory_store import MemoryStore

IDENTITY = Identity(ClusterId(b"c" * 16), AccountId(b"a" * 16), NodeId(b"n" * 16), "n1")
NAMESPACE = NamespaceId(b"s" * 16)
CLOCK_MS = 1_790_000_000_000


def standing(store: MemoryStore | LmdbStore) -> StoreState:
    """Fill a store and return its state."""
    operations: tuple[Operation, ...] = (
        Put(NAMESPACE, b"theme", b"dark", b'{"by":1}'),
        Put(NAMESPACE, b"k" * 500, b"a key that LMDB takes in two pieces", expires_in=60),
        Delete(NAMESPACE, b"gone"),
    )
    with store.write() as txn:
        write_alone(txn, [CreateNamespace(NAMESPACE, IDENTITY.account, "settings")], CLOCK_MS)
        write_alone(txn, operations, CLOCK_MS)
    with store.read() as txn:
        return state_of(txn, "n1", CLOCK_MS)


def test_real_store_and_simulated_store_have_the_same_state(tmp_path: Path) -> None:
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        on_disk = standing(store)
    assert on_disk == standing(MemoryStore(IDENTITY))
    assert on_disk.state_hash == on_disk.recount
    assert content_of(b"dark", b'{"by":1}') in {row.content for row in on_disk.rows}
    assert (on_disk.tombstones, on_disk.expiring, len(on_disk.log)) == (1, 1, 4)
