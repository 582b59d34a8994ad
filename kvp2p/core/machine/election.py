"""Elections: find out whether the leader is missing, and choose the candidate to vote for.

Decides: when a node misses its leader, when it may ask the other voters for their votes, and
when it votes for another candidate.
Keeps true
* I2. A node votes for one candidate in a term at most, and never for a lower term than before. It
  answers only after its vote is on its disk. A node that has lost its disk cannot vote until the
  leader makes it a voter again.
* A leader that most voters hear is not replaced. A voter asks for votes only if most
  voters miss the leader too, and hear this candidate.
In and out: digests in; answers for `leadership.py` out. Votes are digests, too: see
`messages.ElectionState`.
Source: Ongaro and Ousterhout, *Raft* (2014). The rule that other voters must also miss the
leader is the *PreVote* of Ongaro's thesis (2014).
"""

from __future__ import annotations

from typing import Final

from kvp2p.core.data.messages import Designation, Digest
from kvp2p.core.machine.first_entries import starts_lately
from kvp2p.core.machine.shared_state import MS, SharedState
from kvp2p.ids import NodeId
from kvp2p.limits import ISSUER_START_PAUSE_MS, ISSUER_STARTS_MAX

# Before a voter asks for votes, it waits this long for each other voter that has a smaller
# node id and also misses the leader. It waits longer if another node has more entries, if its own
# clock is wrong or its disk is full, or if the former leader has chosen another successor. So two
# candidates seldom ask at the same time, and the better one asks first.
RANK_MS: Final = 50
# A digest counts as recent for this many heartbeats.
RECENT_HEARTBEATS: Final = 3
# Each failure doubles the time that a candidate waits for votes, at most this many times.
_FAILURES_MAX: Final = 2


