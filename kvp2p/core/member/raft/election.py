"""Elections: the states of a voter, and all transitions between them.

This is Raft's leader election, with pre-vote. A voter that hears no healthy leader for a random
time first asks the others whether they would vote for it. Only if a majority would, does it begin a
new term and ask for votes. So a node that was cut off cannot depose a working leader when it
returns.

    FOLLOWER       --- hears no healthy leader for 1.5 to 2.5 s ---------->  PRE_CANDIDATE
    PRE_CANDIDATE  --- a majority would vote for it ---------------------->  CANDIDATE
    FOLLOWER       --- TimeoutNow, or it is the only voter --------------->  CANDIDATE
    CANDIDATE      --- a majority has voted for it ----------------------->  LEADER
    CANDIDATE      --- too few votes in time ----------------------------->  PRE_CANDIDATE
    LEADER         --- hands over, or cannot store its tail -------------->  FOLLOWER
    any state      --- a later term, or another leader of this term ------>  FOLLOWER

Keeps true
* A node votes once in a term, and answers only when its vote is durable. It votes only for a
  candidate whose last position is at least its own. So the winner has every committed entry [I2].
* A replaced disk has forgotten its votes. So votes are counted by *voter id*, the node with its
  disk id, and a node with another disk does not count [I2].
* A node starts an election only if its store is exactly the state of its log, with all chunks.
* A leader that a majority hears is not replaced: nodes that hear it grant no pre-vote.
In and out: RequestVote, Vote, TimeoutNow and digests in; a `Leader` out. Append, Heartbeat and Ack
pass through here, because their term is checked first.
Source: Ongaro, *Consensus: Bridging Theory and Practice* (2014): elections (3.4, 3.6.1),
voters that are being removed (4.2), and pre-vote (9.6).
"""

from collections.abc import Callable
from enum import StrEnum
from typing import Final

