"""Requests that turn out slow let other tokens' requests run first, on each route."""

import os
import time
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvp2p.core.edges import signatures
from kvp2p.http.gateway.request.exchange import Exchange
from kvp2p.http.gateway.router import Router
from tests.http.flags.rig import ALL, BROWSER, flags_rig
from tests.http.gateway.rig import READER, WRITER, request, rig
from tests.http.gateway.tokens import url_token
from tests.waiting import until

SLOW = {"X-Slow": "yes"}


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Add 3 ms of work to requests with SLOW. Return for each started request whether it had it."""
    start, are_slow = Router.start, []

    def start_slowly(router: Router, exchange: Exchange) -> None:
        are_slow.append(b"X-Slow" in exchange.head)
        ends_s = time.thread_time() + 0.003 * are_slow[-1]
        while time.thread_time() < ends_s:
            pass
        start(router, exchange)

    monkeypatch.setattr(Router, "start", start_slowly)
    return are_slow


@pytest.mark.long
@pytest.mark.parametrize(
    ("method", "path", "body", "token", "status"),
    [
        ("POST", f"{ALL}/web/staff", b"{}", BROWSER, 200),
        ("PUT", "/v1/words/k", b"1", WRITER, 200),
        ("GET", "/v1/words/k", None, "unknown", 401),
    ],
)
async def test_get_overtakes_the_slow_requests_of_another_token(
    short_tmp_path: Path,
    started: list[bool],
    method: str,
    path: str,
    body: bytes | None,
    token: str,
    status: int,
) -> None:
    async with flags_rig(short_tmp_path) as r, AsyncExitStack() as stack:
        *wires, other = [await stack.enter_async_context(await r.connect()) for _ in range(21)]
        for wire in (*wires, other):
            await wire.ask(request("GET", "/healthz"))
        started.clear()
        for wire in wires:  # without a checkpoint, so the gateway finds all of them at once
            os.write(
                wire.stream.socket.fileno(), request(method, path, body, token=token, headers=SLOW)
            )
        assert (await other.ask(request("GET", "/v1/words/old", token=READER))).status == 200
        assert [(await wire.reply()).status for wire in wires] == [status] * 20
        assert started.index(False) < 6
        await until(lambda: not r.gateway.context.slow_requests.queues)


@pytest.mark.usefixtures("started")
async def test_slow_writes_of_one_connection_keep_their_order(short_tmp_path: Path) -> None:
    puts = [request("PUT", "/v1/words/k", b"%d" % number, headers=SLOW) for number in range(10)]
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(b"".join(puts) + request("GET", "/v1/words/k"))
        await wire.stream.send_eof()
        versions = [(await wire.reply()).headers["kv-version"] for _ in puts]
        assert (versions, (await wire.reply()).body) == (sorted(versions), b"9")


@pytest.mark.usefixtures("started")
async def test_queue_verifies_no_signature_of_a_false_url_token(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    verified: list[None] = []
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        get = request("GET", f"/v1/words/f/a?token={await url_token(r)}", token=None, headers=SLOW)
        monkeypatch.setattr(signatures, "is_signed", lambda *_: verified.append(None))
        await wire.send(get * 10)
        assert [(await wire.reply()).status for _ in range(10)] == [401] * 10
    assert len(verified) == 2 * 10  # by the guard and the handler, which are timed
