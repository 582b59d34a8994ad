"""A store that remembers each of its earlier states, to compare reads of the past with."""

from collections import Counter
from dataclasses import replace
from random import Random

from kvp2p.core.data.messages import PullResult
from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import is_tombstone, row_expires_at
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import FIRST_DISK, EpochId, Stamp, Version, version_stamp
from kvp2p.core.limits import STAMP_MAX
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import (
    ApplyBatch,
    EpochBatch,
    ForkBatch,
    JournalBatch,
    PurgeLimits,
    SnapshotBatch,
)
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.store.reads.key_history import PastKey, keys_at
from tests.core.harness import SPACE, apply, new_store, put, version
from tests.core.logs import Log, apply_all, atomic, pull, snapshot, state
from tests.simulator.world.memory_store import MemoryStore

KEYS = (b"a", b"b", b"c", b"d", b"l" * 500, b"l" * 500 + b"a", b"l" * 500 + b"b")
LARGE = bytes(range(250))


def past(store: MemoryStore, at: Version, now_s: float = 0) -> list[PastKey]:
    with store.read() as txn:
        return list(keys_at(txn, SPACE, b"", None, version_stamp(at), now_s))


def reaches(store: MemoryStore, at: Version) -> bool:
    try:
        past(store, at)
    except RequestError:
        return False
    return True


def copy_all(source: MemoryStore, store: MemoryStore) -> None:
    *parts, last = snapshot(source)
    for part in parts:
        apply_all(store, SnapshotBatch(part, None))
    apply_all(store, SnapshotBatch(last, last.position))


def fork(store: MemoryStore, number: int, clock_ms: int) -> Log:
    """Return the leader of a new epoch, which begins with a copy of a store."""
    forked = store.copy()
    apply(forked, ForkBatch(EpochId(number.to_bytes(4, "big")), FIRST_DISK, clock_ms))
    with forked.read() as txn:
        log = Log(forked, txn.term_vote.term)
    log.clock_ms = clock_ms
    return log


def rejoin(store: MemoryStore, winner: MemoryStore, shared: Version) -> None:
    apply_all(store, JournalBatch(shared))
    apply(store, EpochBatch(state(winner).epoch, FIRST_DISK, shared))
    copy_all(winner, store)


class World:
    """A leader and a follower, and the rows that the leader had after each of its writes."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.log, self.follower = Log(), new_store("b")
        self.states: dict[Version, dict[bytes, bytes]] = {}

    def write(self, log: Log) -> None:
        random, key = self.random, self.random.choice(KEYS)
        value = random.randbytes(2)
        log.clock_ms += random.choice((0, 1, 20_000))
        match random.choice(("put", "put", "hot", "delete", "expiring", "atomic", "large")):
            case "put":
                log.put(key, value)
            case "hot":
                log.write(*(put(key, bytes([number]), SPACE) for number in range(6)))
            case "delete":
                log.delete(key)
            case "expiring":
                log.write(Put(SPACE, key, value, metadata=b"1", expires_in=60))
            case "atomic":
                log.write(*atomic(a=value, b=None, c=value))
            case _:
                log.put_large(key, LARGE + value)

    def step(self) -> None:
        random, log = self.random, self.log
        store = random.choice((log.store, self.follower))
        match random.choices(
            ("write", "follow", "purge", "trim", "limit", "full", "repair", "rejoin"),
            (40, 12, 8, 2, 2, 1, 1, 2),
        )[0]:
            case "write":
                self.write(log)
                with log.store.read() as txn:
                    self.states[log.position] = dict(txn.rows(SPACE))
            case "follow":
                self.follow()
            case "purge":
                log.group(purge=PurgeLimits(Stamp(STAMP_MAX), log.clock_ms // 1_000, 100))
            case "trim":
                older_than = version_stamp(random.choice([*self.states, log.position]))
                apply_all(store, replace(log.trim_batch(older_than), removable=version(0)))
            case "limit":
                store.history_bytes_max = random.choice((0, 2_000, 10**6, 10**6))
            case "full":
                self.follow(is_full=True)
            case "repair":
                self.lose_and_repair(random.choice(KEYS))
            case _:
                self.follow()
                self.leave_and_rejoin()

    def follow(self, *, is_full: bool = False) -> None:
        entries, end = pull(self.log.store, state(self.follower).tail.position)
        for entry in entries:
            with self.follower.write() as txn:
                apply_batch(txn, ApplyBatch((entry,), may_use_reserve=True), is_full=is_full)
        if end.result is not PullResult.SERVED:
            copy_all(self.log.store, self.follower)

    def lose_and_repair(self, key: bytes) -> None:
        with self.follower.write() as txn:
            row, rows = txn.row(SPACE, key), RowJoiner(txn)
            rows.replace_damaged(SPACE, key, row, row)
            rows.finish()

    def leave_and_rejoin(self) -> None:
        """The follower leads an epoch of its own, with a greater term, and then gives it up."""
        shared = self.log.position
        alone = fork(self.follower, self.random.randrange(1, 2**32), self.log.clock_ms)
        for _ in range(8):
            self.write(alone)
        self.follower = alone.store
        rejoin(self.follower, self.log.store, shared)

    def compare(self, counts: Counter[bool]) -> None:
        now_s = self.log.clock_ms // 1_000
        for store in (self.log.store, self.follower):
            position = state(store).tail.position
            for at, rows in self.states.items():
                if at <= position:
                    counts[is_known := reaches(store, at)] += 1
                    found = past(store, at, now_s) if is_known else []
                    assert [state.key for state in found] == sorted({state.key for state in found})
                    assert not is_known or {
                        state.key: state.then for state in found if state.then
                    } == {
                        key: row
                        for key, row in rows.items()
                        if not is_tombstone(row) and not 0 < row_expires_at(row) <= now_s
                    }
