"""Okta, as a stand-in.

Sources: the recorded answers in okta/okta-auth-js, test/support/xhr; Okta's article on claims that
are missing from a thin ID token; users' reports of "Cannot supply multiple client credentials".
"""

import pytest

from tests.http.api.sign_in.providers.conftest import ANA, Following, key_with
from tests.http.api.sign_in.rig import IssuerReply

pytestmark = pytest.mark.long

HOST = "https://example.okta.com"
DOCUMENT = {
    "issuer": HOST,
    "authorization_endpoint": f"{HOST}/oauth2/v1/authorize",
    "token_endpoint": f"{HOST}/oauth2/v1/token",
    "userinfo_endpoint": f"{HOST}/oauth2/v1/userinfo",
    "jwks_uri": f"{HOST}/oauth2/v1/keys",
    "token_endpoint_auth_methods_supported": ["client_secret_basic", "client_secret_post"],
    "code_challenge_methods_supported": ["S256"],
}
THIN = {"sub": "00u1", "ver": 1, "amr": ["pwd"], "idp": "00o1", "preferred_username": ANA}
USER_INFO = {"sub": "00u1", "email": ANA, "email_verified": True, "groups": ["Everyone", "ops"]}
NO_SCOPE = IssuerReply(403, {}, {"WWW-Authenticate": 'Bearer error="insufficient_scope"'})
THROTTLED = IssuerReply(429, {"errorCode": "E0000047", "errorSummary": "Slow", "errorCauses": []})


async def test_client_with_a_secret_gets_the_groups_that_a_thin_token_lacks(
    following: Following,
) -> None:
    async with following("Okta") as okta:
        okta.publish(DOCUMENT, key_with(alg="RS256"))
        assert await okta.redeem(okta.jwt(THIN), USER_INFO) == ANA
        assert "insufficient_scope" in await okta.redeem(okta.jwt(THIN), NO_SCOPE)
        assert "answers 429: 'E0000047 Slow'" in await okta.redeem(THROTTLED)
