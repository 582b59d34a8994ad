"""The program `scripts/cluster` with edges."""

import pytest

from scripts.programs.cluster.node_status import http_request
from tests.system.cluster.rig import Cluster, running_cluster
from tests.system.cluster.test_cluster_program import STATUS_FIELDS
from tests.waiting import wait_until


def ask(cluster: Cluster, name: str, method: str, key: str, body: bytes = b"") -> tuple[int, bytes]:
    path = f"/v1/menu{key}"
    token = cluster.state.admin_token
    return http_request(cluster.node(name), path, token, method, body) or (0, b"")


@pytest.mark.long
def test_commands_take_the_names_of_edges() -> None:
    with running_cluster(1, has_faults=True) as cluster:
        assert "need --edge" in cluster.run("add", "--site", "berlin", status=2).stderr
        assert "--namespace" in cluster.run("add", "--edge", status=2).stderr
        edge = ("--edge", "--namespace", "menu", "--site", "berlin")
        assert cluster.document("add", *edge)["site"] == "berlin"
        ask(cluster, "n1", "PUT", "")
        wait_until(lambda: ask(cluster, "e1", "PUT", "/soup", b"none")[0] == 421)
        cluster.run("add", *edge, "--writable")  # this holds for the whole site
        edges = cluster.document("status")["edges"]
        assert [(listed["name"], listed["ready"]) for listed in edges] == [
            ("e1", True),
            ("e2", True),
        ]
        assert all(None not in map(listed.get, STATUS_FIELDS) for listed in edges)
        wait_until(lambda: ask(cluster, "e1", "PUT", "/soup", b"leek")[0] == 200)
        wait_until(lambda: ask(cluster, "e2", "GET", "/soup") == (200, b"leek"))

        assert cluster.run("partition", "e2").stdout == "e2 | n1,e1\n"
        ask(cluster, "n1", "PUT", "/soup", b"pea")
        wait_until(lambda: ask(cluster, "e1", "GET", "/soup") == (200, b"pea"))
        cluster.run("kill", "e2")
        assert not cluster.nodes()["e2"]["alive"]
        cluster.run("restart", "e2")
        assert ask(cluster, "e2", "GET", "/soup") == (200, b"leek")
        cluster.run("heal")
        wait_until(lambda: ask(cluster, "e2", "GET", "/soup") == (200, b"pea"))

        cluster.run("remove", "e1")
        assert cluster.run("stop").stdout == "n1, e2 stopped, the data is kept\n"
        assert [listed["name"] for listed in cluster.document("start")["edges"]] == ["e2"]
