"""State that all parts of a member machine share: clocks, timers, effects, peers and the store.

The machine does no I/O. So a part that wants to send a message, set a timer or store a batch calls
`SharedState`, which collects these requests as effects for the host. A timer gets a token, and a
batch gets a ticket. When the host reports one of them back, `SharedState` finds its timer, or calls
the callback of its batch. This module has no rules of the protocol.

Keeps true
* Effects leave in the order in which they were made.
* Setting a timer again makes its old token invalid, so the host need not cancel timers.
* `store` and `position` describe what is durable.
"""

import heapq
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Protocol

from kvp2p.core.data.messages import Digest, Lane, LaneFragment, Member, Message
from kvp2p.core.data.voters import VoterId, Voters
from kvp2p.core.ids import DISK_BYTES, VERSION_ZERO, DiskId, NodeId, Now, Version, version_term
from kvp2p.core.limits import LEADER_CLOCK_MS_MAX
from kvp2p.core.member.events import Effect, Notice, Persist, Send, SetTimer
from kvp2p.core.member.garbage_collection.leader_clock import LeaderClock, majority_time_ms
from kvp2p.core.member.garbage_collection.settled_time import SettledTime
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.batches import Batch, BatchResult, NodeStateBatch, StoreSummary

MS = 1_000_000  # nanoseconds in a millisecond
_ROOM_PROBE_MS = 1_000  # guess


class Timer(Enum):
    """The timers of the machine. `MemberMachine` says which part handles each."""

    ELECTION = auto()  # ask for votes
    HEARTBEAT = auto()
    COMMIT = auto()  # announce the commit position
    HANDOVER = auto()  # give up a handover
    CONTACT = auto()  # stop waiting for the first digest of a peer
    FORK = auto()  # stop waiting for what peers have, and start a new epoch
    DIGEST = auto()
    ROUTE = auto()  # choose a transit peer again
    GRACE = auto()  # pull what a peer has reported, unless it has arrived
    PULL = auto()  # ask another peer
    SNAPSHOT = auto()  # start over
    REPAIR = auto()  # end a round of a repair, or give up its source
    APPLY = auto()  # apply entries again after the disk was full
    ROOM = auto()  # find out whether the full disk has room again
    FORWARD = auto()  # deadlines of forwarded writes
    TRANSIT = auto()  # deadlines of writes in transit
    HOLD = auto()  # deadlines of held replies
    PURGE = auto()
    SWEEP = auto()  # key: a namespace
    ROSTER = auto()  # store the roster again
    DISK_ID = auto()  # store the disk id again
    RENEWAL = auto()  # raise this node's incarnation
    REMOVED_LINK = auto()  # key: a removed peer
    COPY = auto()  # key: a peer; end its report of a copied node
    QUESTION = auto()  # key: the number of a question; forget it
    LARGE_WRITE = auto()  # deadlines of writes that wait for chunks
    RELEASE = auto()  # release chunks again
    UPLOAD = auto()  # key: an upload; stop waiting for a next hop
    LOST_UPLOAD = auto()  # key: a staging; release the chunks of an upload whose link has closed
    CHUNK = auto()  # key: a chunk; ask another peer
    CHUNK_RETRY = auto()
    CHUNK_SLOT = auto()  # key: a number; end the pause after a pull
    CHUNK_DISK = auto()


class Random(Protocol):
    """The host's randomness: `random.Random(seed)` in the simulator, `SystemRandom()` in a node."""

    def randbytes(self, n: int, /) -> bytes: ...

    def random(self) -> float: ...


