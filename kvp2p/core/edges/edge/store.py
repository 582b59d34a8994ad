"""Applies deltas and the parts of snapshots to the store of an edge.

The edge machine does no I/O. It describes each change as a *batch*, and its host calls this module
to apply that in one transaction [I4]. `state/apply.py` does the same for a member. The machine has
checked all signatures before.

Rows enter by `join` (last writer wins), as on a member. The *head* is the position of the last
applied delta. A delta applies only if it starts at or before the head, so the store skips no write.
Its writes up to the head are ignored, so a repeated delta changes nothing [E1].

A part of a snapshot makes a range of keys equal to the member's. Deltas still apply meanwhile, so a
long snapshot does not fall behind the log. But the position that readers see stands still, and they
do not find a new namespace until the snapshot has ended.

Keeps true: no row is newer than the head. So a relay cannot pass on a row and withhold an earlier
revocation [E2].

In and out: a batch in, an `EdgeResult` out.
"""

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import islice, pairwise, starmap, takewhile
from operator import itemgetter, lt
from typing import NamedTuple, assert_never

from msgspec import structs

from kvp2p.core.data.edges import REVOKED_PREFIX, EdgeProgress, Enrolment
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES, KeyedRow, Purge, RowKey, Tail
from kvp2p.core.data.messages import Run
from kvp2p.core.data.row import ChunkId, is_tombstone, row_chunks, row_version
from kvp2p.core.data.system_rows import namespace_of_key
from kvp2p.core.edges.edge.cached_namespaces import chunks_to_pull, convert_rows, follow_patterns
from kvp2p.core.edges.messages import Delta, KnownRows, RangeDelta
from kvp2p.core.edges.outbox.store import (
    OutboxBatch,
    OutboxResult,
    OutboxState,
    apply_outbox_batch,
    outbox_state,
    take_back_lost,
)
from kvp2p.core.edges.patches import describe_rows, has_left_out_rows
from kvp2p.core.edges.publisher.streams import rows_after, state_digest
from kvp2p.core.edges.shown import Fetching, HeldBack, fetching_in, held_back_in
from kvp2p.core.ids import LAST_POSITION, SYSTEM_NAMESPACE, VERSION_ZERO, Stamp, Version, version_ms
from kvp2p.core.limits import (
    LOG_TRIM_MAX,
    PENDING_VERSIONS_MAX,
    RECOUNT_ROWS_MAX,
    SNAPSHOT_ROWS_COMPARED_MAX,
)
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.apply_purge import apply_purge, trim_log
from kvp2p.core.state.batches import ChunkBatch, HashBatch, LogTrim, RecountBatch
from kvp2p.core.state.catch_up import NOTHING_KNOWN, Known, note_writes, target_of
from kvp2p.core.state.chunk_rows import PendingSummary, pending_of
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.core.state.lost_ranges import mark_refilled
from kvp2p.core.state.repair_rows import recount
from kvp2p.core.state.store_port import (
    Identity,
    KeptDelta,
    Purged,
    ReadTransaction,
    WriteTransaction,
    system_rows_under,
)
from kvp2p.core.state.system_state import is_namespace_deleted


@dataclass(frozen=True, slots=True)
class DeltaBatch:
    """Apply a delta. Keep it as `signed`, and drop those that begin before `keeps_from`."""

    delta: Delta
    signed: bytes = b""
    keeps_from: Version = VERSION_ZERO
    known: Known = NOTHING_KNOWN

    @property
    def may_use_reserve(self) -> bool:
        """Return whether the delta has only deletes and system rows."""
        return all(
            keyed_row[0] == SYSTEM_NAMESPACE or is_tombstone(keyed_row[2])
            for keyed_row in self.delta.writes
        )


