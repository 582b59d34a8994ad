"""The cluster of a file of tests that needs no data in it."""

from collections.abc import Iterator

import pytest

from tests.system.edges.rig import EdgeCluster, edge_cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as running:
        yield running
