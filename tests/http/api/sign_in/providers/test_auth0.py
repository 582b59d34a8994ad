"""Auth0, as a stand-in.

Sources: Auth0's pages on the properties of key sets and on custom claims; its forum, for the status
403; its answers as alerta/alerta has recorded them for its tests.
"""

import pytest

from tests.http.api.sign_in.providers.conftest import ANA, Following, key_with
from tests.http.api.sign_in.rig import IssuerReply, outcome_of

pytestmark = pytest.mark.long

ISSUER = "https://example.eu.auth0.com/"
DOCUMENT = {
    "issuer": ISSUER,
    "authorization_endpoint": f"{ISSUER}authorize",
    "token_endpoint": f"{ISSUER}oauth/token",
    "userinfo_endpoint": f"{ISSUER}userinfo",
    "jwks_uri": f"{ISSUER}.well-known/jwks.json",
    "token_endpoint_auth_methods_supported": ["client_secret_basic", "client_secret_post"],
    "id_token_signing_alg_values_supported": ["HS256", "RS256"],
}
PERSON = {
    "sub": "auth0|5c9f",
    "email": ANA,
    "email_verified": True,
    "updated_at": "2019-03-30T06:58:35.256Z",
    "https://example.com/roles": ["ops"],
}
SPENT = IssuerReply(403, {"error": "invalid_grant", "error_description": "Invalid code"})


async def test_person_with_a_custom_claim_signs_in(following: Following) -> None:
    async with following("Auth0") as auth0:
        auth0.publish(DOCUMENT, key_with(x5c=["MIIC"], x5t="a"))  # a tenant can leave out alg
        assert await auth0.redeem(auth0.jwt(PERSON)) == ANA
        refusal = await auth0.redeem(SPENT)
        assert refusal == "401 the issuer refuses the code: 'invalid_grant Invalid code'"

        await auth0.member.add("slashless", issuer=ISSUER[:-1], keys=None, client_id="web")
        terms = await auth0.member.client.get("/sign-in/slashless")
        assert f'it calls itself "{ISSUER}"' in outcome_of(terms)
