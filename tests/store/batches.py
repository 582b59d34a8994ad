"""Batches for tests of stores: single writes, and random series of all kinds from a seed."""

from collections.abc import Iterator
from itertools import islice
from random import Random

from kvp2p.core.data.archive_row import ARCHIVE_KEY, ArchiveRow
from kvp2p.core.data.log_entry import LogEntry, Tail, entry_of
from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import (
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Put,
)
from kvp2p.core.data.row import (
    ROW_VERSION,
    ChunkId,
    ChunkList,
    Kind,
    chunk_id,
    encode_chunk_list,
    encode_row,
)
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.ids import (
    FIRST_DISK,
    FIRST_EPOCH,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    AccountId,
    ClusterId,
    EpochId,
    NamespaceId,
    NodeId,
    Stamp,
    Version,
    make_version,
    moved_version,
    version_stamp,
    version_term,
)
from kvp2p.core.member.raft.log import chunks_of_entry
from kvp2p.core.state.apply import apply_batch, write_alone
from kvp2p.core.state.batches import (
    AppendBatch,
    ApplyBatch,
    Batch,
    BatchResult,
    ChunkBatch,
    EpochBatch,
    JournalTrim,
    LogTrim,
    NamespaceSweep,
    NodeStateBatch,
    PurgeLimits,
)
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.store_port import Identity, KeptDelta
from kvp2p.core.state.system_state import deleted_namespaces_with_rows, is_namespace_deleted
from kvp2p.store.lmdb_store import LmdbStore
from tests.simulator.world.memory_store import MemoryStore

Store = LmdbStore | MemoryStore

KEPT_DELTA = KeptDelta(Version(bytes(20)), Version(b"u" * 20), b"a signed delta of an edge")
IDENTITY = Identity(ClusterId(b"c" * 16), AccountId(b"a" * 16), NodeId(b"n" * 16), "n1")
WALL_MS = 1_790_000_000_000
EXPIRES_AT = WALL_MS // 1000 + 1_000_000
LONG = b"long/" + b"k" * 500
NAMESPACES = [NamespaceId(bytes([65 + number]) * 16) for number in range(26)]
CHUNK_BYTES = 9_000  # small chunks, so that tests are fast
# There are only a few large values, so that different rows share chunks.
VALUES = [Random(number).randbytes(20_000) for number in range(6)]


def at(stamp: int, term: int = 1) -> Version:
    """Return a position of the first epoch."""
    return make_version(term, Stamp(stamp), FIRST_EPOCH)


def apply(store: Store, batch: Batch) -> BatchResult:
    """Apply a batch in a transaction of its own."""
    with store.write() as txn:
        return apply_batch(txn, batch)


def write(store: Store, *operations: Operation, clock_ms: int = 0) -> Version:
    """Commit one write, and return its version. With the default clock, stamps count from 1."""
    with store.write() as txn:
        outcome = write_alone(txn, operations, clock_ms)
    assert outcome.ending is Ending.ACKED, outcome
    assert outcome.version is not None
    return outcome.version


def judged(store: Store, *operations: Operation, clock_ms: int = 0) -> tuple[LogEntry, ...]:
    """Return the entries of a write that follows the tail of a store."""
    with store.read() as txn:
        term = max(1, version_term(txn.tail.last))
        return judge(txn, WriteGroup(term, txn.tail, (operations,), clock_ms)).entries


def append(store: Store, *operations: Operation) -> Version:
    """Add a write to the tail without committing it, and return its version."""
    entries = judged(store, *operations)
    apply(store, AppendBatch(entries, may_use_reserve=False))
    return entries[-1].position


def row_without_chunks(
    store: Store,
    namespace: NamespaceId,
    key: bytes,
    listed: bytes,
    metadata: bytes | None = None,
    expires_at: int = 0,
) -> ApplyBatch:
    """Return the next entry as it comes from a peer: a large value, but not its chunks."""
    with store.read() as txn:
        after = txn.position
    position = moved_version(after, 1)
    row = encode_row(Kind.CHUNKED, listed, metadata, expires_at, position)
    entry = entry_of(after, position, {version_stamp(position): (namespace, key, row)})
    return ApplyBatch((entry,), may_use_reserve=False)


