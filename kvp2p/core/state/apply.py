"""Applies a batch to the store of a member, inside one write transaction.

This is the state machine that Raft replicates: members that apply the same committed entries have
the same rows. The member machine does no I/O, so it describes each change as a *batch*
(`batches.py`), and its host calls `apply_batch`. Other batches add to the tail, install a part of a
snapshot, change the epoch, or free space. The caller commits all changes of a batch, or none. So
rows, log, position and state hash still agree after a crash [I4].

An edge uses `core/edges/edge/store.py` instead. Salvage, restore, compaction and encryption write
the store themselves.

Keeps true
* Applying never judges or refuses a write, or replicas could differ. The leader has done that
  (`judge.py`) [I5].
* Rows from the log and from snapshots enter by `join`, so their order does not matter. Only a
  repair replaces them otherwise (`repair_rows.py`) [I1].
* A store has every write up to its position. So an entry after a gap changes nothing, and the
  position rises in the transaction that stores the rows [I3].
* A snapshot also removes the rows that its sender lacks, because their tombstones may be purged. It
  skips the ranges that it calls equal. The position rises only at its end [I6].
* A part of a snapshot is compared with a limited number of stored rows in one transaction [I9].
* Whenever the store skips states of the log, or leaves them, it notes a gap in its history.
* A batch that brings a cluster version beyond this release raises StoreVersionError, because this
  release does not know the rules of that version [I13].

In and out: a `Batch` in, a `BatchResult` out.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice, takewhile
from typing import Final, assert_never

from kvp2p.core.data import system_rows
from kvp2p.core.data.admission import ADMITTED_PREFIX
from kvp2p.core.data.bucket_row import BUCKET_KEY
from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, require_applicable
from kvp2p.core.data.edges import SESSIONS_PREFIX
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, RowKey, Tail, entry_of
from kvp2p.core.data.messages import SnapshotPart
from kvp2p.core.data.operations import Operation, Outcome
from kvp2p.core.data.row import (
    ROW_VERSION,
    ChunkId,
    Kind,
    encode_row,
    is_chunked,
    is_tombstone,
    row_chunks,
    row_expires_at,
    row_version,
)
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import (
    IDEMPOTENCY_NAMESPACE,
    RESERVED_NAMESPACES,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    DiskId,
    NamespaceId,
    Stamp,
    Version,
    make_version,
    next_stamp,
    version_epoch,
    version_ms,
    version_stamp,
    version_term,
    with_stamps,
)
from kvp2p.core.limits import CHUNKS_SWEPT_MAX, SNAPSHOT_ROWS_COMPARED_MAX, STORE_CURRENT_MS
from kvp2p.core.state import batches
from kvp2p.core.state.apply_purge import apply_purge, trim_log
from kvp2p.core.state.archive_backlog import (
    ARCHIVE_ROW,
    clear_backlog,
    keep_for_archive,
    trim_backlog,
)
from kvp2p.core.state.catch_up import note_writes
from kvp2p.core.state.chunk_rows import pending_of
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.core.state.log_positions import is_in_log
from kvp2p.core.state.lost_ranges import forget_lost_hashes, is_lost, mark_refilled
from kvp2p.core.state.repair_rows import recount, repair_range
from kvp2p.core.state.serving.snapshots import runs_after
from kvp2p.core.state.store_port import Purged, ReadTransaction, TermVote, WriteTransaction
from kvp2p.core.state.system_state import (
    cluster_version_of,
    deleted_namespaces_with_rows,
    is_namespace_deleted,
    no_vote_members_of,
    removed_members_of,
    settings_of,
    voters_of,
)

JOURNAL_SLICE_ROWS_MAX: Final = 4_096  # rows that one transaction checks for the journal; guess

# Each epoch has its own leader, voters, version, archive and sweeps, so the journal omits these.
_NOT_JOURNALED = (
    (SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY),
    (SYSTEM_NAMESPACE, system_rows.LEADER_KEY),
    (SYSTEM_NAMESPACE, system_rows.VOTERS_KEY),
    (SYSTEM_NAMESPACE, BUCKET_KEY),
    ARCHIVE_ROW,
)


def apply_batch(
    txn: WriteTransaction, batch: batches.Batch, *, is_full: bool = False
) -> batches.BatchResult:
    """Apply one batch to an open write transaction, and return the new state of the store.

    `is_full` means that only the reserve of the disk is left. In that case, the history shrinks.
    """
    if isinstance(batch, batches.AppendBatch):  # the most frequent batch changes no rows
        tail = txn.tail
        for entry in batch.entries:
            tail = tail.appended(entry)
        txn.set_tail(tail)
        return batches.BatchResult(state_of(txn), is_full)
    if isinstance(batch, batches.HashBatch):
        return batches.BatchResult(state_of(txn), is_full, runs=runs_after(txn, batch.after))
    applier = _BatchApplier(txn, is_full=is_full)
    match batch:
        case batches.ApplyBatch():
            before = txn.position
            applier.apply_entries(batch.entries)
            note_writes(txn, before, batch.known)
        case batches.SnapshotBatch():
            applier.apply_snapshot_part(batch)
        case batches.RepairBatch() | batches.RecountBatch():
            return applier.repair(batch)
        case batches.NodeStateBatch():
            _store_node_state(txn, batch)
        case batches.ForkBatch():
            applier.fork(batch)
        case batches.EpochBatch():
            applier.change_epoch(batch)
        case batches.JournalBatch():
            applier.save_in_journal(batch)
        case batches.JournalTrim():
            applier.trim_journal(batch)
        case batches.NamespaceSweep(namespace=namespace, rows_max=rows_max):
            applier.sweep(namespace, rows_max)
        case batches.LogTrim():
            applier.trim(batch)
        case batches.ChunkBatch():
            applier.apply_chunks(batch)
        case _:
            assert_never(batch)
    return applier.result()


def summarize(txn: ReadTransaction) -> batches.StoreSummary:
    """Return the state of the store that a starting machine needs."""
    txn = txn.ignoring_losses()
    return batches.StoreSummary(
        state=state_of(txn),
        clock_offset_ms=txn.clock_offset_ms,
        current_ms=current_ms_of(txn),
        term_vote=txn.term_vote,
        disk=txn.disk,
        identity=txn.identity,
        members=txn.members,
        voters=voters_of(txn),
        removed=removed_members_of(txn),
        no_vote=no_vote_members_of(txn),
        settings=settings_of(txn),
        namespaces_to_sweep=deleted_namespaces_with_rows(txn),
        pending=pending_of(txn),
        staged=tuple(txn.staged()),
        is_recounting=txn.recount is not None,
        knows_of_removal=txn.removed_in == txn.epoch.id,
    )


def current_ms_of(txn: ReadTransaction) -> int:
    """Return the last known time of the leader's clock at which a store had all writes, or 0."""
    if txn.enrolment is not None:
        return txn.edge_progress.current_ms
    if not txn.bootstrapped:
        return 0
    stored_ms = txn.current_at_ms
    written_ms = version_ms(txn.position)
    # A stamp far beyond the stored time is from a clock that was corrected since.
    is_credible = not stored_ms or written_ms <= stored_ms + 2 * STORE_CURRENT_MS
    return max(stored_ms, written_ms) if is_credible else stored_ms


