"""`kvp2p cluster finalize` on real nodes, with a release that differs only in its versions."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvp2p.version import CLUSTER_VERSIONS, __version__
from scripts.programs.cluster.cluster import Cluster
from tests.system.cluster.rig import document, kvp2p_at, remarks, running_cluster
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
    with running_cluster(settings=settings) as cluster:
        yield cluster


@pytest.fixture
def upgrade(cluster: Cluster, tmp_path: Path) -> Upgrade:
    """Return a function that restarts a node with the next release."""
    (tmp_path / "sitecustomize.py").write_text(NEXT_RELEASE)

    def restart(name: str) -> None:
        cluster.node(name).stop()
        cluster.node(name).launch(variables={"PYTHONPATH": str(tmp_path)})
        wait_until(lambda: document(cluster, name, "/readyz?for=writes").get("code") == 200)

    return restart


def versions(cluster: Cluster) -> set[float]:
    return {node.metric("kvp2p_node_cluster_version") for node in cluster.members}


def check_finalize_changes_nothing_without_an_upgrade(cluster: Cluster) -> None:
    assert "Nothing was changed" in kvp2p_at(cluster.node("n1"), "cluster", "finalize").stderr
    assert f"is {__version__}, and the cluster version is {OLD}." in remarks(cluster, "n1")


def check_finalize_is_refused_until_all_members_answer_with_the_new_release(
    cluster: Cluster, upgrade: Upgrade
) -> None:
    upgrade("n1")
    upgrade("n2")
    too_old = f"n3 does not support cluster version {NEW}. Install"
    wait_until(lambda: too_old in remarks(cluster, "n3"))
    assert too_old in kvp2p_at(cluster.node("n1"), "cluster", "finalize", "--yes", status=3).stderr
    cluster.node("n3").stop()
    assert (
        "no answer from n3"
        in kvp2p_at(cluster.node("n1"), "cluster", "finalize", "--yes", status=3).stderr
    )
    shutil.copytree(cluster.node("n3").directory / "store", cluster.directory / "old data")
    upgrade("n3")
    wait_until(lambda: "To complete the upgrade, run" in remarks(cluster, "n1"))
    assert (
        f"would rise from {OLD} to {NEW}"
        in kvp2p_at(cluster.node("n1"), "cluster", "finalize", "--dry-run").stderr
    )
    assert "use --yes" in kvp2p_at(cluster.node("n1"), "cluster", "finalize", status=2).stderr
    assert versions(cluster) == {OLD}


def check_finalize_raises_the_version_of_all_members(cluster: Cluster) -> None:
    result = cluster.run_json("cluster", "finalize", "--yes")
    assert (result["previous_cluster_version"], result["cluster_version"]) == (OLD, NEW)
    wait_until(lambda: versions(cluster) == {NEW})


def check_member_with_old_release_and_old_data_is_not_ready_and_names_both_versions(
    cluster: Cluster,
) -> None:
    cluster.node("n3").stop()
    data = cluster.node("n3").directory / "store"
    shutil.rmtree(data)
    shutil.move(cluster.directory / "old data", data)
    cluster.node("n3").launch()
    reason = (
        f"this node runs kvp2p {__version__} with cluster version {CLUSTER_VERSIONS}, and gets no "
        f"data from the nodes with cluster version {NEW}: n1 and n2; install a newer release"
    )
    wait_until(lambda: reason in document(cluster, "n3", "/readyz").get("reason", ""))
    assert document(cluster, "n3", "/readyz")["code"] == 503
    assert cluster.node("n3").metric("kvp2p_node_ready") == 0
    assert document(cluster, "n3", "/v1")["code"] == 200, "it still answers reads"
    assert [document(cluster, name, "/readyz")["code"] for name in ("n1", "n2")] == [200, 200]
    link = f"n1 and n2 cannot open a link to n3 at {cluster.node('n3').mesh_url}: the peer needs"
    both = f"{link} cluster version {OLD}, and this node {NEW}; install"
    wait_until(lambda: both in remarks(cluster, "n1"))
    wait_until(lambda: f"n3 does not support cluster version {NEW}" in remarks(cluster, "n3"))
    assert f"n3 is not ready: {reason}" in kvp2p_at(cluster.node("n3"), "status", status=1).stderr

    # Now no side has a majority. Both go on with reads, and no node must be forced to lead.
    cluster.node("n2").stop()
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
