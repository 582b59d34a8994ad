"""The server for the gateways and the api process, on the unix socket.

Decides: how requests of local processes reach the replica driver, and when answers are sent.
Keeps true:
* I10. Each request gets one answer, or its connection ends.
* I9. A process that does not read its answers loses its connection.
* I7. Gateways get the estimate of the leader's clock as soon as this node has one, and again when
  it has changed enough to matter.
* When a connection ends, its uploads end too.
In and out: messages of `messages.py`. When a connection ends, `on_process_gone` is
called, so that the store can clean up: the process may have died inside a read transaction.
"""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import closing

import structlog
import trio
from msgspec import to_builtins

from kvp2p.core.data.operations import Ending, Outcome, refused
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import (
    CLOCK_REPORT_MS_MIN,
    EXPLANATION_CHARS_MAX,
    LAG_REPORT_MS_MIN,
    LOCAL_ANSWERS_MAX,
    LOCAL_UPLOADS_MAX,
    WRITE_TIMEOUT_MS_MAX,
)
from kvp2p.server.listeners import open_unix_listener
from kvp2p.server.node.replica_driver import MS, ReplicaDriver
from kvp2p.server.node.status import CounterSums, put_refusal
from kvp2p.server.node.token_recovery import TokenRecovery
from kvp2p.server.unix_socket.messages import (
    AwaitVersion,
    Hello,
    LocalDecoder,
    LocalEndUpload,
    LocalForceLeader,
    LocalForgetJournal,
    LocalMessage,
    LocalMoveLeader,
    LocalOutcome,
    LocalRejoin,
    LocalRepair,
    LocalStageChunk,
    Query,
    QueryAnswer,
    ReadinessReport,
    RecoverToken,
    Report,
    SetClock,
    SubmitWrite,
    encode_local,
)
from kvp2p.server.unix_socket.stream import UnixStream

_REPORT_INTERVAL_MS = 20  # the least time between two reports while a batch is written; guess
log = structlog.get_logger("kvp2p.node")


class _LocalConnection:
    """The connection to one local process."""

    def __init__(self, number: int, connected: socket.socket) -> None:
        self.number = number
        self.stream = UnixStream(connected, self._take)
        self.cancel_scope = trio.CancelScope()
        # Maps the upload numbers of the process to those of the driver.
        self.uploads: dict[int, int] = {}
        self._answers: list[LocalMessage] = []

    def queue(self, message: LocalMessage) -> None:
        """Queue a message for `send_answers`. If too many are queued, end the connection [I9]."""
        if len(self._answers) >= LOCAL_ANSWERS_MAX:
            self.cancel_scope.cancel()
            return
        self._answers.append(message)

    def send_answers(self) -> None:
        """Send all queued messages together."""
        if self._answers:
            self.stream.flush()

    def _take(self) -> bytes:
        if not self._answers:
            return b""
        answers, self._answers = self._answers, []
        return encode_local(answers)


