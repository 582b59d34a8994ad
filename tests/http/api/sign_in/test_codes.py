"""How a member redeems a code, and which claims of UserInfo it uses."""

from pathlib import Path
from typing import Any

import pytest

from tests.http.api.sign_in.rig import DISCOVERY, IssuerReply, outcome_of, trusting

ADDRESS: dict[str, Any] = {"email": "a@b", "email_verified": True}


@pytest.mark.long
async def test_address_and_its_confirmation_come_from_one_source(short_tmp_path: Path) -> None:
    cases: list[tuple[dict[str, Any], dict[str, Any], str]] = [
        ({}, ADDRESS, "a@b"),
        ({"email": "A@b"}, ADDRESS, "a@b"),
        (ADDRESS, {"email": "c@d"}, "a@b"),
        (ADDRESS, {"email": None}, "a@b"),
        ({}, ADDRESS | {"sub": "other"}, "401"),
        ({"aud": "other"}, ADDRESS, "401"),
        ({"email": "a@b"}, ADDRESS | {"email": "c@d"}, "401"),
        ({"email": "a@b"}, {"email_verified": True, "xms_edov": True}, "401"),
        ({"email_verified": True, "xms_edov": True}, {"email": "a@b"}, "401"),
    ]
    rule = {"client_id": "web", "claims": {"email": "a@b", "team": "ops"}}
    async with trusting(short_tmp_path, **rule) as (member, issuer):
        issuer.serve_browsers()
        for own, more, outcome in cases:
            issuer.answers["/token"] = {"id_token": issuer.jwt(**own), "access_token": "a"}
            issuer.answers["/userinfo"] = {"sub": "job", "team": "ops"} | more
            assert outcome_of(await member.redeem()).split()[0] == outcome, (own, more)


@pytest.mark.long
async def test_failed_user_info_grants_nothing_and_stops_no_matching_id_token(
    short_tmp_path: Path,
) -> None:
    """Source of the first case: users' reports of the error MSIS9921 of AD FS."""
    challenge = 'Bearer error="invalid_token", error_description="MSIS9921: wrong audience"'
    async with trusting(short_tmp_path, client_id="web", claims={"team": "ops"}) as (
        member,
        issuer,
    ):

        def signed(number: int = 0, **claims: Any) -> IssuerReply:
            return IssuerReply(200, issuer.jwt(number, team="ops", **claims).encode())

        issuer.serve_browsers()
        for answer, reason in (
            (IssuerReply(401, headers={"WWW-Authenticate": challenge}), "MSIS9921"),
            (IssuerReply(500, {"sub": "job", "team": "ops"}), "answers 500"),
            (IssuerReply(200, b"<html>"), "not a JSON object"),
            ({"sub": "other", "team": "ops"}, 'its claim sub is "other"'),
            (signed(1, aud="web"), "no key with the id"),
            (signed(aud="other"), 'its audience is "other"'),
            (signed(aud="web", iss="https://other"), 'its issuer is "https://other"'),
        ):
            issuer.answers["/userinfo"] = answer
            issuer.answers["/token"] = {"id_token": issuer.jwt(team="ops"), "access_token": "a"}
            assert outcome_of(await member.redeem()) == "job", reason
            issuer.answers["/token"]["id_token"] = issuer.jwt()
            refusal = outcome_of(await member.redeem())
            assert refusal.startswith("401 ")
            assert "its claim team is missing, and UserInfo has failed" in refusal
            assert reason in refusal
        issuer.answers["/userinfo"] = signed(aud=None, iss=None, exp=None)
        assert outcome_of(await member.redeem()) == "job"


async def test_user_info_replaces_no_claim_of_the_id_token(short_tmp_path: Path) -> None:
    rule = {"client_id": "web", "claims": {"team": "ops"}}
    async with trusting(short_tmp_path, **rule) as (member, issuer):
        issuer.serve_browsers()
        issuer.answers["/token"] = {"id_token": issuer.jwt(sub=4, team="dev"), "access_token": "a"}
        issuer.answers["/userinfo"] = {"sub": "4", "team": "ops"}
        assert outcome_of(await member.redeem()).endswith('"dev", which the rule does not allow')


async def test_error_of_the_token_endpoint_keeps_its_reason(short_tmp_path: Path) -> None:
    async with trusting(short_tmp_path, client_id="web") as (member, issuer):
        issuer.serve_browsers()
        for answer, status, reason in (
            (IssuerReply(400, {"error": "expired", "error_description": None}), 401, "'expired'"),
            (IssuerReply(400, {"error": {"message": "nested"}}), 401, "'nested'"),
            (IssuerReply(401, b"<html>"), 401, "'status 401, and no id_token'"),
            ({"error": "bad_code"}, 401, "'bad_code'"),
            ({"id_token": None}, 401, "'status 200, and no id_token'"),
            (IssuerReply(403, {"id_token": issuer.jwt()}), 401, "'status 403, and no id_token'"),
            (IssuerReply(503, {"error": "busy"}), 503, "answers 503: 'busy'"),
        ):
            issuer.answers["/token"] = answer
            refusal = outcome_of(await member.redeem())
            assert (refusal[:3], refusal.endswith(reason)) == (str(status), True), refusal


async def test_client_without_a_secret_names_itself_in_the_form(short_tmp_path: Path) -> None:
    async with trusting(short_tmp_path, client_id="web") as (member, issuer):
        issuer.serve_browsers()
        issuer.answers[DISCOVERY]["userinfo_endpoint"] = None
        issuer.answers["/token"] = lambda request: (
            {"id_token": issuer.jwt(), "access_token": None}
            if (request.form.get("client_id"), request.headers["Authorization"]) == ("web", None)
            else 401
        )
        assert outcome_of(await member.redeem()) == "job"
