"""The bucket process of a simulated member: its housekeeping, and its uploads.

Decides: how the requests of housekeeping reach the bucket and the member's process.
Keeps true: the contract of `kvp2p/core/bucket/housekeeping.py`. A request that is on its way may
still take effect after the process has ended.
An object has the plain value here, and a value moves back without chunks. Tests with real nodes
cover encryption and chunks.
"""

from collections.abc import Callable
from random import Random
from typing import Any

from msgspec import structs

from kvp2p.core.archive.uploader import DeleteObjects, ListFolder
from kvp2p.core.bucket.housekeeping import (
    ActionResult,
    BucketHousekeeping,
    HousekeepingRequest,
    HousekeepingResults,
    HousekeepingTick,
)
from kvp2p.core.bucket.housekeeping_state import (
    CopyObject,
    GetList,
    HousekeepingAction,
    HousekeepingSettings,
    MoveValue,
    PutList,
)
from kvp2p.core.data.bucket_row import epoch_folder, object_name, object_names
from kvp2p.core.data.operations import Operation, Outcome, Put, refused, unknown
from kvp2p.core.data.row import ValueObject, decode_object, encode_object, make_object_id
from kvp2p.core.errors import ArchiveError, BucketError, ObjectDamaged
from kvp2p.core.ids import Now, version_ms
from kvp2p.core.member.events import Notice
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_of
from kvp2p.runtime.objects.bucket_values import chunks_of_put
from kvp2p.server.bucket.housekeeping import BUSY_SECONDS, TICK_SECONDS, perform_for_sweep
from tests.simulator.features.archive.bucket import MemoryBucket
from tests.simulator.features.archive.hosts import IDLE_TICK_S, KEY
from tests.simulator.features.archive.weather import BucketWeather
from tests.simulator.features.bucket.promises import BucketPromises
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host, MachineFailed, on_damage
from tests.simulator.world.virtual_time import SECOND

Answer = Callable[[Any], None]


def perform_in_memory(
    bucket: MemoryBucket, action: ListFolder | DeleteObjects | PutList | GetList | CopyObject
) -> ActionResult:
    """Perform a request of housekeeping, and return its result."""
    if not isinstance(action, CopyObject):
        return perform_for_sweep(bucket, KEY, action)
    content = first_of(bucket, [action.name, *action.sources])
    if isinstance(content, ObjectDamaged):
        return content
    bucket.put(action.name, content)
    return None


def first_of(bucket: MemoryBucket, names: list[str]) -> bytes | ObjectDamaged:
    """Return the first of some objects that exists."""
    found = (bucket.objects[name] for name in names if name in bucket.objects)
    return next(found, ObjectDamaged("is missing"))


