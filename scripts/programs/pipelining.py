"""One pipelined HTTP/1.1 connection to a data port: the transport of the load tools.

Decides: when requests are sent, which response belongs to which request, and what a lost connection
means for each request.
Keeps true:
* A request is sent once. When the connection ends, every unanswered request gets a `ConnectionLost`
  that says whether any of its bytes were sent [I10].
* At most `pipeline_depth_max` requests are in flight; the others wait in the queue. Responses have
  a size limit. If the server is silent for `answer_timeout_ms`, the connection is closed [I9].
In and out: any number of tasks call `request`, `request_many` and `request_each`. Three background
tasks run in the caller's nursery.
Source: RFC 9112 (2022), section 9.3.2. One difference: a HEAD request is never pipelined, because
the parser llhttp cannot be told that the response to HEAD has no body.

A request needs no task or cancel scope of its own: the caller adds its bytes to a queue and sleeps,
and one timeout serves the whole connection. The socket is used without `trio.SocketStream`, which
lets other tasks run at each call. That would double the number of task switches.
"""

import re
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import httptools
import trio

from kvp2p.client.steps import ConnectionLost, NotSent, Unanswered, check_headers, large_s
from kvp2p.core.errors import TlsFailed
from kvp2p.net.addresses import connection_failure, parse_data_url
from kvp2p.net.tcp import TcpStream
from kvp2p.net.tls.contexts import client_context
from kvp2p.net.tls.tls_socket import TlsSocket
from kvp2p.schema.response import Headers, Response

# The size of the receive buffer of each connection. It is a guess: about 150 small responses fit,
# and 1 000 connections need 64 MiB.
RECEIVE_BYTES = 65_536
# The connection joins waiting requests until they have this many bytes, and sends them together.
# The limit is there because joining copies the bodies of the requests.
BATCH_BYTES = 1_048_576

_FORBIDDEN_IN_TARGET = re.compile(rb"[\x00-\x20\x7f]")
_NOTHING = memoryview(b"")
_METHODS_WITH_BODY = frozenset({b"PUT", b"POST"})


class ParsedResponse(Response):
    """A response, and whether the server closes the connection after it."""

    def __init__(
        self, status: int, raw_headers: list[tuple[bytes, bytes]], body: bytes, *, closes: bool
    ) -> None:
        super().__init__(status, raw_headers, body)
        self.closes = closes


def encode_fields(fields: Headers) -> bytes:
    """Return the header lines. Raises ValueError for line breaks in a name or value."""
    check_headers(fields)
    return b"".join([b"%b: %b\r\n" % field for field in fields])


