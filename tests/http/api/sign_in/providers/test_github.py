"""GitHub Actions, as a stand-in. It has no endpoints for browsers, and so no errors of its own.

Sources: the OpenID Connect reference in github/docs; the discovery document and the keys as Alex
Ellis prints them in "Deploy without credentials with GitHub Actions and OIDC" (2021).
"""

import pytest

from tests.http.api.sign_in.providers.conftest import Following, key_with
from tests.http.api.sign_in.rig import outcome_of

pytestmark = pytest.mark.long

ISSUER = "https://token.actions.githubusercontent.com"
DOCUMENT = {
    "issuer": ISSUER,
    "jwks_uri": f"{ISSUER}/.well-known/jwks",
    "subject_types_supported": ["public", "pairwise"],
    "response_types_supported": ["id_token"],
    "scopes_supported": ["openid"],
}
JOB = {
    "sub": "repo:shop/config:ref:refs/heads/main",
    "repository": "shop/config",
    "repository_id": "123456",
    "ref": "refs/heads/main",
    "event_name": "push",
    "head_ref": "",
}


async def test_only_a_push_to_the_own_repository_signs_in(following: Following) -> None:
    async with following("GitHub Actions", "sign-in.md") as github:
        github.publish(DOCUMENT, key_with(alg="RS256", x5c=["MIID"], x5t="a"))
        assert await github.exchange(github.jwt(JOB)) == JOB["sub"]
        for name, value in (("repository_id", "7"), ("event_name", "pull_request_target")):
            assert f'{name} is "{value}"' in await github.exchange(github.jwt(JOB | {name: value}))
        default = github.jwt(JOB | {"aud": "https://github.com/shop"})
        assert 'its audience is "https://github.com/shop"' in await github.exchange(default)

        claims = {"repository_id": "1"}
        await github.member.add("people", issuer=ISSUER, keys=None, client_id="a", claims=claims)
        terms = await github.member.client.get("/sign-in/people")
        assert "its authorization_endpoint is missing" in outcome_of(terms)
