"""A running edge: reads, writes and refusals on all protocols. The tests share one cluster."""

import base64
import json
import random
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import httpx
import pytest

from kvp2p import Client, Replica
from kvp2p.client import BatchIncomplete, KeyDelete, KeyPut, RequestError, RequestFailed
from kvp2p.core.data.admission import decode_authority
from kvp2p.core.data.system_rows import hash_token
from kvp2p.http.api.metrics import METRIC_HELP
from kvp2p.runtime.config import CONFIG_FILE, load_config
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.node import Node
from tests.http.api.metric_rules import described_metrics, faults
from tests.store.whole_check import check_store
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as running:
        running.admin.put("secrets", "the-secret-key", "the secret value")
        running.admin.put("menu", "early", "before the edge")
        yield running


@pytest.fixture(scope="module")
def edge(cluster: EdgeCluster) -> Node:
    """A writable edge, with a port that needs no token."""
    settings = {"bind_namespaces": [f"{choose_ports(1)[0]}=menu"]}
    return cluster.join_edge("till-1", settings, is_writable=True, site="berlin")


@pytest.fixture(scope="module")
def neighbour(cluster: EdgeCluster, edge: Node) -> Node:
    return cluster.join_edge("till-2", site="berlin")


@pytest.fixture(scope="module")
def reader(cluster: EdgeCluster) -> Node:
    """An edge of a site that may not write."""
    return cluster.join_edge("kiosk")


def rest(cluster: EdgeCluster, namespace: str) -> str:
    return (
        f"/client/v4/accounts/{cluster.state.account_id}/storage/kv/namespaces/{namespace}".rstrip(
            "/"
        )
    )


def test_edge_answers_reads_on_all_protocols(cluster: EdgeCluster, edge: Node) -> None:
    cluster.admin.put("menu", "tea", "2.00")
    version = cluster.admin.put("menu", "tea", "2.50", metadata={"unit": "EUR"})
    assert edge.ask("GET", "/v1/menu/tea", KV_Min_Version=version).body == b"2.50"
    with edge.client() as client:
        assert client.get("menu", "early") == b"before the edge"
        assert [key.name for key in client.list("menu", "te")] == ["tea"]
        assert len(list(client.history("menu", "tea"))) == 2
        assert [namespace.title for namespace in client.namespaces()] == ["menu"]
    assert edge.ask("GET", "/tea", X_KV_Namespace="menu").body == b"2.50"
    assert edge.ask("GET", "/none", X_KV_Namespace="menu").status == 404
    menu = rest(cluster, cluster.menu)
    assert edge.ask("GET", f"{menu}/values/tea").body == b"2.50"
    bulk = edge.ask("POST", f"{menu}/bulk/get", b'{"keys":["tea"]}')
    assert bulk.document["result"]["values"] == {"tea": "2.50"}
    assert [
        namespace["title"] for namespace in edge.ask("GET", rest(cluster, "")).document["result"]
    ] == ["menu"]
    accounts = edge.ask("GET", "/client/v4/accounts").document["result"]
    assert [account["id"] for account in accounts] == [cluster.state.account_id]
    with Replica(edge.directory) as replica:
        tea = replica.find("menu", "tea")
        assert tea is not None
        assert (tea.value, tea.metadata) == (b"2.50", {"unit": "EUR"})


def test_edge_waits_for_a_version_of_another_namespace_and_for_the_leader(
    cluster: EdgeCluster, neighbour: Node
) -> None:
    version = cluster.admin.put("secrets", "other", "x")
    assert neighbour.ask("GET", "/v1/menu/early", KV_Min_Version=version).status == 200
    cluster.admin.put("menu", "latest", "now")
    assert neighbour.ask("GET", "/v1/menu/latest", KV_Consistency="linearizable").body == b"now"


def test_port_without_a_token_serves_linearizable_reads(cluster: EdgeCluster, edge: Node) -> None:
    (binding,) = load_config(edge.directory / CONFIG_FILE).bind_namespaces
    url = f"http://127.0.0.1:{binding.partition('=')[0]}/newest"
    for text in ("first", "second"):
        cluster.admin.put("menu", "newest", text)
        assert httpx.get(url, headers={"KV-Consistency": "linearizable"}).text == text


