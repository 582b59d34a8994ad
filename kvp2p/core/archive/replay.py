"""Point-in-time restore: choose the objects of an archive, and apply them to a new store.

`plan_restore` takes the newest snapshot that is not later than the wanted time, and follows the
names of the segments from there. If they do not lead to that time, it returns which times are
missing. `Replay` then loads the snapshot, and replays the log up to the last write of that time.

The snapshot is *fuzzy*: its parts were read at different positions, while clients wrote. So the
replay begins at the position at which the snapshot began. Rows enter the store through
`apply_batch`, as they do from a peer, and the newest version of each key wins.

Keeps true: the store gets the state at one position of the log, or an error is raised. `Replay`
checks this against the state hashes that the uploader has recorded [A7].
In and out: listings in, a `RestorePlan` out. Then the contents of its objects in, in order.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

from kvp2p.core.archive.objects import RowPart, Segment, SnapshotManifest, StoredObject, data_hash
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import SnapshotPart
from kvp2p.core.data.row import row_version
from kvp2p.core.errors import ObjectDamaged, StoreCorrupt
from kvp2p.core.ids import Version, version_ms, with_stamp
from kvp2p.core.limits import NAMESPACE_SWEEP_ROWS_MAX
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.archive_backlog import ARCHIVE_ROW
from kvp2p.core.state.batches import ApplyBatch, ChunkBatch, NamespaceSweep, SnapshotBatch
from kvp2p.core.state.store_port import WriteTransaction
from kvp2p.core.state.system_state import deleted_namespaces_with_rows

NEWEST_MS: Final = 1 << 48  # later than every stamp; it asks for the last state
# After a break in the log, search this many segments for one that closes the break. Guess.
_BRIDGE_SEGMENTS_MAX: Final = 10_000
_SWEPT_ROWS_MAX: Final = 16 * NAMESPACE_SWEEP_ROWS_MAX  # no client waits for these transactions


class RestorePlan(NamedTuple):
    """A snapshot, and the segments that follow its start."""

    snapshot: StoredObject
    segments: list[StoredObject]


class MissingTimes(NamedTuple):
    """The archive has no state between two times, in unix milliseconds.

    `before_ms` is 0 if it has no earlier state. `after_ms` is 0 if it has no later one.
    """

    before_ms: int
    after_ms: int


def plan_restore(
    snapshots: Sequence[StoredObject],
    segments_from: Callable[[Version], Iterable[StoredObject]],
    at_ms: int,
    damaged: Collection[str] = (),
) -> RestorePlan | MissingTimes:
    """Return the plan for the state at a time, without the objects named in `damaged`.

    `segments_from` lists the segments in order. It may skip those that end at or before its
    argument, a position.
    """
    usable = [snapshot for snapshot in snapshots if snapshot.name not in damaged]
    earlier = [snapshot for snapshot in usable if version_ms(snapshot.position) <= at_ms]
    next_ms = min((version_ms(snapshot.position) for snapshot in usable[len(earlier) :]), default=0)
    if not earlier:
        return MissingTimes(0, next_ms)
    plan = RestorePlan(earlier[-1], [])
    reached = earlier[-1].after
    passed = 0
    for segment in segments_from(reached):
        if segment.position <= reached:
            continue
        passed += 1
        if segment.after <= reached and segment.name not in damaged:
            plan.segments.append(segment)
            reached = segment.position
            passed = 0
            if version_ms(reached) > at_ms:
                return plan
        elif passed == _BRIDGE_SEGMENTS_MAX:
            break
    # The cluster may have written after the last object, so a later time cannot be restored.
    is_last = at_ms == NEWEST_MS and not passed and snapshots[-1].position <= reached
    if is_last or (version_ms(reached) == at_ms and reached >= plan.snapshot.position):
        return plan
    return MissingTimes(version_ms(reached), next_ms)


class Replay:
    """Applies a snapshot and its segments up to a time. Applying an object again changes nothing.

    It compares state hashes at the end of the snapshot, which shows that no row is missing, and at
    the end of each later segment. Only the last comparison of a segment counts, because a member
    with a damaged store uploads the right entries with a wrong hash.
    """

    def __init__(self, snapshot: StoredObject, manifest: SnapshotManifest, at_ms: int) -> None:
        self._snapshot = snapshot
        self._manifest = manifest
        self._at_ms = at_ms
        self._is_log_wrong = False

    def apply_part(self, txn: WriteTransaction, part: RowPart) -> None:
        """Apply the next part of the snapshot. The last one bootstraps the store."""
        origin, after = self._manifest.origin, self._snapshot.after
        sent = SnapshotPart(
            snapshot=0,
            after=part.after,
            upto=part.upto,
            rows=tuple(part.rows),
            position=after,
            gc_horizon=origin.gc_horizon,
        )
        apply_batch(txn, SnapshotBatch(sent, after if part.upto is None else None))
        apply_batch(txn, ChunkBatch(contents=(*part.chunks,)))
        txn.set_epoch(origin.epoch)
        txn.set_purged(origin.purged)
        self._compare_with_snapshot(txn)

    def apply_segment(self, txn: WriteTransaction, segment: Segment) -> None:
        """Apply the next segment. Raises ObjectDamaged if it belongs to another log."""
        end = self._snapshot.position
        if txn.position < end:
            _apply_until(txn, segment.entries, lambda version: version <= end)
            self._compare_with_snapshot(txn)
        _apply_until(txn, segment.entries, lambda version: version_ms(version) <= self._at_ms)
        apply_batch(txn, ChunkBatch(contents=(*segment.chunks,)))
        if segment.data_hash and end < txn.position == segment.entries[-1].position:
            self._is_log_wrong = segment.data_hash != data_hash(txn)

    def _compare_with_snapshot(self, txn: WriteTransaction) -> None:
        if txn.position == self._snapshot.position and data_hash(txn) != self._manifest.data_hash:
            raise StoreCorrupt("the snapshot lacks rows, or has damaged ones")

    def finish(self, txn: WriteTransaction) -> bool:
        """Remove some rows of deleted namespaces. Return True when none is left.

        Raises StoreCorrupt if the store is not exact.
        """
        for namespace in deleted_namespaces_with_rows(txn):
            apply_batch(txn, NamespaceSweep(namespace, _SWEPT_ROWS_MAX))
            return False
        is_whole = txn.position >= self._snapshot.position and not any(txn.pending_rows())
        if self._is_log_wrong or not is_whole:
            raise StoreCorrupt("the snapshot and its log lead to another state hash")
        return True


def _apply_until(
    txn: WriteTransaction, entries: Sequence[LogEntry], is_wanted: Callable[[Version], bool]
) -> None:
    """Apply the writes of some entries, and stop before the first unwanted version."""
    wanted = list(takewhile(lambda entry: is_wanted(entry.position), entries))
    for entry in entries[len(wanted) :][:1]:
        last = entry.after
        for stamp, index in entry.positions:
            # The rows of an atomic write have the version of its last position.
            position = with_stamp(entry.position, stamp)
            keyed_row = entry.rows[index]
            if not is_wanted(
                position if keyed_row[:2] == ARCHIVE_ROW else row_version(keyed_row[2])
            ):
                break
            last = position
        wanted += [entry.part(entry.after, last)] if last > entry.after else []
    apply_batch(txn, ApplyBatch((*wanted,), may_use_reserve=False))
    if wanted and txn.position < wanted[-1].position:
        raise ObjectDamaged("does not continue the log")
