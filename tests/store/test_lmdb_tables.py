"""A flipped bit in a real file: a table gives the right answer or an error, whatever is asked."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from random import Random

import pytest

from kvp2p.core.errors import StoreCorrupt
from kvp2p.store.checks.damage_flag import DAMAGE_FILE, clear_damage_flag, damaged_transaction
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.lmdb_tables import LmdbTables
from kvp2p.store.tables.layout import EXPIRY, LOG
from kvp2p.store.tables.records import intact_value, is_key_intact, with_checksums
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from tests.store.batches import IDENTITY

KEYS = [b"key %03d" % number for number in range(200)]
VALUE = bytes(400)  # a page has a few such records, so pages split and merge often


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    with LmdbStore.create(tmp_path, IDENTITY, bootstrapped=True) as made:
        yield made


@contextmanager
def tables_of(store: LmdbStore) -> Iterator[LmdbTables]:
    with store.environment.handle.begin(write=True) as transaction:
        yield store.tables(transaction)


def test_checksums_show_each_flipped_bit_and_whether_it_is_in_the_key() -> None:
    key = b"key"
    record = key + with_checksums(LOG, key, b"value")
    assert intact_value(LOG, key, record[len(key) :]) == b"value"
    assert intact_value(EXPIRY, key, record[len(key) :]) is None
    for bit in range(8 * len(record)):
        flipped = (int.from_bytes(record) ^ 1 << bit).to_bytes(len(record))
        found, stored = flipped[: len(key)], flipped[len(key) :]
        assert intact_value(LOG, found, stored) is None
        assert is_key_intact(LOG, found, stored) == (found == key)


def assert_answers(
    tables: LmdbTables, model: dict[bytes, bytes], *allowed: type[Exception]
) -> None:
    records = sorted(model.items())
    for key in KEYS:
        earlier = [record for record in records if record[0] < key]
        with suppress(*allowed):
            assert tables.get(LOG, key) == model.get(key)
        with suppress(*allowed):
            assert tables.get_many(LOG, [KEYS[100], key]).get(key) == model.get(key)
        with suppress(*allowed):
            assert list(islice(tables.scan(LOG, key), 2)) == records[len(earlier) :][:2]
        with suppress(*allowed):
            assert tables.last_before(LOG, key) == max(earlier, default=None)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(40))
def test_damaged_key_misleads_no_read_and_no_write(store: LmdbStore, seed: int) -> None:
    random = Random(seed)
    model = dict.fromkeys(random.sample(KEYS, 40), VALUE)
    with tables_of(store) as tables:
        tables.put_many(LOG, list(model.items()))
    damaged = random.choice(list(model))
    flip_bit(store.directory, Flip(LOG, damaged, random.randrange(8 * len(damaged))))
    with tables_of(store) as tables:
        for number, key in enumerate(random.choices(KEYS, k=400)):
            with suppress(StoreCorrupt):
                if number % 4:
                    tables.put_many(LOG, [(key, VALUE + b"%d" % number)])
                    model[key] = VALUE + b"%d" % number
                else:
                    tables.delete(LOG, key)
                    model.pop(key, None)
        assert_answers(tables, model, StoreCorrupt)
        (record,) = tables.damaged_records(LOG, removes=True)
        assert (record.after or b"") < damaged < (record.before or b"z")
        tables.reorder(LOG)
        del model[damaged]
        assert_answers(tables, model)


def test_read_of_a_damaged_record_is_reported_only_to_a_node(store: LmdbStore) -> None:
    with tables_of(store) as tables:
        tables.put(LOG, b"key", b"value")
    flip_bit(store.directory, Flip(LOG, b"key", 30))
    with store.read() as txn:
        with pytest.raises(StoreCorrupt, match="a record of the table log"):
            txn.tables.get(LOG, b"key")
        assert not (store.directory / DAMAGE_FILE).exists()
        clear_damage_flag(store.directory)
        with pytest.raises(StoreCorrupt):
            txn.tables.get(LOG, b"key")
    assert damaged_transaction(store.directory) == store.last_commit
