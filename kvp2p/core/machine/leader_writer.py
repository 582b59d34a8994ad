"""The leader's log: it stores writes in groups, and sends them to all peers.

Decides: which writes share a group, and which are refused before they are stored.
Keeps true
* I5. Replies and frames are sent when `Persisted` is handled, so a write is durable before anyone
  sees it. `acks.py` decides when its client gets the outcome.
* I9. The queue of the leader has a limit.
* I10. If the deadline of a waiting write passes or its link closes, the write is dropped.
In and out: submitted writes in; `WriteGroup`, replies and frames out.
Source: group commit, DeWitt et al., *Implementation Techniques for Main Memory Database Systems*
(1984).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from kvp2p.core.data.hybrid_clock import HybridClock
from kvp2p.core.data.messages import Designation
from kvp2p.core.data.operations import Ending, Operation, Outcome, refused
from kvp2p.core.machine.acks import Acks
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.core.machine.submitted_write import SubmittedWrite
from kvp2p.core.transaction.batches import (
    BatchResult,
    PurgeBatch,
    RevertBatch,
    StampedWrite,
    WriteGroup,
)
from kvp2p.core.transaction.serve import split_frame
from kvp2p.ids import NodeId, Stamp
from kvp2p.limits import (
    GROUP_BYTES_MAX,
    GROUP_OPS_MAX,
    WRITE_QUEUE_BYTES_MAX,
    WRITE_QUEUE_MAX,
)


class LeaderWriter:
    """Adds writes to the log of one issuer, in groups. It exists only while this node leads."""

    def __init__(self, shared: SharedState, clock: HybridClock, designation: Designation) -> None:
        self.shared = shared
        self.clock = clock
        self.designation = designation
        self.issuer = designation.first_issuer
        self.acks = Acks(shared, designation)
        self.issued = Stamp(0)  # the last stamp issued, durable or not
        self._queue: deque[SubmittedWrite] = deque()
        self._queue_bytes = 0
        self._is_persisting = False
        self._is_closed = False
        self._own_groups = 0  # groups of the leader's own entries that are on their way to the disk
        # called when this writer closes, so that `LargeWrites` can end the writes that wait for
        # chunks
        self.on_closed: Callable[[str], None] = lambda _: None

    def submit(self, write: SubmittedWrite) -> None:
        """Add a write to the queue, or refuse it because the queue is full."""
        assert not self.is_closed, "a closed log gets no writes"
        if (
            len(self._queue) + len(self.acks) >= WRITE_QUEUE_MAX
            or self._queue_bytes + self.acks.waiting_bytes + write.bytes_used
            > WRITE_QUEUE_BYTES_MAX
        ):
            self._end(
                write,
                refused("overloaded", "the leader's queue of writes is full; nothing was applied"),
            )
        elif refusal := self.acks.refusal(write.acknowledge):
            self._end(write, refusal)
        else:
            self._queue.append(write)
            self._queue_bytes += write.bytes_used
            self._flush()

    def begin_term(
        self,
        operations: tuple[Operation, ...],
        done: Callable[[], None],
        failed: Callable[[str], None],
    ) -> None:
        """Store the designation with the first entries of this issuer, before any other write."""
        self._persist_own(operations, self.designation, done, failed)

    def add_rows(
        self,
        operations: tuple[Operation, ...],
        done: Callable[[], None],
        failed: Callable[[str], None],
    ) -> None:
        """Store system rows that the leader writes by itself, in a group of their own."""
        self._persist_own(operations, None, done, failed)

    def add_batch(
        self,
        make: Callable[[Stamp], PurgeBatch | RevertBatch],
        done: Callable[[BatchResult], None],
        failed: Callable[[str], None],
    ) -> None:
        """Store a batch that adds one position, at the next stamp."""
        self.issued = self.clock.tick(self.shared.clock_ms())
        self._persist_batch(make(self.issued), done, failed)

    @property
    def is_closed(self) -> bool:
        """Return whether new writes are refused."""
        return self._is_closed or self.shared.is_stopping

    @property
    def is_idle(self) -> bool:
        """Return whether no write is waiting, being stored or being acked."""
        is_storing = self._is_persisting or self._own_groups > 0
        return not (self._queue or is_storing or len(self.acks))

    @property
    def may_add(self) -> bool:
        """Return whether this log may still grow: it is open, or a group is being stored."""
        return not self._is_closed or self._is_persisting or self._own_groups > 0

    def _persist_own(
        self,
        operations: tuple[Operation, ...],
        designation: Designation | None,
        done: Callable[[], None],
        failed: Callable[[str], None],
    ) -> None:
        write = StampedWrite(self._stamps(operations), operations)
        group = WriteGroup(
            self.designation.term, self.issuer, (write,), self.shared.clock_ms(), designation
        )

        def on_done(result: BatchResult) -> None:
            (outcome,) = result.outcomes
            if outcome.ending is Ending.ACKED:
                done()
            else:
                failed(outcome.message)

        self._persist_batch(group, on_done, failed)

    def _persist_batch(
        self,
        batch: WriteGroup | PurgeBatch | RevertBatch,
        done: Callable[[BatchResult], None],
        failed: Callable[[str], None],
    ) -> None:
        self._own_groups += 1

        def on_done(result: BatchResult) -> None:
            self._own_groups -= 1
            done(result)
            self._send_frame(result)

        def on_failed(reason: str) -> None:
            self._own_groups -= 1
            failed(reason)

        self.shared.persist(batch, on_done, on_failed)

    def on_peer_down(self, peer: NodeId) -> None:
        """Drop the waiting writes that came over a closed link [I10].

        These writes get no answer: the peer has already told its clients that the outcome is
        unknown.
        """
        dropped = [waiting for waiting in self._queue if waiting.peer == peer]
        if dropped:
            self._queue = deque(waiting for waiting in self._queue if waiting.peer != peer)
            self._queue_bytes = sum(waiting.bytes_used for waiting in self._queue)
        for waiting in dropped:
            waiting.ended()

    def close(self, message: str) -> None:
        """Refuse the writes that wait in the queue.

        Writes that are already on their way to the disk are answered when the disk has finished.
        """
        self._is_closed = True
        while self._queue:
            self._end(self._queue.popleft(), refused("no_leader", message))
        self._queue_bytes = 0
        self.on_closed(message)

    def _flush(self) -> None:
        if self._is_persisting:
            return
        group: list[SubmittedWrite] = []
        operations = group_bytes = 0
        while self._queue:
            waiting = self._queue[0]
            is_full = (
                operations + len(waiting.operations) > GROUP_OPS_MAX
                or group_bytes > GROUP_BYTES_MAX
            )
            if group and is_full:
                break
            self._queue.popleft()
            self._queue_bytes -= waiting.bytes_used
            if waiting.deadline_ns <= self.shared.now.mono_ns:
                self._end(
                    waiting,
                    refused(
                        "deadline_passed",
                        "the write's deadline passed at the leader; nothing was applied",
                    ),
                )
                continue
            group.append(waiting)
            operations += len(waiting.operations)
            group_bytes += waiting.bytes_used
        if group:
            self._persist(group)

    def _persist(self, group: list[SubmittedWrite]) -> None:
        writes = tuple(
            StampedWrite(self._stamps(waiting.operations), waiting.operations) for waiting in group
        )
        self._is_persisting = True

        def done(result: BatchResult) -> None:
            self._is_persisting = False
            # The writes are durable here. Their clients get the outcomes when enough voters
            # have acked them [I5].
            for waiting, outcome in zip(group, result.outcomes, strict=True):
                self.acks.answer(waiting, outcome)
            self._send_frame(result)
            self.acks.answer_acked()
            self._flush()

        def failed(reason: str) -> None:
            self._is_persisting = False
            for waiting in group:
                self._end(
                    waiting, refused("disk_full", f"the leader could not store the write: {reason}")
                )
            self._flush()

        clock_ms, interval_ms = self.shared.clock_ms(), self.shared.settings.key_write_interval_ms
        batch = WriteGroup(
            self.designation.term, self.issuer, writes, clock_ms, key_interval_ms=interval_ms
        )
        self.shared.persist(batch, done, failed)

    def _send_frame(self, result: BatchResult) -> None:
        peers = [peer for peer, digest in self.shared.digests() if digest.bootstrapped]
        if result.frame is not None and peers:
            for frame in split_frame(result.frame):
                for peer in peers:
                    self.shared.send(peer, frame)

    def _stamps(self, operations: tuple[Operation, ...]) -> Stamp:
        first = self.clock.tick(self.shared.clock_ms(), len(operations))
        self.issued = self.clock.latest
        return first

    def _end(self, write: SubmittedWrite, outcome: Outcome) -> None:
        write.end(self.shared, outcome)
