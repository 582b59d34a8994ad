"""`Client` and `AsyncClient`: they perform the steps of `calls.py` with httpx.

Decides: where address, token and CA file come from, and which errors of httpx prove that a request
was not sent.
Keeps true: a step sends its request once; httpx repeats nothing and follows no redirect [I10]. The
stream of a watch is closed when its iterator is closed. A connection is used only by the process
and the event loop that opened it.
"""
# ruff: noqa: SLF001  the functions of this module are the methods of its clients

from __future__ import annotations

import functools
import os
import re
import ssl
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Coroutine,
    Generator,
    Hashable,
    Iterator,
    Sequence,
)
from contextlib import AsyncExitStack, ExitStack, suppress
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar

import anyio
import httpx

from kvp2p.client.calls import Acknowledge, Calls
from kvp2p.client.failover import Nodes
from kvp2p.client.pipelined import ConnectionLost, NotSent, Response, Unanswered
from kvp2p.client.steps import Deliver, Pause, Plan, Receive, Send, Series, Step
from kvp2p.core.errors import ConfigError
from kvp2p.net.addresses import URL_DEFAULT, connection_failure, parse_url
from kvp2p.net.tls.contexts import client_context

CONNECT_TIMEOUT_S: Final = 3.0  # long enough to repeat a lost SYN, which takes 1 s
_TOKEN: Final = re.compile("[!-~]*")

P = ParamSpec("P")
T = TypeVar("T")
Http = TypeVar("Http", httpx.Client, httpx.AsyncClient)


class _Base(Generic[Http]):
    """The settings that both clients share."""

    _http_class: type[Http]

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        token: str | None = None,
        *,
        ca_file: str | os.PathLike[str] | None = None,
        timeout_s: float = 15.0,
        retry_s: float = 10.0,
        acknowledge: Acknowledge | None = None,
    ) -> None:
        """Prepare a client; it connects with the first call. Raises ConfigError.

        url          the data port of a node, or of several nodes of one cluster. Default:
                     KVP2P_URL, or else http://127.0.0.1:8787
        token        default: KVP2P_TOKEN
        ca_file      certificates to trust besides those of this machine. Default: KVP2P_CA_FILE
        timeout_s    how long a node may be silent during a request. A write takes at most 6 s
        retry_s      how long a call retries when all nodes fail. 0 tries each node once
        acknowledge  when writes are acknowledged. Default: the setting of the cluster
        """
        url = (os.environ.get("KVP2P_URL") or URL_DEFAULT) if url is None else url
        urls = [_checked_url(one) for one in ([url] if isinstance(url, str) else url)]
        if not urls:
            raise ConfigError("url is an empty list; name at least one node")
        token = os.environ.get("KVP2P_TOKEN", "") if token is None else token
        if not _TOKEN.fullmatch(token):
            raise ConfigError("the token has invalid characters, such as a space or a line break")
        ca_file = os.environ.get("KVP2P_CA_FILE") if ca_file is None else os.fspath(ca_file)
        self._calls = Calls(Nodes(urls, timeout_s, retry_s), acknowledge)
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._trust = client_context(ca_file or None)
        self._pools: dict[Hashable, Http] = {}

    @staticmethod
    def _owner() -> Hashable:
        """Return who may use the connections that are opened now."""
        return os.getpid()

    @property
    def _http(self) -> Http:
        """The connections of the present owner. Those of other owners are left alone: two
        processes that read from one socket would get each other's responses.
        """
        owner = self._owner()
        if owner not in self._pools:
            limits = httpx.Limits(max_connections=None)  # each watch keeps a connection
            pool = self._http_class(
                headers=self._headers, verify=self._trust, limits=limits, trust_env=False
            )
            self._pools.setdefault(owner, pool)
        return self._pools[owner]

    def _request(self, step: Send) -> httpx.Request:
        return self._http.build_request(
            step.method,
            step.url + step.target,
            headers=step.headers,
            content=step.body,
            timeout=httpx.Timeout(step.timeout_s, connect=min(step.timeout_s, CONNECT_TIMEOUT_S)),
        )


