"""The admin routes, through a gateway and hypercorn. A fake node applies writes like a leader."""

import json
import time
from pathlib import Path

import pytest
import trio

import kvp2p
from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import CreateNamespace, Delete, Put, refused, unknown
from kvp2p.core.data.system_rows import (
    LEADER_KEY,
    Permission,
    Token,
    encode_leader,
    encode_token,
    hash_token,
    token_key,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NodeId
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import NodeStateBatch
from kvp2p.http.api import server
from kvp2p.runtime.config import load_config
from kvp2p.runtime.ipc.member_client import MemberClient
from kvp2p.runtime.ipc.messages import LocalOutcome
from kvp2p.runtime.listeners import open_unix_listener
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.ports import choose_ports
from tests.http.api.running_api import running_api
from tests.http.api.served_api import NAMESPACE, serving_api

INVALID_TOKENS = [
    b"",
    b"[]",
    b"{",
    b'{"name":"x"}',
    b'{"name":"","permissions":["read"]}',
    b'{"name":"a\\nb","permissions":["read"]}',
    b'{"name":"x","permissions":[]}',
    b'{"name":"x","permissions":["root"]}',
    b'{"name":"x","permissions":[[]]}',
    b'{"name":"x","permissions":"read"}',
    b'{"name":"x","permissions":["read"],"expires_at":1}',
    b'{"name":"x","permissions":["read"],"expires_at":true}',
    b'{"name":"x","permissions":["read"],"account":"me"}',
    b'{"name":"x","permissions":["read"],"account":"00000000000000000000000000000000"}',
    b'{"name":"x","permissions":["read"],"namespaces":[]}',
    b'{"name":"x","permissions":["read"],"namespaces":[1]}',
    b'{"name":"x","permissions":["read"],"scope":"all"}',
    b'{"name":"x","permissions":["read"],"namespaces":' + b"[" * 60_000,
]


def expired_admin(account: AccountId) -> Token:
    text_hash = hash_token("kv_expired")
    return Token(
        text_hash, text_hash.hex()[:16], "old", account, frozenset({Permission.ADMIN}), None, 1, 0
    )


async def test_healthz_identifies_the_node_and_needs_no_token(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        answer = await served.client.get("/healthz", headers={"Authorization": ""})
        assert answer.status_code == 200
        assert answer.json() == {
            "name": "n1",
            "node_id": served.identity.node.hex(),
            "cluster_id": served.identity.cluster.hex(),
            "release": kvp2p.__version__,
            "data_url": str(served.client.base_url).rstrip("/"),
            "through_proxy": False,
            "is_edge": False,
            "site": None,
        }


@pytest.mark.slow
async def test_admin_routes_need_an_admin_token_for_the_whole_cluster(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        served.node.apply((CreateNamespace(NAMESPACE, served.identity.account, "settings"),))
        reader = await served.new_token(permissions=["read", "write"])
        narrow = await served.new_token(permissions=["admin"], namespaces=["settings"])
        for path in ("status", "members", "leader", "tokens"):
            assert await served.status_for(f"/admin/v1/{path}", None) == 401
            assert await served.status_for(f"/admin/v1/{path}", "kv_wrong") == 401
            assert await served.status_for(f"/admin/v1/{path}", reader) == 403
            assert await served.status_for(f"/admin/v1/{path}", narrow) == 403
        twice = [("Authorization", served.client.headers["Authorization"])] * 2
        assert (await served.client.get("/admin/v1/tokens", headers=twice)).status_code == 400
        refusal = await served.client.get("/admin/v1/status", headers={"Authorization": ""})
        assert refusal.headers["www-authenticate"] == "Bearer"
        error = refusal.json()["error"]
        assert (error["code"], error["retryable"], error["applied"]) == (
            "unauthorized",
            False,
            "no",
        )


@pytest.mark.slow
async def test_node_without_the_tokens_of_the_cluster_responds_with_503(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path, member=True) as served:
        answer = await served.client.get("/admin/v1/tokens")
        assert answer.status_code == 503
        assert answer.json()["error"]["code"] == "not_ready"
        assert "retry-after" in answer.headers


async def test_token_works_until_it_is_revoked_and_lists_hide_its_text(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        expires_at = int(time.time()) + 3_600
        fields = {"name": "ops", "permissions": ["admin", "read"], "expires_at": expires_at}
        answer = await served.client.post("/admin/v1/tokens", json=fields)
        assert answer.status_code == 201
        created = answer.json()
        assert len(created["version"]) == 40
        assert created["expires_at"] == expires_at
        assert await served.status_for("/admin/v1/status", created["token"]) == 200

        listing = await served.client.get("/admin/v1/tokens")
        tokens = listing.json()["tokens"]
        assert [token["name"] for token in tokens] == ["first admin token", "ops"]
        assert tokens[1].pop("is_unused") is True
        assert tokens[1] == {name: created[name] for name in tokens[1]}
        write = served.node.writes[0].operations[0]
        assert isinstance(write, Put)
        assert write.namespace == SYSTEM_NAMESPACE
        stored_hash = write.key.removeprefix(b"token/").decode()
        assert stored_hash not in listing.text
        assert created["token"] not in listing.text
        assert created["token"].encode() not in write.value

        revoked = await served.client.delete(f"/admin/v1/tokens/{created['id']}")
        assert revoked.status_code == 204
        assert await served.status_for("/admin/v1/status", created["token"]) == 401
        again = await served.client.delete(f"/admin/v1/tokens/{created['id']}")
        assert (again.status_code, again.json()["error"]["code"]) == (404, "token_not_found")


async def test_last_admin_token_of_the_cluster_cannot_be_revoked(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        served.node.apply((CreateNamespace(NAMESPACE, served.identity.account, "settings"),))
        await served.new_token(permissions=["read", "write"])
        await served.new_token(permissions=["admin"], namespaces=["settings"])
        served.node.apply(
            (Put(SYSTEM_NAMESPACE, *encode_token(expired_admin(served.identity.account))),)
        )
        tokens = (await served.client.get("/admin/v1/tokens")).json()["tokens"]
        first = next(token["id"] for token in tokens if token["name"] == "first admin token")
        writes = len(served.node.writes)
        answer = await served.client.delete(f"/admin/v1/tokens/{first}")
        error = answer.json()["error"]
        assert (answer.status_code, error["code"], error["applied"]) == (
            409,
            "last_admin_token",
            "no",
        )
        assert "create another admin token" in error["message"]
        assert len(served.node.writes) == writes

        other = await served.new_token(permissions=["admin"])
        assert (await served.client.delete(f"/admin/v1/tokens/{first}")).status_code == 204
        assert await served.status_for("/admin/v1/status", other) == 200


async def test_admin_of_another_account_cannot_administer_the_cluster(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        other = AccountId(b"\x09" * 16)
        served.node.apply(
            (Put(SYSTEM_NAMESPACE, b"account/" + other.hex().encode(), b'{"name":"other"}'),)
        )
        foreign = await served.new_token(permissions=["admin"], account=other.hex())
        for path in ("status", "members", "leader", "tokens"):
            assert await served.status_for(f"/admin/v1/{path}", foreign) == 403
        assert await served.status_for("/metrics", foreign) == 403
        tokens = (await served.client.get("/admin/v1/tokens")).json()["tokens"]
        first = next(token["id"] for token in tokens if token["name"] == "first admin token")
        answer = await served.client.delete(f"/admin/v1/tokens/{first}")
        assert (answer.status_code, answer.json()["error"]["code"]) == (409, "last_admin_token")


async def test_expired_admin_token_can_always_be_revoked(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        expired = expired_admin(served.identity.account)
        served.node.apply((Put(SYSTEM_NAMESPACE, *encode_token(expired)),))
        assert (
            await served.client.delete(f"/admin/v1/tokens/{expired.token_id}")
        ).status_code == 204


async def test_node_reports_that_all_tokens_of_the_cluster_are_revoked(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        token = served.client.headers["authorization"].removeprefix("Bearer ")
        # The API refuses to revoke the last admin token. But when two nodes revoke one token each
        # at the same moment, none may be left. To get this state, the test deletes the token from
        # the store.
        served.node.apply((Delete(SYSTEM_NAMESPACE, token_key(hash_token(token))),))
        answer = await served.client.get("/admin/v1/tokens")
        assert (answer.status_code, answer.json()["error"]["code"]) == (401, "unauthorized")
        assert "revoked, so no" in answer.json()["error"]["message"]


async def test_invalid_token_is_rejected_and_nothing_is_written(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        for body in INVALID_TOKENS:
            answer = await served.client.post("/admin/v1/tokens", content=body)
            assert (answer.status_code, answer.json()["error"]["code"]) == (400, "bad_request"), (
                body
            )
        assert not any(write.operations for write in served.node.writes)


async def test_token_with_an_unknown_namespace_or_a_long_body_is_rejected(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        fields = {"name": "x", "permissions": ["read"], "namespaces": ["nowhere"]}
        answer = await served.client.post("/admin/v1/tokens", json=fields)
        assert (answer.status_code, answer.json()["error"]["code"]) == (404, "namespace_not_found")
        answer = await served.client.post("/admin/v1/tokens", content=b" " * 70_000)
        assert (answer.status_code, answer.json()["error"]["limit"]) == (413, 65_536)


@pytest.mark.slow
async def test_response_reports_the_outcome_of_a_write(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        fields = {"name": "x", "permissions": ["read"]}
        served.node.script = lambda write: LocalOutcome(
            write.request, refused("no_leader", "no node leads")
        )
        answer = await served.client.post("/admin/v1/tokens", json=fields)
        assert (answer.status_code, answer.json()["error"]["applied"]) == (503, "no")
        assert "retry-after" in answer.headers
        served.node.script = lambda write: LocalOutcome(
            write.request, unknown("the link has ended")
        )
        answer = await served.client.post("/admin/v1/tokens", json=fields)
        assert (answer.status_code, answer.json()["error"]["applied"]) == (504, "unknown")
        assert len(served.node.writes) == 2


async def test_status_contains_the_document_of_the_node_and_the_namespaces(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        served.node.apply((CreateNamespace(NAMESPACE, served.identity.account, "größe"),))
        served.node.apply((Put(NAMESPACE, b"a", b"1"), Put(NAMESPACE, b"b", b"2")))
        document = (await served.client.get("/admin/v1/status")).json()
        assert (document["name"], document["leader"]) == ("n1", True)
        (namespace,) = document["namespaces"]
        assert (namespace["id"], namespace["title"], namespace["keys"]) == (
            NAMESPACE.hex(),
            "größe",
            2,
        )
        assert namespace["account"] == served.identity.account.hex()
        assert len(namespace["state_hash"]) == 32


async def test_members_and_leader_come_from_the_store(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        own_id = served.identity.node
        member = Member(own_id, 3, "n1", "ws://127.0.0.1:1", "http://127.0.0.1:2")
        served.node.apply((Put(SYSTEM_NAMESPACE, LEADER_KEY, encode_leader(own_id, 1)),))
        with served.node.store.write() as txn:
            apply_batch(txn, NodeStateBatch(members=(member,)))
        document = (await served.client.get("/admin/v1/leader")).json()
        assert document["term"] == 1
        assert (document["leader"]["node_id"], document["leader"]["name"]) == (own_id.hex(), "n1")
        (shown,) = (await served.client.get("/admin/v1/members")).json()["members"]
        assert (shown["incarnation"], shown["data_url"], shown["leader"]) == (
            3,
            "http://127.0.0.1:2",
            True,
        )
        stranger = encode_leader(NodeId(b"x" * 16), 1)
        served.node.apply((Put(SYSTEM_NAMESPACE, LEADER_KEY, stranger),))
        unknown = (await served.client.get("/admin/v1/leader")).json()["leader"]
        assert (unknown["node_id"], unknown["name"]) == ((b"x" * 16).hex(), "")


async def test_metrics_contain_the_samples_of_the_node_as_prometheus_text(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        samples = {
            'kvp2p_gateway_requests_total{method="GET",status="200"}': 12,
            "kvp2p_node_links": 2,
        }
        served.node.documents["metrics"] = json.dumps(samples).encode()
        assert await served.status_for("/metrics", None) == 401
        assert (
            await served.status_for("/metrics", await served.new_token(permissions=["write"]))
            == 403
        )
        reader = await served.new_token(permissions=["read"])
        answer = await served.client.get("/metrics", headers={"Authorization": f"Bearer {reader}"})
        assert answer.status_code == 200
        assert answer.headers["content-type"].startswith("text/plain")
        lines = answer.text.splitlines()
        assert 'kvp2p_gateway_requests_total{method="GET",status="200"} 12.0' in lines
        assert "# TYPE kvp2p_gateway_requests_total counter" in lines
        assert "kvp2p_node_links 2.0" in lines
        served.node.documents["metrics"] = b'{"no name at all": 1}'
        assert (await served.client.get("/metrics")).status_code == 503


@pytest.mark.slow
async def test_api_process_reports_its_request_counters_to_the_node(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        await served.client.get("/admin/v1/members")
        await served.client.get("/admin/v1/nothing/here")
        counters: dict[str, int] = {}
        while 'kvp2p_api_requests_total{route="other",status="404"}' not in counters:
            await trio.sleep(0.05)
            # The gateway reports to the same node, so read all reports and not only the last.
            counters = dict(pair for report in served.node.reports for pair in report.counters)
        assert counters['kvp2p_api_requests_total{route="/admin/v1/members",status="200"}'] == 1
        assert counters['kvp2p_api_requests_total{route="other",status="404"}'] == 1


async def test_unknown_path_or_method_gets_a_json_error(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        answer = await served.client.get("/admin/v1/nowhere")
        assert (answer.status_code, answer.json()["error"]["code"]) == (404, "route_not_found")
        answer = await served.client.request("PATCH", "/admin/v1/tokens")
        assert (answer.status_code, answer.json()["error"]["code"]) == (405, "method_not_allowed")
        assert set(answer.headers["allow"].split(", ")) >= {"GET", "POST"}


async def test_status_and_writes_get_503_while_the_node_process_is_down(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The test hangs if the api process waits for one of these timeouts when it stops.
    monkeypatch.setattr(server, "REQUESTS_DRAIN_SECONDS", 600)
    settings = {"data_port": choose_ports(1)[0], "http.idle_timeout_ms": 600_000}
    created = create_cluster(short_tmp_path / "n1", "n1", settings)
    with Replica(created.directory) as replica:
        async with running_api(created, replica, created.admin_token) as client:
            answer = await client.get("/admin/v1/status")
            assert (answer.status_code, answer.json()["error"]["code"]) == (503, "node_unavailable")
            fields = {"name": "x", "permissions": ["read"]}
            answer = await client.post("/admin/v1/tokens", json=fields)
            assert (answer.status_code, answer.json()["error"]["applied"]) == (503, "no")
            assert (await client.get("/admin/v1/tokens")).status_code == 200


async def test_token_can_only_be_created_for_an_existing_account(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        other = AccountId(b"\x09" * 16)
        fields = {"name": "x", "permissions": ["read"], "account": other.hex()}
        assert (await served.client.post("/admin/v1/tokens", json=fields)).status_code == 400
        served.node.apply(
            (Put(SYSTEM_NAMESPACE, b"account/" + other.hex().encode(), b'{"name":"other"}'),)
        )
        answer = await served.client.post("/admin/v1/tokens", json=fields)
        assert (answer.status_code, answer.json()["account"]) == (201, other.hex())


async def test_request_to_a_starting_api_process_waits_and_is_not_refused(
    short_tmp_path: Path,
) -> None:
    created = create_cluster(short_tmp_path / "n1", "n1", {"data_port": choose_ports(1)[0]})
    config = load_config(created.directory / "kvp2p.toml")
    ready, stop = trio.Event(), trio.Event()
    path = str(created.directory / "api.sock")
    listener = open_unix_listener(path, backlog=64, mode=0o600)
    stream = await trio.open_unix_socket(path)
    await stream.send_all(b"GET /console/ HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n")
    with Replica(created.directory) as replica:
        async with trio.open_nursery() as nursery, stream:
            socket = created.directory / "node.sock"
            nursery.start_soon(
                server.serve,
                config,
                replica,
                MemberClient(str(socket), "api"),
                listener,
                ready.set,
                stop,
                SharedRates(),
            )
            answer = b"".join([part async for part in stream])
            assert answer.startswith(b"HTTP/1.1 200")
            stop.set()
    assert listener.fileno() < 0
