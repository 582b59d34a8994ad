"""Who adds a trust rule, what it inherits, and what ends with it."""

import json
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

from jwt.algorithms import RSAAlgorithm
from msgspec import structs

from kvp2p.core.data.system_rows import Permission
from kvp2p.http.api.admin import revocation
from kvp2p.runtime.tokens.token_check import _no_right
from tests.core.data.samples import token as example_token
from tests.http.api.sign_in.rig import AUDIENCE, TRUST, bearer, code_of, running_member, signer

ADMIN: dict[str, Any] = {"permissions": ["admin"], "namespaces": None}
GITHUB = "https://token.actions.githubusercontent.com"


async def test_unsafe_or_useless_rule_is_refused(short_tmp_path: Path) -> None:
    private = json.dumps({"keys": [RSAAlgorithm.to_jwk(signer().key, as_dict=True)]})
    invalid: list[tuple[dict[str, Any], str]] = [
        ({"claims": {}}, "each caller"),
        ({"claims": {"aud": AUDIENCE}}, "each caller"),
        ({"issuer": GITHUB, "claims": {"repository": "a/b"}}, "repository_id"),
        ({"issuer": f"{GITHUB}/enterprise"}, "repository_id"),
        ({"issuer": "http://127.0.0.1", "keys": None}, "https://"),
        ({"keys": private}, "secret key"),
        ({"keys": '{"keys": [{"kty": "RSA"}]}'}, "has no key"),
        ({"keys": "[]"}, "not a JSON object"),
        ({"issuer_ca": "/etc/passwd"}, "PEM"),
        ({"client_secret": "s"}, "need a client id"),
        ({"client_id": "a", "scope": "email"}, "openid"),
        ({"permissions": ["write"], "write_prefixes": {"word": ["a/"]}}, "may not write"),
        ({"permissions": ["admin"], "prefixes": ["a/"]}, "cannot be limited"),
    ]
    async with running_member(short_tmp_path) as member:
        for fields, advice in invalid:
            response = await member.add(**fields)
            assert (response.status_code, advice in response.text) == (400, True), fields
        assert code_of(await member.add(issuer=GITHUB, claims={"repository_id": "1"})) == "ok"
        assert code_of(await member.add()) == "rule_exists"


