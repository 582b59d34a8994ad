"""Makes a store in memory lose a row, as a salvage does after damage."""

from kvp2p.core.ids import NamespaceId
from kvp2p.store.checks.salvage import rebuild
from kvp2p.store.lmdb_tables import DamagedRecord
from kvp2p.store.tables.layout import ROWS
from kvp2p.store.tables.records import with_checksums
from tests.simulator.world.memory_store import MemoryStore


def lose_row(
    store: MemoryStore, namespace: NamespaceId, key: bytes, *, knows_key: bool = True
) -> None:
    """Without `knows_key`, all keys between the neighbours of the row are lost."""
    full_key = namespace + key
    with store.write() as txn:
        txn.drop_record_of_row(full_key)
        after, _ = txn.tables.last_before(ROWS, full_key) or (None, None)
        before, _ = next(txn.tables.scan(ROWS, full_key), (None, None))
        stored = with_checksums(ROWS, full_key if knows_key else b"?", b"")
        rebuild(txn, [DamagedRecord(ROWS, full_key, stored, after, before)], txn.disk)
