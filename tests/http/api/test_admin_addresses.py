"""The setting `admin_addresses`. The client of the rig has the address 127.0.0.1."""

from pathlib import Path

import httpx
import pytest

from tests.http.api.cloudflare_rest.rig import serving_rest
from tests.http.api.token_calls import logged

SETTINGS = {"http.admin_addresses": ["127.0.0.0/8", "!127.0.0.1"]}
ADMIN_REQUESTS = (
    ("GET", "/", "cluster.show"),
    ("GET", "/console/", "cluster.show"),
    ("GET", "/metrics", "cluster.show"),
    ("GET", "/admin/v1/self", "cluster.show"),
    ("POST", "/admin/v1/join-tokens", "join_token.create"),
    ("GET", "/client/v4/user/tokens", "token.list"),
    ("POST", "/client/v4/user/tokens", "token.create"),
    ("DELETE", "/client/v4/user/tokens/1", "token.revoke"),
    ("POST", "/client/v4/accounts", "account.create"),
)


@pytest.mark.slow
async def test_administration_from_another_address_is_refused_and_logged(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path, SETTINGS) as rest:
        forged = {"KV-Client-Address": "127.0.0.2"}
        for method, path, _ in ADMIN_REQUESTS:
            answer = await rest.client.request(method, path, headers=forged)
            assert answer.status_code == 403, path
            assert "from the address 127.0.0.1; see admin_addresses" in answer.text, path
        assert rest.node.submitted == []
        lines = await logged(rest, len(ADMIN_REQUESTS))
        assert [line["operation"] for line in lines] == [name for *_, name in ADMIN_REQUESTS]
        assert {(line["address"], line["token_name"], line["status"]) for line in lines} == {
            ("127.0.0.1", "first admin token", 403)
        }


@pytest.mark.slow
async def test_listed_address_may_administer_and_all_may_use_data(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path, SETTINGS) as rest:
        await rest.result("PUT", f"{rest.here}/bulk", json=[{"key": "k", "value": "v"}])
        await rest.result("POST", rest.namespaces, json={"title": "new"})
        for path in (
            *(f"{rest.here}/values/k", f"{rest.here}/keys", "/healthz", "/kvp2p.js"),
            *("/client/v4/accounts", "/client/v4/memberships", "/client/v4/user/tokens/verify"),
        ):
            assert (await rest.client.get(path)).status_code == 200, path
        async with httpx.AsyncClient(
            base_url=rest.client.base_url,
            headers=rest.client.headers,
            transport=httpx.AsyncHTTPTransport(local_address="127.0.0.2"),
        ) as listed:
            for path in ("/console/", "/admin/v1/tokens", "/client/v4/user/tokens"):
                assert (await listed.get(path)).status_code == 200, path
