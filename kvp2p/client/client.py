"""`Client` and `AsyncClient`: they perform the steps of `calls.py` with a transport.

Decides: where address, token and CA file come from.
Keeps true: the stream of a watch is closed when its iterator is closed. A connection is used only
by the process and the event loop that opened it. A blocking program without a mirror loads no
library for async I/O, which would take longer than all else that `kvp2p get` does.
"""
# ruff: noqa: SLF001  the functions of this module are the methods of its clients

from __future__ import annotations

import functools
import inspect
import os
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
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, Final, Self, cast, get_args

from kvp2p.client import steps
from kvp2p.client.calls import Acknowledge, Calls
from kvp2p.client.failover import Nodes
from kvp2p.client.steps import FileBody, Plan, Series
from kvp2p.client.tokens.sign_in import SignedInTokens, default_source, login_by_jwt
from kvp2p.client.tokens.sources import TokenFile, TokenSource
from kvp2p.client.transport.blocking import BlockingStream, BlockingTransport
from kvp2p.client.transport.connections import Trust, client_headers, endpoint_of
from kvp2p.core.errors import ConfigError
from kvp2p.core.limits import KEY_BYTES_MAX
from kvp2p.net.addresses import URL_DEFAULT
from kvp2p.schema.response import Headers

if TYPE_CHECKING:
    from kvp2p.client.mirror import Mirror, MirrorSource, ThreadMirror
    from kvp2p.client.transport.asynchronous import AsyncStream, AsyncTransport

MIRROR_BYTES_MAX: Final = 64 << 20  # guess


class _BlockingTransports:
    """The blocking transport of each process. An `AsyncClient` uses it only for probes."""

    def __init__(self, headers: Headers, trust: Trust | None) -> None:
        self._create = functools.partial(BlockingTransport, headers, trust)
        self._by_process: dict[int, BlockingTransport] = {}

    @property
    def own(self) -> BlockingTransport:  # remembers one for each process
        process = os.getpid()
        return self._by_process.get(process) or self._by_process.setdefault(process, self._create())

    def drop_own(self) -> None:
        if transport := self._by_process.pop(os.getpid(), None):
            transport.pool.close()

    def start_probe(self, step: steps.SendRequest, on_result: Callable[[Any], None]) -> None:
        self.own.start_probe(step, on_result)


class _Base:
    """The settings that both clients share."""

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        token: str | None = None,
        *,
        token_file: str | os.PathLike[str] | None = None,
        jwt_file: str | os.PathLike[str] | None = None,
        rule: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        timeout_s: float = 15.0,
        retry_s: float = 10.0,
        wait_for_rate: bool = False,
        acknowledge: Acknowledge | None = None,
    ) -> None:
        """Prepare a client; it connects with the first call. Raises ConfigError.

        url          the data port of a node, or of several nodes of one cluster: a list, or one
                     text with commas. Behind a proxy, it may have a path. Default: KVP2P_URL, or
                     else http://127.0.0.1:8787
        token        default: the first of KVP2P_TOKEN, KVP2P_TOKEN_FILE, KVP2P_JWT_FILE with
                     KVP2P_TRUST_RULE, and the token that `kvp2p login` has stored for `url`
        token_file   a file with the token, instead of `token`. It may be replaced at any time
        jwt_file     a file with a JWT, instead of `token`. The client signs in at a member in
                     `url`, and reads the file again to renew its token at half of its life
        rule         the name of the trust rule for `jwt_file`
        ca_file      certificates to trust besides those of this machine: the path of a PEM file, or
                     its text. The file may be replaced at any time. Default: KVP2P_CA_FILE
        timeout_s    how long a node may be silent during a request. A write takes at most 6 s.
                     A value of over 32 KiB gets 70 s more, and 2 s for each MiB. A batch of
                     that size gets 10 s more
        retry_s      how long a call retries when all nodes fail. 0 tries each node once
        wait_for_rate  wait as long as the rate of the token requires, also beyond `retry_s`
        acknowledge  when writes are acknowledged. Default: the setting of the cluster
        """
        url = (os.environ.get("KVP2P_URL") or URL_DEFAULT) if url is None else url
        urls = [
            _checked_url(part.strip()) for part in (url.split(",") if isinstance(url, str) else url)
        ]
        if not urls:
            raise ConfigError("url is an empty list; name at least one node")
        tokens = _token_source(urls, token, token_file, jwt_file, rule)
        ca_file = os.environ.get("KVP2P_CA_FILE") if ca_file is None else os.fspath(ca_file)
        self._headers = client_headers()
        needs_trust = ca_file or any(endpoint_of(url).is_encrypted for url in urls)
        self._trust = Trust(ca_file or None) if needs_trust else None
        # The transports of other processes are left alone: two processes that read from one socket
        # would get each other's responses.
        self._blocking_transports = _BlockingTransports(self._headers, self._trust)
        self._async_transports: dict[tuple[int, Any], AsyncTransport] = {}  # also by event loop
        self._mirrors: dict[int, ThreadMirror] = {}  # the open ones, by id
        start_probe = self._blocking_transports.start_probe
        self._nodes = Nodes(
            urls,
            timeout_s,
            retry_s,
            wait_for_rate=wait_for_rate,
            start_probe=start_probe,
            tokens=tokens,
        )
        self._calls = Calls(self._nodes, acknowledge)

    @property
    def url(self) -> str:
        """The data port of the node that gets the next request."""
        return self._nodes.urls[self._nodes.addresses.best]

    @property
    def lag_s(self) -> int:
        """The `lag_s` of the latest response, also of one that reports a missing key."""
        return self._nodes.lag_s

    def _mirror_source(
        self,
        namespace: str,
        prefix: str,
        file: str | os.PathLike[str] | None,
        bytes_max: int,
        *,
        values: bool,
    ) -> MirrorSource:
        from kvp2p.client.mirror import MirrorSource

        if file is not None and not values:
            raise ValueError("a mirror without values has no file; leave out `file` or `values`")
        path = None if file is None else Path(file).absolute()
        return MirrorSource(self._nodes, namespace, prefix, path, bytes_max, has_values=values)


