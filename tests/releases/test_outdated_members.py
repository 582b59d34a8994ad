"""A member whose cluster is too old for a rolling upgrade migrates only together with the others.

The old side is release 0.3.0 on the stores of 0.2.1, that is a cluster that is not finalized.
"""

from pathlib import Path

import pytest

from kvp2p.version import CLUSTER_VERSIONS
from scripts.programs.cluster.node import Node, set_checkout
from scripts.programs.other_commits import checkout_of
from tests.releases import saved_files
from tests.releases.saved_files import HOST, MEMBERS
from tests.system.cluster.rig import kvp2p_at
from tests.system.edges.rig import empty_cluster
from tests.waiting import wait_until


def last_log(node: Node) -> str:
    return node.log.read_bytes()[node.record.log_from :].decode()


def serves_reads(node: Node) -> bool:
    try:
        return node.ask("GET", "/v1/menu/plain").body == b"tea"
    except ConnectionError:
        return False


def refusal_of(node: Node) -> str:
    """Start a node that must end by itself with its store unchanged. Return its log."""
    before = node.data_file.read_bytes()
    node.launch()
    wait_until(lambda: not node.is_alive())
    assert node.stop() == 3
    assert node.data_file.read_bytes() == before
    return last_log(node)


@pytest.mark.long
@pytest.mark.deadline_s(600)
def test_member_refuses_beside_an_old_one_waits_alone_and_migrates_with_it(
    short_tmp_path: Path,
) -> None:
    old = checkout_of("0.3.0")
    expected = saved_files.unpack("0.2.1", short_tmp_path)
    ports = saved_files.move_in(short_tmp_path / MEMBERS[0])
    saved_files.move_in(short_tmp_path / MEMBERS[1], join=[f"wss://{HOST}:{ports['mesh_port']}"])
    with empty_cluster(short_tmp_path, expected["admin_token"]) as cluster:
        first, second = nodes = [cluster.adopt(name) for name in MEMBERS]

        def start_both(checkout: Path | None) -> None:
            for node in nodes:
                set_checkout(node.directory, checkout)
                node.launch()
            cluster.control.wait_until_ready(*MEMBERS)

        start_both(old)
        assert cluster.leader().name == first.name, "it is the only voter"
        wait_until(lambda: second.ask("PUT", "/v1/office/old", b"kept").status == 200)
        first.stop()
        set_checkout(first.directory, None)
        text = refusal_of(first)
        assert f"an earlier release still runs on {second.name}" in text
        assert "stop all members" in text

        start_both(old)
        wait_until(lambda: second.ask("PUT", "/v1/office/back", b"").status == 200)

        # A silent voter may run the old release, so the node waits. It serves reads meanwhile.
        first.stop()
        second.stop()
        set_checkout(second.directory, None)
        before = second.data_file.read_bytes()
        second.launch()
        wait_until(lambda: "migration_waits" in last_log(second) and serves_reads(second))
        assert not second.is_ready()
        wait_until(lambda: b"majority of the voters" in second.ask("GET", "/readyz").body)
        assert b"majority of the voters" in second.ask("PUT", "/v1/office/early", b"").body
        assert second.stop() == 0
        assert second.data_file.read_bytes() == before

        start_both(None)
        assert first.ask("GET", "/v1/office/old", KV_Consistency="linearizable").body == b"kept"
        assert first.status()["cluster_version"] == CLUSTER_VERSIONS.oldest

        second.stop()
        set_checkout(second.directory, old)
        assert "Upgrade to kvp2p" in refusal_of(second)

        start_both(None)
        wait_until(lambda: first.command("cluster", "finalize", "--yes").returncode == 0)
        wait_until(lambda: second.status()["cluster_version"] == CLUSTER_VERSIONS.newest)
        kvp2p_at(second, "put", "office", "new", "write")
