"""Every route against every limit of a token. The routes come from the route tables."""

import json
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from kvp2p.core.data.operations import Outcome, Put, refused
from kvp2p.core.data.system_rows import Ancestor, Permission, hash_token
from kvp2p.runtime.ipc import node_client
from kvp2p.runtime.tokens.token_limits import BYTES, SECOND_NS
from tests.http.api.cloudflare_rest.rig import NAMESPACE, Rest, in_parts, serving_rest
from tests.http.api.every_route import KEY, Example, every_route
from tests.http.gateway.rig import request
from tests.waiting import until

pytestmark = pytest.mark.slow

NOW_NS = 5 * SECOND_NS
RATE = 1_000
# These routes need no token, so they check none. A new route must not be added without a reason.
PUBLIC = ("/healthz", "/readyz")
FILES = ("/", "/console", "/console/{name:path}", "/kvp2p.js", "/openapi.json")
SIGN_IN = ("/sign-in", "/sign-in/{rule}")  # also for a caller whose token has expired
REVOCATION = Example("DELETE", "/admin/v1/tokens/0123456789abcdef")


@pytest.fixture(autouse=True)
def _do_not_wait_for_the_fake_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """It answers neither queries nor admin commands."""
    monkeypatch.setattr(node_client, "QUERY_TIMEOUT_MS", 1)

    async def refuse(*_: object) -> Outcome:  # async is required by NodeClient
        return refused("unavailable", "this test has no node")

    monkeypatch.setattr(node_client.NodeClient, "admin_command", refuse)


@asynccontextmanager
async def with_stopped_clock(directory: Path) -> AsyncIterator[Rest]:
    """Run a data port on which no time passes for the limits, and no write is applied."""
    async with serving_rest(directory) as rest:
        for rules in (rest.gateway._rules, rest.api.endpoints.guard._policy.rules):
            rules._clock_ns = lambda: NOW_NS
        rest.node.answer = lambda _: refused("unavailable", "this test changes nothing")
        yield rest


def add(rest: Rest, text: str, **limits: Any) -> str:
    rest.writer.add_token(text, Permission.ADMIN, account=rest.account, **limits)
    return text


def limited_routes(rest: Rest) -> list[Example]:
    return [example for example in every_route(rest) if example.target not in PUBLIC]


def used_bytes(rest: Rest, text: str) -> Callable[[], int]:
    """Return a function that forgets the bytes of a token, and returns how many they were."""
    rates = rest.gateway._rules._rates

    def take() -> int:
        used_ns = 0
        for owner in (hash_token(text), hash_token(text)[::-1]):  # the second is for revocations
            at = rates._slot(owner, NOW_NS) + BYTES
            used_ns += max(0, rates._numbers[at] - NOW_NS)
            rates._numbers[at] = 0
        return used_ns * RATE // SECOND_NS

    return take


@pytest.mark.long
@pytest.mark.parametrize(
    ("limits", "statuses"),
    [
        ({"requests_per_second": 1}, {429}),
        ({"bytes_per_second": 1}, {429}),
        ({"addresses": ("10.0.0.0/8",)}, {403}),
        ({"expires_at": 1}, {401, 403}),
    ],
    ids=["requests", "bytes", "addresses", "lifetime"],
)
async def test_every_route_refuses_a_token_that_is_beyond_a_limit(
    short_tmp_path: Path, limits: dict[str, Any], statuses: set[int]
) -> None:
    async with with_stopped_clock(short_tmp_path) as rest:
        token = add(rest, "limited", **limits)
        await Example("GET", "/v1").send(rest, token)  # this uses up its rate
        await REVOCATION.send(rest, token)  # and this its rate for revocations
        rest.node.submitted.clear()  # it has asked the leader for its unknown id
        escaped = {}
        for example in limited_routes(rest):
            if "expires_at" in limits and example.target in FILES + SIGN_IN:
                continue
            response, body = await example.send(rest, token)
            if response.status_code not in statuses or b"permission" in body:
                escaped[str(example)] = response.status_code
        assert escaped == {}
        assert not rest.node.submitted


