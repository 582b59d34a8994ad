"""The requests of one connection, from their arrival to their responses.

Decides: when a request may start, and when its response is sent.
Keeps true:
* Responses leave in the order of the requests.
* A read starts when all earlier writes on its connection have ended, so a client reads its own
  writes. Consecutive writes of keys do not wait for each other: the leader applies them in order.
  But all requests that follow a large value wait until it is written. Otherwise the leader could
  apply a later small write first.
* I9. The requests without a response and the unsent responses are limited.
* I10. If the client leaves, a submitted write continues, and its outcome is dropped. A large value
  that is not submitted yet is written only if it never has to wait for large values of other
  clients.
* A watch is the last request of its connection. Its response ends when the connection does.
In and out: requests come from the parser, responses go to a `ResponseSender`.
Source: RFC 9112 (2022) section 9.3.2.
"""

from __future__ import annotations

import math
from collections import deque
from functools import partial
from time import monotonic
from typing import Final

from kvp2p.core.errors import RequestError, StoreError
from kvp2p.core.limits import (
    HTTP_PENDING_BODY_BYTES_MAX,
    HTTP_PENDING_REQUESTS_MAX,
    HTTP_PIPELINED_WRITES_MAX,
    HTTP_PLAIN_ANSWERS_PER_SLICE_MAX,
    HTTP_RESPONSE_BUFFER_BYTES_MAX,
)
from kvp2p.server.gateway.connection.context import ConnectionContext, Resumable
from kvp2p.server.gateway.connection.response_sender import ResponseSender
from kvp2p.server.gateway.native.get import no_plain_value
from kvp2p.server.gateway.native.watch import Watcher
from kvp2p.server.gateway.request.exchange import Exchange
from kvp2p.server.gateway.request.headers import HeaderFields
from kvp2p.server.gateway.request.target import Target
from kvp2p.server.gateway.response.errors import error_response_for
from kvp2p.server.gateway.response.responses import (
    CONTINUE,
    response_status,
    with_close,
    with_lines,
    without_body,
)
from kvp2p.server.http.uploads import DRAINING, OVERLOADED, Upload
from kvp2p.server.tokens.url_tokens import IN_URL

_NOT_SHARED: Final = b"Cache-Control: private, no-cache\r\n"
_STOPPING: Final = RequestError("unavailable", "this node is stopping; use another one, or retry")