@dataclass(slots=True)
class Peer:
    """A peer with an open link."""

    digest: Digest | None = None  # the latest digest, if the peer has this node's epoch
    foreign: Digest | None = None  # the latest digest, if it has another one
    digest_ns: int = 0  # when it arrived, as `Now.uptime_ns`
    committed: Version = VERSION_ZERO  # the peer has the log up to here, or soon will
    # the latest position after which the peer could not serve the log
    trimmed_at: Version | None = None
    diverged: bool = False
    is_refused: bool = False  # the link is being closed; ignore what still arrives
    is_ahead_reported: bool = False  # its stamps are far in the future, and the log says so
    incomplete: set[Lane] = field(default_factory=set)  # lanes with only a part of a message
    fragment_ns: dict[Lane, int] = field(default_factory=dict)  # each lane's last fragment
    # the rate at which it has last pulled an upload of this node; 0 if unknown
    upload_bytes_per_ms: float = 0.0

    def on_fragment(self, fragment: LaneFragment, now: Now) -> None:
        """Record that a part of a message has arrived."""
        self.fragment_ns[fragment.lane] = now.mono_ns
        if fragment.is_last:
            self.incomplete.discard(fragment.lane)
        else:
            self.incomplete.add(fragment.lane)

    def silent_ms(self, lane: Lane, since_ns: int, now: Now) -> int:
        """Return for how long an answer in `lane` has made no progress since `since_ns`.

        Fragments of this lane and of more urgent ones are progress: the answer may be behind them.
        An incomplete message needs no timeout, because its link ends if it stands still.
        """
        if any(busy <= lane for busy in self.incomplete):
            return 0
        times_ns = [at_ns for busy, at_ns in self.fragment_ns.items() if busy <= lane]
        return (now.mono_ns - max([since_ns, *times_ns])) // MS

    def skew_ms(self, now: Now) -> int | None:
        """Return the peer's wall clock minus this node's, or None before the first digest.

        The true difference is greater by the time that the digest was on its way.
        """
        if self.digest is None:
            return None
        return self.digest.wall_ms + (now.uptime_ns - self.digest_ns) // MS - now.wall_ms


@dataclass(slots=True)
class _Ticket:
    done: Callable[[BatchResult], None]
    failed: Callable[[str], None]
    sent_ns: int