def state_of(txn: ReadTransaction) -> batches.StoreState:
    """Return what the machine must know after each batch."""
    tombstone = next(txn.tombstones_by_version(), None)
    expiring = next(txn.expiring(), None)
    garbage = batches.Garbage(
        None if tombstone is None else tombstone[0],
        0 if expiring is None else int.from_bytes(expiring[0][:8], "big"),
        txn.log_positions,
        txn.tombstones,
        txn.history_bytes,
    )
    return batches.StoreState(
        txn.epoch,
        txn.tail,
        txn.log_start,
        txn.uncovered,
        txn.gc_horizon,
        txn.state_hash,
        txn.bootstrapped,
        garbage,
        txn.journal_size,
        has_lost_rows=bool(txn.lost_ranges),
    )


def write_alone(txn: WriteTransaction, operations: Sequence[Operation], clock_ms: int) -> Outcome:
    """Judge and apply one write, in a store that no node has run with yet.

    `kvp2p init` writes the first rows of a cluster in this way, in the term 1.
    """
    term = max(1, version_term(txn.position))
    judged = judge(txn, WriteGroup(term, txn.tail, (tuple(operations),), clock_ms))
    apply_batch(txn, batches.ApplyBatch(judged.entries, may_use_reserve=False))
    txn.set_term_vote(TermVote(term, txn.identity.node))
    return judged.outcomes[0]


