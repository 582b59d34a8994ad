"""What the housekeeping tasks share: their requests, the scan of the store, and the row `bucket`.

A *task* is a generator, as in `core/archive/uploader.py`. It yields a list of actions, and gets
their results. It yields None to wait for the next event, and an empty list before a slice of work.
Each event brings a new transaction, so a task must not keep anything that belongs to one.

The tasks record their progress in the system row `bucket`, by compare-and-swap. This row also has
the *counted time*, by which the grace period of unused objects is measured. A wall clock could jump
ahead, and objects would then be deleted too early. So each write of the row adds only the time that
the monotonic clock has measured since this member saw the previous version. The write is
conditional, so no time is counted twice [B8].

A scan reads a limited number of rows and bytes in each step [I9]. It stops if the store may lack
rows, because the objects of these rows would look unused.
"""

from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace

from kvp2p.core.archive.uploader import DeleteObjects, ListFolder
from kvp2p.core.backoff import next_wait
from kvp2p.core.data.bucket_row import BUCKET_KEY, BucketProgress, BucketRow, bucket_put
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.data.row import row_version
from kvp2p.core.errors import BucketError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Now
from kvp2p.core.limits import ARCHIVE_PROBLEM_CHARS_MAX, WRITE_TIMEOUT_MS_MAX
from kvp2p.core.member.events import Notice
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_progress_of
from kvp2p.core.state.whole_state import why_rows_are_not_whole

BUCKET_PROBLEMS_MAX: Final = 8  # of moves, the copy and the sweep, that the status shows; guess
_SLICE_BYTES: Final = 512 * 1024
_DRIFT_PARTS: Final = 1_000  # time is counted slower by one part, because a clock may run fast


@dataclass(frozen=True, slots=True, kw_only=True)
class HousekeepingSettings:
    """The times and sizes of housekeeping. A node sets only `history_ms`; the rest are guesses."""

    history_ms: int = ReplicaSettings().log_age_ms  # the history names objects, too
    upload_ms: int = 2 * WRITE_TIMEOUT_MS_MAX  # the cutoff is this far in the past
    sweep_ms_min: int = 10_000
    sweep_ms_max: int = 86_400_000
    count_ms: int = 900_000  # a restart of all members loses at most this much counted time
    retry_ms: int = 1_000  # the first pause after a failure, and that between two reports
    retry_ms_max: int = 60_000
    slice_items: int = 500  # the rows or names of one step
    list_ids_max: int = 1_000  # S3 deletes as many objects with one request
    batch_values_max: int = 16  # that are moved or copied at a time; half of BUCKET_UPLOADS_MAX
    batch_bytes: int = 8 * 1024 * 1024  # a batch ends with the value that reaches this size
    retried_keys_max: int = 10_000  # after more failures, a move or a copy scans again


class PutList(NamedTuple):
    """Encrypt and store a list of ids."""

    name: str
    ids: list[bytes]


class GetList(NamedTuple):
    """Read a list of ids. A list that is missing or damaged is empty."""

    name: str


class CopyObject(NamedTuple):
    """Copy the object of `row` from the first whole source, unless `name` is whole already.

    The result is None only after the host has seen the new object. No source: ObjectDamaged.
    """

    sources: list[str]
    name: str
    row: bytes


class MoveValue(NamedTuple):
    """Write the value of `row` again, by `put`. The result is an `Outcome`, or ObjectDamaged.

    `put` has the body of the row. With `to_bucket`, it is complete. Otherwise the host replaces
    this body by the content of the object.
    """

    put: Put
    row: bytes


class HousekeepingRandomness(Protocol):
    """The part of `random.Random` that housekeeping uses."""

    def randbytes(self, n: int) -> bytes: ...


# The archive also uses ListFolder and DeleteObjects. The result of a Put is its `Outcome`.
HousekeepingAction = ListFolder | DeleteObjects | PutList | GetList | CopyObject | MoveValue | Put
type HousekeepingTask[T] = Generator[list[HousekeepingAction] | None, Any, T]


class WorkStopped(Exception):
    """A sweep or a scan cannot go on. The text is the problem to report, or is empty."""


