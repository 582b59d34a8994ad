"""A leader: the parts of the machine that exist for one term, and the first entry of this term.

Decides: whether the leader takes writes.
Keeps true: a new leader does not know which entries of its tail are committed. So it first adds an
entry of its own term, which commits them all (`commit.py`). Only then does it take writes [I5].
In and out: the heartbeat timer in; the first entry out. `election.py` creates and ends a `Leader`.
Source: Ongaro, *Consensus: Bridging Theory and Practice* (2014), section 6.4. There, the first
entry is empty. Here it writes the system row that names the leader.
"""

from kvp2p.core.data import system_rows
from kvp2p.core.ids import NodeId
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.raft.log import Log
from kvp2p.core.member.raft.replication import Replication
from kvp2p.core.member.raft.voters import VoterChanges
from kvp2p.core.member.shared_state import SharedState, Timer
from kvp2p.core.member.writes.write_queue import WriteQueue


class Leader:
    """The parts of the machine that exist only while this node leads."""

    def __init__(self, shared: SharedState, members: Membership, log: Log, nonce: bytes) -> None:
        self.shared = shared
        self.replication = Replication(shared, log, nonce)
        self.commit = self.replication.commit
        self.quorum = self.replication.quorum
        self.writes = WriteQueue(shared, self.replication)
        self.changes = VoterChanges(shared, members, self.writes)
        self.successor: NodeId | None = None  # `handover.py` sets it
        self._served = False  # the value of `serves` in the last digest

    def start(self, *, undoes_change: bool) -> None:
        """Add the first entry of the term. With `undoes_change`, become the only voter again."""
        shared = self.shared
        rows = {system_rows.LEADER_KEY: system_rows.encode_leader(shared.me.node, shared.term)}
        if undoes_change:
            rows[system_rows.VOTERS_KEY] = system_rows.encode_voters([shared.voter_id])
        self.replication.append_system_rows(rows)
        self.replication.send_heartbeats()
        self.replication.probe()
        shared.set_timer(Timer.HEARTBEAT, shared.settings.heartbeat_ms)

    @property
    def serves(self) -> bool:
        """Return whether this leader takes new writes."""
        return (
            self.quorum.is_healthy
            and self.commit.has_applied_own_term
            and not self.writes.closed_reason
            and not self._waits_for_successor()
        )

    def _waits_for_successor(self) -> bool:
        """Return whether writes pause for a handover: only for a voter that keeps up."""
        return self.successor is not None and any(
            voter.voter_id.node == self.successor for voter in self.quorum.keeping_up()
        )

    @property
    def has_room(self) -> bool:
        """Return whether this node and enough voters have room for values."""
        return not self.shared.disk_full_reason and self.quorum.has_majority_room()

    def advance(self) -> None:
        """Take the steps that have become possible. Call this after each event."""
        self.replication.push_applied()
        self.changes.advance(self.successor)
        self.writes.advance()
        if self.serves != self._served:
            self._served = not self._served
            self.shared.is_digest_due = True

    def on_heartbeat_timer(self) -> None:
        """Begin a round, end overdue writes, and check whether the voters must change."""
        shared = self.shared
        self.replication.on_heartbeat_timer()
        self.writes.end_overdue()
        self.changes.on_heartbeat_timer()
        if shared.peers or not shared.decides_alone:  # a node without peers can sleep
            shared.set_timer(Timer.HEARTBEAT, shared.settings.heartbeat_ms)