class LocalServer:
    """Serves the unix socket of one node."""

    def __init__(
        self,
        driver: ReplicaDriver,
        counters: CounterSums,
        documents: Mapping[str, Callable[[], object]],
        on_process_gone: Callable[[], None],
        token_recovery: TokenRecovery,
    ) -> None:
        self._driver = driver
        self._token_recovery = token_recovery
        self._counters = counters
        self._documents = documents
        self._on_process_gone = on_process_gone
        self._connections: dict[int, _LocalConnection] = {}
        self._next = 1
        self._reported_ns = 0
        self._readiness = ReadinessReport(
            ready=False, reason="the node is starting", write_refusal="the node is starting"
        )

    def is_report_due(self) -> bool:
        """Return whether `report` may have something to tell.

        While all is well, the steps of a write cause no report. Otherwise a report waits for the
        end of a batch that is being written, if the last one was a moment ago.
        """
        last = self._readiness
        is_well = last.ready and not (last.reason or last.behind_since_ms or last.write_refusal)
        if is_well and not self._driver.has_news:
            return False
        shared = self._driver.machine.shared
        is_recent = shared.now.mono_ns - self._reported_ns < _REPORT_INTERVAL_MS * MS
        return not (is_recent and shared.batches_in_flight())

    def report(self, is_ready: bool, reason: str) -> None:
        """Send all answers, and the readiness and the leader's clock if they have changed."""
        last, self._reported_ns = self._readiness, self._driver.machine.shared.now.mono_ns
        self._driver.has_news = False
        ahead_ms = self._driver.machine.shared.clock_ahead_ms()
        # Do not tell the gateways when the estimate of the leader's clock has risen only a little.
        # They then hide expired values a little late, but never too early [I7].
        is_clock_current = (
            last.clock_ahead_ms <= ahead_ms < last.clock_ahead_ms + CLOCK_REPORT_MS_MIN
        )
        facts = self._driver.machine.readiness
        behind_since_ms = (
            facts.behind_since_ns() // MS if facts.lag_ms() >= LAG_REPORT_MS_MIN else 0
        )
        refusal = put_refusal(self._driver.machine)
        reason, refusal = reason[:EXPLANATION_CHARS_MAX], refusal[:EXPLANATION_CHARS_MAX]
        reported = (last.ready, last.reason, last.behind_since_ms, last.write_refusal)
        if reported != (is_ready, reason, behind_since_ms, refusal) or not is_clock_current:
            self._readiness = ReadinessReport(is_ready, reason, ahead_ms, behind_since_ms, refusal)
            for connection in self._connections.values():
                connection.queue(self._readiness)
        self.send_answers()

    def send_answers(self) -> None:
        for connection in self._connections.values():
            connection.send_answers()

    async def run(
        self, path: str, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen on the unix socket at `path` until cancelled.

        Pass a relative path: the system allows only short paths for sockets.
        """
        # This replaces the socket file that an earlier run may have left. No other process can be
        # using that file, because the supervisor holds the lock of the data directory.
        listener = trio.socket.from_stdlib_socket(open_unix_listener(path, backlog=64, mode=0o600))
        with listener:
            task_status.started()
            await trio.serve_listeners(self._serve, [trio.SocketListener(listener)])

    async def _serve(self, accepted: trio.SocketStream) -> None:
        connection = _LocalConnection(self._next, socket.socket(fileno=accepted.socket.detach()))
        self._next += 1
        self._connections[connection.number] = connection
        connection.queue(self._readiness)
        try:
            with closing(connection.stream) as stream, connection.cancel_scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(stream.push)
                    connection.send_answers()
                    await self._receive(connection)
                    nursery.cancel_scope.cancel()
        except* OSError:
            pass  # The gateway or api process has closed its socket. Its answers can be dropped.
        except* RemoteProtocolError as errors:
            log.error("local_protocol_error", reason=str(errors.exceptions[0]))
        finally:
            del self._connections[connection.number]
            self._counters.end(connection.number)
            for upload in connection.uploads.values():
                self._driver.end_upload(upload)  # only this process could use these chunks
            self._on_process_gone()

    async def _receive(self, connection: _LocalConnection) -> None:
        decoder = LocalDecoder()
        while data := await connection.stream.receive():
            try:
                for message in decoder.feed(data):
                    await self._take(message, connection)
            finally:  # a message may be invalid, but those before it count
                self._driver.handle_events()
            connection.send_answers()  # also those to queries, which are no events

    async def _take(self, message: LocalMessage, connection: _LocalConnection) -> None:
        match message:
            case SubmitWrite():
                await self._driver.write(
                    message.operations,
                    _bounded(message.deadline_ns),
                    _answer(connection, message.request),
                    message.acknowledge,
                    message.tokens,
                )
            case AwaitVersion(request=request, version=version, deadline_ns=deadline_ns):
                await self._driver.await_version(
                    version, _bounded(deadline_ns), _answer(connection, request)
                )
            case LocalStageChunk(request=request, upload=upload, chunk=chunk, content=content):
                number = self._upload(connection, upload)
                await self._driver.stage_chunk(number, chunk, content, _answer(connection, request))
            case LocalEndUpload(upload=upload):
                if upload in connection.uploads:
                    self._driver.end_upload(connection.uploads.pop(upload))
            case LocalRejoin(request=request, peer=peer):
                await self._driver.rejoin(peer, _answer(connection, request))
            case LocalForgetJournal(request=request, upto=upto):
                await self._driver.forget_journal(upto, _answer(connection, request))
            case LocalRepair(request=request):
                await self._driver.repair(_answer(connection, request))
            case LocalForceLeader(request=request):
                await self._driver.force_leader(_answer(connection, request))
            case LocalMoveLeader(request=request, successor=successor):
                await self._driver.move_leader(successor, _answer(connection, request))
            case RecoverToken(request=request):
                await self._token_recovery.handle(message, _answer(connection, request))
            case Report(counters=counters):
                self._counters.report(connection.number, counters)
            case Query(request=request, what=what):
                make = self._documents.get(what)
                if make is None:
                    raise RemoteProtocolError(f"unknown document {what!r}")
                connection.queue(
                    QueryAnswer(request, json.dumps(make(), default=to_builtins).encode())
                )
            case SetClock(request=request, offset_ms=offset_ms):
                connection.queue(LocalOutcome(request, self._shift_clock(offset_ms)))
            case Hello(role=role, process_id=process_id):
                log.debug("process_connected", role=role, pid=process_id)
            case _:
                raise RemoteProtocolError(
                    f"unexpected message {type(message).__name__} from a local process"
                )

    def _shift_clock(self, offset_ms: int) -> Outcome:
        clock = self._driver.wall_clock
        if not clock.is_adjustable:
            return refused(
                "clock_fixed",
                "the clock can be shifted only if the node was started with --clock-offset-ms",
            )
        clock.shift(offset_ms)
        log.warning("clock_shifted", offset_ms=offset_ms)
        self._driver.machine.shared.now = self._driver.now()
        # Tell the gateways now, because the next event of the driver may be 2 s away.
        self.report(self._readiness.ready, self._readiness.reason)
        return Outcome(Ending.ACKED)

    def _upload(self, connection: _LocalConnection, upload: int) -> int:
        """Return the driver's number for an upload of a process. A new upload gets a new number."""
        number = connection.uploads.get(upload)
        if number is None:
            if len(connection.uploads) >= LOCAL_UPLOADS_MAX:
                raise RemoteProtocolError(
                    f"a process has more than {LOCAL_UPLOADS_MAX} open uploads"
                )
            number = connection.uploads[upload] = self._driver.new_upload()
        return number


def _bounded(deadline_ns: int) -> int:
    """Return the deadline, but at most WRITE_TIMEOUT_MS_MAX from now.

    So no request waits longer than WRITE_TIMEOUT_MS_MAX, neither here nor at the leader [I9].
    """
    return min(deadline_ns, time.monotonic_ns() + WRITE_TIMEOUT_MS_MAX * MS)


def _answer(connection: _LocalConnection, request: int) -> Callable[[Outcome], None]:
    return lambda outcome: connection.queue(LocalOutcome(request, outcome))
