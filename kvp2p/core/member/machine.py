"""The member machine: all that a member decides, behind one `handle(event, now) -> list[Effect]`.

A member elects a leader and commits writes by Raft, and catches up and repairs its store by gossip.
To make that testable, the protocol is a *sans-IO* state machine: it does no I/O, and reads no
clock. Its *host*, a node or the simulator, passes in events such as a message or a timer. It then
performs the effects that come back, such as sending a message or storing a batch.

This module only builds the parts of the machine, and routes each event to the part that handles it.
Afterwards, each part may take the steps that have become possible (`advance`). The parts share one
`SharedState`. `core/DESIGN.md` has a map of them.

Keeps true
* No message that `wire` has accepted makes the machine raise an exception.
* A peer of another epoch has another log, so its rows and terms must not get in. Of its messages,
  only digests, rosters, questions and answers are read [I11].

In and out: `events.py` describes the contract. The host calls `handle` from one task, for one event
at a time.
"""

from collections.abc import Callable
from typing import Any

from kvp2p.core.data import messages
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Digest, Forward, Message
from kvp2p.core.data.operations import Outcome, is_large, refused
from kvp2p.core.ids import NamespaceId, NodeId, Now, version_term
from kvp2p.core.limits import (
    CHUNK_PART_BYTES,
    NAMESPACE_SWEEP_ROWS_MAX,
    OPS_PER_WRITE_MAX,
    WRITE_BYTES_MAX,
)
from kvp2p.core.member import events
from kvp2p.core.member.epochs import Epochs
from kvp2p.core.member.events import Effect, Event, Reply, Serve, Start, Write
from kvp2p.core.member.garbage_collection.purge_schedule import PurgeSchedule
from kvp2p.core.member.gossip.log_anti_entropy import AntiEntropy, DigestSender
from kvp2p.core.member.gossip.readiness import Readiness
from kvp2p.core.member.gossip.repair import Repair
from kvp2p.core.member.large_values.large_values import LargeValues
from kvp2p.core.member.membership.copied_nodes import CopiedNodes
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.membership.questions import Questions
from kvp2p.core.member.membership.route_to_leader import LeaderRoute
from kvp2p.core.member.raft.election import Election, Role
from kvp2p.core.member.raft.follower import Follower
from kvp2p.core.member.raft.log import Log
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.member.shared_state import Peer, Random, SharedState, Timer
from kvp2p.core.member.writes.forwarder import Forwarder
from kvp2p.core.member.writes.held_replies import HeldReplies
from kvp2p.core.member.writes.transit import Transit
from kvp2p.core.member.writes.write_queue import SubmittedWrite, submitted
from kvp2p.core.state.batches import BatchResult, NamespaceSweep


