"""Other users of a machine can learn no secret of a node that runs there."""

import resource
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster.cluster import Cluster
from tests.runtime.audit.logs import lines_of
from tests.system.cluster.rig import running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long
MASTER_KEY = secrets.token_hex(32)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    soft, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (hard, hard))  # kvp2p must lower it
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KV_MASTER_KEY", MASTER_KEY)
            settings: dict[str, object] = {"master_key": "environment:KV_MASTER_KEY"}
            with running_cluster(1, settings=settings) as cluster:
                yield cluster
    finally:
        resource.setrlimit(resource.RLIMIT_CORE, (soft, hard))


def processes(cluster: Cluster) -> list[Path]:
    pids = cluster.node("n1").pids()
    found = [pids["supervisor"], pids["node"], pids["api"], *pids["gateways"]]
    return [Path(f"/proc/{pid}") for pid in found]


def test_files_and_sockets_can_only_be_used_by_their_owner(cluster: Cluster) -> None:
    directory = cluster.node("n1").directory
    found = [directory, *directory.rglob("*")]
    assert {"data.mdb", "node.sock", "api.sock", "audit.log", "ca.pem"} <= {
        path.name for path in found
    }
    assert [path for path in found if path.is_dir() and path.stat().st_mode & 0o077] == []
    # Other users cannot enter the directory. But a copy or a backup program may keep only the modes
    # of the files.
    secret = [directory / name for name in ("store/data.mdb", "node.sock", "api.sock", "audit.log")]
    assert [path for path in secret if path.stat().st_mode & 0o077] == []


def test_command_lines_have_no_secrets(cluster: Cluster) -> None:
    with Replica(cluster.node("n1").directory) as replica, replica.view() as view:
        credentials = view.transaction.credentials
    assert credentials is not None
    hidden = [cluster.token, MASTER_KEY, credentials.cluster_key.hex()]
    for process in processes(cluster):
        shown = (process / "cmdline").read_text() + (process / "comm").read_text()
        assert "kvp2p" in shown
        assert [secret for secret in hidden if secret in shown] == []


def test_audit_log_says_when_the_node_leads(cluster: Cluster) -> None:
    cluster.restart("n1")

    def changes() -> list[str]:
        lines = lines_of(cluster.node("n1").directory / "audit.log")
        return [line["operation"] for line in lines if line["operation"].startswith("leader.")]

    wait_until(lambda: len(changes()) >= 3)  # a node is ready before it leads
    assert changes()[:3] == ["leader.begin", "leader.end", "leader.begin"]


def test_crashed_process_leaves_no_copy_of_its_memory(cluster: Cluster) -> None:
    for process in processes(cluster):
        soft, _ = resource.prlimit(int(process.name), resource.RLIMIT_CORE)
        assert soft in {0, 1}, "see prevent_core_dumps"
