"""Callers without a token, and a subject with many tokens, leave room for all others."""

from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from kvp2p.core.limits import HTTP_FORWARDED_PER_TOKEN_MAX
from kvp2p.http.api.sign_in import issuers, waiting_line
from kvp2p.http.gateway.connection import forwarding
from kvp2p.runtime.tokens.fair_shares import stranger_at
from tests.http.api.sign_in.rig import (
    TRUST,
    Member,
    code_of,
    running_issuer,
    running_member,
    signer,
)
from tests.waiting import until

HEAD = (
    b"POST /sign-in/ci HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer %b\r\nContent-Length: 9\r\n\r\n"
)


@asynccontextmanager
async def unfinished_requests(member: Member, tokens: list[str]) -> AsyncIterator[None]:
    """Begin a request with each token, from another address than that of the member's client."""
    checker = member.rest.gateway.context.batch.view
    with ExitStack() as stack, patch.object(checker, "holder", wraps=checker.holder) as asked:
        for token in tokens:
            socket = stack.enter_context(trio.socket.socket())
            await socket.bind(("127.0.0.2", 0))
            await socket.connect(("127.0.0.1", member.client.base_url.port))
            await socket.send(HEAD % token.encode())
        await until(lambda: asked.call_count >= len(tokens))
        yield


@pytest.mark.long
async def test_stranger_with_many_requests_does_not_stop_a_sign_in(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add()
        async with unfinished_requests(member, ["invented"] * HTTP_FORWARDED_PER_TOKEN_MAX):
            await member.sign_in()


def test_addresses_of_one_ipv6_network_have_one_share() -> None:
    assert stranger_at("2001:db8::1") == stranger_at("2001:db8::2") != stranger_at("2001:db9::1")


@pytest.mark.long
async def test_many_tokens_of_a_rule_do_not_stop_its_removal(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "HTTP_FORWARDED_MAX", 8)
    async with running_member(short_tmp_path) as member:
        await member.add()
        tokens = [await member.sign_in() for _ in range(10)]
        async with unfinished_requests(member, tokens):
            assert code_of(await member.client.delete(f"{TRUST}/ci")) == "ok"


@pytest.mark.long
async def test_invented_codes_stop_no_exchange_of_a_jwt(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(issuers, "_TIMEOUT_S", 600)
    monkeypatch.setattr(issuers, "_PAUSE_S", 0)
    monkeypatch.setattr(waiting_line, "_SILENCE_S_MAX", 0.05)
    codes = []

    async def redeem() -> None:
        codes.append(code_of(await member.redeem(code="invented")))

    with running_issuer(short_tmp_path) as issuer:
        issuer.serve_browsers()
        issuer.answers["/token"] = None
        async with running_member(short_tmp_path) as member, trio.open_nursery() as nursery:
            await member.add(**issuer.rule, client_id="web")
            await member.sign_in(issuer.jwt())
            for _ in range(10):
                nursery.start_soon(redeem)
            await until(lambda: codes == ["overloaded"] * 2)
            issuer.publish(signer(1))
            await member.sign_in(issuer.jwt(1))
            issuer.has_ended.set()
