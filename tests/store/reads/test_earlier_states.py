"""The keys at an earlier time: the answer is exact, or it is refused."""

import os
from collections import Counter
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.row import Kind, encode_plain_row, encode_row, row_version
from kvp2p.core.errors import RequestError, StoreCorrupt
from kvp2p.core.ids import Stamp, Version
from kvp2p.core.limits import STAMP_MAX
from kvp2p.core.state.batches import PurgeLimits
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.store.reads.key_history import PastKey, deleted_keys, has_chunks
from kvp2p.store.tables import history
from kvp2p.store.tables.layout import HISTORY, HISTORY_KEYS
from tests.core.harness import (
    SPACE,
    chunk_list,
    chunked_row,
    chunks_in,
    new_store,
    put,
    value_row,
    version,
)
from tests.core.logs import Log, apply_all, atomic, receive
from tests.simulator.world.memory_store import MemoryStore
from tests.store.reads.earlier_states import LARGE, World, fork, past, reaches, rejoin


def values_at(store: MemoryStore, at: Version, now_s: float = 0) -> dict[bytes, bytes]:
    return {state.key: state.then[48:] for state in past(store, at, now_s) if state.then}


@pytest.mark.long
def test_earlier_state_is_exact_or_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "HISTORY_LINKS_MAX", 4)
    counts: Counter[bool] = Counter()
    for seed in range(12):
        world = World(Random(seed))
        for step in range(1, 91):
            world.step()
            if step % 15 == 0:
                world.compare(counts)
        for store in (world.log.store, world.follower):
            chunks_in(store)
            with store.write() as txn:
                while txn.trim_history(Stamp(STAMP_MAX)):
                    pass
                assert txn.tables.count(HISTORY_KEYS) == 0
            chunks_in(store)
    assert min(counts[True], counts[False]) > 1_000


def test_purges_do_not_shorten_the_history() -> None:
    log = Log()
    log.put(b"deleted", b"1")
    before = log.put(b"expired", b"2")
    log.delete(b"deleted")
    expires_at = log.clock_ms // 1_000 + 60
    between = log.put(b"expired", b"3", expires_at)
    log.purge(before_s=expires_at)
    assert values_at(log.store, before, expires_at) == {b"deleted": b"1", b"expired": b"2"}
    assert values_at(log.store, between, expires_at) == {}


def test_repair_of_a_lost_row_shortens_the_history() -> None:
    log = Log()
    before, last = log.put(b"k", b"1"), log.put(b"k", b"2")
    with log.store.write() as txn:
        RowJoiner(txn).replace_damaged(SPACE, b"lost", None, encode_plain_row(b"v", last))
    assert (reaches(log.store, before), reaches(log.store, last)) == (False, True)


def test_fork_that_takes_back_a_large_value_shortens_the_history() -> None:
    log = Log()
    large = log.put_large(b"k", LARGE)
    alone = fork(receive(new_store("b"), *log.entries), 7, log.clock_ms)
    assert (reaches(alone.store, large), reaches(alone.store, alone.position)) == (False, True)


def test_key_that_was_written_again_with_the_same_content_is_not_changed() -> None:
    log = Log()
    log.write(put(b"same", b"1", SPACE), put(b"value", b"1", SPACE), put(b"metadata", b"1", SPACE))
    before = log.position
    log.write(put(b"same", b"1", SPACE), put(b"value", b"2", SPACE), Delete(SPACE, b"never"))
    log.write(Put(SPACE, b"metadata", b"1", metadata=b"1"))
    changed = [state.key for state in past(log.store, before) if state.is_changed]
    assert changed == [b"metadata", b"value"]


def test_history_reaches_back_to_the_last_row_that_it_has_dropped() -> None:
    log = Log()
    log.store.history_bytes_max = 2 * (history.ROW_OVERHEAD_BYTES + 49)
    versions = [log.put(b"k", b"%d" % number) for number in range(4)]
    assert values_at(log.store, versions[1]) == {b"k": b"1"}
    with pytest.raises(RequestError, match=r"reaches back only to \d{4}-.*\.\d{3}Z"):
        past(log.store, versions[0])


