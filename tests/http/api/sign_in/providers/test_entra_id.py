"""Entra ID, as a stand-in.

Source: MicrosoftDocs/entra-docs, docs/identity-platform: v2-protocols-oidc, access-tokens,
id-token-claims-reference, userinfo and v2-oauth2-auth-code-flow.
"""

import pytest

from tests.http.api.sign_in.providers.conftest import ANA, Following, key_with
from tests.http.api.sign_in.rig import IssuerReply

pytestmark = pytest.mark.long

HOST = "https://login.microsoftonline.com"
TENANT = "aaaabbbb-0000-cccc-1111-dddd2222eeee"
PERSONAL = "9188040d-6c67-4c5b-b112-36a304b66dad"
DOCUMENT = {
    "issuer": f"{HOST}/{TENANT}/v2.0",
    "authorization_endpoint": f"{HOST}/{TENANT}/oauth2/v2.0/authorize",
    "token_endpoint": f"{HOST}/{TENANT}/oauth2/v2.0/token",
    "token_endpoint_auth_methods_supported": ["client_secret_post", "private_key_jwt"],
    "jwks_uri": f"{HOST}/{TENANT}/discovery/v2.0/keys",
    "userinfo_endpoint": "https://graph.microsoft.com/oidc/userinfo",
    "subject_types_supported": ["pairwise"],
}
PERSON = {"sub": "pairwise", "tid": TENANT, "ver": "2.0", "email": ANA, "roles": ["ops"]}
USER_INFO = {"sub": "pairwise", "name": "Ana", "email": ANA}
ERROR = {
    "error": "invalid_scope",
    "error_description": f"AADSTS70011: {'a long text ' * 20}\r\nTrace ID: 0000aaaa",
    "error_codes": [70011],
}


async def test_person_with_a_role_signs_in(following: Following) -> None:
    async with following("Entra ID") as entra:
        entra.publish(
            DOCUMENT,
            key_with(x5t="a", x5c=["MIID"], issuer=f"{HOST}/{{tenantid}}/v2.0"),
            key_with(1, x5t="b", x5c=["MIID"], issuer=f"{HOST}/{PERSONAL}/v2.0"),
        )
        assert await entra.redeem(entra.jwt(PERSON), USER_INFO) == f"unverified:{ANA}"
        assert await entra.redeem(entra.jwt(PERSON | {"xms_edov": True}), USER_INFO) == ANA
        assert "is only for the issuer" in await entra.redeem(entra.jwt(PERSON, 1))
        foreign = entra.jwt(PERSON | {"iss": f"{HOST}/{PERSONAL}/v2.0"})
        assert "its issuer is" in await entra.exchange(foreign)
        refusal = await entra.redeem(IssuerReply(400, ERROR))
        assert "invalid_scope AADSTS70011" in refusal
        assert "Trace ID: 0000aaaa" in refusal

        await entra.member.add(
            "group",
            issuer=entra.issuer,
            audience=None,
            keys=None,
            claims={"groups": "1"},
            client_id=entra.rule["client_id"],
        )
        for overage in ({"_claim_names": {"groups": "src1"}}, {"hasgroups": True}):
            response = await entra.member.exchange(entra.jwt(PERSON | overage), "group")
            assert (response.status_code, "over 200 groups" in response.text) == (401, True)
