"""Digests and acks: what this node tells its peers about itself.

Decides: when peers get a digest. All peers get one every `digest_busy_ms` while data changes, and
every `digest_idle_ms` otherwise. Voters get one at each heartbeat, so that they notice soon
when the leader is lost. Some events cause a digest at once.
Keeps true: I5. Each digest and each ack describes one moment, and contains only what was
durable then.
In and out: the state of the machine in; `Digest` and `Ack` messages out.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvp2p.core.data.messages import Ack, Digest
from kvp2p.core.machine.leader_clock import OFFSET_CHANGE_MS_MIN
from kvp2p.core.machine.leadership import Leadership
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.shared_state import MS, SharedState
from kvp2p.core.transaction.batches import NodeStateBatch
from kvp2p.ids import NodeId, Stamp, version_stamp


class DigestSender:
    """Sends this node's digests and acks."""

    def __init__(self, shared: SharedState, members: Membership, clock_offset_ms: int) -> None:
        self.shared = shared
        self.members = members
        self.leadership = Leadership(shared, members, self.send)
        self._clock_offset_ms = clock_offset_ms
        self._changed_ns = 0  # when this node's data has last changed
        self._took_writes = False  # whether this node took writes at the last heartbeat
        self._acked: Ack | None = None  # the latest one that was sent

    def start(self) -> None:
        """Start the timers."""
        self.shared.set_timer("digest", self.shared.settings.digest_busy_ms)
        self.ensure_heartbeat()

    def send(self, peers: Iterable[NodeId] | None = None) -> None:
        """Send a digest to all peers, or to those of `peers` that are connected."""
        digest = self._digest()
        for peer in self.shared.peers if peers is None else sorted(peers):
            if peer in self.shared.peers:
                self.shared.send(peer, digest)

    def _digest(self) -> Digest:
        shared = self.shared
        return Digest(
            vector=shared.vector,
            state_hash=shared.state_hash.to_bytes(16, "big"),
            comparable=shared.is_comparable,
            log_start=shared.log_start,
            designation=shared.designation,
            leads=self.leadership.issuer,
            bootstrapped=shared.bootstrapped,
            wall_ms=shared.now.wall_ms,
            clock_ms=shared.clock_ms() if shared.clock.is_known else 0,
            visible=None if not shared.pending.versions else shared.visible_vector.vector(),
            election=self.leadership.election_state(),
        )

    def on_change(self) -> None:
        """Send digests more often, because this node's data has changed."""
        was_busy = self._is_busy()
        self._changed_ns = self.shared.now.mono_ns
        if not was_busy:
            self.shared.set_timer("digest", self.shared.settings.digest_busy_ms)

    def _is_busy(self) -> bool:
        return self.shared.now.mono_ns - self._changed_ns < self.shared.settings.busy_ms * MS

    def on_timer(self) -> None:
        """Send digests to all peers."""
        settings = self.shared.settings
        self.send()
        self.ensure_heartbeat()  # other members may have become known
        self._store_clock_offset()
        next_ms = settings.digest_busy_ms if self._is_busy() else settings.digest_idle_ms
        self.shared.set_timer("digest", next_ms)

    def _store_clock_offset(self) -> None:
        """Store the leader's clock minus this node's wall clock, if the difference has changed.

        The next start needs it, and so do programs that only read the data file.
        """
        shared = self.shared
        offset_ms = shared.clock.offset_ms(shared.now)
        if shared.clock.is_known and abs(offset_ms - self._clock_offset_ms) > OFFSET_CHANGE_MS_MIN:
            self._clock_offset_ms = offset_ms
            # no retry when the disk is full: the next change is stored instead
            shared.persist(NodeStateBatch(clock_offset_ms=offset_ms))

    # --- voters

    def ensure_heartbeat(self) -> None:
        """Start the heartbeat if this node has a part in the leadership, and is not alone."""
        has_part = self.shared.is_voter or self.leadership.term is not None
        # The first peer may connect before its roster arrives.
        is_alone = self.members.is_alone() and not self.shared.peers
        if has_part and not is_alone and not self.shared.has_timer("heartbeat"):
            self.shared.set_timer("heartbeat", self.shared.settings.heartbeat_ms)

    def on_heartbeat(self) -> None:
        """Send digests to the other voters, unless all peers get one as often."""
        settings = self.shared.settings
        self.leadership.on_heartbeat()
        takes_writes = self.leadership.takes_writes
        if takes_writes != self._took_writes:
            self._took_writes = takes_writes
            self.send()
        elif settings.digest_busy_ms > settings.heartbeat_ms or not self._is_busy():
            self.send(self.shared.voters.nodes())
        self.ensure_heartbeat()

    def ack(self) -> None:
        """Tell the leader how much of its log this voter has, and which digest of the leader
        has arrived last, unless it already knows.
        """
        shared, leader = self.shared, self.shared.designation
        if (
            leader is None
            or leader.node not in shared.peers
            or leader != shared.durable_promise
            or not shared.is_voter
        ):
            return
        issuer, digest = leader.first_issuer, shared.peers[leader.node].digest
        whole = shared.visible_vector.vector() if shared.pending.versions else shared.vector
        top, chunks_top = shared.vector.top_of(issuer), whole.top_of(issuer)
        ack = Ack(
            issuer,
            Stamp(0) if top is None else version_stamp(top),
            Stamp(0) if chunks_top is None else version_stamp(chunks_top),
            digest.election.sent_ns if digest is not None and digest.designation == leader else 0,
        )
        if ack != self._acked:
            self._acked = ack
            shared.send(leader.node, ack)
