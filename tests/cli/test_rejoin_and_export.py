"""An operator forces a node to lead behind a broken network, and then repairs the cluster."""

import json
import os
import time
from collections.abc import Callable
from typing import Any

import pytest
import trio

from kvp2p.core.limits import TTL_SECONDS_MIN
from tests.cli.real_cluster import Cli
from tests.system.cluster.rig import (
    data_port_without_faults,
    let_lead,
    running_cluster,
    until_equal,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.long

KEYS = 600  # more than two steps of an export
EXPIRED = {"key": "expired", "value": "v", "expiration_ttl": TTL_SECONDS_MIN}
EXPIRING = {"key": "expiring", "value": "v", "expiration": 4_000_000_001}
STYLED = {
    "key": "styled",
    "value": "",
    "metadata": {"é": [1]},
    "headers": {"content-type": "text/css"},
    "expiration": 4_000_000_000,
}


def test_writes_of_a_lost_epoch_are_imported_after_its_nodes_have_rejoined(
    run_command: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    folder = tmp_path_factory.mktemp("lost")
    large = os.urandom(400_000) + bytes(1_000_000)  # some of its chunks are equal
    with running_cluster(has_faults=True) as cluster, data_port_without_faults(cluster, "n1"):
        cli = Cli(cluster, run_command, monkeypatch)

        def run(node: str, line: str, stdin: bytes = b"") -> Any:
            result = cli(*line.split(), node=node, stdin=stdin)
            assert result.status == 0, result.err
            return result

        wait_until(lambda: len(cluster.node("n3").status()["voters"]) == 3)
        let_lead(cluster, "n1")
        run("n1", "namespace create things")
        for key in ("deleted", "expired", "expiring"):
            run("n1", f"put things {key} before")
        revoked = json.loads(run("n1", "token create revoked -p read --json").out)
        trio.run(until_equal, cluster)

        cluster.partition("n3")
        wait_until(lambda: cluster.node("n3").status()["spare_voters"] < 0)
        wait_until(lambda: not cluster.node("n3").status()["takes_writes"])
        # The command refuses, because it still reaches the leader. n3 itself does not.
        assert cli("leader", "force", "n3", "--yes", node="n3").status == 3
        cluster.node("n3").ask("POST", "/admin/v1/leader/force", b"")
        wait_until(lambda: cluster.node("n3").status()["takes_writes"])
        run("n3", "put things lost-later first")
        run("n1", "put things lost-later second")
        run("n1", "put things kept-later first")
        run("n3", "put things kept-later second")
        run("n1", "delete things deleted")
        run("n1", f"token revoke {revoked['id']}")
        run("n1", "import things -", json.dumps([EXPIRED, EXPIRING, STYLED]).encode())
        expired_at = time.time() + TTL_SECONDS_MIN + 1
        run("n1", "put things large", large)
        run("n1", "namespace create new")
        many = [{"key": f"k{number}", "value": "v"} for number in range(KEYS)]
        run("n1", "import new -", json.dumps(many).encode())
        token = json.loads(run("n1", "token create intruder -p admin --json").out)["token"]
        wait_until(
            lambda: cluster.node("n2").status()["position"] == cluster.node("n1").status()["last"],
        )

        cluster.mend_links()
        wait_until(lambda: len(cluster.node("n3").status()["other_epochs"]) == 2)
        shown = cli("status")
        assert shown.status == 1
        assert "has n1 and n2; n1 leads." in shown.err
        assert "has n3; n3 leads." in shown.err
        assert cluster.node("n3").metric("kvp2p_node_other_epoch_peers") == 2

        assert "Its journal has" in run("n3", "leader rejoin n2 --with n3 --yes").err
        early = run("n3", f"leader journal --export {tmp_path_factory.mktemp('early')}")
        assert "the export lacks the writes of n1" in early.err
        assert b"\n# kvp2p import" in early.out
        assert b"\nkvp2p" not in b"\n" + early.out
        assert "Its journal has" in run("n3", "leader rejoin n1 --with n3 --yes").err
        trio.run(until_equal, cluster)
        assert run("n1", "get things deleted").out == b"before"
        assert "The journal of n1 has" in cli("status").err
        assert b"\tlarge\tput\t\n" in run("n3", "leader journal n1").out

        wait_until(lambda: cli("status").status == 0)
        assert "the journal of n2 has" in cli("member", "remove", "n2", "--yes", node="n3").err
        time.sleep(max(0, expired_at - time.time()))
        commands = run("n3", f"leader journal --export {folder}").out.decode().splitlines()
        assert "is not empty" in cli("leader", "journal", "--export", str(folder)).err
        conflicts, plain = sorted(folder.glob("things-*"))
        assert json.loads(conflicts.read_text()) == [
            {"key": "kept-later", "value": "first"},
            {"key": "lost-later", "value": "second"},
        ]
        assert (folder / "by-hand.tsv").read_text().count("\ttoken/") == 2
        # This value expires between the export and the import.
        plain.write_text(plain.read_text().replace(str(EXPIRING["expiration"]), "1"))
        planned = run("n3", f"import things {plain} --dry-run --json").document
        assert [planned[count] for count in ("create", "overwrite", "delete")] == [2, 0, 3]
        for wrong in (b'[{"key":"k","delete":true,"value":""}]', b'[{"key":"k","delete":"no"}]'):
            assert cli("import", "things", "-", stdin=wrong).status == 2
        assert cli("list", "things", token=revoked["token"]).status == 0
        for command in commands:
            if not command.startswith("#"):
                run("n3", command.removeprefix("kvp2p "))
        for command in commands[-2:]:
            assert "Dropped 6" in run("n3", command.removeprefix("# kvp2p ") + " --yes").err
        assert run("n3", "leader journal").err == "No journal has rows.\n"

        trio.run(until_equal, cluster)
        wanted = {"lost-later": b"first", "kept-later": b"second", "large": large}
        for name in ("n1", "n2", "n3"):
            assert {key: run(name, f"get things {key}").out for key in wanted} == wanted
            for key in ("deleted", "expired", "expiring"):
                assert cli("get", "things", key, node=name).status == 1
            assert run(name, "export things --prefix styled").document == [STYLED]
            assert "token" in cli("list", "new", node=name, token=revoked["token"]).err
            assert len(run(name, "list new --all").out.splitlines()) == KEYS
            assert "token" in cli("list", "new", node=name, token=token).err
        audit_log = cluster.node("n1").directory / "audit.log"
        for operation in ("leader.rejoin", "journal.export", "journal.discard"):
            assert f'"operation":"{operation}"' in audit_log.read_text()
