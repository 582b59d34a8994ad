"""Limits of time, memory and number, and errors that must end only one connection."""

import json
import socket
import tracemalloc
from functools import partial
from pathlib import Path
from typing import cast

import pytest
import trio
import trio.testing

from kvp2p.core.data.operations import Outcome, Put
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import HTTP_RESPONSE_BUFFER_BYTES_MAX
from kvp2p.http.gateway import server, submitter
from kvp2p.http.gateway.connection.pipeline import Pipeline
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.http.gateway.request.body import BodyRules
from kvp2p.http.gateway.request.exchange import Exchange
from kvp2p.http.gateway.request.parser import RequestParser
from kvp2p.http.gateway.request.routes import resolve_without_token
from kvp2p.http.gateway.response.responses import error_response
from kvp2p.http.uploads import BodyMemory
from kvp2p.runtime.config import HttpSettings
from kvp2p.runtime.ipc import node_client
from kvp2p.schema.error_statuses import ERROR_STATUSES
from kvp2p.store.reads.replica import Replica
from tests.http.gateway.rig import NAMESPACE, Rig, Wire, hex_version, request, rig
from tests.waiting import until

IMPATIENT = HttpSettings(head_timeout_ms=200, body_timeout_ms=300, idle_timeout_ms=400)


@pytest.mark.long
async def test_client_with_many_requests_does_not_block_other_clients(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as greedy, await r.connect() as wire:
        r.writer.put(b"k", b"v")
        lists = 3_000
        has_waited = False
        # On a busy machine, the gateway may have sent all lists before the other request arrives.
        # Then the test tries again.
        for _ in range(10):
            r.gateway.context.counters.bytes_sent = 0
            async with trio.open_nursery() as nursery:
                nursery.start_soon(greedy.send, request("GET", "/v1/words?limit=1000") * lists)
                await until(lambda: r.gateway.context.counters.bytes_sent > 0)
                assert (await wire.ask(request("GET", "/v1/words/k"))).body == b"v"
                has_waited = any(
                    connection.pipeline.pending for connection in r.gateway._connections
                )
                for _ in range(lists):
                    assert (await greedy.reply()).status == 200
            if has_waited:
                break
        assert has_waited, "the greedy client still had requests when the other was answered"


async def test_head_that_arrives_too_slowly_is_408(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, IMPATIENT) as r, await r.connect() as wire:
        began = trio.current_time()
        async with trio.open_nursery() as nursery:

            async def drip() -> None:
                for byte in request("GET", "/v1/words/k") * 10:
                    await wire.send(bytes([byte]))
                    await trio.sleep(0.02)

            nursery.start_soon(drip)
            reply = await wire.reply()
            nursery.cancel_scope.cancel()
        assert (reply.status, reply.code, reply.headers["connection"]) == (
            408,
            "request_timeout",
            "close",
        )
        assert 0.2 <= trio.current_time() - began < 15, "the requests alone take 18 s"


@pytest.mark.slow
async def test_body_is_408_only_when_no_bytes_arrive(short_tmp_path: Path) -> None:
    settings = HttpSettings(body_timeout_ms=1_000)
    async with (
        rig(short_tmp_path, settings) as r,
        await r.connect() as slow,
        await r.connect() as stuck,
    ):
        message = request("PUT", "/v1/words/k", b"0123456789")
        await stuck.send(message[:-5])
        await slow.send(message[:-10])
        for byte in b"0123456789":
            await trio.sleep(0.15)
            await slow.send(bytes([byte]))
        assert (await slow.reply()).status == 200
        assert (await stuck.reply()).code == "request_timeout"
        assert await stuck.is_closed()


@pytest.mark.slow
async def test_idle_connection_is_closed_without_a_response(short_tmp_path: Path) -> None:
    async with (
        rig(short_tmp_path, IMPATIENT) as r,
        await r.connect() as unused,
        await r.connect() as used,
    ):
        assert (await used.ask(request("GET", "/healthz"))).status == 200
        assert await unused.is_closed()
        assert await used.is_closed()
        assert r.gateway.context.counters.connections_timed_out == 2


@pytest.mark.slow
async def test_connection_with_an_active_write_is_not_idle(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, IMPATIENT) as r, await r.connect() as wire:
        r.node.gate = trio.Event()
        await wire.send(request("PUT", "/v1/words/k", b"v"))
        await trio.sleep(0.8)
        r.node.gate.set()
        assert (await wire.reply()).status == 200


@pytest.mark.slow
async def test_connection_ends_when_the_client_reads_no_responses(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, IMPATIENT) as r, await r.connect() as wire:
        value = bytes(190_000)
        r.writer.write(Put(NAMESPACE, b"k", value))
        asked = 0
        # The gateway stops reading when too many responses wait, and later closes the connection.
        with pytest.raises(trio.BrokenResourceError):
            while True:
                await wire.send(request("GET", "/v1/words/k") * 100)
                asked += 100
                # The unsent responses take at most the limit plus the size of one response.
                assert all(
                    connection._sender.waiting_bytes < HTTP_RESPONSE_BUFFER_BYTES_MAX + 200_000
                    for connection in r.gateway._connections
                )
        await until(lambda: not r.gateway._connections)
        assert r.gateway.context.counters.connections_timed_out == 1
        assert r.gateway.context.counters.bytes_sent < asked * len(value)


@pytest.mark.slow
async def test_slow_reader_gets_all_responses_in_order(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        for n in range(30):
            r.writer.write(Put(NAMESPACE, b"k%d" % n, bytes([n]) * 190_000))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                wire.send, b"".join(request("GET", f"/v1/words/k{n % 30}") for n in range(120))
            )
            for n in range(120):
                if n % 10 == 0:
                    await trio.sleep(0.01)
                assert (await wire.reply()).body[:1] == bytes([n % 30])


@pytest.mark.slow
async def test_connection_of_a_client_that_reads_nothing_is_reset(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path, IMPATIENT) as r, await r.connect() as wire:
        r.writer.write(Put(NAMESPACE, b"k", bytes(190_000)))
        # The gateway reads all requests. The responses do not fit into the buffers of the kernel.
        await wire.send(request("GET", "/v1/words/k") * 200)
        await until(lambda: not r.gateway._connections)
        closed = 7  # TCP_CLOSE, the state after a reset. A FIN would wait behind the unread bytes
        await until(
            lambda: (
                wire.stream.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == closed
            )
        )


@pytest.mark.slow
async def test_slow_reader_gets_no_timeout_for_requests_that_wait_in_the_kernel(
    short_tmp_path: Path,
) -> None:
    impatient = HttpSettings(head_timeout_ms=200, body_timeout_ms=2_000)
    async with rig(short_tmp_path, impatient) as r, await r.connect() as wire:
        r.writer.write(Put(NAMESPACE, b"k", bytes(190_000)))
        count = 120
        async with trio.open_nursery() as nursery:
            # The requests do not fit into the buffers of the kernel. The gateway stops reading in
            # the middle of a head, and continues when responses have left.
            nursery.start_soon(
                wire.send, request("GET", "/v1/words/k", headers={"X": "x" * 15_000}) * count
            )
            for _ in range(count):
                await trio.sleep(0.02)
                assert len((await wire.reply()).body) == 190_000
        assert r.gateway.context.counters.connections_timed_out == 0


@pytest.mark.long
async def test_thousand_idle_connections_do_not_block_another(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"v")
        async with trio.open_nursery() as nursery:
            wires: list[Wire] = []

            async def open_some() -> None:
                for _ in range(100):
                    wires.append(await r.connect())  # noqa: PERF401  an error must not lose the open ones

            for _ in range(10):
                nursery.start_soon(open_some)
            # Wait until the gateway has accepted all connections of the client. Otherwise some
            # would not be closed below.
            await until(lambda: r.gateway.context.counters.connections_open == len(wires) == 1_000)
            assert (await r.ask("GET", "/v1/words/k")).body == b"v"
            for wire in wires[::100]:
                assert (await wire.ask(request("GET", "/v1/words/k"))).body == b"v"
            for wire in wires:
                await trio.aclose_forcefully(wire.stream)
        await until(lambda: r.gateway.context.counters.connections_open == 0)


async def test_connection_over_the_limit_gets_503(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, HttpSettings(connections_max=2)) as r:
        async with await r.connect() as first, await r.connect() as second:
            assert (await first.ask(request("GET", "/healthz"))).status == 200
            assert (await second.ask(request("GET", "/healthz"))).status == 200
            async with await r.connect() as third:
                reply = await third.reply()
                assert (reply.status, reply.code, reply.error["limit"]) == (
                    503,
                    "too_many_connections",
                    2,
                )
                assert (reply.headers["retry-after"], reply.headers["connection"]) == ("1", "close")
                assert await third.is_closed()
        await until(lambda: r.gateway.context.counters.connections_open == 0)
        assert (await r.ask("GET", "/healthz")).status == 200


async def test_drain_finishes_active_requests_and_closes_idle_connections(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The test fails if the drain takes this long.
    monkeypatch.setattr(server, "REQUESTS_DRAIN_SECONDS", 60)
    async with rig(short_tmp_path) as r:
        async with (
            await r.connect() as idle,
            await r.connect() as writing,
            await r.connect() as sending,
        ):
            assert (await idle.ask(request("GET", "/healthz"))).status == 200
            r.node.gate = trio.Event()
            await writing.send(request("PUT", "/v1/words/a", b"1"))
            message = request("PUT", "/v1/words/b", b"2")
            await sending.send(message[:-1])
            await until(lambda: len(r.node.submitted) == 1)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(r.gateway.drain)
                assert await idle.is_closed()
                r.node.gate.set()
                reply = await writing.reply()
                assert (reply.status, reply.headers["connection"]) == (200, "close")
                assert await writing.is_closed()
                await sending.send(message[-1:])
                reply = await sending.reply()
                assert (reply.status, reply.headers["connection"]) == (200, "close")
                for wire in (idle, writing, sending):
                    await trio.aclose_forcefully(wire.stream)
        with pytest.raises(OSError, match="all attempts to connect"):
            await r.connect()


async def test_drain_right_after_the_start_ends_without_an_error(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, node_runs=False) as r:
        await r.gateway.drain()
        await trio.testing.wait_all_tasks_blocked()


@pytest.mark.slow
async def test_drain_ends_after_its_time_limit(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REQUESTS_DRAIN_SECONDS", 0.5)
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.gate = trio.Event()
        await wire.send(request("PUT", "/v1/words/a", b"1"))
        await until(lambda: len(r.node.submitted) == 1)
        began = trio.current_time()
        await r.gateway.drain()
        assert 0.5 <= trio.current_time() - began < 10


async def reported_counters(r: Rig) -> dict[str, int]:
    await until(
        lambda: (
            bool(r.node.reports)
            and dict(r.node.reports[-1].counters).items()
            >= r.gateway.context.counters.samples().items()
        )
    )
    return dict(r.node.reports[-1].counters)


async def test_bodies_of_all_connections_share_one_limit(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as slow, await r.connect() as other:
        r.gateway.context.body_memory.bytes_max = 80_000  # one token gets half of it
        most = request("PUT", "/v1/words/most", b"x" * 30_000)
        await slow.send(most[:-1])
        await until(lambda: r.gateway.context.body_memory.held_bytes >= 29_000)
        reply = await other.ask(request("PUT", "/v1/words/k", b"x" * 30_000))
        assert (reply.status, reply.code, reply.error["applied"]) == (429, "overloaded", "no")
        assert (await other.ask(request("PUT", "/v1/words/k", b"x" * 100))).status == 200
        assert (await other.ask(request("GET", "/v1/words/k"))).status == 200
        await slow.send(most[-1:])
        assert (await slow.reply()).status == 200
        assert (await other.ask(request("PUT", "/v1/words/k", b"x" * 30_000))).status == 200
        assert r.gateway.context.body_memory.held_bytes == 0


@pytest.mark.long
async def test_dropped_and_unfinished_bodies_release_their_memory(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.gateway.context.body_memory.bytes_max = 20_000
        chunk = b"2710\r\n" + b"x" * 10_000 + b"\r\n"
        head = request("PUT", "/v1/words/k", headers={"Transfer-Encoding": "chunked"})
        await wire.send(head + chunk)
        await until(lambda: r.gateway.context.body_memory.held_bytes == 10_000)
        await wire.send(2 * chunk + b"0\r\n\r\n")
        assert (await wire.reply()).status == 429
        assert r.gateway.context.body_memory.held_bytes == 0
        async with await r.connect() as leaving:
            await leaving.send(request("PUT", "/v1/words/k", b"x" * 1_000)[:-1])
            await until(lambda: r.gateway.context.body_memory.held_bytes > 0)
        await until(lambda: r.gateway.context.body_memory.held_bytes == 0)
        # The first write never ends. So the two requests behind it wait until the client leaves.
        r.node.answer = lambda _: None
        monkeypatch.setattr(submitter, "WRITE_DEADLINE_MS", 200)
        monkeypatch.setattr(node_client, "ANSWER_GRACE_MS", 200)
        async with await r.connect() as pipelined:
            reading = request("GET", "/v1/words/k")
            await pipelined.send(
                request("PUT", "/v1/words/k", b"1") + reading + request("PUT", "/v1/words/k", b"22")
            )
            await until(lambda: r.gateway.context.body_memory.held_bytes == 2)
        await until(lambda: r.gateway.context.body_memory.held_bytes == 0)


class CollectedRequests:
    """Collects requests, and answers none."""

    def __init__(self) -> None:
        self.exchanges: list[Exchange] = []

    def add(self, exchange: Exchange) -> None:
        self.exchanges.append(exchange)

    def add_large(self, exchange: Exchange) -> None:
        raise AssertionError("the body is small")

    end_large = add_large

    def reject(self, exchange: Exchange, error: RequestError) -> None:
        raise error

    def send_continue(self) -> None:
        return


@pytest.mark.parametrize("chunk_bytes", [1, 2, 7])
def test_body_in_tiny_chunks_takes_little_more_memory_than_is_counted(chunk_bytes: int) -> None:
    queue, memory = CollectedRequests(), BodyMemory()
    parser = RequestParser(
        queue,
        partial(resolve_without_token, b"words", ""),
        BodyRules(cast("CurrentView", None), memory),
    )
    some_chunks = (b"%x\r\n" % chunk_bytes + b"x" * chunk_bytes + b"\r\n") * 100
    tracemalloc.start()
    try:
        parser.feed(request("PUT", "/k", token=None, headers={"Transfer-Encoding": "chunked"}))
        before_bytes = tracemalloc.get_traced_memory()[0]
        for _ in range(40):
            rest = parser.feed(some_chunks)
            assert rest, "other connections run in between"
            assert not parser.feed(rest)
        kept_bytes = tracemalloc.get_traced_memory()[0] - before_bytes
    finally:
        tracemalloc.stop()
    assert memory.held_bytes == 4_000 * chunk_bytes
    assert kept_bytes < 1.25 * memory.held_bytes + 4_096
    parser.feed(b"0\r\n\r\n")
    assert queue.exchanges[0].body == b"x" * memory.held_bytes


@pytest.mark.slow
async def test_counters_are_reported_every_second(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.ask(request("PUT", "/v1/words/k", b"v"))
        for _ in range(5):
            await wire.ask(request("GET", "/v1/words/k"))
        await wire.ask(request("GET", "/v1/words/none"))
        await wire.ask(request("HEAD", "/v1/words/k"))
        await wire.ask(request("PURGE", "/v1/words/k"))
        seen = await reported_counters(r)
        assert r.node.hello is not None
        assert r.node.hello.role == "gateway"
        requests = {
            name: count
            for name, count in seen.items()
            if name.startswith("kvp2p_gateway_requests_total")
        }
        assert requests == {
            'kvp2p_gateway_requests_total{method="PUT",status="200"}': 1,
            'kvp2p_gateway_requests_total{method="GET",status="200"}': 5,
            'kvp2p_gateway_requests_total{method="GET",status="404"}': 1,
            'kvp2p_gateway_requests_total{method="HEAD",status="200"}': 1,
            'kvp2p_gateway_requests_total{method="other",status="405"}': 1,
        }
        assert seen["kvp2p_gateway_open_connections"] == 1
        assert seen["kvp2p_gateway_accepted_connections_total"] == 1
        assert seen["kvp2p_gateway_read_duration_seconds_count"] == 8
        assert seen["kvp2p_gateway_write_duration_seconds_count"] == 1
        assert seen['kvp2p_gateway_write_duration_seconds_bucket{le="+Inf"}'] == 1
        assert seen["kvp2p_gateway_received_bytes_total"] > 500
        assert seen["kvp2p_gateway_sent_bytes_total"] > 500


@pytest.mark.slow
async def test_bug_ends_only_its_own_connection(
    short_tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:

        def fail(*_: object) -> bytes:
            raise ZeroDivisionError("a bug")

        monkeypatch.setattr(Replica, "list", fail)
        await wire.send(request("GET", "/v1/words"))
        assert await wire.is_closed()
        assert (await r.ask("GET", "/healthz")).status == 200
    assert "a bug" in capsys.readouterr().out


@pytest.mark.slow
async def test_bug_during_a_timeout_ends_only_its_own_connection(
    short_tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with rig(short_tmp_path, IMPATIENT) as r, await r.connect() as wire:

        def fail(*_: object) -> None:
            raise ZeroDivisionError("a bug")

        await wire.send(b"GET /v1")
        await until(lambda: any(connection._parser.rest for connection in r.gateway._connections))
        with monkeypatch.context() as patch:
            patch.setattr(Pipeline, "advance", fail)
            assert await wire.is_closed()
        assert (await r.ask("GET", "/healthz")).status == 200
    assert "a bug" in capsys.readouterr().out


@pytest.mark.slow
async def test_bug_in_a_delayed_read_is_logged_and_returns_500(
    short_tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:

        async def fail(*_: object) -> Outcome:
            await trio.lowlevel.checkpoint()
            raise ZeroDivisionError("a bug")

        monkeypatch.setattr(r.node_port, "await_version", fail)
        headers = {"KV-Min-Version": hex_version(1 << 60)}
        reply = await wire.ask(request("GET", "/v1/words/k", headers=headers))
        assert (reply.status, reply.code) == (500, "internal_error")
        assert (await wire.ask(request("GET", "/healthz"))).status == 200
    assert "a bug" in capsys.readouterr().out


def test_every_error_has_code_message_retryable_and_applied() -> None:
    statuses = {"overloaded": 429, "outcome_unknown": 504, "disk_full": 507, "key_not_found": 404}
    for code, meaning in ERROR_STATUSES.items():
        head, _, body = error_response(code, "why", 7).partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 %d " % statuses.get(code, meaning.status))
        assert b"Content-Length: %d" % len(body) in head
        assert (b"Retry-After: 1" in head) == (meaning.status in {429, 503})
        error = json.loads(body)["error"]
        assert error == {
            "code": code,
            "message": "why",
            "limit": 7,
            "retryable": meaning.retryable,
            "applied": "unknown" if code == "outcome_unknown" else "no",
        }
