"""Certificates of real nodes: joining, rotation and removal."""

import json
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from kvp2p.core.errors import ConfigError
from kvp2p.net.tls.contexts import client_context
from kvp2p.server.offline.data_directory import create_member
from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster.cluster import Cluster
from tests.programs import output_of
from tests.runtime.audit.logs import lines_of
from tests.system.cluster.rig import (
    clients_of,
    in_thread,
    kvp2p_at,
    running_cluster,
    until,
    until_equal,
)
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.deadline_s(120)]
ROOT = Path(__file__).parents[3]
NODES = ("n1", "n2", "n3")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(settings={"http.plain_http": "never", "gateways": 2}) as cluster:
        yield cluster


def certificate_of(cluster: Cluster, name: str) -> str:
    with Replica(cluster.node(name).directory) as replica, replica.view() as view:
        credentials = view.transaction.credentials
    assert credentials is not None
    return credentials.certificate


def test_join_token_works_once(cluster: Cluster, tmp_path: Path) -> None:
    token = kvp2p_at(cluster.node("n1"), "join-token", "create").stdout
    create_member(tmp_path / "n8", "n8", token)
    with pytest.raises(ConfigError, match="was used already: it works once"):
        create_member(tmp_path / "n9", "n9", token)
    assert not (tmp_path / "n9").exists()
    audit_log = cluster.node("n1").directory / "audit.log"
    wait_until(lambda: "refused" in audit_log.read_text())
    lines = [line for line in lines_of(audit_log) if line["operation"] == "member.join"][-2:]
    assert [(line["outcome"], line["address"]) for line in lines] == [
        ("done", "127.0.0.1"),
        ("refused", "127.0.0.1"),
    ]


async def test_rotation_renews_all_certificates_and_ends_no_request(cluster: Cluster) -> None:
    before = {name: certificate_of(cluster, name) for name in NODES}
    terms = cluster.node("n1").status()["term"]
    async with clients_of(cluster, "rotated") as clients:
        await in_thread(kvp2p_at, cluster.node("n1"), "cluster", "rotate-ca", "--yes")
        rotated = time.monotonic()
        while time.monotonic() < rotated + 3:
            for client in clients.values():
                assert (await client.put("rotated", "k", b"v")).__class__.__name__ == "Acked"
        await until(lambda: all(certificate_of(cluster, name) != before[name] for name in NODES))
    assert cluster.node("n1").status()["term"] == terms, "the leader has not changed"
    # The clients above trust the old authority only. New connections with it still work.
    for member in cluster.members:
        member.ask("GET", "/readyz")
    await in_thread(cluster.restart, "n2")
    await until_equal(cluster)


def test_gateways_of_a_node_resume_the_same_tls_sessions(cluster: Cluster) -> None:
    node = cluster.node("n1")
    session = None
    context = client_context(node.ca_file)
    resumed = []
    for _ in range(12):  # the kernel chooses a gateway for each connection
        with (
            socket.create_connection(("127.0.0.1", node.data_port)) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1", session=session) as tls,
        ):
            tls.sendall(b"GET /healthz HTTP/1.1\r\nHost: n1\r\n\r\n")
            assert tls.recv(15) == b"HTTP/1.1 200 OK"
            session = tls.session
            resumed.append(tls.session_reused)
    assert resumed == [False, *[True] * 11]


@pytest.mark.exhaustive
def test_machine_that_joined_but_never_started_is_shown_and_can_be_removed(
    cluster: Cluster, tmp_path: Path
) -> None:
    joined = create_member(
        tmp_path / "n7", "n7", kvp2p_at(cluster.node("n1"), "join-token", "create").stdout
    )
    node = joined.node_id.hex()
    assert f"kvp2p member remove {node}" in kvp2p_at(cluster.node("n1"), "status").stderr
    kvp2p_at(cluster.node("n1"), "member", "remove", node, "--yes")
    assert node not in kvp2p_at(cluster.node("n1"), "status").stderr


def test_removed_node_gets_nothing_but_the_news(cluster: Cluster) -> None:
    """It still has its certificate and its key, and tries to continue."""
    node = cluster.add_member()
    old = cluster.directory / "copy"
    node.stop()
    node.directory.rename(old)
    (node.directory).mkdir()
    kvp2p_at(cluster.node("n1"), "member", "remove", "n4", "--yes")
    kvp2p_at(cluster.node("n1"), "namespace", "create", "after-the-removal")
    node.directory.rmdir()
    old.rename(node.directory)
    node.launch()
    news = b"an operator has removed this node"

    def is_unready_because_it_was_removed() -> bool:
        with suppress(OSError):
            status, body = node.ask("GET", "/readyz")
            assert status != 200
            return news in body
        return False

    wait_until(is_unready_because_it_was_removed)
    node.stop()
    assert news in node.log.read_bytes()[node.record.log_from :]
    with Replica(node.directory) as replica:
        assert "after-the-removal" not in {namespace.title for namespace in replica.namespaces()}
    cluster.remove(node)


def test_traffic_contains_no_value_token_or_key() -> None:
    program = (sys.executable, "-m", "tests.system.cluster.captured_cluster")
    found = json.loads(output_of(["unshare", "--map-root-user", "--net", *program], cwd=ROOT))
    assert found["works"], "the recording is empty"
    assert found["bytes"] > 1_000_000
    assert found["found"] == []
