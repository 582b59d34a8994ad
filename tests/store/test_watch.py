"""Watches of a store: the existing keys, the changes, and where a watcher can continue."""

from __future__ import annotations

import pytest

from kvp2p.core.data.entry import row_value_at
from kvp2p.core.data.messages import SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import IssuerRow, encode_issuer
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.transaction.batches import SnapshotBatch
from kvp2p.errors import RequestError
from kvp2p.ids import SYSTEM_NAMESPACE, Stamp, Version, make_version
from kvp2p.limits import WATCH_POSITION_ISSUERS_MAX, WATCH_STEP_ROWS_MAX, WATCH_WAIT_SECONDS
from kvp2p.store.change_reader import Event, Progress
from kvp2p.store.memory_store import MemoryStore
from kvp2p.store.watch import Watch
from kvp2p.store.watch_position import NO_POSITION, Position, encode_position, expiries_upto
from tests.core.harness import EPOCH_MS, SPACE, answer, apply, new_store, put
from tests.core.logs import Log, atomic, chunk_batch, receive

NOW_S = EPOCH_MS // 1_000
LARGE = bytes(range(250))


def shown(event: Event) -> str:
    value = event.row[row_value_at(event.row) :][:9] if event.row[:1] == b"\x01" else b""
    return b" ".join(filter(None, [event.kind.encode(), event.key, value])).decode()


class Client:
    """A watcher that remembers its last position, as clients do."""

    def __init__(self, store: MemoryStore, prefix: bytes = b"", after: str | None = None) -> None:
        self.store, self.prefix, self.position = store, prefix, after
        self.watch = Watch(SPACE, prefix, after)

    def step(self, now_s: float = NOW_S) -> list[str]:
        """Return the next groups of events. The events of a group are joined by `+`."""
        with self.store.read() as txn:
            groups = self.watch.read(txn, now_s)
        self.position = encode_position(self.watch.position, SPACE, self.prefix)
        return [" + ".join(map(shown, group.events)) for group in groups]

    def read(self, now_s: float = NOW_S) -> list[str]:
        events = self.step(now_s)
        while self.watch.progress in {Progress.MORE, Progress.LOST}:
            events += self.step(now_s)
        return events

    def move_to(self, store: MemoryStore) -> Client:
        return Client(store, self.prefix, self.position)


def ready_client(store: MemoryStore, prefix: bytes = b"") -> Client:
    client = Client(store, prefix)
    assert client.read()[-1] == "ready"
    return client


def next_leader(old: Log, after: Version) -> Log:
    """Return the leader of term 2, which has the old log so far."""
    new = Log(receive(new_store("b"), *old.frames), "y", term=2)
    new.write(Put(SYSTEM_NAMESPACE, *encode_issuer(IssuerRow(new.issuer, None, 2, None, after))))
    return new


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
    log.write(*(put(key, b"old", SPACE) for key in keys))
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
    log.write(*(put(b"k", b"%d" % number, SPACE) for number in range(count)))
    first = client.step()
    rest = client.move_to(receive(new_store("b"), *log.pulled())).read()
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
    moved = client.move_to(receive(new_store("b"), *log.frames))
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
    apply(log.store, log.trim_batch())
    assert behind.read() == ["reset", "put k v", "ready"]
    assert current.read() == []


def test_watcher_starts_over_only_if_it_has_missed_a_purged_delete() -> None:
    log = Log()
    log.put(b"k")
    behind, current = ready_client(log.store), ready_client(log.store)
    log.delete(b"k")
    current.read()
    log.purge(gap=1_000)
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
    follower = receive(new_store("b"), *log.frames)
    client = ready_client(follower)
    log.put(b"k")
    (part,) = answer(log.store, SnapshotRequest(1, None))
    assert isinstance(part, SnapshotPart)
    apply(follower, SnapshotBatch(part, part.vector))
    assert client.read() == ["reset", "put k v", "ready"]


def test_node_that_is_behind_the_watcher_sends_nothing_until_it_has_caught_up() -> None:
    log = Log()
    follower = receive(new_store("b"), *log.frames)
    log.put(b"k", b"1")
    client = ready_client(log.store).move_to(follower)
    assert (client.read(), client.watch.progress) == ([], Progress.WAITING)
    assert client.read(NOW_S + WATCH_WAIT_SECONDS) == []
    assert client.watch.progress is Progress.BEHIND
    log.put(b"k", b"2")
    receive(follower, *log.frames)
    assert client.read() == ["put k 2", "ready"]