class Pipeline:
    """The requests of one connection that have no response yet.

    `connection` is resumed when one of its requests has got its response. `address` is the
    client's IP address. `has_native_api` is False on a port that was started with --bind-namespace.
    """

    def __init__(
        self,
        context: ConnectionContext,
        sender: ResponseSender,
        connection: Resumable,
        address: str,
        *,
        has_native_api: bool,
    ) -> None:
        self._context = context
        self._sender = sender
        self._address = address
        self._has_native_api = has_native_api
        self._plain_value = context.get_handler.plain_value if has_native_api else no_plain_value
        self._continue_soon = partial(context.resume_queue.resume_soon, connection)
        self._on_response = partial(context.resume_queue.add, connection)
        self._pending: deque[Exchange] = deque()
        self._pending_bytes = 0  # the total size of the bodies in `_pending`
        self._started = 0  # how many requests at the start of `_pending` have started
        # The last request of `_pending`, if it has a large value whose body is still arriving.
        self._receiving: Exchange | None = None
        # The request of `_pending` whose large value is being uploaded or written, if any.
        self._uploading: Exchange | None = None
        self._owes_continue = False  # whether the client waits for "100 Continue"
        self._may_wait = True
        self._slice_ends = 0.0
        self.is_preempted = False  # whether this connection has paused to let others run
        self.arrived_at = 0.0  # when the bytes that are parsed now reached this machine
        self.plain_answers = 0  # responses of the hot path that `Counters` does not include yet
        self.is_ending = False  # whether `_sender` has the last response of the connection
        self.watcher: Watcher | None = None  # set while it adds events to the last response

    # --- limits

    @property
    def is_full(self) -> bool:
        """Return whether the client must wait before it sends more."""
        return (
            self._sender.waiting_bytes >= HTTP_RESPONSE_BUFFER_BYTES_MAX
            or len(self._pending) >= HTTP_PENDING_REQUESTS_MAX
            or self._pending_bytes >= HTTP_PENDING_BODY_BYTES_MAX
            or (self._receiving is not None and _upload(self._receiving).is_full)
        )

    @property
    def is_busy(self) -> bool:
        """Return whether requests wait for a response, or responses for the client."""
        return bool(self._pending or self._sender.waiting_bytes or self.watcher)

    @property
    def has_complete_requests(self) -> bool:
        """Return whether a request that arrived completely has no response yet."""
        return len(self._pending) > (self._receiving is not None)

    @property
    def wait_deadline(self) -> float:
        """Return until when a large value may wait for other large values (monotonic seconds)."""
        return math.inf if self._uploading is None else _upload(self._uploading).wait_deadline

    # --- from the parser

    def answer_plain_get(self, raw_target: bytes, fields: HeaderFields) -> bool:
        """Answer a simple GET at once. Return False if that is not possible."""
        sender = self._sender
        if (
            self._pending
            or sender.waiting_bytes >= HTTP_RESPONSE_BUFFER_BYTES_MAX
            or self._context.is_draining
            # Now and then the normal path must check whether the time slice is over.
            or self.plain_answers >= HTTP_PLAIN_ANSWERS_PER_SLICE_MAX
        ):
            return False
        try:
            response = self._plain_value(raw_target, fields.authorization)
        except StoreError:
            return False  # the normal path reports the error
        if response is None:
            return False
        sender.parts.append(response)
        sender.waiting_bytes += len(response)
        self.plain_answers += 1
        return True

    def add(self, exchange: Exchange) -> None:
        """Add a complete request."""
        self._owes_continue = False
        exchange.arrived_at = self.arrived_at
        if self._context.is_draining:
            exchange.closes = True
        self._pending.append(exchange)
        self._pending_bytes += len(exchange.body or b"")

    def add_large(self, exchange: Exchange) -> None:
        """Add a request whose body is still arriving, and set its `upload`."""
        context = self._context
        exchange.upload = Upload(
            context.node,
            context.body_memory,
            context.large_writes,
            self._on_response,
            self._continue_soon,
        )
        exchange.is_received = False
        if context.is_draining:
            exchange.closes = True
            exchange.upload.forbid_waiting(DRAINING)
        self._receiving = exchange
        self._pending.append(exchange)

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
        if not self._pending:
            self._continue()

    def _continue(self) -> None:
        if self._owes_continue and not self._sender.is_streaming:
            self._owes_continue = False
            self._sender.add(CONTINUE)

    def reject(self, error: RequestError, target: Target) -> None:
        """Send an error for the request that is arriving. The connection ends after that."""
        exchange, self._receiving = self._receiving, None
        if exchange is None:
            exchange = Exchange(b"", target, None, monotonic())
            self._pending.append(exchange)
        if exchange.upload is not None:
            exchange.upload.close()
        exchange.closes = exchange.is_received = True
        exchange.response = error_response_for(exchange, error)
        self._owes_continue = False

    # --- the client, the gateway or the connection ends

    def client_finished(self) -> bool:
        """Note that the client sends nothing more. Return whether `work` must be called."""
        exchange, self._receiving = self._receiving, None
        if exchange is not None:  # its body is incomplete
            self._pending.pop().abandon()
            self._started = min(self._started, len(self._pending))
            if exchange is self._uploading:
                self._uploading = None
        self._stop_waiting()
        if self.watcher is not None:
            self.watcher.close()
        uploads = self._uploads()
        for upload in uploads:
            upload.client_finished()
        return bool(uploads)

    def drain(self, *, is_between_requests: bool) -> bool:
        """End the connection after its last request. Return whether `resume` must be called."""
        if self._pending:
            if is_between_requests or self._receiving is not None:
                self._pending[-1].closes = True
        elif is_between_requests:
            self.is_ending = True
        self._stop_waiting()
        if self.watcher is not None:
            self.watcher.end(_STOPPING)
        uploads = self._uploads()
        for upload in uploads:
            upload.forbid_waiting(DRAINING)  # a wait could last longer than the drain
        return bool(uploads)

    def _stop_waiting(self) -> None:
        """Let no read of this connection wait for a change any more."""
        self._may_wait = False
        if self._pending and self._pending[0].stop_waiting is not None:
            self._pending[0].stop_waiting()

    def _uploads(self) -> list[Upload]:
        return [one.upload for one in self._pending if one.upload is not None]

    def fail_waiting_upload(self) -> None:
        """End the large value whose `wait_deadline` has passed."""
        assert self._uploading is not None, "only an upload has this deadline"
        _upload(self._uploading).fail(OVERLOADED)

    def drop_pending(self) -> None:
        """Drop all requests without a response."""
        for exchange in self._pending:
            exchange.abandon()
            self._context.body_memory.release(len(exchange.body or b""))
            exchange.body = None
        self._pending.clear()
        self._pending_bytes = 0
        self._receiving = self._uploading = None

    # --- work

    def start_time_slice(self) -> None:
        """Start a new time slice: `work` may run until its time is over."""
        self._slice_ends = monotonic() + self._context.resume_queue.time_slice_seconds
        self.is_preempted = False

    def work(self) -> None:
        """Answer and send until the node or the client must act."""
        sender = self._sender
        self._advance()
        sender.flush()
        while (
            self._pending
            and not (sender.is_sending or self.is_ending or sender.is_closed or self.is_preempted)
            and (
                not self._started
                or (self._pending[0].response is not None and self._pending[0].is_received)
            )
        ):
            # `_advance` stopped because too many bytes were unsent. Now they are sent, so continue.
            self._advance()
            sender.flush()

    def _advance(self) -> None:
        """Send the responses at the start of `_pending` that are ready, and start requests."""
        pending = self._pending
        if self._uploading is not None:
            self._context.router.advance_upload(self._uploading)
        while (
            pending
            and self._sender.waiting_bytes < HTTP_RESPONSE_BUFFER_BYTES_MAX
            and not self.is_ending
        ):
            head = pending[0]
            if head.response is None and not self._started:
                self._start(head)
            if self._owes_continue and not head.is_received:
                self._continue_or_end(head)
            if head.response is None or not head.is_received:
                self._start_following_writes(head)
                return
            pending.popleft()
            self._started = max(0, self._started - 1)
            if head is self._uploading:
                self._uploading = None
            self._send_response(head)
            if pending and self._is_slice_over():
                return
        if not pending:
            self._continue()

    def _is_slice_over(self) -> bool:
        """Return whether other connections must run now. If so, this one continues after them."""
        if not self.is_preempted and monotonic() >= self._slice_ends:
            self.is_preempted = True
            self._continue_soon()
        return self.is_preempted

    def _continue_or_end(self, exchange: Exchange) -> None:
        """Ask the client for the body of a large value, after its head was checked.

        If the request was rejected, do not read the body: the connection ends after the response.
        """
        if exchange.response is None:
            self._continue()
        else:
            exchange.closes = exchange.is_received = True
            self._receiving = None
            self._owes_continue = False

    def _start_following_writes(self, head: Exchange) -> None:
        """Start the key writes that directly follow `head`, before `head` has ended.

        This is safe, because the node and the leader keep the order of the writes.
        """
        pending = self._pending
        if not head.is_key_write:
            return
        while self._started < min(len(pending), HTTP_PIPELINED_WRITES_MAX):
            following = pending[self._started]
            if (
                not following.is_key_write
                or following.response is not None
                or pending[self._started - 1].upload is not None
            ):
                return
            self._start(following)

    def _start(self, exchange: Exchange) -> None:
        self._started += 1
        exchange.address = self._address
        body_bytes = len(exchange.body or b"")
        self._context.router.start(exchange)
        exchange.body = None
        self._pending_bytes -= body_bytes
        self._context.body_memory.release(body_bytes)  # the node client holds the value now
        if exchange.response is None:
            exchange.on_response = self._on_response
            if not self._may_wait:
                self._stop_waiting()
            if exchange.upload is not None:
                self._uploading = exchange
                self._context.router.advance_upload(exchange)

    def _send_response(self, exchange: Exchange) -> None:
        response = exchange.response
        assert response is not None
        method = exchange.method
        if method == b"HEAD":
            response = without_body(response)
        fields = exchange.fields
        if fields is not None and b"origin" in fields.values and self._has_native_api:
            response = with_lines(response, self._context.router.cors.lines(fields))
        if fields is not None and fields.authorization.startswith(IN_URL) and not exchange.watcher:
            # Without a header Authorization, a shared cache could keep the response.
            response = with_lines(response, _NOT_SHARED)
        if exchange.closes:
            response = with_close(response)
            self.is_ending = True
            self.drop_pending()
        self._sender.add(response)
        if exchange.stream is not None:
            self._sender.add_stream(exchange.stream)
        if exchange.watcher is not None and self._may_wait:
            self.watcher = exchange.watcher
            self._sender.limit_unsent_bytes()
            self.watcher.start(self._sender, self._on_watch_closed)
        counters = self._context.counters
        counters.count(method, response_status(response))
        latencies = counters.writes if exchange.is_write else counters.reads
        latencies.observe(monotonic() - exchange.received_at)

    def _on_watch_closed(self) -> None:
        self.watcher = None
        if not self._sender.is_closed:
            self._continue_soon()  # the connection ends when the last event is sent


def _upload(exchange: Exchange) -> Upload:
    assert exchange.upload is not None
    return exchange.upload
