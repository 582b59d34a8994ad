"""Three members for this folder. Its tests need workerd, which npm installs."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.system.cluster.rig import running_cluster
from tests.system.conformance.conftest import IS_LEFT_OUT
from tests.system.workers.rig import Site

collect_ignore_glob = ["test_*.py"] if IS_LEFT_OUT else []


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report the tests that were not collected."""
    if IS_LEFT_OUT:
        terminalreporter.write_line(
            "tests/system/workers: not run without micromamba or a new Node"
        )


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(has_faults=True) as running:
        yield running


@pytest.fixture
def site(cluster: Cluster, short_tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(cluster, short_tmp_path, stack)
