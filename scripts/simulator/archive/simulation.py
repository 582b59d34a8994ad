"""One run with an archive: the run of `scripts/simulator/simulation.py`, with a bucket beside it.

Decides: what a seed makes of the archive and of its faults, and when the archive is restored.
Keeps true: it reports a violation of L unless the archive gets all writes after the faults, and
then needs no more uploads. `restores.py` judges each restore.
In and out: a seed in; a `Report` out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final

from kvp2p.core.archive.replay import NEWEST_MS
from kvp2p.core.archive.uploader import UploaderSettings, progress_of, waiting_since_ms
from kvp2p.core.data.archive_row import ArchiveRow, archive_put
from kvp2p.core.ids import version_ms
from kvp2p.core.limits import BACKLOG_BYTES_DEFAULT
from kvp2p.core.transaction.backlog import archive_of
from kvp2p.core.transaction.batches import Batch, BatchResult
from scripts.simulator.archive.bucket import MemoryBucket
from scripts.simulator.archive.hosts import FAILURES, TIMEOUT_S, ArchiverHost, BucketWeather
from scripts.simulator.archive.restores import RestoreChecker
from scripts.simulator.commit_ledger import Problem
from scripts.simulator.host import Host
from scripts.simulator.run_plan import RunPlan, draw_plan
from scripts.simulator.seeds import Seeds
from scripts.simulator.simulation import Part, Report, Simulation
from scripts.simulator.virtual_time import SECOND

ARCHIVE_EVERY: Final = 5  # one seed of this many has an archive
BUCKET_FAULTS: Final = ("errors", "outage", "one_member", "slow", "crash_archiver")
CURRENT_S_MAX: Final = 120.0  # enough for a hanging request, a takeover and a snapshot; guess
_RESTORES_DURING_FAULTS_MAX: Final = 12
_MEMBERS_MAX: Final = 7


def has_archive(seed: int) -> bool:
    """Return whether `scripts/simulate` runs a seed with an archive."""
    return seed % ARCHIVE_EVERY == 2


@dataclass(frozen=True, slots=True)
class ArchivePlan:
    """The settings of the archive, and the names of its faults."""

    settings: UploaderSettings = UploaderSettings()  # noqa: RUF009  it is immutable
    retention_s: int = 86_400
    backlog_bytes_max: int = BACKLOG_BYTES_DEFAULT
    kinds: tuple[str, ...] = ()


def draw_archive(seeds: Seeds) -> ArchivePlan:
    """Draw small objects and short times, so that a run has many snapshots and removals."""
    random = seeds.random("plan")
    settings = UploaderSettings(
        upload_ms=random.choice((200, 1_000)),
        # With the shorter time, members take over from each other all the time.
        takeover_ms=random.choice((800, 4_000, 4_000)),
        resign_ms=random.choice((2_000, 30_000)),
        check_ms=random.choice((2_000, 20_000)),
        removal_delay_ms=0,
        object_bytes=random.choice((8_000, 64_000, 4_000_000)),
        request_cost_bytes=2_000,
        replay_bytes_min=random.choice((1, 200_000)),
    )
    backlog = random.choice((100_000, BACKLOG_BYTES_DEFAULT, BACKLOG_BYTES_DEFAULT))
    kinds = random.sample(BUCKET_FAULTS, random.choice((0, 1, 2, 5)))
    return ArchivePlan(settings, random.choice((3, 10, 86_400)), backlog, tuple(kinds))


def draw_members(seeds: Seeds) -> RunPlan:
    """Draw the plan of a run without an archive, and make it longer.

    A store that loses rows unnoticed uploads a snapshot that no restore accepts. So no fault
    damages one here.
    """
    attempt = 0
    while True:
        plan = draw_plan(seeds.child(f"members {attempt}"))
        if plan.cluster.nodes <= _MEMBERS_MAX and plan.faults[0].kind != "rows_are_damaged":
            clients = replace(plan.workload, think_ms=2 * plan.workload.think_ms)
            return replace(plan, workload=clients, safety_s=2 * plan.safety_s)
        attempt += 1


class ArchiveSimulation(Simulation):
    """A run with an archive. `bug` is a kind of archiver with a planted bug."""

    def __init__(
        self,
        seed: int,
        *,
        plan: RunPlan | None = None,
        archive_plan: ArchivePlan | None = None,
        part: Part | None = None,
        bug: type[ArchiverHost] = ArchiverHost,
        printer: Callable[[str], None] | None = None,
    ) -> None:
        seeds = self._seeds = Seeds(seed).child("archive")
        super().__init__(seed, plan=plan or draw_members(seeds), part=part, printer=printer)
        self.archive_plan = archive_plan or draw_archive(seeds)
        self.bucket, self.weather = MemoryBucket(), BucketWeather()
        self.checker = RestoreChecker(self.cluster.cluster, self.cluster.recorder.ledger)
        self.archivers: dict[Host, ArchiverHost] = {}
        self._archiver_type = bug
        self._random = seeds.random("restores")
        self._faults = seeds.random("faults")
        self._has_faults = False
        self._follow_members()

    def _follow_members(self) -> None:
        """Give each member an archiver. Faults replace members by new ones."""
        for host in self.cluster.hosts:
            if host not in self.archivers:
                self._add_archiver(host)
        self.cluster.schedule.after(SECOND, self._follow_members)

    def _add_archiver(self, host: Host) -> None:
        plan, record = self.archive_plan, host.disk.on_applied
        random = self._seeds.random(f"archiver {host.name}")
        self.archivers[host] = self._archiver_type(
            host, self.bucket, self.weather, plan.settings, random
        )
        host.disk.store.backlog_bytes_max = plan.backlog_bytes_max

        def look(batch: Batch | None) -> None:
            with host.disk.store.read() as txn:
                self._report_all(self.checker.on_applied(txn, batch), host)

        def on_applied(batch: Batch, result: BatchResult) -> None:
            record(batch, result)
            look(batch)

        host.disk.on_applied = on_applied
        look(None)

    def _report_all(self, problems: Iterable[Problem], host: Host | None = None) -> None:
        for claim, text in problems:
            self.cluster.recorder.alarm(host or self.cluster.hosts[0], claim, text)

    # --- the phases

    def _boot(self) -> bool:
        return super()._boot() and self.start_archive()

    def start_archive(self) -> bool:
        """Start the archive, unless it runs. Return whether all running members know of it."""
        cluster = self.cluster
        row = archive_put(ArchiveRow(self.bucket.url, "", self.archive_plan.retention_s), None)

        def is_started() -> bool:
            lacking = [host for host in cluster.alive() if not self._has_archive(host)]
            for host in lacking[:1]:  # the write is conditional, so only one succeeds
                self.archivers[host].write(row, lambda _: None)
            return not lacking

        return self._reach("the archive starts", 30.0, is_started)

    @staticmethod
    def _has_archive(host: Host) -> bool:
        with host.disk.store.read() as txn:
            return archive_of(txn) is not None

    def _safety(self) -> bool:
        self.cluster.note(f"faults of the bucket: {', '.join(self.archive_plan.kinds)}")
        self._has_faults = True
        self._strike()
        self._restore_now_and_then(_RESTORES_DURING_FAULTS_MAX)
        return super()._safety()

    def _liveness(self) -> bool:
        self._has_faults = False
        self._calm()
        return super()._liveness()

    def _settle(self) -> bool:
        if not (super()._settle() and self.start_archive()):  # a restored disk may have lost it
            return False
        if not self._reach("the archive has all writes", CURRENT_S_MAX, self.is_current):
            return False
        self.restore(NEWEST_MS)
        for number in range(8):
            self.restore(is_damaged=number % 2 == 1)
        if self.bucket.overwritten:
            self._report_all([Problem("A1", f"wrote {self.bucket.overwritten[0]} twice")])
        return self._reach("the archive rests", CURRENT_S_MAX, self._rests)

    def is_current(self) -> bool:
        """Return whether all members are equal, and show that the archive has all writes."""
        for host in self.cluster.hosts:
            with host.disk.store.read() as txn:
                archive = archive_of(txn)
                if archive is None or waiting_since_ms(txn, progress_of(txn, archive)):
                    return False
        return self.cluster.are_equal(self.cluster.hosts)

    def _rests(self) -> bool:
        """Let some seconds pass. Return whether nothing was uploaded. A Purge may still come."""
        puts = self.bucket.requests["put"]
        self.cluster.run_for(5.0)
        return self.bucket.requests["put"] == puts and self.is_current()

    # --- faults

    def _strike(self) -> None:
        """End the present faults of the bucket, and perhaps begin another one."""
        random, weather, kinds = self._faults, self.weather, self.archive_plan.kinds
        self._calm()
        if not self._has_faults:
            return
        kind = random.choice((*kinds, "calm"))
        uploaders = [
            one for one in self.archivers.values() if one.machine and one.machine.is_uploader
        ]
        victim = random.choice(uploaders or list(self.archivers.values()))
        self.cluster.note(f"bucket: {kind}")
        self.checker.counts["faults"] += kind != "calm"
        if kind in ("errors", "outage"):
            weather.failure_share = 1.0 if kind == "outage" else 0.3
            weather.failures = tuple(random.sample(FAILURES, 2))
        elif kind == "one_member":
            weather.unreachable_from = {victim.host.name}
        elif kind == "slow":
            weather.delay_ms = random.choice((300.0, 200.0 * TIMEOUT_S))
        elif kind == "crash_archiver":
            victim.is_down = True
        self.cluster.schedule.after(random.uniform(0.2, 8.0) * SECOND, self._strike)

    def _calm(self) -> None:
        self.weather.delay_ms, self.weather.failure_share = BucketWeather().delay_ms, 0.0
        self.weather.unreachable_from = set()
        for archiver in self.archivers.values():
            archiver.is_down = False

    # --- restores

    def _restore_now_and_then(self, left: int) -> None:
        self.restore()
        if left and self._has_faults:
            pause_ns = self._random.uniform(1.0, 5.0) * SECOND
            self.cluster.schedule.after(pause_ns, lambda: self._restore_now_and_then(left - 1))

    def restore(self, at_ms: int | None = None, *, is_damaged: bool = False) -> None:
        """Restore an epoch, by default at a random time. With `is_damaged`, from a bad copy."""
        random, bucket = self._random, self.bucket
        if not self.checker.promises:
            return
        epoch = random.choice(sorted(self.checker.promises))
        if at_ms is None:
            version, progress = self.checker.promises[epoch]
            first, last = progress.earliest_ms or version_ms(version), version_ms(version)
            edges = [first, NEWEST_MS, progress.gap_since_ms, *sum(progress.gaps, ())]
            # An idle cluster has few states, so the first seconds get more restores.
            end_ms = min(last, first + random.choice((5_000, 30_000, NEWEST_MS)))
            between = random.randint(first - 200, max(first, end_ms) + 200)
            at_ms = (random.random() < 0.3 and random.choice(edges)) or between
        else:
            epoch = self.cluster.epoch_of(self.cluster.hosts[0])
        if is_damaged:
            bucket = MemoryBucket(dict(bucket.objects))
            for _ in range(1 + len(bucket.objects) // 20):
                self._damage(bucket.objects)
        self.cluster.note(f"restore epoch {epoch.hex()} at {at_ms}")
        self._report_all(self.checker.check(bucket, epoch, at_ms, is_damaged=is_damaged))

    def _damage(self, objects: dict[str, bytes]) -> None:
        """Remove, truncate, change or swap an object."""
        random, names = self._random, sorted(objects)
        if not names:
            return
        name, other = random.choice(names), random.choice(names)
        content = objects.pop(name)
        at = int(random.random() * len(content))
        changed = content[:at] + bytes(one ^ 1 for one in content[at : at + 1]) + content[at + 1 :]
        for new in random.choice(((), (content[:at],), (changed,), (objects.get(other, b""),))):
            objects[name] = new

    def _report(self, real_s: float) -> Report:
        counts = {**self.checker.counts, "objects": self.bucket.requests["put"]}
        counts["failed requests"] = self.weather.struck.total()
        return replace(super()._report(real_s), archive=counts)
