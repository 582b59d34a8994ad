"""Both transports against servers that close, cut or delay their responses."""

import io
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
import trio

from kvp2p import AsyncClient, Client
from kvp2p.client import ConfigError, OutcomeUnknown, RequestFailed, Unavailable
from kvp2p.client.steps import SendRequest
from kvp2p.client.transport import asynchronous, connections
from kvp2p.client.transport.asynchronous import REQUESTS_MAX
from kvp2p.client.transport.connections import ConnectionPool, endpoint_of
from kvp2p.net.http_response import StrictResponse
from tests.client.fake_server import Caller, Handler, Seen, answer, fake_server, refusal, saying
from tests.client.rig import KINDS, client_of_kind

VERSION = b"KV-Version: " + b"01" * 20
LARGE = bytes(20_000_000)  # more than the buffers of a connection hold
Use = Callable[[Handler, Callable[[Client], object]], Awaitable[None]]


@pytest.fixture(params=KINDS)
def use(request: pytest.FixtureRequest) -> Use:
    """Return a function that runs a server, and gives a client of one kind to a function."""

    def with_client(url: str, work: Callable[[Client], object]) -> None:
        with client_of_kind(request.param, url, "", retry_s=0) as client:
            work(client)

    async def run(handler: Handler, work: Callable[[Client], object]) -> None:
        async with fake_server(handler) as url:
            await trio.to_thread.run_sync(with_client, url, work)

    return run


@pytest.mark.long
async def test_response_that_is_cut_at_any_byte_is_no_value_and_no_acknowledgement(
    use: Use,
) -> None:
    empty = answer(200, b"", VERSION, b"KV-Metadata: 12")
    chunked = b"HTTP/1.1 200 OK\r\n%s\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0" % VERSION
    cuts = [empty[:length] for length in range(len(empty))]
    cuts += [answer(200, b"value", VERSION)[:-1], chunked[:-1], chunked[:-4]]
    said = b""

    async def say_and_leave(caller: Caller) -> None:
        await caller.read()
        await caller.say(said)

    def work(client: Client) -> None:
        nonlocal said
        for said in cuts:  # noqa: B007  the server sends it
            with pytest.raises(Unavailable):
                client.get("n", "k")
            with pytest.raises(Unavailable):
                client.download("n", "k", len)
            with pytest.raises(OutcomeUnknown):
                client.put("n", "k", "v")

    await use(say_and_leave, work)


async def test_requests_and_downloads_share_one_connection(use: Use) -> None:
    seen: list[Seen] = []
    accepted = 0

    async def count(caller: Caller) -> None:
        nonlocal accepted
        accepted += 1
        await saying(*[answer(200, b"v", VERSION)] * 4, seen=seen)(caller)

    def work(client: Client) -> None:
        assert client.get("n", "k") == b"v"
        assert client.download("n", "k", len)
        client.put("n", "k", "value")
        client.delete("n", "k")

    await use(count, work)
    assert accepted == 1
    assert [request.headers.get(b"content-length") for request in seen] == [None, None, b"5", b"0"]


async def test_write_does_not_use_an_idle_connection_that_the_server_has_closed(use: Use) -> None:
    closed = threading.Semaphore(0)

    async def answer_once(caller: Caller) -> None:
        await caller.read()
        await caller.say(answer(200, b"", VERSION))
        await caller.stream.send_eof()
        closed.release()
        await caller.read()

    def work(client: Client) -> None:
        for _ in range(3):
            client.put("n", "k", "v")
            assert closed.acquire(timeout=30)

    await use(answer_once, work)


@pytest.mark.parametrize("value", [lambda: LARGE, lambda: io.BytesIO(LARGE)], ids=["bytes", "file"])
async def test_refusal_during_an_upload_is_no_unknown_outcome(
    use: Use, value: Callable[[], Any]
) -> None:
    async def refuse(caller: Caller) -> None:
        await caller.stream.receive_some(65_536)
        await caller.say(refusal(403, "forbidden", "no", b"Connection: close"))
        while await caller.stream.receive_some(1 << 20):
            pass

    def work(client: Client) -> None:
        with pytest.raises(RequestFailed, check=lambda error: error.code == "forbidden"):
            client.put("n", "k", value())

    await use(refuse, work)


async def test_error_of_the_callers_file_is_not_taken_for_a_lost_connection(use: Use) -> None:
    class Unreadable(io.BytesIO):
        def read(self, _size: int | None = -1) -> bytes:
            raise OSError(5, "the disk has failed")

    def work(client: Client) -> None:
        with pytest.raises(OSError, match="the disk has failed"):
            client.put("n", "k", Unreadable(b"value"))

    await use(saying(answer(200, b"", VERSION)), work)


