"""Reads an archive: its epochs, the state at a time, and its system rows alone.

This is point-in-time recovery. An archive has snapshots of the store, and the log in segments, in
one folder for each epoch. A restore chooses the epoch, loads a snapshot from before the wanted
time, and replays the log up to that time (`core/archive/replay.py`). If an object is damaged, it
tries other objects that lead to the same state.

Keeps true
* A restore ends with the state at one position of the log, or raises ArchiveError [A7].
* A store that an interrupted restore has left is continued.
* Few objects are in memory at a time, however large the archive is [I9].
In and out: a `Bucket` and its key in. The caller provides the store. All calls block.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from itertools import takewhile
from typing import Final, NamedTuple, Protocol

from kvp2p.core.archive.objects import (
    LOG,
    SNAPSHOTS,
    FolderListing,
    RowPart,
    Segment,
    SnapshotManifest,
    StoredObject,
    StoreOrigin,
    data_hash,
    epoch_folders,
    hour_folder,
    hour_folders,
    objects_in,
)
from kvp2p.core.archive.replay import NEWEST_MS, MissingTimes, Replay, RestorePlan, plan_restore
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.row import row_version
from kvp2p.core.errors import ArchiveError, ObjectDamaged, ObjectTooNew, StoreCorrupt
from kvp2p.core.ids import (
    LAST_POSITION,
    RESERVED_NAMESPACES,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    Version,
    version_ms,
)
from kvp2p.core.limits import ARCHIVE_OBJECT_BYTES
from kvp2p.core.state.system_state import uses_bucket
from kvp2p.runtime.objects.object_store import (
    KEY_FINGERPRINT,
    Bucket,
    has_other_key,
    key_fingerprint,
    repeated,
    unseal,
)
from kvp2p.schema.response import OnProgress
from kvp2p.schema.status.wording import format_time
from kvp2p.store.tables.layout import META
from kvp2p.store.write_transaction import StoreWriteTransaction

_PARTS_DONE: Final = b"restored_parts"  # in the table `meta`, until the snapshot is complete
_DOWNLOADS_MAX: Final = 16
_DOWNLOAD_BYTES_MAX: Final = 4 * ARCHIVE_OBJECT_BYTES
_DAMAGED_OBJECTS_MAX: Final = 8  # how many damaged objects a restore tries to avoid; guess


class WritableStore(Protocol):
    """The part of a store that a restore uses."""

    def write(self) -> AbstractContextManager[StoreWriteTransaction]: ...


# Opens the store for the snapshot with this name: a new one, or the one of an earlier attempt.
OpenStore = Callable[[StoreOrigin, str], AbstractContextManager[WritableStore]]


class RestoredState(NamedTuple):
    """The state of a restored store. `detours` describes the damaged objects that were avoided."""

    origin: StoreOrigin
    position: Version
    data_hash: str
    keys: int
    detours: tuple[str, ...]
    uses_bucket: bool = False  # if so, the archive lacks the values that are in the bucket
    queuing_edges: tuple[str, ...] = ()  # only `restore_archive` names them


class SystemRows(NamedTuple):
    """Some system rows of an epoch, by their keys, with the writes up to `position`.

    Without `epoch`, no snapshot was read, and the rows are only those of the log. `holes` describes
    the writes that could not be read.
    """

    rows: dict[bytes, bytes]
    epoch: Epoch | None
    position: Version
    holes: tuple[str, ...] = ()


class _Damage(Exception):
    """The object `name` cannot be used."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(message)
        self.name = name


