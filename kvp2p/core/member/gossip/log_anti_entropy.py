"""Anti-entropy: get the committed entries that this replica lacks, from any peer.

New entries are pushed to each member, but a member misses some when it is down, cut off or slow. So
members regularly exchange *digests*, short summaries with the position of their store
(`DigestSender`). If a digest shows a later position, the member waits a moment, because the entry
may be on its way. It then *pulls* the missing entries from a peer that has them, and asks another
peer if that one is silent. If no peer's log reaches back far enough, it takes a snapshot
(`snapshot_receiver.py`).

Keeps true
* One pull or one snapshot is in progress at a time [I9].
* Entries that are waiting for a slow line are not asked for again.

In and out: digests, committed entries and PullEnd in; Pull and this node's digests out.
`raft/log.py` applies the entries.
Source: Demers et al., *Epidemic Algorithms* (1987). Digests announce new entries, like the "I have"
messages of Plumtree (Leitao et al. 2007). One position stands for all of them.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Digest, Lane, Pull, PullEnd, PullResult
from kvp2p.core.ids import VERSION_ZERO, NodeId, Version
from kvp2p.core.limits import PULL_BYTES_MAX, WALL_MS_MAX
from kvp2p.core.member.garbage_collection.leader_clock import OFFSET_CHANGE_MS_MIN
from kvp2p.core.member.gossip.readiness import Readiness
from kvp2p.core.member.gossip.snapshot_receiver import SnapshotTransfer
from kvp2p.core.member.gossip.state_hashes import UNKNOWN_HASH
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.raft.election import Election
from kvp2p.core.member.raft.log import Log
from kvp2p.core.member.shared_state import MS, Peer, SharedState, Timer
from kvp2p.core.state.batches import NodeStateBatch

# An answer has at least one entry, whatever its size. So a limit of 1 byte asks for one entry.
_ONE_ENTRY = 1
_FRAGMENT_MS = 1_000  # the first fragment of an entry takes 0.55 s at 32 kbit/s
# The other peers that get a digest in each `digest_idle_ms`. `scripts/simulate --traffic` measures
# what they cost.
GOSSIP_PEERS = 2


@dataclass(slots=True)
class _OpenPull:
    peer: NodeId
    after: Version
    progress_ns: int  # when the latest useful entry arrived


class AntiEntropy:
    """Applies the committed entries of peers, and asks peers for missing ones."""

    def __init__(self, shared: SharedState, members: Membership, log: Log) -> None:
        self.shared = shared
        self.log = log
        self.snapshot = SnapshotTransfer(shared, members, log)
        # called with the last shared position if a peer's log has diverged
        self.on_forked: Callable[[Version], None] = lambda _: None
        self._pull: _OpenPull | None = None
        self._awaited = VERSION_ZERO  # a committed position that may be on its way here
        self._missing_ns = 0  # since when an awaited position has been missing
        self._is_resting = False  # the last pull brought nothing; wait for the timer GRACE

    def on_entry(self, peer: NodeId, entry: LogEntry) -> None:
        """Apply a committed entry. If there is a gap before it, pull the missing ones instead."""
        state = self.shared.peers[peer]
        pull = self._pull
        state.committed = max(state.committed, entry.position)
        before = self.log.applying
        self.log.receive(entry)
        if pull is not None and pull.peer == peer and self.log.applying > before:
            pull.progress_ns = self.shared.now.mono_ns
        elif entry.after > self.log.applying:
            self.pull(prefer=peer)

    def advance(self) -> None:
        """If a committed position is missing, pull it unless it arrives within a grace period."""
        shared, log = self.shared, self.log
        if log.committed <= log.applying or self._pull is not None:
            return
        if not shared.store.bootstrapped:
            self.pull()
        if not shared.has_timer(Timer.GRACE) and not log.is_copying:
            if self._awaited <= log.applying:
                self._missing_ns = shared.now.mono_ns
            self._awaited = log.committed
            shared.set_timer(Timer.GRACE, shared.settings.pull_grace_ms)

    def on_grace_over(self) -> None:
        """Pull the awaited position, unless it has arrived, or a fragment has just done so."""
        shared = self.shared
        self._is_resting = False
        peer, grace_ms = shared.upstream_peer(), shared.settings.pull_grace_ms
        began_ns = shared.now.mono_ns - grace_ms * MS
        is_quiet = peer is None or peer.silent_ms(Lane.DATA, began_ns, shared.now) >= grace_ms
        if peer is not None and peer.committed == self.log.applying:
            # Only other peers have reported the position. On a thin line, their short digests can
            # arrive well before the first fragment from the upstream.
            is_quiet = is_quiet and shared.now.mono_ns >= self._missing_ns + _FRAGMENT_MS * MS
        if self.log.applying < self._awaited and is_quiet:
            self.pull()

    def pull(self, prefer: NodeId | None = None, avoid: NodeId | None = None) -> None:
        """Pull the log from where this replica's copy ends, or else start a snapshot.

        The peer `prefer` is asked if it can serve the log: its latest entry has revealed a gap.
        `avoid` is asked only if no other can.
        """
        shared = self.shared
        log = self.log
        after = self.log.applying
        if self._pull or self._is_resting or log.is_copying or log.is_paused or shared.leads:
            return
        if prefer is None and self._is_backlog_arriving():
            return  # the missing entries are probably among them; otherwise they will show the gap
        sources = [
            node
            for node, digest in shared.digests()
            if digest.bootstrapped
            and (peer := shared.peers[node]).committed > after >= digest.log_start
            and (peer.trimmed_at is None or peer.trimmed_at < after)
        ]
        if not sources or not shared.store.bootstrapped or after < shared.store.gc_horizon:
            self.snapshot.start()
            return
        source = prefer if prefer and prefer in sources else shared.choose_source(sources, avoid)
        self._pull = _OpenPull(source, after, shared.now.mono_ns)
        shared.set_timer(Timer.PULL, shared.settings.pull_timeout_ms)
        shared.send(source, Pull(after, _ONE_ENTRY if shared.disk_full_reason else PULL_BYTES_MAX))

    def _is_backlog_arriving(self) -> bool:
        """Return whether the next entries of the upstream may be waiting for the line.

        Its own digests pass its entries only inside one of them. Those of other peers always may.
        """
        peer = self.shared.upstream_peer()
        if peer is None or not peer.incomplete:
            return False
        return Lane.DATA in peer.incomplete or peer.committed <= self.log.applying

    def on_pull_end(self, peer: NodeId, end: PullEnd) -> None:
        """Pull the rest, from this peer or from another one."""
        pull = self._pull
        if pull is None or pull.peer != peer:
            return
        self._end_pull()
        if end.result is PullResult.FORKED:
            if end.upto < pull.after:
                self.on_forked(end.upto)
            return
        if end.result is PullResult.TRIMMED:
            self.shared.peers[peer].trimmed_at = end.upto
        elif self.log.applying <= pull.after:
            # The peer has not applied the entries yet, or this node's disk does not keep up.
            self._is_resting = True
            self._awaited = self.log.committed
            self.shared.set_timer(Timer.GRACE, self.shared.settings.pull_grace_ms)
        self.pull()

    def on_pull_timeout(self) -> None:
        """Ask another peer if this one has sent nothing useful for too long."""
        shared, pull = self.shared, self._pull
        assert pull is not None, "the timer ends with the pull"
        silent_ms = shared.peers[pull.peer].silent_ms(Lane.DATA, pull.progress_ns, shared.now)
        left_ms = shared.settings.pull_timeout_ms - silent_ms
        if left_ms > 0:
            shared.set_timer(Timer.PULL, left_ms)
        else:
            self._end_pull()
            self.pull(avoid=pull.peer)

    def on_peer_down(self, peer: NodeId) -> None:
        """Move a pull or a snapshot of a closed link to another peer."""
        self.snapshot.on_peer_down(peer)
        if self._pull is not None and self._pull.peer == peer:
            self._end_pull()
            self.pull()

    def _end_pull(self) -> None:
        self._pull = None
        self.shared.drop_timer(Timer.PULL)

    def check(self) -> None:
        assert self._pull is None or self._pull.peer in self.shared.peers, "a pull has its link"
        self.snapshot.check()


class DigestSender:
    """Tells the peers the state of this node.

    A peer takes the position of a digest as committed, so a digest has only durable positions [I5].

    The peers that depend on digests (`_depends`) get one every `digest_busy_ms` while data changes,
    and every `digest_idle_ms` otherwise. The others take turns, GOSSIP_PEERS in each
    `digest_idle_ms`. So only the leader's traffic grows with the number of members. All peers get a
    digest at once when the term, the leader or the route changes.
    """

    def __init__(
        self, shared: SharedState, election: Election, readiness: Readiness, clock_offset_ms: int
    ) -> None:
        self.shared = shared
        self.election = election
        self.readiness = readiness
        self._dependent: set[NodeId] = set()  # the peers that depended on the last round
        self._gossip_at_ns = 0
        self._last_in_turn = shared.me.node
        self._clock_offset_ms: int | None = clock_offset_ms
        self._changed_ns = 0  # when this node's data has last changed

    def start(self) -> None:
        """Start the timer."""
        self.shared.set_timer(Timer.DIGEST, self.shared.settings.digest_busy_ms)

    def send(self, peers: Iterable[NodeId]) -> None:
        """Send a digest to connected peers."""
        shared = self.shared
        store = self.shared.store
        leader = self.election.leader
        digest = Digest(
            epoch=store.epoch,
            position=shared.position,
            last=store.tail.last,
            uncovered=store.uncovered,
            log_start=store.log_start,
            state_hash=UNKNOWN_HASH
            if store.has_lost_rows
            else store.state_hash.to_bytes(16, "big"),
            bootstrapped=store.bootstrapped,
            disk=shared.disk,
            term=shared.term,
            leader=shared.leader,
            serves=self.election.serves,
            wall_ms=shared.now.wall_ms,
            clock_ms=shared.clock_ms() if shared.leads or shared.clock.is_known else 0,
            clock_term=shared.clock.term,
            has_room=shared.leader_has_room() if leader is None else leader.has_room,
            route=shared.route,
            lag_ms=min(self.readiness.lag_ms(), WALL_MS_MAX),
            ackable=VERSION_ZERO if shared.disk_full_reason else self.election.log.ackable,
        )
        for peer in peers:
            shared.send(peer, digest)

    def on_change(self) -> None:
        """Send digests more often, because this node's data has changed."""
        was_busy = self._is_busy()
        self._changed_ns = self.shared.now.mono_ns
        if not was_busy:
            self.start()

    def _is_busy(self) -> bool:
        return self.shared.now.mono_ns - self._changed_ns < self.shared.settings.busy_ms * MS

    def _depends(self, node: NodeId, peer: Peer) -> bool:
        """Return whether a peer needs each digest of this node."""
        shared, digest = self.shared, peer.digest
        return (
            shared.leads
            or node == shared.upstream
            or (shared.is_voter and node in shared.other_voters)
            # Without a leader, nodes need each other's state: to catch up, or to start an epoch.
            or shared.route is None
            or digest is None
            or digest.route is None
            or digest.transit_peer == shared.me.node
            or not digest.is_covered  # it needs peers that are far enough for a snapshot
            or peer.diverged
        )

    def _next_round(self) -> list[NodeId]:
        """Return the peers that get a digest now."""
        shared, earlier = self.shared, self._dependent
        self._dependent = {node for node, peer in shared.peers.items() if self._depends(node, peer)}
        # One more digest shows a peer that the reason has ended, such as a different state hash.
        chosen = self._dependent | earlier
        if shared.now.mono_ns >= self._gossip_at_ns:
            self._gossip_at_ns = shared.now.mono_ns + shared.settings.digest_idle_ms * MS
            last = self._last_in_turn
            others = sorted(shared.peers.keys() - chosen, key=lambda node: (node <= last, node))
            for node in others[:GOSSIP_PEERS]:
                chosen.add(node)
                self._last_in_turn = node
        return [node for node in shared.peers if node in chosen]

    def on_timer(self) -> None:
        """Send a round of digests."""
        shared, settings = self.shared, self.shared.settings
        if not shared.is_digest_due:
            self.send(self._next_round())
        shared.set_timer(
            Timer.DIGEST, settings.digest_busy_ms if self._is_busy() else settings.digest_idle_ms
        )
        self.readiness.store_current_time()
        self._store_clock_offset()

    def _store_clock_offset(self) -> None:
        """Store the leader's clock minus this node's wall clock, if that has changed.

        The next start needs it, and so do programs that only read the data file.
        """

        def failed(_: str) -> None:
            self._clock_offset_ms = None  # the next round retries

        shared, stored_ms = self.shared, self._clock_offset_ms
        offset_ms = shared.clock.offset_ms(shared.now)
        is_stored = stored_ms is not None and abs(offset_ms - stored_ms) <= OFFSET_CHANGE_MS_MIN
        if shared.clock.is_known and not is_stored:
            self._clock_offset_ms = offset_ms
            shared.persist(NodeStateBatch(clock_offset_ms=offset_ms), failed=failed)