async def test_only_an_admin_of_the_whole_cluster_adds_a_rule(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        account = (await member.client.post("/admin/v1/accounts", json={"name": "a"})).json()["id"]
        for fields in ({"account": account}, {"namespaces": ["words"]}):
            token = (await member.create_token("", **fields)).json()["token"]
            assert code_of(await member.add(token=token)) == "forbidden"


async def test_audience_defaults_to_the_cluster_and_no_secret_is_shown(
    short_tmp_path: Path,
) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add(audience=None)
        added = await member.add("staff", audience=None, client_id="web", client_secret="hush")
        assert added.json()["audience"] == "web"
        cluster_id = (await member.client.get("/healthz")).json()["cluster_id"]
        assert (await member.client.get("/sign-in/ci")).json()["audience"] == cluster_id
        assert (await member.client.get("/sign-in")).json() == {"rules": ["staff"]}
        assert code_of(await member.exchange()) == "sign_in_refused"
        await member.sign_in(signer().sign(cluster_id))
        listed = await member.client.get(TRUST)
        assert [rule["live_tokens"] for rule in listed.json()["rules"]] == [1, 0]
        tokens = await member.client.get("/admin/v1/tokens")
        assert [token["name"] for token in tokens.json()["tokens"]][2:] == ["ci: job"]
    assert "hush" not in added.text + listed.text + (short_tmp_path / "n1/audit.log").read_text()


async def test_rule_inherits_from_its_creator_and_goes_with_its_children(
    short_tmp_path: Path,
) -> None:
    limits = {
        "expires_at": int(time.time()) + 600,
        "requests_per_second": 900,
        "addresses": ["127.0.0.0/8"],
    }
    async with running_member(short_tmp_path) as member:
        creator = (await member.create_token("", **limits)).json()
        await member.add(token=creator["token"])
        token = await member.sign_in()
        assert limits.items() <= (await member.described(token) or {}).items()
        path = f"/admin/v1/tokens/{creator['id']}"
        await member.client.delete(path)
        await member.sign_in()
        access = await member.client.get(f"/admin/v1/access?granted_by={creator['id']}")
        assert [grant["end_command"] for grant in access.json()["grants"]] == [
            "kvp2p trust remove ci"
        ]
        await member.client.delete(f"{path}?with_children=true")
        assert (await member.described(token), code_of(await member.exchange())) == (
            None,
            "rule_not_found",
        )
        assert (await member.client.get(TRUST)).json()["rules"] == []
        assert code_of(await member.add()) == "ok"


async def test_all_that_a_signed_in_admin_creates_ends_with_its_rule(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add(**ADMIN)
        admin = await member.sign_in()
        longer = await member.create_token(admin, expires_at=int(time.time()) + 7_200)
        assert code_of(longer) == "bad_request"
        child = (await member.create_token(admin)).json()
        assert (child["subject"], child["expires_at"] <= time.time() + 3_600) == ("job", True)
        await member.add("nested", admin, **ADMIN)
        nested = await member.sign_in(rule="nested")
        assert (await member.described(nested) or {})["expires_at"] == child["expires_at"]
        assert (await member.client.delete(f"{TRUST}/ci", headers=bearer(admin))).is_success
        for token in (admin, child["token"], nested):
            assert await member.described(token) is None
        for rule in ("ci", "nested"):
            assert code_of(await member.exchange(rule=rule)) == "rule_not_found"


async def test_revoked_signed_in_token_takes_its_children_along(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add(**ADMIN)
        first, second = (await member.exchange()).json(), await member.sign_in()
        child = (await member.create_token(first["access_token"])).json()["token"]
        await member.client.delete(f"/admin/v1/tokens/{first['id']}")
        assert await member.described(child) is None
        assert await member.described(second) is not None


async def test_signed_in_admin_cannot_make_its_rights_last(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        rule = (await member.add(**ADMIN)).json()
        admin = bearer(await member.sign_in())
        own = await member.described(member.rest.token) or {}
        revoked = await member.client.delete(f"/admin/v1/tokens/{own['id']}", headers=admin)
        assert code_of(revoked) == "last_admin_token"
        soon = int(time.time()) + 600
        for fields in ({}, {"expires_at": soon}):
            other = (await member.create_token("", permissions=["read"], **fields)).json()
            path = f"/admin/v1/tokens/{other['id']}/grant"
            granted = await member.client.post(path, json={"permissions": ["admin"]}, headers=admin)
            assert code_of(granted) == "forbidden"
        keys = {"keys": signer(1).key_set}
        changed = await member.client.put(f"{TRUST}/ci/keys", json=keys, headers=admin)
        assert code_of(changed) == "forbidden"
        path = f"/admin/v1/tokens/{rule['id']}/grant"
        assert code_of(await member.client.post(path, json=ADMIN)) == "token_not_found"


async def test_new_keys_of_a_rule_keep_its_tokens(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add()
        token = await member.sign_in()
        await member.client.put(f"{TRUST}/ci/keys", json={"keys": signer(1).key_set})
        assert code_of(await member.exchange()) == "sign_in_refused"
        await member.sign_in(signer(1).sign(AUDIENCE))
        assert await member.described(token) is not None


async def test_write_of_a_new_token_names_the_anchor_of_its_rule(short_tmp_path: Path) -> None:
    """So the leader refuses it if the rule was removed meanwhile."""
    async with running_member(short_tmp_path) as member:
        rule = (await member.add()).json()
        await member.sign_in()
        (carried,) = member.rest.node.submitted[-1].tokens
        assert carried.hex().startswith(rule["id"])


async def test_signed_in_token_revokes_itself_and_no_other(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:

        async def revoke(token: str, by: str) -> str:
            found = await member.described(token)
            assert found is not None
            path = f"/admin/v1/tokens/{found['id']}"
            return code_of(await member.client.delete(path, headers=bearer(by)))

        await member.add()
        first, second = await member.sign_in(), await member.sign_in()
        lasting = (await member.create_token(permissions=["read"])).json()["token"]
        assert await revoke(lasting, by=lasting) == "forbidden"
        assert await revoke(second, by=first) == "forbidden"
        assert await revoke(first, by=first) == "ok"
        assert await member.described(first) is None
        assert await member.described(second) is not None


async def test_signed_in_token_gains_no_rights(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add()
        token = await member.described(await member.sign_in()) or {}
        granted = await member.client.post(f"/admin/v1/tokens/{token['id']}/grant", json=ADMIN)
        assert code_of(granted) == "forbidden"


async def test_interrupted_removal_can_be_repeated_after_another_rule_was_added(
    short_tmp_path: Path,
) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add()
        token = await member.sign_in()
        with (
            patch.object(revocation, "_REVOKED_PER_WRITE", 1),
            patch.object(revocation.Revocation, "_revoke_the_rest", return_value=False),
        ):
            assert "trust remove ci" in (await member.client.delete(f"{TRUST}/ci")).text
        assert code_of(await member.add("other")) == "ok"
        assert code_of(await member.add()) == "rule_exists"
        assert code_of(await member.client.delete(f"{TRUST}/ci")) == "ok"
        assert await member.described(token) is None


async def test_rule_of_a_signed_in_admin_cannot_hide_its_creator(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        await member.add(**ADMIN)
        await member.add("forged", await member.sign_in(), claims={"sub": "ana"})
        token = await member.sign_in(signer().sign(AUDIENCE, sub="ana"), "forged")
        assert (await member.described(token) or {})["subject"] == "job as ana"


async def test_write_prefix_may_be_for_one_namespace_of_a_pattern(short_tmp_path: Path) -> None:
    async with running_member(short_tmp_path) as member:
        rights: dict[str, Any] = {"permissions": ["write"], "write_prefixes": {"words": ["a/"]}}
        assert code_of(await member.add(namespaces=["x*"], **rights)) == "bad_request"
        assert code_of(await member.add(namespaces=["*"], **rights)) == "ok"
        own = bearer(await member.sign_in())
        for key, code in (("a/1", "ok"), ("b/1", "forbidden")):
            assert code_of(await member.client.put(f"/v1/words/{key}", headers=own)) == code


def test_edge_advises_a_grant_only_for_a_lasting_token() -> None:
    lasting = example_token(Permission.READ)
    assert "token grant" in _no_right(lasting, "menu").message
    signed_in = _no_right(structs.replace(lasting, rule="ci", subject="job"), "menu").message
    assert signed_in.endswith("sign in again, or check the trust rule ci")
