"""Planted bugs: known mistakes that test the simulator.

Only tests and `scripts/simulate --grade` use them.

Decides: which bugs there are. Each bug is a subclass of `Host` that misuses the real machine, its
disk, its links or its clients from outside. The product has no switch for them.
In and out: the name of a bug in; the subclass of `Host` out. The first line of the subclass's
docstring says what the bug does, and which rule it breaks.
"""

from __future__ import annotations

from kvp2p.sim.host import Host
from kvp2p.sim.planted_bugs.chunk_bugs import (
    ChunkCountedTwice,
    ChunkFreed,
    ShownWithoutChunks,
    UploadKeepsChunks,
    WaitEndsEarly,
)
from kvp2p.sim.planted_bugs.condition_bugs import (
    ConditionFromCache,
    ConditionFromReplica,
    VersionLowered,
)
from kvp2p.sim.planted_bugs.disk_bugs import (
    AcknowledgeBeforePersist,
    PartOfWriteKept,
    TombstonesLost,
    VectorBeforeRows,
)
from kvp2p.sim.planted_bugs.election_bugs import (
    AcknowledgedAlone,
    AcksAfterVote,
    LeadsBehind,
    RestoredDiskVotes,
    VoteBeforePersist,
    VotersReplacedAtOnce,
    VotesAfterRestart,
)
from kvp2p.sim.planted_bugs.expiry_bugs import ExpiryByOwnClock, ExpiryLate
from kvp2p.sim.planted_bugs.forwarding_bugs import (
    DeadlineFromArrival,
    RetriedAsNew,
    UnboundedQueue,
    VisibleTooEarly,
)
from kvp2p.sim.planted_bugs.join_bugs import (
    GapIgnored,
    LastArrivalWins,
    PartialWrite,
    RepeatedFrameCounted,
)
from kvp2p.sim.planted_bugs.leadership_bugs import (
    DeposedLeaderWrites,
    EqualTermIgnored,
    IssuerKeptOpen,
    IssuerReused,
    IssuerShared,
    StampsForgotten,
)
from kvp2p.sim.planted_bugs.purge_bugs import (
    BROKEN_RULES,
    CoveredFrameApplied,
    NeverPurged,
    PurgedTooSoon,
)
from kvp2p.sim.planted_bugs.reader_bugs import (
    CursorRepeats,
    CursorSkips,
    DeletedValueShown,
    ExpiryIgnored,
    NeverWoken,
    OldView,
    PreviousValueShown,
)
from kvp2p.sim.planted_bugs.store_rules import host_with_rules
from kvp2p.sim.planted_bugs.watch_bugs import (
    AlwaysReset,
    ExpiriesIgnored,
    FrameCutInsideWrite,
    GroupSplit,
    HistoryIgnored,
    LateWriteDelivered,
    LogStartIgnored,
    PreviousLogIgnored,
    PurgesIgnored,
    WatchClockAhead,
)

PLANTED_BUGS: dict[str, type[Host]] = {
    # disks
    "acknowledge before persist": AcknowledgeBeforePersist,
    "vector stored before its rows": VectorBeforeRows,
    "crash leaves part of a write": PartOfWriteKept,
    "restart loses tombstones": TombstonesLost,
    # peers
    "unbounded queue to a slow peer": UnboundedQueue,
    "log gap ignored": GapIgnored,
    "last arrival wins": host_with_rules(LastArrivalWins()),
    "repeated frame counted twice in H": host_with_rules(RepeatedFrameCounted()),
    # leaders
    "issuer reused after restart": IssuerReused,
    "all leaders share one issuer": IssuerShared,
    "deposed leader keeps its log open": IssuerKeptOpen,
    "stamps restart below the last ones": StampsForgotten,
    "deposed leader accepts writes": DeposedLeaderWrites,
    "two leaders of one term both go on": EqualTermIgnored,
    # elections
    "vote told before persist": VoteBeforePersist,
    "voter acks for its old leader": AcksAfterVote,
    "elected node leads without catching up": LeadsBehind,
    "restarted node votes at once": VotesAfterRestart,
    "restored disk votes twice": RestoredDiskVotes,
    "voters replaced in one step": VotersReplacedAtOnce,
    "acknowledge before a majority has it": AcknowledgedAlone,
    # writes
    "write applied in part": host_with_rules(PartialWrite()),
    "condition checked against a cache": ConditionFromCache,
    "condition checked by a replica": ConditionFromReplica,
    "reply with a version too low": VersionLowered,
    "write applied after its deadline": DeadlineFromArrival,
    "forwarded write retried as new": RetriedAsNew,
    "write reported visible too early": VisibleTooEarly,
    # large values
    "chunk freed while referenced": ChunkFreed,
    "chunk counted twice": ChunkCountedTwice,
    "value shown before its chunks arrive": ShownWithoutChunks,
    "wait ends before the chunks arrive": WaitEndsEarly,
    "ended upload keeps its chunks": UploadKeepsChunks,
    # readers
    "waiting reader never woken": NeverWoken,
    "waiting reader gets an old view": OldView,
    "one gateway shows the previous value": PreviousValueShown,
    "one gateway shows a deleted value": DeletedValueShown,
    "cursor skips a key after a delete": CursorSkips,
    "cursor repeats its key": CursorRepeats,
    # watches and atomic writes
    "watch ignores the log start": LogStartIgnored,
    "watch ignores purges": PurgesIgnored,
    "watch does not wait for the previous log": PreviousLogIgnored,
    "watch ignores the history": HistoryIgnored,
    "watch ignores expiries": ExpiriesIgnored,
    "watch reports expiries early": WatchClockAhead,
    "watch delivers a late write": LateWriteDelivered,
    "watch splits an atomic write": GroupSplit,
    "watch always resets": AlwaysReset,
    "frame cut inside an atomic write": FrameCutInsideWrite,
    # expiry, purging and snapshots
    "expiry by the node's own clock": ExpiryByOwnClock,
    "expiry five seconds late": ExpiryLate,
    "expiry ignored by a gateway": ExpiryIgnored,
    "value purged before it expires": host_with_rules(PurgedTooSoon()),
    "tombstones never purged": host_with_rules(NeverPurged()),
    **{name: host_with_rules(rules) for name, rules in BROKEN_RULES.items()},
    # This replaces the bug of the same name in `BROKEN_RULES`, which only changes what the store
    # does. The machine drops covered frames before they reach the store, so `CoveredFrameApplied`
    # also applies the dropped frames.
    "covered entry applied again": CoveredFrameApplied,
}
