"""The transport of `AsyncClient`: the connections of httpcore2, under trio or asyncio.

Decides: how many requests are in flight, and how long the others wait.
Keeps true: a request is sent once, and no redirect is followed [I10]. The number of requests in
flight is limited [I9], except for watches and downloads. Writes and reads with `linearizable` have
a limit of their own, so they do not delay other reads.
In and out: as in `blocking.py`. The pool of httpcore2 is not used, because it looks at all its
connections for each request.
"""

from collections import defaultdict
from collections.abc import AsyncIterator
from typing import Any, Final

import anyio
import httpcore2

from kvp2p.client.failover import LINEARIZABLE
from kvp2p.client.steps import ConnectionLost, FileBody, SendRequest
from kvp2p.client.transport import async_socket, connections
from kvp2p.client.transport.connections import ConnectionPool, Trust, endpoint_of
from kvp2p.schema.response import Headers, Response

# The most reads in flight at one node. The same limit applies to writes and linearizable reads
# together. Guess: aiohttp and httpx have the same default.
REQUESTS_MAX: Final = 100
_NETWORK_ERRORS: Final = (
    httpcore2.NetworkError,
    httpcore2.TimeoutException,
    httpcore2.ProtocolError,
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
    """Limits the requests of one kind that are in flight at one node."""

    def __init__(self) -> None:
        self.free = anyio.Semaphore(REQUESTS_MAX, fast_acquire=True)
        self.responses = 0
        self.silences = 0  # requests that timed out while no other one got a response


class _AsyncConnection:
    """One open connection to a node."""

    def __init__(self, origin: httpcore2.Origin, stream: async_socket.AsyncSocket) -> None:
        self.socket = stream.socket
        self.http = httpcore2.AsyncHTTP11Connection(origin, stream)

    def close(self) -> None:
        self.socket.close()


class AsyncStream:
    """The body of a response, which is read in parts. Close it."""

    def __init__(
        self,
        pool: ConnectionPool[_AsyncConnection],
        step: SendRequest,
        connection: _AsyncConnection,
        response: httpcore2.Response,
    ) -> None:
        self._pool = pool
        self._step = step
        self._connection = connection
        self._response = response
        self._parts = response.aiter_stream()
        pool.paused.add(connection)

    async def receive(self) -> bytes | ConnectionLost:
        """Return the next bytes, or b"" at the end."""
        if not self._pool.resume(self._connection):
            return connections.interrupted(self._step, connections.CLOSED)
        try:
            part = await anext(self._parts, b"")
        except _NETWORK_ERRORS as error:
            return connections.interrupted(self._step, _reason_of(error))
        self._pool.paused.add(self._connection)
        return part

    async def aclose(self) -> None:
        try:
            with anyio.CancelScope(shield=True):
                await self._parts.aclose()
                await self._response.aclose()
        finally:
            is_reusable = self._connection.http.is_available()
            self._pool.release(self._step.url, self._connection, is_reusable=is_reusable)


class AsyncTransport:
    """The connections of one client in one event loop. Tasks may share them."""

    def __init__(self, headers: Headers, trust: Trust | None) -> None:
        self.pool = ConnectionPool[_AsyncConnection]()
        self._headers = headers
        self._trust = trust
        self._slots: dict[tuple[str, bool], _Slots] = defaultdict(_Slots)

    async def send(self, step: SendRequest) -> tuple[Response | ConnectionLost, AsyncStream | None]:
        """Send a request. Return its result, and the stream if it has opened one."""
        if step.is_stream:
            return await self._exchange(step)
        slots = self._slots[step.url, step.is_write or LINEARIZABLE[0] in step.headers]
        silences = slots.silences
        await slots.free.acquire()
        try:
            # The node has fallen silent while this request waited. Fail now, so that the queue
            # does not need one timeout for each hundred requests.
            if slots.silences != silences:
                return connections.not_connected(step, "an earlier request got no answer"), None
            responses = slots.responses
            result, _ = await self._exchange(step)
            if isinstance(result, Response):
                slots.responses += 1
            elif slots.responses == responses and connections.is_silence(result):
                slots.silences += 1
            return result, None
        finally:
            slots.free.release()

    async def _exchange(
        self, step: SendRequest
    ) -> tuple[Response | ConnectionLost, AsyncStream | None]:
        request = self._request(step)
        try:
            connection = self.pool.take_idle(step.url) or await self._connect(step, request)
        except OSError as error:
            return connections.not_connected(step, connections.reason_of(error)), None
        self.pool.busy.add(connection)
        stream = None
        try:
            response = await connection.http.handle_async_request(request)
            if step.is_stream and response.status == 200:
                stream = AsyncStream(self.pool, step, connection, response)
                return Response(200, response.headers, b""), stream
            body = await response.aread()
            await response.aclose()
            return Response(response.status, response.headers, body), None
        except _NETWORK_ERRORS as error:
            return connections.interrupted(step, _reason_of(error)), None
        finally:
            if stream is None:
                self.pool.release(step.url, connection, is_reusable=connection.http.is_available())

    async def _connect(self, step: SendRequest, request: httpcore2.Request) -> _AsyncConnection:
        timeout_s = min(step.timeout_s, connections.CONNECT_TIMEOUT_S)
        endpoint = endpoint_of(step.url)
        stream = await async_socket.connect(
            endpoint, self._trust, lookup_s=step.timeout_s, timeout_s=timeout_s
        )
        return _AsyncConnection(request.url.origin, stream)

    def _request(self, step: SendRequest) -> httpcore2.Request:
        endpoint = endpoint_of(step.url)
        url = httpcore2.URL(
            scheme=b"https" if endpoint.is_encrypted else b"http",
            host=endpoint.host,
            port=endpoint.port,
            target=endpoint.base_path + step.target,
        )
        return httpcore2.Request(
            step.method,
            url,
            headers=connections.request_headers(step, endpoint, self._headers),
            content=_FileParts(step.body) if isinstance(step.body, FileBody) else step.body,
            extensions={"timeout": {"write": step.silent_s, "read": step.silent_s}},
        )

    @staticmethod
    async def pause(seconds: float) -> None:
        await anyio.sleep(seconds)


def _reason_of(error: Exception) -> str:
    if isinstance(error, httpcore2.TimeoutException):
        return connections.TIMED_OUT
    if isinstance(error, httpcore2.ProtocolError):
        is_cut = "closed connection" in str(error) or "disconnected" in str(error)
        return connections.CLOSED if is_cut else connections.NOT_HTTP
    return connections.reason_of(error)