async def test_server_of_another_protocol_gets_a_plain_error(use: Use) -> None:
    def work(client: Client) -> None:
        with pytest.raises(Unavailable, match="the response is not valid HTTP"):
            client.get("n", "k")

    await use(saying(b"-ERR unknown command\r\n\r\n"), work)


async def test_interim_response_is_skipped_and_an_endless_head_is_refused(use: Use) -> None:
    interim = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Hints\r\nKV-Metadata: 1\r\n\r\n"
    interim += answer(200, b"v", VERSION)
    endless = b"HTTP/1.1 200 OK\r\n" + b"More: of it\r\n" * 50_000

    def work(client: Client) -> None:
        found = client.find("n", "k")
        assert found is not None
        assert (found.value, found.metadata) == (b"v", None)
        with pytest.raises(Unavailable, match="not valid HTTP"):
            client.get("n", "k")

    await use(saying(interim, endless), work)


async def test_path_of_an_admin_request_is_escaped(use: Use) -> None:
    seen: list[Seen] = []
    await use(saying(answer(200, b"{}"), seen=seen), lambda kv: kv.admin("GET", "/a é#%20?b=c"))
    assert seen[0].line == b"GET /admin/v1/a%20%C3%A9%23%20?b=c HTTP/1.1"


async def test_closing_a_client_ends_the_watch_of_another_thread() -> None:
    is_open = trio.Event()

    async def stay_silent(caller: Caller) -> None:
        await caller.read()
        await caller.say(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        is_open.set()
        await caller.read()

    def watch(client: Client) -> None:
        with pytest.raises(RuntimeError, match="the client is closed"):
            next(client.watch("n"))

    with trio.fail_after(20):  # the watch itself would wait for 25 s
        async with fake_server(stay_silent) as url, trio.open_nursery() as nursery:
            client = Client(url, "")
            nursery.start_soon(trio.to_thread.run_sync, watch, client)
            await is_open.wait()
            client.close()


async def test_closing_a_client_closes_a_watch_that_its_caller_has_left() -> None:
    async def say_ready(caller: Caller) -> None:
        await caller.read()
        await caller.say(b"HTTP/1.1 200 OK\r\n\r\nevent: ready\ndata: {}\n\n")
        await caller.read()

    async with fake_server(say_ready) as url:
        with Client(url, "") as client:
            events = client.watch("n")
            await trio.to_thread.run_sync(next, events)
            [connection] = client._transport.pool.busy
    assert connection.socket.fileno() == -1
    with pytest.raises(RuntimeError, match="the client is closed"):
        next(events)


class Holding:
    """A server that answers only the requests of one method, and counts the others."""

    def __init__(self, answers: bytes = b"") -> None:
        self._answers = answers
        self.connections = self.held = 0
        self.is_full = trio.Event()

    async def serve(self, caller: Caller) -> None:
        self.connections += 1
        while requests := await caller.read():
            if self._answers and requests[0].line.startswith(self._answers):
                await caller.say(answer(200, b"v", VERSION))
                continue
            self.held += 1
            if self.held == REQUESTS_MAX:
                self.is_full.set()


@asynccontextmanager
async def tasks_of(
    server: Holding, timeout_s: float = 60
) -> AsyncIterator[tuple[AsyncClient, trio.Nursery]]:
    async with (
        fake_server(server.serve) as url,
        AsyncClient(url, "", retry_s=0, timeout_s=timeout_s) as client,
        trio.open_nursery() as nursery,
    ):
        yield client, nursery


@pytest.mark.long
async def test_many_tasks_need_a_limited_number_of_connections() -> None:
    server = Holding(answers=b"GET")
    async with tasks_of(server) as (client, nursery):
        for _ in range(5 * REQUESTS_MAX):
            nursery.start_soon(client.get, "n", "k")
    assert server.connections == REQUESTS_MAX


@pytest.mark.slow
async def test_read_does_not_wait_behind_writes_that_hang() -> None:
    server = Holding(answers=b"GET")
    async with tasks_of(server) as (client, nursery):
        for _ in range(2 * REQUESTS_MAX):
            nursery.start_soon(partial(client.put, "n", "k", "v"))
        await server.is_full.wait()
        assert await client.get("n", "k") == b"v"
        nursery.cancel_scope.cancel()


@pytest.mark.long
async def test_waiting_writes_are_refused_unsent_when_the_node_is_silent() -> None:
    server = Holding()
    errors: list[Exception] = []

    async def put(client: AsyncClient) -> None:
        with pytest.raises((OutcomeUnknown, Unavailable)) as raised:
            await client.put("n", "k", "v")
        errors.append(raised.value)

    async with tasks_of(server, timeout_s=1) as (client, nursery):
        for _ in range(4 * REQUESTS_MAX):
            nursery.start_soon(put, client)
    assert server.held <= sum(isinstance(error, OutcomeUnknown) for error in errors) <= REQUESTS_MAX


@pytest.mark.long
async def test_one_request_that_hangs_does_not_fail_the_tasks_that_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The server shares the loop with the busy readers, and accepts one connection in each pass. It
    # would need seconds to accept a hundred, and the last requests would time out.
    requests_max = 4
    monkeypatch.setattr(asynchronous, "REQUESTS_MAX", requests_max)

    async def serve(caller: Caller) -> None:
        while requests := await caller.read():
            if b"/hangs" not in requests[0].line:
                await caller.say(answer(200, b"v", VERSION))

    async def read_until(ended: trio.Event) -> None:
        while not ended.is_set():
            await client.get("n", "k")

    has_timed_out = trio.Event()
    async with (
        fake_server(serve) as url,
        AsyncClient(url, "", retry_s=0, timeout_s=1) as client,
        trio.open_nursery() as nursery,
    ):
        for _ in range(2 * requests_max):
            nursery.start_soon(read_until, has_timed_out)
        with pytest.raises(Unavailable, match="timed out"):
            await client.get("n", "hangs")
        has_timed_out.set()


def test_only_a_large_value_gets_a_minute_more() -> None:
    put, batch = (SendRequest(name, "", "", (), bytes(200_000), 15) for name in ("PUT", "POST"))
    assert (put.silent_s, batch.silent_s) == (87, 25)


class Pair:
    def __init__(self) -> None:
        self.socket, self.peer = socket.socketpair()

    def close(self) -> None:
        self.socket.close()
        self.peer.close()


def test_newest_idle_connection_is_used_and_old_ones_are_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pool, old, new = ConnectionPool[Pair](), Pair(), Pair()
    for connection in (old, new):
        pool.release("n1", connection, is_reusable=True)
    assert (pool.take_idle("n2"), pool.take_idle("n1")) == (None, new)
    monkeypatch.setattr(connections, "IDLE_S_MAX", -1)
    assert (pool.take_idle("n2"), old.socket.fileno()) == (None, -1)
    pool.close()
    pool.release("n1", new, is_reusable=True)
    assert new.socket.fileno() == -1


@pytest.mark.parametrize("kind", KINDS)
async def test_each_address_of_a_host_is_tried(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    look_up = socket.getaddrinfo

    def two_addresses(host: str, port: int, *more: int, **options: int) -> Any:
        if host != "kv.example" or options.get("flags"):
            return look_up(host, port, *more, **options)
        return [look_up(name, port, type=socket.SOCK_STREAM)[0] for name in ("127.0.0.2", "127.1")]

    def get(url: str) -> bytes | None:
        with client_of_kind(kind, url.replace("127.0.0.1", "kv.example"), "", retry_s=0) as client:
            return client.get("n", "k")

    monkeypatch.setattr(socket, "getaddrinfo", two_addresses)
    healthy = answer(200)  # such a name may be another machine, so the client asks /healthz first
    async with fake_server(saying(healthy, answer(200, b"v", VERSION))) as url:
        assert await trio.to_thread.run_sync(get, url) == b"v"


@pytest.mark.parametrize(
    ("url", "host", "port", "authority"),
    [
        ("https://kv.example/base", "kv.example", 443, b"kv.example"),
        ("HTTP://[::1]:8787", "::1", 8787, b"[::1]:8787"),
        ("http://bücher.example", "xn--bcher-kva.example", 80, b"xn--bcher-kva.example"),
    ],
)
def test_url_gives_the_address_and_the_host_header(
    url: str, host: str, port: int, authority: bytes
) -> None:
    endpoint = endpoint_of(url)
    assert (endpoint.host, endpoint.port, endpoint.authority) == (host, port, authority)


@pytest.mark.parametrize("url", ["http://a..b", "http://a b", f"http://{'a' * 64}.example"])
def test_url_with_an_invalid_host_is_rejected(url: str) -> None:
    with pytest.raises(ConfigError, match="neither an IP address nor a host name"):
        Client(url)


def test_response_whose_creation_was_interrupted_can_be_closed() -> None:
    response = StrictResponse.__new__(StrictResponse)  # Ctrl-C has ended `__init__`
    response.close()  # as its finalizer does, which would print a traceback
    assert response.closed
