"""Both stores, on LMDB and in memory, fulfil the store port
(`kvp2p/core/state/store_port.py`).
"""

import threading
from collections.abc import Callable

import pytest

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import LogEntry, Purge, Tail, entry_of
from kvp2p.core.data.messages import Member
from kvp2p.core.errors import LocalProtocolError
from kvp2p.core.ids import (
    FIRST_DISK,
    VERSION_ZERO,
    DiskId,
    EpochId,
    NamespaceId,
    NodeId,
    Stamp,
    version_stamp,
)
from kvp2p.core.state.store_port import Identity, NamespaceTotals, Purged, TermVote
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import CHUNKS, EXPIRY, HISTORY_INDEX, LONG_KEYS, ROWS, TABLE_NAMES
from tests.simulator.world.memory_store import MemoryStore
from tests.store.batches import at
from tests.waiting import WAIT_S

Store = LmdbStore | MemoryStore
MakeRow = Callable[..., bytes]

FIRST = NamespaceId(b"1" * 16)
SECOND = NamespaceId(b"2" * 16)
LAST = NamespaceId(b"\xff" * 16)
# All kinds of keys: the first and last in byte order, the longest, and keys that share 511 bytes.
# Some are about 495 bytes long, because the store splits keys from this length on.
LONG = b"k" * 494
KEYS = [
    *(
        b"\x00",
        b"\x00\x00",
        b"a",
        b"a\x00",
        b"a\xff",
        b"b",
        b"\xff",
        b"\xff" * 512,
        b"\x00" * 512,
        b"\xff" * 495,
    ),
    *(
        LONG,
        LONG + b"\x00",
        LONG + b"k",
        LONG + b"k\x00",
        LONG + b"k" + b"x" * 17,
        LONG + b"k" + b"x" * 16 + b"y",
    ),
    *(
        LONG + b"k" + b"x" * 16,
        LONG + b"l",
        LONG + b"k" + b"\xff" * 17,
        b"k" * 511 + b"\x00",
        b"k" * 511 + b"\xff",
    ),
]


class Boom(Exception):
    pass


def test_new_store_has_its_identity_and_no_rows(store: Store, identity: Identity) -> None:
    with store.read() as transaction:
        assert transaction.identity == identity
        assert (
            transaction.position == transaction.log_start == transaction.uncovered == VERSION_ZERO
        )
        assert transaction.bootstrapped is True
        assert (transaction.term_vote, transaction.epoch) == (TermVote(), Epoch())
        assert transaction.disk == FIRST_DISK
        assert (transaction.tail, transaction.journal_size) == (Tail(), 0)
        assert transaction.members == ()
        assert list(transaction.all_rows()) == []
        assert list(transaction.all_totals()) == []
        assert transaction.row(FIRST, b"a") is None
        assert list(transaction.positions(VERSION_ZERO)) == []
        assert transaction.totals(FIRST) is None


def test_facts_are_visible_to_the_writer_and_to_later_transactions(store: Store) -> None:
    position = at(2**64 - 1, 2**31)
    epoch = Epoch(EpochId(b"next"), (at(1), at(2)))
    term_vote = TermVote(7, NodeId(b"n" * 16))
    members = (Member(NodeId(b"m" * 16), 3, "naïve", "ws://h:1", "http://h:2"),)
    totals = NamespaceTotals(2**128 - 1, 2**63, 5)
    with store.write() as writer:
        writer.set_tail(Tail(position))
        writer.set_log_start(at(3))
        writer.set_uncovered(at(4))
        writer.set_gc_horizon(at(5))
        writer.set_purged(Purged(at(6), 7))
        writer.set_bootstrapped(False)
        writer.set_disk(DiskId(b"new disk"))
        writer.set_epoch(epoch)
        writer.set_term_vote(term_vote)
        writer.set_members(members)
        writer.set_totals(SECOND, NamespaceTotals(1, 2, 1))
        writer.set_totals(FIRST, totals)
        assert writer.position == position
        assert [namespace for namespace, _ in writer.all_totals()] == [FIRST, SECOND]
    for opened in (store.read, store.write):
        with opened() as transaction:
            assert (transaction.position, transaction.log_start) == (position, at(3))
            assert (transaction.uncovered, transaction.gc_horizon) == (at(4), at(5))
            assert transaction.purged == Purged(at(6), 7)
            assert transaction.bootstrapped is False
            assert transaction.disk == b"new disk"
            assert (transaction.epoch, transaction.term_vote) == (epoch, term_vote)
            assert transaction.members == members
            assert transaction.totals(FIRST) == totals
            assert list(transaction.all_totals()) == [
                (FIRST, totals),
                (SECOND, NamespaceTotals(1, 2, 1)),
            ]


