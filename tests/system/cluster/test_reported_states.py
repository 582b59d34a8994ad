"""What `/readyz`, `kvp2p status`, the metrics and the console say about real nodes."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from scripts.programs.cluster.node_status import ask_status, http_request
from scripts.programs.cluster.signals import stop_node
from scripts.programs.cluster.start_nodes import launch
from tests.shared_cluster import SharedCluster
from tests.system.cluster.rig import Cluster, running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def shared() -> Iterator[SharedCluster[Cluster]]:
    settings = {"mesh.backoff_ms_max": 500, "replication.first_contact_ms": 500}
    with closing(SharedCluster(lambda: running_cluster(settings=dict(settings)))) as shared:
        yield shared


@pytest.fixture
def cluster(shared: SharedCluster[Cluster]) -> Cluster:
    return shared.get()


def document(cluster: Cluster, name: str, path: str) -> dict[str, Any]:
    """Return the response of a node with its HTTP status as `code`, or {} without a response."""
    answer = http_request(cluster.node(name), path, cluster.state.admin_token)
    return {} if answer is None else {**json.loads(answer[1]), "code": answer[0]}


def remarks(cluster: Cluster, name: str) -> str:
    """Return the sentences that the console of a node shows."""
    found = document(cluster, name, "/admin/v1/cluster").get("remarks", ())
    return "\n".join(problem["text"] for problem in found)


def test_revoked_token_is_no_deleted_key_and_the_leader_has_no_skew(cluster: Cluster) -> None:
    created = cluster.printed_by("--json", "token", "create", "brief", "--permission", "read")
    cluster.kvp2p("token", "revoke", json.loads(created)["id"])
    purge = cluster.status_of("n1")["purge"]
    assert purge["tombstones"] > 0
    assert purge["deleted_keys"] == cluster.metric("n1", "kvp2p_node_deleted_keys") == 0
    members = document(cluster, "n1", "/admin/v1/cluster")["members"]
    assert {
        member["cells"]["SKEW"] for member in members if member["cells"]["ROLE"] == "leader"
    } == {"0 ms"}


def test_status_and_metrics_report_a_gateway_that_has_died(cluster: Cluster) -> None:
    os.kill(cluster.pids("n2")["gateways"][0], signal.SIGKILL)
    wait_until(lambda: "n2 has logged child_died within the last hour" in remarks(cluster, "n1"))
    assert cluster.metric("n2", 'kvp2p_node_logged_problems{event="child_died"}') == 1


def test_all_reports_agree_that_a_node_which_lags_is_not_ready(
    shared: SharedCluster[Cluster],
) -> None:
    cluster = shared.use_up()
    for node in cluster.state.nodes:
        stop_node(node)
    settings = cluster.node("n1").directory / "kvp2p.toml"
    added = 'ready_lag_ms_max = 1\nbind_namespaces = ["unix:flags.sock=flags"]\n'
    settings.write_text(added + settings.read_text())
    launch(cluster.directory, "n1")
    wait_until(lambda: "ready_lag_ms_max" in document(cluster, "n1", "/readyz").get("reason", ""))
    assert not wait_until(lambda: ask_status(cluster.state, cluster.node("n1")))["ready"]
    assert cluster.metric("n1", "kvp2p_node_ready") == 0
    assert document(cluster, "n1", "/admin/v1/cluster")["members"][0]["cells"]["READY"] == "no"
    assert "n1: bind_namespaces has the namespace 'flags', which" in remarks(cluster, "n1")
