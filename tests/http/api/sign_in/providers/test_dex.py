"""Dex, as a stand-in.

Source: dexidp/dex, the folders discovery, grants, signer and tokens in server.
"""

import pytest

from tests.http.api.sign_in.providers.conftest import ANA, Following, key_with
from tests.http.api.sign_in.rig import IssuerReply, outcome_of

pytestmark = pytest.mark.long

ISSUER = "https://dex.example.com/dex"
DOCUMENT = {
    "issuer": ISSUER,
    "authorization_endpoint": f"{ISSUER}/auth",
    "token_endpoint": f"{ISSUER}/token",
    "userinfo_endpoint": f"{ISSUER}/userinfo",
    "jwks_uri": f"{ISSUER}/keys",
    "token_endpoint_auth_methods_supported": ["client_secret_basic", "client_secret_post"],
}
PERSON = {
    "sub": "CgNhbmESBGxkYXA",
    "email": ANA,
    "email_verified": True,
    "groups": ["ops"],
    "federated_claims": {"connector_id": "ldap", "user_id": "ana"},
}
SPENT = IssuerReply(400, {"error": "invalid_grant", "error_description": "Expired code"})


async def test_token_of_another_client_needs_a_rule_that_names_it(following: Following) -> None:
    async with following("Dex") as dex:
        dex.publish(DOCUMENT, key_with(alg="RS256"), key_with(1, alg="RS256"))
        assert await dex.redeem(dex.jwt(PERSON)) == ANA
        assert "'invalid_grant Expired code'" in await dex.redeem(SPENT)

        of_peer = dex.jwt(PERSON | {"aud": ["kvp2p", "peer"], "azp": "peer"})
        assert 'its claim azp is "peer"' in await dex.exchange(of_peer)
        claims = {"groups": "ops", "azp": "peer"}
        await dex.member.add("peer", issuer=ISSUER, keys=None, client_id="kvp2p", claims=claims)
        assert outcome_of(await dex.member.exchange(of_peer, "peer")) == ANA
