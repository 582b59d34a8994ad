"""Runs the edge machine, and performs its effects.

Decides: when events are handled, and the advice in the log.
Keeps true:
* Everything that `core/edges/events.py` demands of the host of an edge machine.
* Each source calls the machine with its events before it reads more. So the inbox holds at most
  what one read of a socket or one transaction brings [I9].
In and out: events from links, local processes, the store thread and the clock in; messages, batches
and replies out. An error of the machine or of the store thread ends the node process.
"""

import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from itertools import count
from typing import Final

import structlog
import trio

from kvp2p.core.data.operations import Acknowledge, Operation, Tokens, not_applied
from kvp2p.core.data.outbox import OutboxEntry, WriteId
from kvp2p.core.data.row import ChunkId
from kvp2p.core.edges.edge.machine import EdgeMachine
from kvp2p.core.edges.edge.store import EdgeBatch, EdgeResult, apply_store_batch, summarize_edge
from kvp2p.core.edges.events import (
    CallerWrite,
    DropWrite,
    EdgeEffect,
    EdgeEvent,
    EndFetch,
    Fetched,
    FetchValue,
    OutboxRead,
    QueueWrite,
    ReadOutbox,
    ServeFromCache,
    ServeSlice,
    ShutDown,
    StillFetching,
    StoreBatch,
    Stored,
    Wake,
)
from kvp2p.core.edges.outbox.store import OutboxBatch, OutboxResult, next_writes
from kvp2p.core.edges.slices import serve_slice
from kvp2p.core.errors import StoreFull, ValueUnavailable
from kvp2p.core.ids import Now, Version
from kvp2p.core.member.events import Await, EndUpload, Notice, PersistFailed, Reply, StageChunk
from kvp2p.net.clocks import MONOTONIC_CLOCK, WallClock
from kvp2p.net.edges.links import EdgeLinks
from kvp2p.runtime.cache.fetch import Fetch
from kvp2p.runtime.cache.slice_server import SliceServer
from kvp2p.runtime.config import NodeConfig
from kvp2p.server.node.member_driver import MS, OutcomeCallback
from kvp2p.server.node.store_writer import StoreWriter
from kvp2p.store.lmdb_store import LmdbStore

STOPPING: Final = "this edge is stopping"
_WAKE_NS_MAX: Final = 1_000 * MS  # the lag grows without events, and gateways must learn of it
_ADVICE: Final = {
    "edge_link_rejected": "if this repeats, check that node, or run `kvp2p edge remove` for it",
    "edge_refused": "this edge gets no new data; see `kvp2p edge list`",
    "edge_rewinds": "this edge drops its data, and answers no reads until it has the new data",
    "queued_writes_failed": "the edge keeps them; `kvp2p outbox list` has the reasons",
    "fallen_behind": "free some disk space; this edge then continues by itself",
}
log = structlog.get_logger("kvp2p.edge")


