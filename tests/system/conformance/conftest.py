"""The cluster and the Cloudflare clients that the tests of this folder share.

On a machine without Node, pytest leaves out the tests of the JavaScript clients, and names them at
the end. With CI=true it runs them, and they fail.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, Ending, Put
from kvp2p.core.ids import AccountId, NamespaceId
from scripts.programs.cluster.clock_fault import shift_clock
from scripts.programs.cluster.ports import choose_ports
from scripts.programs.cluster.state_file import read_state
from tests.system.cluster.rig import Cluster, running_cluster
from tests.system.conformance.installing import NPM, has_node, installed
from tests.system.conformance.running import Place, running_miniflare, running_workerd, write_worker

IS_LEFT_OUT = not has_node() and os.environ.get("CI") != "true"
WITH_NODE = ["test_binding.py", "test_recipes.py", "test_templates.py", "test_wrangler.py"]
collect_ignore = WITH_NODE if IS_LEFT_OUT else []

CLOCK_AHEAD_S = 61
# The titles of the namespaces. Each client has its own, because several clients write the same
# keys.
TITLES = (
    "workerd",
    "miniflare",
    "empty",
    "cloudflare-5",
    "cloudflare-4",
    "wrangler",
    "wrangler-2",
    "recipes",
)
NAMESPACES = {title: NamespaceId(title.encode().ljust(16, b"-")) for title in TITLES}
RUNNERS = {"workerd": running_workerd, "miniflare": running_miniflare}


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report the test files that were not collected."""
    if IS_LEFT_OUT:
        terminalreporter.write_line(
            f"tests/system/conformance: not run without Node: {', '.join(WITH_NODE)}"
        )


@pytest.fixture(scope="package")
def conformance_cluster() -> Iterator[Cluster]:
    """Run three nodes with a namespace for each client, and an expired key for each Worker."""
    with running_cluster(has_faults=True) as cluster:
        account = AccountId(bytes.fromhex(read_state(cluster.directory).account_id))
        for title, namespace in NAMESPACES.items():
            assert (
                cluster.submit("n1", CreateNamespace(namespace, account, title)).ending
                is Ending.ACKED
            )
        for title in RUNNERS:
            assert (
                cluster.submit("n1", Put(NAMESPACES[title], b"expired", b"v", expires_in=60)).ending
                is Ending.ACKED
            )
        # A value lives for at least a minute. Instead of waiting, set all clocks forward. The
        # leader ignores a jump that no majority of the clocks shows.
        for node in ("n1", "n2", "n3"):
            shift_clock(cluster.directory, node, CLOCK_AHEAD_S * 1_000)
        yield cluster


@pytest.fixture(
    scope="package", params=["workerd", pytest.param("miniflare", marks=pytest.mark.long)]
)
def worker_url(
    request: pytest.FixtureRequest,
    conformance_cluster: Cluster,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[str]:
    """Run a Worker that writes through one follower and reads through another. Return its URL."""
    cluster = conformance_cluster
    namespace = NAMESPACES[request.param]
    token = read_state(cluster.directory).admin_token
    places = {
        name: Place(cluster.node(node).data_port, which.hex(), token)
        for name, node, which in (
            ("NEAR", "n2", namespace),
            ("FAR", "n3", namespace),
            ("EMPTY", "n3", NAMESPACES["empty"]),
        )
    }
    folder: Path = tmp_path_factory.mktemp(request.param)
    write_worker(folder)
    (port,) = choose_ports(1)
    with RUNNERS[request.param](installed(NPM) / "node_modules", folder, port, places) as url:
        yield f"{url}/?ahead={CLOCK_AHEAD_S}"
