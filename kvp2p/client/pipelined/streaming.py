"""Send or receive one large value, part by part, over a separate connection.

Keeps true: only one part of the value is in memory [I9]. A request is sent once [I10]. Nodes store
only complete values. So if the connection is lost before the last part is sent, the outcome is
`Refused` and not `Unknown`.
Source: RFC 9110 (2022), section 10.1.1. The client sends the body after `100 Continue`, or after
one second without an answer.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Final, NamedTuple

import httptools
import trio

from kvp2p.client.pipelined.connection import RECEIVE_BYTES, ConnectionConfig, large_s
from kvp2p.client.pipelined.failures import ConnectionLost, NotSent, ResponseInvalid, Unanswered
from kvp2p.client.pipelined.outcomes import Found, Refused
from kvp2p.client.pipelined.request import Headers, checked_target, dial, encode_fields, head_start
from kvp2p.client.pipelined.response import Response
from kvp2p.net.tcp import TcpStream

CONTINUE_WAIT_S: Final = 1.0  # a guess; some proxies never send 100 Continue


class _Answer:
    """Parses one response. The caller takes the parts of the body out of `parts` as they arrive."""

    def __init__(self) -> None:
        self.parser = httptools.HttpResponseParser(self)
        self.raw_headers: list[tuple[bytes, bytes]] = []
        self.parts: list[bytes] = []
        self.status = 0  # 0 until the head is complete; interim responses (1xx) do not count
        self.was_continued = False
        self.is_whole = False

    def feed(self, data: bytes) -> None:
        """Parse the next bytes. Raises ResponseInvalid."""
        try:
            self.parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            raise ResponseInvalid(f"invalid response: {error}") from error

    # httptools calls the methods below.

    def on_message_begin(self) -> None:
        self.raw_headers = []

    def on_header(self, name: bytes, value: bytes) -> None:
        self.raw_headers.append((name, value))

    def on_headers_complete(self) -> None:
        status = self.parser.get_status_code()
        if status >= 200:
            self.status = status
        elif status == 100:
            self.was_continued = True

    def on_body(self, part: bytes) -> None:
        self.parts.append(part)

    def on_message_complete(self) -> None:
        self.is_whole = self.status != 0


class _Call:
    """One request on one connection."""

    def __init__(self, stream: TcpStream, patience_s: float) -> None:
        self.stream = stream
        self.patience_s = patience_s
        self.answer = _Answer()

    async def send(self, data: bytes) -> None:
        """Send bytes.

        Raises Unanswered if the server reads nothing for too long, and trio.BrokenResourceError if
        the server has closed the connection.
        """
        view = memoryview(data)
        for at in range(0, len(view), RECEIVE_BYTES):
            with trio.move_on_after(self.patience_s) as scope:
                await self.stream.send_all(view[at : at + RECEIVE_BYTES])
            if scope.cancelled_caught:
                raise Unanswered(f"the server read nothing in {int(self.patience_s * 1000)} ms")

    async def receive(self) -> None:
        """Receive the next bytes of the response. Raises ConnectionLost."""
        data = b""
        with trio.move_on_after(self.patience_s) as scope:
            try:
                data = await self.stream.receive_some(RECEIVE_BYTES)
            except trio.BrokenResourceError as error:
                raise Unanswered(f"connection failed: {error}") from error
        if scope.cancelled_caught:
            raise Unanswered(f"no answer in {int(self.patience_s * 1000)} ms")
        if not data:
            raise Unanswered("the server closed the connection")
        self.answer.feed(bytes(data))

    async def head(self) -> None:
        """Wait for the head of the response."""
        while not self.answer.status:
            await self.receive()

    async def whole(self, bytes_max: int) -> Response:
        """Wait for a complete response of limited size. Raises ConnectionLost."""
        answer = self.answer
        while not answer.is_whole:
            await self.receive()
            if sum(map(len, answer.parts)) > bytes_max:
                raise ResponseInvalid(f"the response has more than {bytes_max} bytes")
        return Response(answer.status, answer.raw_headers, b"".join(answer.parts), closes=True)


@asynccontextmanager
async def _calling(data_url: str, config: ConnectionConfig) -> AsyncIterator[_Call]:
    stream = await dial(data_url, config.connect_timeout_ms, config.ca_file)
    try:
        yield _Call(stream, config.answer_timeout_ms / 1000)
    finally:
        await trio.aclose_forcefully(stream)


def _head(
    method: bytes, target: bytes, data_url: str, token: str | None, headers: Headers
) -> bytes:
    fields = encode_fields((*headers, (b"Connection", b"close")))
    return method + b" " + checked_target(target) + head_start(data_url, token) + fields + b"\r\n"


class StreamedValue:
    """A value that is read part by part. `head` has its version, metadata and expiry."""

    def __init__(self, call: _Call, response: Response) -> None:
        self._call = call
        self.head = Found(response)
        self.value_bytes = int(response.headers[b"content-length"])

    async def next_part(self) -> bytes:
        """Return the next part of the value, or b"" at the end. Raises ConnectionLost."""
        answer = self._call.answer
        while not answer.parts and not answer.is_whole:
            await self._call.receive()
        part = b"".join(answer.parts)
        answer.parts.clear()
        return part


@asynccontextmanager
async def streamed_get(
    data_url: str, token: str | None, target: bytes, headers: Headers, config: ConnectionConfig
) -> AsyncIterator[StreamedValue | Response]:
    """Request a value, and yield it when the head of the response has arrived. If the status is not
    200, yield the whole response instead. Raises ConnectionLost.
    """
    async with _calling(data_url, config) as call:
        with _lost_when_broken():
            await call.send(_head(b"GET", target, data_url, token, headers))
        await call.head()
        if call.answer.status != 200:
            yield await call.whole(config.response_bytes_max)
            return
        response = Response(200, call.answer.raw_headers, b"", closes=True)
        if b"content-length" not in response.headers:
            raise ResponseInvalid("the response has no Content-Length")
        yield StreamedValue(call, response)


async def streamed_put(
    data_url: str,
    token: str | None,
    target: bytes,
    headers: Headers,
    source: Iterable[bytes],
    value_bytes: int,
    on_sent: Callable[[], None],
    config: ConnectionConfig,
) -> Response | ConnectionLost | Refused:
    """Send a value of exactly `value_bytes` bytes, and return the response, or how the connection
    was lost.

    `on_sent` is called just before the last part is sent. Without this part, nodes store nothing.
    If `source` raises an exception, the request ends, and nothing is stored.
    """
    is_sent = False
    fields = (*headers, (b"Content-Length", b"%d" % value_bytes), (b"Expect", b"100-continue"))
    try:
        async with _calling(data_url, config) as call:
            try:
                await call.send(_head(b"PUT", target, data_url, token, fields))
                await _wait_to_go_on(call)
                if not call.answer.status:
                    for part in _exactly(source, value_bytes):
                        if part.is_last:
                            is_sent = True
                            on_sent()
                        await call.send(part.data)
            except trio.BrokenResourceError as error:
                # The server may have sent a response before it closed the connection. Return this
                # response.
                with suppress(ConnectionLost):
                    return await call.whole(config.response_bytes_max)
                raise Unanswered(f"connection failed: {error}") from error
            call.patience_s += large_s(value_bytes)
            return await call.whole(config.response_bytes_max)
    except NotSent as lost:
        return lost
    except ConnectionLost as lost:
        if is_sent:
            return lost
        return Refused(
            0, "not_sent", f"{lost.reason} before the whole value was sent; nothing was stored"
        )


async def _wait_to_go_on(call: _Call) -> None:
    """Wait for `100 Continue` or a final response, at most CONTINUE_WAIT_S."""
    with trio.move_on_after(CONTINUE_WAIT_S):
        while not (call.answer.was_continued or call.answer.status):
            await call.receive()


class _Part(NamedTuple):
    """A part of a body."""

    data: bytes
    is_last: bool


def _exactly(source: Iterable[bytes], value_bytes: int) -> Iterator[_Part]:
    """Yield the parts of a source until they have `value_bytes` bytes together.

    Raises ValueError before the last part if the source is shorter, or if no part ends at
    `value_bytes`.
    """
    left = value_bytes
    for part in source:
        if not part:
            continue
        left -= len(part)
        if left < 0:
            break
        yield _Part(part, is_last=not left)
        if not left:
            return  # ignore further parts, which were appended to the file meanwhile
    raise ValueError(f"the source changed: it no longer has {value_bytes} bytes")


@contextmanager
def _lost_when_broken() -> Iterator[None]:
    try:
        yield
    except trio.BrokenResourceError as error:
        raise Unanswered(f"connection failed: {error}") from error