def mark_restored(txn: WriteTransaction, disk: DiskId) -> None:
    """Prepare a store that was restored from a backup. `disk` is its new random id.

    With the old id, it would count as a voter that has forgotten its votes and acks [I2].
    The tail is dropped, because it is not known to be committed. The stored clock offset is reset,
    because it belongs to another time, and perhaps to another machine.
    """
    txn.set_disk(disk)
    txn.set_tail(Tail(txn.position))
    txn.set_clock_offset_ms(0)


def _store_node_state(txn: WriteTransaction, batch: batches.NodeStateBatch) -> None:
    if batch.term_vote is not None:
        txn.set_term_vote(batch.term_vote)
    if batch.disk is not None:
        txn.set_disk(batch.disk)
    if batch.members is not None:
        txn.set_members(batch.members)
    if batch.clock_offset_ms is not None:
        txn.set_clock_offset_ms(batch.clock_offset_ms)
    if batch.current_at_ms is not None:
        txn.set_current_at_ms(batch.current_at_ms)
    if batch.is_removed:
        txn.set_removed_in(txn.epoch.id)


def _rows_between(
    txn: ReadTransaction, after: RowKey | None, upto: RowKey | None
) -> Iterator[KeyedRow]:
    return takewhile(
        lambda keyed_row: upto is None or keyed_row[:2] <= upto, txn.all_rows(after=after)
    )


def _rows_out_of_place(written: Sequence[KeyedRow], position: Version) -> list[KeyedRow]:
    """Return the rows of clients that a pull has brought in place of earlier ones.

    Such a row occurs twice in the entry, or its version is beyond the entry's end.
    """
    return [
        (namespace, key, row)
        for (namespace, key, row), count in Counter(written).items()
        if namespace not in RESERVED_NAMESPACES and (count > 1 or row_version(row) > position)
    ]


