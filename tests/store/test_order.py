"""Byte order of keys and layout of tables, compared with a dict, for random keys around the length
at which keys are split.
"""

from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvp2p.core.data.row import ROW_EXPIRY
from kvp2p.core.ids import AccountId, ClusterId, NamespaceId, NodeId
from kvp2p.core.state.store_port import Identity
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import (
    EXPIRY,
    LONG_KEY_BYTES_MIN,
    LONG_KEYS,
    MARKER_BYTES,
    ROWS,
    long_key,
    short_hash,
)
from kvp2p.store.write_transaction import StoreWriteTransaction
from tests.simulator.world.memory_store import MemoryStore

pytestmark = pytest.mark.long

Store = LmdbStore | MemoryStore
MakeRow = Callable[..., bytes]

NAMESPACES = [
    NamespaceId(bytes(16)),
    NamespaceId(b"\x00" * 15 + b"\x01"),
    NamespaceId(b"\xff" * 16),
]

# Keys that consist of a few different bytes often share prefixes.
edge_bytes = st.sampled_from([b"\x00", b"\x01", b"k", b"\xfe", b"\xff"])
short_keys = st.lists(edge_bytes, min_size=1, max_size=4).map(b"".join)
long_keys = st.builds(
    lambda fill, length, tail: (fill * 512)[:length] + b"".join(tail),
    edge_bytes,
    st.integers(LONG_KEY_BYTES_MIN - 3, 509),
    st.lists(edge_bytes, max_size=3),
)
keys = st.one_of(short_keys, long_keys, st.binary(min_size=1, max_size=512))
row_keys = st.tuples(st.sampled_from(NAMESPACES), keys)
# Each step is a key with its expiry time (0: it does not expire), or with None to delete the key.
steps = st.lists(st.tuples(row_keys, st.sampled_from([0, 0, 5, 6, None])), max_size=30)


class Undo(Exception):
    """Raised to undo the transaction of an example.

    So the next example starts with an empty store, and no example waits for a sync.
    """


def check_layout(
    writer: StoreWriteTransaction, model: dict[tuple[NamespaceId, bytes], bytes]
) -> None:
    tables = writer.tables
    full = {namespace + key: row for (namespace, key), row in model.items()}
    rows = {key: row for key, row in full.items() if len(key) < MARKER_BYTES}
    rows |= {key[:MARKER_BYTES]: b"" for key in full if len(key) >= MARKER_BYTES}
    assert dict(tables.scan(ROWS)) == rows
    assert dict(tables.scan(LONG_KEYS)) == {
        long_key(key): row for key, row in full.items() if len(key) >= MARKER_BYTES
    }
    expiring = {
        row[ROW_EXPIRY] + short_hash(key): key
        for key, row in full.items()
        if row[ROW_EXPIRY] != bytes(8)
    }
    assert dict(tables.scan(EXPIRY)) == expiring


@settings(max_examples=150, database=None)
@given(steps=steps, probe=row_keys)
@pytest.mark.parametrize("kind", ["lmdb", "memory"])
def test_scans_return_keys_in_byte_order_after_any_puts_and_deletes(
    kind: str,
    steps: list[tuple[tuple[NamespaceId, bytes], int | None]],
    probe: tuple[NamespaceId, bytes],
    stores: dict[str, Store],
    make_row: MakeRow,
) -> None:
    model: dict[tuple[NamespaceId, bytes], bytes] = {}
    with pytest.raises(Undo), stores[kind].write() as writer:
        for number, ((namespace, key), expires_at) in enumerate(steps):
            if expires_at is None:
                model.pop((namespace, key), None)
                writer.delete_row(namespace, key)
            else:
                row = model[namespace, key] = make_row(b"%d" % number, expires_at=expires_at)
                writer.put_row(namespace, key, row)
        writer._rows.clear()  # read the tables from here on, not the cache
        ordered = sorted(model.items())
        assert [((namespace, key), row) for namespace, key, row in writer.all_rows()] == ordered
        after = [(namespace, key) for namespace, key, _ in writer.all_rows(after=probe)]
        assert after == [row_key for row_key, _ in ordered if row_key > probe]
        here = [key for (namespace, key), _ in ordered if namespace == probe[0]]
        assert [key for key, _ in writer.rows(probe[0], start=probe[1])] == [
            key for key in here if key >= probe[1]
        ]
        assert [key for key, _ in writer.rows(probe[0], after=probe[1])] == [
            key for key in here if key > probe[1]
        ]
        assert writer.row(*probe) == model.get(probe)
        for (namespace, key), row in ordered:
            assert writer.row(namespace, key) == row
        check_layout(writer, model)
        raise Undo


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Store]:
    """One store of each kind, for all examples."""
    identity = Identity(ClusterId(b"c" * 16), AccountId(b"a" * 16), NodeId(b"n" * 16), "n1")
    directory = tmp_path_factory.mktemp("order") / "store"
    return {
        "lmdb": LmdbStore.create(directory, identity, bootstrapped=True),
        "memory": MemoryStore(identity),
    }
