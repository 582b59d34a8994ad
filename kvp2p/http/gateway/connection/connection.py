"""One client connection: reads its socket, and closes it when it is done or too slow.

A client may send faster than the gateway can answer, or never read its responses. So a connection
applies backpressure: it stops reading until its queues have shrunk, and TCP then stops the client.

Keeps true: the socket is not read while too many requests or responses wait, or while the node
accepts no more of a large value [I9]. A framing error or a slow client ends the connection; other
errors do not.
In and out: bytes come from the `ClientPoll` and go to the `RequestParser`, requests from there to
the `Pipeline`. A connection has no task of its own. `response_sender.py` starts one only when the
client reads slowly or a response is long.
Source: RFC 9112 (2022) section 9.6: how to close without losing the last response.

A connection has no timer of its own: one task of the gateway compares the `deadline` of each
connection with the clock.
"""

import math
import socket
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final

import structlog

from kvp2p.core.errors import RequestError
from kvp2p.http.gateway.connection.context import ConnectionContext
from kvp2p.http.gateway.connection.pipeline import Pipeline
from kvp2p.http.gateway.connection.response_sender import ResponseSender
from kvp2p.http.gateway.request.client_address import Sender
from kvp2p.http.gateway.request.parser import RequestParser
from kvp2p.http.gateway.request.routes import Resolver
from kvp2p.http.gateway.response.downloads import Download
from kvp2p.net.tls.tls_socket import TlsSocket
from kvp2p.runtime.tokens.token_limits import client_address

# When the gateway ends a connection, it gives the client up to this long to read the last response,
# and then closes the socket. If it closed the socket at once, the response could be lost.
HTTP_LINGER_SECONDS: Final = 1.0

_LOG = structlog.get_logger("kvp2p.gateway")


