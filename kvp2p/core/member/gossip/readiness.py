"""Readiness: whether this replica is up to date, and how far it is behind.

A member answers reads from its own store, which may be far behind after a start. `/readyz` tells a
load balancer when the member has caught up. This module decides that from the digests of peers. It
also measures the replication lag, and the skew between this node's clock and the leader's.

* After a start, a node becomes ready when it has everything that its peers had at first contact,
  chunks included, and no peer's state hash differs. If no peer answers within `first_contact_ms`,
  it relies on its own store.
* After that it stays ready, even without a leader. There are two exceptions. A node whose full disk
  has no room for its peers' entries is unready until it has stored them. A node that peers refuse
  because another process has its id is unready until a peer accepts it and it has caught up.

In and out: digests and positions in; results for `status` and `/readyz`, and log lines, out.
"""

from typing import Final

from kvp2p.core.data.messages import Digest
from kvp2p.core.ids import VERSION_ZERO, NodeId, Version, version_ms
from kvp2p.core.limits import STORE_CURRENT_MS
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.shared_state import MS, SharedState
from kvp2p.core.state.batches import NodeStateBatch

# A node logs a stamp that is this far ahead of its own clock. Guess: no maintained clock is an hour
# wrong.
STAMP_AHEAD_WARNING_MS: Final = 3_600_000

# The number of samples kept. A sample is the leader's clock in a digest, minus this node's clock at
# its arrival. The greatest sample counts, because its digest had the shortest delay.
_SKEW_SAMPLES = 8
_DIGEST_DELAY_MS = 500  # a digest may be this late before that counts as lag; guess


