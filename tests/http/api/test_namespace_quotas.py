"""The routes for the quota of a namespace."""

from pathlib import Path

from tests.http.api.cloudflare_rest.rig import NAMESPACE, TITLE, serving_rest
from tests.http.api.sign_in.rig import bearer, code_of
from tests.http.api.token_calls import new_token

QUOTA = f"/admin/v1/namespaces/{NAMESPACE.hex()}/quota"


async def test_request_changes_only_the_limits_that_it_names(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        rest.put(b"k", b"v")
        for body, quota, code in (
            ({"keys": 1}, {"bytes": None, "keys": 1}, "quota_exceeded"),
            ({"bytes": 100}, {"bytes": 100, "keys": 1}, "quota_exceeded"),
            ({"keys": None}, {"bytes": 100, "keys": None}, "ok"),
        ):
            changed = (await rest.client.put(QUOTA, json=body)).json()
            assert (changed["quota"], changed["usage"]) == (quota, {"bytes": 50, "keys": 1})
            assert (await rest.client.get(QUOTA)).json() == changed
            assert code_of(await rest.client.put("/v1/words/l", content=b"v")) == code
        invalid: list[object] = [{}, {"keys": -1}, {"tokens": 1}]
        for wrong in invalid:
            assert (await rest.client.put(QUOTA, json=wrong)).status_code == 400


async def test_admin_of_a_namespace_sees_its_quota_but_cannot_raise_it(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        account = (await rest.client.post("/admin/v1/accounts", json={"name": "b"})).json()["id"]
        for token, codes in (
            (await new_token(rest, "admin", namespaces=[TITLE]), ["ok", "forbidden"]),
            (await new_token(rest, "read", "write"), ["forbidden"] * 2),
            (await new_token(rest, "admin", account=account), ["namespace_not_found"] * 2),
        ):
            shown = await rest.client.get(QUOTA, headers=bearer(token))
            changed = await rest.client.put(QUOTA, json={"keys": 5}, headers=bearer(token))
            assert [code_of(shown), code_of(changed)] == codes
