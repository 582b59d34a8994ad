"""The tables of a store after Purges and trims of the log contain only live data [I8]."""

from kvp2p.core.data.operations import CreateNamespace, Delete, DeleteNamespace, Operation, Put
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, AccountId, NamespaceId
from kvp2p.core.state.batches import ApplyBatch, Batch, BatchResult, NamespaceSweep
from kvp2p.store.checks.consistency import StoreCheck
from kvp2p.store.tables.layout import (
    CHUNKS,
    EXPIRY,
    HASHES,
    LOG,
    LONG_KEYS,
    PENDING,
    ROWS,
    STAGING,
    TOMBSTONES,
)
from tests.store.batches import Store, apply, judged, purge, trim

ACCOUNT = AccountId(b"a" * 16)
KEPT, DELETED = NamespaceId(b"K" * 16), NamespaceId(b"D" * 16)
WALL_MS = 1_790_000_000_000
LONG = b"long/" + b"k" * 500  # a key that is split between `rows` and `long_keys`
TABLES = (ROWS, LONG_KEYS, LOG, EXPIRY, TOMBSTONES, HASHES, CHUNKS, PENDING, STAGING)


class Leader:
    """Applies the batches of a leader, and checks the store after each batch."""

    def __init__(self, store: Store) -> None:
        self.store = store

    def apply(self, batch: Batch) -> BatchResult:
        result = apply(self.store, batch)
        self.check()
        return result

    def check(self) -> None:
        with self.store.read() as txn:
            assert StoreCheck().go_on(txn).damage == []

    def write(self, *operations: Operation) -> None:
        entries = judged(self.store, *operations, clock_ms=WALL_MS)
        assert entries
        self.apply(ApplyBatch(entries, may_use_reserve=False))

    def purge(self, before_s: int) -> BatchResult:
        return self.apply(purge(self.store, before_s))

    def trim(self) -> None:
        trim(self.store)
        self.check()

    def counts(self) -> dict[str, int]:
        with self.store.read() as txn:
            return {table: txn.tables.count(table) for table in TABLES}


def filled(store: Store) -> Leader:
    """Write short and long keys to two namespaces. Delete some keys and one namespace, and let
    others expire.
    """
    leader = Leader(store)
    leader.write(
        CreateNamespace(KEPT, ACCOUNT, "kept"), CreateNamespace(DELETED, ACCOUNT, "deleted")
    )
    for namespace in (KEPT, DELETED):
        leader.write(*(Put(namespace, b"key %d" % number, b"v" * 100) for number in range(12)))
        leader.write(*(Put(namespace, LONG + b" %d" % number, b"v" * 100) for number in range(6)))
        leader.write(Put(namespace, b"other " + LONG, b"v"))
        leader.write(
            *(
                Put(namespace, b"soon %d" % number, b"v", expires_in=60 + number)
                for number in range(5)
            )
        )
        leader.write(
            Put(namespace, LONG + b" soon", b"v", expires_in=60),
            Put(namespace, b"late", b"v", expires_in=900),
        )
        leader.write(*(Delete(namespace, b"key %d" % number) for number in range(0, 12, 2)))
        leader.write(
            Delete(namespace, LONG + b" 1"),
            Delete(namespace, b"other " + LONG),
            Delete(namespace, b"never"),
        )
    leader.write(DeleteNamespace(DELETED))
    return leader


def test_purge_and_trim_leave_only_live_rows_in_all_tables(
    store: Store,
) -> None:
    leader = filled(store)
    before = leader.counts()
    assert (before[TOMBSTONES], before[EXPIRY], before[LOG]) == (19, 14, 73)
    while leader.apply(NamespaceSweep(DELETED, 7)).namespaces_to_sweep:
        pass
    assert leader.counts()[TOMBSTONES] == 10, (
        "only the tombstone of the deleted namespace itself remains of it"
    )
    leader.purge(WALL_MS // 1_000 + 100)
    leader.trim()
    with store.read() as txn:
        rows = list(txn.all_rows())
        assert txn.tombstones == 0
        live = sum(totals.live for _, totals in txn.all_totals())
    keys = sorted(key for namespace, key, _ in rows if namespace == KEPT)
    assert keys == sorted(
        [b"key %d" % number for number in range(1, 12, 2)]
        + [LONG + b" %d" % number for number in (0, 2, 3, 4, 5)]
        + [b"late"]
    )
    assert live == len(rows) == 13, "12 keys and the row of the namespace"
    assert leader.counts() == {
        # 8 rows with short keys, and one marker for all long keys
        ROWS: 9,
        LONG_KEYS: 5,
        LOG: 0,
        EXPIRY: 1,
        TOMBSTONES: 0,
        HASHES: 2,
        CHUNKS: 0,
        PENDING: 0,
        STAGING: 0,
    }


def test_deleted_namespaces_leave_no_entries_after_a_purge(store: Store) -> None:
    leader = filled(store)
    leader.write(DeleteNamespace(KEPT))
    for namespace in (KEPT, DELETED):
        leader.apply(NamespaceSweep(namespace, 1_000))
    leader.purge(0)
    leader.trim()
    assert {table: count for table, count in leader.counts().items() if count} == {HASHES: 1}
    with store.read() as txn:
        totals = txn.totals(SYSTEM_NAMESPACE)
        assert totals is not None
        assert (totals.rows, totals.live, totals.state_hash, txn.state_hash) == (0, 0, 0, 0)
        assert txn.uncovered == VERSION_ZERO


def test_purged_key_can_be_written_deleted_and_purged_again(store: Store) -> None:
    leader = filled(store)
    leader.apply(NamespaceSweep(DELETED, 1_000))
    rows = []
    for _ in range(3):
        leader.purge(WALL_MS // 1_000 + 1_000)
        rows.append(leader.counts())
        leader.write(
            *(
                Put(KEPT, key, b"again", expires_in=60)
                for key in (b"key 0", LONG + b" 1", b"other " + LONG)
            )
        )
        leader.write(*(Delete(KEPT, key) for key in (b"key 0", LONG + b" 1", b"other " + LONG)))
    kept = [{**counts, LOG: 0} for counts in rows]
    assert kept[0] == kept[1] == kept[2]
