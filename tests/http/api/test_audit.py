"""What the api process writes to the audit log, and how it refuses limited tokens."""

import json
from collections import Counter
from pathlib import Path

from kvp2p.core.data.operations import unknown
from kvp2p.core.data.system_rows import Permission
from kvp2p.http.api.cloudflare_rest.tokens import READ_GROUP, WRITE_GROUP
from tests.http.api.cloudflare_rest.rig import NAMESPACE, serving_rest
from tests.http.api.token_calls import logged


async def test_changes_by_administrators_are_logged(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        client = rest.client
        created = (
            await client.post("/admin/v1/tokens", json={"name": "t", "permissions": ["read"]})
        ).json()
        await client.get("/admin/v1/tokens")
        await client.delete(f"/admin/v1/tokens/{created['id']}")
        account = (await client.post("/admin/v1/accounts", json={"name": "shop"})).json()
        await client.put("/admin/v1/settings", json={"acknowledge": "all"})
        await client.get("/admin/v1/tokens", headers={"Authorization": "Bearer wrong"})
        await client.post("/admin/v1/tokens", json={}, headers={"Authorization": "Bearer reader"})
        await client.delete(f"/admin/v1/members/{'0' * 32}")
        lines = await logged(rest, 7)
        assert [(line["operation"], line.get("subject"), line["status"]) for line in lines] == [
            ("token.create", created["id"], 201),
            ("token.revoke", created["id"], 204),
            ("account.create", account["id"], 201),
            ("settings.change", '{"acknowledge": "all"}', 200),
            ("token.list", None, 401),
            ("token.create", None, 403),
            ("member.remove", "0" * 32, 404),
        ]
        assert lines[0]["token_name"] == "first admin token"
        assert lines[5]["token_name"] == "reader"
        assert {line["address"] for line in lines} == {"127.0.0.1"}
        assert created["token"] not in json.dumps(lines)


async def test_requests_of_cloudflare_clients_are_logged(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path, {"audit.keys": "all"}) as rest:
        made = await rest.result("POST", rest.namespaces, json={"title": "new"})
        await rest.result("PUT", f"{rest.namespaces}/{made['id']}", json={"title": "newer"})
        await rest.result("DELETE", f"{rest.namespaces}/{made['id']}")
        await rest.result("PUT", f"{rest.here}/values/a%2Fb", content=b"my value")
        await rest.client.get(f"{rest.here}/values/a/b")
        await rest.client.get(f"{rest.here}/metadata/none")
        await rest.result("DELETE", f"{rest.here}/values/a/b")
        await rest.result("GET", f"{rest.here}/keys")
        items = [{"key": key, "value": "my value"} for key in "xy"]
        await rest.result("PUT", f"{rest.here}/bulk", json=items)
        await rest.result("POST", f"{rest.here}/bulk/get", json={"keys": ["x", "none"]})
        await rest.result("POST", f"{rest.here}/bulk/delete", json=["x"])
        await rest.refusal("PUT", f"{rest.here}/bulk", json=[{"key": ""}])
        lines = await logged(rest, 14)
    # The gateway and the api process both write lines, each in its own order.
    lines.sort(key=lambda line: line["operation"].startswith("key."))
    assert Counter(
        (line["operation"], line.get("key"), line["status"]) for line in lines
    ) == Counter(
        [
            ("namespace.create", None, 200),
            ("namespace.rename", None, 200),
            ("namespace.delete", None, 200),
            ("key.put", "a/b", 200),
            ("key.get", "a/b", 200),
            ("key.get", "none", 404),
            ("key.delete", "a/b", 200),
            ("key.list", None, 200),
            ("key.put", "x", 200),
            ("key.put", "y", 200),
            ("key.get", "x", 200),
            ("key.get", "none", 200),
            ("key.delete", "x", 200),
            ("key.put", None, 400),
        ]
    )
    assert [(line["namespace"], line.get("subject")) for line in lines[:3]] == [
        (made["id"], "new"),
        (made["id"], "newer"),
        (made["id"], None),
    ]
    assert {line["namespace"] for line in lines[3:]} == {NAMESPACE.hex()}
    assert "my value" not in json.dumps(lines)


async def test_undelete_and_final_delete_are_logged(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        path = f"/admin/v1/namespaces/{NAMESPACE.hex()}"
        await rest.result("DELETE", rest.here)
        await rest.client.post(f"{path}/undelete", json={"title": "back"})
        await rest.client.delete(path)
        lines = (await logged(rest, 3))[1:]
    assert [(line["operation"], line["namespace"], line["subject"]) for line in lines] == [
        ("namespace.undelete", NAMESPACE.hex(), "back"),
        ("namespace.delete_forever", NAMESPACE.hex(), "back"),
    ]


async def test_unknown_outcome_of_a_bulk_write_is_logged(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path, {"audit.keys": "writes"}) as rest:
        rest.node.answer = lambda _: unknown("no answer came")
        await rest.refusal("PUT", f"{rest.here}/bulk", json=[{"key": "k", "value": "v"}])
        (line,) = await logged(rest, 1)
        assert (line["key"], line["outcome"], line["status"]) == ("k", "unknown", 504)


async def test_changes_are_refused_while_the_log_cannot_be_written(short_tmp_path: Path) -> None:
    settings = {"audit.to": "file:/dev/full", "audit.when_full": "stop_writes"}
    async with serving_rest(short_tmp_path, settings) as rest:
        fields = {"name": "t", "permissions": ["read"]}
        code = ""
        while code != "audit_log_unavailable":  # the log notices only when it writes
            answer = await rest.client.post("/admin/v1/tokens", json=fields)
            code = answer.json().get("error", {}).get("code", "")
        assert (await rest.client.get("/admin/v1/tokens")).status_code == 200


async def test_bytes_of_uploads_and_streams_count_for_the_limit_of_a_token(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        value = b"x" * 600_000
        path = f"{rest.here}/values/large"
        await rest.result("PUT", path, content=value)
        for text in ("uploads", "downloads"):
            rest.writer.add_token(
                text,
                Permission.READ,
                Permission.WRITE,
                account=rest.account,
                bytes_per_second=10_000,
            )
        uploads, downloads = (
            {"Authorization": f"Bearer {text}"} for text in ("uploads", "downloads")
        )
        await rest.client.put(path, content=value, headers=uploads)
        assert (await rest.client.get(path, headers=downloads)).content == value
        for headers in (uploads, downloads):
            refused = await rest.client.get(path, headers=headers)
            assert refused.status_code == 429
            assert 50 <= int(refused.headers["retry-after"]) <= 61


async def test_limited_token_gets_the_errors_of_cloudflare(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        add = rest.writer.add_token
        add("slow", Permission.READ, account=rest.account, bytes_per_second=10)
        add("bound", Permission.READ, account=rest.account, addresses=("10.0.0.0/8",))
        rest.put(b"k", b"x" * 500)
        for headers in ({"Authorization": "Bearer slow"}, {"X-Auth-Key": "slow"}):
            path = f"{rest.here}/values/k"
            answer = await rest.client.get(path, headers=headers)
            if answer.status_code == 200:
                continue
            assert answer.json()["errors"] == [
                {"code": 971, "message": "Please wait and consider throttling your request speed"}
            ]
            assert answer.status_code == 429
            assert 45 <= int(answer.headers["retry-after"]) <= 50
        native = await rest.client.get("/metrics", headers={"Authorization": "Bearer slow"})
        assert native.json()["error"]["code"] == "rate_limited"
        assert int(native.headers["retry-after"]) > 40
        refusal = await rest.refusal(
            "GET", f"{rest.here}/values/k", headers={"Authorization": "Bearer bound"}
        )
        assert refusal == (403, 9109, "Cannot use the access token from location: 127.0.0.1")


async def test_token_is_created_with_limits_and_shown_with_them(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        limits = {
            "requests_per_second": 5,
            "bytes_per_second": 1_000_000,
            "addresses": ["10.0.0.0/8", "!10.0.0.1/32"],
        }
        fields = {"name": "t", "permissions": ["read"]}
        answer = await rest.client.post("/admin/v1/tokens", json={**fields, **limits})
        assert answer.json().items() >= limits.items()
        plain = (await rest.client.post("/admin/v1/tokens", json=fields)).json()
        assert plain.keys().isdisjoint(limits)
        for invalid in (
            {"requests_per_second": 0},
            {"bytes_per_second": True},
            {"bytes_per_second": 1 << 60},
            {"addresses": ["10.0.0.1/8"]},
        ):
            answer = await rest.client.post("/admin/v1/tokens", json={**fields, **invalid})
            assert answer.status_code == 400, invalid


async def test_condition_of_a_cloudflare_token_becomes_address_ranges(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        policy = {
            "effect": "allow",
            "permission_groups": [{"id": READ_GROUP}, {"id": WRITE_GROUP}],
            "resources": {f"com.cloudflare.api.account.{rest.account.hex()}": "*"},
        }
        condition = {"request_ip": {"in": ["127.0.0.0/8"], "not_in": ["127.0.0.9/32"]}}
        fields = {"name": "t", "policies": [policy], "condition": condition}
        made = await rest.result("POST", "/client/v4/user/tokens", json=fields)
        assert made["condition"] == condition
        headers = {"Authorization": f"Bearer {made['value']}"}
        await rest.result("GET", f"{rest.here}/keys", headers=headers)
        condition["request_ip"] = {"not_in": ["127.0.0.1"]}
        made = await rest.result("POST", "/client/v4/user/tokens", json=fields)
        headers = {"Authorization": f"Bearer {made['value']}"}
        assert (await rest.refusal("GET", f"{rest.here}/keys", headers=headers))[:2] == (403, 9109)
