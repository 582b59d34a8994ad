"""The only voter was restored from a backup. It catches up before it leads, and no acknowledged
write is lost [I2].
"""

import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Self

import pytest

from tests.system.cluster.rig import Cluster
from tests.system.disks.nodes import Nodes, running_nodes
from tests.waiting import wait_until

MIB = 1 << 20
pytestmark = pytest.mark.long


def kvp2p(*arguments: str | Path) -> None:
    command = [
        sys.executable,
        "-c",
        "from kvp2p.cli.main import main; main()",
        *map(str, arguments),
    ]
    subprocess.run(command, check=True, capture_output=True, timeout=60)


class Writer:
    """Writes keys until it is stopped; `acked` holds the acknowledged values."""

    def __init__(self, nodes: Nodes) -> None:
        self.acked: dict[str, bytes] = {}
        self._nodes = nodes
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._write)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _write(self) -> None:
        number = 0
        while not self._stop.is_set():
            key = f"key-{number % 40}"
            value = b"value %d " % number + bytes(5_000)
            if self._nodes.put(key, value).status == 200:
                self.acked[key] = value
            number += 1


def test_restored_leader_catches_up_before_it_leads_and_loses_no_write(
    short_tmp_path: Path,
) -> None:
    with running_nodes(short_tmp_path, 3) as nodes:
        Cluster(nodes.directory).choose_voters("n1")
        place, file = nodes.directory / "n1", short_tmp_path / "backup"
        with (place / "kvp2p.toml").open("a") as settings:
            # A node that hears from no complete peer leads after this time. The default is 3 s.
            settings.write("[replication]\nfirst_contact_ms = 500\n")
        assert nodes.put("early", b"before the backup").status == 200
        assert nodes.put("goes", os.urandom(MIB)).status == 200
        assert nodes.put("large", os.urandom(2 * MIB)).status == 200
        ends = {f"ends-{number}": b"in ten minutes" for number in range(2)}
        assert nodes.put("ends-0", ends["ends-0"], KV_Expires_In="600").status == 200
        before = nodes.status()
        with Writer(nodes) as writer:
            wait_until(lambda: len(writer.acked) >= 10)
            kvp2p("backup", place, file)
            at_backup = len(writer.acked)
            wait_until(lambda: len(writer.acked) >= min(40, at_backup + 10))
        late = {f"late-{number}": b"after the backup %d" % number for number in range(20)}
        late["large"], late["larger"] = os.urandom(MIB), os.urandom(3 * MIB)
        assert {nodes.put(key, value).status for key, value in late.items()} == {200}
        assert nodes.ask("DELETE", "/v1/things/goes").status == 204
        assert nodes.put("ends-1", ends["ends-1"], KV_Expires_In="600").status == 200
        acked = {"early": b"before the backup", **writer.acked, **late, **ends}
        wait_until(
            lambda: all(
                nodes.get(key, node).body == late[key]
                for key in ("large", "larger")
                for node in (2, 3)
            )
        )
        wait_until(lambda: len({nodes.status(node)["state_hash"] for node in (1, 2, 3)}) == 1)
        for node in (1, 2, 3):
            nodes.stop(node)
        place.rename(nodes.directory / "n1-lost")
        kvp2p("restore", file, place)

        nodes.restart(1)
        assert nodes.get("early").body == b"before the backup"
        assert nodes.get("late-1").status == 404
        wait_until(lambda: "made by restore" in nodes.status()["waiting"])
        refused = nodes.put("alone", b"by the restored leader")
        assert (refused.status, refused.code) == (503, "no_leader")
        assert "made by restore" in refused.document["error"]["message"]
        assert (nodes.status()["role"], nodes.status()["restored"]) == ("follower", True)

        nodes.restart(2)
        nodes.restart(3)
        wait_until(lambda: nodes.put("newest", b"after the restore").status == 200)
        wrong = {key for key, value in acked.items() if nodes.get(key).body != value}
        assert wrong == set()
        assert nodes.get("goes").status == 404, "the backup brought a deleted key back"
        keys = nodes.ask("GET", "/v1/things?prefix=ends").document["keys"]
        assert keys == nodes.ask("GET", "/v1/things?prefix=ends", node=2).document["keys"]
        assert [key["expires_at"] > time.time() + 500 for key in keys] == [True, True]
        wait_until(lambda: len({nodes.status(node)["state_hash"] for node in (1, 2, 3)}) == 1)
        assert nodes.get("newest", node=3).body == b"after the restore"
        assert nodes.get("alone", node=2).status == 404
        status = nodes.status()
        assert (status["leader"], status["restored"], status["waiting"]) == (True, False, "")
        assert status["term"] > before["term"], "entries after the backup may have the old term"
        assert status["epoch"] != before["epoch"]
        assert {nodes.status(node)["epoch"] for node in (2, 3)} == {status["epoch"]}
        assert [nodes.status(node)["journal_rows"] for node in (1, 2, 3)] == [0, 0, 0]
        wait_until(lambda: [nodes.damage(node) for node in (1, 2, 3)] == [[], [], []])