@dataclass(frozen=True, slots=True)
class PartBatch:
    """Make a range of keys equal to a part of a snapshot. The first part begins the snapshot.

    `runs` are those of the request. Comparing may take several transactions: `compared_upto` is the
    last key of the previous one.
    """

    part: RangeDelta
    runs: tuple[Run, ...]
    compared_upto: RowKey | None = None

    @property
    def may_use_reserve(self) -> bool:
        """Return whether the part can only remove rows, or change system rows."""
        return all(keyed_row[0] == SYSTEM_NAMESPACE for keyed_row in self.part.rows)


@dataclass(frozen=True, slots=True)
class SnapshotEnd:
    """End a snapshot, and show the head. `head` was the last position at `current_ms`."""

    head: Version
    current_ms: int

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class EnrolmentBatch:
    """Store what the edge knows of its cluster.

    The stored `current_ms` is lowered to this one, which follows the clock when that is set back.
    """

    enrolment: Enrolment
    epoch: Epoch
    clock_offset_ms: int
    current_ms: int

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class RewindBatch:
    """Remove all rows and the log, a limited number at a time. Then change to an epoch.

    With `resends`, the applied writes of the outbox that this epoch lacks wait again.
    """

    epoch: Epoch
    resends: bool = True

    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class CachingBatch:
    """Store the patterns of the namespaces that are only cached, and convert some rows."""

    patterns: tuple[str, ...]

    may_use_reserve = True


EdgeBatch = (
    DeltaBatch
    | HashBatch
    | PartBatch
    | SnapshotEnd
    | EnrolmentBatch
    | RewindBatch
    | CachingBatch
    | ChunkBatch
    | LogTrim
    | RecountBatch
)


class EdgeStoreState(NamedTuple):
    """What the machine knows of its store.

    `enrolment` is behind that of the machine if the disk was too full for the last one.
    `head` is the position of the last delta. It is beyond `position` only during a snapshot.
    `wanted` has some missing chunks, each with a row that lists it. `digest` is as in a `Delta`.
    With `awaits_chunks`, the conversion of a namespace waits for some of them.
    `first_garbage` has the oldest tombstone and the first expiry. No smaller Purge removes a row.
    """

    epoch: Epoch
    enrolment: Enrolment
    position: Version
    head: Version
    progress: EdgeProgress
    bootstrapped: bool
    pending: PendingSummary
    wanted: tuple[tuple[RowKey, ChunkId], ...]
    digest: int
    awaits_chunks: bool
    first_garbage: Purge
    has_lost_rows: bool
    is_recounting: bool
    held_back: HeldBack
    fetching: Fetching
    is_catching_up: bool


class EdgeResult(NamedTuple):
    """The state after a batch, the runs of a HashBatch, and the batch that continues this one.

    `damaged` has the chunks that a RecountBatch has found damaged, each with a row that lists it.
    `changed_rows` counts the rows that a PartBatch has replaced, added or removed.
    `known` belongs to the runs. With `has_failed_patch`, the range of a part may still differ.
    """

    state: EdgeStoreState
    runs: tuple[Run, ...] = ()
    rest: EdgeBatch | None = None
    damaged: tuple[tuple[RowKey, ChunkId], ...] = ()
    changed_rows: int = 0
    known: KnownRows | None = None
    has_failed_patch: bool = False


class EdgeSummary(NamedTuple):
    """The store when a machine starts. `revocations` has the rows under `revoked/`."""

    identity: Identity
    enrolment: Enrolment
    state: EdgeStoreState
    clock_offset_ms: int
    revocations: tuple[KeyedRow, ...]
    deltas: tuple[KeptDelta, ...]
    outbox: OutboxState


def summarize_edge(txn: ReadTransaction) -> EdgeSummary:
    """Return what a starting machine needs."""
    assert txn.enrolment is not None, "this is the store of an edge"
    revoked = [(SYSTEM_NAMESPACE, *stored) for stored in system_rows_under(txn, REVOKED_PREFIX)]
    return EdgeSummary(
        identity=txn.identity,
        enrolment=txn.enrolment,
        state=_state(txn.ignoring_losses()),
        clock_offset_ms=txn.clock_offset_ms,
        revocations=(*revoked,),
        deltas=tuple(txn.kept_deltas()),
        outbox=outbox_state(txn),
    )


