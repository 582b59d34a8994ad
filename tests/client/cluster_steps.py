"""Faults and changes of a real cluster that several tests of the clients need."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from scripts.programs.cluster.cluster import Cluster
from tests.client.rig import CuttingProxy
from tests.system.cluster.rig import until_equal
from tests.system.edges.rig import EdgeCluster


@contextmanager
def leader_then_stale_node(cluster: Cluster) -> Iterator[tuple[list[str], Callable[[], None]]]:
    """Cut n3 off. Yield the addresses of n1 and n3, and the function that takes n1 away."""
    trio.run(until_equal, cluster)
    cluster.partition("n3")
    try:
        with CuttingProxy(cluster.urls[0], b"never sent") as proxy:
            yield [proxy.url, cluster.urls[2]], proxy.close
    finally:
        cluster.heal()


def rename(cluster: EdgeCluster, namespace: str, title: str) -> None:
    path = f"/client/v4/accounts/{cluster.state.account_id}/storage/kv/namespaces/{namespace}"
    assert cluster.member.ask("PUT", path, json.dumps({"title": title}).encode()).status == 200
