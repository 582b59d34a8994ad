"""Tokens for some prefixes, and tokens for the metrics. On every route."""

import json
from pathlib import Path

import pytest

from kvp2p.core.data.operations import Put
from kvp2p.core.limits import KEY_BYTES_MAX, TOKEN_PREFIXES_MAX
from kvp2p.http.api.cloudflare_rest.tokens import ACCOUNT_RESOURCE, METRICS_GROUP, READ_GROUP
from kvp2p.runtime.ipc import node_client
from kvp2p.store.reads.listing import encode_cursor
from tests.http.api.cloudflare_rest.rig import NAMESPACE, USER_TOKENS, policy, serving_rest
from tests.http.api.every_route import every_route
from tests.http.api.token_calls import TOKENS, new_token, status_of
from tests.http.gateway.rig import request

# The ends of the paths that show no key, and that every token may read.
FOR_ALL = (
    *("/healthz", "/readyz", "/console/{name:path}", "/kvp2p.js", "/self", "/verify"),
    *("/openapi.json", "/sign-in"),
    *("/permission_groups", "/v4/accounts", "/accounts/{account}", "/memberships", "/user"),
)
ABOUT_NAMESPACES = ("/v1", "/namespaces", "/namespaces/{namespace}")
ABOUT_ALL_KEYS = ("/metrics",)


@pytest.fixture(autouse=True)
def _no_wait_for_metrics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_client, "QUERY_TIMEOUT_MS", 1)  # the fake node has none: 503


