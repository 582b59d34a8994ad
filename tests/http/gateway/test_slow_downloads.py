"""Downloads whose clients are slow: what they hold, what they get, and when they are ended."""

import math
import os
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from random import Random

import pytest
import trio

from kvp2p.core.data.operations import Delete
from kvp2p.core.data.row import chunk_id
from kvp2p.core.data.system_rows import hash_token
from kvp2p.core.limits import CHUNK_BYTES, HTTP_DOWNLOAD_BYTES_PER_SECOND_MIN
from kvp2p.http.gateway import server
from kvp2p.http.gateway.connection import response_sender
from kvp2p.http.gateway.connection.response_sender import (
    HTTP_DOWNLOAD_STEP_BYTES,
    HTTP_STREAM_NOT_SENT_BYTES,
)
from kvp2p.http.gateway.response import downloads
from kvp2p.http.gateway.response.downloads import HTTP_DOWNLOADS_CROWD
from kvp2p.linux import TCP_NOTSENT_LOWAT
from kvp2p.runtime.config import HttpSettings
from kvp2p.runtime.tokens.fair_shares import Holder
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads import cached_values
from kvp2p.store.reads.large_values import ChunkReader
from tests.http.gateway.certificates import client_settings, renew
from tests.http.gateway.large_values import GET, MIB, head_of
from tests.http.gateway.rig import ADMIN, NAMESPACE, READER, Reply, Rig, Wire, request, rig
from tests.runtime.cache.cache_node import Node
from tests.store.encryption.encrypted_stores import encrypt_all, make_master
from tests.waiting import until

VALUE = os.urandom(4 * MIB + 5)
CACHED_GET = request("GET", "/v1/space/k")


@pytest.fixture(autouse=True)
def _hold_until_the_test_says(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "STORE_DOWNLOAD_HOLD_SECONDS", 1_000.0)


def turn_slow(r: Rig) -> None:
    """Let the time pass for which downloads may hold a transaction."""
    r.gateway.downloads.release_slow(math.inf)


def holding(r: Rig) -> list[downloads.StoredDownload]:
    return [user for _, users in r.gateway.downloads._readers.values() for user in users]


def open_transactions(r: Rig) -> int:
    """Count the read transactions in LMDB's own table. An ended one has `-` as its number."""
    slots = r.writer.store.environment.handle.readers().splitlines()[1:]
    return sum(not slot.endswith("-") for slot in slots)


async def narrow_stream(r: Rig) -> trio.SocketStream:
    """Connect with a small buffer, so that the gateway must wait for the client."""
    client = trio.socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    await client.connect(("127.0.0.1", r.port))
    return trio.SocketStream(client)


@asynccontextmanager
async def stalled(r: Rig, sent: bytes = GET) -> AsyncIterator[Wire]:
    """Begin a download, and read only its head."""
    async with Wire(await narrow_stream(r)) as wire:
        await wire.send(sent)
        await head_of(wire)
        yield wire


async def body_before_reset(wire: Wire) -> bytes:
    received = wire._buffer
    with pytest.raises(trio.BrokenResourceError):
        while data := await wire.stream.receive_some(MIB):
            received += data
    return bytes(received.partition(b"\r\n\r\n")[2])


def replace_and_reuse_pages(r: Rig) -> None:
    for _ in range(4):  # LMDB reuses a page from the second commit on
        r.writer.put_large(b"k", os.urandom(len(VALUE)))