def _token_source(
    urls: Sequence[str],
    token: str | None,
    token_file: str | os.PathLike[str] | None,
    jwt_file: str | os.PathLike[str] | None,
    rule: str | None,
) -> TokenSource:
    if sum(given is not None for given in (token, token_file, jwt_file)) > 1:
        raise ConfigError("pass only one of token, token_file and jwt_file")
    if jwt_file is not None and rule:
        return SignedInTokens(login_by_jwt(urls, rule, jwt_file))
    if jwt_file is not None or rule is not None:
        raise ConfigError("jwt_file and rule need each other; pass both")
    if token_file is not None:
        return TokenFile(token_file)
    return default_source(urls) if token is None else TokenSource(token)


def _perform[T](transports: _BlockingTransports, series: Series[T]) -> Generator[T]:
    """Perform the steps of one call, and yield the items that it delivers."""
    stream: BlockingStream | None = None
    result: object = None
    try:
        while step := _next_step(series, result):
            result = None
            if isinstance(step, steps.Deliver):
                yield step.item
            elif isinstance(step, steps.SendRequest):
                if step.is_stream and stream:
                    ended, stream = stream, None
                    ended.close()
                result, opened = transports.own.send(step)
                stream = opened or stream
            elif isinstance(step, steps.Receive):
                assert stream is not None
                result = stream.receive()
            else:
                time.sleep(step.seconds)
    finally:
        if stream:
            stream.close()


async def _perform_async[T](client: AsyncClient, series: Series[T]) -> AsyncGenerator[T]:
    """The same as `_perform`, for trio and asyncio."""
    stream: AsyncStream | None = None
    result: object = None
    try:
        while step := _next_step(series, result):
            result = None
            if isinstance(step, steps.Deliver):
                yield step.item
            elif isinstance(step, steps.SendRequest):
                if step.is_stream and stream:
                    ended, stream = stream, None
                    await ended.aclose()
                result, opened = await client._transport.send(step)
                stream = opened or stream
            elif isinstance(step, steps.Receive):
                assert stream is not None
                result = await stream.receive()
            else:
                await client._transport.pause(step.seconds)
    finally:
        if stream:
            await stream.aclose()


def _next_step[T](series: Series[T], result: object) -> steps.Step | steps.Deliver[T] | None:
    """Give a call the result of its last step. Return its next step, or None at its end."""
    try:
        return series.send(result)
    except StopIteration:
        return None


def _as_series[T](plan: Plan[T]) -> Series[T]:
    """Deliver the result of a plan as the only item."""
    yield steps.Deliver((yield from plan))


def _described_as[T](call: Callable[..., object], method: T, iterator: Any = None) -> T:
    """Give a method the name, docstring and parameters of its call, and its real result type."""
    signature = inspect.signature(call, eval_str=True)
    [result] = get_args(signature.return_annotation)  # the T of Plan[T] or Series[T]
    if iterator is not None:
        result = iterator[result]
    functools.update_wrapper(cast("Callable[..., object]", method), call, ("__name__", "__doc__"))
    method.__signature__ = signature.replace(return_annotation=result)  # type: ignore[attr-defined]
    return method


