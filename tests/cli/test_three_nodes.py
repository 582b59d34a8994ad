"""An operator moves the leadership, removes a member and forces the last node to lead."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import httpx
import pytest
import trio

from tests.cli.test_real_cluster import Cli
from tests.system.cluster.rig import Cluster, running_cluster, until

pytestmark = pytest.mark.long


def readiness(cluster: Cluster, name: str, query: str = "") -> tuple[int, str]:
    url = f"http://127.0.0.1:{cluster.node(name).data_port}/readyz{query}"
    answer = httpx.get(url, trust_env=False)
    return answer.status_code, answer.json()["reason"]


def test_writes_go_on_after_a_move_a_removal_and_a_forced_leader(
    run_command: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    with running_cluster() as cluster:
        cli = Cli(cluster, run_command, monkeypatch)
        trio.run(until, lambda: len(cluster.status_of("n3")["voters"]) == 3)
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
        trio.run(until, lambda: "removed this node" in readiness(cluster, "n3")[1])
        assert readiness(cluster, "n3", "?for=writes")[0] == 503
        trio.run(
            until,
            lambda: cluster.status_of("n1")["voters"] == [cluster.status_of("n2")["node_id"]],
        )
        shown = cli("status")
        assert (shown.status, b"n3" in shown.out) == (0, False), shown.err

        cluster.kill("n2")
        trio.run(until, lambda: readiness(cluster, "n1", "?for=writes")[0] == 503)
        assert "`kvp2p leader force n1`" in cli("status", node="n1").err
        forced = cli("leader", "force", "n1", "--yes", node="n1")
        assert (forced.status, "only n2 has may be lost" in forced.err) == (0, True)
        assert cli("put", "things", "k", "v", node="n1").status == 0
        assert readiness(cluster, "n1", "?for=writes") == (200, "")
