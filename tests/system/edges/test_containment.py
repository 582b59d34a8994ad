"""One bad shop harms no other: write prefixes, quotas of namespaces and grants at real edges."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.client import KeyDelete, KeyPut, Queued
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import kvp2p_at
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long
NO_CHECKS = """
from kvp2p.core.data.sites import Rights
from kvp2p.core.data.system_rows import Token
Rights.prefixes_in = Token.missed_prefixes = lambda *_: ()
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as cluster:
        for title in ("sales", "shop-berlin", "shop-paris"):
            cluster.admin.create_namespace(title)
        cluster.admin.put("sales", "oslo/1", "of oslo")
        cluster.admin.put("menu", "tea", "2.50")
        for site in ("berlin", "paris"):
            rights = f"--read menu --queue shop-{site} --queue sales --write-prefix sales={{site}}/"
            run(cluster, f"site grant {site} {rights}")
        yield cluster


@pytest.fixture(scope="module")
def berlin(cluster: EdgeCluster) -> Node:
    return cluster.join_edge("berlin")


def run(cluster: EdgeCluster, command: str) -> str:
    return kvp2p_at(cluster.member, *command.split()).stdout


def with_new_token(cluster: EdgeCluster, edge: Node, rights: str) -> tuple[Node, str]:
    """Return the edge with a token that it knows, and the id of that token."""
    made = json.loads(run(cluster, f"token create till --json {rights}"))
    till = edge.with_token(made["token"])
    wait_until(lambda: till.ask("GET", "/v1/menu/tea").status == 200)
    return till, made["id"]


def settled(edge: Node, namespace: str, write: KeyPut | KeyDelete) -> str:
    """Queue a write. Return the code of its rejection, or "applied"."""
    with edge.client() as client:
        queued = client.queue(namespace, [write])
        assert isinstance(queued, Queued)
        wait_until(lambda: client.queued_write(queued.id).state != "waiting")
        found = client.queued_write(queued.id)
    return found.code or found.state


def check_direct_writes(cluster: EdgeCluster, edge: Node, own: str, foreign: str) -> None:
    """Write two keys of `sales` in each way. Only the first one may succeed."""
    sales = cluster.admin.namespace_id("sales")
    rest = f"/client/v4/accounts/{cluster.state.account_id}/storage/kv/namespaces/{sales}"
    before = cluster.admin.get("sales", foreign)
    for key in (foreign, own):
        deletes = json.dumps([{"op": "delete", "key": name} for name in (f"{own}0", key)]).encode()
        answers = [
            edge.ask("PUT", f"/v1/sales/{key}", b"1"),
            edge.ask("PUT", f"/v1/sales/{key}", bytes(100_000)),
            edge.ask("DELETE", f"/v1/sales/{key}"),
            edge.ask("POST", "/v1/sales", deletes),
            edge.ask("PUT", f"{rest}/values/{key}", b"1"),
            edge.ask("POST", f"{rest}/bulk/delete", json.dumps([key]).encode()),
            edge.ask("PUT", f"/{key}", b"1", X_KV_Namespace="sales"),
        ]
        for answer in answers:
            assert answer.status < 300 if key == own else answer.status == 403, answer.body
    batch = [{"op": "put", "key": key, "value": "batch"} for key in (foreign, own)]
    assert b"forbidden" in edge.ask("POST", "/v1/sales?batch", json.dumps(batch).encode()).body
    assert cluster.admin.get("sales", foreign) == before
    assert cluster.admin.get("sales", own) == b"batch"