class _BatchApplier:
    """Applies one batch to one transaction, and collects the result."""

    def __init__(self, txn: WriteTransaction, *, is_full: bool) -> None:
        self.txn = txn
        self.is_full = is_full
        self.rows = RowJoiner(txn, keeps_history=not is_full)
        self.rest: batches.Batch | None = None
        self.chunks_missing: tuple[ChunkId, ...] = ()
        self.chunks_refused: tuple[ChunkId, ...] = ()

    def result(self) -> batches.BatchResult:
        txn, rows = self.txn, self.rows
        trim_backlog(txn, rows.chunks)
        rows.chunks.show_rows_with_all_chunks()
        rows.finish()
        changed = rows.changed_settings
        if CLUSTER_VERSION_KEY in changed:
            require_applicable(cluster_version_of(txn))
        if VERSION_ZERO < txn.uncovered <= txn.position:
            txn.set_uncovered(VERSION_ZERO)
        return batches.BatchResult(
            state_of(txn),
            self.is_full,
            tuple(rows.deleted_namespaces),
            voters_of(txn) if system_rows.VOTERS_KEY in changed else None,
            removed_members_of(txn) if system_rows.REMOVED_PREFIX in changed else None,
            no_vote_members_of(txn) if ADMITTED_PREFIX in changed else None,
            settings_of(txn) if system_rows.SETTINGS_KEY in changed else None,
            pending_of(txn) if rows.chunks.is_changed else None,
            self.chunks_missing,
            self.chunks_refused,
            self.rest,
        )

    # --- the log

    def apply_entries(self, entries: Sequence[LogEntry]) -> None:
        txn = self.txn
        if entries and txn.position < txn.gc_horizon and entries[-1].position < txn.uncovered:
            # A snapshot has removed rows whose deletes are later in the log. These entries could
            # bring them back for a while [I6].
            return
        for entry in entries:
            if entry.continues(txn.position):
                self._apply_entry(entry)

    def _apply_entry(self, entry: LogEntry) -> None:
        txn = self.txn
        rows = entry.rows
        positions = entry.positions
        keep_for_archive(txn, self.rows.chunks, entry)
        if entry.after < txn.position:  # the first part of the entry is applied already
            positions = tuple(
                place for place in positions if place[0] > version_stamp(txn.position)
            )
        if entry.purge is not None:
            apply_purge(txn, self.rows, entry.purge, entry.position)
        elif positions:
            written = [rows[index] for _, index in positions]
            self.rows.join_all(written)
            places = with_stamps(entry.position, [stamp for stamp, _ in positions])
            txn.put_positions(zip(places, [row[:2] for row in written], strict=True))
            newest = Version(max([row[ROW_VERSION] for _, _, row in rows]))
            if newest > entry.position:
                txn.set_uncovered(max(txn.uncovered, newest))
            if newest > entry.position or len(entry.positions) > len(rows):
                for namespace, _, row in _rows_out_of_place(written, entry.position):
                    txn.note_history_gap(row_version(row), namespace)
        txn.set_tail(txn.tail.advanced(entry.position))

    def trim(self, batch: batches.LogTrim) -> None:
        has_old_positions = trim_log(self.txn, batch) == batch.count_max
        if self.txn.trim_history(batch.older_than, is_full=self.is_full) or has_old_positions:
            self.rest = batch

    # --- snapshots

    def apply_snapshot_part(self, batch: batches.SnapshotBatch) -> None:
        """Make a range of keys equal to the sender's.

        The machine has chosen a sender whose position is not below any row of this store's epoch.
        So a row that the sender lacks was purged there, or is from another epoch [I6].
        """
        txn, part = self.txn, batch.part
        txn.set_uncovered(max(txn.uncovered, part.position, part.uncovered))
        txn.set_gc_horizon(max(txn.gc_horizon, part.gc_horizon))
        if part.after is None:
            txn.set_catch_up_target(txn.uncovered)
        txn.note_history_gap(max(txn.position, txn.uncovered))
        forget_lost_hashes(txn)
        has_rows_here = self._remove_absent_rows(batch) or bool(part.equal)
        if batch.compared_upto is None:
            # The first slice stores the rows. The next part may come before the next slice, and
            # its rows need the system rows of their namespaces.
            self._store_part(part, has_rows_here=has_rows_here)
        if batch.end is not None and self.rest is None:
            # A snapshot brings rows, but not their positions. So the log begins after it.
            txn.set_log_start(batch.end)
            txn.set_tail(txn.tail.advanced(batch.end))
            mark_refilled(txn)
            txn.set_bootstrapped(True)
            txn.set_rejoin_fork(VERSION_ZERO)

    def _store_part(self, part: SnapshotPart, *, has_rows_here: bool) -> None:
        txn = self.txn
        # Store the chunks first, so that their rows are visible at once. They are staged meanwhile,
        # because the store keeps no chunk that nothing needs. Some may already be staged for a
        # write in progress, and stay so.
        newly_staged = [chunk for chunk, _ in part.chunks if not txn.is_staged(chunk)]
        self.rows.chunks.stage(newly_staged)
        self.rows.chunks.store(part.chunks)
        if txn.rejoin_fork != VERSION_ZERO:
            self._journal_purged_deletes(part.rows)
        if has_rows_here:
            stored = txn.stored_rows([namespace + key for namespace, key, _ in part.rows])
            for namespace, key, row in part.rows:
                old = stored.get(namespace + key, row)
                if (
                    is_chunked(row)
                    and self._is_abandoned(old)
                    and old[ROW_VERSION] != row[ROW_VERSION]
                ):
                    # Otherwise readers would see the old row until the new one has its chunks.
                    self.rows.remove(namespace, key, old)
                elif old[ROW_VERSION] >= row[ROW_VERSION] and old != row:
                    self.rows.join(namespace, key, row, wins=True)
        self.rows.join_all(part.rows, are_new=not has_rows_here)
        self.rows.join_all(part.deleted)
        self.rows.chunks.release(newly_staged)

    def _is_abandoned(self, row: bytes) -> bool:
        """Return whether a row was written only in the epoch that this store is leaving."""
        return not self.txn.bootstrapped and self.txn.epoch.excludes(row_version(row))

    def _remove_absent_rows(self, batch: batches.SnapshotBatch) -> bool:
        """Remove the rows that the sender lacks. Return whether the range had any rows here."""
        part = batch.part
        start = part.after if batch.compared_upto is None else batch.compared_upto
        in_range = (
            row for ends in part.differing_ranges(start) for row in _rows_between(self.txn, *ends)
        )
        stored = list(islice(in_range, SNAPSHOT_ROWS_COMPARED_MAX))
        sent = {keyed_row[:2] for keyed_row in part.rows} if stored else set()
        for keyed_row in stored:
            if keyed_row[:2] not in sent:
                self.rows.remove(*keyed_row)
        if len(stored) == SNAPSHOT_ROWS_COMPARED_MAX:
            self.rest = batches.SnapshotBatch(part, batch.end, stored[-1][:2])
        return bool(stored)

    def repair(self, batch: batches.RepairBatch | batches.RecountBatch) -> batches.BatchResult:
        txn, rows = self.txn, self.rows
        if isinstance(batch, batches.RecountBatch):
            found, self.rest = recount(txn, rows, batch)
            return self.result()._replace(found=found)
        repaired = repair_range(txn, rows, batch.part, has_majority=batch.has_majority)
        return self.result()._replace(repaired=repaired)

    # --- epochs

    def fork(self, batch: batches.ForkBatch) -> None:
        """Start a new epoch. The tail is applied, because its writes may have been acknowledged."""
        txn, node = self.txn, self.txn.identity.node
        committed = txn.position
        self._note_fork(committed)
        self.apply_entries(txn.tail.entries)
        self._journal_entries(txn.tail.entries)  # if an unfinished snapshot has held them back
        newest = max(txn.position, txn.uncovered)
        term = max(txn.term_vote.term, version_term(max(newest, txn.tail.last))) + 1
        fork = self._undo_pending_rows()
        self._note_fork(fork)
        txn.set_tail(Tail(fork))
        txn.set_epoch(txn.epoch.forked(batch.epoch, min(committed, fork), fork))
        txn.set_disk(batch.disk)
        txn.set_term_vote(TermVote(term, node))
        stamp = next_stamp(newest, term, batch.clock_ms)
        position = make_version(term, stamp, batch.epoch)
        voters = system_rows.encode_voters([VoterId(node, batch.disk)])
        row = encode_row(Kind.VALUE, voters, None, 0, position)
        self._apply_entry(
            entry_of(fork, position, {stamp: (SYSTEM_NAMESPACE, system_rows.VOTERS_KEY, row)})
        )
        clear_backlog(txn, self.rows.chunks)
        if newest > fork:
            # The rows beyond the fork are in no entry of the new log, so others need a snapshot.
            txn.set_log_start(position)
            txn.note_history_gap(position)

    def _undo_pending_rows(self) -> Version:
        """Replace rows that lack chunks by those that readers see. Return the position up to which
        the store then has all writes.

        The fork must not be later. Then a node that has the chunks journals them when it rejoins.
        """
        txn, complete_upto = self.txn, self.txn.position
        for pending in list(txn.pending_rows()):
            row_key = (pending.namespace, pending.key)
            row = txn.row(*row_key)
            assert row is not None, "a pending row is stored"
            self._journal((*row_key, row))
            if pending.shown and not is_namespace_deleted(txn, pending.namespace):
                self.rows.join(*row_key, pending.shown, wins=True)
            else:
                self.rows.remove(*row_key, row)
            complete_upto = min(complete_upto, pending.since)
        return complete_upto

    def change_epoch(self, batch: batches.EpochBatch) -> None:
        txn, epoch = self.txn, batch.epoch
        if batch.is_own and not is_in_log(txn, epoch.forks[-1]):
            epoch = epoch.forked(epoch.id, make_version(0, Stamp(0), version_epoch(txn.position)))
        fork, position = batch.discards_after, txn.position
        last_shared = txn.epoch.may_share_upto(epoch)
        self._note_fork(position if fork is None else fork)
        self._journal_entries(
            [entry for entry in txn.tail.entries if not epoch.includes(txn.epoch, entry.position)]
        )
        txn.set_tail(Tail(position if fork is None else VERSION_ZERO))
        txn.set_epoch(epoch)
        txn.set_disk(batch.disk)
        txn.set_term_vote(TermVote())
        clear_backlog(txn, self.rows.chunks)
        if fork is not None:
            txn.note_history_gap(max(position, txn.uncovered))
            if not txn.bootstrapped:
                txn.set_rejoin_fork(min(txn.rejoin_fork, last_shared))
            else:
                txn.set_left_at(position)
                if txn.gc_horizon > fork:
                    txn.set_rejoin_fork(min(position, last_shared))
            txn.set_bootstrapped(False)
            txn.set_uncovered(fork)  # the snapshot must come from a peer that has got this far
            txn.set_log_start(VERSION_ZERO)
            txn.set_gc_horizon(VERSION_ZERO)
            txn.set_purged(Purged(expired_s=txn.purged.expired_s))

    def save_in_journal(self, batch: batches.JournalBatch) -> None:
        txn = self.txn
        txn.set_log_start(txn.position)
        if trim_log(txn, batches.LogTrim(txn.position, Stamp(0), 0, JOURNAL_SLICE_ROWS_MAX)):
            self.rest = batch
            return
        self._note_fork(batch.fork)
        rows = list(islice(txn.all_rows(after=batch.after), JOURNAL_SLICE_ROWS_MAX))
        for keyed_row in rows:
            if row_version(keyed_row[2]) > batch.fork and not is_namespace_deleted(
                txn, keyed_row[0]
            ):
                self._journal(keyed_row)
        if len(rows) == JOURNAL_SLICE_ROWS_MAX:
            self.rest = batches.JournalBatch(batch.fork, rows[-1][:2])

    def _note_fork(self, fork: Version) -> None:
        """Store a fork before its rows enter the journal. Older rows keep an earlier one."""
        txn = self.txn
        txn.set_journal_fork(min(fork, txn.journal_fork) if txn.journal_size else fork)

    def _journal_purged_deletes(self, rows: Sequence[KeyedRow]) -> None:
        """Journal a delete for each row from before the fork that this store lacks.

        Its tombstone was purged, so its version is unknown. It takes that of the deleted row.
        """
        txn = self.txn
        for namespace, key, row in rows:
            if (
                row_version(row) <= txn.rejoin_fork
                and not is_tombstone(row)
                and not 0 < row_expires_at(row) <= txn.purged.expired_s
                and txn.row(namespace, key) is None
                and not is_lost(txn, namespace, key)
            ):
                tombstone = encode_row(Kind.TOMBSTONE, b"", None, 0, row_version(row))
                self._journal((namespace, key, tombstone))

    def _journal_entries(self, entries: Sequence[LogEntry]) -> None:
        for entry in entries:
            for keyed_row in entry.rows:
                self._journal(keyed_row)

    def _journal(self, keyed_row: KeyedRow) -> None:
        bookkeeping = (SESSIONS_PREFIX, system_rows.USED_PREFIX)
        if keyed_row[0] == IDEMPOTENCY_NAMESPACE or (
            keyed_row[0] == SYSTEM_NAMESPACE and keyed_row[1].startswith(bookkeeping)
        ):
            return  # an operator cannot write it again, and the journal has the writes themselves
        if keyed_row[:2] not in _NOT_JOURNALED and self.txn.put_journal_row(keyed_row):
            self.rows.chunks.add_references(keyed_row[2])

    def trim_journal(self, batch: batches.JournalTrim) -> None:
        due = takewhile(
            lambda keyed_row: row_version(keyed_row[2]) <= batch.upto, self.txn.journal_rows()
        )
        rows = list(islice(due, JOURNAL_SLICE_ROWS_MAX))
        for keyed_row in rows:
            self.txn.delete_journal_row(keyed_row)
            self.rows.chunks.drop_references(keyed_row[2])
        if len(rows) == JOURNAL_SLICE_ROWS_MAX:
            self.rest = batch

    # --- sweeps and chunks

    def sweep(self, namespace: NamespaceId, rows_max: int) -> None:
        if not is_namespace_deleted(self.txn, namespace):
            return
        rows = list(islice(self.txn.rows(namespace), rows_max + 1))
        removed = chunks = 0
        for key, row in rows[:rows_max]:
            self.rows.remove(namespace, key, row)
            removed += 1
            chunks += len(row_chunks(row))
            if chunks >= CHUNKS_SWEPT_MAX:
                break
        if len(rows) > removed:
            self.rows.deleted_namespaces.append(namespace)

    def apply_chunks(self, batch: batches.ChunkBatch) -> None:
        chunks = self.rows.chunks
        chunks.stage(batch.stage)
        if batch.contents:
            self.chunks_refused = chunks.store(batch.contents)
        self.chunks_missing = chunks.missing(batch.stage)
        chunks.release(batch.release)
