"""The server for the other processes of a node, on the unix socket.

Decides: how requests of local processes reach the driver, and when answers are sent.
Keeps true:
* Each request gets one answer, or its connection ends. So no caller waits for ever [I10].
* A process that does not read its answers loses its connection, so they cannot pile up [I9].
* Rows expire by the leader's clock [I7]. Gateways get its estimate as soon as this node has one,
  and again when it has changed enough to matter.
* When a connection ends, its uploads end too.
* The api process makes the documents that other members ask for. The publisher process makes
  those with the contacts of edges.
In and out: messages of `runtime/ipc/messages.py`. When a connection ends, `on_process_gone` is
called, so that the store can clean up: the process may have died inside a read transaction.
"""

import json
import os
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from itertools import count
from typing import Final, Protocol

import structlog
import trio
from msgspec import structs, to_builtins

from kvp2p.core.data.operations import Acknowledge, Ending, Operation, Outcome, Tokens, refused
from kvp2p.core.data.row import ChunkId
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import Version
from kvp2p.core.limits import (
    DOCUMENT_BYTES_MAX,
    EXPLANATION_CHARS_MAX,
    HTTP_CONNECTIONS_MAX,
    LAG_REPORT_MS_MIN,
    WRITE_TIMEOUT_MS_MAX,
)
from kvp2p.core.member.events import AskMember, DocumentFound, DocumentMade, MakeDocument
from kvp2p.net.clocks import WallClock
from kvp2p.runtime.ipc.messages import (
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
from kvp2p.runtime.ipc.stream import UnixStream
from kvp2p.runtime.listeners import open_unix_listener
from kvp2p.server.node.member_driver import MS, MemberDriver, OutcomeCallback
from kvp2p.server.node.status import CounterSums, put_refusal
from kvp2p.server.node.token_recovery import TokenRecovery

# Answers that the node keeps until a local process reads them. Guess: this is more than the
# requests that a process can have in flight. So only a process that has stopped reading reaches
# this limit.
LOCAL_ANSWERS_MAX: Final = 65_536
# The estimate of the leader's clock changes by some ms with each digest. The node reports a lower
# estimate to its gateways at once, but a higher one only when it has risen by at least this much.
# So the gateways may hide expired values a little late, but never early. Guess.
CLOCK_REPORT_MS_MIN: Final = 20
LOCAL_UPLOADS_MAX: Final = HTTP_CONNECTIONS_MAX  # uploads of one gateway: one for each connection

_REPORT_INTERVAL_MS = 20  # the least time between two reports while a batch is written; guess
log = structlog.get_logger("kvp2p.node")


class LocalConnection:
    """The connection to one local process."""

    def __init__(self, number: int, connected: socket.socket) -> None:
        self.number = number
        self.role = ""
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

    def answer(self, request: int) -> OutcomeCallback:
        """Return the callback that queues the outcome of a request."""
        return lambda outcome: self.queue(LocalOutcome(request, outcome))

    def send_answers(self) -> None:
        """Send all queued messages together."""
        if self._answers:
            self.stream.flush()

    def _take(self) -> bytes:
        if not self._answers:
            return b""
        answers, self._answers = self._answers, []
        return encode_local(answers)


class Driver(Protocol):
    """The interface to the driver of a member or an edge that the server needs."""

    wall_clock: WallClock

    async def write(
        self,
        operations: tuple[Operation, ...],
        deadline_ns: int,
        callback: OutcomeCallback,
        acknowledge: Acknowledge,
        tokens: Tokens,
    ) -> None: ...

    async def await_version(
        self, version: Version, deadline_ns: int, callback: OutcomeCallback
    ) -> None: ...

    async def stage_chunk(
        self,
        upload: int,
        chunk: ChunkId,
        content: bytes,
        callback: OutcomeCallback,
        *,
        is_for_bucket: bool = False,
    ) -> None: ...

    def new_upload(self) -> int: ...

    def end_upload(self, upload: int) -> None: ...

    def handle_events(self) -> None: ...


class LocalServer[D: Driver]:
    """Serves the unix socket of one node. Members and edges add their own commands."""

    is_edge = False

    def __init__(
        self,
        driver: D,
        counters: CounterSums,
        documents: Mapping[str, Callable[[], object]],
        on_process_gone: Callable[[], None],
    ) -> None:
        self._driver = driver
        self._counters = counters
        self._documents = documents
        self._on_process_gone = on_process_gone
        self._connections: dict[int, LocalConnection] = {}
        self._next = 1
        self._publisher_ended_ns = time.monotonic_ns()
        self._readiness = ReadinessReport(
            ready=False, reason="the node is starting", write_refusal="the node is starting"
        )

    def publish(self, report: ReadinessReport) -> None:
        """Send all answers, and the report if it has changed."""
        last = self._readiness
        ahead_ms = report.clock_ahead_ms
        report = structs.replace(
            report,
            reason=report.reason[:EXPLANATION_CHARS_MAX],
            write_refusal=report.write_refusal[:EXPLANATION_CHARS_MAX],
        )
        # Do not tell the gateways when the estimate of the leader's clock has risen only a little.
        # They then hide expired values a little late, but never too early [I7].
        if last.clock_ahead_ms <= ahead_ms < last.clock_ahead_ms + CLOCK_REPORT_MS_MIN:
            last = structs.replace(last, clock_ahead_ms=ahead_ms)
        if report != last:
            self._readiness = report
            for connection in self._connections.values():
                connection.queue(report)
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
        connection = LocalConnection(self._next, socket.socket(fileno=accepted.socket.detach()))
        self._next += 1
        self._connections[connection.number] = connection
        connection.queue(Hello("node", os.getpid()))
        connection.queue(self._readiness)
        try:
            with closing(connection.stream) as stream, connection.cancel_scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(stream.push)
                    connection.send_answers()
                    await self._receive(connection)
                    nursery.cancel_scope.cancel()
        except* OSError:
            pass  # The local process has closed its socket. Its answers can be dropped.
        except* RemoteProtocolError as errors:
            log.error("local_protocol_error", reason=str(errors.exceptions[0]))
        finally:
            del self._connections[connection.number]
            if connection.role == "publisher":
                self._publisher_ended_ns = time.monotonic_ns()
            self._counters.end(connection.number)
            for upload in connection.uploads.values():
                self._driver.end_upload(upload)  # only this process could use these chunks
            self._on_process_gone()

    async def _receive(self, connection: LocalConnection) -> None:
        decoder = LocalDecoder(is_edge=self.is_edge)
        while data := await connection.stream.receive():
            try:
                for message in decoder.feed(data):
                    await self._take(message, connection)
            finally:  # handle the messages that came before an invalid one
                self._driver.handle_events()
            connection.send_answers()  # also the answers to queries, which cause no events

    async def _take(self, message: LocalMessage, connection: LocalConnection) -> None:
        match message:
            case SubmitWrite():
                await self._driver.write(
                    message.operations,
                    _bounded(message.deadline_ns),
                    connection.answer(message.request),
                    message.acknowledge,
                    message.tokens,
                )
            case AwaitVersion(request=request, version=version, deadline_ns=deadline_ns):
                await self._driver.await_version(
                    version, _bounded(deadline_ns), connection.answer(request)
                )
            case LocalStageChunk(request=request, upload=upload, chunk=chunk, content=content):
                number = self._upload(connection, upload)
                answer = connection.answer(request)
                await self._driver.stage_chunk(
                    number, chunk, content, answer, is_for_bucket=message.is_for_bucket
                )
            case LocalEndUpload(upload=upload):
                if upload in connection.uploads:
                    self._driver.end_upload(connection.uploads.pop(upload))
            case Report(counters=counters):
                self._counters.report(connection.number, counters)
            case Query(request=request, what=what, member=None):
                make = self._documents.get(what)
                if make is None:
                    raise RemoteProtocolError(f"unknown document {what!r}")
                connection.queue(
                    QueryAnswer(request, json.dumps(make(), default=to_builtins).encode())
                )
            case SetClock(request=request, offset_ms=offset_ms):
                connection.queue(LocalOutcome(request, self._shift_clock(offset_ms)))
            case Hello(role=role, process_id=process_id):
                connection.role = role
                log.debug("process_connected", role=role, pid=process_id)
            case _:
                await self._take_command(message, connection)

    async def _take_command(  # async is required by MemberServer
        self, message: LocalMessage, connection: LocalConnection
    ) -> None:
        raise RemoteProtocolError(
            f"unexpected message {type(message).__name__} from a local process"
        )

    def _on_clock_shifted(self) -> None:
        """Tell the gateways now, because the next event of the driver may be 2 s away."""

    def _shift_clock(self, offset_ms: int) -> Outcome:
        clock = self._driver.wall_clock
        if not clock.is_adjustable:
            return refused(
                "clock_fixed",
                "the clock can be shifted only if the node was started with --clock-offset-ms",
            )
        clock.shift(offset_ms)
        log.warning("clock_shifted", offset_ms=offset_ms)
        self._on_clock_shifted()
        return Outcome(Ending.ACKED)

    def _upload(self, connection: LocalConnection, upload: int) -> int:
        """Return the driver's number for an upload of a process. A new upload gets a new number."""
        number = connection.uploads.get(upload)
        if number is None:
            if len(connection.uploads) >= LOCAL_UPLOADS_MAX:
                raise RemoteProtocolError(
                    f"a process has more than {LOCAL_UPLOADS_MAX} open uploads"
                )
            number = connection.uploads[upload] = self._driver.new_upload()
        return number


class MemberServer(LocalServer[MemberDriver]):
    """Serves the unix socket of a member."""

    def __init__(
        self,
        driver: MemberDriver,
        counters: CounterSums,
        documents: Mapping[str, Callable[[], object]],
        on_process_gone: Callable[[], None],
        token_recovery: TokenRecovery,
    ) -> None:
        super().__init__(driver, counters, documents, on_process_gone)
        self._token_recovery = token_recovery
        self._reported_ns = 0
        # The open queries for other members, with the numbers that their processes have chosen.
        self._asking: dict[int, tuple[LocalConnection, int]] = {}
        self._query_numbers = count()
        driver.on_document = self._on_document

    def _on_document(self, effect: MakeDocument | DocumentFound) -> None:
        if isinstance(effect, DocumentFound):
            connection, request = self._asking.pop(effect.request)
            connection.queue(QueryAnswer(request, effect.document))
            return
        by_role = {connection.role: connection for connection in self._connections.values()}
        role = "api"
        what = effect.what
        if what.startswith("contacts?"):
            if "publisher" in by_role:
                role = "publisher"
            else:  # it starts only when an edge connects
                what = f"no-contacts?{(time.monotonic_ns() - self._publisher_ended_ns) // MS}"
        if role in by_role:  # otherwise the question ends at its timeout
            by_role[role].queue(Query(effect.number, what))

    def is_report_due(self) -> bool:
        """Return whether `report` may have a change to send.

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
        machine = self._driver.machine
        self._reported_ns = machine.shared.now.mono_ns
        self._driver.has_news = False
        ahead_ms = machine.shared.clock_ahead_ms()
        facts = machine.readiness
        since_ms = facts.behind_since_ns() // MS if facts.lag_ms() >= LAG_REPORT_MS_MIN else 0
        self.publish(ReadinessReport(is_ready, reason, ahead_ms, since_ms, put_refusal(machine)))

    def _on_clock_shifted(self) -> None:
        self._driver.machine.shared.now = self._driver.now()
        self.report(self._readiness.ready, self._readiness.reason)

    async def _take_command(self, message: LocalMessage, connection: LocalConnection) -> None:
        match message:
            case Query(request=request, what=what, member=member) if member is not None:
                number = next(self._query_numbers)
                await self._driver.post(AskMember(number, member, what))
                self._asking[number] = (connection, request)  # before the event is handled
            case QueryAnswer(request=number, body=body) if len(body) <= DOCUMENT_BYTES_MAX:
                await self._driver.post(DocumentMade(number, body))
            case LocalRejoin(request=request, peer=peer):
                await self._driver.rejoin(peer, connection.answer(request))
            case LocalForgetJournal(request=request, upto=upto):
                await self._driver.forget_journal(upto, connection.answer(request))
            case LocalRepair(request=request):
                await self._driver.repair(connection.answer(request))
            case LocalForceLeader(request=request):
                await self._driver.force_leader(connection.answer(request))
            case LocalMoveLeader(request=request, successor=successor):
                await self._driver.move_leader(successor, connection.answer(request))
            case RecoverToken(request=request):
                await self._token_recovery.handle(message, connection.answer(request))
            case _:
                await super()._take_command(message, connection)


def _bounded(deadline_ns: int) -> int:
    """Return the deadline, but at most WRITE_TIMEOUT_MS_MAX from now.

    So no request waits longer than WRITE_TIMEOUT_MS_MAX, neither here nor at the leader [I9].
    """
    return min(deadline_ns, time.monotonic_ns() + WRITE_TIMEOUT_MS_MAX * MS)
