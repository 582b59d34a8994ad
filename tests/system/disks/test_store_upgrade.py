"""A member with an archive, and an edge, are upgraded to `tests/store/successor.py`."""

import re
from pathlib import Path

import pytest

from kvp2p import Replica
from kvp2p.core.archive.replay import NEWEST_MS
from kvp2p.core.errors import ObjectTooNew
from kvp2p.core.ids import Version, version_ms
from kvp2p.runtime.objects.archive_reader import ArchiveReader
from kvp2p.runtime.objects.object_store import ObjectStoreBucket
from kvp2p.server.offline.restore_archive import open_archive
from kvp2p.testing.node_processes import SUPERVISOR
from kvp2p.version import CLUSTER_VERSIONS
from scripts.programs.cluster.node import Node
from tests.store.other_processes import stored_format
from tests.store.successor import ADDS_TABLE, RELEASE
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

SUCCESSOR = ("tests.store.successor", "serve")
ARCHIVE_KEY = bytes(32)


def restart_as(program: tuple[str, ...], node: Node) -> None:
    assert node.stop() == 0
    node.launch(program)
    node.wait_until_ready()


def wait_until_upgraded(node: Node) -> None:
    wait_until(lambda: re.search(f"store_upgraded.* format={ADDS_TABLE}", node.log.read_text()))
    found = stored_format(node.directory)
    assert (found.version, found.rewritten, found.made_by) == (ADDS_TABLE, ADDS_TABLE, RELEASE)


def archived_value(member: Node, url: str, version: str) -> bytes | None:
    """Wait until the archive has a write, and read its key with this release."""
    written_ms = version_ms(Version(bytes.fromhex(version)))
    wait_until(lambda: member.status()["archive"]["latest_ms"] >= written_ms)
    reader = ArchiveReader(ObjectStoreBucket(url), ARCHIVE_KEY)
    replica, _ = open_archive(reader, reader.choose_epoch(None, NEWEST_MS), NEWEST_MS)
    with replica:
        return replica.get("menu", "key 0")


@pytest.mark.long
def test_member_upgrades_at_finalize_and_an_old_edge_at_its_next_release(
    short_tmp_path: Path,
) -> None:
    with edge_cluster() as cluster:
        member = cluster.member
        edge = cluster.join_edge("till")
        cluster.admin.put_many("menu", {f"key {number}": b"before" for number in range(35)})
        restart_as(SUCCESSOR, member)
        url = (short_tmp_path / "archive").as_uri()
        cluster.admin.admin("PUT", "/archive", {"url": url, "key": ARCHIVE_KEY.hex()})
        wait_until(lambda: member.status()["archive"]["latest_ms"])
        restart_as(SUPERVISOR, member)
        version = cluster.admin.put("menu", "key 0", b"went back")
        assert archived_value(member, url, version) == b"went back"

        restart_as(SUCCESSOR, member)
        assert stored_format(member.directory).version == CLUSTER_VERSIONS.newest
        cluster.admin.admin("POST", "/cluster/finalize", {})
        version = cluster.admin.put("menu", "key 0", b"after")
        wait_until_upgraded(member)
        with pytest.raises(ObjectTooNew, match=f"has cluster version {ADDS_TABLE}, but"):
            archived_value(member, url, version)
        wait_until(lambda: edge.ask("GET", "/v1/menu/key%200").body == b"after")
        assert stored_format(edge.directory).version == CLUSTER_VERSIONS.newest

        restart_as(SUCCESSOR, edge)
        wait_until_upgraded(edge)
        for node in (member, edge):
            assert node.ask("GET", "/v1/menu/key%2034").body == b"before"
            assert "child_failed" not in node.log.read_text()
            with Replica(node.directory) as old_reader:
                assert old_reader.get("menu", "key 0") == b"after"
