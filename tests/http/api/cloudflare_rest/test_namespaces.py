"""Namespaces, credentials and unknown routes in Cloudflare's REST API."""

import json
from collections.abc import AsyncIterator
from itertools import product
from pathlib import Path

import httpx
import pytest
import trio

from kvp2p.core.data.system_rows import Permission
from kvp2p.core.ids import AccountId
from tests.http.api.cloudflare_rest.rig import NAMESPACE, TITLE, serving_rest
from tests.http.gateway.rig import request


async def test_namespace_is_created_read_and_deleted(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        made = await rest.result("POST", rest.namespaces, json={"title": "größe"})
        assert (made["title"], made["supports_url_encoding"], len(made["id"])) == (
            "größe",
            True,
            32,
        )
        path = f"{rest.namespaces}/{made['id']}"
        assert await rest.result("GET", path) == made
        assert await rest.result("DELETE", path) == {}
        assert await rest.refusal("GET", path) == (
            404,
            10013,
            "get namespace: 'namespace not found'",
        )


@pytest.mark.slow
async def test_renamed_namespace_keeps_its_labels_and_its_keys(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        made = await rest.result(
            "POST",
            rest.namespaces,
            json={"title": "first", "jurisdiction": "eu", "mode": "instant"},
        )
        path = f"{rest.namespaces}/{made['id']}"
        await rest.result("PUT", f"{path}/values/k", content=b"v")
        renamed = await rest.result("PUT", path, json={"title": "second"})
        assert renamed == {**made, "title": "second"} == await rest.result("GET", path)
        assert (renamed["jurisdiction"], renamed["mode"]) == ("eu", "instant")
        assert (await rest.client.get(f"{path}/values/k")).content == b"v"
        exists = (400, 10014, "a namespace with this account ID and title already exists")
        assert await rest.refusal("PUT", path, json={"title": TITLE}) == exists
        for name, wrong in product(("jurisdiction", "mode"), ("moon", False, ["eu"])):
            body = {"title": "x", name: wrong}
            assert (await rest.refusal("POST", rest.namespaces, json=body))[0] == 400


async def test_title_is_unique_and_has_at_most_512_characters(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        exists = (400, 10014, "a namespace with this account ID and title already exists")
        assert await rest.refusal("POST", rest.namespaces, json={"title": TITLE}) == exists
        for title in ("x" * 513, "", None, "0" * 32, ".", "\ud800"):
            body = json.dumps({"title": title}).encode()
            assert (await rest.refusal("POST", rest.namespaces, content=body))[:2] == (
                400,
                10001,
            ), title
        for invalid in (b"", b"[]", b'"x"'):
            assert (await rest.refusal("POST", rest.namespaces, content=invalid))[0] == 400
        await rest.result("POST", rest.namespaces, json={"title": "x" * 512})


async def test_namespaces_of_an_account_are_limited(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.core.state.quotas.NAMESPACES_PER_ACCOUNT_MAX", 2)
    async with serving_rest(short_tmp_path) as rest:
        await rest.result("POST", rest.namespaces, json={"title": "second"})
        refusal = await rest.refusal("POST", rest.namespaces, json={"title": "third"})
        assert refusal == (
            400,
            10001,
            "create namespace: 'the account has 2 namespaces; the limit is 2'",
        )


async def test_list_of_namespaces_ends_with_an_empty_page(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for title in ("c", "a", "b"):
            await rest.result("POST", rest.namespaces, json={"title": title})
        listed = await rest.envelope(
            "GET", f"{rest.namespaces}?per_page=1000&order=title&direction=desc"
        )
        assert [namespace["title"] for namespace in listed["result"]] == [TITLE, "c", "b", "a"]
        info = {"page": 1, "per_page": 1_000, "count": 4, "total_count": 4, "total_pages": 1}
        assert listed["result_info"] == info
        titles = []
        for page in (1, 2, 3):
            found = await rest.result(
                "GET", f"{rest.namespaces}?page={page}&per_page=3&order=title"
            )
            titles.append([namespace["title"] for namespace in found])
        assert titles == [["a", "b", "c"], [TITLE], []]
        for query in (
            "per_page=-1",
            "per_page=0",
            "page=0",
            "page=x",
            "order=size",
            "direction=up",
        ):
            assert (await rest.refusal("GET", f"{rest.namespaces}?{query}"))[0] == 400


@pytest.mark.slow
async def test_token_is_accepted_in_every_header_that_cloudflares_clients_use(
    short_tmp_path: Path,
) -> None:
    async with (
        serving_rest(short_tmp_path) as rest,
        httpx.AsyncClient(base_url=rest.client.base_url, trust_env=False) as client,
    ):
        for headers in (
            {"Authorization": f"Bearer {rest.token}"},
            {"X-Auth-Email": "a@b.example", "X-Auth-Key": rest.token},
            {"X-Auth-User-Service-Key": rest.token},
        ):
            assert (await client.get(rest.here, headers=headers)).status_code == 200, headers
        refusals: list[tuple[dict[str, str], int, int]] = [
            ({}, 400, 9106),
            ({"Authorization": "Basic eA=="}, 400, 6003),
            ({"Authorization": "Bearer wrong"}, 401, 10000),
            ({"X-Auth-Email": "a@b.example", "X-Auth-Key": "wrong"}, 403, 9103),
        ]
        for headers, status, code in refusals:
            # wrangler depends on the error codes of /memberships: after 9106 or 10000 it requests
            # /accounts instead.
            for path in (rest.here, "/client/v4/memberships"):
                answer = await client.get(path, headers=headers)
                assert (answer.status_code, answer.json()["errors"][0]["code"]) == (status, code), (
                    headers
                )


async def test_token_of_another_account_or_without_the_permission_gets_403(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        rest.writer.add_token("foreign", Permission.ADMIN, account=AccountId(b"\x09" * 16))
        rest.writer.add_token(
            "narrow", Permission.ADMIN, namespaces=frozenset({NAMESPACE}), account=rest.account
        )
        refused = (403, 10000, "Authentication error")
        for token, method, path in (
            ("foreign", "GET", rest.namespaces),
            ("foreign", "GET", f"{rest.here}/values/k"),
            ("foreign", "PUT", f"{rest.here}/values/k"),
            ("reader", "PUT", f"{rest.here}/values/k"),
            ("reader", "PUT", f"{rest.here}/bulk"),
            ("reader", "POST", rest.namespaces),
            ("narrow", "POST", rest.namespaces),
        ):
            headers = {"Authorization": f"Bearer {token}"}
            assert await rest.refusal(method, path, headers=headers, content=b"{}") == refused, (
                token,
                path,
            )
        assert await rest.result("GET", rest.here, headers={"Authorization": "Bearer narrow"})


@pytest.mark.parametrize(
    "path", ["/zones", "/accounts/x/storage/kv", "/accounts/%0A/storage/kv/namespace"]
)
async def test_unknown_path_gets_404_in_the_envelope(short_tmp_path: Path, path: str) -> None:
    async with serving_rest(short_tmp_path) as rest:
        answer = await rest.client.get(f"/client/v4{path}")
        assert answer.status_code == 404
        text = f"Could not route to {path}, perhaps your object identifier is invalid?"
        assert answer.json()["errors"] == [
            {"code": 7003, "message": text},
            {"code": 7000, "message": "No route for that URI"},
        ]


async def test_unsupported_method_gets_405_and_invalid_account_id_gets_404(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        text = "PATCH method not allowed for the api_token authentication scheme"
        assert await rest.refusal("PATCH", f"{rest.here}/values/k") == (405, 10000, text)
        assert (await rest.refusal("GET", "/client/v4/accounts/acc1/storage/kv/namespaces"))[
            :2
        ] == (404, 7003)


@pytest.mark.slow
async def test_token_that_is_revoked_while_the_body_arrives_cannot_write(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for method, path in (("POST", rest.namespaces), ("PUT", rest.here)):
            rest.writer.add_token("revoked", Permission.ADMIN, account=rest.account)

            async def body() -> AsyncIterator[bytes]:
                yield b'{"title":'
                await trio.sleep(0.2)  # the server checks the token meanwhile
                rest.writer.revoke("revoked")
                yield b'"new"}'

            headers = {"Authorization": "Bearer revoked"}
            assert (await rest.refusal(method, path, content=body(), headers=headers))[:2] == (
                401,
                10000,
            )
        assert rest.node.submitted == []


async def test_upgrade_is_ignored(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest, rest.wire() as wire:
        for protocol in ("h2c", "websocket", "TLS/1.0"):
            headers = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": protocol}
            headers |= {"HTTP2-Settings": "AAEAAEAA", "Sec-WebSocket-Key": "eA=="}
            for method, body in (("PUT", b"v"), ("GET", None)):
                path = f"{rest.here}/values/k"
                reply = await wire.ask(
                    request(method, path, body, token=rest.token, headers=headers)
                )
                assert (reply.status, reply.body == b"v") == (200, body is None)
            listing = request("GET", rest.namespaces, token=rest.token, headers=headers)
            assert (await wire.ask(listing)).status == 200


@pytest.mark.slow
async def test_rejected_client_gets_the_response_even_if_it_stops_sending(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path, {"http.body_timeout_ms": 1_000}) as rest:
        async with rest.wire() as wire:
            put = request(
                "PUT", f"{rest.here}/bulk", token="wrong", headers={"Content-Length": "2"}
            )
            reply = await wire.ask(put + b"v")
        assert (reply.status, reply.json["errors"][0]["code"]) == (401, 10000)


async def test_internal_error_is_reported_in_the_envelope(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(title: str) -> None:
        raise RuntimeError(f"a planted bug instead of {title}")

    monkeypatch.setattr("kvp2p.http.api.cloudflare_rest.namespaces.require_title", fail)
    async with serving_rest(short_tmp_path) as rest:
        status, code, text = await rest.refusal("POST", rest.namespaces, json={"title": "x"})
        assert (status, code) == (500, 10001)
        assert "nothing was written" in text
