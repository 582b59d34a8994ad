"""The cluster that the tests of faults and of large values share."""

from collections.abc import Iterator

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.system.cluster.rig import running_cluster

# Short timeouts, so that a test need not wait 5 s until a node gives up a link.
SETTINGS = {
    "mesh.ping_interval_ms": 500,
    "mesh.link_timeout_ms": 2_000,
    "mesh.handshake_timeout_ms": 2_000,
}


@pytest.fixture(scope="package")
def cluster() -> Iterator[Cluster]:
    """Run three nodes whose links and clocks can have faults."""
    with running_cluster(has_faults=True, settings=SETTINGS) as cluster:
        yield cluster
