"""Planted bugs: known mistakes that test the simulator.

Only tests and `scripts/simulate` use them.

Decides: which bugs there are. Each bug is a subclass of a host, usually of `Host`, that misuses the
real machine, its disk, its links or its clients from outside. The product has no switch for them.
In and out: the name of a bug in; its subclass out. The first line of the subclass's
docstring says what the bug does, and which rule it breaks.
"""

from collections.abc import Container

from tests.simulator.features.archive.hosts import ArchiverHost
from tests.simulator.planted_bugs import (
    archive_bugs,
    backup_bugs,
    bucket_bugs,
    chunk_bugs,
    commit_bugs,
    condition_bugs,
    damage_bugs,
    disk_bugs,
    edge_bugs,
    election_bugs,
    expiry_bugs,
    forwarding_bugs,
    judge_bugs,
    outbox_bugs,
    purge_bugs,
    reader_bugs,
    repair_bugs,
    voter_bugs,
    watch_bugs,
)
from tests.simulator.planted_bugs.store_rules import host_with_rules
from tests.simulator.verdicts import Verdict
from tests.simulator.world.host import Host

PLANTED_BUGS: dict[str, type[Host]] = {
    # commits
    "entry shown before its commit": commit_bugs.ShownBeforeCommit,
    "old term committed by counting": commit_bugs.OldTermCounted,
    "conditions ignore the tail": commit_bugs.TailIgnored,
    "restart drops the tail": commit_bugs.RestartDropsTail,
    "committed entry drops the whole tail": host_with_rules(commit_bugs.CommitDropsTail()),
    "linearizable read without the leader": commit_bugs.ReadWithoutLeader,
    "log gap ignored": commit_bugs.GapIgnored,
    # elections
    "vote for an older log": election_bugs.VoteForOlderLog,
    "two votes in one term": election_bugs.VotesTwice,
    "restored disk votes twice": election_bugs.RestoredDiskVotes,
    "deposed leader goes on": election_bugs.DeposedLeaderGoesOn,
    "voter added before it can ack": voter_bugs.VoterAddedTooEarly,
    "late voter counts as a spare one": voter_bugs.NothingIsOverdue,
    # disks
    "acknowledge before persist": disk_bugs.AcknowledgeBeforePersist,
    "position stored before its rows": disk_bugs.PositionBeforeRows,
    "restart loses tombstones": disk_bugs.TombstonesLost,
    # writes
    "unbounded queue to a slow peer": forwarding_bugs.UnboundedQueue,
    "write applied in part": condition_bugs.PartialWrite,
    "condition checked against a cache": condition_bugs.ConditionFromCache,
    "condition checked by a replica": condition_bugs.ConditionFromReplica,
    "title not checked by the leader": condition_bugs.TitleNotChecked,
    "every deletion is recursive": condition_bugs.EmptinessNotChecked,
    "reply with a version too low": condition_bugs.VersionLowered,
    "write applied after its deadline": forwarding_bugs.DeadlineFromArrival,
    "forwarded write retried as new": forwarding_bugs.RetriedAsNew,
    "write reported visible too early": forwarding_bugs.VisibleTooEarly,
    "transit member refuses a write that it has sent": forwarding_bugs.TransitRefusesSentWrite,
    "transit member pushes nothing": forwarding_bugs.TransitPushesNothing,
    "increment forgets its counter": judge_bugs.CounterForgotten,
    "quota checked against an old usage": judge_bugs.UsageOfLastSecond,
    "full namespace blocks the others": judge_bugs.QuotaOfNeighbour,
    # large values
    "chunk freed while referenced": chunk_bugs.ChunkFreed,
    "chunk counted twice": chunk_bugs.ChunkCountedTwice,
    "value shown before its chunks arrive": chunk_bugs.ShownWithoutChunks,
    "wait ends before the chunks arrive": chunk_bugs.WaitEndsEarly,
    "ended upload keeps its chunks": chunk_bugs.UploadKeepsChunks,
    "arriving bytes are no progress": chunk_bugs.FragmentsIgnored,
    # readers
    "waiting reader never woken": reader_bugs.NeverWoken,
    "waiting reader gets an old view": reader_bugs.OldView,
    "one gateway shows the previous value": reader_bugs.PreviousValueShown,
    "one gateway shows a deleted value": reader_bugs.DeletedValueShown,
    "cursor skips a key after a delete": reader_bugs.CursorSkips,
    "cursor repeats its key": reader_bugs.CursorRepeats,
    # watches and atomic writes
    "watch ignores the log start": watch_bugs.LogStartIgnored,
    "watch ignores the history": watch_bugs.HistoryIgnored,
    "watch ignores expiries": watch_bugs.ExpiriesIgnored,
    "watch reports expiries early": watch_bugs.WatchClockAhead,
    "watch repeats its events": watch_bugs.EventsRepeated,
    "watch splits an atomic write": watch_bugs.GroupSplit,
    "watch always resets": watch_bugs.AlwaysReset,
    "entry cut inside an atomic write": watch_bugs.EntryCutInsideWrite,
    # expiry, purging and snapshots
    "expiry by the node's own clock": expiry_bugs.ExpiryByOwnClock,
    "expiry five seconds late": expiry_bugs.ExpiryLate,
    "clock trusted at the start": expiry_bugs.ClockTrustedAtStart,
    "jump settles at once": expiry_bugs.JumpSettlesAtOnce,
    "reset by an earlier Purge": watch_bugs.ResetByEarlierPurge,
    "expiry ignored by a gateway": reader_bugs.ExpiryIgnored,
    "value purged before it expires": purge_bugs.PurgedTooSoon,
    "tombstones never purged": purge_bugs.NeverPurged,
    "snapshot removes nothing": host_with_rules(purge_bugs.SnapshotRemovesNothing()),
    "snapshot leaves the log start behind": host_with_rules(purge_bugs.LogStartLeftBySnapshot()),
    "snapshot ends at its last position": host_with_rules(purge_bugs.SnapshotEndsAtLastPosition()),
    # repair
    "version without a checksum": damage_bugs.VersionIsNotChecked,
    "value checked only by a scrub": damage_bugs.OnlyScrubChecksValues,
    "repair keeps a greater version": host_with_rules(repair_bugs.RepairJoins()),
    "repair from a peer without a majority": repair_bugs.OnePeerIsAMajority,
}

