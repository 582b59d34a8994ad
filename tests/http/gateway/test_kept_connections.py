"""Connections that send many requests, and puts of several clients that share a write."""

import os
from pathlib import Path
from typing import NoReturn

import pytest
import trio

from kvp2p.core.data.operations import Delete, Put, refused
from kvp2p.core.data.system_rows import Permission
from kvp2p.http.gateway.request.parser import HTTP_REQUESTS_BYTES_PER_SLICE
from kvp2p.http.gateway.router import Router
from kvp2p.runtime.config import HttpSettings
from kvp2p.store.reads.replica import View
from tests.http.gateway.rig import ACCOUNT, ADMIN, NAMESPACE, Rig, Wire, request, rig
from tests.waiting import until

GET = request("GET", "/v1/words/k")


def put(key: str, value: bytes = b"v") -> bytes:
    return request("PUT", f"/v1/words/{key}", value)


async def used(r: Rig, first: bytes) -> Wire:
    """Return a connection that has sent one request."""
    wire = await r.connect()
    await wire.ask(first)
    return wire


@pytest.mark.parametrize(
    ("target", "headers"),
    [
        ("/v1/words/{}", {}),
        ("/{}?urlencoded=true", {"X-KV-Namespace": "words"}),
        (
            f"/client/v4/accounts/{ACCOUNT.hex()}/workers/namespaces/{NAMESPACE.hex()}/values/{{}}",
            {},
        ),
    ],
)
async def test_get_with_another_key_and_trace_skips_the_router_until_its_token_is_revoked(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str, headers: dict[str, str]
) -> None:
    def get(number: int) -> bytes:
        traced = {**headers, "traceparent": str(number)}
        return request("GET", target.format(f"user%3A{number}"), headers=traced)

    async with rig(short_tmp_path) as r, await used(r, get(0)) as wire:
        r.writer.put(b"user:2", b"two", b"{}", 2_000_000_000)
        await wire.ask(get(1))
        with monkeypatch.context() as patch:
            patch.delattr(Router, "start")
            assert (await wire.ask(get(2))).body == b"two"
            assert (await wire.ask(get(3))).status == 404
        r.writer.revoke(ADMIN)
        assert (await wire.ask(get(2))).status == 401


async def test_repeated_get_has_the_same_response_as_the_first(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"plain", b"value")
        r.writer.put(b"more", b"value", b'{"a":1}', 2_000_000_000)
        r.writer.put(b"expired", b"value", None, 61)
        r.writer.put_large(b"large", bytes(300_000))
        for key in ("plain", "more", "expired", "large", "missing"):
            get = request("GET", f"/v1/words/{key}")
            async with await r.connect() as wire:
                first, _, second = [await wire.ask(get) for _ in range(3)]
            assert (first.status, first.body) == (second.status, second.body)
            assert {**first.headers, "date": ""} == {**second.headers, "date": ""}
        counted = r.gateway.context.counters.samples()
        assert counted['kvp2p_gateway_requests_total{method="GET",status="200"}'] == 9
        assert counted['kvp2p_gateway_requests_total{method="GET",status="404"}'] == 6


async def test_repeated_get_sees_each_write_that_ended_before(short_tmp_path: Path) -> None:
    async with (
        rig(short_tmp_path) as r,
        await used(r, GET) as reader,
        await used(r, put("k")) as writer,
    ):
        for number in range(50):
            value = b"%d" % number
            assert (await writer.ask(put("k", value))).status == 200
            assert (await reader.ask(GET)).body == value