class Election:
    """What this node knows about the need for a new leader."""

    def __init__(self, shared: SharedState) -> None:
        self.shared = shared
        # the newest designation whose leader has ended its term, and the successor that it chose
        self.released: Designation | None = None
        self.successor: NodeId | None = None
        self._failures = 0
        # After its start, a node waits for the leader as if it had just heard it.
        self.hear_leader()

    def hear_leader(self) -> None:
        """Record that a leader takes writes."""
        timeout_ms = self.shared.settings.election_timeout_ms
        self._heard_ns = self.shared.now.uptime_ns
        self._patience_ns = int(timeout_ms * MS * (1 + self.shared.random.random() * 2 / 3))
        self._failures = 0
        self._asks_from_ns = 0  # end the delay that a vote or a failed candidature has set

    def misses_leader(self) -> bool:
        """Return whether this follower has heard no leader that takes writes for too long."""
        return self.shared.now.uptime_ns - self._heard_ns > self._patience_ns

    def silent_ms(self) -> int:
        """Return for how long this follower has heard no leader that takes writes."""
        return (self.shared.now.uptime_ns - self._heard_ns) // MS

    def release(self, designation: Designation | None, successor: NodeId | None = None) -> None:
        """Record that a leader has ended its term, so this node can vote for another one."""
        if designation is not None and not self.is_released(designation):
            self.released, self.successor = designation, successor

    def is_released(self, designation: Designation | None) -> bool:
        """Return whether no leader was designated, or the designated one has ended its term."""
        return designation is None or _has_ended(designation, self.released)

    def on_digest(self, peer: NodeId, digest: Digest) -> None:
        """Learn from a digest whether there is a leader."""
        self.release(digest.election.released, digest.election.successor)
        if (
            digest.election.serves
            and self.shared.is_leader(peer)
            and digest.designation == self.shared.designation
        ):
            self.hear_leader()

    def needs_leader(self) -> bool:
        """Return whether this follower knows no leader that takes writes."""
        return self.misses_leader() or self.is_released(self.shared.designation)

    def may_vote_for(self, peer: NodeId, digest: Digest) -> bool:
        """Return whether a node that needs a leader may vote for this peer."""
        wanted, promise = digest.election.promise, self.shared.promise
        return (
            digest.election.asks
            and wanted is not None
            and wanted.node == peer
            and (promise is None or wanted.term > promise.term)
            and self.shared.is_voter
        )

    def on_voted(self) -> None:
        """Ask for votes only later, so that the chosen candidate can become the leader first."""
        self._ask_later(self.shared.settings.election_timeout_ms / 2)

    def on_failed(self) -> None:
        """Wait for a random time after too few voters have voted for this node."""
        self._failures = min(self._failures + 1, _FAILURES_MAX)
        self._ask_later(self.candidature_ms() * self.shared.random.random() / 2)

    def candidature_ms(self) -> float:
        """Return how long this node waits for votes, and to catch up with its voters."""
        return self.shared.settings.election_timeout_ms / 2 * (1 << self._failures)

    def may_ask(self) -> bool:
        """Return whether this follower may ask for votes now."""
        shared, voters = self.shared, self.shared.voters
        # The only voter may lead even with another disk, because no other node could give it a
        # new voter id.
        is_only_one = bool(voters.sets) and voters.is_alone(shared.me.node)
        if (
            shared.now.uptime_ns < self._asks_from_ns
            or not (shared.is_voter or is_only_one)
            or not shared.bootstrapped
            or not self.needs_leader()
        ):
            return False
        ready = shared.voter_ids_where(self._would_vote) | {shared.voter_id}
        return is_only_one or voters.is_majority(ready)

    def _would_vote(self, node: NodeId, digest: Digest) -> bool:
        return (
            self.is_recent(node)
            and (digest.election.misses or self.is_released(digest.designation))
            and self.shared.me.node in digest.election.hears
        )

    def ask_after_ms(self) -> int:
        """Return how long to wait before asking, so that not all voters ask at once."""
        shared, voters = self.shared, self.shared.voters.nodes()
        before = sum(
            node < shared.me.node
            and self.is_recent(node)
            and node in voters
            and _needs_leader(digest)
            for node, digest in shared.digests()
        )
        is_behind = any(
            digest.bootstrapped and not shared.vector.covers_vector(digest.vector)
            for _, digest in shared.digests()
        )
        # A leader with a wrong clock would issue wrong stamps and expiry times.
        is_skewed = abs(shared.peers_skew_ms() or 0) > shared.settings.leader_skew_ms_max
        # With a full disk, a leader can only delete. But if all disks are full, one node must lead.
        is_full = bool(shared.disk_full_reason)
        rank = before + 2 * is_behind + 4 * is_skewed + 10 * is_full
        if self.successor is not None and self.released == shared.designation:
            if self.successor == shared.me.node:
                return 0
            rank += 4
        # Voters that crash in turn must not use up the issuers. But one of them must lead.
        starts_often = starts_lately(shared) > ISSUER_STARTS_MAX
        return RANK_MS * rank + ISSUER_START_PAUSE_MS * starts_often

    def hears(self) -> tuple[NodeId, ...]:
        """Return the voters from which a digest has arrived lately."""
        return tuple(sorted(filter(self.is_recent, self.shared.voters.nodes())))

    def is_recent(self, node: NodeId) -> bool:
        """Return whether a digest of this peer has arrived lately."""
        peer = self.shared.peers.get(node)
        age_ms = RECENT_HEARTBEATS * self.shared.settings.heartbeat_ms
        return (
            peer is not None
            and peer.digest is not None
            and self.shared.now.uptime_ns - peer.digest_ns < age_ms * MS
        )

    def _ask_later(self, duration_ms: float) -> None:
        self._asks_from_ns = self.shared.now.uptime_ns + int(duration_ms * MS)


def _needs_leader(digest: Digest) -> bool:
    """Return whether the sender of a digest knew no leader that takes writes."""
    designation = digest.designation
    return digest.election.misses or (
        designation is not None and _has_ended(designation, digest.election.released)
    )


def _has_ended(designation: Designation, released: Designation | None) -> bool:
    """Return whether a term has ended. `released` is the newest one that its leader has ended."""
    return released is not None and designation.order() <= released.order()
