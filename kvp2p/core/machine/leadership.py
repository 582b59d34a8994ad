"""Leadership: which node may issue versions, and when it starts and stops.

Decides: when a node asks for the leadership, when a leader steps down, and when it hands over.
Keeps true
* I2. At most one node is elected in a term. Each start to lead has a new term and a new issuer.
* I2. When a node receives a greater designation than its own, it accepts that designation.
In and out: digests, and admin commands, in; while leading, a `LeaderTerm` out.
Source: Ongaro and Ousterhout, *Raft* (2014). There, a new leader makes all logs equal to its own.
Here, entries are merged by their versions, so no log is ever cut short.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvp2p.core.data.messages import Designation, Digest, ElectionState
from kvp2p.core.data.operations import Ending, Outcome, refused
from kvp2p.core.machine.admin_commands import force_refusal, move_refusal
from kvp2p.core.machine.candidature import Candidature
from kvp2p.core.machine.election import Election
from kvp2p.core.machine.events import CloseIssuer, ForceLeader, MoveLeader, Reply
from kvp2p.core.machine.handover import Handover
from kvp2p.core.machine.leader_term import LeaderTerm
from kvp2p.core.machine.leader_writer import LeaderWriter
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.role import Role
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.core.transaction.batches import BatchResult, NodeStateBatch
from kvp2p.ids import Issuer, NodeId, Stamp, Version, make_version
from kvp2p.limits import HANDOVER_MS_MAX, ISSUERS_WARNING_AT, VECTOR_ISSUERS_MAX


class Leadership:
    """Decides whether this node leads, and starts and ends its logs."""

    def __init__(
        self,
        shared: SharedState,
        members: Membership,
        send_digests: Callable[[Iterable[NodeId]], None],
    ) -> None:
        self.shared = shared
        self.members = members
        self.send_digests = send_digests
        self.election = Election(shared)
        self.term: LeaderTerm | None = None  # set while this node leads
        self.candidature = Candidature(shared, members, self.election)
        self.candidature.on_leading = self._on_leading
        self.candidature.send_digests = send_digests
        # the previous writer, whose last group may still become durable
        self._deposed: LeaderWriter | None = None
        self._handover: Handover | None = None  # kept until another node leads
        self.terms_led = 0  # how often this node has begun to lead, for metrics

    # --- what other parts need to know

    @property
    def role(self) -> Role:
        """Return the step on this node's way to the leadership."""
        return self.candidature.role if self.term is None else Role.LEADING

    @property
    def writer(self) -> LeaderWriter | None:
        """Return the writer of this node's log while this node leads."""
        return None if self.term is None else self.term.writer

    @property
    def issuer(self) -> Issuer | None:
        """Return the issuer of the log to which this node may still add entries, or None."""
        writer = self._open_writer
        return writer.issuer if writer is not None else None

    @property
    def issued(self) -> tuple[Issuer, Stamp] | None:
        """Return this node's open log as (issuer, last issued stamp), or None if it has none.

        If a message shows a greater stamp of this issuer, a peer has invented it.
        """
        writer = self._open_writer
        return (writer.issuer, writer.issued) if writer is not None else None

    @property
    def next_version(self) -> Version | None:
        """Return the least version that this node may still issue, or None if it issues none."""
        writer = self._open_writer or self.candidature.starting
        if writer is None:
            return None
        stamp = Stamp(self.candidature.clock.latest + 1)
        return make_version(writer.designation.term, stamp, writer.issuer)

    @property
    def _open_writer(self) -> LeaderWriter | None:
        if self.term is None and self._deposed is not None and self._deposed.may_add:
            return self._deposed
        return self.writer

    @property
    def takes_writes(self) -> bool:
        """Return whether this node leads and accepts new writes."""
        term, handover = self.term, self._handover
        return (
            term is not None
            and term.takes_writes
            and (handover is None or not handover.has_paused(term.writer))
        )

    @property
    def is_handing_over(self) -> bool:
        """Return whether a handover is in progress. The process must not end before it is over."""
        return self._handover is not None

    @property
    def description(self) -> str:
        """Return what this node is doing. The text completes the sentence "this node is …"."""
        return self.candidature.waiting or self.role.description

    def election_state(self) -> ElectionState:
        """Return the part of a digest that is about the leader and elections."""
        shared, election = self.shared, self.election
        takes_writes = self.takes_writes
        return ElectionState(
            disk=shared.disk,
            promise=shared.durable_promise,
            asks=self.candidature.asks,
            serves=takes_writes,
            misses=election.misses_leader() if self.term is None else not takes_writes,
            hears=election.hears(),
            released=election.released,
            successor=election.successor,
            sent_ns=shared.now.uptime_ns,
        )

    # --- events

    def start(self) -> None:
        """Continue after a restart. The log of the previous process has ended."""
        if self.shared.is_leader(self.shared.me.node):
            self.election.release(self.shared.designation)
        if self.shared.leads_alone:
            self.candidature.begin()
        else:
            self._begin_if_alone()

    def observe(self, stamp: Stamp, gc_horizon: Version) -> None:
        """Make sure that this node issues only versions above a stamp and a GC horizon [I2].

        Call this before received entries are sent to the store, because the next writes may get
        their stamps before these entries are durable.
        """
        self.candidature.observe(stamp, gc_horizon)

    def on_digest(self, peer: NodeId, digest: Digest) -> None:
        """Accept the peer's designation if it is greater than this node's, and vote if it asks."""
        shared, starting = self.shared, self.candidature.starting
        self.candidature.clock.observe(digest.vector.latest_stamp())
        self._notice_old_disk(digest)
        theirs = digest.designation
        ours = shared.designation if starting is None else starting.designation
        if theirs is not None and (ours is None or theirs.order() > ours.order()):
            self._follow(theirs)
        self.election.on_digest(peer, digest)
        if digest.election.asks:
            self._consider_vote(peer, digest)
        self.candidature.on_digest(peer, digest)
        self.candidature.advance()
        if self.term is not None:
            self.term.on_digest()
            self.advance_handover()
        else:
            self._consider_asking()

    def on_vector(self) -> None:
        """React to new entries in the store.

        If an operator has closed the log of this leader, start a new log.
        """
        if self.term is not None:
            row = self.shared.issuers.get(self.term.writer.issuer)
            if row is not None and row.closed is not None:
                # A GC horizon may rise above a closed log. Other replicas would then drop all
                # entries that this node still adds to it [I8].
                self.shared.notice("issuer_closed_by_others", "warning", issuer=row.issuer.hex())
                self._renew_term()
        elif self.role is Role.FOLLOWER:
            # After a restore, this node may only now learn that it is the only voter.
            self._begin_if_alone()
        self.advance_handover()
        self.candidature.advance()

    def on_heartbeat(self) -> None:
        """Ask for votes if the leader is missing. While leading, check whether to go on."""
        term = self.term
        if term is None:
            self._consider_asking()
            return
        if self.takes_writes:
            # Count the time without a leader from now on. So when this node stops leading, new
            # writes wait for the next leader, and are not refused at once.
            self.election.hear_leader()
        term.on_heartbeat()
        if term.needs_new_term and term.writer.is_idle:
            self._renew_term()
        elif self._handover is not None:
            self.advance_handover()
        elif (successor := self._successor()) is not None and term.should_hand_over():
            self._hand_over(successor, None)

    def on_timer(self, timer: str) -> None:
        """Handle a timer of this part."""
        if timer == "ask":
            if self._may_ask():
                self.candidature.begin()
        elif timer == "handover":
            self._give_up_handover()
        elif timer == "settle":
            # While `starting` is set, a newer designation is being stored. Do not overwrite it.
            if self.candidature.starting is None:
                self._store_designation()
        elif timer != "close":
            self.candidature.on_timer(timer)
        elif self.term is not None:
            self.term.closer.on_timer()

    def on_peer_down(self, peer: NodeId) -> None:
        """Drop the waiting writes that came over a closed link [I10]."""
        if self.writer is not None:
            self.writer.on_peer_down(peer)

    def pause(self) -> None:
        """Stop leading or taking over, because this node may not take part (`exclusion`).

        The only voter prepares to lead again, and leads when `exclusion` is empty.
        """
        self.candidature.refuse_force("bad_request", self.shared.exclusion)
        self._end_term(f"{self.shared.exclusion}. Nothing was applied")
        self._begin_if_alone()

    def stop(self) -> None:
        """Refuse the waiting writes, and hand over to another voter if there is one."""
        if self.candidature.starting is None:
            self.candidature.abandon()
            self.candidature.refuse_force("bad_request", "this node is stopping")
        if self.term is None:
            return
        self.term.writer.close("the leader is stopping; nothing was applied")
        successor = self._successor()
        if successor is not None:
            self._hand_over(successor, None)

    # --- admin commands

    def on_admin_command(self, event: ForceLeader | MoveLeader | CloseIssuer) -> None:
        """Handle an admin command. The answer may come later."""
        match event:
            case ForceLeader():
                self._force_leader(event)
            case MoveLeader():
                self._move(event)
            case _:
                self._close_issuer(event)

    def _force_leader(self, event: ForceLeader) -> None:
        """Make this node the leader and the only voter, or reject the command."""
        if self.candidature.force is not None:
            self._reply(event, refused("bad_request", "another `leader force` is in progress"))
        elif self.takes_writes and self.shared.decides_alone:
            self._reply(event, Outcome(Ending.ACKED))
        elif refusal := force_refusal(self.shared, self.members, self.election):
            self._reply(event, refusal)
        else:
            self._end_term("the leader is taking a new term; nothing was applied")
            self.candidature.force = event
            self.candidature.begin()

    def _move(self, event: MoveLeader) -> None:
        """Hand over the leadership to another node, or reject the command."""
        if self.term is None:
            message = f"this node is {self.description}; only the leader can hand over"
            self._reply(event, refused("no_leader", message))
        elif event.successor == self.shared.me.node:
            self._reply(event, Outcome(Ending.ACKED))
        elif self._handover is not None:
            name = self.members.name_of(self._handover.successor)
            self._reply(event, refused("bad_request", f"the leadership already moves to {name}"))
        elif refusal := move_refusal(self.shared, self.members, event.successor):
            self._reply(event, refusal)
        else:
            self._hand_over(event.successor, event)

    def _close_issuer(self, event: CloseIssuer) -> None:
        """Close an issuer whose node is gone for ever, as an operator has confirmed."""
        if self.term is None:
            message = f"this node is {self.description}; only the leader can close an issuer"
            self._reply(event, refused("no_leader", message))
        elif self.shared.is_stopping:
            self._reply(event, refused("bad_request", "this node is stopping"))
        else:
            self.term.closer.close(event)

    def _reply(self, event: ForceLeader | MoveLeader | CloseIssuer, outcome: Outcome) -> None:
        self.shared.emit(Reply(event.request, outcome))

    # --- leading

    def _on_leading(self, writer: LeaderWriter) -> None:
        """Begin to lead. The designation and the first entries of `writer` are durable."""
        shared = self.shared
        shared.designation = writer.designation
        shared.drop_timer("settle")  # the designation is stored: no retry is needed
        shared.leads = True
        self.terms_led += 1
        shared.clock_ms()  # this call makes values expire by this node's own clock from now on
        self.term = LeaderTerm(shared, self.members, writer)
        writer.acks.on_question = lambda: self.send_digests(shared.voters.nodes())
        shared.notice("leading", term=writer.designation.term, issuer=writer.issuer.hex())
        if shared.restored or shared.leads_alone:
            shared.clear_restored()
        issuers = len(shared.vector)
        if issuers >= ISSUERS_WARNING_AT:
            limits = {"issuers": issuers, "issuers_max": VECTOR_ISSUERS_MAX}
            shared.notice("many_issuers", "warning", **limits)
        self.candidature.end_force(Outcome(Ending.ACKED))
        self.term.on_digest()

    def _successor(self) -> NodeId | None:
        """Return the best node to hand over to, or None if no other voter is reachable."""
        assert self.term is not None, "only the leader hands over"
        reachable = [node for node in self.election.hears() if node != self.shared.me.node]
        has_all = self.term.writer.acks.has_all
        return next(filter(has_all, reachable), reachable[0] if reachable else None)

    def _hand_over(self, successor: NodeId, command: MoveLeader | None) -> None:
        assert self.term is not None, "only the leader hands over"
        self._handover = Handover(self.shared, successor, command)
        if self.shared.decides_alone:
            self.term.changes.only = successor
            self.term.on_heartbeat()
        self.shared.notice("handing_over", successor=self.members.name_of(successor))
        self.shared.set_timer("handover", HANDOVER_MS_MAX)
        self.advance_handover()

    def advance_handover(self) -> None:
        """End this node's term if the successor has everything."""
        term, handover = self.term, self._handover
        if term is not None and handover is not None and handover.is_ready(term.writer):
            self._end_term("the leader has handed over; nothing was applied", handover.successor)
            self.election.on_voted()  # the successor asks for votes first
            self.send_digests((handover.successor,))

    def _give_up_handover(self) -> None:
        """Continue to lead, because the successor did not take over in time."""
        handover, self._handover = self._handover, None
        if self.term is not None:
            self.term.changes.only = None
        if handover is not None:
            name = self.members.name_of(handover.successor)
            handover.end(refused("unavailable", f"{name} did not take over in time"))

    def _renew_term(self) -> None:
        """End this leader's log, and ask for a new term at once."""
        self._end_term("the leader is taking a new term; nothing was applied")
        self.candidature.begin()

    def _end_term(self, message: str, successor: NodeId | None = None) -> None:
        """End this node's term or candidature. The next digests tell the others, so that they can
        vote at once.
        """
        self.candidature.refuse_force("unavailable", message)
        if self.term is not None:
            self.election.release(self.term.writer.designation, successor)
        self._end_log(message)

    def _end_log(self, message: str) -> None:
        """Refuse further writes to this node's log, even if its first rows are not stored yet.

        The last group may still become durable. Until it has ended, this node's digests name the
        issuer of that log. So no leader closes the issuer too early [I8].
        """
        for writer in (self.candidature.abandon(), self.writer):
            if writer is not None:
                writer.close(message)
                writer.acks.end_all("the leader has changed")
                self._deposed = writer
        self.term = None
        self.shared.leads = False

    # --- elections

    def _begin_if_alone(self) -> None:
        """Prepare to lead if this node is the designated leader and the only voter."""
        me = self.shared.me.node
        if self.shared.is_leader(me) and self.shared.voters.is_alone(me):
            self.candidature.begin()

    def _may_ask(self) -> bool:
        return (
            self.role is Role.FOLLOWER
            and not self.shared.is_stopping
            and not self.shared.exclusion
            and self.election.may_ask()
        )

    def _consider_asking(self) -> None:
        """Ask for votes if a leader is missing, perhaps after a moment."""
        if self._may_ask():
            after_ms = self.election.ask_after_ms()
            if not after_ms:
                self.shared.drop_timer("ask")
                self.candidature.begin()
            elif not self.shared.has_timer("ask"):
                self.shared.set_timer("ask", after_ms)

    def _consider_vote(self, peer: NodeId, digest: Digest) -> None:
        """Vote for a peer, if this node may."""
        wanted = digest.election.promise
        is_busy = self.role is Role.TAKING_OVER or self.takes_writes
        # A leader that takes no writes can vote at once: it knows that another leader is needed.
        needs_leader = self.term is not None or self.election.needs_leader()
        may_vote = needs_leader and self.election.may_vote_for(peer, digest)
        if wanted is None or is_busy or not may_vote:
            return
        is_released = self.election.is_released(self.shared.designation)
        self._end_term("another node is being elected; nothing was applied")
        self.election.on_voted()
        self.shared.notice(
            "voted",
            voter=self.members.name_of(peer),
            term=wanted.term,
            why="the leader has ended its term" if is_released else "the leader is silent",
        )
        self.shared.store_promise(wanted, lambda: self.send_digests((peer,)))

    def _notice_old_disk(self, digest: Digest) -> None:
        """Give up this node's voter id if a peer remembers a promise that this node has forgotten.

        This happens if the disk was replaced by an older copy without `kvp2p restore`.
        """
        told, own = digest.election.promise, self.shared.promise
        if (
            told is not None
            and told.node == self.shared.me.node
            and (own is None or told.term > own.term)
        ):
            self.shared.notice("old_disk", "error", term=told.term)
            self.shared.store_new_disk()
            self.shared.store_promise(told)
            self._end_term("this node's disk is an older copy; nothing was applied")
            self._begin_if_alone()

    # --- following

    def _follow(self, designation: Designation) -> None:
        """Accept a greater designation, and step down if this node leads or is about to."""
        shared, promise, role = self.shared, self.shared.promise, self.role
        shared.designation = designation
        shared.drop_timer("ask")
        leader = self.members.name_of(designation.node)
        is_ahead = (
            self.candidature.is_preparing
            and promise is not None
            and promise.term > designation.term
            and (self.candidature.needs_votes or self.candidature.force is not None)
        )
        # A node that is ahead goes on: it may still become the leader at a greater term.
        if not is_ahead:
            self._end_log("a newer designation replaces this leader; nothing was applied")
            if role is not Role.FOLLOWER:
                shared.notice("stepped_down", "warning", term=designation.term, leader=leader)
            self.candidature.refuse_force("bad_request", f"{leader} leads at a higher term")
        if promise is None or designation.term >= promise.term:
            # Most voters have elected this leader, so no other one is elected in its term.
            shared.promise = designation
        self._store_designation()
        self.election.hear_leader()
        if designation.node == shared.me.node:
            # This node had this designation in an earlier run, but its disk has been replaced by an
            # older copy since. It prepares to lead again.
            self.election.release(designation)
            self._begin_if_alone()
            return
        handover, self._handover = self._handover, None
        if handover is not None:
            other = refused("unavailable", f"{leader} has become the leader instead")
            is_successor = designation.node == handover.successor
            handover.end(Outcome(Ending.ACKED) if is_successor else other)

    def _store_designation(self) -> None:
        """Store the latest designation; retry while the disk is full."""
        shared, promise = self.shared, self.shared.promise

        def done(_: BatchResult) -> None:
            shared.durable_promise = promise

        def failed(_: str) -> None:
            shared.set_timer("settle", shared.settings.digest_idle_ms)

        shared.drop_timer("settle")
        shared.persist(
            NodeStateBatch(designation=shared.designation, promise=promise), done, failed
        )