async def test_revoked_token_stops_repeated_requests(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.add_token("short", Permission.READ, Permission.WRITE)
        for method, body in (("GET", None), ("PUT", b"v")):
            r.writer.add_token(method, Permission.READ, Permission.WRITE)
            asked = request(method, "/v1/words/k", body, token=method)
            async with await used(r, asked) as wire:
                await wire.ask(asked)
                r.writer.revoke(method)
                assert (await wire.ask(asked)).status == 401


async def test_error_of_a_request_ends_only_its_own_connection(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(*_: object) -> NoReturn:
        raise ZeroDivisionError("a bug")

    async with (
        rig(short_tmp_path) as r,
        await used(r, GET) as broken,
        await used(r, put("k")) as other,
    ):
        with monkeypatch.context() as patch:
            patch.setattr(View, "visible_row", fail)
            await broken.send(GET)
            await broken.is_closed()
        assert (await other.ask(put("k", b"n"))).status == 200
        assert (await r.ask("GET", "/v1/words/k")).body == b"n"
    assert "a bug" in capsys.readouterr().out


async def test_requests_behind_a_put_wait_for_it(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await used(r, put("k")) as wire:
        r.node.gate = trio.Event()
        await wire.send(put("k", b"n"))
        await until(lambda: len(r.node.submitted) == 2)
        await wire.send(GET + put("l") + request("GET", "/v1/words/l"))
        await trio.sleep(0.05)
        r.node.gate.set()
        assert [(await wire.reply()).status for _ in range(4)] == [200] * 4
        assert (await wire.ask(GET)).body == b"n"


async def test_client_that_stops_sending_after_a_put_gets_the_response(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await used(r, put("k")) as wire:
        r.node.gate = trio.Event()
        await wire.send(put("k", b"n"))
        await wire.stream.send_eof()
        await until(lambda: len(r.node.submitted) == 2)
        r.node.gate.set()
        assert (await wire.reply()).status == 200
        assert await wire.is_closed()


async def test_draining_gateway_answers_a_put(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await used(r, put("k")) as wire:
        r.node.gate = trio.Event()
        await wire.send(put("k", b"n"))
        await until(lambda: len(r.node.submitted) == 2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(r.gateway.drain)
            await trio.sleep(0.02)
            r.node.gate.set()
            reply = await wire.reply()
            assert (reply.status, reply.headers["connection"]) == (200, "close")
            assert await wire.is_closed()


async def test_empty_line_after_a_put_does_not_delay_the_drain(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The test hangs if the gateway waits for one of these timeouts.
    monkeypatch.setattr("kvp2p.http.gateway.server.REQUESTS_DRAIN_SECONDS", 600)
    patient = HttpSettings(head_timeout_ms=600_000, idle_timeout_ms=600_000)
    async with rig(short_tmp_path, patient) as r, await used(r, put("k")) as wire:
        r.node.gate = trio.Event()
        await wire.send(put("k", b"n"))
        await until(lambda: len(r.node.submitted) == 2)
        await wire.send(b"\r\n")
        r.nursery.start_soon(r.gateway.drain)
        await trio.sleep(0.02)
        r.node.gate.set()
        assert (await wire.reply()).status == 200
        assert await wire.is_closed()


async def test_get_with_a_body_writes_nothing(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"k", b"old")
        r.writer.add_token("read-only", Permission.READ)
        get = request("GET", "/v1/words/k", b"body", token="read-only")
        assert [(await wire.ask(get)).body for _ in range(3)] == [b"old"] * 3
        assert not r.node.submitted


async def test_empty_line_after_a_put_is_no_part_of_the_next_value(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        for value in (b"aabbb", b"aaccc"):
            await wire.ask(put("k", value) + b"\r\n")
            assert (await r.ask("GET", "/v1/words/k")).body == value


async def test_nothing_is_written_after_the_last_response(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.gate = trio.Event()
        await wire.send(put("k", b"1"))
        await until(lambda: len(r.node.submitted) == 1)
        r.nursery.start_soon(r.gateway.drain)
        await trio.sleep(0.02)
        r.node.gate.set()
        assert (await wire.reply()).headers["connection"] == "close"
        await wire.send(put("k", b"2"))
        assert await wire.is_closed()
        assert len(r.node.submitted) == 1


async def test_draining_gateway_stores_no_write_that_it_does_not_answer(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.gate = trio.Event()
        await wire.send(put("k", b"1"))
        await until(lambda: len(r.node.submitted) == 1)
        r.nursery.start_soon(r.gateway.drain)
        await until(lambda: r.gateway.context.is_draining)
        await wire.send(put("k", b"2"))
        await until(
            lambda: any(
                len(connection.pipeline.pending) == 2 for connection in r.gateway._connections
            )
        )
        r.node.gate.set()
        assert (await wire.reply()).headers["connection"] == "close"
        assert await wire.is_closed()
        assert len(r.node.submitted) == 1


async def test_put_keeps_its_place_among_other_requests(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await r.ask("PUT", "/v1/words/k", b"0")
        await until(lambda: len(r.gateway._new_clients) == 1 and not r.gateway._connections)
        poll, invalid = r.gateway.context.poll, put(".", b"1")
        parts = [request("HEAD", "/v1/words/k") * 2, invalid[:10], invalid[10:], invalid]
        for part in (*parts, put("k", b"1"), GET):
            os.write(wire.stream.socket.fileno(), part)
            assert poll._serve_round()  # all rounds belong to one turn
        poll._batch.end()
        assert [(await wire.reply(is_head=True)).status for _ in range(2)] == [200] * 2
        replies = [await wire.reply() for _ in range(4)]
        assert [reply.status for reply in replies] == [400, 400, 200, 200]
        assert replies[3].body == b"1"


async def test_draining_gateway_sends_all_responses_to_a_pipelining_client(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"v", bytes(8_000))
        r.node.gate = trio.Event()
        # The gateway parses all these requests at once, and the one behind them later.
        first = put("k") + request("GET", "/v1/words/v") * 20
        small = request("HEAD", "/x", token=None)
        room = HTTP_REQUESTS_BYTES_PER_SLICE - len(first)
        heads, padding = divmod(room - len("X: \r\n"), len(small))
        first += small * (heads - 1) + small[:-2] + b"X: %b\r\n\r\n" % (b"x" * padding)
        assert len(first) == HTTP_REQUESTS_BYTES_PER_SLICE
        large = {"Expect": "100-continue", "Content-Length": "5"}
        await wire.send(first + request("PUT", "/v1/words/z", headers=large))
        await until(lambda: len(r.node.submitted) == 1)
        r.nursery.start_soon(r.gateway.drain)
        await trio.sleep(0.02)
        r.node.gate.set()
        await trio.sleep(0.05)  # a reset would destroy responses that the client has not read
        assert [(await wire.reply()).status for _ in range(21)] == [200] * 21
        for _ in range(heads):
            await wire.reply(is_head=True)


async def test_busy_connection_is_not_idle(short_tmp_path: Path) -> None:
    settings = HttpSettings(idle_timeout_ms=400, body_timeout_ms=20_000)
    async with rig(short_tmp_path, settings) as r:
        r.writer.put(b"k", bytes(32_000))
        async with await used(r, GET) as wire:
            (connection,) = r.gateway._connections
            while not connection._sender.is_sending:  # the client does not read
                await wire.send(GET)
                await trio.sleep(0.0002)
            await trio.sleep(0.6)
            assert not connection.is_closed


async def test_error_while_a_write_is_sent_concerns_only_this_write(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(*_: object, **__: object) -> NoReturn:
        raise ZeroDivisionError("a bug")

    async with rig(short_tmp_path) as r, await used(r, put("k")) as wire:
        with monkeypatch.context() as patch:
            patch.setattr(r.node_port, "submit_nowait", fail)
            reply = await wire.ask(put("k"))
        assert (reply.status, reply.code) == (504, "outcome_unknown")
        assert (await wire.ask(put("k"))).status == 200
    assert "a bug" in capsys.readouterr().out


# --- puts of several clients in one write


@pytest.mark.usefixtures("no_slow_requests")
async def test_puts_that_arrive_together_share_a_write_and_keep_their_versions(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        wires = [await used(r, put(f"k{number}")) for number in range(8)]
        before = len(r.node.submitted)
        for number, wire in enumerate(wires):
            # without a checkpoint, so that the gateway reads all of them in one turn
            os.write(wire.stream.socket.fileno(), put(f"k{number}", b"%d" % number))
        versions = [(await wire.reply()).json["version"] for wire in wires]
        assert [len(write.operations) for write in r.node.submitted[before:]] == [8]
        assert len(set(versions)) == 8
        for number, wire in enumerate(wires):
            reply = await r.ask("GET", f"/v1/words/k{number}")
            assert (reply.body, reply.headers["kv-version"]) == (b"%d" % number, versions[number])
            await trio.aclose_forcefully(wire.stream)


@pytest.mark.usefixtures("no_slow_requests")
async def test_all_puts_of_a_refused_write_are_refused(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.answer = lambda _: refused("disk_full", "no room")
        await wire.send(b"".join(put(f"k{number}") for number in range(3)))
        assert [(await wire.reply()).code for _ in range(3)] == ["disk_full"] * 3
        assert [len(write.operations) for write in r.node.submitted] == [3]


async def test_refusal_of_one_key_stops_the_merging(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.answer = lambda _: refused("too_many_writes", "one write a second")
        await wire.send(b"".join(put(f"k{number}") for number in range(2)))
        assert [(await wire.reply()).status for _ in range(2)] == [429, 429]
        r.node.answer = None
        await wire.send(b"".join(put(f"k{number}") for number in range(3)))
        assert [(await wire.reply()).status for _ in range(3)] == [200] * 3
        assert [len(write.operations) for write in r.node.submitted] == [2, 1, 1, 1]


async def test_quota_stops_the_merging_only_for_its_namespace(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.answer = lambda _: refused("quota_exceeded", "one of them would fit")
        two = put("k") + put("l")
        for puts in (two, two, two.replace(b"/words/", b"/other/")):
            await wire.send(puts)
            assert [(await wire.reply()).status for _ in range(2)] == [403, 403]
        assert [len(write.operations) for write in r.node.submitted] == [2, 1, 1, 2]


async def test_put_is_refused_at_once_without_a_node(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await used(r, put("k")) as wire:
        r.node.stop()
        await until(lambda: not r.node_port.connected)
        for _ in range(2):
            reply = await wire.ask(put("k"))
            assert (reply.status, reply.error["applied"]) == (503, "no")


async def test_merged_puts_stay_in_order_with_other_writes(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        delete = request("DELETE", "/v1/words/k")
        await wire.send(put("k", b"1") + put("k", b"2") + delete + put("k", b"3"))
        assert [(await wire.reply()).status for _ in range(4)] == [200, 200, 204, 200]
        assert (await r.ask("GET", "/v1/words/k")).body == b"3"
        assert [write.operations for write in r.node.submitted] == [
            (
                Put(NAMESPACE, b"k", b"1", by_title="words"),
                Put(NAMESPACE, b"k", b"2"),  # one check of the title covers the whole write
            ),
            (Delete(NAMESPACE, b"k", by_title="words"),),
            (Put(NAMESPACE, b"k", b"3", by_title="words"),),
        ]
