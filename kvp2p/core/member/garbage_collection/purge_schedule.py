"""The purge schedule: when a leader removes tombstones and expired rows, and nodes trim their logs.

A delete leaves a tombstone, and an expired row is only hidden. Both are garbage that must be
collected. On a timer, the leader looks for garbage that is older than `purge_after_ms`, and writes
a *Purge* into the log. So all replicas remove the same rows at the same position. On the same
timer, each node *trims* the oldest positions of its own log and history.

Keeps true
* A Purge is an entry like any other, so it waits for no node. A node that has missed a purged
  delete takes a snapshot [I8]. `purge_after_ms` makes that rare.
* A trim keeps the positions that a connected voter lacks.
* A wrong clock must not remove data. So nothing counts as old by this node's own wall clock, or by
  a recent jump of the only voter's clock (`settled_time.py`).
* One Purge removes about PURGE_ROWS_MAX rows [I9]. If more is left, the next one follows soon.

In and out: the garbage of the store in; `PurgeLimits` and `LogTrim` out.
"""

from typing import Final

from kvp2p.core.ids import version_stamp
from kvp2p.core.limits import LOG_TRIM_MAX
from kvp2p.core.member.garbage_collection.stamp_ages import StampAges
from kvp2p.core.member.raft.election import Election
from kvp2p.core.member.shared_state import MS, SharedState, Timer
from kvp2p.core.state.batches import LogTrim, PurgeLimits

# One Purge removes up to this many tombstones, and up to this many expired rows. That takes about
# 50 ms. Guess.
PURGE_ROWS_MAX: Final = 4_096


class PurgeSchedule:
    """Asks for Purges while this node leads, and trims the node's log in any role.

    `purges` is the number of Purges that it has asked for.
    """

    def __init__(self, shared: SharedState, election: Election) -> None:
        self.shared = shared
        self.election = election
        self.purges = 0
        self._is_trimming = False
        self._trim_at_ns = 0
        self._tombstone_ages = StampAges(shared.settings.purge_after_ms)
        self._log_ages = StampAges(shared.settings.log_age_ms)

    def start(self) -> None:
        """Start the timer."""
        self.shared.set_timer(Timer.PURGE, self.shared.settings.purge_interval_ms)

    def on_timer(self) -> None:
        """Purge and trim if it is time."""
        shared, settings = self.shared, self.shared.settings
        if shared.now.mono_ns >= self._trim_at_ns:
            self._trim_at_ns = shared.now.mono_ns + settings.purge_interval_ms * MS
            self._trim()
        leader = self.election.leader
        limits = self._due_limits()
        if leader is None or limits is None or not leader.serves:
            self.start()
            return
        if not any(entry.purge for entry in leader.replication.log.tail.entries):
            self.purges += 1
            leader.writes.purge = limits
        # More may be left than one Purge removes. Later garbage still waits for its interval.
        is_large = shared.store.garbage.tombstones > PURGE_ROWS_MAX or self._is_overdue(limits)
        soon_ms = min(settings.digest_busy_ms, settings.purge_interval_ms)
        shared.set_timer(Timer.PURGE, soon_ms if is_large else settings.purge_interval_ms)

    def _is_overdue(self, limits: PurgeLimits) -> bool:
        """Return whether a row has expired that an earlier Purge should have removed."""
        interval_s = self.shared.settings.purge_interval_ms // 1_000 + 1
        return 0 < self.shared.store.garbage.first_expiry_s < limits.expired_by_s - interval_s

    def _due_limits(self) -> PurgeLimits | None:
        """Return what a Purge may remove now, or None if nothing is old enough."""
        shared = self.shared
        settings = self.shared.settings
        garbage = self.shared.store.garbage
        clock_ms = shared.settled_ms()
        # An expired row is kept as long as a tombstone, so that a returning watcher learns of it.
        expired_ms = clock_ms - max(settings.purge_after_ms, settings.purge_skew_ms)
        deleted_before = self._tombstone_ages.old_below(shared.position, shared.now, clock_ms)
        limits = PurgeLimits(deleted_before, max(0, expired_ms // 1_000), PURGE_ROWS_MAX)
        oldest = garbage.oldest_tombstone
        has_old_tombstone = oldest is not None and version_stamp(oldest) < deleted_before
        has_expired_row = 0 < garbage.first_expiry_s <= limits.expired_by_s
        return limits if has_old_tombstone or has_expired_row else None

    def _trim(self) -> None:
        shared = self.shared
        settings = self.shared.settings
        garbage = self.shared.store.garbage
        has_garbage = garbage.log_positions or garbage.history_bytes
        if self._is_trimming or shared.is_stopping or not has_garbage:
            return
        removable = shared.position
        for node in shared.other_voters:
            peer = shared.peers.get(node)
            if peer is not None and peer.digest is None and peer.foreign is None:
                return  # the voter has just connected: its digest will show what it lacks
            if peer is not None and peer.digest is not None and peer.digest.bootstrapped:
                removable = min(removable, peer.digest.position)
        older_than = self._log_ages.old_below(shared.position, shared.now, shared.settled_ms())
        self._is_trimming = True

        def end(_: object) -> None:
            self._is_trimming = False  # if the disk is full, the timer tries again

        shared.persist(
            LogTrim(removable, older_than, settings.log_positions_max, LOG_TRIM_MAX), end, end
        )
