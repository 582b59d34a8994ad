"""While its disk fails, a node serves reads, and keeps restarting its node process."""

import errno
import os
import signal
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.store.disk_shim import shim_environment
from tests.system.disks.nodes import cluster_with_things, damage_of, get, put
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

FAILED_COMMIT = "failed: mdb_txn_commit: Input/output error. Check the kernel log"


@pytest.mark.parametrize(
    ("fault", "number", "message"),
    [
        ("sync", errno.EIO, FAILED_COMMIT),
        pytest.param("write", errno.EIO, FAILED_COMMIT, marks=pytest.mark.long),
        pytest.param(
            "open",
            errno.EROFS,
            "Read-only file system. The user of kvp2p needs write access",
            marks=pytest.mark.long,
        ),
    ],
)
@pytest.mark.long
def test_node_process_restarts_until_the_disk_works_and_reads_continue(
    short_tmp_path: Path, disk_shim: Path, fault: str, number: int, message: str
) -> None:
    faults = short_tmp_path / "faults"
    environment = shim_environment(disk_shim, "/store/data.mdb", faults=faults)
    with patch.dict(os.environ, environment), cluster_with_things(1) as cluster:
        node = cluster.node("n1")
        assert put(node, "early", b"acknowledged").status == 200
        before = node.pids()
        faults.write_text(f"{fault} {number}\n")
        if fault == "open":
            os.kill(before["node"], signal.SIGKILL)
        else:
            lost = put(node, "lost", b"value")
            assert (lost.status, lost.document["error"]["applied"]) == (504, "unknown")
        wait_until(lambda: node.log.read_text().count("child_failed") >= 2)
        assert get(node, "early").body == b"acknowledged"
        assert put(node, "refused", b"value").status in {503, 504}
        assert message in node.log.read_text()
        assert "Traceback" not in node.log.read_text()
        faults.unlink()
        wait_until(lambda: put(node, "late", b"value").status == 200)
        after = node.pids()
        assert after["node"] != before["node"]
        assert (after["supervisor"], after["gateways"]) == (
            before["supervisor"],
            before["gateways"],
        )
        assert get(node, "early").body == b"acknowledged"
        assert get(node, "lost").status == 404, "its write or its sync failed"
        assert get(node, "refused").status == 404
        assert damage_of(node) == []
