"""The transport of `AsyncClient`: the connections of httpcore2, under trio or asyncio.

Decides: how many requests are in flight, and how long the others wait.
Keeps true: a request is sent once, and no redirect is followed [I10]. Any number of tasks needs a
limited number of connections [I9], and a read never waits behind requests that need the leader.
In and out: as in `blocking.py`. The pool of httpcore2 is not used, because it looks at all its
connections for each request.
"""

from __future__ import annotations

import ssl
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import Any, Final

import anyio
import httpcore2

from kvp2p.client import steps
from kvp2p.client.failover import LINEARIZABLE
from kvp2p.client.steps import ConnectionLost, FileBody, Headers, Response, SendRequest
from kvp2p.client.transport import connections
from kvp2p.client.transport.connections import IdleConnections, endpoint_of

# For each node: so many reads, and so many requests that need the leader. Streams do not count,
# because a watch never ends. Guess: aiohttp and httpx have the same default.
REQUESTS_MAX: Final = 100
_NETWORK_ERRORS: Final = (
    httpcore2.NetworkError,
    httpcore2.TimeoutException,
    httpcore2.ProtocolError,
    ssl.SSLError,
)


def running_loop() -> Any:
    """Return the event loop of asyncio, or the token of trio, in which the caller runs."""
    return anyio.lowlevel.current_token().native_token


def has_ended(loop: Any) -> bool:
    """Return whether a result of `running_loop` no longer runs."""
    if hasattr(loop, "is_closed"):
        return bool(loop.is_closed())
    try:
        loop.run_sync_soon(int)
    except RuntimeError:  # trio.RunFinishedError
        return True
    return False


class _FileParts:
    """A `FileBody` for httpcore2."""

    def __init__(self, body: FileBody) -> None:
        self._parts = iter(body)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        if part := next(self._parts, b""):
            return part
        raise StopAsyncIteration


class _Slots:
    """The places for requests of one kind to one node."""

    def __init__(self) -> None:
        self.free = anyio.Semaphore(REQUESTS_MAX, fast_acquire=True)
        self.timeouts = 0


class AsyncStream:
    """The body of a response, which is read in parts. Close it."""

    def __init__(
        self,
        transport: AsyncTransport,
        step: SendRequest,
        connection: httpcore2.AsyncHTTPConnection,
        response: httpcore2.Response,
    ) -> None:
        self._transport = transport
        self._step = step
        self._connection = connection
        self._response = response
        self._parts = response.aiter_stream()

    async def receive(self) -> bytes | ConnectionLost:
        """Return the next bytes, or b"" at the end."""
        try:
            return await anext(self._parts, b"")
        except _NETWORK_ERRORS as error:
            return _lost(self._step, error)

    async def aclose(self) -> None:
        with anyio.CancelScope(shield=True):
            await self._parts.aclose()
            await self._response.aclose()
            await self._transport.release(self._step, self._connection)


class AsyncTransport:
    """The connections of one client in one event loop. Tasks may share them."""

    def __init__(self, headers: Headers, trust: ssl.SSLContext | None) -> None:
        self._headers = headers
        self._trust = trust
        self._idle = IdleConnections[httpcore2.AsyncHTTPConnection]()
        self._busy: set[httpcore2.AsyncHTTPConnection] = set()
        self._slots: dict[tuple[str, bool], _Slots] = defaultdict(_Slots)
        self._is_closed = False

    async def send(self, step: SendRequest) -> tuple[Response | ConnectionLost, AsyncStream | None]:
        """Send a request. Return its result, and the stream if it has opened one."""
        slots = self._slots[step.url, step.is_write or LINEARIZABLE[0] in step.headers]
        timeouts = slots.timeouts
        try:
            if step.is_stream:
                return await self._exchange(step)
            async with slots.free:
                # Otherwise each hundred requests would wait for a silent node in turn.
                if slots.timeouts != timeouts:
                    return connections.not_connected(step, "an earlier request timed out"), None
                return await self._exchange(step)
        except _NETWORK_ERRORS as error:
            slots.timeouts += isinstance(error, httpcore2.TimeoutException)
            return _lost(step, error), None

    async def _exchange(self, step: SendRequest) -> tuple[Response, AsyncStream | None]:
        request = self._request(step)
        if expired := self._idle.take_expired():
            await _close_all(expired)
        while True:
            if self._is_closed:
                raise RuntimeError(connections.CLIENT_CLOSED)
            connection = self._idle.take(step.url) or httpcore2.AsyncHTTPConnection(
                request.url.origin, self._trust
            )
            self._busy.add(connection)
            stream = None
            try:
                response = await connection.handle_async_request(request)
                if step.is_stream and response.status == 200:
                    stream = AsyncStream(self, step, connection, response)
                    return Response(200, response.headers, b"", closes=False), stream
                body = await response.aread()
                await response.aclose()
                return Response(response.status, response.headers, body, closes=False), None
            except httpcore2.ConnectionNotAvailable:
                continue  # the other side has closed the idle connection; nothing was sent
            finally:
                if stream is None:
                    await self.release(step, connection)

    def _request(self, step: SendRequest) -> httpcore2.Request:
        endpoint = endpoint_of(step.url)
        url = httpcore2.URL(
            scheme=b"https" if endpoint.is_encrypted else b"http",
            host=endpoint.host,
            port=endpoint.port,
            target=endpoint.base_path + step.target,
        )
        silent_s = step.timeout_s + steps.large_s(len(step.body))
        connect_s = min(step.timeout_s, connections.CONNECT_TIMEOUT_S)
        return httpcore2.Request(
            step.method,
            url,
            headers=connections.request_headers(step, endpoint, self._headers),
            content=_FileParts(step.body) if isinstance(step.body, FileBody) else step.body,
            extensions={"timeout": {"connect": connect_s, "write": silent_s, "read": silent_s}},
        )

    async def release(self, step: SendRequest, connection: httpcore2.AsyncHTTPConnection) -> None:
        """End the use of a connection by a request."""
        self._busy.discard(connection)
        if connection.is_available() and not self._is_closed:
            self._idle.put(step.url, connection)
        else:
            await _close_all([connection])

    @staticmethod
    async def pause(seconds: float) -> None:
        await anyio.sleep(seconds)

    async def aclose(self) -> None:
        """Close all connections, also those on which other tasks wait."""
        self._is_closed = True
        await _close_all([*self._idle.take_expired(0), *self._busy])


async def _close_all(opened: list[httpcore2.AsyncHTTPConnection]) -> None:
    with anyio.CancelScope(shield=True):
        for connection in opened:
            await connection.aclose()


def _lost(step: SendRequest, error: Exception) -> ConnectionLost:
    if isinstance(error, httpcore2.TimeoutException):
        reason = connections.TIMED_OUT
    elif isinstance(error, httpcore2.ProtocolError):
        is_cut = "closed connection" in str(error) or "disconnected" in str(error)
        reason = connections.CLOSED if is_cut else connections.NOT_HTTP
    else:
        reason = connections.reason_of(error)
    # httpcore2 raises these before it has sent a byte of the request, also if TLS fails.
    if isinstance(error, httpcore2.ConnectError | httpcore2.ConnectTimeout):
        return connections.not_connected(step, reason)
    return connections.interrupted(step, reason)