class HousekeepingState:
    """The state that the housekeeping tasks of one member share."""

    # These three are valid during `handle`.
    txn: ReadTransaction
    now: Now
    bucket: BucketRow

    def __init__(self, settings: HousekeepingSettings, random: HousekeepingRandomness) -> None:
        self.settings = settings
        self.random = random
        self.notices: list[Notice] = []
        self.counts: dict[str, int] = {}  # fields of the progress, which the next commit records
        self.problems: dict[str, str] = {}  # by task
        self.batches: deque[object] = deque()  # moves and the copy take turns; the first one runs
        self._seen = VERSION_ZERO
        self._seen_at_ms = 0

    def begin_step(self, txn: ReadTransaction, now: Now, bucket: BucketRow) -> None:
        """Begin to handle an event. Followers call this too, to count time before they lead."""
        self.txn = txn
        self.now = now
        self.bucket = bucket
        version = row_version(txn.row(SYSTEM_NAMESPACE, BUCKET_KEY) or b"")
        if version != self._seen:
            self._seen, self._seen_at_ms = version, self.mono_ms

    @property
    def mono_ms(self) -> int:
        return self.now.mono_ns // 1_000_000

    @property
    def progress(self) -> BucketProgress:
        """The committed progress."""
        return bucket_progress_of(self.txn, self.bucket)

    @property
    def counted_ms(self) -> int:
        """The present counted time."""
        passed_ms = self.mono_ms - self._seen_at_ms
        return self.progress.counted_ms + passed_ms * (_DRIFT_PARTS - 1) // _DRIFT_PARTS

    # --- the row

    def reported(self) -> BucketProgress:
        """Return the committed progress with the present counts and the first problems."""
        first = sorted(self.problems.values())[:BUCKET_PROBLEMS_MAX]
        problem = "; ".join(problem[:ARCHIVE_PROBLEM_CHARS_MAX] for problem in first)
        return replace(self.progress, **self.counts, problem=problem)

    def commit(
        self, changes: Callable[[BucketProgress], dict[str, Any]], cutoff_ms: int = 0
    ) -> HousekeepingTask[BucketProgress]:
        """Change the progress, and raise the cutoff. Return it when this store shows the row.

        `changes` is called for each attempt. An earlier attempt may have been applied.
        """
        while True:
            progress = replace(self.reported(), counted_ms=self.counted_ms)
            replaced = self._seen
            progress = replace(progress, **changes(progress))
            cutoff_ms = max(cutoff_ms, self.bucket.cutoff_ms)
            row = replace(self.bucket, cutoff_ms=cutoff_ms, progress=progress)
            (outcome,) = yield [bucket_put(row, replaced)]
            if outcome.ending is not Ending.ACKED and outcome.code != "precondition_failed":
                yield from self.sleep(self.settings.retry_ms)
                continue
            # In both cases, the leader has a newer row.
            while self._seen == replaced:
                yield None
            if outcome.ending is Ending.ACKED:
                return progress

    # --- the store

    def scan(
        self,
        visit: Callable[[list[KeyedRow]], HousekeepingTask[None]],
        namespace: NamespaceId | None = None,
    ) -> HousekeepingTask[None]:
        """Visit all rows, or those of one namespace, in slices. Raises WorkStopped."""
        after = None if namespace is None else (namespace, b"")
        while True:
            yield []
            self.check_store()
            rows = list[KeyedRow]()
            size = 0
            for keyed_row in self.txn.all_rows(after):
                is_full = len(rows) == self.settings.slice_items or size >= _SLICE_BYTES
                if is_full or namespace not in (None, keyed_row[0]):
                    break
                rows.append(keyed_row)
                size += len(keyed_row[2])
            if not rows:
                return
            after = rows[-1][:2]
            yield from visit(rows)

    def check_store(self) -> None:
        """Raise WorkStopped if the store may lack rows of its position."""
        if reason := why_rows_are_not_whole(self.txn):
            raise WorkStopped(f"the store of the leader {reason}")

    # --- failures and waits

    def request(self, task: str, action: HousekeepingAction) -> HousekeepingTask[Any]:
        """Repeat a request to the bucket until it succeeds. Return its result."""
        pause_ms = 0
        while isinstance(result := (yield [action])[0], BucketError):
            self.report(task, str(result))
            pause_ms = self.longer(pause_ms)
            yield from self.sleep(pause_ms)
        if pause_ms:
            self.report(task, "")
        return result

    def report(self, task: str, problem: str) -> None:
        """Record why a task is blocked. An empty text clears the problem."""
        if not problem:
            self.problems.pop(task, None)
            return
        if task not in self.problems:
            self.notices.append(Notice("bucket_work_delayed", "warning", {"reason": problem}))
        self.problems[task] = f"{task}: {problem}"

    def longer(self, pause_ms: int) -> int:
        """Return the pause after one more failure."""
        return next_wait(pause_ms, first=self.settings.retry_ms, longest=self.settings.retry_ms_max)

    def sleep(
        self, duration_ms: int, is_needed: Callable[[], bool] = lambda: True
    ) -> HousekeepingTask[None]:
        """Wait for a time, or until `is_needed` returns False."""
        until_ms = self.mono_ms + duration_ms
        while self.mono_ms < until_ms and is_needed():
            yield None