def apply_store_batch(
    txn: WriteTransaction, batch: EdgeBatch | OutboxBatch, *, is_full: bool = False
) -> EdgeResult | OutboxResult:
    """Apply a batch to the outbox or to the rest of the store. Only a rewind changes both."""
    if isinstance(batch, OutboxBatch):
        return apply_outbox_batch(txn, batch)
    return apply_edge_batch(txn, batch, is_full=is_full)


def apply_edge_batch(
    txn: WriteTransaction, batch: EdgeBatch, *, is_full: bool = False
) -> EdgeResult:
    """Apply one batch. `is_full` means that only the reserve of the disk is left."""
    rows = RowJoiner(txn, keeps_history=not is_full)
    runs: tuple[Run, ...] = ()
    rest: EdgeBatch | None = None
    damaged: tuple[tuple[RowKey, ChunkId], ...] = ()
    changed_rows = 0
    known: KnownRows | None = None
    has_failed_patch = False
    match batch:
        case DeltaBatch():
            if _continues(txn, batch.delta):  # unless the disk was too full for an earlier batch
                before = txn.position
                _apply_delta(txn, rows, batch.delta)
                note_writes(txn, before, batch.known)
                _keep(txn, batch, is_full=is_full)
            if any(keyed_row[0] == SYSTEM_NAMESPACE for keyed_row in batch.delta.writes):
                follow_patterns(txn, txn.edge_progress.caching.patterns)
        case HashBatch():
            filled = (namespace for namespace, totals in txn.all_totals() if totals.rows)
            runs, known = describe_rows(rows_after(txn, filled, batch.after), txn.position)
        case PartBatch():
            rest, changed_rows = _apply_part(txn, rows, batch)
            if batch.part.patch is not None and rest is None:
                has_failed_patch = not has_left_out_rows(txn, batch.part, _head(txn))
            if batch.part.after is None or batch.part.after[0] == SYSTEM_NAMESPACE:
                follow_patterns(txn, txn.edge_progress.caching.patterns)
        case SnapshotEnd():
            _end_snapshot(txn, rows, batch)
        case EnrolmentBatch():
            _store_enrolment(txn, batch)
        case RewindBatch():
            rest = _rewind(txn, rows, batch)
        case CachingBatch():
            if batch.patterns != txn.edge_progress.caching.patterns:
                follow_patterns(txn, batch.patterns)
            convert_rows(txn, rows.chunks)
        case ChunkBatch() | LogTrim():
            rest = batch if apply_batch(txn, batch, is_full=is_full).rest else None
        case RecountBatch():
            found, rest = recount(txn, rows, batch)
            damaged = _rows_listing(
                txn, batch, {*found.damaged_chunks} - {*batch.found.damaged_chunks}
            )
        case _:
            assert_never(batch)
    rows.chunks.show_rows_with_all_chunks()
    rows.finish()
    _end_loading(txn)
    return EdgeResult(_state(txn), runs, rest, damaged, changed_rows, known, has_failed_patch)


def _store_enrolment(txn: WriteTransaction, batch: EnrolmentBatch) -> None:
    progress = txn.edge_progress
    if txn.enrolment is not None and txn.enrolment.key != batch.enrolment.key:
        # The old key may have signed forged rows. So a snapshot is due, also after a restart [E10].
        progress = structs.replace(progress, is_complete=False)
    txn.set_enrolment(batch.enrolment)
    txn.set_epoch(batch.epoch)
    txn.set_clock_offset_ms(batch.clock_offset_ms)
    current_ms = min(progress.current_ms, batch.current_ms)
    txn.set_edge_progress(structs.replace(progress, current_ms=current_ms))