@pytest.mark.long
async def test_every_route_serves_only_the_keys_of_a_token(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        whole = await new_token(rest, "read", "write")
        limited = await new_token(rest, "read", "write", prefixes=["own.", "also."])
        served = 0
        for example in every_route(rest):
            usual = await status_of(rest, example, whole, "own.k")
            inside = await status_of(rest, example, limited, "own.k")
            assert inside == (403 if example.target in ABOUT_ALL_KEYS else usual), example
            rest.node.submitted.clear()
            outside = await status_of(rest, example, limited, "own")
            assert not any(write.operations for write in rest.node.submitted), example
            if usual >= 300:
                assert outside >= 300, example
            elif not example.target.endswith(FOR_ALL + ABOUT_NAMESPACES):
                assert outside == 403, example
                served += 1
        assert served >= 47, "the requests of this test are no longer valid"


@pytest.mark.long
async def test_token_for_metrics_can_use_no_other_route(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        token = await new_token(rest, "metrics")
        for example in every_route(rest):
            status = await status_of(rest, example, token, "k")
            assert status >= 300 or example.target.endswith(FOR_ALL), example
            assert (status == 503) == (example.target == "/metrics"), example
        own = await rest.client.get("/admin/v1/self", headers={"Authorization": f"Bearer {token}"})
        assert (own.json()["account"], own.json()["namespaces"]) == (None, [])


async def test_repeated_get_and_large_value_are_checked_in_each_protocol(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest, rest.wire() as wire:
        token = await new_token(rest, "read", "write", prefixes=["own."])
        rest.put(b"own.k", b"1")
        for path, headers in (
            ("/v1/words/{}", {}),
            (rest.here + "/values/{}", {}),
            ("/{}?urlencoded=true", {"X-KV-Namespace": "words"}),
        ):
            for key, status in [("own.k", 200)] * 3 + [("other", 403), ("%6Fwn.k", 200)]:
                sent = request("GET", path.format(key), headers=headers, token=token)
                assert (await wire.ask(sent)).status == status, sent
            large = request(
                "PUT", path.format("other"), body=bytes(300_000), headers=headers, token=token
            )
            assert (await wire.ask(large)).status == 403
        assert not rest.node.staged
        raw = request("GET", "/%6Fwn.k", headers={"X-KV-Namespace": "words"}, token=token)
        assert (await wire.ask(raw)).status == 403


async def test_no_cursor_delimiter_or_url_token_leads_out_of_the_prefix(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        token = await new_token(rest, "read", prefixes=["own/"])
        for key in (b"b-secret/k", b"own/a/k", b"z-secret/k"):
            rest.put(key, b"1")
        version = rest.writer.write(Put(NAMESPACE, b"own/k", b"1")).version or b""
        client, at = rest.client, f"at={version.hex()}"
        client.headers["Authorization"] = f"Bearer {token}"
        stamp = (await client.get(f"/v1/words?{at}&prefix=own/&limit=1")).json()["cursor"][:16]
        for query in ("cursor=", "delimiter=/&cursor=", f"{at}&cursor={stamp}"):
            for after in (b"a", b"y"):
                target = f"/v1/words?{query}{encode_cursor(NAMESPACE, after)}"
                page = (await client.get(f"{target}&prefix=own/")).raise_for_status().text
                assert ("own/k" in page, "secret" in page) == (after == b"a", False)
                assert "only for keys that begin with 'own/'" in (await client.get(target)).text
        in_url = (await client.post("/v1/words?url_token&prefix=own/a/")).json()["token"]
        for name, status in (("own/a/k", 200), ("own/k", 403), ("b-secret/k", 403)):
            assert (await client.get(f"/v1/words/{name}?token={in_url}")).status_code == status


async def test_many_keys_deleted_keys_and_counters_stay_within_the_prefix(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        client, token = rest.client, await new_token(rest, "read", "write", prefixes=["own/"])
        for key in ("b-secret", "own/old", "z-secret"):
            rest.put(key.encode(), b"1")
            await client.delete(f"/v1/words/{key}")
        client.headers["Authorization"] = f"Bearer {token}"
        deleted = f"/v1/words?deleted&prefix=own/&cursor={encode_cursor(NAMESPACE, b'a')}"
        assert [key["name"] for key in (await client.get(deleted)).json()["keys"]] == ["own/old"]
        in_url = "&token=" + (await client.post("/v1/words?url_token&prefix=own/")).json()["token"]
        assert (await client.get(deleted + in_url)).status_code == 403
        for key, status in (("own/n", 200), ("other", 403)):
            write = [{"op": "increment", "key": key}]
            assert (await client.post("/v1/words", json=write)).status_code == status
            for query in (f"key=own/k&key={key}", f"values&prefix={key}"):
                for end in ("", in_url):
                    assert (await client.get(f"/v1/words?{query}{end}")).status_code == status


async def test_invalid_prefixes_create_no_token(short_tmp_path: Path) -> None:
    too_many, too_long = ["a"] * (TOKEN_PREFIXES_MAX + 1), ["é" * (KEY_BYTES_MAX // 2 + 1)]
    invalid: list[object] = [[], [""], "a", [1], ["\ud800"], too_many, too_long]
    async with serving_rest(short_tmp_path) as rest:
        for permission, prefixes in [
            ("admin", ["a"]),
            ("metrics", ["a"]),
            *(("read", prefixes) for prefixes in invalid),
        ]:
            body = json.dumps({"name": "a", "permissions": [permission], "prefixes": prefixes})
            answer = await rest.client.post(TOKENS, content=body)
            assert (answer.status_code, "prefixes" in answer.text) == (400, True), body


async def test_cloudflare_routes_create_and_show_both_kinds_of_tokens(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for group, permission, prefixes in (
            (READ_GROUP, "read", ["é/"]),
            (METRICS_GROUP, "metrics", None),
        ):
            policies = [policy(group, ACCOUNT_RESOURCE + rest.account.hex())]
            wanted = {"name": "a", "policies": policies, "prefixes": prefixes}
            made = await rest.result("POST", USER_TOKENS, json=wanted)
            assert [group["id"] for group in made["policies"][0]["permission_groups"]] == [group]
            tokens = (await rest.client.get(TOKENS)).json()["tokens"]
            (stored,) = [token for token in tokens if token["id"] == made["id"]]
            assert stored["permissions"] == [permission]
            assert stored.get("prefixes") == made.get("prefixes") == prefixes