# Each of these is a subclass of `EdgeHost` or `PublisherHost`. With one, every seed has edges.
PLANTED_EDGE_BUGS: dict[str, type] = {
    "edge ignores signatures": edge_bugs.SignatureIgnored,
    "edge ignores a gap": edge_bugs.GapIgnored,
    "edge keeps purged rows": edge_bugs.SnapshotKeepsRows,
    "edge keeps a revoked token": edge_bugs.RevocationIgnored,
    "relay feeds a removed edge": edge_bugs.RemovedEdgeIsFed,
    "renamed namespace stays in its stream": edge_bugs.LeavingNamespaceIsSent,
    "lag counts from the restart": edge_bugs.LagFromStart,
    "write judged by another token": edge_bugs.TokenOfEarlierWrite,
    "wait ignores large values": edge_bugs.LargeValuesCountAsShown,
    "wait counts unstored deltas": edge_bugs.UnstoredDeltasCountAsShown,
    "edge trusts a slice": edge_bugs.SliceIsTrusted,
    "edge ignores arriving bytes": edge_bugs.ProgressIsIgnored,
    "edge trusts an idle link": edge_bugs.IdleLinkIsTrusted,
    "cached rows stay without chunks": edge_bugs.CachedRowsStayEmpty,
    "restart loses a queued write": outbox_bugs.RestartLosesWrite,
    "repeated batch applied again": outbox_bugs.ProgressForgotten,
    "batch sent in reverse order": outbox_bugs.BatchReversed,
    "rejected write called applied": outbox_bugs.RefusalsIgnored,
    "dropped session taken as new": outbox_bugs.DroppedSessionIsNew,
    "session reused after a put-back": outbox_bugs.SessionReused,
    "leader ignores write prefixes": outbox_bugs.PrefixLeftToEdge,
    "leader ignores the record": outbox_bugs.RecordIgnored,
    "leader forgets a final refusal": outbox_bugs.RefusalForgotten,
    "edge does not resend": outbox_bugs.NothingResent,
    "waiting writes pass resent ones": outbox_bugs.ResentWritesPassed,
    "import without sessions": outbox_bugs.ImportWithoutSessions,
    "copy outlives its record": outbox_bugs.AbsenceIgnored,
    "resent write gets a new lifetime": outbox_bugs.LifetimeRenewed,
}

# With one of these, every seed has an archive.
PLANTED_ARCHIVE_BUGS: dict[str, type[ArchiverHost]] = {
    "failed PUT repeated under its name": archive_bugs.NameRepeated,
    "segment lacks a chunk": archive_bugs.ChunkLeftOut,
    "segment has the newest row of a key": archive_bugs.NewestRowUploaded,
    "failed PUT counts as stored": archive_bugs.FailureIgnored,
    "retention removes the log of the floor": archive_bugs.FloorLogRemoved,
    "retention ignores the setting": archive_bugs.RetentionShortened,
}

# With one of these, every seed has values in a bucket.
PLANTED_BUCKET_BUGS: dict[str, type] = {
    "leader ignores the cutoff": bucket_bugs.CutoffIgnored,
    "grace period without the history": bucket_bugs.HistoryForgotten,
    "grace period without the archive": bucket_bugs.RetentionIgnored,
    "archive stop shortens the grace period": bucket_bugs.StopShortensGracePeriod,
    "grace period by the wall clock": bucket_bugs.GracePeriodByWallClock,
    "sweep skips hidden namespaces": bucket_bugs.HiddenNamespacesSkipped,
    "sweep from a stale store": bucket_bugs.StaleStoreScanned,
    "copy removes its source": bucket_bugs.InheritedObjectRemoved,
    "move without a condition": bucket_bugs.MoveWithoutCondition,
    "move drops the expiry": bucket_bugs.MoveDropsExpiry,
    "failed move counts as done": bucket_bugs.FailedMoveIgnored,
}

