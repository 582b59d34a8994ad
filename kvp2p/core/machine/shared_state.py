"""State that all parts of a replica machine share: clocks, timers, effects, peers and the store.

Decides: how effects are collected, which timer a token belongs to, and which callback is called
when a batch ends. This module has no rules of the protocol.
Keeps true
* Effects leave in the order in which they were made.
* Setting a timer again makes its old token invalid.
* `vector` is the durable vector. `accepted` also counts the batches on their way to the disk.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol, TypeVar

from kvp2p.core.data.messages import Designation, Digest, Member, Message
from kvp2p.core.data.voters import VoterId, Voters
from kvp2p.core.machine.events import Effect, Notice, Persist, Send, SetTimer
from kvp2p.core.machine.leader_clock import LeaderClock
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.core.transaction.batches import Batch, BatchResult, NodeStateBatch, StoreSummary
from kvp2p.core.transaction.visible_vector import VisibleVector
from kvp2p.ids import DISK_BYTES, DiskId, Issuer, NodeId, Now, Stamp

MS = 1_000_000  # nanoseconds in a millisecond
Item = TypeVar("Item")


class Random(Protocol):
    """The host's randomness: `random.Random(seed)` in the simulator, `SystemRandom()` in a node."""

    def randbytes(self, n: int, /) -> bytes: ...

    def random(self) -> float: ...


@dataclass(slots=True)
class Peer:
    """A peer with an open link."""

    digest: Digest | None = None  # the latest digest
    digest_ns: int = 0  # when it arrived, as `Now.uptime_ns`
    diverged: bool = False
    # the link is being closed because of an invalid message; ignore what still arrives
    is_refused: bool = False
    # Each of these two warnings is logged at most once for each link.
    is_ahead_reported: bool = False
    is_unissued_reported: bool = False
    # For each issuer, the latest position after which the peer could not serve the log.
    trimmed_at: dict[Issuer, Stamp] = field(default_factory=dict)

    def skew_ms(self, now: Now) -> int | None:
        """Return the peer's wall clock minus this node's, or None before the first digest.

        The true difference is greater by the time that the digest was on its way.
        """
        if self.digest is None:
            return None
        return self.digest.wall_ms + (now.uptime_ns - self.digest_ns) // MS - now.wall_ms

    def is_trimmed(self, issuer: Issuer, after: Stamp) -> bool:
        """Return whether this peer has refused to serve a log from `after` or a later position."""
        return issuer in self.trimmed_at and after <= self.trimmed_at[issuer]


@dataclass(slots=True)
class _Ticket:
    done: Callable[[BatchResult], None]
    failed: Callable[[str], None]
    needs_room: bool
    sent_ns: int


