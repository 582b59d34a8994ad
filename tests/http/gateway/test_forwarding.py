"""Requests that the gateway streams to the api process, which a test plays by hand."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
import trio

from kvp2p.core.data.system_rows import Permission
from kvp2p.core.limits import BULK_BODY_BYTES_MAX, HTTP_FORWARDED_MAX
from kvp2p.http.gateway.connection import forwarding
from kvp2p.http.gateway.request.exchange import Route
from kvp2p.runtime.listeners import open_unix_listener
from tests.http.gateway.rig import Rig, request, rig
from tests.waiting import until

MIB = 1 << 20
BULK = "/client/v4/accounts/a/storage/kv/namespaces/n/bulk"
GET = request("GET", "/v1/words/k")


def response(body: bytes, status: int = 200) -> bytes:
    return b"HTTP/1.1 %d \r\nconnection: close\r\ncontent-length: %d\r\n\r\n%b" % (
        status,
        len(body),
        body,
    )


@asynccontextmanager
async def with_api(directory: Path) -> AsyncIterator[tuple[Rig, trio.SocketListener]]:
    listener = open_unix_listener(str(directory / "api.sock"), backlog=64, mode=0o600)
    async with (
        rig(directory) as r,
        trio.SocketListener(trio.socket.from_stdlib_socket(listener)) as api,
    ):
        r.writer.put(b"k", b"v")
        yield r, api


async def read_until(stream: trio.SocketStream, end: bytes = b"\r\n\r\n") -> bytes:
    data = bytearray()
    while not data.endswith(end):
        part = await stream.receive_some()
        assert part, "the gateway has closed the connection"
        data += part
    return bytes(data)


async def test_response_keeps_its_place_and_a_client_cannot_choose_its_address(
    short_tmp_path: Path,
) -> None:
    headers = {"kv-client-ADDRESS": "10.0.0.1", "Connection": "upgrade", "Upgrade": "h2c", "X": "1"}
    async with with_api(short_tmp_path) as (r, api), await r.connect() as wire:
        forwarded = request("GET", "http://kv/admin/v1/status?a", token=None, headers=headers)
        await wire.send(GET + forwarded + GET)
        async with await api.accept() as stream:
            assert await read_until(stream) == (
                b"GET /admin/v1/status?a HTTP/1.1\r\nHost: localhost\r\nX: 1\r\n"
                b"Connection: close\r\nKV-Client-Address: 127.0.0.1\r\n\r\n"
            )
            assert (await r.ask("GET", "/v1/words/k")).body == b"v", "reads do not wait"
            await stream.send_all(response(b"status"))
            assert [(await wire.reply()).body for _ in range(3)] == [b"v", b"status", b"v"]


async def test_write_waits_while_the_backlog_of_the_api_process_is_full(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "CONNECT_SECONDS", 60)
    async with with_api(short_tmp_path) as (r, api), AsyncExitStack() as stack:
        api.socket.listen(1)
        wires = [await stack.enter_async_context(await r.connect()) for _ in range(5)]
        for wire in wires:
            await wire.send(request("PUT", BULK, b"[]"))
        await until(
            lambda: sum(shares.used for shares in r.gateway.context.api.places.values()) == 5
        )
        for _ in wires:
            async with await api.accept() as stream:
                await read_until(stream, b"[]")
                await stream.send_all(response(b"stored"))
        assert [(await wire.reply()).body for wire in wires] == [b"stored"] * 5


async def test_chunked_body_is_passed_on_and_head_has_no_body(short_tmp_path: Path) -> None:
    async with with_api(short_tmp_path) as (r, api), await r.connect() as wire:
        chunked = request("PUT", BULK, headers={"Transfer-Encoding": "chunked"})
        await wire.send(chunked + b"2;e\r\n[]\r\n0\r\nX: 1\r\n\r\n" + request("HEAD", "/console/"))
        async with await api.accept() as stream:
            assert (await read_until(stream, b"0\r\n\r\n")).endswith(
                b"\r\n\r\n2\r\n[]\r\n0\r\n\r\n"
            )
            await stream.send_all(response(b"stored"))
            reply = await wire.reply()
            assert (reply.body, "connection" in reply.headers) == (b"stored", False)
        async with await api.accept() as stream:
            await read_until(stream)
            await stream.send_all(response(b"page")[:-4])
            assert (await wire.reply(is_head=True)).headers["content-length"] == "4"
        assert (await wire.ask(GET)).body == b"v"


@pytest.mark.long
async def test_large_bodies_are_streamed_at_the_pace_of_their_reader(short_tmp_path: Path) -> None:
    body = bytes(range(256)) * (MIB // 8) + b"end"
    async with with_api(short_tmp_path) as (r, api), await r.connect() as wire:
        counters = r.gateway.context.counters
        r.nursery.start_soon(wire.send, request("PUT", BULK, body))
        async with await api.accept() as stream:
            await until(
                lambda: any(connection.pipeline.is_full for connection in r.gateway._connections)
            )
            await trio.sleep(0.05)
            assert counters.bytes_received < 2 * MIB
            assert (await read_until(stream, b"end")).endswith(b"\r\n\r\n" + body)
            r.nursery.start_soon(stream.send_all, response(body))
            await until(
                lambda: any(connection._sender.is_sending for connection in r.gateway._connections)
            )
            await trio.sleep(0.05)
            assert all(
                connection._sender.waiting_bytes < MIB for connection in r.gateway._connections
            )
            assert (await wire.reply()).body == body
        assert (await wire.ask(GET)).body == b"v"


async def test_early_response_is_sent_after_the_rest_of_the_body(short_tmp_path: Path) -> None:
    async with with_api(short_tmp_path) as (r, api), await r.connect() as wire:
        message = request("PUT", BULK, bytes(8 * MIB))
        await wire.send(message[:1_000])
        async with await api.accept() as stream:
            await stream.send_all(response(b"no token", 401))
        await until(
            lambda: not any(shares.used for shares in r.gateway.context.api.places.values())
        )
        assert (await wire.ask(message[1_000:])).body == b"no token"
        assert (await wire.ask(GET)).body == b"v"


@pytest.mark.parametrize("sent", [b"", response(b"whole")[:-1]])
async def test_change_without_a_response_ends_the_connection_but_a_read_gets_503(
    short_tmp_path: Path, sent: bytes
) -> None:
    async with with_api(short_tmp_path) as (r, api), await r.connect() as wire:
        await wire.send(request("GET", "/metrics") + request("DELETE", "/admin/v1/tokens/1") + GET)
        for _ in range(2):
            async with await api.accept() as stream:
                await read_until(stream)
                await stream.send_all(sent)
        assert (await wire.reply()).code == "unavailable"
        assert await wire.is_closed()


async def test_api_process_learns_that_the_client_has_left(short_tmp_path: Path) -> None:
    async with with_api(short_tmp_path) as (r, api), await r.connect() as wire:
        await wire.send(request("PUT", BULK, b"[]"))
        async with await api.accept() as stream:
            await read_until(stream, b"[]")
            await wire.stream.send_eof()
            assert not await stream.receive_some()
        assert await wire.is_closed()


async def test_client_that_only_stops_sending_gets_the_response_to_a_read(
    short_tmp_path: Path,
) -> None:
    async with with_api(short_tmp_path) as (r, api), await r.connect() as wire:
        await wire.send(request("GET", "/metrics"))
        await wire.stream.send_eof()
        async with await api.accept() as stream:
            await until(
                lambda: any(
                    connection._client_has_finished for connection in r.gateway._connections
                )
            )
            await stream.send_all(response(b"metrics"))
            assert (await wire.reply()).body == b"metrics"


async def test_read_of_a_client_that_may_have_left_gives_up_its_place_soon(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "HALF_CLOSED_SECONDS", 0.05)
    async with with_api(short_tmp_path) as (r, api), await r.connect() as wire:
        await wire.send(request("GET", "/metrics"))
        async with await api.accept() as stream:
            await read_until(stream)
            await wire.stream.send_eof()
            with trio.fail_after(forwarding.STALL_SECONDS / 2):
                assert not await stream.receive_some()
        await until(
            lambda: not any(shares.used for shares in r.gateway.context.api.places.values())
        )


async def test_without_the_api_process_each_protocol_has_its_own_error(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "CONNECT_SECONDS", 0.01)
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        reply = await wire.ask(request("POST", "/admin/v1/tokens", b"{}"))
        assert (reply.status, reply.code, reply.error["applied"]) == (503, "unavailable", "no")
        reply = await wire.ask(request("PUT", BULK, bytes(MIB)))
        assert (reply.status, reply.json["success"]) == (503, False)
        r.gateway.context.api.places[Route.ADMIN].add(None, HTTP_FORWARDED_MAX)
        assert (await wire.ask(request("GET", "/metrics"))).code == "overloaded"
        assert (await wire.ask(request("GET", "/healthz"))).status == 200


async def test_change_that_arrived_before_a_pause_is_not_forwarded(short_tmp_path: Path) -> None:
    async with with_api(short_tmp_path) as (r, api), await r.connect() as wire:
        r.node.gate = trio.Event()
        await wire.send(request("PUT", "/v1/words/k", b"w") + request("PUT", BULK, b"[]"))
        await until(lambda: r.node.submitted)
        r.gateway.context.pauses.ended_at = float("inf")
        r.node.gate.set()
        assert [(await wire.reply()).status for _ in range(2)] == [200, 503]
        async with await api.accept() as stream:
            assert not await stream.receive_some()


async def test_one_token_cannot_take_the_places_of_others(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "HTTP_FORWARDED_PER_TOKEN_MAX", 1)
    async with with_api(short_tmp_path) as (r, api), await r.connect() as slow:
        r.writer.add_token("tenant", Permission.WRITE)
        await slow.send(request("PUT", BULK, b"[]", token="tenant")[:-1])
        async with await api.accept(), await r.connect() as wire:
            assert (await wire.ask(request("PUT", BULK, b"[]", token=" tenant"))).status == 429
            await wire.send(request("PUT", BULK, b"[]"))
            async with await api.accept() as stream:
                await stream.send_all(response(b"stored"))
                assert (await wire.reply()).body == b"stored"


async def test_invented_tokens_count_as_one(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "HTTP_FORWARDED_PER_TOKEN_MAX", 1)
    async with with_api(short_tmp_path) as (r, api), await r.connect() as slow:
        await slow.send(request("GET", "/metrics", token="invented"))
        async with await api.accept(), await r.connect() as wire:
            for token in ("another", None):
                assert (await wire.ask(request("GET", "/metrics", token=token))).status == 429
            await wire.send(request("DELETE", "/admin/v1/tokens/1"))
            async with await api.accept() as stream:
                await stream.send_all(response(b"revoked"))
                assert (await wire.reply()).body == b"revoked"


async def test_invalid_body_of_a_change_that_has_begun_gets_no_error(short_tmp_path: Path) -> None:
    async with with_api(short_tmp_path) as (r, api), await r.connect() as wire:
        chunked = {"Transfer-Encoding": "chunked"}
        await wire.send(request("DELETE", "/admin/v1/tokens/1", headers=chunked))
        async with await api.accept() as stream:
            await read_until(stream)
            await wire.send(b"no chunk\r\n")
            assert await wire.is_closed(), "an error would say that nothing was changed"


async def test_api_process_that_hangs_keeps_no_connection_for_ever(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "STALL_SECONDS", 0.05)
    async with with_api(short_tmp_path) as (r, _), await r.connect() as wire:
        assert (await wire.ask(request("GET", "/metrics"))).status == 503
        await wire.send(request("PUT", BULK, bytes(8 * MIB)))
        assert await wire.is_closed()


async def test_refused_request_that_expects_continue_keeps_its_connection(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.gateway.context.api.places[Route.REST_OTHER].add(None, HTTP_FORWARDED_MAX)
        message = request("PUT", BULK, b"[]", headers={"Expect": "100-continue"})
        assert (await wire.ask(message[:-2])).status == 100
        assert (await wire.ask(b"[]")).status == 429
        assert (await wire.ask(GET)).status == 404


async def test_body_far_above_the_bulk_limit_is_rejected_unread(short_tmp_path: Path) -> None:
    headers = {"Content-Length": str(2 * BULK_BODY_BYTES_MAX)}
    async with with_api(short_tmp_path) as (r, _), await r.connect() as wire:
        reply = await wire.ask(request("PUT", BULK, headers=headers))
        assert (reply.status, reply.headers["connection"]) == (413, "close")
        assert str(BULK_BODY_BYTES_MAX).encode() in reply.body
