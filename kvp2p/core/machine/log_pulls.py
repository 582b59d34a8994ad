"""Log pulls: requests to peers for missing pieces of a log.

Decides: when a gap is pulled, from which peer, and when another peer is asked instead.
Keeps true: I9. The numbers of open pulls, grace periods and blocked logs are limited.
In and out: digests and PullEnd in; Pull out. If no peer's log reaches back far enough, a snapshot
starts.

Every peer serves pulls for the logs of all issuers. So when a leader is lost, the other nodes get
its last entries from each other, even before there is a new leader.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from kvp2p.core.data.messages import Digest, Frame, Pull, PullEnd
from kvp2p.core.machine.leadership import Leadership
from kvp2p.core.machine.received_rows import ReceivedRows
from kvp2p.core.machine.shared_state import MS, SharedState
from kvp2p.core.machine.snapshot_transfer import Snapshot
from kvp2p.ids import Issuer, NodeId, Stamp, Version, version_issuer, version_stamp, version_term
from kvp2p.limits import PULL_BYTES_MAX, PULLS_MAX, VECTOR_ISSUERS_MAX

# An answer has at least one frame, whatever its size. So a limit of 1 byte asks for one frame.
_ONE_FRAME = 1


@dataclass(slots=True)
class _OpenPull:
    peer: NodeId
    term: int
    after: Stamp
    progress_ns: int  # when the latest useful frame arrived


@dataclass(slots=True)
class _BlockedLog:
    """A log whose next frame needs a snapshot first, but no peer allows a snapshot yet."""

    pause_ms: int
    until_ns: int  # do not pull the log before this time


class LogPulls:
    """Pulls missing pieces of logs from peers, with at most one open pull for each issuer."""

    def __init__(
        self,
        shared: SharedState,
        leadership: Leadership,
        received: ReceivedRows,
        snapshot: Snapshot,
    ) -> None:
        self.shared = shared
        self.leadership = leadership
        self.received = received
        self.snapshot = snapshot
        self.open: dict[Issuer, _OpenPull] = {}
        self.blocked: dict[Issuer, _BlockedLog] = {}
        # Positions that only a digest has shown. Their frames may still be on their way, so they
        # are pulled only after a grace period.
        self._in_grace: dict[Issuer, Version] = {}

    def on_digest(self, digest: Digest, *, is_first: bool) -> None:
        """Pull what a peer has and this replica lacks.

        After the first digest of a link, pull at once. After later digests, first wait for a grace
        period, because frames may be on their way.
        """
        if is_first:
            self.blocked.clear()  # the new peer may allow the snapshot that blocked logs need
        for top in self._missing_from(digest):
            if is_first:
                self.pull(version_term(top), version_issuer(top))
            else:
                self.pull_after_grace(top)

    def on_frame(self, peer: NodeId, frame: Frame, accepted: Stamp) -> None:
        """Record the progress of an open pull.

        A frame beyond a gap does not count as progress. If it did, the pull would never time out,
        because the leader sends such frames all the time.
        """
        pull = self.open[frame.issuer]
        if pull.peer == peer and frame.after <= accepted:
            pull.progress_ns = self.shared.now.mono_ns

    def on_end(self, peer: NodeId, end: PullEnd) -> None:
        """Handle the end of a peer's answer.

        If the peer has more of the log, pull the rest. If it cannot serve the log any further, ask
        another peer.
        """
        pull = self.open.get(end.issuer)
        if pull is None or pull.peer != peer:
            return
        self._drop(end.issuer)
        if end.trimmed:
            trimmed_at = self.shared.peers[peer].trimmed_at
            if len(trimmed_at) >= VECTOR_ISSUERS_MAX:
                trimmed_at.clear()  # the peer reports these logs again when they are pulled
            trimmed_at[end.issuer] = end.upto
        is_progress = self.shared.accepted.covered_upto(pull.term, end.issuer) > pull.after
        if is_progress or end.trimmed:
            self.pull(pull.term, end.issuer)
        else:
            self.pull_missing_after_grace()
        self.pull_missing()

    def on_peer_down(self, peer: NodeId) -> None:
        """Move the pulls of a closed link to other peers."""
        dropped = [(pull.term, issuer) for issuer, pull in self.open.items() if pull.peer == peer]
        for _, issuer in dropped:
            self._drop(issuer)
        for term, issuer in dropped:
            self.pull(term, issuer)

    def on_grace_over(self, issuer: Issuer) -> None:
        """Pull a position that a digest has shown, unless it has arrived meanwhile."""
        shown = self._in_grace.pop(issuer)
        if not self.shared.accepted.covers(shown):
            self.pull(version_term(shown), issuer)

    def on_timeout(self, issuer: Issuer) -> None:
        """Ask another peer if this one has sent nothing useful for too long."""
        pull = self.open[issuer]
        silent_ms = (self.shared.now.mono_ns - pull.progress_ns) // MS
        timeout_ms = self.shared.settings.pull_timeout_ms
        if silent_ms < timeout_ms:
            self.shared.set_timer("pull", timeout_ms - silent_ms, issuer)
            return
        self._drop(issuer)
        self.pull(pull.term, issuer, avoid=pull.peer)

    def pull(
        self, term: int, issuer: Issuer, prefer: NodeId | None = None, avoid: NodeId | None = None
    ) -> None:
        """Pull a log from where this replica's copy of it ends.

        If no peer's log reaches back that far, start a snapshot. The peer `prefer` is asked if it
        can serve the log. The peer `avoid` is asked only if no other peer can.
        """
        shared = self.shared
        if issuer in self.open or not shared.bootstrapped:
            return
        if self.snapshot.is_active or self.received.is_paused:
            return
        if len(self.open) >= PULLS_MAX:
            return  # `pull_missing` tries again later
        blocked = self.blocked.get(issuer)
        if blocked is not None:
            if shared.now.mono_ns < blocked.until_ns:
                return  # a later digest makes this node try again
            # Start the next pause now, not after the answer: when the answer ends, the store has
            # not yet reported whether the log is still blocked, and the log must not be pulled
            # again at once.
            blocked.until_ns = shared.now.mono_ns + blocked.pause_ms * MS
        after = shared.accepted.covered_upto(term, issuer)
        with_log, without_log = self._sources(term, issuer, after)
        if prefer is not None and not shared.peers[prefer].is_trimmed(issuer, after):
            source = prefer
        elif with_log:
            others = [peer for peer in with_log if peer != avoid] or with_log
            source = shared.choose(others)
        else:
            if without_log:
                # Choose a peer at random: if a peer has a damaged row, every snapshot from that
                # peer may fail.
                self.snapshot.start(
                    shared.choose(without_log), "no log reaches back to the missing entries"
                )
            return
        self.open[issuer] = _OpenPull(source, term, after, shared.now.mono_ns)
        shared.set_timer("pull", shared.settings.pull_timeout_ms, issuer)
        bytes_max = PULL_BYTES_MAX if blocked is None else _ONE_FRAME
        shared.send(source, Pull(term, issuer, after, bytes_max))

    def pull_after_grace(self, shown: Version) -> None:
        """Pull a position after a grace period, unless it has arrived by then."""
        issuer = version_issuer(shown)
        if issuer in self.open or len(self._in_grace) >= VECTOR_ISSUERS_MAX:
            return  # the next digest shows the position again
        if issuer not in self._in_grace:
            self._in_grace[issuer] = shown
            self.shared.set_timer("grace", self.shared.settings.pull_grace_ms, issuer)

    def pull_missing(self) -> None:
        """Pull everything that peers have and this replica lacks, as far as PULLS_MAX allows."""
        for _, digest in self.shared.digests():
            for top in self._missing_from(digest):
                if len(self.open) >= PULLS_MAX:
                    return
                if version_issuer(top) not in self._in_grace:
                    self.pull(version_term(top), version_issuer(top))

    def pull_missing_after_grace(self) -> None:
        """After a grace period, pull what peers have and this replica still lacks."""
        for _, digest in self.shared.digests():
            for top in self._missing_from(digest):
                self.pull_after_grace(top)

    def block(self, issuer: Issuer) -> None:
        """Pull a log less and less often, because its next frame cannot be applied before a
        snapshot.

        Until a snapshot is possible, each pull only brings the same frame again.
        """
        settings, blocked = self.shared.settings, self.blocked.get(issuer)
        pause_ms = (
            settings.pull_grace_ms
            if blocked is None
            else min(2 * blocked.pause_ms, settings.digest_idle_ms)
        )
        if len(self.blocked) >= VECTOR_ISSUERS_MAX:
            # the next pull of each log blocks it again if necessary
            self.blocked.clear()
        self.blocked[issuer] = _BlockedLog(pause_ms, self.shared.now.mono_ns + pause_ms * MS)

    def _missing_from(self, digest: Digest) -> Iterator[Version]:
        """For each log of which a peer has more than this replica, yield the peer's last version.

        Leave out this node's own log: it is complete here, whatever peers claim.
        """
        own = self.leadership.issuer
        accepted = self.shared.accepted
        for top in digest.vector.tops():
            issuer = version_issuer(top)
            has_room = len(accepted) < VECTOR_ISSUERS_MAX - 1 or accepted.top_of(issuer) is not None
            if has_room and not accepted.covers(top) and issuer != own:
                yield top

    def _sources(
        self, term: int, issuer: Issuer, after: Stamp
    ) -> tuple[list[NodeId], list[NodeId]]:
        """Return the peers that can serve a log from a position, and those that only allow a
        snapshot.

        A peer that covers the issuer only by its GC horizon is in neither list, because its vector
        does not show whether entries are missing here. This replica finds out when it receives the
        Purge that raised the GC horizon.
        """
        with_log: list[NodeId] = []
        without_log: list[NodeId] = []
        for peer, digest in self.shared.digests():
            top = digest.vector.top_of(issuer)
            if digest.bootstrapped and top is not None and version_stamp(top) > after:
                has_log = digest.log_start.covered_upto(term, issuer) <= after
                if has_log and not self.shared.peers[peer].is_trimmed(issuer, after):
                    with_log.append(peer)
                elif self.snapshot.may_fetch_snapshot_from(digest):
                    without_log.append(peer)
        return with_log, without_log

    def _drop(self, issuer: Issuer) -> None:
        del self.open[issuer]
        self.shared.drop_timer("pull", issuer)

    def check(self) -> None:
        """Assert what must hold between two events."""
        assert len(self.open) <= PULLS_MAX, "there are at most PULLS_MAX pulls"
        assert all(pull.peer in self.shared.peers for pull in self.open.values()), (
            "pulls go to connected peers"
        )