def purge(store: Store, expired_by_s: int = 0, term: int = 1, rows_max: int = 1_000) -> ApplyBatch:
    """Return a Purge of the tombstones, and of the rows that have expired by a second."""
    limits = PurgeLimits(Stamp(2**63), expired_by_s, rows_max)
    with store.read() as txn:
        entries = judge(txn, WriteGroup(term, txn.tail, (), 0, purge=limits)).entries
    return ApplyBatch(entries, may_use_reserve=False)


def trim(store: Store) -> BatchResult:
    """Empty the log."""
    with store.read() as txn:
        position = txn.position
    return apply(store, LogTrim(position, Stamp(2**63), 0, 10_000))


class _Generator:
    """Draws batches. Its own store gets them too, because later ones depend on earlier ones."""

    def __init__(self, seed: int, after: Version) -> None:
        self.random = Random(seed)
        self.store = MemoryStore(IDENTITY)
        with self.store.write() as txn:
            txn.set_tail(Tail(after))
        self.term = version_term(after) + 1
        self.number = 0
        # Rows from peers list these chunks, but the store does not have them yet.
        self.missing_chunks: list[tuple[ChunkId, bytes]] = []

    @property
    def tail(self) -> Tail:
        with self.store.read() as txn:
            return txn.tail

    @property
    def namespaces(self) -> list[NamespaceId]:
        with self.store.read() as txn:
            return [
                namespace for namespace in NAMESPACES if not is_namespace_deleted(txn, namespace)
            ]

    def batches(self) -> Iterator[Batch]:
        archive = Put(SYSTEM_NAMESPACE, ARCHIVE_KEY, encode_value(ArchiveRow("file:///a", "", 60)))
        yield from self.appended([CreateNamespace(NAMESPACES[0], IDENTITY.account, "0"), archive])
        yield from self.committed()
        while True:
            self.number += 1
            yield from self.next_batches()

    def next_batches(self) -> Iterator[Batch]:
        """Generate one batch, or a few that belong together."""
        random, kind = self.random, self.random.random()
        if kind < 0.14:
            yield from self.change_of_namespaces()
        elif kind < 0.26:
            yield from self.upkeep()
        elif kind < 0.32:
            yield from self.pulled()
        elif kind < 0.40:
            yield from self.large_write()
        elif kind < 0.44:
            self.term += 1  # a new leader, which lacks the end of the tail
            tail = self.tail
            kept = Tail(tail.position, tail.entries[: random.randint(0, len(tail.entries))])
            yield from self.appended([self.operation()], kept)
        elif kind < 0.48:
            yield from self.change_of_epoch()
        elif kind < 0.62:
            yield from self.committed(random.randint(1, 4))
        else:
            yield from self.appended(
                [self.operation() for _ in range(random.choice((1, 1, 3, 10)))]
            )

    def appended(self, operations: list[Operation], tail: Tail | None = None) -> Iterator[Batch]:
        group = WriteGroup(self.term, tail or self.tail, (tuple(operations),), WALL_MS)
        with self.store.read() as txn:
            entries = judge(txn, group).entries
        if entries:
            yield AppendBatch(entries, may_use_reserve=False)

    def committed(self, count: int | None = None) -> Iterator[Batch]:
        """Apply the first entries of the tail, and release the chunks that it no longer needs."""
        if entries := self.tail.entries[:count]:
            yield ApplyBatch(entries, may_use_reserve=False)
        needed = {chunk for entry in self.tail.entries for chunk in chunks_of_entry(entry)}
        with self.store.read() as txn:
            unused = tuple(chunk for chunk in txn.staged() if chunk not in needed)
        if unused:
            yield ChunkBatch(release=unused)

    def change_of_namespaces(self) -> Iterator[Batch]:
        others = self.namespaces[1:]
        if others and self.random.random() < 0.3:
            yield from self.appended([DeleteNamespace(self.random.choice(others))])
        else:
            new = self.random.choice(NAMESPACES[1:])
            yield from self.appended([CreateNamespace(new, IDENTITY.account, str(self.number))])

    def change_of_epoch(self) -> Iterator[Batch]:
        """Move the tail to the journal."""
        with self.store.read() as txn:
            epoch = txn.epoch.forked(EpochId(self.random.randbytes(4)), txn.position)
            oldest = next(txn.journal_rows(), None)
        if oldest is not None:
            yield JournalTrim(Version(oldest[2][ROW_VERSION]))
        self.term += 1
        yield EpochBatch(epoch, FIRST_DISK)

    def upkeep(self) -> Iterator[Batch]:
        kind = self.random.randrange(5)
        with self.store.read() as txn:
            unswept = deleted_namespaces_with_rows(txn)
        if unswept:
            yield NamespaceSweep(unswept[0], 4)
        if kind == 0:
            member = Member(IDENTITY.node, self.number, "n1", "ws://a:1", "http://a:2")
            yield NodeStateBatch(members=(member,))
        elif kind == 1:
            yield LogTrim(self.tail.position, Stamp(0), 40, 30)
        elif kind == 2:
            yield from self.committed()
            yield purge(self.store, EXPIRES_AT + 100, self.term, rows_max=4)
        elif self.missing_chunks:
            count = self.random.randint(1, len(self.missing_chunks))
            arrived, self.missing_chunks = self.missing_chunks[:count], self.missing_chunks[count:]
            yield ChunkBatch(contents=tuple(arrived))

    def pulled(self) -> Iterator[Batch]:
        """Apply a large value from a peer, before its chunks arrive."""
        yield from self.committed()
        listed, contents = split(self.random.randbytes(20_000))
        self.missing_chunks += contents
        key = b"key-%d" % self.random.randrange(30)
        yield row_without_chunks(self.store, self.random.choice(self.namespaces), key, listed)

    def operation(self) -> Operation:
        random, namespace = self.random, self.random.choice(self.namespaces)
        key = random.choice((b"key-%d", b"key-%d", LONG + b"-%d")) % random.randrange(30)
        if random.random() < 0.25:
            return Delete(namespace, key)
        value = random.randbytes(random.choice((10, 500, 3_000, 20_000)))
        expires_at = EXPIRES_AT + random.randrange(1_000) if random.random() < 0.3 else 0
        return Put(namespace, key, value, b'{"m":1}' if random.random() < 0.3 else None, expires_at)

    def large_write(self) -> Iterator[Batch]:
        """Write a large value: store its chunks, and append the row."""
        listed, contents = split(self.random.choice(VALUES))
        ids = tuple(chunk for chunk, _ in contents)
        yield ChunkBatch(stage=ids, contents=contents[:1])
        yield ChunkBatch(contents=contents[1:])
        key = b"key-%d" % self.random.randrange(30)
        put = Put(self.random.choice(self.namespaces), key, listed, is_chunked=True)
        yield from self.appended([put])