def test_watcher_that_has_seen_a_lost_write_starts_over() -> None:
    old = Log()
    new = next_leader(old, old.put(b"k", b"kept"))
    old.put(b"k", b"lost")
    client = ready_client(old.store).move_to(new.store)
    late = client.move_to(new.store)
    assert client.read() == []
    assert client.read(NOW_S + WATCH_WAIT_SECONDS) == ["reset", "put k kept", "ready"]
    new.delete(b"other")
    new.purge()
    assert late.read() == ["reset", "put k kept", "ready"], "the GC horizon covers the lost write"


def test_log_of_a_new_leader_waits_for_the_end_of_the_previous_log() -> None:
    old = Log()
    follower = receive(new_store("c"), *old.frames)
    client, impatient = ready_client(follower), ready_client(follower)
    new = next_leader(old, old.put(b"k", b"old"))
    new.put(b"k", b"new")
    receive(follower, *new.frames)
    Log(follower, "z", term=3).write(Put(SYSTEM_NAMESPACE, b"row of a third leader", b""))
    assert client.read() == impatient.read() == []
    assert impatient.read(NOW_S + WATCH_WAIT_SECONDS) == ["put k new"]
    receive(follower, *old.frames)
    assert client.read() == ["put k old", "put k new"]
    assert impatient.read() == ["skipped k"]


def test_late_write_of_a_deposed_leader_is_reported_unless_its_key_has_a_newer_one() -> None:
    old = Log()
    new = next_leader(old, old.put(b"a"))
    new.put(b"a", b"new")
    client = ready_client(new.store)
    old.put(b"a", b"late")
    old.put(b"b", b"late")
    receive(new.store, *old.frames)
    assert client.read() == ["skipped a", "put b late"]


def test_large_value_is_reported_when_readers_see_it() -> None:
    log = Log()
    follower = receive(new_store("b"), *log.frames)
    client, other = ready_client(follower), ready_client(follower, b"small")
    log.put_large(b"large", LARGE)
    log.put(b"small")
    receive(follower, *log.frames)
    new = Client(follower)
    assert (client.read(), new.read(), other.read()) == ([], [], ["put small v"])
    apply(follower, chunk_batch(LARGE))
    assert client.read() == ["put large", "put small v"]
    assert new.read() == ["put large", "put small v", "ready"]


def test_ready_waits_for_a_key_whose_row_has_arrived_before_its_position() -> None:
    log = Log()
    log.store.history_bytes_max = 0
    log.put(b"k", b"1")
    log.put(b"k", b"2")
    (frame,) = log.pulled()
    first = type(frame)(
        1, log.issuer, frame.after, frame.positions[1][0], frame.positions[:2], frame.rows
    )
    follower = receive(new_store("b"), first)
    client = Client(follower)
    assert client.read() == client.read(NOW_S + 3_600) == []
    assert client.move_to(follower).read() == ["reset"]
    receive(follower, frame)
    assert client.read() == ["put k 2", "ready"]


def test_position_of_another_prefix_starts_over() -> None:
    log = Log()
    position = ready_client(log.store, b"a").position
    assert Client(log.store, b"b", position).read() == ["reset", "ready"]


@pytest.mark.parametrize("text", ["x", "not a position", "AAAA", "A" * 50, "é"])
def test_invalid_position_is_rejected(text: str) -> None:
    with pytest.raises(RequestError, match="invalid position"):
        Watch(SPACE, b"", text)


def test_position_is_never_too_long_for_a_url() -> None:
    def text(issuers: int) -> str:
        tops = (make_version(1, Stamp(1), b"%08d" % one) for one in range(issuers))  # type: ignore[arg-type]
        return encode_position(Position(VersionVector(tops), expiries_upto(NOW_S)), SPACE, b"")

    assert 3_000 < len(text(WATCH_POSITION_ISSUERS_MAX)) < 4_000
    assert text(WATCH_POSITION_ISSUERS_MAX + 1) == NO_POSITION