def test_stolen_edge_that_skips_its_checks_changes_no_key_of_another_shop(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    stolen = cluster.join_edge("stolen", site="paris")
    assert stolen.stop() == 0
    (tmp_path / "sitecustomize.py").write_text(NO_CHECKS)
    stolen.launch(variables={"PYTHONPATH": str(tmp_path)})
    stolen.wait_until_ready()
    wait_until(lambda: stolen.ask("PUT", "/v1/sales/paris/0", b"").status < 300)
    assert settled(stolen, "sales", KeyDelete("oslo/1")) == "forbidden"
    assert settled(stolen, "sales", KeyPut("paris/1", "own")) == "applied"
    check_direct_writes(cluster, stolen, "paris/1", "oslo/1")
    assert cluster.admin.get("sales", "oslo/1") == b"of oslo"


def test_edge_checks_both_prefixes_before_it_queues(cluster: EdgeCluster, berlin: Node) -> None:
    till, _ = with_new_token(cluster, berlin, "-p read --write sales --write-prefix sales=berlin/a")
    for caller, key, owner in ((berlin, "oslo/1", "the site of"), (till, "berlin/b", "this token")):
        answer = caller.ask("DELETE", f"/v1/sales/{key}", Prefer="respond-async")
        assert (answer.status, owner.encode() in answer.body) == (403, True)
    assert settled(till, "sales", KeyPut("berlin/a", "1")) == "applied"


def test_full_namespace_of_paris_stops_neither_berlin_nor_a_new_price(
    cluster: EdgeCluster, berlin: Node
) -> None:
    run(cluster, f"account quota {cluster.state.account_id} --bytes 1MB")
    for title in ("shop-berlin", "shop-paris"):
        run(cluster, f"namespace quota {title} --bytes 100KiB")
    paris = cluster.join_edge("paris")
    for size in (300_000, 30_000, 1_000):
        answers = (paris.ask("PUT", f"/v1/shop-paris/{size}-{n}", bytes(size)) for n in range(40))
        answer = next(answer for answer in answers if answer.status >= 300)
        assert (answer.code, b"the namespace has" in answer.body) == ("quota_exceeded", True)
    assert paris.ask("PUT", "/v1/shop-paris/a", bytes(2_000), Prefer="respond-async").status == 202
    wait_until(lambda: paris.metric('kvp2p_edge_outbox_blocked{reason="quota_exceeded"}'))
    assert settled(berlin, "shop-berlin", KeyPut("sale", bytes(2_000))) == "applied"
    cluster.admin.put("menu", "coffee", bytes(2_000))
    assert "The namespace shop-paris uses" in cluster.member.command("status").stderr
    assert "of 100 KiB" in run(cluster, "namespace quota shop-paris")
    run(cluster, "namespace quota shop-paris --bytes default")
    assert settled(paris, "shop-paris", KeyPut("sale", bytes(2_000))) == "applied"


def test_token_hears_that_it_lacks_a_right_and_gains_it_without_a_new_secret(
    cluster: EdgeCluster, berlin: Node
) -> None:
    till, token_id = with_new_token(cluster, berlin, "--read menu")
    answer = till.ask("GET", "/v1/sales/oslo/1")
    assert (answer.status, f"kvp2p token grant {token_id}".encode() in answer.body) == (403, True)
    assert till.ask("GET", "/v1/secrets/k").code == "namespace_not_held"
    run(cluster, f"token grant {token_id} --write sales --write-prefix sales=berlin/c")
    wait_until(lambda: till.ask("GET", "/v1/sales/oslo/1").status == 200)
    check_direct_writes(cluster, till, "berlin/c", "berlin/d")
    run(cluster, f"token revoke {token_id}")
    wait_until(lambda: till.ask("GET", "/v1/sales/oslo/1").status == 401)


def test_sync_reads_all_keys_with_a_token_that_has_a_write_prefix(
    cluster: EdgeCluster, berlin: Node, tmp_path: Path
) -> None:
    rights = "--read menu --write sales --write-prefix sales=berlin/"
    till, _ = with_new_token(cluster, berlin, rights)
    kvp2p_at(till, "sync", "menu", "sales", "--to", tmp_path / "till", "--once")
    assert [(tmp_path / "till" / key).read_text() for key in ("tea", "oslo/1")] == [
        "2.50",
        "of oslo",
    ]
