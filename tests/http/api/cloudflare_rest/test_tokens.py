"""Tokens with Cloudflare's policies. They permit exactly what the policies allow."""

from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.data.operations import CreateNamespace
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.ids import NamespaceId
from kvp2p.http.api.cloudflare_rest.tokens import (
    ACCOUNT_RESOURCE,
    ADMIN_GROUP,
    EVALUATE_GROUP,
    METRICS_GROUP,
    NAMESPACE_RESOURCE,
    READ_GROUP,
    WRITE_GROUP,
)
from tests.http.api.cloudflare_rest.rig import NAMESPACE, USER_TOKENS, Rest, policy, serving_rest

OTHER = NamespaceId(b"\x08" * 16)


async def bearer(rest: Rest, *policies: dict[str, Any], **fields: Any) -> dict[str, str]:
    made = await rest.result(
        "POST", USER_TOKENS, json={"name": "t", "policies": policies, **fields}
    )
    return {"Authorization": f"Bearer {made['value']}"}


@pytest.mark.slow
async def test_permission_groups_permit_reading_writing_or_administration(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        rest.put(b"k", b"v")
        whole = ACCOUNT_RESOURCE + rest.account.hex()
        groups = await rest.result("GET", f"{USER_TOKENS}/permission_groups")
        assert {group["id"] for group in groups} == {
            READ_GROUP,
            WRITE_GROUP,
            ADMIN_GROUP,
            EVALUATE_GROUP,
            METRICS_GROUP,
        }
        for group, allowed in (
            (READ_GROUP, (200, 403, 403)),
            (WRITE_GROUP, (200, 200, 403)),
            (ADMIN_GROUP, (200, 200, 200)),
        ):
            headers = await bearer(rest, policy(group, whole))
            value = f"{rest.here}/values/k"
            got = await rest.client.get(value, headers=headers)
            put = await rest.client.put(value, content=b"v", headers=headers)
            tokens = await rest.client.get(USER_TOKENS, headers=headers)
            assert (got.status_code, put.status_code, tokens.status_code) == allowed, group


async def test_token_for_one_namespace_sees_no_other_namespace(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        rest.writer.write(CreateNamespace(OTHER, rest.account, "other"))
        headers = await bearer(rest, policy(WRITE_GROUP, NAMESPACE_RESOURCE + NAMESPACE.hex()))
        assert [
            namespace["id"]
            for namespace in await rest.result("GET", rest.namespaces, headers=headers)
        ] == [NAMESPACE.hex()]
        assert (await rest.refusal("GET", f"{rest.namespaces}/{OTHER.hex()}", headers=headers))[
            0
        ] == 404


async def test_each_policy_holds_for_its_own_resources(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        rest.writer.write(CreateNamespace(OTHER, rest.account, "other"))
        policies = [
            policy(READ_GROUP, ACCOUNT_RESOURCE + rest.account.hex()),
            policy(WRITE_GROUP, NAMESPACE_RESOURCE + OTHER.hex()),
        ]
        for _ in range(2):  # the second time with the policies that the first token shows
            made = await rest.result("POST", USER_TOKENS, json={"name": "t", "policies": policies})
            headers = {"Authorization": f"Bearer {made['value']}"}
            for namespace, status in ((NAMESPACE, 403), (OTHER, 200)):
                here = f"{rest.namespaces}/{namespace.hex()}"
                put = await rest.client.put(f"{here}/values/k", content=b"v", headers=headers)
                listed = await rest.client.get(f"{here}/keys", headers=headers)
                assert (put.status_code, listed.status_code) == (status, 200)
            policies = made["policies"]


async def test_token_works_until_it_is_deleted_and_lists_hide_its_text(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        whole = ACCOUNT_RESOURCE + rest.account.hex()
        fields = {
            "name": "t",
            "policies": [policy(READ_GROUP, whole)],
            "expires_on": "2100-01-01T00:00:00Z",
        }
        here = f"/client/v4/accounts/{rest.account.hex()}/tokens"
        made = await rest.result("POST", here, json=fields)
        headers = {"Authorization": f"Bearer {made.pop('value')}"}
        assert made["expires_on"] == "2100-01-01T00:00:00Z"
        assert made in await rest.result("GET", here)
        assert await rest.result("GET", f"{here}/{made['id']}") == made
        assert (await rest.result("GET", f"{here}/verify", headers=headers))["status"] == "active"
        assert await rest.result("DELETE", f"{here}/{made['id']}") == {"id": made["id"]}
        assert (await rest.refusal("GET", f"{here}/verify", headers=headers))[0] == 401
        assert (await rest.refusal("DELETE", f"{here}/{made['id']}"))[0] == 404


async def test_expiry_after_the_year_9999_is_shown_as_the_end_of_that_year(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        rest.writer.add_token(
            "old", Permission.READ, account=rest.account, expires_at=999_999_999_999
        )
        token = await rest.result(
            "GET", f"{USER_TOKENS}/verify", headers={"Authorization": "Bearer old"}
        )
        assert token["expires_on"] == "9999-12-31T23:59:59Z"


async def test_last_admin_token_of_the_cluster_cannot_be_deleted(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        token_id = (await rest.result("GET", f"{USER_TOKENS}/verify"))["id"]
        assert (await rest.refusal("DELETE", f"{USER_TOKENS}/{token_id}"))[0] == 409


@pytest.mark.slow
async def test_policies_that_a_token_cannot_express_are_rejected(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        whole, single = ACCOUNT_RESOURCE + rest.account.hex(), NAMESPACE_RESOURCE + NAMESPACE.hex()
        good = policy(READ_GROUP, whole)
        rejected: list[dict[str, Any]] = [
            {"policies": []},
            {"policies": [5]},
            {"policies": [policy(READ_GROUP)]},
            {"policies": [policy(READ_GROUP, ACCOUNT_RESOURCE + "0" * 32)]},
            {"policies": [policy("0" * 32, whole)]},
            {"policies": [policy(READ_GROUP, whole, effect="deny")]},
            {"policies": [policy(READ_GROUP, whole, permission_groups=[])]},
            {"policies": [policy(READ_GROUP, whole, resources={whole: {"x": "*"}})]},
            {"policies": [good, policy(ADMIN_GROUP, single)]},
            {"policies": [good], "condition": {"request_ip": {"in": ["127.0.0.1/8"]}}},
            {"policies": [good], "condition": {"request_ip": {"on": ["127.0.0.1"]}}},
            {"policies": [good], "condition": {"request_ip": {"in": "127.0.0.1"}}},
            {"policies": [good], "condition": {"country": {"in": ["NZ"]}}},
            {"policies": [good], "condition": ["127.0.0.1"]},
            {"policies": [good], "not_before": "2100-01-01T00:00:00Z"},
            {"policies": [good], "status": "disabled"},
            {"policies": [good], "requests_per_second": 5},
            {"policies": [good], "expires_on": "2000-01-01T00:00:00Z"},
            {"policies": [good], "expires_on": "soon"},
            {"policies": [good], "expires_on": "2100-01-01T00:00:00"},
            {"policies": [good], "name": ""},
        ]
        for fields in rejected:
            assert (await rest.refusal("POST", USER_TOKENS, json={"name": "t", **fields}))[
                0
            ] == 400, fields
