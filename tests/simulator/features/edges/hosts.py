"""The simulated processes of the mesh: an edge, and the publisher of a member.

Decides: how their effects are performed, and what a crash leaves behind.
Keeps true: the host's part of the contract in `kvp2p/core/edges/events.py`. If a machine raises an
exception, or wakes up for ever at one time, the run ends.
In and out: events from links, disks and clients in; effects out.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Any, Final
from unittest.mock import patch

from kvp2p.core.data.operations import Outcome, unknown
from kvp2p.core.data.row import ChunkId
from kvp2p.core.edges import events
from kvp2p.core.edges.connection import NEVER
from kvp2p.core.edges.edge.machine import EdgeMachine
from kvp2p.core.edges.edge.store import (
    EdgeBatch,
    EdgeResult,
    EdgeSummary,
    apply_store_batch,
    summarize_edge,
)
from kvp2p.core.edges.events import EdgeEffect, EdgeEvent, MemberClock, PublisherEffect, Wake
from kvp2p.core.edges.messages import EdgeMessage
from kvp2p.core.edges.outbox.store import OutboxBatch, OutboxResult, next_writes
from kvp2p.core.edges.publisher.machine import PublisherMachine
from kvp2p.core.edges.signatures import PrivateKey
from kvp2p.core.edges.slices import refusal_of, serve_slice, slice_of
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.ids import Now
from kvp2p.core.limits import OUTBOX_BYTES_DEFAULT, OUTBOX_KEEP_S, RUN_ROWS_MAX
from kvp2p.core.member.events import EndUpload, Notice, PersistFailed, Reply, StageChunk, Write
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.state import key_range_hashes
from tests.simulator.features.edges.caches import SLICE_WAIT_MS, Cache
from tests.simulator.features.edges.later_release import as_later_release
from tests.simulator.features.edges.network import EdgeNetwork, Endpoint, Place
from tests.simulator.trace import show_outcome
from tests.simulator.world.clocks import Oscillator
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import EPOCH_MS, Host, MachineFailed, on_damage, read_at_start
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.virtual_time import MS

CLUSTER_KEY: Final = b"the key of a simulated cluster.."
_WAKES_MAX: Final = 10_000  # at one time
_UPLOADS_FROM: Final = 1 << 32  # the clients of a member number their uploads from 1 on
_WAKE: Final = Wake()

AnyBatch = EdgeBatch | OutboxBatch
AnyResult = EdgeResult | OutboxResult
OnOutcome = Callable[[Outcome | None], None]


@dataclass(slots=True)
class Surroundings:
    """What all processes of a mesh share. One of two callbacks follows each batch of an edge."""

    cluster: Cluster
    network: EdgeNetwork
    is_traced: bool = True
    publisher_type: type[PublisherMachine] = PublisherMachine
    on_stored: Callable[[EdgeHost, EdgeBatch], None] = lambda _edge, _batch: None
    on_outbox_stored: Callable[[EdgeHost, OutboxBatch], None] = lambda _edge, _batch: None
    on_notice: Callable[[Endpoint, Notice], None] = lambda _node, _notice: None
    bucket: dict[ChunkId, bytes] = field(default_factory=dict)  # the chunks of all objects
    bucket_faults: list[str] = field(default_factory=list)  # "fails" or "hangs"


def _show(item: object) -> str:
    """Describe an event or an effect in a few words."""
    match item:
        case events.Arrived(link=link, message=message):
            return f"{link}: {_show_message(message)}"
        case events.Transmit(links=links, message=message):
            return f"to {links}: {_show_message(message)}"
        case events.StoreBatch(ticket=ticket, batch=batch):
            return f"StoreBatch {ticket} {type(batch).__name__}"
        case Reply(request=request, outcome=outcome):
            return f"Reply {request} {show_outcome(outcome)}"
        case Notice() | events.Dial() | events.CloseLink() | events.LinkEnded():
            return repr(item)
        case _:
            return type(item).__name__


def _show_message(message: EdgeMessage) -> str:
    names = ("code", "reason", "root", "hops", "first")
    details = [str(getattr(message, name)) for name in names if hasattr(message, name)]
    return " ".join((type(message).__name__, *details))


class _Process(Endpoint):
    """Runs a machine: performs its effects in order, and wakes it up."""

    def __init__(self, around: Surroundings, name: str, url: str, lan: str, place: Place) -> None:
        super().__init__(name, url, lan, place)
        self.around = around
        self.schedule = around.cluster.schedule
        self.life = 0
        self.deliver: Callable[[Any], None] = self._deliver
        self._effects: deque[Any] = deque()
        self._alarm_ns = NEVER
        self._wakes = (0, 0)  # the time of the last one, and how many it has had

    # Subclasses set these three.
    handle: Callable[[Any], Sequence[Any]]
    perform: Callable[[Any], None]
    wake_at_ns: Callable[[], int]  # in virtual time

    def note(self, text: str) -> None:
        """Add a line about this process to the trace."""
        self.around.cluster.trace.add(self.schedule.now_ns, f"{self.name} {text}")

    def _begin_life(self) -> None:
        self.life += 1
        self.is_alive = True
        self._effects = deque()
        self._alarm_ns = NEVER
        self.around.network.listeners[self.url] = self

    def _deliver(self, event: object) -> None:
        is_traced = self.around.is_traced
        if is_traced and event is not _WAKE:
            self.note(f"< {_show(event)}")
        try:
            effects = self.handle(event)
        except Exception as error:
            where = f"{self.name} at {type(event).__name__}"
            raise MachineFailed(f"{where}: {type(error).__name__}: {error}") from error
        self._set_alarm()
        queue = self._effects
        is_nested = bool(self._effects)
        queue += effects
        while queue and self.is_alive and not is_nested:
            if is_traced:
                self.note(f"> {_show(queue[0])}")
            self.perform(queue[0])
            queue.popleft()

    def _set_alarm(self) -> None:
        at_ns = self.wake_at_ns()
        if at_ns < self._alarm_ns:
            self._alarm_ns = at_ns
            self.schedule.at(at_ns, partial(self._ring, self.life, at_ns))

    def _ring(self, life: int, at_ns: int) -> None:
        if not self.is_alive or (life, at_ns) != (self.life, self._alarm_ns):
            return
        now_ns = self.schedule.now_ns
        self._alarm_ns = NEVER
        if self.wake_at_ns() > now_ns:
            self._set_alarm()
            return
        self._wakes = (now_ns, self._wakes[1] + 1 if self._wakes[0] == now_ns else 0)
        if self._wakes[1] > _WAKES_MAX:
            raise MachineFailed(f"{self.name} has woken up {_WAKES_MAX} times at one time")
        self.deliver(_WAKE)

    def later(self, delay_ns: float, action: Callable[[], None]) -> None:
        """Run an action after a delay, unless the process ends before."""
        life = self.life
        self.schedule.after(delay_ns, lambda: action() if self.is_in(life) else None)

    def is_in(self, life: int) -> bool:
        """Return whether the process with this number still runs."""
        return self.is_alive and self.life == life


class EdgeHost(_Process):
    """One edge. `lie` stands between its machine and its neighbours while it lies."""

    machine: EdgeMachine
    cache: Cache
    cached: tuple[str, ...] = ()  # its setting `cached_namespaces`
    outbox_bytes_max = OUTBOX_BYTES_DEFAULT
    outbox_keep_s = OUTBOX_KEEP_S
    run_rows_max = RUN_ROWS_MAX  # with fewer, a small store gets patches, too
    sync_ms = 2.0
    is_later_release = False
    has_reserve = True  # while its disk is full
    unstored_in: int | None = None  # the first life in which its disk was too full for a receipt

    def __init__(
        self,
        around: Surroundings,
        name: str,
        lan: str,
        place: Place,
        store: MemoryStore,
        secret: bytes,
        random: Random,
    ) -> None:
        super().__init__(around, name, f"wss://{name}:8789", lan, place)
        self.store = store
        self.secret = secret
        self.public_key = PrivateKey(secret).public_key
        self.random = random
        self.oscillator = Oscillator()
        self.clock_offset_ms = 0
        self.is_full = self._has_met_damage = False
        self.lie: Callable[[int, EdgeMessage], None] | None = None
        self.handle, self.perform, self.wake_at_ns = self._handle, self._perform, self._wake_at_ns
        self._unsynced: list[events.StoreBatch] = []
        self._waiting: dict[int, OnOutcome] = {}
        self._requests = self._booted_ns = 0

    def start(self) -> None:
        """Start the process. It reads its state from the disk."""
        self._begin_life()
        uptime_ns = 1 + int(self.random.random() * 3_600_000 * MS)
        self._booted_ns = self.oscillator.own_ns(self.schedule.now_ns) - uptime_ns
        settings = self.around.cluster.plan.settings
        read_at_start(self.store, summarize_edge, self.random)
        self._has_met_damage = False
        self.machine = EdgeMachine(
            summary=self.summary(),
            secret=self.secret,
            url=self.url,
            settings=settings,
            random=self.random,
            now=self.now(),
            cached=self.cached,
            outbox_bytes_max=self.outbox_bytes_max,
            outbox_keep_s=self.outbox_keep_s,
        )
        self.cache = Cache(self.deliver, self.later)
        self.deliver(_WAKE)

    def summary(self) -> EdgeSummary:
        """Return what the store has for a machine that starts."""
        with self.store.read() as txn:
            return summarize_edge(txn)

    def crash(self, others: Sequence[Endpoint], *, is_silent: bool) -> None:
        """End the process. Some of its batches reach the disk. `others` may have tunnels here."""
        self.around.network.take_down(self, others, is_silent=is_silent)
        unsynced, self._unsynced = self._unsynced, []
        for persist in unsynced[: self.random.randint(0, len(unsynced))]:
            self._store(persist.batch)
        waiting, self._waiting = self._waiting, {}
        for reply in waiting.values():
            reply(None)

    def now(self) -> Now:
        """Read the clocks. The monotonic one begins again at each start."""
        own_ns = self.oscillator.own_ns(self.schedule.now_ns)
        return Now(own_ns - self._booted_ns, EPOCH_MS + own_ns // MS + self.clock_offset_ms)

    def lag_ms(self) -> int:
        """Return the lag that the edge would report now."""
        self.deliver(_WAKE)
        return self.machine.lag_ms()

    def request(self, make_event: Callable[[int], EdgeEvent], reply: OnOutcome) -> None:
        """Pass on the request of a client. `reply` gets None if the process ends first."""
        self._requests += 1
        self._waiting[self._requests] = reply
        self.deliver(make_event(self._requests))

    def is_waiting(self, request: int) -> bool:
        """Return whether a client still waits for the reply to a request."""
        return request in self._waiting

    def _wake_at_ns(self) -> int:
        at_ns = self.machine.wake_at_ns
        return NEVER if at_ns >= NEVER else self.oscillator.true_ns(at_ns + self._booted_ns)

    def _handle(self, event: EdgeEvent) -> list[EdgeEffect]:
        return self.machine.handle(event, self.now())

    def _perform(self, effect: EdgeEffect | events.ServeFromCache) -> None:
        network = self.around.network
        match effect:
            case events.Transmit(links=links, message=message):
                self.transmit(links, message)
            case events.StoreBatch():
                self._unsynced.append(effect)
                if len(self._unsynced) == 1:
                    self._sync_soon()
            case events.ReadOutbox(bytes_max=bytes_max, after=after):
                self.unstored_in = self.unstored_in or self.life
                with on_damage(lambda: setattr(self, "_has_met_damage", True)):
                    with self.store.read_as_node() as txn:
                        writes = next_writes(txn, bytes_max, after)
                    self.deliver(events.OutboxRead(writes))
            case events.Dial():
                network.dial(self, effect)
            case events.CloseLink(link=link):
                network.close(self, link)
            case events.ServeSlice(link=link, request=request):
                with on_damage(lambda: None):
                    with self.store.read_as_node() as txn:
                        answer = serve_slice(txn, link, request)
                    self._perform(answer)
            case events.ServeFromCache(link=link):
                self.cache.serve(effect, partial(self.transmit, (link,)))
            case events.Fetched():
                self.cache.on_fetched(effect)
            case events.StillFetching(fetch=fetch):
                self.cache.extend(fetch)
            case Reply(request=number, outcome=outcome):
                self._waiting.pop(number)(outcome)
            case Notice():
                self.around.on_notice(self, effect)

    def transmit(self, links: tuple[int, ...], message: EdgeMessage) -> None:
        """Send a message of the machine."""
        if self.lie is None:
            for sent in as_later_release(message) if self.is_later_release else (message,):
                self.around.network.transmit(self, links, sent)
        else:
            for link in links:
                self.lie(link, message)

    def _sync_soon(self) -> None:
        self.later(self.sync_ms * (0.5 + self.random.random()) * MS, self._sync)

    def _sync(self) -> None:
        group, self._unsynced = self._unsynced, []
        results = [self._store(persist.batch) for persist in group]
        if self._has_met_damage:
            return  # the fault restarts the process
        for persist, result in zip(group, results, strict=True):
            failure = PersistFailed(persist.ticket, "the simulated disk is full")
            self.deliver(failure if result is None else events.Stored(persist.ticket, result))

    def _store(self, batch: AnyBatch) -> AnyResult | None:
        fits = not self.is_full or (batch.may_use_reserve and self.has_reserve)
        if self._has_met_damage or not fits:
            return None
        try:
            result = self.apply(batch)
        except StoreCorrupt:
            self._has_met_damage = True
            return None
        if isinstance(batch, OutboxBatch):
            self.around.on_outbox_stored(self, batch)
        else:
            self.around.on_stored(self, batch)
        return result

    def apply(self, batch: AnyBatch) -> AnyResult:
        """Apply a batch in one transaction."""
        short_runs = patch.object(key_range_hashes, "RUN_ROWS_MAX", self.run_rows_max)
        with self.store.write() as txn, short_runs:
            return apply_store_batch(txn, batch, is_full=self.is_full)


class PublisherHost(_Process):
    """The publisher of a member. It runs, and pauses, with the member's node process."""

    machine: PublisherMachine

    def __init__(self, around: Surroundings, member: Host, place: Place, random: Random) -> None:
        super().__init__(around, f"{member.name}.publisher", member.url, "", place)
        self.member = member
        self.random = random
        self.store = member.disk.store
        self.handle, self.perform, self.wake_at_ns = self._handle, self._perform, self._wake_at_ns
        self._member_life = 0
        self._late: list[events.PublisherEvent] = []

    def follow_member(self) -> None:
        """Start or end with the member, and tell the machine of its clock and its store."""
        member = self.member
        if self.is_alive and not self._has_member():
            self.around.network.take_down(self, (), is_silent=self.random.random() < 0.5)
        if not self.is_alive and member.is_alive:
            self.start()
        if self.is_alive and not member.is_paused:
            late, self._late = self._late, []
            for event in (self.clock(), *late):
                self.deliver(event)

    def start(self) -> None:
        """Start the process."""
        self._begin_life()
        self.machine = self.around.publisher_type(CLUSTER_KEY, self.random)
        self.store, self._member_life, self._late = self.member.disk.store, self.member.life, []

    def _has_member(self) -> bool:
        return self.member.is_alive and self.member.life == self._member_life

    def clock(self) -> MemberClock:
        """Return what the member knows of the cluster's clock, and of its own lag."""
        machine = self.member.machine
        now = self.member.now()
        assert isinstance(machine, MemberMachine), "the member runs"
        machine.shared.now = now
        if not machine.shared.clock.is_known:
            return MemberClock(0)
        since_ns = machine.readiness.behind_since_ns()
        since_ms = max(1, since_ns // MS) if since_ns < now.mono_ns else 0
        return MemberClock(machine.shared.clock_ms() - now.mono_ns // MS, since_ms)

    def _wake_at_ns(self) -> int:
        at_ns, member = self.machine.wake_at_ns, self.member
        if at_ns >= NEVER or member.is_paused or self._late or not self._has_member():
            return NEVER
        return member.oscillator.true_ns(at_ns + member.booted_ns)

    def _handle(self, event: events.PublisherEvent) -> list[PublisherEffect]:
        if self.member.is_paused or self._late or not self._has_member():
            self._late.append(event)
            return []
        with on_damage(self._end_process), self.store.read_as_node() as txn:
            return self.machine.handle(event, self.member.now(), txn)
        return []

    def _end_process(self) -> None:
        self._member_life = 0  # so `follow_member` starts it again

    def _perform(self, effect: PublisherEffect) -> None:
        network, member = self.around.network, self.member
        match effect:
            case events.Transmit(links=links, message=message):
                network.transmit(self, links, message)
            case events.CloseLink(link=link):
                network.close(self, link)
            case events.ServeFromCache():
                self.later(
                    self.random.random() ** 3 * SLICE_WAIT_MS * MS, partial(self._serve, effect)
                )
            case events.Submit(edge="") if effect.operations:
                self.around.cluster.write(member, *effect.operations)
            case events.Submit():
                member.request(
                    lambda number: Write(
                        request=number,
                        operations=effect.operations,
                        deadline_ns=effect.deadline_ns,
                        acknowledge=effect.acknowledge,
                    ),
                    self._reply_to(effect.request),
                )
            case StageChunk():
                staged = replace(effect, upload=effect.upload + _UPLOADS_FROM)
                member.request(
                    lambda number: replace(staged, request=number), self._reply_to(effect.request)
                )
            case EndUpload(upload=upload):
                member.deliver(EndUpload(upload + _UPLOADS_FROM))
            case Notice():
                self.around.on_notice(self, effect)

    def _serve(self, effect: events.ServeFromCache) -> None:
        around, request = self.around, effect.request
        answer = slice_of(request, b"" if around.bucket_faults else around.bucket[request.chunk])
        if "fails" in around.bucket_faults:
            answer = refusal_of(request, "the bucket cannot be read")
        around.network.transmit(self, (effect.link,), answer)

    def _reply_to(self, request: int) -> OnOutcome:
        def reply(outcome: Outcome | None) -> None:
            event = Reply(request, outcome or unknown("the node process has ended"))
            self.later(0, lambda: self.deliver(event))

        return reply
