"""One client connection: what is done with the received bytes, and when it is closed.

Decides: when the socket is read, and when the client is too slow.
Keeps true: [I9] the socket is not read while too many requests or responses wait, or while the node
accepts no more of a large value. A framing error or a slow client ends the connection; other errors
do not.
In and out: bytes come from the `ClientPoll` and go to the `RequestParser`, requests from there to
the `Pipeline`. A connection has no task of its own. `response_sender.py` starts one only when the
client reads slowly or a value is streamed.
Source: RFC 9112 (2022) section 9.6: how to close without losing the last response.

A connection has no timer of its own: one task of the gateway compares the `deadline` of each
connection with the clock.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable
from time import monotonic

import structlog

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import HTTP_LINGER_SECONDS, HTTP_REQUESTS_BYTES_PER_SLICE
from kvp2p.net.tls.tls_socket import TlsSocket
from kvp2p.server.gateway.connection.context import ConnectionContext
from kvp2p.server.gateway.connection.pipeline import Pipeline
from kvp2p.server.gateway.connection.repeated_requests import RequestPattern, pattern_of
from kvp2p.server.gateway.connection.response_sender import ResponseSender
from kvp2p.server.gateway.native.writes import ANY_PUT, outcome_response
from kvp2p.server.gateway.request.parser import Phase, RequestParser
from kvp2p.server.gateway.request.port_rules import PortRules
from kvp2p.server.gateway.response.responses import response_status, with_close
from kvp2p.server.tokens.token_limits import client_address

_LOG = structlog.get_logger("kvp2p.gateway")


class Connection:
    """The connection of one client. The gateway calls `expire` at `deadline`.

    `on_closed` is called once, when the socket has been closed.
    """

    def __init__(
        self,
        context: ConnectionContext,
        sock: socket.socket | TlsSocket,
        rules: PortRules,
        on_closed: Callable[[Connection], None],
    ) -> None:
        self.socket = sock
        self._context = context
        self._on_closed = on_closed
        self._sender = ResponseSender(
            context.nursery,
            context.counters,
            context.settings.body_timeout_seconds,
            sock,
            self._resume_after_sending,
            self.abort,
        )
        self.pipeline = Pipeline(
            context,
            self._sender,
            self,
            client_address(sock),
            has_native_api=rules.has_native_api,
        )
        self._parser = RequestParser(self.pipeline, rules, context.body_memory, monotonic)
        self._unparsed = b""  # received bytes that must wait, because the connection has to pause
        self._client_has_finished = False  # whether the client sends nothing more
        self._timed_head = -1  # the number of the request head whose deadline was set
        self._is_shut = False  # whether the sending side of the socket is closed
        self.read_deadline = monotonic() + context.settings.idle_timeout_seconds
        self._has_native_api = rules.has_native_api
        # `pattern` is set only while the hot path may handle the next request.
        self._last_pattern: RequestPattern | None = None
        self.pattern: RequestPattern | None = None
        self._has_put = False  # whether a PUT of the hot path has no outcome yet
        self._put_began_at = 0.0
        self.is_closed = False

    @property
    def deadline(self) -> float:
        """Return when the gateway must call `expire`, in monotonic seconds.

        From then on the client counts as too slow, or a large value has waited too long for other
        large values.
        """
        return min(self.read_deadline, self._sender.deadline, self.pipeline.wait_deadline)

    # --- receiving

    def receive(self, data: bytes) -> None:
        """Process what the client has sent. No bytes mean that it sends nothing more.

        The caller must end the `RequestBatch` afterwards.
        """
        if self.is_closed:
            return
        self.pattern = None
        if data:
            if self.pipeline.is_ending or self._parser.is_over:
                return  # drop everything after the last request
            self._unparsed = data
            self.pipeline.arrived_at = self._context.pauses.arrival_time(self.socket)
        else:
            self._client_has_finished = True
            self._context.poll.ignore(self)
        if self._has_put:
            # The client does not wait for the response to its PUT. `end_put` goes on after that.
            self._context.poll.ignore(self)
        else:
            self._run(self._parse if data else self._finish_receiving)

    def _finish_receiving(self) -> None:
        """End the connection after the last response, which the client may still read."""
        if self.pipeline.client_finished():
            self._work()

    def _parse(self) -> None:
        """Process the received bytes.

        Body bytes are processed in one step. But the bytes may also contain hundreds of small
        requests. They are processed in small parts, so that other tasks run in between.
        """
        data, self._unparsed = self._unparsed, b""
        if len(data) > HTTP_REQUESTS_BYTES_PER_SLICE and self._parser.phase is not Phase.BODY:
            self._unparsed = data[HTTP_REQUESTS_BYTES_PER_SLICE:]
            data = data[:HTTP_REQUESTS_BYTES_PER_SLICE]
        self._parse_part(data)
        is_over = self._parser.is_over or self.pipeline.is_ending
        if self._unparsed and self._parser.phase is Phase.BODY and not is_over:
            self._parse()

    def _parse_part(self, data: bytes) -> None:
        context, parser, pipeline = self._context, self._parser, self.pipeline
        started_at = monotonic()
        heads_before = parser.heads_begun if parser.phase is Phase.BETWEEN else -1
        parser.feed(data)
        if parser.rejection is not None:
            pipeline.reject(parser.rejection, parser.target)
        self._work()
        now = monotonic()
        counters = context.counters
        counters.bytes_received += len(data)
        if pipeline.plain_answers:
            counters.values_read += pipeline.plain_answers
            counters.reads.observe(now - started_at, pipeline.plain_answers)
            pipeline.plain_answers = 0
        self._last_pattern = None
        if (
            parser.heads_begun == heads_before + 1
            and parser.phase is Phase.BETWEEN
            and parser.fields.is_plain
            and self._has_native_api
            and not (self._unparsed or parser.is_over)
        ):
            self._last_pattern = pattern_of(
                data, parser.fields.authorization, parser.fields.content_length
            )
        self._set_deadline(now)

    def _read_or_wait(self) -> None:
        """Decide what happens next: parse the rest, read from the socket, or wait.

        If requests or responses must end first, `resume` is called then.
        """
        pipeline, poll = self.pipeline, self._context.poll
        if self.is_closed:
            return
        if pipeline.is_ending or self._parser.is_over:
            self._unparsed = b""
        if self._client_has_finished:
            if not pipeline.is_busy:
                self.abort()
        elif pipeline.is_full or self._unparsed:
            poll.ignore(self)
            if not pipeline.is_full:
                self._context.resume_queue.resume_soon(self)
        else:
            is_idle = not (pipeline.is_busy or pipeline.is_ending)
            self.pattern = self._last_pattern if is_idle else None
            poll.watch(self)

    def _set_deadline(self, now: float) -> None:
        settings, parser, pipeline = self._context.settings, self._parser, self.pipeline
        if self._is_shut or self.is_closed:
            return
        if parser.phase is Phase.BETWEEN or pipeline.watcher is not None:
            # A busy connection has no deadline here. The node client limits how long it waits for
            # the node, and `ResponseSender` limits how long it waits for the client.
            self.read_deadline = (
                math.inf if pipeline.is_busy else now + settings.idle_timeout_seconds
            )
        elif pipeline.is_full:
            # The gateway has stopped reading, so it is not the client's fault that nothing arrives.
            # Three other deadlines apply: for the client to read its responses, for the node to
            # store chunks, and for a large value that waits for other large values.
            self.read_deadline = math.inf
            self._timed_head = -1
        elif parser.phase is Phase.BODY:
            self.read_deadline = now + settings.body_timeout_seconds
        # more bytes of the same head do not extend its deadline
        elif self._timed_head != parser.heads_begun:
            self._timed_head = parser.heads_begun
            self.read_deadline = now + settings.head_timeout_seconds

    # --- work that other tasks start

    def resume(self) -> None:
        """Continue after a request has got its response, or after all responses have been sent.

        The caller must end the `RequestBatch` afterwards.
        """
        if not (self.is_closed or self._has_put):
            self._run(self._resume)

    def _resume(self) -> None:
        self.pipeline.start_time_slice()
        self._work()
        if self._unparsed and not (
            self.pipeline.is_full or self.pipeline.is_ending or self.is_closed
        ):
            self._parse()
        else:
            self._set_deadline(monotonic())
        is_idle = not (self.pipeline.is_busy or self.pipeline.is_ending or self._unparsed)
        if self._context.is_draining and is_idle and self._parser.phase is Phase.BETWEEN:
            self.abort()

    def _resume_after_sending(self) -> None:
        try:
            self.resume()
        finally:
            self._context.batch.end()

    # --- puts of the hot path

    def begin_put(self, now: float) -> None:
        """Note that a PUT of this connection has started. `MergedPuts` will call `end_put`."""
        self._has_put, self.pattern = True, None
        self._put_began_at = now
        self.read_deadline = math.inf

    def end_put(self, outcome: Outcome) -> None:
        """Answer the PUT, and go on with what the client has sent since."""
        if not self.is_closed:
            try:
                self._answer_put(outcome)
            except Exception:  # noqa: BLE001  as in `_run`
                self._fail()

    def _answer_put(self, outcome: Outcome) -> None:
        context = self._context
        now, counters = monotonic(), context.counters
        response = outcome_response(ANY_PUT, outcome)
        if outcome.ending is Ending.ACKED:
            counters.values_written += 1
        else:
            counters.count(b"PUT", response_status(response))
        counters.writes.observe(now - self._put_began_at)
        self._has_put = False
        self.pattern = self._last_pattern
        self.read_deadline = now + context.settings.idle_timeout_seconds
        closes = context.is_draining and not self._unparsed
        if closes:
            response = with_close(response)
            self.pipeline.is_ending = True
        self.send(response)
        if self.is_closed:
            return
        if self._unparsed or self._client_has_finished:
            self.pattern = None
            context.resume_queue.add(self)
        elif closes:
            self._run(self._work)

    def send(self, response: bytes) -> None:
        """Send a response of the hot path. A task sends what the kernel does not accept at once."""
        try:
            sent = self.socket.send(response)
        except BlockingIOError:
            sent = 0
        except OSError:
            self.abort()
            return
        self._context.counters.bytes_sent += sent
        if sent < len(response):
            self._run(lambda: self._send_later(response[sent:]))

    def _send_later(self, rest: bytes) -> None:
        self.pattern = None
        self._sender.add(rest)
        self._sender.flush()
        self._set_deadline(monotonic())

    def _run(self, step: Callable[[], None]) -> None:
        """Do a step. If it fails, close only this connection: the task also serves others."""
        try:
            step()
            self._read_or_wait()
        except Exception:  # noqa: BLE001  a bug may end this connection, but not the others
            self._fail()

    def _fail(self) -> None:
        _LOG.exception("connection_failed")
        self.abort()

    def _work(self) -> None:
        """Answer and send what is possible now. Shut the connection after its last response."""
        pipeline = self.pipeline
        pipeline.work()
        is_sending = self._sender.is_sending or pipeline.watcher is not None
        if pipeline.is_ending and not (self._is_shut or is_sending or self.is_closed):
            self._shut()

    # --- the end

    def _shut(self) -> None:
        """Close the sending side, and give the client time to read the last response."""
        self._is_shut = True
        self.read_deadline = monotonic() + HTTP_LINGER_SECONDS
        try:
            self.socket.shutdown(socket.SHUT_WR)
        except OSError:
            self.abort()

    def expire(self) -> None:
        """End the connection, or only reject the large value that has waited too long.

        The caller must end the `RequestBatch` afterwards.
        """
        now = monotonic()
        if self.deadline > now:
            return  # another upload has ended since the check, so the large value no longer waits
        if self.pipeline.wait_deadline <= now:
            self.pipeline.fail_waiting_upload()
            self.resume()
            return
        self._context.counters.connections_timed_out += 1
        self._context.counters.watchers_cut += self.pipeline.watcher is not None
        if (
            self._is_shut
            or self._sender.is_sending
            or self._parser.phase is Phase.BETWEEN
            or self.pipeline.has_complete_requests
        ):
            self.abort()
            return
        error = RequestError("request_timeout", "the request did not arrive in time")
        self.pipeline.reject(error, self._parser.target)
        self._parser.rejection = error
        self._run(self._work)

    def drain(self) -> None:
        """End the connection after the current requests, or at once if there are none.

        The caller must end the `RequestBatch` afterwards.
        """
        if self._has_put:
            return  # `end_put` closes the connection
        is_between_requests = self._parser.phase is Phase.BETWEEN
        if is_between_requests and not self.pipeline.is_busy:
            self.abort()
        elif self.pipeline.drain(is_between_requests=is_between_requests):
            self.resume()

    def abort(self) -> None:
        """Close the socket. Idempotent."""
        if self.is_closed:
            return
        self.is_closed = True
        self.pattern = None
        self._context.poll.ignore(self)
        self._sender.close()
        self._parser.close()
        self.pipeline.drop_pending()
        if self.pipeline.watcher is not None:
            self.pipeline.watcher.close()
        self._on_closed(self)