class ResponseInvalid(Unanswered):
    """The server sent an invalid response, or one that is too large."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PipelineConfig:
    """Limits of one connection.

    answer_timeout_ms: end the connection when no byte was sent or received for this long while a
    response is due. A gateway needs at most 6 s for a small write; `large_s` adds time for a large
    one.
    ca_file: for HTTPS, a file with certificates to trust, besides those of this machine.
    """

    pipeline_depth_max: int = 64
    connect_timeout_ms: int = 2_000
    answer_timeout_ms: int = 15_000
    response_bytes_max: int = 33_554_432
    ca_file: str | None = None

    def __post_init__(self) -> None:
        for name in (
            "pipeline_depth_max",
            "connect_timeout_ms",
            "answer_timeout_ms",
            "response_bytes_max",
        ):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, not {getattr(self, name)}")


Result = Response | ConnectionLost


class PipelinedRequest(NamedTuple):
    """One request for `request_many`. `target` is sent unchanged, never normalised."""

    method: bytes
    target: bytes
    headers: Headers = ()
    body: bytes = b""


@dataclass(slots=True)
class _Waiter:
    """A task that sleeps until all its exchanges have ended.

    `remaining` is the number of exchanges that have not ended. A cancelled sleeper has no `task`.
    """

    task: trio.lowlevel.Task | None
    remaining: int


class _Exchange:
    """A request and its response. `first_byte` is how many bytes the connection sends before this
    request.
    """

    __slots__ = ("bytes", "data", "first_byte", "is_head", "result", "take", "taken_at", "waiter")

    def __init__(
        self, data: bytes, is_head: bool, take: Callable[[Result], None] | None = None
    ) -> None:
        self.data = data  # emptied when the request leaves the queue
        self.bytes = len(data)
        self.is_head = is_head
        self.take = take  # called with the result; None: `result` keeps it
        self.result: Response | ConnectionLost | None = None

    waiter: _Waiter
    first_byte: int
    taken_at: float


class PipelinedConnection:
    """A pipelined connection to a data port. Any number of tasks may share it."""

    def __init__(
        self,
        sock: socket.socket | TlsSocket,
        head_start: bytes,
        config: PipelineConfig,
        base_path: bytes = b"",
    ) -> None:
        self._socket = sock
        self._config = config
        self._parser = ResponseParser(self._accept, response_bytes_max=config.response_bytes_max)
        self._queue: deque[_Exchange] = deque()
        self._in_flight: deque[_Exchange] = deque()
        self._unsent = _NOTHING
        self._bytes_taken = 0
        self._bytes_sent = 0
        self._moved_at = 0.0  # when bytes were last sent or received
        self._idle_writer: trio.lowlevel.Task | None = None
        self._server_closes = False
        self._end_reason: str | None = None
        self._scope = trio.CancelScope()
        self._before_target = b" " + base_path
        self._head_start = head_start
        self._bare_head = head_start + b"\r\n"

    @classmethod
    async def open(
        cls,
        nursery: trio.Nursery,
        data_url: str,
        token: str | None = None,
        *,
        config: PipelineConfig | None = None,
    ) -> PipelinedConnection:
        """Connect to `http://host:port` or `https://host:port`. A path in the URL is put before
        each target. The background tasks run in `nursery`.

        Raises ValueError for an invalid address or token, and `NotSent` if the server does not
        answer in time.
        """
        config = config or PipelineConfig()
        start = head_start(data_url, token)
        stream = await dial(data_url, config.connect_timeout_ms, config.ca_file)
        connection = cls(stream.socket, start, config, parse_data_url(data_url)[2].encode())
        nursery.start_soon(connection._run)
        return connection

    @property
    def is_closed(self) -> bool:
        """Whether the connection has ended. New requests then raise `NotSent`."""
        return self._end_reason is not None

    @property
    def unanswered(self) -> int:
        """The number of requests without a response, sent or not."""
        return len(self._queue) + len(self._in_flight)

    def close(self) -> None:
        """Close the connection. Every unanswered request raises `ConnectionLost`."""
        self._end("closed by the caller")

    async def request(
        self, method: bytes, target: bytes, headers: Headers = (), body: bytes = b""
    ) -> Response:
        """Send one request and return its response.

        Raises `ConnectionLost`, or ValueError for an invalid target or header. If the caller is
        cancelled while the request is still in the queue, the request is never sent. If the caller
        is cancelled later, the outcome of the request is unknown.
        """
        exchange = _Exchange(self._encode(method, target, headers, body), method == b"HEAD")
        await self._perform((exchange,))
        result = exchange.result
        if type(result) is ParsedResponse:
            return result
        assert isinstance(result, ConnectionLost)
        raise result

    async def request_many(self, requests: Sequence[PipelinedRequest]) -> list[Result]:
        """Send many requests and return their results in order.

        If the connection is lost, the result of each unanswered request is a `ConnectionLost`.
        This function needs 9 µs of processor time for each request, and `request` 20 µs (measured).
        """
        exchanges = [
            _Exchange(self._encode(*request), request.method == b"HEAD") for request in requests
        ]
        await self._perform(exchanges)
        results = [exchange.result for exchange in exchanges]
        assert None not in results
        return results  # type: ignore[return-value]  # no None: asserted

    async def request_each(
        self, requests: Sequence[PipelinedRequest], take: Callable[[int, Result], None]
    ) -> None:
        """Send many requests and call `take(index, result)` for each, in order, as results arrive.

        Results are not kept. If `take` raises an exception, it is not called again, and the
        exception is raised here after the last response.
        """
        failures: list[Exception] = []

        def guarded(index: int, result: Result) -> None:
            try:
                if not failures:
                    take(index, result)
            except Exception as error:  # noqa: BLE001  raised below
                failures.append(error)

        exchanges = [
            _Exchange(self._encode(*request), request.method == b"HEAD", partial(guarded, index))
            for index, request in enumerate(requests)
        ]
        await self._perform(exchanges)
        if failures:
            raise failures[0]

    def _encode(self, method: bytes, target: bytes, headers: Headers, body: bytes) -> bytes:
        if _FORBIDDEN_IN_TARGET.search(target):
            raise ValueError(
                f"a request target must not have spaces or control characters: {target!r}"
            )
        if not headers and not body and method not in _METHODS_WITH_BODY:
            return method + self._before_target + target + self._bare_head
        lines = [method, self._before_target, target, self._head_start, encode_fields(headers)]
        if body or method in _METHODS_WITH_BODY:
            lines.append(b"Content-Length: %d\r\n" % len(body))
        lines += (b"\r\n", body)
        return b"".join(lines)

    async def _perform(self, exchanges: Sequence[_Exchange]) -> None:
        """Add the exchanges to the queue, and sleep until each has a result."""
        if not exchanges:
            await trio.lowlevel.checkpoint()
            return
        if self._end_reason is not None:
            await trio.lowlevel.checkpoint()
            for exchange in exchanges:
                _set_result(exchange, NotSent(self._end_reason))
            return
        waiter = _Waiter(trio.lowlevel.current_task(), len(exchanges))
        for exchange in exchanges:
            exchange.waiter = waiter
        self._queue.extend(exchanges)
        if self._idle_writer is not None:
            if not self._in_flight:
                self._send_at_once()
            else:
                self._wake_writer()

        def withdraw(_raise_cancel: Any) -> trio.lowlevel.Abort:
            waiter.task = None
            if any(exchange.waiter is waiter for exchange in self._queue):
                self._queue = deque(
                    exchange for exchange in self._queue if exchange.waiter is not waiter
                )
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(withdraw)

    def _send_at_once(self) -> None:
        """Send the waiting requests from the caller's task, while no other request is in flight.

        This saves a task switch when requests come one at a time. If the socket does not accept all
        bytes at once, the writer task sends the rest.
        """
        self._unsent = memoryview(self._take_batch())
        # Ignore an error here: the writer task then gets the same error, and reports it.
        with suppress(OSError):
            count = self._socket.send(self._unsent)
            self._bytes_sent += count
            self._moved_at = trio.current_time()
            self._unsent = self._unsent[count:] or _NOTHING  # frees the memory of a large body
        if self._unsent or self._queue:
            self._wake_writer()

    def _wake_writer(self) -> None:
        task, self._idle_writer = self._idle_writer, None
        if task is not None:
            trio.lowlevel.reschedule(task)

    def _accept(self, response: ParsedResponse) -> None:
        """Match the next response to the oldest request in flight."""
        if not self._in_flight:
            raise InvalidBytes(f"a response ({response.status}) without a request")
        exchange = self._in_flight.popleft()
        if response.closes:
            self._server_closes = True
        self._finish(exchange, response)

    def _finish(self, exchange: _Exchange, result: Response | ConnectionLost) -> None:
        _set_result(exchange, result)
        waiter = exchange.waiter
        waiter.remaining -= 1
        if not waiter.remaining and waiter.task is not None:
            trio.lowlevel.reschedule(waiter.task)

    async def _run(self) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for part in (self._read, self._write, self._watch):
                        nursery.start_soon(self._until_closed, part)
        finally:
            self._end("the client is shutting down")

    async def _until_closed(self, part: Callable[[], Awaitable[None]]) -> None:
        if self.is_closed:  # closed before this task first ran
            return
        try:
            await part()
        except trio.ClosedResourceError:
            # `_end` closed the socket while this task was waiting on it.
            assert self.is_closed

    async def _read(self) -> None:
        buffer = bytearray(RECEIVE_BYTES)
        view = memoryview(buffer)
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            try:
                count = self._socket.recv_into(buffer)
            except BlockingIOError:
                continue
            except OSError as error:
                self._end(f"connection failed: {error}")
                return
            if not count:
                self._end("the server closed the connection")
                return
            self._moved_at = trio.current_time()
            try:
                self._parser.feed(view[:count])
            except InvalidBytes as error:
                self._end(f"invalid response: {error}", ResponseInvalid)
                return
            if self._server_closes:
                self._end("the server announced that it closes the connection")
                return
            if self._queue:
                self._wake_writer()

    async def _write(self) -> None:
        while True:
            if not self._unsent:
                self._unsent = memoryview(self._take_batch())
            if not self._unsent:
                self._idle_writer = trio.lowlevel.current_task()
                await trio.lowlevel.wait_task_rescheduled(self._leave_idle)
                continue
            while self._unsent:
                try:
                    count = self._socket.send(self._unsent)
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(self._socket)
                    continue
                except OSError as error:
                    self._end(f"connection failed: {error}")
                    return
                self._bytes_sent += count
                self._moved_at = trio.current_time()
                self._unsent = self._unsent[count:] or _NOTHING  # frees the memory of a large body

    def _leave_idle(self, _raise_cancel: Any) -> trio.lowlevel.Abort:
        self._idle_writer = None
        return trio.lowlevel.Abort.SUCCEEDED

    def _take_batch(self) -> bytes:
        """Move the requests that may be sent now out of the queue, and return their bytes."""
        queue = self._queue
        in_flight = self._in_flight
        room = self._config.pipeline_depth_max - len(in_flight)
        if not queue or room <= 0 or (in_flight and in_flight[0].is_head):
            return b""
        now = trio.current_time()
        position = self._bytes_taken
        batch: list[bytes] = []
        while queue and room > 0 and position - self._bytes_taken < BATCH_BYTES:
            if queue[0].is_head and in_flight:
                break
            exchange = queue.popleft()
            exchange.first_byte = position
            exchange.taken_at = now
            position += exchange.bytes
            batch.append(exchange.data)
            exchange.data = b""
            in_flight.append(exchange)
            room -= 1
            if exchange.is_head:
                self._parser.expect_head()
                break
        self._bytes_taken = position
        return batch[0] if len(batch) == 1 else b"".join(batch)

    async def _watch(self) -> None:
        """End the connection when a response is due and no byte has moved for too long.

        A paused server keeps its sockets open, so only a timeout detects the pause.
        """
        limit_s = self._config.answer_timeout_ms / 1000
        while True:
            await trio.sleep(limit_s / 8)  # a timeout is noticed at most limit_s / 8 late
            if not self._in_flight:
                continue
            oldest = self._in_flight[0]
            silent_s = trio.current_time() - max(oldest.taken_at, self._moved_at)
            patience_s = limit_s + large_s(oldest.bytes)
            if silent_s >= patience_s:
                self._end(f"no answer in {int(patience_s * 1000)} ms")
                return

    def _end(self, reason: str, failure: type[Unanswered] = Unanswered) -> None:
        """Close the socket. Every unanswered request ends with an error that says whether it was
        sent [I10].
        """
        if self._end_reason is not None:
            return
        self._end_reason = reason
        trio.lowlevel.notify_closing(self._socket)
        self._socket.close()
        for exchange in self._in_flight:
            has_left = exchange.first_byte < self._bytes_sent
            self._finish(exchange, failure(reason) if has_left else NotSent(reason))
        for exchange in self._queue:
            self._finish(exchange, NotSent(reason))
        self._in_flight.clear()
        self._queue.clear()
        self._scope.cancel()


def _set_result(exchange: _Exchange, result: Result) -> None:
    if exchange.take is None:
        exchange.result = result
    else:
        exchange.take(result)


async def dial(data_url: str, connect_timeout_ms: int, ca_file: str | None) -> TcpStream:
    """Connect to `http://host:port` or `https://host:port`.

    For HTTPS, the authorities of this machine and those in `ca_file` are trusted. Raises ValueError
    if the address has another form, ConfigError if `ca_file` cannot be used, and `NotSent` if the
    server does not answer in time or has no valid certificate.
    """
    try:
        host, port, _ = parse_data_url(data_url)
    except ValueError as error:
        raise ValueError(f"invalid URL {data_url!r}: {error}") from None
    is_encrypted = data_url.lower().startswith("https:")
    context = client_context(ca_file) if is_encrypted else None
    try:
        with trio.fail_after(connect_timeout_ms / 1000):
            plain = await trio.open_tcp_stream(host, port or (443 if is_encrypted else 80))
            stream = TcpStream(plain)
            if context is not None:
                await stream.start_tls(context, server_side=False, host=host)
            return stream
    except trio.TooSlowError as error:
        reason = f"no answer in {connect_timeout_ms} ms"
        raise NotSent(f"cannot reach {data_url}: {reason}") from error
    except OSError as error:
        raise NotSent(f"cannot reach {data_url}: {connection_failure(error)}") from error
    except TlsFailed as error:
        raise NotSent(f"cannot reach {data_url}: {error}") from error


def head_start(data_url: str, token: str | None) -> bytes:
    """Return the part of the head that all requests to a data port share: HTTP version, host and
    token.
    """
    host = urlsplit(data_url).netloc.rpartition("@")[2]
    start = b" HTTP/1.1\r\nHost: " + host.encode("ascii") + b"\r\n"
    if token is not None:
        start += encode_fields(((b"Authorization", b"Bearer " + token.encode("ascii")),))
    return start


class InvalidBytes(Exception):
    """The server sent an invalid response. The parser cannot be used any more."""


class ResponseParser:
    """Split a stream of bytes into responses. If `sink` raises an exception, `feed` raises
    `InvalidBytes`.

    An unfinished response has at most `response_bytes_max` bytes [I9]. Interim responses (1xx) are
    dropped. Unlike in RFC 9112, section 6, a response must have a length or chunks. Otherwise it
    could look complete although the connection was lost in the middle.
    """

    def __init__(self, sink: Callable[[ParsedResponse], None], *, response_bytes_max: int) -> None:
        self._sink = sink
        self._response_bytes_max = response_bytes_max
        self._head_expected = False
        self._start_stream()

    def _start_stream(self) -> None:
        self._raw_headers: list[tuple[bytes, bytes]] = []
        self._parts: list[bytes] = []
        self._unfinished_bytes = 0
        self._is_head_answered = False
        self._llhttp = httptools.HttpResponseParser(self)

    def expect_head(self) -> None:
        """Expect the response to a HEAD request next. Call this only between two responses."""
        self._head_expected = True

    def feed(self, data: bytes | memoryview) -> None:
        """Parse the next bytes. After an `InvalidBytes` error, do not use the parser any more."""
        # Count before parsing: a response that ends inside `data` resets the counter.
        self._unfinished_bytes += len(data)
        try:
            self._llhttp.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            raise InvalidBytes("the server switched protocols") from upgrade
        except httptools.HttpParserCallbackError as error:
            # httptools keeps the callback's own exception in __context__.
            raise InvalidBytes(str(error.__context__ or error)) from error
        except httptools.HttpParserError as error:
            raise InvalidBytes(str(error)) from error
        if self._unfinished_bytes > self._response_bytes_max:
            raise InvalidBytes(f"a response of more than {self._response_bytes_max} bytes")
        if self._is_head_answered:
            # llhttp would now wait for the body that Content-Length announces. It cannot be told
            # that a response to HEAD has no body. So replace the parser.
            self._start_stream()

    # httptools calls the methods below.

    def on_message_begin(self) -> None:
        if self._is_head_answered:
            raise InvalidBytes("more bytes after the response to HEAD")
        self._raw_headers = []
        self._parts = []

    def on_header(self, name: bytes, value: bytes) -> None:
        self._raw_headers.append((name, value))

    def on_headers_complete(self) -> None:
        if self._head_expected:
            status = self._llhttp.get_status_code()
            if status >= 200:
                self._head_expected = False
                self._is_head_answered = True
                response = ParsedResponse(status, self._raw_headers, b"", closes=False)
                response.closes = response.headers.get(b"connection", b"").lower() == b"close"
                self._sink(response)

    def on_body(self, data: bytes) -> None:
        if self._is_head_answered:
            raise InvalidBytes("a body in the response to HEAD")
        self._parts.append(data)

    def on_message_complete(self) -> None:
        self._unfinished_bytes = 0
        if self._is_head_answered:
            return
        llhttp = self._llhttp
        status: int = llhttp.get_status_code()
        if status < 200:
            return
        parts = self._parts
        body = parts[0] if len(parts) == 1 else b"".join(parts)
        self._sink(
            ParsedResponse(status, self._raw_headers, body, closes=not llhttp.should_keep_alive())
        )