def test_new_reader_sees_the_latest_value_of_a_fact(store: Store) -> None:
    for stamp in (1, 2, 3):
        with store.write() as writer:
            writer.set_tail(Tail(at(stamp)))
        with store.read() as reader:
            assert version_stamp(reader.position) == stamp


def test_removed_totals_are_gone(store: Store) -> None:
    with store.write() as writer:
        writer.set_totals(FIRST, NamespaceTotals(1, 1, 1))
        writer.set_totals(SECOND, NamespaceTotals(2, 2, 2))
    with store.write() as writer:
        writer.set_totals(FIRST, None)
        assert writer.totals(FIRST) is None
        writer.set_totals(LAST, None)  # removing totals that do not exist is allowed
    with store.read() as reader:
        assert list(reader.all_totals()) == [(SECOND, NamespaceTotals(2, 2, 2))]


def test_state_hash_is_always_the_sum_over_all_totals(store: Store) -> None:
    """A writer keeps the sum up to date, while a reader adds up all totals. Both must agree."""
    most = 2**128 - 1
    first = [(FIRST, most), (LAST, most), (FIRST, 5)], 4
    second = [(SECOND, most), (LAST, None), (SECOND, 1), (LAST, None)], 6
    for changes, expected in (first, second):
        with store.write() as writer:
            for namespace, state_hash in changes:
                writer.set_totals(
                    namespace, None if state_hash is None else NamespaceTotals(state_hash, 1, 1)
                )
                assert (
                    writer.state_hash
                    == sum(totals.state_hash for _, totals in writer.all_totals()) % 2**128
                )
        with store.read() as reader:
            assert reader.state_hash == expected
        with store.write() as writer:
            assert writer.state_hash == expected


def test_rows_of_every_key_are_read_back_in_byte_order(store: Store, make_row: MakeRow) -> None:
    rows = {key: make_row(key) for key in KEYS}
    with store.write() as writer:
        for key, row in rows.items():
            writer.put_row(SECOND, key, row)
            assert writer.row(SECOND, key) == row
        writer.put_row(FIRST, b"\xff" * 512, make_row(b"before"))
        writer.put_row(LAST, b"\xff" * 512, make_row(b"after"))
        assert list(writer.rows(SECOND)) == sorted(rows.items())
    with store.read() as reader:
        assert list(reader.rows(SECOND)) == sorted(rows.items())
        for key, row in rows.items():
            assert reader.row(SECOND, key) == row
            assert [found for found, _ in reader.rows(SECOND, after=key)] == sorted(
                found for found in rows if found > key
            )
            assert [found for found, _ in reader.rows(SECOND, start=key)] == sorted(
                found for found in rows if found >= key
            )
        everything = [
            (FIRST, b"\xff" * 512),
            *((SECOND, key) for key in sorted(rows)),
            (LAST, b"\xff" * 512),
        ]
        assert [(namespace, key) for namespace, key, _ in reader.all_rows()] == everything
        for index, after in enumerate(everything):
            assert [found[:2] for found in reader.all_rows(after=after)] == everything[index + 1 :]


