"""Check-quorum: whether a majority still answers the leader, and which voters keep up.

A leader that is cut off from the majority can commit nothing, and its clients would wait in vain.
So it checks that the voters still answer its *rounds*, the numbers in its messages that acks repeat
(`read_index.py`).

1. A leader is *healthy* while a majority has answered a round of the last 1.2 s, and its own disk
   works. Otherwise it takes no writes, and the voters may elect another leader.
2. An entry is *overdue* after six heartbeats. A voter *keeps up* if it has acked all such entries.

Keeps true: these times decide only availability. No commit and no read relies on them.
In and out: confirmed rounds and the progress of the voters in; the health of each out.
Source: Ongaro, *Consensus: Bridging Theory and Practice* (2014), section 6.2. There, the leader
steps down. Here it keeps its term, and goes on when a majority answers again.
"""

from collections import deque
from typing import Final

from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import VERSION_ZERO, Version
from kvp2p.core.member.raft.commit import Commit, VoterProgress
from kvp2p.core.member.shared_state import MS, SharedState

OVERDUE_HEARTBEATS: Final = 6  # about one election timeout


class CheckQuorum:
    """The health of a leader and of its voters."""

    def __init__(self, shared: SharedState, commit: Commit) -> None:
        self.shared = shared
        self.commit = commit
        self._check_quorum_ns = int(shared.settings.check_quorum_ms * MS)
        self._quorum_until_ns = shared.now.uptime_ns + self._check_quorum_ns
        shared.confirmed_ns = shared.now.mono_ns
        # the end of the log at each of the last heartbeats
        self.recent_lasts = deque([shared.position], maxlen=OVERDUE_HEARTBEATS)

    def on_confirmed(self, round_number: int) -> None:
        """Record that a majority has answered a round. Its number is the time when it began."""
        shared = self.shared
        until_ns = round_number + self._check_quorum_ns
        if until_ns > self._quorum_until_ns:
            self._quorum_until_ns = until_ns
            shared.confirmed_ns = shared.now.mono_ns - (shared.now.uptime_ns - round_number)

    def on_heartbeat_timer(self) -> None:
        """Record the end of the log, which will be overdue in six heartbeats."""
        self.recent_lasts.append(self.shared.store.tail.last)

    @property
    def is_healthy(self) -> bool:  # remembers the last time at which it decided alone
        """Return whether a majority has answered lately, and this node's disk works."""
        shared = self.shared
        if shared.decides_alone:
            # Start the time anew, so that voters that are added later have time to answer.
            self._quorum_until_ns = shared.now.uptime_ns + self._check_quorum_ns
            shared.confirmed_ns = shared.now.mono_ns
            return True
        return (
            shared.now.uptime_ns < self._quorum_until_ns
            and shared.disk_waits_ms() * MS <= self._check_quorum_ns
        )

    @property
    def overdue(self) -> Version:
        """Return the position up to which all voters have had enough time to ack."""
        return self.recent_lasts[0]

    @property
    def is_stalled(self) -> bool:
        """Return whether writes wait for too long: for the acks of a majority, or for this disk."""
        shared = self.shared
        return (
            shared.position < self.overdue
            or shared.disk_waits_ms() > shared.settings.election_timeout_ms
        )

    def answering(self) -> list[VoterProgress]:
        """Return the other voters that have answered lately."""
        shared = self.shared
        since_ns = shared.now.uptime_ns - self._check_quorum_ns
        acks = (
            self.commit.progress.get(node) for node in shared.other_voters if node in shared.peers
        )
        return [voter for voter in acks if voter is not None and voter.round > since_ns]

    def keeping_up(self) -> list[VoterProgress]:
        """Return the other voters that answer, and have acked all overdue entries."""
        return [voter for voter in self.answering() if voter.latest >= self.overdue]

    def able_voters(self) -> set[VoterId]:
        """Return the voters that would ack a put now, this node included.

        Only the ack of an entry of this term proves that a voter's disk works.
        """
        proven = (voter for voter in self.keeping_up() if voter.position != VERSION_ZERO)
        able = {voter.voter_id for voter in proven if voter.has_room}
        return able if self.shared.disk_full_reason else able | {self.shared.voter_id}

    def has_majority_room(self) -> bool:
        """Return False if full disks leave too few voters that can store values."""
        if all(voter.has_room for voter in self.commit.progress.values()):
            return True
        answering = self.answering()
        with_room = {voter.voter_id for voter in answering if voter.has_room}
        return len(with_room) == len(answering) or self.shared.voters.is_majority(
            with_room | {self.shared.voter_id}
        )