def test_namespace_that_the_edge_does_not_hold_is_never_a_missing_key(
    cluster: EdgeCluster, edge: Node
) -> None:
    secrets = rest(cluster, cluster.secrets)
    for answer in (
        edge.ask("GET", "/v1/secrets/the-secret-key"),
        edge.ask("GET", "/v1/secrets"),
        edge.ask("GET", "/v1/secrets?watch"),
        edge.ask("PUT", "/v1/secrets/new", b"x"),
        edge.ask("GET", "/the-secret-key", X_KV_Namespace="secrets"),
        edge.ask("GET", f"{secrets}/values/the-secret-key"),
        edge.ask("POST", f"{secrets}/bulk/get", b'{"keys":["the-secret-key"]}'),
    ):
        assert answer.status == 421
        assert b"this edge does not hold the namespace" in answer.body
    with edge.client() as client, pytest.raises(RequestFailed) as failed:
        client.get("secrets", "the-secret-key")
    with Replica(edge.directory) as replica, pytest.raises(RequestError) as raised:
        replica.get("secrets", "the-secret-key")
    assert failed.value.code == raised.value.code == "namespace_not_held"
    unknown = edge.with_token("kv_unknown").ask("GET", "/v1/menu/early")
    assert (unknown.status, b"only the tokens for its own" in unknown.body) == (401, True)


@pytest.mark.long
def test_client_asks_the_next_node_for_what_an_edge_cannot_do(
    cluster: EdgeCluster, reader: Node
) -> None:
    assert reader.ask("PUT", "/v1/menu/refused", b"x").code == "member_required"
    assert reader.ask("GET", "/readyz?for=writes").status == 503
    with Client([reader.url, cluster.member.url], cluster.limited_token) as client:
        assert client.get("secrets", "the-secret-key") == b"the secret value"
        assert next(client.watch("secrets", "the-")).key == "the-secret-key"
        client.put("menu", "through the member", "x")
        assert client.get("menu", "through the member") == b"x"
        assert client.url == reader.url


def test_watch_continues_at_an_edge_from_the_position_of_a_member_and_back(
    cluster: EdgeCluster, edge: Node
) -> None:
    admin = cluster.admin
    admin.put("secrets", "other", "the log of the edge lacks this position")
    position = next(admin.watch("menu", "w/")).position
    with edge.client() as client:
        for number, node in enumerate((client, admin, client)):
            version = admin.put("menu", f"w/{number}", "x")
            admin.put("secrets", "other", "x")
            client.find("menu", "early", min_version=version)
            put, ready = islice(node.watch("menu", "w/", after=position), 2)
            assert (put.event, put.key, ready.event) == ("put", f"w/{number}", "ready")
            position = ready.position


def test_writes_through_an_edge_are_visible_there_at_once(
    cluster: EdgeCluster, edge: Node, neighbour: Node
) -> None:
    large = random.Random(1).randbytes(700_000)
    menu = rest(cluster, cluster.menu)
    assert edge.ask("PUT", "/v1/menu/large", large).status == 200
    assert edge.ask("PUT", "/worker", b"w", X_KV_Namespace="menu").status == 200
    assert edge.ask("PUT", f"{menu}/values/rest", b"r").status == 200
    items = [{"key": "bulk", "value": "b"}, {"key": "bulk-large", "value": "l" * 100_000}]
    assert edge.ask("PUT", f"{menu}/bulk", json.dumps(items).encode()).status == 200
    with edge.client() as client:
        client.put("menu", "gone", "x")
        version = client.write("menu", [KeyPut("atomic", "a"), KeyDelete("gone")])
    expected = {"large": large, "worker": b"w", "rest": b"r", "bulk": b"b", "atomic": b"a"}
    for key, value in (expected | {"bulk-large": b"l" * 100_000}).items():
        assert edge.ask("GET", f"/v1/menu/{key}").body == value
        assert cluster.admin.get("menu", key) == value
        wait_until(lambda: neighbour.ask("GET", f"/v1/menu/{key}").body == value)  # noqa: B023
    assert neighbour.ask("GET", "/v1/menu/gone", KV_Min_Version=version).status == 404
    assert check_store(edge.directory / "store") == check_store(neighbour.directory / "store") == []


