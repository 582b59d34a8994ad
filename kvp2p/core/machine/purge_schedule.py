"""The purge schedule: when a leader removes tombstones and expired rows, and nodes trim their logs.

Decides: purge floor, GC horizon and time of the next Purge; how much of the log a node keeps.
Keeps true
* I8. The purge floor covers what all voters have on their disks, with all chunks. A Purge waits
  until all voters follow this leader and have the same GC horizon as the leader. The new GC horizon
  stays below everything that any issuer could still add, and below entries that a peer shows and
  this node lacks. An issuer whose whole log is under the floor does not limit the GC horizon.
* I8. After `leader force`, nothing is purged until all other members follow the
  leader, and it has all their data.
  One of them may still lead, or may have entries of a leader that this node has never heard of.
* A voter that is gone delays Purges, and nothing else.
* A trim keeps the positions that a connected voter lacks.
* I9. One Purge removes about PURGE_ROWS_MAX rows, and one trim at most LOG_TRIM_MAX positions. If
  more is left, the next Purge or trim follows soon.
In and out: issuers, voters and digests in; `PurgeBatch` and `LogTrim` out.

Positions below the GC horizon can no longer be pulled, so a replica that lacks them has to fetch a
snapshot. That is why the GC horizon stays `purge_after_ms` behind the leader's clock.
"""

from __future__ import annotations

from kvp2p.core.data.hybrid_clock import first_stamp_at
from kvp2p.core.data.messages import Digest
from kvp2p.core.data.vector import EVERY_STAMP, VersionVector
from kvp2p.core.data.voters import VoterId
from kvp2p.core.machine.leader_writer import LeaderWriter
from kvp2p.core.machine.leadership import Leadership
from kvp2p.core.machine.shared_state import MS, SharedState
from kvp2p.core.transaction.batches import BatchResult, LogTrim, PurgeBatch
from kvp2p.core.transaction.purge_entry import least_uncovered, next_version
from kvp2p.ids import (
    ISSUER_BYTES,
    Issuer,
    NodeId,
    Stamp,
    Version,
    make_version,
    version_issuer,
    version_stamp,
    version_term,
)
from kvp2p.limits import LOG_TRIM_MAX, PURGE_ROWS_MAX

_NO_ISSUER = Issuer(bytes(ISSUER_BYTES))


