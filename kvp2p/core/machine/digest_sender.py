"""Digests: what this node tells its peers about itself.

Decides: when peers get a digest. All peers get one every `digest_busy_ms` while data changes, and
every `digest_idle_ms` otherwise. They get one at once when the term or the leader changes.
Keeps true: I5. The positions of a digest are durable.
In and out: the state of the machine in; `Digest` messages out.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvp2p.core.data.messages import Digest
from kvp2p.core.machine.election import Election
from kvp2p.core.machine.leader_clock import OFFSET_CHANGE_MS_MIN
from kvp2p.core.machine.shared_state import MS, SharedState, Timer
from kvp2p.core.transaction.batches import NodeStateBatch
from kvp2p.ids import NodeId


class DigestSender:
    """Sends this node's digests."""

    def __init__(self, shared: SharedState, election: Election, clock_offset_ms: int) -> None:
        self.shared = shared
        self.election = election
        self._clock_offset_ms = clock_offset_ms
        self._changed_ns = 0  # when this node's data has last changed

    def start(self) -> None:
        """Start the timer."""
        self.shared.set_timer(Timer.DIGEST, self.shared.settings.digest_busy_ms)

    def send(self, peers: Iterable[NodeId]) -> None:
        """Send a digest to connected peers."""
        shared, store = self.shared, self.shared.store
        digest = Digest(
            epoch=store.epoch,
            position=shared.position,
            last=store.tail.last,
            uncovered=store.uncovered,
            log_start=store.log_start,
            state_hash=store.state_hash.to_bytes(16, "big"),
            bootstrapped=store.bootstrapped,
            disk=shared.disk,
            term=shared.term,
            leader=shared.leader,
            serves=self.election.serves,
            wall_ms=shared.now.wall_ms,
            clock_ms=shared.clock_ms() if shared.leads or shared.clock.is_known else 0,
            has_room=self.election.leader is None or self.election.leader.has_room,
        )
        for peer in peers:
            shared.send(peer, digest)

    def on_change(self) -> None:
        """Send digests more often, because this node's data has changed."""
        was_busy = self._is_busy()
        self._changed_ns = self.shared.now.mono_ns
        if not was_busy:
            self.start()

    def _is_busy(self) -> bool:
        return self.shared.now.mono_ns - self._changed_ns < self.shared.settings.busy_ms * MS

    def on_timer(self) -> None:
        """Send digests to all peers."""
        shared, settings = self.shared, self.shared.settings
        shared.is_digest_due = True
        shared.set_timer(
            Timer.DIGEST, settings.digest_busy_ms if self._is_busy() else settings.digest_idle_ms
        )
        # The next start needs the leader's clock minus this node's wall clock, and so do programs
        # that only read the data file.
        offset_ms = shared.clock.offset_ms(shared.now)
        if shared.clock.is_known and abs(offset_ms - self._clock_offset_ms) > OFFSET_CHANGE_MS_MIN:
            self._clock_offset_ms = offset_ms
            # no retry when the disk is full: the next change is stored instead
            shared.persist(NodeStateBatch(clock_offset_ms=offset_ms))