class _Run:
    """Performs the steps of one call of a `Client`."""

    _sent: Send
    _process: int  # the process that has sent it
    _parts: Iterator[bytes]

    def __init__(self, client: _Base[httpx.Client]) -> None:
        self._client = client
        self._cleanup = ExitStack()

    def items(self, series: Series[T]) -> Generator[T, None, None]:
        with self._cleanup, suppress(StopIteration):
            step = next(series)
            while True:
                if isinstance(step, Deliver):
                    yield step.item
                    step = next(series)
                else:
                    step = series.send(self._perform(step))

    def _perform(self, step: Step) -> object:
        try:
            if isinstance(step, Receive):
                if self._process != os.getpid():
                    return Unanswered(f"the connection to {self._sent.url} belongs to the parent")
                return next(self._parts, b"")
            self._cleanup.close()
            if isinstance(step, Pause):
                time.sleep(step.seconds)
                return None
            self._sent, self._process = step, os.getpid()
            response = self._client._http.send(self._client._request(step), stream=True)
            self._cleanup.callback(response.close)
            if step.is_stream and response.status_code == httpx.codes.OK:
                self._parts = response.iter_bytes()
                return _response(response, b"")
            return _response(response, response.read())
        except httpx.RequestError as error:
            return _lost(self._sent, error)


class _AsyncRun:
    """Performs the steps of one call of an `AsyncClient`."""

    _sent: Send
    _parts: AsyncIterator[bytes]

    def __init__(self, client: _Base[httpx.AsyncClient]) -> None:
        self._client = client
        self._cleanup = AsyncExitStack()

    async def items(self, series: Series[T]) -> AsyncGenerator[T, None]:
        async with self._cleanup:
            with suppress(StopIteration):
                step = next(series)
                while True:
                    if isinstance(step, Deliver):
                        yield step.item
                        step = next(series)
                    else:
                        step = series.send(await self._perform(step))

    async def _perform(self, step: Step) -> object:
        try:
            if isinstance(step, Receive):
                return await anext(self._parts, b"")
            await self._cleanup.aclose()
            if isinstance(step, Pause):
                await anyio.sleep(step.seconds)
                return None
            self._sent = step
            response = await self._client._http.send(self._client._request(step), stream=True)
            if step.is_stream and response.status_code == httpx.codes.OK:
                self._parts = response.aiter_bytes()
                self._cleanup.push_async_callback(_close_stream, response, self._parts)
                return _response(response, b"")
            self._cleanup.push_async_callback(response.aclose)
            return _response(response, await response.aread())
        except (httpx.RequestError, ssl.SSLError) as error:  # under asyncio, httpx passes it on
            return _lost(self._sent, error)


async def _close_stream(response: httpx.Response, parts: AsyncIterator[bytes]) -> None:
    """Close the connection, and read the nested generators of httpx to their end. Closing only
    the outermost would leave the others to the garbage collector, which trio warns about.
    """
    with anyio.CancelScope(shield=True), suppress(httpx.RequestError, httpx.StreamError):
        await response.aclose()
        async for _ in parts:
            pass


def _as_series(plan: Plan[T]) -> Series[T]:
    """Deliver the result of a plan as the only item."""
    yield Deliver((yield from plan))


def _blocking(
    call: Callable[Concatenate[Calls, P], Plan[T]],
) -> Callable[Concatenate[Client, P], T]:
    @functools.wraps(call)
    def method(client: Client, /, *arguments: P.args, **named: P.kwargs) -> T:
        series = _as_series(call(client._calls, *arguments, **named))
        [result] = _Run(client).items(series)
        return result

    return method


