"""Downloads of large values: their content, their order, and damage."""

import os
from pathlib import Path

import pytest
import trio

from kvp2p.core.data.operations import Ending, Outcome, refused
from kvp2p.core.data.row import chunk_id
from kvp2p.core.limits import (
    CHUNK_BYTES,
    HTTP_STREAMS_MAX,
    INLINE_VALUE_BYTES_MAX,
    STORE_DOWNLOAD_READERS_MAX,
    STORE_READERS_MAX,
    STORE_STREAMS_MAX,
)
from kvp2p.core.state.store_port import PendingRow
from kvp2p.http.gateway.response.downloads import StoredDownload
from kvp2p.runtime.cache.value_stream import streams_max
from kvp2p.runtime.config import GATEWAYS_MAX, HttpSettings
from tests.http.gateway.large_values import GET, MIB, head_of
from tests.http.gateway.rig import (
    NAMESPACE,
    READER,
    WRITER,
    Rig,
    hex_version,
    request,
    rig,
    version_of,
)
from tests.store.reads.damaged_chunks import flip_bit_of_chunk
from tests.waiting import until


def download_count(r: Rig) -> int:
    return r.gateway.downloads.open_count


@pytest.mark.long
@pytest.mark.parametrize(
    "value_bytes",
    [
        INLINE_VALUE_BYTES_MAX + 1,
        CHUNK_BYTES - 1,
        CHUNK_BYTES,
        CHUNK_BYTES + 1,
        2 * CHUNK_BYTES,
        5 * MIB + 7,
    ],
)
async def test_large_value_is_read_with_its_metadata_and_expiry(
    short_tmp_path: Path, value_bytes: int
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(value_bytes)
        version = r.writer.put_large(b"k", value, b'{"a":1}', 99_999_999_999)
        reply = await wire.ask(GET)
        assert (reply.status, reply.body) == (200, value)
        head = await wire.ask(request("HEAD", "/v1/words/k"))
        assert (head.status, {**head.headers, "date": ""}) == (200, {**reply.headers, "date": ""})
        assert reply.headers["content-length"] == str(value_bytes)
        assert (reply.headers["kv-version"], reply.headers["etag"]) == (version, f'"{version}"')
        assert (reply.headers["kv-metadata"], reply.headers["kv-expires-at"]) == (
            '{"a":1}',
            "99999999999",
        )
        same = await wire.ask(
            request("GET", "/v1/words/k", headers={"If-None-Match": f'"{version}"'})
        )
        assert (same.status, same.body) == (304, b"")
        other = await wire.ask(request("GET", "/v1/words/k", headers={"If-Match": f'"{"0" * 40}"'}))
        assert other.status == 412
        (listed,) = (await wire.ask(request("GET", "/v1/words"))).json["keys"]
        assert listed == {
            "name": "k",
            "expires_at": 99_999_999_999,
            "metadata": {"a": 1},
            "version": version,
        }
        assert download_count(r) == 0


async def test_pipelined_requests_with_large_values_are_answered_in_order(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        large, other = os.urandom(MIB), os.urandom(3 * MIB + 1)
        r.writer.put_large(b"k", large)
        r.writer.put_large(b"o", other)
        r.writer.put(b"s", b"small")
        small, o = request("GET", "/v1/words/s"), request("GET", "/v1/words/o")
        assert (await wire.ask(small)).body == b"small"
        await wire.send((GET + small + o + request("PUT", "/v1/words/s", b"new") + small) * 5)
        for number in range(5):
            assert (await wire.reply()).body == large
            assert (await wire.reply()).body == (b"new" if number else b"small")
            assert (await wire.reply()).body == other
            assert (await wire.reply()).status == 200
            assert (await wire.reply()).body == b"new"
        # "100 Continue" must come after the value, not in its middle.
        expecting = request(
            "PUT", "/v1/words/s", headers={"Expect": "100-continue", "Content-Length": "1"}
        )
        await wire.send(GET + expecting)
        assert (await wire.reply()).body == large
        assert (await wire.reply()).status == 100
        await wire.send(b"v")
        assert (await wire.reply()).status == 200


async def test_last_response_of_a_connection_may_be_a_large_value(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(2 * MIB)
        r.writer.put_large(b"k", value)
        await wire.send(request("GET", "/v1/words/k", headers={"Connection": "close"}) + GET)
        reply = await wire.reply()
        assert (reply.body, reply.headers["connection"]) == (value, "close")
        assert await wire.is_closed()


@pytest.mark.slow
async def test_slow_steady_reader_of_a_download_is_not_idle(short_tmp_path: Path) -> None:
    settings = HttpSettings(body_timeout_ms=5_000, idle_timeout_ms=200)
    async with rig(short_tmp_path, settings) as r:
        value = os.urandom(12 * MIB)
        # Store the value before the client connects: this takes longer than the idle timeout.
        r.writer.put_large(b"k", value)
        received = b""
        async with await r.connect() as wire:
            await wire.send(GET)
            while len(received) < len(value):
                received += await wire.stream.receive_some(MIB)
                await trio.sleep(0.1 if len(received) < 5 * MIB else 0)
        assert received.endswith(value[: len(received) - received.index(b"\r\n\r\n") - 4])


def test_streams_of_all_gateways_leave_reader_slots_for_other_reads() -> None:
    assert streams_max(1) == streams_max(2) == HTTP_STREAMS_MAX
    for gateways in range(1, GATEWAYS_MAX + 1):
        assert streams_max(gateways) >= 1
        assert streams_max(gateways) * gateways <= STORE_STREAMS_MAX
        assert STORE_DOWNLOAD_READERS_MAX // gateways >= 1
    assert STORE_STREAMS_MAX + STORE_DOWNLOAD_READERS_MAX + 2 * GATEWAYS_MAX <= STORE_READERS_MAX


@pytest.mark.parametrize("chunk", [0, 1])
async def test_damaged_chunk_is_never_sent(
    short_tmp_path: Path, capsys: pytest.CaptureFixture[str], chunk: int
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(3 * CHUNK_BYTES)
        r.writer.put_large(b"k", value)
        content = value[chunk * CHUNK_BYTES : (chunk + 1) * CHUNK_BYTES]
        flip_bit_of_chunk(r.writer.store, chunk_id(content))
        await wire.send(GET)
        received = b""
        if not chunk:
            assert (await wire.reply()).code == "unavailable", "no head was sent before"
            await wire.stream.send_eof()
        try:
            while data := await wire.stream.receive_some(65_536):
                received += data
        except trio.BrokenResourceError:
            pass
        # All bytes that the client has received are correct. The reset may have discarded the last
        # bytes that the gateway sent.
        assert value[: chunk * CHUNK_BYTES].startswith(received.partition(b"\r\n\r\n")[2])
        assert download_count(r) == 0
        assert (await r.ask("GET", "/healthz")).status == 200
    log = capsys.readouterr().out
    assert "value_damaged" in log
    assert "key=b'k'" in log


async def test_damaged_value_of_one_chunk_is_503(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(100_000)
        r.writer.put_large(b"k", value)
        assert (await wire.ask(GET)).body == value  # so the next GET repeats this one
        flip_bit_of_chunk(r.writer.store, chunk_id(value))
        reply = await wire.ask(GET)
        assert (reply.status, reply.code) == (503, "unavailable")
        assert (await wire.ask(request("GET", "/healthz"))).status == 200


@pytest.mark.slow
@pytest.mark.parametrize("fails_at_first", [True, False])
async def test_bug_in_a_download_ends_only_its_own_connection(
    short_tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    fails_at_first: bool,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put_large(b"k", os.urandom(MIB))

        def fail(_: StoredDownload, index: int) -> bytes:
            if fails_at_first or index:
                raise ZeroDivisionError("a bug")
            return bytes(CHUNK_BYTES)

        monkeypatch.setattr(StoredDownload, "_read", fail)
        await wire.send(GET)
        assert await wire.is_closed() is fails_at_first, "after the first chunk, there is a reset"
        assert download_count(r) == 0
        assert (await r.ask("GET", "/healthz")).status == 200
    assert "a bug" in capsys.readouterr().out


@pytest.mark.long
async def test_download_ends_when_its_client_leaves(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put_large(b"k", os.urandom(20 * MIB))
        async with await r.connect() as wire:
            await wire.send(GET * 3)
            await head_of(wire)
            assert download_count(r) == 1
        await until(lambda: download_count(r) == 0 and not r.gateway._connections)


async def test_client_that_stops_sending_still_gets_the_whole_value(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(5 * MIB)
        r.writer.put_large(b"k", value)
        await wire.send(GET)
        await wire.stream.send_eof()
        assert (await wire.reply()).body == value
        assert await wire.is_closed()


@pytest.mark.long
async def test_download_finishes_while_the_gateway_drains(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire, await r.connect() as idle:
        value = os.urandom(20 * MIB)
        r.writer.put_large(b"k", value)
        assert (await idle.ask(request("GET", "/healthz"))).status == 200
        await wire.send(GET)
        await head_of(wire)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(r.gateway.drain)
            assert await idle.is_closed()
            assert (await wire.reply()).body == value
            assert await wire.is_closed()
            await trio.aclose_forcefully(idle.stream)
            await trio.aclose_forcefully(wire.stream)


async def test_read_can_wait_for_the_version_of_a_large_value(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        old, new = os.urandom(2 * MIB), os.urandom(3 * MIB)
        r.writer.put_large(b"k", old)

        def catch_up(_: object) -> Outcome:
            r.writer.put_large(b"k", new)
            return Outcome(Ending.ACKED)

        r.node.await_answer = catch_up
        waiting = request(
            "GET", "/v1/words/k", headers={"KV-Min-Version": hex_version(r.writer.stamp)}
        )
        assert (await wire.ask(waiting)).body == new
        assert download_count(r) == 0
        # This client leaves before the version arrives.
        gate = trio.Event()
        r.node.gate = gate
        async with await r.connect() as leaving:
            await leaving.send(
                request(
                    "GET", "/v1/words/k", headers={"KV-Min-Version": hex_version(r.writer.stamp)}
                )
            )
            await until(lambda: len(r.node.awaited) == 2)
        gate.set()
        assert (await wire.ask(GET)).body == new
        await until(lambda: download_count(r) == 0)
        r.node.await_answer = lambda _: refused("not_caught_up", "behind")
        reply = await wire.ask(
            request("GET", "/v1/words/k", headers={"KV-Min-Version": hex_version(1 << 60)})
        )
        assert (reply.status, reply.code) == (503, "not_caught_up")


async def test_read_that_waits_for_a_version_opens_no_download(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put_large(b"k", os.urandom(2 * MIB))
        places = r.gateway.downloads.places
        places.size = 1  # for the wait; a download beside it would get 429

        def catch_up(_: object) -> Outcome:
            places.size = 10
            r.writer.put_large(b"k", new)
            return Outcome(Ending.ACKED)

        new = os.urandom(2 * MIB)
        r.node.await_answer = catch_up
        waiting = request(
            "GET", "/v1/words/k", headers={"KV-Min-Version": hex_version(r.writer.stamp)}
        )
        assert (await wire.ask(waiting)).body == new


async def test_download_is_closed_when_its_client_left_during_the_wait(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put_large(b"k", os.urandom(2 * MIB))
        r.node.gate = trio.Event()
        async with await r.connect() as leaving:
            await leaving.send(
                request("GET", "/v1/words/k", headers={"KV-Min-Version": hex_version(1 << 60)})
            )
            await until(lambda: len(r.node.awaited) == 1)
            (connection,) = r.gateway._connections
            (exchange,) = connection.pipeline.pending
            leaving.reset_at_close()
        await until(lambda: not r.gateway._connections)
        r.node.gate.set()
        await until(lambda: exchange.response is not None)
        assert exchange.stream is not None
        assert download_count(r) == 0


async def test_version_is_not_covered_while_its_value_lacks_chunks(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        small = r.writer.put(b"s", b"v")
        version = r.writer.put_large(b"k", os.urandom(MIB))
        later = r.writer.put(b"s", b"w")
        with r.writer.store.write() as txn:
            txn.put_pending(
                PendingRow(version_of(version), NAMESPACE, b"k", b"", version_of(small))
            )
        for path, wanted, is_here in (
            ("/s", small, True),
            ("/s", later, True),  # the value of another key does not concern it
            ("?prefix=s", later, True),
            ("/k", version, False),
            ("?prefix=k", later, False),
            ("/s?history", later, False),
        ):
            r.node.awaited.clear()
            await wire.ask(request("GET", f"/v1/words{path}", headers={"KV-Min-Version": wanted}))
            assert bool(r.node.awaited) is not is_here
        with r.writer.store.write() as txn:
            txn.delete_pending(version_of(version))
        r.node.awaited.clear()
        assert (
            await wire.ask(request("GET", "/v1/words/k", headers={"KV-Min-Version": later}))
        ).status == 200
        assert not r.node.awaited


async def test_large_value_needs_the_permission_to_read(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put_large(b"k", os.urandom(MIB))
        assert (await wire.ask(request("GET", "/v1/words/k", token=READER))).status == 200
        assert (await wire.ask(request("GET", "/v1/words/k", token=WRITER))).status == 403
        assert (await wire.ask(request("GET", "/v1/words/k", token="nobody"))).status == 401


@pytest.mark.long
@pytest.mark.usefixtures("no_slow_requests")
async def test_repeated_get_of_a_large_value_skips_the_general_path(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        values = {size: os.urandom(size) for size in (40_000, 300_000, 20 * MIB)}
        for size, value in values.items():
            r.writer.put_large(b"%d" % size, value)
        gets = {size: request("GET", f"/v1/words/{size}", token=READER) for size in values}
        await wire.ask(gets[40_000])
        vars(r.gateway.context.router).update(start=None)
        for size, value in values.items():
            assert (await wire.ask(gets[size])).body == value
        await wire.send(gets[20 * MIB])
        await head_of(wire)
        r.writer.revoke(READER)
        await until(lambda: r.gateway.context.counters.streams_cut == 1)


async def test_continue_follows_a_download_that_the_kernel_accepts_at_once(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put_large(b"k", bytes(40_000))
        headers = {"Expect": "100-continue", "Content-Length": "1"}
        await wire.send(GET + request("PUT", "/v1/words/s", headers=headers))
        assert [(await wire.reply()).status for _ in range(2)] == [200, 100]
