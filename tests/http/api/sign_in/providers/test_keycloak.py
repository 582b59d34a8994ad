"""Keycloak, as a stand-in.

Sources: OIDCWellKnownProvider and UserInfoEndpoint in keycloak/keycloak; its answers as
alerta/alerta has recorded them for its tests; key sets that its users have published.
"""

from tests.http.api.sign_in.providers.conftest import ANA, Following, key_with
from tests.http.api.sign_in.rig import IssuerReply

ISSUER = "https://keycloak.example.com/realms/shop"
DOCUMENT = {
    "issuer": ISSUER,
    "authorization_endpoint": f"{ISSUER}/protocol/openid-connect/auth",
    "token_endpoint": f"{ISSUER}/protocol/openid-connect/token",
    "userinfo_endpoint": f"{ISSUER}/protocol/openid-connect/userinfo",
    "jwks_uri": f"{ISSUER}/protocol/openid-connect/certs",
    "token_endpoint_auth_methods_supported": ["private_key_jwt", "client_secret_basic"],
    "authorization_response_iss_parameter_supported": True,
    "mtls_endpoint_aliases": {"token_endpoint": f"{ISSUER}/protocol/openid-connect/token"},
}
PERSON = {"sub": "89d7263a", "email": ANA, "email_verified": True}
ID_TOKEN = PERSON | {"typ": "ID", "azp": "kvp2p", "nbf": 0}
ROLES = {"roles": ["offline_access", "ops"]}
EXPIRED = IssuerReply(401, {"error": "invalid_token", "error_description": "Session expired"})


async def test_roles_come_from_the_id_token_or_from_signed_user_info(following: Following) -> None:
    async with following("Keycloak") as keycloak:
        keycloak.publish(DOCUMENT, key_with(1, use="enc", alg="RSA-OAEP"), key_with(alg="RS256"))
        whole, thin = keycloak.jwt(ID_TOKEN | ROLES), keycloak.jwt(ID_TOKEN)
        signed = keycloak.jwt(PERSON | ROLES | {"exp": None, "iat": None}).encode()
        assert await keycloak.redeem(whole, iss=ISSUER) == ANA
        assert await keycloak.redeem(thin, IssuerReply(200, signed), iss=ISSUER) == ANA
        assert "Session expired" in await keycloak.redeem(thin, EXPIRED, iss=ISSUER)
        assert "the field iss is missing" in await keycloak.redeem(whole)
        assert 'has the use "enc"' in await keycloak.exchange(keycloak.jwt(ID_TOKEN | ROLES, 1))
        of_wiki = PERSON | ROLES | {"typ": "Bearer", "azp": "wiki", "aud": ["kvp2p", "account"]}
        assert 'its claim azp is "wiki"' in await keycloak.exchange(keycloak.jwt(of_wiki))