@pytest.mark.long
async def test_fast_download_needs_no_history_to_outlive_its_value(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.store.history_bytes_max = 0
        r.writer.put_large(b"k", VALUE)
        async with stalled(r) as wire:
            replace_and_reuse_pages(r)
            assert chunk_id(VALUE[-5:]) not in r.writer.chunks()
            assert (await wire.reply()).body == VALUE
            assert open_transactions(r) == 0


async def test_download_outlives_a_commit_right_after_the_read_of_its_row(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_reader = ChunkReader.open

    def delete_first(store: LmdbStore) -> ChunkReader:
        r.writer.write(Delete(NAMESPACE, b"k"))
        return open_reader(store)

    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.store.history_bytes_max = 0
        monkeypatch.setattr(ChunkReader, "open", delete_first)
        for _ in ("general", "repeated"):
            r.writer.put_large(b"k", VALUE)
            assert (await wire.ask(GET)).body == VALUE
            assert not r.writer.chunks()
        assert open_transactions(r) == 0


@pytest.mark.long
async def test_slow_download_is_whole_while_the_history_has_its_value(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put_large(b"k", VALUE)
        async with stalled(r) as wire:
            turn_slow(r)
            assert open_transactions(r) == 0
            replace_and_reuse_pages(r)
            assert (await wire.reply()).body == VALUE


@pytest.mark.long
async def test_slow_download_of_a_lost_value_is_reset_and_never_mixed(
    short_tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.store.history_bytes_max = 0
        r.writer.put_large(b"k", VALUE)
        async with stalled(r) as wire:
            turn_slow(r)
            replace_and_reuse_pages(r)
            body = await body_before_reset(wire)
        assert VALUE.startswith(body)
        assert body != VALUE
        assert r.gateway.context.counters.streams_cut == 1
        assert open_transactions(r) == r.gateway.downloads.open_count == 0
    log = capsys.readouterr().out
    assert "the history does not have it" in log
    assert "value_damaged" not in log


@pytest.mark.long
async def test_gateway_ends_the_transactions_of_slow_downloads_so_the_file_stops_growing(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(downloads, "STORE_DOWNLOAD_HOLD_SECONDS", 0.1)
    monkeypatch.setattr(server, "TICK_SECONDS", 0.02)
    async with rig(short_tmp_path) as r:
        r.writer.store.history_bytes_max = 0
        r.writer.put_large(b"k", VALUE)
        async with stalled(r) as wire:
            await until(lambda: open_transactions(r) == 0)
            before = r.writer.store.used_bytes()
            for _ in range(40):
                r.writer.put_large(b"busy", os.urandom(MIB))
            assert r.writer.store.used_bytes() - before < 10 * MIB
            assert (await wire.reply()).body == VALUE


async def test_downloads_share_transactions_and_the_oldest_give_theirs_up(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, AsyncExitStack() as stack:
        r.gateway.downloads.readers_max = 2
        r.writer.put_large(b"k", VALUE)
        wires = [await stack.enter_async_context(stalled(r)) for _ in range(3)]
        assert open_transactions(r) == 1
        for _ in range(3):
            r.writer.put(b"other", b"a commit")
            wires.append(await stack.enter_async_context(stalled(r)))
            assert open_transactions(r) == len(r.gateway.downloads._readers) == 2
        assert len(holding(r)) == 2
        for wire in wires:
            assert (await wire.reply()).body == VALUE


@pytest.mark.long
async def test_crowd_of_downloads_keeps_no_chunks_and_leaves_room_for_other_reads(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, AsyncExitStack() as stack:
        value = VALUE[:MIB]
        r.writer.put_large(b"k", value)
        encrypt_all(r.writer.store, make_master(short_tmp_path))  # so each chunk is a copy
        count = 2 * HTTP_DOWNLOADS_CROWD + 1
        wires = [await stack.enter_async_context(stalled(r)) for _ in range(count)]
        assert r.gateway.downloads.open_count == count
        pieces = [download._piece for download in holding(r)]
        assert sum(map(bool, pieces)) <= HTTP_DOWNLOADS_CROWD
        for connection in r.gateway._connections:
            in_kernel = connection.socket.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT)
            assert in_kernel == HTTP_STREAM_NOT_SENT_BYTES
        assert (await r.ask("GET", "/v1/words/k")).body == value
        for wire in wires:
            assert (await wire.reply()).body == value


async def test_downloads_of_a_token_take_turns_in_a_crowd_and_delay_no_other_token(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(downloads, "HTTP_DOWNLOADS_CROWD", 0)
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put_large(b"k", VALUE)
        replies: list[Reply] = []

        async def download() -> None:
            replies.append(await wire.ask(GET))

        turn = r.gateway.downloads.steps.alone(Holder(hash_token(ADMIN)))
        async with trio.open_nursery() as nursery, turn:
            nursery.start_soon(download)
            await until(lambda: holding(r))
            (waiting,) = holding(r)
            assert (await r.ask("GET", "/v1/words/k", token=READER)).body == VALUE
            assert len(VALUE) - waiting.unsent_bytes <= HTTP_DOWNLOAD_STEP_BYTES
        assert [reply.body for reply in replies] == [VALUE]


async def test_downloads_beyond_the_share_of_a_token_are_429_and_other_requests_work(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put_large(b"k", VALUE)
        r.writer.put_large(b"m", VALUE[:CHUNK_BYTES])
        r.gateway.downloads.places.size = 4  # one token gets half of them
        async with stalled(r) as first, stalled(r):
            reply = await wire.ask(GET)
            assert (reply.status, reply.code, reply.error["limit"]) == (429, "overloaded", 4)
            assert reply.headers["retry-after"] == "1"
            assert (await wire.ask(request("GET", "/v1/words/m"))).body == VALUE[:CHUNK_BYTES]
            assert (await wire.ask(request("HEAD", "/v1/words/k"))).status == 200
            assert (await wire.ask(request("GET", "/v1/words/k", token=READER))).body == VALUE
            assert (await first.reply()).body == VALUE
            assert (await wire.ask(GET)).body == VALUE
        await until(lambda: r.gateway.downloads.places.used == 0)


async def test_only_the_average_rate_ends_a_download(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(response_sender, "monotonic", lambda: 1e12)
    async with rig(short_tmp_path) as r:
        r.writer.put_large(b"k", VALUE)
        async with stalled(r) as wire:
            (connection,) = r.gateway._connections
            head_bytes = wire._buffer.index(b"\r\n\r\n") + 4
            for read_bytes in (0, MIB, 2 * MIB):
                while len(wire._buffer) < read_bytes:
                    await wire._more()
                sent_bytes = r.gateway.context.counters.bytes_sent - head_bytes
                allowed_s = 30 + sent_bytes / HTTP_DOWNLOAD_BYTES_PER_SECOND_MIN
                assert connection.deadline - 1e12 == pytest.approx(allowed_s, abs=0.1)


@pytest.mark.slow
async def test_download_below_the_least_rate_is_reset(short_tmp_path: Path) -> None:
    settings = HttpSettings(body_timeout_ms=200, download_bytes_per_second_min=2 * MIB)
    async with rig(short_tmp_path, settings) as r:
        r.writer.put_large(b"k", VALUE)
        async with Wire(await narrow_stream(r)) as wire:
            await wire.send(GET)
            await until(lambda: r.gateway.context.counters.streams_cut == 1)
            assert VALUE.startswith(await body_before_reset(wire))
        assert r.gateway.context.counters.connections_timed_out == 1
        assert open_transactions(r) == r.gateway.downloads.open_count == 0


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_ranges_over_tls_are_right_wherever_the_download_must_wait(
    short_tmp_path: Path, is_encrypted: bool
) -> None:
    random = Random(1)
    async with rig(short_tmp_path) as r:
        renew(r)
        r.writer.put_large(b"k", VALUE)
        if is_encrypted:
            encrypt_all(r.writer.store, make_master(short_tmp_path))
        tls = trio.SSLStream(await narrow_stream(r), client_settings(), server_hostname="localhost")
        async with Wire(tls) as wire:
            for _ in range(4):
                first, last = random.randrange(MIB), len(VALUE) - random.randrange(1, MIB)
                ranged = {"Range": f"bytes={first}-{last}"}
                await wire.send(request("GET", "/v1/words/k", headers=ranged))
                while len(wire._buffer) < last - first:
                    await wire._more(random.randrange(1, 20_000))
                    turn_slow(r)
                assert (await wire.reply()).body == VALUE[first : last + 1]


@pytest.mark.slow
@pytest.mark.parametrize("closes", [False, True])
async def test_connection_stays_while_the_kernel_has_the_end_of_a_download(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closes: bool
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put_large(b"k", VALUE[:MIB])
        sent = request("GET", "/v1/words/k", headers={"Connection": "close"} if closes else {})
        async with stalled(r, sent) as wire:
            (connection,) = r.gateway._connections
            while connection._sender.is_sending:
                await wire._more(4_096)

            def is_closed_when_idle() -> bool:
                connection.read_deadline = 0.0
                connection.expire()
                return connection.is_closed

            assert not is_closed_when_idle()
            with monkeypatch.context() as later:
                later.setattr(response_sender, "monotonic", lambda: 1e12)
                assert not connection._sender.is_delivering, "the minimum rate still applies"
            assert (await wire.reply()).body == VALUE[:MIB]
            await until(is_closed_when_idle)


@pytest.mark.parametrize("cache_bytes", [0, 10 * MIB])
async def test_slow_download_from_the_cache_needs_one_fetch_whatever_happens_to_its_value(
    short_tmp_path: Path, cache_bytes: int
) -> None:
    async with rig(short_tmp_path) as r:
        node = Node(short_tmp_path, r.writer.store)
        value = node.put(b"k", 3 * MIB)
        async with node.running(cache_bytes), stalled(r, CACHED_GET) as wire:
            await until(lambda: not node.cache.is_fetching)
            turn_slow(r)
            node.is_down = True
            node.file(b"k").unlink(missing_ok=True)
            assert (await wire.reply()).body == value
        assert node.fetched == [b"k"]


async def test_download_waits_for_a_fetch_that_is_slower_than_another_read_may_be(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with rig(short_tmp_path) as r:
        node = Node(short_tmp_path, r.writer.store)
        value, node.chunks_allowed = node.put(b"k", 3 * CHUNK_BYTES), 1
        async with node.running(), stalled(r, CACHED_GET) as wire:
            monkeypatch.setattr(cached_values, "monotonic", lambda: 1e12)
            for chunks in (1, 2):
                while len(wire._buffer) < chunks * CHUNK_BYTES:
                    await wire._more()
                node.chunks_allowed += 1
            assert (await wire.reply()).body == value


async def test_download_is_reset_when_its_source_fails(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        node = Node(short_tmp_path, r.writer.store)
        value, node.chunks_allowed = node.put(b"k", 3 * CHUNK_BYTES), 1
        async with node.running(), stalled(r, CACHED_GET) as wire:
            node.is_down = True
            assert value[:CHUNK_BYTES].startswith(await body_before_reset(wire))
        assert r.gateway.downloads.open_count == r.gateway.downloads.places.used == 0
