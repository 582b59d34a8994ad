"""An operator forces a node to lead behind a broken network, and then repairs the cluster."""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
import trio

from scripts.programs.cluster.node_status import http_request
from tests.cli.test_real_cluster import Cli
from tests.system.cluster.rig import running_cluster, until, until_equal

pytestmark = pytest.mark.long

KEYS = 600  # more than two steps of a merge


def test_writes_of_a_lost_epoch_are_merged_after_its_nodes_have_rejoined(
    run_command: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    large = os.urandom(1_000_000)
    with running_cluster(has_faults=True) as cluster:
        cli = Cli(cluster, run_command, monkeypatch)

        def run(node: str, line: str, stdin: bytes = b"") -> Any:
            result = cli(*line.split(), node=node, stdin=stdin)
            assert result.status == 0, result.err
            return result

        trio.run(until, lambda: len(cluster.status_of("n3")["voters"]) == 3)
        cluster.let_lead("n1")
        run("n1", "namespace create things")
        run("n1", "put things deleted before")
        trio.run(until_equal, cluster)

        cluster.partition("n1,n2", "n3")
        trio.run(until, lambda: cluster.status_of("n3")["spare_voters"] < 0)
        trio.run(until, lambda: not cluster.status_of("n3")["takes_writes"])
        # The command refuses, because it still reaches the leader. n3 itself does not.
        assert cli("leader", "force", "n3", "--yes", node="n3").status == 3
        path = "/admin/v1/leader/force"
        http_request(cluster.node("n3"), path, cluster.state.admin_token, "POST", b"")
        trio.run(until, lambda: cluster.status_of("n3")["takes_writes"])
        run("n3", "put things lost-later first")
        run("n1", "put things lost-later second")
        run("n1", "put things kept-later first")
        run("n3", "put things kept-later second")
        run("n1", "delete things deleted")
        run("n1", "put things large", large)
        run("n1", "namespace create new")
        many = [{"key": f"k{number}", "value": "v"} for number in range(KEYS)]
        run("n1", "import new -", json.dumps(many).encode())
        token = json.loads(run("n1", "token create intruder -p admin --json").out)["token"]
        trio.run(
            until, lambda: cluster.status_of("n2")["position"] == cluster.status_of("n1")["last"]
        )

        cluster.heal()
        trio.run(until, lambda: len(cluster.status_of("n3")["other_epochs"]) == 2)
        shown = cli("status")
        assert shown.status == 1
        assert "has n1 and n2; n1 leads." in shown.err
        assert "has n3; n3 leads." in shown.err
        assert cluster.metric("n3", "kvp2p_node_other_epoch_peers") == 2

        for name in ("n2", "n1"):
            assert "Its journal has" in run("n3", f"leader rejoin {name} --with n3 --yes").err
        trio.run(until_equal, cluster)
        assert run("n1", "get things deleted").out == b"before"
        assert "The journal of n1 has" in cli("status").err
        assert b"\tlarge\tput\twins\n" in run("n3", "leader journal n1").out

        trio.run(until, lambda: cli("status").status == 0)
        assert "the journal of n2 has" in cli("member", "remove", "n2", "--yes", node="n3").err
        listed = run("n3", "leader journal --json").out.splitlines()
        merged = run("n3", "leader journal --merge --yes --json")
        results = Counter(json.loads(line)["result"] for line in merged.out.splitlines())
        assert results == {"merged": KEYS + 4, "superseded": KEYS + 6, "lost": 1, "not_merged": 1}
        assert [line.replace(b"wins", b"merged") for line in listed] == merged.out.splitlines()
        assert run("n3", "leader journal --merge --yes").err == "No journal has rows.\n"

        trio.run(until_equal, cluster)
        wanted = {"lost-later": b"second", "kept-later": b"second", "large": large}
        for name in ("n1", "n2", "n3"):
            assert {key: run(name, f"get things {key}").out for key in wanted} == wanted
            assert cli("get", "things", "deleted", node=name).status == 1
            assert len(run(name, "list new --all").out.splitlines()) == KEYS
            assert "token" in cli("list", "new", node=name, token=token).err
        audit_log = cluster.node("n1").directory / "audit.log"
        for operation in ("leader.rejoin", "journal.merge", "journal.forget"):
            assert f'"operation":"{operation}"' in audit_log.read_text()