def test_keys_that_differ_only_in_byte_512_are_separate(store: Store, make_row: MakeRow) -> None:
    with store.write() as writer:
        for last in (b"\x01", b"\x02"):
            writer.put_row(FIRST, b"k" * 511 + last, make_row(last))
    with store.write() as writer:
        writer.delete_row(FIRST, b"k" * 511 + b"\x01")
        assert writer.row(FIRST, b"k" * 511 + b"\x02") == make_row(b"\x02")
        assert writer.row(FIRST, b"k" * 511) is None
        assert writer.row(FIRST, b"k" * 495) is None


def test_marker_is_removed_with_its_last_long_key(store: Store, make_row: MakeRow) -> None:
    keys = [b"k" * 495, b"k" * 500, b"k" * 512]
    with store.write() as writer:
        for key in keys:
            writer.put_row(FIRST, key, make_row(key))
            writer.put_row(FIRST, key, make_row(key + b"again"))
        assert writer.tables.count(ROWS) == 1
        assert writer.tables.count(LONG_KEYS) == 3
    for left in (2, 1, 0):
        with store.write() as writer:
            writer.delete_row(FIRST, keys[left])
            writer.delete_row(FIRST, keys[left])
            assert writer.tables.count(LONG_KEYS) == left
            assert writer.tables.count(ROWS) == min(left, 1)
            assert [key for key, _ in writer.rows(FIRST)] == keys[:left]


def test_expiry_index_has_one_entry_for_each_row_that_expires(
    store: Store, make_row: MakeRow
) -> None:
    with store.write() as writer:
        for key, expires_at in ((b"a", 30), (b"k" * 512, 10), (b"never", 0), (b"b", 20)):
            writer.put_row(FIRST, key, make_row(b"v", expires_at=expires_at))
        expected = [(10, (FIRST, b"k" * 512)), (20, (FIRST, b"b")), (30, (FIRST, b"a"))]
        assert [
            (int.from_bytes(entry_key[:8], "big"), row_key)
            for entry_key, row_key in writer.expiring()
        ] == expected
    with store.write() as writer:
        writer.put_row(FIRST, b"a", make_row(b"v", expires_at=5))
        writer.put_row(FIRST, b"b", make_row(b"v"))
        writer.delete_row(FIRST, b"k" * 512)
        writer.put_row(FIRST, b"never", make_row(b"v", expires_at=2**64 - 1))
    with store.read() as reader:
        soonest_first = [
            (int.from_bytes(entry_key[:8], "big"), row_key)
            for entry_key, row_key in reader.expiring()
        ]
        assert soonest_first == [(5, (FIRST, b"a")), (2**64 - 1, (FIRST, b"never"))]
    with store.write() as writer:
        writer.put_row(FIRST, b"a", make_row(None))
        writer.delete_row(FIRST, b"never")
        assert writer.tables.count(EXPIRY) == 0


def test_log_is_read_in_the_order_of_positions(store: Store) -> None:
    log = [(at(stamp), (FIRST, b"key-%d" % stamp)) for stamp in (1, 2, 300, 2**64 - 1)]
    log.append((at(2, term=2), (SECOND, b"\xff" * 512)))
    with store.write() as writer:
        for position in reversed(log):
            writer.put_positions([position])
    with store.read() as reader:
        assert list(reader.positions(VERSION_ZERO)) == log
        assert list(reader.positions(at(3))) == log[2:]
        assert list(reader.positions(at(300))) == log[3:]
        assert list(reader.positions(at(2, term=2))) == []


def test_tail_is_read_back_after_each_change(store: Store, make_row: MakeRow) -> None:
    rows = {Stamp(1): (FIRST, b"k" * 512, make_row(b"v")), Stamp(2): (LAST, b"k", make_row(None))}
    first = Tail().appended(entry_of(VERSION_ZERO, at(2), rows))
    both = first.appended(LogEntry(at(2), at(3), purge=Purge(at(2), b"e" * 24)))
    other = both.appended(entry_of(at(2), at(1, term=2), {Stamp(1): rows[Stamp(1)]}))
    for tail in (first, both, other, other.advanced(at(2)), Tail(at(1, term=2))):
        with store.write() as writer:
            writer.set_tail(tail)
        for opened in (store.read, store.write):
            with opened() as transaction:
                assert transaction.tail == tail
                assert list(transaction.all_rows()) == []