class MemberMachine:
    """The replication of one member. The first event is `Start`."""

    def __init__(
        self, settings: ReplicaSettings, random: Random, chunk_part_bytes: int = CHUNK_PART_BYTES
    ) -> None:
        self._settings = settings
        self._chunk_part_bytes = chunk_part_bytes
        self._random = random

    def _start(self, event: Start, now: Now) -> None:
        store = event.store
        self.shared = shared = SharedState(self._settings, self._random, store, event.me, now)
        self.members = members = Membership(shared, store, event.seeds)
        self.large_values = LargeValues(shared, self._chunk_part_bytes)
        self.log = Log(shared, self.large_values.references)
        self.follower = Follower(shared, self.log, self.large_values.stagings)
        self.election = Election(shared, members, self.log, self.follower)
        self.anti_entropy = AntiEntropy(shared, members, self.log)
        self.route = LeaderRoute(shared, self.election)
        self.repair = Repair(shared, members, self.log, self.large_values.pulls)
        self.epochs = Epochs(shared, self.election, self.repair)
        self.readiness = Readiness(shared, members, store.current_ms)
        self.digests = DigestSender(shared, self.election, self.readiness, store.clock_offset_ms)
        self.held_replies = HeldReplies(shared)
        self.forwarder = Forwarder(shared, self.held_replies, self.epochs, self.route)
        self.transit = Transit(shared, self.large_values.stagings, self.forwarder.next_hop)
        self.copied_nodes = CopiedNodes(shared, members, self.election, self.readiness)
        self.questions = Questions(shared)
        self.purge_schedule = PurgeSchedule(shared, self.election)
        members.on_excluded = self._on_excluded
        self.log.on_applying = self.route.push
        self.epochs.on_changed = self.readiness.on_new_epoch
        self.anti_entropy.on_forked = self.epochs.on_forked_log
        self._timers = self._timer_handlers()
        members.start()
        self.large_values.references.start(store.staged)
        self.log.on_store_changed()
        self.election.start()
        self.purge_schedule.start()
        self.digests.start()
        self._sweep(*store.namespaces_to_sweep)
        if store.is_recounting:
            self.repair.suspect("the store has lost rows or chunks, or a repair was interrupted")
        if members.is_alone():
            self._on_contact_timeout()
        else:
            shared.set_timer(Timer.CONTACT, shared.settings.first_contact_ms)

    def _timer_handlers(self) -> dict[Timer, Callable[..., Any]]:
        """Return the handler of each timer. It gets the timer's key if there is one."""
        pulls = self.large_values.pulls
        return {
            Timer.ELECTION: self.election.on_timer,
            Timer.HEARTBEAT: self.election.on_heartbeat_timer,
            Timer.COMMIT: self._on_commit_timer,
            Timer.HANDOVER: lambda: self.election.handover.on_timeout(self.election.leader),
            Timer.CONTACT: self._on_contact_timeout,
            Timer.FORK: self.epochs.on_fork_timeout,
            Timer.DIGEST: self._on_digest_timer,
            Timer.ROUTE: self.route.update,
            Timer.GRACE: self.anti_entropy.on_grace_over,
            Timer.PULL: self.anti_entropy.on_pull_timeout,
            Timer.SNAPSHOT: self.anti_entropy.snapshot.on_timeout,
            Timer.REPAIR: self.repair.on_timer,
            Timer.APPLY: self.log.on_pause_over,
            Timer.ROOM: self.shared.probe_room,
            Timer.FORWARD: self.forwarder.on_timer,
            Timer.TRANSIT: self.transit.on_timer,
            Timer.HOLD: self.held_replies.on_timer,
            Timer.PURGE: self.purge_schedule.on_timer,
            Timer.SWEEP: self._sweep,
            Timer.ROSTER: self.members.store,
            Timer.DISK_ID: self.election.on_disk_id_timer,
            Timer.RENEWAL: self.members.renew,
            Timer.REMOVED_LINK: self.members.close_removed_link,
            Timer.COPY: self.copied_nodes.forget,
            Timer.QUESTION: self.questions.on_timeout,
            Timer.LARGE_WRITE: self.large_values.writes.on_timer,
            Timer.RELEASE: self.large_values.references.release_unused,
            Timer.UPLOAD: self.large_values.transfers.on_timeout,
            Timer.LOST_UPLOAD: self.large_values.stagings.end,
            Timer.CHUNK: pulls.on_timeout,
            Timer.CHUNK_RETRY: pulls.on_retry,
            Timer.CHUNK_SLOT: lambda _: pulls.on_slot_pause_over(),
            Timer.CHUNK_DISK: pulls.on_disk_retry,
        }

    def handle(self, event: Event, now: Now) -> list[Effect]:
        """Handle one event, and return the effects in order."""
        if isinstance(event, Start):
            self._start(event, now)
        else:
            self.shared.now = now
            self._on_event(event)
        shared = self.shared
        self.epochs.advance()
        if self.forwarder.has_waiting and self.takes_writes:
            for write in self.forwarder.pop_waiting():
                self._on_write(write)
        self.large_values.writes.advance()
        self.large_values.transfers.advance()
        self.election.advance()
        self.anti_entropy.advance()
        if shared.is_digest_due:
            self.route.update()
            shared.is_digest_due = False
            self.digests.send(shared.peers)
        return shared.pop_effects()

    def _on_event(self, event: Event) -> None:
        match event:
            case events.Received():
                self._on_message(event.peer, event.message)
            case events.Persisted():
                self._on_persisted(event.ticket, event.result)
            case Write():
                self._on_write(event)
            case events.Judged():
                if self.election.leader is not None:
                    self.election.leader.writes.on_judged(event)
            case events.TimerFired():
                self._on_timer(event.token)
            case events.Await():
                self.held_replies.hold_reader(event.request, event.version, event.deadline_ns)
            case events.StageChunk():
                self.large_values.uploads.stage(event)
            case events.EndUpload():
                self.large_values.uploads.end(event)
            case _:
                self._on_rare_event(event)

    def _on_rare_event(self, event: Event) -> None:
        match event:
            case events.PeerUp():
                self._on_peer_up(event.peer)
            case events.PeerDown():
                self._on_peer_down(event.peer)
            case events.CopyFound():
                self.copied_nodes.on_found(event)
            case events.PersistFailed():
                self.shared.on_persist_failed(event.ticket, event.reason)
                self.readiness.on_disk_full()
                self.follower.ack()
            case events.SendFailed():
                self.forwarder.on_send_failed(event.message)
                self.transit.on_send_failed(event.message)
            case events.MoveLeader():
                self.election.handover.move(self.election.leader, event)
            case events.ForceLeader():
                self.epochs.force(event)
            case events.Rejoin():
                self.epochs.rejoin(event)
            case events.AskMember():
                self.questions.ask(event)
            case events.DocumentMade():
                self.questions.on_answer(self.shared.me.node, event.number, event.document)
            case events.ForgetJournal():
                self.epochs.forget_journal(event)
            case events.RepairStore():
                self.repair.on_command(event)
            case _:
                assert isinstance(event, events.Stop), "all other events are handled"
                self.shared.is_stopping = True
                self.election.stop()
                self.forwarder.stop()

    @property
    def takes_writes(self) -> bool:
        """Return whether this node or a leader that it can reach accepts new writes."""
        return self.election.serves or self.forwarder.next_hop() is not None

    def _on_timer(self, token: int) -> None:
        named = self.shared.pop_timer(token)
        if named is not None:  # otherwise the timer was replaced or dropped before it fired
            timer, key = named
            self._timers[timer](*() if key is None else (key,))

    def _on_digest_timer(self) -> None:
        if self.shared.is_jump_undone(self.shared.clock_ms(), self.shared.settled_ms()):
            # Followers set their estimates back only for the leader of a later term.
            self.election.resign("its clock was set back")
            self.shared.set_clock_anew()
            self.election.start()
        self.route.update()  # the leader or the transit peer may have fallen silent
        self.digests.on_timer()

    def _on_commit_timer(self) -> None:
        if self.election.leader is not None:
            self.election.leader.replication.send_heartbeats()

    def _on_contact_timeout(self) -> None:
        """Rely on this node's own store if no peer has answered."""
        self.election.has_had_contact = True
        self.readiness.on_contact_timeout()

    def _on_excluded(self) -> None:
        """Stop leading, and become unready."""
        self.election.resign(self.shared.exclusion)
        self.shared.drop_timer(Timer.CONTACT)
        self.readiness.on_excluded()

    # --- peers

    def _on_peer_up(self, peer: NodeId) -> None:
        shared = self.shared
        shared.peers[peer] = Peer()
        if self.epochs.is_changing:
            self.epochs.close_link(peer)
            return
        self.copied_nodes.forget(peer)
        self.members.greet(peer)
        self.digests.send((peer,))
        if shared.leads and not shared.has_timer(Timer.HEARTBEAT):
            shared.set_timer(Timer.HEARTBEAT, shared.settings.heartbeat_ms)

    def _on_peer_down(self, peer: NodeId) -> None:
        if self.shared.peers.pop(peer, None) is None:
            return
        self.questions.on_peer_down(peer)
        self.route.update()
        self.large_values.on_peer_down(peer)
        self.forwarder.on_peer_down(peer)
        self.transit.on_peer_down(peer)
        self.anti_entropy.on_peer_down(peer)
        self.repair.on_peer_down(peer)
        if self.election.leader is not None:
            self.election.leader.writes.on_peer_down(peer)

    def _on_message(self, peer: NodeId, message: Message) -> None:
        state = self.shared.peers.get(peer)
        if state is None or state.is_refused:
            return
        if isinstance(message, Digest):
            self._on_digest(peer, state, message)
        elif isinstance(message, messages.Roster):
            self.members.on_roster(peer, message)
        elif isinstance(message, messages.Question):
            self.questions.on_question(peer, message)
        elif isinstance(message, messages.MemberAnswer):
            self.questions.on_answer(peer, message.number, message.document)
        elif isinstance(message, messages.LaneFragment):
            state.on_fragment(message, self.shared.now)
        elif state.digest is not None:  # the peer's digest has this node's epoch
            self._on_vote_or_append(peer, message)
        elif isinstance(message, messages.ChunkPull):  # it is never repeated without an answer
            self.shared.send(peer, messages.ChunkMissing(message.chunk))
        elif isinstance(message, messages.StageChunks):  # nor is this
            self.shared.send(peer, messages.ChunksStaged(message.request, is_stored=False))

    def _on_vote_or_append(self, peer: NodeId, message: Message) -> None:
        election = self.election
        match message:
            case messages.Append():
                if election.on_append(peer, message):
                    self.anti_entropy.pull(prefer=peer)
            case messages.Ack():
                election.on_ack(peer, message)
            case messages.Heartbeat():
                election.on_heartbeat(peer, message)
            case Forward():
                self._on_forward(peer, message)
            case messages.ForwardOutcome():
                self.forwarder.on_outcome(peer, message)
                self.transit.on_outcome(peer, message)
            case messages.RequestVote():
                election.on_request_vote(peer, message)
            case messages.Vote():
                election.on_vote(peer, message)
            case messages.TimeoutNow():
                election.on_timeout_now(message)
            case _:
                self._on_gossip(peer, message)

    def _on_gossip(self, peer: NodeId, message: Message) -> None:
        large = self.large_values
        match message:
            case LogEntry():
                self.election.accepts_term(version_term(message.position))
                if not self.shared.leads:  # a leader has all committed entries
                    self.anti_entropy.on_entry(peer, message)
            case messages.Pull() | messages.SnapshotRequest():
                self.shared.emit(Serve(peer, message))
            case messages.ChunkPull():
                large.transfers.on_pull(peer, message)
                self.shared.emit(Serve(peer, message))
            case messages.PullEnd():
                self.anti_entropy.on_pull_end(peer, message)
            case messages.SnapshotPart():
                self.anti_entropy.snapshot.on_part(peer, message)
                self.repair.on_part(peer, message)
            case messages.DigestRequest():
                self.digests.send((peer,))
            case messages.ChunkPart():
                large.pulls.on_part(peer, message)
            case messages.ChunkMissing():
                large.pulls.on_missing(peer, message)
            case messages.StageChunks():
                large.stagings.on_request(peer, message)
            case messages.ChunksStaged():
                large.writes.on_chunks_staged(peer, message)
                large.transfers.on_chunks_staged(peer, message)
            case messages.ReleaseChunks():
                large.stagings.on_release(peer, message)
            case messages.TailPull():
                self.epochs.on_tail_pull(peer)
            case _:
                assert isinstance(message, messages.TailEntry), "all other messages are handled"
                self.epochs.on_tail_entry(peer, message)

    def _on_digest(self, peer: NodeId, state: Peer, digest: Digest) -> None:
        shared = self.shared
        is_first = state.digest is None and state.foreign is None
        if digest.epoch.id != shared.store.epoch.id:
            state.digest, state.foreign = None, digest
            self.epochs.on_foreign_digest(peer, digest, is_first=is_first)
            return
        had_route = state.digest is not None and state.digest.route is not None
        state.digest = digest
        state.digest_ns = shared.now.uptime_ns
        state.committed = max(state.committed, digest.position)
        self.election.on_digest(peer, digest)
        self.route.on_digest(peer)
        if digest.clock_ms and not shared.leads:
            shared.clock.add_reading(digest.clock_ms, shared.now, digest.clock_term)
        self.log.on_digest(digest)
        if is_first:
            self.large_values.stagings.on_peer_returned(peer)
            self.anti_entropy.pull()
        self.repair.on_digest(peer, digest, is_first=is_first)
        self.readiness.on_digest(peer, digest)
        if had_route and digest.route is None and shared.route is not None:
            self.digests.send((peer,))  # offer this node's route
        self.large_values.pulls.pull()

    # --- writes

    def _on_write(self, event: Write) -> None:
        shared = self.shared
        write = submitted(event)
        if (refusal := _size_refusal(write)) is not None:
            write.end(shared, refusal)
        elif shared.exclusion:
            reads = "" if self.members.removal else "; reads still work"
            message = f"{shared.exclusion}. Nothing was applied{reads}"
            shared.emit(Reply(event.request, refused("no_leader", message)))
        elif self.election.serves:
            self._submit(write)
        else:
            self.forwarder.submit(event)

    def _on_forward(self, peer: NodeId, forward: Forward) -> None:
        shared = self.shared
        write = submitted(forward, peer, shared.peers[peer])
        if (refusal := _size_refusal(write)) is not None:
            write.end(shared, refusal)
        elif forward.term == shared.term and self.election.serves:
            self._submit(write)
        else:
            self.transit.submit(write, forward)

    def _submit(self, write: SubmittedWrite) -> None:
        assert self.election.leader is not None, "only a leader takes writes"
        if is_large(write.operations):
            self.large_values.writes.submit(self.election.leader.writes, write)
        else:
            self.election.leader.writes.submit(write)

    # --- the store

    def _on_persisted(self, ticket: int, result: BatchResult) -> None:
        shared = self.shared
        before = self.shared.store
        state = result.state
        shared.on_persisted(ticket, result)
        if result.namespaces_to_sweep:
            self._sweep(*result.namespaces_to_sweep)
        if result.removed is not None or result.voters is not None:
            self.log.update_voters()
            self.members.on_removed()
        if result.pending is not None:
            self.large_values.pulls.on_pending()
        is_moved = state.tail.position != before.tail.position
        if is_moved or state.uncovered != before.uncovered:
            self.election.accepts_term(version_term(max(shared.position, state.uncovered)))
            self.forwarder.on_store_changed()
            self.transit.on_store_changed()
            self.digests.on_change()
        if is_moved or result.pending is not None:
            self.held_replies.on_store_changed()
            self.readiness.on_store_changed()
        if state.bootstrapped != before.bootstrapped:
            shared.is_digest_due = True
        self.follower.on_store_changed()
        self.repair.on_store_changed()

    def _sweep(self, *namespaces: NamespaceId) -> None:
        for namespace in namespaces:

            def failed(_: str, swept: NamespaceId = namespace) -> None:
                self.shared.set_timer(Timer.SWEEP, self._settings.digest_idle_ms, swept)

            self.shared.persist(NamespaceSweep(namespace, NAMESPACE_SWEEP_ROWS_MAX), failed=failed)

    def check(self) -> None:
        """Assert what must hold between two events."""
        shared, election = self.shared, self.election
        is_leading = election.role is Role.LEADER
        assert is_leading == (election.leader is not None) == shared.leads, (
            "`leads` follows the role"
        )
        assert is_leading == (shared.leader == shared.me.node), "only a leader names itself"
        assert shared.me.node not in shared.peers, "no node is its own peer"
        self.log.check()
        self.anti_entropy.check()
        self.repair.check()
        self.large_values.check()


def _size_refusal(write: SubmittedWrite) -> Outcome | None:
    """Return a refusal if a write has too many operations or is too large, else None."""
    if len(write.operations) > OPS_PER_WRITE_MAX:
        count = f"the write has {len(write.operations)} operations"
        return refused("bad_request", f"{count}; the limit is {OPS_PER_WRITE_MAX}")
    if write.bytes_used > WRITE_BYTES_MAX:
        size = f"the write is {write.bytes_used} bytes"
        return refused("bad_request", f"{size}; the limit is {WRITE_BYTES_MAX}")
    return None
