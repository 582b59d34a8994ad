"""The routes that the console needs: its files, the rights of a token, other nodes, and traffic."""

import json
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.ids import NamespaceId, NodeId
from kvp2p.core.limits import MEMBERS_MAX
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import NodeStateBatch
from kvp2p.http.api.admin.other_nodes import AdminNodes
from kvp2p.http.api.traffic_history import INTERVALS_MAX, Intervals
from kvp2p.http.gateway.counters import Counters
from kvp2p.runtime.ipc.member_documents import first_that_fits
from kvp2p.testing.ports import choose_ports
from tests.http.api.served_api import NAMESPACE, Served, serving_api

OTHER = NodeId(b"\x22" * 16)
NO_TOKEN = {"Authorization": ""}


@pytest.mark.slow
async def test_files_need_no_token_and_may_load_nothing_from_elsewhere(
    short_tmp_path: Path,
) -> None:
    async with serving_api(short_tmp_path) as served:
        get = partial(served.client.get, headers=NO_TOKEN, follow_redirects=True)
        page = await get("/")
        assert (page.url.path, page.status_code) == ("/console/", 200)
        policy = page.headers["content-security-policy"]
        assert policy.startswith("default-src 'none'; script-src 'self'; style-src 'self';")
        assert "connect-src 'self';" in policy
        for name in re.findall(r'(?:href|src)="(.*?)"', page.text):
            assert (await get(f"/console/{name}")).status_code == 200
        for name in ("kvp2p/docs/guides/use/console.md", "%2e%2e/app.py", "keys", "/etc/passwd"):
            assert (await get(f"/console/{name}")).status_code == 404
        module = await get("/kvp2p.js")
        assert module.headers["access-control-allow-origin"] == "*"
        assert module.headers["content-type"].startswith("text/javascript")
        again = await get("/kvp2p.js", headers={"If-None-Match": module.headers["etag"]})
        assert (again.status_code, again.content) == (304, b"")


@pytest.mark.long
async def test_token_learns_its_rights_and_only_its_namespaces(short_tmp_path: Path) -> None:
    async with serving_api(short_tmp_path) as served:
        for namespace, title in ((NAMESPACE, "a"), (NamespaceId(b"\x08" * 16), "b")):
            served.node.apply((CreateNamespace(namespace, served.identity.account, title),))
        served.node.apply((Put(NAMESPACE, b"key", b"value"),))
        shop = (await served.client.post("/admin/v1/accounts", json={"name": "shop"})).json()["id"]
        of_admin = {"read", "write", "delete_namespaces"}
        cases: list[tuple[dict[str, Any], set[str], dict[str, int]]] = [
            ({"permissions": ["read"]}, {"read"}, {"a": 1, "b": 0}),
            ({"permissions": ["write"]}, {"write"}, {}),
            ({"permissions": ["admin"], "namespaces": ["a"]}, of_admin, {"a": 1}),
            ({"permissions": ["admin"], "account": shop}, {*of_admin, "create_namespaces"}, {}),
        ]
        for fields, rights, namespaces in cases:
            token = await served.new_token(**fields)
            headers = {"Authorization": f"Bearer {token}"}
            own = (await served.client.get("/admin/v1/self", headers=headers)).json()
            assert own["token"]["permissions"] == fields["permissions"]
            assert {right for right, is_given in own["may"].items() if is_given} == rights
            assert {
                namespace["title"]: namespace["keys"] for namespace in own["namespaces"]
            } == namespaces
            for path in ("cluster", "traffic", f"nodes/{OTHER.hex()}/traffic"):
                assert await served.status_for(f"/admin/v1/{path}", token) == 403
        assert all((await served.client.get("/admin/v1/self")).json()["may"].values())
        assert await served.status_for("/admin/v1/self", "kv_wrong") == 401