class SharedState:
    """The state of one replica machine."""

    def __init__(
        self, settings: ReplicaSettings, random: Random, store: StoreSummary, me: Member, now: Now
    ) -> None:
        self.settings = settings
        self.random = random
        self.now = now
        self.me = me
        self.effects: list[Effect] = []
        self.vector = store.vector
        self.accepted = store.vector
        self.log_start = store.log_start
        self.uncovered = store.uncovered
        self.snapshot_gc_horizon = store.snapshot_gc_horizon
        self.state_hash = store.state_hash
        self.bootstrapped = store.bootstrapped
        self.garbage = store.garbage
        self.clock = LeaderClock(store.clock_offset_ms, now, settings.leader_skew_ms_max)
        self.leads = False
        self.pending = store.pending
        self.restored = store.restored
        self.leads_alone = store.leads_alone
        self.disk = store.disk
        # The newest designation that this node has voted for or followed. `durable_promise` is the
        # one on the disk, and only that one is sent to peers.
        # A store of an older version has no promise, but the node has followed its designation.
        self.promise = self.durable_promise = store.promise or store.designation
        self.visible_vector = VisibleVector(store.vector, store.log_start, store.pending)
        self.voters = store.voters
        self._known_voters: Voters | None = None
        self._decides_alone = self._is_voter = False
        self.removals = store.removed  # the members that an operator has removed
        self.cluster_settings = store.settings
        self.issuers = {row.issuer: row for row in store.issuers}
        self.designation: Designation | None = store.designation
        self.peers: dict[NodeId, Peer] = {}
        self.is_stopping = False
        # Why this node takes no part in the cluster: another process runs with its id, or an
        # operator has removed it. Otherwise "".
        self.exclusion = ""
        # why the disk is full, or ""; cleared when a batch that needs room is stored
        self.disk_full_reason = ""
        self._armed: dict[tuple[str, object], int] = {}
        self._timers: dict[int, tuple[str, object]] = {}
        self._tickets: dict[int, _Ticket] = {}
        self._next_token = 1
        self._next_ticket = 1

    def choose(self, items: Sequence[Item]) -> Item:
        """Return a random item."""
        return items[int(self.random.random() * len(items))]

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

    def set_timer(self, name: str, after_ms: float, key: object = None) -> None:
        """Set the timer (name, key); it replaces an earlier one of the same name and key."""
        token, self._next_token = self._next_token, self._next_token + 1
        replaced = self._armed.get((name, key))
        if replaced is not None:
            del self._timers[replaced]
        self._armed[name, key] = token
        self._timers[token] = (name, key)
        self.effects.append(SetTimer(token, self.now.mono_ns + int(after_ms * MS)))

    def drop_timer(self, name: str, key: object = None) -> None:
        """Remove a timer. The host still fires it, but the machine then ignores its token."""
        token = self._armed.pop((name, key), None)
        if token is not None:
            del self._timers[token]

    def has_timer(self, name: str, key: object = None) -> bool:
        """Return whether the timer (name, key) is set."""
        return (name, key) in self._armed

    def pop_timer(self, token: int) -> tuple[str, object] | None:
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
        self._tickets[ticket] = _Ticket(done, failed, not batch.may_use_reserve, self.now.uptime_ns)
        self.effects.append(Persist(ticket, batch))

    def on_persisted(self, ticket: int, result: BatchResult) -> None:
        """Record the new state of the store, then call the batch's callback."""
        waiting = self._tickets.pop(ticket)
        self.vector = result.vector
        self.log_start = result.log_start
        self.uncovered = result.uncovered
        self.snapshot_gc_horizon = result.snapshot_gc_horizon
        self.state_hash = result.state_hash
        self.bootstrapped = result.bootstrapped
        self.garbage = result.garbage
        if result.pending is not None:
            self.pending = result.pending
            self.visible_vector = VisibleVector(result.vector, result.log_start, result.pending)
        else:
            self.visible_vector = self.visible_vector.at(result.vector, result.log_start)
        if result.voters is not None:
            self.voters = result.voters
        if result.removed is not None:
            self.removals = result.removed
        if result.settings is not None:
            self.cluster_settings = result.settings
        if result.issuers is not None:
            self.issuers = {row.issuer: row for row in result.issuers}
        self.accepted = self.accepted.join(self.vector)
        if self.disk_full_reason and waiting.needs_room:
            self.disk_full_reason = ""
            self.notice("disk_has_room")
        waiting.done(result)

    def on_persist_failed(self, ticket: int, reason: str) -> None:
        """Handle a batch that was not applied because the disk is full.

        Log an event if the disk has just become full.
        """
        waiting = self._tickets.pop(ticket)
        if not self.disk_full_reason:
            self.notice("disk_full", "error", reason=reason)
        self.disk_full_reason = reason
        # The store may refuse later batches in flight, because they now follow a gap. So `accepted`
        # must not count any of them: their entries are pulled again [I3].
        self.accepted = self.vector
        waiting.failed(reason)

    def store_promise(
        self,
        promise: Designation,
        done: Callable[[], None] = lambda: None,
        failed: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Store the promise to follow no older designation. Call `done` when it is durable."""
        self.promise = promise

        def on_done(_: BatchResult) -> None:
            self.durable_promise = promise
            done()

        def on_failed(reason: str) -> None:
            # Not even the reserve of the disk has room. Keep the promise in memory: a later batch
            # may contain it, too, and may still be stored.
            if self.promise is promise:
                failed(reason)

        self.persist(NodeStateBatch(promise=promise), on_done, on_failed)

    def store_new_disk(self) -> None:
        """Give this node's disk another id, because it may be an older copy that has forgotten the
        node's promises.
        """
        self.disk = DiskId(self.random.randbytes(DISK_BYTES))
        self._known_voters = None
        self.drop_timer("restored")  # it would clear the mark that is set now
        self.restored = True
        self.persist(NodeStateBatch(restored=True, disk=self.disk))

    def clear_restored(self) -> None:
        """Remove the mark that the store was restored from a backup; retry if the disk is full."""

        def failed(_: str) -> None:
            self.set_timer("restored", self.settings.digest_idle_ms)

        self.restored = self.leads_alone = False
        self.persist(NodeStateBatch(restored=False), failed=failed)

    def batches_in_flight(self) -> int:
        """Return how many batches have not ended yet."""
        return len(self._tickets)

    def disk_waits_ms(self) -> int:
        """Return for how long the oldest unfinished batch has been on its way to the disk."""
        oldest = next(iter(self._tickets.values()), None)
        return 0 if oldest is None else (self.now.uptime_ns - oldest.sent_ns) // MS

    @property
    def is_comparable(self) -> bool:
        """Return whether the state hash may be compared with that of a peer with an equal vector.

        This is the case if the vector covers all stored rows.
        """
        return self.uncovered.is_empty

    # --- time

    def clock_ms(self) -> int:
        """Return the estimate of the leader's clock, by which values expire [I7]."""
        if self.leads:
            self.clock.lead(self.now, self.is_wall_clock_confirmed)
        else:
            self.clock.follow(self.now)
        return self.clock.read(self.now)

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

    def is_wall_clock_confirmed(self) -> bool | None:
        """Return whether the wall clocks of most nodes, this one included, are at most
        `leader_skew_ms_max` behind this node's. Return None without peers.
        """
        skew_ms = self.peers_skew_ms()
        return None if skew_ms is None else skew_ms >= -self.settings.leader_skew_ms_max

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

    @property
    def voter_id(self) -> VoterId:
        """This node with its disk."""
        return VoterId(self.me.node, self.disk)

    @property
    def removed(self) -> frozenset[NodeId]:
        """Return the removed members that take no part in the cluster any more.

        A removed voter takes part until it is no voter any more. Without it, there may be
        no majority that could change the voters.
        """
        return self.removals - self.voters.nodes()

    @property
    def decides_alone(self) -> bool:
        """Return whether this node is a majority of the voters by itself."""
        self._find_own_part()
        return self._decides_alone

    @property
    def is_voter(self) -> bool:
        """Return whether this node is a voter, with the disk that it has now."""
        self._find_own_part()
        return self._is_voter

    def _find_own_part(self) -> None:
        # Every write needs these answers, so compute them only when the voters have changed.
        if self._known_voters is not self.voters:
            self._known_voters = self.voters
            self._decides_alone = self.voters.is_majority({self.voter_id})
            self._is_voter = self.voter_id in self.voters.voter_ids()

    def voter_ids_where(self, accepts: Callable[[NodeId, Digest], bool]) -> set[VoterId]:
        """Return the connected nodes, with their disks, whose latest digest is accepted."""
        return {
            VoterId(node, digest.election.disk)
            for node, digest in self.digests()
            if accepts(node, digest)
        }

    def connected_voter_ids(self) -> set[VoterId]:
        """Return this node and all connected ones, with their disks."""
        return self.voter_ids_where(lambda _node, _digest: True) | {self.voter_id}

    def lacks_voter(self) -> bool:
        """Return whether a voter is not connected, or has another disk."""
        return not self.voters.voter_ids() <= self.connected_voter_ids()

    def is_leader(self, node: NodeId) -> bool:
        """Return whether a node is the designated leader."""
        return self.designation is not None and self.designation.node == node

    def digests(self) -> list[tuple[NodeId, Digest]]:
        """Return the latest digest of each connected peer that has sent one, oldest link first."""
        return [(node, peer.digest) for node, peer in self.peers.items() if peer.digest is not None]


class Deadlines:
    """The deadlines of many requests, with a single timer.

    `is_open(request)` is true until the request has ended. `pop_due` leaves out requests that have
    ended.
    """

    def __init__(self, shared: SharedState, name: str, is_open: Callable[[int], bool]) -> None:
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
