"""One token cannot use up the slots, the memory or the time of a node, and its end frees them."""

import json
import time
import tracemalloc
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest
import trio

from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.system_rows import Permission, Quota, account_key, encode_account
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId
from kvp2p.core.limits import CHUNK_BYTES, VALUE_BYTES_MAX
from kvp2p.http import uploads
from kvp2p.http.api.cloudflare_rest.call import BulkBodyMemory
from kvp2p.http.gateway import server
from kvp2p.http.gateway.response import delayed
from kvp2p.http.uploads import LargeWriteQueue
from kvp2p.runtime.config import HttpSettings
from kvp2p.runtime.tokens.fair_shares import Holder, Shares, StepQueue
from kvp2p.schema.validation import json_text
from tests.http.api.cloudflare_rest.rig import serving_rest
from tests.http.gateway.binding import binding, reply_in_chunks
from tests.http.gateway.rig import ADMIN, NAMESPACE, READER, WRITER, Rig, Wire, request, rig
from tests.http.gateway.tokens import set_signing_key
from tests.waiting import until

pytestmark = pytest.mark.slow

MIB = 1 << 20


@pytest.fixture(autouse=True)
def _tick_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "TICK_SECONDS", 0.02)


@asynccontextmanager
async def unread(r: Rig, requests: list[bytes]) -> AsyncIterator[list[Wire]]:
    """Send each request on a connection of its own, and read no response."""
    async with AsyncExitStack() as stack:
        wires = [await stack.enter_async_context(await r.connect()) for _ in requests]
        for wire, sent in zip(wires, requests, strict=True):
            await wire.send(sent)
        yield wires


def refusals(r: Rig) -> int:
    responses = r.gateway.context.counters.responses
    return sum(count for (_, status), count in responses.items() if status == b"429")


async def received_bytes(wire: Wire) -> int:
    """Read until the connection ends."""
    total = 0
    with suppress(trio.BrokenResourceError):
        while data := await wire.stream.receive_some(MIB):
            total += len(data)
    return total


def take_all(shares: Shares, holder: Holder) -> int:
    while shares.allows(holder, 64):
        shares.add(holder)
    return shares.held_by(holder)


def test_token_gets_half_of_what_the_others_leave() -> None:
    shares, holders = Shares(), [Holder(b"%d" % number) for number in range(8)]
    assert [take_all(shares, holder) for holder in holders] == [32, 16, 8, 4, 2, 1, 1, 0]
    for holder in holders:
        shares.release(holder, shares.held_by(holder))
    assert (shares.used, shares._held) == (0, {})


def test_all_tokens_of_an_account_leave_a_quarter() -> None:
    shares = Shares()
    assert sum(take_all(shares, Holder(b"%d" % number, b"tenant")) for number in range(99)) == 48
    assert take_all(shares, Holder(b"other", b"neighbour")) == 8