@pytest.mark.long
async def test_every_route_counts_its_request(short_tmp_path: Path) -> None:
    async with with_stopped_clock(short_tmp_path) as rest:
        token, rules = add(rest, "limited", requests_per_second=1), rest.gateway._rules
        for number, example in enumerate(limited_routes(rest), 1):
            for token_rules in (rules, rest.api.endpoints.guard._policy.rules):
                token_rules._clock_ns = lambda now=NOW_NS + number * SECOND_NS: now
            assert (await example.send(rest, token))[0].status_code != 429, str(example)
            after = [
                await example.send(rest, token) for example in (Example("GET", "/v1"), REVOCATION)
            ]
            assert [response.status_code for response, _ in after].count(429) == 1, str(example)


async def test_child_that_uses_up_the_shared_rates_can_be_revoked(short_tmp_path: Path) -> None:
    async with with_stopped_clock(short_tmp_path) as rest:
        rates = {"requests_per_second": 1, "bytes_per_second": 1}
        parent = add(rest, "parent", **rates)
        ancestor = Ancestor(hash_token(parent).hex()[:16], **rates)
        child = add(rest, "child", ancestors=(ancestor,), **rates)
        await Example("GET", "/v1").send(rest, child)
        assert (await Example("GET", "/v1").send(rest, parent))[0].status_code == 429
        rest.node.answer = None
        revocation = Example("DELETE", f"/admin/v1/tokens/{hash_token(child).hex()[:16]}")
        assert (await revocation.send(rest, parent))[0].is_success


@pytest.mark.parametrize("target", ["GET /admin/v1/self", "PUT /v1/words/k", "PUT {here}/bulk"])
async def test_bytes_that_are_announced_but_never_sent_are_given_back(
    short_tmp_path: Path, target: str
) -> None:
    async with with_stopped_clock(short_tmp_path) as rest:
        token, rules = add(rest, "limited", bytes_per_second=10**6), rest.gateway._rules
        limited = rest.gateway.context.batch.view.token(b"Bearer limited")
        rest.gateway.context.batch.end()
        slot = rules._rates._slot(limited.token_hash, NOW_NS) + BYTES
        async with rest.wire() as wire:
            method, path = target.format(here=rest.here).split()
            length = {"Content-Length": "25000000"}
            await wire.send(request(method, path, token=token, headers=length))
            await until(lambda: rules._rates._numbers[slot] > NOW_NS)
        await until(lambda: not rules.has_used_its_bytes(limited))


@pytest.mark.long
@pytest.mark.parametrize(
    "value_bytes",
    [10_000, pytest.param(300_000, marks=pytest.mark.long)],
    ids=["at-once", "streamed"],
)
async def test_every_route_counts_the_bytes_of_its_request_and_its_response(
    short_tmp_path: Path, value_bytes: int
) -> None:
    async with with_stopped_clock(short_tmp_path) as rest:
        value = bytes(value_bytes)  # in JSON, each of these bytes takes six
        answer, rest.node.answer = rest.node.answer, None
        version = (await rest.client.put(f"/v1/words/{KEY}", content=value)).json()["version"]
        rest.node.answer = answer
        token = add(rest, "limited", bytes_per_second=RATE)
        take, escaped = used_bytes(rest, token), {}
        for route in limited_routes(rest):
            if value_bytes > 10_000 and "{namespace}" not in str(route):
                continue
            example = Example(route.method, route.target, {**route.headers, "X-Pad": "p" * 2_000})
            content = example.body and example.body + b" " * value_bytes
            _, body = await example.send(rest, token, {"version": version}, content)
            if (counted := take()) < (total := 2_000 + len(content) + len(body)):
                escaped[str(route)] = (counted, total)
            assert counted < 1.1 * total + 2_000, f"{route} counts bytes twice"
        assert escaped == {}


@pytest.mark.parametrize("path", ["/v1/words/k", "/admin/v1/tokens", "{here}/bulk/get"])
@pytest.mark.long
async def test_body_without_a_length_is_counted(short_tmp_path: Path, path: str) -> None:
    async with with_stopped_clock(short_tmp_path) as rest:
        token = add(rest, "limited", bytes_per_second=RATE)
        example = Example("PUT" if path.endswith("k") else "POST", path.format(here=rest.here))
        await example.send(rest, token, content=in_parts(b" " * 50_000))
        assert used_bytes(rest, token)() >= 50_000


