"""`kvp2p cluster finalize` on real nodes, with a release that differs only in its versions."""

import json
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvp2p.version import CLUSTER_VERSIONS, __version__
from scripts.programs.cluster.signals import stop_node
from scripts.programs.cluster.start_nodes import launch
from tests.system.cluster.rig import Cluster, running_cluster
from tests.system.cluster.test_reported_states import document, remarks
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]
OLD = CLUSTER_VERSIONS.newest
NEW = OLD + 1
NEXT_RELEASE = f"""
from kvp2p import version
version.__version__ = "9.0.0"
version.CLUSTER_VERSIONS = version.CLUSTER_VERSIONS._replace(newest={NEW})
"""
Upgrade = Callable[[str], None]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    settings = {"mesh.backoff_ms_max": 500, "replication.first_contact_ms": 500}
    with running_cluster(settings=dict(settings)) as cluster:
        yield cluster


@pytest.fixture
def upgrade(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Upgrade:
    """Return a function that restarts a node with the next release."""
    (tmp_path / "sitecustomize.py").write_text(NEXT_RELEASE)

    def restart(name: str) -> None:
        stop_node(cluster.node(name))
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
            launch(cluster.directory, name)
        wait_until(lambda: document(cluster, name, "/readyz?for=writes").get("code") == 200)

    return restart


def versions(cluster: Cluster) -> set[float]:
    return {cluster.metric(name, "kvp2p_node_cluster_version") for name in ("n1", "n2", "n3")}


def check_finalize_changes_nothing_without_an_upgrade(cluster: Cluster) -> None:
    assert "Nothing was changed" in cluster.kvp2p("cluster", "finalize")
    assert f"is {__version__}, and the cluster version is {OLD}." in remarks(cluster, "n1")


def check_finalize_is_refused_until_all_members_answer_with_the_new_release(
    cluster: Cluster, upgrade: Upgrade
) -> None:
    upgrade("n1")
    upgrade("n2")
    too_old = f"n3 does not support cluster version {NEW}. Install"
    wait_until(lambda: too_old in remarks(cluster, "n3"))
    assert too_old in cluster.kvp2p("cluster", "finalize", "--yes", status=3)
    stop_node(cluster.node("n3"))
    assert "no answer from n3" in cluster.kvp2p("cluster", "finalize", "--yes", status=3)
    shutil.copytree(cluster.node("n3").directory / "store", cluster.directory / "old data")
    upgrade("n3")
    wait_until(lambda: "To complete the upgrade, run" in remarks(cluster, "n1"))
    assert f"would rise from {OLD} to {NEW}" in cluster.kvp2p("cluster", "finalize", "--dry-run")
    assert "use --yes" in cluster.kvp2p("cluster", "finalize", status=2)
    assert versions(cluster) == {OLD}


def check_finalize_raises_the_version_of_all_members(cluster: Cluster) -> None:
    result = json.loads(cluster.printed_by("--json", "cluster", "finalize", "--yes"))
    assert (result["previous_cluster_version"], result["cluster_version"]) == (OLD, NEW)
    wait_until(lambda: versions(cluster) == {NEW})


def check_member_with_old_release_and_old_data_is_not_ready_and_names_both_versions(
    cluster: Cluster,
) -> None:
    stop_node(cluster.node("n3"))
    data = cluster.node("n3").directory / "store"
    shutil.rmtree(data)
    shutil.move(cluster.directory / "old data", data)
    launch(cluster.directory, "n3")
    reason = (
        f"this node runs kvp2p {__version__} with cluster version {CLUSTER_VERSIONS}, and gets no "
        f"data from the nodes with cluster version {NEW}: n1 and n2; install a newer release"
    )
    wait_until(lambda: reason in document(cluster, "n3", "/readyz").get("reason", ""))
    assert document(cluster, "n3", "/readyz")["code"] == 503
    assert cluster.metric("n3", "kvp2p_node_ready") == 0
    assert document(cluster, "n3", "/v1")["code"] == 200, "it still answers reads"
    assert [document(cluster, name, "/readyz")["code"] for name in ("n1", "n2")] == [200, 200]
    link = f"n1 and n2 cannot open a link to n3 at {cluster.node('n3').mesh_url}: the peer needs"
    both = f"{link} cluster version {OLD}, and this node {NEW}; install"
    wait_until(lambda: both in remarks(cluster, "n1"))
    wait_until(lambda: f"n3 does not support cluster version {NEW}" in remarks(cluster, "n3"))
    assert f"n3 is not ready: {reason}" in cluster.kvp2p("status", node="n3", status=1)

    # Now no side has a majority. Both go on with reads, and no node must be forced to lead.
    stop_node(cluster.node("n2"))
    wait_until(lambda: document(cluster, "n3", "/readyz")["code"] == 200)
    wait_until(lambda: "repair the links" in remarks(cluster, "n1"))
    for name, other in (("n1", OLD), ("n3", NEW)):
        answer = document(cluster, name, "/readyz")
        assert answer["code"] == 200
        assert f"the nodes with cluster version {other}:" in answer["reason"]


def test_finalize_needs_all_members_upgraded_and_then_shuts_out_the_old_release(
    cluster: Cluster, upgrade: Upgrade
) -> None:
    check_finalize_changes_nothing_without_an_upgrade(cluster)
    check_finalize_is_refused_until_all_members_answer_with_the_new_release(cluster, upgrade)
    check_finalize_raises_the_version_of_all_members(cluster)
    check_member_with_old_release_and_old_data_is_not_ready_and_names_both_versions(cluster)
