"""Peer validation: detect positions that a peer has invented, and stamps far in the future.

Decides: which frames and snapshot parts are rejected, and which claims of a peer are logged.
Keeps true
* Only this node issues positions under its current issuer. If a frame or snapshot part has
  positions of this issuer that this node has not issued, the peer has invented them. Then this node
  ignores the message, closes the link and ignores what still arrives over it.
* I9. Each kind of log line appears at most once for each link.
In and out: frames, snapshot parts and digests in; Disconnect and log lines out.

A *digest* with invented positions does not close the link. Its sender may have received these
positions from a faulty peer, and needs this node's true log to recover. So this node only logs the
positions (`unissued_positions_shown`), and does not pull them. It also moves its clock past them,
as for any stamp [I2]. Otherwise its next writes would get positions that the peer believes it has
already, and the peer would ignore them.

For this node's *earlier* issuers, peers may show later positions than this node has. These are not
invented: this node lost them when its disk was replaced by an older copy.

Stamps far ahead of this node's clock are logged (`stamps_ahead`) and accepted. A leader whose clock
is a day ahead needs an operator, but its acknowledged writes count [I1]. `wire` rejects only stamps
that no real clock shows (`STAMP_MAX`).
"""

from __future__ import annotations

from kvp2p.core.data.entry import row_version
from kvp2p.core.data.hybrid_clock import stamp_wall_ms
from kvp2p.core.data.messages import Digest, Frame, SnapshotPart
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.machine.events import Disconnect
from kvp2p.core.machine.leadership import Leadership
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.ids import VERSION_ZERO, Issuer, NodeId, Stamp, Version, version_issuer, version_stamp
from kvp2p.limits import STAMP_AHEAD_WARNING_MS


class PeerValidation:
    """Checks messages before they change this replica."""

    def __init__(self, shared: SharedState, leadership: Leadership) -> None:
        self.shared = shared
        self.leadership = leadership

    def accepts(self, peer: NodeId, message: Frame | SnapshotPart) -> bool:
        """Return whether a message may be applied. Close the link if its positions are invented."""
        issued = self.leadership.issued
        if issued is not None and (reason := _invented(message, *issued)) is not None:
            shared = self.shared
            shared.peers[peer].is_refused = True
            shared.notice(
                "peer_refused", "error", peer=self.leadership.members.name_of(peer), reason=reason
            )
            shared.emit(Disconnect(peer, reason))
            return False
        latest, gc_horizon = _latest_stamp(message), _gc_horizon(message)
        next_version = self.leadership.next_version
        if next_version is not None and gc_horizon > next_version:
            # Ignore the message, because its GC horizon covers versions that this leader may still
            # issue. Either a later leader has raised the GC horizon, and a digest will show that
            # leader, or the peer has invented the GC horizon.
            return False
        self.leadership.observe(latest, gc_horizon)
        self._check_clock(peer, latest)
        # Ignore frames of this node's own log. This node never pulls them, and their entries may
        # still be on the way to its disk.
        return issued is None or not isinstance(message, Frame) or message.issuer != issued[0]

    def on_digest(self, peer: NodeId, digest: Digest) -> None:
        """Log an event if a digest shows invented positions, or stamps far in the future."""
        issued = self.leadership.issued
        if issued is not None:
            issuer, last = issued
            shown = _shown(digest.vector, issuer)
            state = self.shared.peers[peer]
            if shown > last and not state.is_unissued_reported:
                state.is_unissued_reported = True
                self.shared.notice(
                    "unissued_positions_shown",
                    "error",
                    peer=self.leadership.members.name_of(peer),
                    shown=f"{shown:016x}",
                    issued=f"{last:016x}",
                )
        self._check_clock(peer, digest.vector.latest_stamp())

    def _check_clock(self, peer: NodeId, latest: Stamp) -> None:
        state = self.shared.peers[peer]
        if state.is_ahead_reported:
            return
        ahead_ms = stamp_wall_ms(latest) - self.shared.now.wall_ms
        if ahead_ms > STAMP_AHEAD_WARNING_MS:
            state.is_ahead_reported = True
            self.shared.notice(
                "stamps_ahead",
                "warning",
                peer=self.leadership.members.name_of(peer),
                ahead_ms=ahead_ms,
                limit_ms=STAMP_AHEAD_WARNING_MS,
            )


def _invented(message: Frame | SnapshotPart, issuer: Issuer, last: Stamp) -> str | None:
    """Return an error text if a message has positions of an issuer after `last`, else None."""
    if isinstance(message, Frame):
        shown = message.upto if message.issuer == issuer else Stamp(0)
    else:
        shown = max(_shown(message.vector, issuer), _shown(message.uncovered, issuer))
    if shown <= last:
        versions = [row_version(row) for _, _, row in message.rows]
        shown = max(
            [version_stamp(one) for one in versions if version_issuer(one) == issuer],
            default=Stamp(0),
        )
    return (
        None
        if shown <= last
        else f"it sends positions up to {shown:016x}, but this node has issued only {last:016x}"
    )


def _gc_horizon(message: Frame | SnapshotPart) -> Version:
    """Return the greatest GC horizon in a message."""
    if isinstance(message, SnapshotPart):
        return max(message.vector.gc_horizon, message.uncovered.gc_horizon)
    return VERSION_ZERO if message.purge is None else message.purge.gc_horizon


def _shown(vector: VersionVector, issuer: Issuer) -> Stamp:
    top = vector.top_of(issuer)
    return Stamp(0) if top is None else version_stamp(top)


def _latest_stamp(message: Frame | SnapshotPart) -> Stamp:
    if isinstance(message, Frame):
        whole = message.upto
    else:
        whole = max(message.vector.latest_stamp(), message.uncovered.latest_stamp())
    # Stamps are compared as bytes, because converting each of them to an integer takes longer.
    latest = max([row[16:24] for _, _, row in message.rows], default=b"")
    return max(whole, Stamp(int.from_bytes(latest, "big")))