def _blocking[**P, T](
    call: Callable[Concatenate[Calls, P], Plan[T]],
) -> Callable[Concatenate[Client, P], T]:
    def method(client: Client, /, *arguments: P.args, **named: P.kwargs) -> T:
        series = _as_series(call(client._calls, *arguments, **named))
        [result] = _perform(client._blocking_transports, series)
        return result

    return _described_as(call, method)


def _awaited[**P, T](
    call: Callable[Concatenate[Calls, P], Plan[T]],
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    async def method(client: AsyncClient, /, *arguments: P.args, **named: P.kwargs) -> T:
        series = _as_series(call(client._calls, *arguments, **named))
        [result] = [item async for item in _perform_async(client, series)]
        return result

    return _described_as(call, method)


def _iterated[**P, T](
    call: Callable[Concatenate[Calls, P], Series[T]],
) -> Callable[Concatenate[Client, P], Generator[T]]:
    def method(client: Client, /, *arguments: P.args, **named: P.kwargs) -> Generator[T]:
        return _perform(client._blocking_transports, call(client._calls, *arguments, **named))

    return _described_as(call, method, Iterator)


def _async_iterated[**P, T](
    call: Callable[Concatenate[Calls, P], Series[T]],
) -> Callable[Concatenate[AsyncClient, P], AsyncGenerator[T]]:
    def method(client: AsyncClient, /, *arguments: P.args, **named: P.kwargs) -> AsyncGenerator[T]:
        return _perform_async(client, call(client._calls, *arguments, **named))

    return _described_as(call, method, AsyncIterator)


class Client(_Base):
    """A blocking client of one cluster. Close it, or use it with `with`.

    Threads may share it, and children of `fork` may use it.
    Calls raise RequestFailed if nothing was written, and OutcomeUnknown if that is not certain.
    """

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
    queue = _blocking(Calls.queue)
    queued_write = _blocking(Calls.queued_write)
    queued_writes = _iterated(Calls.queued_writes)
    outbox = _iterated(Calls.outbox)
    retry_queued = _blocking(Calls.retry_queued)
    drop_queued = _blocking(Calls.drop_queued)
    list = _iterated(Calls.list)
    list_page = _blocking(Calls.list_page)
    history = _iterated(Calls.history)
    list_at = _blocking(Calls.list_at)
    watch = _iterated(Calls.watch)
    wait = _blocking(Calls.wait)
    arrival = _blocking(Calls.arrival)
    url_token = _blocking(Calls.url_token)
    namespace_id = _blocking(Calls.namespace_id)
    find_namespace = _blocking(Calls.find_namespace)
    namespaces = _blocking(Calls.namespaces)
    create_namespace = _blocking(Calls.create_namespace)
    delete_namespace = _blocking(Calls.delete_namespace)
    health = _blocking(Calls.health)
    status = _blocking(Calls.status)
    members = _blocking(Calls.members)
    sites = _blocking(Calls.sites)
    namespace_sites = _blocking(Calls.namespace_sites)
    set_site = _blocking(Calls.set_site)
    grant_to_site = _blocking(Calls.grant_to_site)
    remove_site = _blocking(Calls.remove_site)
    edges = _blocking(Calls.edges)
    set_edge = _blocking(Calls.set_edge)
    remove_edge = _blocking(Calls.remove_edge)
    rewind_edges = _blocking(Calls.rewind_edges)
    adopt_edges = _blocking(Calls.adopt_edges)
    admin = _blocking(Calls.admin)

    @property
    def _transport(self) -> BlockingTransport:
        return self._blocking_transports.own

    @property
    def has_sent_write(self) -> bool:
        """Whether the latest write may have reached a node. Check it after a KeyboardInterrupt."""
        write = self._transport.last_write
        return write.is_complete if isinstance(write, FileBody) else write

    def mirror(
        self,
        namespace: str,
        prefix: str = "",
        *,
        file: str | os.PathLike[str] | None = None,
        bytes_max: int = MIRROR_BYTES_MAX,
        values: bool = True,
    ) -> ThreadMirror:
        """Return a mapping with the keys that have a prefix. A thread keeps it current.

        This waits until the mirror has all keys. It keeps a copy in `file`, and starts from that if
        no node has sent a whole state within 2 seconds. Raises RequestFailed, also if the node is
        catching up for `retry_s`, or if the keys and values need more than `bytes_max`. Without
        `values`, each value is empty, and `find` has all else.
        """
        source = self._mirror_source(namespace, prefix, file, bytes_max, values=values)
        return self._open_mirror(source)

    def _perform_plan[T](self, plan: Callable[[Nodes], Plan[T]]) -> T:
        """Perform a plan that is no public call, for commands."""
        [result] = _perform(self._blocking_transports, _as_series(plan(self._nodes)))
        return result

    def _follow_names(
        self, namespace: str, prefix: str, awaited_prefix: str, position: str = ""
    ) -> ThreadMirror:
        """Return a mirror without values at once, for `kvp2p sync` and `run`."""
        source = self._mirror_source(namespace, prefix, None, MIRROR_BYTES_MAX, values=False)
        source.awaited_prefix, source.waits = awaited_prefix, False
        if position:
            source.kept.text = position
        return self._open_mirror(source)

    def _follow_small_values(self, namespace: str, accepts: Callable[[str], bool]) -> ThreadMirror:
        """Return a mirror of some keys, for `kvp2p rollout`. Large values count as missing."""
        source = self._mirror_source(namespace, "", None, MIRROR_BYTES_MAX, values=True)
        source.accepts = accepts
        source.awaited_prefix = "-" * (KEY_BYTES_MAX + 1)  # no key is that long
        return self._open_mirror(source)

    def _open_mirror(self, source: MirrorSource) -> ThreadMirror:
        from kvp2p.client.mirror import ThreadMirror

        transports = _BlockingTransports(self._headers, self._trust)  # they end with the mirror

        def on_close(closed: Mirror) -> None:
            self._mirrors.pop(id(closed), None)
            transports.own.pool.close()

        mirror = ThreadMirror(source, functools.partial(_perform, transports), on_close)
        self._mirrors[id(mirror)] = mirror
        return mirror

    def close(self) -> None:
        """Close all mirrors and connections."""
        for mirror in tuple(self._mirrors.values()):
            mirror.close()
        self._transport.pool.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncClient(_Base):
    """The same as `Client`, for trio and asyncio. Tasks may share it.

    A write that is cancelled may have been applied.
    """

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
    queue = _awaited(Calls.queue)
    queued_write = _awaited(Calls.queued_write)
    queued_writes = _async_iterated(Calls.queued_writes)
    outbox = _async_iterated(Calls.outbox)
    retry_queued = _awaited(Calls.retry_queued)
    drop_queued = _awaited(Calls.drop_queued)
    list = _async_iterated(Calls.list)
    list_page = _awaited(Calls.list_page)
    history = _async_iterated(Calls.history)
    list_at = _awaited(Calls.list_at)
    watch = _async_iterated(Calls.watch)
    wait = _awaited(Calls.wait)
    arrival = _awaited(Calls.arrival)
    url_token = _awaited(Calls.url_token)
    namespace_id = _awaited(Calls.namespace_id)
    find_namespace = _awaited(Calls.find_namespace)
    namespaces = _awaited(Calls.namespaces)
    create_namespace = _awaited(Calls.create_namespace)
    delete_namespace = _awaited(Calls.delete_namespace)
    health = _awaited(Calls.health)
    status = _awaited(Calls.status)
    members = _awaited(Calls.members)
    sites = _awaited(Calls.sites)
    namespace_sites = _awaited(Calls.namespace_sites)
    set_site = _awaited(Calls.set_site)
    grant_to_site = _awaited(Calls.grant_to_site)
    remove_site = _awaited(Calls.remove_site)
    edges = _awaited(Calls.edges)
    set_edge = _awaited(Calls.set_edge)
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
        values: bool = True,
    ) -> AbstractAsyncContextManager[Mirror]:
        """The same as `Client.mirror`, for `async with`. A task keeps the mirror current."""
        from kvp2p.client.mirror import Mirror

        source = self._mirror_source(namespace, prefix, file, bytes_max, values=values)
        return source.feeding(Mirror(), functools.partial(_perform_async, self))

    @property
    def _transport(self) -> AsyncTransport:
        asynchronous = _asynchronous()
        transports = self._async_transports
        owner = os.getpid(), asynchronous.running_loop()
        if owner not in transports:
            for process, loop in list(transports):
                has_ended = process == os.getpid() and asynchronous.has_ended(loop)
                if has_ended and (ended := transports.pop((process, loop), None)):
                    ended.pool.close()
            transports[owner] = asynchronous.AsyncTransport(self._headers, self._trust)
        return transports[owner]

    async def aclose(self) -> None:
        """Close all connections."""
        self._blocking_transports.drop_own()  # another event loop may go on using the client
        self._transport.pool.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


@functools.cache
def _asynchronous() -> Any:
    """Return the module of the async transport. An `import` in each call would take longer."""
    from kvp2p.client.transport import asynchronous

    return asynchronous


def _checked_url(url: str) -> str:
    try:
        endpoint_of(url)
    except ValueError as error:
        raise ConfigError(f"invalid url {url!r}: {error}") from None
    return url.rstrip("/")
