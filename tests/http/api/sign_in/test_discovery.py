"""When a member asks an issuer, and what it does when the issuer fails."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from kvp2p.http.api.sign_in import issuers
from tests.http.api.sign_in.rig import (
    DISCOVERY,
    Issuer,
    Member,
    code_of,
    running_issuer,
    running_member,
    signer,
)
from tests.waiting import until


@asynccontextmanager
async def trusting(directory: Path, **fields: Any) -> AsyncIterator[tuple[Member, Issuer]]:
    with running_issuer(directory) as issuer:
        async with running_member(directory) as member:
            assert code_of(await member.add(**(issuer.rule | fields))) == "ok"
            yield member, issuer


@pytest.fixture
def _no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(issuers, "_PAUSE_S", 0)


async def test_flood_of_unknown_keys_and_issuers_causes_one_discovery(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(issuers, "_PAUSE_S", 600)
    async with trusting(short_tmp_path) as (member, issuer):
        await member.exchange(issuer.jwt(iss=f"{issuer.url}/other"))
        await member.exchange(issuer.jwt(aud="other"))
        assert issuer.requests == []
        for number in range(30):
            text = issuer.jwt(1, {"kid": str(number), "jku": f"{issuer.url}/jku"})
            assert code_of(await member.exchange(text)) == "sign_in_refused"
        await member.sign_in(issuer.jwt())
        assert issuer.requests == [DISCOVERY, "/keys"]


@pytest.mark.usefixtures("_no_pause")
async def test_new_key_works_at_once_and_a_withdrawn_one_ends(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with trusting(short_tmp_path) as (member, issuer):
        await member.sign_in(issuer.jwt())
        issuer.publish(signer(), signer(1))
        await member.sign_in(issuer.jwt(1))
        issuer.publish(signer(1))
        await member.sign_in(issuer.jwt())
        _age(monkeypatch, 1_801)
        assert code_of(await member.exchange(issuer.jwt())) == "sign_in_refused"


def _age(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Let the next discoveries, and the present one, count as this much older."""
    began_at = issuers._Discovery.__dict__["began_at"]
    monkeypatch.setattr(
        issuers._Discovery,
        "began_at",
        property(lambda found: began_at.__get__(found) - seconds),
    )


@pytest.mark.usefixtures("_no_pause")
async def test_keys_outlast_a_failed_issuer_for_an_hour_at_most(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with trusting(short_tmp_path) as (member, issuer):
        token = await member.sign_in(issuer.jwt())
        issuer.answers[DISCOVERY] = 500
        _age(monkeypatch, 3_000)
        await member.sign_in(issuer.jwt())
        _age(monkeypatch, 601)
        assert code_of(await member.exchange(issuer.jwt())) == "issuer_unavailable"
        assert await member.described(token) is not None


@pytest.mark.usefixtures("_no_pause")
async def test_redirect_plain_http_and_another_issuer_are_refused(short_tmp_path: Path) -> None:
    async with trusting(short_tmp_path) as (member, issuer):
        valid = issuer.answers["/elsewhere"] = issuer.answers[DISCOVERY]
        for answer, reason in (
            (302, "redirects are not followed"),
            (valid | {"jwks_uri": valid["jwks_uri"].replace("https", "http")}, "not an HTTPS"),
            (valid | {"issuer": "https://other.invalid"}, "calls itself"),
            (valid | {"padding": "x" * 300_000}, "has over"),
            ([], "Expected `object`"),
        ):
            issuer.answers[DISCOVERY] = answer
            response = await member.exchange(issuer.jwt())
            assert (response.status_code, reason in response.text) == (503, True), response.text
        assert set(issuer.requests) == {DISCOVERY}


async def test_issuer_needs_a_certificate_that_the_member_trusts(short_tmp_path: Path) -> None:
    async with trusting(short_tmp_path, issuer_ca=None) as (member, issuer):
        response = await member.exchange(issuer.jwt())
        assert (code_of(response), issuer.requests) == ("issuer_unavailable", [])
        assert "certificate" in response.text


async def test_issuer_that_hangs_delays_few_callers_and_no_other_rule(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(issuers, "_TIMEOUT_S", 600)
    codes = []

    async def exchange() -> None:
        codes.append(code_of(await member.exchange(issuer.jwt())))

    async with trusting(short_tmp_path) as (member, issuer), trio.open_nursery() as nursery:
        issuer.answers[DISCOVERY] = None
        await member.add("other")
        for _ in range(12):
            nursery.start_soon(exchange)
        await until(lambda: len(codes) == 4)
        await member.sign_in(rule="other")
        issuer.has_ended.set()
    assert codes == ["issuer_unavailable"] * 12


@pytest.mark.parametrize(
    ("in_id_token", "user_info", "code"),
    [
        ({}, {"sub": "job", "email": "a@b", "email_verified": True}, "ok"),
        ({}, {"sub": "other", "email": "a@b", "email_verified": True}, "sign_in_refused"),
        ({"email": "a@b"}, {"sub": "job", "email_verified": True}, "sign_in_refused"),
        ({"email_verified": True}, {"sub": "job", "email": "a@b"}, "sign_in_refused"),
        (
            {"aud": "other"},
            {"sub": "job", "email": "a@b", "email_verified": True},
            "sign_in_refused",
        ),
    ],
)
async def test_claims_that_an_id_token_lacks_come_from_the_user_info(
    short_tmp_path: Path, in_id_token: dict[str, Any], user_info: dict[str, Any], code: str
) -> None:
    async with trusting(short_tmp_path, client_id="web", claims={"email": "a@b"}) as (
        member,
        issuer,
    ):
        for name in ("authorization", "token", "userinfo"):
            issuer.answers[DISCOVERY][f"{name}_endpoint"] = f"{issuer.url}/{name}"
        issuer.answers["/token"] = {"id_token": issuer.jwt(**in_id_token), "access_token": "a"}
        issuer.answers["/userinfo"] = user_info
        form = dict.fromkeys(("code", "code_verifier", "redirect_uri"), "x")
        form["grant_type"] = "authorization_code"
        assert code_of(await member.client.post("/sign-in/ci", data=form)) == code


async def test_new_key_in_a_redeemed_code_is_fetched_without_a_pause(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(issuers, "_PAUSE_S", 600)
    async with trusting(short_tmp_path, client_id="web") as (member, issuer):
        for name in ("authorization", "token"):
            issuer.answers[DISCOVERY][f"{name}_endpoint"] = f"{issuer.url}/{name}"
        assert code_of(await member.client.get("/sign-in/ci")) == "ok"
        issuer.publish(signer(1))
        issuer.answers["/token"] = {"id_token": issuer.jwt(1)}
        form = dict.fromkeys(("code", "code_verifier", "redirect_uri"), "x")
        form["grant_type"] = "authorization_code"
        foreign = await member.client.post("/sign-in/ci", data=form | {"iss": "https://other"})
        assert (code_of(foreign), "/token" in issuer.requests) == ("sign_in_refused", False)
        assert code_of(await member.client.post("/sign-in/ci", data=form)) == "ok"