async def test_only_tokens_of_other_accounts_share_with_their_account(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.add_token("tenant", Permission.READ, account=AccountId(b"t" * 16))
        view = r.gateway.context.batch.view
        accounts = [
            view.holder(b"Bearer " + secret).account for secret in (b"tenant", ADMIN.encode())
        ]
        view.close()
        assert accounts == [b"t" * 16, b""]


@pytest.mark.long
@pytest.mark.parametrize("end", ["revoked", "expired"])
async def test_url_tokens_share_the_downloads_of_their_parent_and_lose_them_at_its_end(
    short_tmp_path: Path, end: str
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put_large(b"k", bytes(8 * MIB))
        r.gateway.downloads.places.size = 4
        set_signing_key(r)
        gets = []
        for prefix in ("", "&prefix=k") * 2:
            signed = await r.ask("POST", f"/v1/words?url_token{prefix}", token=READER)
            gets.append(request("GET", f"/v1/words/k?token={signed.json['token']}", token=None))
        async with unread(r, gets[:2]) as wires:
            await until(lambda: r.gateway.downloads.open_count == 2)
            async with unread(r, [*gets[2:], request("GET", "/v1/words/k", token=READER)]) as more:
                assert [(await wire.reply()).code for wire in more] == ["overloaded"] * 3
            async with unread(r, [request("GET", "/v1/words/k")]) as (other,):
                await until(lambda: r.gateway.downloads.open_count == 3)
                if end == "revoked":
                    r.writer.revoke(READER)
                else:
                    r.gateway.token_checker._wall_s = lambda: time.time() + 3_600
                await until(lambda: r.gateway.downloads.open_count == 1)
                assert len((await other.reply()).body) == 8 * MIB
            for wire in wires:
                assert await received_bytes(wire) < 8 * MIB


async def test_watches_and_waiting_reads_leave_connections_for_others(short_tmp_path: Path) -> None:
    watch = request("GET", "/v1/words?watch", token=READER)
    poll = request("GET", "/v1/words/k", token=READER, headers={"KV-Wait": "300"})
    async with rig(short_tmp_path, HttpSettings(connections_max=8)) as r:
        places = r.gateway._watchers._places
        async with unread(r, [watch, watch, poll, poll]) as wires, await r.connect() as wire:
            await until(lambda: places.used == 4)
            assert (await wire.ask(poll)).code == "overloaded"
            async with unread(r, [watch]) as (refused,):
                assert b"overloaded" in await refused.stream.receive_some()
            assert (await wire.ask(request("GET", "/v1/words/k", token=READER))).status == 404
            await wire.send(poll.replace(READER.encode(), ADMIN.encode()))
            await until(lambda: places.used == 5)
            r.writer.revoke(READER)
            assert [(await wire.reply()).status for wire in wires[2:]] == [401, 401]
            await until(lambda: places.used == 1)


async def test_stalled_uploads_leave_buffers_for_others_and_end_with_their_token(
    short_tmp_path: Path,
) -> None:
    value = bytes(CHUNK_BYTES)
    put = request("PUT", "/v1/words/k", value, token=WRITER)
    async with rig(short_tmp_path) as r:
        memory = r.gateway.context.body_memory
        memory.buffers_max, memory.uploads_max = 4, 8
        async with unread(r, [put[:1_000]] * 4) as wires:
            await until(lambda: (memory.buffers, len(memory._waiting)) == (2, 2))
            refused = await r.ask("PUT", "/v1/words/k", value, token=WRITER)
            assert "4 are of this token" in refused.error["message"]
            assert (await r.ask("PUT", "/v1/words/other", value)).status == 200
            r.writer.revoke(WRITER)
            await until(lambda: (memory.held_bytes, memory.uploads.used) == (0, 0))
            assert (await wires[0].ask(put[1_000:])).status == 401


async def test_unfinished_uploads_of_an_account_stay_within_its_quota(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploads, "VALUE_BYTES_MAX", CHUNK_BYTES)
    shop, space = AccountId(b"s" * 16), NamespaceId(b"s" * 16)
    row = encode_account("shop", Quota(bytes=3 * CHUNK_BYTES))
    put = request("PUT", "/v1/things/k", bytes(2 * CHUNK_BYTES + 1), token="shop")
    async with rig(short_tmp_path) as r:
        r.writer.write(Put(SYSTEM_NAMESPACE, account_key(shop), row))
        r.writer.write(CreateNamespace(space, shop, "things"))
        r.writer.add_token("shop", Permission.WRITE, account=shop)
        staged = r.gateway.context.body_memory.staged_bytes
        async with unread(r, [put[:-1]]) as (first,), await r.connect() as second:
            await until(lambda: staged.used == 2 * CHUNK_BYTES)
            refused = await second.ask(put)
            assert (refused.status, "its quota" in refused.error["message"]) == (429, True)
            assert (await first.ask(put[-1:])).status == 200
        assert staged.used == 0


async def test_unfinished_bodies_of_a_reader_leave_memory_for_writes(short_tmp_path: Path) -> None:
    bulk = binding("POST", "/bulk/get", bytes(10_001), token=READER)[:-1]
    async with rig(short_tmp_path) as r:
        r.gateway.context.body_memory.bytes_max = 40_000
        async with unread(r, [bulk] * 4):
            await until(lambda: r.gateway.context.counters.bytes_received == 4 * len(bulk))
            assert (await r.ask("PUT", "/v1/words/k", bytes(5_000))).status == 200


def test_large_write_does_not_wait_for_all_writes_of_another_token() -> None:
    queue, names = LargeWriteQueue(MIB), [b"many"] * 5 + [b"one"]
    started: list[bytes] = []
    assert queue.start(MIB)
    for name in names:
        queue.wait(MIB, partial(started.append, name), Holder(name))
    for _ in names:
        queue.finish(MIB)
    assert started == [b"many", b"one", *[b"many"] * 4]
    assert not queue._holders


def test_bulk_bodies_of_one_token_leave_memory_for_others() -> None:
    memory = BulkBodyMemory(100)
    with memory.reserving(Holder(b"a")) as reserve, memory.reserving(Holder(b"b")) as other:
        reserve(50)
        with pytest.raises(RequestError, match="too many bulk requests"):
            reserve(1)
        other(25)


@pytest.mark.long
async def test_rest_bulk_gets_have_a_share_and_end_with_their_token(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.api.cloudflare_rest.bulk.STREAMS_MAX", 4)
    async with serving_rest(short_tmp_path) as rest, AsyncExitStack() as stack:
        await rest.client.put("/v1/words/k", content=bytes(2 * MIB))  # 12 MiB as JSON
        get = request("POST", f"{rest.here}/bulk/get", b'{"keys":["k"]}', token="reader")
        wires = [await stack.enter_async_context(rest.wire()) for _ in range(3)]
        for wire in wires[:2]:
            await wire.send(get)
            assert (await wire.stream.receive_some(12)).endswith(b"200")
        assert (await wires[2].ask(get)).status == 429
        assert (await rest.client.post(f"{rest.here}/bulk/get", json={"keys": ["k"]})).is_success
        rest.writer.revoke("reader")
        await until(
            lambda: not any(shares.used for shares in rest.gateway.context.api.places.values())
        )
        assert await received_bytes(wires[0]) < 12 * MIB


# --- requests that are cheap to send, and costly to answer


async def test_each_token_does_one_step_in_a_round() -> None:
    queue, order = StepQueue(), []

    async def step(name: bytes) -> None:
        await queue.wait(Holder(name))
        order.append(name)

    async with trio.open_nursery() as nursery:
        for name in [b"many"] * 20 + [b"one"]:
            nursery.start_soon(step, name)
    assert order.index(b"one") <= 1
    assert not queue._locks


COSTLY_JSON: dict[str, Callable[[int], bytes]] = {
    "surrogates": lambda size: b'"' + b"\\ud800" * (size // 6 - 1) + b'"',
    "arrays": lambda size: b"[" + b"[]," * (size // 3 - 1) + b"0]",
    "strings": lambda size: b"[" + b'"",' * (size // 3 - 1) + b"0]",
    "digits": lambda size: b"1" * size,
    "levels": lambda size: b"[%b0]" % (b"%b," % (b"[" * 20_000 + b"]" * 20_000) * (size >> 19)),
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "size"),
    [
        ("surrogates", 4 * MIB),
        *(pytest.param(kind, 4 * MIB, marks=pytest.mark.long) for kind in list(COSTLY_JSON)[1:]),
        pytest.param("surrogates", VALUE_BYTES_MAX, marks=pytest.mark.long),
    ],
)
async def test_bulk_get_as_json_takes_little_memory_and_lets_other_reads_pass(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, size: int
) -> None:
    value = COSTLY_JSON[kind](size)
    feed = json_text.JsonCheck.feed
    pieces = []

    def note(check: json_text.JsonCheck, piece: bytes) -> None:
        pieces.append(len(piece))
        feed(check, piece)

    monkeypatch.setattr(json_text.JsonCheck, "feed", note)
    async with rig(short_tmp_path) as r, await r.connect() as wire, await r.connect() as other:
        r.writer.put_large(b"k", value)
        if kind == "surrogates":  # tracing is too slow for the others
            tracemalloc.start()
        try:
            await wire.send(binding("POST", "/bulk/get", b'{"keys":["k"],"type":"json"}'))
            passed_at = [0]
            while not r.gateway.context.counters.responses.get((b"POST", b"200")):
                assert (await other.ask(request("GET", "/v1/words/none"))).status == 404
                passed_at.append(sum(pieces))
            if tracemalloc.is_tracing():
                assert tracemalloc.get_traced_memory()[1] < 3 * MIB
        finally:
            tracemalloc.stop()
        assert passed_at[-1] == len(value)
        assert max(b - a for a, b in pairwise(passed_at)) <= CHUNK_BYTES
        assert (await reply_in_chunks(wire)).body == b'{"k":%b}' % value


@pytest.mark.parametrize("protocol", ["native", "workers"])
@pytest.mark.long
async def test_many_long_lists_let_other_reads_pass_and_count_as_downloads(
    short_tmp_path: Path, protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The machine is so busy that the gateway gets a third of a processor."""
    monkeypatch.setattr(delayed, "monotonic", lambda: 3 * time.thread_time())
    metadata = json.dumps("m" * 1_000).encode()
    puts = [Put(NAMESPACE, b"\x01" * 500 + b"%d" % at, b"", metadata) for at in range(1_000)]
    ask = request("GET", "/v1/words") if protocol == "native" else binding("GET", "/")
    async with rig(short_tmp_path) as r, await r.connect() as other:
        for at in range(0, len(puts), 100):
            r.writer.write(*puts[at : at + 100])
        r.gateway.streams.streams_max = 4
        responses = r.gateway.context.counters.responses
        async with unread(r, [b""] * 16) as wires:
            await until(lambda: r.gateway.context.counters.connections_open == 17)
            for wire in wires:
                wire.stream.socket._sock.send(ask)
            await until(lambda: responses.get((b"GET", b"200")))
            assert (await other.ask(request("GET", "/v1/words/none", token=READER))).status == 404
            assert refusals(r) < 14, "the read has waited for all lists"
            await until(lambda: refusals(r) == 14)
            replies = [await wire.reply() for wire in wires]
        assert [len(reply.json["keys"]) for reply in replies if reply.status == 200] == [1_000] * 2


async def test_gateways_of_a_node_divide_its_uploads(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, gateways=4) as r:
        assert r.gateway.context.body_memory.uploads_max == 128