from kvp2p.core.data.messages import Ack, Append, Digest, Heartbeat, RequestVote, TimeoutNow, Vote
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import NONCE_BYTES, DiskId, NodeId
from kvp2p.core.limits import TERM_MAX
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.raft.follower import Follower
from kvp2p.core.member.raft.handover import Handover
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
        self.handover = Handover(shared, members)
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

    def silent_ms(self) -> int:
        """Return for how long this node has heard no healthy leader."""
        return (self.shared.now.uptime_ns - self._heard_ns) // MS

    def has_leader(self) -> bool:
        """Return whether this node is a healthy leader, or has heard one lately."""
        if self.leader is not None:
            return self.leader.quorum.is_healthy
        shared = self.shared
        return shared.leader is not None and self.silent_ms() < shared.settings.check_quorum_ms

    # --- messages of replication count only in the current term

    def on_append(self, peer: NodeId, append: Append) -> bool:
        """Pass an Append to the follower. Return whether committed entries must be pulled."""
        is_current = self._follows(peer, append.term, is_healthy=False)
        return is_current and self.follower.on_append(peer, append)

    def on_heartbeat(self, peer: NodeId, heartbeat: Heartbeat) -> None:
        """Pass a Heartbeat to the follower."""
        if self._follows(peer, heartbeat.term, is_healthy=heartbeat.is_healthy):
            self.follower.on_heartbeat(peer, heartbeat)

    def on_ack(self, peer: NodeId, ack: Ack) -> None:
        """Pass an Ack to the leader."""
        if self.accepts_term(ack.term) and self.leader is not None:
            self.leader.replication.on_ack(peer, ack)

    # --- to FOLLOWER

    def accepts_term(self, term: int) -> bool:
        """Adopt the term of a message if it is later. Return False if it is earlier."""
        shared = self.shared
        if term > shared.term:
            self.resign("a later term has begun")
            self._set_term(term, None)
            self._set_timeout(shared.settings.election_timeout_ms / 2)  # an election is under way
        return term == shared.term

    def _follows(self, peer: NodeId, term: int, *, is_healthy: bool) -> bool:
        """Handle a message of the leader of `term`. Return False if this term is over."""
        shared = self.shared
        if not self.accepts_term(term) or self.role is Role.LEADER:
            return False
        if shared.leader != peer:
            self.role = Role.FOLLOWER
            shared.leader = peer
            shared.is_digest_due = True
        if is_healthy:
            self.role = Role.FOLLOWER
            self._heard_ns = shared.now.uptime_ns
            self._failures = 0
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
            if self._follows(peer, digest.term, is_healthy=digest.serves) and digest.serves:
                self.handover.on_new_leader(peer)
        elif self.accepts_term(digest.term) and shared.leader == peer:
            shared.leader = None  # it has stepped down, or was restarted
            self._set_short_timeout()

    def on_indirect_leader(self, leader: NodeId | None) -> None:
        """Learn the leader of this term from a transit peer, or None when the route is lost.

        The election timeout goes on: a voter supports only a leader that it hears itself.
        """
        self.shared.leader = leader

    def distrust_disk(self) -> None:
        """Give up this node's voter id, because its disk may have forgotten votes and acks.

        If a full disk refuses the new id until this process ends, the next start has the old one.
        """
        self.resign("this node's disk may be an older copy")
        self._store_disk(self.shared.new_disk())
        self.shared.is_digest_due = True

    def _store_disk(self, disk: DiskId) -> None:
        self.shared.persist(NodeStateBatch(disk=disk), failed=lambda _: self._store_disk_later())

    def _store_disk_later(self) -> None:
        self.shared.set_timer(Timer.DISK_ID, self.shared.settings.digest_idle_ms)

    def on_disk_id_timer(self) -> None:
        """Retry to store the disk id. Otherwise a restart would trust the old one again."""
        if self.is_suspended:
            self._store_disk_later()  # a new epoch may be storing another id
        else:
            self._store_disk(self.shared.disk)

    def resign(self, reason: str) -> None:
        """Become a follower."""
        shared, leader = self.shared, self.leader
        self.role = Role.FOLLOWER
        self.leader = None
        self._skips_pre_vote = False
        if leader is not None:
            shared.leader = None
            shared.leads = False
            shared.is_digest_due = True
            shared.drop_timer(Timer.HEARTBEAT)
            shared.notice("stepped_down", term=shared.term, reason=reason)
            leader.writes.end_all(reason)
            self._set_timeout(shared.settings.election_timeout_ms / 2)

    def on_new_epoch(self, term_vote: TermVote) -> None:
        """Continue with the term that was stored with another epoch."""
        shared = self.shared
        shared.term = term_vote.term
        shared.voted_for = term_vote.voted_for
        shared.leader = None
        self.follower.reset()
        self._heard_ns = shared.now.uptime_ns
        self.has_had_contact = True
        self.start()

    def _set_term(
        self, term: int, voted_for: NodeId | None, then: Callable[[], None] = lambda: None
    ) -> None:
        """Store a term and a vote. Call `then` when they are durable, unless the term is over."""
        shared = self.shared
        if term != shared.term:
            shared.leader = None
            shared.is_digest_due = True
            self.follower.reset()
        shared.term = term
        shared.voted_for = voted_for

        def done(_: BatchResult) -> None:
            if shared.term == term:
                then()

        # If not even the reserve of the disk has room, the election times out.
        shared.persist(NodeStateBatch(TermVote(term, voted_for)), done)

    # --- voting

    def on_request_vote(self, peer: NodeId, request: RequestVote) -> None:
        """Grant a vote or a pre-vote. A node that refuses does not answer.

        Both need a candidate whose log is up to date. A vote also needs that this node has voted
        for no other in this term. A pre-vote needs that this node hears no healthy leader.
        """
        shared = self.shared
        # A node answers even if it is no voter as far as it knows: the candidate may know more.
        vote = Vote(request.term, shared.disk, request.is_pre_vote)
        is_up_to_date = request.last >= self.log.last  # positions compare by their term first
        if request.is_pre_vote:
            if is_up_to_date and request.term > shared.term and not self.has_leader():
                shared.send(peer, vote)
        elif self.accepts_term(request.term) and is_up_to_date and shared.voted_for in (None, peer):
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
        """Return whether a candidate of this term has a longer log. The greater id breaks a tie."""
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
        self._timeout_at_ns = at_ns
        self._is_due = self._skips_pre_vote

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
        # The request is repeated often. So recent answers to an earlier one count, too.
        since_ns = now_ns - shared.settings.election_timeout_ms * MS
        earlier = self._votes.items() if self.role is Role.PRE_CANDIDATE else ()
        self._votes = {voter_id: at_ns for voter_id, at_ns in earlier if at_ns > since_ns}
        self._votes[shared.voter_id] = now_ns
        if self.role is Role.CANDIDATE:
            self._failures = min(self._failures + 1, _FAILURES_MAX)
        self.role = Role.PRE_CANDIDATE
        shared.send_to_voters(RequestVote(shared.term + 1, self.log.last, is_pre_vote=True))
        self._set_short_timeout()

    def _become_candidate(self) -> None:
        shared = self.shared
        self.role = Role.CANDIDATE
        self._votes = {}
        self._skips_pre_vote = False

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
        self.role = Role.LEADER
        shared.leader = shared.me.node
        shared.leads = True
        self._is_due = False
        self._failures = 0
        shared.is_digest_due = True
        self.terms_led += 1
        self.handover.on_elected()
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
        if self.handover.try_finish(leader):
            self.resign("the leader has handed over")

    def on_heartbeat_timer(self) -> None:
        """Send heartbeats, and hand over if another voter should lead."""
        leader = self.leader
        assert leader is not None, "the timer ends with the leadership"
        leader.on_heartbeat_timer()
        if leader.quorum.is_healthy:
            self._heard_ns = self.shared.now.uptime_ns
        self.handover.begin_if_unfit(leader)

    def stop(self) -> None:
        """Refuse the queued writes, and hand over to another voter if there is one."""
        if self.leader is None:
            self.resign("this node is stopping")
        else:
            self.leader.writes.close("the leader is stopping")
            self.handover.begin_if_possible(self.leader)
