"""The cluster that all tests of this folder share."""

from collections.abc import Iterator

import pytest

from tests.node_logs import folder_for_nodes
from tests.system.bad_input.cluster import Cluster, running_cluster


@pytest.fixture(scope="package")
def bad_input_cluster() -> Iterator[Cluster]:
    with folder_for_nodes() as folder, running_cluster(folder) as cluster:
        yield cluster


@pytest.fixture
def cluster(bad_input_cluster: Cluster) -> Cluster:
    return bad_input_cluster