# With one of these, every seed has backups.
PLANTED_BACKUP_BUGS: dict[str, type] = {
    "backup while catching up": backup_bugs.CatchingUpIgnored,
    "backup without all chunks": backup_bugs.MissingChunksIgnored,
}

ALL_PLANTED_BUGS: dict[str, type] = {
    **PLANTED_BUGS,
    **PLANTED_EDGE_BUGS,
    **PLANTED_ARCHIVE_BUGS,
    **PLANTED_BUCKET_BUGS,
    **PLANTED_BACKUP_BUGS,
}

# The faults that bring a bug to light. Few seeds draw them, so a search for that bug adds them.
TRIGGERS: dict[str, tuple[str, ...]] = {
    "old term committed by counting": ("leaders_take_turns",),
    "vote for an older log": ("lagging_node_stands",),
    "restored disk votes twice": ("voter_forgets_its_acks",),
    "voter added before it can ack": ("change_voters", "thin_links", "large_values"),
    "late voter counts as a spare one": ("thin_links", "large_values"),
    "acknowledge before persist": ("crash_leader",),
    "position stored before its rows": ("crash_replica",),
    "transit member refuses a write that it has sent": ("members_without_leader_link",),
    "transit member pushes nothing": ("members_without_leader_link",),
    "increment forgets its counter": ("counters",),
    "quota checked against an old usage": ("quotas",),
    "full namespace blocks the others": ("quotas",),
    "arriving bytes are no progress": ("thin_line",),
    "watch ignores the log start": ("return_after_purge",),
    "watch ignores expiries": ("expiry",),
    "clock trusted at the start": ("boot_with_wrong_clock",),
    "jump settles at once": ("boot_with_wrong_clock",),
    "reset by an earlier Purge": ("most_clocks_ahead", "expiry"),
    "snapshot removes nothing": ("return_after_purge",),
    "snapshot leaves the log start behind": ("return_after_purge",),
    "snapshot ends at its last position": ("return_after_purge",),
    "version without a checksum": ("flip_bits",),
    "value checked only by a scrub": ("flip_bits",),
    "repair keeps a greater version": ("rows_are_damaged",),
    "repair from a peer without a majority": ("rows_are_damaged",),
    "edge ignores signatures": ("forge",),
    "edge ignores a gap": ("drop_some",),
    "edge trusts an idle link": ("kill_links",),
    "edge keeps purged rows": ("crash_edge", "cut_site"),
    "relay feeds a removed edge": ("remove_edge", "change_edge"),
    "lag counts from the restart": ("cut_site", "crash_edge", "cut_power"),
    "wait ignores large values": ("forge_slices", "fill_edge_disk"),
    "wait counts unstored deltas": ("fill_edge_disk", "change_site"),
    "edge trusts a slice": ("forge_slices",),
    "edge ignores arriving bytes": ("thin_uplink",),
    "cached rows stay without chunks": ("change_caching",),
    "restart loses a queued write": ("restart_offline",),
    "repeated batch applied again": ("put_edge_back", "kill_links"),
    "dropped session taken as new": ("put_edge_back",),
    "session reused after a put-back": ("put_edge_back",),
    "leader ignores write prefixes": ("limit_prefixes",),
    "leader ignores the record": ("sales",),
    "leader forgets a final refusal": ("sales",),
    "edge does not resend": ("sales", "force_leader"),
    "waiting writes pass resent ones": ("force_leader",),
    "resent write gets a new lifetime": ("force_leader",),
    "import without sessions": ("import_outbox",),
    "copy outlives its record": ("sales", "short_records", "cut_edge"),
    "grace period by the wall clock": ("clock",),
    "copy removes its source": ("force_leader",),
    "move without a condition": ("bucket_slow",),
    "failed move counts as done": ("bucket_outage",),
    "backup while catching up": ("join",),
    "backup without all chunks": ("large_values",),
}

# All other bugs are unsafe.
_MILDER_VERDICTS: dict[str, Verdict] = {
    "deposed leader goes on": Verdict.STUCK,
    "waiting reader never woken": Verdict.STUCK,
    "ended upload keeps its chunks": Verdict.STUCK,
    "tombstones never purged": Verdict.STUCK,
    "arriving bytes are no progress": Verdict.SLOW,
    "edge ignores arriving bytes": Verdict.SLOW,
    "transit member pushes nothing": Verdict.SLOW,
    "voter added before it can ack": Verdict.SLOW,
}


def verdict_of(name: str) -> Verdict:
    """Return the worst verdict that a run with this bug must get."""
    return _MILDER_VERDICTS.get(name, Verdict.UNSAFE)


def needs_of(name: str) -> list[str]:
    """Return the features and faults that each seed has if it looks for this bug."""
    bugs: dict[str, Container[str]] = {
        "edges": PLANTED_EDGE_BUGS,
        "archive": PLANTED_ARCHIVE_BUGS,
        "bucket": PLANTED_BUCKET_BUGS,
        "backups": PLANTED_BACKUP_BUGS,
    }
    features = [feature for feature, names in bugs.items() if name in names]
    return [*features, *TRIGGERS.get(name, ())]
