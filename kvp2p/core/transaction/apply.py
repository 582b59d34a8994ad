"""Apply a batch to the store, inside one write transaction. No other code changes a store.

Decides: how each batch changes rows, log, vector, log start and state hash.
Keeps true
* I1: if the vector already covers a received entry, it is dropped. Otherwise it is joined with the
  stored row of its key.
* I3: a frame behind a gap changes nothing. The vector rises in the same transaction that stores the
  rows.
* I4: the caller commits all changes of a batch, or none.
* I6: a snapshot also removes rows. If a stored row is missing in the part that covers its key, and
  the sender's vector covers the row's version, then the sender has removed the row, and it is
  removed here too. The vector rises only at the end of the snapshot.
* I8: a Purge removes rows in the transaction that raises the GC horizon, on the leader and on all
  other replicas. While a replica cannot apply a Purge yet, its vector ends just before the Purge.
* I9: a part of a snapshot is compared with a limited number of stored rows in one transaction.
In and out: a `Batch` in, a `BatchResult` out. `write_group.py` applies the leader's writes,
`garbage_collection.py` removes rows for good.
"""

from __future__ import annotations

from itertools import islice
from typing import assert_never

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import (
    ChunkId,
    is_chunked,
    row_chunks,
    row_version,
)
from kvp2p.core.data.messages import Frame, KeyedRow, Purge
from kvp2p.core.data.operations import Outcome
from kvp2p.core.data.vector import EMPTY_VECTOR, EVERY_STAMP
from kvp2p.core.transaction.batches import (
    Batch,
    BatchResult,
    ChunkBatch,
    FrameBatch,
    Garbage,
    LogTrim,
    NamespaceSweep,
    NodeStateBatch,
    PurgeBatch,
    RevertBatch,
    SnapshotBatch,
    StampedWrite,
    StoreSummary,
    WriteGroup,
)
from kvp2p.core.transaction.chunk_rows import pending_of, pending_with, previous_value
from kvp2p.core.transaction.garbage_collection import GarbageCollector, trim_log
from kvp2p.core.transaction.purge_entry import EXPIRY_KEY_BYTES, Obstacle, obstacle
from kvp2p.core.transaction.row_join import RowJoiner
from kvp2p.core.transaction.store_port import ReadTransaction, WriteTransaction
from kvp2p.core.transaction.system_state import (
    deleted_namespaces_with_rows,
    issuers_of,
    removed_members_of,
    settings_of,
    voters_of,
)
from kvp2p.core.transaction.uncovered_rows import (
    has_too_many_issuers,
    newest_versions,
    raised_to_cover,
    uncovered_with_part,
)
from kvp2p.core.transaction.write_group import GroupWriter
from kvp2p.ids import (
    SYSTEM_NAMESPACE,
    DiskId,
    NamespaceId,
    Stamp,
    Version,
    make_version,
)
from kvp2p.limits import (
    CHUNKS_SWEPT_MAX,
    SNAPSHOT_ROWS_COMPARED_MAX,
)


