"""A member or an edge that knows of its removal serves nothing, also after a restart."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

import kvp2p
from kvp2p.core.errors import RequestError
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import exchange, http_client, kvp2p_at
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.long, pytest.mark.deadline_s(120)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as running:
        running.admin.put("menu", "session", "ada")
        yield running


def assert_serves_nothing(cluster: EdgeCluster, node: Node, port: int) -> None:
    rest = f"/client/v4/accounts/{cluster.state.account_id}/storage/kv/namespaces"
    for method, path in (
        *(("GET", f"/v1/menu{end}") for end in ("/session", "", "?watch", "/session?history")),
        *(("GET", path) for path in ("/v1", "/admin/v1/self", "/metrics", "/outbox", "/readyz")),
        ("GET", rest),
        ("GET", f"{rest}/{cluster.menu}/values/session"),
        ("POST", "/v1/menu?url_token"),
        ("PUT", "/v1/menu/session"),
    ):
        assert exchange(node, method, path).status_code == 503, path
    assert "removed" in exchange(node, "GET", "/v1/menu/session").text
    for path in () if node.is_edge else ("/sign-in", "/sign-in/staff"):
        assert exchange(node, "GET", path).status_code == 503
    assert httpx.get(f"http://localhost:{port}/session", trust_env=False).status_code == 503
    assert exchange(node, "GET", "/healthz").status_code == 200
    with kvp2p.Replica(node.directory) as replica, pytest.raises(RequestError, match="removed"):
        replica.get("menu", "session")


@pytest.mark.parametrize("kind", ["member", "edge"])
def test_node_that_is_removed_while_it_runs_serves_nothing(
    cluster: EdgeCluster, kind: str, tmp_path: Path
) -> None:
    (port,) = choose_ports(1)
    bound = [f"{port}=menu"]
    if kind == "edge":
        node = cluster.join_edge("till", {"bind_namespaces": bound})
    else:
        node = cluster.add_member(settings={"bind_namespaces": bound})
    with (
        kvp2p.Replica(node.directory) as replica,
        http_client(node) as http,
        http.stream("GET", "/v1/menu?watch") as watch,
        ThreadPoolExecutor() as pool,
    ):
        lines = watch.iter_lines()
        assert "event: ready" in lines
        changes = replica.watch("menu", skip_existing=True)
        assert next(changes).event == "ready"
        waiting = pool.submit(node.ask, "GET", "/v1/menu/none", timeout_s=WAIT_S, KV_Wait="300")
        for _ in range(2):  # the second one is answered from the caches
            assert http.get("/v1/menu/session").text == "ada"
            assert httpx.get(f"http://localhost:{port}/session", trust_env=False).text == "ada"
            assert replica.get("menu", "session") == b"ada"
        kvp2p_at(cluster.member, kind, "remove", node.name, "--yes")
        assert "event: end" in lines
        assert '"unavailable"' in next(lines)
        assert waiting.result().status == 503
        assert http.get("/v1/menu/session").status_code == 503
        for read in (lambda: replica.get("menu", "session"), lambda: next(changes)):
            with pytest.raises(RequestError, match="removed"):
                read()
    wait_until(lambda: not node.is_ready())
    assert_serves_nothing(cluster, node, port)
    node.stop()
    cluster.member.stop()  # so that no peer can tell it again
    try:
        node.launch()
        wait_until(lambda: "removed" in answer_of(node, "/metrics"))
        assert_serves_nothing(cluster, node, port)
        if kind == "member":
            kvp2p_at(node, "backup", node.directory, backup := tmp_path / "backup")
            assert '"ada"' in kvp2p_at(node, "export", "menu", "--from-backup", backup).stdout
    finally:
        node.stop()
        cluster.member.start()


def answer_of(node: Node, path: str) -> str:
    try:
        return exchange(node, "GET", path).text
    except httpx.TransportError:
        return ""
