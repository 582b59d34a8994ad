"""The archiver process of a simulated member.

Keeps true: the contract of `kvp2p/core/archive/uploader.py`. Each request gets one result, unless
the process ends first. A request that is on its way may still take effect after that.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from kvp2p.core.archive.objects import FolderListing
from kvp2p.core.archive.uploader import (
    ArchiveUploader,
    BucketAction,
    DeleteObjects,
    ListFolder,
    UploaderRequest,
    UploaderResult,
    UploaderSettings,
    UploaderTick,
)
from kvp2p.core.data.operations import Acknowledge, Outcome, Put, refused, unknown
from kvp2p.core.errors import BucketError
from kvp2p.core.member.events import Notice, Write
from kvp2p.server.archiver.main import TICK_SECONDS, WRITE_DEADLINE_MS, perform
from tests.simulator.features.archive.bucket import MemoryBucket
from tests.simulator.features.archive.weather import BucketWeather
from tests.simulator.world.host import Host, MachineFailed, on_damage
from tests.simulator.world.virtual_time import MS, SECOND

KEY: Final = b"the key of a simulated archive.."
IDLE_TICK_S: Final = 0.5  # a process without work gets fewer ticks, to save processor time

Result = int | FolderListing | Outcome | BucketError | None


class ArchiverHost:
    """The archiver of a member. It runs and pauses with the member's process."""

    def __init__(
        self,
        host: Host,
        bucket: MemoryBucket,
        weather: BucketWeather,
        settings: UploaderSettings,
        random: Random,
    ) -> None:
        self.host = host
        self.bucket = bucket
        self.weather = weather
        self.settings = settings
        self.random = random
        self.machine: ArchiveUploader | None = None
        self._life = 0  # of the member's process
        self._schedule = host.world.schedule
        self._tick()

    def _tick(self) -> None:
        host = self.host
        is_down = self.weather.keeps_down(host)
        if is_down or not host.is_alive or host.life != self._life:
            self.machine = None
            self._life = host.life
        if host.is_alive and not host.is_paused and not is_down:
            self.machine = self.machine or ArchiveUploader(self.settings, bytes(32), self.random)
            self._handle(self.machine, UploaderTick())
        is_uploader = self.machine is not None and self.machine.is_uploader
        self._schedule.after((TICK_SECONDS if is_uploader else IDLE_TICK_S) * SECOND, self._tick)

    def _handle(self, machine: ArchiveUploader, event: UploaderTick | UploaderResult) -> None:
        host = self.host
        if machine is not self.machine or not host.is_alive or host.life != self._life:
            return
        if host.is_paused:
            self._schedule.after(TICK_SECONDS * SECOND, lambda: self._handle(machine, event))
            return
        effects = []
        try:
            with on_damage(self._end_process), host.disk.store.read_as_node() as txn:
                effects = machine.handle(event, host.now(), txn)
        except Exception as error:
            raise MachineFailed(f"the archiver of {host.name}: {error!r}") from error
        for effect in effects:
            if isinstance(effect, Notice):
                host.note(f"> Notice {effect.kind} {effect.fields}")
            else:
                self._begin(machine, effect)

    def _end_process(self) -> None:
        self.machine = None

    def _begin(self, machine: ArchiveUploader, request: UploaderRequest) -> None:
        def answer(result: Result) -> None:
            event = UploaderResult(request.number, result)
            self._schedule.after(0, lambda: self._handle(machine, event))

        if isinstance(request.action, DeleteObjects) and request.archive.is_append_only:
            raise MachineFailed(f"{self.host.name} deletes from an append-only archive [A8]")
        if isinstance(request.action, Put):
            self.write(request.action, answer)
        else:
            self.request(request.action, answer)

    def write(self, put: Put, answer: Callable[[Result], None]) -> None:
        """Send a write of the row to the member's process."""
        host = self.host
        if not host.is_alive:
            answer(refused("node_unavailable", "the node process has ended"))
            return
        deadline_ns = host.now().mono_ns + WRITE_DEADLINE_MS * MS
        host.note(f"archiver writes {put.value.decode()}")
        host.request(
            lambda number: Write(number, (put,), deadline_ns, Acknowledge.MAJORITY),
            lambda outcome: answer(outcome or unknown("the node process has ended")),
        )

    def request(self, action: BucketAction, answer: Callable[[Result], None]) -> None:
        """Send a request to the bucket."""
        failure = self.weather.send(
            self.host,
            self.random,
            lambda: perform(self.bucket, KEY, action),
            answer,
            writes=not isinstance(action, ListFolder),
        )
        self.host.note(f"archiver sends {type(action).__name__} {str(action[0])[42:]} {failure}")
