"""The interface to the store: the transactions that the rules of this package use.

`core` does no I/O, so it declares here what it needs from a store. The LMDB store of a node and the
memory store both implement it. A `ReadTransaction` is a consistent view. A `WriteTransaction` is
committed completely or not at all, so all changes that belong together go through one [I4].

Rows have the layout of `core/data/row.py`. Each row has a namespace and a key of 1 to 512 bytes.
Rows are ordered by these bytes.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import add, sub
from typing import Annotated, Final, NamedTuple, Protocol

from msgspec import field

from kvp2p.core.data.admission import Credentials
from kvp2p.core.data.edges import EdgeProgress, Enrolment
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, RowKey, Tail
from kvp2p.core.data.messages import Member
from kvp2p.core.data.outbox import OutboxTable, OutboxTotals, WriteId
from kvp2p.core.data.row import ChunkId
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.errors import RowsLost
from kvp2p.core.formats import (
    UINT32_MAX,
    AccountField,
    ArrayStruct,
    ClusterField,
    NamespaceField,
    NodeField,
    Unsigned,
    VersionField,
    between,
)
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    AccountId,
    DiskId,
    NamespaceId,
    Stamp,
    Version,
)

Replacement = tuple[bytes, bytes, bytes]  # a full key, its stored row, and the row that follows


class Identity(Record, frozen=True):
    """The identity of a data directory. `kvp2p init` writes it once."""

    cluster: ClusterField = field(name="cluster")
    account: AccountField = field(name="account")  # the cluster's first account
    node: NodeField = field(name="node")
    name: str = field(name="name")


@dataclass(frozen=True, slots=True)
class ChunkState:
    """How many rows list a chunk, and whether its content is stored.

    `references` counts the stored rows that list the chunk. It also counts the previous row of a
    key while readers see that row instead of a pending one, and the rows of the journal and of the
    history.
    """

    references: int
    is_stored: bool


class TermVote(ArrayStruct, frozen=True):
    """The latest term that a node has seen, and the node that it has voted for in this term."""

    term: Annotated[int, between(0, UINT32_MAX)] = 0
    voted_for: NodeField | None = None


class KeptDelta(NamedTuple):
    """A signed delta that an edge keeps for its neighbours. It leads from `after` to `upto`."""

    after: Version
    upto: Version
    signed: bytes


@dataclass(frozen=True, slots=True)
class PendingRow:
    """A stored row of a value whose chunks have not all arrived.

    Until they arrive, readers see `shown`, the previous row of the key. For a new key, `shown` is
    empty, and a read fails. Readers may miss any write of this key after the position `since`.
    """

    version: Version
    namespace: NamespaceId
    key: bytes
    shown: bytes
    since: Version


@dataclass(frozen=True, slots=True)
class NamespaceTotals:
    """Totals of one namespace. `rows` counts all rows, `live` counts all but the tombstones.

    `state_hash` is below 2**128. `live_bytes` and `deleted_bytes` are the sums of `counted_bytes`
    over the values and over the tombstones.
    """

    state_hash: int
    rows: int
    live: int
    live_bytes: int = 0
    deleted_bytes: int = 0


NO_TOTALS: Final = NamespaceTotals(0, 0, 0)


class Recount(NamedTuple):
    """The totals of the rows of a namespace up to the key `upto`, while a repair counts them.

    Each change of these rows changes `totals` too. So writes go on during a recount.
    """

    namespace: NamespaceId
    upto: bytes
    totals: NamespaceTotals


# No namespace is being counted, but a repair has not ended. After a restart it begins again.
RECOUNT_DUE: Final = Recount(SYSTEM_NAMESPACE, b"", NO_TOTALS)


class LostRange(ArrayStruct, frozen=True, order=True):
    """The keys of a namespace from `start` on and below `end`, whose rows are lost to damage.

    `state_hash` is what the lost rows of the namespace had added to its state hash. It is 0 if that
    is unknown, or if a Purge may have removed them since. With `is_refilled`, the rows are back,
    but one of them is pending.
    """

    namespace: NamespaceField
    start: bytes
    end: bytes
    state_hash: int = 0
    is_refilled: bool = False

    @property
    def is_one_key(self) -> bool:
        return self.end == self.start + b"\0"

    def has(self, namespace: NamespaceId, key: bytes) -> bool:
        return namespace == self.namespace and self.start <= key < self.end

    def error(self) -> RowsLost:
        """Return the error of a read. It names no key, because tokens may hide keys."""
        return RowsLost(
            "a row that this request needs was damaged on the disk, and is not repaired yet"
        )


class Usage(NamedTuple):
    """What an account has, or a change of that. The first three are sums of `NamespaceTotals`."""

    bytes: int = 0
    keys: int = 0
    deleted_bytes: int = 0
    tokens: int = 0
    namespaces: int = 0

    def plus(self, other: Usage) -> Usage:
        """Return the sum of two usages."""
        return Usage(*map(add, self, other, strict=True))

    def minus(self, other: Usage) -> Usage:
        """Return the difference of two usages."""
        return Usage(*map(sub, self, other, strict=True))


class Purged(ArrayStruct, frozen=True):
    """The last Purge, and the expiry of the last purged row in unix seconds."""

    position: VersionField = VERSION_ZERO
    expired_s: Unsigned = 0


class ReadTransaction(Protocol):
    """A consistent view of the store. Each read raises StoreCorrupt if it meets damage [I12].

    `row` raises RowsLost for a lost key, and `rows` and `all_rows` when they reach a lost range.
    """

    @property
    def lost_ranges(self) -> tuple[LostRange, ...]:
        """The lost ranges in the order of their keys. The system namespace has none."""

    def ignoring_losses(self) -> ReadTransaction:
        """Return this view without RowsLost, for counting what the store has."""

    @property
    def identity(self) -> Identity: ...

    @property
    def epoch(self) -> Epoch: ...

    @property
    def position(self) -> Version:
        """The last position of the log that this store has applied. It is committed."""

    @property
    def tail(self) -> Tail:
        """The entries after `position`. Readers never see them."""

    @property
    def log_start(self) -> Version:
        """This replica can serve the log after this position."""

    @property
    def uncovered(self) -> Version:
        """A committed position that bounds the rows beyond `position`; VERSION_ZERO without any.

        Snapshots and pulls can bring such rows.
        """

    @property
    def gc_horizon(self) -> Version:
        """Tombstones and expired rows up to this version may be gone.

        It is beyond `position` only if a snapshot has removed rows, and has not brought the store
        that far.
        """

    @property
    def purged(self) -> Purged: ...

    @property
    def rejoin_fork(self) -> Version:
        """The fork, during the snapshot of a rejoin, if the old epoch has purged rows since then.

        Otherwise it is VERSION_ZERO.
        """

    @property
    def recount(self) -> Recount | None: ...

    @property
    def bootstrapped(self) -> bool:
        """Whether this replica has finished its first snapshot, or started the cluster."""

    @property
    def clock_offset_ms(self) -> int:
        """The leader's clock minus this machine's wall clock, when it was last stored."""

    @property
    def current_at_ms(self) -> int:
        """A time of the leader's clock at which this member did not lag, or 0."""

    @property
    def removed_in(self) -> bytes:
        """The id of the epoch in which this member has learned of its removal, or b""."""

    @property
    def catch_up_target(self) -> Version:
        """The position up to which this node has last been catching up (`catch_up.py`)."""

    @property
    def term_vote(self) -> TermVote: ...

    @property
    def disk(self) -> DiskId: ...

    @property
    def members(self) -> tuple[Member, ...]: ...

    @property
    def credentials(self) -> Credentials | None:
        """The secrets of this node. None in a simulation, and until `kvp2p init` stores them."""

    @property
    def enrolment(self) -> Enrolment | None:
        """What an edge knows of its cluster. None in the store of a member."""

    @property
    def edge_progress(self) -> EdgeProgress: ...

    def row(self, namespace: NamespaceId, key: bytes) -> bytes | None:
        """Return a copy of the row of a key, which may be a tombstone. None if there is no row."""

    def rows(
        self,
        namespace: NamespaceId,
        start: bytes = b"",
        after: bytes | None = None,
        prefix: bytes = b"",
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over (key, row) of a namespace in byte order, from `start` or after `after`.

        The iteration ends at the first key without the `prefix`.
        """

    def all_rows(self, after: RowKey | None = None) -> Iterator[KeyedRow]:
        """Iterate over all rows after `after`, ordered by (namespace, key)."""

    @property
    def history_bytes(self) -> int:
        """The size of the rows that the history keeps."""

    def replaced_rows(self, row_key: RowKey, newest: Version) -> Iterator[bytes]:
        """Iterate over the rows of a key in the history, from the version `newest` downwards."""

    def positions(self, after: Version) -> Iterator[tuple[Version, RowKey]]:
        """Iterate over the log after a position, with the key that was written at each position."""

    @property
    def log_positions(self) -> int:
        """The number of positions in the log."""

    def journal_rows(self, after: Version = VERSION_ZERO) -> Iterator[KeyedRow]:
        """Iterate over the rows of the journal with versions after `after`, ordered by version.

        The journal has the rows that this node lost when it changed its epoch.
        """

    @property
    def journal_size(self) -> int:
        """The number of rows in the journal."""

    @property
    def journal_fork(self) -> Version:
        """The earliest fork at which the journal's rows left this log. VERSION_ZERO if unknown."""

    @property
    def left_at(self) -> Version:
        """The position at which the node last left an epoch with a loss. VERSION_ZERO if none."""

    def backlog(self, after: Version) -> Iterator[LogEntry]:
        """Iterate over the entries of the backlog that end after a position. It may have holes."""

    @property
    def backlog_bytes(self) -> int:
        """The size of the backlog, with the large values that it keeps."""

    @property
    def tombstones(self) -> int:
        """The number of tombstones, including those in deleted namespaces."""

    def kept_deltas(self) -> Iterator[KeptDelta]:
        """Iterate over the deltas that an edge keeps, the oldest first."""

    @property
    def has_outbox(self) -> bool:
        """Whether the store has the tables of an outbox. Only a stopped, old one lacks them."""

    @property
    def keeps_applied(self) -> bool:
        """The same for the table of kept writes."""

    @property
    def outbox_totals(self) -> OutboxTotals: ...

    def outbox(self, table: OutboxTable, start: bytes = b"") -> Iterator[tuple[WriteId, bytes]]:
        """Iterate over a table of the outbox in the order of the ids, from `start` on."""

    def last_in_outbox(self, table: OutboxTable) -> WriteId | None: ...

    def outbox_count(self, table: OutboxTable) -> int: ...

    def tombstones_by_version(self) -> Iterator[tuple[Version, RowKey]]:
        """Iterate over the tombstones, ordered by version."""

    def expiring(self, after: bytes = b"") -> Iterator[tuple[bytes, RowKey]]:
        """Iterate over the index of the rows that expire, soonest first, after a key of the index.

        Each item is the key of the index and the key of the row. The key of the index consists of
        the expiry in unix seconds (8 bytes) and a hash of the key of the row (16 bytes).
        """

    def chunk(self, chunk: ChunkId) -> bytes | None:
        """Return the content of a chunk, or None if it is not stored."""

    def chunk_state(self, chunk: ChunkId) -> ChunkState | None:
        """Return the state of a chunk, or None if no state is stored."""

    def is_staged(self, chunk: ChunkId) -> bool: ...

    def staged(self) -> Iterator[ChunkId]:
        """Iterate over the staged chunks, including those that were staged before a restart."""

    def pending(self, version: Version) -> PendingRow | None:
        """Return the pending row with this version, or None."""

    def pending_rows(self) -> Iterator[PendingRow]:
        """Iterate over the pending rows, ordered by version."""

    def totals(self, namespace: NamespaceId) -> NamespaceTotals | None:
        """Return the totals of a namespace, or None if it is deleted or never had a row."""

    def all_totals(self) -> Iterator[tuple[NamespaceId, NamespaceTotals]]: ...

    def usage(self, account: AccountId) -> Usage: ...

    def all_usage(self) -> Iterator[tuple[AccountId, Usage]]:
        """Iterate over the accounts whose usage is not zero."""

    @property
    def state_hash(self) -> int:
        """The sum of the state hashes of all namespaces, below 2**128."""


class WriteTransaction(ReadTransaction, Protocol):
    """A transaction that can change the store. A store has only one at a time.

    It raises no RowsLost, because applying never refuses [I5].
    """

    def set_lost_ranges(self, ranges: tuple[LostRange, ...]) -> None: ...

    def put_row(self, namespace: NamespaceId, key: bytes, row: bytes) -> None:
        """Store a row, and update the indexes of tombstones and expiries, but not the totals."""

    def stored_rows(self, full_keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the rows of many keys, without those that do not exist.

        A full key is the id of a namespace, followed by a key.
        """

    def put_plain_rows(self, rows: Mapping[bytes, bytes]) -> None:
        """Store many rows by their full keys. This is faster than `put_row`, but updates no index.

        So neither these rows nor those that they replace may be tombstones or expire.
        """

    def add_expiring_rows(self, rows: Mapping[bytes, bytes]) -> None:
        """Store many values that expire, by full keys that have no row yet. Update their index."""

    def delete_row(self, namespace: NamespaceId, key: bytes) -> None:
        """Remove a row if it exists. Update the same indexes as `put_row`, but not the totals."""

    def index_row(self, namespace: NamespaceId, key: bytes, row: bytes) -> int:
        """Add the entries of a stored row that the indexes lack. Return their number."""

    def drop_stale_expiries(self, after: bytes, count_max: int) -> tuple[int, bytes | None]:
        """Check some entries of the expiry index after a key, and drop those without their row.

        Return how many were dropped, and the last key that was checked, or None at the end.
        """

    def drop_stale_tombstones(self, after: bytes, count_max: int) -> tuple[int, bytes | None]:
        """Do the same as `drop_stale_expiries` for the index of tombstones."""

    def keep_replaced(self, replacements: Sequence[Replacement]) -> None:
        """Add stored rows to the history, in the order in which newer rows replace them.

        The store limits the size of the history.
        """

    def keep_late(self, full_key: bytes, row: bytes) -> None:
        """Add a row to the history that has arrived after a newer one."""

    def keep_purged(self, full_key: bytes, row: bytes) -> None:
        """Add a row to the history that a Purge has removed."""

    def note_history_gap(self, upto: Version, namespace: NamespaceId | None = None) -> None:
        """Store that the history may lack states from before a version, of one namespace or all.

        Call this whenever rows of clients change in another way than by the next write of the log,
        or a replaced row is not kept. Rows that the store itself drops need no call.
        """

    def detach_history(self, full_key: bytes, row: bytes) -> None:
        """Keep the history of a key readable, although its stored row goes and is not kept."""

    def trim_history(self, older_than: Stamp, *, is_full: bool = False) -> bool:
        """Drop some rows that were replaced before a stamp, or that exceed the size limit.

        The limit is much lower if the disk `is_full`. Return whether more such rows are left.
        """

    def put_positions(self, positions: Iterable[tuple[Version, RowKey]]) -> None: ...

    def remove_positions(self, positions: Iterable[Version]) -> None: ...

    def put_journal_row(self, keyed_row: KeyedRow) -> bool:
        """Add a row to the journal. Return False if the journal has it already."""

    def set_journal_fork(self, version: Version) -> None: ...

    def set_left_at(self, position: Version) -> None: ...

    def delete_journal_row(self, keyed_row: KeyedRow) -> None: ...

    def add_to_backlog(self, entry: LogEntry, chunk_bytes: int) -> None:
        """Add an entry at the end of the backlog. Its large values have `chunk_bytes`."""

    def drop_from_backlog(self, upto: Version) -> list[LogEntry]:
        """Drop some of the entries that end by a position, or that exceed the size limit.

        Return the dropped entries that have large values.
        """

    def put_delta(self, kept: KeptDelta) -> None: ...

    def drop_deltas(self, start: Version, end: Version) -> None:
        """Drop the kept deltas, except those that begin from `start` on and before `end`."""

    def put_in_outbox(self, table: OutboxTable, items: Sequence[tuple[WriteId, bytes]]) -> None: ...

    def remove_from_outbox(self, table: OutboxTable, writes: Sequence[WriteId]) -> None: ...

    def set_outbox_totals(self, totals: OutboxTotals) -> None: ...

    def put_chunk(self, chunk: ChunkId, content: bytes) -> None:
        """Store the content of a chunk, but do not change its state."""

    def set_chunk_state(self, chunk: ChunkId, state: ChunkState | None) -> None:
        """Store the state of a chunk. None removes the chunk with its content."""

    def set_staged(self, chunk: ChunkId, staged: bool) -> None: ...

    def put_pending(self, row: PendingRow) -> None: ...

    def delete_pending(self, version: Version) -> None: ...

    def set_tail(self, tail: Tail) -> None:
        """Store the position of the store, and the entries that follow it."""

    def set_epoch(self, epoch: Epoch) -> None: ...

    def set_log_start(self, position: Version) -> None: ...

    def set_uncovered(self, position: Version) -> None: ...

    def set_gc_horizon(self, version: Version) -> None: ...

    def set_purged(self, purged: Purged) -> None: ...

    def set_rejoin_fork(self, position: Version) -> None: ...

    def set_recount(self, recount: Recount | None) -> None: ...

    def set_bootstrapped(self, bootstrapped: bool) -> None: ...

    def set_clock_offset_ms(self, offset_ms: int) -> None: ...

    def set_current_at_ms(self, at_ms: int) -> None: ...

    def set_removed_in(self, epoch: bytes) -> None: ...

    def set_catch_up_target(self, target: Version) -> None: ...

    def set_term_vote(self, term_vote: TermVote) -> None: ...

    def set_disk(self, disk: DiskId) -> None: ...

    def set_members(self, members: tuple[Member, ...]) -> None: ...

    def set_credentials(self, credentials: Credentials) -> None: ...

    def set_enrolment(self, enrolment: Enrolment) -> None: ...

    def set_edge_progress(self, progress: EdgeProgress) -> None: ...

    def set_totals(self, namespace: NamespaceId, totals: NamespaceTotals | None) -> None:
        """Store the totals of a namespace. None removes them."""

    def set_usage(self, account: AccountId, usage: Usage) -> None: ...


def system_rows_under(txn: ReadTransaction, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over (key, row) of the system rows whose key starts with a prefix, in byte order.

    Tombstones are included.
    """
    return txn.rows(SYSTEM_NAMESPACE, start=prefix, prefix=prefix)