def draw_batches(seed: int, after: Version = VERSION_ZERO) -> Iterator[Batch]:
    """Generate an endless series of batches for a store with the position `after`."""
    generator = _Generator(seed, after)
    for batch in generator.batches():
        apply(generator.store, batch)
        yield batch


def draw_whole_store(seed: int, after: Version, count: int) -> Iterator[Batch]:
    """Generate the first batches of `draw_batches`, and then the chunks that their rows lack."""
    generator = _Generator(seed, after)
    for batch in islice(generator.batches(), count):
        apply(generator.store, batch)
        yield batch
    yield ChunkBatch(contents=tuple(generator.missing_chunks))


def split(value: bytes) -> tuple[bytes, tuple[tuple[ChunkId, bytes], ...]]:
    """Return the chunk list of a value, and its chunks."""
    contents = [value[at : at + CHUNK_BYTES] for at in range(0, len(value), CHUNK_BYTES)]
    ids = tuple(chunk_id(content) for content in contents)
    return encode_chunk_list(ChunkList(len(value), CHUNK_BYTES, ids)), tuple(
        zip(ids, contents, strict=True)
    )


def lead_after_a_crash(store: Store) -> None:
    """Commit the tail and a few more writes, as the next leader does."""
    namespace = NamespaceId(b"next leader's id")
    append(store, CreateNamespace(namespace, IDENTITY.account, "next"))
    append(store, Put(namespace, b"key", bytes(50_000)), Put(namespace, LONG, b"value"))
    append(store, Delete(namespace, b"key"))
    with store.read() as txn:
        entries = txn.tail.entries
    apply(store, ApplyBatch(entries, may_use_reserve=False))