def test_journal_has_each_row_once_in_the_order_of_versions(
    store: Store, make_row: MakeRow
) -> None:
    old, new = (SECOND, b"k" * 512, make_row(b"old")), (FIRST, b"a", make_row(None, stamp=2))
    with store.write() as writer:
        assert [writer.put_journal_row(row) for row in (new, old, new)] == [True, True, False]
    with store.read() as reader:
        assert list(reader.journal_rows()) == [old, new]
        assert list(reader.journal_rows(at(1))) == [new]
    with store.write() as writer:
        writer.delete_journal_row(old)
        assert writer.journal_size == 1


def test_write_transaction_that_raises_changes_nothing(store: Store, make_row: MakeRow) -> None:
    with store.write() as writer:
        writer.put_row(FIRST, b"kept", make_row(b"kept"))
        writer.set_tail(Tail(at(1)))
        writer.set_totals(FIRST, NamespaceTotals(1, 1, 1))
    with pytest.raises(Boom), store.write() as writer:
        writer.put_row(FIRST, b"kept", make_row(b"lost", expires_at=9))
        writer.put_row(FIRST, b"k" * 512, make_row(b"lost"))
        writer.delete_row(FIRST, b"kept")
        writer.put_positions([(at(2), (FIRST, b"kept"))])
        writer.set_tail(Tail(at(2)).appended(LogEntry(at(2), at(3))))
        writer.set_totals(FIRST, NamespaceTotals(2, 2, 2))
        writer.set_totals(SECOND, NamespaceTotals(2, 2, 2))
        raise Boom
    for opened in (store.read, store.write):
        with opened() as transaction:
            assert list(transaction.all_rows()) == [(FIRST, b"kept", make_row(b"kept"))]
            assert list(transaction.expiring()) == []
            assert transaction.log_positions == 0
            assert transaction.tail == Tail(at(1))
            assert list(transaction.all_totals()) == [(FIRST, NamespaceTotals(1, 1, 1))]
            assert transaction.state_hash == 1


def test_reader_sees_only_the_state_at_its_start(store: Store, make_row: MakeRow) -> None:
    with store.write() as writer:
        for key in (b"a", b"b", b"c"):
            writer.put_row(FIRST, key, make_row(b"old"))
    with store.read() as reader:
        walk = reader.rows(FIRST)
        assert next(walk) == (b"a", make_row(b"old"))
        with store.write() as writer:
            writer.put_row(FIRST, b"aa", make_row(b"new"))
            writer.delete_row(FIRST, b"b")
            writer.put_row(FIRST, b"c", make_row(b"new"))
            writer.set_tail(Tail(at(2)))
            # Another reader does not see the open write transaction.
            with store.read() as during:
                assert [key for key, _ in during.rows(FIRST)] == [b"a", b"b", b"c"]
        assert list(walk) == [(b"b", make_row(b"old")), (b"c", make_row(b"old"))]
        assert reader.row(FIRST, b"aa") is None
        assert reader.position == VERSION_ZERO
    with store.read() as reader:
        assert [key for key, _ in reader.rows(FIRST)] == [b"a", b"aa", b"c"]


def test_new_store_has_all_tables(store: Store) -> None:
    with store.read() as reader:
        assert {name for name in TABLE_NAMES if reader.tables.count(name)} == {"meta"}
        assert list(reader.tables.scan(CHUNKS)) == []