class Readiness:
    """Decides whether this replica is ready, and measures how far it is behind."""

    def __init__(self, shared: SharedState, members: Membership, current_ms: int) -> None:
        """`current_ms` is when the store last had all writes, by the leader's clock, or 0."""
        self.shared = shared
        self.members = members
        self.is_ready = False
        # this node was ready, but now its full disk cannot store what peers have
        self.has_fallen_behind = False
        self._has_heard = False
        # peers whose first digest since the start is included in `_target`
        self._counted_peers: set[NodeId] = set()
        # What this node must have to be ready: everything that its peers had at first contact, or
        # have reported while its disk was full.
        self._target = VERSION_ZERO
        self._leader_position: Version | None = None
        self._current_ms = current_ms
        self._has_stored_time = False
        stored_lag_ms = max(0, shared.clock.read(shared.now) - current_ms) if current_ms else 0
        self._behind_since_ns: int | None = shared.now.mono_ns - stored_lag_ms * MS
        self._leader_heard_ns = shared.now.mono_ns
        self._skews_ms: list[int] = []
        self._measured_leader: NodeId | None = None  # the node whose clock the samples show
        self._is_skewed = False

    def on_contact_timeout(self) -> None:
        """Rely on this node's own store if no peer has answered."""
        if not self._has_heard:
            self._has_heard = True
            self.on_store_changed()

    def on_excluded(self) -> None:
        """Become unready, and no longer rely on this node's own store."""
        self.is_ready = self._has_heard = False
        self._counted_peers.clear()

    def on_new_epoch(self) -> None:
        """Forget the positions of the epoch that this node has left."""
        self._target = VERSION_ZERO
        self._leader_position = None
        self._counted_peers.clear()
        self.is_ready = self.is_ready and self.shared.store.bootstrapped
        self._has_heard = True

    def on_digest(self, peer: NodeId, digest: Digest) -> None:
        """Compare this replica with what a peer's digest shows."""
        shared = self.shared
        if not self.is_ready and peer not in self._counted_peers:
            self._has_heard = True
            self._counted_peers.add(peer)
            self._target = max(self._target, digest.position)
        self._report_stamps_ahead(peer, digest)
        if shared.leads:
            self._report_skew(shared.peers_skew_ms() or 0)
        if shared.disk_full_reason:
            self.on_disk_full()
        # Behind a long message, a digest is late by the queue of the line.
        if shared.leader == peer and not any(link.incomplete for link in shared.peers.values()):
            self._add_skew(digest)
        if peer == shared.upstream:
            self._leader_heard_ns = shared.now.mono_ns
            self._leader_position = digest.position
        self.on_store_changed()

    def on_disk_full(self) -> None:
        """Become unready if peers have entries that the full disk cannot store.

        The node still answers reads.
        """
        shared = self.shared
        self._target = max([self._target, *(digest.position for _, digest in shared.digests())])
        if self.is_ready and shared.store.tail.last < self._target:
            self.is_ready = False
            self.has_fallen_behind = True
            shared.notice("fallen_behind", "error", reason="the disk is full")

    def on_store_changed(self) -> None:
        """Update the lag. Become ready if everything that peers had at first contact is stored."""
        shared = self.shared
        if shared.leads:
            self._leader_heard_ns = shared.confirmed_ns
            self._behind_since_ns = None
        elif self._leader_position is None:
            pass  # until the leader's first digest, the lag counts from the stored time
        elif shared.position >= self._leader_position:
            self._behind_since_ns = None
        elif self._behind_since_ns is None:
            self._behind_since_ns = shared.now.mono_ns
        if self.is_ready or not self._has_heard or not shared.store.bootstrapped:
            return
        if shared.visible >= self._target and not (shared.exclusion or self.is_diverged):
            self.is_ready = True
            self.has_fallen_behind = False
            shared.notice("ready")

    @property
    def lacks_chunks(self) -> bool:
        """Return whether only missing chunks of large values keep this replica from being ready."""
        return self.shared.visible < self._target <= self.shared.position

    @property
    def is_diverged(self) -> bool:
        """Return whether a peer with an equal position has a different state hash."""
        return any(peer.diverged for peer in self.shared.peers.values())

    @property
    def skew_ms(self) -> int | None:
        """Return the leader's wall clock minus this node's, or None before its first digest."""
        if self.shared.leads:
            return 0
        return max(self._skews_ms) if self._skews_ms and self._is_leader_measured else None

    @property
    def _is_leader_measured(self) -> bool:
        return self._measured_leader == self.shared.leader

    def store_current_time(self) -> None:
        """Store when this member was last current. The next start needs it for lag and clock."""
        shared = self.shared
        if not (shared.clock.is_known and shared.store.bootstrapped):
            return
        current_ms = max(1, min(shared.clock_ms() - self.lag_ms(), shared.settled_ms()))
        # Without a stored time, the next start would rely on the stamps, which have the jump.
        is_urgent = shared.settled.is_waiting and not self._has_stored_time
        if is_urgent or abs(current_ms - self._current_ms) >= STORE_CURRENT_MS:
            self._current_ms, self._has_stored_time = current_ms, True
            shared.persist(NodeStateBatch(current_at_ms=current_ms))  # no retry on a full disk

    def lag_ms(self) -> int:
        """Return for how many ms this node has been behind the leader or disconnected from it."""
        return (self.shared.now.mono_ns - self.behind_since_ns()) // MS

    def behind_since_ns(self) -> int:
        """Return the monotonic time at which the lag began, or the time now without a lag."""
        now_ns = self.shared.now.mono_ns
        overdue_ms = self.shared.settings.digest_idle_ms + _DIGEST_DELAY_MS
        if self.shared.decides_alone:
            return now_ns
        if self.shared.leads:  # without a majority, it may have a successor that takes writes
            confirmed_ns = self.shared.confirmed_ns
            return max(MS, confirmed_ns) if now_ns > confirmed_ns + overdue_ms * MS else now_ns
        oldest_ns = now_ns if self._behind_since_ns is None else self._behind_since_ns
        upstream = self.shared.upstream_digest()
        # A link that is cut stays open for seconds after its last digest.
        if upstream is None or now_ns > self._leader_heard_ns + overdue_ms * MS:
            oldest_ns = min(oldest_ns, self._leader_heard_ns)
        if upstream is None:
            return oldest_ns
        # A member inherits the lag of its transit peer. That lag may exceed this machine's uptime,
        # but the result must not be 0, which means no lag.
        return min(oldest_ns, max(MS, now_ns - upstream.lag_ms * MS))

    def _report_stamps_ahead(self, peer: NodeId, digest: Digest) -> None:
        """Log stamps that are far in the future. They are still accepted, being committed."""
        shared = self.shared
        state = self.shared.peers[peer]
        ahead_ms = version_ms(digest.position) - shared.now.wall_ms
        if ahead_ms > STAMP_AHEAD_WARNING_MS and not state.is_ahead_reported:
            state.is_ahead_reported = True
            shared.notice(
                "stamps_ahead",
                "warning",
                peer=self.members.name_of(peer),
                ahead_ms=ahead_ms,
                limit_ms=STAMP_AHEAD_WARNING_MS,
            )

    def _add_skew(self, digest: Digest) -> None:
        shared = self.shared
        kept = self._skews_ms[1 - _SKEW_SAMPLES :] if self._is_leader_measured else []
        self._skews_ms = [*kept, digest.wall_ms - shared.now.wall_ms]
        self._measured_leader = shared.leader
        self._report_skew(max(self._skews_ms))

    def _report_skew(self, skew_ms: int) -> None:
        shared = self.shared
        is_skewed = abs(skew_ms) > shared.settings.skew_alarm_ms
        if is_skewed != self._is_skewed:
            self._is_skewed = is_skewed
            kind = "clock_skewed" if is_skewed else "clock_skew_over"
            level = "warning" if is_skewed else "info"
            shared.notice(kind, level, skew_ms=skew_ms, limit_ms=shared.settings.skew_alarm_ms)
