"""The client with which the other processes of a node send requests to the node process.

Gateways and the api process only read the store. For a write, they make a remote procedure call
over the node's unix socket. Each request has a number, so many can be open on one connection. The
node process may restart at any time, and the client then reconnects. But it never sends a write
again, because the first one may have been applied (at-most-once delivery).

Keeps true:
* A write is sent at most once [I10]. A write that was never sent ends as *refused*. A write that
  was sent and not answered ends as *unknown*, but not before its deadline unless this process
  stops.
* The queued bytes and the open requests are limited, so a slow node process cannot fill the memory
  of this one [I9].
* If there is no connection, a new request or upload first tries to connect. So it succeeds as soon
  as the node process listens again.
* While the node process hangs, new requests are refused, so that their callers try another node.
* Chunks of large values are sent one at a time, and only when no other message waits. So a small
  write waits for one chunk at most.
In and out: `submit` and its faster form `submit_nowait`, `read_index`, `await_version`, `query` and
`report`; `open_upload`, `stage_nowait` and `end_upload` for the chunks that a write names. The
caller runs the task `run`. All calls come from one trio thread.

A gateway can serve reads even while the node process does not run. So `run` reports at once that it
has started, and does not wait for the first connection.
"""

import math
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from itertools import chain
from typing import Final

import structlog
import trio

from kvp2p.core.data.operations import (
    Acknowledge,
    Ending,
    Operation,
    Outcome,
    Tokens,
    operation_bytes,
)
from kvp2p.core.data.outbox import OutboxEntry, WriteId
from kvp2p.core.data.row import ChunkId
from kvp2p.core.errors import NodeUnavailable, RemoteProtocolError
from kvp2p.core.ids import NodeId, Version
from kvp2p.core.limits import (
    FORWARDS_IN_FLIGHT_MAX,
    HELD_REPLY_MS,
    WRITE_BYTES_MAX,
    WRITE_DEADLINE_MS,
)
from kvp2p.runtime.heartbeat import ProcessHeartbeat
from kvp2p.runtime.ipc.messages import (
    AwaitVersion,
    Hello,
    LocalDecoder,
    LocalMessage,
    LocalOutcome,
    LocalQueueWrite,
    LocalStageChunk,
    Query,
    QueryAnswer,
    ReadinessReport,
    Report,
    SubmitWrite,
    encode_local,
)
from kvp2p.runtime.ipc.pending_requests import (
    MS,
    NOT_REACHED,
    TOO_LATE,
    TOO_MANY,
    UPLOAD_LOST,
    AdminCommand,
    ChunkQueue,
    OutcomeCallback,
    OutcomeWaiter,
    PendingRequest,
)
from kvp2p.runtime.ipc.stream import UnixStream

LOCAL_QUEUE_BYTES_MAX: Final = 8 * 1024 * 1024  # requests of one process that are not sent yet
# Bytes of requests that are passed to the kernel in one call. There is a limit because a request
# can be cancelled only before it is passed. Guess.
LOCAL_SEND_BYTES_MAX: Final = 1024 * 1024
# Reads of one process that wait for KV-Min-Version. They have their own limit, so that writes are
# not rejected because of them. Guess.
LOCAL_VERSION_WAITS_MAX: Final = 4_096
# A gateway waits this long for the node's answer to a chunk, which may cross a thin line first:
# eight chunks at 32 kbit/s.
CHUNK_ANSWER_TIMEOUT_MS: Final = 600_000

_LOG = structlog.get_logger("kvp2p.node_client")

