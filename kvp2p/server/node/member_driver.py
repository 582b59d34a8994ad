"""Runs the member machine: the event loop that connects it to links, disk, timers and clients.

The machine does no I/O (sans-IO), so that the simulator can run the same code. It takes an event,
and returns *effects*, such as "send this message" or "store this batch". Here one task passes the
events from an inbox to the machine, and performs the effects in order. A thread writes the batches
(`store_writer.py`), so the task never waits for a sync. Their results come back as events.

Keeps true:
* Everything that `core/member/events.py` demands of the host of a member machine.
* The inbox has a limited size [I9]. Events of peers and local clients wait until it has room
  (backpressure). Results of the store and timers do not wait, because the machine itself limits
  their number.
In and out: events from links, local processes, the store thread and timers in; messages, batches
and replies out. A failed link becomes a `PeerDown` event. An error of the driver or of the store
thread ends the node process.
"""

import heapq
import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import structlog
import trio

from kvp2p.core.data.messages import (
    Ack,
    Append,
    ChunkPull,
    Forward,
    ForwardOutcome,
    Member,
    Message,
    Pull,
    SnapshotRequest,
)
from kvp2p.core.data.operations import Acknowledge, Operation, Outcome, Tokens
from kvp2p.core.data.row import ChunkId, is_value
from kvp2p.core.data.system_rows import removed_key
from kvp2p.core.errors import LinkClosed, StoreFull
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId, Now, Version
from kvp2p.core.limits import STORE_REQUESTS_PER_PEER_MAX
from kvp2p.core.member.events import (
    Await,
    Connect,
    CopyFound,
    Disconnect,
    DocumentFound,
    Effect,
    EndUpload,
    Event,
    ForceLeader,
    ForgetJournal,
    Judge,
    Judged,
    MakeDocument,
    MoveLeader,
    Notice,
    PeerDown,
    PeerUp,
    Persist,
    Persisted,
    PersistFailed,
    Received,
    Rejoin,
    RepairStore,
    Reply,
    Send,
    SendFailed,
    Serve,
    SetTimer,
    StageChunk,
    Start,
    Stop,
    StopDialling,
    TimerFired,
    Write,
)
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import apply_batch, summarize
from kvp2p.core.state.batches import Batch, BatchResult
from kvp2p.core.state.judge import judge
from kvp2p.core.state.namespace_table import NamespaceCache
from kvp2p.core.state.serving.requests import serve
from kvp2p.core.state.serving.snapshots import next_snapshot_request
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import voters_of
from kvp2p.net.clocks import MONOTONIC_CLOCK, MonotonicClock, WallClock
from kvp2p.server.node.store_writer import Store, StoreWriter

INBOX_EVENTS_MAX: Final = 8_192
# Events of one peer that may wait in the inbox. So if a peer floods this node, at most this many of
# its events are ahead of those of other peers and local clients. Guess: what the replica handles in
# two batches of events.
INBOX_EVENTS_PER_PEER_MAX: Final = 128

MS = 1_000_000
_EVENT_BATCH_MAX = 64  # events handled before other tasks run; guess
_STEPS_OF_A_WRITE = frozenset((Write, Forward, Judged, Append, Ack, ForwardOutcome))
OutcomeCallback = Callable[[Outcome], None]
BatchOutcome = BatchResult | StoreFull
Results = Sequence[tuple[int, BatchOutcome]]
_StoreRequest = Pull | SnapshotRequest | ChunkPull

log = structlog.get_logger("kvp2p.replica")


class LinkPort(Protocol):
    """The interface to a peer's link that the driver needs."""

    def queue(self, message: Message) -> bool:
        """Queue a message. Return False if its lane is full or the link has ended. A Forward that
        is still queued at its deadline is never sent.
        """
        ...

    def flush(self) -> None:
        """Send the queued messages, now or as soon as possible."""
        ...

    async def send(self, message: Message) -> None:
        """Wait for room and queue a message. Raises LinkClosed when the link ends."""
        ...


class MeshPort(Protocol):
    """The interface to the mesh that the driver needs."""

    def connect(self, node: NodeId | None, url: str) -> None: ...

    def stop_dialling(self, node: NodeId) -> None: ...

    def disconnect(self, peer: NodeId, reason: str) -> None: ...


