"""`RowJoiner.join_all` has a loop of its own for usual rows. The result must be that of `join`."""

from collections.abc import Callable, Iterable
from itertools import product
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.ids import IDEMPOTENCY_NAMESPACE, LAST_POSITION, SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.store.tables.layout import HISTORY, HISTORY_INDEX, META, TABLE_NAMES
from kvp2p.store.write_transaction import CACHED_ROWS_MAX
from tests.core.harness import SPACE, all_rows, recounted_hash, version
from tests.core.logs import state, store_with_space
from tests.simulator.world.memory_store import MemoryStore

NAMESPACES = (SPACE, NamespaceId(b"p" * 16), SYSTEM_NAMESPACE, IDEMPOTENCY_NAMESPACE)
KEYS = (b"a", b"b", b"k" * 500, b"k" * 499 + b"l")  # the rows of long keys are in another table


@st.composite
def keyed_rows(draw: st.DrawFn) -> KeyedRow:
    namespace = draw(st.sampled_from(NAMESPACES))
    key, stamp = draw(st.sampled_from(KEYS)), draw(st.integers(1, 9))
    # A version belongs to one row of one key. So each key has its own term, and everything else
    # follows from the stamp.
    number = NAMESPACES.index(namespace) * len(KEYS) + KEYS.index(key)
    own = version(stamp, term=1 + number)
    if stamp % 3 == 0:
        row = encode_row(Kind.TOMBSTONE, b"", None, 0, own)
    else:
        metadata = b"{}" if stamp == 4 else None
        expires = stamp > 6 or namespace == IDEMPOTENCY_NAMESPACE
        row = encode_row(Kind.VALUE, b"%d" % stamp, metadata, stamp * expires, own)
    return namespace, key, row


def joined(
    groups: Iterable[list[KeyedRow]], join: Callable[[RowJoiner, list[KeyedRow]], None]
) -> MemoryStore:
    """Return a store after one transaction for each group of rows."""
    store = store_with_space(NAMESPACES[1])
    for rows in groups:
        with store.write() as txn:
            joiner = RowJoiner(txn)
            join(joiner, rows)
            joiner.finish()
    return store


def join_each(joiner: RowJoiner, rows: list[KeyedRow]) -> None:
    for row in rows:
        joiner.join(*row)


def content(store: MemoryStore) -> dict[str, list[tuple[bytes, bytes]]]:
    """Return all tables. Of the history, return what readers see, because its layout may differ."""
    with store.read() as txn:
        tables = {name: list(txn.tables.scan(name)) for name in TABLE_NAMES}
        tables[HISTORY] = [
            (key, row)
            for namespace, key in product(NAMESPACES, KEYS)
            for row in txn.replaced_rows((namespace, key), LAST_POSITION)
        ]
    del tables[HISTORY_INDEX]
    tables[META] = [entry for entry in tables[META] if entry[0] != b"history"]
    return tables


@settings(max_examples=300)
@given(st.lists(st.lists(keyed_rows(), max_size=8), max_size=4))
def test_join_all_gives_the_same_store_as_join(groups: list[list[KeyedRow]]) -> None:
    assert content(joined(groups, RowJoiner.join_all)) == content(joined(groups, join_each))


def test_join_all_keeps_the_newer_row() -> None:
    rows = [
        (SPACE, b"k", encode_row(Kind.VALUE, b"%d" % stamp, None, 0, version(stamp)))
        for stamp in (2, 1)
    ]
    store = joined([[row] for row in rows], RowJoiner.join_all)
    with store.read() as txn:
        assert txn.row(SPACE, b"k") == rows[0][2]


def test_join_all_caches_a_limited_number_of_rows() -> None:
    row = encode_row(Kind.VALUE, b"v", None, 0, version(1))
    with store_with_space(NAMESPACES[1]).write() as txn:
        joiner = RowJoiner(txn)
        for first in range(0, 2 * CACHED_ROWS_MAX, 4_000):
            rows = [(SPACE, b"%d" % number, row) for number in range(first, first + 4_000)]
            joiner.join_all(rows, are_new=True)
            assert len(txn._rows) <= CACHED_ROWS_MAX
        joiner.finish()


@pytest.mark.long
@settings(max_examples=50)
@given(st.lists(keyed_rows(), max_size=10), st.randoms(use_true_random=False))
def test_rows_in_any_order_and_number_give_the_same_state(
    rows: list[KeyedRow], random: Random
) -> None:
    one = joined([rows], RowJoiner.join_all)
    other = joined([[row] for row in random.sample(2 * rows, 2 * len(rows))], RowJoiner.join_all)
    assert all_rows(one) == all_rows(other)
    assert state(one).state_hash == state(other).state_hash == recounted_hash(one)
