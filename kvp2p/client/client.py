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
import inspect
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
    Iterator,
    Sequence,
)
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    suppress,
)
from pathlib import Path
from typing import (
    Any,
    Concatenate,
    Final,
    Generic,
    NamedTuple,
    ParamSpec,
    Self,
    TypeVar,
    cast,
    get_args,
)

import anyio
import httpx

from kvp2p.client import steps
from kvp2p.client.calls import Acknowledge, Calls
from kvp2p.client.failover import Nodes
from kvp2p.client.mirror import MIRROR_BYTES_MAX, Mirror, MirrorSource, ThreadMirror
from kvp2p.client.steps import ConnectionLost, FileBody, Plan, Response, SendRequest, Series
from kvp2p.core.errors import ConfigError
from kvp2p.net.addresses import URL_DEFAULT, connection_failure, parse_data_url
from kvp2p.net.tls.contexts import client_context

CONNECT_TIMEOUT_S: Final = 3.0  # long enough to repeat a lost SYN, which takes 1 s
_TOKEN: Final = re.compile("[!-~]*")

P = ParamSpec("P")
T = TypeVar("T")
Http = TypeVar("Http", httpx.Client, httpx.AsyncClient)


class _Owner(NamedTuple):
    """Who may use a connection: a process, and an event loop of asyncio or a token of trio."""

    process: int
    loop: Any = None


