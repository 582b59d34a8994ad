"""The archive as a feature of a run: an archiver at each member, a bucket, and restores.

Decides: the settings and faults of the archive for a seed, and when the archive is restored.
Keeps true: it reports a violation of L unless the archive gets all writes after the faults, and
then needs no more uploads. `restores.py` judges each restore.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from kvp2p.core.archive.replay import NEWEST_MS
from kvp2p.core.archive.uploader import UploaderSettings, progress_of, waiting_since_ms
from kvp2p.core.bucket.promised_times import change_archive
from kvp2p.core.ids import version_ms
from kvp2p.core.limits import BACKLOG_BYTES_DEFAULT
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.batches import Batch
from tests.simulator.features.archive.bucket import MemoryBucket
from tests.simulator.features.archive.hosts import ArchiverHost
from tests.simulator.features.archive.restores import RestoreChecker
from tests.simulator.features.archive.weather import BucketWeather, weather_kinds
from tests.simulator.features.copies.time_commands import ARCHIVE_COMMANDS, TimeCommands
from tests.simulator.features.feature import Feature, Stage
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.seeds import Seeds
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import SECOND

CURRENT_S_MAX: Final = 120.0  # enough for a hanging request, a takeover and a snapshot; guess
_RESTORES_DURING_FAULTS_MAX: Final = 12


@dataclass(frozen=True, slots=True)
class ArchivePlan:
    """The settings of the archive."""

    settings: UploaderSettings = UploaderSettings()  # noqa: RUF009  it is immutable
    retention_s: int = 86_400
    backlog_bytes_max: int = BACKLOG_BYTES_DEFAULT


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
    return ArchivePlan(settings, random.choice((3, 10, 86_400)), backlog)


class Archive(Feature):
    """The archive of a run."""

    NAME = "archive"
    CHANCE = 0.25
    KINDS = (*weather_kinds(NAME), *ARCHIVE_COMMANDS)
    HOST_TYPES = (ArchiverHost,)

    def __init__(self, stage: Stage, seeds: Seeds) -> None:
        super().__init__(stage, seeds)
        self.archive_plan = draw_archive(seeds)
        self.bucket = MemoryBucket()
        self.weather = BucketWeather(self.cluster, seeds.random("weather"))
        self.checker = RestoreChecker(self.cluster.cluster, self.cluster.recorder.ledger)
        self.counts = self.checker.counts
        self.archivers: dict[Host, ArchiverHost] = {}
        self._random = seeds.random("restores")
        self._operator = stage.class_of(TimeCommands)(self.cluster, seeds.random("operator"))
        self._has_faults = False
        self.cluster.for_each_host(self._add_archiver)

    def _add_archiver(self, host: Host) -> None:
        plan = self.archive_plan
        random = self.seeds.random(f"archiver {host.name}")
        self.archivers[host] = self.stage.class_of(ArchiverHost)(
            host, self.bucket, self.weather, plan.settings, random
        )
        host.disk.store.backlog_bytes_max = plan.backlog_bytes_max

        def look(batch: Batch | None) -> None:
            with host.disk.store.read() as txn:
                self._report_all(self.checker.on_applied(txn, batch), host)

        host.after_each_batch(look)
        look(None)

    def _report_all(self, problems: Iterable[Problem], host: Host | None = None) -> None:
        for claim, text in problems:
            self.cluster.recorder.alarm(host or self.cluster.hosts[0], claim, text)

    # --- the phases

    def boot(self) -> None:
        """Start the archive, unless it runs. Wait until all running members know of it."""
        cluster = self.cluster
        row = self._operator.new_archive(self.archive_plan.retention_s)

        def is_started() -> bool:
            lacking = [host for host in cluster.alive() if not self._has_archive(host)]
            if not self.is_idle():
                return False
            for host in lacking[:1]:  # the write is conditional, so only one succeeds
                with host.disk.store.read() as txn:
                    operations = change_archive(txn, row)
                self._operator.send(host, "archive_start", operations)
            return not lacking

        self.cluster.reach("the archive starts", 30.0, is_started)

    @staticmethod
    def _has_archive(host: Host) -> bool:
        with host.disk.store.read() as txn:
            return archive_of(txn) is not None

    def start(self) -> None:
        self._has_faults = True
        self.weather.start(
            [kind for kind in weather_kinds(self.NAME) if kind in self.kinds], self._uploaders
        )
        self._operator.start([kind for kind in ARCHIVE_COMMANDS if kind in self.kinds])
        self._restore_now_and_then(_RESTORES_DURING_FAULTS_MAX)

    def _uploaders(self) -> list[Host]:
        machines = {host: archiver.machine for host, archiver in self.archivers.items()}
        return [host for host, machine in machines.items() if machine and machine.is_uploader]

    def stop(self) -> None:
        self._has_faults = False
        self._operator.is_stopped = True
        self.weather.stop()

    def is_idle(self) -> bool:
        return not self._operator.waiting

    def finish(self) -> None:
        self.boot()  # it may be stopped, or a restored disk may have lost its row
        self.cluster.reach("the archive has all writes", CURRENT_S_MAX, self.is_current)
        self.restore(NEWEST_MS)
        for number in range(8):
            self.restore(is_damaged=number % 2 == 1)
        if self.bucket.overwritten:
            self._report_all([Problem("A1", f"wrote {self.bucket.overwritten[0]} twice")])
        self.cluster.reach("the archive rests", CURRENT_S_MAX, self._rests)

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

    def effects(self) -> dict[str, int]:
        commands = {name: self._operator.fired[name] for name in ARCHIVE_COMMANDS}
        return {self.NAME: self.counts["restores"], **self.weather.fired, **commands}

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
            first = progress.earliest_ms or version_ms(version)
            last = version_ms(version)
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
        random = self._random
        names = sorted(objects)
        if not names:
            return
        name, other = random.choice(names), random.choice(names)
        content = objects.pop(name)
        at = int(random.random() * len(content))
        changed = (
            content[:at] + bytes(byte ^ 1 for byte in content[at : at + 1]) + content[at + 1 :]
        )
        for new in random.choice(((), (content[:at],), (changed,), (objects.get(other, b""),))):
            objects[name] = new
