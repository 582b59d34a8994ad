"""An operator moves the leadership, removes a member and forces the last node to lead."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.cli.real_cluster import Cli
from tests.system.cluster.rig import running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long


def readiness(cluster: Cluster, name: str, query: str = "") -> tuple[int, str]:
    answer = cluster.node(name).ask("GET", f"/readyz{query}")
    return answer.status, answer.document["reason"]


def test_writes_go_on_after_a_move_a_removal_and_a_forced_leader(
    run_command: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    with running_cluster() as cluster:
        cli = Cli(cluster, run_command, monkeypatch)
        wait_until(lambda: len(cluster.node("n3").status()["voters"]) == 3)
        moved = cli("leader", "move", "n2", node="n3")
        assert (moved.status, moved.err.startswith("n2 leads. It took ")) == (0, True)
        assert cli("namespace", "create", "things").status == 0
        shown = cli("status", "--json")
        roles = {
            member["name"]: member["status"]["leader"]
            for member in json.loads(shown.out)["members"]
        }
        assert roles == {"n1": False, "n2": True, "n3": False}

        assert cli("member", "remove", "n2", "--yes").status == 3, "n2 leads"
        assert cli("member", "remove", "n3", "--yes", node="n3").status == 0
        wait_until(lambda: "removed this node" in readiness(cluster, "n3")[1])
        assert readiness(cluster, "n3", "?for=writes")[0] == 503
        wait_until(
            lambda: (
                cluster.node("n1").status()["voters"] == [cluster.node("n2").status()["node_id"]]
            ),
        )
        shown = cli("status")
        assert (shown.status, b"n3" in shown.out) == (0, False), shown.err

        cluster.kill("n2")
        wait_until(lambda: readiness(cluster, "n1", "?for=writes")[0] == 503)
        assert "`kvp2p leader force n1`" in cli("status", node="n1").err
        forced = cli("leader", "force", "n1", "--yes", node="n1")
        assert (forced.status, "only n2 has may be lost" in forced.err) == (0, True)
        assert cli("put", "things", "k", "v", node="n1").status == 0
        assert readiness(cluster, "n1", "?for=writes") == (200, "")
