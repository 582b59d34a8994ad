"""The cluster of a file of tests that needs no data in it."""

from collections.abc import Iterator

import pytest

from scripts.programs.other_commits import has_history
from tests.system.edges.rig import EdgeCluster, edge_cluster

# A copy without the history has no code of an earlier release.
collect_ignore = [] if has_history() else ["test_late_edge.py"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as running:
        yield running