class PurgeSchedule:
    """Issues Purges while this node leads, and trims the node's log in any role.

    `purges` is the number of Purges that it has issued.
    """

    def __init__(self, shared: SharedState, leadership: Leadership) -> None:
        self.shared = shared
        self.leadership = leadership
        self.purges = 0
        self._is_purging = False
        self._is_trimming = False
        # Until this time the timer fires more often, because the last Purge may not have removed
        # all old rows.
        self._busy_until_ns = 0
        self._trim_at_ns = 0
        # the vector when this node last learned of a deleted namespace
        self._vector_at_deletion = shared.vector

    def start(self) -> None:
        """Start the timer."""
        self._set_timer()

    def on_deleted_namespace(self) -> None:
        """Record the current vector, because a namespace was deleted.

        The logs may contain entries of the namespace that are newer than its tombstone. The
        recorded vector covers them. The tombstone is kept until all voters have them.
        """
        self._vector_at_deletion = self.shared.vector

    @property
    def blocked_by(self) -> NodeId | None:
        """Return a node that delays purging (a voter or this node), or None."""
        if self.leadership.writer is None:
            return None
        return next(
            (node for node in (*self._voters(), self.shared.me.node) if self.blocking_reason(node)),
            None,
        )

    def blocking_reason(self, voter: NodeId) -> str:
        """Return why a voter, or this node, delays purging; "" if it does not."""
        shared, digest = self.shared, self._digest_of(voter)
        if voter == shared.me.node and shared.voters.is_forced:
            members = self.leadership.members
            missing = members.unheard()
            return "it was forced to lead without a majority, and not all members follow it yet" + (
                f". Start {members.names_of(missing)}, or remove the nodes that are lost for good"
                if missing
                else ""
            )
        if voter == shared.me.node:
            if not shared.is_comparable:
                return (
                    "it has rows from an unfinished snapshot, and no connected peer shows their log"
                )
            return self._missing_chunks_reason(shared.vector, shared.visible_vector.vector())
        if digest is None:
            return "it is not reachable"
        return self._unusable_reason(digest) or self._missing_chunks_reason(
            digest.vector, _visible(digest)
        )

    def open_logs(self) -> dict[Issuer, tuple[NodeId, ...]]:
        """Return the issuers that delay purging and that the leader cannot close now.

        For each issuer, list the members that may have more of its log, but are not connected or
        not bootstrapped. When these members return, the leader can close the issuer. An operator
        can close it if they are gone for ever, or if the issuer has no row.
        """
        shared, writer = self.shared, self.leadership.writer
        if writer is None:
            return {}
        limit = self._age_limit(self._old_before_ms(), writer)
        if not self._has_removable_rows(limit, self._expired_before_s(shared.clock_ms())):
            return {}
        unheard = self.leadership.members.unheard()
        found = {}
        for issuer, next_here in self._next_versions(shared.vector, writer).items():
            row = shared.issuers.get(issuer)
            if issuer == writer.issuer or next_here >= limit:
                continue
            if row is None and shared.vector.top_of(issuer) is not None:
                # The leader closes only issuers that have a row. An issuer without a row stays open
                # until an operator closes it, even when all members are connected and bootstrapped.
                found[issuer] = unheard
            elif row is not None and row.closed is None:
                silent = tuple(node for node in unheard if row.node in (None, node))
                if silent:
                    found[issuer] = silent
        return found

    def _unusable_reason(self, digest: Digest) -> str:
        """Return why a voter's digest cannot be used for a Purge, or ""."""
        if not digest.bootstrapped:
            return "it has not received all rows yet"
        designation = self.shared.designation
        if digest.designation != designation or digest.leads is not None:
            return "it does not follow this leader yet"
        if digest.election.promise != designation:
            return "it has voted for another leader"
        if digest.vector.gc_horizon != self.shared.vector.gc_horizon:
            return "it has not applied the last purge"
        return "" if digest.clock_ms else "it does not know the leader's clock"

    def _missing_chunks_reason(self, vector: VersionVector, visible: VersionVector) -> str:
        """Return why missing chunks delay a Purge, or "".

        The GC horizon may rise above a node's old rows only when the node has all their chunks.
        """
        writer = self.leadership.writer
        if writer is None:
            return ""
        is_waiting = least_uncovered(visible, vector) < self._age_limit(
            self._old_before_ms(), writer
        )
        return "it lacks chunks of large values" if is_waiting else ""

    def on_timer(self) -> None:
        """Purge and trim if it is time."""
        self._set_timer()
        shared = self.shared
        if self._is_purging or shared.is_stopping:
            return
        if shared.now.mono_ns >= self._trim_at_ns:
            self._trim_at_ns = shared.now.mono_ns + shared.settings.purge_interval_ms * MS
            self._trim()
        self._purge()

    def _set_timer(self) -> None:
        settings = self.shared.settings
        is_busy = self.shared.now.mono_ns < self._busy_until_ns
        # Before the next Purge, a digest of every voter must show that it has applied the last
        # one. So check again as often as digests arrive.
        soon_ms = min(settings.digest_busy_ms, settings.purge_interval_ms)
        self.shared.set_timer("purge", soon_ms if is_busy else settings.purge_interval_ms)

    # --- the log

    def _trim(self) -> None:
        shared, settings = self.shared, self.shared.settings
        if self._is_trimming or not (shared.garbage.log_positions or shared.garbage.history_bytes):
            return
        removable = shared.vector
        for voter in self._voters():
            digest = self._digest_of(voter)
            if digest is None and voter in shared.peers:
                return  # the voter has just connected: its digest will show what it lacks
            if digest is not None and digest.bootstrapped:
                removable = removable.minimum(digest.vector)
        age_ms = max(0, shared.clock_ms() - settings.log_age_ms)
        trim = LogTrim(removable, first_stamp_at(age_ms), settings.log_positions_max, LOG_TRIM_MAX)

        self._is_trimming = True

        def done(result: BatchResult) -> None:
            self._is_trimming = False
            if result.trimmed == LOG_TRIM_MAX or result.has_old_history:
                self._trim()

        def failed(_: str) -> None:
            self._is_trimming = False  # the disk is full; the timer tries again

        shared.persist(trim, done, failed)

    # --- tombstones and expired rows

    def _purge(self) -> None:
        shared, writer = self.shared, self.leadership.writer
        if writer is None or not self._is_due() or shared.voters.is_forced:
            return
        held = self._common_state()
        if held is None:
            return
        floor, clock_ms = held
        settings = shared.settings
        old_ms = self._old_before_ms()
        if not old_ms:
            return
        next_versions = self._next_versions(floor, writer)
        gc_horizon_max = min(self._age_limit(old_ms, writer), *next_versions.values())

        # The tombstone of a namespace must also hide entries above the GC horizon. Keep it while
        # another issuer could still add entries to the namespace, and until all voters have
        # them.
        keeps_namespaces = len(next_versions) > 1 or not floor.covers_vector(
            self._vector_at_deletion
        )
        before_s = self._expired_before_s(clock_ms)
        if gc_horizon_max <= shared.vector.gc_horizon or not self._has_garbage(
            gc_horizon_max, before_s
        ):
            return
        self._is_purging = True

        def make(stamp: Stamp) -> PurgeBatch:
            term, issuer = writer.designation.term, writer.issuer
            return PurgeBatch(
                term,
                issuer,
                stamp,
                floor,
                gc_horizon_max,
                max(0, before_s),
                PURGE_ROWS_MAX,
                keeps_namespaces,
            )

        def done(result: BatchResult) -> None:
            self._is_purging = False
            self._busy_until_ns = 0
            if result.frame is not None:
                self.purges += 1
                shared.notice(
                    "purged",
                    "debug",
                    rows=result.rows_changed,
                    gc_horizon=result.vector.gc_horizon.hex(),
                )
                self._busy_until_ns = shared.now.mono_ns + settings.purge_interval_ms * MS
                self._set_timer()

        def failed(_: str) -> None:
            self._is_purging = False  # the disk is full; the timer tries again

        writer.add_batch(make, done, failed)

    def _is_due(self) -> bool:
        return self.shared.garbage.has_any or any(
            row.closed is not None for row in self.shared.issuers.values()
        )

    def _has_garbage(self, gc_horizon: Version, before_s: int) -> bool:
        return self._has_removable_rows(gc_horizon, before_s) or any(
            row.closed is not None and make_version(row.term, row.closed, row.issuer) < gc_horizon
            for row in self.shared.issuers.values()
        )

    def _has_removable_rows(self, gc_horizon: Version, before_s: int) -> bool:
        """Return whether a tombstone is below `gc_horizon`, or a row has expired by `before_s`."""
        garbage = self.shared.garbage
        if garbage.oldest_tombstone is not None and garbage.oldest_tombstone < gc_horizon:
            return True
        return 0 < garbage.first_expiry_s <= before_s

    def _common_state(self) -> tuple[VersionVector, int] | None:
        """Return what all voters have, and the least of their estimates of the leader's clock.

        Return None while a voter's digest cannot be used.
        """
        shared = self.shared
        floor = shared.visible_vector.vector()
        clock_ms = shared.clock_ms()
        for voter in self._voters():
            digest = self._digest_of(voter)
            if digest is None or self._unusable_reason(digest):
                return None
            floor = floor.minimum(_visible(digest))
            clock_ms = min(clock_ms, digest.clock_ms)
        return floor, clock_ms

    def _voters(self) -> list[NodeId]:
        """Return the voters except this node."""
        return sorted(self.shared.voters.nodes() - {self.shared.me.node})

    def _digest_of(self, node: NodeId) -> Digest | None:
        """Return the latest digest of a voter, if it still has the same disk."""
        peer = self.shared.peers.get(node)
        digest = None if peer is None else peer.digest
        has_voter_id = (
            digest is not None
            and VoterId(node, digest.election.disk) in self.shared.voters.voter_ids()
        )
        return digest if has_voter_id else None

    def _old_before_ms(self) -> int:
        """Return the time before which a write is old enough to be purged.

        The result is 0 if the leader's clock is wrong and shows a time near 1970.
        """
        return max(0, self.shared.clock_ms() - self.shared.settings.purge_after_ms)

    def _expired_before_s(self, clock_ms: int) -> int:
        """Return the unix second by which a value must have expired to be purged.

        It is kept as long as a tombstone, so that a watcher that returns learns of its expiry.
        """
        settings = self.shared.settings
        return (clock_ms - max(settings.purge_after_ms, settings.purge_skew_ms)) // 1_000

    def _age_limit(self, old_ms: int, writer: LeaderWriter) -> Version:
        """Return the greatest version below which everything was written before `old_ms`."""
        old = first_stamp_at(old_ms)
        young = [
            version_term(top) for top in self.shared.vector.tops() if version_stamp(top) >= old
        ]
        return make_version(min([writer.designation.term, *young]), old, _NO_ISSUER)

    def _next_versions(self, floor: VersionVector, writer: LeaderWriter) -> dict[Issuer, Version]:
        """Return for each issuer the least version that it could still add [I8].

        Leave out the issuers whose whole log is under `floor`.
        """
        shared = self.shared
        terms = {version_issuer(top): version_term(top) for top in shared.vector.tops()}
        # Include issuers that only a digest shows: a leader that was replaced may have started a
        # log that has not reached any other node. But ignore positions that this replica covers,
        # because a peer that is far behind may still show an issuer that was purged long ago.
        tops = [
            top
            for _, digest in shared.digests()
            for top in digest.vector.tops()
            if not shared.vector.covers(top)
        ]
        shown = {version_issuer(top): version_term(top) for top in tops}
        terms |= shown
        terms |= {row.issuer: row.term for row in shared.issuers.values()}
        terms[writer.issuer] = writer.designation.term
        # Include an issuer that a digest shows, even if its log seems to be closed and under the
        # floor. In that case the issuer was closed too early, and its later entries are still on
        # their way here.
        return {
            issuer: next_version(floor, term, issuer)
            for issuer, term in terms.items()
            if issuer == writer.issuer
            or issuer in shown
            or not self._is_all_under(floor, term, issuer)
        }

    def _is_all_under(self, floor: VersionVector, term: int, issuer: Issuer) -> bool:
        row = self.shared.issuers.get(issuer)
        if row is None or row.closed is None:
            return floor.covered_upto(term, issuer) == EVERY_STAMP
        return floor.covered_upto(term, issuer) >= row.closed and floor.covers_vector(
            self.shared.vector.only(issuer)
        )


def _visible(digest: Digest) -> VersionVector:
    return digest.vector if digest.visible is None else digest.visible
