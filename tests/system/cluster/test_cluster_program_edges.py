"""The program `scripts/cluster` with edges."""

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.system.cluster.rig import running_cluster, script, script_json
from tests.system.cluster.test_cluster_program import STATUS_FIELDS
from tests.waiting import wait_until


def ask(cluster: Cluster, name: str, method: str, key: str, body: bytes = b"") -> tuple[int, bytes]:
    return cluster.node(name).ask(method, f"/v1/menu{key}", body)


@pytest.mark.long
def test_commands_take_the_names_of_edges() -> None:
    with running_cluster(1, has_faults=True) as cluster:
        assert "need --edge" in script(cluster, "add", "--site", "berlin", status=2).stderr
        assert "--namespace" in script(cluster, "add", "--edge", status=2).stderr
        edge = ("--edge", "--namespace", "menu", "--site", "berlin")
        assert script_json(cluster, "add", *edge)["site"] == "berlin"
        ask(cluster, "n1", "PUT", "")
        wait_until(lambda: ask(cluster, "e1", "PUT", "/soup", b"none")[0] == 421)
        script(cluster, "add", *edge, "--writable")  # this holds for the whole site
        edges = script_json(cluster, "status")["edges"]
        assert [(listed["name"], listed["ready"]) for listed in edges] == [
            ("e1", True),
            ("e2", True),
        ]
        assert all(None not in map(listed.get, STATUS_FIELDS) for listed in edges)
        wait_until(lambda: ask(cluster, "e1", "PUT", "/soup", b"leek")[0] == 200)
        wait_until(lambda: ask(cluster, "e2", "GET", "/soup") == (200, b"leek"))

        assert script(cluster, "partition", "e2").stdout == "e2 | n1,e1\n"
        ask(cluster, "n1", "PUT", "/soup", b"pea")
        wait_until(lambda: ask(cluster, "e1", "GET", "/soup") == (200, b"pea"))
        script(cluster, "kill", "e2")
        assert not cluster.node("e2").is_alive()
        script(cluster, "restart", "e2")
        assert ask(cluster, "e2", "GET", "/soup") == (200, b"leek")
        script(cluster, "heal")
        wait_until(lambda: ask(cluster, "e2", "GET", "/soup") == (200, b"pea"))

        script(cluster, "remove", "e1")
        assert script(cluster, "stop").stdout == "n1, e2 stopped, the data is kept\n"
        assert [listed["name"] for listed in script_json(cluster, "start")["edges"]] == ["e2"]
