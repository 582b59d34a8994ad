"""Epochs: leading without a majority, and the way back to one cluster.

Raft stops when a majority of the voters is lost for good. An operator can then force one node to
lead: an *unclean leader election*. That node may lack committed writes, and the old cluster may
still run behind a partition. So the node starts a new log with a random id, an *epoch*. The *fork*
is the last position that both logs share. Before it forks, the node fetches what its peers have,
their tails included. The only voter does the same by itself if its disk was replaced by an older
copy.

Two epochs are never merged. A split brain ends when the nodes of one side *rejoin*: they change to
the other epoch. A node first saves the rows that it loses in its *journal*, for the operator.

Keeps true [I11]
* Nodes of different epochs exchange neither rows nor terms. A node closes all its links before it
  changes its epoch, so both ends of a link keep their epochs while it lasts.
* A node changes to another epoch by itself only if it has no leader, and no data that the other
  epoch lacks. Otherwise it needs an operator's command.
* A node takes a new disk id with each epoch, because it forgets its term and its tail.

In and out: digests and admin commands in; `ForkBatch`, `JournalBatch` and `EpochBatch` out.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.messages import Digest, TailEntry, TailPull
from kvp2p.core.data.operations import Ending, Outcome, refused, unknown
from kvp2p.core.ids import EPOCH_BYTES, VERSION_ZERO, DiskId, EpochId, NodeId, Version, version_term
from kvp2p.core.limits import TERM_MAX
from kvp2p.core.member.events import Disconnect, ForceLeader, ForgetJournal, Rejoin, Reply
from kvp2p.core.member.garbage_collection.leader_clock import LeaderClock
from kvp2p.core.member.gossip.repair import Repair, RepairState
from kvp2p.core.member.gossip.state_hashes import UNKNOWN_HASH
from kvp2p.core.member.raft.election import Election
from kvp2p.core.member.shared_state import SharedState, Timer
from kvp2p.core.state.batches import BatchResult, EpochBatch, ForkBatch, JournalBatch, JournalTrim
from kvp2p.core.state.store_port import TermVote


@dataclass(slots=True)
class _Fetch:
    """Before a fork, this node fetches what its peers have, until that makes no more progress."""

    progress: object = None
    is_over: bool = False
    asked: set[NodeId] = field(default_factory=set)  # the peers that have got a TailPull


class Epochs:
    """Starts and changes epochs."""

    def __init__(self, shared: SharedState, election: Election, repair: Repair) -> None:
        self.shared = shared
        self.election = election
        self.repair = repair
        self.log = election.log
        self.members = election.members
        self.on_changed: Callable[[], None] = lambda: None
        self.is_changing = False  # all links stay closed meanwhile
        self._store_change: Callable[[], None] | None = None  # runs when the log is idle
        self._fetch: _Fetch | None = None
        self._request: int | None = None  # the admin command in progress

    @property
    def waiting(self) -> str:
        """Return what the only voter waits for after its disk went back, or "".

        The text completes the sentence "this node is …".
        """
        if not self._has_old_disk() or self._fetch is not None or self.is_changing:
            return ""
        return (
            "waiting for a peer that has the cluster's data, because the node's own data directory "
            "was made by restore, is a copy, or has lost writes by damage. If there is no such "
            "peer, run `kvp2p leader force`"
        )

    def _has_old_disk(self) -> bool:
        """Return whether this node is the only voter, but with another disk than it has now."""
        shared = self.shared
        # Until its snapshot has ended, a node that has rejoined has the voters of its old epoch.
        return (
            not shared.is_voter
            and shared.store.bootstrapped
            and shared.voters.is_alone(shared.me.node)
        )

    def has_more_than(self, epoch: Epoch, last: Version) -> bool:
        """Return whether another epoch may lack this node's rows, or its log up to `last`."""
        store = self.shared.store
        return not all(
            epoch.includes(store.epoch, position) for position in (last, store.uncovered)
        )

    # --- peers of other epochs

    def on_foreign_digest(self, peer: NodeId, digest: Digest, *, is_first: bool) -> None:
        """Change to the epoch of a peer if nothing is lost by that. Otherwise report the peer."""
        shared = self.shared
        if self._may_join(digest):
            self._change(lambda: self._store_epoch(digest.epoch))
        elif is_first and digest.bootstrapped:
            shared.notice(
                "other_epoch",
                "error",
                peer=self.members.name_of(peer),
                epoch=shared.store.epoch.id.hex(),
                peer_epoch=digest.epoch.id.hex(),
                advice="the two nodes exchange no data; see `kvp2p status`",
            )

    def _may_join(self, digest: Digest) -> bool:
        shared, election = self.shared, self.election
        if self._fetch is not None or not digest.bootstrapped:
            return False
        if self.has_more_than(digest.epoch, self.log.last):
            return False
        if not shared.store.bootstrapped:
            # A new node has no rows. One that has rejoined must not return to the epoch it left.
            is_new = shared.store.uncovered == VERSION_ZERO
            return is_new and not any(digest.bootstrapped for _, digest in shared.digests())
        has_leader = shared.leads or any(digest.serves for _, digest in shared.digests())
        if has_leader or shared.transit_peer is not None:
            return False
        if shared.voters.is_alone(shared.me.node):  # it has not begun to lead, and must not
            return digest.leader not in (None, shared.me.node)
        # Wait for an election first. An epoch without a leader may be waiting for this node, if it
        # was the only voter there, and was restored from an older backup.
        return (
            (digest.leader is not None or digest.position > shared.position)
            and election.silent_ms() > shared.settings.election_timeout_ms
            and not shared.voters.is_majority(shared.connected_voter_ids())
        )

    def on_forked_log(self, shared_upto: Version) -> None:
        """Leave the epoch, because a peer's log has diverged, at the latest after a position.

        The disk of the only voter went back, and it has led again without noticing. This node keeps
        its data in an epoch of its own, until an operator decides.
        """
        self.shared.notice("log_forked", "error", after=shared_upto.hex())
        own = self.shared.store.epoch.forked(self._new_epoch_id(), shared_upto)
        self._change(lambda: self._store_epoch(own, is_own=True))

    def rejoin(self, command: Rejoin) -> None:
        """Change to the epoch of a peer, as an operator has commanded, or reject the command."""
        shared = self.shared
        name = self.members.name_of(command.peer)
        peer = shared.peers.get(command.peer)
        outcome = self._refusal() or self._lost_rows_refusal(peer.foreign if peer else None)
        if outcome is None and peer is not None and peer.foreign and peer.foreign.bootstrapped:
            self._request = command.request
            self._change(partial(self._rejoin, peer.foreign))
            return
        if peer is not None and peer.digest is not None:
            outcome = outcome or Outcome(Ending.ACKED)  # it has that epoch already
        reason = f"this node cannot reach {name}, or {name} has not received its cluster's data yet"
        shared.emit(Reply(command.request, outcome or refused("unavailable", reason)))

    def _lost_rows_refusal(self, theirs: Digest | None) -> Outcome | None:
        """Refuse to give up this node's data for a snapshot that may never end [I12].

        Each member of that epoch counts, because the others may wait for its rows themselves.
        A node that needs no snapshot may rejoin. It may even have the lost rows.
        """
        if theirs is None or not self.has_more_than(theirs.epoch, self.shared.position):
            return None
        for node, peer in self.shared.peers.items():
            digest = peer.foreign
            if digest and digest.epoch.id == theirs.epoch.id and digest.state_hash == UNKNOWN_HASH:
                return refused(
                    "bad_request",
                    f"{self.members.name_of(node)} has lost rows by damage, so its epoch may be "
                    "unable to send all data. Run `kvp2p scrub` there, and retry after the repair. "
                    "If no peer has a lost row, write or delete its key there. "
                    "Or keep this node's epoch, and rejoin the others",
                )
        return None

    def _rejoin(self, theirs: Digest) -> None:
        shared, epoch = self.shared, theirs.epoch
        if not self.has_more_than(epoch, shared.position):
            self._store_epoch(epoch)
            return
        # The peer may be behind the fork, and no other node of its epoch may be left.
        kept = min(shared.store.epoch.shared_upto(epoch), theirs.position)
        shared.persist(
            JournalBatch(kept),
            lambda _: self._store_epoch(epoch, discards_after=kept),
            self._on_failed,
        )

    def forget_journal(self, command: ForgetJournal) -> None:
        """Remove rows from the journal, because an operator has dealt with them."""

        def answer(outcome: Outcome) -> None:
            self.shared.emit(Reply(command.request, outcome))

        self.shared.persist(
            JournalTrim(command.upto),
            lambda _: answer(Outcome(Ending.ACKED)),
            lambda reason: answer(refused("disk_full", reason)),
        )

    # --- starting an epoch

    def force(self, command: ForceLeader) -> None:
        """Lead without a majority, as an operator has commanded, or reject the command."""
        outcome = Outcome(Ending.ACKED) if self.election.serves else self._force_refusal()
        if outcome is not None:
            self.shared.emit(Reply(command.request, outcome))
            return
        self._request = command.request
        self._fetch = self._fetch or _Fetch()
        self._suspend()

    def _refusal(self) -> Outcome | None:
        if self.shared.is_stopping or self.shared.exclusion:
            return refused("bad_request", self.shared.exclusion or "this node is stopping")
        if self._request is not None or self.is_changing:
            return refused("bad_request", "this node is already changing its epoch")
        return None

    def _force_refusal(self) -> Outcome | None:
        shared, limit_ms = self.shared, self.shared.settings.leader_skew_ms_max
        skew_ms = shared.peers_skew_ms() or 0
        if not shared.store.bootstrapped:
            return refused("bad_request", "this node has not received the cluster's data yet")
        if abs(skew_ms) > limit_ms:
            # With a wrong clock, the new leader would issue wrong stamps and expiry times. These
            # would stay wrong even after the clock is corrected.
            where = "behind" if skew_ms > 0 else "ahead of"
            return refused(
                "bad_request",
                f"this node's wall clock is {abs(skew_ms)} ms {where} its peers' clocks; the limit "
                f"is {limit_ms} ms. Correct the clocks first",
            )
        return self._refusal() or self._term_refusal() or self._leader_refusal()

    def _term_refusal(self) -> Outcome | None:
        """Refuse a fork unless two terms are left: one for its entry, and one to lead in."""
        newest = max(self.log.last, self.shared.store.uncovered)
        if max(self.shared.term, version_term(newest)) < TERM_MAX - 1:
            return None
        return refused("bad_request", f"the last term, {TERM_MAX}, is already used")

    def _leader_refusal(self) -> Outcome | None:
        shared, leader = self.shared, self.shared.leader
        # A non-voter gets no heartbeats. It hears the leader only when a digest arrives.
        silent_ms = self.election.silent_ms()
        silent_ms -= 0 if shared.is_voter else shared.settings.digest_idle_ms
        is_heard = leader in shared.peers and silent_ms < shared.settings.check_quorum_ms
        if leader is None or not (is_heard or shared.transit_peer is not None):
            return None
        return refused(
            "bad_request",
            f"{self.members.name_of(leader)} leads and takes writes. To replace it without losing "
            "writes, use `kvp2p leader move`",
        )

    def advance(self) -> None:
        """Take the next step of a fork or a change. Call this after each event."""
        if self.is_changing:
            pass
        elif self._fetch is not None:
            self._advance_fetch(self._fetch)
        elif self._request is not None:
            if self.election.serves:
                self._end(None)
            elif refusal := self._refusal_to_go_on():
                self._end(unknown(f"{refusal.message}. Its new epoch is stored, so it may lead"))
        elif self._has_old_disk() and self._has_source() and not self._refusal_to_go_on():
            self._fetch = _Fetch()
            self._suspend()
            self._advance_fetch(self._fetch)
        if self._store_change is not None and self.log.is_idle:
            store_change, self._store_change = self._store_change, None
            store_change()

    def _has_source(self) -> bool:
        return any(digest.bootstrapped for _, digest in self.shared.digests())

    def _refusal_to_go_on(self) -> Outcome | None:
        if self.shared.is_stopping or self.shared.exclusion:
            return self._refusal()
        return self._term_refusal() or self._leader_refusal()

    def _advance_fetch(self, fetch: _Fetch) -> None:
        shared, store = self.shared, self.shared.store
        refusal = self._refusal_to_go_on()
        is_wanted = self._request is not None or (self._has_old_disk() and self._has_source())
        if refusal is not None or not is_wanted:
            self._end(refusal)  # there is a leader after all, other voters, or no peer any more
            return
        progress = (self.log.last, store.state_hash, shared.pending.wanted)
        if progress != fetch.progress:
            fetch.progress = progress
            fetch.is_over = False
            shared.set_timer(Timer.FORK, shared.settings.first_contact_ms)
        peers = [(digest.last, node) for node, digest in shared.digests() if digest.bootstrapped]
        last, best = max(peers, default=(VERSION_ZERO, shared.me.node))
        is_behind = any(digest.position > shared.position for _, digest in shared.digests())
        if last > self.log.last and not is_behind and best not in fetch.asked:
            # A write may have been acknowledged although it is only in that tail.
            fetch.asked.add(best)
            shared.send(best, TailPull())
        lacks_rows = is_behind or last > self.log.last or not shared.is_covered
        has_all = not peers or not (lacks_rows or shared.pending.since)
        is_damaged = store.has_lost_rows or self.repair.chunks.damaged
        if peers and is_damaged and self.repair.state is RepairState.RUNNING:
            return  # after the fork, no peer might be left to send the lost rows [I12]
        if fetch.is_over or (has_all and self.election.has_had_contact):
            self._fork()

    def on_fork_timeout(self) -> None:
        """Stop waiting for what peers have."""
        if self._fetch is not None:
            self._fetch.is_over = True

    def on_tail_pull(self, peer: NodeId) -> None:
        """Send this node's tail to a peer that is about to start an epoch."""
        for entry in self.shared.store.tail.entries:
            self.shared.send(peer, TailEntry(entry))

    def on_tail_entry(self, peer: NodeId, message: TailEntry) -> None:
        """Append an entry of the peer with the newest log, as if that peer led."""
        if self._fetch is not None and peer in self._fetch.asked:
            self.election.follower.receive(peer, message.entry)

    # --- storing another epoch

    def _suspend(self) -> None:
        self.election.is_suspended = True
        self.election.resign("this node is changing its epoch")

    def _change(self, store_change: Callable[[], None]) -> None:
        """Close all links. Call `store_change` when nothing of the old epoch is under way."""
        self.is_changing = True
        self._store_change = store_change
        self._fetch = None
        self._suspend()
        self.election.follower.reset()
        for peer in self.shared.peers:
            self.close_link(peer)

    def close_link(self, peer: NodeId) -> None:
        """Close a link, and ignore what still arrives over it."""
        state = self.shared.peers[peer]
        state.is_refused = True
        state.digest = None
        state.foreign = None
        self.shared.emit(Disconnect(peer, "this node is changing its epoch"))

    def _new_epoch_id(self) -> EpochId:
        return EpochId(self.shared.random.randbytes(EPOCH_BYTES))

    def _fork(self) -> None:
        # Do this while the links are open: the peers' clocks may show that this one is wrong [C22].
        clock = self.shared.clock_for_fork()
        self._change(partial(self._store_fork, clock))

    def _store_fork(self, clock: LeaderClock) -> None:
        shared = self.shared
        if (refusal := self._term_refusal()) is not None:  # the last batch has brought that term
            self.is_changing = False
            self._end(refusal)
            return
        disk = shared.random_disk()

        def done(_: BatchResult) -> None:
            shared.clock = clock
            # An admin command is answered when this node takes writes.
            self._on_stored(disk, TermVote(version_term(shared.position), shared.me.node))

        batch = ForkBatch(self._new_epoch_id(), disk, clock.read(shared.now))
        shared.persist(batch, done, self._on_failed)

    def _store_epoch(
        self, epoch: Epoch, *, discards_after: Version | None = None, is_own: bool = False
    ) -> None:
        shared = self.shared
        disk = shared.random_disk()

        def done(_: BatchResult) -> None:
            if not is_own:
                shared.clock.distrust()
            self._on_stored(disk, TermVote(version_term(shared.position)))
            self._end(None)
            if is_own and self._has_old_disk():
                self._fork()  # the only voter goes on leading

        shared.persist(EpochBatch(epoch, disk, discards_after, is_own), done, self._on_failed)

    def _on_stored(self, disk: DiskId, term_vote: TermVote) -> None:
        shared, epoch = self.shared, self.shared.store.epoch
        shared.disk = disk
        self.is_changing = False
        self.election.is_suspended = False
        shared.set_voters(shared.stored_voters)
        self.log.on_new_epoch()
        self.election.on_new_epoch(term_vote)
        self.on_changed()
        shared.notice(
            "epoch_changed",
            "warning" if shared.store.bootstrapped or shared.store.journal_size else "info",
            epoch=epoch.id.hex(),
            fork=max(epoch.forks, default=VERSION_ZERO).hex(),
            journal_rows=shared.store.journal_size,
        )

    def _on_failed(self, reason: str) -> None:
        self.is_changing = False
        self._end(refused("disk_full", f"the new epoch could not be stored: {reason}"))

    def _end(self, refusal: Outcome | None) -> None:
        """Answer the admin command, if there is one, and allow elections again."""
        request = self._request
        self._request = None
        self._fetch = None
        self.election.is_suspended = False
        if request is not None:
            self.shared.emit(Reply(request, refusal or Outcome(Ending.ACKED)))