def test_pull_shortens_the_history_only_if_it_skips_a_row_of_a_client() -> None:
    log = Log()
    first = log.put(b"k", b"1")
    for value in (b"1", b"2"):
        log.write(put(b"system row", value))
    log.write(*atomic(k=b"2", other=b"2"))
    log.put_large(b"k", LARGE)
    last = log.put(b"k", b"3")
    assert values_at(receive(new_store("b"), *log.pulled()), first) == {b"k": b"1"}
    apply_all(log.store, replace(log.trim_batch(), removable=version(0)))
    follower = receive(new_store("b"), *log.pulled())
    assert (reaches(follower, first), reaches(follower, last)) == (False, True)


def test_member_that_never_got_the_chunks_knows_the_row_but_lacks_the_value() -> None:
    log = Log()
    large = log.put_large(b"k", LARGE)
    log.put(b"k", b"small")
    for store, has_value in ((log.store, True), (receive(new_store("b"), *log.entries), False)):
        (one,) = past(store, large)
        assert one.then is not None
        with store.read() as txn:
            assert (row_version(one.then), has_chunks(txn, one.then)) == (large, has_value)


def test_history_after_a_rejoin_has_the_writes_since_then() -> None:
    log = Log()
    shared = log.put(b"k", b"shared")
    alone = fork(log.store, 7, log.clock_ms)
    for value in (b"lost", b"lost too"):
        alone.put(b"k", value)
    rejoin(alone.store, log.store, shared)
    log.clock_ms += 1
    count, before = len(log.entries), log.put(b"other")
    for value in (b"1", b"2"):
        log.put(b"k", value)
    receive(alone.store, *log.entries[count:])
    assert not reaches(alone.store, shared)
    assert values_at(alone.store, before) == {b"k": b"shared", b"other": b"v"}


@pytest.mark.parametrize("damaged", [b"", b"\x01" + encode_plain_row(b"v", version(1))[:-1] + b"w"])
def test_damaged_row_is_not_taken_for_a_missing_key(damaged: bytes) -> None:
    log = Log()
    before = log.put(b"k", b"1")
    log.put(b"k", b"2")
    with log.store.write() as txn:
        ((place, _),) = txn.tables.scan(HISTORY)
        txn.tables.put(HISTORY, place, damaged)
    with pytest.raises(StoreCorrupt):
        past(log.store, before)


def test_row_from_a_clock_that_a_later_leader_has_ignored_has_no_known_time() -> None:
    log = Log()
    clock_ms, log.clock_ms = log.clock_ms, (STAMP_MAX >> 16) - 1
    log.put(b"k", b"1")
    log.term, log.clock_ms = 2, clock_ms
    with pytest.raises(StoreCorrupt, match="beyond the position"):
        past(log.store, log.put(b"other"))


@pytest.mark.parametrize(
    ("value", "row"),
    [
        (b"short", value_row(1, b"short")),
        (bytes(300), chunked_row(1, bytes(300))),
    ],
    ids=["inline", "chunked"],
)
def test_value_that_has_only_moved_to_the_bucket_or_back_is_not_changed(
    value: Any, row: Any
) -> None:
    def in_object(value: bytes, metadata: bytes | None = None) -> bytes:
        body = chunk_list(value) + b"\x01" + os.urandom(52)
        return encode_row(Kind.OBJECT, body, metadata, 0, version(9))

    for local in (row, in_object(value)):
        assert not PastKey(b"k", local, in_object(value)).is_changed
        assert not PastKey(b"k", in_object(value), local).is_changed
        assert PastKey(b"k", local, in_object(value + b"!")).is_changed
        assert PastKey(b"k", local, in_object(value, b"1")).is_changed


def test_deleted_key_is_found_after_its_purge_unless_its_value_has_expired() -> None:
    log = Log()
    for key in (b"deleted", b"expired"):
        log.put(key, b"old")
    log.write(*(Put(SPACE, key, b"", expires_in=60) for key in (b"expired", b"both")))
    log.write(Delete(SPACE, b"deleted"), Delete(SPACE, b"both"))
    log.clock_ms += 100_000
    log.group(purge=PurgeLimits(Stamp(STAMP_MAX), log.clock_ms // 1_000, 100))
    with log.store.read() as txn:
        assert not list(txn.rows(SPACE))
        found = deleted_keys(txn, SPACE, b"", None, log.clock_ms / 1_000)
        readable = {
            key: [past_version.has_value for past_version in versions] for key, versions in found
        }
    assert readable == {b"both": [False, False], b"deleted": [False, True], b"expired": []}