class Connection:
    """The connection of one client. The gateway calls `expire` at `deadline`.

    `on_closed` is called once, when the socket has been closed.
    """

    def __init__(
        self,
        context: ConnectionContext,
        sock: socket.socket | TlsSocket,
        resolve: Resolver,
        on_closed: Callable[[Connection], None],
    ) -> None:
        self.socket = sock
        self._context = context
        self._on_closed = on_closed
        self._sender = ResponseSender(
            context.nursery,
            context.counters,
            context.settings,
            sock,
            self._resume_after_sending,
            self.abort,
        )
        other_end = Sender(client_address(sock), context.settings.trusted_proxies)
        self.pipeline = Pipeline(context, self._sender, self, resolve, other_end)
        self._parser = RequestParser(self.pipeline, resolve, context.bodies)
        self._unparsed = b""  # received bytes that must wait, because the connection has to pause
        self._client_has_finished = False  # whether the client sends nothing more
        self._is_head_timed = False  # whether `read_deadline` is that of the incomplete head
        self._is_shut = False  # whether the sending side of the socket is closed
        self._is_reading = True  # whether the socket is read, and the gateway is not stopping
        self._repeated_get = partial(context.repeated_gets.answer, resolve, other_end)
        # Answers a GET that repeats an earlier one. It is set only while the connection is idle.
        self.repeated_get: Callable[[bytes], bytes | Download | None] | None = None
        self._idle_seconds = context.settings.idle_timeout_ms / 1_000
        self.read_deadline = monotonic() + self._idle_seconds
        self.is_closed = False

    @property
    def deadline(self) -> float:
        """Return when the gateway must call `expire`, in monotonic seconds.

        From then on the client counts as too slow, or a large value has waited too long for other
        large values.
        """
        return min(self.read_deadline, self._sender.deadline, self.pipeline.wait_deadline)

    @property
    def _is_between_requests(self) -> bool:
        return self._parser.body is None and not self._parser.rest

    def receive(self, data: bytes, arrived_at: float | None) -> None:
        """Process what the client has sent. No bytes mean that it sends nothing more.

        The caller must then call `proceed`, and end the `RequestBatch`.
        """
        pipeline = self.pipeline
        context = self._context
        self.repeated_get = None
        if self.is_closed:
            return
        try:
            if not data:
                self._client_has_finished = True
                self._is_reading = False
                context.poll.ignore(self)
                pipeline.client_finished()
            elif not pipeline.is_ending:  # everything after the last request is dropped
                pipeline.arrived_at = arrived_at or context.pauses.arrival_time(self.socket)
                self._unparsed = self._parser.feed(data)
            pipeline.advance()
        except Exception:  # noqa: BLE001  a bug may end this connection, but not the others
            self._fail()

    def send(self, response: bytes | Download, now: float) -> None:
        """Send the response of `repeated_get`."""
        self.read_deadline = now + self._idle_seconds
        if not isinstance(response, bytes):
            self._sender.add(response.head)
            self._sender.add_stream(response, response.authorization)
        elif self._sender.send_now(response):
            return
        self.repeated_get = None
        self.proceed()

    def resume(self) -> None:
        """Continue. The caller must end the `RequestBatch` afterwards."""
        self.advance()
        self.proceed()

    def advance(self) -> None:
        """Go on after a request has got its response, or after all responses have been sent.

        The caller must then call `proceed`.
        """
        pipeline = self.pipeline
        if self.is_closed:
            return
        try:
            pipeline.start_time_slice()
            pipeline.advance()
            if self._unparsed:
                pipeline.work()
                if not (pipeline.is_full or pipeline.is_ending):
                    self._unparsed = self._parser.feed(self._unparsed)
                    pipeline.advance()
        except Exception:  # noqa: BLE001  as in `receive`
            self._fail()

    def proceed(self) -> None:
        """Send the responses. Then decide what is next: parse the rest, read, wait, or end."""
        pipeline = self.pipeline
        parser = self._parser
        sender = self._sender
        try:
            if sender.parts:
                sender.flush()
            if self._is_reading and not (
                pipeline.is_ending
                or sender.waiting_bytes
                or parser.rest
                or parser.body
                or self._unparsed
                or (pipeline.pending and not pipeline.waits_for_one)
            ):  # the connection is idle, or waits for one response
                if pipeline.pending:
                    self.read_deadline = math.inf
                else:
                    self.read_deadline = monotonic() + self._idle_seconds
                    self.repeated_get = self._repeated_get
            elif not self.is_closed:
                pipeline.work()
                self._read_or_wait()
        except Exception:  # noqa: BLE001  as in `receive`
            self._fail()

    def _read_or_wait(self) -> None:
        """Read on, or pause until requests or responses have ended. They then call `resume`."""
        pipeline = self.pipeline
        poll = self._context.poll
        is_sending = self._sender.is_sending or pipeline.watcher is not None
        if pipeline.is_ending and not (self._is_shut or is_sending or self.is_closed):
            self._shut()
        if self.is_closed:
            return
        if pipeline.is_ending or self._parser.is_over:
            self._unparsed = b""
        is_full = pipeline.is_full
        is_busy = pipeline.is_busy
        is_done = self._is_between_requests and not (
            is_busy or pipeline.is_ending or self._unparsed
        )
        self._is_reading = False
        self._set_deadline(is_full=is_full, is_busy=is_busy)
        if (self._client_has_finished and not is_busy) or (is_done and self._context.is_draining):
            self.abort()
        elif is_full or self._unparsed:
            poll.ignore(self)
            if not is_full:
                self._context.resume_queue.resume_soon(self)
        elif not self._client_has_finished:
            poll.watch(self)
            self._is_reading = not self._context.is_draining
            if is_done:
                self.repeated_get = self._repeated_get

    def _set_deadline(self, *, is_full: bool, is_busy: bool) -> None:
        settings = self._context.settings
        parser = self._parser
        now = monotonic()
        is_same_head = self._is_head_timed and not parser.has_new_head
        self._is_head_timed = parser.has_new_head = False
        if self._is_shut:
            return
        if self._is_between_requests or parser.is_over or self.pipeline.watcher is not None:
            # A busy connection has no deadline here. The node client limits how long it waits for
            # the node, and `ResponseSender` limits how long it waits for the client.
            self.read_deadline = math.inf if is_busy else now + self._idle_seconds
        elif is_full:
            # The gateway has stopped reading, so it is not the client's fault that nothing arrives.
            # Other deadlines apply: for the client to read its responses, for the node or the api
            # process to accept bytes, and for a large value that waits for other large values.
            self.read_deadline = math.inf
        elif parser.body is not None:
            self.read_deadline = now + settings.body_timeout_ms / 1_000
        else:
            self._is_head_timed = True
            if not is_same_head:  # more bytes of the same head do not extend its deadline
                self.read_deadline = now + settings.head_timeout_ms / 1_000

    def _resume_after_sending(self) -> None:
        try:
            self.resume()
        finally:
            self._context.batch.end()

    def _fail(self) -> None:
        _LOG.exception("connection_failed")
        self.abort()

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
        if (self._is_shut or self._is_between_requests) and self._sender.is_delivering:
            self.read_deadline = now + self._idle_seconds
            return
        self._context.counters.connections_timed_out += 1
        self._context.counters.watchers_cut += self.pipeline.watcher is not None
        if (
            self._is_shut
            or self._sender.is_sending
            or self._is_between_requests
            or self.pipeline.has_complete_requests
        ):
            self.abort()
            return
        self._parser.reject(RequestError("request_timeout", "the request did not arrive in time"))
        self.resume()

    def end_revoked(self) -> None:
        """End the response or the request that is under way, if its token is no longer valid.

        Raises StoreError. The caller must end the `RequestBatch` afterwards.
        """
        if self.pipeline.is_sending_to_revoked():
            self.abort()
        else:
            self.pipeline.end_revoked_request()

    def drain(self) -> None:
        """End the connection after the current requests, or at once if there are none.

        The caller must end the `RequestBatch` afterwards.
        """
        self._is_reading = False
        if self._is_between_requests and not self.pipeline.is_busy:
            self.abort()
        else:
            self.pipeline.drain(is_between_requests=self._is_between_requests)
            self.resume()

    def abort(self) -> None:
        """Close the socket. Idempotent."""
        if self.is_closed:
            return
        self.is_closed = True
        self.repeated_get = None
        self._context.poll.ignore(self)
        self._sender.close()
        self._parser.close()
        self.pipeline.drop_pending()
        if self.pipeline.watcher is not None:
            self.pipeline.watcher.close()
        self._on_closed(self)
