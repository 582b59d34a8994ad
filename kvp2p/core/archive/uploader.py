"""The machine with which a member uploads the archive, or waits to take that role over.

The archive allows a point-in-time restore, even after the loss of all machines. The technique is
log shipping with base snapshots. One member, the *uploader*, puts the newly committed entries into
an object store about once a second, as a *segment*. It uploads a snapshot of all rows when the log
since the last one has a gap, or costs more to replay than that snapshot. And it removes what is
older than the retention.

The system row `archive` names the uploader, and records its progress. If this row stands still
while writes wait, another member claims the role by compare-and-swap. Two uploaders at once do no
harm, because no object is ever overwritten.

Keeps true (`DESIGN.md` has the rules)
* A PUT that has failed may still be stored later. So it is repeated under a new name [A1].
* A restore relies on each manifest that it finds. So the manifest of a snapshot is uploaded after
  its parts, and after the log up to its end [A3].
* Members drop the entries that the row reports as uploaded. So progress is recorded only after the
  PUT has succeeded [A4].
* Objects are removed only below the *floor*: the start of a snapshot that is older than the
  retention. The floor is committed first, and the leader's clock must agree with it [A6].
* An append-only archive gets no request to delete [A8].

In and out: `handle(event, now, txn)` returns effects. The host sends `UploaderTick` several times a
second. It answers each request exactly once, in any order and within a time limit.

The work is written as generators, called *tasks*. A task yields a request and gets its result, or
yields None to wait for the next event. It must not keep anything that belongs to a transaction.
"""

from collections.abc import Callable, Generator, Hashable, Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace

from kvp2p.core.archive import objects
from kvp2p.core.archive.objects import (
    LOG,
    PARTS,
    SNAPSHOTS,
    FolderListing,
    ObjectContent,
    SnapshotManifest,
    StoredObject,
    StoreOrigin,
    data_hash,
    hour_folder,
    hour_folders,
    objects_in,
    read_segment,
)
from kvp2p.core.data import system_rows
from kvp2p.core.data.archive_row import ARCHIVE_KEY, ArchiveProgress, ArchiveRow, archive_put
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.operations import Ending, Outcome, Put
from kvp2p.core.data.row import row_body, row_version
from kvp2p.core.errors import BucketError, StoreCorrupt
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Now, Version, version_ms, version_stamp
from kvp2p.core.limits import ARCHIVE_OBJECT_BYTES, ARCHIVE_PROBLEM_CHARS_MAX
from kvp2p.core.member.events import Notice
from kvp2p.core.state.apply import current_ms_of
from kvp2p.core.state.archive_backlog import ARCHIVE_ROW, archive_of
from kvp2p.core.state.log_positions import is_in_log
from kvp2p.core.state.store_port import ReadTransaction

