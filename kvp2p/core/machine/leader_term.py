"""A leader's term: what a node does while it leads, besides storing writes.

Decides: whether the leader takes new writes, and when it needs a new term.
Keeps true: I2. A leader that most voters have not answered for a while, or whose disk has stood
still, takes no writes, and its digests say so. So the others elect another leader.
In and out: digests and the time in; issuer rows, the row `voters` and answers to clients out.
"""

from __future__ import annotations

from typing import Final

from kvp2p.core.machine.issuer_closing import IssuerCloser
from kvp2p.core.machine.leader_writer import LeaderWriter
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.shared_state import MS, SharedState
from kvp2p.core.machine.voter_changes import VoterChanges

# A voter may have voted in a later term because that election is still in progress. So the
# leader takes a new term only if it sees such votes for more heartbeats than this. Guess.
_LATER_PROMISE_HEARTBEATS_MAX: Final = 4
# A leader hands over by itself at most once in this time. Otherwise the leadership would move from
# node to node for ever if all disks are full. Guess.
_HANDOVER_INTERVAL_MS: Final = 60_000


class LeaderTerm:
    """The parts of the machine that exist only while this node leads."""

    def __init__(self, shared: SharedState, members: Membership, writer: LeaderWriter) -> None:
        self.shared = shared
        self.writer = writer
        self.closer = IssuerCloser(shared, members, writer)
        self.changes = VoterChanges(shared, members, writer)
        self._later_promise_heartbeats = 0
        # A node whose disk was full before it led was elected because no other disk has room.
        pause_ms = _HANDOVER_INTERVAL_MS if shared.disk_full_reason else 0
        self._hands_over_from_ns = shared.now.uptime_ns + pause_ms * MS
        writer.acks.expect_all()

    @property
    def takes_writes(self) -> bool:
        """Return whether this leader accepts new writes."""
        return (
            not self.writer.is_closed
            and self.writer.acks.has_quorum()
            and (
                self.shared.decides_alone
                or self.shared.disk_waits_ms() <= self.shared.settings.check_quorum_ms
            )
        )

    def on_digest(self) -> None:
        """Answer writes and close issuers if the latest digest allows it."""
        self.writer.acks.answer_acked()
        self.closer.on_digest()

    def on_heartbeat(self) -> None:
        """End overdue writes, and keep the voters as the settings want them."""
        self.writer.acks.end_overdue()
        if self.takes_writes:
            self.changes.on_heartbeat()
        self._later_promise_heartbeats = (
            self._later_promise_heartbeats + 1 if self._sees_later_promise() else 0
        )

    @property
    def needs_new_term(self) -> bool:
        """Return whether a voter cannot ack writes in this term, because it has voted in a
        later one. No node leads in that later term.
        """
        return self._later_promise_heartbeats > _LATER_PROMISE_HEARTBEATS_MAX

    def should_hand_over(self) -> bool:
        """Return whether another voter should lead, because this node's disk is full or this
        node is no voter any more. Return True at most once in _HANDOVER_INTERVAL_MS.
        """
        shared = self.shared
        if not shared.disk_full_reason and (shared.is_voter or not shared.voters.sets):
            return False
        if shared.decides_alone or shared.now.uptime_ns < self._hands_over_from_ns:
            return False
        self._hands_over_from_ns = shared.now.uptime_ns + _HANDOVER_INTERVAL_MS * MS
        return True

    def _sees_later_promise(self) -> bool:
        voters, designation = self.shared.voters.nodes(), self.writer.designation
        promises = [
            digest.election.promise
            for node, digest in self.shared.digests()
            if node in voters and digest.designation == designation
        ]
        return any(one is not None and one.term > designation.term for one in promises)
