"""Google, as a stand-in.

Sources: Google's OpenID Connect API Reference; Google's answers as alerta/alerta has recorded them
for its tests. The error and the keys are from users' reports to googleapis/signet and
joken-elixir/joken_jwks.
"""

import pytest

from tests.http.api.sign_in.providers.conftest import ANA, Following, key_with
from tests.http.api.sign_in.rig import IssuerReply

pytestmark = pytest.mark.long

ISSUER = "https://accounts.google.com"
DOCUMENT = {
    "issuer": ISSUER,
    "authorization_endpoint": f"{ISSUER}/o/oauth2/v2/auth",
    "token_endpoint": "https://oauth2.googleapis.com/token",
    "userinfo_endpoint": "https://openidconnect.googleapis.com/v1/userinfo",
    "jwks_uri": "https://www.googleapis.com/oauth2/v3/certs",
    "token_endpoint_auth_methods_supported": ["client_secret_post", "client_secret_basic"],
    "authorization_response_iss_parameter_supported": True,
}
STRANGER = {"sub": "104004764824066350000", "email": ANA, "email_verified": True}


async def test_only_a_person_of_the_domain_signs_in(following: Following) -> None:
    async with following("Google") as google:
        google.publish(DOCUMENT, key_with(1, alg="RS256"), key_with(alg="RS256"))
        person = STRANGER | {"hd": "example.com", "azp": google.rule["client_id"]}
        for name in (ISSUER, "accounts.google.com"):
            assert await google.redeem(google.jwt(person | {"iss": name}), iss=ISSUER) == ANA
        refusal = await google.redeem(google.jwt(STRANGER), STRANGER, iss=ISSUER)
        assert refusal.endswith("its claim hd is missing")
        error = IssuerReply(400, {"error": "invalid_grant", "error_description": "Bad Request"})
        assert "'invalid_grant Bad Request'" in await google.redeem(error, iss=ISSUER)