class EdgeDriver:
    """Runs the machine of one edge. The node sets `links` and `slices` before it calls `run`."""

    links: EdgeLinks
    slices: SliceServer

    def __init__(self, store: LmdbStore, config: NodeConfig, wall_clock: WallClock) -> None:
        self.store = store
        self.wall_clock = wall_clock
        self.writer = StoreWriter[EdgeBatch | OutboxBatch, EdgeResult | OutboxResult](
            store, apply_store_batch, self._on_results
        )
        self.on_events_handled: Callable[[], None] = lambda: None
        self.is_stopping = False
        self._slept_ns = 0
        self._inbox: deque[EdgeEvent] = deque()
        self._callbacks: dict[int, OutcomeCallback] = {}
        self._fetches: dict[int, tuple[Fetch, trio.MemorySendChannel[Fetched]]] = {}
        self._numbers = count(1)  # of requests, uploads and fetches
        self._alarm = trio.CancelScope()  # its deadline wakes `run`
        self._failure: Exception | None = None
        with store.read() as txn:
            summary = summarize_edge(txn)
            credentials = txn.credentials
        assert credentials is not None, "an edge has them since it has joined"
        self.machine = EdgeMachine(
            summary=summary,
            secret=credentials.cluster_key,
            url=config.mesh_url,
            settings=config.replication,
            random=random.SystemRandom(),
            now=self._now(),
            join=config.join,
            cached=config.store.cached_namespaces,
            outbox_bytes_max=config.store.outbox_bytes_max,
            outbox_keep_s=config.store.outbox_keep_s,
        )

    # --- requests of local processes. After the last one, the caller must call `handle_events`.

    async def write(  # async is required by Driver
        self,
        operations: tuple[Operation, ...],
        deadline_ns: int,
        callback: OutcomeCallback,
        acknowledge: Acknowledge,
        tokens: Tokens,
    ) -> None:
        """Pass on a client's write. `tokens` has the text of its token, if it has one."""
        if self.is_stopping:
            callback(not_applied("node_unavailable", STOPPING))
            return
        request = self._register(callback)
        token = b"".join(tokens)
        self._inbox.append(CallerWrite(request, operations, deadline_ns, acknowledge, token))

    def queue_write(
        self,
        entry: OutboxEntry,
        deadline_ns: int,
        replaces: WriteId | None,
        callback: OutcomeCallback,
    ) -> None:
        """Add a client's write to the outbox."""
        if self.is_stopping:
            callback(not_applied("node_unavailable", STOPPING))
        else:
            self._inbox.append(QueueWrite(self._register(callback), entry, deadline_ns, replaces))

    def drop_write(self, write: WriteId, callback: OutcomeCallback) -> None:
        """Remove a failed write from the outbox."""
        self._inbox.append(DropWrite(self._register(callback), write))

    async def await_version(  # async is required by Driver
        self, version: Version, deadline_ns: int, callback: OutcomeCallback
    ) -> None:
        """Call `callback` when the write with this version is visible here, or at the deadline."""
        self._inbox.append(Await(self._register(callback), version, deadline_ns))

    async def stage_chunk(  # async is required by Driver
        self,
        upload: int,
        chunk: ChunkId,
        content: bytes,
        callback: OutcomeCallback,
        *,
        is_for_bucket: bool = False,
    ) -> None:
        """Pass on a chunk of a client's value."""
        request = self._register(callback)
        self._inbox.append(StageChunk(request, upload, chunk, content, is_for_bucket))

    def new_upload(self) -> int:
        """Return an upload number that this process has not used before."""
        return next(self._numbers)

    def end_upload(self, upload: int) -> None:
        """Tell the member that the chunks of an upload are no longer needed."""
        self.handle(EndUpload(upload))

    async def fetch(self, fetch: Fetch) -> None:
        """Bring a value from other nodes into the cache. This is a `ValueSource`."""
        number = next(self._numbers)
        # The channel holds one value at most, and only one chunk unless `begin` has to wait.
        sender, chunks = trio.open_memory_channel[Fetched](math.inf)
        self._fetches[number] = fetch, sender
        try:
            self.handle(FetchValue(number, fetch.at, fetch.row))
            while not fetch.is_whole:
                fetched = await chunks.receive()
                if fetched.failure:
                    raise ValueUnavailable(fetched.failure)
                if not fetch.added:
                    await fetch.begin()
                fetch.add(fetched.content)
        finally:
            self.handle(EndFetch(number))
            del self._fetches[number]

    def _register(self, callback: OutcomeCallback) -> int:
        request = next(self._numbers)
        self._callbacks[request] = callback
        return request

    async def stop(self, patience_s: float) -> None:
        """Refuse new writes, and wait for at most `patience_s` until the others are answered."""
        self.is_stopping = True
        self.handle(ShutDown())
        with trio.move_on_after(patience_s):
            is_busy = True
            while is_busy:
                is_busy = bool(self._callbacks)
                # Also sleep after the last answer, so that it can be sent before this process ends.
                await trio.sleep(0.01)

    # --- the machine

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Wake the machine when it asks for it, until cancelled."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self.writer.run)
            self.handle(Wake())
            task_status.started()
            while self._failure is None:
                with trio.CancelScope() as self._alarm:
                    self._set_alarm()
                    await trio.sleep_forever()
                self.handle(Wake())
            raise self._failure

    def handle(self, event: EdgeEvent) -> None:
        """Handle an event now, after those in the inbox."""
        self._inbox.append(event)
        self.handle_events()

    def handle_events(self) -> None:
        """Handle the inbox. Errors are raised by `run`: they concern the node, not the caller."""
        if self._failure is not None or not self._inbox:
            return
        try:
            now = self._now()
            while self._inbox:
                for effect in self.machine.handle(self._inbox.popleft(), now):
                    self._perform(effect)
            self.on_events_handled()
            self._set_alarm()
        except Exception as error:  # noqa: BLE001  `run` raises it
            self._failure = error
            self._alarm.cancel()

    def _set_alarm(self) -> None:
        left_ns = min(self.machine.wake_at_ns - MONOTONIC_CLOCK.mono_ns(), _WAKE_NS_MAX)
        self._alarm.deadline = trio.current_time() + left_ns / 1e9

    def _now(self) -> Now:
        reading = MONOTONIC_CLOCK.read()
        # `read` may underestimate how long the machine has slept, so keep the greatest reading.
        self._slept_ns = max(self._slept_ns, reading.slept_ns)
        return Now(reading.mono_ns, self.wall_clock.now_ms(), self._slept_ns // MS)

    def _on_results(
        self, results: Sequence[tuple[int, EdgeResult | OutboxResult | StoreFull]]
    ) -> None:
        self._inbox.extend(
            PersistFailed(ticket, str(result), result.missing_bytes)
            if isinstance(result, StoreFull)
            else Stored(ticket, result)
            for ticket, result in results
        )
        self.handle_events()

    def _perform(self, effect: EdgeEffect | ServeFromCache) -> None:
        match effect:
            case StoreBatch():
                self.writer.submit(effect.ticket, effect.batch)
            case ReadOutbox():
                with self.store.read() as txn:
                    writes = next_writes(txn, effect.bytes_max, effect.after)
                self._inbox.append(OutboxRead(writes))
            case Reply():
                self._callbacks.pop(effect.request)(effect.outcome)
            case ServeSlice():
                with self.store.read() as txn:
                    answer = serve_slice(txn, effect.link, effect.request)
                self._perform(answer)
            case ServeFromCache():
                self.slices.serve(effect)
            case Fetched():
                self._fetches[effect.fetch][1].send_nowait(effect)
            case StillFetching():
                self._fetches[effect.fetch][0].extend()
            case Notice():
                advice = {"check": _ADVICE[effect.kind]} if effect.kind in _ADVICE else {}
                getattr(log, effect.level)(effect.kind, **effect.fields, **advice)
            case _:
                self.links.perform(effect)
