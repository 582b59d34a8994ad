"""The cluster and the Cloudflare clients that the tests of this folder share.

The cluster has a bucket, and its caches hold only two small values. Each client runs all its cases
on a namespace whose values above 1 KiB are objects. workerd and the newer SDK also run them on a
local namespace, and the recipes use only local ones.

On a machine with neither micromamba nor a new Node, pytest leaves out the tests of the JavaScript
clients, and names them at the end. With CI=true it runs them, and they fail.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, Ending, Put
from kvp2p.core.ids import AccountId, NamespaceId
from kvp2p.core.limits import BUCKET_THRESHOLD_BYTES_MIN
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.bucket import object_rows, set_storage
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import NODE_MAJOR_MIN, NPM, has_new_node, installed
from tests.system.cluster.rig import running_cluster
from tests.system.conformance.case import Case
from tests.system.conformance.running import (
    Place,
    running_miniflare,
    running_miniflare_4,
    running_worker_serve,
    running_workerd,
    write_worker,
)

IS_LEFT_OUT = not has_new_node() and os.environ.get("CI") != "true"
WITH_NODE = [
    "test_binding.py",
    "test_logins.py",
    "test_recipes.py",
    "test_slow_visitors.py",
    "test_templates.py",
    "test_wrangler.py",
]
collect_ignore = WITH_NODE if IS_LEFT_OUT else []

CLOCK_AHEAD_S = 61
# The titles of the namespaces. Each client has its own, because several clients write the same
# keys.
IN_THE_BUCKET = (
    "workerd-bucket",
    "worker-serve",
    "miniflare",
    "miniflare-4",
    "sdk-5-bucket",
    "cloudflare-4",
    "wrangler",
    "wrangler-2",
)
TITLES = ("workerd", "cloudflare-5", "empty", "recipes", *IN_THE_BUCKET)
CACHE_BYTES = 10_000
NAMESPACES = {title: NamespaceId(title.encode().ljust(16, b"-")) for title in TITLES}
RUNNERS = {
    "workerd": running_workerd,
    "workerd-bucket": running_workerd,
    "worker-serve": running_worker_serve,
    "miniflare": running_miniflare,
    "miniflare-4": running_miniflare_4,
}


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report the test files that were not collected."""
    if IS_LEFT_OUT:
        terminalreporter.write_line(
            f"tests/system/conformance: not run without micromamba or Node {NODE_MAJOR_MIN}: "
            + ", ".join(WITH_NODE)
        )


@pytest.fixture(scope="package")
def conformance_cluster() -> Iterator[Cluster]:
    """Run three nodes with a namespace for each client, and an expired key for each Worker."""
    settings = {"store.cache_bytes_max": CACHE_BYTES}
    with running_cluster(has_faults=True, settings=settings) as cluster:
        first = cluster.node("n1")
        account = AccountId(bytes.fromhex(cluster.state.account_id))
        for title, namespace in NAMESPACES.items():
            assert first.submit(CreateNamespace(namespace, account, title)).ending is Ending.ACKED
        cluster.run_json("bucket", "set", (cluster.directory.parent / "bucket").as_uri())
        for title in IN_THE_BUCKET:
            namespace_id = NAMESPACES[title].hex()
            set_storage(cluster, namespace_id, "bucket", BUCKET_THRESHOLD_BYTES_MIN)
        cluster.wait_until_equal()
        for title in RUNNERS:
            assert (
                first.submit(Put(NAMESPACES[title], b"expired", b"v", expires_in=60)).ending
                is Ending.ACKED
            )
        # A value lives for at least a minute. Instead of waiting, set all clocks forward. The
        # leader ignores a jump that no majority of the clocks shows.
        for node in cluster.members:
            cluster.shift_clock(node, seconds=CLOCK_AHEAD_S)
        yield cluster


def check_objects(cluster: Cluster, title: str, case: Case) -> None:
    """Check that the long values of a case are objects exactly if their namespace says so."""
    if case.objects:
        keys = {key.encode() for key in case.objects}
        found = keys & object_rows(cluster.node("n2"), title).keys()
        assert found == (keys if title in IN_THE_BUCKET else set())


@pytest.fixture(
    scope="package",
    params=[
        pytest.param(title, marks=[] if title == "workerd" else pytest.mark.long)
        for title in RUNNERS
    ],
)
def worker_title(request: pytest.FixtureRequest) -> str:
    """Return the title of a Worker's namespace."""
    return str(request.param)


@pytest.fixture(scope="package")
def worker_url(
    worker_title: str,
    conformance_cluster: Cluster,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[str]:
    """Run a Worker that writes through one follower and reads through another. Return its URL."""
    cluster = conformance_cluster
    namespace = NAMESPACES[worker_title]
    places = {
        name: Place(cluster.node(node).data_port, which.hex(), cluster.token)
        for name, node, which in (
            ("NEAR", "n2", namespace),
            ("FAR", "n3", namespace),
            ("EMPTY", "n3", NAMESPACES["empty"]),
        )
    }
    folder: Path = tmp_path_factory.mktemp(worker_title)
    write_worker(folder)
    (port,) = choose_ports(1)
    with RUNNERS[worker_title](installed(NPM) / "node_modules", folder, port, places) as url:
        yield f"{url}/?ahead={CLOCK_AHEAD_S}"