class MemberDriver:
    """Runs the member machine of one node, and performs its effects.

    A simulation replaces `machine`, `writer` and `monotonic_clock` before it calls `run`.
    """

    def __init__(
        self,
        store: Store,
        settings: ReplicaSettings,
        me: Member,
        seeds: tuple[str, ...],
        wall_clock: WallClock | None = None,
    ) -> None:
        self.store = store
        self.wall_clock = wall_clock or WallClock()
        self.monotonic_clock: MonotonicClock = MONOTONIC_CLOCK
        self.machine = MemberMachine(settings, random.SystemRandom())
        self.writer: Writer = StoreWriter(store, apply_batch, self._on_results)
        self.dialler: MeshPort | None = None  # set by the node before `run`
        # Called after each batch of events. In one batch the machine handles up to _EVENT_BATCH_MAX
        # events.
        self.on_events_handled: Callable[[], None] = lambda: None
        # Called before a group is judged, so that the replies made so far need not wait for that.
        self.on_judging: Callable[[], None] = lambda: None
        self.on_document: Callable[[MakeDocument | DocumentFound], None] = lambda _: None
        # Set by each event that is not an ordinary step of a write. The reader resets it.
        self.has_news = True
        self.messages_dropped = 0
        self._slept_ns = 0
        self._me = me
        self._seeds = seeds
        self._namespaces = NamespaceCache()
        self._inbox: deque[Event] = deque()
        self._inbox_counts: dict[NodeId, int] = {}  # messages in the inbox, for each peer
        self._arrivals = trio.lowlevel.ParkingLot()
        self._room = trio.lowlevel.ParkingLot()
        self._timers: list[tuple[int, int]] = []
        self._needed_timers: set[int] = set()  # the tokens in `_timers` that were not replaced
        self._alarm = trio.CancelScope()  # its deadline wakes `_run_timers`
        self._alarm_ns: int | None = None  # that deadline by the monotonic clock
        # The link to each peer. It changes only when the machine handles PeerUp and PeerDown, so
        # that the machine and the driver always agree on which links exist.
        self._links: dict[NodeId, LinkPort] = {}
        self._unflushed: dict[LinkPort, None] = {}
        # one link for each PeerUp event in the inbox, in the same order
        self._new_links: deque[LinkPort] = deque()
        # The requests of each peer for stored data, in two queues: one for chunks (with True in its
        # key) and one for all others. So other requests never wait for a large value.
        self._store_requests: dict[tuple[NodeId, bool], deque[_StoreRequest]] = {}
        self._callbacks: dict[int, OutcomeCallback] = {}
        self._next_request = 1
        self._next_upload = 1
        self._has_started = False  # a peer may send messages before the machine has started
        self._failure: Exception | None = None
        self._nursery: trio.Nursery | None = None

    # --- events from outside. Requests of local processes are only added to the inbox. After the
    # last one the caller must call `handle_events`, or they wait until something else happens.

    async def post(self, event: Event) -> None:
        """Wait until the inbox has room, then add an event other than `Received`."""
        await self._wait_for_room()
        self._post(event)

    async def _wait_for_room(self) -> None:
        while len(self._inbox) >= INBOX_EVENTS_MAX:
            self._arrivals.unpark()  # `run` may not know of the latest local requests
            await self._room.park()

    async def write(
        self,
        operations: tuple[Operation, ...],
        deadline_ns: int,
        callback: OutcomeCallback,
        acknowledge: Acknowledge = Acknowledge.DEFAULT,
        tokens: Tokens = (),
    ) -> None:
        """Submit a local client's write. `callback` is called once, with the outcome."""
        await self._wait_for_room()
        request = self._register(callback)
        self._inbox.append(Write(request, operations, deadline_ns, acknowledge, tokens))

    async def await_version(
        self, version: Version, deadline_ns: int, callback: OutcomeCallback
    ) -> None:
        """Call `callback` when the write with this version is visible here, or at the deadline."""
        await self._wait_for_room()
        self._inbox.append(Await(self._register(callback), version, deadline_ns))

    async def stage_chunk(
        self,
        upload: int,
        chunk: ChunkId,
        content: bytes,
        callback: OutcomeCallback,
        *,
        is_for_bucket: bool = False,
    ) -> None:
        """Store a chunk of a local client's value. `callback` is called when the chunk is durable
        or refused.
        """
        await self._wait_for_room()
        request = self._register(callback)
        self._inbox.append(StageChunk(request, upload, chunk, content, is_for_bucket))

    async def rejoin(self, peer: NodeId, callback: OutcomeCallback) -> None:
        """Change to the epoch of a peer. `callback` is called with the outcome."""
        await self._wait_for_room()
        self._inbox.append(Rejoin(self._register(callback), peer))

    async def forget_journal(self, upto: Version, callback: OutcomeCallback) -> None:
        """Remove rows from the journal. `callback` is called with the outcome."""
        await self._wait_for_room()
        self._inbox.append(ForgetJournal(self._register(callback), upto))

    async def repair(self, callback: OutcomeCallback) -> None:
        """Repair the store. `callback` is called when the repair has begun, or is refused."""
        await self._wait_for_room()
        self._inbox.append(RepairStore(self._register(callback)))

    async def force_leader(self, callback: OutcomeCallback) -> None:
        """Make this node the leader and only voter. `callback` is called with the outcome."""
        await self._wait_for_room()
        self._inbox.append(ForceLeader(self._register(callback)))

    async def move_leader(self, successor: NodeId, callback: OutcomeCallback) -> None:
        """Hand over the leadership to another member. `callback` is called with the outcome."""
        await self._wait_for_room()
        self._inbox.append(MoveLeader(self._register(callback), successor))

    def new_upload(self) -> int:
        """Return an upload number that this process has not used before."""
        upload, self._next_upload = self._next_upload, self._next_upload + 1
        return upload

    def end_upload(self, upload: int) -> None:
        """Tell the machine that an upload has ended, so that it can remove unused chunks.

        This method cannot wait for room in the inbox, because it is also called during the clean-up
        of a connection. It cannot flood the inbox, because each upload ends only once.
        """
        self._post(EndUpload(upload))

    def name_of(self, peer: NodeId) -> str:
        """Return the name of a peer, or its id while the name is unknown."""
        # A peer may open a link before `run` has started the machine.
        members = getattr(self.machine, "members", None)
        return peer.hex() if members is None else members.name_of(peer)

    async def on_link_up(self, peer: NodeId, link: LinkPort) -> None:
        """Report a new link to the machine as a PeerUp event.

        No message is sent on the link before the machine has handled this event. By then the
        machine has also handled the end of the previous link.
        """
        await self._wait_for_room()
        self._new_links.append(link)
        self._post(PeerUp(peer))

    async def on_link_down(self, peer: NodeId, reason: str) -> None:
        await self.post(PeerDown(peer, reason))

    async def on_copy(
        self, node: NodeId, addresses: tuple[str, str], refused_by: NodeId | None
    ) -> bool:
        """Report to the machine that two processes run with one node id.

        Return False for a claim of a removed member. Otherwise it could stop the leader.
        """
        # A peer may refuse this node before `run` has started the machine.
        shared = getattr(self.machine, "shared", None)
        if shared is not None and refused_by in shared.removals:
            return False
        await self.post(CopyFound(node, addresses, refused_by))
        return True

    async def on_messages(self, peer: NodeId, messages: Sequence[Message]) -> None:
        """Put a peer's messages into the inbox, and wait until it has room for them.

        The peer gets credit for the messages only after this call. So it cannot send faster than
        the machine works.
        """
        for message in messages:
            await self._wait_for_room()
            while self._inbox_counts.get(peer, 0) >= INBOX_EVENTS_PER_PEER_MAX:
                self._arrivals.unpark()
                await self._room.park()
            self._add_message(peer, message)
        self.handle_events()

    def offer_messages(self, peer: NodeId, messages: Sequence[Message]) -> bool:
        """Do what `on_messages` does, or return False if the inbox lacks room for all messages."""
        if (
            len(self._inbox) + len(messages) > INBOX_EVENTS_MAX
            or self._inbox_counts.get(peer, 0) + len(messages) > INBOX_EVENTS_PER_PEER_MAX
        ):
            return False
        for message in messages:
            self._add_message(peer, message)
        self.handle_events()
        return True

    def _add_message(self, peer: NodeId, message: Message) -> None:
        self._inbox.append(Received(peer, message))
        self._inbox_counts[peer] = self._inbox_counts.get(peer, 0) + 1

    async def stop(self, patience_s: float) -> None:
        """Refuse new writes, and wait until all accepted writes are durable and answered, but not
        longer than `patience_s`.

        This includes forwarded writes, writes in transit, and held replies. If this node leads,
        also wait until another voter does.
        """
        with trio.move_on_after(patience_s):
            await self.post(Stop())
            is_busy = True
            while is_busy:
                is_busy = bool(
                    self._inbox
                    or self._callbacks
                    or self.machine.transit
                    or self.machine.shared.batches_in_flight()
                    or self.machine.election.handover.is_in_progress
                )
                # Also sleep after the last answer, so that it can be sent before this process ends.
                await trio.sleep(0.01)

    def now(self) -> Now:
        """Read the monotonic clock and the wall clock."""
        reading = self.monotonic_clock.read()
        # `read` may underestimate how long the machine has slept, so keep the greatest reading.
        self._slept_ns = max(self._slept_ns, reading.slept_ns)
        return Now(reading.mono_ns, self.wall_clock.now_ms(), self._slept_ns // MS)

    def _register(self, callback: OutcomeCallback) -> int:
        request, self._next_request = self._next_request, self._next_request + 1
        self._callbacks[request] = callback
        return request

    def _post(self, event: Event) -> None:
        self._inbox.append(event)
        if self._arrivals:
            self._arrivals.unpark()

    def _on_results(self, outcomes: Results) -> None:
        self._inbox.extend(_result_of(ticket, outcome) for ticket, outcome in outcomes)
        self.handle_events()

    def on_batch_done(self, ticket: int, outcome: BatchOutcome) -> None:
        """Put the result of a batch into the inbox. `run` will handle it."""
        self._post(_result_of(ticket, outcome))

    # --- the actor

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Start the machine from the store, and run it until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await nursery.start(self.writer.run)
            with self.store.read() as txn:
                summary = summarize(txn)
            self._handle(Start(summary, self._me, self._seeds), self.now())
            self._has_started = True
            task_status.started()
            nursery.start_soon(self._run_timers)
            while True:
                if self._inbox:
                    await trio.lowlevel.checkpoint()
                else:
                    await self._arrivals.park()
                self.handle_events()
                if self._failure is not None:
                    raise self._failure

    def handle_events(self) -> None:
        """Handle the events in the inbox, up to _EVENT_BATCH_MAX.

        The task `run` does this whenever there are events. Code that has added events may call it
        too, to save a scheduler round. That is a tenth of the time of a write.
        Errors are not raised here, but by `run`: they concern the node, not the caller.
        """
        if self._failure is not None or not self._has_started:
            return
        try:
            # Read the clocks only once. That is enough, because all events from outside
            # happened before this reading.
            now = self.now()
            while self._timers and self._timers[0][0] <= now.mono_ns:
                token = heapq.heappop(self._timers)[1]
                self._needed_timers.discard(token)
                self._inbox.append(TimerFired(token))
            for _ in range(_EVENT_BATCH_MAX):
                if not self._inbox:
                    break
                self._handle(self._inbox.popleft(), now)
            while self._unflushed:
                self._unflushed.popitem()[0].flush()
            self.on_events_handled()
            self._set_alarm()
            if self._room:
                self._room.unpark_all()
        except Exception as error:  # noqa: BLE001  `run` raises it
            self._failure = error
        if self._inbox or self._failure is not None:
            self._arrivals.unpark()

    async def _run_timers(self) -> None:
        """Wake up for timers that become due while nothing else happens."""
        while True:
            self._alarm = trio.CancelScope()
            self._alarm_ns = None
            with self._alarm:
                self._set_alarm()
                await trio.sleep_forever()
            self.handle_events()

    def _set_alarm(self) -> None:
        """Set the alarm to the first timer that the machine still needs. This wakes no task."""
        timers = self._timers
        while timers and timers[0][1] not in self._needed_timers:
            heapq.heappop(timers)
        if timers and timers[0][0] != self._alarm_ns:
            self._alarm_ns = timers[0][0]
            left_ns = self._alarm_ns - self.monotonic_clock.mono_ns()
            self._alarm.deadline = trio.current_time() + left_ns / 1e9

    def _handle(self, event: Event, now: Now) -> None:
        match event:
            case Received():
                peer = event.peer
                self._inbox_counts[peer] -= 1
                if not self._inbox_counts[peer]:
                    del self._inbox_counts[peer]
            case PeerUp(peer=peer):
                self._links[peer] = self._new_links.popleft()
            case PeerDown(peer=peer):
                # Remove the link only now, when the machine learns that it has ended. Otherwise a
                # message that the machine meant for this link could be sent on the next one [I10].
                self._links.pop(peer, None)
                self._store_requests.pop((peer, False), None)
                self._store_requests.pop((peer, True), None)
            case _:
                pass
        self.has_news = self.has_news or not _is_step_of_a_write(event)
        for effect in self.machine.handle(event, now):
            self._perform(effect)

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Send(peer=peer, message=message):
                self._send(peer, message)
            case Persist(ticket=ticket, batch=batch):
                self.writer.submit(ticket, batch)
            case Judge(group=group):
                self.on_judging()
                with self.store.read() as txn:
                    self._inbox.append(Judged(group, judge(txn, group, self._namespaces)))
            case Reply(request=request, outcome=outcome):
                self._callbacks.pop(request)(outcome)
            case SetTimer():
                heapq.heappush(self._timers, (effect.at_ns, effect.token))
                self._needed_timers.add(effect.token)
                self._needed_timers.discard(effect.replaces)
            case Serve(peer=peer, request=store_request):
                self._queue_request(peer, store_request)
            case MakeDocument() | DocumentFound():
                self.on_document(effect)
            case Notice(kind=kind, level=level, fields=fields):
                getattr(log, level)(kind, **fields)
            case Connect(node=node, url=url):
                assert self.dialler is not None
                self.dialler.connect(node, url)
            case StopDialling(node=node):
                assert self.dialler is not None
                self.dialler.stop_dialling(node)
            case Disconnect(peer=peer, reason=reason):
                assert self.dialler is not None
                self.dialler.disconnect(peer, reason)

    def _send(self, peer: NodeId, message: Message) -> None:
        link = self._links.get(peer)
        if link is None:
            return  # the machine already knows that the link has ended
        if link.queue(message):
            self._unflushed[link] = None
        elif isinstance(message, Forward):
            self._post(SendFailed(peer, message))
        else:
            # The link has ended, or the lane is full. If an entry is dropped because its lane is
            # full, the peer notices the gap, and pulls the missing positions when it can [I3, I9].
            self.messages_dropped += 1

    # --- answers from the store

    def _queue_request(self, peer: NodeId, request: _StoreRequest) -> None:
        assert self._nursery is not None
        queue_key = (peer, isinstance(request, ChunkPull))
        requests = self._store_requests.get(queue_key)
        if requests is None:
            requests = self._store_requests[queue_key] = deque([request])
            self._nursery.start_soon(self._answer_requests, queue_key, requests)
        elif len(requests) < STORE_REQUESTS_PER_PEER_MAX:
            requests.append(request)
        else:
            assert self.dialler is not None
            self.dialler.disconnect(
                peer, "the peer sent more requests at once than the protocol allows"
            )

    async def _answer_requests(
        self, queue_key: tuple[NodeId, bool], requests: deque[_StoreRequest]
    ) -> None:
        link = self._links.get(queue_key[0])
        while link is not None and requests:
            request = requests.popleft()
            with self.store.read() as txn:
                if _is_removed(txn, queue_key[0]):
                    break  # even if the machine does not know it yet: the link ends soon
                # The whole answer is built in memory. That is safe, because it is either one chunk
                # or has PULL_BYTES_MAX bytes at most.
                messages = list(serve(txn, request))
            for message in messages:
                try:
                    await link.send(message)
                except LinkClosed:
                    return  # PeerDown follows, and the peer will repeat its request
            rest = next_snapshot_request(request, messages)
            # A peer that has begun a newer snapshot ignores the rest of this one.
            if rest is not None and not any(
                isinstance(request, SnapshotRequest) for request in requests
            ):
                requests.appendleft(rest)
            await trio.lowlevel.checkpoint()
        if self._store_requests.get(queue_key) is requests:
            del self._store_requests[queue_key]


def _is_step_of_a_write(event: Event) -> bool:
    """Return whether an event is an ordinary step of a write, which leaves a ready node ready."""
    if isinstance(event, Persisted):
        result = event.result
        changes = (result.voters, result.removed, result.settings)
        return changes == (None, None, None) and not result.is_full
    return type(event.message if isinstance(event, Received) else event) in _STEPS_OF_A_WRITE


def _is_removed(txn: ReadTransaction, peer: NodeId) -> bool:
    """Return whether a peer was removed, and does not take part any more as a voter."""
    row = txn.row(SYSTEM_NAMESPACE, removed_key(peer))
    return row is not None and is_value(row) and peer not in voters_of(txn).nodes()


def _result_of(ticket: int, outcome: BatchOutcome) -> Event:
    if isinstance(outcome, Exception):
        return PersistFailed(ticket, str(outcome))
    return Persisted(ticket, outcome)


class Writer(Protocol):
    """The interface to the writer that the driver needs."""

    syncs: int

    def submit(self, ticket: int, batch: Batch) -> None: ...

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None: ...