@pytest.mark.long
def test_batch_through_an_edge_has_the_outcome_of_each_key(
    cluster: EdgeCluster, edge: Node, reader: Node
) -> None:
    keys = ["early", *(f"batch/{number:04}" for number in range(1_500))]
    # The first edge is not writable.
    with Client([reader.url, edge.url], cluster.limited_token) as client:
        with pytest.raises(BatchIncomplete) as raised:
            client.put_many("menu", [KeyPut(key, "b", if_exists=False) for key in keys])
        listed = {key.name: key.version for key in client.list("menu", "batch/")}
        assert (list(raised.value.refused), raised.value.written) == (["early"], listed)
        client.delete_many("menu", listed)
        assert (list(client.list("menu", "batch/")), client.url) == ([], reader.url)


def test_write_needs_a_token_that_may_write(cluster: EdgeCluster, edge: Node) -> None:
    (public,) = load_config(edge.directory / CONFIG_FILE).namespace_ports
    url = f"http://127.0.0.1:{public.port}/early"
    assert httpx.get(url).content == b"before the edge"
    assert httpx.put(url, content=b"x").status_code == 401
    may_read = cluster.member.new_token("read")
    wait_until(lambda: edge.with_token(may_read).ask("GET", "/v1/menu/early").status == 200)
    assert edge.with_token(may_read).ask("PUT", "/v1/menu/early", b"x").code == "forbidden"
    cluster.admin.admin("DELETE", f"/tokens/{hash_token(may_read).hex()[:16]}")
    wait_until(lambda: edge.with_token(may_read).ask("GET", "/v1/menu/early").status == 401)
    assert cluster.admin.get("menu", "early") == b"before the edge"


def test_administration_gets_an_error_that_names_a_member(cluster: EdgeCluster, edge: Node) -> None:
    for method, path in (
        ("GET", "/admin/v1/tokens"),
        ("GET", "/admin/v1/members"),
        ("POST", "/admin/v1/leader/force"),
        ("POST", "/admin/v1/join-tokens"),
        ("PUT", "/v1/menu-new"),
        ("DELETE", "/v1/menu"),
        ("DELETE", rest(cluster, cluster.menu)),
        ("GET", "/client/v4/user/tokens"),
    ):
        answer = edge.with_token(cluster.member.token).ask(method, path)
        assert (answer.status, b"a member, such as n1" in answer.body) == (421, True), path
    recovery = edge.command("token", "recover", "--dir", str(edge.directory))
    assert (recovery.returncode, "this is an edge" in recovery.stderr) == (3, True)


def test_status_and_metrics_show_the_edge(edge: Node, neighbour: Node) -> None:
    wait_until(lambda: neighbour.status()["upstream"] == "till-1")
    status = edge.status()
    assert (status["role"], status["site"], status["patterns"]) == ("edge", "berlin", ["menu*"])
    assert (status["upstream"], status["neighbours"]) == ("n1", ["till-2"])
    shown = neighbour.command("status")
    assert shown.returncode == 0, shown.stderr
    assert shown.stdout.splitlines()[1].split()[:5] == ["till-2", "edge", "berlin", "yes", "till-1"]
    text = edge.ask("GET", "/metrics").body.decode()
    names = {metric.name for metric in described_metrics(text)}
    assert {name for name in METRIC_HELP if name.startswith("kvp2p_edge_")} <= names
    assert "kvp2p_node_lag_seconds" in names
    assert list(faults(text)) == []
    assert not edge.pids().get("publisher")


def test_tokens_for_a_prefix_and_for_metrics_have_their_limits_at_an_edge(
    cluster: EdgeCluster, edge: Node
) -> None:
    options = ("-p", "read", "-p", "write", "--prefix", "own/")
    limited = cluster.member.command("token", "create", "till", *options).stdout.strip()
    assert "prefix 'own/'" in cluster.member.command("token", "list").stdout
    metrics = cluster.member.new_token("metrics")
    wait_until(lambda: edge.with_token(metrics).ask("GET", "/metrics").status == 200)
    for method, path, statuses in (
        ("PUT", "/v1/menu/own/k", [200, 403]),
        ("GET", "/v1/menu?prefix=own/", [200, 403]),
        ("PUT", "/v1/menu/early", [403, 403]),
        ("GET", "/v1/menu/early", [403, 403]),
        ("GET", "/admin/v1/status", [403, 403]),
        ("GET", "/metrics", [403, 200]),
    ):
        found = [edge.with_token(token).ask(method, path).status for token in (limited, metrics)]
        assert found == statuses, path
    with Client(edge.url, limited) as client:
        assert next(iter(client.watch("menu", "own/"))).key == "own/k"


