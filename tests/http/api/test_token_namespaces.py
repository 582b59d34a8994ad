"""Tokens with other rights in each namespace. On every route."""

from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.data.operations import CreateNamespace
from kvp2p.core.ids import NamespaceId
from kvp2p.runtime.ipc import node_client
from tests.http.api.cloudflare_rest.rig import NAMESPACE, Rest, serving_rest
from tests.http.api.every_route import every_route
from tests.http.api.token_calls import TOKENS, new_token, status_of

OTHER = NamespaceId(b"\x08" * 16)


def add_namespace(rest: Rest) -> None:
    rest.writer.write(CreateNamespace(OTHER, rest.account, "other"))


@pytest.mark.long
@pytest.mark.parametrize(("here", "elsewhere"), [("read", "write"), ("write", "read")])
async def test_permission_for_another_namespace_opens_no_route(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, here: str, elsewhere: str
) -> None:
    monkeypatch.setattr(node_client, "QUERY_TIMEOUT_MS", 1)  # the fake node has no metrics
    async with serving_rest(short_tmp_path) as rest:
        add_namespace(rest)
        plain = await new_token(rest, here)
        mixed = await new_token(rest, here, elsewhere, only_in={elsewhere: ["other"]})
        statuses = []
        for example in every_route(rest):
            expected = await status_of(rest, example, plain, "k")
            rest.node.submitted.clear()
            status = await status_of(rest, example, mixed, "k")
            lists_namespaces = example.target.endswith(("/v1", "/namespaces"))
            if example.target.startswith("/outbox"):  # it names no namespace, and needs an edge
                expected = 421
            assert status == expected or (lists_namespaces and status == 200), example
            assert here == "write" or not any(write.operations for write in rest.node.submitted)
            statuses.append(status)
        assert statuses.count(200) >= 20 <= statuses.count(403), "the requests are no longer valid"


async def test_token_reads_one_namespace_and_only_writes_another(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        add_namespace(rest)
        rest.writer.write(CreateNamespace(NamespaceId(b"\x09" * 16), rest.account, "third"))
        rest.put(b"k", b"v")
        only_in = {"read": ["words"], "write": ["other"]}
        token = await new_token(rest, "read", "write", only_in=only_in)

        async def send(method: str, target: str, **options: Any) -> Any:
            headers = {"Authorization": f"Bearer {token}"}
            return await rest.client.request(method, target, headers=headers, **options)

        for title, expected in {
            "words": [200, 403],
            "other": [403, 204],
            "third": [404, 404],
        }.items():
            got = await send("GET", f"/v1/{title}/k")
            deleted = await send("DELETE", f"/v1/{title}/k")
            assert [got.status_code, deleted.status_code] == expected, title
        counter = [{"op": "increment", "key": "n", "by": 0}]
        assert (await send("POST", "/v1/other", json=counter)).status_code == 403
        assert (await send("GET", "/v1?name=other")).json()["namespaces"][0]["id"] == OTHER.hex()
        for target in ("/v1", "/admin/v1/self"):
            listed = (await send("GET", target)).json()["namespaces"]
            assert [namespace["title"] for namespace in listed] == ["words"]
        shown = (await send("GET", "/admin/v1/self")).json()["token"]
        assert shown["namespaces"] == sorted([NAMESPACE.hex(), OTHER.hex()])
        assert shown["only_in"] == {"read": [NAMESPACE.hex()], "write": [OTHER.hex()]}
        grants = (await rest.client.get("/admin/v1/access")).json()["grants"]
        assert "read: words; write: other" in [grant["scope"] for grant in grants]


@pytest.mark.long
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"only_in": {"evaluate": ["words"]}}, "not one of the permissions"),
        ({"only_in": {"write": []}}, "each value is a list of 1 to 1000 items"),
        ({"only_in": {"write": ["missing"]}}, "has no namespace 'missing'"),
        ({"only_in": {"write": ["other"]}, "namespaces": ["words"]}, "not in namespaces"),
        ({"only_in": {"admin": ["other"]}, "permissions": ["admin", "read"]}, "two tokens"),
        ({"only_in": {"write": ["other"], "read": ["words"]}}, "name 2 namespaces"),
    ],
)
async def test_invalid_rights_are_rejected(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any], message: str
) -> None:
    monkeypatch.setattr("kvp2p.http.api.admin.token_rights.TOKEN_NAMESPACES_MAX", 1)
    async with serving_rest(short_tmp_path) as rest:
        add_namespace(rest)
        wanted = {"name": "test", "permissions": ["read", "write"], **fields}
        assert message in (await rest.client.post(TOKENS, json=wanted)).json()["error"]["message"]