def _rows_listing(
    txn: ReadTransaction, batch: RecountBatch, chunks: set[ChunkId]
) -> tuple[tuple[RowKey, ChunkId], ...]:
    """Return these chunks, each with a row that lists it in this slice of a recount."""
    counted = islice(
        txn.rows(batch.namespace, after=batch.after), RECOUNT_ROWS_MAX if chunks else 0
    )
    listing = {
        chunk: (batch.namespace, key)
        for key, row in counted
        for chunk in row_chunks(row)
        if chunk in chunks
    }
    return tuple((row_key, chunk) for chunk, row_key in listing.items())


def _head(txn: ReadTransaction) -> Version:
    return max(txn.position, txn.uncovered)


def _state(txn: ReadTransaction) -> EdgeStoreState:
    assert txn.enrolment is not None, "this is the store of an edge"
    pending = pending_of(txn)
    missing = set(pending.wanted)
    wanted: list[tuple[RowKey, ChunkId]] = []
    for row_key, _ in takewhile(lambda _: missing, pending.since):
        listed = [chunk for chunk in row_chunks(txn.row(*row_key) or b"-") if chunk in missing]
        wanted += [(row_key, chunk) for chunk in listed]
        missing.difference_update(listed)
    to_pull = chunks_to_pull(txn)
    digest = (txn.state_hash - state_digest(txn, [SYSTEM_NAMESPACE])) % 2**63  # of all others
    return EdgeStoreState(
        epoch=txn.epoch,
        enrolment=txn.enrolment,
        position=txn.position,
        head=_head(txn),
        progress=txn.edge_progress,
        bootstrapped=txn.bootstrapped,
        pending=pending,
        wanted=(*wanted, *to_pull),
        digest=digest,
        awaits_chunks=bool(to_pull),
        first_garbage=Purge(
            next((version for version, _ in txn.tombstones_by_version()), LAST_POSITION),
            next((index_key for index_key, _ in txn.expiring()), b"\xff" * EXPIRY_KEY_BYTES),
        ),
        has_lost_rows=bool(txn.lost_ranges),
        is_recounting=txn.recount is not None,
        held_back=held_back_in(txn),
        fetching=fetching_in(txn),
        is_catching_up=txn.position < target_of(txn),
    )


def _with_purge(waiting: tuple[Purge, ...], new: Purge) -> tuple[Purge, ...]:
    """Add a Purge to the waiting ones. It replaces those with the same or an earlier expiry.

    The others may be from a clock that was ahead. With a newer horizon, they would remove values
    that were written after its correction. So each correction adds at most one Purge [I9].
    """
    kept = [purge for purge in waiting if purge.expired_upto > new.expired_upto]
    horizon = max(purge.horizon for purge in (*waiting, new) if purge not in kept)
    return (*kept, Purge(horizon, new.expired_upto))


def _continues(txn: ReadTransaction, delta: Delta) -> bool:
    return delta.holding == txn.edge_progress.holding and delta.after <= _head(txn) <= delta.upto


def _keep(txn: WriteTransaction, batch: DeltaBatch, *, is_full: bool) -> None:
    if batch.signed:
        kept = KeptDelta(batch.delta.after, batch.delta.upto, batch.signed)
        # The reserve is for deletes. The older deltas then make room.
        txn.drop_deltas(kept.after if is_full else batch.keeps_from, kept.after)
        txn.put_delta(kept)


