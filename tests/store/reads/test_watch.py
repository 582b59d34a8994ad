"""Watches of a store: the existing keys, the changes, and where a watcher can continue."""

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.operations import Put
from kvp2p.core.errors import RequestError
from kvp2p.core.state.batches import ApplyBatch, ChunkBatch, SnapshotBatch
from kvp2p.store.reads.watch import WATCH_STEP_ROWS_MAX, WATCH_WAIT_SECONDS, StopReason, Watch
from tests.simulator.world.memory_store import MemoryStore
from tests.store.batches import IDENTITY, VALUES, append, apply, at, row_without_chunks, split, trim
from tests.store.reads.watching import NOW_S, SPACE, Client, Log, atomic, ready_client


def test_watch_has_the_existing_keys_then_every_change_in_order() -> None:
    log = Log()
    for key in (b"f/b", b"f/a", b"f/gone", b"e", b"g"):
        log.put(key, b"0")
    log.delete(b"f/gone")
    client = Client(log.store, b"f/")
    assert client.read() == ["put f/a 0", "put f/b 0", "ready"]
    log.put(b"f/b", b"1")
    log.put(b"g")
    log.put(b"f/b", b"2")
    log.delete(b"f/a")
    log.put(b"f/a", b"3")
    assert client.read() == ["put f/b 1", "put f/b 2", "delete f/a", "put f/a 3"]
    assert client.read() == []


def test_write_is_reported_only_when_it_is_committed() -> None:
    log = Log()
    client = ready_client(log.store)
    append(log.store, Put(SPACE, b"k", b"v"))
    assert (client.read(), Client(log.store).read()) == ([], ["ready"])
    with log.store.read() as txn:
        entries = txn.tail.entries
    apply(log.store, ApplyBatch(entries, may_use_reserve=False))
    assert client.read() == ["put k v"]


def test_watch_can_skip_the_existing_keys() -> None:
    log = Log()
    log.put(b"a")
    client = Client(log.store)
    client.watch = Watch(SPACE, b"", skips_existing=True)
    assert client.read() == ["ready"]
    log.put(b"b")
    assert client.read() == ["put b v"]


def test_keys_that_change_while_the_existing_ones_are_read_arrive_before_ready() -> None:
    log = Log()
    keys = [b"%04d" % number for number in range(WATCH_STEP_ROWS_MAX + 2)]
    log.write(*(Put(SPACE, key, b"old") for key in keys))
    client = Client(log.store)
    assert len(client.step()) == WATCH_STEP_ROWS_MAX
    assert client.move_to(log.store).step() == ["reset"], "the client has only some keys"
    log.put(keys[-1], b"new")
    log.delete(keys[0])
    assert client.read() == ["put 0256 old", "put 0257 new", "delete 0000", "ready"]


def test_watcher_continues_at_another_node_and_misses_no_version() -> None:
    log = Log()
    client = ready_client(log.store)
    count = 2 * WATCH_STEP_ROWS_MAX + 1
    log.write(*(Put(SPACE, b"k", b"%d" % number) for number in range(count)))
    first = client.step()
    rest = client.move_to(log.replicate()).read()
    assert first + rest == [*(f"put k {number}" for number in range(count)), "ready"]


def test_atomic_write_is_one_group_also_after_its_keys_were_replaced() -> None:
    log = Log()
    client, only_b = ready_client(log.store), ready_client(log.store, b"b")
    log.write(*atomic(a=b"1", b=None, c=b"1"))
    log.write(*atomic(c=b"2", a=b"2"))
    log.put(b"a", b"3")
    assert client.read() == ["put a 1 + delete b + put c 1", "put c 2 + put a 2", "put a 3"]
    assert only_b.read() == ["delete b"]


def test_version_that_the_store_lacks_is_reported_as_skipped() -> None:
    log = Log()
    log.store.history_bytes_max = 0
    client = ready_client(log.store)
    log.put(b"k", b"1")
    log.put(b"other")
    log.write(*atomic(k=b"2", z=b"2"))
    assert client.read() == ["skipped k", "put other v", "put k 2 + put z 2"]


def test_value_is_reported_as_expired_once_and_not_early() -> None:
    log = Log()
    log.put(b"before", expires_at=NOW_S + 60)
    client = ready_client(log.store)
    log.put(b"after", expires_at=NOW_S + 70)
    log.put(b"renewed", expires_at=NOW_S + 70)
    log.put(b"renewed")
    assert len(client.read()) == 3
    assert client.read(NOW_S + 59.9) == []
    assert client.read(NOW_S + 60) == ["expired before"]
    moved = client.move_to(log.replicate())
    assert moved.read(NOW_S + 99) == ["expired after", "ready"]


