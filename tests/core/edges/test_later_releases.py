"""Edges of this release among the members and edges of later ones."""

from kvp2p.core.data.cluster_version import (
    CLUSTER_VERSION_KEY,
    cluster_version_put,
    decode_cluster_version,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.version import CLUSTER_VERSIONS, EDGE_PROTOCOLS
from tests.core.edges.world import EdgeNode, World


def cluster_version_at(edge: EdgeNode) -> int:
    with edge.store.read() as txn:
        return decode_cluster_version(txn.row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY))


def set_cluster_version(world: World, version: int) -> None:
    world.write(cluster_version_put(version, world.system_row(CLUSTER_VERSION_KEY)))


def test_edges_store_any_cluster_version_and_go_on() -> None:
    world = World()
    set_cluster_version(world, 98)
    edges = world.add_site(2)
    assert [cluster_version_at(edge) for edge in edges] == [98, 98]
    set_cluster_version(world, 99)
    world.run(0.2)
    assert [cluster_version_at(edge) for edge in edges] == [99, 99]
    world.put(b"key")
    world.run(0.2)
    assert [edge.value(b"key") for edge in edges] == [b"v", b"v"]
    assert [edge.machine.state.counters.snapshots for edge in edges] == [1, 1]


def test_report_has_the_newest_versions_of_its_edge() -> None:
    world = World()
    world.add_site(2)
    report = world.member.machine.contacts["e1"].report
    assert report.newest_cluster_version == CLUSTER_VERSIONS.newest
    assert report.edge_protocol == EDGE_PROTOCOLS.newest
