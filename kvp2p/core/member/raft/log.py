"""The log of a leader or follower: entries are appended to the tail, committed, and applied.

    applied entries: readers see their rows  |  the tail: no reader sees it
    -----------------------------------------+-----------------------------+
                                      shared.position                  tail.last

Log matching: one leader issues all positions of a term, and each entry names the position before
it. So two logs with the same position are equal up to there. Conflicting entries are dropped from
the tail when another entry is appended in their place, or when one is applied. The store must do
exactly the same, so both use the value `Tail` of `data/log_entry.py`.

Decides: when entries are appended to the tail, and when they move on to the store.
Keeps true
* Only committed entries are applied, from this node's tail or from a peer [I5].
* A change of the voters counts as soon as it is appended: the voters are those of the newest entry
  in store or tail [I2].
* The chunks of an entry stay staged while the entry is in the tail, also across restarts [I3].
* When too many entries are queued for fsync, further ones are dropped, and pulled later [I9].
In and out: entries and committed positions in; `AppendBatch` and `ApplyBatch` out.
Source: Ongaro, *Consensus: Bridging Theory and Practice* (2014), section 3.5.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Digest
from kvp2p.core.data.row import ChunkId, is_tombstone, row_chunks
from kvp2p.core.data.system_rows import VOTERS_KEY
from kvp2p.core.data.voters import Voters
from kvp2p.core.ids import RESERVED_NAMESPACES, SYSTEM_NAMESPACE, VERSION_ZERO, Version
from kvp2p.core.limits import PERSIST_BYTES_IN_FLIGHT_MAX
from kvp2p.core.member.large_values.staging import ChunkReferences
from kvp2p.core.member.shared_state import SharedState, Timer
from kvp2p.core.state.batches import AppendBatch, ApplyBatch
from kvp2p.core.state.catch_up import Known
from kvp2p.core.state.system_state import voters_in

# A smaller batch of received rows counts as this many bytes towards PERSIST_BYTES_IN_FLIGHT_MAX. So
# at most 256 batches are ahead of a client's write. They keep the disk busy for about 10 ms. Guess.
BATCH_BYTES_MIN: Final = 64 * 1024

# Called when a batch has ended: with "" if it is durable, else with the reason.
Ended = Callable[[str], None]


class Log:
    """The end of the log.

    `tail` is the durable tail with the appends that are on their way to the disk. `applying` is the
    position that the store will have when all batches have ended. `committed` is the greatest
    position that this node knows to be committed. Its log may still lack this position.
    """

    def __init__(self, shared: SharedState, references: ChunkReferences) -> None:
        self.shared = shared
        self.references = references
        # called with committed entries when they start on their way to the store
        self.on_applying: Callable[[Sequence[LogEntry]], None] = lambda _: None
        self.tail = shared.store.tail
        self.applying = shared.position
        self.committed = VERSION_ZERO
        self.is_paused = False  # the disk is full; nothing is applied until the timer APPLY fires
        self.is_copying = False  # a snapshot is in progress, so nothing may be applied
        self._tail_committed = VERSION_ZERO  # the last entry of `tail` known to be committed
        self._appending: deque[Sequence[LogEntry]] = deque()
        self._bytes_applying = 0
        # By position: the entries of the tail that list chunks, and those that change the voters.
        self._chunks: dict[Version, tuple[ChunkId, ...]] = {}
        self._voters: dict[Version, Voters] = {}
        self._track_chunks_and_voters(self.tail.entries)

    @property
    def is_idle(self) -> bool:
        """Return whether no entry or snapshot is on its way to the disk."""
        return not (self._appending or self._bytes_applying or self.is_copying)

    @property
    def last(self) -> Version:
        """Return the greatest last position that the log has now or will have soon."""
        return max(self.tail.last, self.shared.store.tail.last, self.applying)

    @property
    def ackable(self) -> Version:
        """Return the position up to which this disk has the log with all chunks [I3, I6]."""
        shared = self.shared
        if not shared.is_covered:
            return VERSION_ZERO
        return shared.visible if shared.pending.since else shared.store.tail.last

    def matches(self, entry: LogEntry) -> bool:
        """Return whether this log has the position before an entry: Raft's consistency check."""
        return self.tail.has(entry.after) or entry.continues(self.tail.position)

    def append(self, entries: Sequence[LogEntry], ended: Ended, *, may_use_reserve: bool) -> None:
        """Add entries to the tail, and sync it. Truncate it first if they conflict with it.

        The caller has made sure that they match the log, and that their chunks are staged.
        """
        for entry in entries:
            self.tail = self.tail.appended(entry)
        self._appending.append(entries)
        self._track_chunks_and_voters(entries)

        def end(failure: str) -> None:
            self._appending.popleft()
            self.on_store_changed()
            ended(failure)

        self.shared.persist(AppendBatch(tuple(entries), may_use_reserve), lambda _: end(""), end)

    def commit(self, position: Version) -> None:
        """Record that a position is committed, and apply the entries of the tail that lead to it.

        An entry with a smaller position need not be committed: it may be from a deposed leader. So
        the tail must have the committed position, or an earlier one of the same term.
        """
        self.committed = max(self.committed, position)
        tail, store = self.tail, self.shared.store
        if not tail.entries or self.applying >= tail.last:
            return
        # A deposed leader may have replaced entries that this node knew to be committed.
        known = self._tail_committed if tail.has(self._tail_committed) else VERSION_ZERO
        self._tail_committed = upto = max(known, tail.committed_upto(position))
        due = [entry for entry in tail.entries if self.applying < entry.position <= upto]
        if not due or self.is_paused or self.is_copying or not due[0].continues(self.applying):
            return
        if self.applying >= store.gc_horizon:
            for entry in due:  # one by one, so that each may fit into the reserve of a full disk
                self.apply((entry,), self._pause_if_full, may_use_reserve=True)
        elif upto >= store.uncovered:
            # All at once: an older entry alone could bring back a key that a snapshot has removed,
            # and whose tombstone is purged [I6].
            self.apply(due, self._pause_if_full, may_use_reserve=True)

    def on_digest(self, digest: Digest) -> None:
        """Learn a commit position from any peer: a store has only committed entries."""
        # A snapshot can give a peer committed rows beyond its position, up to `uncovered`. The tail
        # of this node may have the only complete copy of their entries.
        for committed in (digest.position, digest.uncovered):
            if not self.shared.leads or committed <= self.tail.last:
                self.commit(committed)

    def receive(self, entry: LogEntry) -> None:
        """Apply a committed entry of a peer if it is the next one, and the disk keeps up."""
        self.commit(entry.position)
        store = self.shared.store
        if (
            entry.continues(self.applying)
            and store.bootstrapped
            and self.applying >= store.gc_horizon
            and not (self.is_paused or self.is_copying)
            and self._bytes_applying < PERSIST_BYTES_IN_FLIGHT_MAX
        ):
            self.apply((entry,), self._pause_if_full, may_use_reserve=stores_no_value(entry))

    def apply(self, entries: Sequence[LogEntry], ended: Ended, *, may_use_reserve: bool) -> None:
        """Apply committed entries that continue `applying`, in one transaction."""
        size = max(BATCH_BYTES_MIN, sum([entry.size() for entry in entries]))
        self._bytes_applying += size
        self.applying = entries[-1].position
        self.on_applying(entries)

        def end(failure: str) -> None:
            self._bytes_applying -= size
            if failure:
                self.applying = self.shared.position  # the batches behind this one find a gap
            ended(failure)
            self.on_store_changed()

        shared = self.shared
        known = Known(self.committed, shared.clock.read(shared.now))
        shared.persist(ApplyBatch(tuple(entries), may_use_reserve, known), lambda _: end(""), end)

    def _pause_if_full(self, failure: str) -> None:
        if failure:
            self.pause()

    def pause(self) -> None:
        """Apply and pull nothing for a while, because the disk is full."""
        self.is_paused = True
        self.shared.set_timer(Timer.APPLY, self.shared.settings.digest_idle_ms)

    def on_pause_over(self) -> None:
        """Try again to apply entries."""
        self.is_paused = False
        self.commit(self.committed)

    def on_new_epoch(self) -> None:
        """Forget what was committed in the epoch that this node has left."""
        self.committed = self._tail_committed = VERSION_ZERO
        self.on_store_changed()

    def on_store_changed(self) -> None:
        """Continue from the durable log, after a batch that may have changed it has ended."""
        shared = self.shared
        self.tail = durable = shared.store.tail
        for entries in self._appending:
            for entry in entries:
                self.tail = self.tail.appended(entry)
        if not self._bytes_applying:
            self.applying = shared.position
        if self._chunks or self._voters:
            positions = {entry.position for entry in self.tail.entries}
            self._voters = {at: voters for at, voters in self._voters.items() if at in positions}
            positions.update(entry.position for entry in durable.entries)
            for position in [at for at in self._chunks if at not in positions]:
                self.references.release(self._chunks.pop(position))
        self.update_voters()
        # Uncovered rows are committed. If the tail reaches them, no peer has to be asked.
        self.commit(max(shared.position, shared.store.uncovered))
        if self.tail.entries:
            self.commit(self.committed)

    def _track_chunks_and_voters(self, entries: Sequence[LogEntry]) -> None:
        for entry in entries:
            chunks = chunks_of_entry(entry)
            if chunks and entry.position not in self._chunks:
                self._chunks[entry.position] = chunks
                self.references.add(chunks)
            for namespace, key, row in entry.rows:
                if key == VOTERS_KEY and namespace == SYSTEM_NAMESPACE:
                    self._voters[entry.position] = voters_in(row)
        self.update_voters()

    def update_voters(self) -> None:
        """Use the newest voters of store and tail."""
        newest = self.shared.stored_voters
        for position, voters in self._voters.items():
            if voters.version > newest.version and self.tail.has(position):
                newest = voters
        if newest is not self.shared.voters:
            self.shared.set_voters(newest)

    def check(self) -> None:
        after = self.tail.position
        for entry in self.tail.entries:
            assert entry.continues(after), "the tail has no gap"
            after = entry.position
        assert self.tail.size == sum(entry.size() for entry in self.tail.entries), (
            "its size is right"
        )
        assert self.tail.position == self.shared.position, "the tail follows the store"


def chunks_of_entry(entry: LogEntry) -> tuple[ChunkId, ...]:
    """Return the chunks that the rows of an entry list, each once."""
    return tuple({chunk: None for _, _, row in entry.rows for chunk in row_chunks(row)})


def stores_no_value(entry: LogEntry) -> bool:
    """Return whether an entry may use the reserve of a full disk.

    It may if it has only deletes, a Purge or system rows, such as the first entry of a term.
    """
    return all(is_tombstone(row) or owner in RESERVED_NAMESPACES for owner, _, row in entry.rows)