RECONNECT_INTERVAL_S = 0.05  # guess; a failed attempt costs three system calls
QUERY_TIMEOUT_MS = 5_000
# How long this client waits for the answer to a write after the deadline of the write. The node may
# hold the reply until its readers can see the write, but no longer than HELD_REPLY_MS after the
# deadline.
ANSWER_GRACE_MS = HELD_REPLY_MS + 500
WAIT_GRACE_MS = 1_000
TIMEOUT_CHECK_INTERVAL_MS = 100  # a timeout is noticed at most this late; guess
# A request that follows another in less than this time waits for the next scheduler round, so that
# several requests are sent together. Any other request is sent immediately. Guess: a few times as
# long as a gateway works on one write.
SHARED_SEND_NS = MS // 2
_AWAITS_MIGRATION: Final = (
    "this member migrates its store when a majority of the voters runs this release, so start them"
)


def _connected_socket(path: str) -> socket.socket:
    """Connect to a unix socket, which succeeds or fails at once. Raises OSError."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        connection.connect(path)
    except OSError:
        connection.close()
        raise
    return connection


class NodeClient:
    """The connection to this machine's node process.

    `path` is the path of the node's socket. Pass a relative path, because the system allows at most
    107 bytes. `role` says what the local process is, such as `gateway` or `api`. `heartbeat` is
    that of the node process.
    """

    def __init__(self, path: str, role: str, heartbeat: ProcessHeartbeat | None = None) -> None:
        self._heartbeat = heartbeat or ProcessHeartbeat()
        self._path = path
        self._role = role
        self._queue: deque[PendingRequest] = deque()
        self._queue_bytes = 0
        # writes and queries without an outcome, by request number
        self._requests: dict[int, PendingRequest] = {}
        # Waiting readers. They have a limit of their own, so that they do not block writes.
        self._waits: dict[int, PendingRequest] = {}
        self._chunks = ChunkQueue()
        self._next_number = 0
        # Unsent messages that the node does not answer, such as reports. They are sent before the
        # queued requests. Only the latest message of each type is kept.
        self._latest_notes: dict[type[LocalMessage], LocalMessage] = {}
        self._answers: list[QueryAnswer] = []  # unsent answers to queries of the node
        # the counters that were last reported on this connection
        self._reported: tuple[tuple[str, int], ...] | None = None
        self._stream: UnixStream | None = None
        self._last_request_ns = 0  # when the latest request was queued
        self._next_timeout_ns: float = math.inf
        self._next_timeout_changed = trio.lowlevel.ParkingLot()
        self._connection_changed = trio.Event()
        self._is_running = False
        # The tasks of this client first call the callbacks of one or more requests, and then this
        # function once. So the owner can react to all these outcomes together.
        self.on_ended: Callable[[], None] = lambda: None
        # Called when another member asks for a document. The owner then calls `answer`.
        self.on_query: Callable[[Query], None] = lambda query: self.answer(query, b"")
        self._lost_at = time.monotonic()
        # The last readiness that the node process reported. It stays valid when the connection
        # ends, because the store keeps its data.
        self.readiness = ReadinessReport(False, NOT_REACHED, write_refusal=NOT_REACHED)

    @property
    def connected(self) -> bool:
        return self._stream is not None

    def lost_ms(self) -> int:
        """Return for how many ms the node process has been disconnected or silent, or 0."""
        unconnected_s = 0 if self._stream is not None else time.monotonic() - self._lost_at
        return max(int(unconnected_s * 1_000), self._heartbeat.late_ms())

    def outage(self) -> str:
        """Return why the node process cannot take a request now, or ""."""
        if hung_ms := self._heartbeat.hung_ms():
            return f"the node process of this machine has been silent for {hung_ms // 1_000} s"
        if self.connected:
            return ""
        if self._heartbeat.awaits_migration:
            return _AWAITS_MIGRATION
        return "the node process of this machine is not running"

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Connect, serve the connection, and reconnect, until cancelled."""
        self._is_running = True
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run_timeouts)
                task_status.started()
                await self._wait_to_connect(0)
                while True:
                    if stream := self._stream:
                        await self._serve(stream)
                    await self._wait_to_connect()
        finally:
            self._is_running = False
            if self._stream is not None:  # a request has connected, but `_serve` has not begun
                self._stream.close()
                self._set_stream(None)
            self._end_all("this process is stopping", holds_writes=False)

    async def _wait_to_connect(self, seconds: float = RECONNECT_INTERVAL_S) -> None:
        """Try to connect after a time, unless a request has connected before."""
        if seconds:
            with trio.move_on_after(seconds):
                await self.wait_connected()
        if self._heartbeat.awaits_migration:
            self.readiness = ReadinessReport(
                False, _AWAITS_MIGRATION, write_refusal=_AWAITS_MIGRATION
            )
        self._connect()

    async def wait_connected(self) -> None:
        while not self.connected:
            await self._connection_changed.wait()

    def submit_nowait(
        self,
        operations: Sequence[Operation],
        deadline_ms: int,
        callback: OutcomeCallback,
        *,
        upload: int | None = None,
        large_ms: int = 0,
        acknowledge: Acknowledge = Acknowledge.DEFAULT,
        tokens: Tokens = (),
        deadline_ns: int | None = None,
    ) -> None:
        """Send a write. `callback(outcome)` is called exactly once, and must not raise.

        This client refuses the write in the following cases, and then calls the callback before
        this method returns. The code of the outcome is:

        * `node_unavailable` during an `outage`, or if `upload` is not open on the present
          connection,
        * `overloaded` if too many requests are open,
        * `bad_request` if the write is too large.

        Otherwise a task of this client calls the callback later, and then `on_ended`.

        `large_ms` is extra time for large values. It is added to the deadline. `deadline_ns` is a
        time on CLOCK_MONOTONIC, and replaces both.
        """
        if deadline_ns is None:
            deadline_ns = time.monotonic_ns() + (deadline_ms + large_ms) * MS
        request = self._write(operations, deadline_ns, callback, acknowledge, tokens)
        if upload is not None and not self._chunks.is_open(upload):
            request.end_unsent("node_unavailable", UPLOAD_LOST)
        else:
            self._enqueue(request)

    def queue_nowait(
        self, entry: OutboxEntry, callback: OutcomeCallback, replaces: WriteId | None = None
    ) -> None:
        """Send a write to the outbox of an edge. The callback is as for `submit_nowait`."""
        deadline_ns = time.monotonic_ns() + WRITE_DEADLINE_MS * MS
        message = LocalQueueWrite(self._number(), deadline_ns, entry, replaces)
        self._enqueue(PendingRequest(message, deadline_ns, ANSWER_GRACE_MS, entry.size, callback))

    def open_upload(self) -> int:
        """Start an upload, and return its number.

        The node keeps the chunks until `end_upload`, or until this connection ends.
        """
        number = self._number()
        if self._connect():
            self._chunks.open(number)
        return number

    def stage_nowait(
        self,
        upload: int,
        chunk: ChunkId,
        content: bytes,
        callback: OutcomeCallback,
        *,
        is_for_bucket: bool = False,
    ) -> None:
        """Store a chunk at the node. `callback(outcome)` is called as in `submit_nowait`.

        The outcome is *acked* when the chunk is durable at the node, and *refused* in all other
        cases.
        """
        message = LocalStageChunk(self._number(), upload, chunk, content, is_for_bucket)
        deadline_ns = time.monotonic_ns() + CHUNK_ANSWER_TIMEOUT_MS * MS
        request = PendingRequest(message, deadline_ns, WAIT_GRACE_MS, len(content), callback)
        if self._chunks.push(request, upload) and self._stream is not None:
            self._schedule_timeout(request)
            self._stream.flush()

    def end_upload(self, upload: int) -> None:
        """Tell the node that an upload has ended, so that it can remove unused chunks.

        This client drops the unsent chunks of the upload, and calls no more callbacks of its
        chunks.
        """
        if self._chunks.end(upload) and self._stream is not None:
            self._stream.flush_soon()

    async def submit(
        self,
        operations: Sequence[Operation],
        deadline_ms: int,
        acknowledge: Acknowledge = Acknowledge.DEFAULT,
        tokens: Tokens = (),
    ) -> Outcome:
        """Send a write and return its outcome.

        If this call is cancelled while the write is still in the queue, the write is never sent.
        """
        waiter = OutcomeWaiter()
        deadline_ns = time.monotonic_ns() + deadline_ms * MS
        request = self._write(operations, deadline_ns, waiter, acknowledge, tokens)
        return await self._submit_and_wait(request, waiter)

    async def read_index(self, deadline_ms: int = WRITE_DEADLINE_MS) -> Outcome:
        """Return *acked* when this node shows every write that had ended before this call."""
        return await self.submit((), deadline_ms)

    async def await_version(self, version: Version, timeout_ms: int) -> Outcome:
        """Wait until this node shows the write with this version, and return *acked*. It then also
        shows all earlier writes.

        Return *refused* after `timeout_ms`, or if this client cannot ask the node. The code of the
        outcome says why.
        """
        deadline_ns = time.monotonic_ns() + timeout_ms * MS
        waiter = OutcomeWaiter()
        message = AwaitVersion(self._number(), version, deadline_ns)
        request = PendingRequest(message, deadline_ns, WAIT_GRACE_MS, 64, waiter)
        return await self._submit_and_wait(request, waiter)

    async def admin_command(self, make: Callable[[int], AdminCommand], deadline_ms: int) -> Outcome:
        """Send an admin command, and return its outcome. `make` gets the request's number."""
        deadline_ns = time.monotonic_ns() + deadline_ms * MS
        waiter = OutcomeWaiter()
        request = PendingRequest(make(self._number()), deadline_ns, ANSWER_GRACE_MS, 64, waiter)
        return await self._submit_and_wait(request, waiter)

    async def query(self, what: str, member: NodeId | None = None) -> bytes:
        """Request a document from the node, or from another member. Raises NodeUnavailable."""
        deadline_ns = time.monotonic_ns() + QUERY_TIMEOUT_MS * MS
        waiter = OutcomeWaiter()
        question = PendingRequest(Query(self._number(), what, member), deadline_ns, 0, 64, waiter)
        outcome = await self._submit_and_wait(question, waiter)
        if question.body is None:
            raise NodeUnavailable(f"{outcome.message} ({outcome.code})")
        return question.body

    def answer(self, query: Query, document: bytes) -> None:
        """Answer a query of the node. Drop the answer if the connection has ended."""
        if self._stream is not None:
            self._answers.append(QueryAnswer(query.request, document))
            self._stream.flush()

    def report(self, counters: Mapping[str, int]) -> None:
        """Send this process's counters to the node, if they have changed since the last report."""
        samples = tuple(counters.items())
        if self._stream is not None and samples != self._reported:
            self._reported = samples
            self._latest_notes[Report] = Report(samples)  # replaces an older unsent report
            self._stream.flush()

    # --- requests

    def _number(self) -> int:
        self._next_number += 1
        return self._next_number

    def _write(
        self,
        operations: Sequence[Operation],
        deadline_ns: int,
        callback: OutcomeCallback,
        acknowledge: Acknowledge,
        tokens: Tokens,
    ) -> PendingRequest:
        message = SubmitWrite(self._number(), deadline_ns, tuple(operations), acknowledge, tokens)
        estimated_bytes = sum(map(operation_bytes, operations))
        return PendingRequest(message, deadline_ns, ANSWER_GRACE_MS, estimated_bytes, callback)

    def _enqueue(self, request: PendingRequest) -> None:
        stream = self._connect()
        if stream is None or self._heartbeat.hung_ms():
            request.end_unsent("node_unavailable", f"{self.outage()}; nothing was sent; retry")
            return
        table, table_max = (
            (self._waits, LOCAL_VERSION_WAITS_MAX)
            if request.is_reader
            else (self._requests, FORWARDS_IN_FLIGHT_MAX)
        )
        if request.estimated_bytes > WRITE_BYTES_MAX:
            request.end_unsent(
                "bad_request",
                f"the write is {request.estimated_bytes} bytes; the limit is {WRITE_BYTES_MAX};"
                " nothing was sent",
            )
        elif (
            len(table) >= table_max
            or self._queue_bytes + request.estimated_bytes > LOCAL_QUEUE_BYTES_MAX
        ):
            request.end_unsent("overloaded", TOO_MANY)
        else:
            table[request.number] = request
            self._queue.append(request)
            self._queue_bytes += request.estimated_bytes
            self._schedule_timeout(request)
            now_ns = time.monotonic_ns()
            # No gateway merges queued writes. Sent singly, each could get a sync of its own.
            is_queued = request.kind is LocalQueueWrite
            if now_ns - self._last_request_ns > SHARED_SEND_NS and not is_queued:
                stream.flush()
            else:
                stream.flush_soon()
            self._last_request_ns = now_ns

    def _schedule_timeout(self, request: PendingRequest) -> None:
        if request.deadline_ns < self._next_timeout_ns:
            self._next_timeout_ns = request.deadline_ns
            self._next_timeout_changed.unpark()

    async def _submit_and_wait(self, request: PendingRequest, waiter: OutcomeWaiter) -> Outcome:
        await trio.lowlevel.checkpoint_if_cancelled()  # a cancelled call must not send anything
        self._enqueue(request)
        try:
            return await waiter.wait()
        finally:
            self._abandon(request)

    def _abandon(self, request: PendingRequest) -> None:
        # `_take` sends only requests that are in these tables. So if the request is still queued,
        # it will never be sent.
        if request.kind is LocalStageChunk:
            self._chunks.pop(request.number)
        else:
            table = self._waits if request.is_reader else self._requests
            table.pop(request.number, None)

    async def _run_timeouts(self) -> None:
        while True:
            with trio.move_on_after(max(0.0, (self._next_timeout_ns - time.monotonic_ns()) / 1e9)):
                await self._next_timeout_changed.park()
            now_ns = time.monotonic_ns()
            if self._next_timeout_ns <= now_ns:
                self._end_overdue(now_ns)

    def _end_overdue(self, now_ns: int) -> None:
        """End all requests whose time is over: as *unknown* if they were sent and may have changed
        rows, otherwise as *refused* [I10].
        """
        overdue: list[PendingRequest] = []
        next_ns: float = math.inf
        for request in chain(self._requests.values(), self._waits.values(), self._chunks.waiting):
            due_ns = request.answer_by_ns if request.is_sent else request.deadline_ns
            if due_ns < now_ns:
                overdue.append(request)
            else:
                next_ns = min(next_ns, due_ns)
        # The next check is due when the next request times out, but not sooner than in
        # TIMEOUT_CHECK_INTERVAL_MS, so that one check can end many requests. The callbacks below
        # may submit new requests, which can make the check due sooner. So set the time before
        # calling them.
        self._next_timeout_ns = max(next_ns, now_ns + TIMEOUT_CHECK_INTERVAL_MS * MS)
        for request in overdue:
            self._abandon(request)
            if request.is_sent:
                request.end_unanswered()
            else:
                request.end_unsent("deadline_passed", TOO_LATE)
        self.on_ended()

    def _end_all(self, reason: str, *, holds_writes: bool) -> None:
        requests = [*self._requests.values(), *self._waits.values(), *self._chunks.clear()]
        self._requests.clear()
        self._waits.clear()
        self._queue.clear()
        self._queue_bytes = 0
        self._latest_notes.clear()
        self._answers.clear()
        for request in requests:
            if request.hold(reason) and holds_writes:
                self._requests[request.number] = request
                self._schedule_timeout(request)
            else:
                request.end(reason)
        self.on_ended()

    # --- the connection

    def _connect(self) -> UnixStream | None:
        """Connect to the node process if necessary. Return the connection, or None on failure."""
        if self._stream is None and self._is_running:
            try:
                connection = _connected_socket(self._path)
            except OSError:
                return None
            self._latest_notes[Hello] = Hello(self._role, os.getpid())
            self._reported = None
            self._set_stream(UnixStream(connection, self._take))
        return self._stream

    async def _serve(self, stream: UnixStream) -> None:
        """Serve a connection until it ends."""
        reason = "the node process closed the connection"
        try:
            with closing(stream):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(stream.push)
                    await self._read(stream)
                    nursery.cancel_scope.cancel()
        except* RemoteProtocolError as group:
            reason = f"the node process violated the socket protocol: {group.exceptions[0]}"
        except* OSError:
            reason = "the connection to the node process failed"
        finally:
            self._lost_at = time.monotonic()
            self._set_stream(None)
            self._end_all("the connection to the node process ended", holds_writes=True)
        _LOG.warning("node_lost", reason=reason)

    def _set_stream(self, stream: UnixStream | None) -> None:
        self._stream = stream
        changed, self._connection_changed = self._connection_changed, trio.Event()
        changed.set()

    async def _read(self, stream: UnixStream) -> None:
        decoder = LocalDecoder()
        while data := await stream.receive():
            for message in decoder.feed(data):
                self._process(message)
            self.on_ended()
            if self._chunks.has_next:
                stream.flush()  # each answer to a chunk makes room for the next chunk

    def _process(self, message: LocalMessage) -> None:
        match message:
            case LocalOutcome(number, outcome):
                request = (
                    self._requests.pop(number, None)
                    or self._waits.pop(number, None)
                    or self._chunks.pop(number)
                )
                if request is not None:  # Cancelled and timed-out requests are no longer listed.
                    if request.kind is Query:
                        raise RemoteProtocolError("the node answered a query with an outcome")
                    request.callback(outcome)
            case QueryAnswer(number, body):
                request = self._requests.pop(number, None)
                if request is not None:
                    if request.kind is not Query:
                        raise RemoteProtocolError("the node answered a write with a document")
                    request.body = body
                    request.callback(Outcome(Ending.ACKED))
            case Query():
                self.on_query(message)
            case ReadinessReport():
                if (message.ready, message.reason) != (self.readiness.ready, self.readiness.reason):
                    _LOG.info("readiness_changed", ready=message.ready, reason=message.reason)
                self.readiness = message
            case Hello():
                pass  # the decoder has checked its version
            case _:
                raise RemoteProtocolError(
                    f"unexpected message {type(message).__name__} from the node"
                )

    def _take(self) -> bytes:
        """Return the next messages to send, encoded.

        From now on their requests count as sent, even if sending fails.
        """
        if not (self._queue or self._latest_notes or self._answers or self._chunks.has_next):
            return b""
        messages = [*self._latest_notes.values(), *self._answers]
        self._latest_notes.clear()
        self._answers.clear()
        messages += self._chunks.take_ended()
        queue = self._queue
        now_ns = time.monotonic_ns()
        taken_bytes = 0
        while queue and taken_bytes < LOCAL_SEND_BYTES_MAX:
            request = queue.popleft()
            self._queue_bytes -= request.estimated_bytes
            # A request whose deadline has passed is not sent. `_run_timeouts` will end it.
            is_wanted = request.number in self._requests or request.number in self._waits
            if is_wanted and request.message is not None and now_ns <= request.deadline_ns:
                messages.append(request.message)
                request.message = None
                taken_bytes += request.estimated_bytes
        if not messages:
            # Send only one chunk, so that a request that is queued now waits for one chunk at most.
            messages += self._chunks.take_chunk(now_ns)
        return encode_local(messages)