def test_count_of_a_table_includes_uncommitted_changes(store: Store, make_row: MakeRow) -> None:
    with store.write() as writer:
        writer.put_row(FIRST, b"a", make_row(b"a"))
        writer.put_row(FIRST, b"b", make_row(b"b"))
    with store.write() as writer:
        writer.put_row(FIRST, b"a", make_row(b"a", stamp=2))
        writer.delete_row(FIRST, b"b")
        writer.put_row(FIRST, b"c", make_row(b"c"))
        writer.put_row(FIRST, b"d", make_row(b"d"))
        assert writer.tables.count(ROWS) == 3
        assert [key for key, _ in writer.rows(FIRST, after=b"a")] == [b"c", b"d"]


def test_writer_reads_correct_rows_when_its_cache_is_full(
    store: Store, make_row: MakeRow, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.store.write_transaction.CACHED_ROWS_MAX", 3)
    with store.write() as writer:
        for round_ in range(3):
            for number in range(10):
                key = b"%d" % number
                before = writer.row(FIRST, key)
                assert before == (make_row(b"v%d" % (round_ - 1)) if round_ else None)
                writer.put_row(FIRST, key, make_row(b"v%d" % round_))
                assert len(writer._rows) <= 4


@pytest.mark.long
def test_readers_in_other_threads_see_complete_transactions(
    store: Store, make_row: MakeRow
) -> None:
    inconsistent: list[object] = []
    done = threading.Event()

    def read_repeatedly() -> None:
        while not done.is_set():
            with store.read() as reader:
                stamp = version_stamp(reader.position)
                rows = [row for _, row in reader.rows(FIRST)]
                if rows != [make_row(b"%d" % stamp)] * (2 if stamp else 0):
                    inconsistent.append((stamp, rows))

    threads = [threading.Thread(target=read_repeatedly) for _ in range(2)]
    for thread in threads:
        thread.start()
    try:
        for stamp in range(1, 100):
            with store.write() as writer:
                for key in (b"a", b"k" * 512):
                    writer.put_row(FIRST, key, make_row(b"%d" % stamp))
                writer.set_tail(Tail(at(stamp)))
    finally:
        done.set()
        for thread in threads:
            thread.join(WAIT_S)
    assert inconsistent == []


def test_copy_of_a_memory_store_is_independent(identity: Identity, make_row: MakeRow) -> None:
    store = MemoryStore(identity)
    with store.write() as writer:
        writer.put_row(FIRST, b"a", make_row(b"a"))
    copy = store.copy()
    for changed, value in ((store, b"b"), (copy, b"c")):
        with changed.write() as writer:
            writer.put_row(FIRST, value, make_row(value))
            writer.set_tail(Tail(at(value[0])))
    with store.read() as reader, copy.read() as other:
        assert [key for key, _ in reader.rows(FIRST)] == [b"a", b"b"]
        assert [key for key, _ in other.rows(FIRST)] == [b"a", b"c"]
        assert reader.position != other.position


def test_memory_store_rejects_a_second_write_transaction(identity: Identity) -> None:
    store = MemoryStore(identity)
    with store.write(), pytest.raises(LocalProtocolError), store.write():
        raise AssertionError("two writers")
    with store.write() as writer:
        writer.set_bootstrapped(True)
    assert store.reader_check() == 0


def test_tables_append_keys_in_any_order_and_find_the_entry_before_a_key(store: Store) -> None:
    with store.write() as writer:
        assert writer.tables.last_before(HISTORY_INDEX, b"z") is None
        writer.tables.put_many(HISTORY_INDEX, [(b"b", b"1"), (b"f", b"2")])
    with store.write() as writer:
        tables = writer.tables
        tables.put_many(HISTORY_INDEX, [(b"h", b"3"), (b"d", b"4"), (b"h", b"5")])
        tables.delete_many(HISTORY_INDEX, [b"f", b"missing"])
        found = [tables.last_before(HISTORY_INDEX, key) for key in (b"b", b"d", b"g", b"z")]
        assert found == [None, (b"b", b"1"), (b"d", b"4"), (b"h", b"5")]
