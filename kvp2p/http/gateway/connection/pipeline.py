"""Starts the requests of one connection, and sends their responses in order.

With HTTP/1.1 pipelining, a client sends further requests before it has the response to the first.
Running them one by one would cost a round trip to the leader for each write. So the `Pipeline`
queues them, and starts each as soon as it cannot overtake an earlier one. A response that is ready
waits for those before it.

Keeps true:
* Responses leave in the order of the requests.
* A read starts when all earlier writes on its connection have ended, so a client reads its own
  writes. Consecutive writes of keys do not wait for each other: the leader applies them in order.
  But all requests that follow a large value, or a value for the bucket, wait until it is written.
  Otherwise the leader could apply a later small write first.
* The requests without a response and the unsent responses are limited, so a client that does not
  read cannot fill the memory [I9].
* If the client leaves, a submitted write continues, and its outcome is dropped [I10]. A large value
  that is not submitted yet is written only if it never has to wait for large values of other
  clients.
* A watch is the last request of its connection. The connection ends with its response.
In and out: requests come from the parser, responses go to a `ResponseSender`.
Source: RFC 9112 (2022) section 9.3.2.
"""

import math
from collections import deque
from functools import partial
from time import monotonic
from typing import Final

from kvp2p.core.data.operations import refused
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import (
    HTTP_PENDING_BODY_BYTES_MAX,
    HTTP_PENDING_REQUESTS_MAX,
    HTTP_PIPELINED_WRITES_MAX,
    HTTP_RESPONSE_BUFFER_BYTES_MAX,
    HTTP_SLOW_REQUEST_SECONDS,
)
from kvp2p.http.gateway.connection.context import ConnectionContext, Resumable
from kvp2p.http.gateway.connection.forwarding import Forwarding
from kvp2p.http.gateway.connection.response_sender import ResponseSender
from kvp2p.http.gateway.request.client_address import Sender
from kvp2p.http.gateway.request.exchange import (
    EVENT_STREAMS,
    FORWARDED,
    BodySink,
    EventSource,
    Exchange,
)
from kvp2p.http.gateway.request.routes import Resolver
from kvp2p.http.gateway.response.errors import error_response_for
from kvp2p.http.gateway.response.event_stream import for_event_source
from kvp2p.http.gateway.response.responses import (
    CONTINUE,
    STATUS_DIGITS,
    not_shared,
    with_close,
    with_lines,
    without_body,
)
from kvp2p.http.uploads import DRAINING, OVERLOADED, Upload

_STOPPING: Final = RequestError("unavailable", "this node is stopping; use another one, or retry")


