"""The cluster that all tests of this folder share."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.bad_input.cluster import Cluster, running_cluster


@pytest.fixture(scope="package")
def bad_input_cluster() -> Iterator[Cluster]:
    """Run the cluster in a directory whose path is short enough for unix sockets."""
    directory = Path(tempfile.mkdtemp(prefix="kvp2p-")).resolve()
    try:
        with running_cluster(directory) as cluster:
            yield cluster
    finally:
        shutil.rmtree(directory)


@pytest.fixture
def cluster(bad_input_cluster: Cluster) -> Cluster:
    return bad_input_cluster
