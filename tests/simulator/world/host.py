"""A simulated host: one member's process on virtual time. It drives the real member machine.

Decides: how effects are performed, what a crash leaves on the disk, and how a process restarts.
Keeps true: the host's part of the contract in `kvp2p/core/member/events.py`. Effects are performed
in order. Timers fire once. A `Serve` or a `Judge` is answered from a new transaction. A process
that has ended receives nothing. If the machine raises an exception or breaks an invariant, the run
ends.
In and out: events from the network, the disk and clients in; effects out. A crash ends the process.
Its disk, identity and clocks stay.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Protocol
from unittest.mock import patch

from msgspec import structs

from kvp2p.core.data.messages import ChunkPull, Member, Message, Pull, SnapshotRequest
from kvp2p.core.data.operations import Outcome
from kvp2p.core.errors import RowsLost, StoreCorrupt
from kvp2p.core.ids import DISK_BYTES, DiskId, NamespaceId, NodeId, Now
from kvp2p.core.limits import CHUNK_PART_BYTES, IDEMPOTENCY_DIRECT_S
from kvp2p.core.member.events import (
    Connect,
    Disconnect,
    Effect,
    Event,
    Judge,
    Judged,
    Notice,
    Persist,
    Persisted,
    PersistFailed,
    Reply,
    Send,
    Serve,
    SetTimer,
    Start,
    StopDialling,
    TimerFired,
)
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.member.raft.election import Election
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.member.shared_state import SharedState
from kvp2p.core.state import judge_idempotent
from kvp2p.core.state.apply import summarize
from kvp2p.core.state.batches import Batch, BatchResult
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.core.state.judge import Judgement, WriteGroup, judge
from kvp2p.core.state.namespace_table import NamespaceCache
from kvp2p.core.state.serving.requests import serve
from kvp2p.core.state.serving.snapshots import next_snapshot_request
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.listing import Page, page_of
from kvp2p.store.reads.watch import EventGroup, Watch
from scripts.programs.cluster.bit_flips import Flip
from tests.simulator.observers.store_inspection import is_namespace_shown
from tests.simulator.trace import Trace, show_batch, show_event, show_outcome
from tests.simulator.world.clocks import Oscillator
from tests.simulator.world.damaged_file import DamagedFile
from tests.simulator.world.disk import Disk
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.network import Network
from tests.simulator.world.virtual_time import MS, Schedule

EPOCH_MS = 1_790_000_000_000  # wall clocks start on a day in 2026
CHECK_EVERY = 16  # number of events between two checks of the machine's invariants
RESTART_MS = 100  # as the supervisor waits


class MachineFailed(Exception):
    """A member machine raised an exception, or its check failed. `__cause__` is the exception."""


@contextmanager
def on_damage(end_process: Callable[[], None]) -> Iterator[None]:
    """End a process that meets a damaged record. A lost row must not end one: it may last."""
    try:
        yield
    except RowsLost as error:
        raise MachineFailed("a lost row has ended a process") from error
    except StoreCorrupt:
        end_process()


def read_at_start[T](store: MemoryStore, read: Callable[[ReadTransaction], T], random: Random) -> T:
    """Salvage a store if that is due, and read it. Start again if that read meets damage."""
    while True:
        try:
            if store.file is not None:
                store.salvage_if_due(DiskId(random.randbytes(DISK_BYTES)))
        except Exception as error:
            raise MachineFailed(f"the salvage: {type(error).__name__}: {error}") from error
        with on_damage(lambda: None), store.read_as_node() as txn:
            return read(txn)


class Machine(Protocol):
    """The interface of a member machine. Observers read its state in `shared`."""

    @property
    def shared(self) -> SharedState: ...

    @property
    def election(self) -> Election: ...

    def handle(self, event: Event, now: Now) -> list[Effect]: ...

    def check(self) -> None: ...


class Observer(Protocol):
    """Receives reports of what hosts do. The `Recorder` of a run implements it."""

    def on_applied(self, host: Host, batch: Batch, result: BatchResult) -> None: ...

    def on_notice(self, host: Host, notice: Notice) -> None: ...

    def on_handled(self, host: Host, event: Event, effects: Sequence[Effect]) -> None: ...


@dataclass(frozen=True, slots=True)
class World:
    """What all hosts of a run share."""

    schedule: Schedule
    network: Network
    trace: Trace
    observer: Observer


class Host:
    """One node. `life` counts the starts of its process."""

    schedule_type = Schedule
    network_type = Network

    def __init__(
        self,
        world: World,
        member: Member,
        disk: Disk,
        settings: ReplicaSettings,
        random: Random,
        seeds: tuple[str, ...] = (),
    ) -> None:
        self.world = world
        self.node: NodeId = member.node
        self.name = member.name
        self.url = member.mesh_url
        self.member = member
        self.disk = disk
        disk.on_applied = partial(world.observer.on_applied, self)
        disk.on_damage = self.end_at_damage
        self.settings = settings
        self.random = random
        self.seeds = seeds
        self._namespaces = NamespaceCache()
        self.clock_offset_ms = 0
        self.oscillator = Oscillator()
        self.chunk_part_bytes = CHUNK_PART_BYTES
        self.direct_record_s = IDEMPOTENCY_DIRECT_S  # with less, records expire during a run
        self.queue_messages_max = world.network.profile.queue_messages_max
        self.life = 0
        self.worked_at_ns = 0  # when it last handled an event while its disk took writes
        self.is_alive = False
        self.events_handled = 0
        self.machine: Machine | None = None
        self._boot_ns = 0
        self.started_ns = 0  # when the process started, by its own monotonic clock
        self._next_request = 1
        self._waiting: dict[int, Callable[[Outcome | None], None]] = {}
        # events that wait while the process is paused; None if it is not paused
        self._late: list[Event] | None = None
        self._effects: deque[Effect] = deque()  # the first one is being performed

    # --- the process

    def start(self) -> None:
        """Start the process. It reads its state from the disk."""
        assert not self.is_alive, "a node has one process"
        self.life += 1
        self.is_alive = True
        self._boot_ns = self.world.schedule.now_ns - 1 - int(self.random.random() * 3_600_000 * MS)
        self.started_ns = self.now().mono_ns
        summary = read_at_start(self.disk.store, summarize, self.random)
        known = [member.incarnation for member in summary.members if member.node == self.node]
        # The incarnation must grow even if the disk was replaced by an older copy, which does not
        # know the last incarnation. So `member` keeps that number too. A real node uses the clock
        # of the operating system instead.
        self.member = structs.replace(
            self.member, incarnation=max([self.member.incarnation, *known]) + 1
        )
        self.machine = self.make_machine()
        self.deliver(Start(summary, self.member, self.seeds))

    def make_machine(self) -> Machine:
        return MemberMachine(self.settings, self.random, self.chunk_part_bytes)

    def crash(self, share_kept: float, notice_ms: float) -> None:
        """End the process at once.

        `share_kept` is explained at `Disk.crash`. Peers notice the crash within `notice_ms`.
        Clients that wait for an outcome get None.
        """
        assert self.is_alive, "only a living process can crash"
        self.is_alive = False
        self.machine = None
        self._late = None
        self._effects = deque()
        kept, lost = self.disk.crash(share_kept)
        self.note(f"crash: {len(kept)} batches in flight reached the disk, {len(lost)} are lost")
        self.on_crashed(kept, lost)
        self.world.network.host_down(self, notice_ms)
        waiting, self._waiting = self._waiting, {}
        for reply in waiting.values():
            reply(None)

    def on_flipped(self, file: DamagedFile, flip: Flip) -> None:
        """Trace a flipped bit. Planted bugs override this method to hide it from the checksums."""
        self.note(f"flipped: {flip}")

    def end_at_damage(self) -> None:
        """End the process because its store is damaged, and start it again."""
        self.note("damage ends the process")
        self.crash(share_kept=0.0, notice_ms=5.0)
        life = self.life
        self.world.schedule.after(
            RESTART_MS * MS, lambda: self.start() if self.life == life else None
        )

    def on_crashed(self, kept: list[Batch], lost: list[Batch]) -> None:
        """Do nothing. Planted bugs override this method to change what a crash leaves on the disk.

        The batches `kept` have reached the disk, the batches `lost` have not.
        """

    def pause(self) -> None:
        """Stop the process as SIGSTOP does. Its events wait until `resume`."""
        self.note("pause")
        self._late = []

    def resume(self) -> None:
        """Continue a paused process.

        It receives all waiting events at once. Its clocks have not stopped during the pause.
        """
        late, self._late = self._late, None
        life = self.life
        self.note(f"resume after {len(late or ())} events")
        for event in late or ():
            if self.is_alive and self.life == life:
                self.deliver(event)

    @property
    def is_paused(self) -> bool:
        return self._late is not None

    # --- clients of this node

    def request(
        self, make_event: Callable[[int], Event], reply: Callable[[Outcome | None], None]
    ) -> None:
        """Pass a client's request to the machine.

        `make_event` returns the event for a request number. `reply` gets the outcome, or None if
        the process ends first.
        """
        request, self._next_request = self._next_request, self._next_request + 1
        self._waiting[request] = reply
        self.deliver(make_event(request))

    @property
    def serves(self) -> bool:
        """Return whether this node's process runs, leads and takes writes."""
        if self.machine is None or self.is_paused:
            return False
        self.machine.shared.now = self.now()
        return self.machine.election.serves

    # --- clocks

    @property
    def booted_ns(self) -> int:
        """Return the oscillator's time when this process's monotonic clock was zero.

        The monotonic clock is the oscillator's time minus this value.
        """
        return self.oscillator.own_ns(self._boot_ns)

    def now(self) -> Now:
        """Read the monotonic clock and the wall clock of this node. The monotonic clock begins
        again at each start of the process.
        """
        now_ns = self.world.schedule.now_ns
        own_ns = self.oscillator.own_ns(now_ns)
        return Now(own_ns - self.booted_ns, EPOCH_MS + own_ns // MS + self.clock_offset_ms)

    # --- the machine

    def deliver(self, event: Event) -> None:
        """Let the machine handle an event, and perform its effects."""
        machine = self.machine
        assert machine is not None, "a process that has ended receives no events"
        if self._late is not None:
            self._late.append(event)
            return
        self.count_event()
        self.note(f"< {show_event(event)}")
        try:
            effects = machine.handle(event, self.now())
        except Exception as error:
            raise MachineFailed(
                f"{self.name} at {type(event).__name__}: {type(error).__name__}: {error}"
            ) from error
        if self.events_handled % CHECK_EVERY == 0:
            self.check()
        self.world.observer.on_handled(self, event, effects)
        # A client that gets a reply may send its next request at once. The effects of that request
        # must not overtake those that are left.
        queue = self._effects
        is_nested = bool(self._effects)
        queue += effects
        while queue and queue is self._effects and not is_nested:
            self.perform(queue[0])
            queue.popleft()

    def count_event(self) -> None:
        """Record that the machine handles an event."""
        self.events_handled += 1
        now_ns = self.world.schedule.now_ns
        if not self.disk.is_full and self.disk.stalled_until_ns <= now_ns:
            self.worked_at_ns = now_ns

    def check(self) -> None:
        """Let the machine check its invariants."""
        assert self.machine is not None, "only a running process can be checked"
        try:
            self.machine.check()
        except AssertionError as error:
            raise MachineFailed(f"{self.name} in its check: {error}") from error

    def perform(self, effect: Effect) -> None:
        match effect:
            case Send(peer=peer, message=message):
                self.world.network.send(self, peer, message)
            case SetTimer(token=token, at_ns=at_ns):
                true_ns = self.oscillator.true_ns(at_ns + self.booted_ns)
                self.world.schedule.at(true_ns, self._in_this_life(TimerFired(token)))
            case Persist(ticket=ticket, batch=batch):
                self.persist(ticket, batch)
            case Reply(request=request, outcome=outcome):
                self.note(f"> Reply {request} {show_outcome(outcome)}")
                self._waiting.pop(request)(outcome)
            case Serve(peer=peer, request=request):
                self._serve(peer, request)
            case Judge(group=group):
                self._judge_soon(group)
            case Connect(url=url):
                self.world.network.connect(self, url)
            case StopDialling(node=node):
                self.world.network.stop_dialling(self, node)
            case Disconnect(peer=peer, reason=reason):
                self.note(f"> Disconnect {peer.hex()[:4]} {reason}")
                self.world.network.disconnect(self, peer, reason)
            case Notice():
                self.note(f"> Notice {effect.kind} {effect.fields}")
                self.world.observer.on_notice(self, effect)

    def persist(self, ticket: int, batch: Batch) -> None:
        """Pass a batch to the disk."""
        self.note(f"> Persist {ticket} {show_batch(batch)}")
        self.disk.submit(ticket, batch, self.on_persisted, self.on_persist_failed)

    def after_each_batch(self, look: Callable[[Batch], None]) -> None:
        """Call `look` right after each transaction of this node's store."""
        earlier = self.disk.on_applied

        def on_applied(batch: Batch, result: BatchResult) -> None:
            earlier(batch, result)
            look(batch)

        self.disk.on_applied = on_applied

    def on_persisted(self, ticket: int, batch: Batch, result: BatchResult) -> None:
        """Report a durable batch to the machine."""
        self.deliver(Persisted(ticket, result))

    def on_persist_failed(self, ticket: int) -> None:
        """Report to the machine that a batch did not fit on the disk."""
        self.deliver(PersistFailed(ticket, "the simulated disk is full"))

    def _in_this_life(self, event: Event) -> Callable[[], None]:
        life = self.life

        def deliver() -> None:
            if self.is_alive and self.life == life:
                self.deliver(event)

        return deliver

    def _judge_soon(self, group: WriteGroup) -> None:
        life = self.life

        def answer() -> None:
            if self.is_alive and self.life == life:
                with on_damage(self.end_at_damage):
                    with self.disk.store.read_as_node() as txn:
                        judgement = self.judge(txn, group)
                    self.deliver(Judged(group, judgement))

        # Other events may come first, and batches may become durable meanwhile.
        self.world.schedule.after(self.random.random() ** 4 * MS, answer)

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        """Judge a group of writes. `txn` is an open transaction."""
        if self.direct_record_s == IDEMPOTENCY_DIRECT_S:
            return judge(txn, group, self._namespaces)
        with patch.object(judge_idempotent, "IDEMPOTENCY_DIRECT_S", self.direct_record_s):
            return judge(txn, group, self._namespaces)

    def _serve(self, peer: NodeId, request: Pull | SnapshotRequest | ChunkPull) -> None:
        link = self.world.network.link_number(self, peer)

        def answer() -> None:
            if (
                link is not None
                and self.is_alive
                and link == self.world.network.link_number(self, peer)
            ):
                messages = []
                with on_damage(self.end_at_damage), self.disk.store.read_as_node() as txn:
                    messages = list(self.answer(txn, request))
                self._send_next(link, peer, messages, next_snapshot_request(request, messages))

        self.world.schedule.after(self.random.random() * 2 * MS, answer)

    def answer(
        self, txn: ReadTransaction, request: Pull | SnapshotRequest | ChunkPull
    ) -> Iterator[Message]:
        """Yield the messages that answer a peer's request. `txn` is an open transaction."""
        return serve(txn, request)

    def _send_next(
        self, link: int, peer: NodeId, messages: list[Message], rest: SnapshotRequest | None
    ) -> None:
        """Send the rest of an answer, one message per millisecond, until the link ends. Then answer
        the request `rest`, if there is one.

        While the queue of the link is full, wait longer.
        """
        network = self.world.network
        if not messages or not self.is_alive or link != network.link_number(self, peer):
            return
        has_room = network.has_room(self, peer, messages[0])
        if has_room:
            network.send(self, peer, messages[0])
        later = messages[has_room:]
        if later:
            self.world.schedule.after(
                MS if has_room else 20 * MS, lambda: self._send_next(link, peer, later, rest)
            )
        elif rest is not None:
            self._serve(peer, rest)

    # --- gateways: they read the disk whether or not the process runs

    def read_row(self, txn: ReadTransaction, namespace: NamespaceId, key: bytes) -> bytes | None:
        """Return the row that readers see at a key. It may be a tombstone or an expired value."""
        return shown_row(txn, namespace, key) if is_namespace_shown(txn, namespace) else None

    def list_page(
        self,
        txn: ReadTransaction,
        namespace: NamespaceId,
        prefix: bytes,
        limit: int,
        cursor: str | None,
        now: Callable[[], float],
    ) -> Page:
        """Return a page of a list of keys."""
        return page_of(txn, namespace, prefix, limit, cursor, now)

    def open_watch(
        self, namespace: NamespaceId, prefix: bytes, after: str | None, step_rows: int
    ) -> Watch:
        """Return the watch of a client that connects. `after` is the text of its position."""
        return Watch(namespace, prefix, after, step_rows=step_rows)

    def read_watch(self, watch: Watch, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        """Return the next events of a watch."""
        return watch.read(txn, now_s)

    def note(self, text: str) -> None:
        """Add a line about this host to the trace."""
        self.world.trace.add(self.world.schedule.now_ns, f"{self.name} {text}")