@asynccontextmanager
async def other_member(
    served: Served, port: int, health: dict[str, str]
) -> AsyncIterator[list[bytes]]:
    """Run a member that answers only /healthz. Yield the other requests that it gets."""
    requests: list[bytes] = []

    async def serve(stream: trio.SocketStream) -> None:
        while (request := bytes(await stream.receive_some())).startswith(b"GET /healthz"):
            body = json.dumps(health).encode()
            await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body))
            await stream.send_all(body)
        if request:
            requests.append(request)

    url = f"http://127.0.0.1:{port}"
    member = Member(OTHER, 1, "n2", "wss://127.0.0.1:1", url)
    with served.node.store.write() as txn:
        apply_batch(txn, NodeStateBatch(members=(member,)))
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(trio.serve_tcp, serve, port, host="127.0.0.1"))
        yield requests
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_order_is_sent_once_and_only_to_the_named_member(short_tmp_path: Path) -> None:
    (other_port,) = choose_ports(1)
    health = {"node_id": "33" * 16, "name": "n2", "cluster_id": ""}

    async def error_of(path: str, node: str = OTHER.hex()) -> tuple[str, str]:
        error = (await served.client.post(f"/admin/v1/nodes/{node}/{path}")).json()["error"]
        return error["code"], error["applied"]

    async with serving_api(short_tmp_path) as served:
        async with other_member(served, other_port, health) as requests:
            assert await error_of("leader/force") == ("unavailable", "no")
            health["node_id"] = OTHER.hex()
            assert await error_of("tokens") == ("route_not_found", "no")
            assert await error_of("leader/force", "33" * 16) == ("member_not_found", "no")
            assert requests == []
            assert await error_of("leader/force") == ("outcome_unknown", "unknown")
            (request,) = requests
            assert request.startswith(b"POST /admin/v1/leader/force ")
            assert served.client.headers["authorization"].encode() in request
        assert await error_of("leader/force") == ("unavailable", "no")
        cluster = (await served.client.get("/admin/v1/cluster")).json()
        assert cluster["state"] == "unknown"
        assert cluster["remarks"][0]["text"].endswith(": connection refused.")


@pytest.mark.slow
async def test_silent_members_are_asked_for_their_status_at_the_same_time(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = AdminNodes._report
    events: list[str] = []

    async def ask_and_note(*arguments: Any) -> object:
        events.append("asked")
        report = await ask(*arguments)
        events.append("ended")
        return report

    monkeypatch.setattr(AdminNodes, "_report", ask_and_note)
    with socket.create_server(("127.0.0.1", 0), backlog=MEMBERS_MAX) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        members = tuple(
            Member(NodeId(b"%016d" % number), 1, f"n{number}", "", url) for number in range(31)
        )
        async with serving_api(short_tmp_path) as served:
            with served.node.store.write() as txn:
                apply_batch(txn, NodeStateBatch(members=members))
            status = {"node_id": members[0].node.hex(), "position": "00" * 20}
            for member in members[:2]:  # the second one claims to be the first
                served.node.documents[f"{member.node.hex()}/status"] = first_that_fits([status])
            cluster = (await served.client.get("/admin/v1/cluster")).json()
    assert events == ["asked"] * len(members) + ["ended"] * len(members)
    assert [member["name"] for member in cluster["members"] if member["status"]] == ["n0"]
    assert cluster["members"][1]["error"] == f"no answer over the links, nor from {url}"


def samples_after(reads: int, write_seconds: float = 60) -> dict[str, float]:
    """Return the metrics of a gateway after some reads of 80 µs, and one write."""
    counters = Counters()
    counters.reads.observe(0.000_08, reads)
    counters.writes.observe(write_seconds)
    return {**counters.reads.samples(), **counters.writes.samples()}


def test_interval_counts_only_its_own_requests_in_each_bucket() -> None:
    intervals = Intervals()
    intervals.add(10, samples_after(5))
    intervals.add(20, samples_after(12))
    (interval,) = intervals.kept
    assert interval.reads[intervals.bounds_s.index(0.000_1)] == sum(interval.reads) == 7
    assert interval.writes == [0] * (len(intervals.bounds_s) + 1)


def test_intervals_around_a_restart_or_a_pause_are_missing() -> None:
    intervals = Intervals()
    intervals.add(0, {})
    for at, reads in ((10, 5), (20, 9), (30, 2), (40, 900), (50, 901), (90, 950), (100, 953)):
        intervals.add(at, samples_after(reads))
    assert {interval.end: sum(interval.reads) for interval in intervals.kept} == {
        20: 4,
        50: 1,
        100: 3,
    }


def test_only_the_last_hour_is_kept() -> None:
    intervals, samples = Intervals(), samples_after(1)
    for at in range(0, 5_001, 10):
        intervals.add(at, samples)
    assert (len(intervals.kept), intervals.kept[0].end) == (INTERVALS_MAX, 1_410)


@pytest.mark.slow
async def test_node_samples_its_traffic_without_being_asked(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.api.traffic_history.INTERVAL_S", 1)
    async with serving_api(short_tmp_path) as served:
        served.node.documents["metrics"] = json.dumps(samples_after(3)).encode()
        get = served.client.get
        while not (found := (await get("/admin/v1/traffic")).json()["intervals"]):  # noqa: ASYNC110
            await trio.sleep(0.1)
        later = (await get(f"/admin/v1/traffic?after={found[0]['end']}")).json()["intervals"]
        assert found[0] not in later
        assert (await get("/admin/v1/traffic?after=soon")).status_code == 400