def test_disk_of_a_stolen_edge_has_nothing_but_its_own_namespaces(
    cluster: EdgeCluster, edge: Node
) -> None:
    foreign = cluster.member.new_token("read", namespaces=["secrets"])
    with edge.client() as client:
        client.put("menu", "last", "so the edge has passed the new token")
    with (
        LmdbStore.open(cluster.member.directory / "store", readonly=True) as store,
        store.read() as txn,
    ):
        credentials = txn.credentials
    assert credentials is not None
    authority = decode_authority(credentials.authority)
    assert authority is not None
    foreign_hash = hash_token(foreign).hex().encode()
    of_the_member = [
        credentials.private_key.splitlines()[1].encode(),
        credentials.cluster_key,
        authority.sealed_key,
        bytes.fromhex(cluster.secrets),
        b"the-secret-key",
        b"the secret value",
        b"secrets",
        foreign_hash,
        b"tls/signing",
        b"tls/authority",
        b"admitted/",
        b"edge/till-1",
        b"voters",
    ]

    def found_in(directory: Path, wanted: list[bytes]) -> list[bytes]:
        disk = b"".join(path.read_bytes() for path in directory.rglob("*") if path.is_file())
        return [secret for secret in wanted if any(form in disk for form in forms_of(secret))]

    assert found_in(cluster.member.directory, of_the_member) == of_the_member
    tokens = [token.encode() for token in (cluster.limited_token, cluster.member.token)]
    assert found_in(edge.directory, of_the_member + tokens) == []


def forms_of(secret: bytes) -> list[bytes]:
    return [secret, secret.hex().encode(), base64.b64encode(secret)]


def test_edge_stops_serving_a_deleted_namespace_and_serves_it_again_after_an_undelete(
    cluster: EdgeCluster, edge: Node
) -> None:
    namespace = cluster.admin.create_namespace("menu-old").id
    cluster.admin.put(namespace, "tea", "2.00")
    own = cluster.member.new_token("read", namespaces=[namespace])
    with Client(edge.url, own) as limited, edge.client() as client:

        def is_served() -> bool:
            return edge.with_token(own).ask("GET", "/v1/menu-old/tea").status == 200

        wait_until(is_served)
        watch = client.watch(namespace)
        _, ready = islice(watch, 2)
        cluster.admin.delete_namespace(namespace)
        with pytest.raises(RequestFailed, match="does not hold the namespace"):
            list(watch)
        assert not is_served()
        cluster.admin.admin("POST", f"/namespaces/{namespace}/undelete", {})
        wait_until(is_served)
        events = islice(limited.watch(namespace, after=ready.position), 3)
        assert [(event.event, event.key) for event in events] == [
            ("reset", ""),
            ("put", "tea"),
            ("ready", ""),
        ]
    cluster.admin.delete_namespace(namespace)
    wait_until(lambda: not is_served())


def test_watcher_at_an_edge_follows_an_undo(cluster: EdgeCluster, edge: Node) -> None:
    good = cluster.admin.put("menu", "undo/changed", "good")
    cluster.admin.put("menu", "undo/changed", "wrong")
    last = cluster.admin.put("menu", "undo/created", "wrong")
    assert edge.ask("GET", "/v1/menu/undo/created", KV_Min_Version=last).status == 200
    with edge.client() as client:
        watch = client.watch("menu", "undo/")
        assert [event.event for event in islice(watch, 3)] == ["put", "put", "ready"]
        assert cluster.member.command("undo", "menu", "--to", good, "--yes").returncode == 0
        changes = {(event.event, event.key) for event in islice(watch, 2)}
        assert changes == {("put", "undo/changed"), ("delete", "undo/created")}
        assert client.get("menu", "undo/changed") == b"good"


def test_edge_feeds_a_mirror_and_lists_a_deleted_key(cluster: EdgeCluster, edge: Node) -> None:
    with edge.client() as client, client.mirror("menu", "copy/") as mirror:
        version = cluster.admin.put("menu", "copy/k", bytes(40_000))
        wait_until(lambda: mirror == {"copy/k": bytes(40_000)})
        cluster.admin.delete("menu", "copy/k")
        wait_until(lambda: not mirror)
    assert version.encode() in edge.ask("GET", "/v1/menu?deleted&prefix=copy/").body
    assert b"member_required" in edge.ask("GET", "/v1/menu?changes").body
