"""The chains of the history: every kept row is found, in few steps, in whatever order it came."""

from pathlib import Path
from random import Random

import pytest

from kvp2p.core.data.row import encode_plain_row, row_version
from kvp2p.core.ids import LAST_POSITION, Stamp
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.lmdb_tables import LmdbTables
from kvp2p.store.tables import history
from kvp2p.store.tables.history import HISTORY_LINKS_MAX
from kvp2p.store.tables.layout import HISTORY, HISTORY_INDEX, ROWS
from kvp2p.store.write_transaction import StoreWriteTransaction
from tests.core.harness import SPACE, version
from tests.core.logs import store_with_space

KEY = (SPACE, b"k")


def row_at(stamp: int, term: int = 1) -> bytes:
    return encode_plain_row(b"v", version(stamp, term=term))


def change_at_random(txn: StoreWriteTransaction, random: Random, kept: set[bytes]) -> None:
    """Change the row of KEY in one of the ways of `apply.py`. Add to `kept` what must be kept."""
    rows, stored = RowJoiner(txn), txn.row(*KEY)
    other = row_at(random.randint(1, 60))
    match random.choice(("rise", "rise", "join", "win", "remove", "purge", "full")):
        case "rise":
            first = 0 if stored is None else int.from_bytes(stored[16:24], "big")
            newer = [row_at(first + step) for step in sorted(random.sample(range(1, 13), 6))]
            rows.join_all([(*KEY, row) for row in newer])
            kept.update(filter(None, (stored, *newer[:-1])))
        case "join":
            rows.join(*KEY, other)
            kept.update([min(stored, other)] if stored and stored != other else [])
        case "win":
            rows.join(*KEY, other, wins=True)
        case "full" if stored:
            RowJoiner(txn, keeps_history=False).join(*KEY, max(stored, other))
        case way if stored:
            rows.remove(*KEY, stored)
            if way == "purge":
                txn.keep_late(b"".join(KEY), stored)
                kept.add(stored)
    rows.finish()


@pytest.mark.long
def test_history_finds_every_kept_row_from_every_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "HISTORY_LINKS_MAX", 4)
    for seed in range(40):
        store, random = store_with_space(), Random(seed)
        kept: set[bytes] = set()
        for _ in range(15):
            with store.write() as txn:
                change_at_random(txn, random, kept)
                assert list(txn.replaced_rows(KEY, LAST_POSITION)) == sorted(kept, reverse=True), (
                    seed
                )
                entries = txn.tables.count(HISTORY)
                assert txn.history_bytes == entries * (49 + history.ROW_OVERHEAD_BYTES), seed
        with store.write() as txn:
            expected = sorted(kept, reverse=True)
            for at, row in enumerate(expected):
                assert list(txn.replaced_rows(KEY, row_version(row))) == expected[at:], seed
            assert not txn.trim_history(Stamp(1 << 60))
            assert txn.tables.count(HISTORY) == txn.tables.count(HISTORY_INDEX) == 0


def test_search_in_a_key_that_changes_often_reads_few_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with store_with_space().read() as memory:
        identity, system_rows = memory.identity, list(memory.tables.scan(ROWS))
    with LmdbStore.create(tmp_path, identity, bootstrapped=True) as store, store.write() as txn:
        txn.tables.put_many(ROWS, system_rows)
        for first in range(1, 300, 10):
            RowJoiner(txn).join_all([(*KEY, row_at(stamp)) for stamp in range(first, first + 10)])
        assert txn.tables.count(HISTORY_INDEX) == 299 // HISTORY_LINKS_MAX
        reads: list[str] = []
        get = LmdbTables.get

        def counted(tables: LmdbTables, table: str, key: bytes) -> bytes | None:
            reads.append(table)
            return get(tables, table, key)

        monkeypatch.setattr(LmdbTables, "get", counted)
        for stamp in range(1, 300):
            reads.clear()
            assert next(txn.replaced_rows(KEY, version(stamp))) == row_at(stamp)
            assert reads.count(HISTORY) <= HISTORY_LINKS_MAX + 1


def test_rows_of_a_left_epoch_are_dropped_first_although_their_term_is_greater() -> None:
    store = store_with_space()
    store.history_bytes_max = 49 + history.ROW_OVERHEAD_BYTES
    for key, term, stamp in ((b"left", 9, 1), (b"k", 2, 5)):
        with store.write() as txn:
            RowJoiner(txn).join_all(
                [(SPACE, key, row_at(stamp + offset, term)) for offset in (0, 1)]
            )
    with store.read() as reader:
        assert list(reader.replaced_rows(KEY, LAST_POSITION)) == [row_at(5, 2)]
        assert list(reader.replaced_rows((SPACE, b"left"), LAST_POSITION)) == []


@pytest.mark.parametrize("damaged", [b"", b"\x01" + row_at(3)])
def test_damaged_row_ends_its_chain_and_the_key_can_still_be_written(damaged: bytes) -> None:
    with store_with_space().write() as txn:
        rows = RowJoiner(txn)
        rows.join_all([(*KEY, row_at(stamp)) for stamp in (1, 2, 3)])
        *_, (place, _) = txn.tables.scan(HISTORY)
        txn.tables.put(HISTORY, place, damaged)
        rows.join(*KEY, row_at(4))
        assert list(txn.replaced_rows(KEY, LAST_POSITION)) == [row_at(3)]
        txn.trim_history(Stamp(1 << 60))
        assert txn.history_bytes == 0
