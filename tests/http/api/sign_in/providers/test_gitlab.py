"""gitlab.com, as a stand-in.

Sources: in gitlabhq/gitlabhq, the page id_token_authentication, JwksController and the requests of
openid_connect_spec; its answers as alerta/alerta has recorded them for its tests.
"""

import pytest

from tests.http.api.sign_in.providers.conftest import ANA, SECRET, Following, key_with
from tests.http.api.sign_in.rig import IssuerReply

pytestmark = pytest.mark.long

ISSUER = "https://gitlab.com"
DOCUMENT = {
    "issuer": ISSUER,
    "authorization_endpoint": f"{ISSUER}/oauth/authorize",
    "token_endpoint": f"{ISSUER}/oauth/token",
    "userinfo_endpoint": f"{ISSUER}/oauth/userinfo",
    "jwks_uri": f"{ISSUER}/oauth/discovery/keys",
    "token_endpoint_auth_methods_supported": ["client_secret_basic", "client_secret_post"],
}
JOB = {
    "sub": "project_path:shop/config:ref_type:branch:ref:main",
    "namespace_id": "72",
    "project_id": "20",
    "project_path": "shop/config",
    "ref": "main",
    "ref_type": "branch",
    "ref_protected": "true",
    "runner_id": 1,
}
PERSON = {"sub": "1565", "email": ANA, "email_verified": True}


async def test_only_the_own_project_and_group_sign_in(following: Following) -> None:
    async with following("GitLab") as gitlab:
        gitlab.publish(DOCUMENT, key_with(alg="RS256"))
        assert await gitlab.exchange(gitlab.jwt(JOB)) == JOB["sub"]
        for name, value in (("project_id", "21"), ("ref_type", "tag")):
            assert f'{name} is "{value}"' in await gitlab.exchange(gitlab.jwt(JOB | {name: value}))
        open_rule = await gitlab.member.add("open", issuer=ISSUER, claims={"ref": "main"})
        assert (open_rule.status_code, "project_id" in open_rule.text) == (400, True)

        client = {"client_id": "app", "client_secret": SECRET, "audience": None, "keys": None}
        added = await gitlab.member.add("staff", issuer=ISSUER, claims={"groups": "shop"}, **client)
        gitlab.rule = added.json()
        id_token = gitlab.jwt(PERSON | {"groups_direct": ["shop"]})
        assert await gitlab.redeem(id_token, PERSON | {"groups": ["shop", "shop/web"]}) == ANA
        assert "answers 403" in await gitlab.redeem(id_token, IssuerReply(403))
        assert "answers 302" in await gitlab.redeem(IssuerReply(302))  # for a blocked person
