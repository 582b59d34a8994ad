"""The only voter was restored from a backup. It catches up before it leads, and no acknowledged
write is lost [I2].
"""

import os
import threading
import time
from pathlib import Path
from typing import Self

import pytest

from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import choose_voters, kvp2p_at
from tests.system.disks.nodes import cluster_with_things, damage_of, get, put
from tests.waiting import wait_until

MIB = 1 << 20
pytestmark = pytest.mark.long


class Writer:
    """Writes keys until it is stopped; `acked` holds the acknowledged values."""

    def __init__(self, node: Node) -> None:
        self.acked: dict[str, bytes] = {}
        self._node = node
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
            if put(self._node, key, value).status == 200:
                self.acked[key] = value
            number += 1


def test_restored_leader_catches_up_before_it_leads_and_loses_no_write(
    short_tmp_path: Path,
) -> None:
    with cluster_with_things(3) as cluster:
        n1, n2, n3 = cluster.members
        choose_voters(cluster, "n1")
        place, file = n1.directory, short_tmp_path / "backup"
        with (place / "kvp2p.toml").open("a") as settings:
            # A node that hears from no complete peer leads after this time. The default is 3 s.
            settings.write("[replication]\nfirst_contact_ms = 500\n")
        assert put(n1, "early", b"before the backup").status == 200
        assert put(n1, "goes", os.urandom(MIB)).status == 200
        assert put(n1, "large", os.urandom(2 * MIB)).status == 200
        ends = {f"ends-{number}": b"in ten minutes" for number in range(2)}
        assert put(n1, "ends-0", ends["ends-0"], KV_Expires_In="600").status == 200
        before = n1.status()
        with Writer(n1) as writer:
            wait_until(lambda: len(writer.acked) >= 10)
            kvp2p_at(n1, "backup", place, file)
            at_backup = len(writer.acked)
            wait_until(lambda: len(writer.acked) >= min(40, at_backup + 10))
        late = {f"late-{number}": b"after the backup %d" % number for number in range(20)}
        late["large"], late["larger"] = os.urandom(MIB), os.urandom(3 * MIB)
        assert {put(n1, key, value).status for key, value in late.items()} == {200}
        assert n1.ask("DELETE", "/v1/things/goes").status == 204
        assert put(n1, "ends-1", ends["ends-1"], KV_Expires_In="600").status == 200
        acked = {"early": b"before the backup", **writer.acked, **late, **ends}
        wait_until(
            lambda: all(
                get(node, key).body == late[key] for key in ("large", "larger") for node in (n2, n3)
            )
        )
        wait_until(lambda: len({node.status()["state_hash"] for node in (n1, n2, n3)}) == 1)
        for node in (n1, n2, n3):
            node.stop()
        place.rename(cluster.directory / "n1-lost")
        kvp2p_at(n1, "restore", file, place)

        n1.start()
        assert get(n1, "early").body == b"before the backup"
        assert get(n1, "late-1").status == 404
        wait_until(lambda: "made by restore" in n1.status()["waiting"])
        refused = put(n1, "alone", b"by the restored leader")
        assert (refused.status, refused.code) == (503, "no_leader")
        assert "made by restore" in refused.document["error"]["message"]
        assert (n1.status()["role"], n1.status()["restored"]) == ("follower", True)

        n2.start()
        n3.start()
        wait_until(lambda: put(n1, "newest", b"after the restore").status == 200)
        wrong = {key for key, value in acked.items() if get(n1, key).body != value}
        assert wrong == set()
        assert get(n1, "goes").status == 404, "the backup brought a deleted key back"
        keys = n1.ask("GET", "/v1/things?prefix=ends").document["keys"]
        assert keys == n2.ask("GET", "/v1/things?prefix=ends").document["keys"]
        assert [key["expires_at"] > time.time() + 500 for key in keys] == [True, True]
        wait_until(lambda: len({node.status()["state_hash"] for node in (n1, n2, n3)}) == 1)
        assert get(n3, "newest").body == b"after the restore"
        assert get(n2, "alone").status == 404
        status = n1.status()
        assert (status["leader"], status["restored"], status["waiting"]) == (True, False, "")
        assert status["term"] > before["term"], "entries after the backup may have the old term"
        assert status["epoch"] != before["epoch"]
        assert {node.status()["epoch"] for node in (n2, n3)} == {status["epoch"]}
        assert [node.status()["journal_rows"] for node in (n1, n2, n3)] == [0, 0, 0]
        wait_until(lambda: [damage_of(node) for node in (n1, n2, n3)] == [[], [], []])
