"""Snapshots: copies of all rows of a peer, for a node that no log can bring up to date.

Decides: when a snapshot starts, from which peer, and when it starts over.
Keeps true
* I6. The vector rises only when the last part is stored, which happens after all earlier parts are
  durable. It then covers what the peer's vector covered at the *first* part, and not more: the peer
  may have changed rows after it had sent them. If the peer disconnects, the snapshot is abandoned.
* I6. A snapshot never brings back a key that an earlier snapshot has removed: see
  `may_fetch_snapshot_from`.
* I9. The next parts are requested only when the disk keeps up.
In and out: SnapshotPart in; SnapshotRequest and `SnapshotBatch` out.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvp2p.core.data.messages import Digest, RowKey, SnapshotPart, SnapshotRequest
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.received_rows import ReceivedRows, rows_bytes
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.core.transaction.batches import BatchResult, SnapshotBatch
from kvp2p.core.transaction.purge_entry import Obstacle
from kvp2p.ids import NodeId
from kvp2p.limits import PERSIST_BYTES_IN_FLIGHT_MAX, SNAPSHOT_PARTS_MAX

_TIMEOUT_FACTOR_MAX = 64


@dataclass(slots=True)
class _CurrentSnapshot:
    number: int
    peer: NodeId
    after: RowKey | None = None  # the last key of the latest part
    first_vector: VersionVector | None = None  # the peer's vector when it sent the first part
    # set while the last part waits for earlier parts to become durable
    last_part: SnapshotPart | None = None
    parts_awaited: int = 0  # parts that were requested and have not arrived


class Snapshot:
    """Copies all rows of a peer, in key order and in parts."""

    def __init__(self, shared: SharedState, members: Membership, received: ReceivedRows) -> None:
        self.shared = shared
        self.members = members
        self.received = received
        # `AntiEntropy` sets both callbacks, to resume the pulls that wait while a snapshot is
        # active.
        self.on_part_stored: Callable[[], None] = lambda: None
        self.on_abandoned: Callable[[], None] = lambda: None
        self._current: _CurrentSnapshot | None = None
        self._started = 0
        # The time limit for a part is multiplied by this factor. It doubles after each timeout, so
        # that a snapshot over a slow link completes in the end.
        self._timeout_factor = 1
        self._parts_in_flight = 0

    @property
    def is_active(self) -> bool:
        """Return whether a snapshot is in progress, or parts of a snapshot are on their way to the
        disk.
        """
        return self._current is not None or self._parts_in_flight > 0

    @property
    def waits_for_peer(self) -> bool:
        """Return whether this replica lacks rows that peers have, but may fetch a snapshot from
        none of them.

        This happens when a snapshot was interrupted, and the peer that sent the rows has not come
        back. The replica then waits until another peer connects that has purged at least as much,
        or until all members are connected. There is no timeout, because a snapshot from any other
        peer could bring back a deleted key [I6].
        """
        digests = [digest for _, digest in self.shared.digests() if digest.bootstrapped]
        is_behind = any(not self.shared.vector.covers_vector(digest.vector) for digest in digests)
        return (
            self.shared.bootstrapped
            and is_behind
            and not any(map(self.may_fetch_snapshot_from, digests))
        )

    def may_fetch_snapshot_from(self, digest: Digest) -> bool:
        """Return whether this replica may fetch a snapshot from a peer [I6].

        The peer must have purged everything that earlier snapshots removed here. Otherwise the
        snapshot could bring back a deleted key. There is one exception: if all members are
        connected and none of them has purged that much, the peer of the earlier snapshot has lost
        its disk. Then no better copy of the rows is left, and any bootstrapped peer will do.
        """
        snapshot_gc_horizon = self.shared.snapshot_gc_horizon
        if digest.vector.gc_horizon >= snapshot_gc_horizon:
            return digest.bootstrapped
        has_purged = any(
            one.bootstrapped and one.vector.gc_horizon >= snapshot_gc_horizon
            for _, one in self.shared.digests()
        )
        return digest.bootstrapped and not has_purged and self.members.are_all_heard()

    def start_bootstrap(self) -> None:
        """Start a snapshot if this replica is not bootstrapped, but a peer is."""
        if self.shared.bootstrapped or self.is_active or self.received.is_paused:
            return
        sources = [peer for peer, digest in self.shared.digests() if digest.bootstrapped]
        if sources:
            self.start(self.shared.choose(sources), "this node has not received all rows yet")

    def start(self, peer: NodeId, reason: str) -> None:
        """Start a snapshot from a peer."""
        self._started += 1
        self._current = _CurrentSnapshot(self._started, peer)
        self.shared.notice("snapshot_started", peer=self.members.name_of(peer), reason=reason)
        self._set_timer()
        self._request_part()

    def on_part(self, peer: NodeId, part: SnapshotPart) -> None:
        """Store a part, and request the next ones. Ignore parts that were not requested."""
        snapshot = self._current
        if snapshot is None or (snapshot.peer, snapshot.number, snapshot.after) != (
            peer,
            part.snapshot,
            part.after,
        ):
            return
        if not snapshot.parts_awaited or (
            part.upto is not None and part.after is not None and part.upto <= part.after
        ):
            return
        if (
            snapshot.first_vector is not None
            and part.vector.gc_horizon < snapshot.first_vector.gc_horizon
        ):
            # A peer's GC horizon never goes back, so a part with a lower GC horizon than the first
            # part is wrong. Ignore it. `PeerValidation` has only checked that the GC horizon of
            # this part is below all versions that this node may still issue. But the end of the
            # snapshot stores the GC horizon of the first part. If this node has started to lead
            # since the first part, that GC horizon may cover the node's next writes [I8].
            return
        snapshot.parts_awaited = 0 if part.upto is None else snapshot.parts_awaited - 1
        if snapshot.first_vector is None:
            snapshot.first_vector = part.vector
        snapshot.after = part.upto
        self._set_timer()
        if part.upto is None:
            snapshot.last_part = part
            self._store_last_part()
        else:
            self._persist(SnapshotBatch(part, None))
            self._request_part()

    def on_peer_down(self, peer: NodeId) -> None:
        """Abandon the snapshot if it came from this peer."""
        if self._current is not None and self._current.peer == peer:
            self._abandon("the peer disconnected")

    def on_timeout(self) -> None:
        """Abandon the snapshot if the peer has not sent the requested part in time."""
        assert self._current is not None, "the timer ends with the snapshot"
        if not self._current.parts_awaited:
            self._set_timer()  # the peer has sent the part, but this node's disk is slow
            return
        self._timeout_factor = min(2 * self._timeout_factor, _TIMEOUT_FACTOR_MAX)
        self._abandon("the peer did not answer")

    def _set_timer(self) -> None:
        self.shared.set_timer(
            "snapshot", self._timeout_factor * self.shared.settings.snapshot_timeout_ms
        )

    def _request_part(self) -> None:
        snapshot = self._current
        if snapshot is None or snapshot.parts_awaited or snapshot.last_part is not None:
            return
        if self.received.bytes_in_flight <= PERSIST_BYTES_IN_FLIGHT_MAX // 2:
            snapshot.parts_awaited = SNAPSHOT_PARTS_MAX
            self.shared.send(
                snapshot.peer, SnapshotRequest(snapshot.number, snapshot.after, SNAPSHOT_PARTS_MAX)
            )

    def _store_last_part(self) -> None:
        """Store the last part and the vector once all earlier parts are durable [I6]."""
        snapshot = self._current
        if snapshot is None or snapshot.last_part is None or self._parts_in_flight:
            return
        self._current = None
        self.shared.drop_timer("snapshot")
        self._timeout_factor = 1
        self.shared.notice("snapshot_received", peer=self.members.name_of(snapshot.peer))
        self._persist(SnapshotBatch(snapshot.last_part, snapshot.first_vector))

    def _abandon(self, reason: str) -> None:
        assert self._current is not None, "only a snapshot in progress can be abandoned"
        peer = self.members.name_of(self._current.peer)
        self.shared.notice("snapshot_abandoned", "warning", peer=peer, reason=reason)
        self._current = None
        self.shared.drop_timer("snapshot")
        if self.shared.bootstrapped:
            self.on_abandoned()
        else:
            self.start_bootstrap()

    def _persist(self, batch: SnapshotBatch) -> None:
        part = batch.part
        batch_bytes = rows_bytes(part.rows) + sum(len(content) for _, content in part.chunks)
        self.received.bytes_in_flight += batch_bytes
        self._parts_in_flight += 1

        def done(result: BatchResult) -> None:
            if result.next_slice is not None:
                # subtract no bytes yet: the rest of the part is still in flight
                self.received.on_stored(0)
                self.shared.persist(result.next_slice, done, failed)
                return
            self.received.on_stored(batch_bytes)
            self._parts_in_flight -= 1
            if result.obstacle is Obstacle.TOO_MANY_ISSUERS:
                self.received.on_too_many_issuers()
                self.received.pause()
                if self._current is not None:
                    self._abandon("the peer names too many issuers")
            self.on_part_stored()
            self._request_part()
            self._store_last_part()

        def failed(_: str) -> None:
            self.received.on_failed(batch_bytes)
            self._parts_in_flight -= 1
            if self._current is not None:
                self._abandon("a part could not be stored")
            self.on_abandoned()

        self.shared.persist(batch, done, failed)

    def check(self) -> None:
        """Assert what must hold between two events."""
        assert self._current is None or self._current.peer in self.shared.peers, (
            "a snapshot comes from a connected peer"
        )
