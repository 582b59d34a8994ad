"""A leader's term: its parts, and the handover to a successor.

Decides: whether the leader takes writes, and when a successor can take over.
Keeps true: I10. A leader answers all writes that it has accepted before it hands over. Later writes
are refused without being applied, so the nodes that forwarded them send them to the successor.
In and out: the time and acks in; heartbeats, changes of the voters and outcomes out. `election.py`
creates and ends a `Leader`.
Source: leadership transfer, Ongaro, *Consensus: Bridging Theory and Practice* (2014), section 3.10.
"""

from __future__ import annotations

from kvp2p.core.data import system_rows
from kvp2p.core.ids import NodeId
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.raft.log import Log
from kvp2p.core.member.raft.replication import Replication
from kvp2p.core.member.raft.voters import VoterChanges
from kvp2p.core.member.shared_state import MS, SharedState, Timer
from kvp2p.core.member.writes.write_queue import WriteQueue


class Leader:
    """The parts of the machine that exist only while this node leads."""

    def __init__(self, shared: SharedState, members: Membership, log: Log, nonce: bytes) -> None:
        self.shared = shared
        self.replication = Replication(shared, log, nonce)
        self.writes = WriteQueue(shared, self.replication)
        self.changes = VoterChanges(shared, members, self.writes)
        self.successor: NodeId | None = None  # set during a handover
        self._served = False  # what the last digest has said
        # A node with a full disk is elected when no other can lead. If it handed over at once,
        # clients would get no time for deletes.
        pause_ms = 2 * shared.settings.election_timeout_ms if shared.disk_full_reason else 0
        self._hands_over_from_ns = shared.now.uptime_ns + pause_ms * MS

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
        replication = self.replication
        return (
            replication.is_healthy
            and replication.is_established
            and not self.writes.closed_reason
            and not self._waits_for_successor()
        )

    def _waits_for_successor(self) -> bool:
        """Return whether writes pause for a handover: only for a voter that keeps up."""
        return self.successor is not None and any(
            voter.voter_id.node == self.successor for voter in self.replication.keeping_up()
        )

    @property
    def has_room(self) -> bool:
        """Return whether this node and enough voters have room for values."""
        return not self.shared.disk_full_reason and self.replication.has_majority_room()

    def advance(self) -> None:
        """Do what has become possible. Call this after each event."""
        self.replication.push_applied()
        self.changes.advance(self.successor)
        self.writes.advance()
        if self.serves != self._served:
            self._served = not self._served
            self.shared.is_digest_due = True

    def on_heartbeat(self) -> None:
        """Begin a round, end overdue writes, and check whether the voters must change."""
        shared = self.shared
        self.replication.on_heartbeat()
        self.writes.end_overdue()
        self.changes.on_heartbeat()
        if shared.peers or not shared.decides_alone:  # a node without peers can sleep
            shared.set_timer(Timer.HEARTBEAT, shared.settings.heartbeat_ms)

    # --- handing over

    def best_successor(self) -> NodeId | None:
        """Return the best voter to hand over to, or None if no other voter keeps up."""
        shared = self.shared
        able = [
            (voter.has_room, voter.position, voter.voter_id.node)
            for voter in self.replication.keeping_up()
            if voter.voter_id in shared.voters.sets[-1]
            and voter.voter_id.node not in shared.removals
        ]
        return max(able)[2] if able else None

    def should_hand_over(self, successor: NodeId) -> bool:
        """Return whether a voter should lead instead: it has room and this node's disk is full, or
        this node is no voter any more, or it was removed.
        """
        shared = self.shared
        if shared.disk_full_reason and self.replication.progress[successor].has_room:
            return shared.now.uptime_ns >= self._hands_over_from_ns
        return not shared.is_voter or shared.me.node in shared.removals

    @property
    def is_successor_ready(self) -> bool:
        """Return whether the successor has the whole log, and can win an election."""
        shared = self.shared
        return (
            self.successor is not None
            and self.successor in shared.peers
            and self.successor in shared.other_voters
            and len(shared.voters.sets) == 1
            and self.writes.is_idle
            and self.replication.position_of(self.successor) == shared.position
            and not self.replication.log.tail.entries
        )