def test_value_that_has_expired_before_its_event_is_never_shown() -> None:
    log = Log()
    away, ahead = ready_client(log.store), ready_client(log.store)
    ahead.read(NOW_S + 99)
    log.put(b"k", b"secret", expires_at=NOW_S + 60)
    assert away.read(NOW_S + 99) == ["skipped k", "expired k"]
    assert ahead.read(NOW_S + 99) == ["expired k"]


def test_watcher_starts_over_when_the_log_was_trimmed() -> None:
    log = Log()
    behind, current = ready_client(log.store), ready_client(log.store)
    log.put(b"k")
    current.read()
    trim(log.store)
    assert behind.read() == ["reset", "put k v", "ready"]
    assert current.read() == []


def test_watcher_starts_over_only_if_it_has_missed_a_purged_delete() -> None:
    log = Log()
    log.put(b"k")
    behind, current = ready_client(log.store), ready_client(log.store)
    log.delete(b"k")
    current.read()
    log.purge()
    assert behind.read() == ["reset", "ready"]
    assert current.move_to(log.store).read() == ["ready"]


def test_watcher_starts_over_if_it_has_missed_the_expiry_of_a_purged_value() -> None:
    log = Log()
    log.put(b"k", expires_at=NOW_S + 60)
    behind, current = ready_client(log.store), ready_client(log.store)
    current.read(NOW_S + 60)
    log.purge(before_s=NOW_S + 60)
    assert behind.read(NOW_S + 99) == ["reset", "ready"]
    assert current.read(NOW_S + 99) == []


def test_watcher_starts_over_when_its_node_has_copied_all_rows() -> None:
    log = Log()
    follower = log.replicate()
    client = ready_client(follower)
    log.put(b"k")
    part = log.snapshot()
    apply(follower, SnapshotBatch(part, part.position))
    assert client.read() == ["reset", "put k v", "ready"]


def test_node_that_is_behind_the_watcher_sends_nothing_until_it_has_caught_up() -> None:
    log = Log()
    follower = log.replicate()
    log.put(b"k", b"1")
    client = ready_client(log.store).move_to(follower)
    assert (client.read(), client.watch.progress) == ([], StopReason.WAITING)
    assert client.read(NOW_S + WATCH_WAIT_SECONDS) == []
    assert client.watch.progress is StopReason.BEHIND
    log.put(b"k", b"2")
    log.replicate(follower)
    assert client.read() == ["put k 2", "ready"]


def test_large_value_is_reported_when_readers_see_it() -> None:
    log = Log()
    follower = log.replicate()
    client, other = ready_client(follower), ready_client(follower, b"small")
    listed, contents = split(VALUES[0])
    apply(log.store, row_without_chunks(log.store, SPACE, b"large", listed))
    log.put(b"small")
    log.replicate(follower)
    new = Client(follower)
    assert (client.read(), new.read(), other.read()) == ([], [], ["put small v"])
    apply(follower, ChunkBatch(contents=contents))
    assert client.read() == ["put large", "put small v", "caught_up"]  # its stamp is old
    assert new.read() == ["put large", "put small v", "ready"]


def test_ready_waits_for_a_key_whose_row_has_arrived_before_its_position() -> None:
    log = Log()
    log.store.history_bytes_max = 0
    log.put(b"k", b"1")
    log.put(b"k", b"2")
    (entry,) = log.pulled()
    first = LogEntry(entry.after, at(2), entry.positions[:2], entry.rows)
    follower = MemoryStore(IDENTITY)
    apply(follower, ApplyBatch((first,), may_use_reserve=False))
    client = Client(follower)
    assert client.read() == client.read(NOW_S + 3_600) == []
    assert client.move_to(follower).read() == ["reset"]
    log.replicate(follower)
    assert client.read() == ["put k 2", "ready"]


def test_position_of_another_prefix_starts_over() -> None:
    log = Log()
    position = ready_client(log.store, b"a").position
    assert Client(log.store, b"b", position).read() == ["reset", "ready"]


@pytest.mark.parametrize("text", ["x", "not a position", "AAAA", "A" * 50, "é"])
def test_invalid_position_is_rejected(text: str) -> None:
    with pytest.raises(RequestError, match="invalid position"):
        Watch(SPACE, b"", text)
