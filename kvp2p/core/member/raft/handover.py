"""Handover: a leader passes the leadership to a successor, without an election timeout.

1. The leader takes no new writes (`Leader.serves`), and answers those that it has accepted.
2. When the successor has the whole log, the leader sends it TimeoutNow, and becomes a follower.
3. The successor asks for votes at once, without a pre-vote (`election.py`).

Decides: when a leader hands over, to which voter, and what an operator gets as the answer.
Keeps true: writes that arrive meanwhile are not applied, so their nodes can send them to the
successor [I10].
In and out: `MoveLeader` and the state of the leader in; TimeoutNow and a reply out.
Source: leadership transfer, Ongaro, *Consensus: Bridging Theory and Practice* (2014), section 3.10.
"""

from typing import Final

from kvp2p.core.data.messages import TimeoutNow
from kvp2p.core.data.operations import Ending, Outcome, refused, unknown
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import NodeId
from kvp2p.core.member.events import MoveLeader, Reply
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.raft.leader import Leader
from kvp2p.core.member.shared_state import MS, SharedState, Timer

# A leader that hands over continues to lead if no other node leads after this time. Guess.
HANDOVER_MS_MAX: Final = 5_000


class Handover:
    """The handovers of one node. Each lasts until a new leader is known, or until its timeout."""

    def __init__(self, shared: SharedState, members: Membership) -> None:
        self.shared = shared
        self.members = members
        self._successor: NodeId | None = None
        self._move: MoveLeader | None = None  # the admin command for this handover
        self._hands_over_from_ns = 0  # before this time, a full disk causes no handover

    @property
    def is_in_progress(self) -> bool:
        """Return whether a handover is in progress. The process must not end before it is over."""
        return self._successor is not None

    # --- the beginning

    def begin_if_possible(self, leader: Leader) -> None:
        """Hand over to the best voter, if there is one."""
        successor = None if self.is_in_progress else self._best_successor(leader)
        if successor is not None:
            self._begin(leader, successor)

    def begin_if_unfit(self, leader: Leader) -> None:
        """Hand over if the leader's disk is full, or it is no voter any more, or was removed."""
        shared = self.shared
        successor = None if self.is_in_progress else self._best_successor(leader)
        if successor is None:
            return
        if shared.disk_full_reason and leader.commit.progress[successor].has_room:
            is_unfit = shared.now.uptime_ns >= self._hands_over_from_ns
        else:
            is_unfit = not shared.is_voter or shared.me.node in shared.removals
        if is_unfit:
            self._begin(leader, successor)

    def _best_successor(self, leader: Leader) -> NodeId | None:
        """Return the best voter to hand over to, or None if no other voter keeps up."""
        shared = self.shared
        able = [
            (voter.has_room, voter.position, voter.voter_id.node)
            for voter in leader.quorum.keeping_up()
            if voter.voter_id in shared.voters.sets[-1]
            and voter.voter_id.node not in shared.removals
        ]
        return max(able)[2] if able else None

    def move(self, leader: Leader | None, command: MoveLeader) -> None:
        """Hand over to the node that an operator has named, or reject the command."""
        outcome = self._move_refusal(leader, command.successor)
        if outcome is not None:
            self.shared.emit(Reply(command.request, outcome))
        else:
            assert leader is not None, "only the leader hands over"
            self._move = command
            self._begin(leader, command.successor)

    def _move_refusal(self, leader: Leader | None, successor: NodeId) -> Outcome | None:
        """Return the answer to an operator's command, or None if a handover must begin."""
        shared, name_of = self.shared, self.members.name_of
        name = name_of(successor)
        digest = dict(shared.digests()).get(successor)
        if leader is None:
            return refused("no_leader", "this node does not lead; only the leader can hand over")
        if successor == shared.me.node:
            return Outcome(Ending.ACKED)
        if self._successor is not None:
            return refused(
                "bad_request", f"the leadership already moves to {name_of(self._successor)}"
            )
        if shared.is_stopping:
            return refused("bad_request", "this node is stopping")
        if successor not in {member.node for member in self.members.all()}:
            return refused("bad_request", f"{name} is not a member of this cluster")
        if successor in shared.no_vote:
            return refused(
                "bad_request", f"{name} has joined with --no-vote, so it cannot lead. Name a voter"
            )
        if digest is None:
            return refused("unavailable", f"the leader cannot reach {name}")
        if not digest.bootstrapped:
            return refused("unavailable", f"{name} has not received the cluster's data yet")
        if VoterId(successor, digest.disk) in shared.voters.sets[-1] or shared.decides_alone:
            return None
        names = ", ".join(sorted(map(name_of, shared.voters.nodes())))
        advice = "To change them, use `kvp2p leader voters`"
        return refused("bad_request", f"{name} is not a voter; the voters are {names}. {advice}")

    def _begin(self, leader: Leader, successor: NodeId) -> None:
        self._successor = leader.successor = successor
        leader.changes.is_due = True  # the only voter must first make its successor a voter
        self.shared.notice("handing_over", successor=self.members.name_of(successor))
        self.shared.set_timer(Timer.HANDOVER, HANDOVER_MS_MAX)

    # --- the end

    def try_finish(self, leader: Leader) -> bool:
        """Send TimeoutNow if the successor can win. Return whether the leader must step down."""
        shared, successor = self.shared, self._successor
        if (
            successor is not None
            and successor in shared.peers
            and successor in shared.other_voters
            and len(shared.voters.sets) == 1
            and leader.writes.is_idle
            and leader.commit.position_of(successor) == shared.position
            and not leader.replication.log.tail.entries
        ):
            shared.send(successor, TimeoutNow(shared.term))
            return True
        return False

    def on_timeout(self, leader: Leader | None) -> None:
        """Give up a handover. The leader goes on, unless it has already stepped down."""
        assert self._successor is not None, "the timer ends with the handover"
        late = f"{self.members.name_of(self._successor)} did not take over in time"
        if leader is not None:
            leader.successor = None
        if leader is not None and self.shared.is_voter:
            self._end(refused("unavailable", late))
        else:
            self._end(unknown(f"{late}, but may still do so. See `kvp2p status`"))

    def on_new_leader(self, node: NodeId) -> None:
        """End a handover, because a node leads in a later term."""
        if node == self._successor:
            self._end(Outcome(Ending.ACKED))
        elif self._successor is not None:
            name = self.members.name_of(node)
            self._end(unknown(f"{name} has become the leader instead. See `kvp2p status`"))

    def on_elected(self) -> None:
        """Record that this node has become the leader."""
        shared = self.shared
        self.on_new_leader(shared.me.node)
        # A node with a full disk is elected when no other can lead. If it handed over at once,
        # clients would get no time for deletes.
        pause_ms = 2 * shared.settings.election_timeout_ms if shared.disk_full_reason else 0
        self._hands_over_from_ns = shared.now.uptime_ns + pause_ms * MS

    def _end(self, outcome: Outcome) -> None:
        move = self._move
        self._move = None
        self._successor = None
        self.shared.drop_timer(Timer.HANDOVER)
        if move is not None:
            self.shared.emit(Reply(move.request, outcome))
