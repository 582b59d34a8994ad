"""A running member and an edge upgrade their stores. `tests/store/successor.py` is the release."""

from pathlib import Path

import pytest

from kvp2p import Replica
from kvp2p.version import CLUSTER_VERSIONS
from tests.store.successor import ADDS_TABLE, RELEASE
from tests.store.test_upgrade import stored_format
from tests.system.edges.rig import Served, edge_cluster
from tests.waiting import wait_until


def restart_as_successor(node: Served) -> None:
    node.stop()
    node.program = ("tests.store.successor", "serve")
    node.start()
    node.wait_until_ready()


def wait_until_upgraded(node: Served) -> None:
    wait_until(lambda: "store_upgraded" in node.log())
    found = stored_format(node.directory)
    assert (found.version, found.rewritten, found.made_by) == (ADDS_TABLE, ADDS_TABLE, RELEASE)


@pytest.mark.long
def test_member_upgrades_at_finalize_and_an_old_edge_at_its_next_release(
    short_tmp_path: Path,
) -> None:
    with edge_cluster(short_tmp_path) as cluster:
        member = cluster.member
        edge = cluster.add_edge("till")
        cluster.admin.put_many("menu", {f"key {number}": b"before" for number in range(35)})
        restart_as_successor(member)
        assert stored_format(member.directory).version == CLUSTER_VERSIONS.newest
        with member.client() as admin:
            admin.admin("POST", "/cluster/finalize", {})
            admin.put("menu", "key 0", b"after")
        wait_until_upgraded(member)
        wait_until(lambda: edge.ask("GET", "/v1/menu/key%200").body == b"after")
        assert stored_format(edge.directory).version == CLUSTER_VERSIONS.newest

        restart_as_successor(edge)
        wait_until_upgraded(edge)
        for node in (member, edge):
            assert node.ask("GET", "/v1/menu/key%2034").body == b"before"
            assert "child_failed" not in node.log()
            with Replica(node.directory) as old_reader:
                assert old_reader.get("menu", "key 0") == b"after"
