"""Anti-entropy: bring this replica to the state of its peers.

Decides: which received frames are applied, and what happens if a frame cannot be applied.
Keeps true
* I1, I3. A frame is applied only if it continues the accepted vector. Otherwise there is a gap, and
  the missing piece is pulled.
* I8. A Purge that cannot be applied yet holds up all later positions of its log.
* I9. When too many received rows wait for the disk, further frames are dropped and pulled later.
In and out: digests and frames in; `FrameBatch` out. `log_pulls` fetches missing pieces of a log. If
no log has the missing entries any more, `snapshot_transfer` copies all rows of a peer.
Source: Demers et al., *Epidemic Algorithms* (1987). Digests announce new entries, like the "I have"
messages of Plumtree (Leitao et al. 2007). But a digest does not list the entries: it contains one
vector that covers them.
"""

from __future__ import annotations

from kvp2p.core.data.messages import Digest, Frame
from kvp2p.core.data.vector import EMPTY_VECTOR
from kvp2p.core.machine.leadership import Leadership
from kvp2p.core.machine.log_pulls import LogPulls
from kvp2p.core.machine.received_rows import ReceivedRows, rows_bytes
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.core.machine.snapshot_transfer import Snapshot
from kvp2p.core.transaction.batches import BatchResult, FrameBatch
from kvp2p.core.transaction.purge_entry import Obstacle
from kvp2p.ids import VERSION_ZERO, Issuer, NodeId, Version, make_version, version_issuer
from kvp2p.limits import PERSIST_BYTES_IN_FLIGHT_MAX, VECTOR_ISSUERS_MAX