class Pipeline:
    """The requests of one connection that have no response yet.

    `connection` is resumed when one of its requests has got its response. `resolve` is that of
    its port.
    """

    def __init__(
        self,
        context: ConnectionContext,
        sender: ResponseSender,
        connection: Resumable,
        resolve: Resolver,
        other_end: Sender,
    ) -> None:
        self._context = context
        self._sender = sender
        self._resolve = resolve
        self._other_end = other_end
        self._continue_soon = partial(context.resume_queue.resume_soon, connection)
        self._on_response = partial(context.resume_queue.add, connection)
        self.pending: deque[Exchange] = deque()
        self._pending_bytes = 0  # the total size of the bodies in `pending`
        self._started = 0  # how many requests at the start of `pending` have started
        # The last request of `pending`, if it has a large value whose body is still arriving.
        self._receiving: Exchange | None = None
        # The request of `pending` whose large value is being uploaded or written, if any.
        self._uploading: Exchange | None = None
        self._owes_continue = False  # whether the client waits for "100 Continue"
        self._may_wait = True
        self._slice_ends = 0.0
        self.is_preempted = False  # whether this connection has paused to let others run
        self.arrived_at = 0.0  # when the bytes that are parsed now reached this machine
        self.is_ending = False  # whether `_sender` has the last response of the connection
        self.watcher: EventSource | None = None  # set while it adds events to the last response

    # --- limits

    @property
    def is_full(self) -> bool:
        """Return whether the client must wait before it sends more."""
        return (
            self._sender.waiting_bytes >= HTTP_RESPONSE_BUFFER_BYTES_MAX
            or len(self.pending) >= HTTP_PENDING_REQUESTS_MAX
            or self._pending_bytes >= HTTP_PENDING_BODY_BYTES_MAX
            or (self._receiving is not None and _upload(self._receiving).is_full)
        )

    @property
    def is_busy(self) -> bool:
        """Return whether requests wait for a response, or responses for the client."""
        return bool(self.pending or self._sender.waiting_bytes or self.watcher)

    @property
    def waits_for_one(self) -> bool:
        """Return whether there is exactly one request, which has started but has no response."""
        return self._started == len(self.pending) == 1 and self.pending[0].response is None

    @property
    def has_complete_requests(self) -> bool:
        """Return whether a request that arrived completely has no response yet."""
        return len(self.pending) > (self._receiving is not None)

    @property
    def wait_deadline(self) -> float:
        """Return until when a large value may wait for other large values (monotonic seconds)."""
        return math.inf if self._uploading is None else _upload(self._uploading).wait_deadline

    # --- from the parser

    def add(self, exchange: Exchange) -> None:
        """Add a complete request."""
        self._owes_continue = False
        exchange.sender = self._other_end
        exchange.arrived_at = self.arrived_at
        if self._context.is_draining:
            exchange.closes = True
        self.pending.append(exchange)
        if exchange.body:
            self._pending_bytes += len(exchange.body)

    def add_large(self, exchange: Exchange) -> None:
        """Add a request whose body is passed on while it arrives, and set its `upload`."""
        context = self._context
        self.add(exchange)
        self._receiving = exchange
        exchange.is_received = False
        if exchange.route in FORWARDED:
            exchange.upload = Forwarding(context.api, exchange, self._sender, self._continue_soon)
            return
        exchange.upload = Upload(
            context.node,
            context.body_memory,
            context.large_writes,
            self._on_response,
            self._continue_soon,
            exchange.holder,
        )
        if context.is_draining:
            exchange.upload.forbid_waiting(DRAINING)

    def end_large(self, exchange: Exchange) -> None:
        """Note that the body of a large value is complete."""
        assert exchange is self._receiving, "only the last request can be arriving"
        self._receiving = None
        self._owes_continue = False
        exchange.is_received = True
        exchange.arrived_at = self.arrived_at
        _upload(exchange).finish()

    def send_continue(self) -> None:
        """Send "100 Continue" after all earlier responses.

        If the request puts a large value, the pipeline checks its head before that.
        """
        self._owes_continue = True
        if not self.pending:
            self._continue()

    def _continue(self) -> None:
        if self._owes_continue and not self._sender.is_streaming:
            self._owes_continue = False
            self._sender.add(CONTINUE)

    def reject(self, exchange: Exchange, error: RequestError) -> None:
        """Send an error for the request that is arriving. The connection ends after that."""
        if exchange.upload is None:
            self.add(exchange)
        exchange.closes = exchange.is_received = True
        if isinstance(exchange.upload, Forwarding):
            exchange.upload.refuse(error)
        else:
            exchange.response = error_response_for(exchange, error)
        self._receiving = None
        self._owes_continue = False

    # --- the client, the gateway or the connection ends

    def client_finished(self) -> None:
        """Note that the client sends nothing more."""
        exchange, self._receiving = self._receiving, None
        if exchange is not None:  # its body is incomplete
            self.pending.pop().abandon()
            self._started = min(self._started, len(self.pending))
            if exchange is self._uploading:
                self._uploading = None
        self._stop_waiting()
        if self.watcher is not None:
            self.watcher.close()
        for waiting in self.pending:
            if waiting.upload is not None:
                waiting.upload.client_finished()

    def drain(self, *, is_between_requests: bool) -> None:
        """End the connection after its last request."""
        if self.pending:
            if is_between_requests or self._receiving is not None:
                self.pending[-1].closes = True
        elif is_between_requests:
            self.is_ending = True
        self._stop_waiting()
        if self.watcher is not None:
            self.watcher.end(_STOPPING)
        for exchange in self.pending:
            if isinstance(exchange.upload, Upload):
                exchange.upload.forbid_waiting(DRAINING)  # a wait could last longer than the drain

    def _stop_waiting(self) -> None:
        """Let no read of this connection wait for a change any more."""
        self._may_wait = False
        if self.pending and self.pending[0].stop_waiting is not None:
            self.pending[0].stop_waiting()

    def is_sending_to_revoked(self) -> bool:
        """Return whether a large response is under way whose token is no longer valid."""
        if self._sender.is_streaming:
            return self._why_revoked(self._sender.stream_authorization) is not None
        upload = self._uploading and self._uploading.upload
        return (
            isinstance(upload, Forwarding)
            and self._why_revoked(upload.response_authorization) is not None
        )

    def end_revoked_request(self) -> None:
        """End the wait or the upload of the first request, if its token is no longer valid."""
        head = self.pending[0] if self._started else None
        if head is None or head.response is not None:
            return
        error = None if head.route in FORWARDED else self._why_revoked(head.authorization)
        if error is None:
            return
        if head.stop_waiting is not None:
            head.stop_waiting()  # then the read checks its token again
        elif isinstance(head.upload, Upload) and not head.upload.is_submitted:
            head.upload.fail(refused(error.code, error.message))
            self._continue_soon()

    def _why_revoked(self, authorization: bytes | None) -> RequestError | None:
        try:
            if authorization is not None:
                self._context.batch.view.token(authorization)
        except RequestError as error:
            return error if error.code == "unauthorized" else None
        return None

    def fail_waiting_upload(self) -> None:
        """End the large value whose `wait_deadline` has passed."""
        upload = self._uploading and self._uploading.upload
        assert isinstance(upload, Upload), "only an upload has this deadline"
        upload.fail(OVERLOADED)

    def drop_pending(self) -> None:
        """Drop all requests without a response. No response may follow."""
        self.is_ending = True
        for exchange in self.pending:
            exchange.abandon()
            self._context.body_memory.release(len(exchange.body or b""), exchange.holder)
            exchange.body = None
        self.pending.clear()
        self._context.slow_requests.forget(self._on_response)
        self._pending_bytes = 0
        self._receiving = self._uploading = None

    # --- work

    def start_time_slice(self) -> None:
        """Start a new time slice: `work` may run until its time is over."""
        self._slice_ends = monotonic() + self._context.resume_queue.time_slice_seconds
        self.is_preempted = False

    def work(self) -> None:
        """Send, and answer more requests, until the node or the client must act."""
        sender = self._sender
        sender.flush()
        while (
            self.pending
            and not (sender.is_sending or self.is_ending or self.is_preempted)
            and (
                not self._started
                or (self.pending[0].response is not None and self.pending[0].is_received)
            )
        ):
            # `advance` stopped because too many bytes were unsent. Now they are sent, so continue.
            self.advance()
            sender.flush()
        if self._owes_continue and not self.pending:  # a download may have delayed it
            self._continue()
            sender.flush()

    def advance(self) -> None:
        """Start requests, and pass the responses at the start of `pending` to the sender."""
        pending = self.pending
        if self._uploading is not None:
            self._context.submitter.advance_upload(self._uploading)
        while (
            pending
            and self._sender.waiting_bytes < HTTP_RESPONSE_BUFFER_BYTES_MAX
            and not self.is_ending
        ):
            head = pending[0]
            if head.response is None and not self._started and not self._start(head):
                return
            if head.held_write is not None:
                submit, head.held_write = head.held_write, None
                submit()
            if self._owes_continue and not head.is_received:
                self._continue_or_end(head)
            if head.response is None or not head.is_received:
                if len(pending) > 1:
                    self._start_following_writes(head)
                return
            pending.popleft()
            if self._started:
                self._started -= 1
            if head is self._uploading:
                self._uploading = None
            self._send_response(head)
            if pending and self._yield_if_slice_is_over():
                return
        if self._owes_continue and not pending:
            self._continue()

    def _yield_if_slice_is_over(self) -> bool:
        """Return whether other connections must run now. If so, this one continues after them."""
        if not self.is_preempted and monotonic() >= self._slice_ends:
            self.is_preempted = True
            self._continue_soon()
        return self.is_preempted

    def _continue_or_end(self, exchange: Exchange) -> None:
        """Ask the client for the body of a large value, after its head was checked.

        If the request was rejected, do not read the body: the connection ends after the response.
        The body of a forwarded request is always read, so its timing does not change the result.
        """
        if exchange.response is None or exchange.route in FORWARDED:
            self._continue()
        else:
            exchange.closes = exchange.is_received = True
            self._receiving = None
            self._owes_continue = False

    def _start_following_writes(self, head: Exchange) -> None:
        """Start the key writes that directly follow `head`, before `head` has ended.

        This is safe, because the node and the leader keep the order of the writes.
        """
        pending = self.pending
        if not head.is_key_write:
            return
        while self._started < min(len(pending), HTTP_PIPELINED_WRITES_MAX):
            following = pending[self._started]
            if (
                not following.is_key_write
                or following.response is not None
                or pending[self._started - 1].upload is not None
                or pending[self._started - 1].to_bucket
                or pending[self._started - 1].closes  # its response would never be sent
            ):
                return
            if not self._start(following):
                return

    def _start(self, exchange: Exchange) -> bool:
        """Start a request, or return False if its token must let others run first."""
        slow_requests = self._context.slow_requests
        queue = slow_requests.queue_of(exchange) if slow_requests.queues else None
        if queue is not None and queue.must_wait:
            queue.waiting[self._on_response] = None
            self.is_preempted = True
            return False
        self._started += 1
        if queue is not None:
            queue.timed(self._context.router.start, exchange)
        else:
            slow_at = monotonic() + HTTP_SLOW_REQUEST_SECONDS
            self._context.router.start(exchange)
            if monotonic() > slow_at:
                slow_requests.open_queue(exchange)
        if exchange.body:  # the node client holds the value now
            body_bytes, exchange.body = len(exchange.body), None
            self._pending_bytes -= body_bytes
            self._context.body_memory.release(body_bytes, exchange.holder)
        if exchange.response is None:
            exchange.on_response = self._on_response
            if not self._may_wait:
                self._stop_waiting()
            if exchange.upload is not None:
                self._uploading = exchange
                self._context.submitter.advance_upload(exchange)
        return True

    def _send_response(self, exchange: Exchange) -> None:
        response = exchange.response
        assert response is not None
        if exchange.route not in FORWARDED:  # the api process counts its own responses
            counters = self._context.counters
            counters.responses[exchange.method, response[STATUS_DIGITS]] += 1
            latencies = counters.writes if exchange.is_write else counters.reads
            latencies.observe(monotonic() - exchange.arrived_at)
        if exchange.read is not None and not self.pending:
            self._context.repeated_gets.remember(self._resolve, exchange)
        if exchange.method == b"HEAD":
            response = without_body(response)
        if exchange.has_url_token and not exchange.watcher:
            response = not_shared(response)
        if exchange.route in EVENT_STREAMS:  # the counters and the audit log have the real status
            response = for_event_source(exchange, response)
        if exchange.fields.origin is not None:
            response = with_lines(response, self._context.router.cors_lines(exchange))
        if exchange.closes:
            response = with_close(response)
            self.drop_pending()
        self._sender.add(response)
        if exchange.stream is not None:
            self._sender.add_stream(exchange.stream, exchange.authorization)
        elif exchange.watcher is not None:
            self.watcher = watcher = exchange.watcher
            self._sender.limit_unsent_bytes()
            watcher.start(self._sender, self._on_watch_closed)
            if self._context.is_draining:
                watcher.end(_STOPPING)
            elif not self._may_wait:
                watcher.close()

    def _on_watch_closed(self) -> None:
        self.watcher = None
        if not self._sender.is_closed:
            self._continue_soon()  # the connection ends when the last event is sent


def _upload(exchange: Exchange) -> BodySink:
    assert exchange.upload is not None
    return exchange.upload
