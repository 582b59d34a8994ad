"""When a member asks an issuer, and what it does when the issuer fails."""

from pathlib import Path

import pytest
import trio

from kvp2p.http.api.sign_in import issuers, waiting_line
from tests.http.api.sign_in.rig import DISCOVERY, IssuerReply, code_of, outcome_of, signer, trusting
from tests.waiting import until


@pytest.fixture
def _no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(issuers, "_PAUSE_S", 0)


@pytest.mark.long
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
            ([], "not a JSON object"),
            ({"issuer": issuer.url}, "its jwks_uri is null"),
            (IssuerReply(403, {"message": "anonymous"}), "answers 403: 'anonymous'"),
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


@pytest.mark.long
async def test_issuer_that_hangs_delays_few_callers_and_no_other_rule(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(issuers, "_TIMEOUT_S", 600)
    monkeypatch.setattr(waiting_line, "_SILENCE_S_MAX", 0.05)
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


async def test_new_key_in_a_redeemed_code_is_fetched_without_a_pause(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(issuers, "_PAUSE_S", 600)
    async with trusting(short_tmp_path, client_id="web") as (member, issuer):
        issuer.serve_browsers()
        assert code_of(await member.client.get("/sign-in/ci")) == "ok"
        issuer.publish(signer(1))
        issuer.answers["/token"] = {"id_token": issuer.jwt(1)}
        foreign = await member.redeem(iss="https://other")
        assert (code_of(foreign), "/token" in issuer.requests) == ("sign_in_refused", False)
        assert code_of(await member.redeem()) == "ok"


@pytest.mark.usefixtures("_no_pause")
async def test_new_key_without_an_id_is_fetched(short_tmp_path: Path) -> None:
    async with trusting(short_tmp_path) as (member, issuer):
        for number in (0, 0, 1):
            issuer.answers["/keys"] = {"keys": [signer(number).public_jwk | {"kid": None}]}
            await member.sign_in(issuer.jwt(number, {"kid": None}))
        assert issuer.requests.count("/keys") == 2


async def test_unused_fields_of_any_type_and_many_keys_are_tolerated(short_tmp_path: Path) -> None:
    async with trusting(short_tmp_path, client_id="web") as (member, issuer):
        issuer.answers[DISCOVERY] |= {
            "authorization_endpoint": None,
            "token_endpoint": 4,
            "userinfo_endpoint": {},
            "token_endpoint_auth_methods_supported": None,
            "authorization_response_iss_parameter_supported": "false",
        }
        others = [signer(1).public_jwk | {"kid": str(number)} for number in range(100)]
        own = signer().public_jwk | {"d": None, "k": None, "alg": None, "use": None, "x5c": []}
        issuer.answers["/keys"] = {"keys": [None, {"kty": "AKP"}, *others, own]}
        await member.sign_in(issuer.jwt())
        terms = await member.client.get("/sign-in/ci")
        assert "its authorization_endpoint is missing" in outcome_of(terms)


async def test_keys_are_asked_for_with_their_media_type(short_tmp_path: Path) -> None:
    async with trusting(short_tmp_path) as (member, issuer):
        keys = issuer.answers["/keys"]
        issuer.answers["/keys"] = lambda request: (
            keys if "application/jwk-set+json" in request.headers["Accept"] else 406
        )
        await member.sign_in(issuer.jwt())
