"""Streams a request to the api process, and its response back to the client.

Keeps true:
* Each request has its own connection to the api process. It is closed when the client leaves, so
  the api process stops a bulk write.
* A request holds about _HELD_BYTES_MAX in each direction, and their number is limited: for
  administration, for the REST API, and for each token [I9]. Without a valid token, each address
  counts as one. So neither a client nor an api process that hangs can use up what others need.
* The gateway answers a change with an error only if the api process has received none of it [I10].
  Otherwise the client's connection ends without a response: the outcome is unknown.
"""

import math
import re
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Final

import structlog
import trio
from httptools import HttpResponseParser

from kvp2p.core.errors import RequestError, StoreError
from kvp2p.core.limits import HTTP_FORWARDED_MAX, HTTP_FORWARDED_PER_TOKEN_MAX, HTTP_RECEIVE_BYTES
from kvp2p.http.cloudflare.credentials import bearer_of
from kvp2p.http.gateway.connection.response_sender import ResponseSender
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.http.gateway.merged_puts import PAUSED
from kvp2p.http.gateway.request.exchange import FORWARDED, Exchange, Route
from kvp2p.http.gateway.response.errors import error_response_for
from kvp2p.http.gateway.response.responses import with_close, with_lag
from kvp2p.http.pause_detector import PauseDetector
from kvp2p.runtime.tokens.fair_shares import NO_TOKEN, Holder, Shares, stranger_at

_LOG: Final = structlog.get_logger("kvp2p.gateway")
CONNECT_SECONDS = 2.0  # guess: time for the supervisor to start the api process again
HALF_CLOSED_SECONDS = 2.0  # for a read whose client has stopped sending; guess
STALL_SECONDS = 60.0  # for the api process to accept more bytes, or to answer a read; guess
_HELD_BYTES_MAX: Final = 256 * 1024  # more than any file of the console
_HOST: Final = re.compile(rb"\A(\S+ +)https?://[^/ ]*/?", re.IGNORECASE)
_OWN_HEADERS: Final = re.compile(
    rb"\r\n(?:connection|expect|upgrade|kv-client-address):[^\r]*", re.IGNORECASE
)
_DOWN: Final = (
    "the api process of this node does not respond; nothing was changed; reads and writes of "
    "single keys still work; retry, or use another node"
)
_LEFT: Final = "the client closed its side of the connection; nothing was changed"
_BUSY: Final = "too many requests of this token wait for the api process of this node; retry later"


@dataclass(slots=True)
class ApiProcess:
    """The unix socket of the api process, and its open requests by route and by token.

    `outage` returns why it would not answer now, or "".
    """

    path: str
    nursery: trio.Nursery
    pauses: PauseDetector
    view: CurrentView
    outage: Callable[[], str]
    places: dict[Route, Shares] = field(
        default_factory=lambda: {route: Shares() for route in FORWARDED}
    )


