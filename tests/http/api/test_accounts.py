"""Accounts in the administration API, and the tokens and namespaces that belong to them."""

from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, refused
from kvp2p.core.ids import AccountId, NamespaceId
from kvp2p.runtime.ipc.messages import LocalOutcome
from tests.http.api.served_api import serving_api

# Two namespaces with the same title, in the cluster's own account and in a new one.
OWN, OTHER = NamespaceId(b"o" * 16), NamespaceId(b"t" * 16)


async def test_token_of_an_account_can_be_restricted_to_namespaces_of_this_account(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        made = await served.client.post("/admin/v1/accounts", json={"name": "shop"})
        assert made.status_code == 201
        account = made.json()["id"]
        listed = (await served.client.get("/admin/v1/accounts")).json()["accounts"]
        assert {account["id"] for account in listed} == {account, served.identity.account.hex()}
        served.node.apply((CreateNamespace(OWN, served.identity.account, "settings"),))
        served.node.apply((CreateNamespace(OTHER, AccountId(bytes.fromhex(account)), "settings"),))
        fields = {"name": "t", "permissions": ["read"], "account": account}
        answer = await served.client.post(
            "/admin/v1/tokens", json={**fields, "namespaces": ["settings"]}
        )
        assert answer.json()["namespaces"] == [OTHER.hex()]
        answer = await served.client.post(
            "/admin/v1/tokens", json={**fields, "namespaces": [OWN.hex()]}
        )
        assert answer.json()["error"]["code"] == "namespace_not_found"


async def test_only_an_admin_of_the_cluster_may_create_accounts(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        other = (await served.client.post("/admin/v1/accounts", json={"name": "shop"})).json()["id"]
        for token in (
            await served.new_token(permissions=["admin"], account=other),
            await served.new_token(permissions=["read", "write"]),
        ):
            headers = {"Authorization": f"Bearer {token}"}
            answer = await served.client.post(
                "/admin/v1/accounts", json={"name": "x"}, headers=headers
            )
            assert answer.status_code == 403


@pytest.mark.slow
async def test_account_with_an_invalid_name_or_without_a_leader_is_not_created(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        for name in ("", "x" * 129, "a\nb", None, 5):
            answer = await served.client.post("/admin/v1/accounts", json={"name": name})
            assert (answer.status_code, answer.json()["error"]["code"]) == (400, "bad_request"), (
                name
            )
        served.node.script = lambda message: LocalOutcome(
            message.request, refused("no_leader", "no node leads")
        )
        assert (
            await served.client.post("/admin/v1/accounts", json={"name": "x"})
        ).status_code == 503
