"""Readiness: whether this replica is up to date, how far it is behind, and whether it is damaged.

Decides: when a node is ready.
* After a start it becomes ready when it has everything that its peers had at first contact, chunks
  included, and no peer's state hash differs. If no peer answers within `first_contact_ms`, it
  relies on its own store.
* After that it stays ready, even without a leader. There are two exceptions. A node whose full disk
  has no room for its peers' entries is unready until it has stored them. A node that peers refuse
  because another process has its id is unready until a peer accepts it and it has caught up.
Keeps true: I7. Different state hashes at equal vectors are reported as damage.
In and out: digests and vectors in; results for `status` and `/readyz`, and log lines, out.
"""

from __future__ import annotations

from kvp2p.core.data.messages import Digest
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.shared_state import MS, SharedState
from kvp2p.ids import NodeId

# The number of samples kept. A sample is the leader's clock in a digest, minus this node's clock at
# its arrival. The greatest sample counts, because its digest had the shortest delay.
_SKEW_SAMPLES = 8


class Readiness:
    """Decides whether this replica is ready, and measures how far it is behind."""

    def __init__(self, shared: SharedState, members: Membership) -> None:
        self.shared = shared
        self.members = members
        self.is_ready = False
        # this node was ready, but now its full disk cannot store what peers have
        self.has_fallen_behind = False
        self._has_heard = False
        # peers whose first digest since the start is included in `_target`
        self._counted_peers: set[NodeId] = set()
        # What this node must have to be ready: everything that its peers had at first contact, or
        # have shown while its disk was full.
        self._target: VersionVector = EMPTY_VECTOR
        self._leader_vector: VersionVector | None = None
        self._behind_since_ns: int | None = shared.now.mono_ns
        self._leader_heard_ns = shared.now.mono_ns
        self._skews_ms: list[int] = []
        self._is_skewed = False

    def start(self) -> None:
        """Wait for the first digest of a peer, unless this node is alone."""
        if self.members.is_alone():
            self.on_contact_timeout()
        else:
            self.shared.set_timer("contact", self.shared.settings.first_contact_ms)

    def on_contact_timeout(self) -> None:
        """Rely on this node's own store if no peer has answered."""
        if not self._has_heard:
            self._has_heard = True
            self.on_vector()

    def on_excluded(self) -> None:
        """Become unready, and no longer rely on this node's own store."""
        self.is_ready = self._has_heard = False
        self._counted_peers.clear()
        self.shared.drop_timer("contact")

    def on_digest(self, peer: NodeId, digest: Digest) -> None:
        """Compare this replica with what a peer's digest shows."""
        if not self.is_ready and peer not in self._counted_peers:
            self._has_heard = True
            self._counted_peers.add(peer)
            self._target = self._target.join_limited(digest.vector)
        self._compare_hashes(peer, digest)
        if self.shared.leads:
            self._report_skew(self.shared.peers_skew_ms() or 0)
        # A follower that has caught up with a peer is no longer marked as restored. A node that is
        # designated to lead keeps the mark until it leads, because the mark makes it begin a new
        # term.
        is_follower = not self.shared.is_leader(self.shared.me.node)
        if (
            self.shared.restored
            and is_follower
            and digest.bootstrapped
            and self.shared.vector.covers_vector(digest.vector)
        ):
            self.shared.clear_restored()
        if self.shared.disk_full_reason:
            self.on_disk_full()
        if self.shared.is_leader(peer):
            self._leader_heard_ns = self.shared.now.mono_ns
            self._add_skew(digest)
            self._leader_vector = digest.vector
        self.on_vector()

    def on_disk_full(self) -> None:
        """Become unready if peers have entries that the full disk cannot store.

        The node still answers reads.
        """
        for _, digest in self.shared.digests():
            if digest.bootstrapped:
                self._target = self._target.join_limited(digest.vector)
        if self.is_ready and not self.shared.vector.covers_vector(self._target):
            self.is_ready = False
            self.has_fallen_behind = True
            self.shared.notice("fallen_behind", "error", reason="the disk is full")

    def on_vector(self) -> None:
        """Update the lag. Become ready if everything that peers had at first contact is stored."""
        shared = self.shared
        if self._leader_vector is None:
            pass  # until the leader's first digest, the lag counts from the start of this node
        elif shared.vector.covers_vector(self._leader_vector):
            self._behind_since_ns = None
        elif self._behind_since_ns is None:
            self._behind_since_ns = shared.now.mono_ns
        if self.is_ready or not self._has_heard or not shared.bootstrapped or self.is_diverged:
            return
        if shared.exclusion:
            return
        if shared.visible_vector.vector().covers_vector(self._target):
            self.is_ready = True
            self.has_fallen_behind = False
            shared.notice("ready")

    @property
    def lacks_chunks(self) -> bool:
        """Return whether only missing chunks of large values keep this replica from being ready."""
        vector, target = self.shared.vector, self._target
        return vector.covers_vector(
            target
        ) and not self.shared.visible_vector.vector().covers_vector(target)

    @property
    def is_diverged(self) -> bool:
        """Return whether a peer with an equal vector has a different state hash."""
        return any(peer.diverged for peer in self.shared.peers.values())

    @property
    def skew_ms(self) -> int | None:
        """Return the leader's wall clock minus this node's, or None before the first digest.

        On the leader itself, return the median of its peers' clocks minus its own clock instead.
        """
        if self.shared.leads:
            return self.shared.peers_skew_ms()
        return max(self._skews_ms) if self._skews_ms else None

    def lag_ms(self) -> int:
        """Return for how many ms this node has been behind the leader or disconnected from it."""
        return (self.shared.now.mono_ns - self.behind_since_ns()) // MS

    def behind_since_ns(self) -> int:
        """Return the monotonic time at which the lag began, or the time now without a lag."""
        now_ns = self.shared.now.mono_ns
        if self.shared.is_leader(self.shared.me.node):
            return now_ns
        oldest_ns = now_ns
        if self._behind_since_ns is not None:
            oldest_ns = self._behind_since_ns
        if self.shared.designation is None or self.shared.designation.node not in self.shared.peers:
            oldest_ns = min(oldest_ns, self._leader_heard_ns)
        return oldest_ns

    def _compare_hashes(self, peer: NodeId, digest: Digest) -> None:
        shared = self.shared
        if not (
            digest.comparable
            and shared.is_comparable
            and digest.vector == shared.vector
            and digest.bootstrapped
        ):
            return
        is_diverged = digest.state_hash != shared.state_hash.to_bytes(16, "big")
        if is_diverged and not shared.peers[peer].diverged:
            shared.notice(
                "diverged", "error", peer=self.members.name_of(peer), vector=repr(shared.vector)
            )
        shared.peers[peer].diverged = is_diverged

    def _add_skew(self, digest: Digest) -> None:
        shared = self.shared
        self._skews_ms = [*self._skews_ms[1 - _SKEW_SAMPLES :], digest.wall_ms - shared.now.wall_ms]
        self._report_skew(max(self._skews_ms))

    def _report_skew(self, skew_ms: int) -> None:
        shared = self.shared
        is_skewed = abs(skew_ms) > shared.settings.skew_alarm_ms
        if is_skewed != self._is_skewed:
            self._is_skewed = is_skewed
            kind = "clock_skewed" if is_skewed else "clock_skew_over"
            shared.notice(
                kind,
                "warning" if is_skewed else "info",
                skew_ms=skew_ms,
                limit_ms=shared.settings.skew_alarm_ms,
            )
