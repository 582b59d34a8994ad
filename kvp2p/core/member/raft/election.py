"""Elections: the states of a voter, and all transitions between them.

    FOLLOWER       --- hears no healthy leader for 1.5 to 2.5 s ---------->  PRE_CANDIDATE
    PRE_CANDIDATE  --- a majority would vote for it ---------------------->  CANDIDATE
    FOLLOWER       --- TimeoutNow, or it is the only voter --------------->  CANDIDATE
    CANDIDATE      --- a majority has voted for it ----------------------->  LEADER
    CANDIDATE      --- too few votes in time ----------------------------->  PRE_CANDIDATE
    LEADER         --- hands over, or cannot store its tail -------------->  FOLLOWER
    any state      --- a later term, or another leader of this term ------>  FOLLOWER

Keeps true
* I2. A node votes once in a term, and answers only when its vote is durable. It votes only for a
  candidate whose last position is at least its own. So the winner has every committed entry.
* I2. Votes are counted by voter id. So a node with another disk does not count.
* A node starts an election only if its store is exactly the state of its log, with all chunks.
* A leader that a majority hears is not replaced: nodes that hear it grant no pre-vote.
In and out: RequestVote, Vote, TimeoutNow, digests and admin commands in; a `Leader` out.
Source: Ongaro, *Consensus: Bridging Theory and Practice* (2014): elections (3.4, 3.6), transfer
(3.10), voters that are being removed (4.2), and pre-vote (9.6).
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Final

from kvp2p.core.data.messages import Digest, RequestVote, TimeoutNow, Vote
from kvp2p.core.data.operations import Ending, Outcome, refused, unknown
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import NONCE_BYTES, NodeId
from kvp2p.core.limits import HANDOVER_MS_MAX, TERM_MAX
from kvp2p.core.member.events import MoveLeader, Reply
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.raft.follower import Follower
from kvp2p.core.member.raft.leader import Leader
from kvp2p.core.member.raft.log import Log
from kvp2p.core.member.raft.voters import may_undo_change
from kvp2p.core.member.shared_state import MS, SharedState, Timer
from kvp2p.core.state.batches import BatchResult, NodeStateBatch
from kvp2p.core.state.store_port import TermVote

# Each failure doubles the time that a candidate waits for votes, at most this many times.
_FAILURES_MAX: Final = 2


class Role(StrEnum):
    """The state of a node in elections. A node that is no voter is always a follower."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Election:
    """Decides which node this one follows, and when it leads itself."""

    def __init__(
        self, shared: SharedState, members: Membership, log: Log, follower: Follower
    ) -> None:
        self.shared = shared
        self.members = members
        self.log = log
        self.follower = follower
        self.role = Role.FOLLOWER
        self.leader: Leader | None = None  # set while this node leads
        self.terms_led = 0  # for metrics
        self.is_suspended = False  # the epoch is about to change, so start no election
        # The only voter first waits for the digest of a peer, which may show that its disk went
        # back. Without peers, it relies on its own store after `first_contact_ms`.
        self.has_had_contact = members.is_alone()
        self._heard_ns = shared.now.uptime_ns  # when this node last heard a healthy leader
        self._timeout_at_ns = 0
        self._is_due = False  # it starts an election as soon as it may
        self._skips_pre_vote = False
        self._votes: dict[VoterId, int] = {}  # votes or pre-votes, with the time of their arrival
        self._failures = 0
        self._successor: NodeId | None = None  # set during a handover, until another node leads
        self._move: MoveLeader | None = None  # the admin command for this handover

    def start(self) -> None:
        """Wait for a leader. A node that may have led before its restart waits only a moment."""
        shared = self.shared
        if shared.voted_for == shared.me.node or shared.decides_alone:
            self._set_short_timeout()
            self._is_due = shared.decides_alone
        else:
            self._set_timeout(shared.settings.election_timeout_ms)

    # --- what other parts need to know

    @property
    def serves(self) -> bool:
        """Return whether this node leads and takes new writes."""
        return self.leader is not None and self.leader.serves

    @property
    def is_handing_over(self) -> bool:
        """Return whether a handover is in progress. The process must not end before it is over."""
        return self._successor is not None

    def silent_ms(self) -> int:
        """Return for how long this node has heard no healthy leader."""
        return (self.shared.now.uptime_ns - self._heard_ns) // MS

    def has_leader(self) -> bool:
        """Return whether this node is a healthy leader, or has heard one lately."""
        if self.leader is not None:
            return self.leader.replication.is_healthy
        shared = self.shared
        return shared.leader is not None and self.silent_ms() < shared.settings.check_quorum_ms

    # --- to FOLLOWER

    def accepts_term(self, term: int) -> bool:
        """Adopt the term of a message if it is later. Return False if it is earlier."""
        shared = self.shared
        if term > shared.term:
            self.resign("a later term has begun")
            self._set_term(term, None)
            self._set_timeout(shared.settings.election_timeout_ms / 2)  # an election is under way
        return term == shared.term

    def follows(self, peer: NodeId, term: int, *, is_healthy: bool) -> bool:
        """Handle a message of the leader of `term`. Return False if this term is over."""
        shared = self.shared
        if not self.accepts_term(term) or self.role is Role.LEADER:
            return False
        if shared.leader != peer:
            self.role, shared.leader, shared.is_digest_due = Role.FOLLOWER, peer, True
        if is_healthy:
            self.role, self._heard_ns, self._failures = Role.FOLLOWER, shared.now.uptime_ns, 0
            self._set_timeout(shared.settings.election_timeout_ms)
        return True

    def on_digest(self, peer: NodeId, digest: Digest) -> None:
        """Learn the term and the leader, and notice if this node's disk is an older copy."""
        shared, me = self.shared, self.shared.me.node
        self.has_had_contact = self.has_had_contact or digest.bootstrapped
        has_forgotten_term = digest.leader == me and (
            digest.term > shared.term or (digest.term == shared.term and shared.voted_for != me)
        )
        # Nothing is committed without the only voter, so no peer can be ahead of it.
        if has_forgotten_term or (shared.decides_alone and digest.position > self.log.last):
            shared.notice("old_disk", "error", peer=self.members.name_of(peer), term=digest.term)
            self.distrust_disk()
            self._set_term(max(shared.term, digest.term), me)
        if digest.leader == peer:
            if self.follows(peer, digest.term, is_healthy=digest.serves) and digest.serves:
                self._end_handover(peer)
        elif self.accepts_term(digest.term) and shared.leader == peer:
            shared.leader = None  # it has stepped down, or was restarted
            self._set_short_timeout()

    def on_relayed_leader(self, leader: NodeId | None) -> None:
        """Learn the leader of this term from a relay, or forget it with the relay.

        The election timeout goes on: a voter supports only a leader that it hears itself.
        """
        self.shared.leader = leader

    def distrust_disk(self) -> None:
        """Give up this node's voter id, because its disk may have forgotten votes and acks."""
        self.resign("this node's disk may be an older copy")
        self.shared.persist(NodeStateBatch(disk=self.shared.new_disk()))
        self.shared.is_digest_due = True

    def resign(self, reason: str) -> None:
        """Become a follower."""
        shared, leader = self.shared, self.leader
        self.role, self.leader, self._skips_pre_vote = Role.FOLLOWER, None, False
        if leader is not None:
            shared.leader, shared.leads, shared.is_digest_due = None, False, True
            shared.drop_timer(Timer.HEARTBEAT)
            shared.notice("stepped_down", term=shared.term, reason=reason)
            leader.writes.end_all(reason)
            self._set_timeout(shared.settings.election_timeout_ms / 2)

    def on_new_epoch(self, term_vote: TermVote) -> None:
        """Continue with the term that was stored with another epoch."""
        shared = self.shared
        (shared.term, shared.voted_for), shared.leader = term_vote, None
        self.follower.reset()
        self._heard_ns, self.has_had_contact = shared.now.uptime_ns, True
        self.start()

    def _set_term(
        self, term: int, voted_for: NodeId | None, then: Callable[[], None] = lambda: None
    ) -> None:
        """Store a term and a vote. Call `then` when they are durable, unless the term is over."""
        shared = self.shared
        if term != shared.term:
            shared.leader, shared.is_digest_due = None, True
            self.follower.reset()
        shared.term, shared.voted_for = term, voted_for

        def done(_: BatchResult) -> None:
            if shared.term == term:
                then()

        # If not even the reserve of the disk has room, the election times out.
        shared.persist(NodeStateBatch(TermVote(term, voted_for)), done)

    # --- voting

    def on_request_vote(self, peer: NodeId, request: RequestVote) -> None:
        """Vote for a candidate if it may lead. A node that refuses does not answer."""
        shared = self.shared
        # A node answers even if it is no voter as far as it knows: the candidate may know more.
        vote = Vote(request.term, shared.disk, request.is_pre_vote)
        is_current = request.last >= self.log.last
        if request.is_pre_vote:
            if is_current and request.term > shared.term and not self.has_leader():
                shared.send(peer, vote)
        elif self.accepts_term(request.term) and is_current and shared.voted_for in (None, peer):
            link = shared.peers[peer]

            def answer() -> None:
                if shared.peers.get(peer) is link:
                    shared.send(peer, vote)

            shared.notice("voted", candidate=self.members.name_of(peer), term=request.term)
            self._set_term(request.term, peer, answer)
        elif self.role is Role.CANDIDATE and self._is_better_rival(peer, request):
            # The vote may be split. On slow links, random timeouts alone often split it again.
            # The wait has a limit, because the rival may be lost meanwhile [C13].
            self._set_timeout(2 * min(self._campaign_ms(), shared.settings.election_timeout_ms))

    def _is_better_rival(self, peer: NodeId, request: RequestVote) -> bool:
        """Return whether a candidate of this term has a longer log, or else a greater id."""
        shared = self.shared
        return (request.term, request.last, peer) > (shared.term, self.log.last, shared.me.node)

    def on_vote(self, peer: NodeId, vote: Vote) -> None:
        """Count a vote or a pre-vote. `advance` acts on a majority."""
        awaited = Role.PRE_CANDIDATE if vote.is_pre_vote else Role.CANDIDATE
        if self.role is awaited and vote.term == self.shared.term + vote.is_pre_vote:
            voter_id = VoterId(peer, vote.disk)
            if voter_id in self.shared.voters.voter_ids():  # others would only take room [I9]
                self._votes[voter_id] = self.shared.now.mono_ns

    def on_timeout_now(self, message: TimeoutNow) -> None:
        """Start an election at once, because the leader has handed over to this node."""
        if self.accepts_term(message.term) and self.role is not Role.LEADER:
            self._is_due = self._skips_pre_vote = True

    # --- to PRE_CANDIDATE, CANDIDATE and LEADER

    def _set_timeout(self, least_ms: float) -> None:
        """Set the election timeout to 1 to 1.67 times `least_ms`, at random to avoid ties."""
        shared = self.shared
        wait_ms = least_ms * (1 + shared.random.random() * 2 / 3)
        at_ns = shared.now.mono_ns + int(wait_ms * MS)
        # Most calls only move the time forward. The timer then fires early, and is set again.
        if not shared.has_timer(Timer.ELECTION) or at_ns < self._timeout_at_ns - least_ms * MS:
            shared.set_timer(Timer.ELECTION, least_ms)
        self._timeout_at_ns, self._is_due = at_ns, self._skips_pre_vote

    def _set_short_timeout(self) -> None:
        self._set_timeout(self.shared.settings.heartbeat_ms)

    def on_timer(self) -> None:
        """Start an election after the timeout. A node that would lead poorly waits longer."""
        shared, settings = self.shared, self.shared.settings
        # A leader with a wrong clock issues wrong expiry times. One with a full disk only deletes.
        is_skewed = abs(shared.peers_skew_ms() or 0) > settings.leader_skew_ms_max
        is_poor = (is_skewed or shared.disk_full_reason) and self.role is Role.FOLLOWER
        left_ms = (self._timeout_at_ns - shared.now.mono_ns) / MS
        left_ms += settings.election_timeout_ms if is_poor else 0
        if left_ms >= 1:
            shared.set_timer(Timer.ELECTION, left_ms)
        elif self.role is not Role.LEADER:
            self._is_due = True

    def _may_campaign(self) -> bool:
        shared = self.shared
        # A node that is being removed from the voters can be elected until that is committed. It
        # may be the only one that has the entry.
        is_voter = shared.is_voter or shared.voter_id in shared.stored_voters.voter_ids()
        return (
            is_voter
            and shared.is_covered
            and not shared.pending.since
            and self.log.is_idle
            and shared.term < TERM_MAX
            and not (self.is_suspended or shared.is_stopping or shared.exclusion)
        )

    def _needs_no_votes(self) -> bool:
        return self.shared.decides_alone or may_undo_change(self.shared, self.log.last)

    def advance(self) -> None:
        """Take the transitions that have become possible. Call this after each event."""
        if self.leader is not None:
            self._advance_leader(self.leader)
        elif (self._is_due or self.role is not Role.FOLLOWER) and self._may_campaign():
            self._advance_candidate()

    def _advance_candidate(self) -> None:
        shared = self.shared
        has_majority = shared.voters.is_majority(self._votes.keys())
        if self.role is Role.CANDIDATE and (
            has_majority or (shared.voter_id in self._votes and self._needs_no_votes())
        ):
            self._lead(undoes_change=not has_majority)
        elif self.role is Role.PRE_CANDIDATE and has_majority:
            self._become_candidate()
        elif not self._is_due:
            pass
        elif self._skips_pre_vote or self._needs_no_votes():
            if self.has_had_contact:
                self._become_candidate()
        else:
            self._become_pre_candidate()

    def _become_pre_candidate(self) -> None:
        shared, now_ns = self.shared, self.shared.now.mono_ns
        # The question is repeated often. So recent answers to an earlier one count, too.
        since_ns = now_ns - shared.settings.election_timeout_ms * MS
        earlier = self._votes.items() if self.role is Role.PRE_CANDIDATE else ()
        self._votes = {one: at for one, at in earlier if at > since_ns} | {shared.voter_id: now_ns}
        if self.role is Role.CANDIDATE:
            self._failures = min(self._failures + 1, _FAILURES_MAX)
        self.role = Role.PRE_CANDIDATE
        shared.send_to_voters(RequestVote(shared.term + 1, self.log.last, is_pre_vote=True))
        self._set_short_timeout()

    def _become_candidate(self) -> None:
        shared = self.shared
        self.role, self._votes, self._skips_pre_vote = Role.CANDIDATE, {}, False

        def ask() -> None:
            if self.role is Role.CANDIDATE:
                self._votes[shared.voter_id] = shared.now.mono_ns
                if not self._needs_no_votes():
                    shared.notice("asks_for_votes", term=shared.term)
                    shared.send_to_voters(
                        RequestVote(shared.term, self.log.last, is_pre_vote=False)
                    )

        self._set_term(shared.term + 1, shared.me.node, ask)
        self._set_timeout(self._campaign_ms())

    def _campaign_ms(self) -> float:
        """Return the least time that a candidate waits for votes."""
        return self.shared.settings.election_timeout_ms / 2 * (1 << self._failures)

    def _lead(self, *, undoes_change: bool) -> None:
        shared = self.shared
        self.role, shared.leader, shared.leads = Role.LEADER, shared.me.node, True
        self._is_due, self._failures, shared.is_digest_due = False, 0, True
        self.terms_led += 1
        self._end_handover(shared.me.node)
        shared.notice("leading", term=shared.term, epoch=shared.store.epoch.id.hex())
        # Only the votes of others make sure that this node has not led in this term before [I2].
        nonce = shared.random.randbytes(NONCE_BYTES) if self._needs_no_votes() else b""
        self.leader = Leader(shared, self.members, self.log, nonce)
        self.leader.start(undoes_change=undoes_change)

    # --- LEADER

    def _advance_leader(self, leader: Leader) -> None:
        # A leader that cannot apply its entries could neither answer writes nor hand over.
        if leader.replication.has_failed or (self.log.is_paused and self.shared.other_voters):
            self.resign("the leader's disk is full")
            return
        leader.advance()
        if leader.is_successor_ready:
            assert leader.successor is not None, "a handover is in progress"
            self.shared.send(leader.successor, TimeoutNow(self.shared.term))
            self.resign("the leader has handed over")

    def on_heartbeat(self) -> None:
        """Send heartbeats, and hand over if another voter should lead."""
        leader = self.leader
        assert leader is not None, "the timer ends with the leadership"
        leader.on_heartbeat()
        if leader.replication.is_healthy:
            self._heard_ns = self.shared.now.uptime_ns
        successor = None if self.is_handing_over else leader.best_successor()
        if successor is not None and leader.should_hand_over(successor):
            self._hand_over(leader, successor)

    def stop(self) -> None:
        """Refuse the queued writes, and hand over to another voter if there is one."""
        leader = self.leader
        if leader is None:
            self.resign("this node is stopping")
            return
        leader.writes.close("the leader is stopping")
        successor = None if self.is_handing_over else leader.best_successor()
        if successor is not None:
            self._hand_over(leader, successor)

    def move(self, command: MoveLeader) -> None:
        """Hand over to the node that an operator has named, or reject the command."""
        outcome = self._move_refusal(command.successor)
        if outcome is not None:
            self.shared.emit(Reply(command.request, outcome))
        else:
            assert self.leader is not None, "only the leader hands over"
            self._move = command
            self._hand_over(self.leader, command.successor)

    def _move_refusal(self, successor: NodeId) -> Outcome | None:
        shared, name_of = self.shared, self.members.name_of
        name, digest = name_of(successor), dict(shared.digests()).get(successor)
        if self.leader is None:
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

    def _hand_over(self, leader: Leader, successor: NodeId) -> None:
        self._successor = leader.successor = successor
        leader.changes.is_due = True
        self.shared.notice("handing_over", successor=self.members.name_of(successor))
        self.shared.set_timer(Timer.HANDOVER, HANDOVER_MS_MAX)

    def on_handover_timeout(self) -> None:
        """Give up a handover. The leader goes on, unless it has already made way."""
        assert self._successor is not None, "the timer ends with the handover"
        late = f"{self.members.name_of(self._successor)} did not take over in time"
        if self.leader is not None and self.shared.is_voter:
            self._answer_move(refused("unavailable", late))
        else:
            self._answer_move(unknown(f"{late}, but may still do so. See `kvp2p status`"))

    def _end_handover(self, leader: NodeId) -> None:
        """Answer the operator, because a node of a later term leads."""
        if leader == self._successor:
            self._answer_move(Outcome(Ending.ACKED))
        elif self._successor is not None:
            name = self.members.name_of(leader)
            self._answer_move(unknown(f"{name} has become the leader instead. See `kvp2p status`"))

    def _answer_move(self, outcome: Outcome) -> None:
        move, self._move, self._successor = self._move, None, None
        self.shared.drop_timer(Timer.HANDOVER)
        if self.leader is not None:
            self.leader.successor = None
        if move is not None:
            self.shared.emit(Reply(move.request, outcome))