class Forwarding:
    """One request. The pipeline uses it like an `Upload`, and resumes after `on_change`."""

    wait_deadline = math.inf

    def __init__(
        self,
        api: ApiProcess,
        exchange: Exchange,
        sender: ResponseSender,
        on_change: Callable[[], None],
    ) -> None:
        self._api = api
        self._exchange = exchange
        self._sender = sender
        self._on_change = on_change
        head = _HOST.sub(rb"\1/", _OWN_HEADERS.sub(b"", exchange.head))[:-2]
        # Without Connection, hypercorn would keep its side open until its idle timeout.
        lines = b"Connection: close\r\nKV-Client-Address: %b\r\n\r\n" % exchange.address.encode()
        self._is_read = exchange.method in {b"GET", b"HEAD"}
        self._unsent: bytearray | None = bytearray(head + lines)  # None: the rest is dropped
        self._has_sent = self._has_head = self._is_complete = self._has_responded = False
        self._authorization: bytes | None = None  # set if it has a valid token
        self._changed = trio.lowlevel.ParkingLot()
        self._scope = trio.CancelScope()

    @property
    def is_full(self) -> bool:
        """Return whether the client must wait before it sends more."""
        return len(self._unsent or b"") >= _HELD_BYTES_MAX

    @property
    def response_authorization(self) -> bytes | None:
        """The token of the request, if it had a valid one and a long response has begun."""
        return self._authorization if self._has_responded else None

    def feed(self, part: bytes) -> None:
        if self._unsent is not None:
            is_chunked = self._exchange.fields.is_chunked
            self._unsent += b"%x\r\n%b\r\n" % (len(part), part) if is_chunked else part

    def finish(self) -> None:
        if self._exchange.fields.is_chunked:
            self.feed(b"")

    def begin(self) -> None:
        """Start to send the request. All earlier responses must be in the sender."""
        if self._exchange.has_idempotency_key:
            self._exchange.fields.require_idempotency_key(has_effect=False)
        if outage := self._api.outage():
            raise RequestError("unavailable", f"{outage}; nothing was changed")
        places = self._api.places[self._exchange.route]
        holder = NO_TOKEN
        authorization = bearer_of(self._exchange.fields.values)
        with suppress(StoreError):  # the api process reports it, or does not need the store
            holder = self._api.view.holder(authorization)
        self._authorization = None if holder is NO_TOKEN else authorization
        if holder is NO_TOKEN:
            holder = stranger_at(self._exchange.address)
        if places.held_by(holder) >= HTTP_FORWARDED_PER_TOKEN_MAX:
            raise RequestError("overloaded", _BUSY, HTTP_FORWARDED_PER_TOKEN_MAX)
        places.require(holder, HTTP_FORWARDED_MAX, "requests for the api process")
        places.add(holder)
        self._api.nursery.start_soon(self._run, holder)

    def advance(self) -> None:
        self._changed.unpark_all()

    def client_finished(self) -> None:
        """Stop a change at once, and a read soon: the client may be gone."""
        if self._is_read:
            self._scope.deadline = trio.current_time() + HALF_CLOSED_SECONDS
        else:
            self.refuse(RequestError("unavailable", _LEFT))

    def close(self) -> None:
        """Stop, and drop the rest of the body. Idempotent."""
        self._unsent = None
        self._scope.cancel()

    def _end(self, response: bytes | None) -> None:
        """Set the rest of the response. None ends the connection instead."""
        self.close()
        exchange = self._exchange
        if exchange.response is None:
            # After a 408, the client need not send the rest of its body.
            if response is None or response.startswith(b"HTTP/1.1 408"):
                exchange.closes = exchange.is_received = True
            if self._has_responded and response:  # the pipeline adds headers to a whole response
                self._sender.add(response)
            exchange.end(b"" if self._has_responded else response or b"")
            self._on_change()

    def refuse(self, error: RequestError) -> None:
        """Answer with an error, unless a change may have been applied or a response has begun."""
        exchange = self._exchange
        is_unknown = self._has_responded or (self._has_sent and not self._is_read)
        self._end(None if is_unknown else error_response_for(exchange, error))

    async def _run(self, holder: Holder) -> None:
        try:
            with self._scope:
                async with await self._connect() as stream, trio.open_nursery() as nursery:
                    nursery.start_soon(self._send_request, stream)
                    await self._copy_response(stream)
        except* OSError, trio.BrokenResourceError, trio.TooSlowError:
            pass
        except* Exception:  # noqa: BLE001  a bug may end this connection, but not the others
            _LOG.exception("connection_failed")
            self._end(None)
        finally:
            self._api.places[self._exchange.route].release(holder)
        # This has no effect if the request already has a response.
        self.refuse(RequestError("unavailable", _DOWN))

    async def _connect(self) -> trio.SocketStream:
        with trio.move_on_after(CONNECT_SECONDS):
            while True:
                with suppress(OSError), ExitStack() as on_error:
                    stream = await trio.open_unix_socket(self._api.path)
                    on_error.callback(stream.socket.close)
                    stream.socket.getpeername()  # with a full backlog, trio reports no error
                    on_error.pop_all()
                    return stream
                await trio.sleep(0.05)
        raise ConnectionRefusedError

    async def _send_request(self, stream: trio.SocketStream) -> None:
        exchange = self._exchange
        pauses = self._api.pauses
        while self._unsent is not None:
            if not self._unsent:
                await self._changed.park()
                continue
            is_old = pauses.has_paused_since(exchange.arrived_at) and exchange.is_received
            if is_old and not self._is_read:
                self.refuse(RequestError(PAUSED.code, PAUSED.message))
                return
            if self.is_full:
                self._on_change()
            data, self._unsent, self._has_sent = self._unsent, bytearray(), True
            try:
                with trio.fail_after(STALL_SECONDS):
                    await stream.send_all(data)
            except trio.BrokenResourceError:  # the api process may have responded already
                self._unsent = None
                self._on_change()

    async def _copy_response(self, stream: trio.SocketStream) -> None:
        parser = HttpResponseParser(self)
        exchange = self._exchange
        held = b""
        while True:
            # A change may take long, so it has no deadline. It ends if its client leaves.
            with trio.fail_after(STALL_SECONDS if self._is_read else math.inf):
                data = await stream.receive_some(HTTP_RECEIVE_BYTES)
            if not data:
                break
            had_head = self._has_head
            parser.feed_data(data)
            held += data
            if self._has_head and not had_head:
                head, empty_line, body = held.partition(b"\r\n\r\n")
                held = with_lag(_OWN_HEADERS.sub(b"", head) + empty_line) + body
            if self._is_complete or (self._has_head and exchange.method == b"HEAD"):
                self._end(held)
                return
            if len(held) >= _HELD_BYTES_MAX:
                if not self._has_responded:
                    self._has_responded = True
                    exchange.closes |= not exchange.is_received
                    exchange.is_received = True
                    held = with_close(held) if exchange.closes else held
                self._sender.add(held)
                self._sender.flush()
                held = b""
                while self._sender.is_sending:
                    await self._changed.park()
        if self._has_head and exchange.closes:  # in HTTP/1.0, a body may end with the connection
            self._end(held)
        self.close()

    def on_headers_complete(self) -> None:
        self._has_head = True

    def on_message_complete(self) -> None:
        self._is_complete = True
