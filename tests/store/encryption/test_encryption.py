"""Encrypted stores: their contents, their files, damage, and the conversion in small steps."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from pathlib import Path
from threading import Barrier, BrokenBarrierError
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.errors import StoreCorrupt, StoreFormatError, StoreFull
from kvp2p.core.ids import FIRST_DISK, Stamp, Version
from kvp2p.core.limits import STAMP_MAX
from kvp2p.core.state.apply import apply_batch
from kvp2p.store.checks.salvage import salvage
from kvp2p.store.encryption import data_keys, master_key, whole_store
from kvp2p.store.encryption.data_keys import (
    RING_NAME,
    DataKeys,
    add_data_key,
    decode_ring,
    make_ring,
)
from kvp2p.store.encryption.encrypted_tables import CONTEXTS, LOG_MARK
from kvp2p.store.encryption.master_key import MasterKey
from kvp2p.store.encryption.whole_store import (
    DONE,
    FREE,
    advance,
    begin,
    encrypt_new_store,
    encryption_state,
    finish,
    steps,
)
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables.layout import (
    CHUNKS,
    HASHES,
    JOURNAL,
    LOG,
    LONG_KEYS,
    META,
    PENDING,
    ROWS,
    TABLE_NAMES,
    TAIL,
    TOTALS_BYTES,
)
from kvp2p.store.tables.meta import Field, decode_field
from tests.store.batches import IDENTITY, KEPT_DELTA, NAMESPACES, draw_batches
from tests.store.encryption.encrypted_stores import change_file, encrypt_all, make_master, stored
from tests.store.whole_check import check_store

SPACE = NAMESPACES[0]
VERSION = Version(bytes(20))
EXAMPLE = 5, 150  # a seed and a number of batches that leave several entries in each table
SECRET = Field(b"secret_note", str.encode, bytes.decode, "")
Contents = dict[str, list[tuple[bytes, bytes]]]


@pytest.fixture
def master(tmp_path: Path) -> MasterKey:
    """The master key of the data directory `tmp_path`."""
    return make_master(tmp_path)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    """A plain store with entries in all tables."""
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        fill(store, *EXAMPLE)
        yield store


def fill(store: LmdbStore, seed: int, count: int) -> None:
    with store.write() as writer:
        writer.put_delta(KEPT_DELTA)
        for batch in islice(draw_batches(seed), count):
            apply_batch(writer, batch)


def contents(store: LmdbStore) -> Contents:
    """Return all tables, but without the values of `meta` that belong to the encryption."""
    with store.read() as reader:
        tables = {name: list(reader.tables.scan(name)) for name in TABLE_NAMES}
    own = (b"format", RING_NAME, b"encryption")
    tables[META] = [
        (name, value)
        for name, value in tables[META]
        if name not in own and not name.startswith(b"\xff")
    ]
    return tables


@pytest.mark.long
def test_contents_are_the_same_before_during_and_after_the_encryption(
    store: LmdbStore, master: MasterKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_store, "ENCRYPTION_SLICE_BYTES", 20_000)
    before, steps = contents(store), 0
    assert all(before[table] for table in TABLE_NAMES), "the example lacks a table"

    def check() -> None:
        nonlocal steps
        steps += 1
        assert contents(store) == before

    encrypt_all(store, master, check)
    assert steps > 20
    assert contents(store) == before
    encrypt_all(store, master, check)
    assert contents(store) == before


@pytest.mark.long
def test_writes_during_the_encryption_have_the_same_effect_as_in_a_plain_store(
    store: LmdbStore, master: MasterKey, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_store, "ENCRYPTION_SLICE_BYTES", 20_000)
    batches, more = draw_batches(EXAMPLE[0]), draw_batches(EXAMPLE[0])
    for series in (batches, more):
        list(islice(series, EXAMPLE[1]))
    with LmdbStore.create(tmp_path / "plain", IDENTITY, bootstrapped=True) as plain:
        fill(plain, *EXAMPLE)

        def write() -> None:
            for target, series in ((store, batches), (plain, more)):
                with target.write() as writer:
                    apply_batch(writer, next(series))

        encrypt_all(store, master, write)
        encrypt_all(store, master, write)
        assert contents(store) == contents(plain)
    assert check_store(store.directory) == []


def test_every_value_in_the_file_is_encrypted_with_the_newest_key(
    store: LmdbStore, master: MasterKey
) -> None:
    for number in (0, 1):
        encrypt_all(store, master)
        first = bytes([data_keys.ENCRYPTED + number])
        for table in (ROWS, LONG_KEYS, PENDING, TAIL, JOURNAL):
            values = [value for value in stored(store, table).values() if value]
            assert values
            assert all(value.startswith(first) for value in values)
        assert all(value.startswith(LOG_MARK + first) for value in stored(store, LOG).values())
        assert all(value.startswith(first) for value in stored(store, HASHES).values())
        marks = {key[-1:]: value[:1] for key, value in stored(store, CHUNKS).items()}
        assert marks.keys() == {b"e", b"r"}
        assert marks[b"e"] == first
        ring = decode_ring(stored(store, META)[RING_NAME])
        assert (ring.current, list(ring.wrapped)) == (number, [number])


@pytest.mark.long
@pytest.mark.parametrize(
    ("rows", "repeats_max", "slice_bytes"),
    [
        (2_000, 90, 500_000),
        # Here old values are left if the store is not opened again.
        (5_000, 2, 5_000),
    ],
)
def test_file_has_no_old_values_after_the_encryption(
    tmp_path: Path,
    master: MasterKey,
    monkeypatch: pytest.MonkeyPatch,
    rows: int,
    repeats_max: int,
    slice_bytes: int,
) -> None:
    monkeypatch.setattr(whole_store, "ENCRYPTION_SLICE_BYTES", slice_bytes)
    directory = tmp_path / "store"
    with LmdbStore.create(directory, IDENTITY, bootstrapped=True) as store:
        for seed in range(3):  # rows that are replaced leave free pages
            with store.write() as writer:
                for number in range(rows):
                    repeats = number % repeats_max + 1
                    value = b"a secret value %d " % seed * repeats
                    # The pages of the index of expiries get memory that has held values.
                    row = encode_row(Kind.VALUE, value, None, 1 + number % 7 + seed, VERSION)
                    writer.put_row(SPACE, b"key-%d" % number, row)
    assert b"secret value" in (directory / "data.mdb").read_bytes()
    with LmdbStore.open(directory) as store:
        progress = begin(store, [master])
    while progress.stage != DONE:
        with LmdbStore.open(directory) as store:
            *_, progress = steps(store, progress)
    assert b"secret value" not in (directory / "data.mdb").read_bytes()
    with LmdbStore.open(directory) as store:
        assert not any(name.startswith(b"\xff") for name in stored(store, META)), "zeros are left"


@pytest.mark.long
def test_interrupted_encryption_continues_where_it_stopped(
    store: LmdbStore, master: MasterKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_store, "ENCRYPTION_SLICE_BYTES", 20_000)
    before = contents(store)
    begin(store, [master])
    advance(store)
    advance(store)
    progress = advance(store)
    with store.read() as reader:
        assert encryption_state(reader) == (True, progress.bytes_total - progress.bytes_done)
    assert begin(store, [master]) == progress
    assert decode_ring(stored(store, META)[RING_NAME]).current == 0, "no new key is drawn"
    while progress.stage != DONE:
        progress = advance(store)
    with store.read() as reader:
        assert encryption_state(reader).bytes_left > 0
    finish(store)
    assert contents(store) == before
    with store.read() as reader:
        assert encryption_state(reader) == (True, 0)


def test_work_that_was_interrupted_among_its_zeros_begins_again(
    store: LmdbStore, master: MasterKey
) -> None:
    progress = begin(store, [master])
    while not progress.pages:
        progress = advance(store)
    assert begin(store, [master]).stage == "encrypt"
    assert not any(name.startswith(b"\xff") for name in stored(store, META)), "zeros are left"


def test_old_read_transaction_still_reads_values_of_the_removed_key(
    store: LmdbStore, master: MasterKey
) -> None:
    encrypt_all(store, master)
    before = rows_of(store)
    with LmdbStore.open(store.directory, readonly=True) as other, other.read() as reader:
        encrypt_all(store, master)
        with other.read() as newer:
            assert list(newer.all_rows()) == before
            assert list(reader.all_rows()) == before


# --- Replica


@pytest.mark.long
def test_replica_reads_plain_converted_and_new_values(
    tmp_path: Path, master: MasterKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_store, "ENCRYPTION_SLICE_BYTES", 20_000)
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        fill(store, *EXAMPLE)
        with Replica(tmp_path, now=lambda: 0.0) as replica:

            def everything() -> list[object]:
                return [
                    (
                        record.title,
                        page := replica.list(record.namespace),
                        [replica.get(record.namespace, key.key) for key in page.keys],
                        [replica.find(record.namespace, key.key) for key in page.keys],
                    )
                    for record in replica.namespaces()
                ]

            before = everything()
            assert before

            def check() -> None:
                assert everything() == before

            encrypt_all(store, master, check)
            check()
        with Replica(tmp_path, now=lambda: 0.0) as replica:
            check()


# --- damage


def rows_of(store: LmdbStore) -> list[KeyedRow]:
    with store.read() as reader:
        return list(reader.all_rows())


@pytest.mark.long
@pytest.mark.parametrize("table", [ROWS, LONG_KEYS, PENDING, CHUNKS, LOG, HASHES, TAIL, JOURNAL])
def test_damaged_and_swapped_values_are_errors_and_scrub_finds_them(
    store: LmdbStore, master: MasterKey, table: str
) -> None:
    with store.write() as writer:  # a scrub ignores chunks that only the history needs
        while writer.trim_history(Stamp(STAMP_MAX)):
            pass
    encrypt_all(store, master)
    assert check_store(store.directory) == []
    entries = [
        (key, value)
        for key, value in stored(store, table).items()
        if value and (table != CHUNKS or key[-1:] == b"e")
    ]
    (first, value), (_, other) = entries[-2:]
    flipped = [
        value[:at] + bytes([value[at] ^ 1]) + value[at + 1 :]
        for at in (len(LOG_MARK) if table == LOG else 0, 9, 21, len(value) // 2, len(value) - 1)
    ]
    looks_plain = bytes([value[0] ^ 0x80]) + value[1:]
    if table == HASHES:
        looks_plain = value[:TOTALS_BYTES]
    for damaged in (*flipped, value[:-1], other, looks_plain):
        change_file(store, table, first, damaged)
        with LmdbStore.open(store.directory, readonly=True) as reading, reading.read() as reader:
            with pytest.raises(StoreCorrupt, match="damaged, or moved"):
                list(reader.tables.scan(table))
            if table != CHUNKS:
                with pytest.raises(StoreCorrupt, match="damaged, or moved"):
                    reader.tables.get(table, first)
        assert check_store(store.directory)
    change_file(store, table, first, value)
    assert check_store(store.directory) == []


def test_plain_row_in_an_encrypted_store_is_an_error(store: LmdbStore, master: MasterKey) -> None:
    with Replica(store.directory, now=lambda: 0.0) as replica:
        namespace = replica.namespaces()[0].namespace
        key = replica.list(namespace).keys[0]
        plain = encode_row(Kind.VALUE, b"forged", None, 0, key.version)
        change_file(store, ROWS, namespace + key.key, plain)
        assert replica.get(namespace, key.key) == b"forged"
        encrypt_all(store, master)
        for _ in range(2):  # the second read takes the short way
            assert replica.get(namespace, key.key) == b"forged"
        change_file(store, ROWS, namespace + key.key, plain)
        for _ in range(2):
            with pytest.raises(StoreCorrupt):
                replica.get(namespace, key.key)
    with Replica(store.directory) as gateway, gateway.view() as view, pytest.raises(StoreCorrupt):
        view.stored_row(namespace, key.key)


def test_value_of_one_table_is_an_error_in_another_one(store: LmdbStore, master: MasterKey) -> None:
    encrypt_all(store, master)
    (key, value) = next(record for record in stored(store, ROWS).items() if record[1])
    change_file(store, LONG_KEYS, key, value)
    with LmdbStore.open(store.directory, readonly=True) as reading, reading.read() as reader:
        assert reader.tables.get(ROWS, key)
        with pytest.raises(StoreCorrupt):
            reader.tables.get(LONG_KEYS, key)


def test_scrub_names_the_key_of_a_damaged_row(store: LmdbStore, master: MasterKey) -> None:
    encrypt_all(store, master)
    full_key, row = next(
        record for record in stored(store, ROWS).items() if record[0].startswith(SPACE)
    )
    change_file(store, ROWS, full_key, row[:-1] + bytes([row[-1] ^ 1]))
    found = [damage for damage in check_store(store.directory) if damage.what == "row"]
    assert [(damage.namespace, damage.key) for damage in found] == [(SPACE, full_key[16:])]
    with (
        Replica(store.directory, now=lambda: 0.0) as replica,
        pytest.raises(StoreCorrupt, match="cannot be decrypted"),
    ):
        replica.get(SPACE, full_key[16:])


@pytest.mark.long
def test_change_of_the_key_stops_at_damage_and_goes_on_after_a_salvage(
    store: LmdbStore, master: MasterKey
) -> None:
    encrypt_all(store, master)
    full_key, row = next(
        record for record in stored(store, ROWS).items() if record[0].startswith(SPACE)
    )
    damaged = row[:-1] + bytes([row[-1] ^ 1])
    change_file(store, ROWS, full_key, damaged)
    with pytest.raises(StoreCorrupt):
        encrypt_all(store, master)
    assert salvage(store, FIRST_DISK) == {ROWS: 1}
    encrypt_all(store, master)
    assert [damage.what for damage in check_store(store.directory)] == ["lost"]


# --- keys


def test_secret_field_is_encrypted_and_other_fields_are_not(
    store: LmdbStore, master: MasterKey
) -> None:
    def note(opened: LmdbStore) -> str:
        with opened.read() as reader:
            return decode_field(SECRET, reader.tables.get(META, SECRET.name))

    with store.write() as writer:
        writer._set_fact(SECRET, "before")
    assert stored(store, META)[SECRET.name] == b"before"
    encrypt_all(store, master)
    assert b"before" not in stored(store, META)[SECRET.name]
    assert note(store) == "before"
    with store.write() as writer:
        writer._set_fact(SECRET, "after")
    assert b"after" not in stored(store, META)[SECRET.name]
    assert note(store) == "after"
    assert b"n1" in stored(store, META)[b"identity"]


def test_new_store_can_be_encrypted_from_its_first_row(tmp_path: Path, master: MasterKey) -> None:
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        encrypt_new_store(store, master)
        fill(store, 1, 40)
        with store.read() as reader:
            assert encryption_state(reader) == (True, 0)
        assert all(not row or row[0] >= 0x80 for row in stored(store, ROWS).values())
    assert check_store(tmp_path / "store") == []


def test_writers_change_their_value_key_in_the_first_transaction_after_its_limit(
    store: LmdbStore, master: MasterKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data_keys, "_VALUES_MAX", 10)
    encrypt_all(store, master)
    for number in range(4):
        with store.write() as writer:
            for key in range(6):
                writer.put_row(SPACE, b"new-%d-%d" % (number, key), b"\x01" + bytes(50))
    used = [value[:8] for key, value in stored(store, ROWS).items() if b"new-" in key]
    assert {used.count(nonce) for nonce in used} == {12}
    assert len(rows_of(store)) > 24


def test_process_keeps_a_limited_number_of_ciphers(
    master: MasterKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data_keys, "_VALUES_MAX", 1)
    monkeypatch.setattr(data_keys, "_CIPHERS_MAX", 3)
    number, keys = add_data_key({}, None)
    opened = DataKeys(Path())
    opened.load(make_ring(keys, number, [master], has_plain=False).encode())
    encrypted = []
    for value in range(10):
        opened.begin_writing(number)
        encrypted.append(opened.encrypt(b"%d" % value, b"place"))
    for _ in range(2):
        assert [opened.decrypt(ciphertext, b"place") for ciphertext in encrypted] == [
            b"%d" % n for n in range(10)
        ]
    assert len(opened._ciphers) <= 3


def test_threads_that_load_different_key_rings_keep_all_data_keys(
    master: MasterKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    number, first = add_data_key({}, None)
    later, both = add_data_key(first, number)
    rings = [
        make_ring(keys, current, [master], has_plain=False).encode()
        for keys, current in ((first, number), ({later: both[later]}, later))
    ]
    opened = DataKeys(Path())
    barrier = Barrier(2)

    def slow_unwrap(*arguments: Any) -> dict[int, bytes]:
        with suppress(BrokenBarrierError):  # with the lock, only one thread is here at a time
            barrier.wait(0.1)
        return data_keys_unwrap(*arguments)

    data_keys_unwrap = data_keys.unwrap
    monkeypatch.setattr(data_keys, "unwrap", slow_unwrap)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(opened.load, rings))
    opened.begin_writing(number)
    opened.begin_writing(later)


def test_data_keys_get_the_numbers_from_0_to_127_again_and_again(master: MasterKey) -> None:
    number, keys = add_data_key({}, None)
    assert number == 0
    opened = DataKeys(Path())
    first, ring = b"", make_ring(keys, number, [master], has_plain=True)
    for _ in range(130):
        before = number
        number, keys = add_data_key({before: keys[before]}, before)
        assert number == (before + 1) % 128
        ring = make_ring(keys, number, [master], has_plain=False)
        opened.begin_writing(opened.load(ring.encode()).current)
        encrypted = opened.encrypt(b"value", b"place")
        assert opened.decrypt(encrypted, b"place") == b"value"
        first = first or encrypted
    assert first[0] == data_keys.ENCRYPTED + 1
    later = DataKeys(Path())
    later.load(ring.encode())
    with pytest.raises(StoreCorrupt):  # its number belongs to another key by now
        later.decrypt(first, b"place")


@pytest.mark.parametrize("raw", [b"", b"{}", b'{"current":0,"keys":{}}', b'{"current":0,"keys":1}'])
def test_invalid_key_ring_is_an_error_of_the_format(raw: bytes) -> None:
    with pytest.raises(StoreFormatError, match="the keys of the store cannot be read"):
        decode_ring(raw)


def test_damaged_data_key_is_an_error(
    store: LmdbStore, master: MasterKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    encrypt_all(store, master)
    document = json.loads(stored(store, META)[RING_NAME])
    wrapped = document["wrapped"]["0"]
    wrapped[master.fingerprint] = "A" * 80
    document["hashes"]["0"] = "another"
    change_file(store, META, RING_NAME, json.dumps(document).encode())
    monkeypatch.setattr(master_key, "_failures", {})
    with (
        pytest.raises(StoreCorrupt, match="its key ring"),
        LmdbStore.open(store.directory, readonly=True),
    ):
        pass


@settings(max_examples=50, deadline=None)
@given(value=st.binary(min_size=1), context=st.binary(), other=st.binary(), at=st.integers(0))
def test_any_value_is_decrypted_at_its_own_place_only(
    value: bytes, context: bytes, other: bytes, at: int
) -> None:
    keys = DataKeys(Path())
    keys._data_keys = {0: bytes(32)}
    keys.begin_writing(0)
    encrypted = keys.encrypt(value, context)
    assert len(encrypted) == len(value) + 8 + 12 + 16  # the value key, the nonce and the tag
    assert keys.decrypt(encrypted, context) == value
    if other != context:
        with pytest.raises(StoreCorrupt):
            keys.decrypt(encrypted, other)
    at %= len(encrypted)
    damaged = encrypted[:at] + bytes([encrypted[at] ^ 1]) + encrypted[at + 1 :]
    with pytest.raises(StoreCorrupt):
        keys.decrypt(damaged, context)


def test_all_tables_with_values_are_encrypted() -> None:
    assert set(TABLE_NAMES) - set(CONTEXTS) == {
        "expiry",
        "staging",
        "graves",
        "history_index",
        "history_keys",
    }
    assert len(set(CONTEXTS.values())) == len(CONTEXTS)


def test_zeros_of_an_interrupted_overwriting_are_removed_on_a_full_disk(
    tmp_path: Path, master: MasterKey
) -> None:
    free = [1 << 30]
    LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True).close()
    with LmdbStore.open(tmp_path / "store", free=lambda: free[0]) as store:
        fill(store, *EXAMPLE)
        progress = begin(store, [master])
        while progress.stage != FREE:
            progress = advance(store)
        assert any(name.startswith(b"\xff") for name in stored(store, META)), "there are no zeros"
        free[0] = 0
        with pytest.raises(StoreFull):
            begin(store, [master])
        assert not any(name.startswith(b"\xff") for name in stored(store, META))
