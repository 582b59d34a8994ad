"""Stores without their machines: a leader's log, and what other stores get from it."""

from kvp2p.core.data import system_rows
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, entry_of
from kvp2p.core.data.messages import Pull, PullEnd, SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import CreateNamespace, Delete, Operation, Outcome, Put
from kvp2p.core.data.row import Kind, chunk_id, decode_row, encode_row
from kvp2p.core.ids import (
    LAST_POSITION,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    NamespaceId,
    Stamp,
    Version,
    first_stamp_at,
    version_stamp,
)
from kvp2p.core.limits import PULL_BYTES_MAX, STAMP_MAX
from kvp2p.core.state.apply import state_of
from kvp2p.core.state.batches import (
    ApplyBatch,
    Batch,
    BatchResult,
    ChunkBatch,
    LogTrim,
    PurgeLimits,
    StoreState,
)
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.last_writer_wins import RowJoiner
from tests.core.harness import (
    ACCOUNT,
    EPOCH_MS,
    SPACE,
    answer,
    apply,
    chunks_of_value,
    large_put,
    new_store,
    version,
)
from tests.simulator.world.memory_store import MemoryStore


class Log:
    """Judges and applies writes as the leader of `term`, whose clock shows `clock_ms`.

    Without a `store`, it begins one with the namespace SPACE.
    """

    def __init__(self, store: MemoryStore | None = None, term: int = 1) -> None:
        self.store = store or new_store()
        self.term = term
        self.clock_ms = EPOCH_MS
        self.entries: list[LogEntry] = []
        if store is None:
            self.write(CreateNamespace(SPACE, ACCOUNT, "space"))

    @property
    def position(self) -> Version:
        return state(self.store).tail.position

    def group(
        self, *writes: tuple[Operation, ...], purge: PurgeLimits | None = None
    ) -> tuple[Outcome, ...]:
        with self.store.read() as txn:
            group = WriteGroup(self.term, txn.tail, writes, self.clock_ms, purge=purge)
            outcomes, entries = judge(txn, group)
        self.result = apply(self.store, ApplyBatch(entries, may_use_reserve=False))
        self.entries += entries
        return outcomes

    def outcome(self, *operations: Operation) -> Outcome:
        return self.group(operations)[0]

    def write(self, *operations: Operation) -> Version:
        outcome = self.outcome(*operations)
        assert outcome.version is not None and not outcome.code, outcome  # noqa: PT018
        return outcome.version

    def put(self, key: bytes, value: bytes = b"v", expires_at: int = 0) -> Version:
        return self.write(Put(SPACE, key, value, expires_at=expires_at))

    def delete(self, key: bytes) -> Version:
        return self.write(Delete(SPACE, key))

    def put_large(self, key: bytes, value: bytes) -> Version:
        batch = chunk_batch(value)
        apply(self.store, batch)
        written = self.write(large_put(key, value))
        apply(self.store, ChunkBatch(release=batch.stage))
        return written

    def purge(self, before_s: int = 0, rows_max: int = 4_096) -> None:
        """Purge all tombstones, and the values that have expired by the unix second `before_s`."""
        self.group(purge=PurgeLimits(Stamp(STAMP_MAX), before_s, rows_max))
        assert self.entries[-1].purge is not None, "there is something to purge"

    def trim_batch(self, older_than: int | None = None) -> LogTrim:
        """Return a trim of everything so far, or of what is older than a stamp."""
        after_all = max(version_stamp(self.position) + 1, first_stamp_at(self.clock_ms))
        return LogTrim(self.position, Stamp(older_than or after_all), 10**6, 4_096)

    def pulled(self, bytes_max: int = PULL_BYTES_MAX) -> list[LogEntry]:
        return pull(self.store, bytes_max=bytes_max)[0]


def chunk_batch(value: bytes) -> ChunkBatch:
    contents = {chunk_id(content): content for content in chunks_of_value(value)}
    return ChunkBatch(tuple(contents), tuple(contents.items()))


def atomic(**values: bytes | None) -> tuple[Put | Delete, ...]:
    """Return an atomic write. None deletes a key."""
    return tuple(
        Delete(SPACE, key.encode(), is_atomic=True)
        if value is None
        else Put(SPACE, key.encode(), value, is_atomic=True)
        for key, value in values.items()
    )


def entry_at(after: int, *rows: KeyedRow) -> LogEntry:
    """Return an entry with these rows at the stamps that follow `after`."""
    stamped = {Stamp(stamp): row for stamp, row in enumerate(rows, after + 1)}
    return entry_of(version(after), version(after + len(rows)), stamped)


def receive(store: MemoryStore, *entries: LogEntry) -> MemoryStore:
    """Apply committed entries, each in a transaction of its own."""
    for entry in entries:
        apply(store, ApplyBatch((entry,), may_use_reserve=False))
    return store


def apply_all(store: MemoryStore, batch: Batch) -> BatchResult:
    """Apply a batch, and all that continue it."""
    result = apply(store, batch)
    while result.rest is not None:
        result = apply(store, result.rest)
    return result


def store_with_space(*namespaces: NamespaceId, bootstrapped: bool = True) -> MemoryStore:
    """Return a store with an empty log, in which SPACE and these namespaces exist."""
    store = new_store(bootstrapped=bootstrapped)
    with store.write() as txn:
        joiner = RowJoiner(txn)
        for namespace in (SPACE, *namespaces):
            row = encode_row(Kind.VALUE, b"{}", None, 0, VERSION_ZERO)
            joiner.join(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace), row)
        joiner.finish()
    return store


def state(store: MemoryStore) -> StoreState:
    with store.read() as txn:
        return state_of(txn)


def keys_in(store: MemoryStore, namespace: NamespaceId = SYSTEM_NAMESPACE) -> list[bytes]:
    """Return the keys of a namespace that have a row, tombstones included."""
    with store.read() as txn:
        return [key for key, _ in txn.rows(namespace)]


def pull(
    store: MemoryStore, after: Version = VERSION_ZERO, bytes_max: int = PULL_BYTES_MAX
) -> tuple[list[LogEntry], PullEnd]:
    *entries, end = answer(store, Pull(after, bytes_max))
    assert isinstance(end, PullEnd)
    return [entry for entry in entries if isinstance(entry, LogEntry)], end


def snapshot(store: MemoryStore) -> list[SnapshotPart]:
    """Return all parts of a snapshot."""
    parts: list[SnapshotPart] = []
    while not parts or parts[-1].upto is not None:
        (part,) = answer(store, SnapshotRequest(1, parts[-1].upto if parts else None))
        assert isinstance(part, SnapshotPart)
        parts.append(part)
    return parts


def replaced_values(store: MemoryStore, key: bytes) -> list[bytes]:
    """Return the values in the history of a key, the newest first. A delete is b""."""
    with store.read() as txn:
        rows = txn.replaced_rows((SPACE, key), LAST_POSITION)
        return [decode_row(SPACE, key, row).value for row in rows]
