"""A leader's term: its parts, and the handover to a successor.

Decides: whether the leader takes writes, and when a successor can take over.
Keeps true: I10. A leader answers all writes that it has accepted before it hands over. Later writes
are refused without being applied, so the nodes that forwarded them send them to the successor.
In and out: the time and acks in; heartbeats, changes of the voters and outcomes out. `voting.py`
creates and ends a `Leader`.
Source: leadership transfer, Ongaro, *Consensus: Bridging Theory and Practice* (2014), section 3.10.
"""

from __future__ import annotations

from typing import Final

from kvp2p.core.data import system_rows
from kvp2p.core.ids import NodeId
from kvp2p.core.machine.election.voter_changes import VoterChanges
from kvp2p.core.machine.membership.peer_selection import Membership
from kvp2p.core.machine.replication.leader_appends import Replication
from kvp2p.core.machine.replication.log import Log
from kvp2p.core.machine.shared_state import MS, SharedState, Timer
from kvp2p.core.machine.writes.write_queue import WriteQueue

# A leader hands over by itself at most once in this time. Otherwise the leadership would move from
# node to node for ever if all disks are full. Guess.
_HANDOVER_INTERVAL_MS: Final = 60_000


class Leader:
    """The parts of the machine that exist only while this node leads."""

    def __init__(self, shared: SharedState, members: Membership, log: Log, nonce: bytes) -> None:
        self.shared = shared
        self.replication = Replication(shared, log, nonce)
        self.writes = WriteQueue(shared, self.replication)
        self.changes = VoterChanges(shared, members, self.replication)
        self.successor: NodeId | None = None  # set during a handover
        self._served = False  # what the last digest has said
        # A node whose disk was full before it led was elected because no other disk has room.
        pause_ms = _HANDOVER_INTERVAL_MS if shared.disk_full_reason else 0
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
            # Until the successor is a voter, the handover has not begun.
            and self.successor not in self.shared.other_voters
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
        shared, replication = self.shared, self.replication
        replication.new_round()
        replication.send_heartbeats()
        replication.probe()
        self.writes.end_overdue()
        self.changes.on_heartbeat()
        if shared.peers or not shared.decides_alone:  # a node without peers can sleep
            shared.set_timer(Timer.HEARTBEAT, shared.settings.heartbeat_ms)

    # --- handing over

    def best_successor(self) -> NodeId | None:
        """Return the best voter to hand over to, or None if no other voter answers."""
        shared = self.shared
        able = [
            (one.has_room, one.position, one.voter_id.node)
            for one in self.replication.answering()
            if one.voter_id in shared.voters.sets[-1] and one.voter_id.node not in shared.removals
        ]
        return max(able)[2] if able else None

    def should_hand_over(self) -> bool:
        """Return whether another voter should lead: this node's disk is full, or it is no voter any
        more, or it was removed. Return True at most once in _HANDOVER_INTERVAL_MS.
        """
        shared = self.shared
        is_unfit = (
            shared.disk_full_reason or not shared.is_voter or shared.me.node in shared.removals
        )
        if not is_unfit or shared.now.uptime_ns < self._hands_over_from_ns:
            return False
        self._hands_over_from_ns = shared.now.uptime_ns + _HANDOVER_INTERVAL_MS * MS
        return True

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