class HousekeepingHost:
    """The bucket process of a member. It runs and pauses with the member's process."""

    def __init__(
        self,
        cluster: Cluster,
        host: Host,
        weather: BucketWeather,
        promises: BucketPromises,
        settings: HousekeepingSettings,
        random: Random,
    ) -> None:
        self.cluster = cluster
        self.host = host
        self.weather = weather
        self.promises = promises
        self.settings = settings
        self.random = random
        self.machine: BucketHousekeeping | None = None
        self.waiting = 0  # writes without an outcome
        self._life = 0  # of the member's process
        self._after = cluster.schedule.after
        self._tick()

    def new_machine(self) -> BucketHousekeeping:
        return BucketHousekeeping(self.settings, self.random)

    def rest(self) -> None:
        """Restart with the settings of a real node. So the next sweep comes after the run."""
        self.settings = HousekeepingSettings()
        self.machine = None

    def now(self) -> Now:
        return Now(self.host.now().mono_ns, self.cluster.estimated_clock_ms(self.host))

    def view(self, txn: ReadTransaction) -> ReadTransaction:
        """Return the store as housekeeping sees it. Planted bugs override this."""
        return txn

    def _tick(self) -> None:
        host = self.host
        is_down = self.weather.keeps_down(host)
        if is_down or not host.is_alive or host.life != self._life:
            self.machine = None
            self._life = host.life
        is_busy = False
        if host.is_alive and not host.is_paused and not is_down:
            self.machine = self.machine or self.new_machine()
            machine = self.machine  # damage may end it
            self._handle(machine, HousekeepingTick())
            is_busy = machine.is_busy
        idle_s = TICK_SECONDS if host is self.cluster.recorder.last_leader else IDLE_TICK_S
        self._after((10 * BUSY_SECONDS if is_busy else idle_s) * SECOND, self._tick)

    def _handle(
        self, machine: BucketHousekeeping, event: HousekeepingTick | HousekeepingResults
    ) -> None:
        host = self.host
        if machine is not self.machine or not host.is_alive or host.life != self._life:
            return
        if host.is_paused:
            self._after(TICK_SECONDS * SECOND, lambda: self._handle(machine, event))
            return
        now = self.now()
        effects = []
        try:
            with on_damage(self._end_process), host.disk.store.read_as_node() as txn:
                effects = machine.handle(event, now, self.view(txn))
        except Exception as error:
            raise MachineFailed(f"the housekeeping of {host.name}: {error!r}") from error
        for effect in effects:
            if isinstance(effect, Notice):
                host.note(f"> Notice {effect.kind} {effect.fields}")
            else:
                self._begin(machine, effect)

    def _end_process(self) -> None:
        self.machine = None

    def _begin(self, machine: BucketHousekeeping, request: HousekeepingRequest) -> None:
        results: dict[int, ActionResult] = {}

        def answer_at(at: int) -> Answer:
            def answer(result: ActionResult) -> None:
                results[at] = result
                if len(results) == len(request.actions):
                    event = HousekeepingResults(
                        request.number, [results[index] for index in sorted(results)]
                    )
                    self._after(0, lambda: self._handle(machine, event))

            return answer

        for at, action in enumerate(request.actions):
            self.host.note(f"keeper sends {type(action).__name__} {str(action)[:400]}")
            self.perform(action, answer_at(at))

    def perform(self, action: HousekeepingAction, answer: Answer) -> None:
        """Begin an action of housekeeping."""
        if isinstance(action, Put):
            self.write(action, answer)
        elif isinstance(action, MoveValue):
            self._move(action.put, answer)
        else:
            with self.host.disk.store.read() as txn:
                folder = epoch_folder(txn.identity.cluster, txn.epoch.id)

            def arrive() -> ActionResult:
                self.promises.on_request(self.host, folder, action)
                return perform_in_memory(self.promises.bucket, action)

            self._send(arrive, answer, writes=not isinstance(action, ListFolder | GetList))

    def _move(self, put: Put, answer: Answer) -> None:
        def write(result: Put | bytes | ArchiveError) -> None:
            if isinstance(result, ArchiveError):
                answer(result)
            else:
                moved = result if isinstance(result, Put) else structs.replace(put, value=result)
                self.promises.on_move(moved)
                self.write(moved, answer)

        if put.to_bucket:
            self.upload(put, write)
            return
        with self.host.disk.store.read() as txn:
            names = object_names(txn.identity.cluster, txn.epoch, decode_object(put.value))
        self._send(lambda: first_of(self.promises.bucket, names), write, writes=False)

    def upload(self, put: Put, answer: Callable[[Put | BucketError], None]) -> None:
        """Upload the value of a put. Answer with the put that names its object."""
        clock_ms = self.cluster.estimated_clock_ms(self.host)
        with self.host.disk.store.read() as txn:
            row = bucket_of(txn)
            cluster = txn.identity.cluster
            epoch = txn.epoch.id
            uploaded_ms = max(clock_ms, version_ms(txn.position), row.cutoff_ms if row else 0)
            chunks = chunks_of_put(put)
            contents = (
                [txn.chunk(chunk) or b"" for chunk in chunks.ids] if put.is_chunked else [put.value]
            )
        if put.is_chunked and not all(contents):
            answer(BucketError("a chunk of the value is gone"))
            return
        content = b"".join(contents)
        object_id = make_object_id(uploaded_ms, self.random.randbytes(10))
        value = encode_object(ValueObject(chunks, epoch, object_id, bytes(32)))
        self.promises.on_upload(object_id, contents)

        def arrive() -> Put:
            self.promises.bucket.put(object_name(cluster, epoch, object_id), content)
            return structs.replace(
                put, value=value, to_bucket=False, is_chunked=False, is_object=True
            )

        self._send(arrive, answer, writes=True)

    def _send(self, arrive: Callable[[], object], answer: Answer, *, writes: bool) -> None:
        self.weather.send(self.host, self.random, arrive, answer, writes=writes)

    def write(self, operation: Operation, answer: Callable[[Outcome], None]) -> None:
        """Send a write to the member's process. The history has it, as that of a client."""
        host = self.host
        if not host.is_alive:
            answer(refused("node_unavailable", "the node process has ended"))
            return

        def ended(outcome: Outcome | None) -> None:
            self.waiting -= 1
            answer(outcome or unknown("the node process has ended"))

        self.waiting += 1
        self.cluster.write(host, operation, on_outcome=ended)
