"""A leader's store without its machine, for tests of the history, atomic writes and watches."""

from __future__ import annotations

from kvp2p.core.data.entry import chunk_id, decode_row
from kvp2p.core.data.hybrid_clock import first_stamp_at
from kvp2p.core.data.messages import Frame, Pull
from kvp2p.core.data.operations import CreateNamespace, Delete, Operation, Outcome, Put
from kvp2p.core.transaction.batches import (
    ChunkBatch,
    FrameBatch,
    LogTrim,
    PurgeBatch,
    StampedWrite,
    WriteGroup,
)
from kvp2p.ids import Stamp, Version, make_version
from kvp2p.limits import PULL_BYTES_MAX
from kvp2p.store.key_history import NEWEST
from kvp2p.store.memory_store import MemoryStore
from tests.core.harness import (
    ACCOUNT,
    EPOCH_MS,
    SPACE,
    answer,
    apply,
    chunks_of_value,
    issuer_of,
    large_put,
    new_store,
)


class Log:
    """Adds to the log of one issuer. Without a `store`, it begins one with the namespace SPACE."""

    def __init__(self, store: MemoryStore | None = None, issuer: str = "x", term: int = 1) -> None:
        self.store = store or new_store()
        self.issuer, self.term = issuer_of(issuer), term
        self.next_stamp = first_stamp_at(EPOCH_MS + term)
        self.frames: list[Frame] = []
        if store is None:
            self.write(CreateNamespace(SPACE, ACCOUNT, "space"))

    def _stamps(self, count: int) -> Stamp:
        first, self.next_stamp = self.next_stamp, Stamp(self.next_stamp + count)
        return first

    def group(self, *writes: tuple[Operation, ...]) -> tuple[Outcome, ...]:
        stamped = tuple(StampedWrite(self._stamps(len(one)), one) for one in writes)
        result = apply(self.store, WriteGroup(self.term, self.issuer, stamped, EPOCH_MS))
        self.frames += filter(None, [result.frame])
        return result.outcomes

    def write(self, *operations: Operation) -> Version:
        (outcome,) = self.group(operations)
        assert outcome.version is not None and not outcome.code, outcome  # noqa: PT018
        return outcome.version

    def put(self, key: bytes, value: bytes = b"v", expires_at: int = 0) -> Version:
        return self.write(Put(SPACE, key, value, expires_at=expires_at))

    def delete(self, key: bytes) -> Version:
        return self.write(Delete(SPACE, key))

    def put_large(self, key: bytes, value: bytes) -> Version:
        batch = chunk_batch(value)
        apply(self.store, batch)
        version = self.write(large_put(key, value))
        apply(self.store, ChunkBatch(release=batch.stage))
        return version

    def purge(self, before_s: int = 0, gap: int = 0) -> None:
        """Purge everything so far. The GC horizon is `gap` stamps after the end of the log."""
        self._stamps(gap)
        stamp = self._stamps(1)
        with self.store.read() as txn:
            floor = txn.vector
        gc_horizon = make_version(self.term, stamp, issuer_of("\0"))
        batch = PurgeBatch(self.term, self.issuer, stamp, floor, gc_horizon, before_s, 4_096)
        frame = apply(self.store, batch).frame
        assert frame is not None, "there is something to purge"
        self.frames.append(frame)

    def trim_batch(self, older_than: int | None = None) -> LogTrim:
        """Return a trim of everything so far, or of what is older than a stamp."""
        with self.store.read() as txn:
            return LogTrim(txn.vector, Stamp(older_than or self.next_stamp), 10**6, 4_096)

    def pulled(self, bytes_max: int = PULL_BYTES_MAX) -> list[Frame]:
        messages = answer(self.store, Pull(self.term, self.issuer, Stamp(0), bytes_max))
        return [one for one in messages if isinstance(one, Frame)]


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


def receive(store: MemoryStore, *frames: Frame) -> MemoryStore:
    for frame in frames:
        apply(store, FrameBatch(frame))
    return store


def replaced_values(store: MemoryStore, key: bytes) -> list[bytes]:
    """Return the values in the history of a key, the newest first. A delete is b""."""
    with store.read() as txn:
        rows = txn.replaced_rows((SPACE, key), NEWEST)
        return [decode_row(SPACE, key, row).value for row in rows]
