"""One member for each file of tests. The subfolders are projects as a user writes them for
Cloudflare: nothing in them is about kvp2p.

On a machine with neither micromamba nor a new Node, pytest leaves out these tests, and says so at
the end. Without nginx, it leaves out that of Astro. With CI=true it runs them, and they fail.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import NODE_MAJOR_MIN, has_new_node
from tests.system.cluster.rig import running_cluster
from tests.system.delivery.rig import Fleet
from tests.system.proxies.programs import PROGRAMS

collect_ignore_glob = []
if os.environ.get("CI") != "true":
    if not has_new_node():
        collect_ignore_glob, MISSING = ["test_*.py"], f"micromamba or Node {NODE_MAJOR_MIN}"
    elif not PROGRAMS["nginx"]:
        collect_ignore_glob, MISSING = ["test_astro.py"], "nginx"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report the tests that were not collected."""
    for files in collect_ignore_glob:
        terminalreporter.write_line(f"tests/system/applications/{files}: not run without {MISSING}")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(1) as running:
        yield running


@pytest.fixture
def fleet(cluster: Cluster, tmp_path: Path) -> Iterator[Fleet]:
    with ExitStack() as stack:
        yield Fleet(cluster.node("n1").url, cluster.token, tmp_path, stack)
