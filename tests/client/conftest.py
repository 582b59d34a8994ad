"""The cluster that the tests of this folder share, and clients of each kind."""

import os
import signal
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import trio

from kvp2p import Client
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import has_node
from tests.cli.conftest import run_command
from tests.client.rig import KINDS, client_of_kind
from tests.system.cluster.rig import running_cluster, until_equal

__all__ = ["run_command"]

IS_LEFT_OUT = not has_node() and os.environ.get("CI") != "true"
WITH_NODE = [
    "test_counting_once.py",
    "test_event_readers.py",
    "test_exactly_once.py",
    "test_javascript.py",
    "test_mirror_consistency.py",
    "test_repeated_writes.py",
    "test_silent_nodes.py",
    "test_swaps_and_recoveries.py",
]
collect_ignore = WITH_NODE if IS_LEFT_OUT else []
DEADLINE_S = 180
SETTINGS = {"audit.keys": "writes", "http.min_version_wait_ms": 300}

Connect = Callable[..., Client]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report the test files that were not collected."""
    if IS_LEFT_OUT:
        terminalreporter.write_line(f"tests/client: not run without Node: {', '.join(WITH_NODE)}")


@pytest.fixture(autouse=True)
def deadline() -> Iterator[None]:
    """Fail a test that waits for an event that never comes: a watch has no timeout."""
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the test takes too long"))
    signal.alarm(DEADLINE_S)
    yield
    signal.alarm(0)


@pytest.fixture(scope="package")
def cluster() -> Iterator[Cluster]:
    """Run three nodes whose links can be cut. n1 leads."""
    with running_cluster(has_faults=True, settings=SETTINGS) as cluster:
        yield cluster


@pytest.fixture
def urls(cluster: Cluster) -> list[str]:
    """Return the data ports of n1, n2 and n3."""
    return cluster.urls


@pytest.fixture
def admin(cluster: Cluster, urls: list[str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """Set the variables for n1 and the admin token, and return a client that uses them."""
    monkeypatch.setenv("KVP2P_URL", urls[0])
    monkeypatch.setenv("KVP2P_TOKEN", cluster.token)
    monkeypatch.delenv("KVP2P_CA_FILE", raising=False)
    with Client(retry_s=60) as client:
        yield client


@pytest.fixture
def space(cluster: Cluster, admin: Client) -> str:
    """Return the title of a new namespace that all nodes have."""
    title = admin.create_namespace(uuid.uuid4().hex[:12]).title
    trio.run(until_equal, cluster)
    return title


@pytest.fixture(params=KINDS)
def connect(request: pytest.FixtureRequest, admin: Client) -> Iterator[Connect]:
    """Return a function that opens clients of one kind. It has the parameters of `Client`."""
    with ExitStack() as stack:

        def open_client(*arguments: Any, **named: Any) -> Client:
            named = {"retry_s": 60} | named
            return stack.enter_context(client_of_kind(request.param, *arguments, **named))

        yield open_client