@pytest.mark.parametrize("path", ["/v1/words/k", "{here}/bulk"])
@pytest.mark.parametrize(
    ("headers", "start"),
    [({"Content-Length": "900000"}, b""), ({"Transfer-Encoding": "chunked"}, b"f0000\r\n")],
    ids=["announced", "chunked"],
)
@pytest.mark.long
async def test_upload_that_is_never_completed_is_counted(
    short_tmp_path: Path, path: str, headers: dict[str, str], start: bytes
) -> None:
    async with with_stopped_clock(short_tmp_path) as rest:
        token = add(rest, "limited", bytes_per_second=RATE)
        async with rest.wire() as wire:
            head = request("PUT", path.format(here=rest.here), token=token, headers=headers)
            await wire.send(head + start + bytes(800_000))
            await until(lambda: rest.gateway.context.counters.bytes_received > 800_000)
        limited = rest.gateway.context.batch.view.token(b"Bearer limited")
        rest.gateway.context.batch.end()
        await until(lambda: rest.gateway._rules.has_used_its_bytes(limited))


@pytest.mark.long
@pytest.mark.parametrize("way", ["workers", "rest", "long-poll"])
async def test_reads_that_begin_together_do_not_all_get_their_bytes(
    short_tmp_path: Path, way: str
) -> None:
    async with with_stopped_clock(short_tmp_path) as rest:
        token = add(rest, "limited", bytes_per_second=10_000)
        example = {
            "workers": Example("POST", "/bulk/get", {"X-KV-Namespace": "words"}),
            "rest": Example("POST", f"{rest.here}/bulk/get"),
            "long-poll": Example("GET", "/v1/words/k", {"KV-Wait": "60"}),
        }[way]
        content = example.body and json.dumps({"keys": [KEY], "type": "json"}).encode()
        statuses = []

        async def read() -> None:
            statuses.append((await example.send(rest, token, content=content))[0].status_code)

        put = Put(NAMESPACE, KEY.encode(), json.dumps("x" * 150_000).encode())
        if way != "long-poll":
            rest.writer.write(put)
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(read)
            if way == "long-poll":
                await until(lambda: rest.gateway._watchers._places.used == 4)
                rest.writer.write(put)
        assert sorted(statuses) == [200, 429, 429, 429]


@pytest.mark.long
@pytest.mark.parametrize("limit", ["requests", "addresses", "lifetime", "revocation"])
async def test_repeated_get_escapes_no_limit(short_tmp_path: Path, limit: str) -> None:
    async with with_stopped_clock(short_tmp_path) as rest:
        rest.put(KEY.encode(), b"v")
        checker, now = rest.gateway.token_checker, time.time()
        for target, headers in (
            ("/v1/words/k", {}),
            ("/k?urlencoded=true", {"X-KV-Namespace": "words"}),
            (f"{rest.here}/values/k", {}),
        ):
            checker._wall_s = lambda: now
            token = add(rest, f"for-{target}", expires_at=int(now) + 1_000)
            get = request("GET", target, token=token, headers=headers)
            async with rest.wire() as wire:
                assert [(await wire.ask(get)).status for _ in range(2)] == [200, 200]
                assert rest.gateway.context.repeated_gets._kept
                if limit == "requests":
                    add(rest, token, requests_per_second=1)
                    assert (await wire.ask(get)).status == 200
                elif limit == "addresses":
                    add(rest, token, addresses=("10.0.0.0/8",))
                elif limit == "lifetime":
                    checker._wall_s = lambda: now + 1_000
                else:
                    rest.writer.revoke(token)
                expected = {"requests": 429, "addresses": 403}.get(limit, 401)
                assert [(await wire.ask(get)).status for _ in range(2)] == [expected] * 2


async def test_url_token_uses_the_limits_of_the_token_that_signed_it(short_tmp_path: Path) -> None:
    async with with_stopped_clock(short_tmp_path) as rest:
        token = add(rest, "limited", requests_per_second=1)
        signed = json.loads((await Example("POST", "/v1/words?url_token").send(rest, token))[1])
        for path in ("/v1/words/k?", "/v1/words?", "/v1/words?watch&"):
            response, _ = await Example("GET", f"{path}token={signed['token']}").send(rest, None)
            assert response.status_code == 429