class ArchiveReader:
    """The archive in a bucket. A request is repeated after each of `pauses_s` if it fails.

    A version after `present_ms` comes from a wrong clock, and does not show the time of its write.
    """

    def __init__(
        self,
        bucket: Bucket,
        key: bytes,
        *,
        pauses_s: tuple[float, ...] = (0.1, 0.4, 1.5, 3.0),
        downloads_max: int = _DOWNLOADS_MAX,
        present_ms: int = NEWEST_MS,
    ) -> None:
        self.bucket = bucket
        self.key = key
        self._pauses_s = pauses_s
        self._downloads_max = downloads_max
        self._present_ms = present_ms

    # --- epochs

    def epochs(self) -> dict[str, tuple[str, str]]:
        """Return the folder of each epoch, with the ids of its cluster and of itself in hex."""
        return epoch_folders(self._list(""))

    def check_key(self, folder: str) -> None:
        """Raise ArchiveError if the snapshots of an epoch were encrypted with another key."""
        # One changed byte can name another key, so look at two snapshots.
        heads = [
            self._get(snapshot.name, snapshot.size) or b""
            for snapshot in self._snapshots(folder)[-2:]
        ]
        if heads and all(has_other_key(self.key, head) for head in heads):
            raise ArchiveError(
                f"the archive in {self.bucket.url} has the key with the fingerprint "
                f"{heads[-1][KEY_FINGERPRINT].hex()}, not {key_fingerprint(self.key).hex()}. "
                "Name the key that `kvp2p archive start` was given"
            )

    def choose_epoch(self, epoch: str | None, at_ms: int) -> str:
        """Return the folder of an epoch. Without `epoch`, only one may have a state at this time.

        Raises ArchiveError.
        """
        # The whole name of a folder needs no listing of the prefix, whatever else is stored there.
        named = epoch_folders(FolderListing([f"{epoch}/"], {}))
        url = self.bucket.url
        found = named or self.epochs()
        begun = {
            folder: version_ms(snapshots[0].position)
            for folder in found
            if (snapshots := self._snapshots(folder))
        }
        if not begun:
            raise ArchiveError(
                f"{url} has no {'complete snapshot' if found else 'archive'}. Use the URL that "
                "`kvp2p archive start` was given"
            )
        ordered = sorted(begun, key=begun.__getitem__)
        if epoch is None:
            fitting = [folder for folder in ordered if begun[folder] <= at_ms] or ordered[:1]
        else:
            fitting = [
                folder for folder in ordered if epoch in (found[folder][1], folder.rstrip("/"))
            ]
        # An epoch without a snapshot may have replaced the others. The operator must know that.
        unfinished = sorted(found.keys() - begun.keys())
        if len(fitting) == 1 and not (unfinished and epoch is None):
            return fitting[0]
        is_one_cluster = len({cluster for cluster, _ in found.values()}) == 1
        lines = "".join(
            f"\n  --epoch {found[folder][1] if is_one_cluster else folder.rstrip('/')}  from "
            f"{format_time(begun[folder])} to {format_time(self.newest_ms(folder))}"
            for folder in ordered
        )
        lines += "".join(
            f"\n  {found[folder][1]} has no complete snapshot" for folder in unfinished
        )
        problem = "several epochs" if fitting else f"no epoch {epoch!r}"
        raise ArchiveError(
            f"{url} has {problem}. A restored cluster and a forced leader each begin one. "
            f"Choose the one whose data you want:{lines}"
        )

    def newest_ms(self, folder: str) -> int:
        """Return the time of the last write in the folder of an epoch, or 0 if it is empty."""
        hours = hour_folders(self._list(folder + LOG))
        segments = objects_in(self._list(hours[-1])) if hours else []
        objects = (*segments, *self._snapshots(folder))
        return max((version_ms(archived.position) for archived in objects), default=0)

    # --- restoring

    def restore(
        self,
        folder: str,
        at_ms: int,
        open_store: OpenStore,
        on_progress: OnProgress | None = None,
        upto: Version = LAST_POSITION,
    ) -> RestoredState:
        """Fill a store with the state of an epoch at a time. NEWEST_MS means its last state.

        Objects that end after `upto` are ignored. If an object is damaged, try other ones that lead
        to the same state. Raises ArchiveError, BucketError and the errors of the store.
        """
        self.check_key(folder)
        snapshots = [snapshot for snapshot in self._snapshots(folder) if snapshot.position <= upto]
        damaged: dict[str, str] = {}
        reach: Version | None = None  # the end of the first plan
        while True:
            plan = plan_restore(snapshots, partial(self._segments, folder, upto), at_ms, damaged)
            if isinstance(plan, MissingTimes):
                raise self._missing(plan, at_ms, list(damaged.values()))
            end = max(archived.position for archived in (plan.snapshot, *plan.segments))
            if at_ms < self._present_ms < version_ms(end):
                raise ArchiveError(
                    f"{self.bucket.url} cannot give the state at {format_time(at_ms)}: the next "
                    f"writes have the time {format_time(version_ms(end))}, "
                    "because a leader's clock "
                    "was ahead, or this one is behind. Leave out --at, or name a time by that "
                    "clock, as `kvp2p history` shows them"
                )
            try:
                state = self._follow(plan, at_ms, open_store, on_progress)
            except _Damage as damage:
                damaged[damage.name] = str(damage)
                if len(damaged) > _DAMAGED_OBJECTS_MAX:
                    raise self._missing(MissingTimes(0, 0), at_ms, [str(damage)]) from damage
                reach = reach or end
                continue
            if reach is not None and version_ms(reach) <= at_ms and state.position < reach:
                # The damaged object has been removed meanwhile, so the new plan ends too early.
                missing = MissingTimes(version_ms(state.position), 0)
                raise self._missing(missing, at_ms, list(damaged.values()))
            return state._replace(detours=tuple(damaged.values()))

    def _missing(self, missing: MissingTimes, at_ms: int, damage: list[str]) -> ArchiveError:
        wanted = "its last state" if at_ms == NEWEST_MS else f"the state at {format_time(at_ms)}"
        if damage:
            is_gone = damage[0].endswith("is missing")
            cause = damage[0] + (". Retention may have removed it just now" if is_gone else "")
        elif not missing.after_ms and self._present_ms < at_ms < NEWEST_MS:
            cause = "this time is in the future"
        elif missing.before_ms and not missing.after_ms and at_ms != NEWEST_MS:
            cause = (
                f"it ends at {format_time(missing.before_ms)}, and cannot show whether the cluster "
                "has written since"
            )
        elif missing.before_ms:
            cause = (
                f"the log breaks off at {format_time(missing.before_ms)}. The archive has a gap "
                "there, or objects were removed"
            )
        else:
            cause = "the archive begins later"
        times = " or ".join(f"--at {format_time(time_ms)}" for time_ms in missing if time_ms)
        advice = f"The nearest times are: {times}" if times else "Use a copy of the bucket"
        return ArchiveError(f"{self.bucket.url} cannot give {wanted}: {cause}. {advice}")

    def _follow(
        self, plan: RestorePlan, at_ms: int, open_store: OpenStore, on_progress: OnProgress | None
    ) -> RestoredState:
        snapshot = plan.snapshot
        manifest = self._manifest(plan.snapshot)
        parts = manifest.parts
        replay = Replay(snapshot, manifest, at_ms)
        total = sum(size for _, size in parts) + sum(segment.size for segment in plan.segments)

        def apply(txn: StoreWriteTransaction, name: str, sealed: bytes | None) -> int:
            """Apply an object. Return the size of its content."""
            if not txn.bootstrapped:
                with _blaming(name, snapshot.name):
                    replay.apply_part(txn, unseal(self.key, name, sealed, RowPart))
                txn.tables.put(META, _PARTS_DONE, b"%d" % (_parts_done(txn) + 1))
                return ARCHIVE_OBJECT_BYTES
            with _blaming(name, name):
                replay.apply_segment(txn, segment := unseal(self.key, name, sealed, Segment))
            return segment.size()

        with open_store(manifest.origin, snapshot.name) as store:
            with store.write() as txn:
                left = [] if txn.bootstrapped else parts[_parts_done(txn) :]
                # The last segment is applied again, so that its hash is compared.
                left += [
                    (segment.name, segment.size)
                    for segment in plan.segments
                    if segment.position >= txn.position
                ]
            done = total - sum(size for _, size in left)
            with closing(self._downloads(left)) as downloads:
                while True:
                    with _blaming_rows_of(snapshot.name), store.write() as txn:
                        size = 0  # small segments share a transaction
                        while size < ARCHIVE_OBJECT_BYTES and (download := next(downloads, None)):
                            name, sealed = download
                            size += apply(txn, name, sealed)
                            done += len(sealed or b"")
                        if not size and replay.finish(txn):
                            txn.tables.delete(META, _PARTS_DONE)
                            keys = sum(
                                totals.live
                                for namespace, totals in txn.all_totals()
                                if namespace not in RESERVED_NAMESPACES
                            )
                            return RestoredState(
                                origin=manifest.origin,
                                position=txn.position,
                                data_hash=data_hash(txn),
                                keys=keys,
                                detours=(),
                                uses_bucket=uses_bucket(txn),
                            )
                    if on_progress is not None:
                        on_progress(min(done, total), total)

    # --- system rows

    def system_rows(
        self,
        folder: str,
        at_ms: int,
        is_wanted: Callable[[bytes], bool],
        known: SystemRows | None = None,
    ) -> SystemRows:
        """Return some system rows of an epoch at a time. `known` has them at an earlier position.

        This reads the first parts of one snapshot, and the log since then. Unlike a restore, it
        goes on behind a gap or an unusable object. Raises BucketError.
        """
        start = known or SystemRows({}, None, VERSION_ZERO)
        snapshots = [
            snapshot
            for snapshot in self._snapshots(folder)
            if version_ms(snapshot.position) <= at_ms
        ]
        problem = ""
        for snapshot in reversed(snapshots[-_DAMAGED_OBJECTS_MAX:]):
            if known is not None and snapshot.after < known.position:
                break
            try:
                start = self._system_rows_of(snapshot, is_wanted)
                break
            except (_Damage, ObjectTooNew) as error:
                problem = problem or str(error)
        rows = dict(start.rows)
        listed = self._segments(folder, LAST_POSITION, start.position)
        segments = {
            segment.name: segment
            for segment in takewhile(lambda segment: version_ms(segment.after) <= at_ms, listed)
            if segment.position > start.position
        }
        end = max([start.position, *(found.position for found in (*snapshots, *segments.values()))])
        spans = [(end, end)]
        sizes = ((segment.name, segment.size) for segment in segments.values())
        with closing(self._downloads(sizes)) as downloads:
            for name, sealed in downloads:
                try:
                    with _blaming(name, name):
                        entries = unseal(self.key, name, sealed, Segment).entries
                except (_Damage, ObjectTooNew) as error:
                    problem = problem or str(error)
                    continue
                for entry in entries:
                    _keep_newest(rows, entry.rows, is_wanted, at_ms)
                spans.append((segments[name].after, segments[name].position))
        # The log of an epoch whose first snapshot is unfinished begins at its first segment.
        reached = start.position if known or snapshots else min(spans)[0]
        holes = []
        for after, position in sorted(spans):
            if after > reached:
                holes.append((version_ms(reached), version_ms(after)))
            reached = max(reached, position)
        if not holes:
            return SystemRows(rows, start.epoch, end)
        times = f"from {format_time(holes[0][0])} to" if holes[0][0] else "up to"
        cause = problem or "the log has a gap there"
        hole = f"some writes {times} {format_time(holes[-1][1])} in {folder}: {cause}"
        return SystemRows(rows, start.epoch, end, (hole,))

    def _system_rows_of(
        self, snapshot: StoredObject, is_wanted: Callable[[bytes], bool]
    ) -> SystemRows:
        manifest = self._manifest(snapshot)
        rows: dict[bytes, bytes] = {}
        for name, size in manifest.parts:
            with _blaming(name, snapshot.name):
                part = unseal(self.key, name, self._get(name, size), RowPart)
            _keep_newest(rows, part.rows, is_wanted, NEWEST_MS)
            if part.upto is None or part.upto[0] != SYSTEM_NAMESPACE:  # that one comes first
                break
        return SystemRows(rows, manifest.origin.epoch, snapshot.after)

    # --- checking

    def check_times(
        self,
        folder: str,
        spans_ms: Iterable[tuple[int, int]],
        *,
        reads_all: bool = False,
        advance: Callable[[], object] = lambda: None,
    ) -> None:
        """Raise ArchiveError unless a restore would find its objects for each time in some spans.

        With `reads_all`, also download and decrypt these objects.
        """
        snapshots = self._snapshots(folder)
        # The time just before a snapshot needs the whole log since the previous one.
        lasts = [version_ms(snapshot.position) - 1 for snapshot in snapshots]
        times = sorted(
            {at for span in spans_ms for at in (*span, *lasts) if span[0] <= at <= span[1]}
        )
        segments = partial(self._segments, folder, LAST_POSITION)
        checked = None
        for at_ms in times:
            plan = plan_restore(snapshots, segments, at_ms)
            if isinstance(plan, MissingTimes):
                raise self._missing(plan, at_ms, [])
            try:
                if reads_all:
                    self._decrypt(
                        [(segment.name, segment.size) for segment in plan.segments], Segment
                    )
                if reads_all and plan.snapshot != checked:
                    checked = plan.snapshot
                    self._decrypt(self._manifest(checked).parts, RowPart)
            except _Damage as damage:
                raise ArchiveError(f"in {self.bucket.url}, {damage}") from damage
            advance()

    def _decrypt(self, wanted: Iterable[tuple[str, int]], kind: type[Segment | RowPart]) -> None:
        with closing(self._downloads(wanted)) as downloads:
            for name, sealed in downloads:
                with _blaming(name, name):
                    unseal(self.key, name, sealed, kind)

    # --- requests

    def _manifest(self, snapshot: StoredObject) -> SnapshotManifest:
        with _blaming(snapshot.name, snapshot.name):
            sealed = self._get(snapshot.name, snapshot.size)
            return unseal(self.key, snapshot.name, sealed, SnapshotManifest)

    def _snapshots(self, folder: str) -> list[StoredObject]:
        return objects_in(self._list(folder + SNAPSHOTS))

    def _segments(self, folder: str, upto: Version, after: Version) -> Iterator[StoredObject]:
        hours = hour_folders(self._list(folder + LOG))
        for hour in hours:
            if hour < folder + hour_folder(LOG, after):
                continue
            found = objects_in(self._list(hour))
            if found and hour == hours[-1]:
                # While objects are added, a listing may have a new one and lack an older one. A
                # second listing has all objects up to the end of the first.
                upto = min(upto, found[-1].position)
                found = objects_in(self._list(hour))
            yield from (segment for segment in found if segment.position <= upto)

    def _downloads(self, wanted: Iterable[tuple[str, int]]) -> Generator[tuple[str, bytes | None]]:
        """Yield the name and the bytes of each object, in order. Later ones load meanwhile."""
        loading: deque[tuple[str, int, Future[bytes | None]]] = deque()
        pool = ThreadPoolExecutor(self._downloads_max)
        try:
            for name, size in wanted:
                while loading and (
                    len(loading) == self._downloads_max
                    or sum(object_bytes for _, object_bytes, _ in loading) > _DOWNLOAD_BYTES_MAX
                ):
                    first_name, _, future = loading.popleft()
                    yield first_name, future.result()
                loading.append((name, size, pool.submit(self._get, name, size)))
            while loading:
                first_name, _, future = loading.popleft()
                yield first_name, future.result()
        finally:
            pool.shutdown(wait=False, cancel_futures=True)

    def _list(self, folder: str) -> FolderListing:
        return repeated(lambda: self.bucket.list(folder), self._pauses_s)

    def _get(self, name: str, size: int) -> bytes | None:
        return repeated(lambda: self.bucket.get(name, size), self._pauses_s)


def _keep_newest(
    rows: dict[bytes, bytes],
    found: Iterable[KeyedRow],
    is_wanted: Callable[[bytes], bool],
    at_ms: int,
) -> None:
    """Add the wanted system rows up to a time to `rows`, unless that has newer ones."""
    for namespace, key, row in found:
        if namespace == SYSTEM_NAMESPACE and is_wanted(key):
            version = row_version(row)
            is_newer = key not in rows or version > row_version(rows[key])
            if is_newer and version_ms(version) <= at_ms:
                rows[key] = row


def _parts_done(txn: StoreWriteTransaction) -> int:
    return int(txn.tables.get(META, _PARTS_DONE) or 0)


@contextmanager
def _blaming(name: str, unusable: str) -> Iterator[None]:
    """Turn ObjectDamaged of the object `name` into a `_Damage` that excludes `unusable`."""
    try:
        yield
    except ObjectDamaged as error:
        raise _Damage(unusable, f"the object {name} {error}") from error


@contextmanager
def _blaming_rows_of(snapshot: str) -> Iterator[None]:
    try:
        yield
    except StoreCorrupt as error:
        raise _Damage(snapshot, f"{error} ({snapshot})") from error