def apply_batch(txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
    """Apply one batch to an open write transaction, and return the new state of the store.

    `is_full` means that only the reserve of the disk is left. In that case, writes that store
    values are refused, and the history shrinks.
    """
    applier = _BatchApplier(txn, is_full=is_full)
    outcomes: tuple[Outcome, ...] = ()
    frame: Frame | None = None
    match batch:
        case WriteGroup():
            outcomes, frame = GroupWriter(txn, applier.rows).write(batch, is_full=is_full)
        case FrameBatch(frame=received):
            applier.apply_frame(received)
        case SnapshotBatch():
            applier.apply_snapshot_part(batch)
        case NodeStateBatch():
            applier.store_node_state(batch)
        case NamespaceSweep(namespace=namespace, rows_max=rows_max):
            applier.sweep(namespace, rows_max)
        case PurgeBatch():
            frame = applier.issue_purge(batch)
        case RevertBatch():
            frame = applier.revert(batch)
        case LogTrim():
            applier.trim(batch, is_full=is_full)
        case ChunkBatch():
            applier.apply_chunks(batch)
        case _:
            assert_never(batch)
    return applier.result(outcomes, frame)


def summarize(txn: ReadTransaction) -> StoreSummary:
    """Return the state of the store that a starting machine needs."""
    return StoreSummary(
        vector=txn.vector,
        log_start=txn.log_start,
        uncovered=txn.uncovered,
        snapshot_gc_horizon=txn.snapshot_gc_horizon,
        state_hash=txn.state_hash,
        bootstrapped=txn.bootstrapped,
        clock_offset_ms=txn.clock_offset_ms,
        designation=txn.designation,
        promise=txn.promise,
        disk=txn.disk,
        identity=txn.identity,
        members=txn.members,
        voters=voters_of(txn),
        issuers=issuers_of(txn),
        removed=removed_members_of(txn),
        settings=settings_of(txn),
        namespaces_to_sweep=deleted_namespaces_with_rows(txn),
        garbage=_garbage(txn),
        pending=pending_of(txn),
        staged=tuple(txn.staged()),
        restored=txn.restored,
        leads_alone=txn.leads_alone,
    )


def mark_restored(txn: WriteTransaction, disk: DiskId, *, leads_alone: bool = False) -> None:
    """Prepare a store that was restored from a backup. `disk` is its new random id.

    The node of this store must hear from a bootstrapped peer before it leads [I2]. With
    `leads_alone` it leads without asking any other node. The stored clock offset is reset, because
    it belongs to another time, and perhaps to another machine.
    """
    txn.set_disk(disk)
    txn.set_restored(not leads_alone)
    txn.set_leads_alone(leads_alone)
    txn.set_clock_offset_ms(0)


def state_hash_seed(txn: ReadTransaction) -> int:
    """Return the seed of the state hash: the first 64 bits of the cluster's id."""
    return int.from_bytes(txn.identity.cluster[:8], "big")


def _garbage(txn: ReadTransaction) -> Garbage:
    tombstone = next(txn.tombstones_by_version(), None)
    expiring = next(txn.expiring(), None)
    first_expiry_s = 0 if expiring is None else int.from_bytes(expiring[0][:8], "big")
    return Garbage(
        None if tombstone is None else tombstone[0],
        first_expiry_s,
        txn.log_positions,
        txn.tombstones,
        txn.history_bytes,
    )


class _BatchApplier:
    """Applies one batch to one transaction, and collects the result."""

    def __init__(self, txn: WriteTransaction, *, is_full: bool) -> None:
        self.txn = txn
        self.rows = RowJoiner(txn, state_hash_seed(txn), keeps_history=not is_full)
        self.next_slice: SnapshotBatch | None = None
        # whether this store had rows in the range of a snapshot part, or has removed some of them
        self._has_compared_rows = False
        self.obstacle = Obstacle.NONE
        self.trimmed = 0
        self.has_old_history = False
        self.chunks_missing: tuple[ChunkId, ...] = ()
        self.chunks_refused: tuple[ChunkId, ...] = ()

    def result(self, outcomes: tuple[Outcome, ...], frame: Frame | None) -> BatchResult:
        txn, rows = self.txn, self.rows
        rows.chunks.show_rows_with_all_chunks()
        rows.finish()
        changed = rows.changed_settings
        if not txn.uncovered.is_empty and txn.vector.covers_vector(txn.uncovered):
            txn.set_uncovered(EMPTY_VECTOR)
        return BatchResult(
            vector=txn.vector,
            log_start=txn.log_start,
            uncovered=txn.uncovered,
            snapshot_gc_horizon=txn.snapshot_gc_horizon,
            state_hash=txn.state_hash,
            bootstrapped=txn.bootstrapped,
            garbage=_garbage(txn),
            outcomes=outcomes,
            frame=frame,
            namespaces_to_sweep=tuple(rows.deleted_namespaces),
            voters=voters_of(txn) if system_rows.VOTERS_KEY in changed else None,
            issuers=issuers_of(txn) if system_rows.ISSUER_PREFIX in changed else None,
            removed=removed_members_of(txn) if system_rows.REMOVED_PREFIX in changed else None,
            settings=settings_of(txn) if system_rows.SETTINGS_KEY in changed else None,
            rows_changed=rows.rows_changed,
            obstacle=self.obstacle,
            trimmed=self.trimmed,
            has_old_history=self.has_old_history,
            pending=pending_of(txn) if rows.chunks.is_changed else None,
            chunks_missing=self.chunks_missing,
            chunks_refused=self.chunks_refused,
            next_slice=self.next_slice,
        )

    # --- what peers send

    def apply_frame(self, frame: Frame) -> None:
        term, issuer, upto = frame.term, frame.issuer, frame.upto
        vector, uncovered = self.txn.vector, self.txn.uncovered
        covered = vector.covered_upto(term, issuer)
        if covered < frame.after:
            return  # a gap: the missing positions are pulled first [I3]
        if self.txn.snapshot_gc_horizon > vector.gc_horizon and self._may_revive_deleted(frame):
            self.obstacle = Obstacle.MAYBE_DELETED
            return
        if frame.purge is not None:
            upto = Stamp(upto - 1)  # the vector covers the Purge only once it is applied [I8]
        raised = vector.raised(make_version(term, upto, issuer))
        rows = frame.rows
        # Drop rows that the vector already covers [I1].
        new_rows = [
            (version, row) for row in rows if not vector.covers(version := row_version(row[2]))
        ]
        # If the sender lacks the row of a position, it sends the newest row of the key. This row
        # may be from after the end of the frame or from another log, so `raised` may not cover it.
        uncovered = raised_to_cover(
            uncovered, (version for version, _ in new_rows if not raised.covers(version))
        )
        if has_too_many_issuers(vector, raised) or has_too_many_issuers(
            self.txn.uncovered, uncovered
        ):
            self.obstacle = Obstacle.TOO_MANY_ISSUERS
            return
        self.rows.join_all(row for _, row in new_rows)
        positions = [
            (stamp, rows[index][:2]) for stamp, index in frame.positions if stamp > covered
        ]
        self.txn.put_positions(issuer, positions)
        self.rows.chunks.cover(frame.term, issuer, positions)
        if uncovered is not self.txn.uncovered:
            self.txn.set_uncovered(uncovered)
        self.txn.set_vector(raised)
        if frame.purge is not None and covered < frame.upto:
            self._apply_purge(frame.purge, make_version(term, frame.upto, issuer))

    def apply_snapshot_part(self, batch: SnapshotBatch) -> None:
        part, vector = batch.part, self.txn.vector
        # Until this replica has caught up with the sender, it may have rows that its vector does
        # not cover, and lack rows that its vector covers. So `uncovered` is raised now: while it is
        # not empty, the state hash is not compared.
        uncovered = uncovered_with_part(self.txn.uncovered, part, vector.gc_horizon)
        # The part may also have rows that the sender's vector does not cover.
        uncovered = raised_to_cover(uncovered, newest_versions(part.rows))
        end = vector if batch.end is None else vector.join(batch.end)
        if has_too_many_issuers(vector, end) or has_too_many_issuers(self.txn.uncovered, uncovered):
            self.obstacle = Obstacle.TOO_MANY_ISSUERS
            return
        self.txn.set_uncovered(uncovered)
        # The snapshot now removes rows that the sender has purged. The vector gets the sender's GC
        # horizon only at the end of the snapshot. Until then, the snapshot GC horizon records below
        # which version rows may have been removed.
        self.txn.set_snapshot_gc_horizon(
            max(self.txn.snapshot_gc_horizon, part.vector.gc_horizon, part.uncovered.gc_horizon)
        )
        if not self._remove_absent_rows(batch):
            return  # the last slice of the part stores its rows
        # Store the chunks first, so that their rows are visible at once. They are staged meanwhile,
        # because the store keeps no chunk that nothing needs. Some may already be staged for a
        # write in progress, and stay so.
        newly_staged = [chunk for chunk, _ in part.chunks if not self.txn.is_staged(chunk)]
        self.rows.chunks.stage(newly_staged)
        self.rows.chunks.store(part.chunks)
        # A new replica has no rows in this range yet. Then nothing has to be looked up.
        stored_rows = (
            self.txn.stored_rows([namespace + key for namespace, key, _ in part.rows])
            if self._has_compared_rows
            else {}
        )
        new_rows: list[KeyedRow] = []
        for keyed_row in part.rows:
            namespace, key, row = keyed_row
            stored = stored_rows.get(namespace + key) if stored_rows else None
            if (
                stored is not None
                and row_version(row) < row_version(stored)
                and part.vector.covers(row_version(stored))
            ):
                # The sender's vector covers the stored row, but the sender has an older row of this
                # key. This happens only if the disk of a leader was replaced by an older copy. The
                # leader then did not know the latest GC horizon, and wrote the stored row below it.
                # All other replicas have dropped that row, so remove it here too.
                self.rows.remove(namespace, key, stored)
                self.rows.join(namespace, key, row)
            elif vector.is_empty or not vector.covers(row_version(row)):
                new_rows.append(keyed_row)  # covered rows are dropped [I1]
        self.rows.join_all(new_rows, are_new=not self._has_compared_rows)
        for keyed_row in part.rows:
            if is_chunked(keyed_row[2]):
                self.rows.chunks.mark_from_snapshot(*keyed_row)
        self.rows.chunks.release(newly_staged)
        if batch.end is not None:
            log_start = self.txn.log_start
            for top in batch.end.tops():
                if not vector.covers(top):
                    # A snapshot brings rows, but not their positions in the log. So this replica
                    # cannot serve the log up to `top`.
                    log_start = log_start.raised(top)
            if vector.gc_horizon < batch.end.gc_horizon:
                # rows below the GC horizon may have been removed, so no log can be served from
                # below it
                log_start = log_start.with_gc_horizon(batch.end.gc_horizon)
                purged = self.txn.purged
                self.txn.set_purged(
                    purged._replace(
                        positions=purged.positions.with_gc_horizon(log_start.gc_horizon)
                    )
                )
            self.txn.set_log_start(log_start)
            self.txn.set_vector(end)
            self.txn.set_bootstrapped(True)

    def _may_revive_deleted(self, frame: Frame) -> bool:
        """Return whether a frame could bring back something that a snapshot has removed [I6].

        Uncovered entries below the snapshot GC horizon can do that. So can entries of an unknown
        namespace: the namespace may have been deleted, and its tombstone purged.
        """
        vector, snapshot_gc_horizon = self.txn.vector, self.txn.snapshot_gc_horizon
        namespaces_in_frame = {
            system_rows.namespace_of_key(key)
            for namespace, key, _ in frame.rows
            if namespace == SYSTEM_NAMESPACE
        }
        return any(
            row_version(row) < snapshot_gc_horizon
            or not (namespace in namespaces_in_frame or self.rows.is_known(namespace))
            for namespace, _, row in frame.rows
            if not vector.covers(row_version(row))
        )

    def _remove_absent_rows(self, batch: SnapshotBatch) -> bool:
        """Remove the stored rows that the sender has removed [I6].

        Return False if the transaction reached its limit before it had compared all stored rows
        with the part. Then the batch `next_slice` continues.
        """
        part = batch.part
        sent = {(namespace, key) for namespace, key, _ in part.rows}
        absent = []
        chunked_rows = []
        self._has_compared_rows = batch.compared_upto is not None
        start = part.after if batch.compared_upto is None else batch.compared_upto
        for compared, (namespace, key, row) in enumerate(self.txn.all_rows(after=start), 1):
            row_key = (namespace, key)
            if part.upto is not None and row_key > part.upto:
                break
            self._has_compared_rows = True
            if row_key not in sent and part.vector.covers(row_version(row)):
                absent.append((namespace, key, row))
            elif is_chunked(row):
                chunked_rows.append((namespace, key, row))
            if compared == SNAPSHOT_ROWS_COMPARED_MAX:
                self.next_slice = SnapshotBatch(part, batch.end, row_key)
                break
        for namespace, key, row in absent:
            self.rows.remove(namespace, key, row)
        for namespace, key, row in chunked_rows:
            self.rows.chunks.mark_from_snapshot(namespace, key, row)
        return self.next_slice is None

    # --- state of this node, and sweeps

    def store_node_state(self, batch: NodeStateBatch) -> None:
        if batch.designation is not None:
            self.txn.set_designation(batch.designation)
        if batch.promise is not None:
            self.txn.set_promise(batch.promise)
        if batch.disk is not None:
            self.txn.set_disk(batch.disk)
        if batch.members is not None:
            self.txn.set_members(batch.members)
        if batch.clock_offset_ms is not None:
            self.txn.set_clock_offset_ms(batch.clock_offset_ms)
        if batch.restored is not None:
            self.txn.set_restored(batch.restored)
            self.txn.set_leads_alone(False)

    def sweep(self, namespace: NamespaceId, rows_max: int) -> None:
        if not self.rows.is_deleted(namespace):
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

    # --- removal

    def issue_purge(self, batch: PurgeBatch) -> Frame | None:
        """Add a Purge to this leader's log and apply it.

        Return None if it cannot be applied yet, or would remove nothing.
        """
        txn = self.txn
        base, gc_horizon = txn.vector.gc_horizon, batch.gc_horizon_max
        due = [
            version
            for version, _ in islice(txn.tombstones_by_version(), batch.rows_max + 1)
            if version < gc_horizon
        ]
        if len(due) > batch.rows_max:
            gc_horizon = due[-1]  # the next Purge removes the rest
        collector = GarbageCollector(txn, self.rows)
        if batch.keeps_namespaces:
            gc_horizon = collector.gc_horizon_below_namespaces(gc_horizon)
        if gc_horizon <= base:
            return None
        last = batch.before_s.to_bytes(8, "big") + b"\xff" * (EXPIRY_KEY_BYTES - 8)
        expired = [place for place, _ in islice(txn.expiring(), batch.rows_max)]
        if len(expired) == batch.rows_max:
            last = min(last, expired[-1])
        purge = Purge(last, batch.floor, gc_horizon, base)
        if not collector.has_work(purge) or self._find_obstacle(purge, collector):
            return None
        at = make_version(batch.term, batch.stamp, batch.issuer)
        after = txn.vector.covered_upto(batch.term, batch.issuer)
        collector.apply(purge, at)
        return Frame(batch.term, batch.issuer, after, batch.stamp, (), (), purge)

    def _apply_purge(self, purge: Purge, at: Version) -> None:
        collector = GarbageCollector(self.txn, self.rows)
        if purge.gc_horizon > self.txn.vector.gc_horizon:
            self.obstacle = self._find_obstacle(purge, collector)
        if not self.obstacle:
            collector.apply(purge, at)

    def _find_obstacle(self, purge: Purge, collector: GarbageCollector) -> Obstacle:
        """Return why this store cannot apply a Purge yet, or `Obstacle.NONE`."""
        found = obstacle(purge, self.txn.vector, self.txn.uncovered)
        return (
            Obstacle.SWEEPING
            if not found and collector.is_sweep_needed(purge.gc_horizon)
            else found
        )

    def trim(self, batch: LogTrim, *, is_full: bool) -> None:
        self.trimmed = trim_log(self.txn, batch)
        self.has_old_history = self.txn.trim_history(EVERY_STAMP if is_full else batch.older_than)

    # --- chunks

    def revert(self, batch: RevertBatch) -> Frame | None:
        """Store a new entry with the value that readers see while the newest row is pending."""
        pending = pending_with(self.txn, batch.chunk)
        if pending is None:
            return None
        write = StampedWrite(batch.stamp, (previous_value(pending),))
        # With `wall_ms` 0, no value is refused because it expires too soon.
        group = WriteGroup(batch.term, batch.issuer, (write,), wall_ms=0)
        return GroupWriter(self.txn, self.rows).write(group, is_full=False)[1]

    def apply_chunks(self, batch: ChunkBatch) -> None:
        chunks = self.rows.chunks
        chunks.stage(batch.stage)
        if batch.contents:
            self.chunks_refused = chunks.store(batch.contents)
        self.chunks_missing = chunks.missing(batch.stage)
        chunks.release(batch.release)
