"""The commit rule: the leader counts acks, and finds out which entries are committed.

Decides: the commit position. A position is committed, with all entries before it, when
1. a majority of the voters has it on disk. While the voters change, both sets need a majority;
2. it is of this leader's term. A later leader can still replace an entry of an earlier term, even
   if a majority has it;
3. it is not before the entry that names these voters. A node without that entry still counts
   majorities among the earlier voters.
Keeps true: I5. Each later leader has every committed entry. It needs a vote from this majority, and
a voter refuses a candidate whose log is behind its own (`election.py`).
In and out: acks in; the commit position out. `replication.py` passes it to the log and the voters.
Source: Ongaro, *Consensus: Bridging Theory and Practice* (2014), sections 3.5 and 3.6.2.
"""

from dataclasses import dataclass

from kvp2p.core.data.messages import Ack
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import VERSION_ZERO, NodeId, Version, version_term
from kvp2p.core.member.raft.log import Log
from kvp2p.core.member.shared_state import SharedState


@dataclass(slots=True)
class VoterProgress:
    """What the leader knows of another voter, from its acks."""

    voter_id: VoterId
    position: Version = VERSION_ZERO  # the greatest acked position of this term: Raft's matchIndex
    latest: Version = VERSION_ZERO  # the position of the latest ack; missing chunks may set it back
    round: int = 0  # the latest round that it has answered (`read_index.py`)
    has_room: bool = True
    resent_round: int = 0  # the round in which the tail was last sent again


class Commit:
    """The acks that a leader has received in its term, and the commit position."""

    def __init__(self, shared: SharedState, log: Log) -> None:
        self.shared = shared
        self.log = log
        self.term = shared.term
        self.position = shared.position  # Raft's commitIndex
        self.progress: dict[NodeId, VoterProgress] = {}

    def record(self, peer: NodeId, ack: Ack) -> VoterProgress:
        """Record the ack of another voter, and return the progress of this voter."""
        progress = self.progress.get(peer)
        if progress is None or progress.voter_id.disk != ack.disk:
            progress = self.progress[peer] = VoterProgress(VoterId(peer, ack.disk))
        progress.round, progress.has_room = max(progress.round, ack.round), ack.has_room
        progress.latest = ack.position
        # A position of an earlier term may be from a tail that conflicts with this leader's log.
        if version_term(ack.position) == self.term and ack.position <= self.log.tail.last:
            progress.position = max(progress.position, ack.position)
        return progress

    def advance(self) -> bool:
        """Apply the commit rule. Return whether the commit position has risen."""
        voters = self.shared.voters
        on_majority = voters.reached(self._durable_positions(), VERSION_ZERO)  # rule 1
        if (
            on_majority > self.position
            and version_term(on_majority) == self.term  # rule 2
            and on_majority >= voters.version  # rule 3
        ):
            self.position = on_majority
            return True
        return False

    def _durable_positions(self) -> dict[VoterId, Version]:
        """Return the last position on the leader's disk, and of each voter that has acked."""
        acked = {voter.voter_id: voter.position for voter in self.progress.values()}
        return acked | {self.shared.voter_id: self.shared.store.tail.last}

    @property
    def has_applied_own_term(self) -> bool:
        """Return whether the store has an entry of this term, and so all earlier commits."""
        return version_term(self.shared.position) == self.term

    def holders_of(self, position: Version) -> set[VoterId]:
        """Return the voters that have a position of this term on disk, the leader included."""
        positions = self._durable_positions()
        return {voter_id for voter_id, last in positions.items() if last >= position}

    def position_of(self, node: NodeId) -> Version:
        """Return the last position of this term that another voter has acked."""
        progress = self.progress.get(node)
        return VERSION_ZERO if progress is None else progress.position

    def position_of_all(self) -> Version:
        """Return the last position that all voters have on their disks."""
        positions = self._durable_positions()
        voter_ids = self.shared.voters.voter_ids()  # none, if their row cannot be read
        return min(
            (positions.get(voter_id, VERSION_ZERO) for voter_id in voter_ids), default=VERSION_ZERO
        )
