"""The replica machine: all its parts behind one `handle(event, now) -> list[Effect]`.

Decides: which part handles an event.
Keeps true: no message that `wire` has accepted makes the machine raise an exception.
In and out: `events.py` describes the contract. The host calls `handle` from one task, for one event
at a time.
"""

from __future__ import annotations

from typing import assert_never

from kvp2p.core.data.messages import (
    Ack,
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    Digest,
    Forward,
    ForwardOutcome,
    Frame,
    Message,
    Pull,
    PullEnd,
    Roster,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.operations import is_large, refused
from kvp2p.core.machine.anti_entropy import AntiEntropy
from kvp2p.core.machine.copied_nodes import CopiedNodes
from kvp2p.core.machine.digest_sender import DigestSender
from kvp2p.core.machine.events import (
    Await,
    CloseIssuer,
    CopyFound,
    Effect,
    EndUpload,
    Event,
    ForceLeader,
    MoveLeader,
    PeerDown,
    PeerUp,
    Persisted,
    PersistFailed,
    Received,
    Reply,
    SendFailed,
    Serve,
    StageChunk,
    Start,
    Stop,
    TimerFired,
    Write,
)
from kvp2p.core.machine.forwarder import Forwarder
from kvp2p.core.machine.held_replies import HeldReplies, await_version
from kvp2p.core.machine.large_values.large_values import TIMERS, LargeValues
from kvp2p.core.machine.leader_writer import LeaderWriter
from kvp2p.core.machine.leadership import Leadership
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.peer_validation import PeerValidation
from kvp2p.core.machine.purge_schedule import PurgeSchedule
from kvp2p.core.machine.readiness import Readiness
from kvp2p.core.machine.role import Role
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.core.machine.shared_state import Peer, Random, SharedState
from kvp2p.core.machine.submitted_write import SubmittedWrite, refuse_malformed, write_bytes
from kvp2p.core.transaction.batches import BatchResult, NamespaceSweep
from kvp2p.ids import NamespaceId, NodeId, Now
from kvp2p.limits import CHUNK_PART_BYTES, NAMESPACE_SWEEP_ROWS_MAX


class ReplicaMachine:
    """The replication of one node. The first event is `Start`."""

    shared: SharedState
    members: Membership
    leadership: Leadership
    digests: DigestSender
    copied_nodes: CopiedNodes
    validation: PeerValidation
    anti_entropy: AntiEntropy
    held_replies: HeldReplies
    forwarder: Forwarder
    readiness: Readiness
    large_values: LargeValues
    purge_schedule: PurgeSchedule

    def __init__(
        self, settings: ReplicaSettings, random: Random, chunk_part_bytes: int = CHUNK_PART_BYTES
    ) -> None:
        self._settings = settings
        self._chunk_part_bytes = chunk_part_bytes
        self._random = random
        self._sweeping: dict[NamespaceId, bool] = {}

    def handle(self, event: Event, now: Now) -> list[Effect]:
        """Handle one event, and return the effects in order."""
        if isinstance(event, Start):
            return self._start(event, now)
        self.shared.now = now
        match event:
            case Received(peer=peer, message=message):
                self._on_message(peer, message)
            case Persisted(ticket=ticket, result=result):
                self._on_persisted(ticket, result)
            case Write():
                self._on_write(event)
            case StageChunk():
                self.large_values.uploads.stage(event)
            case EndUpload():
                self.large_values.uploads.end(event)
            case TimerFired(token=token):
                self._on_timer(token)
            case Await():
                await_version(self.held_replies, event)
            case PeerUp(peer=peer):
                self.shared.peers[peer] = Peer()
                self.copied_nodes.forget(peer)
                self.members.greet(peer)
                self.digests.send((peer,))
                self.digests.ensure_heartbeat()
            case PeerDown(peer=peer):
                self._on_peer_down(peer)
            case CopyFound():
                self.copied_nodes.on_found(event)
            case PersistFailed(ticket=ticket, reason=reason):
                self.shared.on_persist_failed(ticket, reason)
                self.readiness.on_disk_full()
            case SendFailed(message=forward):
                self.forwarder.on_send_failed(forward)
            case ForceLeader() | MoveLeader() | CloseIssuer():
                self.leadership.on_admin_command(event)
            case Stop():
                self.shared.is_stopping = True
                self.leadership.stop()
                self.forwarder.stop()
            case _:
                assert_never(event)
        if self.forwarder.has_waiting and self.takes_writes:
            for write in self.forwarder.pop_waiting():
                self._on_write(write)
        return self.shared.pop_effects()

    @property
    def takes_writes(self) -> bool:
        """Return whether this node or a leader that it can reach accepts new writes."""
        return self.leadership.takes_writes or self.forwarder.reachable_leader() is not None

    def _start(self, event: Start, now: Now) -> list[Effect]:
        self.shared = shared = SharedState(self._settings, self._random, event.store, event.me, now)
        self.members = Membership(shared, event.store.members, event.seeds)
        self.digests = DigestSender(shared, self.members, event.store.clock_offset_ms)
        self.leadership = self.digests.leadership
        self.validation = PeerValidation(shared, self.leadership)
        self.anti_entropy = AntiEntropy(shared, self.leadership)
        self.held_replies = HeldReplies(shared)
        self.forwarder = Forwarder(shared, self.held_replies, self.leadership)
        self.readiness = Readiness(shared, self.members)
        self.copied_nodes = CopiedNodes(shared, self.members, self.leadership, self.readiness)
        self.members.on_excluded = self._on_excluded
        self.large_values = LargeValues(shared, self.members, self._chunk_part_bytes)
        self.purge_schedule = PurgeSchedule(shared, self.leadership)
        self.members.start()
        self.readiness.start()
        self.purge_schedule.start()
        self.leadership.start()
        self.large_values.start(event.store.staged)
        self._sweep(event.store.namespaces_to_sweep)
        self.digests.start()
        return shared.pop_effects()

    def _on_excluded(self) -> None:
        """Stop leading, and become unready."""
        self.leadership.pause()
        self.readiness.on_excluded()

    # --- peers

    def _on_message(self, peer: NodeId, message: Message) -> None:
        state = self.shared.peers.get(peer)
        if state is None or state.is_refused:
            return
        match message:
            case Frame():
                if self.validation.accepts(peer, message):
                    self.anti_entropy.on_frame(peer, message)
            case Forward():
                self._on_forward(peer, message)
            case ForwardOutcome():
                self.forwarder.on_outcome(peer, message)
            case Digest():
                self._on_digest(peer, message)
            case Ack():
                if self.leadership.writer is not None:
                    self.leadership.writer.acks.on_ack(peer, message)
                    self.leadership.advance_handover()
            case Pull() | SnapshotRequest() | ChunkPull():
                self.shared.emit(Serve(peer, message))
            case PullEnd():
                self.anti_entropy.pulls.on_end(peer, message)
            case SnapshotPart():
                if self.validation.accepts(peer, message):
                    self.anti_entropy.snapshot.on_part(peer, message)
            case ChunkPart():
                self.large_values.pulls.on_part(peer, message)
            case ChunkMissing():
                self.large_values.on_missing(peer, message)
            case Roster(removed=True):
                self.members.leave()
            case Roster():
                self.members.on_roster(peer, message)
            case _:
                assert_never(message)

    def _on_digest(self, peer: NodeId, digest: Digest) -> None:
        state = self.shared.peers[peer]
        is_first = state.digest is None
        state.digest, state.digest_ns = digest, self.shared.now.uptime_ns
        if digest.clock_ms and not self.shared.leads:
            self.shared.clock.add_reading(digest.clock_ms, self.shared.now)
        self.validation.on_digest(peer, digest)
        was_leading = self.leadership.role is Role.LEADING
        self.leadership.on_digest(peer, digest)
        self.anti_entropy.on_digest(digest, is_first=is_first)
        self.readiness.on_digest(peer, digest)
        self.large_values.pulls.pull()
        if was_leading != (self.leadership.role is Role.LEADING):
            self.digests.send()
        if self.shared.is_leader(peer):
            self.digests.ack()

    def _on_peer_down(self, peer: NodeId) -> None:
        if self.shared.peers.pop(peer, None) is None:
            return
        self.forwarder.on_peer_down(peer)
        self.leadership.on_peer_down(peer)
        self.large_values.on_peer_down(peer)
        self.anti_entropy.on_peer_down(peer)

    # --- writes

    def _on_write(self, event: Write) -> None:
        bytes_used = write_bytes(event.operations)
        malformed = refuse_malformed(event.operations, bytes_used)
        if malformed is not None:
            self.shared.emit(Reply(event.request, malformed))
        elif self.shared.exclusion:
            message = f"{self.shared.exclusion}. Nothing was applied; reads still work"
            self.shared.emit(Reply(event.request, refused("no_leader", message)))
        elif self.leadership.writer is not None and self.leadership.takes_writes:
            write = SubmittedWrite(
                None,
                None,
                event.request,
                event.operations,
                event.deadline_ns,
                bytes_used,
                event.acknowledge,
            )
            self._submit(self.leadership.writer, write)
        else:
            self.forwarder.submit(event)

    def _on_forward(self, peer: NodeId, forward: Forward) -> None:
        bytes_used = write_bytes(forward.operations)
        outcome = refuse_malformed(forward.operations, bytes_used)
        writer = self.leadership.writer
        if outcome is not None:
            self.shared.send(peer, ForwardOutcome(forward.request, outcome))
        elif writer is None or not self.leadership.takes_writes:
            not_leading = refused(
                "no_leader",
                "the node that received the write takes no writes now: it is "
                f"{self.leadership.description}; nothing was applied",
            )
            self.shared.send(peer, ForwardOutcome(forward.request, not_leading))
        else:
            link = self.shared.peers[peer]
            operations = forward.operations
            self._submit(
                writer,
                SubmittedWrite(
                    peer,
                    link,
                    forward.request,
                    operations,
                    forward.deadline_ns,
                    bytes_used,
                    forward.acknowledge,
                ),
            )

    def _submit(self, writer: LeaderWriter, write: SubmittedWrite) -> None:
        if is_large(write.operations):
            self.large_values.writes.submit(writer, write)
        else:
            writer.submit(write)

    # --- the store

    def _on_persisted(self, ticket: int, result: BatchResult) -> None:
        shared = self.shared
        is_moved = result.vector != shared.vector
        is_new = result.bootstrapped != shared.bootstrapped
        was_leading = self.leadership.role is Role.LEADING
        own, before = self.leadership.writer, shared.vector
        shared.on_persisted(ticket, result)
        if own is not None and is_moved:
            own.acks.on_vector(before)
        self._sweep(result.namespaces_to_sweep)
        if result.namespaces_to_sweep:
            self.purge_schedule.on_deleted_namespace()
        if result.removed is not None or result.voters is not None:
            self.members.on_removed()
            self.large_values.lost.forget()
            if self.leadership.term is not None:
                self.leadership.term.closer.on_digest()  # close the logs of the removed members
        self.digests.ack()
        if result.pending is not None:
            self.large_values.pulls.on_pending()
            self.readiness.on_vector()
        if is_moved or result.pending is not None:
            self.held_replies.on_visible()
        if is_moved or is_new:
            self.leadership.on_vector()
            self.readiness.on_vector()
            self.digests.on_change()
        if is_new or was_leading != (self.leadership.role is Role.LEADING):
            self.digests.send()
        if result.voters is not None:
            self.digests.ensure_heartbeat()

    def _sweep(self, namespaces: tuple[NamespaceId, ...]) -> None:
        for namespace in namespaces:
            if namespace not in self._sweeping:
                self._sweeping[namespace] = True

                def done(_: BatchResult, swept: NamespaceId = namespace) -> None:
                    del self._sweeping[swept]

                def failed(_: str, swept: NamespaceId = namespace) -> None:
                    del self._sweeping[swept]
                    self.shared.set_timer("sweep", self._settings.digest_idle_ms, swept)

                self.shared.persist(
                    NamespaceSweep(namespace, NAMESPACE_SWEEP_ROWS_MAX), done, failed
                )

    # --- time

    def _on_timer(self, token: int) -> None:
        named = self.shared.pop_timer(token)
        if named is None:
            return  # this timer was replaced or dropped before it fired
        name, key = named
        if name in TIMERS:
            self.large_values.on_timer(name, key)
            if name == "chunk_retry" and self.leadership.writer is not None:
                self.large_values.lost.revert(self.leadership.writer)
            return
        match name:
            case "heartbeat":
                self.digests.on_heartbeat()
            case "digest":
                self.digests.on_timer()
            case "forward":
                self.forwarder.on_timer()
            case "hold":
                self.held_replies.on_timer()
            case "grace" | "pull" | "snapshot" | "rest":
                self.anti_entropy.on_timer(name, key)
            case "hear" | "ask" | "candidature" | "handover" | "open" | "settle" | "close":
                self.leadership.on_timer(name)
            case "roster" | "renewal" | "removed_link":
                self.members.on_timer(name, key)
            case "purge":
                self.purge_schedule.on_timer()
            case "contact":
                self.readiness.on_contact_timeout()
            case "restored":
                self.shared.clear_restored()
            case "copy":
                assert isinstance(key, bytes)
                self.copied_nodes.forget(NodeId(key))
            case _:
                assert isinstance(key, bytes)
                self._sweep((NamespaceId(key),))

    def check(self) -> None:
        """Assert what must hold between two events."""
        shared = self.shared
        assert shared.accepted.covers_vector(shared.vector), (
            "the accepted vector covers the durable one"
        )
        is_leading = self.leadership.role is Role.LEADING
        assert not is_leading or shared.is_leader(shared.me.node), "only the designated node leads"
        assert is_leading == (self.leadership.writer is not None), "only a leader has a writer"
        assert is_leading == shared.leads, "`leads` follows the role"
        assert shared.batches_in_flight() or shared.accepted == shared.vector, (
            "both vectors are equal when no batch is in flight"
        )
        assert shared.me.node not in shared.peers, "no node is its own peer"
        assert shared.bootstrapped or not shared.garbage.log_positions, (
            "a replica that is not bootstrapped has no log to trim"
        )
        self.anti_entropy.check()
        self.large_values.check()