def _apply_delta(txn: WriteTransaction, rows: RowJoiner, delta: Delta) -> None:
    head = _head(txn)
    if not txn.edge_progress.is_complete:  # the row of a namespace may come before its part
        _hide_new_namespaces(txn, (write[:3] for write in delta.writes))
    progress = txn.edge_progress
    written: list[tuple[Version, KeyedRow]] = []
    for namespace, key, row, other_position in delta.writes:
        position = other_position or row_version(row)
        if position <= head:
            continue
        if namespace != SYSTEM_NAMESPACE:
            written.append((position, (namespace, key, row)))
        elif is_tombstone(row):
            for stored in list(system_rows_under(txn, key)):
                rows.remove(namespace, *stored)
        else:
            rows.join(namespace, key, row)
    rows.join_all([keyed_row for _, keyed_row in written])
    if not progress.is_complete or len({keyed_row for _, keyed_row in written}) < len(written):
        txn.note_history_gap(delta.upto)  # a row that comes twice stands in for a replaced one
    if not progress.is_complete:
        # Watchers must not get these writes, because the log has a gap before them. The Purge must
        # wait, too: a tombstone keeps an older part from bringing its key back.
        txn.set_uncovered(delta.upto)
        if delta.purge is not None:
            purges = _with_purge(progress.purges, delta.purge)
            txn.set_edge_progress(structs.replace(progress, purges=purges))
        return
    txn.put_positions([(position, keyed_row[:2]) for position, keyed_row in written])
    if delta.purge is not None and head < delta.upto:
        apply_purge(txn, rows, delta.purge, delta.upto)
    txn.set_tail(Tail(delta.upto))
    _note_current(txn, delta.clock_ms - delta.lag_ms)


def _note_current(txn: WriteTransaction, current_ms: int) -> None:
    """Store that the edge had all writes at a time, unless it lacks chunks.

    An edge that has never had all chunks counts from the first write that it cannot show.
    """
    progress = txn.edge_progress
    pending = next(txn.pending_rows(), None)
    if pending is not None:
        written_ms = version_ms(pending.version)
        current_ms = progress.current_ms or min(current_ms, written_ms)
    if current_ms > progress.current_ms:
        txn.set_edge_progress(structs.replace(progress, current_ms=current_ms))


def _apply_part(
    txn: WriteTransaction, rows: RowJoiner, batch: PartBatch
) -> tuple[PartBatch | None, int]:
    """Return the batch that continues this one, and the number of rows that have differed."""
    part, progress = batch.part, txn.edge_progress
    is_first_slice = batch.compared_upto is None
    if part.after is None and is_first_slice:
        progress = structs.replace(progress, holding=part.holding, is_complete=False)
        txn.set_uncovered(max(_head(txn), part.position))
        # The last target does not stay: a removed member may have forged it [E10].
        txn.set_catch_up_target(max(txn.uncovered, part.ahead or VERSION_ZERO))
        txn.drop_deltas(VERSION_ZERO, VERSION_ZERO)
    if part.position > _head(txn):
        return None, 0  # the disk was too full for a delta, and the machine starts over [E2]
    in_range = takewhile(
        lambda keyed_row: part.upto is None or keyed_row[:2] <= part.upto,
        txn.all_rows(after=batch.compared_upto or part.after),
    )
    stored = list(islice(in_range, SNAPSHOT_ROWS_COMPARED_MAX))
    are_new = not stored and _ascends(part)
    sent = {} if are_new else {keyed_row[:2]: keyed_row[2] for keyed_row in part.rows}
    ends = [run.upto for run in batch.runs]
    head = _head(txn)
    if part.patch:
        equal, listed = set(part.patch.runs), set(part.patch.keys)
    else:
        equal, listed = {at for at, run in enumerate(batch.runs) if run.digest in part.equal}, set()
    changed = 0
    if is_first_slice:
        unchanged = sum(txn.row(*row_key) == row for row_key, row in sent.items())
        changed = len(part.rows) - unchanged
    for namespace, key, row in stored:
        new = sent.get((namespace, key))
        is_left_out = bisect_left(ends, (namespace, key)) in equal or (namespace, key) in listed
        is_equal = new == row if new else is_left_out
        is_from_later_delta = part.position < row_version(row) <= head
        if is_namespace_deleted(txn, namespace) or not (is_equal or is_from_later_delta or new):
            rows.remove(namespace, key, row)
            changed += 1
        elif new and not (is_equal or is_from_later_delta):
            rows.join(namespace, key, new, wins=row_version(row) >= row_version(new))
    if is_first_slice:
        txn.set_edge_progress(progress)
        txn.note_history_gap(head)  # a part has none of the rows that its own have replaced
        _hide_new_namespaces(txn, part.rows)
        rows.join_all(part.rows, are_new=are_new)
    if len(stored) == SNAPSHOT_ROWS_COMPARED_MAX:
        return replace(batch, compared_upto=stored[-1][:2]), changed
    return None, changed


