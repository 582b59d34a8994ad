"""Accounts, memberships and the user in Cloudflare's REST API."""

from pathlib import Path

from kvp2p.http.api.cloudflare_rest.tokens import ACCOUNT_RESOURCE, ADMIN_GROUP
from tests.http.api.cloudflare_rest.rig import Rest, serving_rest

V4 = "/client/v4"


async def admin_of(rest: Rest, account: str) -> dict[str, str]:
    """Create an admin token for an account. Return the headers that contain it."""
    policy = {
        "effect": "allow",
        "permission_groups": [{"id": ADMIN_GROUP}],
        "resources": {ACCOUNT_RESOURCE + account: "*"},
    }
    made = await rest.result(
        "POST", f"{V4}/accounts/{account}/tokens", json={"name": "a", "policies": [policy]}
    )
    return {"Authorization": f"Bearer {made['value']}"}


async def test_lists_of_accounts_end_with_an_empty_page(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for path in ("accounts", "memberships"):
            envelope = await rest.envelope("GET", f"{V4}/{path}?page=1")
            assert [entry.get("account", entry)["id"] for entry in envelope["result"]] == [
                rest.account.hex()
            ]
            assert envelope["result_info"]["total_count"] == 1
            assert await rest.result("GET", f"{V4}/{path}?page=2") == []


async def test_new_account_is_visible_to_its_own_admin_and_the_admin_of_the_cluster(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        made = await rest.result("POST", f"{V4}/accounts", json={"name": "shop"})
        assert await rest.result("GET", f"{V4}/accounts/{made['id']}") == made
        assert len(await rest.result("GET", f"{V4}/accounts")) == 2
        # wrangler fails if several accounts are both in /accounts and in /memberships.
        assert len(await rest.result("GET", f"{V4}/memberships")) == 1
        other_admin = await admin_of(rest, made["id"])
        assert await rest.result("GET", f"{V4}/accounts", headers=other_admin) == [made]
        own = f"{V4}/accounts/{rest.account.hex()}"
        assert (await rest.refusal("GET", own, headers=other_admin))[:2] == (403, 10000)
        error = await rest.refusal(
            "POST", f"{V4}/accounts", headers=other_admin, json={"name": "x"}
        )
        assert error[:2] == (403, 10000)
        created = await rest.result(
            "POST",
            f"{V4}/accounts/{made['id']}/storage/kv/namespaces",
            headers=other_admin,
            json={"title": "words"},
        )
        assert created["title"] == "words", "two accounts may use the same title"


async def test_user_describes_the_token(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        verified = await rest.result("GET", f"{V4}/user/tokens/verify")
        user = await rest.result("GET", f"{V4}/user")
        assert (verified["status"], user["id"]) == ("active", verified["id"])
        assert user["email"].endswith("@kvp2p.invalid")
