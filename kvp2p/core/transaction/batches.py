"""Batches: all changes that a machine can request from its store. Each is applied in one
transaction [I4].

Decides: which changes exist, and what each returns.
Keeps true: a batch is a plain value, so the same batch works on LMDB and in the simulator. The
property `may_use_reserve` tells whether a batch may use the reserve of a full disk. So deletes can
free space on a full disk, and a node can always store which node leads.
In and out: the machine emits `Persist(ticket, batch)`, and receives `Persisted(ticket, result)`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from kvp2p.core.data.entry import ChunkId, is_tombstone
from kvp2p.core.data.messages import Designation, Frame, Member, RowKey, SnapshotPart
from kvp2p.core.data.operations import Delete, DeleteNamespace, Operation, Outcome
from kvp2p.core.data.system_rows import ClusterSettings, IssuerRow
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.data.voters import Voters
from kvp2p.core.transaction.chunk_rows import PendingSummary
from kvp2p.core.transaction.purge_entry import Obstacle
from kvp2p.core.transaction.store_port import Identity
from kvp2p.ids import DiskId, Issuer, NamespaceId, NodeId, Stamp, Version


class StampedWrite(NamedTuple):
    """One write of a group. Its operations have consecutive stamps, starting at `first_stamp`."""

    first_stamp: Stamp
    operations: tuple[Operation, ...]

    @property
    def only_deletes(self) -> bool:
        """Return whether all operations of the write are deletes, which free space."""
        return all(isinstance(operation, Delete | DeleteNamespace) for operation in self.operations)


@dataclass(frozen=True, slots=True)
class WriteGroup:
    """Writes that the leader stores together. Conditions are checked inside the transaction.

    `wall_ms` is the leader's clock, which decides whether a value has expired [I7]. A write to a
    key that was written less than `key_interval_ms` ago is refused.
    """

    term: int
    issuer: Issuer
    writes: tuple[StampedWrite, ...]
    wall_ms: int
    # Set only in the first group of a log. It is stored if the first write is applied.
    designation: Designation | None = None
    key_interval_ms: int = 0

    @property
    def may_use_reserve(self) -> bool:
        """Return whether the group is the first of a log, or has a write that only deletes.

        If the disk is full, `apply_batch` stores the first group of a log completely. In any other
        group it refuses the writes that do more than delete.
        """
        return self.designation is not None or any(write.only_deletes for write in self.writes)


@dataclass(frozen=True, slots=True)
class FrameBatch:
    """A frame received from a peer."""

    frame: Frame

    @property
    def may_use_reserve(self) -> bool:
        """Return whether the frame stores no values, but only tombstones or a Purge."""
        return all(is_tombstone(row) for _, _, row in self.frame.rows)


@dataclass(frozen=True, slots=True)
class SnapshotBatch:
    """A part of a snapshot.

    `end` is set only for the last part: it is the vector that came with the first part [I6].

    Comparing the part with the stored rows may take several transactions. `compared_upto` is the
    last key that the previous transaction has compared.
    """

    part: SnapshotPart
    end: VersionVector | None
    compared_upto: RowKey | None = None

    @property
    def may_use_reserve(self) -> bool:
        """Return whether the part has no rows: such a batch can only remove rows."""
        return not self.part.rows


@dataclass(frozen=True, slots=True)
class NodeStateBatch:
    """State that each node stores for itself and does not replicate.

    A batch changes only the fields that it was given.
    """

    designation: Designation | None = None
    promise: Designation | None = None
    disk: DiskId | None = None
    members: tuple[Member, ...] | None = None
    clock_offset_ms: int | None = None
    restored: bool | None = None

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class NamespaceSweep:
    """Remove up to `rows_max` rows of a deleted namespace [I7]."""

    namespace: NamespaceId
    rows_max: int

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class PurgeBatch:
    """Issue a Purge at `stamp`, unless it cannot be applied yet or would remove nothing.

    `floor` is the purge floor. The GC horizon is `gc_horizon_max`, or lower if the Purge would
    otherwise remove more than about `rows_max` rows. Rows that expired by the unix second
    `before_s` are removed.
    """

    term: int
    issuer: Issuer
    stamp: Stamp
    floor: VersionVector
    gc_horizon_max: Version
    before_s: int
    rows_max: int
    # Whether to keep the tombstones of namespaces, because entries of a deleted namespace may
    # still arrive at some replica.
    keeps_namespaces: bool = False

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class RevertBatch:
    """Give a key its previous value back, because a chunk of its present value is lost.

    The first pending row that lists `chunk` gets a new entry at `stamp`: the row that readers see
    now, or a tombstone if they see none.
    """

    term: int
    issuer: Issuer
    stamp: Stamp
    chunk: ChunkId

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class LogTrim:
    """Remove old positions from the log, at most `count_max` in this transaction.

    Positions below the log start or the GC horizon are removed first, even if they are new. After
    them, only positions that `removable` covers are removed, the oldest first. This goes on while
    their stamps are below `older_than`, or while the log has more than `positions_max` positions.

    Rows that were replaced before `older_than` are dropped from the history.
    """

    removable: VersionVector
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
    WriteGroup
    | FrameBatch
    | SnapshotBatch
    | NodeStateBatch
    | NamespaceSweep
    | PurgeBatch
    | RevertBatch
    | LogTrim
    | ChunkBatch
)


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

    @property
    def has_any(self) -> bool:
        """Return whether there are tombstones or rows that expire. A Purge removes them later."""
        return self.oldest_tombstone is not None or self.first_expiry_s > 0


@dataclass(frozen=True, slots=True)
class StoreSummary:
    """The state of the store when a machine starts."""

    vector: VersionVector
    log_start: VersionVector
    uncovered: VersionVector
    snapshot_gc_horizon: Version
    state_hash: int
    bootstrapped: bool
    clock_offset_ms: int
    designation: Designation | None
    promise: Designation | None
    disk: DiskId
    identity: Identity
    members: tuple[Member, ...]
    voters: Voters
    issuers: tuple[IssuerRow, ...]
    removed: frozenset[NodeId]
    settings: ClusterSettings
    namespaces_to_sweep: tuple[NamespaceId, ...]  # deleted, but not swept yet
    garbage: Garbage
    pending: PendingSummary
    # chunks that were staged for writes of the previous process
    staged: tuple[ChunkId, ...]
    # the store was made from a backup, and has not caught up with a peer since
    restored: bool = False
    # an operator has confirmed that no other node has newer writes
    leads_alone: bool = False


class BatchResult(NamedTuple):
    """The state of the store after a batch, and what the batch did."""

    vector: VersionVector
    log_start: VersionVector
    uncovered: VersionVector
    snapshot_gc_horizon: Version
    state_hash: int
    bootstrapped: bool
    garbage: Garbage
    outcomes: tuple[Outcome, ...] = ()  # one for each write of a WriteGroup
    # The frame to send to peers after a WriteGroup, PurgeBatch or RevertBatch. None if nothing was
    # applied.
    frame: Frame | None = None
    # namespaces that this batch has deleted, or has swept only in part
    namespaces_to_sweep: tuple[NamespaceId, ...] = ()
    # Each of the next four fields is None if the batch has not changed it.
    voters: Voters | None = None
    issuers: tuple[IssuerRow, ...] | None = None  # the rows of all issuers
    removed: frozenset[NodeId] | None = None
    settings: ClusterSettings | None = None
    rows_changed: int = 0
    # why a frame, its Purge or a part of a snapshot was not applied
    obstacle: Obstacle = Obstacle.NONE
    trimmed: int = 0  # positions that were removed
    has_old_history: bool = False  # a LogTrim has left rows of the history for the next one
    pending: PendingSummary | None = None  # None if it has not changed
    # chunks that a ChunkBatch has staged, but whose contents are not stored
    chunks_missing: tuple[ChunkId, ...] = ()
    chunks_refused: tuple[ChunkId, ...] = ()  # contents that do not match their ids
    # The batch that continues a SnapshotBatch in another transaction, or None if the part is
    # finished. Only the last transaction stores the rows of the part.
    next_slice: SnapshotBatch | None = None
