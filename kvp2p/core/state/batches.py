"""Batches: all changes that a machine can request from its store, and their results.

A machine does no I/O, so it describes a change as a plain value. It emits `Persist(ticket, batch)`,
and later receives `Persisted(ticket, result)`. The same batch works on LMDB and in the simulator.
`apply.py` applies it in one transaction, so a crash never leaves a part of it [I4].

A full disk still has a *reserve*, and `may_use_reserve` tells whether a batch may use it. So
deletes can free space on a full disk, and a node can always store its vote.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import LogEntry, RowKey, Tail
from kvp2p.core.data.messages import Member, Run, SnapshotPart
from kvp2p.core.data.row import ChunkId
from kvp2p.core.data.system_rows import ClusterSettings
from kvp2p.core.data.voters import Voters
from kvp2p.core.fast_dataclass import fast_dataclass
from kvp2p.core.ids import SYSTEM_NAMESPACE, DiskId, EpochId, NamespaceId, NodeId, Stamp, Version
from kvp2p.core.state.catch_up import NOTHING_KNOWN, Known
from kvp2p.core.state.chunk_rows import PendingSummary
from kvp2p.core.state.store_port import Identity, TermVote


@fast_dataclass
class AppendBatch:
    """Add entries to the tail, each as `Tail.appended` does. No reader sees them."""

    entries: tuple[LogEntry, ...]
    may_use_reserve: bool


@fast_dataclass
class ApplyBatch:
    """Apply committed entries. An entry that does not continue the log changes nothing."""

    entries: tuple[LogEntry, ...]
    may_use_reserve: bool
    known: Known = NOTHING_KNOWN


@dataclass(frozen=True, slots=True)
class SnapshotBatch:
    """A part of a snapshot.

    `end` is set only for the last part: it is the position that came with the first part. Only
    up to there do all parts have every write [I6].

    Comparing the part with the stored rows may take several transactions. `compared_upto` is the
    last key that the previous transaction has compared.
    """

    part: SnapshotPart
    end: Version | None
    compared_upto: RowKey | None = None

    @property
    def may_use_reserve(self) -> bool:
        """Return whether the part has no rows: such a batch can only remove rows."""
        return not self.part.rows


@dataclass(frozen=True, slots=True)
class HashBatch:
    """Hash the runs of rows after a key. It changes nothing, but sees all earlier batches."""

    after: RowKey | None

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class RepairBatch:
    """Replace damaged rows by those of a part. `repair_rows.py` explains `has_majority`."""

    part: SnapshotPart
    has_majority: bool

    may_use_reserve = False


class Repaired(NamedTuple):
    """How many rows a RepairBatch has replaced, and up to which key. None is the last key."""

    rows: int
    upto: RowKey | None


class Findings(NamedTuple):
    """What a recount has found. `corrections` counts totals, usages and entries of indexes."""

    damaged_chunks: tuple[ChunkId, ...] = ()
    corrections: int = 0


class RecountStep(Enum):
    """The table that a recount reads."""

    ROWS = auto()
    EXPIRY = auto()
    TOMBSTONES = auto()


@dataclass(frozen=True, slots=True)
class RecountBatch:
    """Derive the totals, indexes and usages from the rows again, and check rows and chunks.

    One transaction reads a slice: what follows the key `after`, in a namespace or in an index.
    """

    step: RecountStep = RecountStep.ROWS
    namespace: NamespaceId = SYSTEM_NAMESPACE
    after: bytes = b""
    found: Findings = Findings()  # noqa: RUF009  it is immutable

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class NodeStateBatch:
    """State that each node stores for itself and does not replicate.

    A batch changes only the fields that it was given. So one without fields and without the reserve
    only finds out whether the disk has room.
    """

    term_vote: TermVote | None = None
    disk: DiskId | None = None
    members: tuple[Member, ...] | None = None
    clock_offset_ms: int | None = None
    current_at_ms: int | None = None
    is_removed: bool = False  # this member has learned of its removal
    may_use_reserve: bool = True


@dataclass(frozen=True, slots=True)
class ForkBatch:
    """Apply the tail, and start the epoch `epoch`, in which this node is the only voter."""

    epoch: EpochId
    disk: DiskId
    clock_ms: int

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class EpochBatch:
    """Change to another epoch, and drop the tail.

    With `discards_after`, the store has rows that the other epoch may lack, and JournalBatches have
    saved all rows after this position. The store then needs a snapshot, as a new one does.

    With `is_own`, the epoch is new, and its fork is a position of a peer whose log has diverged. If
    this log lacks that position, the two epochs count as sharing nothing.
    """

    epoch: Epoch
    disk: DiskId
    discards_after: Version | None = None
    is_own: bool = False

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class JournalBatch:
    """Copy rows with versions beyond `fork` to the journal, and empty the log.

    One transaction checks a limited number of rows, those after the key `after`.
    """

    fork: Version
    after: RowKey | None = None

    may_use_reserve = False


@dataclass(frozen=True, slots=True)
class JournalTrim:
    """Remove rows with versions up to `upto` from the journal, a limited number at a time."""

    upto: Version

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class NamespaceSweep:
    """Remove up to `rows_max` rows of a deleted namespace."""

    namespace: NamespaceId
    rows_max: int

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class LogTrim:
    """Remove old positions from the log, at most `count_max` in this transaction.

    Positions up to the log start are removed first. After them, only positions up to `removable`
    are removed. This goes on while their stamps are below `older_than`, or while the log has more
    than `positions_max` positions.

    Rows that were replaced before `older_than` are dropped from the history.
    """

    removable: Version
    older_than: Stamp
    positions_max: int
    count_max: int

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class ChunkBatch:
    """Stage chunks for a write in progress, store contents, and release staged chunks."""

    stage: tuple[ChunkId, ...] = ()
    contents: tuple[tuple[ChunkId, bytes], ...] = ()
    release: tuple[ChunkId, ...] = ()

    @property
    def may_use_reserve(self) -> bool:
        """Return whether the batch only releases chunks, which frees space."""
        return not (self.stage or self.contents)


Batch = (
    AppendBatch
    | ApplyBatch
    | SnapshotBatch
    | HashBatch
    | RepairBatch
    | RecountBatch
    | NodeStateBatch
    | ForkBatch
    | EpochBatch
    | JournalBatch
    | JournalTrim
    | NamespaceSweep
    | LogTrim
    | ChunkBatch
)


class PurgeLimits(NamedTuple):
    """What a Purge may remove: tombstones with stamps below `deleted_before`, and rows that expired
    by the unix second `expired_by_s`. It removes about `rows_max` of each at most.
    """

    deleted_before: Stamp
    expired_by_s: int
    rows_max: int


class Garbage(NamedTuple):
    """What a Purge or a trim could remove.

    `first_expiry_s` is the earliest expiry of a stored row, in unix seconds. It may be in the past,
    and it is 0 if no row expires. `tombstones` is the number of all tombstones, for `status`.
    """

    oldest_tombstone: Version | None = None
    first_expiry_s: int = 0
    log_positions: int = 0
    tombstones: int = 0
    history_bytes: int = 0


class StoreState(NamedTuple):
    """What the machine knows of its store after each batch. `store_port.py` explains the fields."""

    epoch: Epoch
    tail: Tail
    log_start: Version
    uncovered: Version
    gc_horizon: Version
    state_hash: int
    bootstrapped: bool
    garbage: Garbage
    journal_size: int
    has_lost_rows: bool


@dataclass(frozen=True, slots=True)
class StoreSummary:
    """The state of the store when a machine starts."""

    state: StoreState
    clock_offset_ms: int
    current_ms: int  # see `current_ms_of`
    term_vote: TermVote
    disk: DiskId
    identity: Identity
    members: tuple[Member, ...]
    voters: Voters
    removed: frozenset[NodeId]
    no_vote: frozenset[NodeId]
    settings: ClusterSettings
    namespaces_to_sweep: tuple[NamespaceId, ...]  # deleted, but not swept yet
    pending: PendingSummary
    # chunks that were staged for the tail, or for writes of the previous process
    staged: tuple[ChunkId, ...]
    is_recounting: bool  # the previous process has ended during a repair
    knows_of_removal: bool = False  # this member has learned that it was removed in this epoch


class BatchResult(NamedTuple):
    """The state of the store after a batch, and what the batch did."""

    state: StoreState
    is_full: bool = False  # the batch has used the reserve
    # namespaces that this batch has deleted, or has swept only in part
    namespaces_to_sweep: tuple[NamespaceId, ...] = ()
    # Each of the next five fields is None if the batch has not changed it.
    voters: Voters | None = None
    removed: frozenset[NodeId] | None = None
    no_vote: frozenset[NodeId] | None = None
    settings: ClusterSettings | None = None
    pending: PendingSummary | None = None
    # chunks that a ChunkBatch has staged, but whose contents are not stored
    chunks_missing: tuple[ChunkId, ...] = ()
    chunks_refused: tuple[ChunkId, ...] = ()  # contents that do not match their ids
    # If the work did not fit into one transaction: the batch that continues it.
    rest: Batch | None = None
    runs: tuple[Run, ...] = ()  # of a HashBatch
    repaired: Repaired | None = None  # of a RepairBatch, unless its part was too old
    found: Findings | None = None  # of a RecountBatch