class SharedState:
    """The state of one member machine."""

    def __init__(
        self, settings: ReplicaSettings, random: Random, store: StoreSummary, me: Member, now: Now
    ) -> None:
        self.settings = settings
        self.random = random
        self.now = now
        self.me = me
        self.effects: list[Effect] = []
        self.store = store.state
        self.position = store.state.tail.position
        self.pending = store.pending
        self.clock = LeaderClock(store.clock_offset_ms, now, settings.leader_skew_ms_max)
        self._stored_ms = store.current_ms  # a time of that clock before this start
        self.settled = SettledTime(store.current_ms, now, settings.leader_skew_ms_max)
        # `raft/election.py` changes the next four. `leader` is the node that leads in `term`, if
        # known.
        self.term = store.term_vote.term
        self.voted_for = store.term_vote.voted_for
        self.leader: NodeId | None = None
        self.leads = False
        # `membership/route_to_leader.py` changes the next two: the peer through which this node
        # reaches the leader if it has no link to it, and the whole route as `Digest.route` has it.
        self.transit_peer: NodeId | None = None
        self.route: tuple[NodeId, ...] | None = None
        newest_term = version_term(max(store.state.tail.last, store.state.uncovered))
        if newest_term > self.term:
            self.term = newest_term
            self.voted_for = None
        self.disk = store.disk
        self.stored_voters = store.voters  # they are committed
        self.set_voters(store.voters)
        self.removals = store.removed  # the members that an operator has removed
        self.no_vote = store.no_vote  # the members that the leader never makes voters
        self.cluster_settings = store.settings
        self.is_digest_due = False  # all peers get a digest at the end of this event
        self.confirmed_ns = 0  # when a majority last confirmed this node as its leader; monotonic
        self.peers: dict[NodeId, Peer] = {}
        self.is_stopping = False
        self.full_share_refusals = 0  # of writes with idempotency keys, for a metric
        # Why this node takes no part in the cluster: another process runs with its id, or an
        # operator has removed it. Otherwise "".
        self.exclusion = ""
        # why the disk is full, or ""
        self.disk_full_reason = ""
        self._armed: dict[tuple[Timer, object], int] = {}
        self._timers: dict[int, tuple[Timer, object]] = {}
        self._tickets: dict[int, _Ticket] = {}
        self._next_token = 1
        self._next_ticket = 1

    def choose[Item](self, items: Sequence[Item]) -> Item:
        return items[int(self.random.random() * len(items))]

    def choose_source(self, peers: Sequence[NodeId], avoid: NodeId | None = None) -> NodeId:
        """Choose the peer to ask for data: the upstream if possible, and `avoid` only if necessary.

        The upstream sends the new entries too. So one link carries everything, and its priorities
        hold. Any other peer might be behind a thin line.
        """
        others = [peer for peer in peers if peer != avoid] or peers
        upstream = self.upstream
        return upstream if upstream is not None and upstream in others else self.choose(others)

    # --- effects

    def emit(self, effect: Effect) -> None:
        """Add an effect to those that `handle` returns."""
        self.effects.append(effect)

    def send(self, peer: NodeId, message: Message) -> None:
        """Send a message to a connected peer. A refused peer gets nothing."""
        assert peer in self.peers, "messages go to connected peers"
        if not self.peers[peer].is_refused:
            self.effects.append(Send(peer, message))

    def notice(self, kind: str, level: str = "info", **fields: object) -> None:
        """Log an event for the operator."""
        self.effects.append(Notice(kind, level, fields))

    def pop_effects(self) -> list[Effect]:
        """Return the effects made so far, and start a new list."""
        effects, self.effects = self.effects, []
        return effects

    # --- timers

    def set_timer(self, name: Timer, after_ms: float, key: object = None) -> None:
        """Set the timer (name, key); it replaces an earlier one of the same name and key."""
        token, self._next_token = self._next_token, self._next_token + 1
        replaced = self._armed.get((name, key), 0)
        if replaced:
            del self._timers[replaced]
        self._armed[name, key] = token
        self._timers[token] = (name, key)
        self.effects.append(SetTimer(token, self.now.mono_ns + int(after_ms * MS), replaced))

    def drop_timer(self, name: Timer, key: object = None) -> None:
        """Remove a timer. The host still fires it, but the machine then ignores its token."""
        token = self._armed.pop((name, key), None)
        if token is not None:
            del self._timers[token]

    def has_timer(self, name: Timer, key: object = None) -> bool:
        return (name, key) in self._armed

    def pop_timer(self, token: int) -> tuple[Timer, object] | None:
        """Return (name, key) of a timer that has fired, or None if it was replaced or dropped."""
        named = self._timers.pop(token, None)
        if named is not None:
            del self._armed[named]
        return named

    # --- the store

    def persist(
        self,
        batch: Batch,
        done: Callable[[BatchResult], None] = lambda _: None,
        failed: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Send a batch to the store. When the batch has ended, `done` or `failed` is called."""
        ticket, self._next_ticket = self._next_ticket, self._next_ticket + 1
        self._tickets[ticket] = _Ticket(done, failed, self.now.uptime_ns)
        self.effects.append(Persist(ticket, batch))

    def on_persisted(self, ticket: int, result: BatchResult) -> None:
        """Record the new state of the store. Then continue the batch, or call its callback."""
        waiting = self._tickets.pop(ticket)
        self.store, self.position = result.state, result.state.tail.position
        if result.pending is not None:
            self.pending = result.pending
        if result.voters is not None:
            self.stored_voters = result.voters
        if result.removed is not None:
            self.removals = result.removed
        if result.no_vote is not None:
            self.no_vote = result.no_vote
        if result.settings is not None:
            self.cluster_settings = result.settings
        if result.is_full:
            self._on_full(self.disk_full_reason or "only the reserve of the disk is left")
        elif self.disk_full_reason:
            self.disk_full_reason = ""
            self.notice("disk_has_room")
        if result.rest is None:
            waiting.done(result)
        else:
            self.persist(result.rest, waiting.done, waiting.failed)

    def on_persist_failed(self, ticket: int, reason: str) -> None:
        """Handle a batch that was not applied because the disk is full."""
        waiting = self._tickets.pop(ticket)
        self._on_full(reason)
        waiting.failed(reason)

    def _on_full(self, reason: str) -> None:
        if not self.disk_full_reason:
            self.notice("disk_full", "error", reason=reason)
        self.disk_full_reason = reason
        if not self.has_timer(Timer.ROOM):
            self.set_timer(Timer.ROOM, _ROOM_PROBE_MS)

    def probe_room(self) -> None:
        """Find out whether a full disk has room again."""
        if self.disk_full_reason:
            self.persist(NodeStateBatch(may_use_reserve=False))

    def random_disk(self) -> DiskId:
        """Return a disk id that no disk has had."""
        return DiskId(self.random.randbytes(DISK_BYTES))

    def new_disk(self) -> DiskId:
        """Give this node's disk another id, so that its earlier votes and acks no longer count.

        The caller stores the id.
        """
        self.disk = self.random_disk()
        self.set_voters(self.voters)
        return self.disk

    def batches_in_flight(self) -> int:
        """Return how many batches have not ended yet."""
        return len(self._tickets)

    def disk_waits_ms(self) -> int:
        """Return for how long the oldest unfinished batch has been on its way to the disk."""
        oldest = next(iter(self._tickets.values()), None)
        return 0 if oldest is None else (self.now.uptime_ns - oldest.sent_ns) // MS

    @property
    def is_covered(self) -> bool:
        """Return whether the store is exactly the state of the log at `position`."""
        return self.store.bootstrapped and self.store.uncovered == VERSION_ZERO

    @property
    def visible(self) -> Version:
        """Return the position up to which readers of this node see all writes [I3]."""
        return self.pending.visible(self.position)

    # --- time

    def clock_ms(self) -> int:
        """Return the estimate of the leader's clock, by which values expire [I7]."""
        if self.leads:
            self.clock.lead(self.now, self._majority_time_ms)
            self.clock.term = self.term
        else:
            self.clock.follow(self.now)
        return self.clock.read(self.now)

    def settled_ms(self) -> int:
        """Return the time by which data may be removed, or 0 while the clock is unknown."""
        clock_ms = self.clock_ms()
        if not self.clock.is_known:
            return 0
        return self.settled.follow(clock_ms, self.now, has_one_voter=len(self.voters.nodes()) == 1)

    def is_jump_undone(self, clock_ms: int, settled_ms: int) -> bool:
        """Return whether this node is the only voter, and all clocks have left a jump that waits.

        A wall clock that is far before the settled time is wrong, and no correction.
        """
        skew_ms = self.settings.leader_skew_ms_max
        if not (self.settled.is_waiting and self.leads and self.decides_alone):
            return False
        peers_ms = max([0, *(peer.skew_ms(self.now) or 0 for peer in self.peers.values())])
        wall_ms = self.now.wall_ms
        return settled_ms - skew_ms <= wall_ms < clock_ms - skew_ms - peers_ms

    def set_clock_anew(self) -> None:
        """Take the time for the next term, in which this node, the only voter, will lead.

        Until its vote is stored, a follower's digest would otherwise bring the old time back.
        """
        self.clock.distrust()
        self.clock.lead(self.now, self._majority_time_ms)
        self.clock.term = self.term + 1

    def clock_ahead_ms(self) -> int:
        """Return `clock_ms` minus the monotonic clock, or 0 if the leader's clock is unknown.

        Other processes of this node add the result to their own reading of the monotonic clock.
        """
        self.clock_ms()
        return self.clock.ahead_ms(self.now)

    def leader_clock_ahead_ms(self) -> int | None:
        """Return how far the clock by which values expire is ahead of this machine's wall clock, or
        None on a follower.
        """
        return self.clock_ms() - self.now.wall_ms if self.leads else None

    def clock_for_fork(self) -> LeaderClock:
        """Return the clock that this node would have as the only voter of a new epoch.

        `clock` stays as it is: if the fork fails, its time must not reach the old epoch [I7].
        """
        clock = deepcopy(self.clock)
        clock.lead(self.now, lambda: self._majority_time_ms(is_forking=True))
        return clock

    def _majority_time_ms(self, *, is_forking: bool = False) -> int | None:
        """Return the time that a majority of the voters has reached, or None if this node decides
        alone and has no peers.
        """
        walls_ms = {self.me.node: self.now.wall_ms}
        for node, peer in self.peers.items():
            skew_ms = peer.skew_ms(self.now)
            if skew_ms is not None and self.now.wall_ms + skew_ms <= LEADER_CLOCK_MS_MAX:
                walls_ms[node] = self.now.wall_ms + skew_ms
        groups = [[voter.node for voter in voters] for voters in self.voters.sets]
        past_ms = 0 if self.clock.is_known else self._stored_ms
        if self.decides_alone or is_forking:
            if len(walls_ms) == 1:
                return None
            # The only voter checks its clock against non-voters. Ignore clocks before `past_ms`.
            is_in_past = self.now.wall_ms < past_ms
            plausible = [node for node in walls_ms if walls_ms[node] >= past_ms or is_in_past]
            groups = [[self.me.node], plausible]
        return majority_time_ms(groups, walls_ms, past_ms)

    def peers_skew_ms(self) -> int | None:
        """Return the median of the peers' wall clocks minus this node's, or None without peers.

        With an even number of peers, this node's own clock counts too, so that there is a middle
        value. A single wrong clock does not change the median much.
        """
        measured = [peer.skew_ms(self.now) for peer in self.peers.values()]
        skews = [skew for skew in measured if skew is not None]
        if skews and len(skews) % 2 == 0:
            skews.append(0)
        return sorted(skews)[len(skews) // 2] if skews else None

    # --- peers

    def set_voters(self, voters: Voters) -> None:
        """Set the voters of the newest entry in store or tail, and this node's part in them."""
        self.voters = voters
        self.voter_id = VoterId(self.me.node, self.disk)
        self.is_voter = self.voter_id in voters.voter_ids()
        self.decides_alone = voters.is_majority({self.voter_id})
        self.other_voters = sorted(voters.nodes() - {self.me.node})

    @property
    def removed(self) -> frozenset[NodeId]:
        """Return the removed members that take no part in the cluster any more.

        A removed voter takes part until a change of the voters is committed. Without it, there may
        be no majority for that change.
        """
        return self.removals - self.voters.nodes() - self.stored_voters.nodes()

    def connected_voter_ids(self) -> set[VoterId]:
        """Return this node and all connected ones of its epoch, with their disks."""
        return {VoterId(node, digest.disk) for node, digest in self.digests()} | {self.voter_id}

    def lacks_voter(self) -> bool:
        """Return whether a voter is not connected, or has another disk."""
        return not self.voters.voter_ids() <= self.connected_voter_ids()

    def send_to_voters(self, message: Message) -> None:
        """Send a message to the other voters that are connected."""
        for node in self.other_voters:
            if node in self.peers:
                self.send(node, message)

    @property
    def upstream(self) -> NodeId | None:
        """Return the node that sends new entries here: the transit peer, or else the leader."""
        return self.transit_peer or self.leader

    def upstream_peer(self) -> Peer | None:
        """Return the link to the upstream, if it is open."""
        node = self.upstream
        return None if node is None else self.peers.get(node)

    def upstream_digest(self) -> Digest | None:
        """Return the latest digest of the transit peer, or else of the leader if it is a peer."""
        peer = self.upstream_peer()
        return None if peer is None else peer.digest

    def leader_has_room(self) -> bool:
        """Return False if another node leads, and refuses puts because disks are full."""
        digest = self.upstream_digest()
        return digest is None or digest.has_room

    def digests(self) -> list[tuple[NodeId, Digest]]:
        """Return the latest digest of each connected peer of this epoch, oldest link first.

        At the leader, all are recent. At another member, they may be half a minute old in their
        positions, hashes and clocks (`DigestSender`).
        """
        return [(node, peer.digest) for node, peer in self.peers.items() if peer.digest is not None]


class Deadlines:
    """The deadlines of many requests, with a single timer.

    `is_open(request)` is true until the request has ended. `pop_due` leaves out requests that have
    ended.
    """

    def __init__(self, shared: SharedState, name: Timer, is_open: Callable[[int], bool]) -> None:
        self._shared = shared
        self._name = name
        self._is_open = is_open
        self._heap: list[tuple[int, int]] = []

    def add(self, at_ns: int, request: int) -> None:
        """Add a request that ends at `at_ns` on the monotonic clock."""
        heapq.heappush(self._heap, (at_ns, request))
        if self._heap[0][0] == at_ns:
            self._arm()

    def pop_due(self) -> list[int]:
        """Return the open requests whose deadline has passed. Call this when the timer fires."""
        due = []
        while self._heap:
            at_ns, request = self._heap[0]
            is_open = self._is_open(request)
            if is_open and at_ns > self._shared.now.mono_ns:
                # Set the timer for the next open request only. Most requests end long before their
                # deadline, so a timer for each would often wake up the process for nothing.
                self._arm()
                break
            heapq.heappop(self._heap)
            if is_open:
                due.append(request)
        return due

    def _arm(self) -> None:
        self._shared.set_timer(
            self._name, max(1.0, (self._heap[0][0] - self._shared.now.mono_ns) / MS)
        )
