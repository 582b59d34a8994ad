"""What `/readyz`, `kvp2p status`, the metrics and the console say about real nodes."""

import os
import signal
from collections.abc import Iterator
from contextlib import closing

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.shared_cluster import SharedCluster
from tests.system.cluster.rig import document, kvp2p_at, remarks, running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def shared() -> Iterator[SharedCluster[Cluster]]:
    settings = {"mesh.backoff_ms_max": 500, "replication.first_contact_ms": 500}
    with closing(SharedCluster(lambda: running_cluster(settings=settings))) as shared:
        yield shared


@pytest.fixture
def cluster(shared: SharedCluster[Cluster]) -> Cluster:
    return shared.get()


def test_revoked_token_is_no_deleted_key_and_the_leader_has_no_skew(cluster: Cluster) -> None:
    created = cluster.run_json("token", "create", "brief", "--permission", "read")
    kvp2p_at(cluster.node("n1"), "token", "revoke", created["id"])
    purge = cluster.node("n1").status()["purge"]
    assert purge["tombstones"] > 0
    assert purge["deleted_keys"] == cluster.node("n1").metric("kvp2p_node_deleted_keys") == 0
    members = document(cluster, "n1", "/admin/v1/cluster")["members"]
    assert {
        member["cells"]["SKEW"] for member in members if member["cells"]["ROLE"] == "leader"
    } == {"0 ms"}


def test_status_and_metrics_report_a_gateway_that_has_died(cluster: Cluster) -> None:
    os.kill(cluster.node("n2").pids()["gateways"][0], signal.SIGKILL)
    wait_until(lambda: "n2 has logged child_died within the last hour" in remarks(cluster, "n1"))
    assert cluster.node("n2").metric('kvp2p_node_logged_problems{event="child_died"}') == 1


def test_all_reports_agree_that_a_node_which_lags_is_not_ready(
    shared: SharedCluster[Cluster],
) -> None:
    cluster = shared.use_up()
    for node in cluster.members:
        node.stop()
    settings = cluster.node("n1").directory / "kvp2p.toml"
    added = 'ready_lag_ms_max = 1\nbind_namespaces = ["unix:flags.sock=flags"]\n'
    settings.write_text(added + settings.read_text())
    cluster.node("n1").launch()
    wait_until(lambda: "ready_lag_ms_max" in document(cluster, "n1", "/readyz").get("reason", ""))
    assert not wait_until(cluster.node("n1").status)["ready"]
    assert cluster.node("n1").metric("kvp2p_node_ready") == 0
    assert document(cluster, "n1", "/admin/v1/cluster")["members"][0]["cells"]["READY"] == "no"
    assert "n1: bind_namespaces has the namespace 'flags', which" in remarks(cluster, "n1")
