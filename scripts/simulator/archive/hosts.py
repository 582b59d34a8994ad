"""The archiver process of a simulated member, and what goes wrong between it and the bucket.

Decides: how long a request takes, and how it fails.
Keeps true: the contract of `kvp2p/core/archive/uploader.py`. Each request gets one result, unless
the process ends first. A request that is on its way may still take effect after that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Final, TypeVar

from kvp2p.core.archive.objects import FolderListing
from kvp2p.core.archive.uploader import (
    ArchiveUploader,
    BucketAction,
    UploaderRequest,
    UploaderResult,
    UploaderSettings,
    UploaderTick,
)
from kvp2p.core.data.operations import Acknowledge, Outcome, Put, refused, unknown
from kvp2p.core.errors import BucketError
from kvp2p.core.machine.events import Notice, Write
from kvp2p.server.archiver.main import TICK_SECONDS, WRITE_DEADLINE_MS, perform
from scripts.simulator.archive.bucket import MemoryBucket
from scripts.simulator.host import Host, MachineFailed
from scripts.simulator.virtual_time import MS, SECOND

KEY: Final = b"the key of a simulated archive.."
TIMEOUT_S: Final = 10
# A request fails at once, fails although it is stored, hangs, or hangs and is stored late.
FAILURES: Final = ("refused", "stored", "hangs", "late")

Result = int | FolderListing | Outcome | BucketError | None
_T = TypeVar("_T")


@dataclass(slots=True)
class BucketWeather:
    """The faults of a bucket at present. `struck` counts the requests that have failed, by kind."""

    delay_ms: float = 20.0
    failure_share: float = 0.0
    failures: tuple[str, ...] = FAILURES
    unreachable_from: set[str] = field(default_factory=set)  # names of members
    is_read_only: bool = False  # only runs with values in the bucket have this fault
    struck: Counter[str] = field(default_factory=Counter)

    def send(
        self,
        host: Host,
        random: Random,
        at_bucket: Callable[[], _T],
        answer: Callable[[_T | BucketError], None],
    ) -> str:
        """Let a request of a member travel to the bucket and back. Return its failure, or ""."""
        after = host.world.schedule.after
        delay_ns = self.delay_ms * (0.2 + 1.6 * random.random()) * MS
        failure = ""
        if host.name in self.unreachable_from or random.random() < self.failure_share:
            failure = "refused" if self.unreachable_from else random.choice(self.failures)
            self.struck[failure] += 1
        error = BucketError(f"the simulated bucket has failed: {failure}")
        if failure in ("hangs", "late"):
            after(TIMEOUT_S * SECOND, lambda: answer(error))
            delay_ns = 2 * TIMEOUT_S * random.random() * SECOND
        elif failure:
            after(2 * delay_ns, lambda: answer(error))

        def arrive() -> None:
            result = at_bucket()
            if not failure:
                after(delay_ns, lambda: answer(result))

        if failure not in ("refused", "hangs"):
            after(delay_ns, arrive)
        return failure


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
        self.is_down = False  # a fault has ended this process alone
        self._life = 0  # of the member's process
        self._schedule = host.world.schedule
        self._tick()

    def _tick(self) -> None:
        host = self.host
        if self.is_down or not host.is_alive or host.life != self._life:
            self.machine, self._life = None, host.life
        if host.is_alive and not host.is_paused and not self.is_down:
            self.machine = self.machine or ArchiveUploader(self.settings, bytes(32), self.random)
            self._handle(self.machine, UploaderTick())
        self._schedule.after(TICK_SECONDS * SECOND, self._tick)

    def _handle(self, machine: ArchiveUploader, event: UploaderTick | UploaderResult) -> None:
        host = self.host
        if machine is not self.machine or not host.is_alive or host.life != self._life:
            return
        if host.is_paused:
            self._schedule.after(TICK_SECONDS * SECOND, lambda: self._handle(machine, event))
            return
        try:
            with host.disk.store.read() as txn:
                effects = machine.handle(event, host.now(), txn)
        except Exception as error:
            raise MachineFailed(f"the archiver of {host.name}: {error!r}") from error
        for effect in effects:
            if isinstance(effect, Notice):
                host.note(f"> Notice {effect.kind} {effect.fields}")
            else:
                self._begin(machine, effect)

    def _begin(self, machine: ArchiveUploader, request: UploaderRequest) -> None:
        def answer(result: Result) -> None:
            event = UploaderResult(request.number, result)
            self._schedule.after(0, lambda: self._handle(machine, event))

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
            self.host, self.random, lambda: perform(self.bucket, KEY, action), answer
        )
        self.host.note(f"archiver sends {type(action).__name__} {str(action[0])[42:]} {failure}")
