"""A crowd waits for an issuer that answers. Only a few callers wait for one that hangs."""

import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial, wraps
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock

from kvp2p.core.data.trust import TrustRule
from kvp2p.core.errors import RequestError
from kvp2p.http.api.sign_in import claims, issuers, waiting_line
from kvp2p.http.api.sign_in.claims import claims_of_code, claims_of_jwt
from kvp2p.http.api.sign_in.issuer_requests import IssuerAnswer
from tests.http.api.sign_in.rig import AUDIENCE, DISCOVERY, code_of, signer, trusting
from tests.waiting import until

URL = "https://issuer.invalid"
RULE = TrustRule(b"", URL, AUDIENCE, {"sub": "job"}, "", 60, 1, client_id="web")


def on_virtual_time(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(test)
    def run(**fixtures: Any) -> None:
        trio.run(partial(test, **fixtures), clock=MockClock(autojump_threshold=0))

    return run


class TimedIssuer:
    """Answers each request after `delay_s` of virtual time, and notes when each caller ends."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, delay_s: float) -> None:
        self.delay_s = delay_s
        self.requests = Counter[str]()
        self.open = self.open_max = 0
        self._text = signer().sign(AUDIENCE, email="a@b", email_verified=True)
        self._issuers = issuers.Issuers()
        monkeypatch.setattr(issuers, "ask_issuer", self._answer)

    async def _answer(self, _tls: Any, url: str, *_: Any) -> IssuerAnswer:
        self.requests[path := url.removeprefix(URL)] += 1
        self.open += 1
        self.open_max = max(self.open_max, self.open)
        try:
            await trio.sleep(self.delay_s)
        finally:
            self.open -= 1
        texts = {
            DISCOVERY: f'{{"issuer": "{URL}", "jwks_uri": "{URL}/keys", '
            f'"authorization_endpoint": "{URL}", "token_endpoint": "{URL}/token"}}',
            "/keys": signer().key_set,
            "/token": f'{{"id_token": "{self._text}"}}',
        }
        return IssuerAnswer(url, 200, texts[path], "")

    async def crowd(self, count: int, *addresses: str) -> Counter[tuple[str, int]]:
        """Count outcomes, with their seconds. Callers with an address bring a code."""
        outcomes, began_at = Counter[tuple[str, int]](), trio.current_time()

        async def call(number: int) -> None:
            code = "ok"
            try:
                if addresses:
                    address = addresses[number % len(addresses)]
                    await claims_of_code(self._issuers, RULE, {"iss": ""}, address)
                else:
                    await claims_of_jwt(self._issuers, RULE, self._text)
            except RequestError as error:
                code = error.code
            outcomes[code, round(trio.current_time() - began_at)] += 1

        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(call, number)
        return outcomes


def codes_in(outcomes: Counter[tuple[str, int]]) -> Counter[str]:
    return Counter(code for code, _ in outcomes.elements())


@on_virtual_time
async def test_200_pods_share_one_discovery(monkeypatch: pytest.MonkeyPatch) -> None:
    issuer = TimedIssuer(monkeypatch, 1.0)
    assert await issuer.crowd(200) == {("ok", 2): 200}
    assert issuer.requests == {DISCOVERY: 1, "/keys": 1}


@pytest.mark.long
@pytest.mark.parametrize(("addresses", "open_max"), [("a", 8), ("abcde", 16)])
@on_virtual_time
async def test_100_people_get_in_with_few_requests_at_a_time(
    monkeypatch: pytest.MonkeyPatch, addresses: str, open_max: int
) -> None:
    issuer = TimedIssuer(monkeypatch, 0.5)
    assert codes_in(await issuer.crowd(100, *addresses)) == {"ok": 100}
    assert issuer.open_max == open_max


@on_virtual_time
async def test_crowd_waits_only_once_and_briefly_for_an_issuer_that_hangs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    issuer, refusal = TimedIssuer(monkeypatch, 600), "issuer_unavailable"
    assert await issuer.crowd(30) == {(refusal, 3): 22, (refusal, 8): 8}
    await trio.sleep(10)
    assert await issuer.crowd(30) == {(refusal, 0): 22, (refusal, 8): 8}
    issuer.delay_s = 1
    await trio.sleep(61)
    assert await issuer.crowd(30) == {("ok", 2): 30}
    issuer.delay_s = 600
    assert await issuer.crowd(30, "a") == {("overloaded", 3): 22, (refusal, 8): 8}


@on_virtual_time
async def test_wait_for_a_slow_issuer_has_an_end(monkeypatch: pytest.MonkeyPatch) -> None:
    issuer = TimedIssuer(monkeypatch, 0)
    await issuer.crowd(1)
    issuer.delay_s = 1.8
    outcomes = await issuer.crowd(70, "a")
    assert (codes_in(outcomes)["ok"], outcomes["overloaded", 10]) == (48, 22)


@pytest.mark.long
async def test_office_gets_in_at_a_cold_member(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module, name in (
        (issuers, "_TIMEOUT_S"),
        (waiting_line, "_SILENCE_S_MAX"),
        (waiting_line, "_WAIT_S_MAX"),
    ):
        monkeypatch.setattr(module, name, 600)
    codes, is_open = [], threading.Event()

    async def redeem() -> None:
        codes.append(code_of(await member.redeem()))

    async with trusting(short_tmp_path, client_id="web") as (member, issuer):
        issuer.serve_browsers()
        issuer.answers["/token"] = {"id_token": issuer.jwt(email="a@b", email_verified=True)}
        keys = issuer.answers["/keys"]
        issuer.answers["/keys"] = lambda _: is_open.wait() and keys
        with patch.object(claims, "stranger_at", wraps=claims.stranger_at) as arrival:
            async with trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(redeem)
                try:
                    await until(lambda: arrival.call_count == 20)
                finally:
                    is_open.set()
    assert codes == ["ok"] * 20
