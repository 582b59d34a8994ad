"""One member for each file of tests. Without nginx, its tests run only with CI=true, and fail."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.system.delivery.rig import Fleet
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.system.proxies.programs import PROGRAMS

collect_ignore = [] if PROGRAMS["nginx"] or os.environ.get("CI") == "true" else ["test_nginx.py"]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report the tests that were not collected."""
    if collect_ignore:
        terminalreporter.write_line("tests/system/delivery/test_nginx.py: not run without nginx")


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    """It keeps no history, because an undo must not depend on one."""
    with edge_cluster({"store.history_bytes_max": 0}) as running:
        yield running


@pytest.fixture
def fleet(cluster: EdgeCluster, short_tmp_path: Path) -> Iterator[Fleet]:
    with ExitStack() as stack:
        yield Fleet(cluster.member.url, cluster.member.token, short_tmp_path, stack)