def _awaited(
    call: Callable[Concatenate[Calls, P], Plan[T]],
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    @functools.wraps(call)
    async def method(client: AsyncClient, /, *arguments: P.args, **named: P.kwargs) -> T:
        series = _as_series(call(client._calls, *arguments, **named))
        [result] = [item async for item in _AsyncRun(client).items(series)]
        return result

    return method


def _iterated(
    call: Callable[Concatenate[Calls, P], Series[T]],
) -> Callable[Concatenate[Client, P], Generator[T, None, None]]:
    @functools.wraps(call)
    def method(
        client: Client, /, *arguments: P.args, **named: P.kwargs
    ) -> Generator[T, None, None]:
        return _Run(client).items(call(client._calls, *arguments, **named))

    return method


def _async_iterated(
    call: Callable[Concatenate[Calls, P], Series[T]],
) -> Callable[Concatenate[AsyncClient, P], AsyncGenerator[T, None]]:
    @functools.wraps(call)
    def method(
        client: AsyncClient, /, *arguments: P.args, **named: P.kwargs
    ) -> AsyncGenerator[T, None]:
        return _AsyncRun(client).items(call(client._calls, *arguments, **named))

    return method


class Client(_Base[httpx.Client]):
    """A blocking client of one cluster. Close it, or use it with `with`.

    Threads may share it, and children of `fork` may use it.
    Calls raise RequestFailed if nothing was written, and OutcomeUnknown if that is not certain.
    In `help`, `Plan[T]` means that a call returns T, and `Series[T]` that it yields T.
    """

    _http_class = httpx.Client

    get = _blocking(Calls.get)
    find = _blocking(Calls.find)
    put = _blocking(Calls.put)
    delete = _blocking(Calls.delete)
    write = _blocking(Calls.write)
    list = _iterated(Calls.list)
    list_page = _blocking(Calls.list_page)
    history = _iterated(Calls.history)
    watch = _iterated(Calls.watch)
    url_token = _blocking(Calls.url_token)
    namespaces = _blocking(Calls.namespaces)
    create_namespace = _blocking(Calls.create_namespace)
    delete_namespace = _blocking(Calls.delete_namespace)

    def close(self) -> None:
        """Close all connections."""
        self._http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncClient(_Base[httpx.AsyncClient]):
    """The same as `Client`, for trio and asyncio. Tasks may share it.

    A write that is cancelled may have been applied.
    """

    _http_class = httpx.AsyncClient

    @staticmethod
    def _owner() -> Hashable:
        return os.getpid(), anyio.lowlevel.current_token()

    get = _awaited(Calls.get)
    find = _awaited(Calls.find)
    put = _awaited(Calls.put)
    delete = _awaited(Calls.delete)
    write = _awaited(Calls.write)
    list = _async_iterated(Calls.list)
    list_page = _awaited(Calls.list_page)
    history = _async_iterated(Calls.history)
    watch = _async_iterated(Calls.watch)
    url_token = _awaited(Calls.url_token)
    namespaces = _awaited(Calls.namespaces)
    create_namespace = _awaited(Calls.create_namespace)
    delete_namespace = _awaited(Calls.delete_namespace)

    async def aclose(self) -> None:
        """Close all connections."""
        await self._http.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def _checked_url(url: str) -> str:
    try:
        parse_url(url, "http", f"the URL of a data port, such as {URL_DEFAULT}")
    except ValueError as error:
        raise ConfigError(f"invalid url {url!r}: {error}") from None
    return url.rstrip("/")


def _response(response: httpx.Response, body: bytes) -> Response:
    return Response(response.status_code, response.headers.raw, body, closes=False)


def _lost(step: Send, error: Exception) -> ConnectionLost:
    is_late = isinstance(error, httpx.TimeoutException)
    reason = "timed out" if is_late else connection_failure(error) or "the connection was closed"
    # httpx raises these two before it has sent a byte of the request, also if TLS fails.
    if isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
        return NotSent(f"cannot reach {step.url}: {reason}")
    return Unanswered(f"no answer from {step.url}: {reason}")
