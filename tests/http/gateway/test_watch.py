"""Watches over HTTP: the stream of events, tokens, slow readers and the end of a watch."""

import json
import socket
import time
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvp2p.core.data.operations import Delete, DeleteNamespace, Put
from kvp2p.core.data.row import ChunkList, chunk_id, encode_chunk_list
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.ids import Stamp, moved_version
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import LogTrim
from kvp2p.http.gateway.connection import new_client
from kvp2p.runtime.config import HttpSettings
from kvp2p.runtime.ipc.messages import ReadinessReport
from kvp2p.store.reads.watch import Position, decode_position, encode_position
from tests.http.gateway.event_streams import EventStream, watching
from tests.http.gateway.rig import (
    NAMESPACE,
    OTHER_NAMESPACE,
    READER,
    WRITER,
    Reply,
    Rig,
    request,
    rig,
    version_of,
)
from tests.store.batches import apply, at, row_without_chunks
from tests.waiting import until


def metric(r: Rig, name: str) -> int:
    samples = r.gateway._watchers.samples() | r.gateway.context.counters.samples()
    return samples[f"kvp2p_gateway_{name}"]


async def test_watch_sends_the_keys_and_then_their_changes(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        first = r.writer.put(b"f/a", b"1", b'{"by":"\xc3\xa9"}', 2**40)
        r.writer.put(b"other", b"1")
        async with watching(r, "&prefix=f/&values") as stream:
            assert stream.headers["content-type"].startswith("text/event-stream")
            assert await stream.next() == (
                "put",
                {"key": "f/a", "version": first, "size": 1, "value": "1"}
                | {"metadata": {"by": "é"}, "expires_at": 2**40},
                "0",
            )
            assert await stream.until_ready() == []
            r.writer.write(Put(OTHER_NAMESPACE, b"f/a", b"not watched"))
            r.writer.put(b"f/\n\ndata: x", b"\xff\n")
            r.writer.put_large(b"f/large", bytes(300_000))
            deleted = r.writer.write(Delete(NAMESPACE, b"f/a")).version
            binary, large, delete = [(await stream.next()).data for _ in range(3)]
    assert (binary["key"], binary["value"], binary["base64"]) == ("f/\n\ndata: x", "/wo=", True)
    assert (large["size"], "value" in large) == (300_000, False)
    assert deleted is not None
    assert delete == {"key": "f/a", "version": deleted.hex()}


async def test_each_watcher_gets_the_keys_of_its_prefix(short_tmp_path: Path) -> None:
    expected = {
        "": ["put a", "put ab", "put b"],
        "&prefix=a": ["put a", "put ab"],
        "&prefix=a&values": ["put a 1", "put ab 1"],
        "&prefix=ab": ["put ab"],
    }
    async with rig(short_tmp_path) as r, AsyncExitStack() as stack:
        streams = {query: await stack.enter_async_context(watching(r, query)) for query in expected}
        for stream in streams.values():
            await stream.until_ready()
        for key in (b"a", b"ab", b"b", b"ab-last"):
            r.writer.put(key, b"1")
        for query, stream in streams.items():
            *events, last = await stream.summaries(len(expected[query]) + 1)
            assert (events, last.split()[1]) == (expected[query], "ab-last")
        assert (metric(r, "watchers"), metric(r, "watch_events_total")) == (4, 16)
        await stack.aclose()
        await until(lambda: metric(r, "watchers") == metric(r, "open_connections") == 0)


async def test_only_the_last_event_of_an_atomic_write_has_an_id(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, watching(r) as stream:
        await stream.until_ready()
        body = b'[{"op":"put","key":"a","value":""},{"op":"delete","key":"b"}]'
        version = (await r.ask("POST", "/v1/words", body)).json["version"]
        first, last = await stream.next(), await stream.next()
    assert first == ("put", {"key": "a", "version": version, "size": 0, "more": True}, None)
    assert (last.data, bool(last.id)) == ({"key": "b", "version": version}, True)


async def test_watcher_continues_after_its_last_id(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, node_runs=False) as r:
        async with watching(r, "&values") as stream:
            await stream.until_ready()
        for value in (b"1", b"2"):
            r.writer.put(b"k", value)
        async with watching(r, f"&values&after={stream.last_id}") as again:
            assert await again.until_ready() == ["put k 1", "put k 2"]
        query, header = f"&after={stream.last_id}", {"Last-Event-ID": again.last_id}
        async with watching(r, query, headers=header) as browser:
            assert await browser.until_ready() == []


async def test_live_watcher_starts_over_when_the_log_has_lost_its_changes(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, watching(r) as stream:
        await stream.until_ready()
        r.writer.put(b"k", b"1")
        with r.writer.store.write() as txn:
            apply_batch(txn, LogTrim(txn.position, Stamp(2**60), 0, 100))
        assert await stream.until_ready() == ["reset", "put k"]
        assert metric(r, "watch_resets_total") == 1


async def test_watcher_is_told_when_a_value_expires(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, watching(r) as stream:
        await stream.until_ready()
        r.writer.put(b"k", b"1", expires_at=int(time.time()) + 100)
        assert await stream.summaries(1) == ["put k"]
        r.gateway._replica.use_clock(lambda: time.time() + 101)
        assert await stream.summaries(1) == ["expired k"]


async def test_value_without_its_chunks_delays_only_its_own_watchers(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, watching(r) as all_keys, watching(r, "&prefix=f") as flags:
        await all_keys.until_ready()
        await flags.until_ready()
        chunk = chunk_id(b"content")
        chunks = encode_chunk_list(ChunkList(7, 7, (chunk,)))
        apply(r.writer.store, row_without_chunks(r.writer.store, NAMESPACE, b"big", chunks))
        r.writer.put(b"flag", b"1")
        assert await flags.summaries(1) == ["put flag"]
        assert metric(r, "watch_events_total") == 3
        r.writer.stage((chunk, b"content"))
        assert await all_keys.summaries(2) == ["put big", "put flag"]


async def test_watch_names_the_value_that_it_awaits_and_passes_one_outside_its_awaited_prefix(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        chunks = encode_chunk_list(ChunkList(7, 7, (chunk_id(b"content"),)))
        apply(r.writer.store, row_without_chunks(r.writer.store, NAMESPACE, b"big", chunks))
        async with watching(r, headers={"Prefer": "x, await-prefix=f%2F"}) as stream:
            assert await stream.until_ready() == ["put big"]
        async with watching(r, headers={"Prefer": "await-prefix=%62"}) as stream:
            assert (await stream.next()).data["waiting"] == "the value of 'big' is still arriving"


async def test_events_say_that_the_node_is_catching_up(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, watching(r, "&prefix=f") as live:
        await live.until_ready()
        with r.writer.store.write() as txn:
            txn.set_catch_up_target(moved_version(txn.position, 1 << 40))
        assert (await live.next()).data.items() >= {"catching_up": True}.items()
        r.writer.put(b"f", b"1")
        async with watching(r, "&skip_existing") as new:
            assert (await new.next())[:2] == ("ready", {"catching_up": True})
        put = await live.next()
        assert (put.event, put.data["catching_up"]) == ("put", True)
        with r.writer.store.write() as txn:
            txn.set_catch_up_target(txn.position)
        assert (await live.next())[:2] == ("caught_up", {})
        assert (await live.next()).data.keys() == {"lag_s"}


async def test_heartbeat_has_the_position_and_the_lag(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.gateway.native.watch.WATCH_HEARTBEAT_SECONDS", 0.02)
    async with rig(short_tmp_path) as r, watching(r, "&prefix=f") as stream:
        await stream.until_ready()
        version = version_of(r.writer.put(b"not watched", b"1"))
        r.node_port.readiness = ReadinessReport(True, "", 0, int(time.monotonic() * 1_000) - 12_000)
        while True:
            event = await stream.next()
            position = decode_position(stream.last_id, NAMESPACE, b"f")
            if position is not None and position.version >= version:
                break
    assert event.event == "heartbeat"
    assert event.data["lag_s"] >= 12


@pytest.mark.long
async def test_slow_reader_misses_nothing_and_one_that_stops_is_cut_off(
    short_tmp_path: Path,
) -> None:
    keys = [b"%03d" % number for number in range(300)]
    expected = [f"put {key.decode()}" for key in keys]
    async with rig(short_tmp_path, HttpSettings(body_timeout_ms=2_000)) as r:
        async with watching(r, "&values") as slow, watching(r, "&values") as stopped:
            stopped.wire.stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
            async with watching(r) as quick:
                for stream in (slow, stopped, quick):
                    await stream.until_ready()
                r.writer.write(*(Put(NAMESPACE, key, b"x" * 30_000) for key in keys))
                assert await quick.summaries(len(keys)) == expected
            held = [connection._sender.waiting_bytes for connection in r.gateway._connections]
            assert 0 < max(held) < 200_000, "9 MB of events wait in the log, not in memory"
            assert [summary[:7] for summary in await slow.summaries(len(keys))] == expected
            await until(lambda: metric(r, "cut_watchers_total") == 1)
            assert metric(r, "watchers") == 1
        async with watching(r, headers={"Last-Event-ID": stopped.last_id}) as again:
            assert await again.until_ready() == expected


@pytest.mark.slow
async def test_watch_outlasts_the_timeout_for_idle_connections(short_tmp_path: Path) -> None:
    async with (
        rig(short_tmp_path, HttpSettings(idle_timeout_ms=300)) as r,
        watching(r) as stream,
        await r.connect() as idle,
    ):
        await stream.until_ready()
        assert await idle.is_closed()
        r.writer.put(b"k", b"1")
        assert await stream.summaries(1) == ["put k"]


@pytest.mark.slow
async def test_watch_keeps_the_limit_of_its_token_for_bytes(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.add_token("limited", Permission.READ, bytes_per_second=200_000)
        began_at = time.monotonic()  # the clock of the limit
        async with watching(r, "&values", "limited") as stream:
            await stream.until_ready()
            r.writer.write(*(Put(NAMESPACE, b"k", b"x" * 10_000) for _ in range(40)))
            await stream.summaries(40)
        assert time.monotonic() - began_at > 0.6


async def test_watch_ends_before_a_change_that_follows_the_revocation_of_its_token(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, watching(r) as stream:
        await stream.until_ready()
        r.writer.revoke(READER)
        r.writer.put(b"secret", b"1")
        end = await stream.next()
        assert (end.summary, end.data["retryable"]) == ("end unauthorized", False)
        assert await stream.has_ended()


async def test_watch_ends_when_its_namespace_is_deleted(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, watching(r) as stream:
        await stream.until_ready()
        r.writer.write(DeleteNamespace(NAMESPACE))
        assert await stream.summaries(1) == ["end namespace_not_found"]


async def test_watch_ends_when_the_gateway_stops(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, watching(r) as stream:
        await stream.until_ready()
        r.nursery.start_soon(r.gateway.drain)
        end = await stream.next()
        assert (end.summary, end.data["retryable"]) == ("end unavailable", True)
        assert await stream.has_ended()


async def test_watch_that_begins_while_the_gateway_stops_is_told_so(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.gateway.context.is_draining = True
        async with watching(r) as stream:
            assert await stream.summaries(1) == ["end unavailable"]
            assert await stream.has_ended()


async def test_watch_has_no_chunks_for_a_client_of_http_1_0(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(request("GET", "/v1/words?watch", token=READER).replace(b"/1.1", b"/1.0"))
        assert "transfer-encoding" not in (await wire.reply(is_head=True)).headers
        while b"\n\n" not in wire._buffer:
            await wire._more()
        r.writer.revoke(READER)
        body = bytes(wire._buffer) + b"".join([part async for part in wire.stream])
    assert body.startswith(b"retry: 1000\nevent: ready\n")
    assert body.endswith(b'"retryable":false}\n\n')


APP = "https://app.example"
EVENT_SOURCE = {"Accept": "text/event-stream", "Origin": APP}


def refusal_in(reply: Reply) -> tuple[str, int]:
    """Return the code and the pause in milliseconds of a stream that has only the event `end`."""
    assert (reply.status, reply.headers["access-control-allow-origin"]) == (200, APP)
    assert reply.headers["content-type"].startswith("text/event-stream")
    retry, name, data, *rest = reply.body.decode().split("\n")
    error = json.loads(data.removeprefix("data: "))
    assert (name, error["retryable"], rest) == ("event: end", True, ["", ""])
    return error["code"], int(retry.removeprefix("retry: "))


async def test_event_source_is_told_when_its_token_may_watch_again(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, HttpSettings(cors_origins=(APP,))) as r:
        r.writer.add_token("limited", Permission.READ, bytes_per_second=1)
        await r.ask("GET", "/v1/words/k", token="limited")
        reply = await r.ask("GET", "/v1/words?watch", token="limited", headers=EVENT_SOURCE)
        code, pause_ms = refusal_in(reply)
        assert (code, pause_ms > 60_000) == ("rate_limited", True)
        assert r.gateway.context.counters.responses[b"GET", b"429"] == 1
        for target, token, headers, status in (
            ("/v1/words?watch", "limited", {}, 429),
            ("/v1/words", "limited", EVENT_SOURCE, 429),
            ("/v1/words?watch", "wrong", EVENT_SOURCE, 401),
        ):
            assert (await r.ask("GET", target, token=token, headers=headers)).status == status


async def test_event_source_may_return_to_a_node_that_is_not_ready(short_tmp_path: Path) -> None:
    settings = HttpSettings(cors_origins=(APP,))
    async with rig(short_tmp_path, settings, populated=False, bootstrapped=False) as r:
        reply = await r.ask("GET", "/v1/words?watch", headers=EVENT_SOURCE)
        assert refusal_in(reply) == ("not_ready", 1_000)


async def test_event_source_may_return_to_a_gateway_with_too_many_connections(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(new_client, "HTTP_REFUSED_WAIT_SECONDS", 600)
    settings = HttpSettings(cors_origins=(APP,), connections_max=1)
    async with rig(short_tmp_path, settings) as r, watching(r):
        reply = await r.ask("GET", "/v1/words?watch", headers=EVENT_SOURCE)
        assert refusal_in(reply) == ("too_many_connections", 1_000)
        for method, target in (("PUT", "/v1/words?watch"), ("GET", "/v1/words"), ("GET", "\x01")):
            assert (await r.ask(method, target, headers=EVENT_SOURCE)).status == 503
        async with await r.connect() as encrypted:
            await encrypted.send(b"\x16\x03\x01")
            assert await encrypted.is_closed()
        monkeypatch.setattr(new_client, "HTTP_REFUSED_WAITING_MAX", 1)
        async with await r.connect(), await r.connect() as second_silent_one:
            assert (await second_silent_one.reply()).status == 503


async def test_watch_ends_at_a_node_that_stays_behind_its_position(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.store.reads.watch.WATCH_WAIT_SECONDS", 0)
    async with rig(short_tmp_path) as r:
        async with watching(r) as stream:
            await stream.until_ready()
        position = decode_position(stream.last_id, NAMESPACE, b"")
        assert position is not None
        ahead = position._replace(version=at(2**40))
        async with watching(r, f"&after={encode_position(ahead, NAMESPACE, b'')}") as stream:
            assert await stream.summaries(1) == ["end not_caught_up"]


async def test_position_from_the_future_does_not_keep_others_from_sharing_a_reader(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        with r.writer.store.read() as txn:
            forged = encode_position(Position(txn.position, b"\xff" * 24), NAMESPACE, b"")
        async with watching(r, f"&after={forged}") as first:
            await first.until_ready()
            async with watching(r) as second:
                await second.until_ready()
                assert not r.gateway._watchers._alone


async def test_requests_that_follow_a_watch_are_ignored(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(
            request("GET", "/v1/words?watch&values") + request("PUT", "/v1/words/k", bytes(50_000))
        )
        stream = EventStream(wire, (await wire.reply(is_head=True)).headers)
        assert await stream.until_ready() == []
        r.writer.put(b"in its row, but over 32 KiB", b"x" * 40_000)
        assert await stream.summaries(1) == ["put in its row, but over 32 KiB " + "x" * 40_000]


@pytest.mark.parametrize(
    ("method", "target", "token", "status", "code"),
    [
        ("GET", "/v1/words?watch", None, 401, "unauthorized"),
        ("GET", "/v1/words?watch", WRITER, 403, "forbidden"),
        ("GET", "/v1/nothing?watch", READER, 404, "namespace_not_found"),
        ("GET", "/v1/words?watch&after=x", READER, 400, "bad_position"),
        ("GET", "/v1/words?watch&limit=1", READER, 400, "bad_query"),
        ("GET", "/v1/words?watch&values=no", READER, 400, "bad_query"),
        ("GET", "/v1/words?watch&prefix=" + "x" * 513, READER, 414, "prefix_too_long"),
        ("DELETE", "/v1/words?watch", "admin-token", 405, "method_not_allowed"),
    ],
)
async def test_invalid_watch_gets_an_ordinary_error(
    short_tmp_path: Path, method: str, target: str, token: str | None, status: int, code: str
) -> None:
    async with rig(short_tmp_path) as r:
        reply = await r.ask(method, target, token=token)
    assert (reply.status, reply.code) == (status, code)