class AntiEntropy:
    """Applies the frames of peers, and asks peers for missing entries."""

    def __init__(self, shared: SharedState, leadership: Leadership) -> None:
        self.shared = shared
        self.received = ReceivedRows(shared)
        self.snapshot = Snapshot(shared, leadership.members, self.received)
        self.pulls = LogPulls(shared, leadership, self.received, self.snapshot)
        self.snapshot.on_part_stored = self.pulls.pull_missing
        self.snapshot.on_abandoned = self.pulls.pull_missing_after_grace

    def on_digest(self, digest: Digest, *, is_first: bool) -> None:
        """Ask peers for the entries that this replica lacks according to a digest."""
        if self.shared.bootstrapped:
            self.pulls.on_digest(digest, is_first=is_first)
        else:
            self.snapshot.start_bootstrap()

    def on_frame(self, peer: NodeId, frame: Frame) -> None:
        """Apply a frame. If there is a gap before it, pull the missing positions instead."""
        shared = self.shared
        accepted = shared.accepted.covered_upto(frame.term, frame.issuer)
        if frame.issuer in self.pulls.open:
            self.pulls.on_frame(peer, frame, accepted)
        if not shared.bootstrapped or frame.upto <= accepted or self.received.is_paused:
            return
        if frame.after > accepted:
            # the positions before this frame are missing [I3]
            self.pulls.pull(frame.term, frame.issuer, prefer=peer)
            return
        frame_bytes = rows_bytes(frame.rows)
        end = make_version(frame.term, frame.upto, frame.issuer)
        if self.received.bytes_in_flight + frame_bytes > PERSIST_BYTES_IN_FLIGHT_MAX:
            # Too many rows wait for the disk. Drop this frame, and pull its positions later [I3].
            self.pulls.pull_after_grace(end)
            return
        raised = shared.accepted.raised(end)
        if len(raised) >= VECTOR_ISSUERS_MAX and len(raised) > len(shared.accepted):
            self.received.report_too_many_issuers()
            return
        shared.accepted = raised
        self._persist(frame, end, frame_bytes)

    def on_peer_down(self, peer: NodeId) -> None:
        """Move the pulls of a closed link to other peers. Abandon a snapshot that used the link."""
        self.pulls.on_peer_down(peer)
        self.snapshot.on_peer_down(peer)

    def on_timer(self, timer: str, key: object) -> None:
        """Handle a timer of this part. The timers of pulls have an issuer as their `key`."""
        if timer == "snapshot":
            self.snapshot.on_timeout()
        elif timer == "rest":
            self._on_pause_over()
        else:
            assert isinstance(key, bytes)
            on_timer = self.pulls.on_grace_over if timer == "grace" else self.pulls.on_timeout
            on_timer(Issuer(key))

    def _on_pause_over(self) -> None:
        """Ask peers for entries again after a pause: the full disk may have room now."""
        self.received.is_paused = False
        if self.shared.bootstrapped:
            self.pulls.pull_missing()
        else:
            self.snapshot.start_bootstrap()

    def _persist(self, frame: Frame, end: Version, frame_bytes: int) -> None:
        received, pulls = self.received, self.pulls
        received.bytes_in_flight += frame_bytes

        def done(result: BatchResult) -> None:
            received.on_stored(frame_bytes)
            if result.obstacle is Obstacle.TOO_MANY_ISSUERS:
                received.on_too_many_issuers()
            elif result.obstacle:
                self._on_obstacle(frame, result.obstacle)
            elif not result.vector.covers(end):
                # The store has found a gap before the frame, and has not applied it. This happens
                # if a Purge has removed the issuer from the vector, and a faulty member then
                # continues the log of that issuer in a later term.
                self.shared.accepted = self.shared.vector
            elif pulls.blocked:
                pulls.blocked.pop(frame.issuer, None)

        def failed(_: str) -> None:
            received.on_failed(frame_bytes)
            pulls.pull_missing_after_grace()

        self.shared.persist(FrameBatch(frame), done, failed)

    def _on_obstacle(self, frame: Frame, obstacle: Obstacle) -> None:
        """Fetch what the store needs before it can apply a frame.

        A frame with a Purge can be applied only when all entries under the purge floor are here.
        Missing entries are pulled from the logs of peers. If no log has them any more, a snapshot
        copies them [I8]. If an earlier snapshot may have removed entries of the frame from this
        replica, only another snapshot can show whether they are deleted [I6].
        """
        shared = self.shared
        # The store may refuse the frames that follow this one, so `accepted` must not count them.
        shared.accepted = shared.vector
        floor, gc_horizon = (
            (EMPTY_VECTOR, VERSION_ZERO)
            if frame.purge is None
            else (frame.purge.floor, frame.purge.gc_horizon)
        )
        missing = [top for top in floor.tops() if not shared.accepted.covers(top)]
        needs_snapshot = obstacle in {Obstacle.UNKNOWN_ENTRIES, Obstacle.MAYBE_DELETED} or (
            obstacle is Obstacle.BEHIND
            and not any(self._has_reached_a_peer(top) for top in missing)
        )
        if needs_snapshot and not self.snapshot.is_active and not self.received.is_paused:
            sources = [
                peer
                for peer, digest in shared.digests()
                if self.snapshot.may_fetch_snapshot_from(digest)
                and digest.vector.gc_horizon >= gc_horizon
            ]
            if sources:
                needed = max(gc_horizon, shared.snapshot_gc_horizon).hex()
                shared.notice("log_needs_snapshot", obstacle=str(obstacle), gc_horizon=needed)
                self.snapshot.start(
                    shared.choose(sources), "a log cannot be applied without a snapshot"
                )
            else:
                self.pulls.block(frame.issuer)
        self.pulls.pull_missing_after_grace()

    def _has_reached_a_peer(self, top: Version) -> bool:
        """Return whether the vector of a bootstrapped peer reaches the missing version `top`.

        This peer has received the missing entries, and its log may still have them. So this replica
        pulls them. If no peer's log has them any more, `LogPulls.pull` starts a snapshot instead. A
        peer whose vector ends before `top` does not count. Otherwise two replicas that lack the
        same entries would wait for each other.
        """
        shown = [
            digest.vector.top_of(version_issuer(top))
            for _, digest in self.shared.digests()
            if digest.bootstrapped
        ]
        return any(one is not None and one >= top for one in shown)

    def check(self) -> None:
        """Assert what must hold between two events."""
        self.pulls.check()
        self.snapshot.check()
        assert self.received.bytes_in_flight >= 0, "each batch in flight is counted once"