def _hide_new_namespaces(txn: WriteTransaction, arriving: Iterable[KeyedRow]) -> None:
    """Hide the namespaces that these rows will create, until the snapshot has ended."""
    named = (namespace_of_key(key) for held, key, _ in arriving if held == SYSTEM_NAMESPACE)
    new_ones = [
        namespace for namespace in named if namespace and is_namespace_deleted(txn, namespace)
    ]
    if new_ones:
        progress = txn.edge_progress
        loading = tuple(sorted({*progress.loading, *new_ones}))
        txn.set_edge_progress(structs.replace(progress, loading=loading))


def _ascends(part: RangeDelta) -> bool:
    """Return whether the keys ascend within the range. A removed member may sign anything [E10]."""
    keys = [part.after or (SYSTEM_NAMESPACE, b""), *map(itemgetter(0, 1), part.rows)]
    return all(starmap(lt, pairwise(keys))) and (part.upto is None or keys[-1] <= part.upto)


def _end_snapshot(txn: WriteTransaction, rows: RowJoiner, end: SnapshotEnd) -> None:
    head = _head(txn)
    progress = txn.edge_progress
    for purge in progress.purges:
        apply_purge(txn, rows, purge, head)
    txn.set_log_start(head)  # a snapshot brings rows, but not their positions
    txn.set_tail(Tail(head))
    txn.set_uncovered(VERSION_ZERO)
    mark_refilled(txn)
    txn.set_bootstrapped(True)
    txn.set_edge_progress(structs.replace(progress, is_complete=True, purges=()))
    is_reached = head >= end.head  # the disk may have been too full for a delta [E5]
    written_ms = min(end.current_ms, version_ms(head))
    _note_current(txn, end.current_ms if is_reached else written_ms)


def _end_loading(txn: WriteTransaction) -> None:
    """Show the new namespaces when the snapshot has ended, and its large values have arrived."""
    progress = txn.edge_progress
    if progress.loading and progress.is_complete:
        pending = islice(txn.pending_rows(), PENDING_VERSIONS_MAX)
        if all(pending_row.since >= txn.log_start for pending_row in pending):
            txn.set_edge_progress(structs.replace(progress, loading=()))


def _rewind(txn: WriteTransaction, rows: RowJoiner, batch: RewindBatch) -> RewindBatch | None:
    take_back_lost(txn, batch.epoch.shared_upto(txn.epoch), resends=batch.resends)
    txn.set_bootstrapped(False)
    txn.drop_deltas(VERSION_ZERO, VERSION_ZERO)
    txn.set_edge_progress(EdgeProgress(caching=txn.edge_progress.caching))
    txn.set_log_start(txn.position)
    trimmed = trim_log(txn, LogTrim(txn.position, Stamp(0), 0, LOG_TRIM_MAX))
    stored = list(islice(txn.all_rows(), SNAPSHOT_ROWS_COMPARED_MAX))
    for keyed_row in stored:
        rows.remove(*keyed_row)
    if trimmed or stored:
        return batch
    txn.set_tail(Tail())
    txn.set_uncovered(VERSION_ZERO)
    txn.set_log_start(VERSION_ZERO)
    txn.set_gc_horizon(VERSION_ZERO)
    txn.set_purged(Purged(expired_s=txn.purged.expired_s))
    txn.set_epoch(batch.epoch)
    return None