ARCHIVE_GAPS_MAX: Final = 8  # that the status shows. It merges older ones. Guess.
_MS: Final = 1_000_000
# To find the oldest write that is not archived, read at most this many entries of the backlog.
_AGE_ENTRIES_MAX: Final = 64
_PUTS: Final = (LOG, PARTS, SNAPSHOTS)
_CHECKS_PER_LOG_CHECK: Final = 96  # once a day, because it takes a request for each hour of log
_OTHER_LOG: Final = (
    "the bucket has writes that this cluster lacks, so a data directory was replaced by an older "
    "copy. Run `kvp2p archive stop`, and start the archive with a new prefix"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class UploaderSettings:
    """The times and sizes of the uploader. A node has those of `settings_for_retention`."""

    upload_ms: int = 1_000  # between two segments. A loss of all machines loses about as much
    # Members take over when writes wait this long and the row does not change. Longer than an
    # election, in which the uploader cannot change the row.
    takeover_ms: int = 4_000
    resign_ms: int = 30_000  # an uploader that fails for this long lets another one try; guess
    check_ms: int = 900_000  # between two checks of the bucket, which take three requests; guess
    removal_delay_ms: int = 3_600_000  # added to the retention, for restores that are running
    object_bytes: int = ARCHIVE_OBJECT_BYTES
    # For a restore, one more request costs as much time as reading this many bytes. It sends 16
    # requests at once, and each takes 30 ms.
    request_cost_bytes: int = 64 * 1024
    replay_bytes_min: int = 64 * 1024 * 1024  # a shorter log replays in a few seconds


def settings_for_retention(retention_s: int) -> UploaderSettings:
    """Return the settings of a node. A retention of under an hour shortens some in proportion.

    Otherwise the archive would hold more than an hour of writes, however short its retention.
    """
    usual = UploaderSettings()
    delay_ms = min(usual.removal_delay_ms, 1_000 * retention_s)
    return UploaderSettings(
        removal_delay_ms=delay_ms,
        check_ms=usual.check_ms * delay_ms // usual.removal_delay_ms,
        replay_bytes_min=usual.replay_bytes_min * delay_ms // usual.removal_delay_ms,
    )


class PutObject(NamedTuple):
    """Compress, encrypt and store an object. The result is its stored size."""

    name: str
    content: ObjectContent


class ListFolder(NamedTuple):
    """List a folder. The result is a `FolderListing`."""

    folder: str


class DeleteObjects(NamedTuple):
    """Remove objects, if they exist."""

    names: list[str]


BucketAction = PutObject | ListFolder | DeleteObjects


class UploaderRequest(NamedTuple):
    """A request to the bucket of `archive`, or a write whose result is its `Outcome`."""

    number: int
    archive: ArchiveRow
    action: BucketAction | Put


class UploaderTick(NamedTuple):
    """Time has passed. With `is_stopping`, the last writes are uploaded at once."""

    is_stopping: bool = False


class UploaderResult(NamedTuple):
    """The result of a request. A request to the bucket may end with a BucketError."""

    number: int
    result: int | FolderListing | Outcome | BucketError | None


class UploaderRandomness(Protocol):
    """The part of `random.Random` that the uploader uses."""

    def random(self) -> float: ...

    def randbytes(self, n: int) -> bytes: ...


type _Task[T] = Generator[BucketAction | Put | None, Any, T]


def progress_of(txn: ReadTransaction, archive: ArchiveRow) -> ArchiveProgress:
    """Return the recorded progress. A new epoch has none, and needs a snapshot."""
    if archive.progress.epoch == txn.epoch.id.hex():
        return archive.progress
    return ArchiveProgress(txn.epoch.id.hex(), gap_since_ms=version_ms(_row_version(txn)))


def waiting_since_ms(txn: ReadTransaction, progress: ArchiveProgress) -> int:
    """Return the time of the oldest write that a restore would lack, or 0 if there is none."""
    if progress.gap_since_ms or progress.data_hash == data_hash(txn):
        return progress.gap_since_ms
    oldest = progress.uploaded
    for entry in islice(txn.backlog(oldest), _AGE_ENTRIES_MAX):
        if not entry.continues(oldest):
            break  # the writes in the hole may be as old as this
        oldest = entry.position
        if [row[:2] for row in entry.rows] != [ARCHIVE_ROW]:
            break
    return version_ms(oldest)


def _row_version(txn: ReadTransaction) -> Version:
    row = txn.row(*ARCHIVE_ROW)
    assert row is not None, "the cluster has an archive"
    return row_version(row)


class ArchiveUploader:
    """The uploader of one member. `progress` is what it knows, and may be ahead of the row."""

    # These three are valid during `handle`.
    _txn: ReadTransaction
    _now: Now
    _archive: ArchiveRow

    def __init__(
        self, settings: UploaderSettings, cluster_key: bytes, random: UploaderRandomness
    ) -> None:
        self.settings = settings
        self.progress = ArchiveProgress()
        self.is_uploader = False
        self.has_encrypted_store = False  # the host keeps this current
        self._cluster_key = cluster_key
        self._random = random
        self._tasks: dict[_Task[None], int] = {}  # with the number of its open request, or 0
        self._tasks_are_for: Hashable = None
        self._requests = 0
        self._effects: list[UploaderRequest | Notice] = []
        self._is_stopping = False
        self._seen = VERSION_ZERO  # the version of the row
        self._seen_at_ms = 0
        self._sent: ArchiveProgress | None = None  # in the last write of this process
        self._has_written = False
        # For retention: the time of the first row that this process has seen, and when it saw it.
        self._first_seen_ms: tuple[int, int] | None = None
        self._stalled_since_ms = 0  # writes wait since then, and the row has not changed
        self._failures: dict[str, tuple[int, str]] = {}  # by kind of object: since when, and why
        self._has_resigned = False
        self._must_resign = False
        self._has_no_leader = False
        self._needed = VERSION_ZERO  # a snapshot waits for the log up to here

    def handle(
        self, event: UploaderTick | UploaderResult, now: Now, txn: ReadTransaction
    ) -> list[UploaderRequest | Notice]:
        """Handle an event. `txn` is a new read transaction of the member's store."""
        archive = archive_of(txn) if txn.bootstrapped else None
        # Pause if the row has an unknown critical field: it might forbid removing objects.
        if archive is None or archive.critical_fields:
            self._tasks = {}
            self._tasks_are_for = None
            self.is_uploader = False
            return []
        self._txn = txn
        self._now = now
        self._archive = archive
        self._effects = []
        self._follow_row()
        if isinstance(event, UploaderTick):
            self._is_stopping = event.is_stopping
        else:
            for task in [task for task, number in self._tasks.items() if number == event.number]:
                self._step(task, event.result)
        for task in [task for task, number in self._tasks.items() if not number]:
            self._step(task, None)
        return self._effects

    def _step(self, task: _Task[None], result: object) -> None:
        action = task.send(result)
        self._tasks[task] = 0
        if action is not None:
            self._tasks[task] = self._requests = self._requests + 1
            self._effects.append(UploaderRequest(self._requests, self._archive, action))

    def _follow_row(self) -> None:
        """Restart the tasks if this member's role or the settings have changed."""
        txn, archive = self._txn, self._archive
        version = _row_version(txn)
        recorded = progress_of(txn, archive)
        self._first_seen_ms = self._first_seen_ms or (version_ms(version), self._mono_ms)
        if version != self._seen:
            self._seen = version
            self._seen_at_ms = self._stalled_since_ms = self._mono_ms
            self._has_written |= recorded == self._sent
            if not self._has_written:
                # An earlier process may have sent this write. Its progress must not be undone.
                self._tasks_are_for = None
        if archive.uploader and not recorded.gap_since_ms and recorded.data_hash == data_hash(txn):
            self._stalled_since_ms = self._mono_ms
        if archive.uploader and not recorded.problem:
            self._has_resigned = False
        is_uploader = archive.uploader == txn.identity.node.hex() and recorded is archive.progress
        settings = (archive.url, archive.sealed_key, archive.retention_s, archive.is_append_only)
        purpose = (txn.epoch.id, settings if is_uploader else version)
        if purpose == self._tasks_are_for:
            return
        if is_uploader != self.is_uploader:
            self._notice("archive_upload_began" if is_uploader else "archive_upload_ended")
        self._tasks_are_for = purpose
        self.is_uploader = is_uploader
        self.progress = recorded
        self._failures = {}
        self._needed = VERSION_ZERO
        self._must_resign = self._has_no_leader = False
        tasks = [self._stand_by(), self._upload_log()]
        if is_uploader:
            tasks = [self._take_snapshots(), self._upload_log()]
            tasks += [self._check(), self._check_log(), self._record()]
        self._tasks = dict.fromkeys(tasks, 0)

    # --- who uploads

    def _stand_by(self) -> _Task[None]:
        """Claim the role when the uploader has resigned or is silent."""
        takeover_ms = self.settings.takeover_ms
        while True:
            # The leader comes first, because it has all chunks. The others wait a random time.
            jitter_ms = takeover_ms * (1 + self._random.random()) / 4
            while not self._is_time_to_claim(jitter_ms):
                yield None
            progress = self.progress
            if not progress.position or self._has_hole():
                since_ms = progress.gap_since_ms or version_ms(progress.uploaded)
                position = self._txn.position.hex()
                progress = replace(progress, position=position, data_hash="", gap_since_ms=since_ms)
            outcome = yield from self._write(self._txn.identity.node.hex(), progress)
            # Without a leader, no member can claim the role. Each then uploads what it has.
            self._has_no_leader = outcome.code not in ("", "precondition_failed")
            yield from self._sleep(takeover_ms / 4)

    def _is_time_to_claim(self, jitter_ms: float) -> bool:
        row = self._txn.row(SYSTEM_NAMESPACE, system_rows.LEADER_KEY)
        leader = row and system_rows.decode_leader(row_body(row))
        is_first = leader == self._txn.identity.node and not self._has_resigned
        settings = self.settings
        is_vacant = not (self._archive.uploader and self.progress.position)
        waited_ms = self._mono_ms - self._stalled_since_ms
        is_idle = self._mono_ms - self._seen_at_ms > settings.check_ms
        if is_first and is_idle and not self._has_hole():
            return True  # nothing shows whether an idle uploader still lives, and checks the bucket
        waited_ms -= (0 if is_vacant else settings.takeover_ms) + (
            0 if is_first else int(jitter_ms)
        )
        if self._is_stopping or waited_ms < 0:
            return False
        # A member that has resigned waits longer. A member with a hole waits longest, because its
        # claim makes the others drop their backlogs.
        if waited_ms >= 4 * settings.takeover_ms:
            return True
        return (waited_ms >= 2 * settings.takeover_ms or not self._has_resigned) and (
            not self._has_hole()
        )

    def _has_hole(self) -> bool:
        """Return whether this member lacks the entries that the bucket needs next."""
        uploaded = self.progress.uploaded
        is_behind = VERSION_ZERO < uploaded < self._txn.position
        return is_behind and not read_segment(self._txn, uploaded, 1)[0].entries

    def _record(self) -> _Task[None]:
        """Write the progress into the row. While writes wait, also write it unchanged."""
        settings = self.settings
        while True:
            since_ms, problem = min(self._failures.values(), default=(self._mono_ms, ""))
            # Resign only for failed PUTs: the next uploader has to restart the snapshot.
            puts = [self._failures[kind][0] for kind in _PUTS if kind in self._failures]
            failed_ms = self._mono_ms - min(puts, default=self._mono_ms)
            has_peers = len(self._txn.members) > 1
            resigns = self._must_resign or (has_peers and failed_ms >= settings.resign_ms)
            if self._mono_ms - since_ms >= settings.upload_ms:  # most failures pass sooner
                self._advance(problem=problem[:ARCHIVE_PROBLEM_CHARS_MAX])
            is_silent = self._mono_ms - self._stalled_since_ms >= settings.takeover_ms / 2
            if resigns or is_silent or self.progress != self._archive.progress:
                self._has_resigned |= resigns
                outcome = yield from self._write("" if resigns else self._archive.uploader)
                if outcome.ending is not Ending.ACKED:
                    yield from self._sleep(settings.upload_ms / 4)
            else:
                yield None

    def _write(self, uploader: str, progress: ArchiveProgress | None = None) -> _Task[Outcome]:
        """Write the row. If that is acknowledged, wait until this member's store shows it."""
        archive = replace(
            self._archive,
            uploader=uploader,
            progress=progress or self.progress,
            is_encrypted=self.has_encrypted_store,
        )
        replaced, self._sent = self._seen, archive.progress
        outcome: Outcome = yield archive_put(archive, replaced)
        yield from self._wait(lambda: outcome.ending is not Ending.ACKED or self._seen != replaced)
        return outcome

    # --- the log

    def has_log_to_upload(self, txn: ReadTransaction) -> bool:
        """Return whether this member must upload a segment. The row `archive` alone needs none."""
        progress = self.progress
        return (
            (self.is_uploader or self._has_no_leader or self._is_stopping)
            and VERSION_ZERO < progress.uploaded < txn.position
            and (progress.data_hash != data_hash(txn) or progress.uploaded < self._needed)
        )

    def _upload_log(self) -> _Task[None]:
        settings = self.settings
        lacked = 0
        while True:
            yield from self._wait(lambda: self.has_log_to_upload(self._txn))
            after, began_ms = self.progress.uploaded, self._mono_ms
            segment, size = read_segment(self._txn, after, settings.object_bytes)
            # The chunks of a large value may still be on their way to this member.
            lacked = 0 if segment.entries else lacked + 1
            self._must_resign = lacked * settings.upload_ms >= settings.takeover_ms / 2
            if segment.entries:
                position = segment.entries[-1].position
                yield from self._put(LOG, after, position, segment)
                cost = self.progress.replay_bytes
                # Otherwise the segment that completes a snapshot could make the next one due.
                if _has_more_than_progress(segment.entries):
                    cost += size + settings.request_cost_bytes
                self._advance(
                    position=position.hex(), data_hash=segment.data_hash, replay_bytes=cost
                )
            del segment
            if size < settings.object_bytes:
                yield from self._sleep(began_ms + settings.upload_ms - self._mono_ms)

    def _check_log(self) -> _Task[None]:
        """Check that the bucket lists this cluster's log from the newest snapshot on."""
        while True:
            before = self.progress
            if not before.gap_since_ms:
                start = Version(bytes.fromhex(max(before.snapshot, before.floor)))
                reached = yield from self._follow_log(start)
                # After a newer snapshot, this log is not needed, and retention may remove it.
                after = self.progress
                is_needed = (after.snapshot, after.floor) == (before.snapshot, before.floor)
                if is_needed and reached < before.uploaded:
                    self._notice("archive_segment_missing", "warning", url=self._archive.url)
                    self._advance(gap_since_ms=version_ms(reached))
            yield from self._sleep(_CHECKS_PER_LOG_CHECK * self.settings.check_ms, is_hurried=False)

    def _follow_log(self, start: Version) -> _Task[Version]:
        """Return how far the listed segments lead from a position. Report those of another log."""
        reached = start
        first = self._folder + hour_folder(LOG, start)
        hours = hour_folders((yield from self._list(self._folder + LOG)))
        for hour in [hour for hour in hours if hour >= first]:
            for position, after, _, _ in objects_in((yield from self._list(hour))):
                while version_stamp(self._txn.position) < version_stamp(position):
                    yield None  # another member may be ahead of this one
                if position > self._txn.log_start and not is_in_log(self._txn, position):
                    yield from self._fail("other log", _OTHER_LOG)
                elif after <= reached < position:
                    reached = position
        return reached

    # --- snapshots

    def _is_snapshot_due(self) -> bool:
        progress = self.progress
        worthwhile = max(progress.snapshot_bytes, self.settings.replay_bytes_min)
        return bool(progress.gap_since_ms) or progress.replay_bytes > worthwhile

    def _take_snapshots(self) -> _Task[None]:
        while True:
            yield from self._wait(self._is_snapshot_due)
            yield from self._take_snapshot()

    def _take_snapshot(self) -> _Task[None]:
        """Upload all rows, each part from another transaction. The log completes them."""
        txn, replayed = self._txn, self.progress.replay_bytes
        identity, after = txn.identity, txn.position
        origin = StoreOrigin(
            cluster=identity.cluster,
            account=identity.account,
            cluster_key=self._cluster_key,
            epoch=txn.epoch,
            gc_horizon=txn.gc_horizon,
            purged=txn.purged,
        )
        manifest = SnapshotManifest(origin, [])
        total = 0
        key = None
        end = after
        while key is not None or not manifest.parts:
            try:
                part, size = objects.read_part(self._txn, key, self.settings.object_bytes)
            except StoreCorrupt as error:
                yield from self._fail(PARTS, str(error))
                continue
            key = part.upto
            total = total + size
            end = self._txn.position
            manifest = replace(manifest, data_hash=data_hash(self._txn))
            manifest.parts.append((yield from self._put(PARTS, after, after, part)))
            del part
        self._needed = end
        yield from self._wait(lambda: self.progress.uploaded >= end)
        yield from self._put(SNAPSHOTS, after, end, manifest)
        progress, gaps = self.progress, self.progress.gaps
        if progress.gap_since_ms and progress.earliest_ms:
            gaps = (*gaps, (progress.gap_since_ms, version_ms(end)))
        if len(gaps) > ARCHIVE_GAPS_MAX:
            gaps = ((gaps[0][0], gaps[1][1]), *gaps[2:])
        self._advance(
            gap_since_ms=0,
            gaps=gaps,
            earliest_ms=progress.earliest_ms or version_ms(end),
            snapshot=after.hex(),
            snapshot_bytes=total,
            replay_bytes=progress.replay_bytes - replayed,
        )
        self._notice("archive_snapshot_uploaded", parts=len(manifest.parts), bytes=total)

    # --- retention

    def _check(self) -> _Task[None]:
        """Check that the newest snapshot is there, and remove what is older than the retention."""
        while True:
            newest = self.progress.snapshot
            snapshots = objects_in((yield from self._list(self._folder + SNAPSHOTS)))
            if newest and not any(snapshot.after.hex() >= newest for snapshot in snapshots):
                self._notice("archive_snapshot_missing", "warning", url=self._archive.url)
                since_ms = self.progress.gap_since_ms or version_ms(self.progress.uploaded)
                self._advance(gap_since_ms=since_ms, gaps=(), earliest_ms=0, snapshot="")
            elif newest:
                yield from self._raise_floor(snapshots)
            # Use the committed floor, because the status and the next uploader know no other [A6].
            floor = self._archive.progress.floor
            if floor and not self._archive.is_append_only:
                yield from self._remove_before(Version(bytes.fromhex(floor)), snapshots)
            yield from self._sleep(self.settings.check_ms, is_hurried=False)

    def _raise_floor(self, snapshots: list[StoredObject]) -> _Task[None]:
        """Commit the start of the newest snapshot that is older than the retention as the floor."""

        def floor_at(now_ms: int) -> str:
            cutoff_ms = now_ms - 1_000 * self._archive.retention_s - self.settings.removal_delay_ms
            old = [
                snapshot.after.hex()
                for snapshot in snapshots
                if version_ms(snapshot.position) <= cutoff_ms
            ]
            return max([self.progress.floor, *old])

        # All clocks may jump ahead together. So limit this time to twice the monotonic speed.
        assert self._first_seen_ms is not None
        row_ms, seen_at_ms = self._first_seen_ms
        now_ms = min(self._now.wall_ms, row_ms + 2 * (self._mono_ms - seen_at_ms))
        floor = self.progress.floor
        if floor_at(now_ms) != floor:
            # The leader's clock must agree. A write of the row shows it.
            yield from self._write(self._archive.uploader)
            # The store's time leaves out a jump of the only voter's clock, until that has settled.
            floor = floor_at(min(now_ms, version_ms(self._seen), current_ms_of(self._txn)))
        kept = [
            version_ms(snapshot.position) for snapshot in snapshots if snapshot.after.hex() >= floor
        ]
        earliest_ms = max(min(kept, default=0), self.progress.earliest_ms)
        gaps = tuple(gap for gap in self.progress.gaps if gap[1] > earliest_ms)
        self._advance(floor=floor, earliest_ms=earliest_ms, gaps=gaps)
        yield from self._wait(lambda: self._archive.progress.floor == floor)

    def _remove_before(self, floor: Version, snapshots: list[StoredObject]) -> _Task[None]:
        # Manifests go first, so that no restore chooses a snapshot that lacks parts.
        yield from self._delete([snapshot for snapshot in snapshots if snapshot.after < floor])
        for kind in (LOG, PARTS):
            last = self._folder + hour_folder(kind, floor)
            for folder in hour_folders((yield from self._list(self._folder + kind))):
                if folder <= last:
                    found = objects_in((yield from self._list(folder)))
                    yield from self._delete([stored for stored in found if stored.position < floor])

    # --- requests to the bucket

    @property
    def _folder(self) -> str:
        return objects.epoch_folder(self._txn.identity.cluster, self._txn.epoch.id)

    def _put(
        self, kind: str, after: Version, position: Version, content: ObjectContent
    ) -> _Task[tuple[str, int]]:
        """Store an object. Return its name and its stored size."""
        folder = kind if kind == SNAPSHOTS else hour_folder(kind, position)
        name = ""

        def attempt() -> PutObject:
            # A PUT that has failed may still be stored, so each attempt has a new name [A1].
            nonlocal name
            random = self._random.randbytes(objects.RANDOM_BYTES)
            name = objects.object_name(self._folder + folder, after, position, random)
            return PutObject(name, content)

        size = yield from self._request(kind, attempt)
        self._advance(stored_bytes=self.progress.stored_bytes + size)
        return name, size

    def _list(self, folder: str) -> _Task[FolderListing]:
        listing: FolderListing = yield from self._request("list", lambda: ListFolder(folder))
        return listing

    def _delete(self, old: list[StoredObject]) -> _Task[None]:
        if old:
            yield from self._request(
                "delete", lambda: DeleteObjects([stored.name for stored in old])
            )
            left = self.progress.stored_bytes - sum(stored.size for stored in old)
            self._advance(stored_bytes=max(0, left))

    def _request(self, kind: str, attempt: Callable[[], BucketAction]) -> _Task[Any]:
        """Repeat a request until it succeeds. Return its result."""
        while isinstance(result := (yield attempt()), BucketError):
            yield from self._fail(kind, str(result))
        if self._failures.pop(kind, None):
            self._notice("archive_request_works_again")
        # A bucket may allow lists, and still refuse the writes that wait.
        is_proof = kind != "list" or not waiting_since_ms(self._txn, self.progress)
        if is_proof and not self._failures:
            self._advance(problem="")
        return result

    def _fail(self, kind: str, reason: str) -> _Task[None]:
        """Record a failure, and back off. The pause grows while such requests keep failing."""
        since_ms, _ = self._failures.get(kind, (self._mono_ms, ""))
        if kind not in self._failures:
            self._notice("archive_request_failed", "warning", reason=reason)
        self._failures[kind] = since_ms, f"{self._txn.identity.name}: {reason}"
        settings = self.settings
        pause_ms = min(max(self._mono_ms - since_ms, settings.upload_ms / 8), settings.takeover_ms)
        yield from self._sleep(pause_ms, is_hurried=False)

    # --- small steps

    @property
    def _mono_ms(self) -> int:
        return self._now.mono_ns // _MS

    def _advance(self, **changes: object) -> None:
        self.progress = replace(self.progress, **changes)

    def _notice(self, kind: str, level: str = "info", **fields: object) -> None:
        self._effects.append(Notice(kind, level, fields))

    def _wait(self, is_over: Callable[[], bool]) -> _Task[None]:
        while not is_over():
            yield None

    def _sleep(self, duration_ms: float, *, is_hurried: bool = True) -> _Task[None]:
        """Wait for at least one event. With `is_hurried`, a stop of the process ends the wait."""
        until_ms = self._mono_ms + duration_ms
        yield None
        yield from self._wait(
            lambda: self._mono_ms >= until_ms or (is_hurried and self._is_stopping)
        )


def _has_more_than_progress(entries: Iterable[LogEntry]) -> bool:
    own = (SYSTEM_NAMESPACE, ARCHIVE_KEY)
    return any(entry.purge or any(row[:2] != own for row in entry.rows) for entry in entries)
