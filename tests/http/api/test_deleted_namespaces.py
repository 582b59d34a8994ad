"""Deleted namespaces in the administration API, and what clients see of them."""

import time
from pathlib import Path
from typing import Any

import httpx
import pytest

from kvp2p.core.data.operations import CreateNamespace, DeleteNamespace, Put
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import KEEP_DELETED_S
from tests.http.api.served_api import NAMESPACE, Served, serving_api

ID = NAMESPACE.hex()
ONE = f"/admin/v1/namespaces/{ID}"


def create(served: Served) -> None:
    served.node.apply((CreateNamespace(NAMESPACE, served.identity.account, "settings"),))
    served.node.apply((Put(NAMESPACE, b"k", b"v"),))


async def deleted(served: Served, **headers: str) -> Any:
    answer = await served.client.get("/admin/v1/deleted-namespaces", headers=headers)
    return answer.json()["namespaces"]


def code_of(answer: httpx.Response) -> str:
    return str(answer.json()["error"]["code"])


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["native", "cloudflare"])
async def test_clients_cannot_tell_a_hidden_namespace_from_one_that_is_gone(
    short_tmp_path: Path, protocol: str
) -> None:
    async with serving_api(short_tmp_path) as served:
        create(served)
        client, own = served.client, await served.new_token(permissions=["read"], namespaces=[ID])
        url_token = (await client.post(f"/v1/{ID}?url_token")).json()["token"]
        rest = f"/client/v4/accounts/{served.identity.account.hex()}/storage/kv/namespaces"
        reads = ["/v1", f"/v1/{ID}", "/v1/settings/k", f"/v1/{ID}/k?history", rest, f"{rest}/{ID}"]
        reads += [f"{rest}/{ID}/values/k", f"{rest}/{ID}/keys", "/admin/v1/self"]

        async def answers(*more: tuple[str, str]) -> list[tuple[int, str]]:
            found = [
                await client.request(*request) for request in (*(("GET", x) for x in reads), *more)
            ]
            found.append(await client.get(reads[2], headers={"Authorization": f"Bearer {own}"}))
            no_token = {"Authorization": ""}
            found.append(await client.get(f"/v1/{ID}/k?token={url_token}", headers=no_token))
            return [(response.status_code, response.text) for response in found]

        before = await answers()
        assert {status for status, _ in before} == {200}
        path = "/v1/settings" if protocol == "native" else f"{rest}/{ID}"
        refused = [("GET", f"/v1/{ID}?watch"), ("PUT", f"/v1/{ID}/k"), ("DELETE", path)]
        query = "?recursive" if path.startswith("/v1/") else ""
        assert (await client.delete(path + query)).is_success
        hidden = await answers(*refused)
        assert served.replica.namespaces() == ()
        with pytest.raises(RequestError, match="there is no namespace"):
            served.replica.get(ID, "k")

        assert (await client.post(f"{ONE}/undelete")).json()["title"] == "settings"
        assert await answers() == before
        assert served.replica.get("settings", "k") == b"v"

        assert (await client.delete(ONE)).status_code == 200
        assert await answers(*refused) == hidden
        assert code_of(await client.post(f"{ONE}/undelete")) == "namespace_not_found"


async def test_deleted_namespace_is_listed_with_its_time(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        create(served)
        assert await deleted(served) == []
        began = int(time.time())
        version = (await served.client.delete("/v1/settings?recursive")).headers["KV-Version"]
        (namespace,) = await deleted(served)
        assert began <= namespace.pop("deleted_at") <= time.time()
        assert began <= namespace.pop("kept_until") - KEEP_DELETED_S <= time.time() + 1
        assert namespace == {
            "id": ID,
            "title": "settings",
            "keys": 1,
            "bytes": 50,
            "version": version,
        }
        assert (await served.client.delete(ONE)).json()["id"] == ID
        assert await deleted(served) == []


async def test_only_a_token_that_may_delete_a_namespace_may_undelete_it(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        create(served)
        client = served.client
        await client.put("/v1/other")
        shop = (await client.post("/admin/v1/accounts", json={"name": "shop"})).json()["id"]
        tokens = [
            (await served.new_token(permissions=["read", "write"]), 403),
            (await served.new_token(permissions=["admin"], account=shop), 404),
            (await served.new_token(permissions=["admin"], namespaces=["other"]), 404),
            (await served.new_token(permissions=["admin"], namespaces=[ID]), 200),
        ]
        served.node.apply((DeleteNamespace(NAMESPACE, is_undoable=True),))
        for token, status in tokens:
            headers = {"Authorization": f"Bearer {token}"}
            listed = await client.get("/admin/v1/deleted-namespaces", headers=headers)
            assert (ID in listed.text) == (status == 200)
            assert (await client.post(f"{ONE}/undelete", headers=headers)).status_code == status
            assert (await client.delete(ONE, headers=headers)).status_code == status


async def test_rename_needs_the_right_to_delete_and_revives_no_namespace(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        create(served)
        client = served.client
        await client.put("/v1/other")
        for rights, status in (
            ({"permissions": ["read", "write"]}, 403),
            ({"permissions": ["admin"], "namespaces": ["other"]}, 404),
            ({"permissions": ["admin"], "namespaces": [ID]}, 200),
        ):
            headers = {"Authorization": f"Bearer {await served.new_token(**rights)}"}
            answer = await client.put(f"{ONE}/title", json={"title": "new"}, headers=headers)
            assert answer.status_code == status
        assert (await client.delete("/v1/new?recursive")).is_success
        answer = await client.put(f"{ONE}/title", json={"title": "back"})
        assert code_of(answer) == "namespace_not_found"
        assert [namespace["title"] for namespace in await deleted(served)] == ["new"]


async def test_undelete_rejects_bad_input(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        create(served)
        client = served.client
        assert code_of(await client.post(f"{ONE}/undelete")) == "namespace_not_found"
        await client.delete("/v1/settings?recursive")
        await client.put("/v1/settings")
        for body, code in (
            (b"", "title_taken"),
            (b"[]", "bad_request"),
            (b'{"name":"x"}', "bad_request"),
            (b'{"title":""}', "bad_namespace"),
            (b'{"title":".."}', "bad_namespace"),
        ):
            assert code_of(await client.post(f"{ONE}/undelete", content=body)) == code
        assert code_of(await client.post("/admin/v1/namespaces/x/undelete")) == "bad_request"
        await client.post(f"{ONE}/undelete", json={"title": "old"})
        assert (await client.get("/v1/old/k")).content == b"v"