def _has_ended(owner: _Owner) -> bool:
    """Return whether an owner is an event loop of this process that no longer runs."""
    if owner.process != os.getpid() or owner.loop is None:
        return False
    if hasattr(owner.loop, "is_closed"):
        return bool(owner.loop.is_closed())
    try:
        owner.loop.run_sync_soon(int)
    except RuntimeError:  # trio.RunFinishedError
        return True
    return False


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

        url          the data port of a node, or of several nodes of one cluster: a list, or one
                     text with commas. Behind a proxy, it may have a path. Default: KVP2P_URL, or
                     else http://127.0.0.1:8787
        token        default: KVP2P_TOKEN
        ca_file      certificates to trust besides those of this machine. Default: KVP2P_CA_FILE
        timeout_s    how long a node may be silent during a request. A write takes at most 6 s.
                     A value of over 32 KiB gets 70 s more, and 2 s for each MiB
        retry_s      how long a call retries when all nodes fail. 0 tries each node once
        acknowledge  when writes are acknowledged. Default: the setting of the cluster
        """
        url = (os.environ.get("KVP2P_URL") or URL_DEFAULT) if url is None else url
        urls = [
            _checked_url(part.strip()) for part in (url.split(",") if isinstance(url, str) else url)
        ]
        if not urls:
            raise ConfigError("url is an empty list; name at least one node")
        token = os.environ.get("KVP2P_TOKEN", "") if token is None else token
        if not _TOKEN.fullmatch(token):
            raise ConfigError("the token has invalid characters, such as a space or a line break")
        ca_file = os.environ.get("KVP2P_CA_FILE") if ca_file is None else os.fspath(ca_file)
        self._token = token or None
        self._ca_file = ca_file or None
        self._nodes = Nodes(urls, timeout_s, retry_s)
        self._calls = Calls(self._nodes, acknowledge)
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._trust = client_context(self._ca_file)
        self._pools: dict[_Owner, Http] = {}
        self._mirrors: dict[int, ThreadMirror] = {}  # the open ones, by id

    @property
    def url(self) -> str:
        """The data port of the node that gets the next request."""
        return self._nodes.urls[self._nodes.current]

    @staticmethod
    def _owner() -> _Owner:
        return _Owner(os.getpid())

    @property
    def _http(self) -> Http:
        """The connections of the present owner. Those of other owners are left alone: two
        processes that read from one socket would get each other's responses.
        """
        owner = self._owner()
        if owner not in self._pools:
            for ended in filter(_has_ended, list(self._pools)):
                self._pools.pop(ended, None)
            limits = httpx.Limits(max_connections=None)  # each watch keeps a connection
            pool = self._http_class(
                headers=self._headers, verify=self._trust, limits=limits, trust_env=False
            )
            self._pools.setdefault(owner, pool)
        return self._pools[owner]

    def _request(self, step: SendRequest) -> httpx.Request:
        connect_s = min(step.timeout_s, CONNECT_TIMEOUT_S)
        read_s = step.timeout_s + steps.large_s(len(step.body))
        request = self._http.build_request(
            step.method,
            step.url + step.target,
            headers=step.headers,
            content=None if isinstance(step.body, FileBody) else step.body,
            timeout=httpx.Timeout(read_s, connect=connect_s),
        )
        if isinstance(step.body, FileBody):
            request.headers["Content-Length"] = str(len(step.body))
            request.stream = _FileStream(step.body)
        return request


class _FileStream(httpx.SyncByteStream, httpx.AsyncByteStream):
    """A `FileBody` for httpx. It is no async generator, because httpx would not close that."""

    def __init__(self, body: FileBody) -> None:
        body.is_complete = False
        self._parts = iter(body)

    def __iter__(self) -> Iterator[bytes]:
        return self._parts

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        if part := next(self._parts, b""):
            return part
        raise StopAsyncIteration


class _Run:
    """Performs the steps of one call of a `Client`."""

    _sent: SendRequest
    _streamed: SendRequest  # the request of the open stream
    _process: int  # the process that has sent it
    _parts: Iterator[bytes]

    def __init__(self, client: Client) -> None:
        self._client = client
        self._cleanup = ExitStack()

    def items(self, series: Series[T]) -> Generator[T, None, None]:
        with self._cleanup, suppress(StopIteration):
            step = next(series)
            while True:
                if isinstance(step, steps.Deliver):
                    yield step.item
                    step = next(series)
                else:
                    step = series.send(self._perform(step))

    def _perform(self, step: steps.Step) -> object:
        try:
            if isinstance(step, steps.Receive):
                self._sent = self._streamed
                if self._process != os.getpid():
                    return steps.Unanswered(
                        f"the connection to {self._sent.url} belongs to the parent"
                    )
                return next(self._parts, b"")
            if isinstance(step, steps.Pause):
                time.sleep(step.seconds)
                return None
            self._sent = step
            request = self._client._request(step)
            if step.is_write:
                request.extensions["trace"] = self._note_write
            if not step.is_stream:
                return _response(response := self._client._http.send(request), response.content)
            self._cleanup.close()
            self._streamed = step
            self._process = os.getpid()
            response = self._client._http.send(request, stream=True)
            self._cleanup.callback(response.close)
            if response.status_code == httpx.codes.OK:
                self._parts = response.iter_bytes()
                return _response(response, b"")
            return _response(response, response.read())
        except (httpx.RequestError, httpx.InvalidURL) as error:
            return _lost(self._sent, error)

    def _note_write(self, event: str, _details: object) -> None:
        if event.endswith("send_request_headers.started"):
            body = self._sent.body
            self._client._last_write = body if isinstance(body, FileBody) else True


class _AsyncRun:
    """Performs the steps of one call of an `AsyncClient`."""

    _sent: SendRequest
    _streamed: SendRequest
    _parts: AsyncIterator[bytes]

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._cleanup = AsyncExitStack()

    async def items(self, series: Series[T]) -> AsyncGenerator[T, None]:
        async with self._cleanup:
            with suppress(StopIteration):
                step = next(series)
                while True:
                    if isinstance(step, steps.Deliver):
                        yield step.item
                        step = next(series)
                    else:
                        step = series.send(await self._perform(step))

    async def _perform(self, step: steps.Step) -> object:
        try:
            if isinstance(step, steps.Receive):
                self._sent = self._streamed
                return await anext(self._parts, b"")
            if isinstance(step, steps.Pause):
                await anyio.sleep(step.seconds)
                return None
            self._sent = step
            if not step.is_stream:
                return await self._client._exchange(step)
            await self._cleanup.aclose()
            self._streamed = step
            response = await self._client._http.send(self._client._request(step), stream=True)
            if response.status_code == httpx.codes.OK:
                self._parts = response.aiter_bytes()
                self._cleanup.push_async_callback(_close_stream, response, self._parts)
                return _response(response, b"")
            self._cleanup.push_async_callback(response.aclose)
            return _response(response, await response.aread())
        except (httpx.RequestError, httpx.InvalidURL, ssl.SSLError) as error:  # SSLError: asyncio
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
    yield steps.Deliver((yield from plan))


def _described_as(call: Callable[..., object], method: T, iterator: Any = None) -> T:
    """Give a method the name, docstring and parameters of its call, and its real result type."""
    signature = inspect.signature(call, eval_str=True)
    yielded, _, result = get_args(signature.return_annotation)
    if iterator is not None:
        result = iterator[get_args(get_args(yielded)[-1])]  # the T of Deliver[T]
    functools.update_wrapper(cast("Callable[..., object]", method), call, ("__name__", "__doc__"))
    method.__signature__ = signature.replace(return_annotation=result)  # type: ignore[attr-defined]
    return method


def _blocking(
    call: Callable[Concatenate[Calls, P], Plan[T]],
) -> Callable[Concatenate[Client, P], T]:
    def method(client: Client, /, *arguments: P.args, **named: P.kwargs) -> T:
        series = _as_series(call(client._calls, *arguments, **named))
        [result] = _Run(client).items(series)
        return result

    return _described_as(call, method)


def _awaited(
    call: Callable[Concatenate[Calls, P], Plan[T]],
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    async def method(client: AsyncClient, /, *arguments: P.args, **named: P.kwargs) -> T:
        series = _as_series(call(client._calls, *arguments, **named))
        [result] = [item async for item in _AsyncRun(client).items(series)]
        return result

    return _described_as(call, method)


def _iterated(
    call: Callable[Concatenate[Calls, P], Series[T]],
) -> Callable[Concatenate[Client, P], Generator[T, None, None]]:
    def method(
        client: Client, /, *arguments: P.args, **named: P.kwargs
    ) -> Generator[T, None, None]:
        return _Run(client).items(call(client._calls, *arguments, **named))

    return _described_as(call, method, Iterator)


def _async_iterated(
    call: Callable[Concatenate[Calls, P], Series[T]],
) -> Callable[Concatenate[AsyncClient, P], AsyncGenerator[T, None]]:
    def method(
        client: AsyncClient, /, *arguments: P.args, **named: P.kwargs
    ) -> AsyncGenerator[T, None]:
        return _AsyncRun(client).items(call(client._calls, *arguments, **named))

    return _described_as(call, method, AsyncIterator)


class Client(_Base[httpx.Client]):
    """A blocking client of one cluster. Close it, or use it with `with`.

    Threads may share it, and children of `fork` may use it.
    Calls raise RequestFailed if nothing was written, and OutcomeUnknown if that is not certain.
    """

    _http_class = httpx.Client
    _last_write: bool | FileBody = False

    get = _blocking(Calls.get)
    find = _blocking(Calls.find)
    get_many = _blocking(Calls.get_many)
    download = _blocking(Calls.download)
    put = _blocking(Calls.put)
    delete = _blocking(Calls.delete)
    put_many = _blocking(Calls.put_many)
    delete_many = _blocking(Calls.delete_many)
    write = _blocking(Calls.write)
    increment = _blocking(Calls.increment)
    list = _iterated(Calls.list)
    list_page = _blocking(Calls.list_page)
    history = _iterated(Calls.history)
    list_at = _blocking(Calls.list_at)
    watch = _iterated(Calls.watch)
    url_token = _blocking(Calls.url_token)
    namespace_id = _blocking(Calls.namespace_id)
    namespaces = _blocking(Calls.namespaces)
    create_namespace = _blocking(Calls.create_namespace)
    delete_namespace = _blocking(Calls.delete_namespace)
    health = _blocking(Calls.health)
    status = _blocking(Calls.status)
    members = _blocking(Calls.members)
    edges = _blocking(Calls.edges)
    change_edge = _blocking(Calls.change_edge)
    remove_edge = _blocking(Calls.remove_edge)
    rewind_edges = _blocking(Calls.rewind_edges)
    adopt_edges = _blocking(Calls.adopt_edges)
    admin = _blocking(Calls.admin)

    @property
    def has_sent_write(self) -> bool:
        """Whether the latest write may have reached a node. Check it after a KeyboardInterrupt."""
        write = self._last_write
        return write.is_complete if isinstance(write, FileBody) else write

    def mirror(
        self,
        namespace: str,
        prefix: str = "",
        *,
        file: str | os.PathLike[str] | None = None,
        bytes_max: int = MIRROR_BYTES_MAX,
    ) -> ThreadMirror:
        """Return a mapping with the keys that have a prefix. A thread keeps it current.

        This waits until the mirror has all keys. It keeps a copy in `file`, and starts from that if
        no node answers within 2 seconds. Raises RequestFailed, also if the keys and values need
        more than `bytes_max`.
        """
        path = None if file is None else Path(file).absolute()
        source = MirrorSource(self._nodes, namespace, prefix, path, bytes_max)
        inner = AsyncClient(self._nodes.urls, self._token or "", ca_file=self._ca_file or "")

        @asynccontextmanager
        async def feeding(mirror: Mirror) -> AsyncIterator[None]:
            async with inner, source.feeding(mirror, lambda plan: _AsyncRun(inner).items(plan)):
                yield

        mirror = ThreadMirror(feeding, lambda closed: self._mirrors.pop(id(closed), None))
        self._mirrors[id(mirror)] = mirror
        return mirror

    def close(self) -> None:
        """Close all mirrors and connections."""
        for mirror in tuple(self._mirrors.values()):
            mirror.close()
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
    def _owner() -> _Owner:
        return _Owner(os.getpid(), anyio.lowlevel.current_token().native_token)

    get = _awaited(Calls.get)
    find = _awaited(Calls.find)
    get_many = _awaited(Calls.get_many)
    download = _awaited(Calls.download)
    put = _awaited(Calls.put)
    delete = _awaited(Calls.delete)
    put_many = _awaited(Calls.put_many)
    delete_many = _awaited(Calls.delete_many)
    write = _awaited(Calls.write)
    increment = _awaited(Calls.increment)
    list = _async_iterated(Calls.list)
    list_page = _awaited(Calls.list_page)
    history = _async_iterated(Calls.history)
    list_at = _awaited(Calls.list_at)
    watch = _async_iterated(Calls.watch)
    url_token = _awaited(Calls.url_token)
    namespace_id = _awaited(Calls.namespace_id)
    namespaces = _awaited(Calls.namespaces)
    create_namespace = _awaited(Calls.create_namespace)
    delete_namespace = _awaited(Calls.delete_namespace)
    health = _awaited(Calls.health)
    status = _awaited(Calls.status)
    members = _awaited(Calls.members)
    edges = _awaited(Calls.edges)
    change_edge = _awaited(Calls.change_edge)
    remove_edge = _awaited(Calls.remove_edge)
    rewind_edges = _awaited(Calls.rewind_edges)
    adopt_edges = _awaited(Calls.adopt_edges)
    admin = _awaited(Calls.admin)

    def mirror(
        self,
        namespace: str,
        prefix: str = "",
        *,
        file: str | os.PathLike[str] | None = None,
        bytes_max: int = MIRROR_BYTES_MAX,
    ) -> AbstractAsyncContextManager[Mirror]:
        """The same as `Client.mirror`, for `async with`. A task keeps the mirror current."""
        path = None if file is None else Path(file).absolute()
        source = MirrorSource(self._nodes, namespace, prefix, path, bytes_max)
        return source.feeding(Mirror(), lambda plan: _AsyncRun(self).items(plan))

    async def _exchange(self, step: SendRequest) -> Response | ConnectionLost:
        return _response(response := await self._http.send(self._request(step)), response.content)

    async def aclose(self) -> None:
        """Close all connections."""
        await self._http.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def _checked_url(url: str) -> str:
    try:
        parse_data_url(url)
    except ValueError as error:
        raise ConfigError(f"invalid url {url!r}: {error}") from None
    return url.rstrip("/")


def _response(response: httpx.Response, body: bytes) -> Response:
    return Response(response.status_code, response.headers.raw, body, closes=False)


def _lost(step: SendRequest, error: Exception) -> ConnectionLost:
    is_late = isinstance(error, httpx.TimeoutException)
    reason = "timed out" if is_late else connection_failure(error) or "the connection was closed"
    # httpx raises these before it has sent a byte of the request, also if TLS fails.
    if isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.InvalidURL):
        return steps.NotSent(f"cannot reach {step.url}: {reason}")
    if isinstance(step.body, FileBody) and not step.body.is_complete:
        return steps.NotSent(
            f"{step.url} did not get the whole value, and stored nothing: {reason}"
        )
    if step.is_stream and isinstance(error, httpx.RemoteProtocolError) and "chunked read" in reason:
        return steps.Unanswered(f"{step.url} closed the connection")
    return steps.Unanswered(f"no answer from {step.url}: {reason}")
